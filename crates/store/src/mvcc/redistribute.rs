//! Bulk redistribution of keys at startup. Recovery replays each lane into its own store, which may
//! not own all the keys that the lane logged. This module then moves every key to its owner.
//!
//! A [`KeyChunk`](super::KeyChunk) moves a few keys at a time out of a store that is in use. Here
//! the stores are not in use yet, so whole ranges can be removed from the indexes and keys can move
//! with all their versions, which is much faster.

use super::Store;
use super::index::Finger;
use super::layer::{Layer, MovingKey};
use super::slots::SlotId;
use super::version::VersionId;
use crate::types::{KeyRange, Revision};

/// In the `given` table of `redistribute`, marks a slot whose key stays in its store.
const STAYS: u32 = u32::MAX;

impl Store {
    /// Moves every key to the store that owns it, merging the versions of a key found in several
    /// stores. `owners` partitions the key space into sorted ranges, each with a store index.
    /// Returns whether each store received any keys.
    ///
    /// O(log n) per moved key, plus O(versions) per store that loses keys.
    ///
    /// # Panics
    /// If a store is frozen or has been garbage collected.
    pub fn redistribute(stores: &mut [&mut Store], owners: &[(KeyRange, u16)]) -> Vec<bool> {
        for store in &*stores {
            assert!(store.frozen.is_none() && store.collected() == Revision::ZERO, "store in use");
        }
        let mut incoming: Vec<Vec<(VersionId, SlotId)>> = vec![Vec::new(); stores.len()];
        for from in 0..stores.len() {
            let mut going =
                stores[from].active.unindex_ranges(|to| usize::from(to) != from, owners);
            if going.is_empty() {
                continue;
            }
            // For each slot, the index of its key in `going`.
            let mut given = vec![STAYS; stores[from].active.slots.end()];
            let mut fingers: Vec<_> = stores.iter().map(|_| Finger::default()).collect();
            for (number, going) in (0..).zip(&mut going) {
                given[going.slot as usize] = number;
                let to = usize::from(going.to);
                let (entry, lower) = stores[from].active.extract(going);
                going.slot = stores[to].active.adopt(&mut fingers[to], entry, lower);
            }
            stores[from].active.revisions.retain(|position, slot| {
                let number = given[slot as usize];
                if number != STAYS {
                    let MovingKey { to, slot, .. } = going[number as usize];
                    incoming[usize::from(to)].push((position, slot));
                }
                number == STAYS
            });
        }
        let received = incoming.iter().map(|incoming| !incoming.is_empty()).collect();
        for (store, incoming) in stores.iter_mut().zip(incoming) {
            let highest = incoming.iter().map(|(position, _)| position.0).max();
            store.highest = store.highest.max(highest.unwrap_or(Revision::ZERO));
            store.active.revisions.extend(incoming);
            if store.active.keys() == 0 {
                // Free the memory.
                store.active = Layer::new();
            }
        }
        received
    }
}
