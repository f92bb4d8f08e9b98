//! Builds a member's checkpoint by merging all shards' frozen layers into the old one. Only
//! the blocks that change are rewritten.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use super::super::checkpoint::{
    Checkpoint, Contents, FileId, Format, SegmentRef, SegmentUse, ValueSettings,
};
use super::super::layer::{Layer, LayerCursor};
use super::super::slots::KeyEntry;
use super::super::value::{StoredValue, Value};
use super::super::version::VersionRef;
use super::segments::{NewPlaces, SegmentWriter};
use super::{Builder, Cleaning, Sink, is_garbage, with_next};
use crate::types::{KeyRange, Revision};

/// The input of a build. The layers must have disjoint keys, and their versions must be newer than
/// the previous checkpoint's. If that is partial, it must be from a build of the same layers.
pub struct Build<'a> {
    pub previous: Option<&'a Checkpoint>,
    pub layers: &'a [&'a Layer],
    /// The garbage of a compaction at this revision is dropped.
    pub compacted: Revision,
    pub settings: &'a ValueSettings,
    pub cleaning: Cleaning,
}

/// What a build does to the values of the old checkpoint.
struct Moves {
    /// The numbers of the segments whose values move.
    emptied: BTreeSet<u32>,
    places: NewPlaces,
    /// The numbers of the segments that the new blocks refer to.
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
    /// An old block is reused if it has no garbage, no layer has a key in its range, and neither it
    /// nor its values move. The exception is a block that follows an undersized one: the two are
    /// merged. Of a key that spans several blocks, new versions change only the last, and a
    /// compaction the first that remains.
    ///
    /// # Errors
    /// Sink errors, and those of reading the values that move. What was stored so
    /// far is then unusable.
    pub fn run<S: Sink>(&self, sink: &mut S) -> Result<Contents, S::Error> {
        let mut writer = SegmentWriter::new(self.settings, self.previous);
        let mut places = NewPlaces::default();
        let added = self.write_values(sink, &mut writer, &mut places)?;
        let mut files = BTreeSet::new();
        let mut emptied = BTreeSet::new();
        if let Some(checkpoint) = self.previous {
            files = checkpoint.files_to_empty(added, self.cleaning);
            emptied = files.iter().filter_map(|file| file.segment).collect();
            let is_emptied = |segment| emptied.contains(&segment);
            writer.move_values(sink, checkpoint, is_emptied, self.compacted, &mut places)?;
        }
        let written = writer.finish(sink)?;
        places.sort();
        let builder = Builder::new(sink, self.settings.block_bytes);
        let moves = Moves { emptied, places, used: BTreeSet::new() };
        let mut merge = BlockMerge { build: self, builder, layers: self.new_keys(), moves };
        if let Some(checkpoint) = self.previous {
            merge.add_checkpoint(checkpoint, &files)?;
        }
        merge.add_new_keys(None)?;
        let is_used = |row: &SegmentRef| merge.moves.used.contains(&row.number);
        let old = self.previous.map_or(&[][..], |checkpoint| &checkpoint.contents().segments);
        let segments = old.iter().copied().chain(written).filter(is_used).collect();
        Ok(Contents { blocks: merge.builder.finish()?, segments, format: Format::Current })
    }

    /// Writes the values that now belong in segments, in revision order, and returns their size.
    /// These are the layers' large values, and the small ones that the layers supersede. The latest
    /// one of each key stays in memory, in the cache.
    fn write_values<S: Sink>(
        &self,
        sink: &mut S,
        writer: &mut SegmentWriter,
        places: &mut NewPlaces,
    ) -> Result<SegmentUse, S::Error> {
        let stores_old_values = self.has_space_for_old_values();
        let mut values = Vec::new();
        for entry in self.new_keys() {
            let superseded = self.previous.and_then(|checkpoint| checkpoint.latest(entry.key()));
            // Old values are rarely read, so they make room in the cache for the new ones.
            if let Some(replaced) = superseded.and_then(|version| version.stored()) {
                self.settings.cache.remove(&replaced);
            }
            for (version, next) in with_next(superseded.into_iter().chain(versions(entry)), None) {
                let Value::Loaded(bytes) = version.value else { continue };
                if self.settings.is_stored(bytes.len(), stores_old_values && next.is_some())
                    && !is_garbage(&version, next, self.compacted)
                {
                    values.push((version.id(), bytes, next.is_none()));
                }
            }
        }
        places.reserve(values.len());
        values.sort_unstable_by_key(|(id, ..)| *id);
        for &(version, bytes, is_latest) in &values {
            let place = writer.append(sink, version, bytes)?;
            places.add(version, place);
            if is_latest {
                self.settings.cache.insert(&StoredValue { place, version }, bytes.into());
            }
        }
        let bytes = values.iter().map(|(_, bytes, _)| bytes.len() as u64).sum();
        Ok(SegmentUse { values: values.len() as u64, bytes })
    }

    /// The layers' keys, except those whose versions the previous checkpoint has.
    fn new_keys(&self) -> SortedMerge<'a> {
        SortedMerge::new(self.layers, self.previous.map_or(&[], Checkpoint::merged_end))
    }

    /// Moving a small value to a segment saves memory, but takes more disk space, which a build on
    /// a full disk must not need. The value then stays in its block until it is compacted.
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
    layers: SortedMerge<'a>,
    moves: Moves,
}

impl<'a, S: Sink> BlockMerge<'a, '_, S> {
    /// Adds all blocks of `checkpoint`, and moves them out of `emptied_files`.
    fn add_checkpoint(
        &mut self,
        checkpoint: &'a Checkpoint,
        emptied_files: &BTreeSet<FileId>,
    ) -> Result<(), S::Error> {
        let rows = checkpoint.blocks();
        for (number, row) in rows.iter().enumerate() {
            let is_outdated = row.garbage_from <= self.build.compacted
                || emptied_files.contains(&row.file_id())
                || checkpoint.segments_of(number).any(|id| self.moves.emptied.contains(&id))
                // The earlier parts of its key were garbage.
                || checkpoint.continues(number) && !self.builder.has_next_part();
            if let Some(next) = checkpoint.next_part_from(number) {
                self.add_new_keys(Some(&row.first_key))?;
                if is_outdated {
                    self.add_versions(&row.first_key, checkpoint.part(number), Some(next))?;
                    self.builder.end_part(next)?;
                } else {
                    self.reuse(checkpoint, number)?;
                }
                continue;
            }
            let until = rows.get(number + 1).map(|next| &next.first_key[..]);
            if is_outdated || self.layers.key_before(until).is_some() || self.builder.is_small() {
                let start = row.first_key.to_vec();
                self.rewrite(checkpoint, &KeyRange { start, end: until.map(<[u8]>::to_vec) })?;
                self.builder.end_block()?;
            } else {
                self.reuse(checkpoint, number)?;
            }
        }
        Ok(())
    }

    fn reuse(&mut self, checkpoint: &Checkpoint, number: usize) -> Result<(), S::Error> {
        self.moves.used.extend(checkpoint.segments_of(number));
        self.builder.reuse(checkpoint.row_with_hash(number))
    }

    /// Adds the checkpoint's keys in `range`, merged with the layers' keys up to the end of the
    /// range. Of a key that spans several blocks, all but the last must have been added.
    fn rewrite(&mut self, checkpoint: &'a Checkpoint, range: &KeyRange) -> Result<(), S::Error> {
        let mut cursor = checkpoint.cursor(range);
        while let Some(old) = cursor.peek() {
            let key = old.key();
            self.add_new_keys(Some(key))?;
            let new = if self.layers.key() == Some(key) { self.layers.next() } else { None };
            let new_versions = new.into_iter().flat_map(versions);
            self.add_versions(key, old.last_part().chain(new_versions), None)?;
            self.builder.end_key()?;
            cursor.advance();
        }
        self.add_new_keys(range.end.as_deref())
    }

    /// Adds the layers' keys before `end`. The checkpoint must not have them.
    fn add_new_keys(&mut self, end: Option<&[u8]>) -> Result<(), S::Error> {
        while let Some(key) = self.layers.key_before(end) {
            let entry = self.layers.next().expect("it has a key");
            self.add_versions(key, versions(entry), None)?;
            self.builder.end_key()?;
        }
        Ok(())
    }

    /// Adds those of a key's `versions` that are not garbage, with their values in their new places.
    /// `after` is the revision of the version that follows them.
    fn add_versions(
        &mut self,
        key: &[u8],
        versions: impl Iterator<Item = VersionRef<'a>>,
        after: Option<Revision>,
    ) -> Result<(), S::Error> {
        let Moves { emptied, places, used } = &mut self.moves;
        for (mut version, next) in with_next(versions, after) {
            if is_garbage(&version, next, self.build.compacted) {
                if let Some(value) = version.stored() {
                    self.build.settings.cache.remove(&value);
                }
                continue;
            }
            let is_moved = match version.stored() {
                Some(value) => emptied.contains(&value.place.segment),
                None => self.build.settings.is_stored(version.value.len(), next.is_some()),
            };
            if is_moved {
                places.apply(&mut version);
            }
            used.extend(version.stored().map(|value| value.place.segment));
            self.builder.push(key, &version)?;
        }
        Ok(())
    }
}

/// The versions of a key in a layer, oldest first.
fn versions(entry: &KeyEntry) -> impl Iterator<Item = VersionRef<'_>> {
    (0..).map_while(|at| entry.versions.get(at)).map(|version| version.view(entry.key()))
}

/// Merges the keys of all layers.
struct SortedMerge<'a> {
    cursors: Vec<LayerCursor<'a>>,
    /// The next key of each cursor.
    next: BinaryHeap<Reverse<(&'a [u8], usize)>>,
}

impl<'a> SortedMerge<'a> {
    fn new(layers: &[&'a Layer], start: &[u8]) -> SortedMerge<'a> {
        let cursors: Vec<_> = layers.iter().map(|layer| layer.cursor(start, None, false)).collect();
        let next = cursors.iter().enumerate();
        let next = next.filter_map(|(number, it)| Some(Reverse((it.peek()?.key(), number))));
        SortedMerge { next: next.collect(), cursors }
    }

    fn key(&self) -> Option<&'a [u8]> {
        self.next.peek().map(|Reverse((key, _))| *key)
    }

    fn key_before(&self, end: Option<&[u8]>) -> Option<&'a [u8]> {
        self.key().filter(|key| end.is_none_or(|end| *key < end))
    }
}

impl<'a> Iterator for SortedMerge<'a> {
    type Item = &'a KeyEntry;

    fn next(&mut self) -> Option<&'a KeyEntry> {
        let Reverse((_, number)) = self.next.pop()?;
        let cursor = &mut self.cursors[number];
        let entry = cursor.peek();
        cursor.advance();
        self.next.extend(cursor.peek().map(|next| Reverse((next.key(), number))));
        entry
    }
}
