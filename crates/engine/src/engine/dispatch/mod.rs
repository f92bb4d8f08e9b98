//! The methods of [`Engine`] that connect the protocols: they pass each event to the protocol that
//! handles it, and run the steps that involve several. This file handles messages between cores.

mod commits;
mod control_records;
mod epoch_steps;
mod peers;
mod role_change;
mod routing;
mod timers;
mod value_reads;
mod work;

pub use role_change::RoleChange;
pub use timers::Timers;

use cored_store::types::CoreId;

use crate::engine::checkpoint::steps;
use crate::engine::core::{WaitAction, work::Work};
use crate::engine::message::reads::{self, ShardsQuery, ShardsReply};
use crate::engine::message::{
    Message, Origin, checkpoint, confirmation, control, epoch, forwarding, members, moves,
    operations, requests, transfer, watches,
};
use crate::engine::reads::status;
use crate::engine::{
    Engine,
    turn::{BackgroundWork, Effects},
};

impl Engine {
    /// Handles this core's messages to itself, including those that the handlers send.
    pub(crate) fn run_local(&mut self, fx: &mut Effects) {
        for count in 0_u64.. {
            let Some(message) = self.core.next_local() else { return };
            assert!(count < self.core.limits.turn_messages, "the turn does not terminate");
            self.message(self.core.id, message, fx);
        }
    }

    pub(super) fn message(&mut self, from: CoreId, message: Message, fx: &mut Effects) {
        match message {
            Message::Requests(message) => on_requests(self, from, message, fx),
            Message::Operations(message) => on_operations(self, message, fx),
            Message::Reads(message) => on_reads(self, from, message, fx),
            Message::Watches(watches::Message::Events(events)) => {
                self.watches.matched(&self.core, events)
            }
            Message::Watches(watches::Message::Unregister { watcher }) => {
                for state in &mut self.core.lanes {
                    state.shard.registry().remove(watcher);
                }
            }
            Message::Forwarding(forwarding::Message::StopNotice { from, requester }) => {
                self.forwarding.receive_stop_notice(&self.core, from, requester, fx);
            }
            Message::Epoch(message) => on_epoch(self, from, message, fx),
            Message::Confirmation(confirmation::Message::Confirm { upto }) => {
                self.coordinate(|coordinator, core| {
                    coordinator.leading.rounds.request(core, from, upto)
                });
            }
            Message::Confirmation(confirmation::Message::Confirmed { upto }) => {
                self.core.replies.confirmed(upto, fx)
            }
            Message::Transfer(message) => on_transfer(self, message, fx),
            Message::Members(members::Message::Switch { configuration, led_term }) => {
                self.configure(configuration, led_term, fx)
            }
            Message::Members(members::Message::Configured { version }) => {
                self.coordinate(|coordinator, core| {
                    coordinator.members.lane_configured(core, version, fx)
                });
            }
            Message::Members(members::Message::CaughtUp { core: from, member }) => {
                self.coordinate(|coordinator, core| {
                    coordinator.members.caught_up(core, from, member)
                });
            }
            Message::Control(message) => on_control(self, from, message, fx),
            Message::Moves(message) => on_moves(self, from, message, fx),
            Message::Checkpoint(message) => on_checkpoint(self, from, message, fx),
            Message::Peer { from, message } => self.peer_message(from, *message, fx),
        }
    }
}

fn on_requests(engine: &mut Engine, from: CoreId, message: requests::Message, fx: &mut Effects) {
    use requests::Message;
    let core = &mut engine.core;
    match message {
        Message::Request { id, lane, request } => {
            engine.submit(Work::Request(Origin { core: from, id }, lane, request), fx);
        }
        Message::Command { id, command, cost_bytes } => {
            let origin = Origin { core: from, id };
            match cost_bytes.and_then(|bytes| core.control.alarms.rejection_of_write(bytes)) {
                Some(error) => core.reply_state(origin, Err(error)),
                None => engine
                    .coordinate(|coordinator, core| coordinator.command(core, origin, command, fx)),
            }
        }
        Message::Reply { id, reply } => core.reply(id, reply, fx),
        // The request's keys have moved. Route it again, without throttling or registering it a
        // second time.
        Message::WrongOwner { id, request } => engine.dispatch(id, request, fx),
    }
}

fn on_operations(engine: &mut Engine, message: operations::Message, fx: &mut Effects) {
    use operations::Message;
    let core = &mut engine.core;
    match message {
        // `Withdraw` takes the same queue as the claim, so that it cannot overtake it.
        Message::CrossShard { .. }
        | Message::Claim { .. }
        | Message::Withdraw { .. }
        | Message::Claimed { .. } => {
            engine.submit(Work::Operation(message), fx);
        }
        // `Apply` bypasses the work queue, because the watermark cannot pass the records until they
        // are applied. The cost was already charged to the step that logged the records.
        Message::Apply { op, lane, records } => {
            for record in &records {
                core.apply(lane, record);
            }
            core.report_applied(op);
        }
        Message::Applied { op } => match &mut engine.coordinator {
            Some(coordinator) if coordinator.owns_operation(op) => {
                coordinator.on_applied(core, op, fx)
            }
            _ => engine.transactions.on_applied(core, op, fx),
        },
        Message::Release { op, lane } => {
            let index = core.lane_index(lane);
            let latches = &mut core.lanes[index].latches;
            latches.release(op);
            if latches.has_unchecked() {
                engine.submit(Work::Unlatched(lane), fx);
            }
        }
    }
}

/// Handles a message that [`on_operations`] has submitted as work.
fn on_operation_step(engine: &mut Engine, message: operations::Message, fx: &mut Effects) {
    use operations::Message;
    let core = &mut engine.core;
    match message {
        Message::CrossShard { origin, request } => {
            engine.transactions.begin(core, origin, request, fx);
        }
        Message::Claim { op, lane, claim, kind, want } => {
            core.claim(op, lane, claim, kind, want, fx);
        }
        Message::Withdraw { op, lane } => core.withdraw(op, lane, fx),
        Message::Claimed { op, result } => match &mut engine.coordinator {
            Some(coordinator) if coordinator.owns_operation(op) => {
                coordinator.claimed(core, op, result, fx)
            }
            _ => engine.transactions.claimed(core, op, result, fx),
        },
        Message::Apply { .. } | Message::Applied { .. } | Message::Release { .. } => {
            unreachable!("these are never queued")
        }
    }
}

fn on_reads(engine: &mut Engine, from: CoreId, message: reads::Message, fx: &mut Effects) {
    use reads::Message;
    let core = &mut engine.core;
    match message {
        Message::Read(read) => engine.submit(Work::Read(from, read), fx),
        Message::ReadReply { op, subrange, found } => {
            let result = engine.reads.receive(core, op, subrange, found, fx);
            engine.watches.read_done(core, &mut engine.reads, result, fx);
        }
        Message::QueryAll { op, query: ShardsQuery::Stats } => {
            let found = ShardsReply::Stats(engine.stats());
            engine.core.send(from, Message::All { op, found }, fx);
        }
        Message::QueryAll { op, query: ShardsQuery::Tails } => {
            let found = ShardsReply::Tails(status::tails(core));
            core.send(from, Message::All { op, found }, fx);
        }
        Message::QueryAll { op, query } => engine.queries.receive(core, from, op, query, fx),
        Message::All { op, found: ShardsReply::Stats(stats) } => {
            engine.reads.statuses.receive_stats(core, op, stats, fx);
        }
        Message::All { op, found: ShardsReply::Tails(tails) } => {
            engine.reads.statuses.receive_tails(core, op, tails, fx);
        }
        Message::All { op, found: ShardsReply::Found(has_found) } => {
            engine.coordinate(|coordinator, core| {
                coordinator.on_search_reply(core, op, has_found, fx)
            });
        }
        Message::All { op, found } => {
            engine.coordinate(|coordinator, core| {
                coordinator.on_query_reply(core, from, op, found, fx)
            });
        }
    }
}

fn on_epoch(engine: &mut Engine, from: CoreId, message: epoch::Message, fx: &mut Effects) {
    use epoch::Message;
    let core = &mut engine.core;
    match message {
        Message::Take { term } => engine.begin_to_take(term),
        Message::Opened { lane, term, index } => {
            engine.coordinate(|coordinator, _| coordinator.epoch_start.opened(lane, term, index));
        }
        Message::Committed { lane, chunk } => {
            engine.coordinate(|coordinator, core| {
                coordinator.follower.receive(core, lane, &chunk, fx)
            });
        }
        Message::Commit { lane, commit, replicated } => {
            let state = core.lane(lane);
            state.group.commit_to(commit);
            state.replicated_index = replicated;
        }
        Message::Apply { records, upto } => engine.applier.receive(records, upto),
        Message::Wake { at } => core.waiting.push(at, WaitAction::Turn),
        Message::Open { at } => engine.applier.open_at(core, at),
        Message::Leader { member, epoch } => {
            if engine.forwarding.follow(core, member, epoch) {
                engine.start_waiting(fx);
            }
        }
        Message::LeaderGone => {
            engine.coordinate(|coordinator, _| coordinator.follower.leader_gone(from))
        }
    }
}

fn on_transfer(engine: &mut Engine, message: transfer::Message, fx: &mut Effects) {
    use transfer::Message;
    match message {
        Message::HoldRequests => {
            engine.core.replies.hold_requests();
            engine.core.want_turn();
        }
        Message::Drained => {
            engine.coordinate(|coordinator, core| coordinator.leading.transfer.core_drained(core))
        }
        Message::DiskBehind { term, is_stalled, faster } => {
            engine.coordinate(|coordinator, core| {
                coordinator.leading.transfer.disk_behind(core, term, is_stalled, &faster, fx);
            })
        }
        Message::Behind { core, members } => {
            engine.core.leadership.note_behind(core, &members);
        }
    }
}

fn on_control(engine: &mut Engine, from: CoreId, message: control::Message, fx: &mut Effects) {
    use control::Message;
    match message {
        Message::Report { at } => engine.core.notify_coordinator_at(at, Message::Applied { at }),
        Message::Applied { at } => {
            engine.coordinate(|coordinator, core| coordinator.control_applied(core, at, fx))
        }
        Message::Revoked => engine.coordinate(|coordinator, core| coordinator.revoked(core, fx)),
        Message::Counted => engine.core.retry_awaiting_counts(fx),
        Message::Collected { upto } => {
            engine.coordinate(|coordinator, core| {
                coordinator.compaction.collected(core, from, upto, fx)
            });
        }
    }
}

fn on_moves(engine: &mut Engine, from: CoreId, message: moves::Message, fx: &mut Effects) {
    use moves::Message;
    match message {
        Message::HandOver(range_move) => engine.core.hand_over(&range_move, fx),
        Message::Keys { to, keys } => {
            for (from, message) in engine.core.receive_keys(to, keys, fx) {
                engine.message(from, message, fx);
            }
        }
        Message::Arrived => engine.coordinate(|coordinator, core| coordinator.move_ended(core, fx)),
        Message::Load { time, loads } => {
            engine.coordinate(|coordinator, _| {
                coordinator.moves.loads.core_reported(from, time, loads)
            });
        }
    }
}

fn on_checkpoint(
    engine: &mut Engine,
    from: CoreId,
    message: checkpoint::Message,
    fx: &mut Effects,
) {
    use checkpoint::Message;
    let core = &mut engine.core;
    match message {
        Message::Freeze { at, epoch } => {
            steps::freeze(core, at, &epoch, fx);
            engine.growth.begin_checkpoint(core);
        }
        Message::Frozen { layers, cuts, term } => {
            engine.coordinate(|coordinator, core| {
                coordinator.checkpoint.frozen(core, layers, cuts, term, fx)
            });
        }
        Message::Swap { checkpoint, cuts } => {
            steps::swap(core, from, &checkpoint, cuts, &engine.retention, fx);
            engine.queries.checkpoint_changed();
        }
        Message::Swapped { dropped } => {
            engine
                .coordinate(|coordinator, core| coordinator.checkpoint.swapped(core, dropped, fx));
        }
        Message::Grown { growth, last } => {
            engine.coordinate(|coordinator, core| coordinator.grown(core, growth, last, fx));
        }
        Message::NeedsCheckpoint(behind) => fx.start(BackgroundWork::CatchUp(behind)),
    }
}
