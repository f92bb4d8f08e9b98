//! Keeps one client from taking a member's memory or CPU time away from the other clients.
//!
//! Suppose that a batch job opens 50 connections and sends 100,000 requests, and that a second
//! client then renews its lock. If the member served requests in order of arrival, the renewal
//! would wait behind all of them, and the lock could expire. A limit per connection would not help,
//! because the job can open more connections.
//!
//! The member therefore divides its resources at two levels: between owners, and between the
//! connections of each owner. A connection's owner is its source address at first, and then the
//! first user who makes a call on it.
//!
//! ```text
//! Shares, one per core
//! ├─ Owner: user "batch"     CPU credit, request windows, number of streams
//! │  ├─ Share                one per connection: an account with each memory budget
//! │  └─ Share
//! ├─ Owner: user "lock"
//! │  └─ Share
//! └─ Owner: the strangers
//! ```
//!
//! Anybody can open connections from many addresses. While authentication is enabled, all
//! connections that have made calls, but none with an identity, therefore have a single owner: the
//! *strangers*.
//!
//! Each resource has its own mechanism:
//!
//! - **Memory.** A connection may hold about two thirds of what the others leave, and an owner
//!   about three quarters ([`cored_store::pool`]). [`memory`] makes a call wait if it would exceed
//!   that.
//! - **CPU time outside the engine.** The owners on a core take turns (`pacing`).
//! - **Work in the engine.** While several owners use the member, each may have only a limited
//!   amount of work in a core's engine, its *request window* (`Share::enter`). In the example, the
//!   second client then finds about 512 of the job's small requests ahead of it on each core, or
//!   2,048 after a short pause. Only a client that has been silent for two seconds can find more.
//!
//! A *local call* is one that needs no other member, such as a serializable read or `Status`. When
//! the cluster loses its quorum, an owner's writes wait for seconds, and can hold all of the
//! owner's memory and request window. The owner's local calls must still be served then, so they
//! have a memory budget and a request window of their own.

pub mod memory;
mod pacing;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash};
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use cored_metrics::waits::Wait;
use cored_net::fair_queue::ClientAddress;
use cored_store::pool::{Account, Pool};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use crate::trace;
use pacing::{Contention, Credit, Others, Rounds};

pub use cored_store::pool::{Budget, Charge};
pub(crate) use tokio::sync::Semaphore;

/// The size of a request window while other owners are active, in small requests. Another owner's
/// request thus waits a few milliseconds at most, for the core or for the disk.
const WINDOW: u32 = 512;

/// A request window is this many times larger while the other owners are idle, but were active
/// recently. The larger window restricts few workloads, and still bounds the wait of another
/// owner's next request.
///
/// The semaphore always has the permits for the larger window. While other owners are active, a
/// request takes this many times as many permits.
const IDLE_WINDOWS: u32 = 4;

/// Each byte that the strangers hold counts as this many. An owner may hold three times what is
/// free, so the strangers get a ninth of each budget: 24 × 1/9 = 3 × 8/9.
const STRANGERS_WEIGHT: usize = 24;

/// Once the strangers have more than this many open streams on the member, their new streaming
/// calls are rejected. Each connection may still have [`STRANGER_CALLS_MIN`] unary calls, so that a
/// flood does not fail the health checks. `Authenticate` calls are exempt.
const STRANGERS_STREAMS_MAX: usize = 1024;
const STRANGER_CALLS_MIN: usize = 2;

/// One `T` for each of the memory budgets that a member's clients share. The first three together
/// are the message pool; see [`memory`].
///
/// A single budget could deadlock. A call holds its request while it waits for the memory of its
/// response. If requests had filled the budget, no call could get that memory, and so none would
/// ever release its request. Likewise, a call holds the memory of its response while it waits for a
/// quorum, so local calls need a budget that such calls cannot fill.
#[derive(Clone, Copy, Debug)]
pub struct Pools<T> {
    /// Requests, from their first byte until their call ends.
    pub requests: T,
    /// Responses that are being built, or that must wait for their clients.
    pub responses: T,
    /// The responses of local calls, when `responses` has no room for them.
    pub local: T,
    /// The connections themselves: their streams, watchers and buffers, and whatever their calls
    /// hold while waiting.
    pub connections: T,
}

impl<T> Pools<T> {
    fn map<U>(&self, each: impl Fn(&T) -> U) -> Pools<U> {
        let Pools { requests, responses, local, connections } = self;
        Pools {
            responses: each(responses),
            requests: each(requests),
            local: each(local),
            connections: each(connections),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum OwnerKey {
    Address(ClientAddress),
    User(Arc<str>),
    Strangers,
}

/// Identifies a connection's owner while the connection moves to another core.
#[derive(Debug)]
pub struct MovedOwner(OwnerKey);

/// The state that all cores of a member share. An owner can have connections on every core, and
/// must not get a share on each.
#[derive(Debug)]
pub struct MemberShares {
    pub budgets: Pools<Budget>,
    /// The number of each owner's open streams.
    owners: Mutex<HashMap<OwnerKey, std::sync::Weak<AtomicUsize>>>,
    contention: Contention,
    /// The number of cores on which a call starves (see `memory::stalls`): first for the memory of
    /// a request, then for the memory of a response.
    starving_cores: [AtomicUsize; 2],
}

/// One core's view of the budgets, and the owners that have connections on this core.
pub struct Shares {
    member: Arc<MemberShares>,
    pools: Pools<Pool>,
    owners: RefCell<HashMap<OwnerKey, Weak<Owner>>>,
    rounds: Rounds,
    next: Cell<u64>,
}

/// One owner's state on one core.
pub(crate) struct Owner {
    /// A hash of `key`, which is the same on all cores.
    id: u64,
    key: OwnerKey,
    is_strangers: bool,
    /// The number of the owner's open streams on all cores.
    streams: Arc<AtomicUsize>,
    credit: Credit,
    /// The request window for calls that need a quorum.
    window: Arc<Semaphore>,
    /// The request window for local calls.
    local_window: Arc<Semaphore>,
    /// A lock; see [`Share::keep_values`].
    keeps_values: Arc<Semaphore>,
}

/// One connection's share of the member: its owner, and what it holds of each budget.
pub struct Share {
    number: u64,
    shares: Rc<Shares>,
    owner: RefCell<Rc<Owner>>,
    has_user: Cell<bool>,
    pub accounts: Pools<Rc<Account>>,
    /// The time that the connection's tasks have run; see [`Share::take_spent`].
    spent_ns: Cell<i64>,
    streams: Cell<usize>,
}

/// Permits of a semaphore that limits requests, such as a request window. They are released on
/// drop. `None` if no limit applied, for example because no other owner was using the member.
pub(crate) type Ticket = Option<OwnedSemaphorePermit>;

impl MemberShares {
    /// `sizes` are in bytes.
    pub fn new(sizes: Pools<usize>, cores: usize) -> Arc<MemberShares> {
        Arc::new(MemberShares {
            budgets: sizes.map(|size| Budget::new(*size, cores)),
            owners: Mutex::default(),
            contention: Contention::default(),
            starving_cores: Default::default(),
        })
    }
}

impl Shares {
    /// The caller must run [`Shares::run`] on the same core, or tasks without credit never resume.
    pub fn new(member: Arc<MemberShares>) -> Rc<Shares> {
        Rc::new(Shares {
            pools: member.budgets.map(Pool::new),
            member,
            owners: RefCell::default(),
            rounds: Rounds::default(),
            next: Cell::new(0),
        })
    }

    /// The share of a new connection. `client` is `None` for a Unix socket.
    pub fn connect(self: &Rc<Shares>, client: Option<SocketAddr>) -> Rc<Share> {
        let owner = self.owner(OwnerKey::Address(client.into()));
        Rc::new(Share {
            number: self.number(),
            shares: Rc::clone(self),
            accounts: self.pools.map(|pool| Rc::new(pool.account(owner.id))),
            owner: RefCell::new(owner),
            has_user: Cell::new(false),
            spent_ns: Cell::new(0),
            streams: Cell::new(0),
        })
    }

    /// A number that is unique on this core, and not 0.
    pub(crate) fn number(&self) -> u64 {
        self.next.update(|next| next + 1);
        self.next.get()
    }

    fn owner(&self, key: OwnerKey) -> Rc<Owner> {
        let mut owners = self.owners.borrow_mut();
        owners.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let mut all = self.member.owners.lock();
            let streams = all.get(&key).and_then(std::sync::Weak::upgrade).unwrap_or_default();
            insert(&mut all, key.clone(), Arc::downgrade(&streams), |it| it.strong_count() > 0);
            let owner = Rc::new(Owner {
                id: all.hasher().hash_one(&key),
                key: key.clone(),
                is_strangers: key == OwnerKey::Strangers,
                streams,
                credit: Credit::new(),
                window: Arc::new(Semaphore::new((IDLE_WINDOWS * WINDOW) as usize)),
                local_window: Arc::new(Semaphore::new((IDLE_WINDOWS * WINDOW) as usize)),
                keeps_values: Arc::new(Semaphore::new(1)),
            });
            insert(&mut owners, key, Rc::downgrade(&owner), |it| it.strong_count() > 0);
            owner
        })
    }
}

/// Inserts an entry into a map of weak references. If the map is full, first removes the entries
/// for which `is_live` is false, so that clients that have left do not make it grow.
pub(crate) fn insert<K: Hash + Eq, V>(
    map: &mut HashMap<K, V>,
    key: K,
    value: V,
    is_live: impl Fn(&V) -> bool,
) {
    if map.len() == map.capacity() {
        map.retain(|_, value| is_live(value));
        map.reserve(map.len());
    }
    map.insert(key, value);
}

impl Share {
    /// The connection's ID on this core.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The owner's ID, which is the same on all cores.
    pub fn owner_id(&self) -> u64 {
        self.owner.borrow().id
    }

    pub(crate) fn owner(&self) -> Rc<Owner> {
        Rc::clone(&self.owner.borrow())
    }

    pub fn moved_owner(&self) -> MovedOwner {
        MovedOwner(self.owner.borrow().key.clone())
    }

    /// Gives a connection that has moved to this core the owner that it had before. The owner
    /// cannot be derived from the connection's streams again, because their tokens may have
    /// expired.
    pub fn restore_owner(&self, MovedOwner(key): MovedOwner) {
        self.has_user.set(matches!(key, OwnerKey::User(_)));
        if self.owner.borrow().key != key {
            self.give_to(key);
        }
    }

    /// Makes `user` the owner of the connection, and of all the memory that the connection holds,
    /// unless it already belongs to a user. If every call could change the owner, a client could
    /// fill one user's share, and then pass that memory on to another user.
    pub(crate) fn identify(&self, user: &Arc<str>) {
        if !self.has_user.replace(true) {
            self.give_to(OwnerKey::User(Arc::clone(user)));
        }
    }

    /// Called for a call without an identity while authentication is enabled. Gives the connection
    /// to the strangers, unless it belongs to a user. Returns false if the call exceeds
    /// [`STRANGERS_STREAMS_MAX`].
    pub(crate) fn admit_stranger(&self, is_stream: bool) -> bool {
        if self.has_user.get() {
            return true;
        }
        if !self.owner.borrow().is_strangers {
            self.give_to(OwnerKey::Strangers);
        }
        self.owner.borrow().streams.load(Relaxed) <= STRANGERS_STREAMS_MAX
            || !is_stream && self.streams.get() <= STRANGER_CALLS_MIN
    }

    fn give_to(&self, owner: OwnerKey) {
        let new = self.shares.owner(owner);
        let old = self.owner.replace(Rc::clone(&new));
        let weight = if new.is_strangers { STRANGERS_WEIGHT } else { 1 };
        self.accounts.map(|account| account.give_to(new.id, weight));
        old.streams.fetch_sub(self.streams.get(), Relaxed);
        new.streams.fetch_add(self.streams.get(), Relaxed);
    }

    /// Records that the connection has `open` streams. Returns the number of streams that its owner
    /// has on all cores.
    pub fn set_streams(&self, open: usize) -> usize {
        let before = self.streams.replace(open);
        let owner = self.owner.borrow();
        if before != open {
            // Wraps around for a decrease.
            owner.streams.fetch_add(open.wrapping_sub(before), Relaxed);
        }
        owner.streams.load(Relaxed)
    }

    /// Makes the owner's writes with `ignore_value` run one at a time on this core. Such a write is
    /// small, but stores a value whose size is known only afterwards. If many ran concurrently,
    /// they would all pass the user's rate limit before the first one was charged.
    pub(crate) async fn keep_values(&self) -> Ticket {
        Arc::clone(&self.owner().keeps_values).acquire_owned().await.ok()
    }

    /// The number of permits that `work` small requests take, or `None` if no request window
    /// applies. The result is at most the whole window, so that even the largest request can start.
    fn window_part(&self, work: impl FnOnce() -> usize) -> Option<u32> {
        let weight = match self.shares.others(&self.owner.borrow()) {
            Others::None => return None,
            Others::Idle => 1,
            Others::Active => IDLE_WINDOWS,
        };
        Some(weight * work().min(WINDOW as usize) as u32)
    }

    /// Whether a request may reserve `bytes` and `work` that it will probably not need, to save a
    /// retry if it does. That is allowed while seven eighths of the budget for responses, and three
    /// quarters of the owner's request window, would remain free.
    pub(crate) fn has_slack(&self, bytes: usize, work: impl FnOnce() -> usize) -> bool {
        let pool = &self.shares.pools.responses;
        if pool.held() + bytes > pool.size() / 8 {
            return false;
        }
        let Some(part) = self.window_part(work) else { return true };
        let left = self.owner.borrow().window.available_permits();
        left >= (part + IDLE_WINDOWS * WINDOW / 4 * 3) as usize
    }

    /// Waits until the owner's request window has room for `work`, which is counted in small
    /// requests. The caller keeps the ticket until the engine has replied.
    pub(crate) async fn enter(&self, is_local: bool, work: impl FnOnce() -> usize) -> Ticket {
        let work = self.window_part(work)?;
        let window = || {
            let owner = self.owner.borrow();
            Arc::clone(if is_local { &owner.local_window } else { &owner.window })
        };
        match window().try_acquire_many_owned(work) {
            Ok(ticket) => Some(ticket),
            Err(_) => {
                trace::blocked(Wait::Backpressure);
                Box::pin(window().acquire_many_owned(work)).await.ok()
            }
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set_streams(0);
    }
}
