//! A store's side of checkpointing: freezing the active layer, and the *swap* that replaces the
//! frozen layers with the new checkpoint. A *freeze* seals the active layer. The layers that are
//! sealed at that moment are the *frozen layers*: they are the input of the build. During the
//! build, a partial checkpoint can replace the old one. It includes the frozen versions only for
//! the keys that sort before its `merged_end` key.
//!
//! ```text
//! step                         replaces                        with
//! freeze at revision R         active layer                    frozen (up to R) + active (above R)
//! partial swap (0 or more)     checkpoint                      partial checkpoint
//! final swap                   frozen layers + checkpoint      checkpoint at R
//! ```

use std::sync::Arc;

use super::Store;
use super::checkpoint::Checkpoint;
use super::layer::Layer;
use crate::types::{KeyRange, LeaseId, Revision};

/// The data that a new checkpoint replaced. It is returned so that the caller can drop it on
/// another thread, because freeing it is slow.
#[derive(Debug)]
pub struct ReplacedLayers {
    /// Empty after a partial swap, because the store still reads the frozen layers.
    pub layers: Vec<Arc<Layer>>,
    pub checkpoint: Option<Arc<Checkpoint>>,
}

impl Store {
    /// Seals all versions up to `at` for a checkpoint. O(versions above `at`).
    ///
    /// # Panics
    /// If the store is already frozen, or if `at` is below the collection bound, a sealed layer or
    /// the last checkpoint.
    pub fn freeze(&mut self, at: Revision) {
        assert!(self.frozen_at.is_none(), "one checkpoint at a time");
        self.seal(at);
        self.frozen_at = Some(at);
    }

    /// This store's share of the build's input: the frozen layers that it has sealed itself.
    pub fn frozen(&self) -> Vec<Arc<Layer>> {
        let own = self.sealed.iter().filter(|it| it.is_own && self.is_frozen(&it.layer));
        own.map(|sealed| Arc::clone(&sealed.layer)).collect()
    }

    /// Whether a sealed layer is part of the checkpoint that is being built.
    pub(super) fn is_frozen(&self, layer: &Layer) -> bool {
        self.frozen_at.is_some() && layer.latest_revision() <= self.frozen_at
    }

    /// Replaces the frozen layers and the old checkpoint with the checkpoint built from them, and
    /// returns what was replaced. A [partial](Checkpoint::is_partial) checkpoint replaces only the
    /// old checkpoint, and the frozen layers stay.
    ///
    /// # Panics
    /// If the store is not frozen, or the checkpoint has the wrong revision. A complete checkpoint
    /// must have the revision of the freeze, and a partial one the old checkpoint's.
    pub fn swap(&mut self, checkpoint: Arc<Checkpoint>) -> ReplacedLayers {
        let at = self.frozen_at.expect("the store is frozen");
        // A read at or above `highest` counts as a read of the latest state, so `highest` must
        // cover the checkpoint. That holds even if this store wrote nothing, because a range move
        // can give it keys that other stores wrote.
        self.highest = self.highest.max(at);
        let mut layers = Vec::new();
        if checkpoint.is_partial() {
            assert_eq!(
                self.checkpoint.at(),
                checkpoint.at(),
                "a partial checkpoint has the revision of the old one"
            );
        } else {
            assert_eq!(at, checkpoint.at(), "the checkpoint has the revision of the freeze");
            let count = self.sealed.partition_point(|sealed| self.is_frozen(&sealed.layer));
            layers.extend(self.sealed.drain(..count).map(|sealed| sealed.layer));
            self.frozen_at = None;
        }
        let replaced = self.checkpoint.set(checkpoint, self.collected());
        self.check_invariants();
        ReplacedLayers { layers, checkpoint: replaced }
    }

    /// Sets the initial checkpoint. The store must be empty.
    pub fn set_checkpoint(&mut self, checkpoint: Arc<Checkpoint>) {
        let empty = self.active.versions() == 0 && self.sealed.is_empty();
        assert!(empty, "the store has versions already");
        self.highest = self.highest.max(checkpoint.at());
        self.floor = checkpoint.at();
        self.invalidate_tallies();
        self.checkpoint.set(checkpoint, self.collected());
        self.check_invariants();
    }

    pub fn checkpoint(&self) -> Option<&Arc<Checkpoint>> {
        self.checkpoint.get()
    }

    /// Sets the key ranges that the store owns. The store reads only these ranges from the
    /// checkpoint and the sealed layers. Initially it owns all keys.
    ///
    /// A key must be owned before its first version is added. The ranges must not overlap.
    pub fn own(&mut self, ranges: Vec<KeyRange>) {
        self.restart_tallies();
        self.counts.keep_within(&ranges);
        self.forget_layers_outside(&ranges);
        self.checkpoint.own(ranges, self.collected());
    }

    /// Visits every owned key whose latest version in the checkpoint has a lease. Reads only blocks
    /// that contain such keys.
    pub fn leased(&self, visit: &mut dyn FnMut(&[u8], LeaseId)) {
        self.checkpoint.leased(visit);
    }
}
