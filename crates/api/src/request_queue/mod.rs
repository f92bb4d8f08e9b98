//! Connects a core's calls to its engine. A call pushes a request onto the [`RequestQueue`] and
//! waits. Once per turn, the core's main loop (the *drive loop*) takes all queued requests and
//! delivers replies. Each core has its own queue, which no other thread touches.

mod costly;
mod in_flight;
mod member;
mod renewals;
mod view;
mod watch_stream;

use std::cell::{Cell, Ref, RefCell};
use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use cored_engine::request::{Error, Needs, Reply, Request, RequestId, TypedRequest};
use cored_proto::etcdserverpb as pb;
use cored_store::auth::{IssuedToken, Permit, Store};
use cored_store::tenants::Tenants;
use cored_store::types::Revision;
use cored_store::watch::{
    Connection, MessageRun, StreamError, StreamId, SuspendedStream, WatchInput,
};
use prost::Message;

use crate::shares::Ticket;
use crate::shares::memory::{Account, Reservation};
use crate::trace::{self, RequestTrace};
use costly::CostlyRequests;
use renewals::{Batch, OpenBatch};

pub use in_flight::Completions;
pub(crate) use in_flight::{InFlight, Replied};
pub(crate) use renewals::KEEP_ALIVE_BATCH_MAX;
pub use view::EngineView;
pub use watch_stream::WatchStream;

/// Maximum in-flight requests per core. Further ones fail with "too many requests", as in etcd.
/// Renewals are exempt, because a stream has only one at a time.
pub const IN_FLIGHT_MAX: usize = 50_000;

/// While this many watch inputs wait for the engine, each stream may add only one request.
const WATCH_BATCH_MAX: usize = 512;

/// The most requests for which an empty inbox has room.
const RESERVED_REQUESTS_MAX: usize = 512;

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

/// An in-flight request, or one whose call has not read the reply yet.
struct Slot {
    state: State,
    /// Memory for the response. It stays reserved until the engine replies, even if the caller is
    /// gone. Otherwise clients could exhaust memory by sending requests and disconnecting.
    held: Reservation,
    /// Likewise.
    _ticket: Ticket,
}

enum State {
    Waiting(Option<Waker>),
    /// A connection is waiting, and knows the call by this token.
    Parked(Rc<Completions>, u32),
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
    error: Option<StreamError>,
    /// Set once the hub has suspended the stream.
    suspended: Option<Box<SuspendedStream>>,
    waker: Option<Waker>,
}

type Condition = fn(&RequestQueue) -> bool;

/// Completes once a condition holds that depends only on the view, and on whether the queue is
/// closed.
pub struct ViewFuture<'a> {
    queue: &'a RequestQueue,
    number: u64,
    holds: Condition,
}

impl Future for ViewFuture<'_> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if (self.holds)(self.queue) {
            return Poll::Ready(());
        }
        self.queue.view_wakers.borrow_mut().insert(self.number, cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for ViewFuture<'_> {
    fn drop(&mut self) {
        self.queue.view_wakers.borrow_mut().remove(&self.number);
    }
}

/// One core's queue of requests to its engine.
#[derive(Default)]
pub struct RequestQueue {
    this: Weak<RequestQueue>,
    identity: Identity,
    /// As the first fields of a response header.
    encoded_identity: Vec<u8>,
    view: RefCell<Rc<EngineView>>,
    /// The calls that wait in a [`ViewFuture`].
    view_wakers: RefCell<HashMap<u64, Waker>>,
    next: Cell<u64>,
    inbox: RefCell<Inbox>,
    drive: RefCell<Option<Waker>>,
    /// By [`RequestId::number`].
    slots: RefCell<foldhash::HashMap<u64, Slot>>,
    pub(crate) costly: CostlyRequests,
    open_batch: RefCell<OpenBatch>,
    /// Calls in flight that share another call's slot.
    joined: Cell<usize>,
    streams: RefCell<foldhash::HashMap<StreamId, ResponseQueue>>,
    /// Counts the times that watch inputs were taken.
    watch_batch: Cell<u64>,
    blocked_streams: RefCell<foldhash::HashMap<StreamId, Waker>>,
    /// Inputs that can wait for the next turn; see [`WatchStream::sent`].
    unreported: RefCell<Vec<(StreamId, WatchInput)>>,
    /// Whether this core can serve clients. Until then, watch streams do not read requests.
    is_open: Cell<bool>,
    /// Set on shutdown. All later requests fail with this error.
    closed: Cell<Option<Error>>,
}

impl RequestQueue {
    pub fn new(identity: Identity) -> Rc<RequestQueue> {
        let Identity { cluster_id, member_id } = identity;
        let header = pb::ResponseHeader { cluster_id, member_id, ..Default::default() };
        Rc::new_cyclic(|this| RequestQueue {
            this: this.clone(),
            encoded_identity: header.encode_to_vec(),
            identity,
            next: Cell::new(1),
            ..RequestQueue::default()
        })
    }

    pub fn header(&self, revision: i64) -> pb::ResponseHeader {
        pb::ResponseHeader {
            cluster_id: self.identity.cluster_id,
            member_id: self.identity.member_id,
            revision,
            raft_term: self.view.borrow().term_at(revision),
            leader_id: self.view.borrow().leader_id,
        }
    }

    /// Encodes a response that has no header yet, with [`RequestQueue::header`] as its field 1.
    #[inline]
    pub(crate) fn encode_with_header(&self, revision: Revision, response: &impl Message) -> Bytes {
        const HEADER_KEY: u8 = 1 << 3 | 2;
        let rest = pb::ResponseHeader { cluster_id: 0, member_id: 0, ..self.header(revision.0) };
        // Five numbers take at most 55 bytes, so the length takes one.
        let header_len = self.encoded_identity.len() + rest.encoded_len();
        let mut message = Vec::with_capacity(2 + header_len + response.encoded_len());
        message.extend([HEADER_KEY, header_len as u8]);
        message.extend_from_slice(&self.encoded_identity);
        rest.encode_raw(&mut message);
        response.encode_raw(&mut message);
        message.into()
    }

    pub fn identity(&self) -> Identity {
        self.identity
    }

    #[inline]
    pub fn view(&self) -> Rc<EngineView> {
        Rc::clone(&self.view.borrow())
    }

    /// Users and roles. Fails with [`Error::NoLeader`] while they are unknown.
    #[inline]
    pub fn auth(&self) -> Result<Ref<'_, Store>, Error> {
        Ref::filter_map(self.view.borrow(), |view| view.auth.as_deref())
            .map_err(|_| self.closed.get().unwrap_or(Error::NoLeader))
    }

    /// Whether authentication is known to be disabled.
    #[inline]
    pub(crate) fn is_auth_disabled(&self) -> bool {
        self.view.borrow().auth.as_ref().is_some_and(|auth| !auth.is_enabled())
    }

    /// Whether `permit` is that of the current users and roles.
    #[inline]
    pub(crate) fn is_current(&self, permit: Permit) -> bool {
        self.view.borrow().auth.as_ref().is_some_and(|auth| auth.permit() == permit)
    }

    pub fn tenants(&self) -> Ref<'_, Tenants> {
        Ref::map(self.view.borrow(), |view| &*view.tenants)
    }

    /// For the drive loop: updates the view, at the end of each turn.
    pub fn publish(&self, update: impl FnOnce(&mut EngineView)) {
        let mut shared = self.view.borrow_mut();
        let view = Rc::make_mut(&mut shared);
        let awaited =
            |view: &EngineView| (view.follows, view.is_taking_over(), view.auth.is_some());
        let before = awaited(view);
        update(view);
        let has_changed = awaited(view) != before;
        drop(shared);
        if has_changed {
            self.wake_view_futures();
        }
    }

    fn wake_view_futures(&self) {
        self.view_wakers.take().into_values().for_each(Waker::wake);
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
        let ticket = held.enter(|| request.work(held.allowance)).await;
        let (reply, held) = self.submit(permit, request, held, ticket)?.reply().await?;
        Ok((reply.typed(), held))
    }

    /// Like [`RequestQueue::call`], for a [costly] request or a slice. Keeps `ticket` until the engine replies.
    pub(crate) async fn call_with_ticket(
        &self,
        permit: Permit,
        request: Request,
        ticket: Ticket,
    ) -> Result<Reply, Error> {
        let in_flight = self.submit(permit, request, Reservation::default(), ticket)?;
        in_flight.reply().await.map(|(reply, _)| reply)
    }

    /// Queues a request for the next turn. `held` and `ticket` are kept until the engine replies.
    #[inline]
    pub(crate) fn submit(
        &self,
        permit: Permit,
        request: Request,
        held: Reservation,
        ticket: Ticket,
    ) -> Result<InFlight, Error> {
        let needs = request.needs();
        self.check_open()?;
        if self.in_flight() >= IN_FLIGHT_MAX && !request.is_renewal() {
            return Err(Error::TooManyRequests);
        }
        // The reply would wait for entries until it times out.
        if self.view.borrow().is_behind
            && needs != Needs::Nothing
            && !request.is_renewal()
            && request != Request::ConfirmPermit
        {
            return Err(Error::NoLeader);
        }
        let id = RequestId { number: self.number(), permit, allowance: held.allowance };
        trace::request(RequestTrace { number: id.number, needs, revision: None });
        let slot = Slot { state: State::Waiting(None), held, _ticket: ticket };
        self.slots.borrow_mut().insert(id.number, slot);
        self.push(|inbox| inbox.requests.push((id, request)));
        let queue = self.this.upgrade().expect("it is being used");
        Ok(InFlight { queue, id, needs, is_read: false })
    }

    /// Tells the engine that nobody waits for a request any more.
    fn abandon(&self, id: RequestId) {
        let mut slots = self.slots.borrow_mut();
        let Some(slot) = slots.get_mut(&id.number) else { return };
        if let State::Replied(_) = slot.state {
            slots.remove(&id.number);
        } else {
            slot.state = State::Abandoned;
            slot.held.abandon();
            self.push(|inbox| inbox.abandoned.push(id));
        }
    }

    #[inline]
    pub(crate) fn check_open(&self) -> Result<(), Error> {
        self.closed.get().map_or(Ok(()), Err)
    }

    /// Opens a watch stream for a connection.
    pub fn watch(self: &Rc<RequestQueue>, account: &Account) -> WatchStream {
        let connection = account.share().map_or_else(Connection::default, |share| {
            let account = Rc::clone(&share.accounts.connections);
            Connection::new(share.number(), share.owner_id(), Some(account))
        });
        let id = StreamId(self.number());
        self.streams.borrow_mut().insert(id, ResponseQueue::default());
        self.push(|inbox| inbox.watch.push((id, WatchInput::Open(connection))));
        WatchStream {
            queue: Rc::clone(self),
            id,
            sent_in: Cell::new(None),
            reported_in: Cell::new(None),
        }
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
        // The next batch is probably as large, and growing would copy it several times.
        let mut next = self.inbox.borrow_mut();
        match inbox.requests.len() {
            0 => next.requests = std::mem::take(&mut inbox.requests),
            1 => {}
            _ => next.requests.reserve_exact(inbox.requests.capacity().min(RESERVED_REQUESTS_MAX)),
        }
        if !with_watch {
            next.watch = std::mem::take(&mut inbox.watch);
            return inbox;
        }
        self.watch_batch.update(|batch| batch + 1);
        self.blocked_streams.borrow_mut().drain().for_each(|(_, waker)| waker.wake());
        inbox.watch.append(&mut self.unreported.borrow_mut());
        inbox
    }

    pub fn announce(&self, credentials: IssuedToken) {
        self.push(|inbox| inbox.issued_tokens.push(credentials));
    }

    /// For the drive loop: delivers a reply, if the caller is still waiting.
    #[inline]
    pub fn deliver(&self, id: RequestId, reply: Result<Reply, Error>) {
        self.complete(id.number, reply);
    }

    #[inline]
    fn complete(&self, number: u64, reply: Result<Reply, Error>) {
        let mut slots = self.slots.borrow_mut();
        let Some(slot) = slots.get_mut(&number) else { return };
        match &mut slot.state {
            State::Waiting(waker) => {
                if let Some(waker) = waker.take() {
                    waker.wake();
                }
            }
            State::Parked(completions, token) => completions.push(*token),
            State::Batched(batch) => {
                batch.upgrade().expect("the last call abandons its batch").complete(reply);
                return drop(slots.remove(&number));
            }
            // The first reply wins.
            State::Replied(_) => return,
            State::Abandoned => return drop(slots.remove(&number)),
        }
        slot.state = State::Replied(reply);
    }

    /// An ID that no request so far exceeds, and every later one does.
    pub fn last_request(&self) -> RequestId {
        RequestId::of_member(self.next.get() - 1)
    }

    /// For the drive loop: fails all in-flight requests up to and including `upto`.
    pub fn fail(&self, upto: RequestId, error: Error) {
        let mut waiting: Vec<u64> = self.slots.borrow().keys().copied().collect();
        waiting.retain(|number| *number <= upto.number);
        for number in waiting {
            self.complete(number, Err(error));
        }
    }

    /// For the drive loop: queues encoded `WatchResponse`s for a stream.
    pub fn deliver_watch(&self, id: StreamId, responses: MessageRun) {
        if let Some(queue) = self.streams.borrow_mut().get_mut(&id) {
            queue.responses.push_back(responses);
            if let Some(waker) = queue.waker.take() {
                waker.wake();
            }
        }
    }

    /// For the drive loop: passes on the state of a stream that the hub has suspended.
    pub fn deliver_suspended_watch(&self, id: StreamId, state: Box<SuspendedStream>) {
        if let Some(queue) = self.streams.borrow_mut().get_mut(&id) {
            queue.suspended = Some(state);
            if let Some(waker) = queue.waker.take() {
                waker.wake();
            }
        }
    }

    /// For the drive loop: fails a stream after the responses of this turn.
    pub fn fail_watch(&self, id: StreamId, error: StreamError) {
        if let Some(queue) = self.streams.borrow_mut().get_mut(&id) {
            queue.error = Some(error);
            if let Some(waker) = queue.waker.take() {
                waker.wake();
            }
        }
    }

    /// Completes once this cluster is not a standby.
    pub fn taken_over(&self) -> ViewFuture<'_> {
        ViewFuture { queue: self, number: self.number(), holds: |queue| !queue.view().follows }
    }

    /// Completes once no takeover is in progress.
    pub(crate) fn takeover_ended(&self) -> ViewFuture<'_> {
        let holds = |queue: &RequestQueue| !queue.view().is_taking_over();
        ViewFuture { queue: self, number: self.number(), holds }
    }

    /// Completes once users and roles are known, or this member's data is that of a standby.
    pub fn auth_known_or_standby(&self) -> ViewFuture<'_> {
        let holds = |queue: &RequestQueue| queue.auth().is_ok() || queue.view().follows;
        ViewFuture { queue: self, number: self.number(), holds }
    }

    /// Completes once users and roles are known, or the member stops.
    pub fn auth_known(&self) -> impl Future<Output = ()> {
        let holds = |queue: &RequestQueue| queue.auth().is_ok() || queue.closed.get().is_some();
        ViewFuture { queue: self, number: self.number(), holds }
    }

    /// For the drive loop: fails all in-flight and future requests with `error`.
    pub fn close(&self, error: Error) {
        self.closed.set(Some(error));
        self.fail(RequestId::of_member(u64::MAX), error);
        self.wake_streams();
        self.wake_view_futures();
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

    /// Whether the request with this number is pending, or its reply is unread.
    pub fn is_in_flight(&self, number: u64) -> bool {
        self.slots.borrow().contains_key(&number)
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
