//! Bounds the memory of the messages that a member must hold: a request from its first byte until its
//! call ends, and a response from before it is built until it is sent.
//!
//! What exceeds its connection's [share](cored_store::pool) of the pool waits in the `queue`. A
//! response that waits for its client leaves the pool if its connection has memory to spare. A
//! connection that `stalls` with memory of the pool loses that once others have to wait.

mod queue;
mod request;
mod stalls;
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

/// A call's memory up to this size is counted with its stream.
pub const UNCHARGED_BYTES: usize = 4 << 10;

/// A stream reads at least this much at a time, whatever its window and its connection's memory.
const CHUNK_BYTES_MIN: usize = 16 << 10;

/// A chunk up to this size may always wait for its client at the connection's expense.
pub(crate) const KEPT_CHUNK_BYTES: usize = 3 * CHUNK_BYTES_MIN;

/// A response reserves at most this fraction (1/n) of the memory, so that each can proceed beside the
/// others. It is charged in full once it exists.
const RESERVED_DIVISOR: usize = 2;

/// A connection waits for spare memory only up to this fraction (1/n) of the connections' budget. Much
/// more is not spare even if it is alone.
const AWAITED_SPARE_DIVISOR: usize = 4;

/// After a read of one key has found a row that needs memory, this many further reads of its connection
/// expect one too. A connection that reads only such rows then takes a second step for 0.1 % of them.
const LARGE_READS_EXPECTED: u16 = 1024;

const EXHAUSTED: Status = Status::fixed(Code::ResourceExhausted, "etcdserver: too many requests");

/// What memory is charged to; see [`Pools`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Class {
    Request,
    #[default]
    Response,
    Local,
    /// Only what can do without it waits for this; see [`Account::reserve_spare`].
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

/// One core's part of the memory for messages.
pub struct Memory(Rc<Shared>);

struct Shared {
    shares: Rc<Shares>,
    timeout: Duration,
    /// When the stalls are checked next.
    check_due: Cell<Instant>,
    queue: Queue,
    /// The connections that have kept memory of the pool waiting for their clients, by number.
    awaited: RefCell<BTreeMap<u64, Weak<Holder>>>,
    /// Whether this core counts in `MemberShares::starving_cores`.
    is_starving: Cell<[bool; 2]>,
    /// Wakes the task that calls [`Memory::serve`].
    server: Cell<Option<Waker>>,
}

/// One connection's share of the memory. Clones refer to the same connection. The default account
/// is unlimited.
#[derive(Clone, Debug, Default)]
pub struct Account(Option<Rc<Holder>>);

struct Holder {
    share: Rc<Share>,
    memory: Rc<Shared>,
    waiters: Waiters,
    partial: RefCell<BTreeMap<u64, request::Entry>>,
    receiving: Progress,
    sending: Progress,
    /// Counts down from [`LARGE_READS_EXPECTED`].
    large_reads: Cell<u16>,
    /// Set once the connection must be closed.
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
    /// How much of its connection's [`Progress`] it accounts for.
    awaited_bytes: usize,
    /// What the engine lets a request with this reservation produce.
    pub(crate) allowance: Allowance,
    /// Whether its call needs no quorum.
    is_local: bool,
    /// Whether it is from [`Account::admit_unreserved`].
    is_unreserved: bool,
    /// Whether it has [overtaken](Holder::overtakes) its connection's responses. It then never enters
    /// the pool, where the connection has no room left. Otherwise it would free the connection's memory
    /// for the next one, and a client that receives nothing could overdraw the pool without a bound.
    has_overtaken: bool,
}

impl Memory {
    /// A connection stalls if it makes too little progress within `timeout`.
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

    /// Serves the calls that wait for memory, which any core may release. One task must call this
    /// whenever `waker` is woken, and also at the returned time, if any.
    pub fn serve(&self, waker: &Waker) -> Option<Instant> {
        let memory = &self.0;
        let now = Instant::now();
        let mut has_evicted = false;
        if now >= memory.check_due.get() {
            memory.check_due.set(now + memory.check_interval() / 2);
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

    /// What a call that expects a response of `bytes` reserves.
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

    /// How much more may wait for the client outside the pool.
    fn spare(&self) -> usize {
        let account = self.account(Class::Connection);
        let bytes_max = self.memory.shares.pools.responses.size().min(pool::UNREAD_BYTES_MAX);
        account.spare().min(bytes_max.saturating_sub(account.held()))
    }

    /// Whether a call takes its `bytes` from the connection's memory, instead of waiting for the
    /// connection's other responses. A client may read those only after it has looked up a key.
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

    /// Charges the connection for what a call holds while it waits, or derives from its request. Fails
    /// if that exceeds the connection's share.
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

    /// Charges a request that has already waited for its memory, as a [`PartialRequest`].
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

    /// Like [`Account::reserve`], but a call that `is_local` does not depend on those that are not.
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

    /// Returns an empty reservation for the read of one key, whose row is then counted with its stream.
    /// Returns `None` if the read should reserve memory instead:
    ///
    /// - The connection exceeds its share, for example with [abandoned](Reservation::abandon) reads.
    /// - It [expects](Account::expect_large_rows) a large row, and the memory for one is free.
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

    /// Notes that a read has needed a second step, because it had no memory for its row.
    pub(crate) fn expect_large_rows(&self) {
        if let Some(holder) = &self.0 {
            holder.large_reads.set(LARGE_READS_EXPECTED);
        }
    }

    /// Reserves `bytes` for a lease renewal. Other clients can exhaust the pool with responses that
    /// they do not read, so a renewal takes its connection's spare memory first.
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
        // Writes never take the memory of local calls.
        self.reserve_for(true, bytes).await
    }

    /// Charges the connection for `bytes` once it has that much to [spare](pool::Account::spare).
    /// Returns `None` if it never will. Nothing takes spare memory back from a client that does not
    /// receive, so the caller must give up after a while.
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

    /// How much a stream whose client accepts `window_bytes` should read next.
    pub(crate) fn chunk_bytes(&self, window_bytes: usize) -> usize {
        let Some(holder) = &self.0 else { return window_bytes };
        window_bytes.min(holder.spare()).max(CHUNK_BYTES_MIN)
    }

    /// The largest chunk that would leave the pool; see [`Reservation::start_sending_chunk`].
    pub(crate) fn chunk_bytes_max(&self) -> usize {
        self.0.as_ref().map_or(usize::MAX, |holder| holder.spare().max(KEPT_CHUNK_BYTES))
    }

    /// The messages that the connection holds of the pool. What the read of one key reserves does not
    /// count until there is a response, because most values are far smaller.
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

    /// This may exceed the share, since a response can be larger than expected.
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

    /// Grows the reservation to at least `bytes`. To avoid deadlock, the old reservation is
    /// released while waiting.
    pub async fn grow_to(&mut self, bytes: usize) {
        if !self.try_grow_to(bytes) {
            let is_local = self.is_local;
            let account = std::mem::take(self).account.clone();
            *self = account.reserve_for(is_local, bytes).await;
        }
    }

    /// Like [`Reservation::grow_to`], for a call that keeps a response of `kept_bytes` while it waits.
    /// Its connection is charged for that, because calls that held the pool would wait for each other.
    pub async fn grow_beside(&mut self, kept_bytes: usize, bytes: usize) {
        self.release();
        self.class = Class::Connection;
        self.resize(kept_bytes);
        *self = self.account.reserve_for(self.is_local, bytes).await;
    }

    /// Whether the reservation has `bytes`, which may be more than one response may reserve.
    pub(crate) fn covers(&self, bytes: usize) -> bool {
        self.is_none() || bytes <= self.bytes
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn account(&self) -> &Account {
        &self.account
    }

    /// Waits until the window of the connection's owner has room; see [`Share::enter`].
    pub(crate) async fn enter(&self, work: impl FnOnce() -> usize) -> Ticket {
        self.account.share()?.enter(self.is_local, work).await
    }

    /// Called when a call ends before the engine has replied. The row of a read without a reservation
    /// is then no longer counted with a stream, but may wait in the engine for a quorum. Its connection
    /// and its owner are charged for it until then, even if the connection is closed.
    pub(crate) fn abandon(&mut self) {
        if self.is_unreserved {
            self.class = Class::Connection;
            self.resize(UNCHARGED_BYTES);
        }
    }

    /// Resizes the reservation to the response's actual size. From now on it waits for the client.
    #[inline]
    pub fn start_sending(mut self, bytes: usize) -> Reservation {
        self.release();
        if bytes > UNCHARGED_BYTES {
            self.keep(bytes, 0);
        }
        self
    }

    /// Like [`Reservation::start_sending`], for a chunk of a stream. One of about the least size always
    /// leaves the pool, so that streams that are not read delay nothing.
    pub(crate) fn start_sending_chunk(&mut self, bytes: usize) {
        self.release();
        self.keep(bytes, KEPT_CHUNK_BYTES);
    }

    /// Charges the connection for `bytes` if it can spare them, or if they are at most `always_bytes`.
    /// Otherwise they stay in the pool.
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

    /// Makes a backup's connection subject to the timeout for stalls. A backup holds no memory of the
    /// pool, but only a few can be open.
    pub(crate) fn start_sending_backup(mut self) -> Reservation {
        if let Some(holder) = &self.account.0 {
            self.awaited_bytes += 1;
            holder.await_client(&holder.sending, 1);
        }
        self
    }

    /// Records that the client has received `bytes` more.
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
