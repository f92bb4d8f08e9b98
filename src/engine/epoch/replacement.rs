//! On the coordinator: stands for election when the process of the leader has ended, without waiting
//! for the election timeout.
//!
//! All voters notice the end of the leader at the same time. If all stood at once, each would vote
//! for itself. So they stand one after the other, in the order of their numbers.

use crate::engine::Core;

/// The first of the other voters stands for election at once, the second one after this time, the
/// third one after three times as much, and so on.
const STAND_MS: u64 = 100;

/// The leader of lane 0 whose process has ended, and when this was noticed, until there is a new
/// leader.
#[derive(Default)]
pub struct LeaderReplacement {
    ended_leader: Option<(u64, u64)>,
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
        let group = &mut core.lanes[0].group;
        let Some((_, since_ms)) = self.ended_leader.filter(|(member, _)| *member == gone) else {
            return;
        };
        if group.leader().is_some() || !core.members.has_vote() {
            self.ended_leader = None;
            return;
        }
        let (voters, this) = (&core.members.voters.voters, core.members.id);
        let before = voters.iter().filter(|voter| **voter < this && **voter != gone);
        // All others stand before one that should not be elected.
        let before = before.count() + if group.stands_late() { voters.len() } else { 0 };
        let wait_ms = STAND_MS * ((1 << before.min(8)) - 1);
        if core.now_ms >= since_ms + wait_ms && !group.is_candidate() {
            group.campaign();
            core.want_turn();
        }
    }
}
