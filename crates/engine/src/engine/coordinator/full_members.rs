//! The coordinator's handling of members whose disk or memory is full.
//!
//! Each member reports the state of its disk and its memory to the leader, which decides:
//!
//! ```text
//! condition                           action
//! a quorum of voters has disk space   writes continue; a leader whose own disk is full transfers
//!                                     the leadership
//! no quorum has disk space            the leader raises an alarm for each voter with a full disk
//! any member's memory is full         the leader raises an alarm for that member
//! ```
//!
//! The alarm is [`FULL_MEMBER`], which clients see as `NOSPACE`. While it is raised, writes that
//! grow the store are rejected, but deletions are allowed. The leader clears it once a quorum has
//! disk space and the member no longer reports full memory.
//!
//! Every member must apply a deletion, so the member with the least memory determines how large a
//! deletion may be. Each report therefore includes the member's limit on the index size.
//!
//! Disk and memory are treated differently because of how a member recovers. A member whose disk
//! stays full keeps logging into its reserved space. Once that is used up, a log write fails and
//! the process exits, but it can restart as soon as the disk has space. A member whose keys do not
//! fit in its memory could not restart at all, so full memory on any one member is enough to stop
//! writes.

use std::collections::BTreeMap;

use cored_store::redo::FULL_MEMBER;

use super::{Coordinator, Leadership};
use crate::engine::turn::{Effects, LogEvent, Memory};
use crate::engine::{core::Core, peer_message::PeerMessage};

/// Interval at which a member resends its report, because messages can be lost.
const REPORT_INTERVAL_MS: u64 = 1_000;

/// A voter that has not reported for this long counts as having no disk space: writes cannot rely
/// on it for a quorum.
const DISK_SILENT_MS: u64 = 30_000;

/// A report of full memory expires after this long, so that a member that is down does not keep the
/// alarm raised.
const MEMORY_SILENT_MS: u64 = 5_000;

/// Delay before another leadership transfer is attempted. The target may be unable to lead.
const TRANSFER_RETRY_MS: u64 = 10_000;

/// The state of one member's disk and memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SpaceReport {
    pub is_disk_full: bool,
    pub is_memory_full: bool,
    /// See [`Memory::index_bytes_max`].
    pub index_bytes_max: u64,
}

impl Default for SpaceReport {
    fn default() -> SpaceReport {
        SpaceReport { is_disk_full: false, is_memory_full: false, index_bytes_max: u64::MAX }
    }
}

/// The state of this member's own disk and memory.
#[derive(Default)]
pub struct OwnSpace {
    pub space: SpaceReport,
    /// The last report, and the leader that it was sent to.
    reported: Option<(SpaceReport, u64)>,
    /// When the report is sent again even if it has not changed.
    report_at_ms: u64,
    /// When this member may next try to transfer the leadership because its disk is full.
    transfer_at_ms: u64,
}

/// The leader's view of all members.
#[derive(Default)]
pub struct SpaceReports {
    /// Each member's last report, and when it arrived.
    reported: BTreeMap<u64, (SpaceReport, u64)>,
    /// When this member became the leader.
    since_ms: u64,
}

/// What the leader knows about one member's disk, or about its memory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Space {
    Free,
    Full,
    /// The member has stopped reporting.
    Silent,
    /// The epoch has just started, and the member has not reported yet.
    Unknown,
}

impl SpaceReports {
    /// Called on becoming leader.
    pub fn begin(&mut self, now_ms: u64) {
        self.since_ms = now_ms;
    }

    pub fn retain(&mut self, is_kept: impl Fn(u64) -> bool) {
        self.reported.retain(|member, _| is_kept(*member));
    }

    pub fn is_disk_full(&self, member: u64) -> bool {
        self.reported.get(&member).is_some_and(|(report, _)| report.is_disk_full)
    }

    /// The lowest limit on the index size that another member has reported, or `u64::MAX` if none
    /// has. A silent member counts, because it will apply the same records when it returns.
    fn index_bytes_max(&self, core: &Core) -> u64 {
        let reports = core.members.others().filter_map(|member| self.reported.get(&member));
        reports.map(|(report, _)| report.index_bytes_max).min().unwrap_or(u64::MAX)
    }

    fn disk(&self, member: u64, now_ms: u64) -> Space {
        self.space(member, now_ms, DISK_SILENT_MS, |report| report.is_disk_full)
    }

    fn memory(&self, member: u64, now_ms: u64) -> Space {
        self.space(member, now_ms, MEMORY_SILENT_MS, |report| report.is_memory_full)
    }

    fn space(
        &self,
        member: u64,
        now_ms: u64,
        silent_ms: u64,
        is_full: fn(&SpaceReport) -> bool,
    ) -> Space {
        match self.reported.get(&member) {
            Some((_, at_ms)) if now_ms >= at_ms + silent_ms => Space::Silent,
            Some((report, _)) if is_full(report) => Space::Full,
            Some(_) => Space::Free,
            None if now_ms >= self.since_ms + silent_ms => Space::Silent,
            None => Space::Unknown,
        }
    }
}

impl OwnSpace {
    /// Sends the report to the leader if the report or the leader has changed, or a resend is due.
    fn report(&mut self, core: &Core, fx: &mut Effects) {
        let leader = match core.lanes[0].group.leader() {
            Some(leader) if leader != core.members.id => leader,
            _ => {
                self.reported = None;
                return;
            }
        };
        if self.reported == Some((self.space, leader)) && core.now_ms() < self.report_at_ms {
            return;
        }
        self.reported = Some((self.space, leader));
        self.report_at_ms = core.now_ms() + REPORT_INTERVAL_MS;
        let SpaceReport { is_disk_full, is_memory_full, index_bytes_max } = self.space;
        let message = PeerMessage::Space { is_disk_full, is_memory_full, index_bytes_max };
        fx.peers.push((leader, message));
    }
}

impl Coordinator {
    pub fn disk_changed(&mut self, core: &mut Core, is_full: bool, fx: &mut Effects) {
        let is_new = is_full && !self.own.space.is_disk_full;
        self.own.space.is_disk_full = is_full;
        if !core.is_stopping() {
            if is_new {
                self.checkpoint.disk_full(core, true, fx);
            }
            self.check_space(core, fx);
        }
    }

    pub fn memory_changed(&mut self, core: &mut Core, memory: Memory, fx: &mut Effects) {
        if !core.is_stopping() {
            self.checkpoint.memory_changed(core, memory, fx);
            self.check_space(core, fx);
        }
    }

    pub fn on_space_report(
        &mut self,
        core: &mut Core,
        member: u64,
        report: SpaceReport,
        fx: &mut Effects,
    ) {
        if !core.is_leading() || !core.members.others().any(|other| other == member) {
            return;
        }
        let before = self.leading.spaces.reported.insert(member, (report, core.now_ms()));
        let (before, _) = before.unwrap_or_default();
        if report.is_disk_full != before.is_disk_full {
            let is_full = report.is_disk_full;
            fx.log_events.push(LogEvent::Disk { member: core.named(member), is_full });
        }
        if report.is_memory_full != before.is_memory_full {
            let is_full = report.is_memory_full;
            fx.log_events.push(LogEvent::Memory { member: core.named(member), is_full });
        }
        if report != before {
            self.check_space(core, fx);
        }
    }

    /// Updates this member's own report, and tries to free its disk if that is full. A follower
    /// then sends the report, and the leader applies the policy in the module documentation. Called
    /// on every tick, and when a member's state changes.
    pub fn check_space(&mut self, core: &mut Core, fx: &mut Effects) {
        if self.own.space.is_disk_full {
            self.checkpoint.disk_full(core, false, fx);
        }
        let full = self.checkpoint.full_memory();
        if self.own.space.is_memory_full != full.is_some() {
            self.own.space.is_memory_full = full.is_some();
            core.order.usage().set_memory_full(full.is_some());
            fx.log_events.push(LogEvent::OwnMemory { full });
        }
        self.own.space.index_bytes_max = self.checkpoint.policy().memory.index_bytes_max;
        let others_bytes = self.leading.spaces.index_bytes_max(core);
        core.order.usage().set_index_bytes_max(self.own.space.index_bytes_max.min(others_bytes));
        if !core.is_leading() {
            return self.own.report(core, fx);
        }
        self.leading.spaces.reported.insert(core.members.id, (self.own.space, core.now_ms()));
        self.update_alarms(core);
        self.leave_full_disk(core);
    }

    fn update_alarms(&mut self, core: &mut Core) {
        let Leadership { spaces, proposed, records, .. } = &mut self.leading;
        let now_ms = core.now_ms();
        for member in spaces.reported.keys() {
            if spaces.memory(*member, now_ms) == Space::Full {
                proposed.raise(core, records, *member, FULL_MEMBER);
            }
        }

        let voters = core.members.voters.voters.clone();
        let count =
            |wanted| voters.iter().filter(|voter| spaces.disk(**voter, now_ms) == wanted).count();
        let free = count(Space::Free);
        let quorum = core.members.quorum();
        if free >= quorum {
            // A quorum has disk space, so the alarms for full disks can be cleared. Full memory
            // raises the same alarm, which therefore stays while the member's memory is `Full` or
            // `Unknown`.
            let is_over =
                |member| matches!(spaces.memory(member, now_ms), Space::Free | Space::Silent);
            proposed.clear(core, records, FULL_MEMBER, is_over);
        } else if free + count(Space::Unknown) < quorum {
            // No quorum has disk space, even counting the voters that have not reported yet.
            for &voter in &voters {
                if spaces.disk(voter, now_ms) == Space::Full {
                    proposed.raise(core, records, voter, FULL_MEMBER);
                }
            }
        }
    }

    /// Transfers the leadership if this member's disk is full, and another voter can take over.
    fn leave_full_disk(&mut self, core: &mut Core) {
        let now_ms = core.now_ms();
        if !self.own.space.is_disk_full || now_ms < self.own.transfer_at_ms {
            return;
        }
        let can_lead = |member: &u64| {
            self.leading.spaces.disk(*member, now_ms) == Space::Free && core.has_caught_up(*member)
        };
        if core.members.voters.voters.iter().any(can_lead) {
            self.own.transfer_at_ms = now_ms + TRANSFER_RETRY_MS;
            core.order.leader().hand_to(None);
        }
    }
}
