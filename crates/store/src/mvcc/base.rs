//! The base: the member's latest checkpoint, memory-mapped and read in place.
//!
//! The base, also called an *image*, consists of sorted, immutable blocks shared by all shards;
//! each shard reads only the keys it owns. A *descriptor* (`BlockRef`) locates and summarizes each
//! block. The caller maps the files. A block is verified on first access. If it is corrupt, every
//! read of it fails, and the base records the first such error as its *fault*. Corruption after
//! that is detected by the sums of its parts; see [`Checksum`].

mod block;
mod checksum;
mod cursor;
mod history;
mod row;
#[cfg(test)]
mod tests;

pub use checksum::Checksum;
pub use cursor::{Cursor, KeyRef};
pub use history::{History, HistoryMerge, ReadAhead};
pub use row::{BlockRef, CorruptBlock, CorruptionKind, LongKey};

pub(super) use block::{
    Block, VERSION_COST, VersionPlace, push_key, push_version, split_key, tops,
};
pub(super) use row::BlockStats;

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::ops::Range;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::count::{COMPARISONS_PER_STEP, spend};
use super::index::{common_prefix_len, hint};
use super::version::{VersionId, VersionRef};
use crate::types::{KeyRange, LeaseId, Revision};
use block::BlockView;
use checksum::Sums;

/// A mapped file of blocks.
pub type MappedBlocks = Arc<dyn Image>;

/// A file's contents, which must never change.
pub trait Image: Send + Sync {
    fn bytes(&self) -> &[u8];

    /// Hints that `part` is about to be read sequentially. All other reads are random and do not
    /// benefit from readahead.
    fn will_read(&self, part: Range<usize>) {
        let _ = part;
    }

    /// Evicts `part` from memory. It is read from disk again on the next access.
    fn evict(&self, part: Range<usize>) {
        let _ = part;
    }
}

impl Image for Vec<u8> {
    fn bytes(&self) -> &[u8] {
        self
    }
}

/// A part of a mapped file. Empty if the file is too short.
struct MappedPart(MappedBlocks, Range<usize>);

impl AsRef<[u8]> for MappedPart {
    fn as_ref(&self) -> &[u8] {
        self.0.bytes().get(self.1.clone()).unwrap_or_default()
    }
}

/// A block of an image. It keeps the image alive, and so the block on disk.
struct HeldBlock(Arc<Base>, usize);

impl AsRef<[u8]> for HeldBlock {
    fn as_ref(&self) -> &[u8] {
        self.0.bytes_of(self.1)
    }
}

/// A block's verification state. Values from [`BAD`] up encode a [`CorruptionKind`].
const UNTOUCHED: u8 = 0;
const GOOD: u8 = 1;
/// It was good, and has become corrupt. Reading it is a bad read, but its keys do not vanish,
/// because a write that has [checked](Base::touch) the block may still be reading it.
const DECAYED: u8 = 2;
const BAD: u8 = 3;

/// What opening a block, and verifying one, costs in the steps of a count.
const BLOCK_STEPS: usize = 4;
const VERIFY_STEPS: usize = 512;

/// An immutable image of all keys with their versions up to one revision.
///
/// Besides the page cache, it needs about 200 bytes plus the first key, up to 1 KiB, per 256 KiB
/// block, and 4 bytes per version of a verified block. Methods are O(log blocks + log keys per
/// block) unless stated otherwise. Verifying a block on first access takes about 50 µs.
///
/// Any method that reads a corrupt block returns [`CorruptBlock`].
pub struct Base {
    at: Revision,
    blocks: Vec<BlockRef>,
    first_keys: FirstKeys,
    /// Each block's index into `files`.
    file_of: Vec<u32>,
    files: Vec<MappedBlocks>,
    states: Vec<AtomicU8>,
    /// For each verified block, the sums of its parts.
    sums: Vec<OnceLock<Sums>>,
    /// The number of live keys before each block, followed by the total.
    live_before: Vec<u64>,
    keys: u64,
    versions: u64,
    bytes: u64,
    file_bytes: u64,
    fault: OnceLock<CorruptBlock>,
    bad_reads: AtomicU64,
}

/// A four-byte hint of each block's first key, so that a search rarely reads full keys.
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
    /// Opens the image at revision `at`. `blocks` must be in key order. Only their
    /// [long first keys](LongKey) are read. O(blocks).
    ///
    /// # Errors
    /// [`CorruptBlock`] if a file is missing or too short, if a long first key is corrupt, or if
    /// the blocks are not in order.
    pub fn open(
        at: Revision,
        mut blocks: Vec<BlockRef>,
        files: BTreeMap<u64, MappedBlocks>,
    ) -> Result<Base, CorruptBlock> {
        for (number, row) in blocks.iter_mut().enumerate() {
            if let Some(long_key) = row.long_key {
                let file = files.get(&row.file);
                let file = file.ok_or_else(|| corrupt(number, row, CorruptionKind::Missing))?;
                file.will_read(row.part());
                let key = long_key.read(&Bytes::from_owner(MappedPart(file.clone(), row.part())));
                row.first_key =
                    key.ok_or_else(|| corrupt(number, row, CorruptionKind::Checksum))?;
            }
        }
        let numbers: Vec<u64> = files.keys().copied().collect();
        let files: Vec<MappedBlocks> = files.into_values().collect();
        let mut base = Base {
            at,
            first_keys: FirstKeys::of(&blocks),
            file_of: Vec::with_capacity(blocks.len()),
            states: blocks.iter().map(|_| AtomicU8::new(UNTOUCHED)).collect(),
            sums: vec![OnceLock::new(); blocks.len()],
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
            let place = place.map_err(|_| corrupt(number, row, CorruptionKind::Missing))?;
            let file_bytes = base.files[place].bytes().len() as u64;
            if row.offset.checked_add(u64::from(row.len)).is_none_or(|end| end > file_bytes) {
                return Err(corrupt(number, row, CorruptionKind::Truncated));
            }
            if let Some(before) = number.checked_sub(1).map(|before| &base.blocks[before]) {
                let ascends = before.first_key < row.first_key;
                let continues = before.first_key == row.first_key && before.keys == 0;
                if !(if before.keys == 0 { continues } else { ascends }) {
                    return Err(corrupt(number, row, CorruptionKind::OutOfOrder));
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
                Err(corrupt(base.blocks.len() - 1, last, CorruptionKind::OutOfOrder))
            }
            _ => Ok(base),
        }
    }

    /// Marks the blocks that were already verified in `before` as verified here. O(blocks).
    ///
    /// This image must have been built from `before`. Verification also checks that a block's keys
    /// sort before the next block's, and only then does that still hold for a reused block.
    pub fn inherit_checks(&mut self, before: &Base) {
        let checked = |number: &usize| before.states[*number].load(Ordering::Relaxed) == GOOD;
        // Files are mapped once, so a reused block is at the same address.
        let checked = (0..before.blocks.len()).filter(checked);
        let checked: HashMap<_, _> =
            checked.map(|n| (before.bytes_of(n).as_ptr_range(), n)).collect();
        for number in 0..self.blocks.len() {
            if let Some(old) = checked.get(&self.bytes_of(number).as_ptr_range()) {
                self.sums[number] = before.sums[*old].clone();
                *self.states[number].get_mut() = GOOD;
            }
        }
    }

    /// Verifies `bytes`, a block's contents as read from disk, so that readers can skip the check.
    /// Returns the offset at which its keys and values end.
    ///
    /// A failure is returned but not recorded as a fault of the image.
    pub fn verify_bytes(&self, number: usize, bytes: &[u8]) -> Result<usize, CorruptBlock> {
        let row = &self.blocks[number];
        let view = BlockView::check(bytes, row, self.end_of(number), self.at)
            .map_err(|why| corrupt(number, row, why))?;
        self.sums[number].get_or_init(|| view.sums(bytes));
        // A block once found corrupt stays corrupt, since reads of it have already failed.
        let relaxed = Ordering::Relaxed;
        let _ = self.states[number].compare_exchange(UNTOUCHED, GOOD, relaxed, relaxed);
        Ok(view.heap_bytes())
    }

    fn note_bad(&self, number: usize, why: CorruptionKind) -> CorruptBlock {
        let next = |state| match state {
            UNTOUCHED => Some(why.state()),
            GOOD => Some(DECAYED),
            _ => None,
        };
        let _ = self.states[number].fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
        let corrupt = corrupt(number, &self.blocks[number], why);
        let _ = self.fault.set(corrupt.clone());
        self.bad_reads.fetch_add(1, Ordering::Relaxed);
        corrupt
    }

    /// The exclusive upper bound of a block's keys.
    fn end_of(&self, number: usize) -> Option<&[u8]> {
        self.blocks.get(number + 1).map(|next| &next.first_key[..])
    }

    /// The image's revision. It contains everything visible at that revision and nothing newer.
    pub fn at(&self) -> Revision {
        self.at
    }

    /// The descriptors of all blocks, in key order.
    pub fn blocks(&self) -> &[BlockRef] {
        &self.blocks
    }

    /// The number of keys, including those whose latest version is a tombstone.
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// The number of keys whose latest version is not a tombstone.
    pub fn live(&self) -> u64 {
        self.live_before.last().copied().unwrap_or(0)
    }

    pub fn versions(&self) -> u64 {
        self.versions
    }

    /// Key and value bytes of all versions. A key is counted once for each version.
    pub fn logical_bytes(&self) -> u64 {
        self.bytes
    }

    /// Total size of all blocks, excluding the gaps between them.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// The first corruption detected, if any.
    pub fn fault(&self) -> Option<CorruptBlock> {
        self.fault.get().cloned()
    }

    /// The number of reads that failed on a corrupt block. If it is unchanged after a caller's
    /// reads, none of them failed.
    pub fn bad_reads(&self) -> u64 {
        self.bad_reads.load(Ordering::Relaxed)
    }

    /// Records that block `number` does not match a checksum. It is never served again.
    #[cold]
    pub fn report_corrupt(&self, number: usize) {
        self.note_bad(number, CorruptionKind::Checksum);
    }

    /// Records that the disk cannot read `file` at `offset`. The containing block is treated as
    /// corrupt and never accessed. Must be called before the image is first read.
    pub fn mark_unreadable(&self, file: u64, offset: usize) {
        let holds = |row: &BlockRef| row.file == file && row.part().contains(&offset);
        if let Some(number) = self.blocks.iter().position(holds) {
            self.note_bad(number, CorruptionKind::Unreadable);
        }
    }

    /// Verifies a block, even if it was verified before.
    pub fn check_block(&self, number: usize) -> Result<(), CorruptBlock> {
        self.will_read(number, 0);
        let verified = self.verify_bytes(number, self.bytes_of(number));
        verified.map(drop).map_err(|corrupt| self.note_bad(number, corrupt.why))
    }

    /// Verifies every unverified block that may hold a key in `range`.
    pub fn touch(&self, range: &KeyRange) -> Result<(), CorruptBlock> {
        self.blocks_of(range).try_for_each(|number| self.touch_block(number))
    }

    /// The steps that [`Base::touch`] takes to verify blocks.
    pub(super) fn touch_steps(&self, range: &KeyRange) -> usize {
        let is_untouched = |state: &&AtomicU8| state.load(Ordering::Relaxed) == UNTOUCHED;
        let states = self.blocks_of(range).map(|number| &self.states[number]);
        VERIFY_STEPS * states.filter(is_untouched).count()
    }

    /// Verifies the latest version of `key` and, unless it is already verified, its block.
    pub fn touch_key(&self, key: &[u8], with_value: bool) -> Result<(), CorruptBlock> {
        let Some(number) = self.block_of(key) else { return Ok(()) };
        let view = self.view(number)?;
        if let Some(latest) =
            view.find(key).ok().and_then(|k| view.latest(k)).filter(|_| with_value)
        {
            latest.verify();
        }
        self.touch_block(number)
    }

    fn touch_block(&self, number: usize) -> Result<(), CorruptBlock> {
        self.view(number)?;
        match self.states[number].load(Ordering::Relaxed) {
            DECAYED => Err(corrupt(number, &self.blocks[number], CorruptionKind::Checksum)),
            _ => Ok(()),
        }
    }

    /// The latest version of `key`; it may be a tombstone.
    pub fn latest(&self, key: &[u8]) -> Result<Option<VersionRef<'_>>, CorruptBlock> {
        let Some(number) = self.block_of(key) else { return Ok(None) };
        let view = self.view(number)?;
        Ok(view.find(key).ok().and_then(|k| view.latest(k)))
    }

    /// The image's own bytes of `key`, which keep the image alive. `None` if it lacks the key, or
    /// the block is corrupt.
    pub fn held_key(self: &Arc<Base>, key: &[u8]) -> Option<Bytes> {
        let number = self.block_of(key)?;
        let view = self.view(number).ok()?;
        let own = view.key(view.find(key).ok()?);
        Some(Bytes::from_owner(HeldBlock(Arc::clone(self), number)).slice_ref(own))
    }

    /// The latest version of `key` at or before `at`; it may be a tombstone.
    pub fn get_at(&self, key: &[u8], at: Revision) -> Result<Option<VersionRef<'_>>, CorruptBlock> {
        self.parts_of(key, |view, k| view.at(k, at))
    }

    /// The version of `key` at exactly `id`; it may be a tombstone.
    pub fn version_at(
        &self,
        key: &[u8],
        id: VersionId,
    ) -> Result<Option<VersionRef<'_>>, CorruptBlock> {
        self.parts_of(key, |view, k| view.version_at(k, id))
    }

    /// The number of live keys before `key`. Reads at most one block.
    pub fn rank(&self, key: &[u8]) -> Result<u64, CorruptBlock> {
        let Some(number) = self.block_of(key) else { return Ok(0) };
        let before = self.live_before[number];
        if self.blocks[number].first_key == key {
            return Ok(before);
        }
        let view = self.view(number)?;
        Ok(before + view.live_before(view.lower_bound(key)))
    }

    /// The net change in live keys in `range` caused by the versions above `at`, or `None` if
    /// `steps` run out. Skips corrupt blocks.
    pub(super) fn change_since(
        &self,
        range: &KeyRange,
        at: Revision,
        steps: &mut usize,
    ) -> Option<i64> {
        let is_live = |version: Option<VersionRef<'_>>| version.is_some_and(|v| !v.is_tombstone());
        let (mut change, blocks) = (0, self.blocks_of(range));
        for number in blocks.clone() {
            // A key is counted once, at its latest version.
            if self.blocks[number].latest <= at || self.blocks[number].keys == 0 {
                continue;
            }
            let is_verified = self.states[number].load(Ordering::Relaxed) != UNTOUCHED;
            spend(steps, if is_verified { BLOCK_STEPS } else { VERIFY_STEPS })?;
            let Ok(view) = self.view(number) else { continue };
            spend(steps, (view.versions() - view.older((at.next(), 0))) / COMPARISONS_PER_STEP)?;
            let is_first = number == blocks.start || self.continues(number);
            let first = if is_first { view.lower_bound(&range.start) } else { 0 };
            let end = range.end.as_deref().filter(|_| number + 1 == blocks.end);
            let keys = first..end.map_or(view.keys(), |end| view.lower_bound(end));
            for k in view.keys_changed_since(keys, at) {
                spend(steps, 1)?;
                let before = match self.continues(number) {
                    true => self.get_at(view.key(k), at).unwrap_or_default(),
                    false => view.at(k, at),
                };
                change += i64::from(view.is_live(k)) - i64::from(is_live(before));
            }
        }
        Some(change)
    }

    /// A cursor over the keys in `range`, each with all its versions.
    pub fn cursor(&self, range: &KeyRange) -> Cursor<'_> {
        Cursor::new(self, range)
    }

    /// The versions of keys in `ranges` with revisions in `from..=through`, in version ID order,
    /// including tombstones. The ranges must not overlap.
    pub fn history<'a>(
        &'a self,
        ranges: &[KeyRange],
        from: Revision,
        through: Revision,
    ) -> History<'a> {
        self.history_from(ranges, (from, 0), through)
    }

    /// Like [`Base::history`], but can start in the middle of a revision.
    pub(super) fn history_from<'a>(
        &'a self,
        ranges: &[KeyRange],
        from: VersionId,
        through: Revision,
    ) -> History<'a> {
        History::new(self, HistoryMerge::new(self, ranges, from, through))
    }

    /// Resumes a [paused](History::pause) iterator. It must have been created on this base.
    pub fn resume(&self, merge: HistoryMerge) -> History<'_> {
        History::new(self, merge)
    }

    /// Visits every key whose latest version has a lease, in key order. Reads only blocks that
    /// contain such keys.
    pub fn leased(&self, visit: &mut dyn FnMut(&[u8], LeaseId)) -> Result<(), CorruptBlock> {
        for number in 0..self.blocks.len() {
            if self.blocks[number].leased == 0 {
                continue;
            }
            let view = self.view(number)?;
            for latest in (0..view.keys()).filter_map(|k| view.latest(k)) {
                if latest.lease.is_some() {
                    visit(latest.key, latest.lease);
                }
            }
        }
        Ok(())
    }

    /// Returns a view of a block, verifying it on first access.
    #[inline]
    fn view(&self, number: usize) -> Result<BlockView<'_>, CorruptBlock> {
        // Relaxed is enough: no other data depends on the state.
        let state = self.states[number].load(Ordering::Relaxed);
        if state >= DECAYED {
            self.bad_reads.fetch_add(1, Ordering::Relaxed);
        }
        if state >= BAD {
            let why = CorruptionKind::from_state(state).unwrap_or(CorruptionKind::Content);
            return Err(corrupt(number, &self.blocks[number], why));
        }
        let sums = self.sums[number].get().map_or_else(|| self.first_check(number), Ok)?;
        BlockView::trusted(self, number, sums)
            .ok_or_else(|| self.note_bad(number, CorruptionKind::Archive))
    }

    #[cold]
    fn first_check(&self, number: usize) -> Result<&Sums, CorruptBlock> {
        self.check_block(number)?;
        Ok(self.sums[number].get().expect("a successful check records them"))
    }

    /// Prefetches a block from offset `from` to its end.
    pub fn will_read(&self, number: usize, from: usize) {
        self.will_read_part(number, from..self.blocks[number].len as usize);
    }

    fn will_read_part(&self, number: usize, part: Range<usize>) {
        let start = self.blocks[number].part().start;
        self.files[self.file_of[number] as usize].will_read(start + part.start..start + part.end);
    }

    /// Evicts a block's keys and values from memory, but keeps its index columns.
    pub fn evict_entries(&self, number: usize) {
        let Ok(view) = self.view(number) else { return };
        let start = self.blocks[number].part().start;
        self.files[self.file_of[number] as usize].evict(start..start + view.heap_bytes());
    }

    pub fn bytes_of(&self, number: usize) -> &[u8] {
        let row = &self.blocks[number];
        let file = self.files[self.file_of[number] as usize].bytes();
        // `open` checked the bounds. If the file has shrunk since, the block fails verification.
        file.get(row.part()).unwrap_or_default()
    }

    /// The only block that can hold the latest version of `key`.
    #[inline]
    fn block_of(&self, key: &[u8]) -> Option<usize> {
        self.first_keys.upper_bound(key, &self.blocks).checked_sub(1)
    }

    /// The blocks that may hold a key in `range`.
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
            self.blocks.partition_point(|row| &row.first_key[..] < end)
        })
    }

    /// Whether the block holds newer versions of the key in the previous block.
    fn continues(&self, number: usize) -> bool {
        number.checked_sub(1).is_some_and(|before| self.blocks[before].keys == 0)
    }

    /// Calls `find` on the blocks that hold versions of `key`, latest first, until it returns
    /// `Some`.
    fn parts_of<'a>(
        &'a self,
        key: &[u8],
        find: impl Fn(BlockView<'a>, usize) -> Option<VersionRef<'a>>,
    ) -> Result<Option<VersionRef<'a>>, CorruptBlock> {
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
            (Some(first), Some(last)) => common_prefix_len(&first.first_key, &last.first_key),
            _ => 0,
        };
        // If the blocks are out of order, a key may be shorter than the prefix. `open` rejects that
        // later.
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
        low + blocks[low..low + same].partition_point(|row| &row.first_key[..] <= key)
    }
}

fn corrupt(block: usize, row: &BlockRef, why: CorruptionKind) -> CorruptBlock {
    CorruptBlock { file: row.file, block, offset: row.offset, why }
}
