//! Walks over a range's keys in all layers, and skips long runs of keys that are not live.
//!
//! A deleted key stays until a compaction, so the first item of a queue can follow any number of
//! them. Its tombstone and its value can be in different layers, so no single layer knows that it
//! can be skipped. [Counts](super::count) do, and they take O(log n). The end of a run is therefore
//! found by bisecting each layer's keys for the last one before which the count is still zero.

use super::count::spend;
use super::merge::LayerMerge;
use super::{Store, VersionRef};
use crate::types::{KeyRange, Revision};
use crate::work::BYTES_PER_KEY;

/// A scan bisects after this many dead keys in a row, which take about as long as that. Tests have
/// few keys.
const DEAD_KEYS_MAX: usize = if cfg!(test) { 4 } else { 512 };

/// What one count of the bisection costs, in keys, apart from undoing later versions.
const COUNT_STEPS: usize = 8;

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
        let relevant_only = at >= self.highest;
        if !self.is_single() {
            let keys = LayerMerge::new(self, range, relevant_only);
            return self.scan_merged(keys, range, at, keys_left, each);
        }
        let mut next = None;
        let mut dead = 0;
        let mut run_end = None;
        self.active.visit(range, relevant_only, &mut |_, entry| {
            if *keys_left == 0 {
                next = Some(entry.key().to_vec());
                return false;
            }
            if dead == DEAD_KEYS_MAX {
                run_end = Some(entry.key());
                return false;
            }
            *keys_left = keys_left.saturating_sub(1 + entry.key().len() / BYTES_PER_KEY);
            let Some(version) = entry.live_at(at) else {
                dead += 1;
                return true;
            };
            dead = 0;
            let wants_more = each(version);
            if !wants_more {
                next = Some(successor(entry.key()));
            }
            wants_more
        });
        let Some(start) = run_end else { return next };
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
        let mut dead = 0;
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
                dead = 0;
                continue;
            }
            dead += 1;
            if dead == DEAD_KEYS_MAX && may_skip {
                dead = 0;
                // Counts at an old revision can be costly. The scan keeps half of its budget, and
                // does not try again if the other half was not enough.
                let allowed = *keys_left / 2;
                let mut steps = allowed;
                let start = self.skip_dead(keys.next_key()?, range, at, &mut steps);
                *keys_left -= allowed - steps;
                may_skip = steps > 0;
                keys = LayerMerge::starting_at(self, range, start, at >= self.highest);
            }
        }
    }

    /// Returns a key of `range`, such that none from `from` up to it is live at `at`. Unless `steps`
    /// run out, it is the first live key, or else the last key.
    fn skip_dead<'a>(
        &'a self,
        from: &'a [u8],
        range: &KeyRange,
        at: Revision,
        steps: &mut usize,
    ) -> &'a [u8] {
        let mut start = from;
        let mut can_skip_to = |key: &'a [u8]| {
            if key <= start {
                return true;
            }
            let cost = COUNT_STEPS * (1 + (start.len() + key.len()) / BYTES_PER_KEY);
            if !range.contains(key) || spend(steps, cost).is_none() {
                return false;
            }
            let skipped = KeyRange { start: start.to_vec(), end: Some(key.to_vec()) };
            let is_dead = self.live_at(&skipped, at, steps) == Some(0);
            if is_dead {
                start = key;
            }
            is_dead
        };
        if let Some(checkpoint) = self.checkpoint.get() {
            checkpoint.bisect(&mut can_skip_to);
        }
        for part in self.frozen_parts(range) {
            part.layer.bisect(&mut can_skip_to);
        }
        self.active.bisect(&mut can_skip_to);
        start
    }
}

fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}
