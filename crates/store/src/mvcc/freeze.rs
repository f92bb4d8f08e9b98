//! A store's side of checkpointing: freezing the active layer, and swapping in the new checkpoint.
//!
//! ```text
//! freeze at R   active          →  frozen up to R, active above
//! swap          old             →  partial checkpoint; any number of times
//! swap          frozen, old     →  checkpoint at R
//! ```

use std::sync::Arc;

use super::Store;
use super::checkpoint::Checkpoint;
use super::frozen::FrozenView;
use super::layer::Layer;
use crate::types::{KeyRange, LeaseId, Revision};

/// The data that a new checkpoint replaced. Dropping the last reference is slow.
#[derive(Debug)]
pub struct ReplacedLayers {
    pub layer: Arc<Layer>,
    /// The remaining references to frozen layers, including those of other stores.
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
    }

    /// The layer that this store froze, regardless of later range moves.
    pub fn frozen(&self) -> Option<&Arc<Layer>> {
        self.frozen.as_ref().map(|frozen| &frozen.layer)
    }

    /// Replaces the frozen layer and the old checkpoint with the one built from them, and returns
    /// both. A [partial](Checkpoint::is_partial) checkpoint replaces only the old one.
    ///
    /// # Panics
    /// If no layer was frozen at the checkpoint's revision.
    pub fn swap(&mut self, checkpoint: Arc<Checkpoint>) -> ReplacedLayers {
        if checkpoint.is_partial() {
            let layer = Arc::clone(self.frozen().expect("a layer was frozen"));
            assert_eq!(self.checkpoint.at(), checkpoint.at(), "it continues the old checkpoint");
            // It may later own keys whose frozen versions it reads from this checkpoint.
            self.highest = self.highest.max(self.floor());
            let before = self.checkpoint.set(checkpoint, self.collected());
            self.tally_new_checkpoint();
            return ReplacedLayers { layer, referenced: Vec::new(), checkpoint: before };
        }
        let FrozenView { layer, at, parts, .. } = self.frozen.take().expect("a layer was frozen");
        assert_eq!(at, checkpoint.at(), "the checkpoint has the revision of the frozen layer");
        // Raise `highest` even if this store wrote nothing: it may later take ownership of keys
        // whose versions exist only in the checkpoint.
        self.highest = self.highest.max(at);
        let before = self.checkpoint.set(checkpoint, self.collected());
        self.tally_new_checkpoint();
        let referenced = parts.into_iter().map(|part| part.layer).collect();
        ReplacedLayers { layer, referenced, checkpoint: before }
    }

    /// Sets the initial checkpoint. The store must be empty.
    pub fn set_checkpoint(&mut self, checkpoint: Arc<Checkpoint>) {
        let empty = self.active.versions() == 0 && self.frozen.is_none();
        assert!(empty, "the store has versions already");
        self.highest = self.highest.max(checkpoint.at());
        self.restart_tallies();
        self.tallies.awaits_hand_over = false;
        self.checkpoint.set(checkpoint, self.collected());
    }

    pub fn checkpoint(&self) -> Option<&Arc<Checkpoint>> {
        self.checkpoint.get()
    }

    /// Sets the key ranges that the store owns, and may read from the checkpoint. Initially it owns
    /// all keys.
    ///
    /// A key must be owned before its first version is added. The ranges must not overlap.
    pub fn own(&mut self, ranges: Vec<KeyRange>) {
        self.restart_tallies();
        self.counts.keep_within(&ranges);
        self.tallies.awaits_hand_over = self.checkpoint.own(ranges, self.collected());
    }

    /// Visits every key whose latest version in the checkpoint has a lease. Reads only blocks that
    /// contain such keys.
    pub fn leased(&self, visit: &mut dyn FnMut(&[u8], LeaseId)) {
        self.checkpoint.leased(visit);
    }
}
