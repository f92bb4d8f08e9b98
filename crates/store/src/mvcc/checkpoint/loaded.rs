//! A block in memory, and how its versions are found.
//!
//! The latest version of each key is in an archive, which is read in place. If no key has another
//! version, that is the block as it is on disk. Otherwise the old ones are [packed](PackedHistory).

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::super::version::{VersionId, VersionRef};
use super::block::{BlockView, SegmentUse};
use super::files::CorruptionKind;
use super::packed::{PackedHistory, partition_point};
use super::row::BlockRef;
use crate::types::Revision;

/// A verified block.
#[derive(Clone)]
pub(super) struct LoadedBlock {
    /// A valid archive with one version for each key.
    latest: Bytes,
    history: Option<Arc<PackedHistory>>,
    /// The values that it refers to, by segment number.
    pub(super) stored: Arc<[(u32, SegmentUse)]>,
    pub(super) live_key_bytes: u64,
    /// [`BlockRef::hash_of`] the block on disk.
    pub(super) hash: u64,
}

impl LoadedBlock {
    /// Verifies `bytes` as [`BlockView::check`] does.
    pub(super) fn new(
        bytes: Bytes,
        row: &BlockRef,
        at: Revision,
    ) -> Result<LoadedBlock, CorruptionKind> {
        let (block, stored) = BlockView::check(&bytes, row, at)?;
        let has_history = block.versions() > block.keys();
        Ok(LoadedBlock {
            history: has_history.then(|| Arc::new(PackedHistory::of(block))),
            stored: stored.into_iter().collect(),
            live_key_bytes: block.live_key_bytes(),
            hash: row.hash.unwrap_or_else(|| BlockRef::hash_of(&bytes)),
            latest: if has_history { block.without_history() } else { bytes },
        })
    }

    pub(super) fn has_same_versions(&self, other: &LoadedBlock) -> bool {
        self.latest == other.latest && self.history == other.history
    }

    /// The archive, which has the keys.
    #[inline]
    pub(super) fn bytes(&self) -> &Bytes {
        &self.latest
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        (self.latest.len() + self.history.as_deref().map_or(0, PackedHistory::memory_bytes)) as u64
    }

    #[inline]
    pub(super) fn view<'a>(&'a self, first_key: &'a [u8]) -> LoadedView<'a> {
        LoadedView { keys: BlockView::trusted(self, first_key), history: self.history.as_deref() }
    }
}

/// Keys have the indexes `k` and versions the indexes `v`, both as on disk.
#[derive(Clone, Copy)]
pub(super) struct LoadedView<'a> {
    /// The keys with their latest versions.
    pub(super) keys: BlockView<'a>,
    history: Option<&'a PackedHistory>,
}

impl<'a> LoadedView<'a> {
    pub(super) fn versions(&self) -> usize {
        self.history.map_or(self.keys.keys(), PackedHistory::versions)
    }

    /// The indexes of key `k`'s versions.
    #[inline]
    pub(super) fn versions_of(&self, k: usize) -> Range<usize> {
        self.first(k)..self.first(k + 1)
    }

    /// The index of key `k`'s first version, or the version count if `k` is one past the last key.
    #[inline]
    pub(super) fn first(&self, k: usize) -> usize {
        self.history.map_or(k, |history| history.first(k))
    }

    /// The index of the key that version `v` belongs to.
    pub(super) fn key_of(&self, v: usize) -> usize {
        self.history.map_or(v, |history| history.key_of(v))
    }

    #[inline]
    pub(super) fn latest(&self, k: usize) -> Option<VersionRef<'a>> {
        self.keys.version(k, k)
    }

    /// Version `v`, which must belong to key `k`.
    #[inline]
    pub(super) fn version(&self, k: usize, v: usize) -> Option<VersionRef<'a>> {
        match self.history {
            Some(history) if v + 1 < history.first(k + 1) => history.old(self.keys.key(k), k, v),
            _ => self.latest(k),
        }
    }

    /// The latest version of key `k` at or before `at`.
    #[inline]
    pub(super) fn at(&self, k: usize, at: Revision) -> Option<VersionRef<'a>> {
        if self.keys.id(k)?.0 <= at {
            return self.latest(k);
        }
        self.last_version(k, |id| id.0 <= at)
    }

    pub(super) fn version_at(&self, k: usize, id: VersionId) -> Option<VersionRef<'a>> {
        self.last_version(k, |other| other <= id).filter(|version| version.id() == id)
    }

    /// The last version of key `k` among those whose ID `is_early`, which must come first.
    fn last_version(
        &self,
        k: usize,
        is_early: impl Fn(VersionId) -> bool,
    ) -> Option<VersionRef<'a>> {
        let versions = self.versions_of(k);
        let end = partition_point(versions.clone(), |v| self.id(v).is_some_and(&is_early));
        if end == versions.start { None } else { self.version(k, end - 1) }
    }

    #[inline]
    pub(super) fn id(&self, v: usize) -> Option<VersionId> {
        match self.history {
            Some(history) => history.id(v),
            None => self.keys.id(v),
        }
    }

    /// The index of the `place`-th version in revision order.
    #[inline]
    pub(super) fn ordered(&self, place: usize) -> Option<usize> {
        match self.history {
            Some(history) => history.ordered(place),
            None => self.keys.ordered(place),
        }
    }

    /// The number of versions before `from`.
    pub(super) fn older(&self, from: VersionId) -> usize {
        let id = |place| self.id(self.ordered(place)?);
        partition_point(0..self.versions(), |place| id(place).is_some_and(|id| id < from))
    }

    /// The keys among `keys` that have a version above `at`, each once. Reads only index columns.
    pub(super) fn keys_changed_since(
        self,
        keys: Range<usize>,
        at: Revision,
    ) -> impl Iterator<Item = usize> {
        let versions = self.first(keys.start)..self.first(keys.end);
        (self.older((at.next(), 0))..self.versions())
            .filter_map(move |place| self.ordered(place))
            .filter(move |v| versions.contains(v))
            .filter_map(move |v| Some(self.key_of(v)).filter(|k| self.first(k + 1) == v + 1))
    }
}
