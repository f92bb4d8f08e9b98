//! Checks whether a checkpoint's index fits in the memory of this process, before it is loaded.

use cored_engine::memory::{MemoryPlan, memory_to_start};
use cored_store::mvcc::checkpoint::{BlockRef, Contents};

use crate::Error;

/// An old version takes up to this much less in memory than in its block on disk. It takes least if
/// its key is always written with the same value.
const PACKING_SAVES_BYTES: u64 = 56;

/// An estimate of the memory that the index of a checkpoint takes, rather too low than too high.
pub fn index_bytes(contents: &Contents) -> u64 {
    let packed_bytes = |block: &BlockRef| {
        let old_versions = u64::from(block.versions.saturating_sub(block.keys));
        u64::from(block.len).saturating_sub(old_versions * PACKING_SAVES_BYTES)
    };
    // Loading passes through the state after each delta.
    let later = contents.deltas.iter().map(|delta| delta.index_bytes);
    later.fold(contents.blocks.iter().map(packed_bytes).sum(), u64::max)
}

/// The least memory with which a member is not full.
pub fn memory_to_write(index_bytes: u64) -> u64 {
    MemoryPlan::limit_for(index_bytes + 1)
}

/// Fails with [`Error::IndexMemory`] unless this process can start with the index.
pub fn require_to_start(index_bytes: u64) -> Result<(), Error> {
    require(index_bytes, memory_to_start(index_bytes, 0))
}

/// Like [`require_to_start`], but the index must also leave the plan's margin free. A member that has
/// a usable checkpoint must not give it up for one with which it could barely start.
pub(crate) fn require_to_run(index_bytes: u64) -> Result<(), Error> {
    let limit = cored_os::memory_bytes();
    let margin_bytes = limit - MemoryPlan::usable_bytes(limit);
    require(index_bytes, memory_to_start(index_bytes, 0) + margin_bytes)
}

/// Fails with [`Error::IndexMemory`] unless this process has `needed` bytes.
pub(crate) fn require(index_bytes: u64, needed: u64) -> Result<(), Error> {
    let limit = cored_os::memory_bytes();
    if needed <= limit {
        return Ok(());
    }
    Err(Error::IndexMemory { limit, needed: memory_to_write(index_bytes).max(needed) })
}
