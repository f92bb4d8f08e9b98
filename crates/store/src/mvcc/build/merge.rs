//! Builds a member's next checkpoint by merging all shards' frozen layers into the previous
//! checkpoint. Only the blocks that change are rewritten.
//!
//! A *block* holds consecutive keys of the index with their versions. A key with many versions
//! spans several blocks, its *parts*. Values are written first, because the blocks record their
//! places:
//!
//! 1. The layers' values are appended to new segments.
//! 2. [Cleaning](super::cleaning) chooses old files to empty, and their live values are appended.
//! 3. Each old block is either reused, or merged with the layers' keys and rewritten.
//!
//! The previous checkpoint can be *partial*: an earlier build of the same layers was loaded only up
//! to some key (see `checkpoint/steps.rs`). The layers' keys before that one are already merged.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap, VecDeque};

use super::super::checkpoint::{
    Checkpoint, Contents, FileId, SegmentRef, SegmentUse, ValueSettings,
};
use super::super::layer::{Layer, LayerCursor};
use super::super::slots::KeyEntry;
use super::super::stored_value::StoredValue;
use super::super::value::{PLACE_BYTES, Value};
use super::super::version::{VersionId, VersionRef};
use super::segments::{NewPlaces, SegmentWriter};
use super::{Builder, Cleaning, Sink, is_garbage, with_next};
use crate::types::{KeyRange, Revision};

/// The input of a build. The layers may be in any order, and their versions must be newer than
/// the previous checkpoint's. If `previous` is a partial checkpoint, it must come from an earlier
/// build of the same layers.
pub struct Build<'a> {
    pub previous: Option<&'a Checkpoint>,
    pub layers: &'a [&'a Layer],
    /// The build omits the versions that a compaction at this revision removes.
    pub compacted: Revision,
    pub settings: &'a ValueSettings,
    pub cleaning: Cleaning,
}

/// A value in memory that the build writes to a segment.
struct PendingValue<'a> {
    version: VersionId,
    bytes: &'a [u8],
    /// Whether the version is the latest of its key.
    is_latest: bool,
    /// Its number among the pending values, in key order.
    rank: u32,
}

/// The places of the values that were in memory, in key order. That is the order in which the blocks
/// need them.
type PlaceQueue = VecDeque<(VersionId, [u8; PLACE_BYTES])>;

/// Where a build has put the values, and which segments are still needed.
struct ValueMoves {
    /// The numbers of the segments whose values move.
    emptied: BTreeSet<u32>,
    moved: NewPlaces,
    written: PlaceQueue,
    /// The numbers of the segments that the new checkpoint's blocks refer to, including reused
    /// blocks.
    used: BTreeSet<u32>,
}

impl<'a> Build<'a> {
    /// A build with ordinary cleaning.
    pub fn new(
        previous: Option<&'a Checkpoint>,
        layers: &'a [&'a Layer],
        compacted: Revision,
        settings: &'a ValueSettings,
    ) -> Build<'a> {
        Build { previous, layers, compacted, settings, cleaning: Cleaning::ORDINARY }
    }

    /// Writes the new segments and blocks, and returns the new checkpoint's contents.
    ///
    /// An old block is reused, unless one of these applies:
    ///
    /// - It has garbage, or a layer has a key in its range.
    /// - Its file, or a segment with some of its values, is being emptied.
    /// - It follows an undersized block, with which it is then merged.
    /// - It continues a key whose earlier blocks were all garbage.
    ///
    /// If a key spans several blocks, new versions change only the last of them. A compaction drops
    /// the key's oldest blocks whole, and changes only the first one that remains.
    ///
    /// # Errors
    /// If the sink fails, or if an I/O error prevents reading a value that must move. Everything
    /// that the sink has stored so far is then unusable.
    pub fn run<S: Sink>(&self, sink: &mut S) -> Result<Contents, S::Error> {
        let mut writer = SegmentWriter::new(self.settings, self.previous);
        let mut written = PlaceQueue::new();
        let added = self.write_values(sink, &mut writer, &mut written)?;

        let mut moved = NewPlaces::default();
        let mut emptied_files = BTreeSet::new();
        let mut emptied = BTreeSet::new();
        if let Some(checkpoint) = self.previous {
            emptied_files = checkpoint.files_to_empty(added, self.cleaning);
            emptied = emptied_files.iter().filter_map(|file| file.segment).collect();
            let is_emptied = |segment| emptied.contains(&segment);
            moved = writer.move_values(sink, checkpoint, is_emptied, self.compacted)?;
        }
        let new_segments = writer.finish(sink)?;

        let mut merge = BlockMerge {
            build: self,
            builder: Builder::new(sink, self.settings.block_bytes),
            new_keys: self.new_keys(),
            moves: ValueMoves { emptied, moved, written, used: BTreeSet::new() },
        };
        if let Some(checkpoint) = self.previous {
            merge.add_checkpoint(checkpoint, &emptied_files)?;
        }
        merge.add_new_keys(None)?;
        assert!(merge.moves.written.is_empty(), "no block refers to a value that was written");

        let old_segments: &[SegmentRef] = match self.previous {
            Some(checkpoint) => &checkpoint.contents().segments,
            None => &[],
        };
        let is_used = |segment: &SegmentRef| merge.moves.used.contains(&segment.number);
        let segments = old_segments.iter().copied().chain(new_segments).filter(is_used);
        let mut segments: Vec<SegmentRef> = segments.collect();
        segments.sort_by_key(|segment| segment.number);
        Ok(Contents { blocks: merge.builder.finish()?, segments })
    }

    /// Writes the values that now belong in segments, in revision order, and returns their count
    /// and size. These are the layers' large values, and small values that a newer version has
    /// superseded; see `ValueSettings::is_stored`. A written value is also put in the cache if it
    /// is its key's latest.
    fn write_values<S: Sink>(
        &self,
        sink: &mut S,
        writer: &mut SegmentWriter,
        places: &mut PlaceQueue,
    ) -> Result<SegmentUse, S::Error> {
        let stores_old_values = self.has_space_for_old_values();
        let mut values = Vec::new();
        for new in self.new_keys() {
            let superseded = self.previous.and_then(|checkpoint| checkpoint.latest(new.key()));
            // A superseded value is rarely read, so evict it to make room in the cache for the new
            // values.
            if let Some(replaced) = superseded.and_then(|version| version.stored()) {
                self.settings.cache.remove(&replaced);
            }
            for (version, next) in with_next(superseded.into_iter().chain(new.versions()), None) {
                let Value::Loaded(bytes) = version.value else { continue };
                let is_latest = next.is_none();
                if self.settings.is_stored(bytes.len(), stores_old_values && !is_latest)
                    && !is_garbage(&version, next, self.compacted)
                {
                    let rank = values.len().try_into().expect("fewer than 2^32 new versions");
                    values.push(PendingValue { version: version.id(), bytes, is_latest, rank });
                }
            }
        }
        places.extend(values.iter().map(|value| (value.version, [0; PLACE_BYTES])));
        values.sort_unstable_by_key(|value| value.version);
        for &PendingValue { version, bytes, is_latest, rank } in &values {
            let place = writer.append(sink, version, bytes)?;
            places[rank as usize].1 = place.encode();
            if is_latest {
                self.settings.cache.insert(&StoredValue { place, version }, bytes.into());
            }
        }
        let bytes = values.iter().map(|value| value.bytes.len() as u64).sum();
        Ok(SegmentUse { values: values.len() as u64, bytes })
    }

    /// The layers' keys, except those that a partial previous checkpoint has already merged.
    fn new_keys(&self) -> SortedMerge<'a> {
        SortedMerge::new(self.layers, self.previous.map_or(&[], Checkpoint::merged_end))
    }

    /// Whether the disk space that the build may use is at least twice the size of the old blocks
    /// and the layers together. Only then does the build move small superseded values to segments,
    /// which saves memory but takes more disk space. Otherwise these values stay in their blocks
    /// until they are compacted.
    fn has_space_for_old_values(&self) -> bool {
        let layer_bytes: usize = self.layers.iter().map(|layer| layer.bytes()).sum();
        let block_bytes = self.previous.map_or(0, Checkpoint::block_bytes);
        self.cleaning.space_bytes / 2 >= block_bytes + layer_bytes as u64
    }
}

/// Merges the layers with the blocks of the checkpoint.
struct BlockMerge<'a, 's, S> {
    build: &'s Build<'a>,
    builder: Builder<'s, S>,
    /// The layers' keys that have not been added yet.
    new_keys: SortedMerge<'a>,
    moves: ValueMoves,
}

impl<'a, S: Sink> BlockMerge<'a, '_, S> {
    /// Reuses or rewrites each block of `checkpoint`. Those in `emptied_files` are always
    /// rewritten.
    fn add_checkpoint(
        &mut self,
        checkpoint: &'a Checkpoint,
        emptied_files: &BTreeSet<FileId>,
    ) -> Result<(), S::Error> {
        let blocks = checkpoint.blocks();
        for (number, block) in blocks.iter().enumerate() {
            let is_outdated = self.is_outdated(checkpoint, number, emptied_files);
            if let Some(next_revision) = checkpoint.next_part_from(number) {
                // The key continues in the next block, and only its last block gets new versions.
                self.add_new_keys(Some(&block.first_key))?;
                if is_outdated {
                    let versions = checkpoint.part(number);
                    self.add_versions(&block.first_key, versions, Some(next_revision))?;
                    self.builder.end_part(next_revision)?;
                } else {
                    self.reuse(checkpoint, number)?;
                }
                continue;
            }
            let end = blocks.get(number + 1).map(|next| &next.first_key[..]);
            let has_new_versions = self.new_keys.key_before(end).is_some();
            if is_outdated || has_new_versions || self.builder.is_small() {
                let start = block.first_key.to_vec();
                self.rewrite(checkpoint, &KeyRange { start, end: end.map(<[u8]>::to_vec) })?;
                self.builder.end_block()?;
            } else {
                self.reuse(checkpoint, number)?;
            }
        }
        Ok(())
    }

    /// Whether block `number` must be rewritten even without new versions. All earlier blocks must
    /// have been added.
    fn is_outdated(
        &self,
        checkpoint: &Checkpoint,
        number: usize,
        emptied_files: &BTreeSet<FileId>,
    ) -> bool {
        let block = &checkpoint.blocks()[number];
        let has_garbage = block.garbage_from <= self.build.compacted;
        // The block is marked as a continuation, but all earlier blocks of its key were garbage.
        let lost_earlier_parts = checkpoint.continues(number) && !self.builder.has_next_part();
        has_garbage
            || lost_earlier_parts
            || emptied_files.contains(&block.file_id())
            || checkpoint.segments_of(number).any(|segment| self.moves.emptied.contains(&segment))
    }

    fn reuse(&mut self, checkpoint: &Checkpoint, number: usize) -> Result<(), S::Error> {
        self.moves.used.extend(checkpoint.segments_of(number));
        self.builder.reuse(checkpoint.blocks()[number].clone())
    }

    /// Adds the checkpoint's keys in `range`, merged with the layers' keys up to the end of the
    /// range. If a key spans several blocks, all but its last block must have been added.
    fn rewrite(&mut self, checkpoint: &'a Checkpoint, range: &KeyRange) -> Result<(), S::Error> {
        let mut cursor = checkpoint.cursor(range);
        while let Some(old) = cursor.peek() {
            let key = old.key();
            self.add_new_keys(Some(key))?;
            let new = if self.new_keys.key() == Some(key) { self.new_keys.next() } else { None };
            let new_versions = new.into_iter().flat_map(NewKey::versions);
            self.add_versions(key, old.last_part().chain(new_versions), None)?;
            self.builder.end_key()?;
            cursor.advance();
        }
        self.add_new_keys(range.end.as_deref())
    }

    /// Adds the layers' remaining keys before `end`. None of them may be in the old checkpoint.
    fn add_new_keys(&mut self, end: Option<&[u8]>) -> Result<(), S::Error> {
        while let Some(key) = self.new_keys.key_before(end) {
            let new = self.new_keys.next().expect("the key was just peeked");
            self.add_versions(key, new.versions(), None)?;
            self.builder.end_key()?;
        }
        Ok(())
    }

    /// Adds a key's `versions`, except for garbage. A version whose value has moved gets the new
    /// place. `after` is the revision of the key's next version after `versions`, if it has one.
    fn add_versions(
        &mut self,
        key: &[u8],
        versions: impl Iterator<Item = VersionRef<'a>>,
        after: Option<Revision>,
    ) -> Result<(), S::Error> {
        let ValueMoves { emptied, moved, written, used } = &mut self.moves;
        for (mut version, next) in with_next(versions, after) {
            if is_garbage(&version, next, self.build.compacted) {
                if let Some(value) = version.stored() {
                    self.build.settings.cache.remove(&value);
                }
                continue;
            }
            if let Some((_, place)) = written.pop_front_if(|(id, _)| *id == version.id()) {
                version.value = Value::Stored(place);
            } else if version.stored().is_some_and(|value| emptied.contains(&value.place.segment)) {
                moved.apply(&mut version);
            }
            if let Some(stored) = version.stored() {
                used.insert(stored.place.segment);
            }
            self.builder.push(key, &version)?;
        }
        Ok(())
    }
}

/// A key's entries in the layers, oldest first.
struct NewKey<'a> {
    first: &'a KeyEntry,
    /// Empty unless a range move has sealed a layer with this key.
    later: Vec<&'a KeyEntry>,
}

impl<'a> NewKey<'a> {
    fn key(&self) -> &'a [u8] {
        self.first.key()
    }

    fn versions(self) -> impl Iterator<Item = VersionRef<'a>> {
        [self.first].into_iter().chain(self.later).flat_map(|entry| {
            let versions = (0..).map_while(|index| entry.versions.get(index));
            versions.map(|version| version.view(entry.key()))
        })
    }
}

/// Merges the keys of all layers.
struct SortedMerge<'a> {
    /// Oldest layer first.
    cursors: Vec<LayerCursor<'a>>,
    /// A min-heap of each cursor's next key, with the cursor's index.
    next: BinaryHeap<Reverse<(&'a [u8], usize)>>,
}

impl<'a> SortedMerge<'a> {
    fn new(layers: &[&'a Layer], start: &[u8]) -> SortedMerge<'a> {
        let mut layers = layers.to_vec();
        layers.sort_by_key(|layer| layer.latest_revision());
        let cursors: Vec<_> = layers.iter().map(|layer| layer.cursor(start, None, false)).collect();
        let mut next = BinaryHeap::new();
        for (number, cursor) in cursors.iter().enumerate() {
            if let Some(entry) = cursor.peek() {
                next.push(Reverse((entry.key(), number)));
            }
        }
        SortedMerge { cursors, next }
    }

    fn key(&self) -> Option<&'a [u8]> {
        self.next.peek().map(|Reverse((key, _))| *key)
    }

    /// The next key, if it is before `end`. An `end` of `None` is unbounded.
    fn key_before(&self, end: Option<&[u8]>) -> Option<&'a [u8]> {
        let key = self.key()?;
        match end {
            Some(end) if key >= end => None,
            _ => Some(key),
        }
    }

    fn next_entry(&mut self) -> Option<&'a KeyEntry> {
        let Reverse((_, number)) = self.next.pop()?;
        let cursor = &mut self.cursors[number];
        let entry = cursor.peek();
        cursor.advance();
        if let Some(following) = cursor.peek() {
            self.next.push(Reverse((following.key(), number)));
        }
        entry
    }
}

impl<'a> Iterator for SortedMerge<'a> {
    type Item = NewKey<'a>;

    fn next(&mut self) -> Option<NewKey<'a>> {
        let mut new = NewKey { first: self.next_entry()?, later: Vec::new() };
        while self.key() == Some(new.key()) {
            new.later.extend(self.next_entry());
        }
        Some(new)
    }
}
