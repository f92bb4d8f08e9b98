//! The coordinator's handling of members with a full disk.
//!
//! Each member reports to the leader whether its disk is full, and the leader decides:
//!
//! ```text
//! a quorum of voters has space   writes continue. A leader with a full disk transfers the leadership
//! no quorum has space            the leader raises an alarm for each voter with a full disk, so writes that need
//!                                space are rejected. It clears the alarms when a quorum has space again
//! ```
//!
//! A member whose disk stays full keeps logging into its reserved space. Once that is used up, a
//! log write fails and the process exits.

use std::collections::BTreeMap;

use cored_store::redo::FULL_DISK;

use super::Coordinator;
use crate::engine::turn::{Effects, LogEvent};
use crate::engine::{core::Core, peer_message::PeerMessage};

/// Interval at which a member resends its report, because messages can be lost.
const REPORT_INTERVAL_MS: u64 = 1_000;

/// A voter that has not reported for this long counts as having no space: writes cannot rely on it
/// for a quorum.
const SILENT_MS: u64 = 30_000;

/// Delay before another leadership transfer is attempted. The target may be unable to lead.
const TRANSFER_RETRY_MS: u64 = 10_000;

#[derive(Default)]
pub struct OwnDisk {
    pub is_full: bool,
    /// The leader that received the last report, and when the next report is due.
    reported: Option<u64>,
    report_at_ms: u64,
    transfer_at_ms: u64,
}

/// The leader's view of all members' disks.
#[derive(Default)]
pub struct FullDisks {
    /// For each member, whether its disk is full and when it reported that.
    reported: BTreeMap<u64, (bool, u64)>,
    since_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Space {
    Free,
    Full,
    /// The member has stopped reporting.
    Silent,
    /// The epoch has just started, and the member has not reported yet.
    Unknown,
}

impl FullDisks {
    /// Called on becoming leader.
    pub fn begin(&mut self, now_ms: u64) {
        self.since_ms = now_ms;
    }

    pub fn is_full(&self, member: u64) -> bool {
        self.reported.get(&member).is_some_and(|(is_full, _)| *is_full)
    }

    fn space(&self, member: u64, now_ms: u64) -> Space {
        match self.reported.get(&member) {
            Some((_, at_ms)) if now_ms >= at_ms + SILENT_MS => Space::Silent,
            Some((true, _)) => Space::Full,
            Some((false, _)) => Space::Free,
            None if now_ms >= self.since_ms + SILENT_MS => Space::Silent,
            None => Space::Unknown,
        }
    }
}

impl OwnDisk {
    fn report(&mut self, core: &Core, fx: &mut Effects) {
        let leader = core.lanes[0].group.leader().filter(|leader| *leader != core.members.id);
        if leader == self.reported && core.now_ms() < self.report_at_ms {
            return;
        }
        (self.reported, self.report_at_ms) = (leader, core.now_ms() + REPORT_INTERVAL_MS);
        fx.peers.extend(leader.map(|to| (to, PeerMessage::Disk { is_full: self.is_full })));
    }
}

impl Coordinator {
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

    pub fn on_disk_report(
        &mut self,
        core: &mut Core,
        member: u64,
        is_full: bool,
        fx: &mut Effects,
    ) {
        if !core.is_leading() || !core.members.others().any(|other| other == member) {
            return;
        }
        let before = self.leading.disks.reported.insert(member, (is_full, core.now_ms()));
        if before.map_or(is_full, |(before, _)| before != is_full) {
            fx.log_events.push(LogEvent::Disk { member: core.named(member), is_full });
            self.check_disks(core, fx);
        }
    }

    /// Applies the policy in the module documentation. Called on every tick and when a disk changes
    /// state.
    pub fn check_disks(&mut self, core: &mut Core, fx: &mut Effects) {
        if self.disk.is_full {
            self.checkpoint.disk_full(core, false, fx);
        }
        if !core.is_leading() {
            return self.disk.report(core, fx);
        }
        let now_ms = core.now_ms();
        self.leading.disks.reported.insert(core.members.id, (self.disk.is_full, now_ms));
        let voters = &core.members.voters.voters;
        let spaces = voters.iter().map(|voter| (*voter, self.leading.disks.space(*voter, now_ms)));
        let spaces: Vec<(u64, Space)> = spaces.collect();
        let count = |wanted| spaces.iter().filter(|(_, space)| *space == wanted).count();
        let (free, unknown) = (count(Space::Free), count(Space::Unknown));
        let quorum = core.members.quorum();
        if free >= quorum {
            self.leading.proposed.clear_all(core, &mut self.leading.records, FULL_DISK);
        } else if free + unknown < quorum {
            for (member, _) in spaces.iter().filter(|(_, space)| *space == Space::Full) {
                let records = &mut self.leading.records;
                self.leading.proposed.raise(core, records, *member, FULL_DISK);
            }
        }
        let can_lead =
            |(member, space): &(u64, Space)| *space == Space::Free && core.has_caught_up(*member);
        if self.disk.is_full && now_ms >= self.disk.transfer_at_ms && spaces.iter().any(can_lead) {
            self.disk.transfer_at_ms = now_ms + TRANSFER_RETRY_MS;
            core.order.leader().hand_to(None);
        }
    }
}
