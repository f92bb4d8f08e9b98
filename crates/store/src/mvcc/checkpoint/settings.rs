//! The sizes and the shared resources with which a member builds and reads its checkpoints.

use std::sync::Arc;

use super::super::cache::ValueCache;
use super::super::workers::Workers;

/// Limits the number of steps, because each step costs O(blocks). A step loads at least the size of
/// the previous index divided by this number.
const STEPS_MAX: u64 = 32;

/// How a member stores values.
#[derive(Clone, Debug)]
pub struct ValueSettings {
    pub cache: Arc<ValueCache>,
    /// A key's latest value stays in its block, and so in memory, if it has at most this many
    /// bytes. Moving so small a value to a segment would save nothing, because its location and its
    /// cache entry would take about as much memory.
    pub inline_bytes: usize,
    /// The target size of a segment. It is closed after the value that brings it to this size, or
    /// earlier if it has `SEGMENT_VALUES_MAX` values.
    pub segment_bytes: u32,
    /// The target size of a block on disk.
    pub block_bytes: usize,
    /// One [step](super::CheckpointLoader::step) loads blocks until they take this much memory, or
    /// 1/32 of the previous index's size if that is more.
    pub step_bytes: u64,
    pub workers: Workers,
}

impl ValueSettings {
    pub const INLINE_BYTES: usize = 128;

    /// Small enough that a checkpoint can reuse many blocks, and large enough that the descriptors
    /// need little memory.
    pub const BLOCK_BYTES: usize = 256 << 10;

    pub const STEP_BYTES: u64 = 4 << 20;

    pub fn new(cache_bytes: u64) -> ValueSettings {
        ValueSettings {
            cache: Arc::new(ValueCache::new(cache_bytes)),
            inline_bytes: Self::INLINE_BYTES,
            segment_bytes: 64 << 20,
            block_bytes: Self::BLOCK_BYTES,
            step_bytes: Self::STEP_BYTES,
            workers: Workers::default(),
        }
    }

    /// The memory that one step may add to an index of this size.
    pub(in crate::mvcc) fn step_bytes_for(&self, index_bytes: u64) -> u64 {
        self.step_bytes.max(index_bytes / STEPS_MAX)
    }

    /// Whether a value belongs in a segment. `is_old` means that its key has a later version. Such
    /// a value is rarely read and needs no cache entry, so it stays in its block only up to
    /// `inline_bytes / 16`. By default that is 8 bytes, about what the location of an old
    /// value takes in memory.
    pub(in crate::mvcc) fn is_stored(&self, value_bytes: usize, is_old: bool) -> bool {
        let inline_bytes_max = if is_old { self.inline_bytes / 16 } else { self.inline_bytes };
        value_bytes > inline_bytes_max
    }
}

/// The default sizes, and a cache with no capacity.
impl Default for ValueSettings {
    fn default() -> ValueSettings {
        ValueSettings::new(0)
    }
}
