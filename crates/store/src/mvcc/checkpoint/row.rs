//! Block descriptors, which are the rows of the checkpoint manifest.
//!
//! A key with many versions spans consecutive blocks, its overflow blocks.

use std::ops::Range;

use bytes::Bytes;
use twox_hash::XxHash3_64;

use super::super::version::VersionRef;
use super::files::{Corruption, CorruptionKind, FileId};
use crate::types::Revision;

/// The longest first key that the manifest stores. A longer one is described by a `LongKey`, so
/// that the manifest and the memory for it do not grow with the length of keys.
pub(super) const FIRST_KEY_BYTES_MAX: usize = 1024;

/// The offset of the first key in a block. Only the key's length (u32) precedes it.
const FIRST_KEY_AT: usize = size_of::<u32>();

/// A block descriptor: the block's location and a summary of its contents. Stored as a manifest
/// descriptor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockRef {
    /// The number of the checkpoint that wrote the block, or [`BlockRef::UNWRITTEN`].
    pub file: u64,
    pub offset: u64,
    pub len: u32,
    /// CRC-32C of the block.
    pub crc: u32,
    /// The block's [hash](BlockRef::hash_of). The CRC alone is not enough: it stays the same if two
    /// values of equal length are swapped, provided that each ends in its own CRC.
    pub hash: u64,
    /// The lowest key in the block. Blocks that share one key's versions have the same first key.
    ///
    /// If `long_key` is set, this field is empty until the block is loaded.
    pub first_key: Bytes,
    pub long_key: Option<LongKey>,
    /// Keys whose latest version is in this block. Zero if its only key continues in the next
    /// block.
    pub keys: u32,
    /// Keys whose latest version is not a tombstone.
    pub live: u32,
    /// Versions, including tombstones.
    pub versions: u32,
    /// Keys whose latest version has a lease.
    pub leased: u32,
    /// Key and value bytes of all versions. A key is counted once for each version.
    pub bytes: u64,
    /// The lowest revision of any version in the block.
    pub oldest: Revision,
    /// The highest revision of any version in the block.
    pub latest: Revision,
    /// The lowest compaction revision that would remove a version from the block; [`Revision::MAX`]
    /// if there is none.
    pub garbage_from: Revision,
}

/// Describes a first key that is stored only in its block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LongKey {
    pub len: u32,
    /// CRC-32C of the key.
    pub crc: u32,
}

impl LongKey {
    /// Returns `None` if a descriptor can hold `key` itself.
    pub(in crate::mvcc) fn of(key: &[u8]) -> Option<LongKey> {
        if key.len() <= FIRST_KEY_BYTES_MAX {
            return None;
        }
        Some(LongKey { len: key.len() as u32, crc: crc32c::crc32c(key) })
    }

    /// The key itself, as a slice of its verified `block`.
    pub(super) fn of_verified(self, block: &Bytes) -> Bytes {
        block.slice(FIRST_KEY_AT..FIRST_KEY_AT + self.len as usize)
    }
}

impl BlockRef {
    /// The `file` of a block that exists only in memory, because a [delta](super::Delta) has changed
    /// it. Its `len` is what it would take on disk, and it has no offset or checksums.
    pub const UNWRITTEN: u64 = u64::MAX;

    /// `first_key` is a slice of the block.
    pub(super) fn unwritten(first_key: Bytes, len: usize, stats: &BlockStats) -> BlockRef {
        let long_key = LongKey::of(&first_key);
        BlockRef {
            file: BlockRef::UNWRITTEN,
            offset: 0,
            len: u32::try_from(len).expect("a block is far below 4 GiB"),
            crc: 0,
            hash: 0,
            first_key: if long_key.is_some() { first_key } else { first_key.to_vec().into() },
            long_key,
            keys: stats.keys,
            live: stats.live,
            versions: stats.versions,
            leased: stats.leased,
            bytes: stats.bytes,
            oldest: stats.oldest,
            latest: stats.latest,
            garbage_from: stats.garbage_from,
        }
    }

    pub fn is_written(&self) -> bool {
        self.file != BlockRef::UNWRITTEN
    }

    /// The descriptor as the manifest has it. A long first key is a slice of its block, and would keep
    /// that in memory.
    pub(in crate::mvcc) fn for_manifest(&self) -> BlockRef {
        let first_key = if self.long_key.is_some() { Bytes::new() } else { self.first_key.clone() };
        BlockRef { first_key, ..*self }
    }

    /// Estimates which share of `bytes`, a size of this block, is garbage after a compaction at
    /// `compacted`.
    ///
    /// A compaction above all of the block's revisions leaves one version per live key, and the rest is
    /// garbage. For an earlier compaction, the garbage is assumed to grow linearly from
    /// `garbage_from`, the first revision at which the block has any, to the block's latest revision.
    /// All versions are assumed to have the same size.
    pub(in crate::mvcc) fn garbage_share(&self, bytes: u64, compacted: Revision) -> u64 {
        if self.garbage_from > compacted || self.versions == 0 {
            return 0;
        }
        let garbage = bytes / u64::from(self.versions) * u64::from(self.versions - self.live);
        let span = |from: Revision, to: Revision| (to.0.saturating_sub(from.0)).max(1) as u128;
        let whole = span(self.garbage_from, self.latest.next());
        let passed = span(self.garbage_from, compacted.next()).min(whole);
        (u128::from(garbage) * passed / whole) as u64
    }

    pub fn hash_of(block: &[u8]) -> u64 {
        XxHash3_64::oneshot(block)
    }

    /// Whether `block` has the checksums of this descriptor.
    pub fn matches(&self, block: &[u8]) -> bool {
        crc32c::crc32c(block) == self.crc && Self::hash_of(block) == self.hash
    }

    /// Estimates the bytes of the block that belong to deleted keys, assuming keys of equal size.
    pub(super) fn deleted_bytes(&self) -> u64 {
        let deleted = u64::from(self.keys.saturating_sub(self.live));
        u64::from(self.len) * deleted / u64::from(self.keys.max(1))
    }

    /// The block's byte range in its file.
    pub fn file_range(&self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.len.into())
    }

    pub fn file_id(&self) -> FileId {
        FileId { checkpoint: self.file, segment: None }
    }

    pub fn corruption(&self, why: CorruptionKind) -> Corruption {
        Corruption { file: self.file_id(), offset: self.offset, why }
    }

    /// Whether `key` is the first key that this descriptor names.
    pub(super) fn starts_with(&self, key: &[u8]) -> bool {
        match self.long_key {
            Some(long_key) => LongKey::of(key) == Some(long_key),
            None => self.first_key == key,
        }
    }
}

/// Statistics over consecutive keys, used to fill in or verify the same fields of a `BlockRef`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::mvcc) struct BlockStats {
    pub(in crate::mvcc) keys: u32,
    pub(in crate::mvcc) live: u32,
    pub(in crate::mvcc) versions: u32,
    pub(in crate::mvcc) leased: u32,
    pub(in crate::mvcc) bytes: u64,
    pub(in crate::mvcc) oldest: Revision,
    pub(in crate::mvcc) latest: Revision,
    pub(in crate::mvcc) garbage_from: Revision,
}

impl Default for BlockStats {
    fn default() -> BlockStats {
        BlockStats {
            keys: 0,
            live: 0,
            versions: 0,
            leased: 0,
            bytes: 0,
            oldest: Revision::MAX,
            latest: Revision::ZERO,
            garbage_from: Revision::MAX,
        }
    }
}

impl BlockStats {
    /// The statistics of a single key. `versions` must be ascending.
    pub(in crate::mvcc) fn of<'a>(
        key: &[u8],
        versions: impl Iterator<Item = VersionRef<'a>>,
    ) -> BlockStats {
        let mut stats = BlockStats::default();
        for version in versions {
            stats.push(key, &version);
        }
        stats
    }

    /// Adds the next version to the statistics of a single key.
    pub(in crate::mvcc) fn push(&mut self, key: &[u8], version: &VersionRef<'_>) {
        if self.versions > 0 {
            self.supersede(version.modified);
        } else if version.is_tombstone() {
            // A compaction at any later revision removes a tombstone. If older versions precede
            // the tombstone, `supersede` sets a `garbage_from` that is no higher.
            self.garbage_from = version.modified.next();
        }
        self.keys = 1;
        self.versions += 1;
        self.bytes += (key.len() + version.value.len()) as u64;
        self.oldest = self.oldest.min(version.modified);
        self.latest = self.latest.max(version.modified);
        self.live = u32::from(!version.is_tombstone());
        self.leased = u32::from(version.lease.is_some());
    }

    /// Records that a new version at revision `next` supersedes the key's latest version so far.
    /// `self` must be the statistics of a single key.
    ///
    /// This sets `garbage_from`, unless an earlier version has already set it. A compaction at
    /// `next` removes the superseded version. The exception is a superseded version that is itself
    /// at `next`: a compaction keeps all versions at its own revision, so only a later compaction
    /// removes that version.
    pub(in crate::mvcc) fn supersede(&mut self, next: Revision) {
        if self.garbage_from == Revision::MAX {
            self.garbage_from = next.max(self.latest.next());
        }
    }

    /// The statistics for a block whose only key continues in the next block. The key is counted in
    /// its last block, so the key counts here are zero.
    pub(in crate::mvcc) fn without_key(self) -> BlockStats {
        BlockStats { keys: 0, live: 0, leased: 0, ..self }
    }

    pub(in crate::mvcc) fn merge(&mut self, other: &BlockStats) {
        self.keys += other.keys;
        self.live += other.live;
        self.versions += other.versions;
        self.leased += other.leased;
        self.bytes += other.bytes;
        self.oldest = self.oldest.min(other.oldest);
        self.latest = self.latest.max(other.latest);
        self.garbage_from = self.garbage_from.min(other.garbage_from);
    }

    /// Whether this matches `descriptor`. If the block's key spans several blocks
    /// (`is_overflow`), `garbage_from` can depend on the other blocks and is not compared.
    pub(super) fn matches_descriptor(&self, descriptor: &BlockRef, is_overflow: bool) -> bool {
        let garbage_from = if is_overflow { descriptor.garbage_from } else { self.garbage_from };
        let expected = BlockStats {
            keys: descriptor.keys,
            live: descriptor.live,
            versions: descriptor.versions,
            leased: descriptor.leased,
            bytes: descriptor.bytes,
            oldest: descriptor.oldest,
            latest: descriptor.latest,
            garbage_from: descriptor.garbage_from,
        };
        expected == BlockStats { garbage_from, ..*self }
    }
}
