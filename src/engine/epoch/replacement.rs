//! On the coordinator: stands for election without waiting for the election timeout, if there is probably no leader.
//!
//! ```text
//! this member stands                                     again and again, until
//! when the process of the leader has ended               there is a new leader
//! when it has started and hears no leader                the election timeout takes over
//! when it refuses a pre-vote, since it has more entries  (one attempt)
//! ```
//!
//! Each attempt begins with a pre-vote, which fails while a majority hears a leader.
//!
//! Several voters can have the same reason at the same time. If all stood at once, each would vote for itself. So they
//! stand one after the other, in the order of their numbers.

use crate::engine::Core;
use crate::lane::{ELECTION_TICKS, RaftMessage};

/// When the leader has ended, the first of the other voters stands at once, the second one after this time, the third one
/// after three times as much, and so on.
const STAND_MS: u64 = 100;

/// A member that has started waits for a heartbeat for so many ticks of the Raft clock.
const LISTEN_TICKS: usize = 2;

/// The reasons that this member has to stand early.
pub struct LeaderReplacement {
    /// The leader of lane 0 whose process has ended, and when this was noticed, until there is a new leader.
    ended_leader: Option<(u64, u64)>,
    planned: Option<Attempts>,
}

/// Attempts at the next ticks of the Raft clock, as long as there is no leader and no new term.
struct Attempts {
    /// The term of lane 0 in which they were planned.
    term: u64,
    wait_ticks: usize,
    left: usize,
}

impl LeaderReplacement {
    /// Plans the attempts after the start. The first voters repeat theirs, because the others may not be connected yet. Those
    /// whose turn would come after the election timeout make none.
    pub fn new(core: &Core) -> LeaderReplacement {
        let wait_ticks = LISTEN_TICKS + steps_to_wait(core, None);
        let left = ELECTION_TICKS.saturating_sub(wait_ticks);
        let planned = Attempts { term: core.term(), wait_ticks, left };
        LeaderReplacement { ended_leader: None, planned: Some(planned) }
    }

    /// The process of a member has ended, or cannot be reached. This function is called repeatedly
    /// while that is so. So the next voter stands when its time has come, and a voter that was not
    /// elected stands again.
    pub fn member_gone(&mut self, core: &mut Core, gone: u64) {
        if core.lanes[0].group.leader() == Some(gone) {
            core.lanes[0].group.step_down();
            core.note_why_lead_ends("its process has ended, or cannot be reached");
            self.ended_leader = Some((gone, core.now_ms()));
        }
        let Some((_, since_ms)) = self.ended_leader.filter(|(member, _)| *member == gone) else {
            return;
        };
        if !can_stand(core) {
            self.ended_leader = None;
        } else if core.now_ms() >= since_ms + STAND_MS * steps_to_wait(core, Some(gone)) as u64 {
            stand(core);
        }
    }

    /// Called with each Raft message of lane 0, before the group gets it.
    pub fn raft_message(&mut self, core: &Core, message: &RaftMessage) {
        if core.lanes[0].group.is_ahead_of_candidate(message) && can_stand(core) {
            let wait_ticks = steps_to_wait(core, Some(message.from));
            self.planned.take_if(|planned| planned.left == 0);
            self.planned.get_or_insert(Attempts { term: core.term(), wait_ticks, left: 1 });
        }
    }

    /// Called at each tick of the Raft clock.
    pub fn tick(&mut self, core: &mut Core) {
        self.planned.take_if(|it| it.left == 0 || it.term != core.term() || !can_stand(core));
        let Some(planned) = &mut self.planned else { return };
        if planned.wait_ticks > 0 {
            planned.wait_ticks -= 1;
            return;
        }
        planned.left -= 1;
        if !core.lanes[0].group.stands_late() {
            stand(core);
        }
    }
}

fn can_stand(core: &Core) -> bool {
    core.lanes[0].group.leader().is_none() && core.members.has_vote() && !core.is_stopping()
}

/// 0, 1, 3, 7, …, by the number of voters that stand before this one. `without` cannot be elected.
fn steps_to_wait(core: &Core, without: Option<u64>) -> usize {
    let (voters, this) = (&core.members.voters.voters, core.members.id);
    let before = voters.iter().filter(|voter| **voter < this && Some(**voter) != without);
    // All others stand before one that should not be elected.
    let before = before.count() + if core.lanes[0].group.stands_late() { voters.len() } else { 0 };
    (1 << before.min(8)) - 1
}

/// Begins a pre-vote, unless this member has won one and waits for the votes.
fn stand(core: &mut Core) {
    if !core.lanes[0].group.is_candidate() {
        core.lanes[0].group.campaign();
        core.want_turn();
    }
}
