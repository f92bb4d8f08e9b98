//! Bounds the response memory that all connections of a member share. A request reserves memory
//! before it is evaluated, and releases it once the client has received the response.
//!
//! A request that exceeds its connection's share of the [pool](cored_store::pool) waits, which
//! delays only that connection. A [local](crate::shares) one also waits for extra memory, and takes
//! whichever comes first.
//!
//! Stalls are measured in *rounds*, the ticks of a per-connection timer. A client that receives too
//! slowly is disconnected, and sooner if it keeps other connections waiting for memory; see
//! [`Account::begin_round`].

mod in_flight;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::net::SocketAddr;
use std::ops::Bound::{self, Excluded, Unbounded};
use std::rc::Rc;
use std::sync::PoisonError;
use std::task::Waker;
use std::time::{Duration, Instant};

use cored_engine::request::ReadLimits;
use cored_store::txn::Allowance;
use futures_channel::oneshot;
use futures_lite::future;

use self::in_flight::InFlight;
use crate::shares::request_memory::{PartialRequest, Requests, UNCHARGED_BYTES};
use crate::shares::{Charge, Extra, Owner, Share, Shares, Ticket};
use crate::status::Status;

/// While others wait for memory, a client has this many rounds to receive each quarter of a
/// response before it is disconnected; see [`Account::begin_round`].
const ROUNDS_MAX: u32 = 6;

/// Replaces `ROUNDS_MAX` when no other connection is waiting for memory. Watches and backups always
/// get this longer limit, because their clients may pause to store what they have received.
const STALL_ROUNDS_MAX: u32 = 10 * ROUNDS_MAX;

/// Small requests may overtake a large waiting one for at most this many rounds.
const OVERTAKEN_ROUNDS_MAX: u32 = 3;

/// Maximum connections that a request can overtake. Bounds the cost of scanning the queue.
const OVERTAKEN_MAX: usize = 100;

/// A connection may always hold `1 / SMALL_DIVISOR` of the memory (1 KiB of 16 MiB), even if none is
/// free. Health checks and other small responses thus never wait.
const SMALL_DIVISOR: usize = 1 << 14;

/// A request reserves at most this fraction (1/n) of the memory, so that each can proceed beside the
/// others. Its response is charged in full once it exists.
const RESERVED_DIVISOR: usize = 2;

/// A connection that holds more than `1 / LARGE_DIVISOR` of the memory is assumed to be blocked by
/// its own slow client. Its waiting requests therefore do not shorten other connections' timeouts.
const LARGE_DIVISOR: usize = 16;

/// An owner that holds more than `1 / LARGE_OWNER_DIVISOR` of the memory is assumed to wait for its own
/// share. Its waiting requests come last, and take nothing from other owners.
const LARGE_OWNER_DIVISOR: usize = 4;

/// One core's part of the memory for requests and responses.
pub struct Memory(Rc<Shared>);

struct Shared {
    bytes_max: usize,
    round_time: Duration,
    shares: Rc<Shares>,
    requests: Rc<Requests>,
    /// Bytes set aside for requests that have waited long, so that smaller ones cannot starve them.
    kept: Cell<usize>,
    /// The large owners that have set bytes of their own share aside.
    keepers: RefCell<Vec<Rc<Owner>>>,
    /// A lower bound on the free bytes that any waiting request needs. While fewer bytes are free,
    /// no request can be served, so the scan of the queue stops early.
    least: Cell<usize>,
    /// The connections with waiting requests.
    queue: RefCell<BTreeMap<QueuePosition, Rc<Holder>>>,
    /// Whether the other cores know of a blocked connection on this one.
    has_published: Cell<bool>,
}

/// A connection that has waited for a round, although it holds little.
#[derive(Clone, Copy, Debug)]
pub(super) struct Blocked {
    owner_id: u64,
    has_large_owner: bool,
    used_bytes: usize,
}

/// A queue position: whether the owner is large, whether the connection holds memory, then the ID of
/// its first waiting request.
type QueuePosition = (bool, bool, u64);

/// One connection's share of the memory. Clones refer to the same connection. The default account
/// is unlimited.
#[derive(Clone, Debug, Default)]
pub struct Account(Option<Rc<Holder>>);

/// A connection, with its waiting requests and the responses that it is sending.
struct Holder {
    share: Rc<Share>,
    memory: Rc<Shared>,
    /// Keyed by request ID.
    waiting: RefCell<BTreeMap<u64, Waiter>>,
    place: Cell<Option<QueuePosition>>,
    /// The current round, see [`Account::begin_round`].
    round: Cell<u32>,
    /// In-flight responses, indexed by the number of rounds since they last made progress.
    sending: RefCell<VecDeque<InFlight>>,
}

struct Waiter {
    bytes: usize,
    since: Instant,
    served: oneshot::Sender<Reservation>,
}

/// A memory reservation, released on drop.
#[derive(Debug, Default)]
pub struct Reservation {
    client: Option<Rc<Holder>>,
    /// The connection, also if nothing is reserved.
    account: Account,
    bytes: usize,
    /// What the engine lets a write with this reservation produce.
    pub(crate) allowance: Allowance,
    /// Whether its call needs no quorum.
    is_local: bool,
    /// Set if `bytes` are not part of the pool.
    extra: Option<Box<Extra>>,
    /// Set for backups and watch events, which always get the longer timeout, [`STALL_ROUNDS_MAX`].
    may_stall: bool,
    /// The round in which the response last made progress, or 0 before sending starts.
    round: Cell<u32>,
    /// Bytes the client has received since it last completed a quarter of the response.
    received: Cell<u32>,
}

impl Memory {
    /// While others wait for memory, a client must receive each quarter of a response within
    /// `timeout`. A partial request may be evicted if it stalls for `pause_max`.
    pub fn new(shares: Rc<Shares>, timeout: Duration, pause_max: Duration) -> Memory {
        Memory(Rc::new(Shared {
            bytes_max: shares.pools.responses.size(),
            round_time: timeout / ROUNDS_MAX,
            requests: Rc::new(Requests::new(Rc::clone(&shares), pause_max)),
            shares,
            has_published: Cell::new(false),
            kept: Cell::new(0),
            keepers: RefCell::default(),
            least: Cell::new(usize::MAX),
            queue: RefCell::default(),
        }))
    }

    /// The duration of a round; see [`Account::begin_round`].
    pub fn round(&self) -> Duration {
        self.0.round_time
    }

    /// Serves the requests that wait for memory, which any core may release. One task must call this
    /// whenever `waker` is woken, and also after the returned time, if any.
    pub fn serve(&self, waker: &Waker) -> Option<Duration> {
        let memory = &self.0;
        let has_partial_requests = memory.requests.serve(waker);
        let has_waiters = !memory.queue.borrow().is_empty();
        if has_waiters {
            memory.shares.pools.responses.wake_on_release(waker);
            // An owner needs less if it has released memory on another core.
            memory.least.set(0);
            memory.serve();
        }
        memory.publish_blocked();
        memory.requests.server.set(Some(waker.clone()));
        let interval = memory.round_time.min(memory.requests.pause_max()) / 4;
        (has_partial_requests || has_waiters).then_some(interval)
    }

    /// The account of a new connection. `client` is `None` for a Unix socket.
    pub fn account(&self, client: Option<SocketAddr>) -> Account {
        Account(Some(Rc::new(Holder {
            share: self.0.shares.connect(client),
            memory: Rc::clone(&self.0),
            waiting: RefCell::default(),
            place: Cell::new(None),
            round: Cell::new(1),
            sending: RefCell::new([InFlight::NOTHING].into()),
        })))
    }
}

impl Shared {
    /// What a request that expects a response of `bytes` reserves.
    #[inline]
    fn limit(&self, bytes: usize) -> usize {
        bytes.min(self.bytes_max / RESERVED_DIVISOR)
    }

    fn free(&self) -> usize {
        self.bytes_max.saturating_sub(self.shares.pools.responses.held() + self.kept.get())
    }

    /// Grants memory to waiting requests in queue order, skipping those that do not fit.
    fn serve(&self) {
        self.kept.set(0);
        for owner in self.keepers.borrow_mut().drain(..) {
            owner.kept.set(0);
        }
        let mut last = Unbounded;
        let mut overtaken = 0;
        let mut least = usize::MAX;
        while overtaken < OVERTAKEN_MAX
            && let Some((place, client)) = self.next(last)
        {
            last = Excluded(place);
            if let Some(needs) = client.serve_first() {
                overtaken += 1;
                least = least.min(needs);
                if client.used() == 0 && client.has_waited(OVERTAKEN_ROUNDS_MAX) {
                    self.keep_for(&client, needs);
                }
                if self.free() < self.least.get() {
                    // Nobody else can be served.
                    return;
                }
            }
        }
        self.least.set(least);
    }

    /// This core's blocked connections, apart from `except`.
    fn blocked(&self, except: Option<&Rc<Holder>>) -> Vec<Blocked> {
        let large_bytes = self.bytes_max / LARGE_DIVISOR;
        let mut blocked = Vec::new();
        for client in self.queue.borrow().values().take(OVERTAKEN_MAX) {
            let is_excepted = except.is_some_and(|except| Rc::ptr_eq(except, client));
            if !is_excepted && client.used() <= large_bytes && client.has_waited(1) {
                blocked.push(Blocked {
                    owner_id: client.share.owner_id(),
                    has_large_owner: client.has_large_owner(),
                    used_bytes: client.used(),
                });
            }
        }
        blocked
    }

    /// Tells the other cores, whose slow clients may hold the memory.
    fn publish_blocked(&self) {
        let blocked = self.blocked(None);
        if self.has_published.replace(!blocked.is_empty()) || !blocked.is_empty() {
            let all = self.shares.member.blocked.lock();
            all.unwrap_or_else(PoisonError::into_inner).insert(self.core_id(), blocked);
        }
    }

    fn core_id(&self) -> usize {
        Rc::as_ptr(&self.shares).addr()
    }

    /// Sets `bytes` aside, from the share of the client's owner if that is large.
    fn keep_for(&self, client: &Holder, bytes: usize) {
        if !client.has_large_owner() {
            return self.kept.update(|kept| kept + bytes);
        }
        let owner = client.share.owner();
        owner.kept.update(|kept| (kept + bytes).min(self.bytes_max));
        self.keepers.borrow_mut().push(owner);
    }

    /// The next connection in the queue after `last`.
    fn next(&self, last: Bound<QueuePosition>) -> Option<(QueuePosition, Rc<Holder>)> {
        let queue = self.queue.borrow();
        let next = queue.range((last, Unbounded)).next();
        next.map(|(place, client)| (*place, Rc::clone(client)))
    }
}

impl Account {
    /// `None` for the default account.
    pub fn share(&self) -> Option<&Rc<Share>> {
        self.0.as_ref().map(|client| &client.share)
    }

    /// An empty charge for a request that is being received.
    pub fn partial_request(&self) -> PartialRequest {
        let Some(client) = &self.0 else { return PartialRequest::default() };
        PartialRequest::new(&client.memory.requests, &client.share)
    }

    /// Charges the connection for what a call holds while it waits, or derives from its request. Fails
    /// if that exceeds the connection's share.
    #[inline]
    pub fn hold_request(&self, bytes: usize) -> Result<Option<Charge>, Status> {
        let Some(client) = &self.0 else { return Ok(None) };
        client.share.hold(bytes)
    }

    /// Charges a request that has already waited for its memory, as a [`PartialRequest`].
    #[inline]
    pub(crate) fn charge_request(&self, bytes: usize) -> Option<Charge> {
        match &self.0 {
            Some(client) if bytes > UNCHARGED_BYTES => Some(client.share.charge_request(bytes)),
            _ => None,
        }
    }

    /// Reserves `bytes` for a response. Waits behind this connection's earlier requests, and until
    /// enough would remain free for other connections.
    pub async fn reserve(&self, bytes: usize) -> Reservation {
        self.reserve_for(false, bytes).await
    }

    /// Like [`Account::reserve`], but a call that `is_local` does not depend on those that are not.
    pub async fn reserve_for(&self, is_local: bool, bytes: usize) -> Reservation {
        let bytes = self.0.as_ref().map_or(0, |client| client.memory.limit(bytes));
        let mut held = match &self.0 {
            Some(client) if bytes > 0 && client.has_room(bytes) => Reservation::new(client, bytes),
            Some(client) if bytes > 0 => Box::pin(client.wait_for(is_local, bytes)).await,
            _ => {
                let mut nothing = Reservation::default();
                nothing.account = self.clone();
                nothing
            }
        };
        held.is_local = is_local;
        held
    }

    /// Starts the stall timer for watch events that are being sent. It reserves nothing, because
    /// events have a separate memory pool. The timeout is the same as for a backup.
    pub fn start_sending_events(&self) -> Reservation {
        let Some(client) = &self.0 else { return Reservation::default() };
        Reservation::new(client, 0).start_sending_backup()
    }

    /// The requests, responses and watch events that the connection holds. What the read of one key
    /// reserves does not count until there is a response, because most values are far smaller.
    pub fn held_bytes(&self) -> usize {
        let Some(client) = &self.0 else { return 0 };
        let unused_bytes = if self.is_sending() { 0 } else { ReadLimits::KEY.bytes };
        client.share.request_and_event_bytes() + client.used().saturating_sub(unused_bytes)
    }

    pub fn is_sending(&self) -> bool {
        let Some(client) = &self.0 else { return false };
        client.sending.borrow().iter().any(|counts| *counts != InFlight::NOTHING)
    }

    /// Starts a new round. Returns true if the connection must be closed because its client has
    /// taken too long to receive a quarter of some response. The limit is:
    ///
    /// - 1 round, if a connection that holds less memory has waited for a round;
    /// - 6 rounds, if any other connection has waited for a round;
    /// - 60 rounds otherwise, and always for a backup, which holds no memory.
    pub fn begin_round(&self) -> bool {
        let Some(client) = &self.0 else { return false };
        client.round.update(|round| round + 1);
        let mut sending = client.sending.borrow_mut();
        sending.push_front(InFlight::NOTHING);
        while sending.len() > 1 && sending.back() == Some(&InFlight::NOTHING) {
            sending.pop_back();
        }
        // Convert the oldest occupied index to the number of full rounds without progress.
        let complete = |oldest: Option<usize>| oldest.map_or(0, |oldest| oldest as u32 - 1);
        let rounds = complete(sending.iter().rposition(|counts| counts.responses > 0));
        let backup_rounds = complete(sending.iter().rposition(|counts| counts.backups > 0));
        backup_rounds >= STALL_ROUNDS_MAX || rounds >= client.rounds_max()
    }
}

impl Holder {
    fn has_room(&self, bytes: usize) -> bool {
        self.waiting.borrow().is_empty() && self.needs(bytes) <= self.memory.free()
    }

    async fn wait_for(self: &Rc<Holder>, is_local: bool, bytes: usize) -> Reservation {
        crate::trace::blocked(cored_metrics::waits::Wait::Memory);
        let waits = WaitGuard { client: self, number: self.memory.shares.number() };
        let (served, held) = oneshot::channel();
        let waiting = Waiter { bytes, since: Instant::now(), served };
        self.waiting.borrow_mut().insert(waits.number, waiting);
        self.requeue();
        self.memory.requests.wake_server();
        let from_pool =
            async { held.await.expect("a request waits until it is served or dropped") };
        if !is_local {
            return from_pool.await;
        }
        let from_extra = async {
            let extra = self.share.take_extra(bytes).await;
            let mut held = Reservation::new(self, 0);
            held.extra = Some(Box::new(extra));
            held.resize(bytes);
            held
        };
        future::or(from_pool, from_extra).await
    }

    /// How many bytes must be free before this connection may reserve `bytes`.
    fn needs(&self, bytes: usize) -> usize {
        let kept = self.share.owner.borrow().kept.get();
        let small = self.memory.bytes_max / SMALL_DIVISOR;
        self.share.accounts.responses.needs_to_proceed(bytes, kept, small)
    }

    fn used(&self) -> usize {
        self.share.accounts.responses.held()
    }

    fn has_large_owner(&self) -> bool {
        self.share.accounts.responses.held_by_owner() > self.memory.bytes_max / LARGE_OWNER_DIVISOR
    }

    /// Whether the first waiting request is at least `rounds` rounds old.
    fn has_waited(&self, rounds: u32) -> bool {
        let waiting = self.waiting.borrow();
        let first = waiting.values().next();
        first.is_some_and(|first| first.since.elapsed() >= rounds * self.memory.round_time)
    }

    /// How many rounds without progress this connection is currently allowed.
    fn rounds_max(self: &Rc<Holder>) -> u32 {
        let mut blocked = self.memory.blocked(Some(self));
        let all = self.memory.shares.member.blocked.lock().unwrap_or_else(PoisonError::into_inner);
        for (core, published) in all.iter() {
            if *core != self.memory.core_id() {
                blocked.extend_from_slice(published);
            }
        }
        blocked.retain(|other| other.owner_id == self.share.owner_id() || !other.has_large_owner);
        let rounds = |other: &Blocked| if other.used_bytes < self.used() { 1 } else { ROUNDS_MAX };
        blocked.iter().map(rounds).min().unwrap_or(STALL_ROUNDS_MAX)
    }

    /// Updates this connection's queue position after its first waiter or its reservation has
    /// changed.
    fn requeue(self: &Rc<Holder>) {
        let waiting = self.waiting.borrow();
        let place = waiting.first_key_value().map(|(&number, first)| {
            self.memory.least.update(|least| least.min(self.needs(first.bytes)));
            (self.has_large_owner(), self.used() > 0, number)
        });
        drop(waiting);
        let before = self.place.replace(place);
        if before == place {
            return;
        }
        let mut queue = self.memory.queue.borrow_mut();
        if let Some(before) = before {
            queue.remove(&before);
        }
        if let Some(place) = place {
            queue.insert(place, Rc::clone(self));
        }
    }

    /// Grants memory to the first waiting request, or returns how many free bytes it needs.
    fn serve_first(self: &Rc<Holder>) -> Option<usize> {
        let mut waiting = self.waiting.borrow_mut();
        let first = waiting.first_entry().expect("this connection is in the queue");
        let needs = self.needs(first.get().bytes);
        if needs > self.memory.free() {
            return Some(needs);
        }
        let Waiter { bytes, served, .. } = first.remove();
        drop(waiting);
        let held = Reservation::new(self, bytes);
        self.requeue();
        served.send(held).expect("dropped requests leave the queue");
        None
    }
}

/// Omits the shared state, which refers back to other connections.
impl fmt::Debug for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Holder").field("used", &self.used()).finish_non_exhaustive()
    }
}

/// Dequeues a waiting request if it is cancelled.
struct WaitGuard<'a> {
    client: &'a Rc<Holder>,
    number: u64,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        let &mut WaitGuard { client, number } = self;
        let waited = client.waiting.borrow_mut().remove(&number);
        if waited.is_some() {
            client.requeue();
            client.memory.serve();
        }
    }
}

impl Reservation {
    pub fn is_none(&self) -> bool {
        self.client.is_none()
    }

    fn new(client: &Rc<Holder>, bytes: usize) -> Reservation {
        let mut held = Reservation::default();
        held.client = Some(Rc::clone(client));
        held.account = Account(held.client.clone());
        held.resize(bytes);
        held
    }

    /// Resizes the reservation. This may exceed the limits, since a response can be larger than
    /// expected.
    fn resize(&mut self, bytes: usize) {
        let Some(client) = &self.client else { return };
        let before = std::mem::replace(&mut self.bytes, bytes);
        if self.extra.is_some() {
            return;
        }
        client.share.accounts.responses.change(before, bytes);
        if bytes < before && !client.memory.queue.borrow().is_empty() {
            // The other connections of the owner need less now.
            client.memory.least.update(|least| least.saturating_sub((before - bytes).div_ceil(3)));
            client.requeue();
            client.memory.serve();
        }
    }

    /// Grows the reservation to at least `bytes` if nobody is waiting and enough memory remains
    /// free for other connections. Returns whether that much, or the most that one request may
    /// reserve, is now reserved.
    pub fn try_grow_to(&mut self, bytes: usize) -> bool {
        let Some(client) = &self.client else { return true };
        let bytes = client.memory.limit(bytes);
        if bytes <= self.bytes {
            return true;
        }
        let memory = &client.memory;
        let fits = self.extra.is_none()
            && memory.queue.borrow().is_empty()
            && client.needs(bytes - self.bytes) <= memory.free();
        if fits {
            self.resize(bytes);
        }
        fits
    }

    /// Grows the reservation to at least `bytes`. To avoid deadlock, the old reservation is
    /// released while waiting.
    pub async fn grow_to(&mut self, bytes: usize) {
        if !self.try_grow_to(bytes) {
            let is_local = self.is_local;
            let account = std::mem::take(self).account.clone();
            *self = account.reserve_for(is_local, bytes).await;
        }
    }

    /// Whether the reservation has `bytes`, which may be more than one request may reserve.
    pub(crate) fn covers(&self, bytes: usize) -> bool {
        self.client.is_none() || bytes <= self.bytes
    }

    pub(crate) fn share(&self) -> Option<&Rc<Share>> {
        self.account.share()
    }

    /// Waits until the window of the connection's owner has room; see [`Share::enter`].
    pub(crate) async fn enter(&self, work: impl FnOnce() -> usize) -> Ticket {
        self.account.share()?.enter(self.is_local, work).await
    }

    /// Resizes the reservation to the response's actual size and starts the stall timer.
    pub fn start_sending(mut self, bytes: usize) -> Reservation {
        self.resize(bytes);
        self.record_progress();
        self
    }

    /// Starts the stall timer for a backup and releases the memory. Few backups run concurrently,
    /// and the connection's other requests must not wait for one to finish.
    pub fn start_sending_backup(mut self) -> Reservation {
        self.may_stall = true;
        self.start_sending(0)
    }

    /// Records that the client has received `bytes` more. Each quarter of the response counts as
    /// progress.
    pub fn received(&self, bytes: usize) {
        let received = self.received.get().saturating_add(bytes as u32);
        self.received.set(received);
        if 4 * received as usize >= self.bytes {
            self.received.set(0);
            self.record_progress();
        }
    }

    /// Records progress, which resets the stall timer.
    pub fn record_progress(&self) {
        let Some(client) = &self.client else { return };
        let round = client.round.get();
        let before = self.round.replace(round);
        if before != round {
            let mut sending = client.sending.borrow_mut();
            if before > 0 {
                *sending[(round - before) as usize].of(self.may_stall) -= 1;
            }
            *sending[0].of(self.may_stall) += 1;
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
        let round = self.round.get();
        if let Some(client) = self.client.take()
            && round > 0
        {
            let age = client.round.get() - round;
            *client.sending.borrow_mut()[age as usize].of(self.may_stall) -= 1;
        }
    }
}

#[cfg(test)]
mod tests;
