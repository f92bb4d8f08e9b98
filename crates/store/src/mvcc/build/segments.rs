//! Writes a checkpoint's new segments, and chooses the files that it empties.
//!
//! A value is written once, in revision order, so that history is read sequentially and the values
//! of a segment tend to become garbage together. *Cleaning* copies the live values out of the
//! emptiest segments.

use std::collections::{BTreeMap, BTreeSet};

use super::super::checkpoint::{
    Checkpoint, FileId, Format, ReadError, SegmentId, SegmentRef, ValueSettings,
};
use super::super::value::{PLACE_BYTES, Place, Value};
use super::super::version::{VersionId, VersionRef};
use super::{Sink, is_garbage};
use crate::types::Revision;

/// Cleaning keeps the segments at this percentage of their live values. Under uniform updates it
/// then copies about 0.7 bytes per byte written, and at 125 % it would copy 1.6.
const SPACE_PERCENT: u64 = 150;

/// Above this percentage, plus `SPACE_SLACK_BYTES`, cleaning does not wait for the next regular
/// checkpoint.
const SPACE_PERCENT_MAX: u64 = 175;
const SPACE_SLACK_BYTES: u64 = 1 << 20;

/// One build may always clean this many full segments, and otherwise twice as much as it adds.
/// Writes would be throttled during a much longer one.
const CLEANED_SEGMENTS_MIN: u64 = 4;

/// Above this many block files, or this many segments below a quarter of the full size, the
/// smallest are merged.
const SMALL_FILES_MAX: usize = 32;

impl Checkpoint {
    /// The size of the segments, and of the live values in them.
    pub fn segment_bytes(&self) -> (u64, u64) {
        let segments = self.segments().values();
        segments.fold((0, 0), |(all, live), it| (all + it.len_bytes(), live + it.live_bytes))
    }

    /// Whether a checkpoint is worthwhile just to clean the segments.
    pub fn needs_cleaning(&self) -> bool {
        let (all, live) = self.segment_bytes();
        self.fault().is_none() && all > live * SPACE_PERCENT_MAX / 100 + SPACE_SLACK_BYTES
    }

    /// The files that the next checkpoint should empty. It adds `new_bytes` of values, and cleans
    /// only if it `has_space`.
    pub(super) fn files_to_empty(&self, new_bytes: u64, has_space: bool) -> BTreeSet<FileId> {
        let mut chosen = self.faulty_files();
        let mut blocks: BTreeMap<FileId, u64> = BTreeMap::new();
        for row in self.blocks() {
            *blocks.entry(row.file_id()).or_default() += u64::from(row.len).next_multiple_of(4096);
        }
        let is_sparse = |(file, live): &(&FileId, &u64)| 2 * **live < self.file_bytes(**file);
        chosen.extend(blocks.iter().filter(is_sparse).map(|(file, _)| *file).filter(|_| has_space));
        chosen.extend(smallest(blocks.into_iter()));

        let full_bytes = u64::from(self.settings().segment_bytes);
        let mut segments: Vec<_> = self.segments().values().collect();
        let small = segments.iter().filter(|segment| segment.len_bytes() < full_bytes / 4);
        chosen.extend(smallest(small.map(|segment| (segment.file, segment.live_bytes))));
        segments
            .sort_by_key(|it| (u128::from(it.live_bytes) << 32) / u128::from(it.len_bytes() | 1));
        let (mut all, live) = self.segment_bytes();
        let mut budget = (2 * new_bytes).max(CLEANED_SEGMENTS_MIN * full_bytes);
        for segment in segments {
            if !has_space || all <= live * SPACE_PERCENT / 100 || budget == 0 {
                break;
            }
            chosen.insert(segment.file);
            all -= segment.len_bytes().saturating_sub(segment.live_bytes);
            budget = budget.saturating_sub(segment.live_bytes);
        }
        // After an upgrade, the rest of the budget gives the old values their tags.
        for segment in self.segments().values() {
            let lacks_id = segment.id.is_none() && self.contents().format == Format::Current;
            if lacks_id && has_space && budget > 0 && chosen.insert(segment.file) {
                budget = budget.saturating_sub(segment.live_bytes);
            }
        }
        chosen
    }
}

/// The files that exceed [`SMALL_FILES_MAX`], given the live bytes of each.
fn smallest(files: impl Iterator<Item = (FileId, u64)>) -> impl Iterator<Item = FileId> {
    let mut files: Vec<_> = files.collect();
    files.sort_unstable_by_key(|(file, live_bytes)| (*live_bytes, *file));
    files.truncate(files.len().saturating_sub(SMALL_FILES_MAX));
    files.into_iter().map(|(file, _)| file)
}

/// Appends values to new segments.
pub(super) struct SegmentWriter {
    /// See [`ValueSettings::segment_bytes`].
    full_bytes: u32,
    /// The segment that is being written.
    open: SegmentRef,
    written: Vec<SegmentRef>,
}

impl SegmentWriter {
    /// A writer whose segments follow those of `previous`.
    pub(super) fn new(settings: &ValueSettings, previous: Option<&Checkpoint>) -> SegmentWriter {
        let last = previous.and_then(|checkpoint| checkpoint.segments().keys().next_back());
        let number = last.map_or(1, |last| last + 1);
        let open = SegmentRef { number, id: None, file: 0, offset: 0, len: 0, crc: 0 };
        SegmentWriter { full_bytes: settings.segment_bytes, open, written: Vec::new() }
    }

    pub(super) fn append<S: Sink>(
        &mut self,
        sink: &mut S,
        version: VersionId,
        value: &[u8],
    ) -> Result<Place, S::Error> {
        let id = match self.open.id {
            Some(id) => id,
            None => self.begin_segment(sink)?,
        };
        let place = Place::of(self.open.number, self.open.len.into(), value);
        self.write(sink, value)?;
        self.write(sink, &id.tag(version, value))?;
        if self.open.len >= self.full_bytes {
            self.end_segment(sink)?;
        }
        Ok(place)
    }

    fn begin_segment<S: Sink>(&mut self, sink: &mut S) -> Result<SegmentId, S::Error> {
        let id = SegmentId::from_random(sink.random());
        self.open.id = Some(id);
        self.write(sink, &id.0.get().to_le_bytes())?;
        Ok(id)
    }

    fn write<S: Sink>(&mut self, sink: &mut S, bytes: &[u8]) -> Result<(), S::Error> {
        sink.append(self.open.number, bytes)?;
        let len = self.open.len as usize + bytes.len();
        self.open.len = len.try_into().expect("a value is below 2 GiB");
        self.open.crc = crc32c::crc32c_append(self.open.crc, bytes);
        Ok(())
    }

    /// Copies the values that survive `compacted` out of the segments of `checkpoint` that
    /// `is_emptied` selects. A corrupt value keeps its place, so that it cannot keep a member from
    /// creating checkpoints.
    pub(super) fn move_values<S: Sink>(
        &mut self,
        sink: &mut S,
        checkpoint: &Checkpoint,
        is_emptied: impl Fn(u32) -> bool,
        compacted: Revision,
        places: &mut NewPlaces,
    ) -> Result<(), S::Error> {
        let mut values = Vec::new();
        checkpoint.visit_stored(is_emptied, |version, value, next| {
            values.extend((!is_garbage(&version, next.as_ref(), compacted)).then_some(value));
        });
        values.sort_unstable();
        // Values that have survived this long tend to outlive new ones.
        if !values.is_empty() && self.open.len >= self.full_bytes / 4 {
            self.end_segment(sink)?;
        }
        let mut reader = checkpoint.reader();
        for value in values {
            match reader.read(&value) {
                Ok(bytes) => places.add(value.version, self.append(sink, value.version, &bytes)?),
                Err(ReadError::Corrupt(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn end_segment<S: Sink>(&mut self, sink: &mut S) -> Result<(), S::Error> {
        if self.open.len > 0 {
            let (file, offset) = sink.end_segment()?;
            self.written.push(SegmentRef { file, offset, ..self.open });
            self.open =
                SegmentRef { number: self.open.number + 1, id: None, len: 0, crc: 0, ..self.open };
        }
        Ok(())
    }

    pub(super) fn finish<S: Sink>(mut self, sink: &mut S) -> Result<Vec<SegmentRef>, S::Error> {
        self.end_segment(sink)?;
        Ok(self.written)
    }
}

/// The places of the values that a build has written.
#[derive(Default)]
pub(super) struct NewPlaces(Vec<(VersionId, [u8; PLACE_BYTES])>);

impl NewPlaces {
    pub(super) fn add(&mut self, version: VersionId, place: Place) {
        self.0.push((version, place.encode()));
    }

    /// Must be called between the last [`NewPlaces::add`] and the first [`NewPlaces::apply`].
    pub(super) fn sort(&mut self) {
        self.0.sort_unstable_by_key(|(id, _)| *id);
    }

    /// Gives `version` the place to which its value was written, if it was.
    pub(super) fn apply<'a>(&'a self, version: &mut VersionRef<'a>) {
        if let Ok(at) = self.0.binary_search_by_key(&version.id(), |(id, _)| *id) {
            version.value = Value::Stored(&self.0[at].1);
        }
    }
}
