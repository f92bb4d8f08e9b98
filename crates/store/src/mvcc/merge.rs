//! A merging iterator over all layers of a store.

use std::cmp::Ordering;

use super::layer::LayerCursor;
use super::owned_checkpoint::OwnedKeys;
use super::sealed::SealedCursor;
use super::slots::KeyEntry;
use super::{Store, VersionRef};
use crate::probe::visit_entries;
use crate::types::{KeyRange, Revision};

/// Yields each key in a range once, in order, across all layers.
pub(super) struct LayerMerge<'a> {
    active: LayerCursor<'a>,
    /// Latest first.
    sealed: Vec<SealedCursor<'a>>,
    checkpoint: OwnedKeys<'a>,
    /// The length of the in-memory key that the last `next` compared with the checkpoint's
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
        let sealed = store.sealed_layers().rev();
        let sealed = sealed.map(|it| SealedCursor::new(store, it, range, start, relevant_only));
        LayerMerge {
            active: store.active.cursor(start, range.end.as_deref(), relevant_only),
            sealed: sealed.filter(|cursor| cursor.peek().is_some()).collect(),
            checkpoint,
            compared_bytes: 0,
        }
    }

    /// Peeks at the next key, live or not.
    pub(super) fn next_key(&mut self) -> Option<&'a [u8]> {
        let entries = self.sealed.iter().filter_map(SealedCursor::peek).chain(self.active.peek());
        let checkpoint = self.checkpoint.peek().map(|key| key.key());
        entries.map(KeyEntry::key).chain(checkpoint).min()
    }

    /// Consumes the next key and returns its version visible at `at`. Returns `Some(None)` if the
    /// key is not live at `at`, and `None` at the end.
    pub(super) fn next(&mut self, at: Revision) -> Option<Option<VersionRef<'a>>> {
        visit_entries(1);
        self.compared_bytes = 0;
        // `first` is the lowest key in memory. `is_ahead` means that it is live in the checkpoint,
        // so the checkpoint cursor has yet to pass it. The cursor can then usually compare four
        // bytes (see `search::hint`) instead of whole keys. Both come from the lowest in-memory
        // layer that has the key.
        let mut first = self.active.peek();
        let mut is_ahead = first.is_some() && self.active.is_below();
        for cursor in &self.sealed {
            if let Some(entry) = cursor.peek()
                && first.is_none_or(|first| entry.key() <= first.key())
            {
                first = Some(entry);
                is_ahead = cursor.is_below();
            }
        }
        let Some(first) = first else { return self.next_of_checkpoint(at) };
        self.compared_bytes = first.key().len();
        let order = self.checkpoint.compare(first.key(), is_ahead);
        if order == Some(Ordering::Less) {
            return self.next_of_checkpoint(at);
        }
        let is_first =
            |entry: &&KeyEntry| std::ptr::eq(*entry, first) || entry.key() == first.key();
        let mut version = None;
        if let Some(entry) = self.active.peek().filter(is_first) {
            version = entry.versions.at(at);
            self.active.advance();
        }
        for cursor in &mut self.sealed {
            if let Some(entry) = cursor.peek().filter(is_first) {
                version = version.or_else(|| entry.versions.at(at));
                cursor.advance();
            }
        }
        let in_checkpoint = order == Some(Ordering::Equal);
        let Some(version) = version else {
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
