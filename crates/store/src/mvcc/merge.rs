//! A merging iterator over all layers of a store.

use std::cmp::Ordering;

use super::frozen::FrozenCursor;
use super::layer::LayerCursor;
use super::owned_checkpoint::OwnedKeys;
use super::slots::KeyEntry;
use super::{Store, VersionRef};
use crate::types::{KeyRange, Revision};

/// Yields each key in a range once, in order, across all layers.
pub(super) struct LayerMerge<'a> {
    active: LayerCursor<'a>,
    frozen: FrozenCursor<'a>,
    checkpoint: OwnedKeys<'a>,
    /// The length of the active or frozen key that the last `next` compared with the checkpoint's
    /// next key, or 0 if there was none. Scans charge it to their budget, because long keys are
    /// slow to compare.
    pub(super) compared_bytes: usize,
}

impl<'a> LayerMerge<'a> {
    /// `relevant_only` skips the keys of an in-memory layer that are live neither there nor in the
    /// layers below. It is valid only when reading the latest versions.
    pub(super) fn new(
        store: &'a Store,
        range: &'a KeyRange,
        relevant_only: bool,
    ) -> LayerMerge<'a> {
        LayerMerge::with_checkpoint(
            store,
            range,
            &range.start,
            store.checkpoint.keys(range),
            relevant_only,
        )
    }

    /// Like [`LayerMerge::new`], but begins at the key `start`. `start` must be in `range`.
    pub(super) fn starting_at(
        store: &'a Store,
        range: &'a KeyRange,
        start: &'a [u8],
        relevant_only: bool,
    ) -> LayerMerge<'a> {
        let rest = KeyRange { start: start.to_vec(), end: range.end.clone() };
        LayerMerge::with_checkpoint(
            store,
            range,
            start,
            store.checkpoint.keys(&rest),
            relevant_only,
        )
    }

    fn with_checkpoint(
        store: &'a Store,
        range: &'a KeyRange,
        start: &'a [u8],
        checkpoint: OwnedKeys<'a>,
        relevant_only: bool,
    ) -> LayerMerge<'a> {
        // A partial checkpoint (see `freeze.rs`) already has the frozen versions of the keys before
        // `merged_end`.
        let frozen_start = start.max(store.checkpoint.merged_end());
        LayerMerge {
            active: store.active.cursor(start, range.end.as_deref(), relevant_only),
            frozen: FrozenCursor::new(
                store.frozen_parts(range),
                range,
                frozen_start,
                relevant_only,
            ),
            checkpoint,
            compared_bytes: 0,
        }
    }

    /// Peeks at the next key, live or not.
    pub(super) fn next_key(&mut self) -> Option<&'a [u8]> {
        let active = self.active.peek().map(KeyEntry::key);
        let frozen = self.frozen.peek().map(KeyEntry::key);
        let checkpoint = self.checkpoint.peek().map(|key| key.key());
        [active, frozen, checkpoint].into_iter().flatten().min()
    }

    /// Consumes the next key and returns its version visible at `at`. Returns `Some(None)` if the
    /// key is not live at `at`, and `None` at the end.
    pub(super) fn next(&mut self, at: Revision) -> Option<Option<VersionRef<'a>>> {
        self.compared_bytes = 0;
        let active = self.active.peek();
        let frozen = self.frozen.peek();
        // `first` is the entry with the lower of the two layers' next keys. `active` and `frozen`
        // stay set only if their layer has that key.
        let (first, active, frozen) = match (active, frozen) {
            (None, None) => return self.next_of_checkpoint(at),
            (Some(active), None) => (active, Some(active), None),
            (None, Some(frozen)) => (frozen, None, Some(frozen)),
            (Some(active), Some(frozen)) => match active.key().cmp(frozen.key()) {
                Ordering::Less => (active, Some(active), None),
                Ordering::Equal => (active, Some(active), Some(frozen)),
                Ordering::Greater => (frozen, None, Some(frozen)),
            },
        };
        self.compared_bytes = first.key().len();
        // `is_ahead` means that the key is live in the checkpoint, so the checkpoint cursor has yet
        // to pass it. The cursor can then usually compare four bytes (see `search::hint`) instead
        // of whole keys. The flag comes from the lowest in-memory layer that has the key.
        let is_ahead =
            if frozen.is_some() { self.frozen.is_below() } else { self.active.is_below() };
        let order = self.checkpoint.compare(first.key(), is_ahead);
        if order == Some(Ordering::Less) {
            return self.next_of_checkpoint(at);
        }
        if active.is_some() {
            self.active.advance();
        }
        if frozen.is_some() {
            self.frozen.advance();
        }
        let in_checkpoint = order == Some(Ordering::Equal);
        let mut entries = [active, frozen].into_iter().flatten();
        let Some(version) = entries.find_map(|entry| entry.versions.at(at)) else {
            return if in_checkpoint { self.next_of_checkpoint(at) } else { Some(None) };
        };
        if in_checkpoint {
            debug_assert_eq!(self.checkpoint.peek().map(|key| key.key()), Some(first.key()));
            self.checkpoint.advance();
        }
        let visible = if version.is_live() { Some(version.view(first.key())) } else { None };
        Some(visible)
    }

    /// Like [`LayerMerge::next`], for the checkpoint's next key. Used when no in-memory layer has a
    /// version of that key at or before `at`.
    fn next_of_checkpoint(&mut self, at: Revision) -> Option<Option<VersionRef<'a>>> {
        let version = self.checkpoint.peek()?.at(at);
        self.checkpoint.advance();
        Some(version.filter(|version| !version.is_tombstone()))
    }
}
