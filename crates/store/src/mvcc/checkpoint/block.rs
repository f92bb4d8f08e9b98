//! The block format of the checkpoint, and how a block is searched and verified. A block is a
//! columnar rkyv archive of sorted keys with all their versions. A search compares hints, the
//! four bytes of each key after the block's common prefix, and reads full keys only to break ties.
//!
//! A *version* is the result of one write to a key, and its ID is (revision, sub-revision). The
//! *version count* is etcd's `version` field. `k` is the index of a key in the block, and `v` that
//! of a version.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use rkyv::primitive::ArchivedU32;
use rkyv::rancor::Failure;
use rkyv::{Archive, Serialize};

use super::super::search::{common_prefix_len, hint};
use super::super::value::Value;
use super::super::version::{VersionId, VersionRef};
use super::entry::{FIRST, LEASED, STORED, TOMBSTONE, entry_len, split_key};
use super::files::{self, CheckpointFile, CorruptionKind, FileId, ReadError};
use super::row::{BlockRef, BlockStats};
use crate::types::{LeaseId, Revision};

/// Upper bound on a version's size in a block, excluding its key and value: its elements of
/// `places` (16) and `order` (4), the flags (1), and create revision, version count and lease
/// (24).
pub(in crate::mvcc) const VERSION_COST: usize = 16 + 4 + 1 + 24;

/// Each key takes one element of `hints`.
pub(super) const KEY_COLUMN_BYTES: usize = 4;

/// Each version takes one element of `places`, and one of `order`.
pub(super) const VERSION_COLUMN_BYTES: usize = 16 + 4;

/// `tops` holds the last hint of each group of this many hints. A group fills two cache lines.
const GROUP: usize = 32;

/// K sorted keys and their V versions. A key's versions are contiguous, oldest first.
///
/// ```text
/// heap       the entries of all versions, concatenated
/// order      V × u32        version indexes, sorted by (revision, sub)
/// live       ⌈K/64⌉ × u64   bit k: the latest version of key k is not a tombstone
/// firsts     K × u32        index of the key's first version; empty if every key has one version
/// places     V × (revision i64, sub u32, offset of the entry in heap u32)
/// hints      K × u32        four bytes of the key after the common prefix, big-endian
/// tops       ⌊K/32⌋ × u32   the last hint of each group of 32
/// skip       u32            length of the common prefix of all keys
/// overflows      bool       the next block has newer versions of the only key
/// continues  bool           the previous block has older versions of the only key
/// ```
///
/// An entry consists of:
///
/// - the key length (u32) and the key, only for a key's first version in the block,
/// - a flags byte (1: tombstone; 2: create revision equals mod revision and version count is 1;
///   4: has a lease; 8: the value is in a segment),
/// - create revision and version count (i64 each), unless flag 1 or 2 is set,
/// - the lease (i64), if flag 4 is set,
/// - the value, or with flag 8 its [`Place`](crate::mvcc::Place), up to the end of the entry.
///
/// A key that was never updated and has no lease therefore has an overhead of 29 bytes and one bit.
/// A lookup incurs five cache misses: the archive root, `tops`, `hints`, `places` and the entry.
#[derive(Archive, Serialize, Default)]
pub(in crate::mvcc) struct Block {
    pub(in crate::mvcc) heap: Vec<u8>,
    pub(in crate::mvcc) order: Vec<u32>,
    pub(in crate::mvcc) live: Vec<u64>,
    pub(in crate::mvcc) firsts: Vec<u32>,
    pub(in crate::mvcc) places: Vec<VersionPlace>,
    pub(in crate::mvcc) hints: Vec<u32>,
    pub(in crate::mvcc) tops: Vec<u32>,
    pub(in crate::mvcc) skip: u32,
    pub(in crate::mvcc) overflows: bool,
    pub(in crate::mvcc) continues: bool,
}

/// The ID of a version, and the offset of its entry. Unrelated to `Place`, which locates a value in
/// a segment.
#[derive(Archive, Serialize, Clone, Copy)]
pub(in crate::mvcc) struct VersionPlace {
    pub(in crate::mvcc) modified: i64,
    pub(in crate::mvcc) sub: u32,
    /// Offset of the entry in the heap.
    pub(in crate::mvcc) at: u32,
}

const _: () = assert!(size_of::<ArchivedVersionPlace>() == 16, "must match the documented layout");
const _: () = assert!(size_of::<ArchivedBlock>() == 62, "must match the documented layout");

/// How a block with a single key relates to the other blocks with versions of that key.
#[derive(Clone, Copy, Default)]
pub(super) struct Continuation {
    /// Whether the previous block has older versions.
    pub(super) continues: bool,
    /// The revision of the first version in the next block, if that has newer ones.
    pub(super) next_from: Option<Revision>,
}

impl Block {
    /// Appends the archive to `out`.
    pub(in crate::mvcc) fn encode(&self, out: Vec<u8>) -> Vec<u8> {
        rkyv::api::high::to_bytes_in::<_, Failure>(self, out)
            .expect("a block is far below the 2 GiB archive limit")
    }

    /// The archive, without spare capacity.
    pub(super) fn archive(&self) -> ValidArchive {
        let words = self.order.len() + self.firsts.len() + self.hints.len() + self.tops.len();
        let columns_bytes = 4 * words + 8 * self.live.len() + 16 * self.places.len();
        let len = self.heap.len() + columns_bytes + size_of::<ArchivedBlock>();
        let bytes = self.encode(Vec::with_capacity(len));
        debug_assert_eq!(bytes.len(), len, "must match the documented layout");
        ValidArchive(bytes.into())
    }
}

/// The size on disk of a block whose heap has `heap_bytes`.
pub(super) fn block_len(heap_bytes: usize, keys: usize, versions: usize) -> usize {
    let firsts = if versions > keys { keys } else { 0 };
    let key_bytes = KEY_COLUMN_BYTES * keys + 4 * (firsts + keys / GROUP) + 8 * keys.div_ceil(64);
    heap_bytes + key_bytes + VERSION_COLUMN_BYTES * versions + size_of::<ArchivedBlock>()
}

/// The size of a version in a block on disk, if it is the only one of its key there.
pub(in crate::mvcc) fn version_bytes(version: &VersionRef<'_>) -> u64 {
    let key_bytes = KEY_COLUMN_BYTES + size_of::<u32>() + version.key.len();
    (key_bytes + VERSION_COLUMN_BYTES + entry_len(version)) as u64
}

pub(in crate::mvcc) fn tops(hints: &[u32]) -> Vec<u32> {
    hints.as_chunks::<GROUP>().0.iter().map(|group| group[GROUP - 1]).collect()
}

/// Counts instead of doing a binary search. The loads are then independent, so the CPU fetches their
/// cache lines in parallel.
#[inline]
fn count_below(hints: &[ArchivedU32], wanted: u32) -> usize {
    hints.iter().map(|hint| u32::from(hint.to_native() < wanted)).sum::<u32>() as usize
}

/// Reads a block in place.
///
/// Verification also uses this view, so its accessors do not panic on invalid contents: an
/// out-of-bounds offset yields an empty key or no version.
#[derive(Clone, Copy)]
pub(in crate::mvcc) struct BlockView<'a> {
    block: &'a ArchivedBlock,
    /// The block's first key, from which searches read the common prefix. It is taken from the
    /// block's descriptor, which is more likely to be in the CPU cache than the block.
    first_key: &'a [u8],
}

/// The count and total size of some values in segments. For example, a block has one of these for
/// each segment that it refers to.
#[derive(Clone, Copy, Default)]
pub(in crate::mvcc) struct SegmentUse {
    pub(in crate::mvcc) values: u64,
    pub(in crate::mvcc) bytes: u64,
}

/// The values that a block refers to, by segment number.
type SegmentUses = BTreeMap<u32, SegmentUse>;

/// Bytes that are known to be a valid archive of a [`Block`], so reading them needs no validation.
#[derive(Clone, PartialEq)]
pub(super) struct ValidArchive(Bytes);

/// Reads a block from its file, which must be in `files`, and [verifies](ValidArchive::check) it.
/// Performs blocking I/O.
pub(super) fn read_block(
    files: &BTreeMap<FileId, Arc<dyn CheckpointFile>>,
    descriptor: &BlockRef,
    at: Revision,
) -> Result<(ValidArchive, SegmentUses), ReadError> {
    let file = descriptor.file_id();
    let bytes = files::read(&*files[&file], file, descriptor.file_range())?;
    ValidArchive::check(bytes, descriptor, at).map_err(|why| descriptor.corruption(why).into())
}

impl ValidArchive {
    /// Verifies the checksum, the archive, all offsets, the order of keys and versions, and that
    /// the contents match `descriptor`. All revisions must be at most `at`. Also returns
    /// the count and size of the block's values in each segment.
    pub(super) fn check(
        bytes: Bytes,
        descriptor: &BlockRef,
        at: Revision,
    ) -> Result<(ValidArchive, SegmentUses), CorruptionKind> {
        if !descriptor.matches(&bytes) {
            return Err(CorruptionKind::Checksum);
        }
        let block = rkyv::access::<ArchivedBlock, Failure>(&bytes)
            .map_err(|Failure| CorruptionKind::Archive)?;
        let first_key = BlockView { block, first_key: &[] }.key(0);
        let view = BlockView { block, first_key };
        let mut stored = SegmentUses::new();
        let stats = view.check_contents(&mut stored).ok_or(CorruptionKind::Content)?;
        // `LongKey::of_verified` reads the first key at a fixed offset in the block, so the heap
        // must come first.
        let starts_with_heap = block.heap.as_ptr() == bytes.as_ptr();
        if !starts_with_heap
            || !descriptor.starts_with(first_key)
            || stats.latest > at
            || !stats.matches_descriptor(descriptor, block.overflows || block.continues)
        {
            return Err(CorruptionKind::Descriptor);
        }
        Ok((ValidArchive(bytes), stored))
    }

    #[inline]
    pub(super) fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// `first_key` is the block's first key. A caller that will not search or compare keys in the
    /// view may pass an empty slice instead.
    #[inline]
    pub(super) fn view<'a>(&'a self, first_key: &'a [u8]) -> BlockView<'a> {
        // SAFETY: the bytes are immutable, and either `ValidArchive::check` has validated them or
        // `Block::archive` has encoded them.
        #[allow(unsafe_code)]
        let block = unsafe { rkyv::access_unchecked::<ArchivedBlock>(&self.0) };
        BlockView { block, first_key }
    }
}

impl<'a> BlockView<'a> {
    /// An archive of the same keys with other versions. `fill` sets `heap`, `firsts`, `places` and
    /// `order`.
    pub(super) fn with_versions(&self, fill: impl FnOnce(&mut Block)) -> ValidArchive {
        let column = |column: &[ArchivedU32]| column.iter().map(|n| n.to_native()).collect();
        let mut block = Block {
            live: self.block.live.iter().map(|word| word.to_native()).collect(),
            hints: column(&self.block.hints),
            tops: column(&self.block.tops),
            skip: self.block.skip.to_native(),
            overflows: self.block.overflows,
            continues: self.block.continues,
            ..Block::default()
        };
        fill(&mut block);
        block.archive()
    }

    /// The block does not say at which revision the next overflow block begins, so `next_from` is
    /// only a bound.
    pub(super) fn continuation(&self) -> Continuation {
        let next_from = self.block.overflows.then_some(Revision::MAX);
        Continuation { continues: self.block.continues, next_from }
    }

    /// Whether the last version of this block comes before the first of `next`, by key and ID.
    pub(super) fn precedes(&self, next: &BlockView<'_>) -> bool {
        (self.last_key(), self.id(self.versions() - 1)) < (next.key(0), next.id(0))
    }

    /// The offset of version `v`'s entry in the heap, or the heap's size if there is no such version.
    #[inline]
    pub(in crate::mvcc) fn entry_start(&self, v: usize) -> u32 {
        self.block.places.get(v).map_or(self.block.heap.len() as u32, |place| place.at.to_native())
    }

    /// The entries of these versions, concatenated.
    #[inline]
    pub(super) fn entries(&self, versions: Range<usize>) -> &'a [u8] {
        let heap: &'a [u8] = &self.block.heap;
        &heap[self.entry_start(versions.start) as usize..self.entry_start(versions.end) as usize]
    }

    /// The number of keys.
    pub(in crate::mvcc) fn keys(&self) -> usize {
        self.block.hints.len()
    }

    pub(super) fn versions(&self) -> usize {
        self.block.places.len()
    }

    #[inline]
    pub(super) fn key(&self, k: usize) -> &'a [u8] {
        self.entry(self.first_version(k)).and_then(split_key).unwrap_or_default().0
    }

    /// Compares key `k` with `key`. Key `k` is read only if the two have the same hint.
    ///
    /// With `is_ahead`, the caller promises that `key` is in the checkpoint at index `k` or later.
    /// That can save the read even if the hints are equal: if key `k + 1` has a different hint, no
    /// later key can be `key`, so key `k` must be.
    #[inline]
    pub(super) fn compare(&self, k: usize, key: &[u8], is_ahead: bool) -> Ordering {
        let skip = match self.compare_shared(key) {
            Ok(skip) => skip,
            Err(ordering) => return ordering,
        };
        let hints = self.block.hints.as_slice();
        let wanted = hint(key, skip);
        let hint_of = |k: usize| hints.get(k).map(|h| h.to_native());
        match hint_of(k).cmp(&Some(wanted)) {
            Ordering::Equal if is_ahead && hint_of(k + 1).is_some_and(|next| next != wanted) => {
                Ordering::Equal
            }
            Ordering::Equal => self.key(k).cmp(key),
            unequal => unequal,
        }
    }

    /// Returns the length of the block's common prefix if `key` starts with it, and otherwise how
    /// every key in the block compares with `key`.
    #[inline]
    fn compare_shared(&self, key: &[u8]) -> Result<usize, Ordering> {
        let skip = (self.block.skip.to_native() as usize).min(self.first_key.len());
        let compared = skip.min(key.len());
        match self.first_key[..compared].cmp(&key[..compared]) {
            // `key` is shorter than the common prefix, so it is before all keys.
            Ordering::Equal if compared < skip => Err(Ordering::Greater),
            Ordering::Equal => Ok(skip),
            unequal => Err(unequal),
        }
    }

    /// Returns the index of `key`, or `Err` with the index of the first greater key.
    #[inline]
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let skip = match self.compare_shared(key) {
            Ok(skip) => skip,
            Err(Ordering::Less) => return Err(self.keys()),
            Err(_) => return Err(0),
        };
        let wanted = hint(key, skip);
        let hints = self.block.hints.as_slice();
        let mut low = self.first_in_group(self.group_start(wanted), wanted);
        // The keys in `low..high` have the wanted hint. Usually there is at most one.
        let has_hint = |k: usize| hints.get(k).is_some_and(|h| h.to_native() == wanted);
        let mut high = low + usize::from(has_hint(low));
        if high > low && has_hint(high) {
            high += hints[high..].partition_point(|h| h.to_native() == wanted);
        }
        while low < high {
            let middle = low.midpoint(high);
            match self.key(middle).cmp(key) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// The hint that `key` has in this block, if it starts with the common prefix.
    #[inline]
    pub(in crate::mvcc) fn hint_of(&self, key: &[u8]) -> u32 {
        hint(key, (self.block.skip.to_native() as usize).min(key.len()))
    }

    /// The index of the first key in the first group that has a hint of at least `wanted`.
    #[inline]
    pub(in crate::mvcc) fn group_start(&self, wanted: u32) -> usize {
        (GROUP * count_below(&self.block.tops, wanted)).min(self.keys())
    }

    /// The index of the first key from `group_start` on whose hint is at least `wanted`.
    #[inline]
    pub(in crate::mvcc) fn first_in_group(&self, group_start: usize, wanted: u32) -> usize {
        let group = &self.block.hints[group_start..self.keys().min(group_start + GROUP)];
        group_start + count_below(group, wanted)
    }

    pub(in crate::mvcc) fn first_key(&self) -> &'a [u8] {
        self.first_key
    }

    pub(in crate::mvcc) fn heap(&self) -> &'a [u8] {
        &self.block.heap
    }

    /// The number of keys before `key`.
    pub(super) fn lower_bound(&self, key: &[u8]) -> usize {
        self.find(key).unwrap_or_else(|at| at)
    }

    /// The indexes of key `k`'s versions.
    #[inline]
    pub(super) fn versions_of(&self, k: usize) -> Range<usize> {
        self.first_version(k)..self.first_version(k + 1)
    }

    /// Version `v`, which must belong to key `k`.
    #[inline]
    pub(super) fn version(&self, k: usize, v: usize) -> Option<VersionRef<'a>> {
        let (modified, sub) = self.id(v)?;
        let entry = self.entry(v)?;
        let first = self.first_version(k);
        // Only the entry of a key's first version starts with the key.
        let (key, rest) = split_key(if v == first { entry } else { self.entry(first)? })?;
        let rest = if v == first { rest } else { entry };
        let (&flags, rest) = rest.split_first()?;
        let (create, version, rest) = match flags & (FIRST | TOMBSTONE) {
            0 => {
                let (create, rest) = rest.split_first_chunk()?;
                let (version, rest) = rest.split_first_chunk()?;
                (Revision(i64::from_le_bytes(*create)), i64::from_le_bytes(*version), rest)
            }
            FIRST => (modified, 1, rest),
            _ => (Revision::ZERO, 0, rest),
        };
        let (lease, value) = match flags & LEASED {
            0 => (LeaseId::NONE, rest),
            _ => {
                let (lease, value) = rest.split_first_chunk()?;
                (LeaseId(i64::from_le_bytes(*lease)), value)
            }
        };
        let value = match flags & STORED {
            0 => Value::Loaded(value),
            _ => Value::Stored(value.try_into().ok()?),
        };
        Some(VersionRef { key, value, create, modified, sub, version, lease })
    }

    #[inline]
    pub(super) fn id(&self, v: usize) -> Option<VersionId> {
        let place = self.block.places.get(v)?;
        Some((Revision(place.modified.to_native()), place.sub.to_native()))
    }

    /// The index of the version that comes `rank`-th in revision order.
    pub(super) fn ordered(&self, rank: usize) -> Option<usize> {
        index_at(&self.block.order, rank)
    }

    /// Whether the latest version of key `k` is not a tombstone.
    #[inline]
    pub(super) fn is_live(&self, k: usize) -> bool {
        self.block.live.get(k / 64).is_some_and(|word| word.to_native() >> (k % 64) & 1 == 1)
    }

    /// The total length of the live keys. O(keys).
    pub(super) fn live_key_bytes(&self) -> u64 {
        let live = (0..self.keys()).filter(|k| self.is_live(*k));
        live.map(|k| self.key(k).len() as u64).sum()
    }

    /// The number of live keys among the first `k`.
    pub(super) fn live_before(&self, k: usize) -> u64 {
        let words = self.block.live.as_slice();
        let whole: u32 = words.iter().take(k / 64).map(|word| word.to_native().count_ones()).sum();
        let rest = words.get(k / 64).map_or(0, |word| word.to_native() & ((1 << (k % 64)) - 1));
        u64::from(whole + rest.count_ones())
    }

    #[inline]
    fn entry(&self, v: usize) -> Option<&'a [u8]> {
        let start = self.block.places.get(v)?.at.to_native() as usize;
        let next = self.block.places.get(v + 1);
        let end = next.map_or(self.block.heap.len(), |next| next.at.to_native() as usize);
        self.block.heap.get(start..end)
    }

    pub(super) fn last_key(&self) -> &'a [u8] {
        self.key(self.keys().saturating_sub(1))
    }

    /// The index of key `k`'s first version, or the number of versions if `k` is past the last key.
    #[inline]
    fn first_version(&self, k: usize) -> usize {
        if self.block.firsts.is_empty() {
            return k;
        }
        index_at(&self.block.firsts, k).unwrap_or(self.versions())
    }

    /// Validates the contents and returns their summary, or `None` if they are invalid. Adds the
    /// block's stored values to `stored`.
    fn check_contents(&self, stored: &mut SegmentUses) -> Option<BlockStats> {
        let block = self.block;
        let keys = self.keys();
        let versions = self.versions();
        let has_valid_shape = keys > 0
            && (block.firsts.len() == keys || block.firsts.is_empty() && versions == keys)
            && block.order.len() == versions
            && block.live.len() == keys.div_ceil(64)
            && (keys == 1 || !block.overflows && !block.continues)
            && block.places.first()?.at.to_native() == 0
            && self.first_version(0) == 0;
        let hints = block.hints.as_slice();
        let tops = hints.as_chunks::<GROUP>().0.iter().map(|group| group[GROUP - 1]);
        if !has_valid_shape || !tops.eq(block.tops.iter().copied()) {
            return None;
        }
        let first = self.key(0);
        let last = self.last_key();
        let skip = block.skip.to_native() as usize;
        if skip != common_prefix_len(first, last) {
            return None;
        }
        let mut stats = BlockStats::default();
        let mut before: Option<&[u8]> = None;
        for k in 0..keys {
            let key = self.key(k);
            let numbers = self.versions_of(k);
            let ascends =
                before.is_none_or(|before| before < key) && key.starts_with(&first[..skip]);
            if !ascends
                || numbers.is_empty()
                || index_at(&block.hints, k)? != hint(key, skip) as usize
            {
                return None;
            }
            before = Some(key);
            let key_stats = self.check_versions(k, stored)?;
            if self.is_live(k) != (key_stats.live == 1) {
                return None;
            }
            stats.merge(&if block.overflows { key_stats.without_key() } else { key_stats });
        }
        // The bits of `live` after the last key must be zero.
        let used_bits = (keys - 1) as u32 % 64 + 1;
        let padding = block.live.last()?.to_native().checked_shr(used_bits).unwrap_or(0);
        if padding != 0 || !self.order_ascends()? {
            return None;
        }
        Some(stats)
    }

    /// Validates key `k`'s versions and returns their summary.
    fn check_versions(&self, k: usize, stored: &mut SegmentUses) -> Option<BlockStats> {
        let first = self.first_version(k);
        let numbers = self.versions_of(k);
        let mut before: Option<VersionId> = None;
        for v in numbers.clone() {
            let id = self.id(v)?;
            let version = self.version(k, v)?;
            let entry = self.entry(v)?;
            let rest = if v == first { split_key(entry)?.1 } else { entry };
            let flags = *rest.first()?;
            let is_valid = match flags & TOMBSTONE {
                0 => version.version > 0 && version.create.0 > 0,
                _ => flags == TOMBSTONE && version.value.is_empty(),
            };
            let has_known_flags = flags & !(TOMBSTONE | FIRST | LEASED | STORED) == 0;
            if let Some(value) = version.stored() {
                let len = value.place.len;
                if len == 0 {
                    return None;
                }
                let used = stored.entry(value.place.segment).or_default();
                used.values += 1;
                used.bytes += u64::from(len);
            }
            let has_valid_lease = flags & LEASED == 0 || version.lease.is_some();
            if !is_valid || !has_known_flags || !has_valid_lease {
                return None;
            }
            if !(Revision::FIRST..Revision::MAX).contains(&version.modified) || before >= Some(id) {
                return None;
            }
            before = Some(id);
        }
        Some(BlockStats::of(self.key(k), numbers.map_while(|v| self.version(k, v))))
    }

    fn order_ascends(&self) -> Option<bool> {
        // Strictly ascending version IDs rule out duplicates, so `order` is a permutation.
        let mut before: Option<VersionId> = None;
        for rank in 0..self.versions() {
            let id = self.id(self.ordered(rank)?)?;
            if before >= Some(id) {
                return Some(false);
            }
            before = Some(id);
        }
        Some(true)
    }
}

#[inline]
fn index_at(column: &[ArchivedU32], at: usize) -> Option<usize> {
    column.get(at).map(|n| n.to_native() as usize)
}
