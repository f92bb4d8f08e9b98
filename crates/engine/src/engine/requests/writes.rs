//! Evaluates writes whose keys are all in one shard, and queues their replies until the watermark
//! allows sending them (R1). A request waits if its keys are still moving to the shard, and is sent
//! back if they have moved to another one. A parameter `index` selects one of `Core::lanes`.

use cored_proto::etcdserverpb as pb;
use cored_store::mvcc::MissingValues;
use cored_store::probe::probe;
use cored_store::txn::{Footprint, TxnError};
use cored_store::types::{KeyRange, LaneId};
use pb::request_op::Request as Op;
use pb::response_op::Response;

use crate::engine::core::value_reads::ValueWaiter;
use crate::engine::message::requests::Message;
use crate::engine::message::{Origin, operations};
use crate::engine::{core::Core, turn::Effects};
use crate::request::{Error, Reply, ReplyBody, Request};
use crate::shard::{Outcome, has_range_delete};

/// Where some keys are, relative to a local shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyLocation {
    Here,
    /// Some are still moving to the shard.
    Arriving,
    Elsewhere,
}

impl Core {
    /// Whether the request concerns one key of this shard, while nothing is latched or moving. It
    /// can then run immediately.
    pub fn is_plain(&self, index: usize, request: &Request) -> bool {
        let state = &self.lanes[index];
        let is_owned = |key| self.control.map.lane_of(key) == state.lane();
        state.latches.is_idle()
            && state.arriving.is_none()
            && request.sole_key().is_some_and(is_owned)
    }

    pub fn locate(&self, index: usize, ranges: &[KeyRange]) -> KeyLocation {
        let state = &self.lanes[index];
        if state.is_receiving(ranges) {
            KeyLocation::Arriving
        } else if ranges.iter().all(|range| self.control.map.owns(state.lane(), range)) {
            KeyLocation::Here
        } else {
            KeyLocation::Elsewhere
        }
    }

    /// Returns the request if the shard at `index` has its keys (`ranges`). Otherwise defers it
    /// until they arrive, or sends it back to the client's core.
    pub fn keep_if_here(
        &mut self,
        index: usize,
        origin: Origin,
        request: Request,
        ranges: &[KeyRange],
        fx: &mut Effects,
    ) -> Option<Request> {
        let Origin { core, id } = origin;
        match self.locate(index, ranges) {
            KeyLocation::Here => return Some(request),
            KeyLocation::Arriving => {
                probe("a request waits for keys that are moving");
                let state = &mut self.lanes[index];
                let message = Message::Request { id, lane: state.lane(), request };
                state.awaiting_keys.push((core, message.into()));
            }
            KeyLocation::Elsewhere => self.send(core, Message::WrongOwner { id, request }, fx),
        }
        None
    }

    /// Evaluates a write whose keys the shard owns and no latch blocks. If the write needs a value
    /// from the disk, it takes no position, and `await_values` decides how it waits (R17).
    ///
    /// Three kinds of writes become a `CrossShard` operation instead. Despite its name, that
    /// operation also works within one shard, and it can keep its keys latched for many turns:
    ///
    /// - A deletion of too many keys for one turn (R12).
    /// - Any range deletion that must wait until a checkpoint has freed memory.
    /// - A transaction with too much work for one turn. If its `Allowance` (the limits for this
    ///   attempt) permits only small scans, it fails instead, and the client's member retries it
    ///   with a larger allowance.
    pub fn evaluate(&mut self, index: usize, origin: Origin, request: Request, fx: &mut Effects) {
        if !self.lanes[index].proposals.has_capacity() {
            return self.respond(origin, Err(Error::TooManyRequests), fx);
        }
        let awaits_memory =
            self.order.usage().memory.holds_deletions() && has_range_delete(&request);
        if awaits_memory || self.lanes[index].shard.has_large_delete(&request) {
            self.turn.meter.spend(self.lanes[index].shard.take_work_keys(), 0);
            return self.send(self.id, operations::Message::CrossShard { origin, request }, fx);
        }
        let position = self.position();
        let state = &mut self.lanes[index];
        let shard = &mut state.shard;
        let batch = state.proposals.batch();
        let mut context = Core::context(&self.control, &self.order, position, shard.highest());
        context.allowance = origin.id.allowance;
        let current = context.current;
        let order = &self.order;
        let core = self.id;
        let mut take = || order.take_write(core);
        let outgoing = &mut self.turn.outgoing;
        let auth = &self.control.auth;
        let logged_bytes = batch.len();
        let mut evaluate = || {
            if let Some(error) = self.control.rejection(&request) {
                return Err(error);
            }
            auth.admit(origin.id.permit)?;
            match &request {
                Request::Put(put) => Ok(shard.put(put, context, &mut take, batch, outgoing)?),
                Request::Txn(txn) => shard.txn(txn, context, &mut take, batch, outgoing),
                Request::DeleteRange(delete) => shard
                    .txn(&as_txn(delete.clone()), context, &mut take, batch, outgoing)
                    .map(|outcome| outcome.map(unwrap_delete)),
                other => unreachable!("{other:?} is not a write to one shard"),
            }
        };
        let outcome = evaluate();
        self.turn.meter.spend(shard.take_work_keys(), batch.len() - logged_bytes);
        let missing = state.shard.end_attempt();
        let (gate, response) = match outcome {
            Ok(None) => {
                let Some(missing) = missing else {
                    return self.awaiting_counts.push((origin, request));
                };
                let lane = state.lane();
                return self.await_values(lane, origin, request, missing, fx);
            }
            Err(Error::Rejected(TxnError::TooMuchWork)) if !origin.id.allowance.is_small() => {
                return self.send(self.id, operations::Message::CrossShard { origin, request }, fx);
            }
            Ok(Some(Outcome { body, at: Some(at), kept_bytes })) => {
                self.charge_kept(index, kept_bytes);
                self.lanes[index].add_write(at, true);
                (at.revision, Ok(Reply { revision: at.revision, body }))
            }
            // Nothing was written, so the gate is the highest revision that the result may depend
            // on (R1).
            Ok(Some(Outcome { body, .. })) => (current, Ok(Reply { revision: current, body })),
            Err(error) => (current, Err(error)),
        };
        self.respond_at(gate, origin, response);
    }

    /// Parks a write until its values are read from the disk. A parked write has no latches, so it
    /// needs all its values in memory at the same time. If their size reaches
    /// `Limits::held_value_bytes`, the write becomes a `CrossShard` operation instead, which
    /// latches its keys and can read the values in batches. A put is always parked, because it
    /// needs only one value.
    #[cold]
    fn await_values(
        &mut self,
        lane: LaneId,
        origin: Origin,
        request: Request,
        missing: MissingValues,
        fx: &mut Effects,
    ) {
        let needs_one_value = matches!(request, Request::Put(_));
        if needs_one_value || missing.needed_bytes() < self.limits.held_value_bytes {
            self.park(lane, ValueWaiter::Request(origin, request), missing, fx);
        } else {
            probe("a write needs more values than it may hold");
            self.send(self.id, operations::Message::CrossShard { origin, request }, fx);
        }
    }
}

/// The key ranges that a request may read or write.
pub fn ranges_of(request: &Request) -> Vec<KeyRange> {
    match request {
        Request::Put(put) => vec![KeyRange::single(&put.key)],
        Request::Range(range) => vec![KeyRange::from_request(&range.key, &range.range_end)],
        Request::Slice(slice) => vec![slice.keys.clone()],
        Request::DeleteRange(delete) => {
            vec![KeyRange::from_request(&delete.key, &delete.range_end)]
        }
        Request::Txn(txn) => Footprint::of(txn).ranges,
        _ => Vec::new(),
    }
}

pub fn as_txn(delete: pb::DeleteRangeRequest) -> pb::TxnRequest {
    let op = pb::RequestOp { request: Some(Op::RequestDeleteRange(delete)) };
    pb::TxnRequest { success: vec![op], ..Default::default() }
}

/// Converts the result of [`as_txn`] back into the delete's result.
fn unwrap_delete(outcome: Outcome) -> Outcome {
    Outcome { body: delete_reply(outcome.body), ..outcome }
}

pub fn delete_reply(body: ReplyBody) -> ReplyBody {
    let ReplyBody::Txn(mut txn) = body else {
        unreachable!("a transaction has a transaction reply")
    };
    match txn.responses.pop().and_then(|op| op.response) {
        Some(Response::ResponseDeleteRange(mut delete)) => {
            delete.header = None;
            ReplyBody::DeleteRange(delete)
        }
        other => unreachable!("{other:?} is not a delete response"),
    }
}
