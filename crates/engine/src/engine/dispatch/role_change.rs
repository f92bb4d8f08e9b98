//! Changes the role of all of a member's cores together (R7). W is the watermark.
//!
//! ```text
//! step         what happens
//! request      a core has lost a lane, or core 0 is ready to lead. That core wakes all others
//! last turn    each core sees that request, and stops proposing. A leader fails its client calls
//! ─ barrier ─  no core is in a turn: W is fixed, and every message is in its receiver's queue
//! leave_role   each core takes its messages, and removes what belongs to the old role
//! ─ barrier ─  no message of the old role is left
//! enter_role   each core takes the new role, and runs its next turn
//! ```
//!
//! A barrier here is a point where all cores wait for each other, not a lane's barrier entry. No
//! message is sent between the two barriers, so a message never needs to name the role that it
//! belongs to.

use cored_store::probe::probe_if;
use cored_store::types::CoreId;

use crate::engine::core::LaneState;
use crate::engine::epoch::follower;
use crate::engine::message::{CoreMessage, Message, epoch, reads, watches};
use crate::engine::{Engine, turn::Effects};
use crate::order::{Role, RoleRequests};

/// What a core carries from [`Engine::leave_role`] to [`Engine::enter_role`].
#[must_use]
pub struct RoleChange {
    requests: RoleRequests,
    /// The messages that outlive the old role.
    kept: Vec<(CoreId, Message)>,
}

impl Engine {
    /// Whether the last turn was this core's last in its role. The drive loop must then execute
    /// that turn's effects, wait for all cores, and call [`Engine::leave_role`].
    pub fn wants_role_change(&self) -> bool {
        self.core.is_changing_role()
    }

    /// Requests a step-down if this core has lost a lane, notices the requests of other cores, and
    /// publishes the current leader.
    pub(crate) fn check_leadership(&mut self, fx: &mut Effects) {
        let core = &mut self.core;
        let lost = core.lanes.active().find_map(LaneState::lost);
        if let Some(term) = lost {
            core.order.end_epoch(term);
            core.order.roles().request_follow(term);
        }
        core.check_role(fx);
        if let Some(coordinator) = &mut self.coordinator {
            // Publish "no leader" as soon as a step-down is requested, because a stalled core can
            // delay the step-down itself indefinitely.
            let steps_down = core.is_leading() && core.is_changing_role();
            let leader = if steps_down { None } else { core.lanes[0].group.leader() };
            core.order.leader().set(leader);
            core.order.leader().set_term(core.lanes[0].group.term());
            coordinator.leader_events.proceed(core, fx);
        }
    }

    /// Ends the old role, while no core is in a turn. `messages` must be all unhandled messages
    /// from other cores. The drive loop must then wait for all cores again, without executing `fx`.
    ///
    /// Two steps must come before a leader's rollback. `catch_up` moves this core's position to the
    /// final W, which is where the rollback ends. And the messages that `precedes_change` selects
    /// are handled first, so that the rollback also covers what they deliver.
    pub fn leave_role(
        &mut self,
        messages: Vec<(CoreId, CoreMessage)>,
        fx: &mut Effects,
    ) -> RoleChange {
        self.catch_up(fx);
        let requests = self.core.order.roles().requests();
        // The role does not change if this member lost a lane before it could start its epoch. It
        // was following, and continues to.
        let is_new = requests.role() != self.core.role();
        assert!(is_new || self.core.follows(), "a leader's only next role is following");
        probe_if("a lane is lost before its epoch starts", !is_new);
        if is_new {
            self.work.leave();
            self.core.value_reads.leave();
            self.reads.leave();
        }
        let mut kept = Vec::new();
        for (from, CoreMessage { message }) in messages {
            if precedes_change(&message) {
                probe_if(
                    "events are in flight at a role change",
                    matches!(message, Message::Watches(_)),
                );
                probe_if(
                    "a read is in flight at a role change",
                    matches!(message, Message::Reads(_)),
                );
                self.message(from, message, fx);
            } else if !(is_new && message.is_epoch_scoped()) {
                kept.push((from, message));
            }
        }
        if is_new {
            self.core.discard_epoch_scoped(fx);
        }
        if self.core.is_leading() {
            self.roll_back();
        }
        match requests.role() {
            Role::Following => self.give_up_lanes(),
            Role::Leading(epoch) if self.core.is_coordinator() => self.core.order.serve(epoch),
            Role::Leading(_) => {}
        }
        RoleChange { requests, kept }
    }

    /// Starts the new role, once all cores have left the old one. The drive loop must then run a
    /// turn, and execute `fx` together with that turn's effects.
    pub fn enter_role(&mut self, change: RoleChange, now_ms: u64, fx: &mut Effects) {
        self.core.advance(now_ms);
        let was_leading = self.core.is_leading();
        self.core.set_role(change.requests);
        if let Some(coordinator) = &mut self.coordinator {
            // The rate of writes depends on the role.
            coordinator.checkpoint.update_throttle(&mut self.core, fx);
        }
        if self.core.is_leading() {
            self.lead(fx);
        } else if was_leading {
            self.follow(fx);
        }
        self.run_local(fx);
        for (from, message) in change.kept {
            self.message(from, message, fx);
            self.run_local(fx);
        }
    }

    /// Steps down in all of this core's lanes, and abandons their elections. To lead again, this
    /// member must first win lane 0 in a higher term (R5).
    fn give_up_lanes(&mut self) {
        let core = &mut self.core;
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.epoch_start = Default::default();
            if core.lanes[0].group.is_leader() {
                core.set_step_down_reason("it has lost leadership of one of its logs");
            }
        }
        for state in &mut core.lanes {
            state.give_up();
        }
    }

    /// Called when a leader steps down. Drops its work in progress and undoes the effects of all
    /// records above W. Those records stay in the logs, but were never acknowledged, and the next
    /// epoch may void them.
    fn roll_back(&mut self) {
        let at = self.core.revision();
        let core = &mut self.core;
        probe_if("a leader rolls back writes", core.order.counter().revision > at);
        core.waiting.leave();
        core.awaiting_counts.clear();
        core.cursor.skip_unapplied();
        self.watches.drop_above(at);
        self.reads.drop_above(at);
        self.transactions.leave(core);
        self.log.leave();
        self.backpressure.leave(core);
        for state in &mut core.lanes {
            state.shard.drop_above(at);
            core.order.roles().set_cut(state.lane(), state.cuts.current());
        }
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.leave();
            core.order.follow();
        }
    }

    fn lead(&mut self, fx: &mut Effects) {
        let core = &mut self.core;
        if let Some(coordinator) = &mut self.coordinator {
            let merged = coordinator.follower.merge().at();
            assert_eq!(core.position(), merged, "the epoch record is the last one");
            coordinator.begin(core);
        }
        self.watches.open(core, &mut self.reads, fx);
        for (id, request) in self.forwarding.take_over(core, fx) {
            self.request(id, request, fx);
        }
    }

    /// Makes a former leader continue as a follower, after the cuts that `roll_back` has recorded.
    fn follow(&mut self, fx: &mut Effects) {
        let cuts = self.core.order.roles().cuts();
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.follower.begin(&self.core, &cuts);
        }
        follower::resend_committed(&mut self.core, &cuts, fx);
        self.start_waiting(fx);
    }
}

/// Whether a message must be handled before the role changes, because the change acts on the data
/// in the message:
/// - `Events` and `ReadReply` may carry events above W, which the rollback must drop.
/// - `Committed` carries entries, which only a follower may receive.
/// - `Take` and `Opened` belong to elections, which the change may have to abandon.
fn precedes_change(message: &Message) -> bool {
    use epoch::Message::{Committed, Opened, Take};
    matches!(
        message,
        Message::Watches(watches::Message::Events(_))
            | Message::Reads(reads::Message::ReadReply { .. })
            | Message::Epoch(Committed { .. } | Take { .. } | Opened { .. })
    )
}
