//! Whether the disk has room to delete all keys and to rewrite the index.
//!
//! The free space can only be measured between two checkpoints. During a slow build, clients can add
//! several times the keys that made it due, so those count as they arrive.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use cored_store::mvcc::checkpoint::Checkpoint;

use super::RESERVE_BYTES_MIN;

pub(super) struct IndexRoom {
    /// The free space beside a complete reserve, at the last measurement. `u64::MAX` before the first.
    free_bytes: AtomicU64,
    /// What the latest checkpoint needs to [recover](Checkpoint::recovery_bytes).
    checkpoint_bytes: AtomicU64,
    /// The same for the newer keys of all cores.
    new_keys_bytes: AtomicU64,
}

impl Default for IndexRoom {
    fn default() -> IndexRoom {
        IndexRoom {
            free_bytes: AtomicU64::new(u64::MAX),
            checkpoint_bytes: AtomicU64::new(0),
            new_keys_bytes: AtomicU64::new(0),
        }
    }
}

impl IndexRoom {
    pub(super) fn set_free_bytes(&self, bytes: u64) {
        self.free_bytes.store(bytes, SeqCst);
    }

    pub(super) fn set_checkpoint(&self, checkpoint: &Checkpoint) {
        // No compaction can remove the latest tombstones before the next write, so they must not be
        // the reason why writes are rejected. Their space therefore counts as free.
        let bytes = checkpoint.recovery_bytes().saturating_sub(checkpoint.last_deleted_bytes());
        self.checkpoint_bytes.store(bytes, SeqCst);
    }

    /// Changes one core's share of what the newer keys need.
    pub(super) fn change_new_keys(&self, before_bytes: u64, bytes: u64) {
        self.new_keys_bytes.fetch_add(bytes.wrapping_sub(before_bytes), SeqCst);
    }

    pub(super) fn is_exhausted(&self) -> bool {
        // A deletion takes two copies of a key, and the key itself was not yet on the measured disk.
        let new_bytes = self.new_keys_bytes.load(SeqCst) / 2 * 3;
        // That is an upper bound, so the reserve covers a part. Otherwise the next checkpoint would
        // often find that writes were rejected for nothing.
        let new_bytes = new_bytes.saturating_sub(RESERVE_BYTES_MIN);
        let needed_bytes = self.checkpoint_bytes.load(SeqCst) + new_bytes;
        // For a small index, the reserve is enough.
        needed_bytes > RESERVE_BYTES_MIN && needed_bytes > self.free_bytes.load(SeqCst)
    }
}
