//! Divides something that clients share, usually memory, between their connections. Each connection
//! has an [`Account`] and an *owner*: its user, or else its address.
//!
//! **No connection may hold more than remains free for the others.** It thus gets at most half of a
//! pool, and ten get an eleventh each. An owner gets at most three quarters, however many
//! connections it opens. The next owner gets the same parts of the rest.
//!
//! A pool only counts. Its user decides whether a client that exceeds its share waits or is
//! rejected.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// A pool of one thread. Clones refer to the same pool.
#[derive(Clone, Debug, Default)]
pub struct Pool(Rc<Totals>);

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
    /// How many times `held` counts.
    weight: usize,
}

/// A part of an account, released on drop.
#[derive(Debug)]
#[must_use]
pub struct Charge {
    account: Rc<Account>,
    amount: usize,
}

impl Pool {
    pub fn new(size: usize) -> Pool {
        Pool(Rc::new(Totals { size, ..Totals::default() }))
    }

    pub fn size(&self) -> usize {
        self.0.size
    }

    /// The total of all accounts. It can exceed the size; see [`Account::change`].
    pub fn held(&self) -> usize {
        self.0.held.get()
    }

    /// Opens the account of a connection of the owner with this ID.
    pub fn account(&self, owner: u64) -> Account {
        Account { pool: self.clone(), held: Cell::new(0), owner: self.join(owner, 1).into() }
    }

    fn join(&self, id: u64, weight: usize) -> Owner {
        Owner { id, held: Rc::clone(self.0.owners.borrow_mut().entry(id).or_default()), weight }
    }

    fn leave(&self, owner: Owner) {
        // The map has the other reference.
        if Rc::strong_count(&owner.held) == 2 {
            self.0.owners.borrow_mut().remove(&owner.id);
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
        self.pool.leave(self.owner.replace(self.pool.join(owner, weight)));
        self.change(0, held);
    }

    /// Replaces an amount of `before` by one of `now`, regardless of the share.
    #[inline]
    pub fn change(&self, before: usize, now: usize) {
        for held in [&self.held, &self.owner.borrow().held, &self.pool.0.held] {
            held.update(|held| held + now - before);
        }
    }

    /// How much must be free for the connection to take `more`, if its owner is to take `with_owner`.
    #[inline]
    fn needs(&self, more: usize, with_owner: usize) -> usize {
        (self.held() + more).max((self.held_by_owner() + with_owner) / 3)
    }

    /// Takes `more`. Returns false instead if that would exceed the share.
    pub fn try_add(&self, more: usize) -> bool {
        let fits = self.needs(more, more) <= self.pool.size().saturating_sub(self.pool.held());
        if fits {
            self.change(0, more);
        }
        fits
    }

    /// How much must be free for a connection that can wait to take `more`. `promised` is what its
    /// owner's other connections are waiting for, and get first.
    ///
    /// Waiting connections fill a pool, so two more rules protect newcomers: a connection may always
    /// hold `small`, and one that holds more must leave an eighth of the pool.
    #[inline]
    pub fn needs_to_proceed(&self, more: usize, promised: usize, small: usize) -> usize {
        if self.held() + more <= small {
            return 0;
        }
        let for_newcomers = if self.held() <= small { 0 } else { self.pool.size() / 8 };
        // What is promised counts in full, although the owner's total counts only by a third.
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
        } else if amount > self.amount && !self.account.try_add(amount - self.amount) {
            return false;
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
        assert_eq!((pool.held(), pool.0.owners.borrow().len()), (0, 0));
    }
}
