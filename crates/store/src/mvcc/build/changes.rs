//! What a build changes in the index: the versions in all shards' frozen layers, and the old versions
//! whose values it has moved.
//!
//! The previous checkpoint can be partial: an earlier build of the same layers was loaded only up
//! to some key (see `checkpoint/steps.rs`). The layers' keys before that one are already merged.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;

use super::super::checkpoint::{
    BlockSlice, Checkpoint, SegmentUse, ValueSettings, VersionAt, is_garbage, version_bytes,
    with_next,
};
use super::super::layer::{Layer, LayerCursor};
use super::super::prefetch::PREFETCH_KEYS;
use super::super::slots::KeyEntry;
use super::super::stored_value::StoredValue;
use super::super::value::{PLACE_BYTES, Value};
use super::super::version::{VersionId, VersionRef};
use super::Sink;
use super::segments::{MovedValue, SegmentWriter};
use crate::types::Revision;

/// The changes, divided by the blocks of the previous checkpoint that they belong to.
pub(super) struct Changes<'a> {
    previous: Option<&'a Checkpoint>,
    layers: &'a [&'a Layer],
    compacted: Revision,
    settings: &'a ValueSettings,
    /// One for each block, or a single one if there are none.
    pub(super) blocks: Vec<BlockChanges>,
    /// The places of the layers' values that are now in segments, in key order.
    written: Vec<(VersionId, [u8; PLACE_BYTES])>,
    /// In key order.
    moved: Vec<MovedValue>,
}

/// The changes in the key range of one block. Sizes are estimates, of blocks on disk.
#[derive(Clone, Copy, Default)]
pub(super) struct BlockChanges {
    /// What they take in a delta. 0 if there are none.
    pub(super) delta_bytes: u64,
    /// The new versions that are not garbage.
    pub(super) added_bytes: u64,
    /// The block's versions that new ones have made garbage.
    pub(super) removed_bytes: u64,
    /// The index of its first element of [`Changes::written`].
    first_written: usize,
}

/// A value in memory that the build writes to a segment.
struct PendingValue<'a> {
    version: VersionId,
    bytes: &'a [u8],
    /// Whether the version is the latest of its key.
    is_latest: bool,
    source: ValueSource,
}

#[derive(Clone, Copy)]
enum ValueSource {
    /// It is in a layer, and this is its index in [`Changes::written`].
    Layer(u32),
    /// It is in a block, and a new version has superseded it. The number is its size there.
    Block(VersionAt, u32),
}

/// What [`Changes::survey`] has found in some consecutive blocks. Indexes of `written` start at 0.
#[derive(Default)]
struct Survey<'a> {
    blocks: Vec<BlockChanges>,
    values: Vec<PendingValue<'a>>,
    written: usize,
}

impl<'a> Changes<'a> {
    pub(super) fn new(
        previous: Option<&'a Checkpoint>,
        layers: &'a [&'a Layer],
        compacted: Revision,
        settings: &'a ValueSettings,
    ) -> Changes<'a> {
        Changes {
            previous,
            layers,
            compacted,
            settings,
            blocks: Vec::new(),
            written: Vec::new(),
            moved: Vec::new(),
        }
    }

    /// Writes the values that now belong in segments, in revision order, and returns their count
    /// and size. These are the layers' large values and, with `stores_old_values`, small values that
    /// a newer version has superseded; see `ValueSettings::is_stored`. A written value is also put in
    /// the cache if it is its key's latest.
    pub(super) fn write_values<S: Sink>(
        &mut self,
        sink: &mut S,
        writer: &mut SegmentWriter,
        stores_old_values: bool,
    ) -> Result<SegmentUse, S::Error> {
        let ValueSettings { workers, cache, .. } = self.settings;
        let tasks = self.index().even_tasks(workers);
        let mut values = Vec::new();
        let mut written = 0;
        for survey in workers.map(&tasks, |task| self.survey(task, stores_old_values)) {
            for block in survey.blocks {
                self.blocks
                    .push(BlockChanges { first_written: written + block.first_written, ..block });
            }
            for mut value in survey.values {
                if let ValueSource::Layer(index) = &mut value.source {
                    *index += u32::try_from(written).expect("fewer than 2^32 new versions");
                }
                values.push(value);
            }
            written += survey.written;
        }
        values.sort_unstable_by_key(|value| value.version);
        let len = |value: &PendingValue<'_>| value.bytes.len();
        let places = writer.append_all(sink, &values, len, |values, piece| {
            for &PendingValue { version, bytes, is_latest, .. } in values {
                let place = piece.push(version, bytes);
                if is_latest {
                    cache.insert(&StoredValue { place, version }, bytes.into());
                }
            }
            Ok(())
        })?;
        self.written.resize(written, ((Revision::ZERO, 0), [0; PLACE_BYTES]));
        let mut moved = Vec::new();
        for (value, place) in values.iter().zip(places) {
            let place = place.expect("no value was skipped");
            match value.source {
                ValueSource::Layer(index) => {
                    self.written[index as usize] = (value.version, place.encode());
                }
                ValueSource::Block(at, version_bytes) => {
                    moved.push(MovedValue { at, place, version_bytes: version_bytes.into() });
                }
            }
        }
        self.add_moved(moved);
        let bytes = values.iter().map(|value| value.bytes.len() as u64).sum();
        Ok(SegmentUse { values: values.len() as u64, bytes })
    }

    pub(super) fn add_moved(&mut self, moved: Vec<MovedValue>) {
        for value in &moved {
            self.blocks[value.at.block as usize].delta_bytes += value.version_bytes;
        }
        self.moved.extend(moved);
        self.moved.sort_unstable_by_key(|value| value.at);
    }

    /// The blocks of the previous checkpoint.
    pub(super) fn index(&self) -> BlockSlice<'a> {
        self.previous.map(Checkpoint::index).unwrap_or_default()
    }

    /// The changes in the key range of these blocks, sorted by key and ID. They omit the garbage that
    /// a later version supersedes, but not a tombstone that must hide the versions in the block.
    pub(super) fn versions(&self, blocks: &Range<usize>) -> impl Iterator<Item = VersionRef<'a>> {
        let compacted = self.compacted;
        let mut written = self.written[self.blocks[blocks.start].first_written..].iter().peekable();
        let new = self.new_keys(blocks).flat_map(|key| with_next(key.versions(), None));
        let new = new.filter(move |(version, next)| !is_superseded(version, *next, compacted));
        let new = new.map(move |(mut version, _)| {
            if let Some((_, place)) = written.next_if(|(id, _)| *id == version.id()) {
                version.value = Value::Stored(*place);
            }
            version
        });
        let before = |block: usize| self.moved.partition_point(|it| (it.at.block as usize) < block);
        let moved = self.moved[before(blocks.start)..before(blocks.end)].iter().map(|moved| {
            let version = self.previous.expect("it had the value").version(moved.at);
            VersionRef { value: Value::Stored(moved.place.encode()), ..version }
        });
        let mut new = new.peekable();
        let mut moved = moved.peekable();
        std::iter::from_fn(move || {
            let next_key = new.peek().map(|version| version.key);
            moved.next_if(|old| next_key.is_none_or(|key| old.key <= key)).or_else(|| new.next())
        })
    }

    /// Measures the layers' versions in the key range of `blocks`, and lists the values to write.
    fn survey(&self, blocks: &Range<usize>, stores_old_values: bool) -> Survey<'a> {
        let index = self.index();
        let previous = if index.descriptors.is_empty() { None } else { self.previous };
        let mut survey = Survey::default();
        let mut keys = self.new_keys(blocks);
        let mut group = Vec::new();
        for block in blocks.start..blocks.end.max(1) {
            survey
                .blocks
                .push(BlockChanges { first_written: survey.written, ..Default::default() });
            let (_, end) = index.bounds(&(block..block + 1));
            while keys.key_before(end).is_some() {
                while group.len() < PREFETCH_KEYS && keys.key_before(end).is_some() {
                    group.extend(keys.next());
                }
                if let Some(previous) = previous {
                    previous.prefetch(&group.iter().map(NewKey::key).collect::<Vec<_>>());
                }
                for key in group.drain(..) {
                    let superseded = previous.and_then(|it| it.latest_in(block, key.key()));
                    self.survey_key(&mut survey, superseded, key, stores_old_values);
                }
            }
        }
        survey
    }

    /// Adds a key to the last block of `survey`. `superseded` is its latest version in that block.
    fn survey_key(
        &self,
        survey: &mut Survey<'a>,
        superseded: Option<(VersionAt, VersionRef<'a>)>,
        key: NewKey<'a>,
        stores_old_values: bool,
    ) {
        let block = survey.blocks.last_mut().expect("a block was begun");
        let (mut old_at, old) = superseded.unzip();
        // A superseded value is rarely read, so evict it to make room in the cache for the new values.
        if let Some(replaced) = old.and_then(|version| version.stored()) {
            self.settings.cache.remove(&replaced);
        }
        for (mut version, next) in with_next(old.into_iter().chain(key.versions()), None) {
            let at = old_at.take();
            let is_kept = !is_garbage(&version, next, self.compacted);
            let is_latest = next.is_none();
            if let Value::Loaded(bytes) = version.value
                && is_kept
                && self.settings.is_stored(bytes.len(), stores_old_values && !is_latest)
            {
                version.value = Value::Stored([0; PLACE_BYTES]);
                let source = match at {
                    Some(at) => ValueSource::Block(at, version_bytes(&version) as u32),
                    None => ValueSource::Layer(survey.written as u32),
                };
                survey.written += usize::from(at.is_none());
                survey.values.push(PendingValue {
                    version: version.id(),
                    bytes,
                    is_latest,
                    source,
                });
            }
            let bytes = version_bytes(&version);
            if at.is_some() {
                block.removed_bytes += if is_kept { 0 } else { bytes };
            } else if !is_superseded(&version, next, self.compacted) {
                block.delta_bytes += bytes;
                block.added_bytes += if is_kept { bytes } else { 0 };
            }
        }
    }

    /// The layers' keys in the range of `blocks`, except those that a partial previous checkpoint has
    /// already merged.
    fn new_keys(&self, blocks: &Range<usize>) -> SortedMerge<'a> {
        let (start, end) = self.index().bounds(blocks);
        let merged_end = self.previous.map_or(&[][..], Checkpoint::merged_end);
        SortedMerge::new(self.layers, start.max(merged_end), end)
    }
}

/// Whether `version` is garbage because of the key's next version, which is at the revision `next`.
fn is_superseded(version: &VersionRef<'_>, next: Option<Revision>, compacted: Revision) -> bool {
    version.modified < compacted && next.is_some_and(|next| next <= compacted)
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
    fn new(layers: &[&'a Layer], start: &[u8], end: Option<&'a [u8]>) -> SortedMerge<'a> {
        let mut layers = layers.to_vec();
        layers.sort_by_key(|layer| layer.latest_revision());
        let cursors: Vec<_> = layers.iter().map(|layer| layer.cursor(start, end, false)).collect();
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
