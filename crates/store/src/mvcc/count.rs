//! Counts live keys across all layers.
//!
//! The total is a sum over the layers. Each layer adds its own live keys, and subtracts those of
//! its keys that are live in the layers below, because those layers count them already.
//!
//! A count at an older revision starts from the latest count, and undoes the creations and
//! deletions since that revision. Updates do not change a count.
//!
//! The work of a count is measured in [key visits](crate::work).

use std::cmp::Ordering;

use super::Store;
use super::known_counts::KnownCount;
use super::layer::Layer;
use super::version::Version;
use crate::types::{KeyRange, Revision};
use crate::work::{BYTES_PER_KEY, COMPARISONS_PER_VISIT, Meter, spend};

impl Store {
    /// The number of keys in `range` that are live at `at` (`None` means latest).
    ///
    /// An in-memory layer costs O(log n + versions above `at`) or O(keys in the range), whichever
    /// is less. The checkpoint costs O(log n), plus O(blocks in the range + their versions above
    /// `at`) if it is newer than `at`.
    pub fn count(&self, range: &KeyRange, at: Option<Revision>) -> usize {
        let at = at.unwrap_or(Revision::MAX);
        let mut visits = usize::MAX;
        self.count_within(range, at, &mut visits).expect("there is no limit")
    }

    /// Like [`Store::count`], but deducts its cost from the budget `visits`, and returns `None` if
    /// the budget runs out.
    pub fn count_within(
        &self,
        range: &KeyRange,
        at: Revision,
        visits: &mut usize,
    ) -> Option<usize> {
        if let Some(key) = range.as_single() {
            return Some(usize::from(self.get_at(key, at).is_some()));
        }
        let live = match self.counts.nearest(range, at) {
            // `adjust_count` needs both start keys to be before the common end key.
            Some(known) if !known.range.is_empty() && !range.is_empty() => {
                self.adjust_count(known, &range.start, at, visits)?
            }
            _ => self.live_at(range, at, visits)?,
        };
        // The sum is signed, because a layer's contribution can be negative.
        Some(usize::try_from(live).unwrap_or(0))
    }

    /// Counts the keys from `start` to the end of `known.range`. The count of `known.range` is
    /// remembered, so only the keys between the two starts are counted, and added or subtracted.
    fn adjust_count(
        &self,
        known: &KnownCount,
        start: &[u8],
        at: Revision,
        visits: &mut usize,
    ) -> Option<i64> {
        let known_start = known.range.start.as_slice();
        let between =
            |from: &[u8], to: &[u8]| KeyRange { start: from.to_vec(), end: Some(to.to_vec()) };
        let change = match start.cmp(known_start) {
            Ordering::Less => self.live_at(&between(start, known_start), at, visits)?,
            Ordering::Equal => 0,
            Ordering::Greater => -self.live_at(&between(known_start, start), at, visits)?,
        };
        Some(known.count as i64 + change)
    }

    /// Like [`Store::count`], but charges its key visits to `meter`. If the budget for this turn is
    /// too small, it counts only the first keys, and also returns the range that remains to be
    /// counted. Returns `(0, None)` without counting if `meter` has exceeded its overall limit.
    pub fn count_metered(
        &self,
        range: &KeyRange,
        at: Option<Revision>,
        meter: &Meter,
    ) -> (usize, Option<KeyRange>) {
        if range.is_empty() || !meter.seek(range) {
            return (0, None);
        }
        let visits = meter.keys_to_end_turn();
        let at = at.unwrap_or(Revision::MAX);
        let mut left = visits;
        if let Some(count) = self.count_within(range, at, &mut left) {
            meter.keys(visits - left);
            return (count, None);
        }
        meter.keys(visits);
        let mut count = 0;
        let next = self.scan_some(range, at, visits, &mut |_| {
            count += 1;
            true
        });
        (count, next.map(|start| KeyRange { start, end: range.end.clone() }))
    }

    /// The number of live keys at the latest revision.
    pub fn keys(&self) -> usize {
        self.count(&KeyRange::all(), None)
    }

    /// Sums the layers' contributions to the count at `at`. Returns `None` if `visits` run out.
    pub(super) fn live_at(
        &self,
        range: &KeyRange,
        at: Revision,
        visits: &mut usize,
    ) -> Option<i64> {
        let mut live = self.checkpoint.live_at(range, at, visits)?;
        for layer in self.sealed_layers() {
            for owned in self.checkpoint.owned_in(range) {
                let mut subrange = owned.intersect(range).expect("the ranges overlap");
                subrange.start = subrange.start.as_slice().max(self.merged_end(layer)).to_vec();
                live += layer.live_delta_at(&subrange, at, visits)?;
            }
        }
        Some(live + self.active.live_delta_at(range, at, visits)?)
    }
}

impl Layer {
    /// This layer's net contribution to the number of live keys in `range`.
    fn live_delta(&self, range: &KeyRange) -> i64 {
        let counts = self.count_keys(range);
        i64::from(counts.live) - i64::from(counts.below)
    }

    /// Like [`Layer::live_delta`], at revision `at`. Returns `None` if `visits` run out.
    fn live_delta_at(&self, range: &KeyRange, at: Revision, visits: &mut usize) -> Option<i64> {
        if self.revisions.first_revision().is_none_or(|oldest| oldest > at) {
            return Some(0);
        }
        let latest = self.live_delta(range);
        if self.latest_revision().is_none_or(|revision| revision <= at) {
            return Some(latest);
        }
        if range.is_empty() {
            return Some(0);
        }
        let counts = self.count_keys(range);
        // Undo the versions above `at`. If that takes more key visits than the range has keys, read
        // each key at `at` instead.
        let keys = counts.keys as usize;
        let allowed = keys.min(*visits);
        let mut left = allowed;
        if let Some(change) = self.change_since(range, at, &mut left) {
            spend(visits, allowed - left)?;
            return Some(latest - change);
        }
        spend(visits, keys)?;
        let mut live = 0;
        self.visit(range, false, &mut |_, entry| {
            live += i64::from(self.is_live_at(entry.versions.at(at), entry.key()));
            true
        });
        Some(live - i64::from(counts.below))
    }

    /// The net change in live keys in `range` caused by the versions above `at`.
    fn change_since(&self, range: &KeyRange, at: Revision, visits: &mut usize) -> Option<i64> {
        let bound_bytes = range.start.len() + range.end.as_ref().map_or(0, Vec::len);
        let mut change = 0;
        // The cost of checking one key against `range`, in comparisons. Long bounds cost more.
        let weight = 1 + COMPARISONS_PER_VISIT * bound_bytes / BYTES_PER_KEY;
        for deltas in self.revisions.live_deltas_above(at) {
            let mut comparisons = 0;
            for (slot, delta) in deltas {
                comparisons += weight;
                if range.contains(self.slots.key(slot)) {
                    change += i64::from(delta);
                }
            }
            spend(visits, 1 + comparisons / COMPARISONS_PER_VISIT)?;
        }
        Some(change)
    }

    /// Whether `key` is live at some revision, given its `version` in this layer at that revision.
    /// `None` means that this layer has no version that old, so the layers below decide.
    fn is_live_at(&self, version: Option<&Version>, key: &[u8]) -> bool {
        match version {
            Some(version) => version.is_live(),
            None => self.is_below(key),
        }
    }
}
