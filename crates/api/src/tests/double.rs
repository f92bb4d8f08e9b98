//! Test doubles for the API. A `World` runs the real services on a minimal executor, against a fake
//! engine (`Model`). The executor polls only woken tasks, so a missed wakeup fails the test. The
//! fake engine is a simple map with full history, but uses the real transaction code.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cored_engine::control_state::Alarms;
use cored_engine::request::{
    Error, HashReply, LargeRange, RangeReply, ReadLimits, Reply, ReplyBody, Request, StatusReply,
    TimeToLiveReply,
};
use cored_engine::shard::{Coverage, OutgoingEvents, RangeTooLarge, Shard};
use cored_proto::Method;
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::{Event, KeyValue, event::EventType};
use cored_store::auth::Store;
use cored_store::limits::Limits;
use cored_store::redo::{Change, ChangeRef};
use cored_store::txn;
use cored_store::txn::gathered_state::GatheredState;
use cored_store::types::{KeyRange, LeaseId, Revision};
use cored_store::watch::{StreamId, WatchInput};
use futures_lite::StreamExt as _;
use prost::Message;

use crate::auth::passwords::Passwords;
use crate::auth::sessions::Sessions;
use crate::auth::tokens::Issuer;
use crate::http::endpoints::Page;
use crate::request_queue::{Identity, Inbox, RequestQueue};
use crate::services::backup::Source;
use crate::status::Status;
use crate::stream::{Requests, Responses, pair};
use crate::{Api, Caller, Response, Settings};

pub const IDENTITY: Identity = Identity { cluster_id: 0x77, member_id: 0x1234_5678_9abc };
pub const TERM: u64 = 3;

/// A single-threaded test member.
pub struct World {
    pub api: Rc<Api>,
    pub queue: Rc<RequestQueue>,
    pub model: Model,
    tasks: Vec<Option<Task>>,
}

struct Task {
    future: Pin<Box<dyn Future<Output = ()>>>,
    woken: Arc<WakeFlag>,
}

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A unary call that may still be pending.
pub struct Call {
    task: usize,
    outcome: Rc<RefCell<Option<Result<Bytes, Status>>>>,
}

/// The client side of a streaming call.
pub struct Stream {
    task: usize,
    pub requests: Option<Responses>,
    pub responses: Option<Requests>,
    /// The call's error status, once it has been read. `None` on success.
    pub end: Option<Status>,
}

pub fn settings() -> Settings {
    Settings {
        source: None,
        follow_reads_locally: false,
        max_request_bytes: 3 << 19,
        max_txn_ops: 128,
        client_urls: vec!["http://127.0.0.1:2379".to_owned()],
        leader: Arc::default(),
        election: Duration::from_secs(1),
        sleep: |_| Box::pin(std::future::pending()),
        quota_bytes: 2 << 30,
        usage: Arc::default(),
        pins: Arc::default(),
        min_lease_ttl_s: 2,
        issuer: Arc::new(Issuer::Simple(Sessions::new(Duration::from_secs(300)))),
        passwords: Arc::new(Passwords::new(4)),
        signatures: Arc::default(),
        audit: None,
        cores: Arc::default(),
        slow_request: Duration::MAX,
        log_slow: |_| {},
        profile: None,
    }
}

pub fn method(path: &str) -> Method {
    Method::at(&format!("/{path}")).unwrap_or_else(|| panic!("{path} is in the API"))
}

impl World {
    pub fn new() -> World {
        World::with(settings())
    }

    pub fn with(settings: Settings) -> World {
        World::make(settings, None)
    }

    /// A member with a backup source.
    pub fn with_source(source: Option<Rc<dyn Source>>) -> World {
        World::make(settings(), source)
    }

    fn make(settings: Settings, source: Option<Rc<dyn Source>>) -> World {
        let queue = RequestQueue::new(IDENTITY);
        queue.publish(|view| view.term = TERM);
        queue.open();
        settings.leader.set(Some(IDENTITY.member_id));
        let metrics = settings.cores.first().cloned().unwrap_or_default();
        let api = Api::new(settings, Rc::clone(&queue), source, metrics);
        World { api, queue, model: Model::new(), tasks: Vec::new() }
    }

    /// Calls a method, which must complete immediately.
    pub fn call<R: Message + Default>(
        &mut self,
        path: &str,
        request: &impl Message,
    ) -> Result<R, Status> {
        let call = self.start(path, request);
        let response = self.outcome(&call).unwrap_or_else(|| panic!("{path} waits"));
        response.map(|bytes| R::decode(bytes).expect("a valid response"))
    }

    /// Like [`World::call`], with an encoded request.
    pub fn call_bytes(&mut self, path: &str, request: Bytes) -> Result<Bytes, Status> {
        let call = self.start_as(Caller::default(), path, request);
        self.outcome(&call).unwrap_or_else(|| panic!("{path} waits"))
    }

    /// Starts a call and runs all tasks.
    pub fn start(&mut self, path: &str, request: &impl Message) -> Call {
        self.start_as(Caller::default(), path, request.encode_to_vec().into())
    }

    /// Like [`World::start`], with a specific caller and an encoded request.
    pub fn start_as(&mut self, caller: Caller, path: &str, request: Bytes) -> Call {
        self.start_call(crate::Call::new(method(path), caller), request)
    }

    pub fn start_call(&mut self, call: crate::Call, request: Bytes) -> Call {
        let outcome = Rc::new(RefCell::new(None));
        let set = Rc::clone(&outcome);
        let progress = Rc::clone(&self.api).unary(call, async move |_| Ok(request));
        let response = async { progress.await?.response().await };
        let task = self.spawn(async move {
            let response = match response.await {
                Ok(response) => Ok(whole(response).await),
                Err(status) => Err(status),
            };
            *set.borrow_mut() = Some(response);
        });
        self.run();
        Call { task, outcome }
    }

    /// The call's result, if it has completed.
    pub fn outcome(&self, call: &Call) -> Option<Result<Bytes, Status>> {
        call.outcome.borrow().clone()
    }

    pub fn cancel(&mut self, call: &Call) {
        self.tasks[call.task] = None;
        self.run();
    }

    pub fn open(&mut self, path: &str, caller: Caller) -> Stream {
        let (requests, mut handler_requests) = pair();
        let receive = async move |_| handler_requests.next().await.transpose();
        let (handler_responses, responses) = pair();
        let serve = Rc::clone(&self.api).stream(
            crate::Call::new(method(path), caller),
            receive,
            handler_responses,
        );
        let task = self.spawn(serve);
        self.run();
        Stream { task, requests: Some(requests), responses: Some(responses), end: None }
    }

    pub fn send(&mut self, stream: &Stream, message: &impl Message) {
        self.send_bytes(stream, message.encode_to_vec().into());
    }

    pub fn send_bytes(&mut self, stream: &Stream, message: Bytes) {
        stream.requests.as_ref().expect("open").push(message);
        self.resume(stream);
    }

    /// Half-closes the stream from the client side.
    pub fn close_send(&mut self, stream: &mut Stream) {
        stream.requests = None;
        self.resume(stream);
    }

    /// Polls the stream's handler after its requests have changed, as the frontend does.
    fn resume(&mut self, stream: &Stream) {
        self.tasks[stream.task].iter().for_each(|task| task.woken.wake_by_ref());
        self.run();
    }

    /// Returns the next message, or `None` if there is none yet or the stream is closed.
    pub fn receive<R: Message + Default>(&mut self, stream: &mut Stream) -> Option<R> {
        let responses = stream.responses.as_mut().expect("open");
        let next = responses.poll_next();
        self.run();
        match next {
            Poll::Ready(Some(Ok(message))) => Some(R::decode(message).expect("a valid response")),
            Poll::Ready(Some(Err(status))) => {
                stream.end = Some(status);
                None
            }
            Poll::Ready(None) | Poll::Pending => None,
        }
    }

    /// Like [`World::receive`], but panics if the call is pending.
    pub fn receive_or_end<R: Message + Default>(&mut self, stream: &mut Stream) -> Option<R> {
        let next = self.receive(stream);
        assert!(next.is_some() || !self.serves(stream), "the call waits");
        next
    }

    /// Whether the stream's handler is still running.
    pub fn serves(&self, stream: &Stream) -> bool {
        self.tasks[stream.task].is_some()
    }

    /// Requests an HTTP endpoint.
    pub fn page(&mut self, path: &str, query: &str) -> Option<Page> {
        let outcome = Rc::new(RefCell::new(None));
        let set = Rc::clone(&outcome);
        let page = Rc::clone(&self.api).page(path.to_owned(), query.to_owned(), Caller::default());
        self.spawn(async move {
            let page = page.await;
            *set.borrow_mut() = Some(page);
        });
        self.run();
        outcome.take().expect("a page does not wait")
    }

    fn spawn(&mut self, future: impl Future<Output = ()> + 'static) -> usize {
        let woken = Arc::new(WakeFlag(AtomicBool::new(true)));
        self.tasks.push(Some(Task { future: Box::pin(future), woken }));
        self.tasks.len() - 1
    }

    /// Runs the tasks and the engine until both are idle.
    pub fn run(&mut self) {
        loop {
            let mut progressed = false;
            for slot in &mut self.tasks {
                let Some(task) = slot else { continue };
                if !task.woken.0.swap(false, Ordering::Relaxed) {
                    continue;
                }
                progressed = true;
                let waker = Waker::from(Arc::clone(&task.woken));
                if task.future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                    *slot = None;
                }
            }
            let inbox = if self.model.is_paused { Inbox::default() } else { self.queue.take(true) };
            progressed |= !inbox.is_empty();
            for (id, request) in inbox.requests {
                self.model.requests.push(request.clone());
                let admitted = self.model.auth.admit(id.permit).map_err(Error::from);
                let reply = admitted.and_then(|()| self.model.request(request));
                self.queue.publish(|view| view.auth = self.model.auth.clone());
                self.queue.deliver(id, reply);
            }
            for (id, input) in inbox.watch {
                self.model.watch(id, input);
            }
            for (id, response) in self.model.responses.drain(..) {
                self.queue.deliver_watch(id, Bytes::from(response.encode_to_vec()).into());
            }
            if !progressed {
                return;
            }
        }
    }
}

/// Collects a response into one buffer.
async fn whole(response: Response) -> Bytes {
    let mut large = match response {
        Response::Whole(message, _) => return message,
        Response::Large(large) => large,
    };
    let mut message = BytesMut::new();
    while let Some(chunk) = large.chunks.next().await {
        message.extend_from_slice(&chunk.expect("the rest can be read"));
    }
    assert_eq!(message.len(), large.len_bytes as usize, "the announced length");
    message.freeze()
}

/// A fake engine: a map with history.
pub struct Model {
    state: GatheredState,
    history: Vec<Event>,
    leases: BTreeMap<LeaseId, i64>,
    pub alarms: Alarms,
    pub is_disk_full: bool,
    pub auth: Arc<Store>,
    watches: Vec<Watch>,
    responses: Vec<(StreamId, pb::WatchResponse)>,
    /// All requests, in order.
    pub requests: Vec<Request>,
    /// If set, all requests fail with this error.
    pub rejects: Option<Error>,
    /// Whether the status reports a leader.
    pub serves: bool,
    /// While set, no requests are processed.
    pub is_paused: bool,
    /// Bytes that streams reported as sent.
    pub sent_bytes: usize,
    /// Number of watch streams closed.
    pub closed: usize,
}

struct Watch {
    stream: StreamId,
    id: i64,
    range: KeyRange,
    start: i64,
    only_deletes: bool,
}

impl Model {
    fn new() -> Model {
        let mut state = GatheredState {
            current: Revision::FIRST,
            limits: Limits::SMALL,
            ..GatheredState::default()
        };
        state.past.insert(Revision::FIRST, BTreeMap::new());
        Model {
            state,
            history: Vec::new(),
            leases: BTreeMap::new(),
            alarms: Alarms::default(),
            is_disk_full: false,
            auth: Arc::default(),
            watches: Vec::new(),
            responses: Vec::new(),
            requests: Vec::new(),
            rejects: None,
            serves: true,
            is_paused: false,
            sent_bytes: 0,
            closed: 0,
        }
    }

    pub fn revision(&self) -> i64 {
        self.state.current.0
    }

    pub fn keys(&self) -> Vec<String> {
        let text = |key: &Bytes| String::from_utf8_lossy(key).into_owned();
        self.state.latest.keys().map(text).collect()
    }

    fn request(&mut self, request: Request) -> Result<Reply, Error> {
        use pb::request_op::Request as Op;
        use pb::response_op::Response as OpResponse;
        if let Some(error) = self.rejects {
            if matches!((&request, error), (Request::Status, Error::NoLeader | Error::Corrupt)) {
                return Ok(self.reply(ReplyBody::Status(self.status())));
            }
            return Err(error);
        }
        if let Some(error) = self.alarms.rejection(&request) {
            return Err(error);
        }
        let body = match request {
            Request::Range(range) => {
                txn::check_revision(&self.state, range.revision)?;
                self.range(range)
            }
            Request::Slice(slice) => ReplyBody::Slice(self.shard_at(slice.at).slice(&slice)),
            Request::Put(put) => match self.one(Op::RequestPut(put))? {
                Some(OpResponse::ResponsePut(response)) => {
                    ReplyBody::Put(pb::PutResponse { header: None, ..response })
                }
                _ => unreachable!(),
            },
            Request::DeleteRange(delete) => match self.one(Op::RequestDeleteRange(delete))? {
                Some(OpResponse::ResponseDeleteRange(response)) => {
                    ReplyBody::DeleteRange(pb::DeleteRangeResponse { header: None, ..response })
                }
                _ => unreachable!(),
            },
            Request::Txn(txn) => ReplyBody::Txn(self.txn(&txn)?),
            Request::Compact { revision, .. } => {
                if revision <= self.state.compacted.0 {
                    return Err(txn::TxnError::Compacted.into());
                }
                txn::check_revision(&self.state, revision)?;
                self.state.compacted = Revision(revision);
                ReplyBody::Done
            }
            Request::LeaseGrant { id, ttl_s, .. } => {
                if self.leases.contains_key(&id) {
                    return Err(Error::LeaseExists);
                }
                self.leases.insert(id, ttl_s);
                self.state.leases.insert(id);
                ReplyBody::Ttl(ttl_s)
            }
            Request::LeaseRevoke { id, .. } => {
                self.leases.remove(&id).ok_or(txn::TxnError::LeaseNotFound)?;
                self.state.leases.remove(&id);
                self.delete_keys_of(id);
                ReplyBody::Done
            }
            Request::LeaseKeepAlive { ids } => {
                let ttls = ids.iter().map(|id| self.leases.get(id).copied().unwrap_or(0));
                ReplyBody::Ttls(ttls.collect())
            }
            Request::LeaseTimeToLive { id, keys } => {
                let granted_s = self.leases.get(&id).copied().unwrap_or(0);
                let keys = if keys && granted_s > 0 { self.keys_of(id) } else { Vec::new() };
                ReplyBody::TimeToLive(TimeToLiveReply { ttl_s: granted_s - 1, granted_s, keys })
            }
            Request::LeaseLeases => ReplyBody::Leases(self.leases.keys().copied().collect()),
            Request::Limits(_) => ReplyBody::Done,
            Request::HashKv { revision } => {
                txn::check_revision(&self.state, revision)?;
                let hash_revision = if revision == 0 { self.state.current.0 } else { revision };
                ReplyBody::Hash(HashReply { hash: 7, compact_revision: -1, hash_revision })
            }
            Request::Hash => {
                ReplyBody::Hash(HashReply { hash: 8, compact_revision: -1, hash_revision: 0 })
            }
            Request::Alarm(pb::AlarmRequest { action, member_id, alarm }) => {
                let alarms = match action {
                    0 => self.alarms.of(alarm).collect(),
                    action => {
                        self.alarms.set(alarm, member_id, action == 1);
                        vec![pb::AlarmMember { member_id, alarm }]
                    }
                };
                ReplyBody::Alarms(alarms)
            }
            Request::CheckLeaseKeys { leases, forbidden } => {
                let leases = leases.unwrap_or_else(|| self.leases.keys().copied().collect());
                let held: Vec<Bytes> = leases.iter().flat_map(|id| self.keys_of(*id)).collect();
                forbidden.check(&held)?;
                ReplyBody::Done
            }
            Request::Auth { by, command } => {
                self.auth.check_admin(by.as_ref())?;
                if let Some(change) = self.auth.change(&command)? {
                    Arc::make_mut(&mut self.auth).apply(&change);
                }
                ReplyBody::Done
            }
            Request::Status => ReplyBody::Status(self.status()),
            Request::Checkpoint
            | Request::Publish(_)
            | Request::Downgrade { .. }
            | Request::ReadIndex
            | Request::Watermark => ReplyBody::Done,
            Request::Members(_) => ReplyBody::Members(Vec::new()),
            Request::PeerHash { .. } => unreachable!("there is one member"),
            Request::Import(_) => unreachable!("not a standby"),
        };
        Ok(self.reply(body))
    }

    fn range(&self, range: pb::RangeRequest) -> ReplyBody {
        let at = if range.revision > 0 { Revision(range.revision) } else { self.state.current };
        let keys = KeyRange::from_request(&range.key, &range.range_end);
        let limits = ReadLimits::of(&range);
        match self.shard_at(at).range(&range, &keys, at, Coverage::Whole, limits) {
            Ok(rows) => {
                ReplyBody::Range(RangeReply { kvs: rows.kvs, more: rows.more, count: rows.count })
            }
            Err(RangeTooLarge { count }) => ReplyBody::LargeRange(LargeRange {
                request: Arc::new(range),
                pin: Arc::new(at),
                count,
            }),
        }
    }

    /// Builds a shard with the keys as of revision `at`.
    fn shard_at(&self, at: Revision) -> Shard {
        let mut rows: Vec<_> = self.state.past[&at].iter().collect();
        rows.sort_by_key(|(_, row)| row.modified);
        let mut shard = Shard::new(Limits::SMALL);
        for (sub, (key, row)) in (0..).zip(rows) {
            let (create, version, lease) = (row.create, row.version, row.lease);
            let change = ChangeRef::Put { value: &row.value, create, version, lease };
            shard.apply_ref((row.modified, sub), key, change, &mut OutgoingEvents::default());
        }
        shard
    }

    fn reply(&self, body: ReplyBody) -> Reply {
        Reply { revision: self.state.current, body }
    }

    fn status(&self) -> StatusReply {
        StatusReply {
            db_bytes: 4096,
            db_in_use_bytes: 1024,
            raft_term: TERM,
            raft_index: 12,
            raft_applied_index: 11,
            leader: if self.serves { IDENTITY.member_id } else { 0 },
            has_newer_formats: false,
            is_disk_full: self.is_disk_full,
            alarms: self.alarms.of(0).collect(),
            members: vec![pb::Member {
                id: IDENTITY.member_id,
                name: "default".to_owned(),
                peer_ur_ls: vec!["http://127.0.0.1:2380".to_owned()],
                ..pb::Member::default()
            }],
        }
    }

    fn keys_of(&self, lease: LeaseId) -> Vec<Bytes> {
        let held = self.state.latest.iter().filter(|(_, row)| row.lease == lease);
        held.map(|(key, _)| key.clone()).collect()
    }

    fn delete_keys_of(&mut self, lease: LeaseId) {
        use pb::request_op::Request as Op;
        let success = self
            .keys_of(lease)
            .into_iter()
            .map(|key| {
                let delete = pb::DeleteRangeRequest { key, ..Default::default() };
                pb::RequestOp { request: Some(Op::RequestDeleteRange(delete)) }
            })
            .collect();
        self.txn(&pb::TxnRequest { success, ..Default::default() }).expect("deletes");
    }

    fn one(
        &mut self,
        op: pb::request_op::Request,
    ) -> Result<Option<pb::response_op::Response>, Error> {
        let success = vec![pb::RequestOp { request: Some(op) }];
        let mut response = self.txn(&pb::TxnRequest { success, ..Default::default() })?;
        Ok(response.responses.remove(0).response)
    }

    fn txn(&mut self, txn: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        let plan = txn::plan(&self.state, txn)?;
        let next = self.state.current.next();
        let before = self.state.current;
        let mut executed = txn::execute(&mut self.state, txn, &plan, &mut || next);
        txn::fill_headers(&mut executed.response, before);
        if executed.revision.is_some() {
            self.state.current = next;
            self.state.past.insert(next, self.state.latest.clone());
            self.publish(next);
        }
        executed.response.header = None;
        Ok(executed.response)
    }

    fn publish(&mut self, revision: Revision) {
        let events: Vec<Event> = std::mem::take(&mut self.state.writes)
            .to_vec()
            .into_iter()
            .map(|write| match write.change {
                Change::Put { value, create, version, lease } => Event {
                    r#type: EventType::Put as i32,
                    kv: Some(KeyValue {
                        key: write.key,
                        create_revision: create.0,
                        mod_revision: revision.0,
                        version,
                        value,
                        lease: lease.0,
                    }),
                    prev_kv: None,
                },
                Change::Delete => Event {
                    r#type: EventType::Delete as i32,
                    kv: Some(KeyValue {
                        key: write.key,
                        mod_revision: revision.0,
                        ..Default::default()
                    }),
                    prev_kv: None,
                },
            })
            .collect();
        for watch in &self.watches {
            send_events(&mut self.responses, watch, revision, &events);
        }
        self.history.extend(events);
    }

    fn watch(&mut self, stream: StreamId, input: WatchInput) {
        use pb::watch_request::RequestUnion;
        match input {
            WatchInput::Open { .. } | WatchInput::Identified(_) => {}
            WatchInput::Rejected(reason) => {
                let (watch_id, created, canceled, cancel_reason) = (-1, true, true, reason);
                let response = pb::WatchResponse {
                    watch_id,
                    created,
                    canceled,
                    cancel_reason,
                    ..Default::default()
                };
                self.responses.push((stream, response));
            }
            WatchInput::Sent { bytes } => self.sent_bytes += bytes,
            WatchInput::Close => {
                self.watches.retain(|watch| watch.stream != stream);
                self.closed += 1;
            }
            WatchInput::Request(request) => match request.request_union {
                Some(RequestUnion::CreateRequest(create)) => self.create(stream, &create),
                Some(RequestUnion::CancelRequest(cancel)) => {
                    let id = cancel.watch_id;
                    self.watches.retain(|watch| watch.stream != stream || watch.id != id);
                    let response =
                        pb::WatchResponse { watch_id: id, canceled: true, ..Default::default() };
                    self.responses.push((stream, response));
                }
                Some(RequestUnion::ProgressRequest(_)) => {
                    let response = pb::WatchResponse { watch_id: -1, ..Default::default() };
                    self.responses.push((stream, response));
                }
                None => {}
            },
        }
    }

    fn create(&mut self, stream: StreamId, create: &pb::WatchCreateRequest) {
        let id = self.watches.iter().filter(|watch| watch.stream == stream).count() as i64;
        let created = pb::WatchResponse { watch_id: id, created: true, ..Default::default() };
        self.responses.push((stream, created));
        let current = self.state.current;
        let start = if create.start_revision == 0 { current.0 + 1 } else { create.start_revision };
        if start < self.state.compacted.0 {
            let compact_revision = self.state.compacted.0;
            let canceled = pb::WatchResponse {
                watch_id: id,
                canceled: true,
                compact_revision,
                ..Default::default()
            };
            self.responses.push((stream, canceled));
            return;
        }
        let range = KeyRange::from_request(&create.key, &create.range_end);
        let only_deletes = !create.filters.is_empty();
        let watch = Watch { stream, id, range, start, only_deletes };
        send_events(&mut self.responses, &watch, current, &self.history);
        self.watches.push(watch);
    }
}

fn send_events(
    responses: &mut Vec<(StreamId, pb::WatchResponse)>,
    watch: &Watch,
    revision: Revision,
    events: &[Event],
) {
    let wanted = |event: &&Event| {
        let kv = event.kv.as_ref().expect("an event has a key");
        kv.mod_revision >= watch.start
            && watch.range.contains(&kv.key)
            && (!watch.only_deletes || event.r#type() == EventType::Delete)
    };
    let events: Vec<Event> = events.iter().filter(wanted).cloned().collect();
    if !events.is_empty() {
        let header = Some(pb::ResponseHeader { revision: revision.0, ..Default::default() });
        let response =
            pb::WatchResponse { header, watch_id: watch.id, events, ..Default::default() };
        responses.push((watch.stream, response));
    }
}
