//! *Early* checkpoints, which no limit requires. They keep the logs, the memory and the next startup
//! small, as far as that is cheap. They do not lower the limits on writes, and do not make an absent
//! member copy a checkpoint.

use super::CheckpointDirector;
use crate::engine::core::Core;

/// One starts when the logs exceed the store size by this much.
const LOG_BYTES: u64 = 16 << 20;

/// Rate limit for those while clients are writing: 1 MB/s. This keeps their cost well below 1 % of a
/// CPU. A store that grows faster gets none.
const BYTES_PER_MS: u64 = 1_000;

/// One also starts when new versions use this much memory, and `MEMORY_FACTOR` times the size of the
/// blocks that the last one had to write. Their values must be written once anyway.
const MEMORY_BYTES: u64 = 32 << 20;
const MEMORY_FACTOR: u64 = 4;

impl CheckpointDirector {
    /// `in_use` is the store's size in bytes, without garbage.
    pub(super) fn early_reason(&self, core: &Core, in_use: u64) -> Option<&'static str> {
        // Until the member serves, a checkpoint would compete with the replay, and cover only a part.
        if !self.scales_wal_limit || !core.is_open() {
            return None;
        }
        let store_bytes = in_use.max(self.latest_bytes());
        let is_cheap = |since_ms| core.now_ms() >= since_ms + store_bytes / BYTES_PER_MS;
        if self.grown.log_bytes >= store_bytes + LOG_BYTES
            && self.writing_since_ms.is_some_and(is_cheap)
        {
            return Some("the logs are much larger than the store");
        }
        if self.grown.memory_bytes >= self.early_memory_bytes() {
            return Some("new versions use much memory, and few blocks have to be rewritten");
        }
        None
    }

    /// The memory of new versions at which an early checkpoint starts.
    pub(super) fn early_memory_bytes(&self) -> u64 {
        let written_bytes = self.latest.as_ref().map_or(0, |it| it.written_block_bytes());
        MEMORY_BYTES.max(MEMORY_FACTOR * written_bytes)
    }
}
