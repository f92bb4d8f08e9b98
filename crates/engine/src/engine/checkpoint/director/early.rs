//! *Early* checkpoints, which no limit requires. They keep the logs, the memory and the next startup
//! small, as far as that is cheap. They neither throttle writes, nor make an absent member copy one.

use super::CheckpointDirector;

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
    pub(super) fn early_reason(&self, in_use: u64, now_ms: u64) -> Option<&'static str> {
        if !self.scales_wal_limit {
            return None;
        }
        let store_bytes = in_use.max(self.latest_bytes());
        let is_cheap = |since_ms| now_ms >= since_ms + store_bytes / BYTES_PER_MS;
        if self.grown.log_bytes >= store_bytes + LOG_BYTES
            && self.writing_since_ms.is_some_and(is_cheap)
        {
            return Some("the logs are much larger than the store");
        }
        let written_bytes = self.latest.as_ref().map_or(0, |it| it.written_block_bytes());
        if self.grown.memory_bytes >= MEMORY_BYTES.max(MEMORY_FACTOR * written_bytes) {
            return Some("it frees much more memory than it writes");
        }
        None
    }
}
