//! Divides something that clients share, usually memory, between their connections. Each connection
//! has an [`Account`] and an *owner*: its user, or else its address.
//!
//! **No connection may hold more than twice what remains free for the others.** A connection thus
//! gets about two thirds of an otherwise empty pool. An owner may hold three times what remains free.
//! It thus gets about three quarters of the pool, however many connections it opens. The next owner
//! gets the same fractions of the rest. Both rules compare with what is free *before* an addition,
//! so a single large addition can exceed these fractions.
//!
//! A connection's *share* is what these two rules let it hold. A pool only counts. The caller
//! decides whether a client that exceeds its share waits or is rejected.
//!
//! The size belongs to the member: it is a [`Budget`], of which each core has a [`Pool`]. A core
//! publishes its counts in whole *steps*, so that most changes write to no shared memory.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::Waker;

/// However much memory is unused, a connection takes no spare memory for its unread responses once it
/// holds this much.
pub const UNREAD_BYTES_MAX: usize = 64 << 20;

/// What all cores together have not published is at most this fraction (1/n) of a budget.
const UNPUBLISHED_SHARE: usize = 16;

/// An owner may hold this fraction (1/n) of a budget even if others have used it up. The member then
/// closes the largest connections, instead of rejecting the calls of small ones.
const GUARANTEED_SHARE: usize = 64;

/// Beyond that, [spare](Account::spare) amounts never come from the last part (1/n) of a budget.
const ESSENTIAL_SHARE: usize = 4;

/// A resource that the cores of a member share. Clones refer to the same budget.
#[derive(Clone, Debug, Default)]
pub struct Budget(Arc<Published>);

#[derive(Debug, Default)]
struct Published {
    size: AtomicUsize,
    /// A step is this plus one, a power of two.
    step_mask: usize,
    held: Arc<AtomicUsize>,
    /// What each owner holds, by owner ID.
    owners: Mutex<BTreeMap<u64, Weak<AtomicUsize>>>,
    /// The tasks that wait for a release, by the address of their pool.
    wakers: Mutex<BTreeMap<usize, Waker>>,
    /// Whether there are any, which is cheaper to read.
    has_wakers: AtomicBool,
}

/// One core's view of a [`Budget`]. Clones refer to the same pool.
///
/// Invariants: the pool's own count is the sum over its accounts, and an owner's own count is the sum
/// over that owner's accounts. The pool has an entry for an owner only while the owner has an account.
#[derive(Clone, Default)]
pub struct Pool {
    totals: Rc<Totals>,
}

#[derive(Default)]
struct Totals {
    budget: Budget,
    held: Count,
    /// What each owner holds, by owner ID. The owner's accounts share the count.
    owners: RefCell<BTreeMap<u64, Rc<Count>>>,
    waker: Cell<Option<Waker>>,
}

/// A sum over all cores, which is exact for this core's part.
#[derive(Debug, Default)]
struct Count {
    own: Cell<usize>,
    /// The sum of each core's whole steps.
    published: Arc<AtomicUsize>,
    step_mask: usize,
}

/// What one connection holds of a pool.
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
    /// The factor by which `held` is multiplied when the owner's share is checked.
    weight: usize,
}

/// An amount that an account holds until this value is dropped.
#[derive(Debug)]
#[must_use]
pub struct Charge {
    account: Rc<Account>,
    amount: usize,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Budget {
    pub fn new(size: usize, cores: usize) -> Budget {
        let step = (size / UNPUBLISHED_SHARE / cores).max(1);
        let step_mask = (1 << step.ilog2()) - 1;
        Budget(Arc::new(Published { size: size.into(), step_mask, ..Published::default() }))
    }

    pub fn size(&self) -> usize {
        self.0.size.load(SeqCst)
    }

    /// Does not wake those who wait for a release.
    pub fn resize(&self, size: usize) {
        self.0.size.store(size, SeqCst);
    }

    /// What the cores have published.
    pub fn held(&self) -> usize {
        self.0.held.load(SeqCst)
    }

    #[cold]
    fn wake(&self) {
        let mut wakers = lock(&self.0.wakers);
        self.0.has_wakers.store(false, SeqCst);
        let woken = std::mem::take(&mut *wakers);
        drop(wakers);
        woken.into_values().for_each(Waker::wake);
    }
}

impl Count {
    #[inline]
    fn get(&self) -> usize {
        self.published.load(SeqCst) + (self.own.get() & self.step_mask)
    }

    /// Returns whether the published sum has changed.
    #[inline]
    fn change(&self, before: usize, now: usize) -> bool {
        let old = self.own.get();
        let new = old + now - before;
        self.own.set(new);
        let difference = (new & !self.step_mask).wrapping_sub(old & !self.step_mask);
        if difference != 0 {
            // For a decrease, the difference has wrapped around, and adding it subtracts.
            self.published.fetch_add(difference, SeqCst);
        }
        difference != 0
    }
}

impl Pool {
    pub fn new(budget: &Budget) -> Pool {
        let Published { held, step_mask, .. } = &*budget.0;
        let held = Count { own: Cell::new(0), published: Arc::clone(held), step_mask: *step_mask };
        Pool { totals: Rc::new(Totals { budget: budget.clone(), held, ..Totals::default() }) }
    }

    #[inline]
    pub fn size(&self) -> usize {
        self.totals.budget.size()
    }

    /// The total of all accounts on all cores. It can exceed the size, because [`Account::change`]
    /// checks no limit.
    #[inline]
    pub fn held(&self) -> usize {
        self.totals.held.get()
    }

    #[inline]
    pub fn free(&self) -> usize {
        self.size().saturating_sub(self.held())
    }

    /// Wakes `waker` once, when any core has released something. Call it before checking what is
    /// free. A pool keeps only the latest waker.
    pub fn wake_on_release(&self, waker: &Waker) {
        self.totals.waker.set(Some(waker.clone()));
        let published = &self.totals.budget.0;
        let mut wakers = lock(&published.wakers);
        wakers.insert(Rc::as_ptr(&self.totals).addr(), waker.clone());
        published.has_wakers.store(true, SeqCst);
    }

    /// Opens an account for a connection. `owner` is the ID of the connection's owner.
    pub fn account(&self, owner: u64) -> Account {
        Account { pool: self.clone(), held: Cell::new(0), owner: self.join(owner, 1).into() }
    }

    fn join(&self, id: u64, weight: usize) -> Owner {
        let mut owners = self.totals.owners.borrow_mut();
        let held = owners.entry(id).or_insert_with(|| {
            let Published { owners, step_mask, .. } = &*self.totals.budget.0;
            let mut owners = lock(owners);
            let published = owners.get(&id).and_then(Weak::upgrade).unwrap_or_default();
            owners.insert(id, Arc::downgrade(&published));
            Rc::new(Count { own: Cell::new(0), published, step_mask: *step_mask })
        });
        Owner { id, held: Rc::clone(held), weight }
    }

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
        let mut owners = lock(&self.totals.budget.0.owners);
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

    /// The total that all of the owner's connections hold on all cores, multiplied by its weight.
    #[inline]
    pub fn held_by_owner(&self) -> usize {
        let owner = self.owner.borrow();
        owner.weight * owner.held.get()
    }

    /// Moves the account, with all that it holds, to another owner. A `weight` above 1 makes that
    /// owner's share smaller.
    pub fn give_to(&self, owner: u64, weight: usize) {
        let held = self.held();
        self.change(held, 0);
        let previous = self.owner.replace(self.pool.join(owner, weight));
        self.pool.leave(previous);
        self.change(0, held);
    }

    /// Replaces a held amount of `before` with one of `now`, without checking the share.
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

    /// Whether `more` is within the share.
    #[inline]
    pub fn has_room(&self, more: usize) -> bool {
        let needed = more.max((self.held() + more) / 2).max((self.held_by_owner() + more) / 3);
        needed <= self.pool.free()
    }

    /// For a caller that otherwise waits. An owner that holds nothing may take any amount as long as
    /// something is free, so small requests cannot starve a large one.
    #[inline]
    pub fn may_proceed(&self, more: usize) -> bool {
        self.has_room(more) || self.held_by_owner() == 0 && self.pool.free() > 0
    }

    /// For a caller that otherwise fails.
    pub fn may_hold(&self, more: usize) -> bool {
        self.held_by_owner() + more <= self.pool.size() / GUARANTEED_SHARE || self.has_room(more)
    }

    /// How much more the connection may take for something that it can do without. That leaves room
    /// for what it cannot do without, and for others. Half of its owner's guarantee is always spare.
    pub fn spare(&self) -> usize {
        let free = self.pool.free().saturating_sub(self.pool.size() / ESSENTIAL_SHARE);
        let of_connection = free.saturating_sub(self.held()) / 2;
        let of_owner = (2 * free).saturating_sub(self.held_by_owner()) / 3;
        let guaranteed = self.pool.size() / GUARANTEED_SHARE / 2;
        of_connection.min(of_owner).max(guaranteed.saturating_sub(self.held_by_owner()))
    }

    /// Creates a charge of 0.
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
        assert_eq!((budget.held(), lock(&budget.0.owners).len()), (0, 0));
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
