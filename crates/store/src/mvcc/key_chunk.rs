//! Moves keys and their in-memory history between shards in bounded chunks, for a range move (R10).
//! The caller ensures that no request reads the keys while they move. It also ensures that from the
//! first chunk to the last, both stores stay frozen at the same revision, or both stay unfrozen.
//!
//! A chunk holds the versions of the active layer itself, in one `ChunkPart` per key. It only
//! refers to frozen versions, through `FrozenPart`s, each of which is a range of a frozen layer.

use std::fmt;

use super::Store;
use super::frozen::FrozenPart;
use super::layer::LowerVersion;
use super::slots::KeyEntry;
use crate::types::{KeyRange, Revision};

/// Keys in transit between two stores.
///
/// A key with many versions may span several chunks, oldest versions first, so chunks must be
/// imported in export order.
pub struct KeyChunk {
    parts: Vec<ChunkPart>,
    /// The range's frozen versions, by reference. Only the first chunk has any.
    frozen: Vec<FrozenPart>,
    /// The revision at which the exporting store is frozen, if it is.
    frozen_at: Option<Revision>,
    /// The heap memory of the keys and versions in `parts`.
    bytes: usize,
}

/// One key, with those of its active versions that are in this chunk.
struct ChunkPart {
    entry: KeyEntry,
    /// Describes the key's latest version in the frozen layer or the checkpoint. That version is
    /// not copied, since the stores share those layers.
    lower: LowerVersion,
}

impl fmt::Debug for KeyChunk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyChunk")
            .field("keys", &self.parts.len())
            .field("bytes", &self.bytes)
            .finish_non_exhaustive()
    }
}

impl KeyChunk {
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.frozen.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

// Asserts at compile time that a chunk is `Send`, because it travels between cores.
const _: () = {
    const fn is_send<T: Send>() {}
    is_send::<KeyChunk>();
};

impl Store {
    /// Removes and returns the first keys in `range` with their versions. It takes no further
    /// version once the chunk exceeds `max_bytes`. O(log n) per version.
    ///
    /// Call this repeatedly until [`Store::first_key`] returns `None` for the range.
    ///
    /// Frozen versions are not copied and do not count towards `max_bytes`.
    pub fn export(&mut self, range: &KeyRange, max_bytes: usize) -> KeyChunk {
        self.restart_tallies();
        self.tallies.awaits_hand_over = false;
        let mut chunk =
            KeyChunk { parts: Vec::new(), frozen: Vec::new(), frozen_at: None, bytes: 0 };
        if let Some(frozen) = &mut self.frozen {
            chunk.frozen = frozen.cut(range);
            chunk.frozen_at = Some(frozen.at);
        }
        while chunk.bytes <= max_bytes
            && let Some(slot) = self.active.first_slot(range)
        {
            let mut moved = KeyEntry::new(self.active.slots.key(slot));
            let lower = self.active.lower_version(slot);
            while chunk.bytes <= max_bytes && !self.active.slots.get(slot).versions.is_empty() {
                let version = self.active.pop_oldest(slot);
                chunk.bytes += version.stats().block_bytes as usize;
                moved.versions.push(version);
            }
            if self.active.slots.get(slot).versions.is_empty() {
                self.active.take_entry(slot);
            }
            chunk.bytes += moved.frame_bytes();
            chunk.parts.push(ChunkPart { entry: moved, lower });
        }
        self.check_invariants();
        chunk
    }

    /// Adds the keys that another store exported. Garbage below this store's collection bound is
    /// dropped immediately.
    ///
    /// # Panics
    /// If only one store is frozen, if they are frozen at different revisions, or if both have
    /// frozen keys in the range.
    pub fn import(&mut self, chunk: KeyChunk) {
        self.restart_tallies();
        self.tallies.awaits_hand_over = false;
        let frozen_at = self.frozen.as_ref().map(|frozen| frozen.at);
        assert_eq!(frozen_at, chunk.frozen_at, "both stores must be frozen at the same revision");
        if let Some(frozen) = &mut self.frozen {
            for frozen_part in chunk.frozen {
                let latest = frozen_part.layer.latest_revision().expect("a part has a version");
                self.highest = self.highest.max(latest);
                frozen.splice(frozen_part);
            }
        }
        for ChunkPart { mut entry, lower } in chunk.parts {
            let mut found = self.active.locate(entry.key());
            while let Some(version) = entry.versions.pop_oldest() {
                self.highest = self.highest.max(version.modified());
                let outcome = self.active.push(version.id(), entry.key(), found, version, lower);
                found = Ok(outcome.slot);
            }
            self.prune(found.expect("a part has a version"), self.collected(), usize::MAX);
        }
        self.check_invariants();
    }
}
