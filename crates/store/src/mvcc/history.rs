//! Reads the versions in a key range in write order, including tombstones. An in-memory layer
//! either scans its revision index, skipping other keys, or merges the keys' version lists.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use super::frozen::FrozenView;
use super::layer::Layer;
use super::slots::{KeyEntry, SlotId};
use super::version::VersionId;
use super::{Store, Version, VersionRef};
use crate::types::{KeyRange, Revision};

/// A range with more keys than this is always read through the revision index, because merging
/// version lists must first read every key in the range.
const MERGE_KEYS_MAX: usize = 1024;
/// The cost of finding a key's first version, in units of one revision index step.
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

    /// Like [`Store::history`], but can start in the middle of a revision, and skips at most
    /// `skipped_max` versions of other keys per layer. Returns the version ID to resume from, or
    /// `None` when done.
    pub fn history_some(
        &self,
        range: &KeyRange,
        from: VersionId,
        through: Revision,
        skipped_max: usize,
        each: &mut dyn FnMut(VersionRef<'_>) -> bool,
    ) -> Option<VersionId> {
        let mut rejected = None;
        let mut accepts = |version: VersionRef<'_>| {
            rejected = (!each(version)).then(|| version.id());
            rejected.is_none()
        };
        if from.0 > through
            || from.0 <= self.checkpoint.at()
                && !self.checkpoint.history(range, from, through, &mut accepts)
        {
            return rejected;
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
        let frozen = self.frozen.as_ref().filter(|frozen| from.0 <= frozen.at);
        let next = frozen.and_then(|it| it.history(range, from, through, skipped_max, each));
        next.or_else(|| self.active.history(range, from, through, skipped_max, each))
    }
}

impl FrozenView {
    /// Like [`Store::history_some`], for the frozen versions only. If `range` spans several parts,
    /// merges the revision indexes of their layers.
    fn history(
        &self,
        range: &KeyRange,
        from: VersionId,
        through: Revision,
        skipped_max: usize,
        each: &mut dyn FnMut(VersionRef<'_>) -> bool,
    ) -> Option<VersionId> {
        let parts = self.overlapping(range);
        if let [part] = parts {
            return part.layer.history(&part.clip(range), from, through, skipped_max, each);
        }
        let mut layers: Vec<&Arc<Layer>> = Vec::new();
        for part in parts {
            if !layers.iter().any(|layer| Arc::ptr_eq(layer, &part.layer)) {
                layers.push(&part.layer);
            }
        }
        let mut indexes: Vec<_> = layers.iter().map(|layer| layer.revisions.from(from)).collect();
        let mut head = |at: usize| indexes[at].next().map(|(id, slot)| Reverse((id, slot, at)));
        let mut next: BinaryHeap<_> = (0..layers.len()).filter_map(&mut head).collect();
        let merged = std::iter::from_fn(|| {
            let Reverse((id, slot, at)) = next.pop()?;
            next.extend(head(at));
            let entry = layers[at].slots.get(slot);
            let is_read = self.layer_of(entry.key()).is_some_and(|it| Arc::ptr_eq(it, layers[at]));
            Some((id, (is_read && range.contains(entry.key())).then_some(entry)))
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
            let mut versions = versions(entry, from, through);
            return versions.find(|it| !each(it.view(entry.key()))).map(Version::id);
        }
        let (first, last) = self.ranks(range)?;
        let keys = (last.keys - first.keys) as usize;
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
            let in_range = |entry: &&KeyEntry| is_all || range.contains(entry.key());
            let entry = |slot| Some(self.slots.get(slot)).filter(in_range);
            let indexed = self.revisions.from(from).map(|(id, slot)| (id, entry(slot)));
            walk(indexed, through, skipped_max, each)
        }
    }

    fn merge_history(
        &self,
        range: &KeyRange,
        from: VersionId,
        through: Revision,
        each: &mut dyn FnMut(VersionRef<'_>) -> bool,
    ) -> Option<VersionId> {
        let mut next: BinaryHeap<Reverse<(VersionId, SlotId, usize)>> = BinaryHeap::new();
        let within = |entry: &KeyEntry, at: usize| {
            entry.versions.get(at).map(Version::id).filter(|p| p.0 <= through)
        };
        self.visit(range, false, &mut |slot, entry| {
            let at = entry.versions.before(from);
            next.extend(within(entry, at).map(|id| Reverse((id, slot, at))));
            true
        });
        while let Some(Reverse((id, slot, at))) = next.pop() {
            let entry = self.slots.get(slot);
            let version = entry.versions.get(at).expect("the heap holds valid indexes");
            if !each(version.view(entry.key())) {
                return Some(id);
            }
            let at = at + 1;
            next.extend(within(entry, at).map(|id| Reverse((id, slot, at))));
        }
        None
    }
}

/// Visits the versions that a revision index lists, as [`Store::history_some`] does. Those without
/// an entry are skipped.
fn walk<'a>(
    indexed: impl Iterator<Item = (VersionId, Option<&'a KeyEntry>)>,
    through: Revision,
    skipped_max: usize,
    each: &mut dyn FnMut(VersionRef<'_>) -> bool,
) -> Option<VersionId> {
    let mut skips_left = skipped_max;
    for (id, entry) in indexed.take_while(|(id, _)| id.0 <= through) {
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
        .map_while(|at| entry.versions.get(at))
        .take_while(move |version| version.modified() <= through)
}
