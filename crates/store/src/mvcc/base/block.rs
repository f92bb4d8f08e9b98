//! The block format of the base, and how a block is searched and verified. A block is a columnar
//! rkyv archive of sorted keys with all their versions. A search compares *hints*, the four bytes
//! of each key after the block's common prefix, and reads full keys only to break ties.

use std::cmp::Ordering;
use std::ops::Range;

use rkyv::primitive::ArchivedU32;
use rkyv::rancor::Failure;
use rkyv::{Archive, Serialize};

use super::super::index::{common_prefix_len, hint};
use super::super::version::{VersionId, VersionRef};
use super::Base;
use super::checksum::{self, Checksum, ROOT_BYTES, Sums};
use super::row::{BlockRef, BlockStats, CorruptionKind};
use crate::types::{LeaseId, Revision};

/// Bits in an entry's flags byte.
const TOMBSTONE: u8 = 1;
const FIRST: u8 = 2;
const LEASED: u8 = 4;

/// Upper bound on a version's size in a block, excluding its value: `places`, `order`, flags and
/// three i64 fields.
pub(in crate::mvcc) const VERSION_COST: usize = 16 + 4 + 1 + 24;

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
/// has_next_part    bool           the next block has newer versions of the only key
/// continues  bool           the previous block has older versions of the only key
/// ```
///
/// An entry consists of:
///
/// - the key length (u32) and the key, only for a key's first version in the block,
/// - a flags byte (1: tombstone; 2: create revision equals mod revision and version is 1; 4: has a
///   lease),
/// - create revision and version (i64 each), unless flag 1 or 2 is set,
/// - the lease (i64), if flag 4 is set,
/// - the value, up to the end of the entry.
///
/// A key with one version therefore has an overhead of 29 bytes and one bit. A lookup incurs five
/// cache misses: the archive root, `tops`, `hints`, `places` and the entry.
#[derive(Archive, Serialize)]
pub(in crate::mvcc) struct Block {
    pub(in crate::mvcc) heap: Vec<u8>,
    pub(in crate::mvcc) order: Vec<u32>,
    pub(in crate::mvcc) live: Vec<u64>,
    pub(in crate::mvcc) firsts: Vec<u32>,
    pub(in crate::mvcc) places: Vec<VersionPlace>,
    pub(in crate::mvcc) hints: Vec<u32>,
    pub(in crate::mvcc) tops: Vec<u32>,
    pub(in crate::mvcc) skip: u32,
    pub(in crate::mvcc) has_next_part: bool,
    pub(in crate::mvcc) continues: bool,
}

/// The ID of a version, and the offset of its entry.
#[derive(Archive, Serialize, Clone, Copy)]
pub(in crate::mvcc) struct VersionPlace {
    pub(in crate::mvcc) modified: i64,
    pub(in crate::mvcc) sub: u32,
    /// Offset of the entry in the heap.
    pub(in crate::mvcc) at: u32,
}

const _: () = assert!(size_of::<ArchivedVersionPlace>() == 16, "must match the documented layout");
const _: () = assert!(size_of::<ArchivedBlock>() == ROOT_BYTES, "must match the documented layout");

pub(in crate::mvcc) fn tops(hints: &[u32]) -> Vec<u32> {
    hints.chunks_exact(GROUP).map(|group| group[GROUP - 1]).collect()
}

/// Appends the length-prefixed key that starts the entry of a key's first version.
pub(in crate::mvcc) fn push_key(key: &[u8], heap: &mut Vec<u8>) {
    let len = u32::try_from(key.len()).expect("keys are bounded by the request size");
    heap.extend_from_slice(&len.to_le_bytes());
    heap.extend_from_slice(key);
}

/// Appends a version's entry, except for the key.
pub(in crate::mvcc) fn push_version(version: &VersionRef<'_>, heap: &mut Vec<u8>) {
    let tombstone = version.is_tombstone();
    let first = version.version == 1 && version.create == version.modified;
    let leased = version.lease.is_some() && !tombstone;
    let flag = |set: bool, flag: u8| if set { flag } else { 0 };
    heap.push(flag(tombstone, TOMBSTONE) | flag(first, FIRST) | flag(leased, LEASED));
    if !first && !tombstone {
        heap.extend_from_slice(&version.create.0.to_le_bytes());
        heap.extend_from_slice(&version.version.to_le_bytes());
    }
    if leased {
        heap.extend_from_slice(&version.lease.0.to_le_bytes());
    }
    heap.extend_from_slice(version.value);
}

/// A verified block, read in place.
///
/// No method panics, even if the bytes change after verification: an out-of-bounds offset yields an
/// empty key or no version.
#[derive(Clone, Copy)]
pub(in crate::mvcc) struct BlockView<'a> {
    block: &'a ArchivedBlock,
    /// The first key, used for the common prefix. It comes from the descriptor, which is more
    /// likely to be in the CPU cache than the block.
    first_key: &'a [u8],
    /// Where to report corruption.
    checksum: Checksum<'a>,
    /// `None` while the block is being verified.
    sums: Option<&'a Sums>,
}

impl<'a> BlockView<'a> {
    /// Opens block `number` of `base`, which has passed [`BlockView::check`] and yielded `sums`.
    /// Returns `None` if the archive's root has changed since.
    #[inline]
    pub(super) fn trusted(base: &'a Base, number: usize, sums: &'a Sums) -> Option<BlockView<'a>> {
        let bytes = base.bytes_of(number);
        if bytes.last_chunk() != Some(&sums.root) {
            return None;
        }
        // SAFETY: `BlockView::check` has validated the archive's bounds with rkyv. All its pointers
        // and lengths are in the root, which is the same byte for byte, and any bytes are valid in
        // the columns.
        #[allow(unsafe_code)]
        let block = unsafe { rkyv::access_unchecked::<ArchivedBlock>(bytes) };
        let checksum = Checksum { base: Some(base), block: number as u32, value: 0 };
        let first_key = &base.blocks[number].first_key;
        Some(BlockView { block, first_key, checksum, sums: Some(sums) })
    }

    /// Verifies the checksum, the archive, all offsets, the order of keys and versions, and that
    /// the contents match the descriptor `row`. All keys must be below `until`, and all revisions
    /// at most `at`.
    pub(super) fn check(
        bytes: &'a [u8],
        row: &'a BlockRef,
        until: Option<&[u8]>,
        at: Revision,
    ) -> Result<BlockView<'a>, CorruptionKind> {
        if crc32c::crc32c(bytes) != row.crc {
            return Err(CorruptionKind::Checksum);
        }
        let block = rkyv::access::<ArchivedBlock, Failure>(bytes)
            .map_err(|Failure| CorruptionKind::Archive)?;
        let view =
            BlockView { block, first_key: &row.first_key, checksum: Checksum::NONE, sums: None };
        let tally = view.tally().ok_or(CorruptionKind::Content)?;
        let inside = until.is_none_or(|until| block.has_next_part || view.last_key() < until);
        if !inside
            || tally.latest > at
            || !tally.matches_descriptor(row, block.has_next_part || block.continues)
        {
            return Err(CorruptionKind::Row);
        }
        Ok(view)
    }

    /// The sums of this block, which has just been verified as `bytes`.
    pub(super) fn sums(&self, bytes: &[u8]) -> Sums {
        let mut k = 0;
        let of_version = |v| {
            k += usize::from(v == self.first(k + 1));
            let sums = |it| [self.fields_sum(&it, k, v), checksum::of_bytes(it.value)];
            self.decode(k, v).map_or([0; 2], sums)
        };
        Sums {
            root: *bytes.last_chunk().expect("an archive ends with its root"),
            versions: (0..self.versions()).map(of_version).collect(),
            hint_groups: self.block.hints.chunks(GROUP).map(hints_sum).collect(),
        }
    }

    /// Also covers which key the version belongs to, and how many newer ones that has.
    #[inline]
    fn fields_sum(&self, version: &VersionRef<'_>, k: usize, v: usize) -> u16 {
        checksum::of_fields(
            version,
            ((k as u64) << 24).wrapping_add(self.first(k + 1).wrapping_sub(v) as u64),
        )
    }

    pub(in crate::mvcc) fn keys(&self) -> usize {
        self.block.hints.len()
    }

    /// The size of the heap, which is at the start of the archive.
    pub(super) fn heap_bytes(&self) -> usize {
        self.block.heap.len()
    }

    pub(super) fn versions(&self) -> usize {
        self.block.places.len()
    }

    #[inline]
    pub(super) fn key(&self, k: usize) -> &'a [u8] {
        self.entry(self.first(k)).and_then(split_key).unwrap_or_default().0
    }

    /// Compares key `k` with `key`, reading it only if the hints are equal.
    ///
    /// With `is_ahead`, the caller promises that `key` is in the base at index `k` or later. If key
    /// `k` has the hint of `key` and key `k + 1` does not, they are equal, so no read is needed.
    #[inline]
    pub(super) fn compare(&self, k: usize, key: &[u8], is_ahead: bool) -> Ordering {
        let skip = match self.compare_shared(key) {
            Ok(skip) => skip,
            Err(all) => return all,
        };
        let hints = self.block.hints.as_slice();
        let (wanted, of) = (hint(key, skip), |k: usize| hints.get(k).map(|h| h.to_native()));
        match of(k).cmp(&Some(wanted)) {
            Ordering::Equal if is_ahead && of(k + 1).is_some_and(|next| next != wanted) => {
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
        // Count the lower hints rather than binary search: the loads are independent, so the CPU
        // fetches their cache lines in parallel.
        let below = |hints: &[ArchivedU32]| {
            hints.iter().map(|h| u32::from(h.to_native() < wanted)).sum::<u32>() as usize
        };
        let hints = self.block.hints.as_slice();
        let group = (GROUP * below(self.block.tops.as_slice())).min(hints.len());
        let mut low = group + below(&hints[group..hints.len().min(group + GROUP)]);
        let same = |at: usize| hints.get(at).is_some_and(|h| h.to_native() == wanted);
        let mut high = low + usize::from(same(low));
        if high > low && same(high) {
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
        self.verify_gap(low, key, wanted);
        Err(low)
    }

    /// Verifies that `key`, whose hint is `wanted`, belongs between keys `above - 1` and `above`.
    /// Whatever else has misled the search, it is then really missing.
    fn verify_gap(&self, above: usize, key: &[u8], wanted: u32) {
        let Some(sums) = self.sums else { return };
        let hints = self.block.hints.as_slice();
        for k in above.saturating_sub(1)..hints.len().min(above + 1) {
            let is_new_group = k < above || k % GROUP == 0;
            let is_intact = !is_new_group
                || hints.chunks(GROUP).nth(k / GROUP).map(hints_sum)
                    == Some(sums.hint_groups[k / GROUP]);
            let read =
                || self.version(k, self.first(k)).map_or(Ordering::Equal, |it| it.key.cmp(key));
            let order = hints[k].to_native().cmp(&wanted).then_with(read);
            self.checksum.expect(
                is_intact && order == if k < above { Ordering::Less } else { Ordering::Greater },
            );
        }
    }

    /// The number of keys before `key`.
    pub(super) fn lower_bound(&self, key: &[u8]) -> usize {
        self.find(key).unwrap_or_else(|at| at)
    }

    /// The indexes of key `k`'s versions.
    #[inline]
    pub(super) fn versions_of(&self, k: usize) -> Range<usize> {
        self.first(k)..self.first(k + 1)
    }

    /// The index of the key that version `v` belongs to.
    pub(super) fn key_of(&self, v: usize) -> usize {
        if self.block.firsts.is_empty() {
            return v;
        }
        self.block.firsts.partition_point(|first| first.to_native() as usize <= v).saturating_sub(1)
    }

    /// Version `v`, which must belong to key `k`. Verifies all but its value.
    #[inline]
    pub(super) fn version(&self, k: usize, v: usize) -> Option<VersionRef<'a>> {
        let mut version = self.decode(k, v);
        if let Some(sums) = self.sums {
            let found = version.as_mut().zip(sums.versions.get(v));
            self.checksum.expect(found.is_some_and(|(version, [fields, value])| {
                version.checksum.value = *value;
                *fields == self.fields_sum(version, k, v)
            }));
        }
        version
    }

    #[inline]
    fn decode(&self, k: usize, v: usize) -> Option<VersionRef<'a>> {
        let (modified, sub) = self.id(v)?;
        let entry = self.entry(v)?;
        let first = self.first(k);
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
        let checksum = self.checksum;
        Some(VersionRef { key, value, create, modified, sub, version, lease, checksum })
    }

    #[inline]
    pub(super) fn latest(&self, k: usize) -> Option<VersionRef<'a>> {
        self.version(k, self.first(k + 1).wrapping_sub(1))
    }

    /// The latest version of key `k` at or before `at`.
    #[inline]
    pub(super) fn at(&self, k: usize, at: Revision) -> Option<VersionRef<'a>> {
        let versions = self.versions_of(k);
        let places = self.block.places.get(versions.clone()).unwrap_or_default();
        let latest = places.last().is_some_and(|place| place.modified.to_native() <= at.0);
        let above = match latest {
            true => places.len(),
            false => places.partition_point(|place| place.modified.to_native() <= at.0),
        };
        if !latest {
            // Verifies the revision that has ended the search.
            self.version(k, versions.start + above);
        }
        self.version(k, versions.start + above.checked_sub(1)?)
    }

    pub(super) fn version_at(&self, k: usize, id: VersionId) -> Option<VersionRef<'a>> {
        let mut versions = self.versions_of(k);
        while versions.start < versions.end {
            let middle = versions.start.midpoint(versions.end);
            match self.id(middle)?.cmp(&id) {
                Ordering::Less => versions.start = middle + 1,
                Ordering::Equal => return self.version(k, middle),
                Ordering::Greater => versions.end = middle,
            }
        }
        None
    }

    #[inline]
    pub(super) fn id(&self, v: usize) -> Option<VersionId> {
        let place = self.block.places.get(v)?;
        Some((Revision(place.modified.to_native()), place.sub.to_native()))
    }

    /// The index of the `place`-th version in revision order.
    pub(super) fn ordered(&self, place: usize) -> Option<usize> {
        number(&self.block.order, place)
    }

    /// The number of versions before `from`.
    pub(super) fn older(&self, from: VersionId) -> usize {
        let older = |v: usize| self.id(v).is_some_and(|id| id < from);
        self.block.order.partition_point(|v| older(v.to_native() as usize))
    }

    /// The keys among `keys` that have a version above `at`, each once. Reads only index columns.
    pub(super) fn keys_changed_since(
        self,
        keys: Range<usize>,
        at: Revision,
    ) -> impl Iterator<Item = usize> {
        let versions = self.first(keys.start)..self.first(keys.end);
        let latest_first = self.block.order.iter().rev().map(|v| v.to_native() as usize);
        latest_first
            .take_while(move |v| self.id(*v).is_some_and(|id| id.0 > at))
            .filter(move |v| versions.contains(v))
            .filter_map(move |v| Some(self.key_of(v)).filter(|k| self.first(k + 1) == v + 1))
    }

    /// Whether the latest version of key `k` is not a tombstone.
    pub(super) fn is_live(&self, k: usize) -> bool {
        self.block.live.get(k / 64).is_some_and(|word| word.to_native() >> (k % 64) & 1 == 1)
    }

    /// The number of live keys among the first `k`.
    pub(super) fn live_before(&self, k: usize) -> u64 {
        let words = self.block.live.as_slice();
        let whole: u32 = words.iter().take(k / 64).map(|word| word.to_native().count_ones()).sum();
        let part = words.get(k / 64).map_or(0, |word| word.to_native() & ((1 << (k % 64)) - 1));
        u64::from(whole + part.count_ones())
    }

    #[inline]
    fn entry(&self, v: usize) -> Option<&'a [u8]> {
        self.block.heap.get(self.entry_part(v)?)
    }

    /// The byte range of version `v`'s entry, in both the heap and the block.
    #[inline]
    pub(super) fn entry_part(&self, v: usize) -> Option<Range<usize>> {
        let start = self.block.places.get(v)?.at.to_native() as usize;
        let next = self.block.places.get(v + 1);
        let end = next.map_or(self.block.heap.len(), |next| next.at.to_native() as usize);
        Some(start..end)
    }

    fn last_key(&self) -> &'a [u8] {
        self.key(self.keys().saturating_sub(1))
    }

    /// The index of key `k`'s first version, or the version count if `k` is one past the last key.
    #[inline]
    fn first(&self, k: usize) -> usize {
        if self.block.firsts.is_empty() {
            return k;
        }
        number(&self.block.firsts, k).unwrap_or(self.versions())
    }

    /// Validates the contents and returns their summary, or `None` if an order or offset is
    /// invalid.
    fn tally(&self) -> Option<BlockStats> {
        let (block, keys, versions) = (self.block, self.keys(), self.versions());
        let sized = keys > 0
            && (block.firsts.len() == keys || block.firsts.is_empty() && versions == keys)
            && block.order.len() == versions
            && block.live.len() == keys.div_ceil(64)
            && (keys == 1 || !block.has_next_part && !block.continues)
            && block.places.first()?.at.to_native() == 0
            && self.first(0) == 0;
        let hints = block.hints.as_slice();
        let tops = hints.chunks_exact(GROUP).map(|group| group[GROUP - 1]);
        if !sized || !tops.eq(block.tops.iter().copied()) {
            return None;
        }
        let (first, last) = (self.key(0), self.last_key());
        let skip = block.skip.to_native() as usize;
        if skip != common_prefix_len(first, last) || self.first_key != first {
            return None;
        }
        let mut tally = BlockStats::default();
        let mut before: Option<&[u8]> = None;
        for k in 0..keys {
            let (key, numbers) = (self.key(k), self.versions_of(k));
            let ascends =
                before.is_none_or(|before| before < key) && key.starts_with(&first[..skip]);
            if !ascends
                || numbers.is_empty()
                || number(&block.hints, k)? != hint(key, skip) as usize
            {
                return None;
            }
            before = Some(key);
            let whole = self.check_versions(k)?;
            if self.is_live(k) != (whole.live == 1) {
                return None;
            }
            tally.merge(&if block.has_next_part { whole.part() } else { whole });
        }
        let spare = block.live.last()?.to_native().checked_shr((keys - 1) as u32 % 64 + 1);
        (spare.unwrap_or(0) == 0 && self.order_ascends()?).then_some(tally)
    }

    /// Validates key `k`'s versions and returns their summary.
    fn check_versions(&self, k: usize) -> Option<BlockStats> {
        let (first, numbers) = (self.first(k), self.versions_of(k));
        let mut before: Option<VersionId> = None;
        for v in numbers.clone() {
            let (id, version, entry) = (self.id(v)?, self.version(k, v)?, self.entry(v)?);
            let rest = if v == first { split_key(entry)?.1 } else { entry };
            let flags = *rest.first()?;
            let is_valid = match flags & TOMBSTONE {
                0 => version.version > 0 && version.create.0 > 0,
                _ => flags == TOMBSTONE && version.value.is_empty(),
            };
            let known = flags & !(TOMBSTONE | FIRST | LEASED) == 0;
            let leased = flags & LEASED == 0 || version.lease.is_some();
            if !(is_valid && known && leased) || id.0.0 <= 0 || before >= Some(id) {
                return None;
            }
            before = Some(id);
        }
        Some(BlockStats::of(self.key(k), numbers.map_while(|v| self.version(k, v))))
    }

    fn order_ascends(&self) -> Option<bool> {
        // Strictly ascending version IDs rule out duplicates, so `order` is a permutation.
        let mut before: Option<VersionId> = None;
        for place in 0..self.versions() {
            let id = self.id(self.ordered(place)?)?;
            if before >= Some(id) {
                return Some(false);
            }
            before = Some(id);
        }
        Some(true)
    }
}

fn hints_sum(hints: &[ArchivedU32]) -> u16 {
    checksum::fold(hints.iter().map(|hint| u64::from(hint.to_native())).sum())
}

/// Splits the entry of a first version into the key and the rest.
#[inline]
pub(in crate::mvcc) fn split_key(entry: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = entry.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*len) as usize)
}

#[inline]
fn number(column: &[ArchivedU32], at: usize) -> Option<usize> {
    column.get(at).map(|n| n.to_native() as usize)
}
