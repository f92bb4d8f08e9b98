//! Applies changes and a compaction to blocks in memory. Builds use it, and so does the loading of a
//! [delta](super::deltas), so both arrive at the same versions.
//!
//! Each change is a version. It replaces the version of its key with the same ID, whose value has
//! then moved, and is added if there is none. Garbage is the versions that a compaction removes.

use std::cmp::Ordering;
use std::iter::Peekable;

use super::super::version::{VersionId, VersionRef};
use super::ValueSettings;
use super::builder::{BlockSlice, Blocks, Builder};
use super::loaded::LoadedView;
use crate::probe::visit_entries;
use crate::types::Revision;

/// Whether a compaction at `compacted` removes `version`. `next` is the revision of the key's next
/// version, if there is one.
///
/// A compaction keeps all versions at or above `compacted`. It keeps an older version only if a
/// read at `compacted` returns it, which rules out tombstones and superseded versions.
pub(in crate::mvcc) fn is_garbage(
    version: &VersionRef<'_>,
    next: Option<Revision>,
    compacted: Revision,
) -> bool {
    version.modified < compacted
        && (version.is_tombstone() || next.is_some_and(|next| next <= compacted))
}

/// Pairs each version of a key with the revision of the key's next version. The last of `versions`
/// is paired with `after`.
pub(in crate::mvcc) fn with_next<'a>(
    versions: impl Iterator<Item = VersionRef<'a>>,
    after: Option<Revision>,
) -> impl Iterator<Item = (VersionRef<'a>, Option<Revision>)> {
    let mut versions = versions.peekable();
    std::iter::from_fn(move || {
        let version = versions.next()?;
        Some((version, versions.peek().map(|next| next.modified).or(after)))
    })
}

/// Returns the blocks that result from `old` with `changes`, after a compaction at `compacted`.
/// `old` must begin and end with whole keys. `changes` must be sorted by key and then by ID.
///
/// A block of `old` is reused, unless one of these applies:
///
/// - It has garbage, or a change is in its range.
/// - It follows an undersized block, with which it is then merged.
/// - It continues a key whose earlier blocks were all garbage.
///
/// If a key spans several blocks, new versions change only the last of them. A compaction drops the
/// key's oldest blocks whole, and changes only the first one that remains.
pub(in crate::mvcc) fn merge<'a>(
    old: BlockSlice<'a>,
    changes: impl Iterator<Item = VersionRef<'a>>,
    compacted: Revision,
    settings: &'a ValueSettings,
) -> Blocks {
    let builder = Builder::new(settings.block_bytes);
    let mut merge = Merge { builder, changes: changes.peekable(), compacted, settings };
    for (number, descriptor) in old.descriptors.iter().enumerate() {
        let continues = number > 0 && old.descriptors[number - 1].keys == 0;
        if descriptor.keys == 0 {
            merge.add_overflow_block(old, number, continues);
            continue;
        }
        let end = old.descriptors.get(number + 1).map(|next| &next.first_key[..]);
        let lost_earlier_blocks = continues && !merge.builder.overflows();
        let is_changed =
            merge.next_key_before(end).is_some() || descriptor.garbage_from <= compacted;
        if is_changed || lost_earlier_blocks || merge.builder.is_small() {
            merge.rewrite(old.view(number), descriptor.garbage_from <= compacted);
            merge.add_new_keys(end);
            merge.builder.end_block();
        } else {
            merge.builder.reuse(descriptor, &old.loaded[number]);
        }
    }
    merge.add_new_keys(None);
    merge.builder.finish()
}

struct Merge<'a, C: Iterator> {
    builder: Builder,
    /// Those that have not been added yet.
    changes: Peekable<C>,
    compacted: Revision,
    settings: &'a ValueSettings,
}

impl<'a, C: Iterator<Item = VersionRef<'a>>> Merge<'a, C> {
    /// Reuses or rewrites a block whose only key continues in the next block.
    fn add_overflow_block(&mut self, old: BlockSlice<'a>, number: usize, continues: bool) {
        let descriptor = &old.descriptors[number];
        let key = &descriptor.first_key[..];
        self.add_new_keys(Some(key));
        let view = old.view(number);
        let end = old.view(number + 1).id(0).expect("verified");
        let is_changed = self.changes.peek().is_some_and(|it| it.key == key && it.id() < end);
        // The block is marked as a continuation, but all earlier blocks of its key were garbage.
        let lost_earlier_blocks = continues && !self.builder.overflows();
        if is_changed || lost_earlier_blocks || self.starts_with_garbage(view, 0, Some(end.0)) {
            visit_entries(view.versions());
            self.add_key(key, view.key_versions(0), Some(end));
        } else {
            self.builder.reuse(descriptor, &old.loaded[number]);
        }
    }

    /// Adds the keys of a block, merged with the changes up to its last key.
    fn rewrite(&mut self, view: LoadedView<'a>, has_garbage: bool) {
        visit_entries(view.versions());
        if self.builder.overflows() {
            return self.add_key(view.keys.key(0), view.key_versions(0), None);
        }
        let source = self.builder.source(view);
        let count = view.keys.keys();
        // The keys before this one have been added.
        let mut next = 0;
        while next < count {
            let change = self.changes.peek().map(|change| (change.key, view.keys.find(change.key)));
            let unchanged_end = change.map_or(count, |(_, found)| found.unwrap_or_else(|k| k));
            if has_garbage {
                let unchanged = next..unchanged_end;
                for k in unchanged {
                    if source.has_history(k) && self.starts_with_garbage(view, k, None) {
                        self.builder.copy(&source, next..k);
                        self.add_key(view.keys.key(k), view.key_versions(k), None);
                        next = k + 1;
                    }
                }
            }
            self.builder.copy(&source, next..unchanged_end);
            next = unchanged_end;
            match change {
                Some((key, Ok(k))) => {
                    self.add_key(key, view.key_versions(k), None);
                    next += 1;
                }
                Some((key, Err(k))) if k < count => self.add_key(key, std::iter::empty(), None),
                _ => {}
            }
        }
    }

    /// Whether key `k` has garbage. That is always its oldest versions. `after` is the revision of its
    /// first version in the next block, if it continues there.
    fn starts_with_garbage(&self, view: LoadedView<'a>, k: usize, after: Option<Revision>) -> bool {
        let versions = view.versions_of(k);
        let next = if versions.len() > 1 { view.id(versions.start + 1) } else { None };
        let oldest = view.version(k, versions.start).expect("verified");
        is_garbage(&oldest, next.map(|(revision, _)| revision).or(after), self.compacted)
    }

    /// The key of the next change, if it is before `end`. An `end` of `None` is unbounded.
    fn next_key_before(&mut self, end: Option<&[u8]>) -> Option<&'a [u8]> {
        let key = self.changes.peek()?.key;
        end.is_none_or(|end| key < end).then_some(key)
    }

    /// Adds the remaining changes before the key `end`. None of their keys may be in a block.
    fn add_new_keys(&mut self, end: Option<&[u8]>) {
        while let Some(key) = self.next_key_before(end) {
            self.add_key(key, std::iter::empty(), None);
        }
    }

    /// Adds the versions of `key` in a block, merged with its changes, except for garbage. If the key
    /// continues in the next block, `end` is the ID of its first version there.
    fn add_key(
        &mut self,
        key: &[u8],
        versions: impl Iterator<Item = VersionRef<'a>>,
        end: Option<VersionId>,
    ) {
        let Merge { builder, changes, compacted, settings } = self;
        let mut versions = versions.peekable();
        let belongs =
            |change: &&VersionRef<'_>| change.key == key && end.is_none_or(|end| change.id() < end);
        let merged = std::iter::from_fn(|| {
            let Some(change) = changes.peek().filter(belongs) else { return versions.next() };
            match versions.peek().map(|version| version.id().cmp(&change.id())) {
                Some(Ordering::Less) => versions.next(),
                Some(Ordering::Equal) => versions.next().and(changes.next()),
                Some(Ordering::Greater) | None => changes.next(),
            }
        });
        let next_from = end.map(|(revision, _)| revision);
        let kept = with_next(merged, next_from).filter_map(|(version, next)| {
            if !is_garbage(&version, next, *compacted) {
                return Some(version);
            }
            if let Some(value) = version.stored() {
                settings.cache.remove(&value);
            }
            None
        });
        builder.add(key, kept, next_from);
    }
}
