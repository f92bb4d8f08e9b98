//! A slab that holds a layer's keys and their versions. The key index and the revision index refer
//! to a key by its four-byte slot ID.

use std::collections::VecDeque;

use super::version::{Version, VersionId, VersionRef, block_bytes};
use crate::types::Revision;

/// Valid until the slot's entry is removed, after which the ID is reused.
pub(super) type SlotId = u32;

/// Slots are allocated in chunks of about 40 KiB, so that they never move.
const CHUNK_ENTRIES: usize = 1024;
/// Terminates the free list.
const NONE_FREE: SlotId = SlotId::MAX;
/// Keys up to this length are stored inline, without an allocation.
const INLINE_BYTES: usize = 22;

const _: () = assert!(size_of::<Slot>() == 40, "the cost of a key without its version");

pub(super) struct Slots {
    chunks: Vec<Vec<Slot>>,
    /// The head of the free list.
    free: SlotId,
}

enum Slot {
    Free { next: SlotId },
    Used(KeyEntry),
}

/// A key and its versions. It has at least one version, except while it is being built or removed.
pub(super) struct KeyEntry {
    key: KeyBytes,
    pub(super) versions: Versions,
}

enum KeyBytes {
    Inline { len: u8, bytes: [u8; INLINE_BYTES] },
    Heap(Box<[u8]>),
}

/// A key's versions. The latest is stored separately, because most reads need only that one.
pub(super) struct Versions {
    latest: Version,
    /// All others, ascending; `None` if there are none.
    #[expect(clippy::box_collection, reason = "an inline list would add 24 bytes per key")]
    older: Option<Box<VecDeque<Version>>>,
}

impl Default for Slots {
    fn default() -> Slots {
        Slots { chunks: Vec::new(), free: NONE_FREE }
    }
}

impl Slots {
    pub(super) fn insert(&mut self, entry: KeyEntry) -> SlotId {
        if self.free != NONE_FREE {
            let id = self.free;
            let slot = self.slot_mut(id);
            let Slot::Free { next } = *slot else { panic!("slot {id} is free and used") };
            *slot = Slot::Used(entry);
            self.free = next;
            return id;
        }
        if self.chunks.last().is_none_or(|chunk| chunk.len() == CHUNK_ENTRIES) {
            self.chunks.push(Vec::with_capacity(CHUNK_ENTRIES));
        }
        let before = (self.chunks.len() - 1) * CHUNK_ENTRIES;
        let chunk = self.chunks.last_mut().expect("a chunk was just pushed");
        chunk.push(Slot::Used(entry));
        SlotId::try_from(before + chunk.len() - 1).expect("fewer than 2^32 keys in a shard")
    }

    pub(super) fn take(&mut self, id: SlotId) -> KeyEntry {
        let next = self.free;
        match std::mem::replace(self.slot_mut(id), Slot::Free { next }) {
            Slot::Used(entry) => {
                self.free = id;
                entry
            }
            Slot::Free { .. } => panic!("slot {id} taken twice"),
        }
    }

    #[inline]
    pub(super) fn get(&self, id: SlotId) -> &KeyEntry {
        match &self.chunks[id as usize / CHUNK_ENTRIES][id as usize % CHUNK_ENTRIES] {
            Slot::Used(entry) => entry,
            Slot::Free { .. } => panic!("slot {id} is free"),
        }
    }

    /// Whether `id`, which may be stale, is the slot of `key`.
    #[inline]
    pub(super) fn holds(&self, id: SlotId, key: &[u8]) -> bool {
        let chunk = self.chunks.get(id as usize / CHUNK_ENTRIES);
        let slot = chunk.and_then(|chunk| chunk.get(id as usize % CHUNK_ENTRIES));
        matches!(slot, Some(Slot::Used(entry)) if entry.key() == key)
    }

    pub(super) fn get_mut(&mut self, id: SlotId) -> &mut KeyEntry {
        match self.slot_mut(id) {
            Slot::Used(entry) => entry,
            Slot::Free { .. } => panic!("slot {id} is free"),
        }
    }

    #[inline]
    pub(super) fn key(&self, id: SlotId) -> &[u8] {
        self.get(id).key()
    }

    /// Prefetches these slots and their latest versions by reading them in a tight loop, so that
    /// the CPU loads them in parallel. Otherwise a scan would have two cache misses in a row for
    /// each key: one for the slot, and one for the version.
    #[inline]
    pub(super) fn prefetch(&self, ids: &[SlotId]) {
        std::hint::black_box(ids.iter().filter(|id| self.get(**id).is_live()).count());
    }

    /// Memory used by all slots, including free ones but excluding the entries' own allocations.
    pub(super) fn bytes(&self) -> usize {
        self.chunks.len() * block_bytes(CHUNK_ENTRIES * size_of::<Slot>())
    }

    fn slot_mut(&mut self, id: SlotId) -> &mut Slot {
        &mut self.chunks[id as usize / CHUNK_ENTRIES][id as usize % CHUNK_ENTRIES]
    }
}

impl KeyEntry {
    /// Creates an entry with no versions. The caller must add one.
    pub(super) fn new(key: &[u8]) -> KeyEntry {
        let key = if key.len() <= INLINE_BYTES {
            let mut bytes = [0; INLINE_BYTES];
            bytes[..key.len()].copy_from_slice(key);
            KeyBytes::Inline { len: key.len() as u8, bytes }
        } else {
            KeyBytes::Heap(key.into())
        };
        KeyEntry { key, versions: Versions { latest: Version::Absent, older: None } }
    }

    #[inline]
    pub(super) fn key(&self) -> &[u8] {
        match &self.key {
            KeyBytes::Inline { len, bytes } => &bytes[..usize::from(*len)],
            KeyBytes::Heap(bytes) => bytes,
        }
    }

    /// The latest version, unless it is a tombstone.
    pub(super) fn live(&self) -> Option<VersionRef<'_>> {
        self.versions.latest().filter(|v| v.is_live()).map(|v| v.view(self.key()))
    }

    /// The version visible at `at`, unless it is a tombstone.
    #[inline]
    pub(super) fn live_at(&self, at: Revision) -> Option<VersionRef<'_>> {
        self.versions.at(at).filter(|v| v.is_live()).map(|v| v.view(self.key()))
    }

    pub(super) fn is_live(&self) -> bool {
        self.versions.latest().is_some_and(Version::is_live)
    }

    pub(super) fn version_at(&self, id: VersionId) -> Option<&Version> {
        let version = self.versions.get(self.versions.before(id))?;
        (version.id() == id).then_some(version)
    }

    /// Heap memory used by a long key and by the list of older versions.
    pub(super) fn frame_bytes(&self) -> usize {
        let key = match &self.key {
            KeyBytes::Inline { .. } => 0,
            KeyBytes::Heap(bytes) => block_bytes(bytes.len()),
        };
        let older = self.versions.older.as_ref().map_or(0, |older| {
            block_bytes(size_of::<VecDeque<Version>>())
                + block_bytes(older.capacity() * size_of::<Version>())
        });
        key + older
    }
}

impl Versions {
    fn older_count(&self) -> usize {
        self.older.as_ref().map_or(0, |older| older.len())
    }

    pub(super) fn len(&self) -> usize {
        self.older_count() + usize::from(!self.is_empty())
    }

    pub(super) fn is_empty(&self) -> bool {
        matches!(self.latest, Version::Absent)
    }

    pub(super) fn get(&self, index: usize) -> Option<&Version> {
        match &self.older {
            Some(older) if index < older.len() => older.get(index),
            _ if index == self.older_count() => self.latest(),
            _ => None,
        }
    }

    #[inline]
    pub(super) fn latest(&self) -> Option<&Version> {
        if self.is_empty() { None } else { Some(&self.latest) }
    }

    /// The latest version at or before `at`.
    #[inline]
    pub(super) fn at(&self, at: Revision) -> Option<&Version> {
        let latest = self.latest()?;
        if latest.modified() <= at {
            return Some(latest);
        }
        let older = self.older.as_ref()?;
        let after = older.partition_point(|v| v.modified() <= at);
        older.get(after.checked_sub(1)?)
    }

    /// The number of versions before `id`, which is the index of the first at or after it.
    pub(super) fn before(&self, id: VersionId) -> usize {
        if self.latest().is_some_and(|latest| latest.id() < id) {
            return self.len();
        }
        self.older.as_ref().map_or(0, |older| older.partition_point(|v| v.id() < id))
    }

    pub(super) fn push(&mut self, version: Version) {
        let before = std::mem::replace(&mut self.latest, version);
        if !matches!(before, Version::Absent) {
            // Start with capacity 1, because most keys with older versions have only one.
            let older = self.older.get_or_insert_with(|| Box::new(VecDeque::with_capacity(1)));
            older.push_back(before);
        }
    }

    pub(super) fn pop_latest(&mut self) -> Option<Version> {
        let before = self.pop_older(VecDeque::pop_back).unwrap_or(Version::Absent);
        match std::mem::replace(&mut self.latest, before) {
            Version::Absent => None,
            latest @ Version::Packed(_) => Some(latest),
        }
    }

    pub(super) fn pop_oldest(&mut self) -> Option<Version> {
        self.pop_older(VecDeque::pop_front).or_else(|| self.pop_latest())
    }

    /// Removes one of the older versions, if any. `pop` pops the front or the back of their list.
    fn pop_older(
        &mut self,
        pop: impl FnOnce(&mut VecDeque<Version>) -> Option<Version>,
    ) -> Option<Version> {
        let older = self.older.as_mut()?;
        let version = pop(older);
        // Shrink a mostly unused list: the key may have had many versions only briefly.
        if older.is_empty() {
            self.older = None;
        } else if older.capacity() > 16 && older.len() < older.capacity() / 4 {
            older.shrink_to(older.len() * 2);
        }
        version
    }
}
