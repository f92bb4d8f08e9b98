//! Divides a limited resource, usually memory, fairly between the connections of a member.
//!
//! Suppose that one client requests large responses and never reads them. If memory went to whoever
//! asks first, that client would take all of it, and everybody else would wait. An equal limit for
//! each connection would prevent that, but a lone client could then use only a sliver of an idle
//! member, and a greedy one would open more connections.
//!
//! So the limit depends on how much is still free. Each connection has an [`Account`], and belongs
//! to an *owner*: its user, or else its address. A connection's *share* is what it may hold under
//! these two rules:
//!
//! 1. A connection may hold at most twice as much as is free.
//! 2. All connections of one owner together may hold at most three times as much as is free.
//!
//! For example, three connections take all that they can of 120 MiB, one after the other:
//!
//! ```text
//! connection             takes    free afterwards   it stops because
//! Alice's first          80 MiB   40 MiB            rule 1: 80 = 2 × 40
//! Alice's second         10 MiB   30 MiB            rule 2: 80 + 10 = 3 × 30
//! Bob's first            20 MiB   10 MiB            rule 1: 20 = 2 × 10
//! ```
//!
//! A connection thus gets two thirds of what the others leave, and an owner three quarters, however
//! many connections it opens. Both rules compare with what is free **before** an addition, so one
//! large addition can exceed these fractions: Alice could have taken all 120 MiB with one request.
//!
//! This module only counts. It allocates nothing, and takes nothing back. The caller checks before
//! it adds to an account, and the check depends on what the caller would do without the memory:
//!
//! ```text
//! the caller would       it checks              which allows
//! fail the call          Account::may_hold      the share, or a small guaranteed amount
//! wait                   Account::may_proceed   the share, or any amount if the owner holds nothing
//! manage without it      Account::spare         less than the share
//! ```
//!
//! # Counting on several cores
//!
//! The resource belongs to the whole member, as a [`Budget`]. If every request updated one shared
//! counter, the cores would contend for its cache line. So each core counts in a [`Pool`] of its
//! own, and publishes its count rounded down to a multiple of a *granule*. Most changes then write
//! to no shared memory. With a granule of 2 MiB:
//!
//! ```text
//!          holds     publishes   sees a total of
//! core 0   5.5 MiB   4 MiB       4 + 2 + its own unpublished 1.5 = 7.5 MiB
//! core 1   3 MiB     2 MiB       4 + 2 + its own unpublished 1   = 7 MiB
//! ```
//!
//! The true total is 8.5 MiB. A core underestimates it by less than one granule for each other core.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::task::Waker;

use parking_lot::Mutex;

/// A connection that holds this much gets no [spare memory](Account::spare) for responses that its
/// client has not read, however much of the budget is free.
pub const UNREAD_BYTES_MAX: usize = 64 << 20;

/// The granule is chosen so that the unpublished amounts of all cores add up to at most this fraction
/// (1/n) of a budget's initial size.
const UNPUBLISHED_SHARE: usize = 16;

/// An owner may hold this fraction (1/n) of a budget even if other owners have used the budget up.
/// Otherwise a few large clients could make the calls of all small clients fail. If the budget is
/// exceeded as a result, the member closes the largest connections.
const GUARANTEED_SHARE: usize = 64;

/// The last fraction (1/n) of a budget is kept for what connections cannot do without. It does not
/// count as [spare memory](Account::spare), apart from an owner's guaranteed amount.
const ESSENTIAL_SHARE: usize = 4;

/// An amount of a resource, such as the bytes for responses, that all cores of a member draw from.
/// Clones refer to the same budget.
#[derive(Clone, Debug, Default)]
pub struct Budget(Arc<Published>);

/// The state of a [`Budget`], which all cores read and write.
#[derive(Debug, Default)]
struct Published {
    size: AtomicUsize,
    /// The granule minus one. The granule is a power of two, so `count & granule_mask` is the
    /// unpublished remainder of a core's count.
    granule_mask: usize,
    /// The sum of the counts that the cores have published.
    held: Arc<AtomicUsize>,
    /// The same sum for each owner, by owner ID. The last core on which an owner has an account
    /// removes the owner from this map.
    owners: Mutex<BTreeMap<u64, Weak<AtomicUsize>>>,
    /// The tasks that wait for any core to release something. Each pool has at most one, and the key
    /// is the pool's address in memory.
    wakers: Mutex<BTreeMap<usize, Waker>>,
    /// Whether `wakers` has any tasks. A release reads this flag, so that it rarely takes the lock.
    has_wakers: AtomicBool,
}

/// One core's view of a [`Budget`]. Clones refer to the same pool.
///
/// Invariants:
/// - This core's count for the pool is the sum of all accounts on this core.
/// - This core's count for an owner is the sum of that owner's accounts on this core.
/// - The pool has a count for an owner only while that owner has an account on this core.
#[derive(Clone, Default)]
pub struct Pool {
    totals: Rc<Totals>,
}

/// The state of a [`Pool`], which only its core uses.
#[derive(Default)]
struct Totals {
    budget: Budget,
    held: Count,
    /// What each owner holds, by owner ID. Each of the owner's accounts refers to the same count.
    owners: RefCell<BTreeMap<u64, Rc<Count>>>,
    /// This core's task that waits for a release. It is also in [`Published::wakers`], but a release
    /// on this core must wake it even if that release is too small to be published.
    waker: Cell<Option<Waker>>,
}

/// A sum over all cores, as one core sees it: exact for this core, and rounded down to whole granules
/// for each other core.
#[derive(Debug, Default)]
struct Count {
    /// The exact amount on this core.
    own: Cell<usize>,
    /// The sum of every core's `own`, each rounded down to whole granules.
    published: Arc<AtomicUsize>,
    /// A copy of [`Published::granule_mask`].
    granule_mask: usize,
}

/// The amount that one connection holds of a budget. Dropping the account releases that amount.
#[derive(Debug, Default)]
pub struct Account {
    pool: Pool,
    held: Cell<usize>,
    owner: RefCell<Owner>,
}

/// An account's reference to its owner.
#[derive(Debug, Default)]
struct Owner {
    id: u64,
    /// The total of all of the owner's accounts.
    held: Rc<Count>,
    /// The factor by which `held` is multiplied when the owner's share is checked. An owner with a
    /// weight of 1 gets three quarters of an empty budget, and one with 24 gets a ninth.
    weight: usize,
}

/// An amount that an account holds until this value is dropped.
#[derive(Debug)]
#[must_use]
pub struct Charge {
    account: Rc<Account>,
    amount: usize,
}

impl Budget {
    /// `size` is in the unit of the resource, usually bytes. `cores` is the number of pools that will
    /// draw from the budget, and must not be 0.
    pub fn new(size: usize, cores: usize) -> Budget {
        let granule = (size / UNPUBLISHED_SHARE / cores).max(1);
        let granule_mask = (1 << granule.ilog2()) - 1;
        Budget(Arc::new(Published { size: size.into(), granule_mask, ..Published::default() }))
    }

    pub fn size(&self) -> usize {
        self.0.size.load(SeqCst)
    }

    /// Changes the size, but not the granule. Accounts keep what they hold, even if the budget is now
    /// smaller than that. Tasks that wait for a release are not woken, even if the budget has grown.
    pub fn resize(&self, size: usize) {
        self.0.size.store(size, SeqCst);
    }

    /// The total that all accounts hold, without the remainders that the cores have not published.
    pub fn held(&self) -> usize {
        self.0.held.load(SeqCst)
    }

    #[cold]
    fn wake(&self) {
        let mut wakers = self.0.wakers.lock();
        self.0.has_wakers.store(false, SeqCst);
        let woken = std::mem::take(&mut *wakers);
        drop(wakers);
        woken.into_values().for_each(Waker::wake);
    }
}

impl Count {
    #[inline]
    fn get(&self) -> usize {
        self.published.load(SeqCst) + (self.own.get() & self.granule_mask)
    }

    /// Replaces an amount of `before` on this core with one of `now`. Returns whether the published
    /// sum has changed, which it does only if this core's count crosses a multiple of the granule.
    #[inline]
    fn change(&self, before: usize, now: usize) -> bool {
        let old = self.own.get();
        let new = old + now - before;
        self.own.set(new);
        let difference = (new & !self.granule_mask).wrapping_sub(old & !self.granule_mask);
        if difference != 0 {
            // For a decrease, the difference has wrapped around, and adding it subtracts.
            self.published.fetch_add(difference, SeqCst);
        }
        difference != 0
    }
}

impl Pool {
    pub fn new(budget: &Budget) -> Pool {
        let Published { held, granule_mask, .. } = &*budget.0;
        let held =
            Count { own: Cell::new(0), published: Arc::clone(held), granule_mask: *granule_mask };
        Pool { totals: Rc::new(Totals { budget: budget.clone(), held, ..Totals::default() }) }
    }

    #[inline]
    pub fn size(&self) -> usize {
        self.totals.budget.size()
    }

    /// The total of all accounts on all cores, without what other cores have not published. The total
    /// can exceed the size, because [`Account::change`] checks no limit.
    #[inline]
    pub fn held(&self) -> usize {
        self.totals.held.get()
    }

    #[inline]
    pub fn free(&self) -> usize {
        self.size().saturating_sub(self.held())
    }

    /// Wakes `waker` when this core next releases something, or another core publishes a release. A
    /// pool keeps only the latest waker, and the task must register again after it was woken.
    ///
    /// Call this method **before** checking what is free. In the other order, a wake-up can be lost:
    ///
    /// ```text
    /// core 0   finds that nothing is free
    /// core 1   releases all that it holds, and finds no waker
    /// core 0   registers its waker, and waits although the budget is free
    /// ```
    pub fn wake_on_release(&self, waker: &Waker) {
        self.totals.waker.set(Some(waker.clone()));
        let published = &self.totals.budget.0;
        let mut wakers = published.wakers.lock();
        wakers.insert(Rc::as_ptr(&self.totals).addr(), waker.clone());
        published.has_wakers.store(true, SeqCst);
    }

    /// Opens an account for a connection. `owner` is the ID of the connection's owner.
    pub fn account(&self, owner: u64) -> Account {
        Account { pool: self.clone(), held: Cell::new(0), owner: self.join(owner, 1).into() }
    }

    /// Returns a new account's reference to the owner `id`. Creates the owner's count if this is the
    /// owner's first account on this core.
    fn join(&self, id: u64, weight: usize) -> Owner {
        let mut owners = self.totals.owners.borrow_mut();
        let held = owners.entry(id).or_insert_with(|| {
            let Published { owners, granule_mask, .. } = &*self.totals.budget.0;
            let mut owners = owners.lock();
            let published = owners.get(&id).and_then(Weak::upgrade).unwrap_or_default();
            owners.insert(id, Arc::downgrade(&published));
            Rc::new(Count { own: Cell::new(0), published, granule_mask: *granule_mask })
        });
        Owner { id, held: Rc::clone(held), weight }
    }

    /// Drops an account's reference to its owner, and forgets an owner that has no accounts left.
    /// Otherwise the maps would grow with every address that has ever connected.
    fn leave(&self, Owner { id, held, .. }: Owner) {
        // The count has one reference in the map `owners`, and one in each of the owner's accounts.
        // A count of 2 thus means that the account that is leaving is the owner's last on this core.
        if Rc::strong_count(&held) != 2 {
            return;
        }
        assert_eq!(held.own.get(), 0, "an owner without accounts holds something");
        drop(held);
        let mut own_owners = self.totals.owners.borrow_mut();
        own_owners.remove(&id);
        if own_owners.is_empty() {
            assert_eq!(self.totals.held.own.get(), 0, "a pool without accounts holds something");
        }
        let mut owners = self.totals.budget.0.owners.lock();
        if owners.get(&id).is_some_and(|published| published.strong_count() == 0) {
            owners.remove(&id);
        }
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").field("size", &self.size()).field("held", &self.held()).finish()
    }
}

impl Account {
    #[inline]
    pub fn held(&self) -> usize {
        self.held.get()
    }

    /// The total that all of the owner's connections hold on all cores, multiplied by the owner's
    /// weight.
    #[inline]
    pub fn held_by_owner(&self) -> usize {
        let owner = self.owner.borrow();
        owner.weight * owner.held.get()
    }

    /// Moves the account, with all that it holds, to another owner. For example, a connection belongs
    /// to its address until a user makes a call on it. A `weight` above 1 makes the new owner's share
    /// smaller.
    pub fn give_to(&self, owner: u64, weight: usize) {
        let held = self.held();
        self.change(held, 0);
        let previous = self.owner.replace(self.pool.join(owner, weight));
        self.pool.leave(previous);
        self.change(0, held);
    }

    /// Replaces a held amount of `before` with one of `now`, without checking the share. For example,
    /// `change(0, 100)` takes 100, and `change(100, 40)` releases 60 of them. A release wakes the
    /// tasks that [wait for one](Pool::wake_on_release).
    ///
    /// # Panics
    /// If the account holds less than `before`.
    #[inline]
    pub fn change(&self, before: usize, now: usize) {
        assert!(before <= self.held(), "an account releases more than it holds");
        let totals = &self.pool.totals;
        self.held.update(|held| held + now - before);
        let is_published = self.owner.borrow().held.change(before, now);
        let is_published = totals.held.change(before, now) || is_published;
        if now < before {
            if let Some(waker) = totals.waker.take() {
                waker.wake();
            }
            if is_published && totals.budget.0.has_wakers.load(SeqCst) {
                totals.budget.wake();
            }
        }
    }

    /// Whether the connection may add `more` within its share: `more` is free, and both rules in the
    /// module's description allow the new totals.
    #[inline]
    pub fn has_room(&self, more: usize) -> bool {
        let needed = more.max((self.held() + more) / 2).max((self.held_by_owner() + more) / 3);
        needed <= self.pool.free()
    }

    /// Whether a call that would otherwise wait may add `more` now.
    ///
    /// Suppose that a request needs 50 MiB, and a stream of small requests never leaves more than
    /// 40 MiB free. With [`Account::has_room`] alone, the large request would starve. So an owner that
    /// holds nothing may take any amount, as long as anything is free.
    #[inline]
    pub fn may_proceed(&self, more: usize) -> bool {
        self.has_room(more) || self.held_by_owner() == 0 && self.pool.free() > 0
    }

    /// Whether a call that would otherwise fail may add `more`. Besides its share, an owner may always
    /// hold a small guaranteed amount (`GUARANTEED_SHARE`), even if nothing is free.
    pub fn may_hold(&self, more: usize) -> bool {
        self.held_by_owner() + more <= self.pool.size() / GUARANTEED_SHARE || self.has_room(more)
    }

    /// How much more the connection may take for something that it can do without, such as reading
    /// events ahead of a slow client.
    ///
    /// If such uses took the whole share, the connection's next stream or watcher would be rejected.
    /// So stricter rules apply. The last quarter of the budget does not count as free. After the
    /// addition, the connection may hold only as much as is still free, and its owner twice as much.
    /// Of an empty budget of 120 MiB, a connection thus gets 45 MiB, where its share is 80.
    ///
    /// An owner can always take spare memory up to half of its guaranteed amount.
    pub fn spare(&self) -> usize {
        let free = self.pool.free().saturating_sub(self.pool.size() / ESSENTIAL_SHARE);
        let of_connection = free.saturating_sub(self.held()) / 2;
        let of_owner = (2 * free).saturating_sub(self.held_by_owner()) / 3;
        let guaranteed = self.pool.size() / GUARANTEED_SHARE / 2;
        of_connection.min(of_owner).max(guaranteed.saturating_sub(self.held_by_owner()))
    }

    /// Creates a charge of 0 on this account. [`Charge::set`] changes its amount.
    pub fn charge(self: &Rc<Account>) -> Charge {
        Charge { account: Rc::clone(self), amount: 0 }
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.change(self.held(), 0);
        self.pool.leave(self.owner.take());
    }
}

impl Charge {
    pub fn account(&self) -> &Account {
        &self.account
    }

    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Changes the charge to `amount`, without checking the share.
    #[inline]
    pub fn set(&mut self, amount: usize) {
        if amount != self.amount {
            self.account.change(self.amount, amount);
            self.amount = amount;
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Account {
        fn try_add(&self, more: usize) -> bool {
            let fits = self.has_room(more);
            if fits {
                self.change(0, more);
            }
            fits
        }
    }

    #[test]
    fn spare_amounts_leave_room_for_every_connection() {
        let pool = Pool::new(&Budget::new(1 << 20, 1));
        let accounts: Vec<Account> = (0..10).map(|owner| pool.account(owner)).collect();
        for account in &accounts {
            assert!(account.spare() >= 1 << 13);
            account.change(0, account.spare());
        }
        assert_eq!(accounts[0].held(), 3 << 17);
        assert!(accounts.iter().all(|account| account.spare() == 0 && account.has_room(1000)));
    }

    #[test]
    fn a_pool_forgets_an_owner_with_its_last_account() {
        let budget = Budget::new(100, 1);
        let pool = Pool::new(&budget);
        let accounts = [pool.account(1), pool.account(1)];
        assert!(accounts[0].try_add(50) && !accounts[0].try_add(51));
        accounts[0].give_to(2, 1);
        assert_eq!(accounts.each_ref().map(Account::held_by_owner), [50, 0]);
        drop(accounts);
        assert_eq!((pool.held(), pool.totals.owners.borrow().len()), (0, 0));
        assert_eq!((budget.held(), budget.0.owners.lock().len()), (0, 0));
    }

    #[test]
    fn an_owner_has_one_share_however_many_cores_it_uses() {
        let budget = Budget::new(1 << 20, 16);
        let pools: Vec<Pool> = (0..16).map(|_| Pool::new(&budget)).collect();
        let accounts: Vec<Account> = pools.iter().map(|pool| pool.account(1)).collect();
        for account in &accounts {
            while account.try_add(100) {}
        }
        let percent = |held: usize| held * 100 / budget.size();
        assert_eq!(percent(accounts[0].held()), 66, "alone, a connection gets most of it");
        assert!((75..=81).contains(&percent(accounts.iter().map(Account::held).sum())));
        assert!(pools[3].account(2).try_add(budget.size() / 6));
    }

    #[test]
    fn a_release_on_one_core_wakes_another() {
        struct Flag(AtomicBool);
        impl std::task::Wake for Flag {
            fn wake(self: Arc<Flag>) {
                self.0.store(true, SeqCst);
            }
        }
        let budget = Budget::new(1024, 2);
        let [one, other] = [(); 2].map(|()| Pool::new(&budget));
        let holder = one.account(1);
        holder.change(0, 1024);
        let is_woken = Arc::new(Flag(AtomicBool::new(false)));
        other.wake_on_release(&Waker::from(Arc::clone(&is_woken)));
        assert!(!other.account(2).may_proceed(5000));
        drop(holder);
        assert!(is_woken.0.load(SeqCst) && other.account(2).may_proceed(5000));
    }
}
