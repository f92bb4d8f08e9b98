//! The wait queue behind locks and elections. Each client puts a key under a common prefix,
//! attached to its lease. The oldest key holds the lock or leadership. Every other client watches
//! its predecessor's key, so a deletion wakes only one client. The key format is that of etcd's
//! client library, so clients that implement locks with that library wait in the same queue.

use bytes::{Bytes, BytesMut};
use cored_engine::request::{ReadLimits, Request};
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::{Event, KeyValue, event::EventType};
use cored_store::auth::Access;
use cored_store::txn::cost;
use cored_store::types::{LeaseId, Revision, prefix_end};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;
use prost::Message;

use crate::request_queue::{RequestQueue, WatchStream};
use crate::services::attempts;
use crate::shares::Charge;
use crate::shares::memory::{Account, Reservation};
use crate::status::{Code, Status};
use crate::stream::{MessagePart, MessageRun};
use crate::{Api, Caller, validate};

/// TTL of the lease granted to a caller that supplies none.
const SESSION_TTL_S: i64 = 60;

/// All keys with the prefix `<name>/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyQueue {
    prefix: Bytes,
}

impl KeyQueue {
    pub(crate) fn new(name: &[u8]) -> KeyQueue {
        KeyQueue { prefix: [name, b"/"].concat().into() }
    }

    /// A lease's key: the prefix followed by the lease ID in signed hexadecimal.
    pub(crate) fn key_of(&self, lease: LeaseId) -> Bytes {
        let sign = if lease.0 < 0 { "-" } else { "" };
        let hex = format!("{sign}{:x}", lease.0.unsigned_abs());
        [&self.prefix[..], hex.as_bytes()].concat().into()
    }

    /// Returns `(key, range_end)` for the whole queue.
    pub(crate) fn range(&self) -> (Bytes, Bytes) {
        (self.prefix.clone(), prefix_end(&self.prefix).into())
    }

    /// A request for the oldest key.
    pub(crate) fn first(&self) -> pb::RangeRequest {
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
pub(crate) fn created_at(key: &Bytes, create_revision: i64) -> pb::Compare {
    pb::Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(create_revision)),
    }
}

pub(crate) fn op(request: Op) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

/// Deletes the compared key if the compare holds.
pub(crate) fn delete_if(compare: pb::Compare) -> pb::TxnRequest {
    let delete = pb::DeleteRangeRequest { key: compare.key.clone(), ..Default::default() };
    let success = vec![op(Op::RequestDeleteRange(delete))];
    pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() }
}

/// A key that is at the head of its queue.
pub(crate) struct Head {
    pub(crate) key: Bytes,
    pub(crate) created: Revision,
    /// When the call wrote the key, and when it saw the key at the head.
    pub(crate) entered: Revision,
    pub(crate) seen: Revision,
}

/// Returns the first row read by the operation at `index`, if any.
fn read_at(response: &pb::TxnResponse, index: usize) -> Option<&KeyValue> {
    match response.responses.get(index)?.response.as_ref()? {
        pb::response_op::Response::ResponseRange(range) => range.kvs.first(),
        _ => None,
    }
}

/// The result of [`Api::read_one`].
pub(crate) struct FirstKey {
    /// The revision at which the range was read.
    pub(crate) revision: Revision,
    /// `None` if the range is empty.
    pub(crate) kv: Option<KeyValue>,
    /// The memory reserved for `kv`.
    pub(crate) held: Reservation,
}

impl Api {
    /// Returns the caller's lease, granting a new one if it has none.
    pub(crate) async fn session(&self, caller: &Caller, lease: LeaseId) -> Result<LeaseId, Status> {
        if lease.is_some() {
            return Ok(lease);
        }
        let grant = pb::LeaseGrantRequest { id: LeaseId::NONE.0, ttl: SESSION_TTL_S };
        Ok(LeaseId(self.lease_grant(caller, grant).await?.id))
    }

    /// Runs a transaction with the same checks as a client's.
    pub(crate) async fn checked_txn(
        &self,
        caller: &Caller,
        txn: pb::TxnRequest,
    ) -> Result<pb::TxnResponse, Status> {
        let who = self.identify(caller);
        let len_bytes = txn.encoded_len();
        let cost_bytes = cost::txn(&txn);
        if !self.has_space(cost_bytes) {
            self.out_of_space(&who, &Request::Txn(txn.clone()), len_bytes, cost_bytes).await?;
        }
        validate::txn(&txn, self.settings.max_txn_ops)?;
        validate::size(len_bytes, self.settings.max_request_bytes)?;
        let txn = Request::Txn(txn);
        let mut allowance = self.first_allowance(caller, &txn, len_bytes);
        loop {
            let bytes = attempts::reservation_bytes(&txn, len_bytes, allowance);
            let mut held = caller.memory.reserve(bytes).await;
            held.allowance = allowance;
            let permit = self.permit_write(&who, &txn).await?;
            match self.call_txn(&who, permit, txn.clone(), held).await {
                Ok((response, _)) => return Ok(response),
                Err(status) if attempts::has_exceeded(allowance, &status) => {
                    allowance = allowance.larger();
                }
                Err(status) => return Err(status),
            }
        }
    }

    /// Reads the first key of a range.
    pub(crate) async fn read_one(
        &self,
        caller: &Caller,
        range: pb::RangeRequest,
    ) -> Result<FirstKey, Status> {
        // Only a key that the caller names is known to be covered by its request.
        let is_own = range.keys_only && range.range_end.is_empty();
        let limits = if is_own { ReadLimits::KEY } else { ReadLimits::RANGE };
        let held = caller.memory.reserve(limits.bytes).await;
        let _ticket = held.enter(|| cost::scan_work(&range.range_end)).await;
        let who = self.identify(caller);
        let permit = self.permit(&who, |auth, by| auth.check_range(by, &range))?;
        let (revision, reply) = self.call_range(permit, range).await?;
        let response = pb::RangeResponse::decode(reply.kvs).expect("a valid message");
        Ok(FirstKey { revision, kv: response.kvs.into_iter().next(), held })
    }

    /// Puts the key of `lease` into the queue, where it keeps its place if it exists, and waits until
    /// it is at the head. Returns `None` if it was deleted in the meantime, for example because its
    /// lease expired.
    ///
    /// A call that fails or is cancelled deletes the key, so that the others need not wait for its
    /// lease. That can happen at any later time, when a retry on another member may hold the lock.
    /// So a call deletes the key only if it was the last to write it, and succeeds only after a
    /// write that disarms all other calls that could be waiting.
    pub(crate) async fn acquire(
        &self,
        caller: &Caller,
        keys: &KeyQueue,
        lease: LeaseId,
        value: Bytes,
    ) -> Result<Option<Head>, Status> {
        let key = keys.key_of(lease);
        let put = pb::PutRequest { key: key.clone(), lease: lease.0, ..Default::default() };
        let get = pb::RangeRequest { key: key.clone(), keys_only: true, ..Default::default() };
        let first = pb::RangeRequest { keys_only: true, ..keys.first() };
        let enter = Op::RequestPut(pb::PutRequest { value, ..put.clone() });
        let success =
            [enter, Op::RequestRange(get.clone()), Op::RequestRange(first)].map(op).into();
        let txn = pb::TxnRequest { success, ..Default::default() };
        let response = self.checked_txn(caller, txn).await?;
        let entered = Revision(response.header.unwrap_or_default().revision);
        let [created, oldest] = [1, 2].map(|index| {
            read_at(&response, index).map_or(entered, |kv| Revision(kv.create_revision))
        });
        drop(response);
        if oldest == created {
            return Ok(Some(Head { key, created, entered, seen: entered }));
        }

        let mut on_disconnect =
            UndoOnDrop { queue: &self.queue, key: Some(key.clone()), written: entered };
        self.wait_for_older_keys(caller, keys, created).await?;
        let FirstKey { revision: seen, kv: own, .. } = self.read_one(caller, get).await?;
        // Another call with the same lease may have recreated the key further back in the queue.
        let is_head = match own.filter(|own| own.create_revision == created.0) {
            Some(own) if own.mod_revision != entered.0 => {
                let touch = Op::RequestPut(pb::PutRequest { ignore_value: true, ..put });
                let txn = pb::TxnRequest {
                    compare: vec![created_at(&key, created.0)],
                    success: vec![op(touch)],
                    failure: Vec::new(),
                };
                self.checked_txn(caller, txn).await?.succeeded
            }
            own => own.is_some(),
        };
        on_disconnect.key = None;
        Ok(is_head.then_some(Head { key, created, entered, seen }))
    }

    /// Waits until no key in the queue was created before revision `mine`.
    async fn wait_for_older_keys(
        &self,
        caller: &Caller,
        keys: &KeyQueue,
        mine: Revision,
    ) -> Result<(), Status> {
        loop {
            let FirstKey { revision, kv: predecessor, .. } =
                self.read_one(caller, keys.last(mine.prev())).await?;
            let Some(predecessor) = predecessor else { return Ok(()) };
            let mut changes =
                self.changes(caller, predecessor.key, Bytes::new(), revision.next(), true)?;
            // If the watch is cancelled by a compaction, read again.
            while let Some((_, events)) = changes.next().await? {
                if events.iter().any(|event| event.r#type() == EventType::Delete) {
                    break;
                }
            }
        }
    }

    /// Watches a range from revision `start`.
    pub(crate) fn changes(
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
        stream.sent(0, CHANGES_WINDOW_BYTES, true);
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
        Ok(Changes {
            unread: None,
            stream,
            memory: caller.memory.clone(),
            message: BytesMut::new(),
            message_held: None,
            _held,
        })
    }
}

/// Reading the keys again is cheaper than decoding a larger revision, and needs less memory.
const CHANGES_BYTES_MAX: usize = 4 << 20;

/// What the hub may queue while a call does something else, such as waiting for its client.
const CHANGES_WINDOW_BYTES: usize = 64 << 10;

/// The event stream of a watched range.
pub(crate) struct Changes {
    stream: WatchStream,
    memory: Account,
    /// The responses that are left of the latest run.
    unread: Option<MessageRun>,
    /// The parts that have arrived of a large response.
    message: BytesMut,
    message_held: Option<Charge>,
    _held: Option<Charge>,
}

impl Changes {
    /// Returns the next batch of events, or `None` if it is too large, or was compacted before it
    /// could be read.
    pub(crate) async fn next(
        &mut self,
    ) -> Result<Option<(pb::ResponseHeader, Vec<Event>)>, Status> {
        loop {
            let run = match self.unread.take() {
                Some(run) => run,
                None => {
                    let run = self.stream.next().await?;
                    let is_part = run.part().is_some();
                    self.stream.sent(run.memory_bytes(), CHANGES_WINDOW_BYTES, is_part);
                    run
                }
            };
            let part = run.part();
            let (mut response, unread) = run.split_first();
            self.unread = unread;
            if let Some(MessagePart { message_bytes, offset, is_last }) = part {
                if message_bytes as usize > CHANGES_BYTES_MAX {
                    return Ok(None);
                }
                if offset == 0 {
                    self.message_held = self.memory.hold_request(message_bytes as usize)?;
                    self.message.reserve(message_bytes as usize);
                }
                self.message.extend_from_slice(&response);
                if !is_last {
                    continue;
                }
                self.message_held = None;
                response = std::mem::take(&mut self.message).freeze();
            }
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

/// Undoes the put of `key` on drop, unless that is `None`.
struct UndoOnDrop<'a> {
    queue: &'a RequestQueue,
    key: Option<Bytes>,
    written: Revision,
}

impl Drop for UndoOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(key) = self.key.take() {
            self.queue.undo_put(key, self.written);
        }
    }
}
