//! A leaf of the key index: sorted keys, each with two flags that say whether the key is live in
//! this layer and whether it is live in the layers below.

use super::super::slots::{SlotId, Slots};
use super::node_keys::{self, FANOUT, NodeKeys};
use super::{Bits, Sum, Visit};

pub(super) struct Leaf {
    pub(super) keys: NodeKeys,
    /// Bit i is set if entry i is live.
    live: u128,
    /// Bit i is set if entry i is live in the layers below.
    below: u128,
}

const _: () = assert!(FANOUT == u128::BITS as usize, "a bit for each entry of a leaf");

impl Leaf {
    pub(super) fn new() -> Leaf {
        Leaf { keys: NodeKeys::new(), live: 0, below: 0 }
    }

    /// Counts the keys before entry `at`.
    pub(super) fn sum(&self, at: usize) -> Sum {
        let live = self.live & mask_before(at);
        let below = self.below & mask_before(at);
        Sum { keys: at as u32, live: live.count_ones(), below: below.count_ones() }
    }

    pub(super) fn bits(&self, at: usize) -> Bits {
        Bits { live: self.live >> at & 1 == 1, below: self.below >> at & 1 == 1 }
    }

    /// Bit i is set if entry i is live here or in the layers below.
    #[inline]
    pub(super) fn relevant(&self) -> u128 {
        self.live | self.below
    }

    pub(super) fn set_live(&mut self, key: &[u8], live: bool, slots: &Slots) {
        let at = self.keys.find(key, slots).expect("the key is in the index");
        assert_eq!(self.live >> at & 1 == 1, !live, "the bit must change");
        self.live ^= 1 << at;
    }

    /// Appends the next leaf's entries, which must fit.
    pub(super) fn append(&mut self, upper: &Leaf, slots: &Slots) {
        self.live |= upper.live << self.keys.len();
        self.below |= upper.below << self.keys.len();
        self.keys.append(&upper.keys, slots);
    }

    /// Inserts a key as entry `at`. A full leaf is split, and its upper part returned.
    pub(super) fn insert(
        &mut self,
        at: usize,
        slot: SlotId,
        bits: Bits,
        slots: &Slots,
    ) -> Option<Leaf> {
        if self.keys.len() < FANOUT {
            self.put(at, slot, bits, slots);
            return None;
        }
        let split_at = node_keys::split_point(at);
        let mut upper = Leaf { keys: self.keys.split(split_at, slots), live: 0, below: 0 };
        // If the key is appended, `split_at` is `FANOUT`. No entry moves, and the key goes into the
        // empty upper leaf.
        if split_at < FANOUT {
            upper.live = self.live >> split_at;
            upper.below = self.below >> split_at;
            self.live &= mask_before(split_at);
            self.below &= mask_before(split_at);
        }
        if at < split_at || (at == split_at && split_at < FANOUT) {
            self.put(at, slot, bits, slots);
        } else {
            upper.put(at - split_at, slot, bits, slots);
        }
        Some(upper)
    }

    fn put(&mut self, at: usize, slot: SlotId, bits: Bits, slots: &Slots) {
        self.live = put_bit(self.live, at, bits.live);
        self.below = put_bit(self.below, at, bits.below);
        self.keys.insert(at, slot, slots);
    }

    pub(super) fn remove(&mut self, key: &[u8], slots: &Slots) -> Bits {
        let at = self.keys.find(key, slots).expect("the key is in the index");
        let bits = self.bits(at);
        self.live = take_bit(self.live, at);
        self.below = take_bit(self.below, at);
        self.keys.remove(at..at + 1);
        bits
    }

    /// The index of the first entry at or after `end`, or the number of entries if there is none.
    /// The latter is the usual case in a scan, and takes only one comparison.
    pub(super) fn stop(&self, end: Option<&[u8]>, slots: &Slots) -> usize {
        let len = self.keys.len();
        match end {
            Some(end) if len > 0 && slots.key(self.keys.slot(len - 1)) >= end => {
                self.keys.lower_bound(end, slots)
            }
            _ => len,
        }
    }

    /// Visits the slots in key order from `start`. Returns whether to continue with the next leaf.
    pub(super) fn visit(
        &self,
        start: Option<&[u8]>,
        visit: Visit<'_>,
        each: &mut dyn FnMut(SlotId) -> bool,
    ) -> bool {
        let len = self.keys.len();
        if len == 0 {
            return true;
        }
        let from = start.map_or(0, |start| self.keys.lower_bound(start, visit.slots));
        let to = self.stop(visit.end, visit.slots);
        let relevant = self.relevant();
        let mut prefetched_to = from;
        for at in from..to {
            if at == prefetched_to {
                prefetched_to = self.keys.prefetch(at, to, visit.slots);
            }
            let is_included = !visit.relevant_only || relevant >> at & 1 == 1;
            if is_included && !each(self.keys.slot(at)) {
                return false;
            }
        }
        to == len
    }
}

/// A mask of the entries before `at`.
fn mask_before(at: usize) -> u128 {
    if at == FANOUT { u128::MAX } else { (1 << at) - 1 }
}

/// Inserts a bit at `at`; higher bits move up.
fn put_bit(bits: u128, at: usize, bit: bool) -> u128 {
    let low = bits & mask_before(at);
    let high = bits & !mask_before(at);
    low | high << 1 | u128::from(bit) << at
}

/// Removes the bit at `at`; higher bits move down.
fn take_bit(bits: u128, at: usize) -> u128 {
    let low = bits & mask_before(at);
    let high = bits & !mask_before(at + 1);
    low | high >> 1
}
