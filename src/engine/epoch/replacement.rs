//! On the coordinator: stands for election without waiting for the election timeout, if there is probably no leader.
//!
//! ```text
//! the process of the leader has ended          until there is a new leader
//! this member has started and hears no leader  for a second, or until an election has begun
//! a member that lacks entries stands           once, because that member will not get this vote
//! ```
//!
//! Each attempt begins with a pre-vote, which members that have a leader ignore. So a wrong guess does no harm.
//!
//! All voters notice the end of the leader at the same time, and they may start at the same time. If all stood at once,
//! each would vote for itself. So they stand one after the other, in the order of their numbers.

use std::ops::Range;

use crate::engine::Core;
use crate::lane::RaftMessage;

/// The first of the voters stands for election at once, the second one after this time, the
/// third one after three times as much, and so on.
const STAND_MS: u64 = 100;

/// When a member stands that has started and hears no leader. A leader would have sent two heartbeats before, and the
/// election timeout takes over afterwards.
const AFTER_START_MS: Range<u64> = 200..1000;

/// Since when this member misses a leader.
#[derive(Default)]
pub struct LeaderReplacement {
    /// The leader of lane 0 whose process has ended, and when this was noticed, until there is a new leader.
    ended_leader: Option<(u64, u64)>,
    /// The term of lane 0 at the first tick, and the time of that tick.
    started: Option<(u64, u64)>,
}

impl LeaderReplacement {
    /// The process of a member has ended, or cannot be reached. This function is called repeatedly
    /// while that is so. So the next voter stands when its time has come, and a voter that was not
    /// elected stands again.
    pub fn member_gone(&mut self, core: &mut Core, gone: u64) {
        if core.lanes[0].group.leader() == Some(gone) {
            core.lanes[0].group.step_down();
            core.note_why_lead_ends("its process has ended, or cannot be reached");
            self.ended_leader = Some((gone, core.now_ms));
        }
        let Some((_, since_ms)) = self.ended_leader.filter(|(member, _)| *member == gone) else {
            return;
        };
        if can_stand(core) {
            stand_in_turn(core, since_ms, Some(gone));
        } else {
            self.ended_leader = None;
        }
    }

    /// Called at each tick of the Raft clock, so a member that has started asks again while the others connect.
    pub fn tick(&mut self, core: &mut Core) {
        let term = core.lanes[0].group.term();
        let (first_term, since_ms) = *self.started.get_or_insert((term, core.now_ms));
        let is_early = core.now_ms < since_ms + AFTER_START_MS.end;
        if is_early && term == first_term && can_stand(core) && !core.members.is_alone {
            stand_in_turn(core, since_ms + AFTER_START_MS.start, None);
        }
    }
}

/// Called with each Raft message of lane 0, before the group gets it.
pub fn stand_instead(core: &mut Core, message: &RaftMessage) {
    let group = &core.lanes[0].group;
    if group.is_ahead_of_candidate(message) && !group.stands_late() && can_stand(core) {
        stand(core);
    }
}

fn can_stand(core: &Core) -> bool {
    core.lanes[0].group.leader().is_none() && core.members.has_vote()
}

/// Stands if the voters with lower numbers, except for one that is `gone`, have had their time since `since_ms`.
fn stand_in_turn(core: &mut Core, since_ms: u64, gone: Option<u64>) {
    let (voters, this) = (&core.members.voters.voters, core.members.id);
    let before = voters.iter().filter(|voter| **voter < this && Some(**voter) != gone);
    // All others stand before one that should not be elected.
    let before = before.count() + if core.lanes[0].group.stands_late() { voters.len() } else { 0 };
    if core.now_ms >= since_ms + STAND_MS * ((1 << before.min(8)) - 1) {
        stand(core);
    }
}

/// Begins a pre-vote, unless this member has won one and waits for the votes.
fn stand(core: &mut Core) {
    if !core.lanes[0].group.is_candidate() {
        core.lanes[0].group.campaign();
        core.want_turn();
    }
}
