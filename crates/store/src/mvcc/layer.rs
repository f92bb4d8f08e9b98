//! An in-memory layer of a store, which holds the versions written in a range of revisions.
//!
//! A layer consists of three structures. Each key is stored once, in a *slot*, and the two indexes
//! refer to it by its four-byte slot ID.
//!
//! ```text
//! structure   looked up by   each entry holds
//! Slots       slot ID        a key and its versions
//! Index       key            the slot ID, and whether the key is live here and in the layers below
//! Revisions   version ID     the slot ID, and whether the version creates or deletes the key
//! ```
//!
//! For each key, the layer also describes its *lower version*, the key's latest version in the
//! layers below: whether that version is live, and its size. Both are recorded when the key is
//! first written here. A live lower version is *hidden*: this layer's versions shadow it.

use std::fmt;

use super::checkpoint::deletion_bytes;
use super::hidden_bytes::HiddenBytes;
use super::index::{self, Bits, Index, InsertPath, NodeKeys, Visit};
use super::revisions::Revisions;
use super::slots::{KeyEntry, SlotId, Slots};
use super::version::{Version, VersionId, VersionRef, VersionStats};
use crate::probe::visit_entries;
use crate::types::{KeyRange, Revision};

/// Keys and their versions. A key's versions are newer than its versions in the layers below.
///
/// Only a store's top layer takes writes. A sealed layer is immutable and may be read by other
/// threads.
///
/// # Invariants
/// - `index` has exactly the keys in `slots`, and `revisions` exactly their versions.
/// - Version IDs are unique, and those of a key are ascending.
/// - Every key has a version, and is marked live in `index` unless its latest one is a tombstone.
///   `pop_oldest` can leave a key without versions. Its caller must then call `take_entry`.
/// - `heap_bytes` and `logical_bytes` are exact sums, and so zero in an empty layer.
#[derive(Default)]
pub struct Layer {
    pub(super) slots: Slots,
    index: Index,
    pub(super) revisions: Revisions,
    /// Total size of the entries' heap allocations.
    heap_bytes: usize,
    /// Key and value bytes of all versions.
    logical_bytes: usize,
    /// See [`Layer::recovery_bytes`].
    recovery_bytes: u64,
    /// Sizes of the lower-layer values that this layer's keys shadow.
    hidden: HiddenBytes,
}

/// A key's latest version in the layers below, as of its first write in this layer.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct LowerVersion {
    pub(super) live: bool,
    /// Its key and value bytes, or zero if it is not live.
    pub(super) bytes: usize,
}

impl LowerVersion {
    /// No version, or a tombstone. This layer's readers cannot tell them apart.
    pub(super) const NOTHING: LowerVersion = LowerVersion { live: false, bytes: 0 };

    pub(super) fn of(latest: Option<VersionRef<'_>>) -> LowerVersion {
        match latest {
            Some(version) if !version.is_tombstone() => {
                LowerVersion { live: true, bytes: version.key.len() + version.value.len() }
            }
            _ => LowerVersion::NOTHING,
        }
    }
}

// Asserts at compile time that a layer is `Send + Sync`, because other threads read sealed layers.
const _: () = {
    const fn is_shared<T: Send + Sync>() {}
    is_shared::<Layer>();
};

impl Drop for Layer {
    fn drop(&mut self) {
        visit_entries(self.versions());
    }
}

impl fmt::Debug for Layer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Layer")
            .field("keys", &self.keys())
            .field("versions", &self.versions())
            .finish_non_exhaustive()
    }
}

impl Layer {
    /// The number of keys, including those with only a tombstone.
    pub fn keys(&self) -> usize {
        self.index.sum().keys as usize
    }

    /// The number of versions, including tombstones and garbage.
    pub fn versions(&self) -> usize {
        self.revisions.len()
    }

    /// The revision of the latest version, unless the layer is empty.
    pub(super) fn latest_revision(&self) -> Option<Revision> {
        let ((revision, _), _) = self.revisions.last()?;
        Some(revision)
    }

    /// The layer's memory usage, including the allocator's rounding.
    pub fn bytes(&self) -> usize {
        self.heap_bytes
            + self.slots.bytes()
            + self.index.bytes()
            + self.revisions.bytes()
            + self.hidden.bytes()
    }

    pub fn logical_bytes(&self) -> usize {
        self.logical_bytes
    }

    /// An upper bound on the disk space needed to delete the keys that were created in this layer.
    /// The next checkpoint's [`recovery_bytes`](super::checkpoint::Checkpoint::recovery_bytes)
    /// grows by at most this much because of them.
    pub(super) fn recovery_bytes(&self) -> u64 {
        self.recovery_bytes
    }

    /// Key and value bytes in the layers below that this layer's versions have made garbage.
    pub(super) fn hidden_garbage_bytes(&self) -> usize {
        self.hidden.garbage_bytes()
    }

    /// The key and value bytes that become garbage when the collection bound reaches the version
    /// `id` in `slot`: the value that it replaces, unless [`Layer::hidden_garbage_bytes`] includes
    /// that, and the version itself if it is a tombstone.
    pub(super) fn garbage_left_by(&self, id: VersionId, slot: SlotId) -> usize {
        visit_entries(1);
        let entry = self.slots.get(slot);
        let index = entry.versions.before(id);
        let view = |index| entry.versions.get(index).map(|version| version.view(entry.key()));
        let replaced_bytes = match index.checked_sub(1) {
            Some(previous) => LowerVersion::of(view(previous)).bytes,
            None => self.hidden.bytes_in_use(slot),
        };
        let is_tombstone = view(index).expect("the revision index is exact").is_tombstone();
        replaced_bytes + if is_tombstone { entry.key().len() } else { 0 }
    }

    #[inline]
    pub(super) fn find(&self, key: &[u8]) -> Option<SlotId> {
        self.index.find(key, &self.slots)
    }

    /// Returns the key's slot, or `Err` with where to insert it. That insert position is valid only
    /// until a key is inserted or removed.
    #[inline]
    pub(super) fn locate(&self, key: &[u8]) -> Result<SlotId, InsertPath> {
        self.index.locate(key, &self.slots)
    }

    #[inline]
    pub(super) fn entry(&self, key: &[u8]) -> Option<&KeyEntry> {
        self.find(key).map(|slot| self.slots.get(slot))
    }

    /// The keys of the index's leaf that has `key`, or would have it.
    pub(super) fn leaf_of(&self, key: &[u8]) -> &NodeKeys {
        self.index.leaf_of(key, &self.slots)
    }

    /// Whether `key`, which must be in this layer, was live in the layers below.
    pub(super) fn is_below(&self, key: &[u8]) -> bool {
        self.index.is_below(key, &self.slots)
    }

    fn lower_version(&self, slot: SlotId) -> LowerVersion {
        let live = self.is_below(self.slots.key(slot));
        LowerVersion { live, bytes: self.hidden.get(slot) }
    }

    /// Adds a version of `key`. `found` is the result of [`Layer::locate`]. `lower` is used only if
    /// the key is new to this layer.
    pub(super) fn push(
        &mut self,
        id: VersionId,
        key: &[u8],
        found: Result<SlotId, InsertPath>,
        version: Version,
        lower: LowerVersion,
    ) -> PushOutcome {
        visit_entries(1);
        debug_assert_eq!(id, version.id(), "a version must be indexed under its own ID");
        let VersionStats { live, value_bytes, block_bytes } = version.stats();
        self.heap_bytes += block_bytes as usize;
        self.logical_bytes += key.len() + value_bytes as usize;
        let (slot, was_live) = match found {
            Ok(slot) => {
                let entry = self.slots.get_mut(slot);
                let latest = entry.versions.latest().map(Version::id);
                assert!(
                    latest < Some(id),
                    "{id:?} after {latest:?}: a key's version IDs must be ascending"
                );
                let was_live = entry.is_live();
                self.heap_bytes -= entry.frame_bytes();
                entry.versions.push(version);
                self.heap_bytes += entry.frame_bytes();
                if was_live != live {
                    self.index.set_live(key, live, &self.slots);
                }
                (slot, was_live)
            }
            Err(path) => {
                let mut entry = KeyEntry::new(key);
                entry.versions.push(version);
                self.heap_bytes += entry.frame_bytes();
                let slot = self.slots.insert(entry);
                let bits = Bits { live, below: lower.live };
                self.index.insert(&path, slot, bits, &self.slots);
                if lower.live {
                    self.hidden.insert(slot, lower.bytes);
                } else {
                    self.recovery_bytes += deletion_bytes(1, key.len() as u64);
                }
                (slot, lower.live)
            }
        };
        self.revisions.insert(id, slot, i8::from(live) - i8::from(was_live));
        self.check_invariants();
        PushOutcome { slot, changes_key_set: live != was_live }
    }

    /// Removes the layer's latest version if it is above `through`. Also removes the key if that
    /// was its only version.
    pub(super) fn pop_above(&mut self, through: Revision) -> Option<PoppedVersion> {
        let (id, slot) = self.revisions.last()?;
        let (revision, _) = id;
        if revision <= through {
            return None;
        }
        self.revisions.remove(id);
        let entry = self.slots.get_mut(slot);
        let was_live = entry.is_live();
        self.heap_bytes -= entry.frame_bytes();
        let version = entry.versions.pop_latest().expect("the revision index is exact");
        self.heap_bytes += entry.frame_bytes();
        assert_eq!(version.id(), id, "must be its key's latest version");
        self.uncount(slot, &version);
        let entry = self.slots.get(slot);
        if was_live != entry.is_live() {
            self.index.set_live(self.slots.key(slot), !was_live, &self.slots);
        }
        let lower = match self.slots.get(slot).versions.latest() {
            Some(latest) => LowerVersion::of(Some(latest.view(self.slots.key(slot)))),
            None => self.lower_version(slot),
        };
        let key = self.slots.key(slot).into();
        if self.slots.get(slot).versions.is_empty() {
            self.take_entry(slot);
        }
        Some(PoppedVersion { key, version, lower })
    }

    /// Removes the oldest version of a key. The key stays, even if it has no version left.
    pub(super) fn pop_oldest(&mut self, slot: SlotId) -> Version {
        let entry = self.slots.get_mut(slot);
        self.heap_bytes -= entry.frame_bytes();
        let version = entry.versions.pop_oldest().expect("the key has a version");
        self.heap_bytes += entry.frame_bytes();
        self.revisions.remove(version.id());
        self.uncount(slot, &version);
        version
    }

    /// Subtracts a removed version from the layer's sizes.
    fn uncount(&mut self, slot: SlotId, version: &Version) {
        visit_entries(1);
        let VersionStats { value_bytes, block_bytes, .. } = version.stats();
        self.heap_bytes -= block_bytes as usize;
        self.logical_bytes -= self.slots.key(slot).len() + value_bytes as usize;
    }

    /// Removes a key that has no version left.
    pub(super) fn take_entry(&mut self, slot: SlotId) {
        self.index.remove(self.slots.key(slot), &self.slots);
        let entry = self.slots.take(slot);
        debug_assert!(entry.versions.is_empty(), "the revision index still refers to this key");
        self.heap_bytes -= entry.frame_bytes();
        self.hidden.remove(slot);
        self.check_invariants();
    }

    /// Asserts the invariants that take O(1) to check, in debug builds.
    pub(super) fn check_invariants(&self) {
        debug_assert!(self.keys() <= self.versions(), "every key must have a version");
        if self.keys() == 0 {
            debug_assert_eq!(self.versions(), 0, "a version has outlived its key");
            debug_assert_eq!(self.heap_bytes, 0, "an empty layer has no entries on the heap");
            debug_assert_eq!(self.logical_bytes, 0, "an empty layer has no keys or values");
        }
    }

    /// Counts the lower version of the slot's key as garbage. This affects only the size
    /// accounting.
    ///
    /// Called by garbage collection once the key has a version in this layer at or below the
    /// collection bound, because no read can reach the lower version after that.
    pub(super) fn set_hidden_garbage(&mut self, slot: SlotId) {
        self.hidden.set_garbage(slot);
    }

    /// Visits the keys in `range` in order, until `each` returns false. `relevant_only` skips keys
    /// that are live neither here nor in the layers below.
    pub(super) fn visit<'a>(
        &'a self,
        range: &KeyRange,
        relevant_only: bool,
        each: &mut dyn FnMut(SlotId, &'a KeyEntry) -> bool,
    ) {
        if range.is_empty() {
            return;
        }
        let visit = Visit { slots: &self.slots, end: range.end.as_deref(), relevant_only };
        self.index.visit(&range.start, visit, &mut |slot| {
            visit_entries(1);
            each(slot, self.slots.get(slot))
        });
    }

    /// The cursor form of [`Layer::visit`].
    pub(super) fn cursor<'a>(
        &'a self,
        start: &[u8],
        end: Option<&'a [u8]>,
        relevant_only: bool,
    ) -> LayerCursor<'a> {
        // The index does not support a range that ends before it starts. Replace such an end with
        // the empty key: no key sorts before it, so the cursor yields nothing.
        let end = end.map(|end| if end <= start { &[] } else { end });
        let visit = Visit { slots: &self.slots, end, relevant_only };
        LayerCursor { slots: &self.slots, index: self.index.cursor(start, visit) }
    }

    /// Binary search over the layer's keys; see [`Index::bisect`].
    pub(super) fn bisect<'a>(&'a self, is_early: &mut dyn FnMut(&'a [u8]) -> bool) {
        self.index.bisect(&self.slots, is_early);
    }

    pub(super) fn has_key_in(&self, range: &KeyRange) -> bool {
        self.cursor(&range.start, range.end.as_deref(), false).peek().is_some()
    }

    /// The key counts of `range`. O(log n).
    pub(super) fn count_keys(&self, range: &KeyRange) -> index::Sum {
        if range.is_empty() {
            return index::Sum::default();
        }
        let mut counts = match &range.end {
            Some(end) => self.index.rank(end, &self.slots),
            None => self.index.sum(),
        };
        counts.subtract(self.index.rank(&range.start, &self.slots));
        counts
    }
}

/// The result of adding a version.
pub(super) struct PushOutcome {
    pub(super) slot: SlotId,
    /// Whether the version creates or deletes its key.
    pub(super) changes_key_set: bool,
}

/// A removed version, which was its key's latest.
pub(super) struct PoppedVersion {
    pub(super) key: Box<[u8]>,
    pub(super) version: Version,
    /// Describes the key's version before the removed one, which is in this layer or below.
    pub(super) lower: LowerVersion,
}

pub(super) struct LayerCursor<'a> {
    slots: &'a Slots,
    index: index::IndexCursor<'a>,
}

impl<'a> LayerCursor<'a> {
    #[inline]
    pub(super) fn peek(&self) -> Option<&'a KeyEntry> {
        self.index.peek().map(|slot| self.slots.get(slot))
    }

    /// Whether the next key, which must exist, was live in the layers below.
    #[inline]
    pub(super) fn is_below(&self) -> bool {
        self.index.is_below()
    }

    #[inline]
    pub(super) fn advance(&mut self) {
        self.index.advance();
    }
}
