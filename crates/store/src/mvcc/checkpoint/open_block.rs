//! The keys and versions that a [`Builder`] has buffered, and how they become a block in memory.
//!
//! They are buffered in nearly the form of a [`LoadedBlock`]: the entries of the latest versions are
//! contiguous, and the old versions are kept apart. A run of unchanged keys is therefore copied from
//! an old block without decoding it.
//!
//! `k` is the index of a key, and `v` that of a version. Versions are sorted by key and then by ID.
//!
//! [`Builder`]: super::builder::Builder

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::fast::FixedState;

use super::super::search::{common_prefix_len, hint, partition_point};
use super::super::value::{Place, Value};
use super::super::version::VersionRef;
use super::block::{
    Block, BlockView, Continuation, KEY_COLUMN_BYTES, SegmentUse, VERSION_COLUMN_BYTES,
    VersionPlace, block_len, tops,
};
use super::entry::{EntrySummary, entry_len, push_key, push_version, split_key};
use super::loaded::{LoadedBlock, LoadedView};
use super::packed::{OldVersion, PackedHistory};
use super::row::{BlockRef, BlockStats};
use crate::types::Revision;

/// The [rank](OpenVersion::rank) of a version that was not copied.
const UNRANKED: u32 = u32::MAX;

/// Keys with their versions, in order. The old versions of one more key may follow the last key.
#[derive(Default)]
pub(super) struct OpenBlock {
    /// The entry of each key's latest version, including the key.
    heap: Vec<u8>,
    keys: Vec<OpenKey>,
    versions: Vec<OpenVersion>,
    /// The versions that are not the latest of their key.
    old: Vec<OldVersion>,
    /// For each of `old`: the size on disk of it and all before it.
    old_ends: Vec<usize>,
    /// The values of `old` that are not in segments.
    old_heap: Vec<u8>,
    /// The lowest rank that no [`Source`] has used.
    next_rank: u32,
    /// The columns of the last block that was taken, kept for their capacity.
    scratch: Block,
}

/// Where a key ends in [`OpenBlock::heap`] and [`OpenBlock::versions`].
#[derive(Clone, Copy, Default)]
struct OpenKey {
    heap_end: u32,
    versions_end: u32,
}

#[derive(Clone, Copy)]
struct OpenVersion {
    modified: i64,
    sub: u32,
    /// The versions that were copied from one block have ascending ranks in revision order, so they
    /// need not be sorted again. It is only a hint: a wrong rank makes the sort slower.
    rank: u32,
}

/// A block from which keys are copied.
pub(super) struct Source<'a> {
    pub(super) view: LoadedView<'a>,
    /// The index of each key's first version, followed by the number of versions.
    firsts: Vec<u32>,
    /// The rank of each version.
    ranks: Vec<u32>,
}

impl Source<'_> {
    /// Whether key `k` has an old version or a tombstone, which a compaction could remove.
    #[inline]
    pub(super) fn has_history(&self, k: usize) -> bool {
        self.firsts[k + 1] - self.firsts[k] > 1 || !self.view.keys.is_live(k)
    }
}

impl OpenBlock {
    /// The form in memory of a verified block from the disk that has old versions.
    pub(super) fn pack(block: BlockView<'_>) -> LoadedBlock {
        let mut open = OpenBlock::default();
        for k in 0..block.keys() {
            let versions = block.versions_of(k);
            let version = |v| block.version(k, v).expect("verified");
            for v in versions.start..versions.end - 1 {
                open.push_old(&version(v));
            }
            open.push_latest(block.key(k), &version(versions.end - 1));
        }
        for rank in 0..block.versions() {
            open.versions[block.ordered(rank).expect("verified")].rank = rank as u32;
        }
        let (_, loaded) = open.take(block.keys(), block.continuation());
        loaded
    }

    /// The number of complete keys.
    pub(super) fn keys(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn key(&self, k: usize) -> &[u8] {
        let start = self.end_of(k).heap_end as usize;
        split_key(&self.heap[start..]).expect("an entry starts with its key").0
    }

    /// The size on disk of the first `count` keys.
    pub(super) fn size_of(&self, count: usize) -> usize {
        let end = self.end_of(count);
        let latest_bytes =
            end.heap_end as usize + count * (KEY_COLUMN_BYTES + VERSION_COLUMN_BYTES);
        latest_bytes + self.old_size_of(end.versions_end as usize - count)
    }

    /// How many of the first `complete` keys go into the next block, so that it has at most `limit`
    /// bytes. The limit is exceeded if the block would otherwise be smaller than `bytes_min`.
    pub(super) fn keys_for_block(&self, complete: usize, limit: usize, bytes_min: usize) -> usize {
        let takes_next =
            |count| self.size_of(count) < bytes_min || self.size_of(count + 1) <= limit;
        partition_point(1..complete, takes_next)
    }

    /// Adds a version of the next key that is not its latest in this block.
    pub(super) fn push_old(&mut self, version: &VersionRef<'_>) {
        self.push_old_with_rank(version, UNRANKED);
    }

    /// Completes the next key.
    pub(super) fn push_latest(&mut self, key: &[u8], version: &VersionRef<'_>) {
        push_key(key, &mut self.heap);
        push_version(version, &mut self.heap);
        let (modified, sub) = version.id();
        self.versions.push(OpenVersion { modified: modified.0, sub, rank: UNRANKED });
        let heap_end = u32::try_from(self.heap.len()).expect("it holds about three blocks");
        self.keys.push(OpenKey { heap_end, versions_end: self.versions.len() as u32 });
    }

    /// Prepares to copy keys from a block.
    pub(super) fn source<'a>(&mut self, view: LoadedView<'a>) -> Source<'a> {
        let mut ranks = vec![UNRANKED; view.versions()];
        for rank in 0..ranks.len() {
            ranks[view.ordered(rank).expect("verified")] = self.next_rank;
            self.next_rank = self.next_rank.saturating_add(1);
        }
        let firsts = (0..view.keys.keys() + 1).map(|k| view.first(k) as u32).collect();
        Source { view, firsts, ranks }
    }

    /// Adds these keys of `source` with all their versions.
    pub(super) fn copy(&mut self, source: &Source<'_>, keys: Range<usize>) {
        let Source { view, firsts, ranks } = source;
        let shift = (self.heap.len() as u32).wrapping_sub(view.keys.entry_start(keys.start));
        self.heap.extend_from_slice(view.keys.entries(keys.clone()));
        for k in keys {
            let latest = firsts[k + 1] as usize - 1;
            let first = firsts[k] as usize;
            for (v, rank) in (first..latest).zip(&ranks[first..]) {
                self.push_old_with_rank(&view.version(k, v).expect("verified"), *rank);
            }
            let (modified, sub) = view.keys.id(k).expect("verified");
            self.versions.push(OpenVersion { modified: modified.0, sub, rank: ranks[latest] });
            let heap_end = view.keys.entry_start(k + 1).wrapping_add(shift);
            self.keys.push(OpenKey { heap_end, versions_end: self.versions.len() as u32 });
        }
    }

    fn push_old_with_rank(&mut self, version: &VersionRef<'_>, rank: u32) {
        let VersionRef { value, create, modified, sub, version: count, lease, .. } = *version;
        self.versions.push(OpenVersion { modified: modified.0, sub, rank });
        let place = match value {
            Value::Stored(place) => Place::decode(&place),
            Value::Loaded(bytes) => {
                let offset = self.old_heap.len() as u64;
                self.old_heap.extend_from_slice(bytes);
                Place { segment: 0, offset, len: bytes.len() as u32, crc: 0 }
            }
        };
        let is_stored = matches!(value, Value::Stored(_));
        let end = self.old_size_of(self.old.len()) + VERSION_COLUMN_BYTES + entry_len(version);
        self.old_ends.push(end);
        self.old.push(OldVersion { create, version: count, lease, is_stored, place });
    }

    /// Where the first `count` keys end.
    #[inline]
    fn end_of(&self, count: usize) -> OpenKey {
        count.checked_sub(1).map_or_else(OpenKey::default, |last| self.keys[last])
    }

    /// The size on disk of the first `count` old versions.
    fn old_size_of(&self, count: usize) -> usize {
        count.checked_sub(1).map_or(0, |last| self.old_ends[last])
    }

    /// Removes the first `count` keys, and returns them as a block that is not written yet.
    pub(super) fn take(
        &mut self,
        count: usize,
        continuation: Continuation,
    ) -> (BlockRef, LoadedBlock) {
        let end = self.end_of(count);
        let versions = &self.versions[..end.versions_end as usize];
        let old = &self.old[..versions.len() - count];
        let old_heap_end = self.old_heap_end(old.len());
        let mut block = std::mem::take(&mut self.scratch);
        let mut summary = self.fill(&mut block, count, continuation);
        for version in old {
            summary.stats.bytes += u64::from(version.place.len);
            if version.is_stored {
                summary.add_stored(version.place);
            }
        }
        sort_by_revision(versions, &mut block.order);
        let revision =
            |v: Option<&u32>| Revision(versions[*v.expect("a version") as usize].modified);
        summary.stats.oldest = revision(block.order.first());
        summary.stats.latest = revision(block.order.last());
        let mut history = None;
        if !old.is_empty() {
            let ends = self.keys[..count].iter().map(|key| key.versions_end);
            let ids = versions.iter().map(|it| (Revision(it.modified), it.sub));
            let old_heap = &self.old_heap[..old_heap_end];
            history = Some(Arc::new(PackedHistory::new(ends, ids, &block.order, old, old_heap)));
            block.order.clear();
        }
        let columns_bytes = count * KEY_COLUMN_BYTES + versions.len() * VERSION_COLUMN_BYTES;
        let len = block_len(self.size_of(count) - columns_bytes, count, versions.len());
        // The block takes the buffer with the entries, and the few that remain move to its old one.
        std::mem::swap(&mut block.heap, &mut self.heap);
        self.heap.clear();
        self.heap.extend_from_slice(&block.heap[end.heap_end as usize..]);
        block.heap.truncate(end.heap_end as usize);
        let mut stored: Vec<_> = summary.stored.into_iter().collect();
        stored.sort_unstable_by_key(|(number, _)| *number);
        let loaded = LoadedBlock {
            latest: block.archive(),
            history,
            stored: stored.into(),
            live_key_bytes: summary.live_key_bytes,
        };
        let stats = if continuation.next_from.is_some() {
            summary.stats.without_key()
        } else {
            summary.stats
        };
        let first_key: Bytes = loaded.bytes().slice_ref(loaded.view(&[]).keys.key(0));
        self.scratch = block;
        self.drain(count, old_heap_end);
        (BlockRef::unwritten(first_key, len, &stats), loaded)
    }

    /// Sets the columns of `block`, except for `heap` and `order`, to the latest versions of the first `count`
    /// keys. The summary lacks the old versions' values, and the range of revisions.
    fn fill(&self, block: &mut Block, count: usize, continuation: Continuation) -> Summary {
        let end = self.end_of(count);
        let skip = common_prefix_len(self.key(0), self.key(count - 1));
        block.places.clear();
        block.hints.clear();
        block.live.clear();
        block.live.resize(count.div_ceil(64), 0);
        let mut summary = Summary::default();
        summary.stats.keys = count as u32;
        summary.stats.versions = end.versions_end;
        let mut start = OpenKey::default();
        for (k, end) in self.keys[..count].iter().enumerate() {
            let entry =
                EntrySummary::of(&self.heap[start.heap_end as usize..end.heap_end as usize]);
            let versions = &self.versions[start.versions_end as usize..end.versions_end as usize];
            let OpenVersion { modified, sub, .. } = versions[versions.len() - 1];
            block.places.push(VersionPlace { modified, sub, at: start.heap_end });
            block.hints.push(hint(entry.key, skip));
            block.live[k / 64] |= u64::from(entry.is_live) << (k % 64);
            summary.add_key(&entry, versions.len());
            let next = versions.get(1).map(|it| Revision(it.modified)).or(continuation.next_from);
            if next.is_some() || !entry.is_live {
                let starts_live = match versions {
                    [_] => entry.is_live,
                    _ => self.old[start.versions_end as usize - k].version > 0,
                };
                // See `BlockStats::supersede`.
                let after_first = Revision(versions[0].modified).next();
                let superseded =
                    if starts_live { next.unwrap_or(after_first) } else { after_first };
                let garbage_from = &mut summary.stats.garbage_from;
                *garbage_from = superseded.max(after_first).min(*garbage_from);
            }
            start = *end;
        }
        block.tops = tops(&block.hints);
        block.skip = skip as u32;
        block.overflows = continuation.next_from.is_some();
        block.continues = continuation.continues;
        summary
    }

    /// Where the values of the first `count` old versions end in `old_heap`.
    fn old_heap_end(&self, count: usize) -> usize {
        let next = self.old[count..].iter().find(|version| !version.is_stored);
        next.map_or(self.old_heap.len(), |version| version.place.offset as usize)
    }

    /// Removes the first `count` keys from everything but `heap`.
    fn drain(&mut self, count: usize, old_heap_end: usize) {
        let end = self.end_of(count);
        let old_count = end.versions_end as usize - count;
        let old_bytes = self.old_size_of(old_count);
        self.keys.drain(..count);
        self.versions.drain(..end.versions_end as usize);
        self.old.drain(..old_count);
        self.old_ends.drain(..old_count);
        self.old_heap.drain(..old_heap_end);
        for key in &mut self.keys {
            key.heap_end -= end.heap_end;
            key.versions_end -= end.versions_end;
        }
        for old_end in &mut self.old_ends {
            *old_end -= old_bytes;
        }
        for version in self.old.iter_mut().filter(|version| !version.is_stored) {
            version.place.offset -= old_heap_end as u64;
        }
    }
}

/// What the descriptor and the [`LoadedBlock`] say about a block's contents.
#[derive(Default)]
struct Summary {
    stats: BlockStats,
    stored: HashMap<u32, SegmentUse, FixedState>,
    live_key_bytes: u64,
}

impl Summary {
    /// Adds a key with this many versions, of which `latest` is the last.
    #[inline]
    fn add_key(&mut self, latest: &EntrySummary<'_>, versions: usize) {
        self.stats.live += u32::from(latest.is_live);
        self.stats.leased += u32::from(latest.is_leased);
        self.stats.bytes += (versions * latest.key.len() + latest.value.len()) as u64;
        if latest.is_live {
            self.live_key_bytes += latest.key.len() as u64;
        }
        if let Value::Stored(place) = &latest.value {
            self.add_stored(Place::decode(place));
        }
    }

    #[inline]
    fn add_stored(&mut self, place: Place) {
        let used = self.stored.entry(place.segment).or_default();
        used.values += 1;
        used.bytes += u64::from(place.len);
    }
}

/// Sets `order` to the indexes of `versions`, sorted by version ID. That takes linear time if most of
/// them were copied from a few blocks, because the standard library's stable sort merges sorted runs.
fn sort_by_revision(versions: &[OpenVersion], order: &mut Vec<u32>) {
    let ranks = versions.iter().map(|version| version.rank).filter(|rank| *rank != UNRANKED);
    let (lowest, end) =
        ranks.fold((UNRANKED, 0), |(lowest, end), rank| (lowest.min(rank), end.max(rank + 1)));
    order.clear();
    order.resize(end.saturating_sub(lowest) as usize, UNRANKED);
    for (v, version) in versions.iter().enumerate() {
        if version.rank == UNRANKED {
            order.push(v as u32);
        } else {
            order[(version.rank - lowest) as usize] = v as u32;
        }
    }
    order.retain(|v| *v != UNRANKED);
    order.sort_by_key(|v| (versions[*v as usize].modified, versions[*v as usize].sub));
}
