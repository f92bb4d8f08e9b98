//! Moves the leadership to the healthy voter with the highest `--leader-priority`.
//!
//! Members report their priorities to each other. Priorities are not in the Raft log, and no vote
//! or commit depends on a priority, so a stale priority costs at most an election. A cluster in
//! which all members have the default sends no reports.
//!
//! - In an election, or a transfer without a given target, voters with higher priorities go first.
//! - A leader transfers to a voter with a higher priority once that voter has been ready (caught up
//!   and responding) for 10 s. A leader with priority 0 waits only 1 s.
//! - If that voter repeatedly loses the leadership within 10 minutes, the wait before the next
//!   transfer to it doubles each time, up to 10 minutes.
//! - A leader that an operator has chosen stays for 10 minutes, whatever the priorities are.
//!
//! raft-rs's own priorities are not used. With them, a voter rejects a candidate with a lower
//! priority and an equal log. The winner of lane 0 could then lose in the other lanes, all of which
//! it must win (R5).

use std::collections::BTreeMap;

use cored_store::probe::probe_if;

use crate::engine::core::Core;
use crate::engine::peer_message::PeerMessage;
use crate::engine::turn::{Effects, LogEvent};
use crate::lane::DEFAULT_PRIORITY;

const REPORT_INTERVAL_MS: u64 = 1_000;

/// A report is forgotten after this many election timeouts.
const REPORT_LIFETIME: u64 = 4;

/// How long a voter must be ready before the first transfer to it.
const WAIT_MS: u64 = 10_000;

/// Replaces [`WAIT_MS`] on a leader with priority 0 (an *arbiter*), which should not lead at all.
/// It waits only long enough to hear whether an operator has chosen it.
const ARBITER_WAIT_MS: u64 = 1_000;

/// Ten minutes, used for three purposes:
///
/// - The longest wait before a transfer to a voter.
/// - How long that voter must then lead for the wait to be reset.
/// - How long an operator's choice of leader lasts.
const SETTLED_MS: u64 = 600_000;

/// The coordinator's knowledge of priorities. It outlives epochs.
#[derive(Default)]
pub struct Priorities {
    own: u64,
    reports: BTreeMap<u64, Report>,
    report_due_ms: u64,
    /// For each member, how often this member has transferred leadership to it. A member's count is
    /// reset once it has led for [`SETTLED_MS`].
    attempts: BTreeMap<u64, u32>,
    leader: Option<u64>,
    leader_since_ms: u64,
    /// The leader that an operator last chose with a request to this member. This member tells the
    /// chosen one in its reports.
    choice: Option<Choice>,
    /// Until this time, this member is the leader that an operator has chosen, and does not
    /// transfer leadership because of priorities.
    chosen_until_ms: u64,
    /// When an operator last chose a leader through this member, or a peer last reported that this
    /// member is the chosen one. The chosen member must become leader within `Timeouts::request_ms`
    /// of this time, or the choice is cleared.
    choice_seen_ms: u64,
}

struct Report {
    priority: u64,
    received_ms: u64,
    /// The wait before a transfer to the report's sender counts from this time. Each tick resets
    /// it, unless this member leads and the sender has a higher priority and is ready to take over.
    unready_ms: u64,
}

/// The leader that an operator has chosen, which overrides the priorities until `until_ms`.
struct Choice {
    member: u64,
    until_ms: u64,
}

impl Priorities {
    pub fn new(own: u64) -> Priorities {
        Priorities { own, ..Priorities::default() }
    }

    /// Handles a [`PeerMessage::Priority`]. A `chosen_ms` above 0 means that an operator has chosen
    /// this member as the leader, and is the time for which that choice still holds.
    pub fn receive(&mut self, core: &Core, from: u64, priority: u64, chosen_ms: u64) {
        let now_ms = core.now_ms();
        let unready_ms = self.reports.get(&from).map_or(now_ms, |report| report.unready_ms);
        self.reports.insert(from, Report { priority, received_ms: now_ms, unready_ms });
        if chosen_ms > 0 {
            self.chosen_until_ms = now_ms + chosen_ms.min(SETTLED_MS);
            self.choice_seen_ms = now_ms;
        }
    }

    /// Called when the process of `member` has exited. Forgets its report, so that the wait before
    /// a transfer to it starts over.
    pub fn member_gone(&mut self, member: u64) {
        self.reports.remove(&member);
    }

    pub fn tick(&mut self, core: &mut Core, fx: &mut Effects) {
        let now_ms = core.now_ms();
        let lifetime_ms = REPORT_LIFETIME * core.timeouts.election_ms;
        self.reports.retain(|_, report| now_ms < report.received_ms + lifetime_ms);
        self.note_tenure(core);
        self.report(core, fx);

        let mut priorities = BTreeMap::new();
        if self.are_in_use() {
            priorities
                .extend(self.reports.iter().map(|(member, report)| (*member, report.priority)));
            priorities.insert(core.members.id, self.own);
        }
        core.lanes[0].group.set_priorities(priorities);
        self.transfer_to_best(core, fx);
    }

    fn are_in_use(&self) -> bool {
        self.own != DEFAULT_PRIORITY
            || self.reports.values().any(|report| report.priority != DEFAULT_PRIORITY)
    }

    fn note_choice(&mut self, core: &Core) {
        let Some(member) = core.order.leader().take_choice() else { return };
        let until_ms = core.now_ms() + SETTLED_MS;
        if member == core.members.id {
            self.chosen_until_ms = until_ms;
        }
        self.choice = Some(Choice { member, until_ms });
        self.choice_seen_ms = core.now_ms();
        self.report_due_ms = 0;
    }

    fn chosen_member(&self) -> Option<u64> {
        self.choice.as_ref().map(|choice| choice.member)
    }

    /// Records which member leads and since when. Clears an operator's choice if the chosen member
    /// has stopped leading, or has not become leader in time. Resets the leader's count in
    /// `attempts` once it has led for [`SETTLED_MS`].
    fn note_tenure(&mut self, core: &Core) {
        let leader = core.lanes[0].group.leader();
        if leader != self.leader {
            // An operator's choice expires when the chosen member stops leading.
            if self.chosen_member() == self.leader {
                self.choice = None;
            }
            if self.leader == Some(core.members.id) {
                self.chosen_until_ms = 0;
            }
            self.leader = leader;
            self.leader_since_ms = core.now_ms();
        }
        // If the chosen member does not lead by now, the operator's request has timed out.
        if core.now_ms() >= self.choice_seen_ms + core.timeouts.request_ms {
            if self.chosen_member() != leader {
                self.choice = None;
            }
            if leader != Some(core.members.id) {
                self.chosen_until_ms = 0;
            }
        }
        if core.now_ms() >= self.leader_since_ms + SETTLED_MS {
            self.attempts
                .retain(|member, _| Some(*member) != leader && core.members.is_voter(*member));
        }
    }

    /// Sends the reports if they are due, or if an operator has just chosen a leader.
    pub fn report(&mut self, core: &Core, fx: &mut Effects) {
        self.note_choice(core);
        let now_ms = core.now_ms();
        if now_ms < self.report_due_ms || !self.are_in_use() {
            return;
        }
        self.report_due_ms = now_ms + REPORT_INTERVAL_MS;
        let priority = if self.is_fit(core) { self.own } else { 0 };
        for member in core.members.others() {
            let chosen_ms = match &self.choice {
                Some(choice) if choice.member == member => choice.until_ms.saturating_sub(now_ms),
                _ => 0,
            };
            fx.peers.push((member, PeerMessage::Priority { priority, chosen_ms }));
        }
    }

    /// Whether this member could win an election and then serve clients. The leader cannot see that
    /// from outside, so an unfit member reports priority 0 to avoid being picked.
    fn is_fit(&self, core: &Core) -> bool {
        let heard = self.reports.keys().filter(|member| core.members.is_voter(**member)).count();
        heard + 1 >= core.members.quorum()
            && !core.lanes[0].group.campaigns_late()
            && !core.order.is_stalled(core.now_ms())
    }

    /// Restarts the wait of each voter that is not ready. Requests a transfer to the best ready
    /// voter once its wait is over, unless an operator has chosen this member.
    fn transfer_to_best(&mut self, core: &mut Core, fx: &mut Effects) {
        let now_ms = core.now_ms();
        for (&member, report) in &mut self.reports {
            let is_ready = core.is_leading()
                && report.priority > self.own
                && core.members.is_voter(member)
                && core.lanes[0].has_responded(member)
                && core.has_caught_up(member);
            if !is_ready {
                report.unready_ms = now_ms;
            }
        }
        let due_ms = |member: u64| self.reports[&member].unready_ms + self.wait_ms(member);
        // Also consider the voters whose wait ends within two report intervals. Otherwise the
        // leadership would first go to a voter with a lower priority, just because its report
        // happened to arrive earlier.
        let candidates = self.reports.iter().filter(|(member, report)| {
            report.unready_ms < now_ms && due_ms(**member) <= now_ms + 2 * REPORT_INTERVAL_MS
        });
        let Some((&best, report)) = candidates.max_by_key(|(_, report)| report.priority) else {
            return;
        };
        if now_ms < due_ms(best) {
            return;
        }
        let is_chosen = now_ms < self.chosen_until_ms;
        probe_if("an operator's choice outranks a priority", is_chosen);
        if is_chosen {
            return;
        }
        let is_accepted = core.order.leader().offer_to(best);
        if !is_accepted {
            return;
        }
        core.want_turn();
        fx.log_events.push(LogEvent::Preferred { to: core.named(best), priority: report.priority });
        *self.attempts.entry(best).or_default() += 1;
        for report in self.reports.values_mut() {
            report.unready_ms = now_ms;
        }
    }

    fn wait_ms(&self, member: u64) -> u64 {
        let first_ms = if self.own == 0 { ARBITER_WAIT_MS } else { WAIT_MS };
        let attempts = self.attempts.get(&member).copied().unwrap_or(0);
        // The wait doubles only from the third transfer on. The second may be due to a single
        // restart of the voter, which is no sign of a fault.
        let doublings = attempts.saturating_sub(1);
        first_ms.saturating_mul(2u64.saturating_pow(doublings)).min(SETTLED_MS)
    }
}
