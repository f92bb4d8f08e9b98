//! The wait queue behind locks and elections. Each client puts a key under a common prefix,
//! attached to its lease. The oldest key holds the lock or leadership. Every other client watches
//! its predecessor's key, so a deletion wakes only one client. The key format is that of etcd's
//! client library, so clients that implement locks with that library wait in the same queue.

use bytes::Bytes;
use cored_engine::request::validate;
use cored_engine::request::{ReadLimits, Request};
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::{Event, KeyValue, event::EventType};
use cored_store::auth::Access;
use cored_store::txn::cost;
use cored_store::types::{LeaseId, Revision, prefix_end};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;
use prost::Message;

use super::memory::Reservation;
use super::request_queue::{RequestQueue, WatchStream};
use super::shares::Charge;
use super::status::{Code, Status};
use super::{Api, Caller, precheck};

/// TTL of the lease granted to a caller that supplies none.
const SESSION_TTL_S: i64 = 60;

/// All keys with the prefix `<name>/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyQueue {
    prefix: Bytes,
}

impl KeyQueue {
    pub(super) fn new(name: &[u8]) -> KeyQueue {
        KeyQueue { prefix: [name, b"/"].concat().into() }
    }

    /// A lease's key: the prefix followed by the lease ID in signed hexadecimal.
    pub(super) fn key_of(&self, lease: LeaseId) -> Bytes {
        let sign = if lease.0 < 0 { "-" } else { "" };
        let hex = format!("{sign}{:x}", lease.0.unsigned_abs());
        [&self.prefix[..], hex.as_bytes()].concat().into()
    }

    /// Returns `(key, range_end)` for the whole queue.
    pub(super) fn range(&self) -> (Bytes, Bytes) {
        (self.prefix.clone(), prefix_end(&self.prefix).into())
    }

    /// A request for the oldest key.
    pub(super) fn first(&self) -> pb::RangeRequest {
        self.by_creation(SortOrder::Ascend)
    }

    /// A request for the most recent key created at or before `max_create`.
    fn last(&self, max_create: Revision) -> pb::RangeRequest {
        let max_create_revision = max_create.0;
        pb::RangeRequest {
            max_create_revision,
            keys_only: true,
            ..self.by_creation(SortOrder::Descend)
        }
    }

    fn by_creation(&self, order: SortOrder) -> pb::RangeRequest {
        let (key, range_end) = self.range();
        pb::RangeRequest {
            key,
            range_end,
            limit: 1,
            sort_order: order as i32,
            sort_target: SortTarget::Create as i32,
            ..Default::default()
        }
    }
}

/// A compare that holds if the key was created at `create_revision`, or for 0, if it does not
/// exist.
pub(super) fn created_at(key: &Bytes, create_revision: i64) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(create_revision)),
    }
}

pub(super) fn op(request: pb::request_op::Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// Returns the first row read by the operation at `index`, if any.
pub(super) fn read_at(response: &pb::TxnResponse, index: usize) -> Option<&KeyValue> {
    match response.responses.get(index)?.response.as_ref()? {
        pb::response_op::Response::ResponseRange(range) => range.kvs.first(),
        _ => None,
    }
}

impl Api {
    /// Returns the caller's lease, granting a new one if it has none.
    pub(super) async fn session(&self, caller: &Caller, lease: LeaseId) -> Result<LeaseId, Status> {
        if lease.is_some() {
            return Ok(lease);
        }
        Ok(LeaseId(self.grant(caller, LeaseId::NONE, SESSION_TTL_S).await?.id))
    }

    /// Runs a transaction with the same checks as a client's.
    pub(super) async fn checked_txn(
        &self,
        caller: &Caller,
        txn: pb::TxnRequest,
    ) -> Result<pb::TxnResponse, Status> {
        let (who, len_bytes) = (self.identify(caller), txn.encoded_len());
        if !self.has_space(cost::txn(&txn)) {
            return Err(self.out_of_space(&who, Request::Txn(txn), len_bytes).await);
        }
        validate::txn(&txn, self.settings.max_txn_ops)?;
        precheck::size(len_bytes, self.settings.max_request_bytes)?;
        // It reads at most two rows.
        let bytes = cost::txn_response(&txn).min(ReadLimits::KEY.bytes)
            + cost::write_reservation(len_bytes);
        Ok(self.txn(&who, txn, caller.memory.reserve(bytes).await).await?.0)
    }

    /// Returns the first key of a range, the revision at which it was read, and its memory.
    pub(super) async fn read_one(
        &self,
        caller: &Caller,
        range: pb::RangeRequest,
    ) -> Result<(Revision, Option<KeyValue>, Reservation), Status> {
        // Only a key that the caller names is known to be covered by its request.
        let is_own = range.keys_only && range.range_end.is_empty();
        let limits = if is_own { ReadLimits::KEY } else { ReadLimits::RANGE };
        let held = caller.memory.reserve(limits.bytes).await;
        let _ticket = held.enter(|| cost::scan_work(&range.range_end)).await;
        let who = self.identify(caller);
        let permit = self.permit(&who, |auth, by| auth.check_range(by, &range))?;
        let (revision, reply) = self.call_range(permit, range).await?;
        let response = pb::RangeResponse::decode(reply.kvs).expect("a valid message");
        Ok((revision, response.kvs.into_iter().next(), held))
    }

    /// Waits until no key in the queue is older than `key`, which was created at revision `mine`.
    /// Returns the revision at which `key` was seen at the head, or `None` if it was deleted in the
    /// meantime, for example because its lease expired.
    pub(super) async fn wait_until_first(
        &self,
        caller: &Caller,
        keys: &KeyQueue,
        key: &Bytes,
        mine: Revision,
    ) -> Result<Option<Revision>, Status> {
        loop {
            let (revision, predecessor, _) = self.read_one(caller, keys.last(mine.prev())).await?;
            let Some(predecessor) = predecessor else {
                let get =
                    pb::RangeRequest { key: key.clone(), keys_only: true, ..Default::default() };
                let (revision, kv, _) = self.read_one(caller, get).await?;
                // Another call with the same lease may have recreated the key further back in the
                // queue.
                return Ok(kv.filter(|kv| kv.create_revision == mine.0).map(|_| revision));
            };
            let (key, next) = (predecessor.key, revision.next());
            let mut changes = self.changes(caller, key, Bytes::new(), next, true)?;
            // If the watch is cancelled by a compaction, read again.
            while let Some((_, events)) = changes.next().await? {
                if events.iter().any(|event| event.r#type() == EventType::Delete) {
                    break;
                }
            }
        }
    }

    /// Watches a range from revision `start`.
    pub(super) fn changes(
        &self,
        caller: &Caller,
        key: Bytes,
        range_end: Bytes,
        start: Revision,
        only_deletes: bool,
    ) -> Result<Changes, Status> {
        // The key may be another client's, and much longer than the request. The hub copies it.
        let _held = caller.memory.hold_request(3 * key.len())?;
        let stream = self.queue.watch(&caller.memory);
        let filters = if only_deletes { vec![FilterType::Noput as i32] } else { Vec::new() };
        let start_revision = start.0;
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            filters,
            ..Default::default()
        };
        let who = self.identify(caller);
        self.permit(&who, |auth, by| auth.check(by, Access::Read, &create.key, &create.range_end))?;
        if let Some(principal) = who.principal()? {
            stream.identify(principal.clone());
        }
        stream.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
        Ok(Changes { stream, _held })
    }
}

/// The event stream of a watched range.
pub(super) struct Changes {
    stream: WatchStream,
    _held: Option<Charge>,
}

impl Changes {
    /// Returns the next batch of events, or `None` if it was compacted before it could be read.
    pub(super) async fn next(
        &mut self,
    ) -> Result<Option<(pb::ResponseHeader, Vec<Event>)>, Status> {
        loop {
            // The stream has one watcher, so a run has one response.
            let (response, _) = self.stream.next().await?.split_first();
            self.stream.received(response.len());
            let response = pb::WatchResponse::decode(response).expect("a valid message");
            if response.compact_revision != 0 {
                return Ok(None);
            }
            if response.canceled {
                let message = response.cancel_reason.into();
                return Err(Status { code: Code::Unknown, message });
            }
            if !response.events.is_empty() {
                return Ok(Some((response.header.unwrap_or_default(), response.events)));
            }
        }
    }
}

/// Sends a cleanup request on drop. Locks and elections use it to delete the key of a caller that
/// disconnects while waiting, so that later waiters need not wait for its lease to expire.
pub(super) struct SendOnDrop<'a> {
    queue: &'a RequestQueue,
    request: Option<Request>,
}

impl<'a> SendOnDrop<'a> {
    /// Sends `request` to the engine on drop, unless [`SendOnDrop::cancel`] was called.
    pub(super) fn new(queue: &'a RequestQueue, request: Request) -> SendOnDrop<'a> {
        SendOnDrop { queue, request: Some(request) }
    }

    pub(super) fn cancel(mut self) {
        self.request = None;
    }
}

impl Drop for SendOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(request) = self.request.take() {
            self.queue.send_detached(request);
        }
    }
}
