//! Builds a member's checkpoint by merging all shards' frozen layers into the old one. Only
//! the blocks that change are rewritten.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::ops::Range;

use super::super::checkpoint::{BlockRef, Checkpoint, Contents, Format, SegmentRef, ValueSettings};
use super::super::layer::Layer;
use super::super::value::StoredValue;
use super::super::version::VersionRef;
use super::segments::{NewPlaces, SegmentWriter};
use super::{BlockSizes, Builder, Cleaning, Sink, kept};
use crate::types::{KeyRange, Revision};

const BATCH_KEYS: usize = 256;

/// A sorted list of keys with their versions.
pub trait SortedVersions {
    /// Appends all versions of the first `max` keys at or after `from`, sorted by key and then by
    /// version ID. Appends nothing if no keys remain.
    fn read<'a>(&'a self, from: &[u8], max: usize, out: &mut Vec<VersionRef<'a>>);
}

impl SortedVersions for Layer {
    fn read<'a>(&'a self, from: &[u8], max: usize, out: &mut Vec<VersionRef<'a>>) {
        let mut slots = Vec::with_capacity(max);
        self.visit(&KeyRange { start: from.to_vec(), end: None }, false, &mut |slot, _| {
            slots.push(slot);
            slots.len() < max
        });
        for slot in slots {
            let entry = self.slots.get(slot);
            let versions = (0..).map_while(|at| entry.versions.get(at));
            out.extend(versions.map(|version| version.view(entry.key())));
        }
    }
}

/// The input of a build. The layers must have disjoint keys, and their versions must be newer than
/// the previous checkpoint's.
pub struct Build<'a, L: ?Sized = Layer> {
    pub previous: Option<&'a Checkpoint>,
    pub layers: &'a [&'a L],
    /// The garbage of a compaction at this revision is dropped.
    pub compacted: Revision,
    pub settings: &'a ValueSettings,
    pub cleaning: Cleaning,
    pub sizes: BlockSizes,
}

/// What a build does to the values of the old checkpoint.
struct Moves {
    /// The numbers of the segments whose values move.
    emptied: BTreeSet<u32>,
    places: NewPlaces,
    /// The numbers of the segments that the new blocks refer to.
    used: BTreeSet<u32>,
}

impl<'a, L: SortedVersions + ?Sized> Build<'a, L> {
    /// A build with the default sizes.
    pub fn new(
        previous: Option<&'a Checkpoint>,
        layers: &'a [&'a L],
        compacted: Revision,
        settings: &'a ValueSettings,
    ) -> Build<'a, L> {
        let sizes = BlockSizes::default();
        Build { previous, layers, compacted, settings, cleaning: Cleaning::ORDINARY, sizes }
    }

    /// Writes the new segments and blocks, and returns the new checkpoint's contents.
    ///
    /// An old block is reused if it has no garbage, no layer has a key in its range, and neither it
    /// nor its values move. The exception is a block that follows an undersized one: the two are
    /// merged. If a key that spans several blocks gets new versions, only its last block is
    /// rewritten.
    ///
    /// # Errors
    /// Sink errors, and those of reading the values that move. What was stored so
    /// far is then unusable.
    pub fn run<S: Sink>(&self, sink: &mut S) -> Result<Contents, S::Error> {
        let mut writer = SegmentWriter::new(self.settings, self.previous);
        let mut places = NewPlaces::default();
        let new_bytes = self.write_values(sink, &mut writer, &mut places)?;
        let mut files = BTreeSet::new();
        let mut emptied = BTreeSet::new();
        if let Some(checkpoint) = self.previous {
            files = checkpoint.files_to_empty(new_bytes, self.cleaning);
            emptied = files.iter().filter_map(|file| file.segment).collect();
            let is_emptied = |segment| emptied.contains(&segment);
            writer.move_values(sink, checkpoint, is_emptied, self.compacted, &mut places)?;
        }
        let written = writer.finish(sink)?;
        places.sort();
        let builder = Builder::new(sink, self.compacted, self.sizes);
        let moves = Moves { emptied, places, used: BTreeSet::new() };
        let mut merge =
            BlockMerge { build: self, builder, layers: SortedMerge::new(self.layers), moves };
        if let Some(checkpoint) = self.previous {
            merge.add_checkpoint(checkpoint, |row| files.contains(&row.file_id()))?;
        }
        let mut versions = Vec::new();
        while let Some(key) = merge.layers.next(&mut versions) {
            merge.add(key, &mut versions)?;
        }
        let is_used = |row: &SegmentRef| merge.moves.used.contains(&row.number);
        let old = self.previous.map_or(&[][..], |checkpoint| &checkpoint.contents().segments);
        let segments = old.iter().copied().chain(written).filter(is_used).collect();
        Ok(Contents { blocks: merge.builder.finish()?, segments, format: Format::Current })
    }

    /// Writes the layers' large values in revision order, and returns their size. The latest one of
    /// each key stays in memory, in the cache.
    fn write_values<S: Sink>(
        &self,
        sink: &mut S,
        writer: &mut SegmentWriter,
        places: &mut NewPlaces,
    ) -> Result<u64, S::Error> {
        let (mut merge, mut versions, mut values) =
            (SortedMerge::new(self.layers), Vec::new(), Vec::new());
        while merge.next(&mut versions).is_some() {
            let latest = versions.last().map(VersionRef::id);
            let large = kept(&versions, self.compacted).iter().filter(|it| self.is_large(it));
            values.extend(large.map(|it| (it.id(), it.value.bytes(), Some(it.id()) == latest)));
            versions.clear();
        }
        values.sort_unstable_by_key(|(id, ..)| *id);
        for &(version, bytes, is_latest) in &values {
            let place = writer.append(sink, version, bytes)?;
            places.add(version, place);
            if is_latest {
                self.settings.cache.insert(&StoredValue { place, version }, bytes.into());
            }
        }
        Ok(values.iter().map(|(_, bytes, _)| bytes.len() as u64).sum())
    }

    fn is_large(&self, version: &VersionRef<'_>) -> bool {
        version.value.len() > self.settings.inline_bytes
    }
}

/// Merges the layers with the blocks of the checkpoint.
struct BlockMerge<'a, 's, L: ?Sized, S> {
    build: &'s Build<'a, L>,
    builder: Builder<'s, S>,
    layers: SortedMerge<'a, L>,
    moves: Moves,
}

impl<'a, L: SortedVersions + ?Sized, S: Sink> BlockMerge<'a, '_, L, S> {
    fn add_checkpoint(
        &mut self,
        checkpoint: &'a Checkpoint,
        must_move: impl Fn(&BlockRef) -> bool,
    ) -> Result<(), S::Error> {
        let (rows, mut next) = (checkpoint.blocks(), 0);
        while next < rows.len() {
            // Handle the blocks of a multi-block key together.
            let last = next + rows[next..].iter().take_while(|row| row.keys == 0).count();
            let until = rows.get(last + 1).map(|next| &next.first_key[..]);
            let changes =
                self.layers.key().is_some_and(|key| until.is_none_or(|until| key < until));
            let is_outdated = (next..=last).any(|number| {
                rows[number].garbage_from <= self.build.compacted
                    || must_move(&rows[number])
                    || checkpoint.segments_of(number).any(|id| self.moves.emptied.contains(&id))
            });
            let is_rewritten = changes || is_outdated || self.builder.is_small();
            // A key's full history may be far larger than its last block.
            let reused = if is_outdated { next } else { last + usize::from(!is_rewritten) };
            for number in next..reused {
                self.moves.used.extend(checkpoint.segments_of(number));
            }
            if is_rewritten {
                let start = rows[next].first_key.to_vec();
                self.rewrite(
                    checkpoint,
                    &KeyRange { start, end: until.map(<[u8]>::to_vec) },
                    is_outdated,
                )?;
            } else {
                self.reuse(checkpoint, next..last + 1)?;
            }
            next = last + 1;
        }
        Ok(())
    }

    fn reuse(&mut self, checkpoint: &Checkpoint, blocks: Range<usize>) -> Result<(), S::Error> {
        for number in blocks {
            self.builder.reuse(checkpoint.row_with_hash(number))?;
        }
        Ok(())
    }

    /// Adds the checkpoint's keys in `range`, merged with the layers' keys up to the end of the
    /// range. A multi-block key is copied in full only if it `is_outdated`.
    fn rewrite(
        &mut self,
        checkpoint: &'a Checkpoint,
        range: &KeyRange,
        is_outdated: bool,
    ) -> Result<(), S::Error> {
        let mut cursor = checkpoint.cursor(range);
        let mut versions: Vec<VersionRef<'a>> = Vec::new();
        loop {
            let below = cursor.peek().map(|below| (below.key(), below));
            let above =
                self.layers.key().filter(|key| range.end.as_deref().is_none_or(|end| *key < end));
            let key = match (below, above) {
                (None, None) => return Ok(()),
                (Some((below, _)), Some(above)) => below.min(above),
                (Some((below, _)), None) => below,
                (None, Some(above)) => above,
            };
            if let Some((_, below)) = below.filter(|(below, _)| *below == key) {
                if is_outdated {
                    versions.extend(below.versions());
                } else {
                    let (older, latest) = below.parts();
                    self.reuse(checkpoint, older)?;
                    versions.extend(latest);
                }
                cursor.advance();
            }
            let mut replaced = None;
            if above == Some(key) {
                replaced = versions.last().and_then(VersionRef::stored);
                self.layers.next(&mut versions);
            }
            self.add(key, &mut versions)?;
            // Old values are rarely read, so they should not wait in the cache to be evicted.
            replaced.iter().for_each(|value| checkpoint.cache().remove(value));
        }
    }

    /// Adds a key with its values in their new places, and clears `versions`.
    fn add(&mut self, key: &[u8], versions: &mut Vec<VersionRef<'a>>) -> Result<(), S::Error> {
        let Moves { emptied, places, used } = &mut self.moves;
        // Reuses the allocation for the shorter lifetime of the places.
        let mut placed: Vec<VersionRef<'_>> = std::mem::take(versions);
        let garbage = placed.len() - kept(&placed, self.build.compacted).len();
        let (garbage, remaining) = placed.split_at_mut(garbage);
        let garbage = garbage.iter().filter_map(VersionRef::stored);
        garbage.for_each(|value| self.build.settings.cache.remove(&value));
        for version in remaining {
            let is_moved = match version.stored() {
                Some(value) => emptied.contains(&value.place.segment),
                None => self.build.is_large(version),
            };
            if is_moved {
                places.apply(version);
            }
            used.extend(version.stored().map(|value| value.place.segment));
        }
        self.builder.add(key, &placed)?;
        // Keeps the allocation, with the longer lifetime.
        placed.clear();
        *versions = placed.into_iter().map(|_| unreachable!("it is empty")).collect();
        Ok(())
    }
}

/// Merges the keys of all layers.
struct SortedMerge<'a, L: ?Sized> {
    sources: Vec<SortedSource<'a, L>>,
    /// The next key of each source.
    next: BinaryHeap<Reverse<(&'a [u8], usize)>>,
}

struct SortedSource<'a, L: ?Sized> {
    layer: &'a L,
    batch: Vec<VersionRef<'a>>,
    at: usize,
}

impl<'a, L: SortedVersions + ?Sized> SortedMerge<'a, L> {
    fn new(layers: &[&'a L]) -> SortedMerge<'a, L> {
        let mut merge = SortedMerge { sources: Vec::new(), next: BinaryHeap::new() };
        for (number, layer) in layers.iter().enumerate() {
            let mut source = SortedSource { layer: *layer, batch: Vec::new(), at: 0 };
            source.layer.read(&[], BATCH_KEYS, &mut source.batch);
            merge.next.extend(source.key().map(|key| Reverse((key, number))));
            merge.sources.push(source);
        }
        merge
    }

    fn key(&self) -> Option<&'a [u8]> {
        self.next.peek().map(|Reverse((key, _))| *key)
    }

    /// Returns the next key and appends its versions to `versions`.
    fn next(&mut self, versions: &mut Vec<VersionRef<'a>>) -> Option<&'a [u8]> {
        let Reverse((key, number)) = self.next.pop()?;
        let source = &mut self.sources[number];
        source.take(key, versions);
        self.next.extend(source.key().map(|key| Reverse((key, number))));
        Some(key)
    }
}

impl<'a, L: SortedVersions + ?Sized> SortedSource<'a, L> {
    fn key(&self) -> Option<&'a [u8]> {
        self.batch.get(self.at).map(|version| version.key)
    }

    fn take(&mut self, key: &[u8], versions: &mut Vec<VersionRef<'a>>) {
        let own = self.batch[self.at..].iter().take_while(|version| version.key == key);
        let own = own.count();
        versions.extend_from_slice(&self.batch[self.at..self.at + own]);
        self.at += own;
        if self.at == self.batch.len() {
            // The lowest key after this one: the same with a zero byte appended.
            let from = [key, &[0]].concat();
            self.batch.clear();
            self.at = 0;
            self.layer.read(&from, BATCH_KEYS, &mut self.batch);
        }
    }
}
