//! Walks over a range's keys in all layers, and skips long runs of *dead keys*, those that are not
//! live.
//!
//! A deleted key stays until a compaction, so in a range that is used as a queue, any number of
//! dead keys can precede the first live one. A dead key's tombstone and its value can be in
//! different layers, so no single layer knows that the key can be skipped.
//!
//! A [count](super::count) covers all layers, and takes O(log n). A scan therefore finds the end of
//! a run by *bisection*, a binary search over each layer's keys. For each candidate key, it counts
//! the live keys between the scan's position and the candidate. If there are none, the scan can
//! skip to the candidate.

use super::merge::LayerMerge;
use super::{Store, VersionRef};
use crate::types::{KeyRange, Revision};
use crate::work::{BYTES_PER_KEY, spend};

/// A scan bisects after this many dead keys in a row, because examining them takes about as
/// long as a bisection. The limit is lower in unit tests, which have few keys.
const DEAD_KEYS_MAX: usize = if cfg!(test) { 4 } else { 512 };

/// The fixed cost of each count in a bisection, in key visits, which are also the unit of a scan's
/// `keys_left`. A count at an old revision must also undo the later creations and deletions, which
/// costs further visits.
const COUNT_VISITS: usize = 8;

impl Store {
    /// Like [`Store::scan_some`], and deducts the examined keys from `keys_left`. A long key counts
    /// as several, and a range of a single key is free.
    pub fn scan_within<'a>(
        &'a self,
        range: &'a KeyRange,
        at: Revision,
        keys_left: &mut usize,
        each: &mut dyn FnMut(VersionRef<'a>) -> bool,
    ) -> Option<Vec<u8>> {
        if let Some(key) = range.as_single() {
            if let Some(version) = self.get_at(key, at) {
                each(version);
            }
            return None;
        }
        // With `relevant_only`, a layer skips the keys that are live neither in it nor in the
        // layers below. It knows that only for the latest versions, not for an older revision.
        let relevant_only = at >= self.highest;
        if !self.has_only_active_layer() {
            let keys = LayerMerge::new(self, range, relevant_only);
            return self.scan_merged(keys, range, at, keys_left, each);
        }
        // Fast path for a single layer. After a long run of dead keys it switches to the merged
        // scan, which can skip them.
        let mut next = None;
        let mut dead_keys = 0;
        let mut switch_key = None;
        self.active.visit(range, relevant_only, &mut |_, entry| {
            if *keys_left == 0 {
                next = Some(entry.key().to_vec());
                return false;
            }
            if dead_keys == DEAD_KEYS_MAX {
                switch_key = Some(entry.key());
                return false;
            }
            *keys_left = keys_left.saturating_sub(1 + entry.key().len() / BYTES_PER_KEY);
            let Some(version) = entry.live_at(at) else {
                dead_keys += 1;
                return true;
            };
            dead_keys = 0;
            let wants_more = each(version);
            if !wants_more {
                next = Some(successor(entry.key()));
            }
            wants_more
        });
        let Some(start) = switch_key else { return next };
        let keys = LayerMerge::starting_at(self, range, start, relevant_only);
        self.scan_merged(keys, range, at, keys_left, each)
    }

    fn scan_merged<'a>(
        &'a self,
        mut keys: LayerMerge<'a>,
        range: &'a KeyRange,
        at: Revision,
        keys_left: &mut usize,
        each: &mut dyn FnMut(VersionRef<'a>) -> bool,
    ) -> Option<Vec<u8>> {
        let mut dead_keys = 0;
        let mut may_skip = true;
        loop {
            if *keys_left == 0 {
                return keys.next_key().map(<[u8]>::to_vec);
            }
            let version = keys.next(at)?;
            *keys_left = keys_left.saturating_sub(1 + keys.compared_bytes / BYTES_PER_KEY);
            if let Some(version) = version {
                if !each(version) {
                    return Some(successor(version.key));
                }
                dead_keys = 0;
                continue;
            }
            dead_keys += 1;
            if dead_keys == DEAD_KEYS_MAX && may_skip {
                dead_keys = 0;
                // Counts at an old revision can be costly. The bisection gets half of the remaining
                // budget. If it uses that up, this scan does not bisect again.
                let allowed = *keys_left / 2;
                let mut visits = allowed;
                let start = self.skip_dead(keys.next_key()?, range, at, &mut visits);
                *keys_left -= allowed - visits;
                may_skip = visits > 0;
                keys = LayerMerge::starting_at(self, range, start, at >= self.highest);
            }
        }
    }

    /// Finds where a scan can resume after the run of dead keys that starts at `from`. Returns the
    /// first key of `range` from there on that is live at `at`, or the last key of `range` if there
    /// is none. If `visits` run out, it may return an earlier key, but it never skips a live one.
    fn skip_dead<'a>(
        &'a self,
        from: &'a [u8],
        range: &KeyRange,
        at: Revision,
        visits: &mut usize,
    ) -> &'a [u8] {
        let mut start = from;
        let mut can_skip_to = |key: &'a [u8]| {
            if key <= start {
                return true;
            }
            let cost = COUNT_VISITS * (1 + (start.len() + key.len()) / BYTES_PER_KEY);
            if !range.contains(key) || spend(visits, cost).is_none() {
                return false;
            }
            let skipped = KeyRange { start: start.to_vec(), end: Some(key.to_vec()) };
            let is_dead = self.live_at(&skipped, at, visits) == Some(0);
            if is_dead {
                start = key;
            }
            is_dead
        };
        if let Some(checkpoint) = self.checkpoint.get() {
            checkpoint.bisect(&mut can_skip_to);
        }
        for layer in self.sealed_layers() {
            layer.bisect(&mut can_skip_to);
        }
        self.active.bisect(&mut can_skip_to);
        start
    }
}

/// The lowest key after `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}
