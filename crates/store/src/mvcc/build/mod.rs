//! Builds a checkpoint's blocks and segments, either from sorted keys (`bulk`) or from the frozen
//! layers and the old checkpoint (`merge`). Both write blocks with the `Builder` in this file, and
//! values with `segments`. `cleaning` chooses the old files to empty.
//!
//! A build chooses block boundaries, drops *garbage* (the versions that a compaction removes), and
//! reuses unchanged blocks of the old checkpoint. Its input is immutable, so it may take
//! arbitrarily long. The caller's `Sink` writes the files; `memory` has a sink for tests.

mod bulk;
mod cleaning;
mod memory;
mod merge;
mod segments;
#[cfg(test)]
mod tests;

pub use bulk::BulkBuild;
pub use cleaning::Cleaning;
pub use memory::MemorySink;
pub use merge::Build;

use bytes::Bytes;

use super::checkpoint::{
    Block, BlockRef, BlockStats, LongKey, ReadError, VERSION_COST, VersionPlace, push_key,
    push_version, split_key, tops,
};
use super::search::{common_prefix_len, hint};
use super::value::{PLACE_BYTES, Value};
use super::version::VersionRef;
use crate::types::Revision;

/// Stores finished blocks and segments. Blocks may arrive while a segment is incomplete.
pub trait Sink {
    type Error: From<ReadError>;

    /// Stores the next block in key order.
    fn block(&mut self, bytes: &[u8]) -> Result<FileOffset, Self::Error>;

    /// A random number, for the ID of a new segment.
    fn random(&mut self) -> u64;

    /// Appends to the segment with this number, and starts it if necessary.
    fn append(&mut self, segment: u32, bytes: &[u8]) -> Result<(), Self::Error>;

    /// Completes the current segment.
    fn end_segment(&mut self) -> Result<FileOffset, Self::Error>;
}

/// Where a [`Sink`] has stored a block or a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileOffset {
    /// The number of the checkpoint that has written the file.
    pub file: u64,
    /// In bytes, from the start of the file.
    pub offset: u64,
}

/// Builds blocks from versions, which must arrive ordered by key and then by version ID. It buffers
/// about three blocks' worth of versions.
///
/// Blocks are usually 1/2 to 5/4 of the target size. A block between two reused blocks can be
/// smaller, and a block with a very large version can be larger. A key whose versions together
/// exceed the target is split into *parts*, each in a block of its own. These are unrelated to the
/// parts of a large revision (R12).
pub(super) struct Builder<'s, S> {
    sink: &'s mut S,
    /// The target size of a block.
    block_bytes: usize,
    open: OpenBlock,
    /// Whether the last buffered key can get more versions.
    is_key_open: bool,
    /// The descriptors of the blocks written or reused so far.
    rows: Vec<BlockRef>,
    /// The last key added or reused.
    last_key: Option<Vec<u8>>,
    /// The buffer in which blocks are encoded.
    scratch: Vec<u8>,
}

/// Buffered keys and versions that have not been written to a block yet.
#[derive(Default)]
struct OpenBlock {
    keys: Vec<OpenKey>,
    versions: Vec<VersionPlace>,
    /// The encoded keys, each followed by its versions. `versions` holds offsets into it.
    heap: Vec<u8>,
    /// Encoded size of all buffered keys, in bytes.
    size: usize,
}

struct OpenKey {
    /// The index of the key's first version in [`OpenBlock::versions`].
    first: usize,
    /// Encoded size of the key and its versions, in bytes.
    size: usize,
    /// Whether the key's last buffered version is not a tombstone.
    is_live: bool,
    stats: BlockStats,
}

/// Whether a block's only key has older versions in the previous block (`continues`), and newer
/// ones in the next (`has_next_part`).
#[derive(Clone, Copy, Default)]
struct Continuation {
    continues: bool,
    has_next_part: bool,
}

impl<'s, S: Sink> Builder<'s, S> {
    pub(super) fn new(sink: &'s mut S, block_bytes: usize) -> Builder<'s, S> {
        Builder {
            sink,
            block_bytes,
            open: OpenBlock::default(),
            is_key_open: false,
            rows: Vec::new(),
            last_key: None,
            scratch: Vec::new(),
        }
    }

    /// Adds the next version of `key`. Call [`Builder::end_key`] after the key's last version.
    ///
    /// # Panics
    /// If keys or versions are not ascending.
    pub fn push(&mut self, key: &[u8], version: &VersionRef<'_>) -> Result<(), S::Error> {
        if self.is_key_open {
            let before = self.open.versions.last().expect("a key has a version");
            let before = (Revision(before.modified), before.sub);
            assert!(before < version.id(), "a key's versions must be ascending");
            // Each part stores the key again, so a very long key could fill the target size and
            // leave no room for versions. A part may therefore grow to twice the key's length.
            let part_bytes = self.block_bytes.max(2 * key.len());
            if self.open.last_key().size + bytes_at_most(version) > part_bytes {
                self.end_part(version.modified)?;
            }
        }
        if !self.is_key_open {
            self.advance_to_key(key);
            self.open.begin_key();
            self.is_key_open = true;
        }
        self.open.push(key, version);
        Ok(())
    }

    /// Completes the current key, if it got any versions.
    pub fn end_key(&mut self) -> Result<(), S::Error> {
        if !self.is_key_open {
            return Ok(());
        }
        self.is_key_open = false;
        if self.has_next_part() {
            // The key began in earlier blocks, so its last part also gets a block of its own.
            return self.emit(1, Continuation { continues: true, has_next_part: false });
        }
        while self.open.size >= 2 * self.block_bytes {
            let count = self.open.keys_for_block(self.block_bytes, self.block_bytes / 4);
            self.emit(count, Continuation::default())?;
        }
        Ok(())
    }

    /// Writes the buffered versions of the current key as a part, if there are any. The key's next
    /// version has the revision `next`.
    pub fn end_part(&mut self, next: Revision) -> Result<(), S::Error> {
        if !self.is_key_open {
            return Ok(());
        }
        self.flush()?;
        self.is_key_open = false;
        let stats = &mut self.open.last_key().stats;
        stats.supersede(next);
        *stats = stats.part();
        self.emit(1, Continuation { continues: self.has_next_part(), has_next_part: true })
    }

    /// Flushes the buffered keys, then adds a block of an older checkpoint by reference.
    ///
    /// # Panics
    /// If the current key is incomplete, or the block's first key is out of order. It must equal
    /// the last key if that key awaits its next part, and be greater otherwise.
    pub fn reuse(&mut self, block: BlockRef) -> Result<(), S::Error> {
        assert!(!self.is_key_open, "the last key is incomplete");
        self.flush()?;
        self.advance_to_key(&block.first_key);
        // A long first key (see `LongKey`) is a slice of the old block, and would keep that block
        // in memory. Drop it here; it is set again when the new checkpoint is loaded.
        let first_key = if block.long_key.is_some() { Bytes::new() } else { block.first_key };
        self.rows.push(BlockRef { first_key, ..block });
        Ok(())
    }

    /// Writes the buffered keys if they fill half a block. Called where a block of the old
    /// checkpoint ends, so that the new checkpoint tends to have a block boundary at the same key.
    /// The new checkpoint is loaded in [steps](super::checkpoint::CheckpointLoader::step), and a
    /// step can end only at such a common boundary.
    pub(super) fn end_block(&mut self) -> Result<(), S::Error> {
        if self.open.size >= self.block_bytes / 2 { self.flush() } else { Ok(()) }
    }

    /// Whether the buffered keys would form an undersized block.
    pub(super) fn is_small(&self) -> bool {
        self.open.size > 0 && self.open.size < self.block_bytes / 4
    }

    /// Writes the remaining keys, and returns the descriptors of all blocks.
    pub fn finish(mut self) -> Result<Vec<BlockRef>, S::Error> {
        assert!(!self.is_key_open && !self.has_next_part(), "the last key is incomplete");
        self.flush()?;
        Ok(self.rows)
    }

    /// Whether the last block written or reused is a part whose key continues in the next block.
    /// Such a block has `keys == 0`, because a key is counted only in its last block.
    fn has_next_part(&self) -> bool {
        self.rows.last().is_some_and(|row| row.keys == 0)
    }

    /// Records `key` as the last key, and asserts that it is in order.
    fn advance_to_key(&mut self, key: &[u8]) {
        if self.has_next_part() {
            assert_eq!(self.last_key.as_deref(), Some(key), "a key's versions must be contiguous");
            return;
        }
        let ascends = self.last_key.as_deref().is_none_or(|last| last < key);
        assert!(
            ascends,
            "{:?} after {:?}: keys must be ascending",
            key.escape_ascii(),
            self.last_key
        );
        let last = self.last_key.get_or_insert_default();
        last.clear();
        last.extend_from_slice(key);
    }

    /// Writes all buffered keys, except one that can still get more versions.
    fn flush(&mut self) -> Result<(), S::Error> {
        let target = self.block_bytes;
        let open_bytes = if self.is_key_open { self.open.last_key().size } else { 0 };
        while self.open.size > open_bytes {
            let size = self.open.size - open_bytes;
            // If the keys slightly exceed one block, split them evenly rather than leave a tiny
            // remainder.
            let limit = if size <= target + target / 4 { size } else { target.min(size / 2) };
            let complete = self.open.keys.len() - usize::from(self.is_key_open);
            let count = self.open.keys_for_block(limit, target / 4).min(complete);
            self.emit(count, Continuation::default())?;
        }
        Ok(())
    }

    /// Writes a block with the first `count` keys.
    fn emit(&mut self, count: usize, continuation: Continuation) -> Result<(), S::Error> {
        let block = self.open.block(count, continuation);
        let mut stats = BlockStats::default();
        for key in &self.open.keys[..count] {
            stats.merge(&key.stats);
        }
        let long_key = LongKey::of(self.open.key(0));
        let first_key = match long_key {
            Some(_) => Bytes::new(),
            None => Bytes::copy_from_slice(self.open.key(0)),
        };
        self.open.drain(count);
        self.scratch.clear();
        let bytes = block.encode(std::mem::take(&mut self.scratch));
        let FileOffset { file, offset } = self.sink.block(&bytes)?;
        self.rows.push(BlockRef {
            file,
            offset,
            len: u32::try_from(bytes.len()).expect("a block is far below 4 GiB"),
            crc: crc32c::crc32c(&bytes),
            hash: BlockRef::hash_of(&bytes),
            first_key,
            long_key,
            keys: stats.keys,
            live: stats.live,
            versions: stats.versions,
            leased: stats.leased,
            bytes: stats.bytes,
            oldest: stats.oldest,
            latest: stats.latest,
            garbage_from: stats.garbage_from,
        });
        self.scratch = bytes;
        Ok(())
    }
}

/// Upper bound on a version's encoded size, excluding its key.
fn bytes_at_most(version: &VersionRef<'_>) -> usize {
    match version.value {
        Value::Loaded(bytes) => VERSION_COST + bytes.len(),
        Value::Stored(_) => VERSION_COST + PLACE_BYTES,
    }
}

/// Whether a compaction at `compacted` removes `version`. `next` is the revision of the key's next
/// version, if there is one.
///
/// A compaction keeps all versions at or above `compacted`. It keeps an older version only if a
/// read at `compacted` returns it, which rules out tombstones and superseded versions.
fn is_garbage(version: &VersionRef<'_>, next: Option<Revision>, compacted: Revision) -> bool {
    version.modified < compacted
        && (version.is_tombstone() || next.is_some_and(|next| next <= compacted))
}

/// Pairs each version of a key with the revision of the key's next version. The last of `versions`
/// is paired with `after`.
fn with_next<'a>(
    versions: impl Iterator<Item = VersionRef<'a>>,
    after: Option<Revision>,
) -> impl Iterator<Item = (VersionRef<'a>, Option<Revision>)> {
    let mut versions = versions.peekable();
    std::iter::from_fn(move || {
        let version = versions.next()?;
        Some((version, versions.peek().map(|next| next.modified).or(after)))
    })
}

impl OpenBlock {
    fn begin_key(&mut self) {
        let first = self.versions.len();
        self.keys.push(OpenKey { first, size: 0, is_live: false, stats: BlockStats::default() });
    }

    fn last_key(&mut self) -> &mut OpenKey {
        self.keys.last_mut().expect("a key was begun")
    }

    /// Adds a version to the last key.
    fn push(&mut self, key: &[u8], version: &VersionRef<'_>) {
        let start = self.heap.len();
        let at = u32::try_from(start).expect("the buffer holds about three blocks");
        // Each version takes one element of the block's `places`, and one `u32` of its `order`.
        let mut size = size_of::<VersionPlace>() + 4;
        if self.last_key().size == 0 {
            push_key(key, &mut self.heap);
            // Each key takes one `u32` of the block's `hints`.
            size += 4;
        }
        self.versions.push(VersionPlace { modified: version.modified.0, sub: version.sub, at });
        push_version(version, &mut self.heap);
        size += self.heap.len() - start;
        self.size += size;
        let open = self.last_key();
        open.size += size;
        open.is_live = !version.is_tombstone();
        open.stats.push(key, version);
    }

    fn key(&self, k: usize) -> &[u8] {
        let start = self.versions[self.keys[k].first].at as usize;
        split_key(&self.heap[start..]).expect("an entry starts with its key").0
    }

    /// How many keys go into the next block so that it has at most `limit` bytes. The limit is
    /// exceeded if the block would otherwise be smaller than `bytes_min`.
    fn keys_for_block(&self, limit: usize, bytes_min: usize) -> usize {
        let mut count = 0;
        let mut size = 0;
        for key in &self.keys {
            if count > 0 && size >= bytes_min && size + key.size > limit {
                break;
            }
            count += 1;
            size += key.size;
        }
        count
    }

    /// The number of versions of the first `count` keys, and their size in the heap.
    fn ends(&self, count: usize) -> (usize, usize) {
        match self.keys.get(count) {
            Some(next) => (next.first, self.versions[next.first].at as usize),
            None => (self.versions.len(), self.heap.len()),
        }
    }

    /// A block of the first `count` keys.
    fn block(&self, count: usize, continuation: Continuation) -> Block {
        let (versions, heap) = self.ends(count);
        let keys = &self.keys[..count];
        let places = &self.versions[..versions];
        let skip = common_prefix_len(self.key(0), self.key(count - 1));
        let hints: Vec<u32> = (0..count).map(|k| hint(self.key(k), skip)).collect();
        let mut live = vec![0; count.div_ceil(64)];
        for (k, key) in keys.iter().enumerate() {
            live[k / 64] |= u64::from(key.is_live) << (k % 64);
        }
        let mut order: Vec<u32> = (0..versions as u32).collect();
        order.sort_unstable_by_key(|v| (places[*v as usize].modified, places[*v as usize].sub));
        let is_single_version = count == versions;
        Block {
            heap: self.heap[..heap].to_vec(),
            order,
            live,
            firsts: if is_single_version {
                Vec::new()
            } else {
                keys.iter().map(|k| k.first as u32).collect()
            },
            places: places.to_vec(),
            tops: tops(&hints),
            hints,
            skip: skip as u32,
            has_next_part: continuation.has_next_part,
            continues: continuation.continues,
        }
    }

    /// Removes the first `count` keys.
    fn drain(&mut self, count: usize) {
        let (versions, heap) = self.ends(count);
        self.size -= self.keys.drain(..count).map(|key| key.size).sum::<usize>();
        self.versions.drain(..versions);
        self.heap.drain(..heap);
        for key in &mut self.keys {
            key.first -= versions;
        }
        for version in &mut self.versions {
            version.at -= heap as u32;
        }
    }
}
