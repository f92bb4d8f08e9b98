//! A store's view of the frozen layers, while a checkpoint is built from them.
//!
//! A frozen layer is immutable, so a range move cannot take keys out of it. The move transfers a
//! reference to the layer instead, restricted to the range:
//!
//! ```text
//!                        store A                  store B
//! freeze                 all keys → layer A       all keys → layer B
//! [m, p) moves to B      [, m)    → layer A       [, m)    → layer B
//!                        [p, )    → layer A       [m, p)   → layer A
//!                                                 [p, )    → layer B
//! ```
//!
//! The layers themselves keep disjoint keys, so the checkpoint build is unaffected.

use std::borrow::Cow;
use std::sync::Arc;

use super::layer::{Layer, LayerCursor};
use super::slots::KeyEntry;
use crate::types::{KeyRange, Revision};

pub(super) struct FrozenView {
    /// The layer that this store froze. Its memory counts for this store, whoever reads it.
    pub(super) layer: Arc<Layer>,
    /// The frozen versions are at or below this revision, those of the active layer above.
    pub(super) at: Revision,
    /// Sorted and disjoint. A key outside all parts has no frozen version in this store.
    ///
    /// A part of another store's layer always has a key. Discarding a piece without keys therefore
    /// never drops the last reference to a layer, which would block the core.
    pub(super) parts: Vec<FrozenPart>,
    /// Whether frozen versions have moved to or from this store.
    pub(super) is_shared: bool,
}

/// The keys of `layer` in `range`.
pub(super) struct FrozenPart {
    pub(super) range: KeyRange,
    pub(super) layer: Arc<Layer>,
}

impl FrozenView {
    pub(super) fn new(layer: Layer, at: Revision) -> FrozenView {
        let layer = Arc::new(layer);
        let parts = vec![FrozenPart { range: KeyRange::all(), layer: Arc::clone(&layer) }];
        FrozenView { layer, at, parts, is_shared: false }
    }

    /// The layer that has the frozen versions of `key`, if there are any.
    #[inline]
    pub(super) fn layer_of(&self, key: &[u8]) -> Option<&Arc<Layer>> {
        if !self.is_shared {
            return Some(&self.layer);
        }
        let count = self.parts.partition_point(|part| part.range.start.as_slice() <= key);
        self.parts[..count].last().filter(|part| part.range.contains(key)).map(|part| &part.layer)
    }

    /// The parts that overlap `range`, in key order.
    pub(super) fn overlapping(&self, range: &KeyRange) -> &[FrozenPart] {
        let is_before =
            |part: &FrozenPart| part.range.end.as_ref().is_some_and(|end| *end <= range.start);
        let rest = &self.parts[self.parts.partition_point(is_before)..];
        &rest[..rest.partition_point(|part| part.range.overlaps(range))]
    }

    /// Removes and returns the parts of `range` that have keys. O(parts · log n).
    pub(super) fn cut(&mut self, range: &KeyRange) -> Vec<FrozenPart> {
        let inside = self.overlapping(range).iter().filter_map(|part| part.piece(range));
        let inside: Vec<FrozenPart> = inside.collect();
        if !inside.is_empty() {
            self.clear(range);
        }
        inside
    }

    /// Adds a part that another store has cut out.
    ///
    /// # Panics
    /// If this store has a frozen key in the part's range.
    pub(super) fn splice(&mut self, part: FrozenPart) {
        assert!(self.cut(&part.range).is_empty(), "two stores have keys in {:?}", part.range);
        self.clear(&part.range);
        let at = self.parts.partition_point(|other| other.range.start < part.range.start);
        self.parts.insert(at, part);
        // Rejoin the neighbors of a range that has moved back.
        self.parts.dedup_by(|upper, lower| {
            let joins = Arc::ptr_eq(&lower.layer, &upper.layer)
                && lower.range.end.as_ref() == Some(&upper.range.start);
            if joins {
                lower.range.end = upper.range.end.take();
            }
            joins
        });
    }

    /// Removes `range` from the parts.
    fn clear(&mut self, range: &KeyRange) {
        self.is_shared = true;
        let below = KeyRange { start: Vec::new(), end: Some(range.start.clone()) };
        let above = range.end.clone().map(|start| KeyRange { start, end: None });
        let pieces = |side| self.parts.iter().filter_map(move |part| part.piece(side));
        self.parts = std::iter::once(&below).chain(&above).flat_map(pieces).collect();
    }
}

impl FrozenPart {
    /// The intersection with `range`, which must overlap this part.
    pub(super) fn clip<'a>(&self, range: &'a KeyRange) -> Cow<'a, KeyRange> {
        if self.range.covers(range) {
            return Cow::Borrowed(range);
        }
        Cow::Owned(self.range.intersect(range).expect("the ranges overlap"))
    }

    /// This part restricted to `range`, unless it has no key there.
    fn piece(&self, range: &KeyRange) -> Option<FrozenPart> {
        let range = self.range.intersect(range)?;
        self.layer.first_slot(&range)?;
        Some(FrozenPart { range, layer: Arc::clone(&self.layer) })
    }
}

/// A [`LayerCursor`] over consecutive parts.
pub(super) struct FrozenCursor<'a> {
    cursor: Option<LayerCursor<'a>>,
    parts: std::slice::Iter<'a, FrozenPart>,
    range: &'a KeyRange,
    from: &'a [u8],
    relevant_only: bool,
}

impl<'a> FrozenCursor<'a> {
    /// All `parts` must overlap `range`. The keys before `from` are skipped.
    pub(super) fn new(
        parts: &'a [FrozenPart],
        range: &'a KeyRange,
        from: &'a [u8],
        relevant_only: bool,
    ) -> Self {
        let mut cursor =
            FrozenCursor { cursor: None, parts: parts.iter(), range, from, relevant_only };
        cursor.next_part();
        cursor
    }

    #[inline]
    pub(super) fn peek(&self) -> Option<&'a KeyEntry> {
        self.cursor.as_ref()?.peek()
    }

    /// Whether the next key, which must exist, is live in the checkpoint.
    #[inline]
    pub(super) fn is_below(&self) -> bool {
        self.cursor.as_ref().is_some_and(LayerCursor::is_below)
    }

    #[inline]
    pub(super) fn advance(&mut self) {
        self.cursor.iter_mut().for_each(LayerCursor::advance);
        if self.parts.len() > 0 && self.peek().is_none() {
            self.next_part();
        }
    }

    fn next_part(&mut self) {
        let cursor = |part: &'a FrozenPart| {
            let start = part.range.start.as_slice().max(&self.range.start).max(self.from);
            let end = [&part.range.end, &self.range.end].into_iter().flatten().min();
            part.layer.cursor(start, end.map(Vec::as_slice), self.relevant_only)
        };
        self.cursor = self.parts.by_ref().map(cursor).find(|cursor| cursor.peek().is_some());
    }
}
