//! Bounds the memory that a member spends on its clients' requests and responses.
//!
//! A request of 50 bytes can ask for a response of 1 MiB. If a client sent 10,000 of them and read
//! nothing, the member would have to buffer 10 GB. A call must therefore reserve the memory for a
//! message before that message exists. The memory comes from the *message pool*, which consists of
//! three budgets: for requests, for responses, and for the responses of local calls ([`Pools`]).
//!
//! ```text
//! the call                              holds                               budget
//! receives its request                  a PartialRequest                    requests
//! is admitted                           the request, until the call ends    requests
//! waits for the engine                  a Reservation of the expected size  responses or local
//! waits for the client to read          that Reservation, resized           connections, or as before
//! ```
//!
//! A message of up to [`UNCHARGED_BYTES`] needs none of this. For a larger one, three rules apply:
//!
//! 1. A call that would exceed its connection's [share](cored_store::pool) of a budget waits in the
//!    `queue`. A greedy client thus delays only itself.
//! 2. A finished response leaves the pool if its connection has [spare](pool::Account::spare)
//!    memory in the budget for connections. A client that reads slowly then holds nothing that
//!    other calls wait for.
//! 3. A client that stops in the middle of a message, and holds memory of the pool, loses that
//!    memory once other calls have to wait for it (`stalls`).

mod queue;
mod request;
mod stalls;
mod stream_input;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::task::Waker;
use std::time::{Duration, Instant};

use cored_engine::request::ReadLimits;
use cored_store::pool;
use cored_store::txn::Allowance;

use crate::shares::{Charge, Pools, Share, Shares, Ticket};
use crate::status::{Code, Status};
use queue::{Queue, Waiters};
pub use request::PartialRequest;
use stalls::Progress;
pub use stream_input::HeldInput;

/// A message of up to this size is not charged to the pool, because the fixed charge for each open
/// stream covers it. Small calls thus never wait for memory.
pub const UNCHARGED_BYTES: usize = 4 << 10;

/// A stream reads at least this much at a time, however small its send window and its connection's
/// spare memory are.
const CHUNK_BYTES_MIN: usize = 16 << 10;

/// An unsent chunk of up to this size always leaves the pool and is charged to its connection, even
/// if the connection has no spare memory.
pub(crate) const KEPT_CHUNK_BYTES: usize = 3 * CHUNK_BYTES_MIN;

/// One call reserves at most this fraction (1/n) of the budget for responses, so that a huge
/// response can start while others are in progress. Once the response exists, it is charged in
/// full.
const RESERVED_DIVISOR: usize = 2;

/// A connection waits for at most this fraction (1/n) of the budget for connections to become
/// spare. Much more than that is never spare, even for the only connection.
const AWAITED_SPARE_DIVISOR: usize = 4;

/// After a single-key read has found a row that needs a reservation, this many further reads of its
/// connection reserve memory in advance. On a connection that reads only large rows, just 0.1 % of
/// the reads then need a second request to the engine.
const LARGE_READS_EXPECTED: u16 = 1024;

const EXHAUSTED: Status = Status::fixed(Code::ResourceExhausted, "etcdserver: too many requests");

/// Selects one of the budgets in [`Pools`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Class {
    Request,
    #[default]
    Response,
    Local,
    /// Only a caller that can do without the memory waits for this budget; see
    /// [`Account::reserve_spare`].
    Connection,
}

impl<T> Pools<T> {
    #[inline]
    fn of(&self, class: Class) -> &T {
        match class {
            Class::Request => &self.requests,
            Class::Response => &self.responses,
            Class::Local => &self.local,
            Class::Connection => &self.connections,
        }
    }
}

/// One core's view of the message pool, with the calls on this core that wait for it.
pub struct Memory(Rc<Shared>);

struct Shared {
    shares: Rc<Shares>,
    timeout: Duration,
    /// When the stalls are checked next.
    check_due: Cell<Instant>,
    queue: Queue,
    /// The connections to check for stalls, by number: those that hold memory of the pool while
    /// they wait for their clients to send or to read.
    awaited: RefCell<BTreeMap<u64, Weak<Holder>>>,
    /// Whether this core is counted in each element of `MemberShares::starving_cores`.
    is_starving: Cell<[bool; 2]>,
    /// Wakes the task that calls [`Memory::serve`].
    server: Cell<Option<Waker>>,
}

/// The handle through which a connection's calls reserve memory. Clones refer to the same
/// connection. The default account is unlimited.
#[derive(Clone, Debug, Default)]
pub struct Account(Option<Rc<Holder>>);

/// The state of one connection, which its [`Account`]s and the queue share.
struct Holder {
    share: Rc<Share>,
    memory: Rc<Shared>,
    waiters: Waiters,
    /// The requests that are being received, by number.
    partial: RefCell<BTreeMap<u64, request::Entry>>,
    /// The size of all [`HeldInput`] of bidirectional streams.
    stream_input_bytes: Cell<usize>,
    /// How fast the client sends its requests.
    receiving: Progress,
    /// How fast the client reads its responses.
    sending: Progress,
    /// Counts down from [`LARGE_READS_EXPECTED`].
    large_reads: Cell<u16>,
    /// Set once the connection must be closed, because its client does not read.
    is_stalled: Cell<bool>,
    /// Wakes the connection's task.
    task: RefCell<Option<Waker>>,
}

/// The memory of a response, released on drop.
#[derive(Debug, Default)]
pub struct Reservation {
    account: Account,
    class: Class,
    /// 0 for a response of up to [`UNCHARGED_BYTES`].
    bytes: usize,
    /// How much this reservation has added to the awaited bytes of `Holder::sending`.
    awaited_bytes: usize,
    /// The most that the engine may read and return for a request with this reservation.
    pub(crate) allowance: Allowance,
    /// Whether the call needs no quorum.
    is_local: bool,
    /// Whether the reservation is the empty one from [`Account::admit_unreserved`].
    is_unreserved: bool,
    /// Whether the call has [overtaken](Holder::overtakes) its connection's other responses. Its
    /// response then stays charged to the connection. If it moved to the pool, where the connection
    /// has no room left, the connection would have spare memory for the next call to overtake. A
    /// client that reads nothing could repeat that, and overdraw the pool without a bound.
    has_overtaken: bool,
}

impl Memory {
    /// `timeout` is the time in which a client must make progress; see `stalls`.
    pub fn new(shares: Rc<Shares>, timeout: Duration) -> Memory {
        Memory(Rc::new(Shared {
            shares,
            timeout,
            check_due: Cell::new(Instant::now()),
            queue: Queue::default(),
            awaited: RefCell::default(),
            is_starving: Cell::default(),
            server: Cell::new(None),
        }))
    }

    /// Checks for stalls, and grants memory to the waiting calls. One task per core must call this
    /// whenever `waker` is woken, which a release on any core does, and also at the returned time.
    pub fn serve(&self, waker: &Waker) -> Option<Instant> {
        let memory = &self.0;
        let now = Instant::now();
        let mut has_evicted = false;
        if now >= memory.check_due.get() {
            let due = memory.check_due.replace(now + memory.check_interval() / 2);
            memory.skip_pause(due, now);
            has_evicted = memory.check_stalls(now);
        }
        memory.queue.serve(&memory.shares.pools, has_evicted, waker);
        memory.server.set(Some(waker.clone()));
        let is_idle = memory.queue.is_empty()
            && memory.awaited.borrow().is_empty()
            && memory.is_starving.get() == [false; 2];
        if is_idle { None } else { Some(memory.check_due.get()) }
    }

    /// The account of a new connection. `client` is `None` for a Unix socket.
    pub fn account(&self, client: Option<SocketAddr>) -> Account {
        Account(Some(Rc::new(Holder {
            share: self.0.shares.connect(client),
            memory: Rc::clone(&self.0),
            waiters: Waiters::default(),
            partial: RefCell::default(),
            stream_input_bytes: Cell::new(0),
            receiving: Progress::default(),
            sending: Progress::default(),
            large_reads: Cell::new(0),
            is_stalled: Cell::new(false),
            task: RefCell::default(),
        })))
    }
}

impl Shared {
    fn wake_server(&self) {
        if let Some(waker) = self.server.take() {
            waker.wake();
        }
    }

    /// How much a call reserves if it expects a response of `bytes`.
    #[inline]
    fn limit(&self, bytes: usize) -> usize {
        bytes.min(self.shares.pools.responses.size() / RESERVED_DIVISOR)
    }
}

impl Holder {
    #[inline]
    fn account(&self, class: Class) -> &Rc<pool::Account> {
        self.share.accounts.of(class)
    }

    /// How many more bytes of unread responses the connection may hold outside the pool.
    fn spare(&self) -> usize {
        let account = self.account(Class::Connection);
        let bytes_max = self.memory.shares.pools.responses.size().min(pool::UNREAD_BYTES_MAX);
        account.spare().min(bytes_max.saturating_sub(account.held()))
    }

    /// Whether a small call may take its `bytes` from the connection's spare memory, instead of
    /// waiting for the connection's other responses.
    ///
    /// Suppose that a client starts several large lists, which fill its share, and then looks up
    /// one key before it reads the lists. If the lookup waited for the lists' memory, the client
    /// would deadlock.
    fn overtakes(&self, bytes: usize) -> bool {
        bytes <= ReadLimits::KEY.bytes
            && self.account(Class::Response).held() >= ReadLimits::RANGE.bytes
            && bytes <= self.account(Class::Connection).spare()
    }

    /// Charges `bytes` without checking the share.
    fn charge(&self, class: Class, bytes: usize) -> Charge {
        let mut charge = self.account(class).charge();
        charge.set(bytes);
        charge
    }
}

/// Omits the shared state, which refers back to other connections.
impl fmt::Debug for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Holder").field("number", &self.share.number).finish_non_exhaustive()
    }
}

impl Account {
    /// `None` for the default account.
    pub fn share(&self) -> Option<&Rc<Share>> {
        self.0.as_ref().map(|holder| &holder.share)
    }

    /// Charges the budget for connections with memory that a call keeps while it waits, such as the
    /// keys that it has derived from its request. Never waits: fails with `ResourceExhausted` if
    /// the connection has no room.
    #[inline]
    pub fn hold_request(&self, bytes: usize) -> Result<Option<Charge>, Status> {
        match &self.0 {
            Some(holder) if bytes > UNCHARGED_BYTES => {
                if !holder.account(Class::Connection).may_hold(bytes) {
                    return Err(EXHAUSTED);
                }
                Ok(Some(holder.charge(Class::Connection, bytes)))
            }
            _ => Ok(None),
        }
    }

    /// Charges a complete request to its call. Does not check the share, because the request has
    /// already waited for its memory as a [`PartialRequest`].
    #[inline]
    pub(crate) fn charge_request(&self, bytes: usize) -> Option<Charge> {
        match &self.0 {
            Some(holder) if bytes > UNCHARGED_BYTES => Some(holder.charge(Class::Request, bytes)),
            _ => None,
        }
    }

    /// Reserves `bytes` for a response, and waits if that exceeds the connection's share.
    pub async fn reserve(&self, bytes: usize) -> Reservation {
        self.reserve_for(false, bytes).await
    }

    /// Like [`Account::reserve`]. If the call `is_local`, it can also use the budget for local
    /// calls, so it never waits for calls that are waiting for a quorum.
    pub async fn reserve_for(&self, is_local: bool, bytes: usize) -> Reservation {
        let mut held = Reservation::default();
        held.account = self.clone();
        held.is_local = is_local;
        if let Some(holder) = &self.0
            && bytes > UNCHARGED_BYTES
        {
            let bytes = holder.memory.limit(bytes);
            let class = if is_local { Class::Local } else { Class::Response };
            held.class = match holder.admit_now(class, bytes) {
                Some(class) => class,
                None if holder.overtakes(bytes) => {
                    held.has_overtaken = true;
                    Class::Connection
                }
                None => Box::pin(holder.wait(class, bytes)).await,
            };
            held.resize(bytes);
        }
        held
    }

    /// Returns an empty reservation for a single-key read. Most rows are small enough for
    /// [`UNCHARGED_BYTES`], and reserving for the largest row would allow few reads in flight.
    /// Returns `None` if the read should reserve memory after all:
    ///
    /// - The connection exceeds its share, for example with [abandoned](Reservation::abandon)
    ///   reads.
    /// - The connection [expects](Account::expect_large_rows) a large row, and the memory is free.
    #[inline]
    pub(crate) fn admit_unreserved(&self, is_local: bool) -> Option<Reservation> {
        let holder = self.0.as_ref()?;
        if holder.large_reads.get() > 0 {
            holder.large_reads.update(|reads| reads - 1);
            let class = if is_local { Class::Local } else { Class::Response };
            if holder.admit_now(class, ReadLimits::KEY.bytes).is_some() {
                return None;
            }
        }
        if !holder.account(Class::Connection).may_hold(UNCHARGED_BYTES) {
            return None;
        }
        Some(Reservation {
            account: self.clone(),
            class: Class::Response,
            bytes: 0,
            awaited_bytes: 0,
            allowance: Allowance::SMALLEST,
            is_local,
            is_unreserved: true,
            has_overtaken: false,
        })
    }

    /// Records that a single-key read needed a second request to the engine, because it had
    /// reserved no memory for its row.
    pub(crate) fn expect_large_rows(&self) {
        if let Some(holder) = &self.0 {
            holder.large_reads.set(LARGE_READS_EXPECTED);
        }
    }

    /// Reserves `bytes` for a lease renewal. Other clients can exhaust the pool with responses that
    /// they do not read, and the lease could expire while its renewal waits. A renewal therefore
    /// takes its connection's spare memory first.
    pub(crate) async fn reserve_for_renewal(&self, bytes: usize) -> Reservation {
        if let Some(holder) = &self.0
            && bytes > UNCHARGED_BYTES
            && bytes <= holder.account(Class::Connection).spare()
        {
            let mut held = Reservation::default();
            held.account = self.clone();
            held.class = Class::Connection;
            held.resize(bytes);
            return held;
        }
        // Use the budget for local calls, because other clients' writes cannot fill it.
        self.reserve_for(true, bytes).await
    }

    /// Waits until the connection has `bytes` of [spare](pool::Account::spare) memory, and charges
    /// them. Returns `None` if that much will never be spare. Other clients may hold spare memory
    /// indefinitely by not reading, so the caller must apply a timeout.
    pub async fn reserve_spare(&self, bytes: usize) -> Option<Charge> {
        let holder = self.0.as_ref()?;
        if holder.admit_now(Class::Connection, bytes).is_none() {
            if bytes > holder.memory.shares.pools.connections.size() / AWAITED_SPARE_DIVISOR {
                return None;
            }
            holder.wait(Class::Connection, bytes).await;
        }
        Some(holder.charge(Class::Connection, bytes))
    }

    /// How many bytes a stream should read next, if its send window has room for `window_bytes`.
    pub(crate) fn chunk_bytes(&self, window_bytes: usize) -> usize {
        let Some(holder) = &self.0 else { return window_bytes };
        window_bytes.min(holder.spare()).max(CHUNK_BYTES_MIN)
    }

    /// The largest chunk that would leave the pool; see [`Reservation::start_sending_chunk`].
    pub(crate) fn chunk_bytes_max(&self) -> usize {
        self.0.as_ref().map_or(usize::MAX, |holder| holder.spare().max(KEPT_CHUNK_BYTES))
    }

    /// How much of the pool the connection's messages take. Reserved memory without a response yet
    /// is not counted up to the size of one single-key read, because most values are far smaller
    /// than such a read reserves.
    pub fn held_bytes(&self) -> usize {
        let Some(holder) = &self.0 else { return 0 };
        let held = |class| holder.account(class).held();
        let response_bytes = held(Class::Response) + held(Class::Local);
        let reserved_bytes = response_bytes.saturating_sub(holder.sending.awaited_bytes());
        let unused_bytes = reserved_bytes.min(ReadLimits::KEY.bytes);
        held(Class::Request) + response_bytes - unused_bytes
    }
}

impl Reservation {
    pub fn is_none(&self) -> bool {
        self.account.0.is_none()
    }

    /// Changes the charge without checking the share, because a response can turn out larger than
    /// expected, and then exists already.
    #[inline]
    fn resize(&mut self, bytes: usize) {
        if let Some(holder) = &self.account.0
            && bytes != self.bytes
        {
            holder.account(self.class).change(self.bytes, bytes);
            self.bytes = bytes;
        }
    }

    /// Grows the reservation to at least `bytes`, if that needs no waiting. Returns whether that
    /// much, or the most that one response may reserve, is now reserved.
    pub fn try_grow_to(&mut self, bytes: usize) -> bool {
        let Some(holder) = &self.account.0 else { return true };
        let bytes = holder.memory.limit(bytes);
        if bytes <= self.bytes.max(UNCHARGED_BYTES) {
            return true;
        }
        let more = bytes - self.bytes;
        let fits = match self.class {
            Class::Connection => more <= holder.spare(),
            class => holder.memory.queue.is_empty() && holder.account(class).has_room(more),
        };
        if fits {
            self.resize(bytes);
        }
        fits
    }

    /// Grows the reservation to at least `bytes`. If the call has to wait, it releases its old
    /// reservation first. Otherwise several calls could each hold a part of the budget, and each
    /// wait forever for the others to release theirs.
    pub async fn grow_to(&mut self, bytes: usize) {
        if !self.try_grow_to(bytes) {
            let is_local = self.is_local;
            let account = std::mem::take(self).account.clone();
            *self = account.reserve_for(is_local, bytes).await;
        }
    }

    /// Like [`Reservation::grow_to`], for a call that must keep a response of `kept_bytes` while it
    /// waits, for example to convert the response to JSON. To avoid the same deadlock, the kept
    /// response is charged to the connection instead of the pool during the wait.
    pub async fn grow_beside(&mut self, kept_bytes: usize, bytes: usize) {
        self.release();
        self.class = Class::Connection;
        self.resize(kept_bytes);
        *self = self.account.reserve_for(self.is_local, bytes).await;
    }

    /// Whether all of `bytes` are reserved. That can be false even after [`Reservation::grow_to`],
    /// which stops at the most that one call may reserve.
    pub(crate) fn covers(&self, bytes: usize) -> bool {
        self.is_none() || bytes <= self.bytes
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn account(&self) -> &Account {
        &self.account
    }

    /// Waits until the owner's request window has room; see [`Share::enter`].
    pub(crate) async fn enter(&self, work: impl FnOnce() -> usize) -> Ticket {
        self.account.share()?.enter(self.is_local, work).await
    }

    /// Called when a call ends before the engine has replied.
    ///
    /// The row of a read without a reservation was covered by the charge for its stream. That
    /// stream is now gone, but the row may still wait in the engine for a quorum. A client could
    /// thus fill the memory by starting and cancelling reads. The connection and its owner are
    /// therefore charged for the row until the engine replies, even if the connection is closed.
    pub(crate) fn abandon(&mut self) {
        if self.is_unreserved {
            self.class = Class::Connection;
            self.resize(UNCHARGED_BYTES);
        }
    }

    /// Called when the response exists. Resizes the reservation to the response's actual size, and
    /// moves it out of the pool if the connection has spare memory.
    #[inline]
    pub fn start_sending(mut self, bytes: usize) -> Reservation {
        self.release();
        if bytes > UNCHARGED_BYTES {
            self.keep(bytes, 0);
        }
        self
    }

    /// Like [`Reservation::start_sending`], for one chunk of a stream. A chunk of up to
    /// [`KEPT_CHUNK_BYTES`] always leaves the pool, so a stream that is not read delays no other
    /// call.
    pub(crate) fn start_sending_chunk(&mut self, bytes: usize) {
        self.release();
        self.keep(bytes, KEPT_CHUNK_BYTES);
    }

    /// Charges `bytes` of an unsent response to the connection, if they are at most its spare
    /// memory or `always_bytes`. Otherwise they stay in the pool, and the connection is checked for
    /// stalls.
    fn keep(&mut self, bytes: usize, always_bytes: usize) {
        let Some(holder) = &self.account.0 else { return };
        if self.has_overtaken || bytes <= always_bytes.max(holder.spare()) {
            self.class = Class::Connection;
        } else {
            if self.class == Class::Connection {
                self.class = Class::Response;
            }
            self.awaited_bytes = bytes;
            holder.await_client(&holder.sending, bytes);
        }
        self.resize(bytes);
    }

    /// Has a backup's connection checked for stalls. A backup holds no memory of the pool, but only
    /// a few backups can be open, so a client that stops reading would block the others forever.
    pub(crate) fn start_sending_backup(mut self) -> Reservation {
        if let Some(holder) = &self.account.0 {
            self.awaited_bytes += 1;
            holder.await_client(&holder.sending, 1);
        }
        self
    }

    /// Records that the client has read `bytes` more of the response, which counts as progress.
    #[inline]
    pub fn received(&self, bytes: usize) {
        if self.awaited_bytes > 0
            && let Some(holder) = &self.account.0
        {
            holder.sending.add_transferred(bytes);
        }
    }

    #[inline]
    fn release(&mut self) {
        self.resize(0);
        if self.awaited_bytes > 0
            && let Some(holder) = &self.account.0
        {
            holder.sending.remove_awaited(std::mem::take(&mut self.awaited_bytes));
        }
    }
}

impl Drop for Reservation {
    #[inline]
    fn drop(&mut self) {
        self.release();
    }
}
