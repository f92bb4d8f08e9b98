//! A store's side of checkpointing: freezing the active layer, and swapping in the new checkpoint.
//! During the build, a *partial* checkpoint can replace the old one. A partial checkpoint includes
//! the frozen versions only for the keys that sort before its `merged_end` key.
//!
//! ```text
//! step                         replaces                        with
//! freeze at revision R         active layer                    frozen (up to R) + active (above R)
//! partial swap (0 or more)     checkpoint                      partial checkpoint
//! final swap                   frozen layer + checkpoint       checkpoint at R
//! ```

use std::sync::Arc;

use super::Store;
use super::checkpoint::Checkpoint;
use super::frozen::FrozenView;
use super::layer::Layer;
use crate::types::{KeyRange, LeaseId, Revision};

/// The data that a new checkpoint replaced. It is returned so that the caller can drop it on
/// another thread, because freeing it is slow.
#[derive(Debug)]
pub struct ReplacedLayers {
    /// The layer that this store froze. After a partial swap, the store still holds it too.
    pub layer: Arc<Layer>,
    /// The frozen layers that this store was reading. After a range move, they include layers that
    /// other stores froze. Empty after a partial swap, because the store still reads them.
    pub referenced: Vec<Arc<Layer>>,
    pub checkpoint: Option<Arc<Checkpoint>>,
}

impl Store {
    /// Moves all versions up to `at` into the immutable [frozen](Store::frozen) layer, and newer
    /// ones into a new active layer. O(versions above `at`).
    ///
    /// # Panics
    /// If there already is a frozen layer, or if `at` is below the collection bound or the last
    /// checkpoint.
    pub fn freeze(&mut self, at: Revision) {
        assert!(self.frozen.is_none(), "one checkpoint at a time");
        assert!(at >= self.collected(), "{at:?} is already garbage collected");
        assert!(at >= self.floor(), "{at:?} is below the last checkpoint");
        let mut above = Vec::new();
        while let Some(popped) = self.active.pop_above(at) {
            above.push(popped);
        }
        let layer = std::mem::take(&mut self.active);
        self.frozen = Some(FrozenView::new(layer, at));
        for popped in above.into_iter().rev() {
            let id = popped.version.id();
            let found = self.active.locate(&popped.key);
            self.active.push(id, &popped.key, found, popped.version, popped.lower);
        }
        self.check_invariants();
    }

    /// The layer that this store froze, regardless of later range moves.
    pub fn frozen(&self) -> Option<&Arc<Layer>> {
        self.frozen.as_ref().map(|frozen| &frozen.layer)
    }

    /// Replaces the frozen layer and the old checkpoint with the checkpoint built from them, and
    /// returns what was replaced. A [partial](Checkpoint::is_partial) checkpoint replaces only the
    /// old checkpoint, and the frozen layer stays.
    ///
    /// # Panics
    /// If there is no frozen layer, or the checkpoint has the wrong revision. A complete checkpoint
    /// must have the frozen layer's revision, and a partial one the old checkpoint's.
    pub fn swap(&mut self, checkpoint: Arc<Checkpoint>) -> ReplacedLayers {
        let frozen = self.frozen.as_ref().expect("a layer was frozen");
        let layer = Arc::clone(&frozen.layer);
        // A read at or above `highest` counts as a read of the latest state, so `highest` must
        // cover the checkpoint. That holds even if this store wrote nothing, because a range move
        // can give it keys that other stores wrote.
        self.highest = self.highest.max(frozen.at);
        let mut referenced = Vec::new();
        if checkpoint.is_partial() {
            assert_eq!(
                self.checkpoint.at(),
                checkpoint.at(),
                "a partial checkpoint has the revision of the old one"
            );
        } else {
            let FrozenView { at, parts, .. } = self.frozen.take().expect("checked above");
            assert_eq!(at, checkpoint.at(), "the checkpoint has the revision of the frozen layer");
            referenced = parts.into_iter().map(|part| part.layer).collect();
        }
        let replaced = self.checkpoint.set(checkpoint, self.collected());
        self.tally_new_checkpoint();
        self.check_invariants();
        ReplacedLayers { layer, referenced, checkpoint: replaced }
    }

    /// Sets the initial checkpoint. The store must be empty.
    pub fn set_checkpoint(&mut self, checkpoint: Arc<Checkpoint>) {
        let empty = self.active.versions() == 0 && self.frozen.is_none();
        assert!(empty, "the store has versions already");
        self.highest = self.highest.max(checkpoint.at());
        self.restart_tallies();
        self.tallies.awaits_hand_over = false;
        self.checkpoint.set(checkpoint, self.collected());
        self.check_invariants();
    }

    pub fn checkpoint(&self) -> Option<&Arc<Checkpoint>> {
        self.checkpoint.get()
    }

    /// Sets the key ranges that the store owns. The store reads only these ranges from the shared
    /// checkpoint. Initially it owns all keys.
    ///
    /// A key must be owned before its first version is added. The ranges must not overlap.
    pub fn own(&mut self, ranges: Vec<KeyRange>) {
        self.restart_tallies();
        self.counts.keep_within(&ranges);
        let has_changed = self.checkpoint.own(ranges, self.collected());
        self.tallies.awaits_hand_over = has_changed;
    }

    /// Visits every owned key whose latest version in the checkpoint has a lease. Reads only blocks
    /// that contain such keys.
    pub fn leased(&self, visit: &mut dyn FnMut(&[u8], LeaseId)) {
        self.checkpoint.leased(visit);
    }
}
