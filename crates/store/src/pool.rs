//! Divides something that clients share, usually memory, between their connections. Each connection
//! has an [`Account`] and an *owner*: its user, or else its address.
//!
//! **No connection may hold more than remains free for the others.** It thus gets at most half of a
//! pool, and ten connections get an eleventh each. An owner gets at most three quarters, however
//! many connections it opens. The next owner gets the same fractions of the rest.
//!
//! A pool only counts. The caller decides whether a client that exceeds its share waits or is
//! rejected.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// A pool of one thread. Clones refer to the same pool.
///
/// Invariants: the pool's total and each owner's total are the sums over their accounts, and an
/// owner is known only while it has an account.
#[derive(Clone, Debug, Default)]
pub struct Pool {
    totals: Rc<Totals>,
}

#[derive(Debug, Default)]
struct Totals {
    size: usize,
    held: Cell<usize>,
    /// What each owner with an account holds, by its ID.
    owners: RefCell<BTreeMap<u64, Rc<Cell<usize>>>>,
}

/// What one connection holds of a pool.
#[derive(Debug, Default)]
pub struct Account {
    pool: Pool,
    held: Cell<usize>,
    owner: RefCell<Owner>,
}

#[derive(Debug, Default)]
struct Owner {
    id: u64,
    held: Rc<Cell<usize>>,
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

impl Pool {
    pub fn new(size: usize) -> Pool {
        Pool { totals: Rc::new(Totals { size, ..Totals::default() }) }
    }

    pub fn size(&self) -> usize {
        self.totals.size
    }

    /// The total of all accounts. It can exceed the size; see [`Account::change`].
    pub fn held(&self) -> usize {
        self.totals.held.get()
    }

    /// Opens the account of a connection of the owner with this ID.
    pub fn account(&self, owner: u64) -> Account {
        Account { pool: self.clone(), held: Cell::new(0), owner: self.join(owner, 1).into() }
    }

    fn join(&self, id: u64, weight: usize) -> Owner {
        let mut owners = self.totals.owners.borrow_mut();
        Owner { id, held: Rc::clone(owners.entry(id).or_default()), weight }
    }

    fn leave(&self, owner: Owner) {
        // If only `owners` has another reference, this was the owner's last account.
        if Rc::strong_count(&owner.held) == 2 {
            self.totals.owners.borrow_mut().remove(&owner.id);
        }
    }
}

impl Account {
    #[inline]
    pub fn held(&self) -> usize {
        self.held.get()
    }

    /// What all connections of the owner hold, times its weight.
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

    /// Replaces an amount of `before` by one of `now`, regardless of the share.
    #[inline]
    pub fn change(&self, before: usize, now: usize) {
        for held in [&self.held, &self.owner.borrow().held, &self.pool.totals.held] {
            held.update(|held| held + now - before);
        }
    }

    /// How much must be free for the connection to take `more`, while its owner takes `owner_more`.
    /// An owner may hold three times what remains free, which is three quarters of the pool.
    #[inline]
    fn needs(&self, more: usize, owner_more: usize) -> usize {
        (self.held() + more).max((self.held_by_owner() + owner_more) / 3)
    }

    /// Takes `more`. Returns false instead if that would exceed the share.
    pub fn try_add(&self, more: usize) -> bool {
        let fits = self.needs(more, more) <= self.pool.size().saturating_sub(self.pool.held());
        if fits {
            self.change(0, more);
        }
        fits
    }

    /// How much must be free for a connection that can wait to take `more`. `promised` is the amount
    /// for which the owner's other connections are already waiting; they are served first.
    ///
    /// Waiting connections fill a pool, so two more rules protect newcomers: a connection may always
    /// hold `small`, and if it already holds more, a further eighth of the pool must be free.
    #[inline]
    pub fn needs_to_proceed(&self, more: usize, promised: usize, small: usize) -> usize {
        if self.held() + more <= small {
            return 0;
        }
        let for_newcomers = if self.held() <= small { 0 } else { self.pool.size() / 8 };
        // `needs` divides the owner's total by 3. Multiply `promised` by 3, so that it counts in
        // full.
        self.needs(more, more + 3 * promised) + for_newcomers
    }

    /// An empty charge.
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
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Changes the charge to `amount`. Returns false instead if that would exceed the share.
    #[inline]
    pub fn resize(&mut self, amount: usize) -> bool {
        if amount < self.amount {
            self.account.change(self.amount, amount);
        } else if amount > self.amount {
            let is_added = self.account.try_add(amount - self.amount);
            if !is_added {
                return false;
            }
        }
        self.amount = amount;
        true
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_forgets_an_owner_with_its_last_account() {
        let pool = Pool::new(100);
        let accounts = [pool.account(1), pool.account(1)];
        assert!(accounts[0].try_add(50) && !accounts[0].try_add(51));
        accounts[0].give_to(2, 1);
        assert_eq!(accounts.each_ref().map(Account::held_by_owner), [50, 0]);
        drop(accounts);
        assert_eq!((pool.held(), pool.totals.owners.borrow().len()), (0, 0));
    }
}
