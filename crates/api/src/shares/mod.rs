//! Divides a member between its clients. Each connection has a [`Share`], and belongs to an *owner*:
//! the first user who makes a call on it, and until then its address. While authentication is
//! enabled, all connections that have only made calls without an identity have one owner, the
//! *strangers*, with a smaller share.
//!
//! ```text
//! memory, streams   a connection gets two thirds, an owner three quarters; see `cored_store::pool`
//! the core's time   owners take turns; see `pacing`
//! the engine        while there are several owners, each has a window of work in flight
//! ```
//!
//! A *local* call needs no other member. Calls that wait for a quorum can hold all of an owner's
//! memory and window for seconds, so local ones have some memory and a window of their own.

pub mod memory;
mod pacing;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash};
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use cored_metrics::waits::Wait;
use cored_net::fair_queue::ClientAddress;
use cored_store::pool::{Account, Pool};
use tokio::sync::OwnedSemaphorePermit;

use crate::trace;
use pacing::{Contention, Credit, Others, Rounds};

pub use cored_store::pool::{Budget, Charge};
pub(crate) use tokio::sync::Semaphore;

/// The work that an owner may have in the engine while others are active, in small requests. Another
/// owner's request thus waits a few milliseconds at most, for the core or for the disk.
const WINDOW: u32 = 512;

/// The window is this many times larger while the others are idle, but have been active recently. It
/// then restricts few loads, and still bounds what their next request waits for.
const IDLE_WINDOWS: u32 = 4;

/// What the strangers hold counts this many times, which leaves them a ninth of each pool.
const STRANGERS_WEIGHT: usize = 24;

/// Above this many streams of strangers on the member, a connection may have only
/// [`STRANGER_CALLS_MIN`] unary calls, which suffice for health checks. Logins are exempt.
const STRANGERS_STREAMS_MAX: usize = 1024;
const STRANGER_CALLS_MIN: usize = 2;

/// One `T` for each kind of memory that a member's clients share. The first three are the parts of the
/// pool for messages; see [`memory`]. They are separate because a call holds its request while it waits
/// for its response's memory, and holds that while it waits for a quorum.
#[derive(Clone, Copy, Debug)]
pub struct Pools<T> {
    /// Requests, from their first byte until their call ends.
    pub requests: T,
    /// Responses that are being built, or that must wait for their clients.
    pub responses: T,
    /// The same for local calls, once `responses` has no room.
    pub local: T,
    /// The connections themselves: their streams, watchers and buffers, and what calls hold while they wait.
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

/// A connection's owner, in a form that can go to another core.
#[derive(Debug)]
pub struct MovedOwner(OwnerKey);

/// What all cores of a member share: the budgets, and what they know about the owners.
#[derive(Debug)]
pub struct MemberShares {
    pub budgets: Pools<Budget>,
    /// Each owner's open streams.
    owners: Mutex<HashMap<OwnerKey, std::sync::Weak<AtomicUsize>>>,
    contention: Contention,
    /// How many cores have a call that starves for the memory of its request, and of its response.
    starving_cores: [AtomicUsize; 2],
}

/// A core's pools and owners.
pub struct Shares {
    member: Arc<MemberShares>,
    pools: Pools<Pool>,
    owners: RefCell<HashMap<OwnerKey, Weak<Owner>>>,
    rounds: Rounds,
    next: Cell<u64>,
}

pub(crate) struct Owner {
    /// The same on all cores.
    id: u64,
    key: OwnerKey,
    is_strangers: bool,
    /// On all cores.
    streams: Arc<AtomicUsize>,
    credit: Credit,
    window: Arc<Semaphore>,
    local_window: Arc<Semaphore>,
    keeps_values: Arc<Semaphore>,
}

/// One connection's part of the core.
pub struct Share {
    number: u64,
    shares: Rc<Shares>,
    owner: RefCell<Rc<Owner>>,
    has_user: Cell<bool>,
    pub accounts: Pools<Rc<Account>>,
    /// The time that its tasks have run; see [`Share::take_spent`].
    spent_ns: Cell<i64>,
    streams: Cell<usize>,
}

/// A part of an owner's window, released on drop. `None` while it is the only active owner.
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
    /// [`Shares::run`] must run on the same core.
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
            let mut all = self.member.owners.lock().unwrap_or_else(PoisonError::into_inner);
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

/// Inserts an entry, and removes the dead ones before the map would grow.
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

    /// The same on all cores.
    pub fn owner_id(&self) -> u64 {
        self.owner.borrow().id
    }

    pub(crate) fn owner(&self) -> Rc<Owner> {
        Rc::clone(&self.owner.borrow())
    }

    pub fn moved_owner(&self) -> MovedOwner {
        MovedOwner(self.owner.borrow().key.clone())
    }

    /// Gives a connection that has moved to this core the owner that it had. Its streams cannot show
    /// that again, because they outlive their tokens.
    pub fn restore_owner(&self, MovedOwner(key): MovedOwner) {
        self.has_user.set(matches!(key, OwnerKey::User(_)));
        if self.owner.borrow().key != key {
            self.give_to(key);
        }
    }

    /// Gives the connection, with all it holds, to the first user who makes a call on it. It never
    /// changes its owner again, or a client could pass its memory from one user to another.
    pub(crate) fn identify(&self, user: &Arc<str>) {
        if !self.has_user.replace(true) {
            self.give_to(OwnerKey::User(Arc::clone(user)));
        }
    }

    /// Notes a call without an identity while authentication is enabled. Returns whether there is
    /// room for it.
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

    /// Records that the connection has `open` streams. Returns those of its owner, on all cores.
    pub fn set_streams(&self, open: usize) -> usize {
        let before = self.streams.replace(open);
        let owner = self.owner.borrow();
        if before != open {
            // Wraps around for a decrease.
            owner.streams.fetch_add(open.wrapping_sub(before), Relaxed);
        }
        owner.streams.load(Relaxed)
    }

    /// Waits until no other write of the owner keeps values that are not charged yet.
    pub(crate) async fn keep_values(&self) -> Ticket {
        Arc::clone(&self.owner().keeps_values).acquire_owned().await.ok()
    }

    /// The part of the owner's window that `work` takes, or `None` if no window applies.
    fn window_part(&self, work: impl FnOnce() -> usize) -> Option<u32> {
        let weight = match self.shares.others(&self.owner.borrow()) {
            Others::None => return None,
            Others::Idle => 1,
            Others::Active => IDLE_WINDOWS,
        };
        Some(weight * work().min(WINDOW as usize) as u32)
    }

    /// Whether a request may take `bytes` and `work` that it probably does not need. Such requests
    /// get an eighth of the memory for responses, and a quarter of their owner's window.
    pub(crate) fn has_slack(&self, bytes: usize, work: impl FnOnce() -> usize) -> bool {
        let pool = &self.shares.pools.responses;
        if pool.held() + bytes > pool.size() / 8 {
            return false;
        }
        let Some(part) = self.window_part(work) else { return true };
        let left = self.owner.borrow().window.available_permits();
        left >= (part + IDLE_WINDOWS * WINDOW / 4 * 3) as usize
    }

    /// Waits until the owner's window has room for `work`, which is counted in small requests.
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
