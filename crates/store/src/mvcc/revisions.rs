//! A layer's revision index, which maps each version's ID to its key's slot.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::slots::SlotId;
use super::version::VersionId;
use crate::types::Revision;

/// Maximum entries per chunk. Entries are 17 bytes, so a removal moves about 2 KiB at most.
const CHUNK_MAX: usize = 128;
/// A chunk with fewer entries than this is merged with a neighbor, if the result has at most
/// [`CHUNK_JOINED_MAX`].
const CHUNK_MIN: usize = 32;
/// Maximum size of a merged chunk. Less than full, so that the next insert does not split it again.
const CHUNK_JOINED_MAX: usize = 96;

/// A sorted list of version IDs, stored in chunks.
///
/// Nearly all inserts are at or near the end, so chunks are full. An entry then takes 18 bytes
/// including overhead, half as much as in a plain `BTreeMap`. Insert, remove and seek are O(log n).
///
/// # Invariants
/// - IDs are strictly ascending, within and across chunks.
/// - A chunk has between 1 and [`CHUNK_MAX`] entries, and `len` is their total.
#[derive(Default)]
pub(super) struct Revisions {
    /// Each chunk is keyed by a lower bound: at most its first ID, and above every ID
    /// in the previous chunk.
    chunks: BTreeMap<VersionId, Vec<RevisionEntry>>,
    len: usize,
}

#[derive(Clone, Copy)]
#[repr(C, packed)]
struct RevisionEntry {
    revision: Revision,
    sub: u32,
    slot: SlotId,
    /// 1 if the version creates its key, -1 if it deletes it, and otherwise 0.
    live_delta: i8,
}

const _: () = assert!(size_of::<RevisionEntry>() == 17);

impl RevisionEntry {
    fn id(&self) -> VersionId {
        (self.revision, self.sub)
    }
}

impl Revisions {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Adds a version. Each version ID can be added only once.
    pub(super) fn insert(&mut self, id: VersionId, slot: SlotId, live_delta: i8) {
        self.len += 1;
        let (revision, sub) = id;
        let entry = RevisionEntry { revision, sub, slot, live_delta };
        // Fast path: the version ID is almost always the highest. This skips the map search, which
        // dominates the cost.
        if let Some(mut last) = self.chunks.last_entry()
            && last.get().len() < CHUNK_MAX
            && last.get().last().is_some_and(|latest| latest.id() < id)
        {
            last.get_mut().push(entry);
            return;
        }
        let Some((_, chunk)) = self.chunks.range_mut(..=id).next_back() else {
            return self.insert_first(entry);
        };
        let at = chunk.partition_point(|entry| entry.id() < id);
        assert!(
            chunk.get(at).is_none_or(|entry| entry.id() != id),
            "version ID {id:?} was used twice"
        );
        if chunk.len() < CHUNK_MAX {
            chunk.insert(at, entry);
        } else if at == chunk.len() {
            self.new_chunk(vec![entry]);
        } else {
            let mut upper = chunk.split_off(CHUNK_MAX / 2);
            if at <= chunk.len() {
                chunk.insert(at, entry);
            } else {
                upper.insert(at - chunk.len(), entry);
            }
            self.new_chunk(upper);
        }
    }

    pub(super) fn remove(&mut self, id: VersionId) {
        let (&bound, chunk) = self.chunks.range_mut(..=id).next_back().expect("a known version");
        let at = chunk.partition_point(|entry| entry.id() < id);
        assert_eq!(chunk.get(at).map(RevisionEntry::id), Some(id), "a known version");
        chunk.remove(at);
        self.len -= 1;
        let left = chunk.len();
        if left < CHUNK_MIN {
            self.join(bound, left);
        }
    }

    pub(super) fn first_revision(&self) -> Option<Revision> {
        let (_, chunk) = self.chunks.first_key_value()?;
        chunk.first().map(|entry| entry.revision)
    }

    pub(super) fn last(&self) -> Option<(VersionId, SlotId)> {
        let (_, chunk) = self.chunks.last_key_value()?;
        chunk.last().map(|entry| (entry.id(), entry.slot))
    }

    /// The index's memory usage, assuming full chunks.
    pub(super) fn bytes(&self) -> usize {
        // The 16 bytes are an estimate of the allocator's overhead. The 60 bytes are the chunk's
        // entry in the map: its key and `Vec` take 40 bytes, and the map's nodes are only about two
        // thirds full.
        let per_chunk = CHUNK_MAX * size_of::<RevisionEntry>() + 16 + 60;
        self.chunks.len() * per_chunk
    }

    /// Estimates the number of versions in `from..=through`, stopping at `enough`. Counts whole
    /// chunks, so it may overestimate.
    pub(super) fn estimate_count(
        &self,
        from: VersionId,
        through: Revision,
        enough: usize,
    ) -> usize {
        let bound = self.chunks.range(..=from).next_back().map_or(from, |(bound, _)| *bound);
        let mut count = 0;
        for (bound, chunk) in self.chunks.range(bound..) {
            if bound.0 > through || count >= enough {
                break;
            }
            count += chunk.len();
        }
        count
    }

    /// The versions at or after `from`, ascending.
    pub(super) fn from(&self, from: VersionId) -> impl Iterator<Item = (VersionId, SlotId)> {
        self.chunks_from(from).flatten().map(|entry| (entry.id(), entry.slot))
    }

    /// The versions above `at` that create (1) or delete (-1) a key, chunk by chunk.
    pub(super) fn live_deltas_above(
        &self,
        at: Revision,
    ) -> impl Iterator<Item = impl Iterator<Item = (SlotId, i8)>> {
        self.chunks_from((at.next(), 0)).map(|chunk| {
            chunk
                .iter()
                .filter(|entry| entry.live_delta != 0)
                .map(|entry| (entry.slot, entry.live_delta))
        })
    }

    fn chunks_from(&self, from: VersionId) -> impl Iterator<Item = &[RevisionEntry]> {
        let bound = self.chunks.range(..=from).next_back().map_or(from, |(bound, _)| *bound);
        let mut is_first_chunk = true;
        self.chunks.range(bound..).map(move |(_, chunk)| {
            let first =
                if is_first_chunk { chunk.partition_point(|entry| entry.id() < from) } else { 0 };
            // Only the first chunk can have version IDs below `from`.
            is_first_chunk = false;
            &chunk[first..]
        })
    }

    fn insert_first(&mut self, entry: RevisionEntry) {
        // The ID precedes all chunks. If the first chunk has room, insert it there and rekey
        // the chunk.
        match self.chunks.first_key_value() {
            Some((_, chunk)) if chunk.len() < CHUNK_MAX => {
                let (_, mut chunk) = self.chunks.pop_first().expect("the chunk exists");
                chunk.insert(0, entry);
                self.chunks.insert(entry.id(), chunk);
            }
            _ => self.new_chunk(vec![entry]),
        }
    }

    fn new_chunk(&mut self, entries: Vec<RevisionEntry>) {
        let bound = entries.first().expect("a chunk has entries").id();
        debug_assert!(entries.len() <= CHUNK_MAX, "a chunk is too large");
        debug_assert!(!self.chunks.contains_key(&bound), "two chunks start at {bound:?}");
        self.chunks.insert(bound, entries);
    }

    /// Merges a small chunk with a neighbor if there is room, or removes it if it is empty.
    fn join(&mut self, bound: VersionId, len: usize) {
        if len == 0 {
            self.chunks.remove(&bound);
            return;
        }
        let room = CHUNK_JOINED_MAX - len;
        let above = self.chunks.range((Bound::Excluded(bound), Bound::Unbounded)).next();
        if let Some((&above, chunk)) = above
            && chunk.len() <= room
        {
            let upper = self.chunks.remove(&above).expect("the chunk exists");
            self.chunks.get_mut(&bound).expect("the small chunk").extend(upper);
            return;
        }
        let below = self.chunks.range(..bound).next_back();
        if let Some((&below, chunk)) = below
            && chunk.len() <= room
        {
            let upper = self.chunks.remove(&bound).expect("the small chunk");
            self.chunks.get_mut(&below).expect("the chunk exists").extend(upper);
        } else {
            self.chunks.get_mut(&bound).expect("the small chunk").shrink_to(CHUNK_MIN);
        }
    }
}

#[cfg(test)]
mod tests {
    use cored_random::Random;

    use super::*;

    /// A range move brings versions that are older than the receiver's.
    #[test]
    fn versions_can_be_inserted_and_removed_in_any_order() {
        let mut random = Random::new(1);
        let mut revisions = Revisions::default();
        let mut model = BTreeMap::new();
        for slot in 0..5000 {
            let lowest = 1000 - i64::from(slot) / 5;
            let id = (Revision(lowest + random.below(500) as i64), 0);
            if model.remove(&id).is_some() {
                revisions.remove(id);
            } else {
                model.insert(id, slot);
                revisions.insert(id, slot, 0);
            }
            let expected = model.iter().map(|(id, slot)| (*id, *slot));
            assert!(revisions.from((Revision::ZERO, 0)).eq(expected));
        }
    }
}
