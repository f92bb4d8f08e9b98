//! A store's view of the checkpoint, restricted to the key ranges that it owns.
//!
//! All of a member's stores share one checkpoint, which holds its keys in sorted blocks. While
//! the next checkpoint is built, the shared one can be partial: it then also has the frozen
//! versions of the keys that the build has passed (see `freeze.rs`).

use std::cmp::Ordering;
use std::sync::Arc;

use super::checkpoint::{self, BlockRef, Checkpoint, History, HistoryMerge, KeyRef};
use super::garbage_meter::GarbageMeter;
use super::{VersionId, VersionRef};
use crate::types::{KeyRange, LeaseId, Revision};

pub(super) struct OwnedCheckpoint {
    checkpoint: Option<Arc<Checkpoint>>,
    /// Sorted and disjoint.
    owned: Vec<KeyRange>,
    sizes: OwnedSizes,
    garbage: GarbageMeter,
}

/// This store's share of the checkpoint's sizes. A block can hold the keys of several stores. It
/// counts only for the store that owns its first key, so that it is counted once.
#[derive(Clone, Copy, Default)]
struct OwnedSizes {
    block_bytes: u64,
    logical_bytes: u64,
}

impl Default for OwnedCheckpoint {
    fn default() -> OwnedCheckpoint {
        OwnedCheckpoint {
            checkpoint: None,
            owned: vec![KeyRange::all()],
            sizes: OwnedSizes::default(),
            garbage: GarbageMeter::default(),
        }
    }
}

impl OwnedCheckpoint {
    /// Sets a new checkpoint and returns the old one. `collected` is the store's collection bound.
    pub(super) fn set(
        &mut self,
        checkpoint: Arc<Checkpoint>,
        collected: Revision,
    ) -> Option<Arc<Checkpoint>> {
        if !checkpoint.is_partial() {
            self.garbage = GarbageMeter::default();
        }
        let before = self.checkpoint.replace(checkpoint);
        self.measure(collected);
        before
    }

    /// Sets the owned ranges.
    pub(super) fn own(&mut self, ranges: Vec<KeyRange>, collected: Revision) {
        self.owned = ranges;
        self.owned.retain(|range| !range.is_empty());
        self.owned.sort_unstable();
        self.measure(collected);
    }

    pub(super) fn owns(&self, key: &[u8]) -> bool {
        let count = self.owned.partition_point(|range| range.start.as_slice() <= key);
        self.owned[..count].last().is_some_and(|range| range.contains(key))
    }

    /// The owned ranges that overlap `range`, in key order.
    pub(super) fn owned_in(&self, range: &KeyRange) -> &[KeyRange] {
        let rest = &self.owned[self.owned.partition_point(|it| it.ends_before(&range.start))..];
        &rest[..rest.partition_point(|owned| owned.overlaps(range))]
    }

    pub(super) fn get(&self) -> Option<&Arc<Checkpoint>> {
        self.checkpoint.as_ref()
    }

    pub(super) fn is_some(&self) -> bool {
        self.checkpoint.is_some()
    }

    /// The checkpoint's revision, or zero if there is none.
    pub(super) fn at(&self) -> Revision {
        self.checkpoint.as_ref().map_or(Revision::ZERO, |checkpoint| checkpoint.at())
    }

    /// A partial checkpoint already includes the frozen versions of all keys before this one, so
    /// scans and counts must skip those keys in the frozen layers. Empty unless the checkpoint is
    /// partial.
    #[inline]
    pub(super) fn merged_end(&self) -> &[u8] {
        self.checkpoint.as_ref().map_or(&[], |checkpoint| checkpoint.merged_end())
    }

    /// Memory of the owned blocks, including garbage.
    pub(super) fn block_bytes(&self) -> usize {
        self.sizes.block_bytes as usize
    }

    /// Key and value bytes, including garbage.
    pub(super) fn logical_bytes(&self) -> usize {
        self.sizes.logical_bytes as usize
    }

    /// Key and value bytes, minus garbage.
    pub(super) fn bytes_in_use(&self) -> usize {
        (self.sizes.logical_bytes - self.garbage.bytes()) as usize
    }

    /// Whether [`OwnedCheckpoint::measure_garbage`] has work. A partial checkpoint has lost some of the
    /// blocks that count, so the work waits for the complete one.
    #[inline]
    pub(super) fn has_unmeasured_garbage(&self) -> bool {
        !self.garbage.is_complete() && self.checkpoint.as_ref().is_some_and(|it| !it.is_partial())
    }

    /// Measures garbage until `visits` run out.
    pub(super) fn measure_garbage(&mut self, visits: &mut usize) {
        if self.has_unmeasured_garbage()
            && let Some(checkpoint) = &self.checkpoint
        {
            self.garbage.measure(checkpoint, visits);
        }
    }

    /// The latest version of `key` at or before `at`; it may be a tombstone.
    pub(super) fn get_at(&self, key: &[u8], at: Revision) -> Option<VersionRef<'_>> {
        let checkpoint = self.checkpoint_for(key)?;
        if checkpoint.is_newer_than(at) {
            checkpoint.get_at(key, at)
        } else {
            checkpoint.latest(key)
        }
    }

    pub(super) fn version_at(&self, key: &[u8], id: VersionId) -> Option<VersionRef<'_>> {
        self.checkpoint_for(key)?.version_at(key, id)
    }

    /// The number of live keys in `range`. O(log n).
    pub(super) fn live(&self, range: &KeyRange) -> i64 {
        let Some(checkpoint) = &self.checkpoint else { return 0 };
        let live = |subrange: KeyRange| {
            let end = subrange.end.map_or(checkpoint.live(), |end| checkpoint.rank(&end));
            end.saturating_sub(checkpoint.rank(&subrange.start)) as i64
        };
        self.subranges(range).into_iter().map(live).sum()
    }

    /// The number of keys in `range` that are live at `at`, or `None` if the budget `visits` runs
    /// out. O(blocks in the range + their versions above `at`).
    pub(super) fn live_at(
        &self,
        range: &KeyRange,
        at: Revision,
        visits: &mut usize,
    ) -> Option<i64> {
        let Some(checkpoint) = &self.checkpoint else { return Some(0) };
        if !checkpoint.is_newer_than(at) {
            return Some(self.live(range));
        }
        let mut live = self.live(range);
        for subrange in self.subranges(range) {
            live -= checkpoint.change_since(&subrange, at, visits)?;
        }
        Some(live)
    }

    /// Visits versions in version ID order until `each` returns false. Returns the ID of the
    /// version at which that happened, or `None` if all were visited. Omits a partial checkpoint's
    /// versions above its revision, because the caller reads those from the frozen layers.
    pub(super) fn history(
        &self,
        range: &KeyRange,
        from: VersionId,
        through: Revision,
        each: &mut dyn FnMut(VersionRef<'_>) -> bool,
    ) -> Option<VersionId> {
        let checkpoint = self.checkpoint.as_ref()?;
        let through = through.min(checkpoint.at());
        for version in checkpoint.history_from(&self.subranges(range), from, through) {
            if !each(version) {
                return Some(version.id());
            }
        }
        None
    }

    /// Iterates over all owned versions in version ID order, up to the checkpoint's revision at
    /// most. If `paused` is given, resumes it and ignores `from` and `through`. Returns `None` if
    /// there is no checkpoint.
    pub(super) fn walk(
        &self,
        paused: Option<HistoryMerge>,
        from: VersionId,
        through: Revision,
    ) -> Option<History<'_>> {
        let checkpoint = self.checkpoint.as_ref()?;
        if let Some(paused) = paused {
            return Some(checkpoint.resume(paused));
        }
        let through = through.min(checkpoint.at());
        Some(checkpoint.history_from(&self.subranges(&KeyRange::all()), from, through))
    }

    pub(super) fn keys(&self, range: &KeyRange) -> OwnedKeys<'_> {
        let mut subranges = self.subranges(range).into_iter();
        let cursor = self.next_cursor(&mut subranges);
        OwnedKeys { owned: self, cursor, subranges }
    }

    /// Takes the next of `subranges`, and returns a cursor over it.
    fn next_cursor(
        &self,
        subranges: &mut std::vec::IntoIter<KeyRange>,
    ) -> Option<checkpoint::Cursor<'_>> {
        let subrange = subranges.next()?;
        Some(self.checkpoint.as_ref()?.cursor(&subrange))
    }

    /// The checkpoint, if `key` is owned.
    fn checkpoint_for(&self, key: &[u8]) -> Option<&Checkpoint> {
        let checkpoint = self.checkpoint.as_deref()?;
        if self.owns(key) { Some(checkpoint) } else { None }
    }

    /// Visits every owned key whose latest version has a lease.
    pub(super) fn leased(&self, visit: &mut dyn FnMut(&[u8], LeaseId)) {
        let Some(checkpoint) = &self.checkpoint else { return };
        checkpoint.leased(&mut |key, lease| {
            if self.checkpoint_for(key).is_some() {
                visit(key, lease);
            }
        });
    }

    /// The owned subranges of `range`, in key order.
    fn subranges(&self, range: &KeyRange) -> Vec<KeyRange> {
        if self.checkpoint.is_none() {
            return Vec::new();
        }
        self.owned.iter().filter_map(|owned| owned.intersect(range)).collect()
    }

    /// Recomputes the sizes. Garbage up to the collection bound `collected` no longer counts as in
    /// use, although it stays until the next checkpoint. O(blocks).
    pub(super) fn measure(&mut self, collected: Revision) {
        let Some(checkpoint) = &self.checkpoint else { return };
        let mut sizes = OwnedSizes::default();
        // A partial checkpoint's new blocks would count the frozen versions a second time.
        let blocks = checkpoint.complete_blocks();
        for range in &self.owned {
            for number in starting_in(checkpoint.blocks(), range) {
                sizes.block_bytes += checkpoint.memory_bytes_of(number);
            }
            for block in &blocks[starting_in(blocks, range)] {
                sizes.logical_bytes += block.bytes;
            }
        }
        self.sizes = sizes;
        let owned = self.owned.iter().flat_map(|range| starting_in(blocks, range));
        self.garbage.update(blocks, owned, collected);
    }
}

/// The indexes of the blocks whose first key is in `range`, which must not be empty.
fn starting_in(blocks: &[BlockRef], range: &KeyRange) -> std::ops::Range<usize> {
    let before = |key: &[u8]| blocks.partition_point(|block| &block.first_key[..] < key);
    before(&range.start)..range.end.as_deref().map_or(blocks.len(), before)
}

/// A cursor over the owned keys in a range.
pub(super) struct OwnedKeys<'a> {
    owned: &'a OwnedCheckpoint,
    cursor: Option<checkpoint::Cursor<'a>>,
    subranges: std::vec::IntoIter<KeyRange>,
}

impl<'a> OwnedKeys<'a> {
    pub(super) fn peek(&mut self) -> Option<KeyRef<'a>> {
        self.query(checkpoint::Cursor::peek)
    }

    #[inline]
    pub(super) fn compare(&mut self, key: &[u8], is_ahead: bool) -> Option<Ordering> {
        self.query(|cursor| cursor.compare(key, is_ahead))
    }

    #[inline]
    pub(super) fn advance(&mut self) {
        if let Some(cursor) = &mut self.cursor {
            cursor.advance();
        }
    }

    /// Calls `request` on the cursor. If it returns `None`, the cursor is exhausted, and the call
    /// is retried with a cursor over the next owned range.
    #[inline]
    fn query<T>(
        &mut self,
        request: impl Fn(&mut checkpoint::Cursor<'a>) -> Option<T>,
    ) -> Option<T> {
        loop {
            if let Some(result) = request(self.cursor.as_mut()?) {
                return Some(result);
            }
            self.cursor = self.owned.next_cursor(&mut self.subranges);
        }
    }
}
