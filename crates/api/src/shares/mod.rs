//! Divides a core between its clients. Each connection has a [`Share`], and belongs to an *owner*:
//! the first user who makes a call on it, and until then its address. While authentication is
//! enabled, all connections that have only made calls without an identity have one owner, the
//! *strangers*, with a smaller share.
//!
//! ```text
//! memory, streams   a connection gets half of a pool, an owner three quarters; see `fair_share`
//! the core's time   owners take turns; see `pacing`
//! the engine        while several owners are active, each has a window of work in flight
//! ```

mod pacing;
pub mod request_memory;
pub mod response_memory;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash};
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use cored_net::fair_queue::Source;
use cored_store::sizes::fair_share;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use pacing::{Contention, Credit, Rounds};

/// The work that an owner may have in the engine while others are active, in small requests. Another
/// owner's request thus waits a few milliseconds at most, for the core or for the disk.
const WINDOW: u32 = 512;

/// What the strangers hold counts this many times, which leaves them a ninth of each pool.
const STRANGERS_WEIGHT: usize = 24;

/// Above this many streams of strangers on the member, a connection may have only
/// [`STRANGER_CALLS_MIN`] unary calls, which suffice for health checks and logins.
const STRANGERS_STREAMS_MAX: usize = 1024;
const STRANGER_CALLS_MIN: usize = 2;

/// A kind of memory that a core's clients share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pool {
    /// Responses being built or sent; see [`memory`](crate::shares::response_memory).
    Responses,
    /// Requests, from their first byte until their call ends; see [`budget`](crate::shares::request_memory).
    Requests,
    /// What a connection has received but no call has read, and output that its client does not.
    Buffers,
}

/// Bytes, indexed by [`Pool`].
type Held = [Cell<usize>; 3];

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum OwnerKey {
    Address(Source),
    User(Arc<str>),
    Strangers,
}

/// What all cores of a member know about the owners.
#[derive(Debug, Default)]
pub struct MemberShares {
    /// Each owner's open streams.
    streams: Mutex<HashMap<OwnerKey, std::sync::Weak<AtomicUsize>>>,
    contention: Contention,
}

/// A core's pools and owners.
pub struct Shares {
    member: Arc<MemberShares>,
    sizes: [usize; 3],
    held: Held,
    owners: RefCell<HashMap<OwnerKey, Weak<Owner>>>,
    rounds: Rounds,
    next: Cell<u64>,
}

pub(crate) struct Owner {
    /// The same on all cores.
    id: u64,
    is_strangers: bool,
    held: Held,
    /// Response bytes set aside for its connections that have waited long.
    pub(crate) kept: Cell<usize>,
    streams: Arc<AtomicUsize>,
    credit: Credit,
    window: Arc<Semaphore>,
    keeps_values: Arc<Semaphore>,
}

/// One connection's part of the core.
pub struct Share {
    number: u64,
    shares: Rc<Shares>,
    owner: RefCell<Rc<Owner>>,
    has_user: Cell<bool>,
    held: Held,
    streams: Cell<usize>,
}

/// Bytes of a pool, released on drop.
#[must_use]
pub struct Charge {
    share: Rc<Share>,
    pool: Pool,
    bytes: usize,
}

/// A part of an owner's window, released on drop. `None` while it is the only active owner.
pub(crate) type Ticket = Option<OwnedSemaphorePermit>;

impl Shares {
    /// `sizes` has the bytes of each [`Pool`]. [`Shares::run`] must run on the same core.
    pub fn new(member: Arc<MemberShares>, sizes: [usize; 3]) -> Rc<Shares> {
        let (held, owners, rounds, next) = Default::default();
        Rc::new(Shares { member, sizes, held, owners, rounds, next })
    }

    /// The share of a new connection. `client` is `None` for a Unix socket.
    pub fn connect(self: &Rc<Shares>, client: Option<SocketAddr>) -> Rc<Share> {
        let owner = RefCell::new(self.owner(OwnerKey::Address(client.into())));
        let (has_user, held, streams) = Default::default();
        let (number, shares) = (self.number(), Rc::clone(self));
        Rc::new(Share { number, shares, owner, has_user, held, streams })
    }

    pub(crate) fn size(&self, pool: Pool) -> usize {
        self.sizes[pool as usize]
    }

    pub(crate) fn held(&self, pool: Pool) -> usize {
        self.held[pool as usize].get()
    }

    /// A number that is unique on this core, and not 0.
    pub(crate) fn number(&self) -> u64 {
        self.next.update(|next| next + 1);
        self.next.get()
    }

    fn owner(&self, key: OwnerKey) -> Rc<Owner> {
        let mut owners = self.owners.borrow_mut();
        owners.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let mut all = self.member.streams.lock().unwrap_or_else(PoisonError::into_inner);
            let streams = all.get(&key).and_then(std::sync::Weak::upgrade).unwrap_or_default();
            let (id, (held, kept)) = (all.hasher().hash_one(&key), Default::default());
            let is_strangers = key == OwnerKey::Strangers;
            insert(&mut all, key.clone(), Arc::downgrade(&streams), |it| it.strong_count() > 0);
            let (credit, window) = (Credit::new(), Arc::new(Semaphore::new(WINDOW as usize)));
            let keeps_values = Arc::new(Semaphore::new(1));
            let owner = Rc::new(Owner {
                id,
                is_strangers,
                held,
                kept,
                streams,
                credit,
                window,
                keeps_values,
            });
            insert(&mut owners, key, Rc::downgrade(&owner), |it| it.strong_count() > 0);
            owner
        })
    }
}

/// Inserts an entry, and removes the dead ones before the map would grow.
fn insert<K: Hash + Eq, V>(map: &mut HashMap<K, V>, key: K, value: V, is_live: fn(&V) -> bool) {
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

    pub(crate) fn owner_id(&self) -> u64 {
        self.owner.borrow().id
    }

    pub(crate) fn owner(&self) -> Rc<Owner> {
        Rc::clone(&self.owner.borrow())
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
        for ((own, old), new) in self.held.iter().zip(&old.held).zip(&new.held) {
            old.update(|held| held - own.get());
            new.update(|held| held + own.get());
        }
        old.streams.fetch_sub(self.streams.get(), Relaxed);
        new.streams.fetch_add(self.streams.get(), Relaxed);
    }

    /// Records that the connection has `open` streams. Returns those of its owner, on all cores.
    pub fn set_streams(&self, open: usize) -> usize {
        let (before, owner) = (self.streams.replace(open), self.owner.borrow());
        if before != open {
            // Wraps around for a decrease.
            owner.streams.fetch_add(open.wrapping_sub(before), Relaxed);
        }
        owner.streams.load(Relaxed)
    }

    /// The bytes that the connection holds, and those that count against its owner.
    pub(crate) fn held(&self, pool: Pool) -> (usize, usize) {
        let owner = self.owner.borrow();
        let weight = if owner.is_strangers { STRANGERS_WEIGHT } else { 1 };
        (self.held[pool as usize].get(), weight * owner.held[pool as usize].get())
    }

    /// Changes what the connection holds from `before` to `now` bytes, regardless of its share.
    pub(crate) fn change(&self, pool: Pool, before: usize, now: usize) {
        for held in [&self.held, &self.owner.borrow().held, &self.shares.held] {
            held[pool as usize].update(|held| held + now - before);
        }
    }

    /// An empty charge.
    pub fn charge(self: &Rc<Share>, pool: Pool) -> Charge {
        Charge { share: Rc::clone(self), pool, bytes: 0 }
    }

    /// Waits until no other write of the owner keeps values that are not charged yet.
    pub(crate) async fn keep_values(&self) -> Ticket {
        Arc::clone(&self.owner().keeps_values).acquire_owned().await.ok()
    }

    /// Waits until the owner's window has room for `work`, which is counted in small requests.
    pub(crate) async fn enter(&self, work: impl FnOnce() -> usize) -> Ticket {
        if !self.shares.must_yield(&self.owner.borrow()) {
            return None;
        }
        let (window, work) = (self.owner().window.clone(), work().min(WINDOW as usize) as u32);
        match Arc::clone(&window).try_acquire_many_owned(work) {
            Ok(ticket) => Some(ticket),
            Err(_) => Box::pin(window.acquire_many_owned(work)).await.ok(),
        }
    }
}

impl Charge {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the charge to `bytes`. Returns false instead if that would exceed the share.
    pub fn resize(&mut self, bytes: usize) -> bool {
        let Charge { share, pool, .. } = self;
        if let Some(more @ 1..) = bytes.checked_sub(self.bytes) {
            let (own, owner) = share.held(*pool);
            let free = share.shares.size(*pool).saturating_sub(share.shares.held(*pool));
            if fair_share(own + more, owner + more) > free {
                return false;
            }
        }
        share.change(*pool, std::mem::replace(&mut self.bytes, bytes), bytes);
        true
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set_streams(0);
    }
}
