//! Sealed layers, and the store's side of a range move (R10).
//!
//! To *seal* the active layer is to make it immutable, and to start a new one. A checkpoint does
//! that, and so does a range move, which then copies no version: the new owner gets references to
//! the layers that have keys in the range. As with the checkpoint, each store reads only the keys
//! that it owns.
//!
//! ```text
//! event                  store A reads      store B reads
//! both write             active A1          active B1
//! [m, p) moves to B      A1, active A2      A1, active B1
//! [n, o) moves back      A1, B1, active A2  A1, B1, active B2
//! a checkpoint           active A3          active B3
//! ```
//!
//! The revisions of two layers can overlap, but those of one key cannot: a key's versions in a
//! layer are above **all** versions of the earlier layers that have this key.

use std::sync::Arc;

use super::Store;
use super::layer::{Layer, LayerCursor};
use super::slots::KeyEntry;
use super::version::VersionId;
use crate::types::{KeyRange, Revision};

pub(super) struct SealedLayer {
    pub(super) layer: Arc<Layer>,
    /// Whether this store has sealed it. Only that store counts its size, and passes it to a
    /// checkpoint's build.
    pub(super) is_own: bool,
    /// Key and value bytes that the layer's versions have made garbage, here and in the layers
    /// below, since it was sealed. Only the store that has sealed it measures them.
    pub(super) garbage_bytes: usize,
    /// The versions before this one have been measured.
    next_measured: VersionId,
}

impl SealedLayer {
    fn new(layer: Arc<Layer>, is_own: bool) -> SealedLayer {
        SealedLayer { layer, is_own, garbage_bytes: 0, next_measured: VersionId::default() }
    }

    /// Measures the garbage that the versions up to `upto` leave, and deducts a key visit for each.
    /// Returns whether the visits have run out first.
    fn measure_garbage(&mut self, upto: Revision, visits: &mut usize) -> bool {
        for (id, slot) in self.layer.revisions.from(self.next_measured) {
            let (revision, sub) = id;
            if revision > upto {
                break;
            }
            if *visits == 0 {
                return true;
            }
            *visits -= 1;
            self.garbage_bytes += self.layer.garbage_left_by(id, slot);
            self.next_measured = (revision, sub + 1);
        }
        false
    }
}

/// The sealed layers that have keys in a moving range.
#[derive(Debug)]
pub struct MovedLayers {
    layers: Vec<Arc<Layer>>,
    /// The revision at which the exporting store is frozen, if it is.
    frozen_at: Option<Revision>,
}

impl MovedLayers {
    /// Whether the range has no version in memory. The move has then sealed nothing.
    pub fn is_empty(&self) -> bool {
        self.layers.is_empty()
    }
}

impl Store {
    /// Returns the layers that the new owner of `range` needs. The range must have no version
    /// above `at`, and no rollback or freeze may later go below `at`. Call [`Store::own`] next.
    ///
    /// O(versions above `at` + layers · log n).
    pub fn export(&mut self, range: &KeyRange, at: Revision) -> MovedLayers {
        if self.active.has_key_in(range) {
            self.seal(at);
            assert!(!self.active.has_key_in(range), "a moving range was written above {at:?}");
        }
        let layers = self.sealed_layers().filter(|layer| layer.has_key_in(range));
        MovedLayers { layers: layers.cloned().collect(), frozen_at: self.frozen_at }
    }

    /// Adds the layers that another store has exported. Call [`Store::own`] next.
    ///
    /// # Panics
    /// If only one of the stores is frozen, or they are frozen at different revisions.
    pub fn import(&mut self, moved: MovedLayers) {
        assert_eq!(self.frozen_at, moved.frozen_at, "both must be frozen at the same revision");
        for layer in moved.layers {
            if !self.sealed_layers().any(|known| Arc::ptr_eq(known, &layer)) {
                let latest = layer.latest_revision().expect("the layer has a key");
                self.highest = self.highest.max(latest);
                self.floor = self.floor.max(latest);
                self.add_sealed(SealedLayer::new(layer, false));
            }
        }
        self.check_invariants();
    }

    /// Seals the versions up to `at`. The newer ones may still be rolled back, so they go into the
    /// new active layer. O(versions above `at`).
    pub(super) fn seal(&mut self, at: Revision) {
        assert!(at >= self.collected(), "{at:?} is already garbage collected");
        assert!(at >= self.floor, "{at:?} is below a sealed layer or the checkpoint");
        let mut above = Vec::new();
        while let Some(popped) = self.active.pop_above(at) {
            above.push(popped);
        }
        let layer = Arc::new(std::mem::take(&mut self.active));
        self.add_sealed(SealedLayer::new(layer, true));
        self.floor = at;
        for popped in above.into_iter().rev() {
            let id = popped.version.id();
            let found = self.active.locate(&popped.key);
            self.active.push(id, &popped.key, found, popped.version, popped.lower);
        }
        self.check_invariants();
    }

    /// Measures the garbage in this store's sealed layers for at most `visits` versions, and
    /// returns whether more remain. Only a checkpoint can remove that garbage, and the next one may
    /// be far off, but it must stop counting toward the quota now.
    pub(super) fn measure_sealed_garbage(&mut self, mut visits: usize) -> bool {
        let upto = self.collected();
        for sealed in &mut self.sealed {
            if sealed.is_own && sealed.measure_garbage(upto, &mut visits) {
                return true;
            }
        }
        false
    }

    /// Stops consulting other stores' layers that have no key in `ranges`. That frees nothing,
    /// because the store that has sealed a layer keeps it for the next checkpoint.
    pub(super) fn forget_layers_outside(&mut self, ranges: &[KeyRange]) {
        let is_read = |layer: &Layer| ranges.iter().any(|range| layer.has_key_in(range));
        self.sealed.retain(|sealed| sealed.is_own || is_read(&sealed.layer));
    }

    /// The number of sealed layers that a read may have to consult.
    pub fn sealed_count(&self) -> usize {
        self.sealed.len()
    }

    fn add_sealed(&mut self, sealed: SealedLayer) {
        self.sealed.push(sealed);
        self.sealed.sort_by_key(|sealed| sealed.layer.latest_revision());
    }

    /// Oldest first.
    pub(super) fn sealed_layers(&self) -> impl DoubleEndedIterator<Item = &Arc<Layer>> {
        self.sealed.iter().map(|sealed| &sealed.layer)
    }

    /// The active layer, and those that this store has sealed.
    pub(super) fn own_layers(&self) -> impl Iterator<Item = &Layer> {
        let own = self.sealed.iter().filter(|sealed| sealed.is_own);
        own.map(|sealed| &*sealed.layer).chain([&self.active])
    }

    /// The entries of `key` in the sealed layers, latest first.
    pub(super) fn sealed_entries(&self, key: &[u8]) -> impl Iterator<Item = &KeyEntry> {
        let is_readable = !self.sealed.is_empty() && self.checkpoint.owns(key);
        let sealed = if is_readable { &self.sealed[..] } else { &[] };
        sealed.iter().rev().filter_map(|sealed| sealed.layer.entry(key))
    }

    /// Scans and counts must skip the keys of a sealed layer before this one, because a partial
    /// checkpoint (see `freeze.rs`) already has their versions.
    pub(super) fn merged_end(&self, layer: &Layer) -> &[u8] {
        if self.is_frozen(layer) { self.checkpoint.merged_end() } else { &[] }
    }
}

/// A [`LayerCursor`] over the keys of a sealed layer that the store owns.
pub(super) struct SealedCursor<'a> {
    layer: &'a Layer,
    cursor: LayerCursor<'a>,
    /// The owned ranges after the one that `cursor` is in.
    owned: std::slice::Iter<'a, KeyRange>,
    start: &'a [u8],
    end: Option<&'a [u8]>,
    relevant_only: bool,
}

impl<'a> SealedCursor<'a> {
    /// Yields the keys of `range` from `start` on. With `relevant_only`, it skips those that are
    /// live neither in the layer nor below it.
    pub(super) fn new(
        store: &'a Store,
        layer: &'a Layer,
        range: &'a KeyRange,
        start: &'a [u8],
        relevant_only: bool,
    ) -> SealedCursor<'a> {
        let mut cursor = SealedCursor {
            layer,
            cursor: layer.cursor(&[], Some(&[]), relevant_only),
            owned: store.checkpoint.owned_in(range).iter(),
            start: start.max(store.merged_end(layer)),
            end: range.end.as_deref(),
            relevant_only,
        };
        cursor.find_key();
        cursor
    }

    #[inline]
    pub(super) fn peek(&self) -> Option<&'a KeyEntry> {
        self.cursor.peek()
    }

    /// Whether the next key, which must exist, is live in the layers below.
    #[inline]
    pub(super) fn is_below(&self) -> bool {
        self.cursor.is_below()
    }

    #[inline]
    pub(super) fn advance(&mut self) {
        self.cursor.advance();
        self.find_key();
    }

    /// At the end of an owned range, continues in the next one that has a key.
    #[inline]
    fn find_key(&mut self) {
        while self.peek().is_none()
            && let Some(owned) = self.owned.next()
        {
            let end = owned.end.as_deref().into_iter().chain(self.end).min();
            self.cursor = self.layer.cursor(self.start.max(&owned.start), end, self.relevant_only);
        }
    }
}
