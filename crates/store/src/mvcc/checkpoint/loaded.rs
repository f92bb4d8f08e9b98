//! A block in memory, and how its versions are found.
//!
//! The latest version of each key is in an rkyv archive, which is read in place. If every key has
//! one version, that archive is the block as it is on disk. Otherwise the archive is encoded again
//! with only the latest versions, and the older versions are [packed](PackedHistory) separately.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::super::search::partition_point;
use super::super::value::{Place, Value};
use super::super::version::{VersionId, VersionRef};
use super::block::{BlockView, SegmentUse, ValidArchive, VersionPlace};
use super::entry::{EntrySummary, push_key, push_version};
use super::packed::PackedHistory;
use crate::types::Revision;

/// A verified block.
#[derive(Clone)]
pub(in crate::mvcc) struct LoadedBlock {
    /// The latest version of each key. Its `order` is empty if there is a `history`.
    pub(super) latest: ValidArchive,
    /// `None` if every key has one version.
    pub(super) history: Option<Arc<PackedHistory>>,
    /// For each segment number, the count and size of this block's values in that segment.
    pub(super) stored: Arc<[(u32, SegmentUse)]>,
    pub(super) live_key_bytes: u64,
}

impl LoadedBlock {
    /// The block as it is on disk.
    pub(in crate::mvcc) fn encode(&self) -> Bytes {
        if self.history.is_none() {
            return self.bytes().clone();
        }
        let view = self.view(&[]);
        let archive = view.keys.with_versions(|block| {
            for k in 0..view.keys.keys() {
                block.firsts.push(block.places.len() as u32);
                let mut at = block.heap.len() as u32;
                push_key(view.keys.key(k), &mut block.heap);
                for version in view.key_versions(k) {
                    block.places.push(VersionPlace {
                        modified: version.modified.0,
                        sub: version.sub,
                        at,
                    });
                    push_version(&version, &mut block.heap);
                    at = block.heap.len() as u32;
                }
            }
            block.order.extend((0..).map_while(|rank| Some(view.ordered(rank)? as u32)));
        });
        archive.bytes().clone()
    }

    /// Whether both share their memory.
    pub(super) fn is(&self, other: &LoadedBlock) -> bool {
        self.bytes().as_ptr() == other.bytes().as_ptr()
    }

    pub(super) fn has_same_versions(&self, other: &LoadedBlock) -> bool {
        self.latest == other.latest && self.history == other.history
    }

    /// The bytes of the archive with the latest versions. They include all of the block's keys.
    #[inline]
    pub(super) fn bytes(&self) -> &Bytes {
        self.latest.bytes()
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        let history_bytes = self.history.as_deref().map_or(0, PackedHistory::memory_bytes);
        (self.bytes().len() + history_bytes) as u64
    }

    #[inline]
    pub(super) fn view<'a>(&'a self, first_key: &'a [u8]) -> LoadedView<'a> {
        LoadedView { keys: self.latest.view(first_key), history: self.history.as_deref() }
    }
}

/// Reads a loaded block. In the methods, `k` is the index of a key and `v` the index of a version.
/// Versions are numbered as in the block on disk, including the older ones.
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

    /// The index of key `k`'s first version, or the number of versions if `k` is past the last key.
    #[inline]
    pub(super) fn first(&self, k: usize) -> usize {
        match self.history {
            Some(history) => history.first(k),
            None => k,
        }
    }

    /// The index of the key that version `v` belongs to.
    pub(super) fn key_of(&self, v: usize) -> usize {
        match self.history {
            Some(history) => history.key_of(v),
            None => v,
        }
    }

    #[inline]
    pub(super) fn latest(&self, k: usize) -> Option<VersionRef<'a>> {
        // The archive has one version per key, so the version's index there is also `k`.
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

    /// The versions of key `k`, oldest first.
    pub(super) fn key_versions(self, k: usize) -> impl Iterator<Item = VersionRef<'a>> {
        self.versions_of(k).map_while(move |v| self.version(k, v))
    }

    /// The indexes (k, v) of the versions whose values are in a segment that `is_wanted` selects, in
    /// no particular order. It does not decode the other versions.
    pub(super) fn stored_in(&self, is_wanted: impl Fn(u32) -> bool) -> Vec<(usize, usize)> {
        let mut found = Vec::new();
        for k in 0..self.keys.keys() {
            if let Value::Stored(place) = &EntrySummary::of(self.keys.entries(k..k + 1)).value
                && is_wanted(Place::decode(place).segment)
            {
                found.push((k, self.first(k + 1) - 1));
            }
        }
        let segments = self.history.into_iter().flat_map(PackedHistory::segments);
        // Before key k, there are `first(k) - k` old versions.
        let mut k = 0;
        for (number, segment) in segments.enumerate() {
            if segment.is_some_and(&is_wanted) {
                k = partition_point(k..self.keys.keys(), |k| self.first(k + 1) - (k + 1) <= number);
                found.push((k, number + k));
            }
        }
        found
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

    /// The last version of key `k` whose ID satisfies `is_early`. This is a binary search, so
    /// `is_early` must be true up to some version, and false for all later ones.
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

    /// The index of the version that comes `rank`-th in revision order.
    #[inline]
    pub(super) fn ordered(&self, rank: usize) -> Option<usize> {
        match self.history {
            Some(history) => history.ordered(rank),
            None => self.keys.ordered(rank),
        }
    }

    /// The number of versions before `from`.
    pub(super) fn versions_before(&self, from: VersionId) -> usize {
        let id = |rank| self.id(self.ordered(rank)?);
        partition_point(0..self.versions(), |rank| id(rank).is_some_and(|id| id < from))
    }

    /// Of the key indexes in `keys`, returns those whose key has a version above `at`, each once.
    /// Reads no key or value.
    pub(super) fn keys_changed_since(
        self,
        keys: Range<usize>,
        at: Revision,
    ) -> impl Iterator<Item = usize> {
        let versions = self.first(keys.start)..self.first(keys.end);
        (self.versions_before((at.next(), 0))..self.versions())
            .filter_map(move |rank| self.ordered(rank))
            .filter(move |v| versions.contains(v))
            .filter_map(move |v| {
                let k = self.key_of(v);
                let is_latest = v + 1 == self.first(k + 1);
                is_latest.then_some(k)
            })
    }
}
