//! Resumes the operations whose values have been read from the disk (R17).

use crate::engine::core::value_reads::{ParkedOperation, ValueWaiter};
use crate::engine::core::waits;
use crate::engine::message::operations::{self, ClaimResult};
use crate::engine::message::reads::{self, ShardReadReply, ShardsReply, SubrangeRead};
use crate::engine::requests::shard::{self, Arrival};
use crate::engine::{Engine, core::Core, turn::Effects};
use crate::request::{Error, ReadLimits};
use crate::route::Claim;

impl Engine {
    /// Reruns the operations whose values have arrived, within the turn's budget. Fails those for
    /// which a disk read has failed.
    pub(super) fn resume_with_values(&mut self, fx: &mut Effects) {
        let Engine { core, queries, .. } = self;
        while core.turn.meter.has_budget()
            && let Some(ParkedOperation { lane, waiter, held, .. }) = core.value_reads.next_ready()
        {
            if let Some(client) = waiter.client() {
                waits::end(client, fx);
            }
            let Some(held) = held else {
                fail(core, waiter, fx);
                continue;
            };
            core.turn.meter.begin_step();
            core.lane(lane).shard.hold(held);
            match waiter {
                ValueWaiter::Request(origin, request) => {
                    shard::process(core, origin, lane, request, Arrival::WithValues, fx)
                }
                ValueWaiter::Subrange(from, read) => shard::process_read(core, from, read, fx),
                // The keys are already latched, so the claim is empty.
                ValueWaiter::Claim(op, want) => core.grant(op, lane, &Claim::default(), want, fx),
                ValueWaiter::Digest(from, op, query) => {
                    // Reading a batch of digest records is not metered, so charge a fixed cost.
                    core.turn.meter.spend(ReadLimits::RANGE.keys / 4, 0);
                    queries.reply(core, from, op, query, fx);
                }
            }
            // Drop the values that the shard holds, in case the operation was deferred or sent
            // elsewhere before it read them.
            core.lane(lane).shard.end_attempt();
            core.turn.meter.end_step();
        }
    }
}

/// Fails an operation that needs a value that could not be read.
fn fail(core: &mut Core, waiter: ValueWaiter, fx: &mut Effects) {
    match waiter {
        ValueWaiter::Request(origin, _) => core.respond(origin, Err(Error::Corrupt), fx),
        ValueWaiter::Subrange(from, SubrangeRead { op, subrange, .. }) => {
            let found = ShardReadReply::Corrupt;
            core.send(from, reads::Message::ReadReply { op, subrange, found }, fx);
        }
        ValueWaiter::Claim(op, _) => {
            let result = ClaimResult::Corrupt;
            core.send(op.core, operations::Message::Claimed { op, result }, fx);
        }
        ValueWaiter::Digest(from, op, _) => {
            core.send(from, reads::Message::All { op, found: ShardsReply::Corrupt }, fx);
        }
    }
}
