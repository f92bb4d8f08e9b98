//! An index node's sorted keys, stored as slot IDs plus short hints so that a search rarely reads
//! the keys themselves.

use std::ops::Range;

use super::super::search::{common_prefix_len, hint};
use super::super::slots::{SlotId, Slots};

/// The maximum number of entries in a node.
pub(super) const FANOUT: usize = 128;

/// How many keys a scan prefetches: as many as a CPU can load in parallel, and few enough that a
/// short scan wastes little.
const PREFETCH_KEYS: usize = 8;

/// Keys in ascending order.
///
/// ```text
/// keys    /registry/pods/a/x   /registry/pods/b   /registry/pods/b/y
/// skip    15 bytes: the common prefix of all keys
/// hints   "a/x\0"              "b\0\0\0"          "b/y\0"     the next four bytes, big-endian
/// ```
///
/// Real keys share long prefixes, so their first four bytes would all be equal. A search compares
/// the hints, and the common prefix against one key. It reads other keys only to break ties.
pub(in crate::mvcc) struct NodeKeys {
    len: u32,
    skip: u32,
    hints: [u32; FANOUT],
    slots: [SlotId; FANOUT],
}

/// Where to split a full node before inserting at `at`. Normally in the middle, but at the end when
/// appending, so that ascending inserts leave nodes full.
pub(super) fn split_point(at: usize) -> usize {
    if at == FANOUT { FANOUT } else { FANOUT / 2 }
}

impl NodeKeys {
    pub(super) fn new() -> NodeKeys {
        NodeKeys { len: 0, skip: 0, hints: [0; FANOUT], slots: [0; FANOUT] }
    }

    pub(super) fn len(&self) -> usize {
        self.len as usize
    }

    pub(super) fn slot(&self, at: usize) -> SlotId {
        debug_assert!(at < self.len());
        self.slots[at]
    }

    /// Prefetches the next few keys in `at..end`, and returns the first index not prefetched.
    #[inline]
    pub(super) fn prefetch(&self, at: usize, end: usize, slots: &Slots) -> usize {
        let end = end.min(at + PREFETCH_KEYS);
        slots.prefetch(&self.slots[at..end]);
        end
    }

    /// Reads one word of each cache line that a search needs first.
    #[inline]
    pub(in crate::mvcc) fn prefetch_hints(&self) {
        std::hint::black_box(self.hints.iter().step_by(16).fold(self.len, |all, hint| all ^ hint));
    }

    /// The slot of a key that [`NodeKeys::find`] probably reads. The node must not be empty.
    #[inline]
    pub(in crate::mvcc) fn slot_to_compare(&self, key: &[u8]) -> SlotId {
        let hint = hint(key, (self.skip as usize).min(key.len()));
        let low = self.count_below(hint);
        self.slots[if self.hints[..self.len()].get(low) == Some(&hint) { low } else { 0 }]
    }

    /// Counts the lower hints instead of using a binary search. The loads are then independent, so
    /// the CPU fetches the node's cache lines in parallel.
    #[inline]
    fn count_below(&self, hint: u32) -> usize {
        self.hints[..self.len()].iter().map(|h| u32::from(*h < hint)).sum::<u32>() as usize
    }

    /// Returns the index of `key`, or `Err` with where to insert it.
    #[inline]
    pub(super) fn find(&self, key: &[u8], slots: &Slots) -> Result<usize, usize> {
        let len = self.len();
        let skip = self.skip as usize;
        if key.len() < skip {
            // It is before or after all keys, because they share a longer prefix.
            return Err(if key < slots.key(self.slots[0]) { 0 } else { len });
        }
        let hint = hint(key, skip);
        let hints = &self.hints[..len];
        let mut low = self.count_below(hint);
        // The keys in `low..high` have the same hint as `key`. Usually there is at most one.
        let mut high = match hints[low..] {
            [_, second, ..] if second == hint => hints.partition_point(|h| *h <= hint),
            [first, ..] if first == hint => low + 1,
            _ => low,
        };
        if skip > 0 {
            // Every key has the prefix. One that is read below anyway saves a cache miss.
            let at = if low < high { low.midpoint(high) } else { 0 };
            match key[..skip].cmp(&slots.key(self.slots[at])[..skip]) {
                std::cmp::Ordering::Less => return Err(0),
                std::cmp::Ordering::Greater => return Err(len),
                std::cmp::Ordering::Equal => {}
            }
        }
        while low < high {
            let middle = low.midpoint(high);
            match slots.key(self.slots[middle])[skip..].cmp(&key[skip..]) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    pub(super) fn lower_bound(&self, key: &[u8], slots: &Slots) -> usize {
        self.find(key, slots).unwrap_or_else(|at| at)
    }

    /// Inserts a key as entry `at`. The node must not be full.
    pub(super) fn insert(&mut self, at: usize, slot: SlotId, slots: &Slots) {
        let len = self.len();
        let key = slots.key(slot);
        debug_assert!(
            at == 0 || slots.key(self.slots[at - 1]) < key,
            "a key must sort after its predecessor"
        );
        debug_assert!(
            at == len || key < slots.key(self.slots[at]),
            "a key must sort before its successor"
        );
        if len == 0 {
            // Start with the longest possible prefix. Later inserts shorten it.
            self.skip = key.len() as u32;
        } else {
            self.shorten_prefix(key, slots);
        }
        self.hints.copy_within(at..len, at + 1);
        self.slots.copy_within(at..len, at + 1);
        self.hints[at] = hint(key, self.skip as usize);
        self.slots[at] = slot;
        self.len += 1;
    }

    pub(super) fn remove(&mut self, range: Range<usize>) {
        let len = self.len();
        self.hints.copy_within(range.end..len, range.start);
        self.slots.copy_within(range.end..len, range.start);
        self.len -= range.len() as u32;
        if self.len == 0 {
            // There is no key left to compare the prefix with.
            self.skip = 0;
        }
    }

    pub(super) fn replace(&mut self, at: usize, slot: SlotId, slots: &Slots) {
        let key = slots.key(slot);
        self.shorten_prefix(key, slots);
        self.hints[at] = hint(key, self.skip as usize);
        self.slots[at] = slot;
    }

    /// Removes the keys from `at` on, and returns them.
    pub(super) fn split(&mut self, at: usize, slots: &Slots) -> NodeKeys {
        let mut upper = NodeKeys::new();
        let moved = self.len() - at;
        upper.slots[..moved].copy_from_slice(&self.slots[at..self.len()]);
        upper.len = moved as u32;
        self.len = at as u32;
        upper.tighten(slots);
        if moved > 0 {
            self.tighten(slots);
        }
        upper
    }

    /// Appends keys that all sort after this node's.
    pub(super) fn append(&mut self, upper: &NodeKeys, slots: &Slots) {
        let len = self.len();
        let more = upper.len();
        self.slots[len..len + more].copy_from_slice(&upper.slots[..more]);
        self.len += upper.len;
        self.tighten(slots);
    }

    /// Shortens the common prefix if `key` does not start with it.
    fn shorten_prefix(&mut self, key: &[u8], slots: &Slots) {
        let first = slots.key(self.slots[0]);
        let skip = self.skip as usize;
        if !key.starts_with(&first[..skip]) {
            self.skip = common_prefix_len(first, key) as u32;
            self.recompute_hints(slots);
        }
    }

    /// Makes the common prefix as long as possible.
    fn tighten(&mut self, slots: &Slots) {
        if self.len > 0 {
            let last = slots.key(self.slots[self.len() - 1]);
            self.skip = common_prefix_len(slots.key(self.slots[0]), last) as u32;
            self.recompute_hints(slots);
        }
    }

    fn recompute_hints(&mut self, slots: &Slots) {
        for at in 0..self.len() {
            self.hints[at] = hint(slots.key(self.slots[at]), self.skip as usize);
        }
    }
}
