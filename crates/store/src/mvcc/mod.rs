//! A shard's multi-version key-value store: put, delete, range, history and compaction.
//!
//! A [`Store`] adds versions at revisions chosen by the caller, and can be read at any revision
//! since the last compaction. The caller decides which revisions are visible to clients.
//!
//! ```text
//! layer        location                    a key's versions
//! active       in memory, takes writes     the latest           ┐
//! sealed       in memory, immutable        older ones           ├─ read top down
//! checkpoint   on disk, immutable          the oldest           ┘
//! ```
//!
//! There usually is no sealed layer. A range move and the start of a checkpoint each add one (see
//! `sealed.rs`), and the checkpoint replaces them. A read at a revision uses the topmost layer that
//! has a version of the key at or below that revision. A member's stores share the checkpoint and
//! the sealed layers, and each reads only the keys it owns.
//!
//! All keys are in memory. The checkpoint's large values are on disk, and must be
//! [read](Store::read_value).
//!
//! A *version ID* is a version's revision and its index within that revision (the *sub-revision*).
//! A deletion adds a *tombstone* version, and a *live key* is one whose visible version is not a
//! tombstone. *Garbage* is the versions that a compaction has made unreadable but that are still
//! stored. It is removed up to a revision called the collection bound.

pub mod build;
mod cache;
pub mod checkpoint;
mod compact;
mod count;
mod encode;
mod extents;
mod freeze;
mod garbage_meter;
mod hash;
mod hidden_bytes;
mod history;
mod index;
mod known_counts;
mod layer;
mod merge;
mod owned_checkpoint;
mod prefetch;
mod revisions;
mod scan;
mod sealed;
mod search;
mod slots;
mod stored_value;
mod tallies;
#[cfg(test)]
mod tests;
#[allow(unsafe_code)]
mod thin_bytes;
mod value;
mod value_reads;
mod version;
mod workers;

pub use cache::ValueCache;
pub use encode::Excerpt;
pub use freeze::ReplacedLayers;
pub use hash::{Digest, HashWalk, REVISION_KEY_BYTES, TOMBSTONE, push_digest_input, revision_key};
pub use known_counts::KeySetRevision;
pub use layer::Layer;
pub use prefetch::PREFETCH_KEYS;
pub use sealed::MovedLayers;
pub use stored_value::StoredValue;
pub use value::{Place, Value};
pub use value_reads::{HeldValues, MissingValues, READ_BYTES_MAX, ValueRead};
pub use version::{VersionId, VersionRef};
pub use workers::{ThreadPool, Workers};

use std::cell::Cell;
use std::fmt;

use crate::redo::{ChangeRef, Reader, RecordRef};
use crate::types::{KeyRange, LeaseId, Revision};
use crate::work::Meter;
use compact::GcProgress;
use index::InsertPath;
use known_counts::KnownCounts;
use layer::LowerVersion;
use owned_checkpoint::OwnedCheckpoint;
use sealed::SealedLayer;
use slots::{KeyEntry, SlotId};
use tallies::Tallies;
use value_reads::Attempt;
use version::Version;

/// Memory overhead per version, excluding key and value. Measured with 16-byte keys: from 77 bytes
/// (many versions per key) to 118 bytes (two versions per key).
pub const VERSION_BYTES: usize = 110;

/// The approximate memory that a log entry's versions need once applied. O(size of the entry).
pub fn version_bytes(entry: &[u8]) -> usize {
    let mut reader = Reader::new(entry);
    let mut versions = 0;
    while let Ok(Some(record)) = reader.record() {
        if let RecordRef::Write { writes, .. } = record {
            versions += writes.count();
        }
    }
    entry.len() + versions * VERSION_BYTES
}

/// The versions of a shard's keys.
///
/// The store also holds versions that are not visible to clients yet, so readers specify a
/// revision. Returned versions borrow from the store.
///
/// # Invariants
/// - Every version in memory is above the checkpoint's revision. Only a partial checkpoint (see
///   `freeze.rs`) duplicates versions of sealed layers.
/// - `sealed` is sorted by the layers' latest revisions, which are at most `floor`.
/// - The active layer has only keys that the store owns.
/// - A key's version IDs are ascending, within a layer and from the lowest layer to the active one.
/// - `highest` is at least the checkpoint's revision and that of every version in memory.
/// - The collection bound is at most `compacted`, and neither ever decreases.
/// - The revision of a rollback or a seal is never below the collection bound or `floor`.
#[derive(Default)]
pub struct Store {
    active: Layer,
    /// Caches the slot that was last found in `active`. It may be stale. The cache pays off because
    /// an update looks up its key four times: to compare it, to write it, and for the two versions
    /// in its watch event.
    recent: Cell<SlotId>,
    sealed: Vec<SealedLayer>,
    /// The revision of the checkpoint that is being built, if any.
    frozen_at: Option<Revision>,
    checkpoint: OwnedCheckpoint,
    /// The immutable layers end at or below this revision, and new versions must be above it.
    floor: Revision,
    highest: Revision,
    /// The revision of the last compaction, or zero if there was none. Reads below it are not
    /// possible.
    compacted: Revision,
    collected: GcProgress,
    counts: KnownCounts,
    key_set: KeySetRevision,
    /// The live keys and their bytes under each prefix that has a tenant limit.
    tallies: Tallies,
    /// The stored values that the running operation holds or lacks; see `value_reads`.
    attempt: Attempt,
    put_bytes: u64,
    grown_bytes: u64,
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
    /// Puts a value as version `at`, and returns the key's create revision and version number.
    ///
    /// Every method that adds versions requires a key's version IDs to be ascending.
    pub fn put(
        &mut self,
        at: VersionId,
        key: &[u8],
        value: &[u8],
        lease: LeaseId,
    ) -> (Revision, i64) {
        self.tally(key, Some(value.len()));
        let found = self.locate(key);
        let (before, lower) = match found {
            Ok(slot) => (self.active.slots.get(slot).live(), LowerVersion::NOTHING),
            Err(_) => {
                let lower = self.lower_version(key).filter(|v| !v.is_tombstone());
                (lower, LowerVersion::of(lower))
            }
        };
        let (create, number) = match before {
            Some(before) => (before.create, before.version + 1),
            None => (at.0, 1),
        };
        self.put_bytes += (key.len() + value.len()) as u64;
        self.push(at, key, found, Version::put(at, create, number, lease, value), lower);
        (create, number)
    }

    /// Adds a tombstone for `key` as version `at`, even if the key does not exist.
    pub fn delete(&mut self, at: VersionId, key: &[u8]) {
        self.tally(key, None);
        let found = self.locate(key);
        let lower = match found {
            Ok(_) => LowerVersion::NOTHING,
            Err(_) => LowerVersion::of(self.lower_version(key)),
        };
        self.push(at, key, found, Version::tombstone(at), lower);
    }

    pub fn apply(&mut self, at: VersionId, key: &[u8], change: ChangeRef<'_>) {
        match change {
            ChangeRef::Put { value, create, version, lease } => {
                self.apply_put(at, key, value, create, version, lease);
            }
            ChangeRef::Delete => self.delete(at, key),
        }
    }

    /// Applies a put from a redo record, which supplies the create revision and version number.
    pub fn apply_put(
        &mut self,
        at: VersionId,
        key: &[u8],
        value: &[u8],
        create: Revision,
        version: i64,
        lease: LeaseId,
    ) {
        self.tally(key, Some(value.len()));
        let found = self.locate(key);
        // Version 1 creates the key, so the key cannot be live in a lower layer, and the lookup
        // there is skipped.
        let lower = match found {
            Err(_) if version > 1 => LowerVersion::of(self.lower_version(key)),
            _ => LowerVersion::NOTHING,
        };
        self.put_bytes += (key.len() + value.len()) as u64;
        let version = Version::put(at, create, version, lease, value);
        self.push(at, key, found, version, lower);
    }

    /// The latest version of `key`, unless it is a tombstone.
    pub fn latest(&self, key: &[u8]) -> Option<VersionRef<'_>> {
        match self.active_entry(key) {
            Some(entry) => entry.live(),
            None => self.lower_version(key).filter(|v| !v.is_tombstone()),
        }
    }

    /// The version of `key` visible at `at`, unless it is a tombstone.
    pub fn get_at(&self, key: &[u8], at: Revision) -> Option<VersionRef<'_>> {
        if let Some(entry) = self.active_entry(key)
            && let Some(version) = entry.versions.at(at)
        {
            return if version.is_live() { Some(version.view(entry.key())) } else { None };
        }
        self.lower_version_at(key, at).filter(|v| !v.is_tombstone())
    }

    /// The version of `key` at exactly `id`; it may be a tombstone.
    pub fn version_at(&self, key: &[u8], id: VersionId) -> Option<VersionRef<'_>> {
        let (revision, _) = id;
        if revision <= self.checkpoint.at() {
            return self.checkpoint.version_at(key, id);
        }
        let active = self.active_entry(key).and_then(|entry| view_at(entry, id));
        active.or_else(|| self.sealed_entries(key).find_map(|entry| view_at(entry, id)))
    }

    /// The `prev_kv` for the event at `id`: the version of `key` at the preceding revision.
    /// Returns `None` if the key did not exist then, or if that revision is compacted.
    pub fn before(&self, key: &[u8], id: VersionId) -> Option<VersionRef<'_>> {
        self.before_pinned(key, id, Revision::MAX)
    }

    /// Like [`Store::before`], for a caller that has pinned revision `pinned`. Revisions from
    /// `pinned` on stay readable even if they are compacted.
    pub fn before_pinned(
        &self,
        key: &[u8],
        id: VersionId,
        pinned: Revision,
    ) -> Option<VersionRef<'_>> {
        let at = id.0.prev();
        if at < self.compacted.min(pinned) { None } else { self.get_at(key, at) }
    }

    /// Whether any key is live at `at`.
    pub fn has_value_at(&self, at: Revision) -> bool {
        let mut found = false;
        self.scan(&KeyRange::all(), Some(at), &mut |_| {
            found = true;
            false
        });
        found
    }

    /// Visits the keys in `range` that are live at `at` (`None` means latest), in key order, until
    /// `each` returns false.
    ///
    /// O(log n + keys examined). Deleted keys are examined too until they are garbage collected,
    /// but a binary search skips a long run of them (see `scan.rs`).
    pub fn scan<'a>(
        &'a self,
        range: &'a KeyRange,
        at: Option<Revision>,
        each: &mut dyn FnMut(VersionRef<'a>) -> bool,
    ) {
        self.scan_some(range, at.unwrap_or(Revision::MAX), usize::MAX, each);
    }

    /// Like [`Store::scan`], but charges `meter` for every key that it examines, live or not.
    /// Unless `range` is a single key, value bytes are charged too, because the caller may load
    /// them.
    ///
    /// The scan pauses when `meter` has used up its budget for this turn. It then returns the part
    /// of the range that remains to be scanned. It returns `None` at the end of the range, if
    /// `each` returns false, or if `meter` exceeds its overall limit before the first key.
    pub fn scan_metered<'a>(
        &'a self,
        range: &'a KeyRange,
        at: Option<Revision>,
        meter: &Meter,
        each: &mut dyn FnMut(VersionRef<'a>) -> bool,
    ) -> Option<KeyRange> {
        if range.is_empty() || !meter.seek(range) {
            return None;
        }
        let keys_max = meter.keys_to_end_turn();
        let at = at.unwrap_or(Revision::MAX);
        let mut left = keys_max;
        let charges_values = range.as_single().is_none();
        let mut wants_more = true;
        let next = self.scan_within(range, at, &mut left, &mut |row| {
            meter.bytes(row.key.len() + if charges_values { row.value.len() } else { 0 });
            wants_more = each(row);
            wants_more && !meter.is_turn_over()
        });
        meter.keys(keys_max - left);
        if !wants_more {
            return None;
        }
        next.map(|start| KeyRange { start, end: range.end.clone() })
    }

    /// Like [`Store::scan`], but examines at most `keys_max` keys, live or not. Returns the key to
    /// resume from, or `None` at the end of the range. If `each` returned false for a key, the scan
    /// resumes after that key.
    pub fn scan_some<'a>(
        &'a self,
        range: &'a KeyRange,
        at: Revision,
        mut keys_max: usize,
        each: &mut dyn FnMut(VersionRef<'a>) -> bool,
    ) -> Option<Vec<u8>> {
        self.scan_within(range, at, &mut keys_max, each)
    }

    /// An upper bound on the revisions of the store's versions, and on the checkpoint's revision.
    /// Only [`Store::drop_above`] lowers it.
    pub fn highest(&self) -> Revision {
        self.highest
    }

    /// The number of versions in memory, including tombstones and garbage.
    ///
    /// In this and all other sizes, a sealed layer is attributed to the store that sealed it, even
    /// if some of its keys have since moved to another store.
    pub fn versions(&self) -> usize {
        self.own_layers().map(Layer::versions).sum()
    }

    /// The store's memory, including the allocator's rounding, plus its share of the
    /// checkpoint's blocks. O(1).
    pub fn bytes(&self) -> usize {
        self.own_layers().map(Layer::bytes).sum::<usize>() + self.checkpoint.block_bytes()
    }

    /// An upper bound on the disk space needed to delete the keys created since the last
    /// checkpoint, and to compact. These keys increase the next checkpoint's
    /// [`recovery_bytes`](checkpoint::Checkpoint::recovery_bytes) by at most this much. O(1).
    pub fn recovery_bytes(&self) -> u64 {
        self.own_layers().map(Layer::recovery_bytes).sum()
    }

    /// Total key and value bytes put since startup.
    pub fn put_bytes(&self) -> u64 {
        self.put_bytes
    }

    /// Approximate total memory of all versions ever added. Never decreases.
    pub fn grown_bytes(&self) -> u64 {
        self.grown_bytes
    }

    /// Key and value bytes of all versions, including garbage that has not been removed yet. O(1).
    pub fn logical_bytes(&self) -> usize {
        self.own_layers().map(Layer::logical_bytes).sum::<usize>() + self.checkpoint.logical_bytes()
    }

    /// Key and value bytes of all versions, excluding garbage. O(1).
    ///
    /// Garbage in the active layer still counts until it is collected, and in a sealed one until it
    /// is measured. Garbage in the checkpoint is estimated until it is measured. [`Store::collect`]
    /// does all of that.
    ///
    /// Between a range move and the next checkpoint, the result can be negative, and only the sum
    /// over the member's stores is meaningful. The old owner still counts the moved
    /// versions, and the new owner subtracts their size when they become garbage.
    pub fn bytes_in_use(&self) -> i64 {
        let net_bytes =
            |layer: &Layer| layer.logical_bytes() as i64 - layer.hidden_garbage_bytes() as i64;
        let layer_bytes: i64 = self.own_layers().map(net_bytes).sum();
        let garbage_bytes: usize = self.sealed.iter().map(|sealed| sealed.garbage_bytes).sum();
        let bytes = self.checkpoint.bytes_in_use() as i64 + layer_bytes - garbage_bytes as i64;
        if self.sealed.is_empty() { bytes.max(0) } else { bytes }
    }

    fn push(
        &mut self,
        at: VersionId,
        key: &[u8],
        found: Result<SlotId, InsertPath>,
        version: Version,
        lower: LowerVersion,
    ) {
        let (revision, _) = at;
        assert!(revision > self.floor, "{at:?} is not above the immutable layers");
        let value_bytes = version.stats().value_bytes as usize;
        self.grown_bytes += (VERSION_BYTES + key.len() + value_bytes) as u64;
        let outcome = self.active.push(at, key, found, version, lower);
        self.recent.set(outcome.slot);
        if outcome.changes_key_set {
            self.key_set.raise(revision);
        }
        self.highest = self.highest.max(revision);
    }

    /// Asserts the invariants between the layers and the revisions, in debug builds. O(log n).
    fn check_invariants(&self) {
        let is_above_checkpoint = |layer: &Layer| {
            layer.revisions.first_revision().is_none_or(|oldest| oldest > self.checkpoint.at())
        };
        debug_assert!(is_above_checkpoint(&self.active), "an active version is in the checkpoint");
        for layer in self.sealed_layers() {
            debug_assert!(is_above_checkpoint(layer), "a sealed version is in the checkpoint");
            debug_assert!(layer.latest_revision() <= Some(self.floor), "sealed above `floor`");
        }
        debug_assert!(self.checkpoint.at() <= self.highest, "the checkpoint is above `highest`");
        debug_assert!(
            self.active.latest_revision() <= Some(self.highest),
            "an active version is above `highest`"
        );
        debug_assert!(self.collected() <= self.compacted, "collection has passed the compaction");
        self.active.check_invariants();
    }

    /// Like [`Layer::locate`] in the active layer, but tries the most recent slot first.
    fn locate(&self, key: &[u8]) -> Result<SlotId, InsertPath> {
        if !self.active.slots.holds(self.recent.get(), key) {
            self.recent.set(self.active.locate(key)?);
        }
        Ok(self.recent.get())
    }

    fn active_entry(&self, key: &[u8]) -> Option<&KeyEntry> {
        self.locate(key).ok().map(|slot| self.active.slots.get(slot))
    }

    fn has_only_active_layer(&self) -> bool {
        self.sealed.is_empty() && !self.checkpoint.is_some()
    }

    /// The latest version of `key` below the active layer; it may be a tombstone.
    fn lower_version(&self, key: &[u8]) -> Option<VersionRef<'_>> {
        if self.has_only_active_layer() { None } else { self.lower_version_at(key, Revision::MAX) }
    }

    /// The latest version of `key` at or before `at` below the active layer; it may be a tombstone.
    fn lower_version_at(&self, key: &[u8], at: Revision) -> Option<VersionRef<'_>> {
        for entry in self.sealed_entries(key) {
            if let Some(version) = entry.versions.at(at) {
                return Some(version.view(entry.key()));
            }
        }
        self.checkpoint.get_at(key, at)
    }
}

fn view_at(entry: &KeyEntry, id: VersionId) -> Option<VersionRef<'_>> {
    Some(entry.version_at(id)?.view(entry.key()))
}
