//! Divides something that clients share, usually memory, between their connections. Each connection
//! has an [`Account`] and an *owner*: its user, or else its address.
//!
//! **No connection may hold more than remains free for the others.** A connection thus gets about
//! half of an otherwise empty pool, and ten connections get an eleventh each. An owner may hold
//! three times what remains free. It thus gets about three quarters of the pool, however many
//! connections it opens. The next owner gets the same fractions of the rest. Both rules compare
//! with what is free *before* an addition, so a single large addition can exceed these fractions.
//!
//! A connection's *share* is what these two rules let it hold. A pool only counts. The caller
//! decides whether a client that exceeds its share waits or is rejected.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// A shared resource of a fixed size, used by a single thread. Clones refer to the same pool.
///
/// Invariants: the pool's total is the sum over all accounts, and an owner's total is the sum over
/// that owner's accounts. The pool has an entry for an owner only while the owner has an account.
#[derive(Clone, Debug, Default)]
pub struct Pool {
    totals: Rc<Totals>,
}

#[derive(Debug, Default)]
struct Totals {
    size: usize,
    held: Cell<usize>,
    /// The total that each owner holds, by owner ID. The owner's accounts share the counter.
    owners: RefCell<BTreeMap<u64, Rc<Cell<usize>>>>,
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

    /// The total of all accounts. It can exceed the size, because [`Account::change`] checks no
    /// limit.
    pub fn held(&self) -> usize {
        self.totals.held.get()
    }

    /// Opens an account for a connection. `owner` is the ID of the connection's owner.
    pub fn account(&self, owner: u64) -> Account {
        Account { pool: self.clone(), held: Cell::new(0), owner: self.join(owner, 1).into() }
    }

    fn join(&self, id: u64, weight: usize) -> Owner {
        let mut owners = self.totals.owners.borrow_mut();
        Owner { id, held: Rc::clone(owners.entry(id).or_default()), weight }
    }

    fn leave(&self, owner: Owner) {
        // The counter has one reference in the map `owners`, and one in each of the owner's
        // accounts. A count of 2 thus means that the account that is leaving is the owner's last.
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

    /// The total that all of the owner's connections hold, multiplied by the owner's weight.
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
        for held in [&self.held, &self.owner.borrow().held, &self.pool.totals.held] {
            held.update(|held| held + now - before);
        }
    }

    /// How much of the pool must be free for the connection's total to grow by `more`, and its
    /// owner's total by `owner_more`. A connection may hold as much as is free, and an owner three
    /// times as much.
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

    /// How much of the pool must be free before this connection may take `more`. This is for
    /// callers that wait instead of failing. `promised` is the amount set aside for those of the
    /// owner's connections that have already waited long, so that they are served first.
    ///
    /// Connections that wait take whatever becomes free, which could starve a new connection. Two
    /// more rules prevent that. A connection may always hold up to `small`. A connection that
    /// already holds more than `small` needs a further eighth of the pool to be free.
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

    /// Creates a charge of 0, which [`Charge::resize`] can increase.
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
