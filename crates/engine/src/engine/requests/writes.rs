//! Evaluates writes whose keys are all in one shard, and queues their replies until the watermark
//! allows sending them (R1). Requests for keys that have moved are deferred or sent back.

use cored_proto::etcdserverpb as pb;
use cored_store::probe::probe;
use cored_store::txn::{self, Footprint, TxnError, cost};
use cored_store::types::{KeyRange, Revision};
use pb::request_op::Request as Op;
use pb::response_op::Response;

use crate::engine::message::requests::Message;
use crate::engine::message::{Origin, operations};
use crate::engine::{core::Core, turn::Effects};
use crate::request::{Error, Reply, ReplyBody, Request};
use crate::shard::{Outcome, Shard};

/// Where some keys are, relative to a local shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyLocation {
    Here,
    /// Some are still moving to the shard.
    Arriving,
    Elsewhere,
}

impl Core {
    /// Whether the request is a put or transaction of one owned key while no latches are held. This
    /// common case needs no list of ranges.
    pub fn is_plain_write(&self, index: usize, request: &Request) -> bool {
        let state = &self.lanes[index];
        let key = match request {
            Request::Put(put) => Some(&put.key[..]),
            Request::Txn(txn) => txn::sole_key(txn),
            _ => None,
        };
        key.is_some_and(|key| {
            state.latches.is_idle()
                && state.moving.is_none()
                && self.control.map.lane_of(key) == state.lane()
        })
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

    /// Evaluates a write whose keys the shard owns and no latch blocks. One that reads or deletes
    /// too much for a turn becomes a latched operation that takes many (R12).
    pub fn evaluate(&mut self, index: usize, origin: Origin, request: Request, fx: &mut Effects) {
        if !self.lanes[index].proposals.has_capacity() {
            return self.respond(origin, Err(Error::TooManyRequests), fx);
        }
        if self.lanes[index].shard.has_large_delete(&request) {
            return self.send(self.id, operations::Message::CrossShard { origin, request }, fx);
        }
        let (position, bad_reads) = (self.position(), self.bad_reads());
        let (turn_keys, state) = (self.limits.turn_work_keys, &mut self.lanes[index]);
        let (shard, batch) = (&mut state.shard, state.proposals.batch());
        let context = Core::context(&self.control, &self.order, position, shard.highest());
        let current = context.current;
        let (order, core) = (&self.order, self.id);
        let mut take = || order.take_write(core);
        let outgoing = &mut self.outgoing;
        let (alarms, auth) = (&self.control.alarms, &self.control.auth);
        let mut evaluate = || {
            if let Some(error) = alarms.rejection(&request) {
                return Err(error);
            }
            auth.admit(origin.id.permit)?;
            check_blocks(shard, &request, turn_keys)?;
            match &request {
                Request::Put(put) => Ok(shard.put(put, context, &mut take, batch, outgoing)?),
                Request::Txn(txn) => shard.txn(txn, context, &mut take, batch, outgoing),
                Request::DeleteRange(delete) => shard
                    .txn(&as_txn(delete.clone()), context, &mut take, batch, outgoing)
                    .map(unwrap_delete),
                other => unreachable!("{other:?} is not a write to one shard"),
            }
        };
        let outcome = evaluate();
        if matches!(outcome, Err(Error::Rejected(TxnError::TooMuchWork))) {
            return self.send(self.id, operations::Message::CrossShard { origin, request }, fx);
        }
        let is_suspect = self.bad_reads() != bad_reads;
        self.respond_to_write(index, origin, outcome, current, is_suspect);
    }

    /// Queues the reply until the watermark reaches the write's revision (R1). If nothing was
    /// written, it waits for `seen`, the highest revision that the result may depend on. Rows
    /// are withheld if `is_suspect`: a corrupt block was read meanwhile.
    fn respond_to_write(
        &mut self,
        index: usize,
        origin: Origin,
        outcome: Result<Outcome, Error>,
        seen: Revision,
        is_suspect: bool,
    ) {
        let (gate, response) = match outcome {
            Ok(Outcome { body, at: Some(at), kept_bytes }) => {
                self.charge_kept(index, kept_bytes);
                self.lanes[index].add_write(at, true);
                // The write stands, so the error must be one that leaves its outcome open.
                let is_withheld = is_suspect && has_rows(&body);
                let reply = Reply { revision: at.revision, body };
                (at.revision, if is_withheld { Err(Error::Timeout) } else { Ok(reply) })
            }
            Ok(_) if is_suspect => (seen, Err(Error::Corrupt)),
            Ok(Outcome { body, at: None, .. }) => (seen, Ok(Reply { revision: seen, body })),
            Err(error) => (seen, Err(error)),
        };
        self.respond_at(gate, origin, response);
    }
}

/// Checks that all checkpoint blocks that a write needs are readable, before it takes a revision.
/// Fails with [`TxnError::TooMuchWork`] if verifying them takes more than `turn_keys`.
fn check_blocks(shard: &Shard, request: &Request, turn_keys: usize) -> Result<(), Error> {
    let store = shard.store();
    let has_value = |put: &&pb::PutRequest| store.touch_key(&put.key, true).is_ok();
    let is_readable = match request {
        Request::Put(put) => store.touch_key(&put.key, put.prev_kv || put.ignore_value).is_ok(),
        _ if store.base().is_none() => true,
        other => {
            let ranges = ranges_of(other);
            let is_one_key = matches!(&ranges[..], [only] if only.as_single().is_some());
            let work = || ranges.iter().map(|range| store.touch_work(range)).sum::<usize>();
            if !is_one_key && work() > turn_keys {
                return Err(TxnError::TooMuchWork.into());
            }
            ranges.iter().all(|range| store.touch(range).is_ok())
        }
    };
    let has_values = || match request {
        Request::Txn(txn) if store.base().is_some() => cost::kept_puts(txn).iter().all(has_value),
        _ => true,
    };
    if is_readable && has_values() { Ok(()) } else { Err(Error::Corrupt) }
}

/// Whether a write's reply has rows that were not verified before the write.
fn has_rows(body: &ReplyBody) -> bool {
    fn in_txn(txn: &pb::TxnResponse) -> bool {
        txn.responses.iter().filter_map(|op| op.response.as_ref()).any(|response| match response {
            Response::ResponseRange(_) => true,
            Response::ResponsePut(put) => put.prev_kv.is_some(),
            Response::ResponseDeleteRange(delete) => !delete.prev_kvs.is_empty(),
            Response::ResponseTxn(nested) => in_txn(nested),
        })
    }
    match body {
        ReplyBody::Txn(txn) => in_txn(txn),
        ReplyBody::DeleteRange(delete) => !delete.prev_kvs.is_empty(),
        _ => false,
    }
}

pub fn ranges_of(request: &Request) -> Vec<KeyRange> {
    match request {
        Request::Put(put) => vec![KeyRange::single(&put.key)],
        Request::Range(range) => vec![KeyRange::from_request(&range.key, &range.range_end)],
        Request::Slice(slice) => vec![slice.keys.clone()],
        Request::DeleteRange(delete) => {
            vec![KeyRange::from_request(&delete.key, &delete.range_end)]
        }
        Request::Txn(txn) => {
            if let Some(key) = txn::sole_key(txn) {
                return vec![KeyRange::single(key)];
            }
            Footprint::of(txn).ranges
        }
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
