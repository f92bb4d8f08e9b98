//! The per-core steps of becoming ready after startup, of following, of winning the lanes'
//! elections, and of a leadership transfer.

use cored_store::types::{CoreId, LaneId};

use crate::engine::coordinator::{Coordinator, Leadership};
use crate::engine::core::LaneState;
use crate::engine::message::transfer;
use crate::engine::{Engine, turn::Effects};

impl Engine {
    /// After startup, marks this core as restored or open once its position is high enough, and
    /// starts the requests that were waiting for that. A *restored* core has applied everything
    /// that the logs prove to be committed. An *open* core also serves clients.
    pub(crate) fn check_readiness(&mut self, fx: &mut Effects) {
        if !self.core.is_open() && self.applier.can_serve(&self.core) {
            // This opens the core itself, and not only its watches.
            self.watches.open(&mut self.core, &mut self.reads, fx);
            // This member can now serve some of the waiting requests itself.
            self.start_waiting(fx);
        }
        // A single member counts as restored only once it opens. Its logged commit indexes may not
        // cover its latest writes, which it recovers only after it has elected itself.
        if !self.core.is_restored()
            && !self.core.members.is_alone
            && self.applier.recovered.proven <= self.core.position()
        {
            self.core.lifecycle.note_restored();
            self.start_waiting(fx);
        }
    }

    /// Applies committed records as a follower, and starts an epoch if this member has won lane 0.
    pub(crate) fn follow_lanes(&mut self, fx: &mut Effects) {
        self.drain_lanes(fx);
        self.run_local(fx);
        if let Some(Coordinator { follower, moves, epoch_start, members, .. }) =
            self.coordinator.as_deref_mut()
        {
            follower.dispatch(&mut self.core, moves.has_move(), fx);
            epoch_start.proceed(&mut self.core, follower.merge(), members, fx);
            self.run_local(fx);
        }
        let applied_bytes = self.applier.apply(&mut self.core, fx);
        // The entries' charge is released now, so their versions must count without waiting for a tick.
        self.growth.add_entries(&mut self.core, applied_bytes, fx);
        self.watches.send_events(&mut self.core, fx);
    }

    /// Starts the elections of this core's other lanes, after this member has won lane 0 in `term`.
    pub(super) fn begin_to_take(&mut self, term: u64) {
        let core = &mut self.core;
        for state in core.lanes.iter_mut().filter(|state| state.lane() != LaneId(0)) {
            state.election.begin(&mut state.group, term);
        }
        core.want_turn();
    }

    /// Advances the elections of the lanes that are not won yet.
    pub(crate) fn take_lanes(&mut self, fx: &mut Effects) {
        let core = &mut self.core;
        let mut has_more = false;
        let now_ms = core.now_ms();
        for LaneState { election, group, .. } in core.lanes.active_mut() {
            has_more |=
                election.proceed(group, &core.members, now_ms, core.timeouts.lane_retry_ms, fx);
        }
        core.want_turn_if(has_more);
    }

    /// Advances a leadership transfer, which waits for all cores to drain their requests.
    pub(crate) fn continue_transfer(&mut self, fx: &mut Effects) {
        if self.core.replies.finish_draining() {
            self.core.send(CoreId(0), transfer::Message::Drained, fx);
            self.run_local(fx);
        }
        if let Some(coordinator) = &mut self.coordinator {
            let Leadership { transfer, spaces, .. } = &mut coordinator.leading;
            if transfer.proceed(&mut self.core, &|member| spaces.is_full(member), fx) {
                // A transfer has just started, perhaps to a leader that an operator has chosen. The
                // priority report tells that member that it is chosen. Send the report now, because
                // the operator may stop this member before its next tick.
                coordinator.priorities.report(&self.core, fx);
                self.run_local(fx);
            }
        }
    }
}
