//! Connects a core's client tasks to its engine. A task pushes a request onto the [`RequestQueue`]
//! and waits. Once per turn, the core's main loop (the *drive loop*) takes all queued requests and
//! delivers replies, waking the tasks. Each core has its own queue, which no other thread touches.

mod renewals;
mod watch_stream;

use std::cell::{Cell, Ref, RefCell};
use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use cored_engine::request::{Error, Reply, Request, RequestId, TypedRequest};
use cored_proto::etcdserverpb as pb;
use cored_store::auth::{IssuedToken, Permit, Store};
use cored_store::format_version::ClusterVersion;
use cored_store::standby::SourceRecord;
use cored_store::tenants::Tenants;
use cored_store::types::Revision;
use cored_store::watch::{MessageRun, StreamId, WatchInput};

use crate::shares::Ticket;
use crate::shares::response_memory::{Account, Reservation};
use renewals::{Batch, OpenBatch};

pub(crate) use renewals::KEEP_ALIVE_BATCH_MAX;
pub use watch_stream::WatchStream;

/// Maximum in-flight requests per core. Further ones fail with "too many requests", as in etcd.
pub const IN_FLIGHT_MAX: usize = 50_000;

/// Watch responses that clients have received may go unreported until the next turn up to this
/// total, which is negligible for the hub's limits. An event then needs no second turn.
const UNREPORTED_BYTES_MAX: usize = 64 << 10;

/// While this many watch inputs wait for the engine, each stream may add only one request.
const WATCH_BATCH_MAX: usize = 512;

/// The IDs that go into response headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    pub cluster_id: u64,
    pub member_id: u64,
}

/// Everything that clients have queued since the last turn.
#[derive(Debug, Default)]
pub struct Inbox {
    /// New requests, in order.
    pub requests: Vec<(RequestId, Request)>,
    /// Watch stream inputs, in order.
    pub watch: Vec<(StreamId, WatchInput)>,
    /// Requests whose client has disconnected or cancelled the call.
    pub abandoned: Vec<RequestId>,
    pub issued_tokens: Vec<IssuedToken>,
}

impl Inbox {
    pub fn is_empty(&self) -> bool {
        let Inbox { requests, watch, abandoned, issued_tokens } = self;
        requests.is_empty() && watch.is_empty() && abandoned.is_empty() && issued_tokens.is_empty()
    }
}

/// Identifies an engine request, so that a slow call's latency can be broken down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestTrace {
    /// Its [`RequestId::number`].
    pub number: u64,
    /// The reply's revision, or `None` if there is no successful reply yet.
    pub revision: Option<Revision>,
}

/// An in-flight request, or one whose task has not read the reply yet.
#[derive(Debug)]
struct Slot {
    state: State,
    /// Memory for the response. It stays reserved until the engine replies, even if the caller is
    /// gone. Otherwise clients could exhaust memory by sending requests and disconnecting.
    held: Reservation,
    /// Likewise.
    _ticket: Ticket,
}

#[derive(Debug)]
enum State {
    Waiting(Option<Waker>),
    /// Several calls are waiting.
    Batched(Weak<Batch>),
    Replied(Result<Reply, Error>),
    /// The caller dropped its future.
    Abandoned,
}

#[derive(Debug, Default)]
struct ResponseQueue {
    responses: VecDeque<MessageRun>,
    /// If set, the stream fails after `responses`.
    is_corrupt: bool,
    waker: Option<Waker>,
}

/// The future returned by [`RequestQueue::taken_over`].
#[derive(Debug)]
pub struct TakeoverFuture<'a> {
    queue: &'a RequestQueue,
    number: u64,
}

impl Future for TakeoverFuture<'_> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if !self.queue.follows() {
            return Poll::Ready(());
        }
        self.queue.takeover_wakers.borrow_mut().insert(self.number, cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for TakeoverFuture<'_> {
    fn drop(&mut self) {
        self.queue.takeover_wakers.borrow_mut().remove(&self.number);
    }
}

/// One core's queue of requests to its engine. It also holds the engine state that handlers need
/// (users, term, time), which the drive loop keeps up to date.
#[derive(Debug)]
pub struct RequestQueue {
    identity: Identity,
    term: Cell<u64>,
    now_ms: Cell<u64>,
    turn_ended: Cell<Option<Instant>>,
    trace: Cell<Option<RequestTrace>>,
    is_alone: Cell<bool>,
    /// Users and roles, as seen by this core's engine.
    auth: RefCell<Arc<Store>>,
    tenants: RefCell<Arc<Tenants>>,
    version: Cell<ClusterVersion>,
    source_record: RefCell<Arc<SourceRecord>>,
    is_fenced: Cell<bool>,
    /// Whether this cluster is a standby, and the wakers of calls waiting for the takeover.
    follows: Cell<bool>,
    takeover_wakers: RefCell<HashMap<u64, Waker>>,
    next: Cell<u64>,
    inbox: RefCell<Inbox>,
    drive: RefCell<Option<Waker>>,
    slots: RefCell<foldhash::HashMap<RequestId, Slot>>,
    open_batch: RefCell<OpenBatch>,
    /// Calls in flight that share another call's slot.
    joined: Cell<usize>,
    streams: RefCell<foldhash::HashMap<StreamId, ResponseQueue>>,
    /// Counts the times that watch inputs were taken.
    watch_batch: Cell<u64>,
    blocked_streams: RefCell<foldhash::HashMap<StreamId, Waker>>,
    /// See [`UNREPORTED_BYTES_MAX`].
    unreported: RefCell<Vec<(StreamId, WatchInput)>>,
    unreported_bytes: Cell<usize>,
    /// Whether this core can serve clients. Until then, watch streams do not read requests.
    is_open: Cell<bool>,
    /// Set on shutdown. All later requests fail with this error.
    closed: Cell<Option<Error>>,
}

impl RequestQueue {
    pub fn new(identity: Identity) -> Rc<RequestQueue> {
        Rc::new(RequestQueue {
            identity,
            term: Cell::new(0),
            now_ms: Cell::new(0),
            turn_ended: Cell::new(None),
            trace: Cell::new(None),
            is_alone: Cell::new(true),
            auth: RefCell::default(),
            tenants: RefCell::default(),
            version: Cell::default(),
            follows: Cell::new(false),
            source_record: RefCell::default(),
            is_fenced: Cell::new(false),
            takeover_wakers: RefCell::default(),
            next: Cell::new(1),
            inbox: RefCell::default(),
            drive: RefCell::default(),
            slots: RefCell::default(),
            open_batch: RefCell::default(),
            joined: Cell::new(0),
            streams: RefCell::default(),
            watch_batch: Cell::new(0),
            blocked_streams: RefCell::default(),
            unreported: RefCell::default(),
            unreported_bytes: Cell::new(0),
            is_open: Cell::new(false),
            closed: Cell::new(None),
        })
    }

    pub fn header(&self, revision: i64) -> pb::ResponseHeader {
        pb::ResponseHeader {
            cluster_id: self.identity.cluster_id,
            member_id: self.identity.member_id,
            revision,
            raft_term: self.term.get(),
        }
    }

    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Like [`RequestQueue::auth`], but returns an owned snapshot.
    pub fn users(&self) -> Arc<Store> {
        Arc::clone(&self.auth.borrow())
    }

    pub fn auth(&self) -> Ref<'_, Store> {
        Ref::map(self.auth.borrow(), |auth| &**auth)
    }

    pub fn tenants(&self) -> Ref<'_, Tenants> {
        Ref::map(self.tenants.borrow(), |tenants| &**tenants)
    }

    /// For the drive loop: publishes the engine's limits. Call before delivering replies.
    pub fn set_tenants(&self, tenants: &Arc<Tenants>) {
        if !Arc::ptr_eq(&self.tenants.borrow(), tenants) {
            self.tenants.replace(Arc::clone(tenants));
        }
    }

    /// The cluster version, as seen by this core's engine.
    pub fn version(&self) -> ClusterVersion {
        self.version.get()
    }

    /// Monotonic time in milliseconds. May be up to 100 ms stale.
    pub fn now_ms(&self) -> u64 {
        self.now_ms.get()
    }

    /// Whether this member has been the cluster's only member ever since it started.
    pub fn is_alone(&self) -> bool {
        self.is_alone.get()
    }

    /// Sends a request to the engine and waits for the reply. Dropping the future abandons the
    /// request, but it may still be executed.
    ///
    /// Fails with [`Error::TooManyRequests`] if [`IN_FLIGHT_MAX`] requests are already in flight.
    pub async fn call<R: TypedRequest>(
        &self,
        permit: Permit,
        request: R,
    ) -> Result<Reply<R::Reply>, Error> {
        self.call_with_reservation(permit, request, Reservation::default())
            .await
            .map(|(reply, _)| reply)
    }

    /// Like [`RequestQueue::call`], but retries after a leader change. Only for requests that have
    /// no side effects and need no leader.
    pub async fn call_any_leader<R: TypedRequest + Clone>(
        &self,
        permit: Permit,
        request: R,
    ) -> Result<Reply<R::Reply>, Error> {
        loop {
            match self.call(permit, request.clone()).await {
                Err(Error::LeaderChanged) => {}
                reply => return reply,
            }
        }
    }

    /// Like [`RequestQueue::call`], but waits for room in the window of `held`'s owner. Keeps `held`
    /// until the engine replies, then returns it.
    pub async fn call_with_reservation<R: TypedRequest>(
        &self,
        permit: Permit,
        request: R,
        held: Reservation,
    ) -> Result<(Reply<R::Reply>, Reservation), Error> {
        let request = request.into_request();
        let _ticket = held.enter(|| request.work()).await;
        self.check_capacity()?;
        let id = RequestId { number: self.number(), permit };
        // Don't trace slices: one slice's timing says nothing about the whole large range.
        let is_slice = matches!(request, Request::Slice(_));
        if !is_slice {
            self.trace.set(Some(RequestTrace { number: id.number, revision: None }));
        }
        self.slots.borrow_mut().insert(id, Slot { state: State::Waiting(None), held, _ticket });
        self.push(|inbox| inbox.requests.push((id, request)));
        let _abandon = AbandonGuard { queue: self, id };
        poll_fn(|cx| {
            let mut slots = self.slots.borrow_mut();
            let slot = slots.get_mut(&id).expect("a slot stays until it is read or abandoned");
            if let State::Waiting(waker) = &mut slot.state {
                *waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            let Some(Slot { state: State::Replied(reply), held, .. }) = slots.remove(&id) else {
                unreachable!("the caller polls, so the request is not abandoned")
            };
            if !is_slice {
                let revision = reply.as_ref().ok().map(|reply| reply.revision);
                self.trace.set(Some(RequestTrace { number: id.number, revision }));
            }
            Poll::Ready(reply.map(|reply| (reply.typed(), held)))
        })
        .await
    }

    fn check_capacity(&self) -> Result<(), Error> {
        match self.closed.get() {
            Some(error) => Err(error),
            None if self.in_flight() >= IN_FLIGHT_MAX => Err(Error::TooManyRequests),
            None => Ok(()),
        }
    }

    /// Sends a request without waiting for the reply. Used to clean up after a disconnected caller.
    pub fn send_detached(&self, request: Request) {
        if self.closed.get().is_none() {
            let id = RequestId::of_member(self.number());
            self.push(|inbox| inbox.requests.push((id, request)));
        }
    }

    /// Opens a watch stream for a connection.
    pub fn watch(self: &Rc<RequestQueue>, account: &Account) -> WatchStream {
        let (client, owner) = account.share().map_or((0, 0), |it| (it.number(), it.owner_id()));
        let id = StreamId(self.number());
        self.streams.borrow_mut().insert(id, ResponseQueue::default());
        self.push(|inbox| inbox.watch.push((id, WatchInput::Open { client, owner })));
        WatchStream { queue: Rc::clone(self), id, sent_in: Cell::new(None) }
    }

    /// For the drive loop: ready if anything is queued. Otherwise registers `waker`.
    pub fn poll_arrived(&self, waker: &Waker) -> Poll<()> {
        if !self.inbox.borrow().is_empty() {
            return Poll::Ready(());
        }
        *self.drive.borrow_mut() = Some(waker.clone());
        Poll::Pending
    }

    /// For the drive loop: drains the queue. Watch inputs stay unless `with_watch`, which slows their
    /// streams down; see [`WatchStream::poll_ready`].
    pub fn take(&self, with_watch: bool) -> Inbox {
        self.open_batch.take();
        let mut inbox = self.inbox.take();
        if !with_watch {
            self.inbox.borrow_mut().watch = std::mem::take(&mut inbox.watch);
            return inbox;
        }
        self.watch_batch.update(|batch| batch + 1);
        self.blocked_streams.borrow_mut().drain().for_each(|(_, waker)| waker.wake());
        inbox.watch.append(&mut self.unreported.borrow_mut());
        self.unreported_bytes.set(0);
        inbox
    }

    pub fn announce(&self, credentials: IssuedToken) {
        self.push(|inbox| inbox.issued_tokens.push(credentials));
    }

    /// For the drive loop: delivers a reply, if the caller is still waiting.
    pub fn deliver(&self, id: RequestId, reply: Result<Reply, Error>) {
        let mut slots = self.slots.borrow_mut();
        let Some(slot) = slots.get_mut(&id) else { return };
        match &mut slot.state {
            State::Waiting(waker) => {
                let waker = waker.take();
                slot.state = State::Replied(reply);
                waker.into_iter().for_each(Waker::wake);
            }
            State::Batched(batch) => {
                batch.upgrade().expect("the last call abandons its batch").complete(reply);
                slots.remove(&id);
            }
            // The first reply wins.
            State::Replied(_) => {}
            State::Abandoned => drop(slots.remove(&id)),
        }
    }

    /// For the drive loop: fails all in-flight requests up to and including `upto`.
    pub fn fail(&self, upto: RequestId, error: Error) {
        let mut waiting: Vec<RequestId> = self.slots.borrow().keys().copied().collect();
        waiting.retain(|id| *id <= upto);
        waiting.into_iter().for_each(|id| self.deliver(id, Err(error)));
    }

    /// For the drive loop: queues encoded `WatchResponse`s for a stream.
    pub fn deliver_watch(&self, id: StreamId, responses: MessageRun) {
        if let Some(queue) = self.streams.borrow_mut().get_mut(&id).filter(|it| !it.is_corrupt) {
            queue.responses.push_back(responses);
            queue.waker.take().into_iter().for_each(Waker::wake);
        }
    }

    /// For the drive loop: fails a stream that needs corrupt data, if another member could serve
    /// it. Later responses are dropped, so its client resumes before the missing events.
    pub fn fail_corrupt_watch(&self, id: StreamId) {
        if let Some(queue) = self.streams.borrow_mut().get_mut(&id).filter(|_| !self.is_alone()) {
            queue.is_corrupt = true;
            queue.waker.take().into_iter().for_each(Waker::wake);
        }
    }

    /// For the drive loop: records when the latest turn finished and its replies became ready.
    pub fn set_turn_ended(&self, at: Instant) {
        self.turn_ended.set(Some(at));
    }

    pub fn turn_ended(&self) -> Option<Instant> {
        self.turn_ended.get()
    }

    /// Takes the trace of the engine request that was most recently sent or completed. Call timers
    /// take it right after polling their call, to learn which engine request that call made.
    pub fn take_trace(&self) -> Option<RequestTrace> {
        self.trace.take()
    }

    /// For the drive loop: updates [`RequestQueue::now_ms`], once per turn.
    pub fn set_now(&self, now_ms: u64) {
        self.now_ms.set(now_ms);
    }

    pub fn set_alone(&self, is_alone: bool) {
        self.is_alone.set(is_alone);
    }

    /// For the drive loop: publishes the engine's users and roles. Call before delivering replies.
    pub fn set_auth(&self, auth: &Arc<Store>) {
        let mut known = self.auth.borrow_mut();
        if !Arc::ptr_eq(&known, auth) {
            known.clone_from(auth);
        }
    }

    pub fn set_version(&self, version: ClusterVersion) {
        self.version.set(version);
    }

    /// Whether this cluster is a standby, which proxies calls to its source.
    pub fn follows(&self) -> bool {
        self.follows.get()
    }

    pub fn source_record(&self) -> Arc<SourceRecord> {
        Arc::clone(&self.source_record.borrow())
    }

    /// Whether another cluster has stopped this one's writes, in order to take over.
    pub fn is_fenced(&self) -> bool {
        self.is_fenced.get()
    }

    /// For the drive loop.
    pub fn set_takeover_state(&self, record: &Arc<SourceRecord>, is_fenced: bool) {
        if !Arc::ptr_eq(&self.source_record.borrow(), record) {
            self.source_record.replace(Arc::clone(record));
        }
        self.is_fenced.set(is_fenced);
    }

    /// For the drive loop: sets [`RequestQueue::follows`]. Call before delivering replies.
    pub fn set_follows(&self, follows: bool) {
        if self.follows.replace(follows) != follows && !follows {
            self.takeover_wakers.take().into_values().for_each(Waker::wake);
        }
    }

    /// Completes once this cluster is not a standby.
    pub fn taken_over(&self) -> TakeoverFuture<'_> {
        let number = self.next.get();
        self.next.set(number + 1);
        TakeoverFuture { queue: self, number }
    }

    /// The Raft term of lane 0.
    pub fn term(&self) -> u64 {
        self.term.get()
    }

    /// For the drive loop: sets the term for response headers.
    pub fn set_term(&self, term: u64) {
        self.term.set(term);
    }

    /// For the drive loop: fails all in-flight and future requests with `error`.
    pub fn close(&self, error: Error) {
        self.closed.set(Some(error));
        let waiting: Vec<RequestId> = self.slots.borrow().keys().copied().collect();
        waiting.into_iter().for_each(|id| self.deliver(id, Err(error)));
        self.wake_streams();
    }

    /// For the drive loop: starts serving clients on this core.
    pub fn open(&self) {
        self.is_open.set(true);
        self.wake_streams();
    }

    fn wake_streams(&self) {
        for queue in self.streams.borrow_mut().values_mut() {
            if let Some(waker) = queue.waker.take() {
                waker.wake();
            }
        }
    }

    pub fn in_flight(&self) -> usize {
        self.slots.borrow().len() + self.joined.get()
    }

    fn number(&self) -> u64 {
        self.next.replace(self.next.get() + 1)
    }

    fn push(&self, add: impl FnOnce(&mut Inbox)) {
        add(&mut self.inbox.borrow_mut());
        if let Some(waker) = self.drive.borrow_mut().take() {
            waker.wake();
        }
    }
}

/// Abandons a request if its future is dropped before the reply.
struct AbandonGuard<'a> {
    queue: &'a RequestQueue,
    id: RequestId,
}

impl Drop for AbandonGuard<'_> {
    fn drop(&mut self) {
        let mut slots = self.queue.slots.borrow_mut();
        let Some(slot) = slots.get_mut(&self.id) else { return };
        if let State::Waiting(_) | State::Batched(_) = slot.state {
            slot.state = State::Abandoned;
            self.queue.push(|inbox| inbox.abandoned.push(self.id));
        } else {
            slots.remove(&self.id);
        }
    }
}
