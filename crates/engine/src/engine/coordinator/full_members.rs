//! The coordinator's handling of members whose disk or memory is full.
//!
//! Each member reports the state of its disk and its memory to the leader. A member *has room* if
//! neither is full, and its budget holds the leader's stored data. The leader decides:
//!
//! ```text
//! condition                     action
//! a quorum of voters has room   writes continue; a leader without room transfers the leadership
//! no quorum has room            the leader raises an alarm for each voter without room
//! ```
//!
//! The alarm is [`FULL_MEMBER`], which clients see as `NOSPACE`. While it is raised, writes that
//! grow the store are rejected, but deletions are allowed.
//!
//! A member whose budget does not hold the stored data is *left behind*, unless a quorum needs it:
//! the leader sends it no entries, so that it stays within its memory, and retains none for it. Once
//! the data is small enough again, it copies a checkpoint. A member whose disk stays full keeps
//! logging into its reserved space instead.
//!
//! The smallest voter limits the size of a revision. Until a quorum has reported, the leader assumes
//! the smallest supported budget. From then on, it ignores a voter that has not: that voter is not
//! needed, and [takes only what fits](crate::engine::epoch::admission).

use std::collections::{BTreeMap, BTreeSet};

use cored_store::redo::FULL_MEMBER;

use super::{Coordinator, Leadership};
use crate::engine::message::checkpoint::Growth;
use crate::engine::turn::{DiskSpace, Effects, LogEvent};
use crate::engine::{core::Core, peer_message::PeerMessage};
use crate::memory::{ASSUMED_STORED_BYTES, Memory};
use crate::order::Budgets;

/// Interval at which a member resends its report, because messages can be lost.
const REPORT_INTERVAL_MS: u64 = 1_000;

/// A voter that has not reported for this long counts as having no room: writes cannot rely on it for
/// a quorum.
const SILENT_MS: u64 = 30_000;

/// After this long, the voters that were left behind get entries again, because a quorum may need
/// them. Also how long a leader may be short of memory before it transfers the leadership.
const GRACE_MS: u64 = 3 * REPORT_INTERVAL_MS;

/// The memory of a lease on the coordinator and in checkpoints, and in each core's table.
const LEASE_BYTES: u64 = 200;
const LEASE_BYTES_PER_CORE: u64 = 56;

/// Delay before another leadership transfer is attempted. The target may be unable to lead.
const TRANSFER_RETRY_MS: u64 = 10_000;

/// The state of one member's disk and memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SpaceReport {
    pub is_disk_full: bool,
    pub is_memory_full: bool,
    /// See [`Memory::stored_bytes_max`].
    pub stored_bytes_max: u64,
}

impl Default for SpaceReport {
    fn default() -> SpaceReport {
        let stored_bytes_max = ASSUMED_STORED_BYTES;
        SpaceReport { is_disk_full: false, is_memory_full: false, stored_bytes_max }
    }
}

impl SpaceReport {
    fn message(self) -> PeerMessage {
        let SpaceReport { is_disk_full, is_memory_full, stored_bytes_max: index_bytes_max } = self;
        PeerMessage::Space { is_disk_full, is_memory_full, index_bytes_max }
    }
}

/// The state of this member's own disk and memory.
#[derive(Default)]
pub struct OwnSpace {
    pub space: SpaceReport,
    /// The last report, and the leader that it was sent to.
    reported: Option<(SpaceReport, u64)>,
    /// The latest epoch whose leader has been sent a report.
    reported_epoch: u64,
    /// The budget of a leader that has less memory than this member, and when it last said so.
    smaller_leader: Option<(u64, u64)>,
    /// When the report is sent again even if it has not changed.
    report_at_ms: u64,
    /// When this member may next try to transfer the leadership because it is unfit.
    transfer_at_ms: u64,
    /// Since when it has been short of memory, or its writes have waited for a checkpoint.
    troubled_since_ms: Option<u64>,
    /// The revision of the users and roles, and their memory, which is slow to compute.
    auth: (u64, u64),
}

/// The leader's view of all members.
#[derive(Default)]
pub struct SpaceReports {
    /// Each member's last report, and when it arrived.
    reported: BTreeMap<u64, (SpaceReport, u64)>,
    /// When this member became the leader.
    since_ms: u64,
    /// The size of the leader's stored data.
    stored_bytes: u64,
}

/// Whether a member has room, as far as the leader knows.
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

    /// Whether `member` had no room at its last report.
    pub fn is_full(&self, member: u64) -> bool {
        let Some((report, _)) = self.reported.get(&member) else { return false };
        report.is_disk_full || report.is_memory_full || self.is_too_small(member)
    }

    fn is_too_small(&self, member: u64) -> bool {
        self.stored_bytes_max(member).is_some_and(|bytes_max| self.stored_bytes >= bytes_max)
    }

    fn stored_bytes_max(&self, member: u64) -> Option<u64> {
        self.reported.get(&member).map(|(report, _)| report.stored_bytes_max)
    }

    fn space(&self, member: u64, now_ms: u64, silent_ms: u64) -> Space {
        match self.reported.get(&member) {
            Some((_, at_ms)) if now_ms >= at_ms + silent_ms => Space::Silent,
            Some(_) if self.is_full(member) => Space::Full,
            Some(_) => Space::Free,
            None if now_ms >= self.since_ms + silent_ms => Space::Silent,
            None => Space::Unknown,
        }
    }

    /// The other members that are too small for the stored data, and that no quorum needs.
    fn left_behind(&self, core: &Core) -> BTreeSet<u64> {
        let voters = &core.members.voters.voters;
        let is_free = |voter: &&u64| self.space(**voter, core.now_ms(), GRACE_MS) == Space::Free;
        let needs_all_voters = voters.iter().filter(is_free).count() < core.members.quorum();
        let is_needed = |member: &u64| needs_all_voters && voters.contains(member);
        core.members.others().filter(|it| self.is_too_small(*it) && !is_needed(it)).collect()
    }
}

impl OwnSpace {
    /// Whether its disk or memory makes this member a poor leader.
    pub fn is_unfit(&self, now_ms: u64) -> bool {
        let is_troubled = self.troubled_since_ms.is_some_and(|ms| now_ms >= ms + GRACE_MS);
        self.space.is_disk_full || self.space.is_memory_full || is_troubled
    }

    /// The memory of the stored data besides the index.
    fn other_stored_bytes(&mut self, core: &Core) -> u64 {
        let control = &core.control;
        if self.auth.0 != control.auth.revision() {
            self.auth = (control.auth.revision(), control.auth.bytes() as u64);
        }
        let cores = u64::from(core.core_count);
        let lease_bytes = control.leases.len() as u64 * lease_bytes(core);
        let owners_bytes = cores * control.leases.owners_bytes() as u64;
        let limits_bytes = control.limits.memory_bytes(usize::from(core.lane_count)) as u64;
        let leased_bytes = core.order.usage().memory.leased_bytes();
        self.auth.1 + lease_bytes + owners_bytes + limits_bytes + leased_bytes
    }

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
        fx.peers.push((leader, self.space.message()));
    }
}

/// The memory of one lease without its keys.
pub fn lease_bytes(core: &Core) -> u64 {
    LEASE_BYTES + u64::from(core.core_count) * LEASE_BYTES_PER_CORE
}

impl Coordinator {
    pub fn disk_changed(&mut self, core: &mut Core, space: DiskSpace, fx: &mut Effects) {
        let is_full = space == DiskSpace::Full;
        let is_new = is_full && !self.own.space.is_disk_full;
        self.own.space.is_disk_full = is_full;
        if !core.is_stopping() {
            self.checkpoint.set_disk_may_be_full(core, space == DiskSpace::MayBeFull, fx);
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

    /// Handles a core's report of its growth, which can fill the memory long before the next tick.
    pub fn grown(&mut self, core: &mut Core, growth: Growth, last: bool, fx: &mut Effects) {
        self.checkpoint.grown(core, growth, last, fx);
        let is_full = self.checkpoint.full_memory().is_some();
        if is_full && !self.own.space.is_memory_full && !core.is_stopping() {
            self.check_space(core, fx);
        }
    }

    /// Called for each frontier. Its first one shows that a leader accepts reports, and that leader
    /// rejects large writes until it has them.
    pub fn report_to_new_leader(&mut self, core: &mut Core, epoch: u64, fx: &mut Effects) {
        if epoch > self.own.reported_epoch && !core.is_leading() && !core.is_stopping() {
            self.own.reported_epoch = epoch;
            self.own.reported = None;
            self.own.smaller_leader = None;
            self.check_own_memory(core, fx);
            self.own.report(core, fx);
        }
    }

    pub fn on_space_report(
        &mut self,
        core: &mut Core,
        member: u64,
        report: SpaceReport,
        fx: &mut Effects,
    ) {
        if !core.is_leading() {
            if core.lanes[0].group.leader() == Some(member) {
                self.own.smaller_leader = Some((report.stored_bytes_max, core.now_ms()));
                self.publish_budgets(core, false);
            }
            return;
        }
        if !core.members.others().any(|other| other == member) {
            return;
        }
        let before = self.leading.spaces.reported.insert(member, (report, core.now_ms()));
        let is_first = before.is_none();
        let (before, _) = before.unwrap_or_default();
        // A request must arrive before it can be charged, so the follower has to know what fits here.
        if report.stored_bytes_max > self.own.space.stored_bytes_max {
            fx.peers.push((member, self.own.space.message()));
        }
        if report.is_disk_full != before.is_disk_full {
            let is_full = report.is_disk_full;
            fx.log_events.push(LogEvent::Disk { member: core.named(member), is_full });
        }
        if report.is_memory_full != before.is_memory_full {
            let is_full = report.is_memory_full;
            fx.log_events.push(LogEvent::Memory { member: core.named(member), is_full });
        }
        if is_first || report != before {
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
        self.check_own_memory(core, fx);
        if core.is_leading() {
            let spaces = &mut self.leading.spaces;
            spaces.stored_bytes = self.checkpoint.policy().stored_bytes();
            spaces.reported.insert(core.members.id, (self.own.space, core.now_ms()));
            self.update_alarms(core);
            self.transfer_if_unfit(core);
        } else {
            self.own.report(core, fx);
        }
        self.update_recipients(core, fx);
    }

    fn check_own_memory(&mut self, core: &Core, fx: &mut Effects) {
        self.checkpoint.set_other_stored_bytes(self.own.other_stored_bytes(core));
        let policy = self.checkpoint.policy();
        let full = policy.full_memory();
        if self.own.space.is_memory_full != full.is_some() {
            self.own.space.is_memory_full = full.is_some();
            fx.log_events.push(LogEvent::OwnMemory { full });
        }
        self.own.space.stored_bytes_max = policy.memory.stored_bytes_max;
        if policy.memory.is_short || core.order.write_budget().bytes_per_s() == Some(0) {
            self.own.troubled_since_ms.get_or_insert(core.now_ms());
        } else {
            self.own.troubled_since_ms = None;
        }
    }

    /// Tells the cores the members' budgets. A silent voter counts, because it will apply the same
    /// records when it returns.
    pub fn publish_budgets(&self, core: &Core, is_leading: bool) {
        let memory = &core.order.usage().memory;
        let policy = self.checkpoint.policy();
        let spaces = &self.leading.spaces;
        let own_bytes = policy.memory.stored_bytes_max;
        let mut smallest_bytes = own_bytes;
        let mut known = 1;
        for voter in core.members.others().filter(|it| core.members.is_voter(*it)) {
            if let Some(bytes) = spaces.stored_bytes_max(voter)
                && !memory.leaves_behind(voter)
            {
                smallest_bytes = smallest_bytes.min(bytes);
                known += 1;
            }
        }
        let is_assumed = is_leading && known < core.members.quorum();
        if is_assumed {
            smallest_bytes = smallest_bytes.min(ASSUMED_STORED_BYTES);
        }
        // A smaller member builds its checkpoints earlier. Its own new versions stay below a quarter of
        // its budget, so it has stored the rest.
        let mut lead_bytes = 0;
        if smallest_bytes < own_bytes {
            lead_bytes = policy.pending_memory_bytes().saturating_sub(smallest_bytes / 4);
        }
        if let Some((bytes, at_ms)) = self.own.smaller_leader
            && !is_leading
            && core.now_ms() < at_ms + SILENT_MS
        {
            smallest_bytes = smallest_bytes.min(bytes);
        }
        let reported = spaces.reported.iter().map(|(id, (it, _))| (*id, it.stored_bytes_max));
        let reported = reported.collect();
        memory.set_budgets(Budgets { own_bytes, smallest_bytes, is_assumed, lead_bytes, reported });
    }

    /// Tells the cores which members get no entries, and the budgets of those that do. A follower has
    /// no reports.
    fn update_recipients(&mut self, core: &Core, fx: &mut Effects) {
        let spaces = &self.leading.spaces;
        let left_behind = spaces.left_behind(core);
        let memory = &core.order.usage().memory;
        let before = memory.leave_behind(left_behind.clone());
        for member in left_behind.difference(&before) {
            fx.log_events.push(LogEvent::LeftBehind { member: core.named(*member) });
        }
        let full = core.members.others().filter(|member| spaces.is_full(*member));
        let full_bytes = full.filter_map(|member| spaces.stored_bytes_max(member)).min();
        self.checkpoint.set_full_elsewhere_bytes(full_bytes.unwrap_or(u64::MAX));
        self.publish_budgets(core, core.is_leading());
    }

    fn update_alarms(&mut self, core: &mut Core) {
        let Leadership { spaces, proposed, records, .. } = &mut self.leading;
        let now_ms = core.now_ms();
        let space = |voter: u64| spaces.space(voter, now_ms, SILENT_MS);
        let voters = core.members.voters.voters.clone();
        let count = |wanted| voters.iter().filter(|voter| space(**voter) == wanted).count();
        let free = count(Space::Free);
        let quorum = core.members.quorum();
        if free >= quorum {
            proposed.clear(core, records, FULL_MEMBER);
        } else if free + count(Space::Unknown) < quorum {
            // No quorum has room, even counting the voters that have not reported yet.
            for &voter in &voters {
                if space(voter) == Space::Full {
                    proposed.raise(core, records, voter, FULL_MEMBER);
                }
            }
        }
    }

    /// Transfers the leadership if this member is unfit, and another voter can take over.
    fn transfer_if_unfit(&mut self, core: &mut Core) {
        let now_ms = core.now_ms();
        if !self.own.is_unfit(now_ms) || now_ms < self.own.transfer_at_ms {
            return;
        }
        let can_lead = |member: &u64| {
            *member != core.members.id
                && self.leading.spaces.space(*member, now_ms, SILENT_MS) == Space::Free
                && core.has_caught_up(*member)
        };
        if core.members.voters.voters.iter().any(can_lead) {
            self.own.transfer_at_ms = now_ms + TRANSFER_RETRY_MS;
            core.order.leader().hand_to(None);
        }
    }
}
