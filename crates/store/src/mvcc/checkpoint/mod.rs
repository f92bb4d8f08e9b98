//! A checkpoint, as the store reads it. Its keys are in memory, and its large values on disk.
//!
//! The keys are in sorted, immutable *blocks* that all shards share; each shard reads only the keys
//! it owns. Together, the blocks are the *index*. A *descriptor* (`BlockRef`) locates and
//! summarizes each block. Small values are in the blocks. The others are *stored values*: they are
//! in files called *value segments*, and the block holds their *places* (segment, offset, length
//! and CRC).
//!
//! On disk, some blocks can be outdated, and deltas have the changes since (see the module
//! `deltas`). In memory, all blocks are current.
//!
//! A partial checkpoint exists while a new checkpoint is being loaded. It has the new blocks up
//! to some key, and the old blocks from there on (see the module `steps`).
//!
//! The blocks are verified when they are [loaded](CheckpointLoader), and loading fails if one is
//! corrupt. Reading the index therefore cannot fail. After loading, only the methods in `values`
//! read from the disk.

mod block;
mod builder;
mod cursor;
mod deltas;
mod entry;
mod files;
mod garbage;
mod history;
mod loaded;
mod merge;
mod open;
mod open_block;
mod packed;
mod possible;
mod row;
mod settings;
mod steps;
mod table;
#[cfg(test)]
mod tests;
mod values;

pub use cursor::{Cursor, KeyRef};
pub use deltas::Delta;
pub use files::{
    CheckpointFile, Corruption, CorruptionKind, FileId, ReadError, SegmentId, SegmentRef,
    read as read_file,
};
pub use history::{History, HistoryMerge};
pub use open::{CheckpointLoader, Contents};
pub use row::{BlockRef, LongKey};
pub use settings::ValueSettings;
pub use values::{Readahead, ValueReader};

pub(super) use block::{SegmentUse, version_bytes};
pub(super) use builder::{BlockSlice, Blocks, Builder};
pub(super) use garbage::GarbageWalk;
pub(super) use merge::{is_garbage, merge, with_next};
#[cfg(test)]
pub(super) use row::BlockStats;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;

use super::search::{common_prefix_len, hint, partition_point};
use super::version::{VersionId, VersionRef};
use crate::types::{KeyRange, LeaseId, Revision};
use crate::work::{COMPARISONS_PER_VISIT, spend};
use block::VERSION_COST;
use loaded::{LoadedBlock, LoadedView};
use steps::Partial;
use values::{Faults, Segment};

/// The cost of opening a block in `change_since`, in [key visits](crate::work).
const BLOCK_VISITS: usize = 4;

/// An immutable copy of all keys with their versions up to one revision.
///
/// Methods are O(log blocks + log keys per block) unless stated otherwise.
///
/// # Invariants
/// The first four depend on the bytes on disk, so [`CheckpointLoader`] reports a violation as
/// corruption. It asserts the others.
///
/// - Every block matches its descriptor, and has no version above `latest`.
/// - The blocks are in key order and do not overlap, except that a key with many versions spans
///   consecutive blocks, its *overflow blocks*, which have no other key.
/// - A key is counted only in its last block, so the descriptors of its other blocks have
///   `keys == 0`. The checkpoint's final block therefore has `keys > 0`.
/// - Every segment that a block refers to is in `segments`.
/// - `loaded` has one element per descriptor, and `files` has every file of `contents`, and that of
///   every written block.
/// - `at <= latest`. They differ only in a partial checkpoint.
pub struct Checkpoint {
    at: Revision,
    /// No version has a higher revision. Equal to `at`, unless the checkpoint is partial.
    latest: Revision,
    partial: Option<Partial>,
    contents: Contents,
    /// The descriptors of the blocks in memory. They differ from those of `contents` if there are
    /// deltas, or the checkpoint is partial.
    blocks: Vec<BlockRef>,
    first_keys: FirstKeys,
    /// One for each of the checkpoint's blocks.
    loaded: Vec<LoadedBlock>,
    segments: BTreeMap<u32, Segment>,
    files: BTreeMap<FileId, Arc<dyn CheckpointFile>>,
    settings: ValueSettings,
    /// The number of live keys before each block, followed by the total.
    live_before: Vec<u64>,
    keys: u64,
    versions: u64,
    logical_bytes: u64,
    block_bytes: u64,
    index_bytes: u64,
    live_key_bytes: u64,
    last_deleted_bytes: u64,
    faults: Faults,
    is_defragmentation_requested: AtomicBool,
}

/// A four-byte hint of each block's first key, so that a search rarely reads full keys.
struct FirstKeys {
    /// Length of the common prefix of all first keys. The hints are the four bytes after it.
    skip: usize,
    hints: Vec<u32>,
}

// Asserts at compile time that a checkpoint is `Send + Sync`, because all cores share it.
const _: () = {
    const fn shared_by_cores<T: Send + Sync>() {}
    shared_by_cores::<Checkpoint>();
};

impl fmt::Debug for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Checkpoint")
            .field("at", &self.at)
            .field("blocks", &self.blocks.len())
            .field("keys", &self.keys)
            .field("versions", &self.versions)
            .finish_non_exhaustive()
    }
}

/// Where a version is in a checkpoint: its block, and the indexes of its key and of itself in that
/// block. Sorts by key and version ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct VersionAt {
    pub(super) block: u32,
    k: u32,
    v: u32,
}

impl Checkpoint {
    /// What is on disk. A partial checkpoint has the blocks and deltas of the last complete one.
    pub fn contents(&self) -> &Contents {
        &self.contents
    }

    pub fn settings(&self) -> &ValueSettings {
        &self.settings
    }

    pub(super) fn segments(&self) -> &BTreeMap<u32, Segment> {
        &self.segments
    }

    pub(super) fn file_bytes(&self, file: FileId) -> u64 {
        self.files[&file].len_bytes()
    }

    /// The open files. A file must not be deleted while anything, such as a read in progress, still
    /// holds its handle.
    pub fn files(&self) -> &BTreeMap<FileId, Arc<dyn CheckpointFile>> {
        &self.files
    }

    /// The checkpoint's revision. It contains everything visible at that revision and nothing
    /// newer, unless it [is partial](Checkpoint::is_partial).
    pub fn at(&self) -> Revision {
        self.at
    }

    /// Whether the checkpoint may have versions above the given revision.
    #[inline]
    pub(super) fn is_newer_than(&self, at: Revision) -> bool {
        self.latest > at
    }

    /// The memory of one block.
    pub(super) fn memory_bytes_of(&self, block: usize) -> u64 {
        self.loaded[block].memory_bytes()
    }

    pub(super) fn index(&self) -> BlockSlice<'_> {
        BlockSlice { descriptors: &self.blocks, loaded: &self.loaded }
    }

    /// The descriptors of all blocks in memory, in key order.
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
        self.logical_bytes
    }

    /// The size that all current blocks take on disk, which bounds how much of the index the next build rewrites.
    pub fn block_bytes(&self) -> u64 {
        self.block_bytes
    }

    /// The size of all blocks in memory.
    pub fn index_bytes(&self) -> u64 {
        self.index_bytes
    }

    /// The estimated size, in the blocks, of the keys that were deleted at the checkpoint's own
    /// revision. A compaction keeps the tombstones at its revision, so these keys cannot be removed
    /// until another write has advanced the revision.
    ///
    /// The estimate skips blocks from which a compaction at the checkpoint's revision would remove
    /// a version, because their tombstones may be older.
    pub fn last_deleted_bytes(&self) -> u64 {
        self.last_deleted_bytes
    }

    /// The free disk space needed to recover from a full disk by deleting keys and compacting. Both
    /// write data before they free any.
    ///
    /// The result is the larger of two costs: rewriting every block (less `last_deleted_bytes`),
    /// and deleting every key. A deletion takes space because its keys are logged, and because its
    /// tombstones survive a compaction at the deletion's own revision.
    pub fn recovery_bytes(&self) -> u64 {
        let rewritten_bytes = self.block_bytes.saturating_sub(self.last_deleted_bytes);
        rewritten_bytes.max(deletion_bytes(self.live(), self.live_key_bytes))
    }

    /// The first corruption that made a stored value unreadable, if any.
    pub fn fault(&self) -> Option<Corruption> {
        self.faults.bad_value.get().copied()
    }

    /// Asks the member to defragment its files, because a copy of a checkpoint does not fit on its
    /// disk or on a peer's.
    pub fn request_defragmentation(&self) {
        self.is_defragmentation_requested.store(true, Relaxed);
    }

    pub fn is_defragmentation_requested(&self) -> bool {
        self.is_defragmentation_requested.load(Relaxed)
    }

    /// The latest version of `key`; it may be a tombstone.
    pub fn latest(&self, key: &[u8]) -> Option<VersionRef<'_>> {
        let number = self.block_of(key)?;
        let view = self.view(number);
        view.latest(view.keys.find(key).ok()?)
    }

    /// Like [`Checkpoint::latest`], if the caller knows that no other block than `block` can have it.
    pub(super) fn latest_in(
        &self,
        block: usize,
        key: &[u8],
    ) -> Option<(VersionAt, VersionRef<'_>)> {
        let view = self.view(block);
        let k = view.keys.find(key).ok()?;
        let at = VersionAt { block: block as u32, k: k as u32, v: view.first(k + 1) as u32 - 1 };
        Some((at, view.latest(k)?))
    }

    pub(super) fn version(&self, at: VersionAt) -> VersionRef<'_> {
        let found = self.view(at.block as usize).version(at.k as usize, at.v as usize);
        found.expect("it was found in this checkpoint")
    }

    /// Returns `key` as a slice of its block, without copying. The slice keeps the block in memory.
    /// `None` if the checkpoint lacks the key.
    pub fn held_key(&self, key: &[u8]) -> Option<Bytes> {
        let number = self.block_of(key)?;
        let view = self.view(number);
        let own = view.keys.key(view.keys.find(key).ok()?);
        Some(self.loaded[number].bytes().slice_ref(own))
    }

    /// The latest version of `key` at or before `at`; it may be a tombstone.
    pub fn get_at(&self, key: &[u8], at: Revision) -> Option<VersionRef<'_>> {
        let view = self.view(self.block_at(self.block_of(key)?, at));
        view.at(view.keys.find(key).ok()?, at)
    }

    /// Whether a compaction at `compacted` keeps this version of the checkpoint.
    pub fn keeps(&self, version: &VersionRef<'_>, compacted: Revision) -> bool {
        if version.modified >= compacted {
            return true;
        }
        let visible = self.get_at(version.key, compacted);
        !version.is_tombstone() && visible.is_some_and(|it| it.id() == version.id())
    }

    /// The version of `key` at exactly `id`; it may be a tombstone.
    pub fn version_at(&self, key: &[u8], id: VersionId) -> Option<VersionRef<'_>> {
        let mut number = self.block_at(self.block_of(key)?, id.0);
        loop {
            let view = self.view(number);
            let found = view.version_at(view.keys.find(key).ok()?, id);
            // One revision can write a key several times, and those versions can span blocks. Try
            // the previous block if it has the same key and may also hold this revision.
            if found.is_some() || !self.continues(number) || self.blocks()[number].oldest < id.0 {
                return found;
            }
            number -= 1;
        }
    }

    /// The number of live keys before `key`. Reads at most one block.
    pub fn rank(&self, key: &[u8]) -> u64 {
        let Some(number) = self.block_of(key) else { return 0 };
        let before = self.live_before[number];
        if self.blocks[number].first_key == key {
            return before;
        }
        let view = self.view(number);
        before + view.keys.live_before(view.keys.lower_bound(key))
    }

    /// The net change in live keys in `range` caused by the versions above `at`, or `None` if the
    /// budget `visits` runs out.
    pub(super) fn change_since(
        &self,
        range: &KeyRange,
        at: Revision,
        visits: &mut usize,
    ) -> Option<i64> {
        let is_live = |version: Option<VersionRef<'_>>| version.is_some_and(|v| !v.is_tombstone());
        let mut change = 0;
        let blocks = self.blocks_of(range);
        for number in blocks.clone() {
            // Skip a block with nothing above `at`, or whose only key continues in the next block
            // (`keys == 0`). That key is counted in its last block.
            let descriptor = &self.blocks[number];
            if descriptor.latest <= at || descriptor.keys == 0 {
                continue;
            }
            spend(visits, BLOCK_VISITS)?;
            let view = self.view(number);
            let newer_versions = view.versions() - view.versions_before((at.next(), 0));
            spend(visits, newer_versions / COMPARISONS_PER_VISIT)?;
            // Two kinds of block can have a key before `range`: the first of `blocks`, and the last
            // block of a key that begins in that first block.
            let may_precede = number == blocks.start || self.continues(number);
            let first = if may_precede { view.keys.lower_bound(&range.start) } else { 0 };
            let end = match &range.end {
                Some(end) if number + 1 == blocks.end => view.keys.lower_bound(end),
                _ => view.keys.keys(),
            };
            for k in view.keys_changed_since(first..end, at) {
                spend(visits, 1)?;
                let before = if self.continues(number) {
                    self.get_at(view.keys.key(k), at)
                } else {
                    view.at(k, at)
                };
                change += i64::from(view.keys.is_live(k)) - i64::from(is_live(before));
            }
        }
        Some(change)
    }

    /// Binary search for the last key for which `is_early` is true. All such keys must precede the
    /// others. Nothing is returned: `is_early` is called for O(log n) keys, including the one that
    /// is sought, and must record the result itself.
    pub(super) fn bisect<'a>(&'a self, is_early: &mut dyn FnMut(&'a [u8]) -> bool) {
        let blocks = self.blocks();
        let early = partition_point(0..blocks.len(), |number| is_early(&blocks[number].first_key));
        if let Some(number) = early.checked_sub(1) {
            let keys = self.view(number).keys;
            partition_point(0..keys.keys(), |k| is_early(keys.key(k)));
        }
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

    /// Like [`Checkpoint::history`], but can start in the middle of a revision.
    pub fn history_from<'a>(
        &'a self,
        ranges: &[KeyRange],
        from: VersionId,
        through: Revision,
    ) -> History<'a> {
        History::new(self, HistoryMerge::new(self, ranges, from, through))
    }

    /// Resumes a [paused](History::pause) iterator. It must have been created on this checkpoint.
    pub fn resume(&self, merge: HistoryMerge) -> History<'_> {
        History::new(self, merge)
    }

    /// Visits every key whose latest version has a lease, in key order. Reads only blocks that
    /// contain such keys.
    pub fn leased(&self, visit: &mut dyn FnMut(&[u8], LeaseId)) {
        for number in 0..self.blocks.len() {
            if self.blocks[number].leased == 0 {
                continue;
            }
            let view = self.view(number);
            for latest in (0..view.keys.keys()).filter_map(|k| view.latest(k)) {
                if latest.lease.is_some() {
                    visit(latest.key, latest.lease);
                }
            }
        }
    }

    #[inline]
    fn view(&self, number: usize) -> LoadedView<'_> {
        self.loaded[number].view(&self.blocks[number].first_key)
    }

    /// The only block that can hold the latest version of `key`. `None` if no block starts at or
    /// before `key`.
    #[inline]
    fn block_of(&self, key: &[u8]) -> Option<usize> {
        self.first_keys.upper_bound(key, &self.blocks).checked_sub(1)
    }

    /// The keys of the block that has `key`, or would have it. There must be a block.
    #[inline]
    pub(super) fn keys_near(&self, key: &[u8]) -> block::BlockView<'_> {
        self.view(self.block_of(key).unwrap_or(0)).keys
    }

    /// The blocks that may hold a key in `range`.
    fn blocks_of(&self, range: &KeyRange) -> std::ops::Range<usize> {
        if range.is_empty() {
            return 0..0;
        }
        let first = match self.block_of(&range.start) {
            Some(last) => self.first_block_of_key(last),
            None => 0,
        };
        let end = match range.end.as_deref() {
            Some(end) => {
                self.blocks().partition_point(|descriptor| &descriptor.first_key[..] < end)
            }
            None => self.blocks().len(),
        };
        first..end
    }

    /// Whether block `number` continues the previous block's only key, with newer versions of it.
    pub(super) fn continues(&self, number: usize) -> bool {
        number > 0 && self.blocks[number - 1].keys == 0
    }

    /// If the only key of block `number` continues in the next block, returns the revision of its
    /// first version there.
    pub(super) fn next_block_from(&self, number: usize) -> Option<Revision> {
        if self.blocks()[number].keys > 0 { None } else { Some(self.blocks()[number + 1].oldest) }
    }

    /// The block with the oldest versions of the first key of block `number`.
    #[inline]
    fn first_block_of_key(&self, number: usize) -> usize {
        if !self.continues(number) {
            return number;
        }
        let key = &self.blocks()[number].first_key;
        self.blocks()[..number].partition_point(|descriptor| descriptor.first_key < *key)
    }

    /// The block with the latest version of the first key of block `number`.
    #[inline]
    fn last_block_of_key(&self, number: usize) -> usize {
        let rest = &self.blocks()[number..];
        if rest[0].keys > 0 {
            return number;
        }
        number + rest.partition_point(|descriptor| descriptor.first_key == rest[0].first_key) - 1
    }

    /// Among block `last` and the earlier blocks of the same key, returns the only one that can
    /// hold the key's latest version at or before `at`.
    #[inline]
    fn block_at(&self, last: usize, at: Revision) -> usize {
        if self.blocks()[last].oldest <= at {
            return last;
        }
        let first = self.first_block_of_key(last);
        let begun =
            self.blocks()[first..last].partition_point(|descriptor| descriptor.oldest <= at);
        first + begun.saturating_sub(1)
    }
}

/// The disk space that deleting `keys` keys takes. `key_bytes` is their total length, and counts
/// twice: once in the log, and once in the tombstones.
pub(super) fn deletion_bytes(keys: u64, key_bytes: u64) -> u64 {
    2 * key_bytes + keys * VERSION_COST as u64
}

impl FirstKeys {
    fn of(blocks: &[BlockRef]) -> FirstKeys {
        let skip = match (blocks.first(), blocks.last()) {
            (Some(first), Some(last)) => common_prefix_len(&first.first_key, &last.first_key),
            _ => 0,
        };
        let hints = blocks.iter().map(|descriptor| hint(&descriptor.first_key, skip));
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
        low + blocks[low..low + same].partition_point(|descriptor| &descriptor.first_key[..] <= key)
    }
}
