//! Campaigns without waiting for the election timeout when there is probably no leader. Runs on the
//! coordinator.
//!
//! This member campaigns early when:
//! - It learns that the leader's process has exited.
//! - It has just started, and hears from no leader.
//! - It rejects a candidate's pre-vote, because its own log is ahead.
//! - It has stepped down without a successor.
//! - It receives a pre-vote request from its leader. That leader has stepped down, and may be
//!   unable to receive the responses that it needs to win again.
//!
//! Each attempt starts with a pre-vote, which fails as long as a majority hears from a leader.
//!
//! Several voters can have the same reason at the same time. If they campaigned simultaneously,
//! each would vote for itself, so they are staggered by priority and member ID.
//!
//! A member that would be a poor leader (`campaigns_late`), for example because it lags, campaigns
//! early only if the leader's process has exited, and then ranks after the other voters.

use std::cmp::Reverse;

use raft::eraftpb::MessageType;

use crate::engine::core::Core;
use crate::lane::{ELECTION_TICKS, RaftMessage};

/// How many Raft ticks a member waits for a heartbeat after startup.
const LISTEN_TICKS: usize = 2;

/// This member's pending reasons to campaign early.
pub struct LeaderReplacement {
    exited_leader: Option<ExitedLeader>,
    planned: Option<PlannedCampaigns>,
    /// The latest pre-vote request that arrived while there was a leader, and so was ignored. Its
    /// sender may have noticed the leader's exit a moment before this member.
    ignored_pre_vote: Option<RaftMessage>,
}

/// The lane 0 leader of `term`, whose exit was noticed at `since_ms`.
#[derive(Clone, Copy)]
struct ExitedLeader {
    member: u64,
    term: u64,
    since_ms: u64,
}

/// Campaigns planned for the next Raft ticks, valid while there is no leader and no new term.
struct PlannedCampaigns {
    term: u64,
    wait_ticks: usize,
    attempts_left: usize,
}

impl LeaderReplacement {
    /// Plans the campaigns after startup. Each voter waits for its staggered delay, then retries
    /// every tick until the election timeout, because its peers may not be connected yet.
    pub fn new(core: &Core) -> LeaderReplacement {
        let wait_ticks = LISTEN_TICKS + steps_to_wait(core, None);
        let attempts_left = ELECTION_TICKS.saturating_sub(wait_ticks);
        let planned = PlannedCampaigns { term: core.term(), wait_ticks, attempts_left };
        LeaderReplacement { exited_leader: None, planned: Some(planned), ignored_pre_vote: None }
    }

    /// Handles a member that has exited. Called again whenever its address rejects a redial. If it
    /// was the leader, this member campaigns after its staggered delay, and again on each later
    /// call, in case the pre-vote has failed.
    ///
    /// These campaigns stop once a new term has begun, and the Raft group's timers take over. All
    /// voters redial at the same times, so further campaigns from here would keep splitting the
    /// vote.
    ///
    /// Returns the pre-vote request that was ignored while there was a leader, if any. The caller
    /// must pass it to lane 0 again, which may now grant it.
    pub fn member_gone(&mut self, core: &mut Core, gone: u64) -> Option<RaftMessage> {
        if core.lanes[0].group.leader() == Some(gone) {
            core.lanes[0].group.step_down();
            core.set_step_down_reason("its process has exited or is unreachable");
            self.exited_leader =
                Some(ExitedLeader { member: gone, term: core.term(), since_ms: core.now_ms() });
        }
        let exited = self.exited_leader?;
        if exited.member != gone {
            return None;
        }
        let delay_ms = core.timeouts.stagger_ms * steps_to_wait(core, Some(gone)) as u64;
        if !can_campaign(core) || exited.term != core.term() {
            self.exited_leader = None;
        } else if core.now_ms() >= exited.since_ms + delay_ms {
            start_campaign(core);
        }
        self.ignored_pre_vote.take()
    }

    /// Inspects each lane 0 Raft message before the group receives it.
    pub fn raft_message(&mut self, core: &mut Core, message: &RaftMessage) {
        let has_resigned = core.lanes[0].group.is_resignation(message);
        if has_resigned {
            core.lanes[0].group.step_down();
            core.set_step_down_reason("it has stepped down");
        }
        if message.msg_type == MessageType::MsgRequestPreVote {
            let has_leader = core.lanes[0].group.leader().is_some();
            self.ignored_pre_vote = if has_leader { Some(message.clone()) } else { None };
        }
        let is_ahead = core.lanes[0].group.is_ahead_of_candidate(message);
        if (has_resigned || is_ahead) && can_campaign(core) {
            // Give a leader that has stepped down one extra tick to win again.
            let wait_ticks = usize::from(has_resigned) + steps_to_wait(core, Some(message.from));
            if self.planned.as_ref().is_none_or(|planned| planned.attempts_left == 0) {
                self.planned =
                    Some(PlannedCampaigns { term: core.term(), wait_ticks, attempts_left: 1 });
            }
        }
    }

    /// Called on every Raft tick.
    pub fn tick(&mut self, core: &mut Core) {
        let group = &core.lanes[0].group;
        if group.has_resigned() && !group.campaigns_late() && can_campaign(core) {
            start_campaign(core);
        }
        let Some(planned) = &mut self.planned else { return };
        if planned.attempts_left == 0 || planned.term != core.term() || !can_campaign(core) {
            self.planned = None;
            return;
        }
        if planned.wait_ticks > 0 {
            planned.wait_ticks -= 1;
            return;
        }
        planned.attempts_left -= 1;
        if !core.lanes[0].group.campaigns_late() {
            start_campaign(core);
        }
    }
}

fn can_campaign(core: &Core) -> bool {
    core.lanes[0].group.leader().is_none() && core.members.has_vote() && !core.is_stopping()
}

/// The number of steps that this member waits before it campaigns: 2^n - 1 if n voters rank before
/// it, but at most 255. Voters rank by descending priority, then by member ID. If this member
/// should not be elected (`campaigns_late`), the number of voters is added to n. `without` is a
/// voter that is not counted: the former leader, or a candidate whose log is behind. A step is a
/// Raft tick or `Timeouts::stagger_ms`, depending on the caller.
fn steps_to_wait(core: &Core, without: Option<u64>) -> usize {
    let voters = &core.members.voters.voters;
    let rank = |voter: u64| (Reverse(core.lanes[0].group.priority(voter)), voter);
    let own_rank = rank(core.members.id);
    let goes_first = |voter: u64| rank(voter) < own_rank && Some(voter) != without;
    let mut before = voters.iter().filter(|voter| goes_first(**voter)).count();
    if core.lanes[0].group.campaigns_late() {
        // A member that should not be elected goes after all others.
        before += voters.len();
    }
    (1 << before.min(8)) - 1
}

/// Starts a pre-vote, unless this member has already won one and is waiting for votes.
fn start_campaign(core: &mut Core) {
    if !core.lanes[0].group.is_candidate() {
        core.lanes[0].group.campaign();
        core.want_turn();
    }
}
