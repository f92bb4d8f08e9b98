//! Reads a part of a large stored value, without reading all of it each time.
//!
//! A client with a small window receives a value of 10 MB in hundreds of parts, and nothing holds the
//! value in between. The cache may well have no room for it. The value is therefore read in *extents*
//! of a fixed size.
//!
//! On the disk, only the whole value has a checksum. So the first read of an extent reads and verifies
//! the whole value, and caches a hash of each of its extents. Later reads are verified with those:
//!
//! ```text
//! read    the cache has     read from the disk   added to the cache
//! first   nothing           the whole value      the hashes, and the value if it fits
//! later   the hashes        the extents          nothing
//! ```
//!
//! The hashes have memory of their own, so this works with a cache of any size. The extents are not cached.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use twox_hash::XxHash3_64;

use super::checkpoint::{Checkpoint, ReadError};
use super::stored_value::{StoredValue, ValueId};

/// About the smallest part that is sent. The hashes of 10 MB then take 5 KB.
pub(super) const EXTENT_BYTES: usize = 8 << 10;

/// As many as a value's tag has.
const HASH_BYTES: usize = size_of::<u32>();

/// Consecutive extents of a value.
#[derive(Clone, Debug)]
pub(super) struct Extents {
    pub(super) value: StoredValue,
    pub(super) numbers: Range<usize>,
}

impl Extents {
    /// The extents that contain the bytes `part` of `value`.
    pub(super) fn covering(value: StoredValue, part: &Range<usize>) -> Extents {
        Extents { value, numbers: part.start / EXTENT_BYTES..part.end.div_ceil(EXTENT_BYTES) }
    }

    /// Their bytes within the value. Its last extent can be shorter than the others.
    pub(super) fn part(&self) -> Range<usize> {
        let end = (self.numbers.end * EXTENT_BYTES).min(self.value.place.len as usize);
        self.numbers.start * EXTENT_BYTES..end
    }

    /// Reads and verifies the extents, and passes each to `hold`. Blocks.
    pub(super) fn read(
        &self,
        checkpoint: &Checkpoint,
        mut hold: impl FnMut(ValueId, Arc<[u8]>),
    ) -> Result<(), ReadError> {
        let bytes = self.read_verified(checkpoint)?;
        for (number, extent) in self.numbers.clone().zip(bytes.chunks(EXTENT_BYTES)) {
            hold(self.value.extent_id(number), extent.into());
        }
        Ok(())
    }

    fn read_verified(&self, checkpoint: &Checkpoint) -> Result<Bytes, ReadError> {
        let Extents { value, numbers } = self;
        let cache = checkpoint.cache();
        if let Some(known) = cache.hashes(value)
            && let Ok(bytes) = checkpoint.read_unverified(value.place, self.part())
            && hashes(&bytes) == known[numbers.start * HASH_BYTES..numbers.end * HASH_BYTES]
        {
            return Ok(bytes);
        }
        // If the extents were corrupt, this read reports it, or returns a peer's copy.
        let whole = checkpoint.reader().read(value)?;
        cache.insert(value, whole[..].into());
        cache.insert_hashes(value, hashes(&whole).into());
        Ok(whole.slice(self.part()))
    }
}

fn hashes(extents: &[u8]) -> Vec<u8> {
    extents
        .chunks(EXTENT_BYTES)
        .flat_map(|it| (XxHash3_64::oneshot(it) as u32).to_le_bytes())
        .collect()
}
