//! How much memory a member needs for an index of a given size. Everything else that it uses is
//! measured while it runs, but these two questions must be answered in advance.

use cored_store::mvcc::checkpoint::{Contents, Format};

use crate::Error;

/// What a member without data needs.
const PROCESS_BYTES: u64 = 32 << 20;

/// What a member keeps for the process, its clients and new writes, however small it is.
const WORKING_BYTES: u64 = 96 << 20;

/// The memory that the index of a checkpoint takes. 0 for the oldest format, whose blocks have the
/// values too, and are not loaded as they are.
pub fn index_bytes(contents: &Contents) -> u64 {
    if contents.format == Format::Inline {
        return 0;
    }
    contents.blocks.iter().map(|block| u64::from(block.len)).sum()
}

/// The size of the index at which a member with this much memory is full.
pub fn index_bytes_max(memory_bytes: u64) -> u64 {
    (memory_bytes.saturating_sub(WORKING_BYTES) / 5 * 2).clamp(memory_bytes / 16, memory_bytes / 4)
}

/// The least memory with which a member is not full. The inverse of [`index_bytes_max`].
pub fn memory_to_write(index_bytes: u64) -> u64 {
    (WORKING_BYTES + index_bytes.div_ceil(2) * 5).clamp(index_bytes * 4, index_bytes * 16)
}

/// The least memory with which a member can load this index and create checkpoints.
pub fn memory_to_start(index_bytes: u64) -> u64 {
    PROCESS_BYTES + 2 * index_bytes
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
