//! A store's view of the frozen layers, while a checkpoint is built from them.
//!
//! A frozen layer is immutable, so a range move cannot take keys out of it. The move transfers a
//! reference to the layer instead, restricted to the range (a *part*):
//!
//! ```text
//! event                  store A reads             store B reads
//! freeze                 all keys → layer A        all keys → layer B
//! [m, p) moves to B      [, m)    → layer A        [, m)    → layer B
//!                        [p, )    → layer A        [m, p)   → layer A
//!                                                  [p, )    → layer B
//! ```
//!
//! Each key's frozen versions stay in exactly one layer, so moves do not affect the checkpoint
//! build.

use std::borrow::Cow;
use std::sync::Arc;

use super::layer::{Layer, LayerCursor};
use super::slots::KeyEntry;
use crate::types::{KeyRange, Revision};

/// The frozen versions that one store reads.
///
/// # Invariants
/// - No part's layer has a version above `at`.
/// - `parts` are sorted and disjoint.
/// - Unless `is_shared`, the only part is all of `layer`.
/// - If `is_shared`, every part contains at least one key. An empty part could be dropped by the
///   next `clear`. If it held the last reference to its layer, the core would block to free it.
pub(super) struct FrozenView {
    /// The layer that this store froze. Its memory is attributed to this store, even if other
    /// stores read it.
    pub(super) layer: Arc<Layer>,
    /// Frozen versions are at or below this revision. The active layer's versions are above it.
    pub(super) at: Revision,
    /// A key outside all parts has no frozen version in this store.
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
        let view = FrozenView { layer, at, parts, is_shared: false };
        view.check_invariants();
        view
    }

    /// The layer that has the frozen versions of `key`, if there are any.
    #[inline]
    pub(super) fn layer_of(&self, key: &[u8]) -> Option<&Arc<Layer>> {
        if !self.is_shared {
            return Some(&self.layer);
        }
        let count = self.parts.partition_point(|part| part.range.start.as_slice() <= key);
        let part = self.parts[..count].last()?;
        if part.range.contains(key) { Some(&part.layer) } else { None }
    }

    /// The parts that overlap `range`, in key order.
    pub(super) fn overlapping(&self, range: &KeyRange) -> &[FrozenPart] {
        let is_before =
            |part: &FrozenPart| part.range.end.as_ref().is_some_and(|end| *end <= range.start);
        let rest = &self.parts[self.parts.partition_point(is_before)..];
        &rest[..rest.partition_point(|part| part.range.overlaps(range))]
    }

    /// Removes `range` from this view, for a range move. Returns the removed parts, omitting those
    /// without keys. Does nothing if `range` has no frozen key. O(parts · log n).
    pub(super) fn cut(&mut self, range: &KeyRange) -> Vec<FrozenPart> {
        let inside = self.overlapping(range).iter().filter_map(|part| part.restricted_to(range));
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
        let conflicting = self.cut(&part.range);
        assert!(conflicting.is_empty(), "two stores have keys in {:?}", part.range);
        // `cut` found no key and so did nothing, but other parts may still overlap the range.
        self.clear(&part.range);
        let index = self.parts.partition_point(|other| other.range.start < part.range.start);
        self.parts.insert(index, part);
        // Join adjacent parts of the same layer. They arise when a range moves back to this store.
        self.parts.dedup_by(|upper, lower| {
            let joins = Arc::ptr_eq(&lower.layer, &upper.layer)
                && lower.range.end.as_ref() == Some(&upper.range.start);
            if joins {
                lower.range.end = upper.range.end.take();
            }
            joins
        });
        self.check_invariants();
    }

    /// Removes `range` from the parts, and drops those that are left without a key.
    fn clear(&mut self, range: &KeyRange) {
        self.is_shared = true;
        let before = KeyRange { start: Vec::new(), end: Some(range.start.clone()) };
        let mut kept: Vec<_> =
            self.parts.iter().filter_map(|part| part.restricted_to(&before)).collect();
        if let Some(end) = &range.end {
            let after = KeyRange { start: end.clone(), end: None };
            kept.extend(self.parts.iter().filter_map(|part| part.restricted_to(&after)));
        }
        self.parts = kept;
        self.check_invariants();
    }

    fn check_invariants(&self) {
        debug_assert!(
            self.parts.iter().all(|part| part.layer.latest_revision() <= Some(self.at)),
            "a frozen version is above {:?}",
            self.at
        );
        debug_assert!(
            self.parts.is_sorted_by(FrozenPart::precedes),
            "frozen parts must be sorted and disjoint"
        );
        if self.is_shared {
            debug_assert!(
                self.parts.iter().all(|part| part.layer.first_slot(&part.range).is_some()),
                "a frozen part has no key"
            );
        } else {
            debug_assert_eq!(self.parts.len(), 1, "only a range move divides a frozen layer");
        }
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

    fn precedes(&self, other: &FrozenPart) -> bool {
        self.range.end.as_ref().is_some_and(|end| *end <= other.range.start)
    }

    /// This part restricted to `range`, unless it has no key there.
    fn restricted_to(&self, range: &KeyRange) -> Option<FrozenPart> {
        let range = self.range.intersect(range)?;
        self.layer.first_slot(&range)?;
        Some(FrozenPart { range, layer: Arc::clone(&self.layer) })
    }
}

/// A [`LayerCursor`] that spans several `FrozenPart`s, in key order.
pub(super) struct FrozenCursor<'a> {
    cursor: Option<LayerCursor<'a>>,
    parts: std::slice::Iter<'a, FrozenPart>,
    range: &'a KeyRange,
    from: &'a [u8],
    relevant_only: bool,
}

impl<'a> FrozenCursor<'a> {
    /// All `parts` must overlap `range`. The keys before `from` are skipped. With `relevant_only`,
    /// so are the keys that are live neither in their frozen layer nor in the checkpoint.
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
        if let Some(cursor) = &mut self.cursor {
            cursor.advance();
        }
        if self.parts.len() > 0 && self.peek().is_none() {
            self.next_part();
        }
    }

    /// Moves to the next part that has a key to yield.
    fn next_part(&mut self) {
        for part in self.parts.by_ref() {
            let start = part.range.start.as_slice().max(&self.range.start).max(self.from);
            let end = [&part.range.end, &self.range.end].into_iter().flatten().min();
            let cursor = part.layer.cursor(start, end.map(Vec::as_slice), self.relevant_only);
            if cursor.peek().is_some() {
                self.cursor = Some(cursor);
                return;
            }
        }
        self.cursor = None;
    }
}
