//! Reads the versions in a key range in write order, including tombstones.
//!
//! An in-memory layer has two ways to do that. It either scans its revision index and skips the
//! keys outside the range, or merges the version lists of the keys in the range.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::layer::Layer;
use super::slots::{KeyEntry, SlotId};
use super::version::VersionId;
use super::{Store, Version, VersionRef};
use crate::types::{KeyRange, Revision};

/// A range with more keys than this is always read through the revision index, because merging
/// version lists must first read every key in the range.
const MERGE_KEYS_MAX: usize = 1024;
/// The cost per key of merging version lists, relative to reading one entry of the revision index.
/// Used to choose the cheaper of the two methods.
const KEY_COST: usize = 4;

impl Store {
    /// Visits the versions in `range` with revisions in `from..=through`, in version ID order and
    /// including tombstones, until `each` returns false.
    ///
    /// Either scans the revision index or merges the keys' version lists, whichever is cheaper.
    /// O(log n + versions visited) for a single key. Versions below the last compaction may be
    /// missing.
    pub fn history(
        &self,
        range: &KeyRange,
        from: Revision,
        through: Revision,
        each: &mut dyn FnMut(VersionRef<'_>) -> bool,
    ) {
        self.history_some(range, (from, 0), through, usize::MAX, each);
    }

    /// Like [`Store::history`], but can start in the middle of a revision, and bounds its work: it
    /// stops once it has skipped `skipped_max` versions of keys outside `range` in an in-memory
    /// layer. Returns the version ID to resume from, or `None` when done. If `each`
    /// returned false, that is the ID of the version it was given, so resuming visits that version
    /// again.
    pub fn history_some(
        &self,
        range: &KeyRange,
        from: VersionId,
        through: Revision,
        skipped_max: usize,
        each: &mut dyn FnMut(VersionRef<'_>) -> bool,
    ) -> Option<VersionId> {
        let (from_revision, _) = from;
        if from_revision > through {
            return None;
        }
        if from_revision <= self.checkpoint.at()
            && let Some(resume_from) = self.checkpoint.history(range, from, through, each)
        {
            return Some(resume_from);
        }
        self.history_in_memory(range, from, through, skipped_max, each)
    }

    /// Like [`Store::history_some`], but ignores the checkpoint.
    pub(super) fn history_in_memory(
        &self,
        range: &KeyRange,
        from: VersionId,
        through: Revision,
        skipped_max: usize,
        each: &mut dyn FnMut(VersionRef<'_>) -> bool,
    ) -> Option<VersionId> {
        if self.sealed.is_empty() {
            return self.active.history(range, from, through, skipped_max, each);
        }
        let (from_revision, _) = from;
        let is_needed = |layer: &&Layer| {
            layer.latest_revision() >= Some(from_revision)
                && layer.revisions.first_revision() <= Some(through)
                && layer.has_key_in(range)
        };
        let layers = self.sealed_layers().map(|layer| &**layer).chain([&self.active]);
        let layers: Vec<&Layer> = layers.filter(is_needed).collect();
        // Layers that were written at the same time by different stores must be merged.
        let is_sequence = range.as_single().is_some()
            || layers.is_sorted_by(|a, b| a.latest_revision() < b.revisions.first_revision());
        if is_sequence && let [owned] = self.checkpoint.owned_in(range) {
            let range = owned.intersect(range).expect("the ranges overlap");
            let read = |layer: &Layer| layer.history(&range, from, through, skipped_max, each);
            return layers.into_iter().find_map(read);
        }
        let mut indexes: Vec<_> = layers.iter().map(|layer| layer.revisions.from(from)).collect();
        // A min-heap of each layer's next version, with its slot and the layer's number.
        let mut next = BinaryHeap::new();
        for (number, index) in indexes.iter_mut().enumerate() {
            if let Some((id, slot)) = index.next() {
                next.push(Reverse((id, slot, number)));
            }
        }
        let merged = std::iter::from_fn(|| {
            let Reverse((id, slot, number)) = next.pop()?;
            if let Some((next_id, next_slot)) = indexes[number].next() {
                next.push(Reverse((next_id, next_slot, number)));
            }
            let entry = layers[number].slots.get(slot);
            let is_wanted = range.contains(entry.key()) && self.checkpoint.owns(entry.key());
            Some((id, is_wanted.then_some(entry)))
        });
        walk(merged, through, skipped_max, each)
    }
}

impl Layer {
    /// Like [`Store::history_some`], for this layer only.
    fn history(
        &self,
        range: &KeyRange,
        from: VersionId,
        through: Revision,
        skipped_max: usize,
        each: &mut dyn FnMut(VersionRef<'_>) -> bool,
    ) -> Option<VersionId> {
        if let Some(key) = range.as_single() {
            let entry = self.entry(key)?;
            for version in versions(entry, from, through) {
                if !each(version.view(entry.key())) {
                    return Some(version.id());
                }
            }
            return None;
        }
        let keys = self.count_keys(range).keys as usize;
        let merge_cost = keys * KEY_COST;
        if keys == 0 {
            return None;
        }
        if keys <= MERGE_KEYS_MAX
            && self.revisions.estimate_count(from, through, merge_cost) >= merge_cost
        {
            self.merge_history(range, from, through, each)
        } else {
            let is_all = *range == KeyRange::all();
            let indexed = self.revisions.from(from).map(|(id, slot)| {
                let entry = self.slots.get(slot);
                let is_wanted = is_all || range.contains(entry.key());
                (id, is_wanted.then_some(entry))
            });
            walk(indexed, through, skipped_max, each)
        }
    }

    /// Like [`Layer::history`], by merging the version lists of all keys in `range`.
    fn merge_history(
        &self,
        range: &KeyRange,
        from: VersionId,
        through: Revision,
        each: &mut dyn FnMut(VersionRef<'_>) -> bool,
    ) -> Option<VersionId> {
        // A min-heap of each key's next version, with its slot and its index in the version list.
        let mut next: BinaryHeap<Reverse<(VersionId, SlotId, usize)>> = BinaryHeap::new();
        let wanted_id = |entry: &KeyEntry, index: usize| {
            let (revision, sub) = entry.versions.get(index)?.id();
            if revision <= through { Some((revision, sub)) } else { None }
        };
        self.visit(range, false, &mut |slot, entry| {
            let index = entry.versions.before(from);
            if let Some(id) = wanted_id(entry, index) {
                next.push(Reverse((id, slot, index)));
            }
            true
        });
        while let Some(Reverse((id, slot, index))) = next.pop() {
            let entry = self.slots.get(slot);
            let version = entry.versions.get(index).expect("the heap holds valid indexes");
            if !each(version.view(entry.key())) {
                return Some(id);
            }
            if let Some(id) = wanted_id(entry, index + 1) {
                next.push(Reverse((id, slot, index + 1)));
            }
        }
        None
    }
}

/// Visits the versions in `indexed`, and stops and returns as [`Store::history_some`] does. An item
/// without a `KeyEntry` is a version of an unwanted key, and counts towards `skipped_max`.
fn walk<'a>(
    indexed: impl Iterator<Item = (VersionId, Option<&'a KeyEntry>)>,
    through: Revision,
    skipped_max: usize,
    each: &mut dyn FnMut(VersionRef<'_>) -> bool,
) -> Option<VersionId> {
    let mut skips_left = skipped_max;
    for (id, entry) in indexed.take_while(|((revision, _), _)| *revision <= through) {
        if skips_left == 0 {
            return Some(id);
        }
        let Some(entry) = entry else {
            skips_left -= 1;
            continue;
        };
        let version = entry.version_at(id).expect("the revision index is exact");
        if !each(version.view(entry.key())) {
            return Some(id);
        }
    }
    None
}

fn versions(
    entry: &KeyEntry,
    from: VersionId,
    through: Revision,
) -> impl Iterator<Item = &Version> {
    let first = entry.versions.before(from);
    (first..)
        .map_while(|index| entry.versions.get(index))
        .take_while(move |version| version.modified() <= through)
}
