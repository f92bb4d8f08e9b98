//! How much memory a member needs for an index of a given size. Everything else that it uses is
//! measured while it runs, but this must be known in advance.

use std::sync::Arc;

use cored_store::mvcc::checkpoint::{BlockRef, Contents, ValueSettings};

use crate::Error;
use crate::checkpoints::Checkpoints;
use crate::data_dir::DataDirectory;
use crate::file_system::OsFileSystem;

/// What a member without data needs.
const PROCESS_BYTES: u64 = 32 << 20;

/// What a member keeps for the process, its clients and new writes, however small it is.
const WORKING_BYTES: u64 = 48 << 20;

/// An old version takes up to this much less in memory than in its block on disk. It takes least if
/// its key is always written with the same value.
const PACKING_SAVES_BYTES: u64 = 56;

/// An estimate of the memory that the index of a checkpoint takes, rather too low than too high.
pub fn index_bytes(contents: &Contents) -> u64 {
    let packed_bytes = |block: &BlockRef| {
        let old_versions = u64::from(block.versions.saturating_sub(block.keys));
        u64::from(block.len).saturating_sub(old_versions * PACKING_SAVES_BYTES)
    };
    contents.blocks.iter().map(packed_bytes).sum()
}

/// The same for the latest checkpoint of a directory. Reads only its manifest.
pub fn stored_index_bytes(data_dir: &DataDirectory) -> Result<u64, Error> {
    let fs = Arc::new(OsFileSystem);
    let settings = ValueSettings::default();
    let checkpoints = Checkpoints::empty(fs, data_dir.path(), data_dir.identity(), &settings)?;
    let manifest = checkpoints.latest_manifest()?;
    Ok(manifest.map_or(0, |it| index_bytes(&it.contents)))
}

/// The size of the index at which a member with this much memory is full.
pub fn index_bytes_max(memory_bytes: u64) -> u64 {
    (memory_bytes.saturating_sub(WORKING_BYTES) / 2).max(memory_bytes / 16)
}

/// The least memory with which a member is not full. The inverse of [`index_bytes_max`].
pub fn memory_to_write(index_bytes: u64) -> u64 {
    (WORKING_BYTES + 2 * index_bytes).min(16 * index_bytes)
}

/// The least memory with which a member can load this index and create checkpoints.
pub fn memory_to_start(index_bytes: u64) -> u64 {
    PROCESS_BYTES + index_bytes + index_bytes / 8
}

/// Fails with [`Error::IndexMemory`] unless this process has `needed` bytes.
pub fn require(index_bytes: u64, needed: u64) -> Result<(), Error> {
    let limit = cored_os::memory_bytes();
    if needed <= limit {
        return Ok(());
    }
    Err(Error::IndexMemory { limit, needed: memory_to_write(index_bytes).max(needed) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_that_is_asked_for_suffices() {
        for index_bytes in (1..2000).map(|n| n * 333_333) {
            let memory_bytes = memory_to_write(index_bytes);
            assert!(index_bytes_max(memory_bytes) >= index_bytes, "{index_bytes}");
            assert!(index_bytes_max(memory_bytes - 100) < index_bytes, "{index_bytes}");
        }
    }

    /// Writes that were accepted before the member was full can take the index beyond its limit.
    #[test]
    fn a_full_member_can_start() {
        for memory_bytes in (64..2000).map(|mib| mib << 20) {
            assert!(memory_to_start(index_bytes_max(memory_bytes) * 3 / 2) <= memory_bytes);
        }
    }
}
