//! A fair queue. It decides which client is served next, and which item is evicted when there are
//! too many, so that a demanding client delays only itself.
//!
//! An example with owners `a` and `b`, where items are named by owner and key:
//!
//! ```text
//! waiting: a1 a2 a3 a4 b5    next: a1, b5, a2, a3, a4
//!                            evicted first: a4, the last item of the owner with the most items
//! ```

mod client_address;
mod connection_rate;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

pub use client_address::ClientAddress;
pub use connection_rate::ConnectionRate;

/// A queue of items with unique keys `K`. Each item belongs to an owner `O`, such as a client,
/// and owners are served round-robin. Owners can be nested, and each level is served round-robin.
///
/// Every method but [`FairQueue::extract`] takes logarithmic time.
#[derive(Debug)]
pub struct FairQueue<O, K, T> {
    owners: BTreeMap<O, FairQueue<O, K, T>>,
    /// The owners, ordered by `Weight`. Items are evicted from the last one.
    by_weight: BTreeSet<(Weight<K>, O)>,
    /// The owner served last.
    last: Option<O>,
    /// Items without a nested owner.
    items: BTreeMap<K, T>,
    /// Total number of items, including nested ones.
    len: usize,
}

/// Ranks an owner for eviction: by its item count, then by its greatest key. If its items belong to
/// nested owners, the key comes from the highest-ranked of those.
type Weight<K> = (usize, Option<K>);

impl<O, K, T> Default for FairQueue<O, K, T> {
    fn default() -> Self {
        FairQueue {
            owners: BTreeMap::new(),
            by_weight: BTreeSet::new(),
            last: None,
            items: BTreeMap::new(),
            len: 0,
        }
    }
}

impl<O: Ord + Clone, K: Ord + Copy, T> FairQueue<O, K, T> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds an item. `owners` starts with the outermost owner.
    pub fn add(&mut self, owners: &[O], key: K, item: T) {
        match owners {
            [owner, further @ ..] => self.change(owner, |items| items.add(further, key, item)),
            [] => {
                self.items.insert(key, item);
                self.len += 1;
            }
        }
    }

    pub fn remove(&mut self, owners: &[O], key: K) -> Option<T> {
        match owners {
            [owner, further @ ..] => self.change(owner, |items| items.remove(further, key)),
            [] => {
                let item = self.items.remove(&key)?;
                self.len -= 1;
                Some(item)
            }
        }
    }

    /// Removes the first item of the next owner, cycling through the owners in order.
    pub fn take_next(&mut self) -> Option<(K, T)> {
        let later = self.last.as_ref().map_or(Unbounded, Excluded);
        let next = self.owners.range((later, Unbounded)).next();
        let Some((next, _)) = next.or_else(|| self.owners.first_key_value()) else {
            let first = self.items.pop_first()?;
            self.len -= 1;
            return Some(first);
        };
        let next = next.clone();
        self.last = Some(next.clone());
        self.change(&next, FairQueue::take_next)
    }

    /// Makes [`FairQueue::take_next`] continue as if it had just served `owner`.
    pub fn continue_after(&mut self, owner: O) {
        self.last = Some(owner);
    }

    /// Evicts the last item of the owner with the most items. Among owners with equally many, picks
    /// the one whose last item has the greatest key.
    pub fn take_excess(&mut self) -> Option<(K, T)> {
        let Some((_, owner)) = self.by_weight.last() else {
            let last = self.items.pop_last()?;
            self.len -= 1;
            return Some(last);
        };
        let owner = owner.clone();
        self.change(&owner, FairQueue::take_excess)
    }

    /// Moves all items that match `is_wanted` to `found`, in linear time.
    pub fn extract(&mut self, is_wanted: &impl Fn(&T) -> bool, found: &mut Vec<T>) {
        let before = found.len();
        found.extend(self.items.extract_if(.., |_, item| is_wanted(item)).map(|(_, item)| item));
        let by_weight = &mut self.by_weight;
        self.owners.retain(|owner, items| {
            let before = items.weight();
            items.extract(is_wanted, found);
            update(by_weight, owner, before, items.weight());
            !items.is_empty()
        });
        self.len -= found.len() - before;
    }

    /// Applies `change` to one owner's items, and updates the bookkeeping.
    fn change<R>(&mut self, owner: &O, change: impl FnOnce(&mut Self) -> R) -> R {
        let items = self.owners.entry(owner.clone()).or_default();
        let before = items.weight();
        let result = change(items);
        let after = items.weight();
        update(&mut self.by_weight, owner, before, after);
        self.len = self.len + after.0 - before.0;
        if after.0 == 0 {
            self.owners.remove(owner);
        }
        result
    }

    fn weight(&self) -> Weight<K> {
        let last = self.items.last_key_value().map(|(key, _)| *key);
        (self.len, last.or_else(|| self.by_weight.last()?.0.1))
    }
}

fn update<O: Ord + Clone, K: Ord>(
    by_weight: &mut BTreeSet<(Weight<K>, O)>,
    owner: &O,
    before: Weight<K>,
    after: Weight<K>,
) {
    if before == after {
        return;
    }
    by_weight.remove(&(before, owner.clone()));
    if after.0 > 0 {
        by_weight.insert((after, owner.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a queue from items such as `ax1`, where each letter is an owner.
    fn queue_of(items: &str) -> FairQueue<char, usize, String> {
        let mut queue = FairQueue::default();
        for (key, item) in items.split_whitespace().enumerate() {
            let owners: Vec<char> = item.chars().filter(|c| c.is_alphabetic()).collect();
            queue.add(&owners, key, item.to_owned());
        }
        queue
    }

    fn all(mut next: impl FnMut() -> Option<(usize, String)>) -> String {
        std::iter::from_fn(|| next().map(|(_, item)| item)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn owners_are_served_round_robin_at_each_level() {
        let mut waiting = queue_of("ax1 ax2 ax3 ay4 bx5 c6 ay7");
        assert_eq!(waiting.len(), 7);
        assert_eq!(all(|| waiting.take_next()), "ax1 bx5 c6 ay4 ax2 ay7 ax3");
        assert!(waiting.is_empty() && waiting.owners.is_empty() && waiting.by_weight.is_empty());
    }

    #[test]
    fn the_last_item_of_the_busiest_owner_is_evicted_first() {
        let mut waiting = queue_of("a1 a2 a3 b4 c5 c6");
        assert_eq!(all(|| waiting.take_excess()), "a3 c6 a2 c5 b4 a1");
        let mut nested = queue_of("ax1 ax2 ay3 by4 by5");
        assert_eq!(all(|| nested.take_excess()), "ax2 by5 ay3 by4 ax1");
    }

    #[test]
    fn items_can_be_removed_out_of_order() {
        let mut waiting = queue_of("ax1 ax2 ay3 bx4 bx5");
        assert_eq!(waiting.remove(&['a', 'x'], 0), Some("ax1".to_owned()));
        assert_eq!(waiting.remove(&['a', 'x'], 0), None);
        let mut found = Vec::new();
        waiting.extract(&|item| item.contains('x') && item != "bx5", &mut found);
        assert_eq!(found, ["ax2", "bx4"]);
        assert_eq!(all(|| waiting.take_next()), "ay3 bx5");
        assert!(waiting.is_empty() && waiting.owners.is_empty() && waiting.by_weight.is_empty());
    }
}
