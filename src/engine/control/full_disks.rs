//! On the coordinator: members whose disk is full.
//!
//! Each member tells the leader whether its own disk is full, and the leader decides:
//!
//! ```text
//! a quorum of voters has space   writes continue. A leader with a full disk transfers the leadership
//! no quorum has space            the leader raises an alarm for each voter with a full disk, so writes that need
//!                                space are refused. It ends the alarms when a quorum has space again
//! ```
//!
//! A member with a full disk uses up its reserve. Then its log fails, and the process ends.

use std::collections::BTreeMap;

use crate::engine::coordinator::Coordinator;
use crate::engine::{Core, Effects, Note, PeerMessage};
use crate::redo::FULL_DISK;

/// Milliseconds until a member tells the leader again, because messages can be lost.
const TELL_MS: u64 = 1_000;

/// A voter that has told nothing for so many milliseconds counts as one without space: the writes do without it, so
/// they need all others.
const SILENT_MS: u64 = 30_000;

/// Milliseconds until the leadership is transferred again. The member that gets it may be unable to lead.
const TRANSFER_AGAIN_MS: u64 = 10_000;

/// The disk of this member.
#[derive(Default)]
pub struct OwnDisk {
    pub is_full: bool,
    /// The leader that was told so, and when it is told again.
    told: Option<u64>,
    tell_at_ms: u64,
    transfer_at_ms: u64,
}

/// What the leader knows about the disks of all members.
#[derive(Default)]
pub struct FullDisks {
    /// Per member whether its disk is full, and when it has told that.
    told: BTreeMap<u64, (bool, u64)>,
    /// When this epoch began.
    since_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Space {
    Free,
    Full,
    /// The member does not answer.
    Silent,
    /// The epoch has just begun, and the member has not told it yet.
    Unknown,
}

impl FullDisks {
    /// The member begins to lead.
    pub fn begin(&mut self, now_ms: u64) {
        self.since_ms = now_ms;
    }

    /// Whether this member has told that its disk is full.
    pub fn is_full(&self, member: u64) -> bool {
        self.told.get(&member).is_some_and(|(is_full, _)| *is_full)
    }

    fn space(&self, member: u64, now_ms: u64) -> Space {
        match self.told.get(&member) {
            Some((_, at_ms)) if now_ms >= at_ms + SILENT_MS => Space::Silent,
            Some((true, _)) => Space::Full,
            Some((false, _)) => Space::Free,
            None if now_ms >= self.since_ms + SILENT_MS => Space::Silent,
            None => Space::Unknown,
        }
    }
}

impl OwnDisk {
    /// Tells the leader whether the disk is full.
    fn tell(&mut self, core: &Core, fx: &mut Effects) {
        let leader = core.lanes[0].group.leader().filter(|leader| *leader != core.members.id);
        if leader == self.told && core.now_ms() < self.tell_at_ms {
            return;
        }
        (self.told, self.tell_at_ms) = (leader, core.now_ms() + TELL_MS);
        fx.peers.extend(leader.map(|to| (to, PeerMessage::Disk { is_full: self.is_full })));
    }
}

impl Coordinator {
    /// The disk of this member is full, or has space again.
    pub fn disk_changed(&mut self, core: &mut Core, is_full: bool, fx: &mut Effects) {
        let is_new = is_full && !self.disk.is_full;
        self.disk = OwnDisk { is_full, transfer_at_ms: self.disk.transfer_at_ms, ..<_>::default() };
        if !core.is_stopping() {
            if is_new {
                self.checkpoint.disk_full(core, true, fx);
            }
            self.check_disks(core, fx);
        }
    }

    /// Another member has told whether its disk is full.
    pub fn disk_told(&mut self, core: &mut Core, member: u64, is_full: bool, fx: &mut Effects) {
        if !core.leads() || !core.members.others().any(|other| other == member) {
            return;
        }
        let before = self.leading.disks.told.insert(member, (is_full, core.now_ms()));
        if before.map_or(is_full, |(before, _)| before != is_full) {
            fx.notes.push(Note::Disk { member: core.named(member), is_full });
            self.check_disks(core, fx);
        }
    }

    /// See the module's documentation. Called from time to time, and when a disk has changed.
    pub fn check_disks(&mut self, core: &mut Core, fx: &mut Effects) {
        if self.disk.is_full {
            self.checkpoint.disk_full(core, false, fx);
        }
        if !core.leads() {
            return self.disk.tell(core, fx);
        }
        let now_ms = core.now_ms();
        self.leading.disks.told.insert(core.members.id, (self.disk.is_full, now_ms));
        let voters = &core.members.voters.voters;
        let spaces = voters.iter().map(|voter| (*voter, self.leading.disks.space(*voter, now_ms)));
        let spaces: Vec<(u64, Space)> = spaces.collect();
        let count = |wanted| spaces.iter().filter(|(_, space)| *space == wanted).count();
        let (free, unknown) = (count(Space::Free), count(Space::Unknown));
        let quorum = core.members.quorum();
        if free >= quorum {
            self.leading.proposed.end_all(core, &mut self.leading.records, FULL_DISK);
        } else if free + unknown < quorum {
            for (member, _) in spaces.iter().filter(|(_, space)| *space == Space::Full) {
                let records = &mut self.leading.records;
                self.leading.proposed.raise(core, records, *member, FULL_DISK);
            }
        }
        let can_lead =
            |(member, space): &(u64, Space)| *space == Space::Free && core.has_caught_up(*member);
        if self.disk.is_full && now_ms >= self.disk.transfer_at_ms && spaces.iter().any(can_lead) {
            self.disk.transfer_at_ms = now_ms + TRANSFER_AGAIN_MS;
            core.order.leader().hand_to(None);
        }
    }
}
