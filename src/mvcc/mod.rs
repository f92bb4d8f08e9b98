//! One shard's keys with all their versions: put, delete, range, history and compaction.
//!
//! A [`Store`] installs versions at the revisions that the caller gives them, and can be read at every
//! revision since the last compaction. The caller knows which revisions clients may see.
//!
//! ```text
//! active   in memory, takes writes              revisions above R          ┐
//! frozen   in memory, immutable                 up to R, above the base's  ├─ newest first
//! base     a mapped checkpoint, immutable       up to its own              ┘
//! ```
//!
//! A store has a frozen layer only while a checkpoint at R is built from it. To read a key at a revision, the
//! store uses the newest layer that has a version of the key up to that revision. All stores of a member share
//! one base; each reads only the keys that it owns.

mod layer;

pub mod base;
pub mod build;
mod compact;
mod count;
mod encode;
mod freeze;
mod hash;
mod hidden;
mod history;
mod index;
mod merge;
mod owned;
mod piece;
mod redistribute;
mod replay;
mod revisions;
mod slots;
#[cfg(test)]
mod tests;
mod thin;
mod version;

pub use freeze::Replaced;
pub use hash::{Digest, HashWalk, REVISION_KEY_BYTES, TOMBSTONE, push_record, revision_key};
pub use layer::Layer;
pub use piece::Piece;
pub use replay::Batch;
pub use version::{Position, VersionRef};

use std::fmt;

use crate::keys::{KeyRange, LeaseId, Revision};
use crate::redo::SeenChange;
use compact::Collected;
use freeze::Frozen;
use index::InsertPath;
use layer::LowerVersion;
use merge::LayerMerge;
use owned::OwnedBase;
use slots::SlotId;
use version::Version;

/// Memory that a version needs besides its key and value. Measured with keys of 16 bytes: 77 to 118 bytes, for keys
/// with many versions and with two.
pub const VERSION_BYTES: usize = 110;

/// The versions of a shard's keys.
///
/// It also has versions that clients may not see yet, so readers name the revision at which they read.
/// Values borrow from the store, nothing is copied.
pub struct Store {
    active: Layer,
    frozen: Option<Frozen>,
    base: OwnedBase,
    highest: Revision,
    compacted: Revision,
    collected: Collected,
    /// Bytes of all keys and values that were put.
    put_bytes: u64,
    grown_bytes: u64,
}

impl Default for Store {
    fn default() -> Store {
        Store::new()
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store")
            .field("keys", &self.keys())
            .field("versions", &self.versions())
            .field("highest", &self.highest)
            .field("compacted", &self.compacted)
            .finish_non_exhaustive()
    }
}

impl Store {
    /// A store without a key.
    #[must_use]
    pub fn new() -> Store {
        Store {
            active: Layer::new(),
            frozen: None,
            base: OwnedBase::default(),
            highest: Revision::ZERO,
            compacted: Revision::ZERO,
            collected: Collected::default(),
            put_bytes: 0,
            grown_bytes: 0,
        }
    }

    /// Puts a value at position `at`, and returns the create revision and the version number of the key.
    ///
    /// In all methods that add versions, the positions of one key must ascend.
    pub fn put(
        &mut self,
        at: Position,
        key: &[u8],
        value: &[u8],
        lease: LeaseId,
    ) -> (Revision, i64) {
        let found = self.active.locate(key);
        let (before, lower) = match found {
            Ok(slot) => (self.active.slots.get(slot).live(), LowerVersion::NOTHING),
            Err(_) => {
                let lower = self.lower_version(key).filter(|v| !v.is_tombstone());
                (lower, LowerVersion::of(lower))
            }
        };
        let (create, number) = before.map_or((at.0, 1), |v| (v.create, v.version + 1));
        self.put_bytes += (key.len() + value.len()) as u64;
        self.push(at, key, found, Version::put(at, create, number, lease, value), lower);
        (create, number)
    }

    /// Adds a tombstone of `key` at position `at`, also if the key does not exist.
    pub fn delete(&mut self, at: Position, key: &[u8]) {
        let found = self.active.locate(key);
        let lower = if found.is_ok() { None } else { self.lower_version(key) };
        let lower = LowerVersion::of(lower);
        self.push(at, key, found, Version::tombstone(at), lower);
    }

    /// Adds the version of a redo record.
    pub fn install(&mut self, at: Position, key: &[u8], change: SeenChange<'_>) {
        match change {
            SeenChange::Put { value, create, version, lease } => {
                self.install_put(at, key, value, create, version, lease);
            }
            SeenChange::Delete => self.install_delete(at, key),
        }
    }

    /// Adds the tombstone of a redo record. Such a record means that the key had a value.
    pub fn install_delete(&mut self, at: Position, key: &[u8]) {
        let found = self.active.locate(key);
        let lower =
            if found.is_ok() { LowerVersion::NOTHING } else { self.deleted_lower_version(key) };
        self.push(at, key, found, Version::tombstone(at), lower);
    }

    /// Puts a value with the create revision and version number of a redo record.
    pub fn install_put(
        &mut self,
        at: Position,
        key: &[u8],
        value: &[u8],
        create: Revision,
        version: i64,
        lease: LeaseId,
    ) {
        let found = self.active.locate(key);
        // The record says whether the key had a value before, so that a replay need not read the base.
        let lower = match found {
            Err(_) if version > 1 => self.estimate_lower_version(key),
            _ => LowerVersion::NOTHING,
        };
        self.put_bytes += (key.len() + value.len()) as u64;
        let version = Version::put(at, create, version, lease, value);
        self.push(at, key, found, version, lower);
    }

    /// The newest version of `key`, unless it is a tombstone.
    #[must_use]
    pub fn newest(&self, key: &[u8]) -> Option<VersionRef<'_>> {
        match self.active.entry(key) {
            Some(entry) => entry.live(),
            None => self.lower_version(key).filter(|v| !v.is_tombstone()),
        }
    }

    /// The version of `key` that readers at `at` see, unless it is a tombstone.
    #[must_use]
    pub fn get_at(&self, key: &[u8], at: Revision) -> Option<VersionRef<'_>> {
        if let Some(entry) = self.active.entry(key)
            && let Some(version) = entry.versions.at(at)
        {
            return version.is_live().then(|| version.view(entry.key()));
        }
        self.lower_version_at(key, at).filter(|v| !v.is_tombstone())
    }

    /// The version of `key` at exactly `position`; it may be a tombstone.
    #[must_use]
    pub fn version_at(&self, key: &[u8], position: Position) -> Option<VersionRef<'_>> {
        if position.0 <= self.base.at() {
            return self.base.version_at(key, position);
        }
        let layer = if position.0 > self.floor() { &self.active } else { &**self.frozen()? };
        let entry = layer.entry(key)?;
        entry.version_at(position).map(|version| version.view(entry.key()))
    }

    /// The version of `key` that the one at `position` replaced, for the `prev_kv` of an event: the version at
    /// the revision before. `None` if the key had no value then, or if that revision is compacted.
    #[must_use]
    pub fn before(&self, key: &[u8], position: Position) -> Option<VersionRef<'_>> {
        let at = position.0.prev();
        if at < self.compacted { None } else { self.get_at(key, at) }
    }

    /// Whether any key has a value at `at`.
    #[must_use]
    pub fn has_value_at(&self, at: Revision) -> bool {
        let mut found = false;
        self.scan(&KeyRange::all(), Some(at), &mut |_| {
            found = true;
            false
        });
        found
    }

    /// Visits the keys of `range` that have a value at `at`, in key order, until `each` returns false.
    /// `None` reads the newest versions. `each` can keep the versions as long as the store does not change.
    ///
    /// O(log n + keys visited). If `at` is below the highest revision, deleted keys that were not collected yet
    /// cost time, too.
    pub fn scan<'a>(
        &'a self,
        range: &'a KeyRange,
        at: Option<Revision>,
        each: &mut dyn FnMut(VersionRef<'a>) -> bool,
    ) {
        self.scan_some(range, at.unwrap_or(Revision::MAX), usize::MAX, each);
    }

    /// As [`Store::scan`], but reads `keys_max` keys at most, including those without a value. Returns the key
    /// with which to continue; `None` at the end of the range.
    pub fn scan_some<'a>(
        &'a self,
        range: &'a KeyRange,
        at: Revision,
        keys_max: usize,
        each: &mut dyn FnMut(VersionRef<'a>) -> bool,
    ) -> Option<Vec<u8>> {
        if let Some(key) = range.as_single() {
            if let Some(version) = self.get_at(key, at) {
                each(version);
            }
            return None;
        }
        let behind = |key: &[u8]| Some([key, &[0]].concat());
        let relevant_only = at >= self.highest;
        let (mut seen, mut next) = (0, None);
        if self.is_single() {
            self.active.visit(range, relevant_only, &mut |_, entry| {
                if seen == keys_max {
                    next = Some(entry.key().to_vec());
                    return false;
                }
                seen += 1;
                let goes_on = entry.live_at(at).is_none_or(&mut *each);
                if !goes_on {
                    next = behind(entry.key());
                }
                goes_on
            });
            return next;
        }
        let mut keys = LayerMerge::new(self, range, relevant_only);
        loop {
            if seen == keys_max {
                return keys.next_key().map(<[u8]>::to_vec);
            }
            seen += 1;
            match keys.next(at) {
                None => return None,
                Some(Some(version)) if !each(version) => return behind(version.key),
                Some(_) => {}
            }
        }
    }

    /// The highest revision that was ever installed or imported, and not dropped by [`Store::drop_above`]; at least that of
    /// the checkpoint.
    #[must_use]
    pub fn highest(&self) -> Revision {
        self.highest
    }

    /// The number of versions in memory, including tombstones and garbage.
    #[must_use]
    pub fn versions(&self) -> usize {
        self.active.versions() + self.frozen().map_or(0, |layer| layer.versions())
    }

    /// Memory of the store, as glibc's allocator rounds it, and its share of the base's files. O(1).
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.active.bytes()
            + self.frozen().map_or(0, |layer| layer.bytes())
            + self.base.file_bytes()
    }

    /// Bytes of all keys and values that were put since the start, also of those that are garbage now.
    #[must_use]
    pub fn put_bytes(&self) -> u64 {
        self.put_bytes
    }

    /// About how much memory all versions needed that were ever added, also those that are removed again or in
    /// the base.
    #[must_use]
    pub fn grown_bytes(&self) -> u64 {
        self.grown_bytes
    }

    /// Key and value bytes of all versions, including garbage that only a checkpoint removes. O(1).
    #[must_use]
    pub fn logical_bytes(&self) -> usize {
        self.active.logical_bytes()
            + self.frozen().map_or(0, |layer| layer.logical_bytes())
            + self.base.logical_bytes()
    }

    /// Key and value bytes of all versions that are not garbage. O(1).
    ///
    /// Exact for versions in memory. Garbage in the base is estimated from averages until the next checkpoint
    /// removes it.
    #[must_use]
    pub fn bytes_in_use(&self) -> usize {
        let layers = self.frozen().map(|layer| &**layer).into_iter().chain([&self.active]);
        let (used, hidden) = layers.fold((self.base.bytes_in_use(), 0), |(used, hidden), l| {
            (used + l.logical_bytes(), hidden + l.hidden_garbage_bytes())
        });
        used.saturating_sub(hidden)
    }

    /// The first key of `range` in the active layer: [`Store::export`] must be called until there is none.
    #[must_use]
    pub fn first_key(&self, range: &KeyRange) -> Option<&[u8]> {
        self.active.first_slot(range).map(|slot| self.active.slots.key(slot))
    }

    fn push(
        &mut self,
        at: Position,
        key: &[u8],
        found: Result<SlotId, InsertPath>,
        version: Version,
        lower: LowerVersion,
    ) {
        assert!(at.0 > self.floor(), "{at:?} is not above the frozen layer");
        self.grown_bytes +=
            (VERSION_BYTES + key.len()) as u64 + u64::from(version.stats().value_bytes);
        self.active.push(at, key, found, version, lower);
        self.highest = self.highest.max(at.0);
    }

    /// Whether the active layer is the only one.
    fn is_single(&self) -> bool {
        self.frozen.is_none() && !self.base.is_some()
    }

    /// All versions of the active layer are above this revision, all others at or below it.
    fn floor(&self) -> Revision {
        self.frozen.as_ref().map_or(self.base.at(), |frozen| frozen.at)
    }

    /// The newest version of `key` in the layers below the active one; it may be a tombstone.
    fn lower_version(&self, key: &[u8]) -> Option<VersionRef<'_>> {
        if self.is_single() { None } else { self.lower_version_at(key, Revision::MAX) }
    }

    /// The newest version of `key` up to `at` in the layers below the active one; it may be a tombstone.
    fn lower_version_at(&self, key: &[u8], at: Revision) -> Option<VersionRef<'_>> {
        if let Some(frozen) = self.frozen()
            && let Some(entry) = frozen.entry(key)
            && let Some(version) = entry.versions.at(at)
        {
            return Some(version.view(entry.key()));
        }
        self.base.get_at(key, at)
    }

    /// The version below the active layer that the tombstone of a redo record deletes. If its block is damaged,
    /// only its size is unknown, so the number of keys stays right.
    fn deleted_lower_version(&self, key: &[u8]) -> LowerVersion {
        let before = self.bad_reads();
        let lower = LowerVersion::of(self.lower_version(key));
        if self.bad_reads() == before { lower } else { self.estimate_lower_version(key) }
    }

    /// As `lower_version`, for a key that is known to have a value there. Estimates the size instead of reading
    /// the base.
    fn estimate_lower_version(&self, key: &[u8]) -> LowerVersion {
        match self.frozen().and_then(|frozen| frozen.entry(key)) {
            Some(entry) => LowerVersion::of(entry.live()),
            None => self.base.average(),
        }
    }
}
