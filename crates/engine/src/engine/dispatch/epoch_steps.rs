//! The per-core steps of starting and ending an epoch, and of a leadership transfer. The `epoch`
//! module lists them in order. W is the watermark.

use cored_store::types::{CoreId, LaneId, Revision};

use crate::engine::coordinator::Leadership;
use crate::engine::core::{Core, EpochRole, LaneState};
use crate::engine::message::epoch::Message;
use crate::engine::message::transfer;
use crate::engine::{Engine, turn::Effects};
use crate::lane::Cut;
use crate::order::{EpochRecord, Epochs};

impl Engine {
    pub(crate) fn publish_applied(&mut self, fx: &mut Effects) -> Revision {
        let watermark = self.follower.publish(&self.core);
        self.take_effect(fx);
        if !self.core.is_open() && self.follower.can_serve(watermark) {
            self.watches.open(&mut self.core, &mut self.reads, fx);
            // This member can now serve some of the waiting requests itself.
            self.start_waiting(fx);
        }
        // A single member skips this: it recovers more than its logged commit indexes show, but
        // only once it has elected itself.
        if !self.core.is_restored()
            && !self.core.members.is_alone
            && self.follower.has_proven(watermark)
        {
            self.core.note_restored();
            self.start_waiting(fx);
        }
        watermark
    }

    pub(super) fn begin_to_take(&mut self, term: u64) {
        let core = &mut self.core;
        if core.has_ended(term) {
            return;
        }
        for state in core.lanes.iter_mut().filter(|state| state.lane() != LaneId(0)) {
            state.election.begin(&mut state.group, term);
        }
        core.want_turn();
    }

    /// Advances the elections of the lanes that are not won yet.
    pub(crate) fn take_lanes(&mut self, fx: &mut Effects) {
        let core = &mut self.core;
        let (mut has_more, now_ms) = (false, core.now_ms());
        for LaneState { election, group, .. } in &mut core.lanes {
            has_more |= election.proceed(group, &core.members, now_ms, fx);
        }
        core.want_turn_if(has_more);
    }

    pub(super) fn serve(&mut self, epochs: &Epochs, fx: &mut Effects) {
        let EpochRecord { epoch, resume_revision, .. } =
            *epochs.last().expect("the starting epoch is recorded");
        self.follower.apply_remaining(&mut self.core, resume_revision);
        self.take_effect(fx);
        let core = &mut self.core;
        for state in &mut core.lanes {
            // Use the last applied entry, not the commit index: if `Serve` was delayed, the lane
            // may already have committed entries from the next leader.
            let applied = self.follower.merge().passed(state.lane());
            state.proposals.begin(applied.index);
        }
        self.follower.end(core, resume_revision, epochs.clone());
        self.requests.leave();
        self.reads.leave();
        core.lead(epoch);
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.begin(core);
        }
        if core.has_ended(epoch) {
            // The member lost a lane before this core started serving, perhaps before any core did.
            core.order.end_epoch(epoch);
            core.replies.run_again();
            return self.leave(epoch, fx);
        }
        self.watches.open(core, &mut self.reads, fx);
        for (id, request) in self.forwarding.take_over(core, fx) {
            self.request(id, request, fx);
        }
        for (from, message) in self.core.take_early() {
            self.core_message(from, message, fx);
        }
    }

    /// Publishes the current leader, and ends the epoch if this core has lost a lane that it had
    /// won.
    pub(crate) fn check_leadership(&mut self, fx: &mut Effects) {
        let core = &mut self.core;
        if core.is_coordinator() {
            core.order.leader().set(core.lanes[0].group.leader());
        }
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.leader_events.proceed(core, fx);
        }
        let lost = core.lanes.iter().filter_map(LaneState::lost).max().unwrap_or(0);
        if !core.has_ended(lost) {
            core.order.end_epoch(lost);
            core.send_to_all(|| Message::Ended { epoch: lost }, fx);
            self.run_local(fx);
        }
    }

    /// Steps down in all of this core's lanes and leaves the epoch, after the member has lost a
    /// lane. No lane can be won again in the same term (R5).
    pub(super) fn epoch_ended(&mut self, epoch: u64, fx: &mut Effects) {
        let core = &mut self.core;
        core.note_ended(epoch);
        let leads = |core: &Core| core.lanes.first().is_some_and(|state| state.group.is_leader());
        let has_led = leads(core);
        for state in &mut core.lanes {
            state.election.give_up(&mut state.group, epoch);
        }
        if has_led && !leads(core) {
            core.set_step_down_reason("it has lost leadership of one of its logs");
        }
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.epoch_start.give_up(epoch);
        }
        core.want_turn();
        if core.role() == EpochRole::Leading(epoch) {
            core.replies.fail(fx);
            self.requests.leave();
            self.reads.leave();
            self.leave(epoch, fx);
        }
    }

    /// Drops all of this core's state that belongs to the epoch.
    fn leave(&mut self, epoch: u64, fx: &mut Effects) {
        let core = &mut self.core;
        core.leave(epoch);
        self.transactions.leave();
        self.log.leave();
        self.backpressure.leave();
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.leave(core);
        }
        // Sent before `Left`, so that each core has all of the epoch's events by the time it
        // removes those above W.
        self.watches.send_events(core, fx);
        core.send(CoreId(0), Message::Left { epoch }, fx);
    }

    /// Removes everything above W from this core. It was never acknowledged and may become void.
    pub(super) fn drop_above(&mut self, at: Revision, fx: &mut Effects) {
        let core = &mut self.core;
        core.control.drop_above(at);
        self.watches.drop_above(at);
        self.reads.drop_above(at);
        core.outgoing.events.clear();
        let effective = self.coordinator.as_ref().map_or(u64::MAX, |it| it.epoch_end.effective);
        let mut cuts = Vec::new();
        for state in &mut core.lanes {
            state.shard.drop_above(at);
            let covered = state.covered(at, effective);
            cuts.push((state.lane(), state.group.cut_at(covered)));
        }
        core.send(CoreId(0), Message::Dropped { cuts }, fx);
    }

    /// Starts following, once all cores have left the last epoch and removed everything above W
    /// (`at`).
    pub(super) fn follow(&mut self, at: Revision, cuts: &[Cut], fx: &mut Effects) {
        self.follower.begin(&mut self.core, at, cuts, fx);
        self.start_waiting(fx);
        let (reads, cut_requests) = self.follower.take_waiting();
        for (from, part) in reads {
            self.requests.receive_read(&mut self.core, from, part, fx);
        }
        cut_requests.into_iter().for_each(|from| self.collect_cuts(from, fx));
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.checkpoint.collect_cuts_again(&mut self.core, fx);
        }
    }

    /// Advances a leadership transfer, which waits for all cores to drain their requests.
    pub(crate) fn continue_transfer(&mut self, fx: &mut Effects) {
        if self.core.replies.finish_draining() {
            self.core.send(CoreId(0), transfer::Message::Drained, fx);
            self.run_local(fx);
        }
        if let Some(coordinator) = &mut self.coordinator {
            let Leadership { transfer, disks, .. } = &mut coordinator.leading;
            if transfer.proceed(&mut self.core, &|member| disks.is_full(member), fx) {
                self.run_local(fx);
            }
        }
    }
}
