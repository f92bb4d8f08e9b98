//! The base: the newest checkpoint of the whole member, mapped and read in place.
//!
//! It consists of sorted, immutable blocks, which all shards of all cores share; each shard reads only the keys
//! that it owns. The caller maps the files. A block is checked when it is first read. If it is damaged, every read
//! of it returns an error, and the base remembers the fault.

mod block;
mod cursor;
mod history;
mod row;
#[cfg(test)]
mod tests;

pub use cursor::{Cursor, KeyRef};
pub use history::{History, HistoryMerge, ReadAhead};
pub use row::{BlockRef, Corrupt, Why};

pub(super) use block::{
    Block, VERSION_COST, VersionPlace, push_key, push_version, split_key, tops,
};
pub(super) use row::Tally;

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use super::index::{hint, shared};
use super::version::{Position, VersionRef};
use crate::keys::{KeyRange, LeaseId, Revision};
use block::BlockView;

/// A mapped file of blocks.
pub type Mapped = Arc<dyn Image>;

/// The bytes of a file, which must never change.
pub trait Image: Send + Sync {
    /// The whole file.
    fn bytes(&self) -> &[u8];

    /// Called before `part` is read from its beginning to its end. All other reads are random accesses, for which
    /// readahead is of no use.
    fn will_read(&self, part: Range<usize>) {
        let _ = part;
    }

    /// Frees the memory of `part`, which is read from the disk again when it is needed.
    fn evict(&self, part: Range<usize>) {
        let _ = part;
    }
}

impl Image for Vec<u8> {
    fn bytes(&self) -> &[u8] {
        self
    }
}

/// States of a block. [`BAD`] and higher numbers say what is wrong; see [`Why`].
const UNTOUCHED: u8 = 0;
const GOOD: u8 = 1;
const BAD: u8 = 2;

/// An immutable image of all keys with their versions up to one revision.
///
/// It takes about 200 bytes of memory and the first key for each block of 256 KiB, besides the page cache. Every
/// method is O(log blocks + log keys of a block) unless its documentation says otherwise. It checks the blocks that
/// were never read before, about 50 µs each.
///
/// # Errors
/// [`Corrupt`] from any method that reads a damaged block.
pub struct Base {
    at: Revision,
    blocks: Vec<BlockRef>,
    first_keys: FirstKeys,
    /// For each block its file, in `files`.
    file_of: Vec<u32>,
    files: Vec<Mapped>,
    states: Vec<AtomicU8>,
    /// Live keys before each block; one more entry for all.
    live_before: Vec<u64>,
    keys: u64,
    versions: u64,
    bytes: u64,
    file_bytes: u64,
    fault: OnceLock<Corrupt>,
    bad_reads: AtomicU64,
}

/// Four bytes of each block's first key, to search without reading most of the keys.
struct FirstKeys {
    /// Length of the common prefix of all first keys. The hints are the four bytes after it.
    skip: usize,
    hints: Vec<u32>,
}

const _: () = {
    const fn shared_by_cores<T: Send + Sync>() {}
    shared_by_cores::<Base>();
};

impl fmt::Debug for Base {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Base")
            .field("at", &self.at)
            .field("blocks", &self.blocks.len())
            .field("keys", &self.keys)
            .field("versions", &self.versions)
            .finish_non_exhaustive()
    }
}

impl Base {
    /// The image at revision `at` with these blocks, which must be in key order. Reads no block. O(blocks).
    ///
    /// # Errors
    /// [`Corrupt`] if a file is missing or too short, or if the blocks are not in order.
    pub fn open(
        at: Revision,
        blocks: Vec<BlockRef>,
        files: BTreeMap<u64, Mapped>,
    ) -> Result<Base, Corrupt> {
        let numbers: Vec<u64> = files.keys().copied().collect();
        let files: Vec<Mapped> = files.into_values().collect();
        let mut base = Base {
            at,
            first_keys: FirstKeys::of(&blocks),
            file_of: Vec::with_capacity(blocks.len()),
            states: blocks.iter().map(|_| AtomicU8::new(UNTOUCHED)).collect(),
            live_before: Vec::with_capacity(blocks.len() + 1),
            keys: 0,
            versions: 0,
            bytes: 0,
            file_bytes: 0,
            fault: OnceLock::new(),
            bad_reads: AtomicU64::new(0),
            files,
            blocks,
        };
        let mut live = 0;
        for (number, row) in base.blocks.iter().enumerate() {
            let place = numbers.binary_search(&row.file);
            let place = place.map_err(|_| corrupt(number, row, Why::Missing))?;
            let file_bytes = base.files[place].bytes().len() as u64;
            if row.offset.checked_add(u64::from(row.len)).is_none_or(|end| end > file_bytes) {
                return Err(corrupt(number, row, Why::Truncated));
            }
            if let Some(before) = number.checked_sub(1).map(|before| &base.blocks[before]) {
                let ascends = before.first_key < row.first_key;
                let goes_on = before.first_key == row.first_key && before.keys == 0;
                if !(if before.keys == 0 { goes_on } else { ascends }) {
                    return Err(corrupt(number, row, Why::OutOfOrder));
                }
            }
            base.file_of.push(place as u32);
            base.live_before.push(live);
            live += u64::from(row.live);
            base.keys += u64::from(row.keys);
            base.versions += u64::from(row.versions);
            base.bytes += row.bytes;
            base.file_bytes += u64::from(row.len);
        }
        base.live_before.push(live);
        match base.blocks.last() {
            Some(last) if last.keys == 0 => {
                Err(corrupt(base.blocks.len() - 1, last, Why::OutOfOrder))
            }
            _ => Ok(base),
        }
    }

    /// Blocks that are also in `before`, and were checked there, are not checked again. O(blocks).
    ///
    /// `before` must be the image from which this one was built: so the keys of a reused block are below the next block
    /// here, too.
    pub fn keep_checks(&mut self, before: &Base) {
        let checked = |number: &usize| before.states[*number].load(Ordering::Relaxed) == GOOD;
        // Files are mapped once, so a reused block is at the same address.
        let checked = (0..before.blocks.len()).filter(checked);
        let checked: HashSet<_> = checked.map(|n| before.bytes_of(n).as_ptr_range()).collect();
        for number in 0..self.blocks.len() {
            if checked.contains(&self.bytes_of(number).as_ptr_range()) {
                *self.states[number].get_mut() = GOOD;
            }
        }
    }

    /// Checks `bytes`, which are those of a block as the disk has them. Readers need not check the block then. Returns
    /// where its keys and values end.
    ///
    /// # Errors
    /// [`Corrupt`] if they are not what the row of the block says. The image itself is not condemned.
    pub fn approve(&self, number: usize, bytes: &[u8]) -> Result<usize, Corrupt> {
        let row = &self.blocks[number];
        let view = BlockView::check(bytes, row, self.end_of(number), self.at)
            .map_err(|why| corrupt(number, row, why))?;
        self.states[number].store(GOOD, Ordering::Relaxed);
        Ok(view.heap_bytes())
    }

    /// All keys of a block are below this one.
    fn end_of(&self, number: usize) -> Option<&[u8]> {
        self.blocks.get(number + 1).map(|next| next.first_key.as_slice())
    }

    /// The revision of the image: it contains everything that is visible at it, and no newer version.
    #[must_use]
    pub fn at(&self) -> Revision {
        self.at
    }

    /// The rows of all blocks, in key order.
    #[must_use]
    pub fn blocks(&self) -> &[BlockRef] {
        &self.blocks
    }

    /// The number of keys, including those whose newest version is a tombstone.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// The number of keys whose newest version is a value.
    #[must_use]
    pub fn live(&self) -> u64 {
        self.live_before.last().copied().unwrap_or(0)
    }

    /// The number of versions, including tombstones.
    #[must_use]
    pub fn versions(&self) -> u64 {
        self.versions
    }

    /// Key and value bytes of all versions. A key is counted once for each version.
    #[must_use]
    pub fn logical_bytes(&self) -> u64 {
        self.bytes
    }

    /// Bytes of all blocks, without the gaps between them.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// The first damaged block that was ever read.
    #[must_use]
    pub fn fault(&self) -> Option<Corrupt> {
        self.fault.get().cloned()
    }

    /// How often a read has failed because of a damaged block. A caller compares this number before and after its
    /// reads, to find out whether one of them may have failed.
    #[must_use]
    pub fn bad_reads(&self) -> u64 {
        self.bad_reads.load(Ordering::Relaxed)
    }

    /// Reports that block `number` is damaged on the disk. This is a fault as any other, but the block can still be
    /// read as long as its mapped pages are sound.
    ///
    /// # Panics
    /// If there is no such block.
    pub fn condemn(&self, number: usize) {
        let _ = self.fault.set(corrupt(number, &self.blocks[number], Why::Checksum));
        self.bad_reads.fetch_add(1, Ordering::Relaxed);
    }

    /// Reports that the disk cannot read the byte at `offset` of a file. Its block counts as damaged, and is not touched
    /// any more. Must be called before anything reads the image.
    pub fn avoid(&self, file: u64, offset: usize) {
        let holds = |row: &BlockRef| row.file == file && row.part().contains(&offset);
        if let Some(number) = self.blocks.iter().position(holds) {
            let why = Why::Unreadable;
            self.states[number].store(why.state(), Ordering::Relaxed);
            let _ = self.fault.set(corrupt(number, &self.blocks[number], why));
            self.bad_reads.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Checks a block, even if it was checked before.
    ///
    /// # Panics
    /// If there is no such block.
    pub fn check_block(&self, number: usize) -> Result<(), Corrupt> {
        self.check(number).map(|_| ())
    }

    /// Checks every block that can have a key of `range` and was not checked before.
    pub fn touch(&self, range: &KeyRange) -> Result<(), Corrupt> {
        self.blocks_of(range).try_for_each(|number| self.view(number).map(|_| ()))
    }

    /// Checks the block with the newest version of `key`, if it was not checked before.
    pub fn touch_key(&self, key: &[u8]) -> Result<(), Corrupt> {
        self.block_of(key).map_or(Ok(()), |number| self.view(number).map(|_| ()))
    }

    /// The newest version of `key`; it may be a tombstone.
    pub fn newest(&self, key: &[u8]) -> Result<Option<VersionRef<'_>>, Corrupt> {
        let Some(number) = self.block_of(key) else { return Ok(None) };
        let view = self.view(number)?;
        Ok(view.find(key).ok().and_then(|k| view.newest(k)))
    }

    /// The newest version of `key` up to `at`; it may be a tombstone.
    pub fn get_at(&self, key: &[u8], at: Revision) -> Result<Option<VersionRef<'_>>, Corrupt> {
        self.parts_of(key, |view, k| view.at(k, at))
    }

    /// The version of `key` at exactly `position`; it may be a tombstone.
    pub fn version_at(
        &self,
        key: &[u8],
        position: Position,
    ) -> Result<Option<VersionRef<'_>>, Corrupt> {
        self.parts_of(key, |view, k| view.version_at(k, position))
    }

    /// The number of live keys before `key`. Reads one block at most.
    pub fn rank(&self, key: &[u8]) -> Result<u64, Corrupt> {
        let Some(number) = self.block_of(key) else { return Ok(0) };
        let before = self.live_before[number];
        if self.blocks[number].first_key == key {
            return Ok(before);
        }
        let view = self.view(number)?;
        Ok(before + view.live_before(view.lower_bound(key)))
    }

    /// The keys of `range` in order, each with all its versions.
    #[must_use]
    pub fn cursor(&self, range: &KeyRange) -> Cursor<'_> {
        Cursor::new(self, range)
    }

    /// The versions of keys in `ranges` with revisions `from` through `through`, in the order of their positions,
    /// including tombstones. The ranges must not overlap.
    #[must_use]
    pub fn history<'a>(
        &'a self,
        ranges: &[KeyRange],
        from: Revision,
        through: Revision,
    ) -> History<'a> {
        self.history_from(ranges, (from, 0), through)
    }

    /// As [`Base::history`], but can begin within a revision.
    pub(super) fn history_from<'a>(
        &'a self,
        ranges: &[KeyRange],
        from: Position,
        through: Revision,
    ) -> History<'a> {
        History::new(self, HistoryMerge::new(self, ranges, from, through))
    }

    /// Continues a [`History`] of this base that was [paused](History::pause).
    #[must_use]
    pub fn resume(&self, merge: HistoryMerge) -> History<'_> {
        History::new(self, merge)
    }

    /// Visits every key whose newest version has a lease, in key order. Reads only the blocks with such keys.
    pub fn leased(&self, visit: &mut dyn FnMut(&[u8], LeaseId)) -> Result<(), Corrupt> {
        for number in 0..self.blocks.len() {
            if self.blocks[number].leased == 0 {
                continue;
            }
            let view = self.view(number)?;
            for newest in (0..view.keys()).filter_map(|k| view.newest(k)) {
                if newest.lease.is_some() {
                    visit(newest.key, newest.lease);
                }
            }
        }
        Ok(())
    }

    /// A block to read. It is checked if it was not checked before.
    #[inline]
    fn view(&self, number: usize) -> Result<BlockView<'_>, Corrupt> {
        // Relaxed, because no other data depends on the state: a core that loads an old state checks the block again.
        match self.states[number].load(Ordering::Relaxed) {
            GOOD => Ok(BlockView::trusted(self.bytes_of(number), &self.blocks[number])),
            UNTOUCHED => self.check(number),
            bad => {
                self.bad_reads.fetch_add(1, Ordering::Relaxed);
                let why = Why::from_state(bad).unwrap_or(Why::Content);
                Err(corrupt(number, &self.blocks[number], why))
            }
        }
    }

    #[cold]
    fn check(&self, number: usize) -> Result<BlockView<'_>, Corrupt> {
        let row = &self.blocks[number];
        self.will_read(number, 0);
        match BlockView::check(self.bytes_of(number), row, self.end_of(number), self.at) {
            Ok(view) => {
                // A block that was damaged once stays damaged, since reads have already failed.
                let _ = self.states[number].compare_exchange(
                    UNTOUCHED,
                    GOOD,
                    Ordering::Relaxed,
                    Ordering::Relaxed,
                );
                Ok(view)
            }
            Err(why) => {
                self.states[number].store(why.state(), Ordering::Relaxed);
                self.bad_reads.fetch_add(1, Ordering::Relaxed);
                let corrupt = corrupt(number, row, why);
                let _ = self.fault.set(corrupt.clone());
                Err(corrupt)
            }
        }
    }

    /// Prefetches a block from offset `from` to its end.
    pub fn will_read(&self, number: usize, from: usize) {
        self.will_read_part(number, from..self.blocks[number].len as usize);
    }

    fn will_read_part(&self, number: usize, part: Range<usize>) {
        let start = self.blocks[number].part().start;
        self.files[self.file_of[number] as usize].will_read(start + part.start..start + part.end);
    }

    /// Frees the memory of the keys and values of a block. The columns by which they are found stay.
    pub fn evict_entries(&self, number: usize) {
        let Ok(view) = self.view(number) else { return };
        let start = self.blocks[number].part().start;
        self.files[self.file_of[number] as usize].evict(start..start + view.heap_bytes());
    }

    /// The bytes of a block, as they are in its file.
    #[must_use]
    pub fn bytes_of(&self, number: usize) -> &[u8] {
        let row = &self.blocks[number];
        let file = self.files[self.file_of[number] as usize].bytes();
        // `open` has checked the bounds. If the file is shorter now, the block fails its check.
        file.get(row.part()).unwrap_or_default()
    }

    /// The only block that can have the newest version of `key`.
    #[inline]
    fn block_of(&self, key: &[u8]) -> Option<usize> {
        self.first_keys.upper_bound(key, &self.blocks).checked_sub(1)
    }

    /// The blocks that can have a key of `range`.
    fn blocks_of(&self, range: &KeyRange) -> std::ops::Range<usize> {
        if range.is_empty() {
            return 0..0;
        }
        let mut first = self.block_of(&range.start).unwrap_or(0);
        while self.continues(first) {
            first -= 1;
        }
        let end = range.end.as_deref();
        first..end.map_or(self.blocks.len(), |end| {
            self.blocks.partition_point(|row| row.first_key.as_slice() < end)
        })
    }

    /// Whether the block continues the versions of the last key of the block before.
    fn continues(&self, number: usize) -> bool {
        number.checked_sub(1).is_some_and(|before| self.blocks[before].keys == 0)
    }

    /// Calls `find` for the blocks with versions of `key`, the newest first, until it returns a version.
    fn parts_of<'a>(
        &'a self,
        key: &[u8],
        find: impl Fn(BlockView<'a>, usize) -> Option<VersionRef<'a>>,
    ) -> Result<Option<VersionRef<'a>>, Corrupt> {
        let Some(mut number) = self.block_of(key) else { return Ok(None) };
        loop {
            let view = self.view(number)?;
            let Ok(k) = view.find(key) else { return Ok(None) };
            let found = find(view, k);
            if found.is_some() || !self.continues(number) {
                return Ok(found);
            }
            number -= 1;
        }
    }
}

impl FirstKeys {
    fn of(blocks: &[BlockRef]) -> FirstKeys {
        let skip = match (blocks.first(), blocks.last()) {
            (Some(first), Some(last)) => shared(&first.first_key, &last.first_key),
            _ => 0,
        };
        // If the rows are out of order, a key may be shorter than the prefix. `open` refuses them later.
        let hints = blocks.iter().map(|row| hint(row.first_key.get(skip..).unwrap_or(&[]), 0));
        FirstKeys { skip, hints: hints.collect() }
    }

    /// The number of blocks whose first key is at or before `key`.
    #[inline]
    fn upper_bound(&self, key: &[u8], blocks: &[BlockRef]) -> usize {
        let Some(first) = blocks.first() else { return 0 };
        let compared = self.skip.min(key.len());
        match key[..compared].cmp(&first.first_key[..compared]) {
            std::cmp::Ordering::Less => return 0,
            std::cmp::Ordering::Greater => return blocks.len(),
            std::cmp::Ordering::Equal if compared < self.skip => return 0,
            std::cmp::Ordering::Equal => {}
        }
        let wanted = hint(key, self.skip);
        let low = self.hints.partition_point(|hint| *hint < wanted);
        let same = self.hints[low..].partition_point(|hint| *hint == wanted);
        low + blocks[low..low + same].partition_point(|row| row.first_key.as_slice() <= key)
    }
}

fn corrupt(block: usize, row: &BlockRef, why: Why) -> Corrupt {
    Corrupt { file: row.file, block, offset: row.offset, why }
}
