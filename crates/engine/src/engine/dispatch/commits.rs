//! Runs what was waiting for a commit or for the watermark, and applies membership changes.

use std::sync::Arc;

use cored_store::probe::probe;
use cored_store::redo::{Configuration, Control};
use cored_store::types::{CoreId, LaneId, Position};

use crate::engine::core::{LaneState, Membership, WaitAction};
use crate::engine::log_writer::LaneProgress;
use crate::engine::{Engine, epoch, members, message, turn::Effects};

impl Engine {
    /// Handles the leadership confirmation and the committed entries that a lane has reported.
    pub(crate) fn lane_progressed(
        &mut self,
        lane_index: usize,
        progress: LaneProgress,
        fx: &mut Effects,
    ) {
        if let Some(number) = progress.confirmed {
            self.coordinate(|coordinator, core| coordinator.leading.rounds.ended(core, number, fx));
        }
        let Some(last) = progress.committed.last() else { return };
        let core = &mut self.core;
        let lane = core.lanes[lane_index].lane();
        let index = last.index;
        // If a large revision is being logged, this commit may allow the next turn to propose more
        // of its parts, or to start applying it.
        core.want_turn_if(core.lanes[lane_index].proposals.has_parts());
        let state = &mut core.lanes[lane_index];
        state.proposals.commit(index);
        state.group.applied(index);
        for entry in &progress.committed {
            state.cuts.committed(entry, state.proposals.last_in(entry.index));
        }
        core.order.lanes().set_committed(lane, index);
        if lane == LaneId(0)
            && let Some(configuration) = members::latest_configuration(&progress.committed)
        {
            // Log the commit index now. Otherwise, after a restart, this member would not know that
            // the membership is committed, and could request votes from removed members.
            self.log.log_members(&mut self.core, configuration.version, fx);
            members::send_configuration(&mut self.core, configuration, fx);
        }
        if !self.core.is_leading() {
            epoch::follower::send_committed(&mut self.core, lane_index, progress.committed, fx);
        }
    }

    /// Runs all actions that were waiting for this core's position or an earlier one. On the
    /// coordinator, also requests the leader's role if this member's epoch record is now applied.
    pub(crate) fn release(&mut self, fx: &mut Effects) {
        while let Some(action) = self.core.waiting.next(self.core.position()) {
            match action {
                WaitAction::Reply(origin, reply) => self.core.respond(origin, reply, fx),
                WaitAction::Forwarded(id, reply) => {
                    self.core.replies.reply_as_follower(id, reply, fx);
                }
                WaitAction::Read(id) => {
                    if let Some(request) = self.core.replies.run_as_follower(id) {
                        self.dispatch(id, request, fx);
                    }
                }
                WaitAction::Notify(message) => self.core.send(CoreId(0), *message, fx),
                WaitAction::Turn => self.core.want_turn(),
            }
        }
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.epoch_start.release(&mut self.core, fx);
        }
    }

    /// Publishes the lowest position that this core is waiting for. Another core wakes this one
    /// when it advances the watermark that far. The watermark may have reached the position before
    /// it was published, so this function reloads the watermark afterward. Returns whether
    /// [`Engine::release`] would have no action to run.
    pub(crate) fn update_awaited(&mut self) -> bool {
        let core = &mut self.core;
        let coordinator = self.coordinator.as_deref();
        let queued = core.waiting.first();
        let watches = self.watches.hub.awaits().map(Position::from);
        let frontier =
            coordinator.and_then(|coordinator| coordinator.leading.frontier.awaits(core));
        let awaited = queued.into_iter().chain(watches).chain(frontier).min();
        core.order.await_from(core.id, awaited);
        let watermark = core.order.position();
        if watches.is_some_and(|at| at <= watermark && at.revision > core.turn_watermark()) {
            // The watch hub uses the watermark from the turn's start, so it needs another turn.
            core.want_turn();
        }
        core.want_turn_if(frontier.is_some_and(|at| at <= watermark));
        queued.is_none_or(|at| at > watermark)
    }

    /// Switches all lanes of this core to a committed configuration (a version of the membership),
    /// if it is newer than the current one. A leader then logs the no-ops that complete the change,
    /// or steps down if it has lost its vote.
    pub(super) fn configure(
        &mut self,
        configuration: Arc<Configuration>,
        led_term: Option<u64>,
        fx: &mut Effects,
    ) {
        let core = &mut self.core;
        if !configuration.replaces(&core.members.configuration) {
            return;
        }
        let previous_peers = core.members.others();
        members::note_changes(core, &configuration, fx);
        core.members = Membership::new(core.members.id, configuration);
        let voters = &core.members.voters;
        for state in core.lanes.iter_mut() {
            // A deposed member may still lead a lane. Under a later leader's quorum, its old
            // acknowledgements could commit an entry that has been overwritten.
            if state.group.is_leader() && led_term != Some(state.group.term()) {
                state.group.step_down();
            }
            state.configure(voters);
        }
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.forget_former_members(core);
        }
        core.want_turn();
        for member in previous_peers {
            self.log.notify_if_removed(core, member, fx);
        }
        members::publish_members(core, fx);
        if !core.members.has_vote() {
            // This member can be the leader and yet have no vote, if an earlier leader logged this
            // member's removal. It must step down, because raft-rs drops the proposals of a leader
            // that is not a member.
            if core.lanes.iter().any(|state| state.group.is_leader()) {
                probe("a leader learns that it is no longer a voter");
                core.set_step_down_reason("it is no longer a voter");
            }
            for state in &mut core.lanes {
                // A candidate must step down too, or the others could still elect it.
                if state.group.is_leader() || state.group.campaign_term().is_some() {
                    state.group.step_down();
                }
            }
            return self.check_leadership(fx);
        }
        if !core.is_leading() {
            return;
        }
        if core.members.is_alone {
            core.replies.confirm_all(fx);
        }
        // Log a no-op in each lane. The membership change is complete once all lanes have committed
        // theirs under the new configuration (R14).
        let version = core.members.configuration.version;
        for lane in core.lanes.iter().map(LaneState::lane).collect::<Vec<_>>() {
            let at = core.log_in(lane, &Control::NoOp);
            core.notify_coordinator_at(at, message::members::Message::Configured { version });
        }
        core.leadership.configured_at = core.order.counter();
    }
}
