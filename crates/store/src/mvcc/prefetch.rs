//! Loads the versions of several keys into the CPU's cache, before they are looked up one by one.
//!
//! A lookup in a large store has up to five cache misses in the checkpoint, and three in each layer.
//! Each address depends on the previous load, so they take a third of a put's time on its core. The
//! lookups of different keys are independent. A prefetch therefore takes one step for all keys before
//! the next, and the CPU waits for their misses together:
//!
//! ```text
//! one by one   a1 ─ a2 ─ a3 ─ b1 ─ b2 ─ b3 ─ c1 ─ c2 ─ c3
//! in steps     a1 ─ a2 ─ a3
//!              b1   b2   b3
//!              c1   c2   c3
//! ```
//!
//! Nothing depends on the result, so a caller may pass any keys, or none.

use std::hint::black_box;

use super::Store;
use super::checkpoint::Checkpoint;
use super::layer::Layer;

/// The most keys of one prefetch: about as many loads as a CPU has in flight.
pub const PREFETCH_KEYS: usize = 16;

/// A smaller index or layer mostly stays in the CPU's cache, where searching twice only costs time.
const INDEX_BYTES_MIN: u64 = 4 << 20;
const LAYER_KEYS_MIN: usize = 16 << 10;

impl Store {
    /// Prefetches the first [`PREFETCH_KEYS`] of `keys`.
    pub fn prefetch_lookups<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        // Range moves can seal more layers, but the latest one is usually the only large one.
        let sealed = self.sealed.last().map(|sealed| &*sealed.layer);
        let layers = [Some(&self.active), sealed];
        let layers = layers.map(|layer| layer.filter(|it| it.keys() >= LAYER_KEYS_MIN));
        let checkpoint = self.checkpoint().filter(|it| it.index_bytes() >= INDEX_BYTES_MIN);
        if checkpoint.is_none() && layers.iter().all(Option::is_none) {
            return;
        }
        let keys: Vec<_> = keys.take(PREFETCH_KEYS).collect();
        for layer in layers.into_iter().flatten() {
            layer.prefetch(&keys);
        }
        if let Some(checkpoint) = checkpoint {
            checkpoint.prefetch(&keys);
        }
    }
}

impl Layer {
    /// Takes at most [`PREFETCH_KEYS`] `keys`. The layer must not be empty.
    fn prefetch(&self, keys: &[&[u8]]) {
        let leaves: Vec<_> = keys.iter().map(|key| self.leaf_of(key)).collect();
        for leaf in &leaves {
            leaf.prefetch_hints();
        }
        let mut slots = [0; PREFETCH_KEYS];
        for (at, leaf) in leaves.iter().enumerate() {
            slots[at] = leaf.slot_to_compare(keys[at]);
        }
        self.slots.prefetch(&slots[..keys.len()]);
    }
}

impl Checkpoint {
    /// Takes at most [`PREFETCH_KEYS`] `keys`.
    pub(super) fn prefetch(&self, keys: &[&[u8]]) {
        if self.index_bytes() < INDEX_BYTES_MIN {
            return;
        }
        let blocks: Vec<_> = keys.iter().map(|key| self.keys_near(key)).collect();
        let mut hints = [0; PREFETCH_KEYS];
        for (at, block) in blocks.iter().enumerate() {
            black_box(block.first_key().first().copied());
            hints[at] = block.hint_of(keys[at]);
        }
        let mut indexes = [0; PREFETCH_KEYS];
        for (at, block) in blocks.iter().enumerate() {
            indexes[at] = block.group_start(hints[at]);
        }
        for (at, block) in blocks.iter().enumerate() {
            indexes[at] = block.first_in_group(indexes[at], hints[at]);
        }
        let mut offsets = [0; PREFETCH_KEYS];
        for (at, block) in blocks.iter().enumerate() {
            offsets[at] = block.entry_start(indexes[at]) as usize;
        }
        for (at, block) in blocks.iter().enumerate() {
            // Most entries extend into the next cache line.
            black_box([0, 48].map(|further| block.heap().get(offsets[at] + further).copied()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::checkpoint::ValueSettings;
    use crate::mvcc::tests::Checkpoints;
    use crate::types::{LeaseId, Revision};

    #[test]
    fn any_keys_may_be_prefetched() {
        let key = |number: usize| format!("/pods/{number:08}").into_bytes();
        let mut store = Store::default();
        for number in 0..2 * LAYER_KEYS_MIN {
            store.put((Revision(2), number as u32), &key(number), &[7; 128], LeaseId::NONE);
        }
        let mut checkpoints = Checkpoints::of(ValueSettings::BLOCK_BYTES);
        let checkpoint = checkpoints.build(Revision(2), &[&store.active], Revision::ZERO);
        assert!(checkpoint.index_bytes() >= INDEX_BYTES_MIN);
        let [first, last, after] = [0, 2 * LAYER_KEYS_MIN - 1, 2 * LAYER_KEYS_MIN].map(key);
        let keys: [&[u8]; 7] = [b"", b"/", b"/pods/", &first, &last, &after, &[0xff; 20]];
        store.prefetch_lookups(keys.into_iter().cycle());
        store.prefetch_lookups(std::iter::empty());
        checkpoint.prefetch(&keys);
    }
}
