//! Builds a checkpoint's blocks, either from sorted keys or from the frozen layers and the old
//! checkpoint.
//!
//! The builder chooses block boundaries, drops garbage, and reuses unchanged blocks of the old
//! checkpoint. Its input is immutable, so a build may take arbitrarily long. The caller writes the
//! files.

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
pub use merge::{Build, SortedVersions};

use bytes::Bytes;

use super::checkpoint::{
    Block, BlockRef, BlockStats, LongKey, ReadError, VERSION_COST, VersionPlace, push_key,
    push_version, split_key, tops,
};
use super::index::{common_prefix_len, hint};
use super::value::{PLACE_BYTES, Value};
use super::version::VersionRef;
use crate::types::Revision;

/// Target block size: small enough that a checkpoint can reuse many blocks, and large enough that
/// the descriptors need little memory.
const BLOCK_BYTES: usize = 256 << 10;
/// A key whose versions exceed this size is split across blocks, because block offsets are 32-bit.
const PART_BYTES: usize = 64 << 20;

/// Stores finished blocks and segments. Blocks may arrive while a segment is incomplete.
pub trait Sink {
    type Error: From<ReadError>;

    /// Stores the next block in key order. Returns its file number and offset.
    fn block(&mut self, bytes: &[u8]) -> Result<(u64, u64), Self::Error>;

    /// A random number, for the ID of a new segment.
    fn random(&mut self) -> u64;

    /// Appends to the segment with this number, and starts it if necessary.
    fn append(&mut self, segment: u32, bytes: &[u8]) -> Result<(), Self::Error>;

    /// Completes that segment. Returns its file number and offset.
    fn end_segment(&mut self) -> Result<(u64, u64), Self::Error>;
}

/// Builds blocks from keys in ascending order.
///
/// Blocks target 256 KiB and are usually 160 to 320 KiB. They can be smaller between reused blocks,
/// and larger if a single key is. A key's versions share one block unless they exceed 64 MiB.
pub(super) struct Builder<'s, S> {
    sink: &'s mut S,
    compacted: Revision,
    sizes: BlockSizes,
    open: OpenBlock,
    rows: Vec<BlockRef>,
    /// The last key added or reused.
    last: Option<Vec<u8>>,
    scratch: Vec<u8>,
}

/// The target size of a block, and the size above which one key's versions are split.
#[derive(Clone, Copy, Debug)]
pub struct BlockSizes {
    pub block: usize,
    pub part: usize,
}

impl Default for BlockSizes {
    fn default() -> BlockSizes {
        BlockSizes { block: BLOCK_BYTES, part: PART_BYTES }
    }
}

/// Buffered keys and versions that have not been written to a block yet.
#[derive(Default)]
struct OpenBlock {
    keys: Vec<OpenKey>,
    versions: Vec<VersionPlace>,
    heap: Vec<u8>,
    /// Encoded size of all buffered keys, in bytes.
    size: usize,
}

struct OpenKey {
    first: usize,
    /// Encoded size of the key and its versions, in bytes.
    size: usize,
    live: bool,
    tally: BlockStats,
}

/// Whether a block's only key has older versions in the previous block, or newer ones in the next.
#[derive(Clone, Copy, Default)]
struct Continuation {
    continues: bool,
    has_next_part: bool,
}

impl<'s, S: Sink> Builder<'s, S> {
    /// A builder that drops the versions made garbage by a compaction at `compacted`.
    pub(super) fn new(sink: &'s mut S, compacted: Revision, sizes: BlockSizes) -> Builder<'s, S> {
        let (open, rows) = (OpenBlock::default(), Vec::new());
        Builder { sink, compacted, sizes, open, rows, last: None, scratch: Vec::new() }
    }

    /// Adds a key with its versions, oldest first. If the last reused block holds older versions of
    /// the same key, `versions` are the ones that follow them.
    ///
    /// # Panics
    /// If keys or versions are not ascending.
    pub fn add(&mut self, key: &[u8], versions: &[VersionRef<'_>]) -> Result<(), S::Error> {
        let ascend = versions.windows(2).all(|two| two[0].id() < two[1].id());
        assert!(ascend, "a key's versions must be ascending");
        let continues = self.has_next_part();
        if continues {
            assert_eq!(self.last.as_deref(), Some(key), "a key's versions must be contiguous");
        } else {
            self.step_to(key);
        }
        let versions = kept(versions, self.compacted);
        if versions.is_empty() {
            return Ok(());
        }
        let bytes: usize = versions.iter().map(bytes_at_most).sum();
        if continues || bytes > self.sizes.part && versions.len() > 1 {
            return self.add_parts(key, versions);
        }
        self.open.push(key, versions);
        while self.open.size >= 2 * self.sizes.block {
            self.emit(
                self.open.keys_for_block(self.sizes.block, self.sizes.block / 4),
                Continuation::default(),
            )?;
        }
        Ok(())
    }

    /// Flushes the buffered keys, then adds a block of an older checkpoint by reference.
    ///
    /// # Panics
    /// If the block's first key is not greater than the last key added.
    pub fn reuse(&mut self, block: BlockRef) -> Result<(), S::Error> {
        self.flush()?;
        if !self.has_next_part() {
            self.step_to(&block.first_key);
        }
        // The descriptor must not keep the block in memory.
        let first_key = if block.long_key.is_some() { Bytes::new() } else { block.first_key };
        self.rows.push(BlockRef { first_key, ..block });
        Ok(())
    }

    /// Whether the buffered keys would form an undersized block.
    pub(super) fn is_small(&self) -> bool {
        self.open.size > 0 && self.open.size < self.sizes.block / 4
    }

    /// Writes the last block, and returns the descriptors of all.
    pub fn finish(mut self) -> Result<Vec<BlockRef>, S::Error> {
        self.flush()?;
        Ok(self.rows)
    }

    /// Whether newer versions of the last key must follow.
    fn has_next_part(&self) -> bool {
        self.rows.last().is_some_and(|row| row.keys == 0)
    }

    fn step_to(&mut self, key: &[u8]) {
        let ascends = self.last.as_deref().is_none_or(|last| last < key);
        assert!(ascends, "{:?} after {:?}: keys must be ascending", key.escape_ascii(), self.last);
        let last = self.last.get_or_insert_default();
        last.clear();
        last.extend_from_slice(key);
    }

    fn flush(&mut self) -> Result<(), S::Error> {
        let block = self.sizes.block;
        while self.open.size > 0 {
            // If the keys slightly exceed one block, split them evenly rather than leave a tiny
            // remainder.
            let one = self.open.size <= block + block / 4;
            let limit = if one { self.open.size } else { block.min(self.open.size / 2) };
            self.emit(self.open.keys_for_block(limit, block / 4), Continuation::default())?;
        }
        Ok(())
    }

    /// Splits one key's versions across several blocks.
    fn add_parts(&mut self, key: &[u8], versions: &[VersionRef<'_>]) -> Result<(), S::Error> {
        self.flush()?;
        // `garbage_from` is determined by the key's oldest versions.
        let older = self.rows.last().filter(|row| row.keys == 0).map(|row| row.garbage_from);
        let garbage_from =
            older.unwrap_or_else(|| BlockStats::of(key, versions.iter().copied()).garbage_from);
        let mut left = versions;
        while !left.is_empty() {
            let mut bytes = 0;
            let fits = left.iter().take_while(|version| {
                bytes += bytes_at_most(version);
                bytes <= self.sizes.part
            });
            let (part, rest) = left.split_at(fits.count().max(1));
            let continuation =
                Continuation { continues: self.has_next_part(), has_next_part: !rest.is_empty() };
            self.open.push(key, part);
            let tally = &mut self.open.keys[0].tally;
            *tally = if continuation.has_next_part { tally.part() } else { *tally };
            tally.garbage_from = garbage_from;
            self.emit(1, continuation)?;
            left = rest;
        }
        Ok(())
    }

    /// Writes a block with the first `count` keys.
    fn emit(&mut self, count: usize, continuation: Continuation) -> Result<(), S::Error> {
        let block = self.open.block(count, continuation);
        let mut tally = BlockStats::default();
        self.open.keys[..count].iter().for_each(|key| tally.merge(&key.tally));
        let long_key = LongKey::of(self.open.key(0));
        let first_key = match long_key {
            Some(_) => Bytes::new(),
            None => Bytes::copy_from_slice(self.open.key(0)),
        };
        self.open.drain(count);
        self.scratch.clear();
        let bytes = block.encode(std::mem::take(&mut self.scratch));
        let (file, offset) = self.sink.block(&bytes)?;
        self.rows.push(BlockRef {
            file,
            offset,
            len: u32::try_from(bytes.len()).expect("a block is far below 4 GiB"),
            crc: crc32c::crc32c(&bytes),
            hash: Some(BlockRef::hash_of(&bytes)),
            first_key,
            long_key,
            keys: tally.keys,
            live: tally.live,
            versions: tally.versions,
            leased: tally.leased,
            bytes: tally.bytes,
            oldest: tally.oldest,
            latest: tally.latest,
            garbage_from: tally.garbage_from,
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

/// The versions of a key that survive a compaction at `compacted`: all at or above that revision,
/// plus the latest one below it, unless that is a tombstone or is superseded at exactly
/// `compacted`.
fn kept<'v, 'a>(versions: &'v [VersionRef<'a>], compacted: Revision) -> &'v [VersionRef<'a>] {
    let older = versions.partition_point(|version| version.modified < compacted);
    let superseded = versions.get(older).is_some_and(|next| next.modified == compacted);
    match versions[..older].last() {
        Some(latest) if !latest.is_tombstone() && !superseded => &versions[older - 1..],
        _ => &versions[older..],
    }
}

/// Whether [`kept`] drops a version that is not a tombstone, given the key's `next` one.
fn is_garbage(
    version: &VersionRef<'_>,
    next: Option<&VersionRef<'_>>,
    compacted: Revision,
) -> bool {
    version.modified < compacted && next.is_some_and(|next| next.modified <= compacted)
}

impl OpenBlock {
    fn push(&mut self, key: &[u8], versions: &[VersionRef<'_>]) {
        let (start, first) = (self.heap.len(), self.versions.len());
        for (number, version) in versions.iter().enumerate() {
            let at = u32::try_from(self.heap.len()).expect("the buffer holds about two blocks");
            self.versions.push(VersionPlace { modified: version.modified.0, sub: version.sub, at });
            if number == 0 {
                push_key(key, &mut self.heap);
            }
            push_version(version, &mut self.heap);
        }
        // The key's hint, each version's `places` and `order` elements, and the heap bytes.
        let size = 4 + versions.len() * (size_of::<VersionPlace>() + 4) + self.heap.len() - start;
        let tally = BlockStats::of(key, versions.iter().copied());
        self.keys.push(OpenKey { first, size, live: tally.live == 1, tally });
        self.size += size;
    }

    fn key(&self, k: usize) -> &[u8] {
        let start = self.versions[self.keys[k].first].at as usize;
        split_key(&self.heap[start..]).expect("an entry starts with its key").0
    }

    /// How many keys go into the next block so that it has at most `limit` bytes. The limit is
    /// exceeded if the block would otherwise be smaller than `least`.
    fn keys_for_block(&self, limit: usize, least: usize) -> usize {
        let (mut count, mut size) = (0, 0);
        for key in &self.keys {
            if count > 0 && size >= least && size + key.size > limit {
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
        let (keys, places) = (&self.keys[..count], &self.versions[..versions]);
        let skip = common_prefix_len(self.key(0), self.key(count - 1));
        let hints: Vec<u32> = (0..count).map(|k| hint(self.key(k), skip)).collect();
        let mut live = vec![0; count.div_ceil(64)];
        for (k, key) in keys.iter().enumerate() {
            live[k / 64] |= u64::from(key.live) << (k % 64);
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

    fn drain(&mut self, count: usize) {
        let (versions, heap) = self.ends(count);
        self.size -= self.keys.drain(..count).map(|key| key.size).sum::<usize>();
        self.versions.drain(..versions);
        self.heap.drain(..heap);
        self.keys.iter_mut().for_each(|key| key.first -= versions);
        self.versions.iter_mut().for_each(|version| version.at -= heap as u32);
    }
}
