//! Writes a checkpoint's new *segments*, the files with the values that are not in its blocks.
//!
//! A build writes its new values in revision order. History can then be read sequentially, and the
//! values of a segment tend to become garbage together. *Cleaning* a segment copies its live values
//! to a new one, so that the old file can be deleted.

use std::collections::BTreeSet;

use super::super::checkpoint::{Checkpoint, ReadError, SegmentId, SegmentRef, ValueSettings};
use super::super::value::{PLACE_BYTES, Place, Value};
use super::super::version::{VersionId, VersionRef};
use super::{FileOffset, Sink, is_garbage};
use crate::types::Revision;

/// The maximum number of values in a segment. It bounds the memory for cleaning a segment, which
/// takes 80 bytes per value.
pub(super) const SEGMENT_VALUES_MAX: u64 = 1 << 16;

/// Appends values to new segments.
pub(super) struct SegmentWriter {
    /// See [`ValueSettings::segment_bytes`].
    full_bytes: u32,
    /// The segment that is being written.
    open: SegmentRef,
    open_values: u64,
    written: Vec<SegmentRef>,
    /// The numbers of the previous checkpoint's segments.
    taken: BTreeSet<u32>,
}

impl SegmentWriter {
    /// The new segments are numbered after the highest segment number in `previous`, or from 1 if
    /// there is none. After [`SegmentRef::NUMBER_MAX`], they take the lowest free numbers.
    pub(super) fn new(settings: &ValueSettings, previous: Option<&Checkpoint>) -> SegmentWriter {
        let segments = previous.into_iter().flat_map(Checkpoint::segments);
        let taken: BTreeSet<u32> = segments.map(|(number, _)| *number).collect();
        let number = next_number(taken.last().copied().unwrap_or(0), &taken);
        let open = SegmentRef { number, id: None, file: 0, offset: 0, len: 0, crc: 0 };
        SegmentWriter {
            full_bytes: settings.segment_bytes,
            open,
            open_values: 0,
            written: Vec::new(),
            taken,
        }
    }

    /// Writes `value` and its tag, and returns the value's location.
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
        self.open_values += 1;
        if self.open.len >= self.full_bytes || self.open_values >= SEGMENT_VALUES_MAX {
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

    /// Copies the live values out of the segments of `checkpoint` that `is_emptied` selects. A
    /// value is live if a compaction at `compacted` keeps it. A corrupt value is skipped and stays
    /// in its old segment, so that it cannot prevent a member from creating checkpoints.
    pub(super) fn move_values<S: Sink>(
        &mut self,
        sink: &mut S,
        checkpoint: &Checkpoint,
        is_emptied: impl Fn(u32) -> bool,
        compacted: Revision,
    ) -> Result<NewPlaces, S::Error> {
        let mut values = Vec::new();
        checkpoint.visit_stored(is_emptied, |version, value, next| {
            if !is_garbage(&version, next, compacted) {
                values.push(value);
            }
        });
        values.sort_unstable();
        let mut places = Vec::with_capacity(values.len());
        // Values that have survived this long tend to outlive new ones, so they start a segment of
        // their own, unless the current segment is less than a quarter full.
        if !values.is_empty() && self.open.len >= self.full_bytes / 4 {
            self.end_segment(sink)?;
        }
        let mut reader = checkpoint.reader();
        for value in values {
            match reader.read(&value) {
                Ok(bytes) => {
                    let place = self.append(sink, value.version, &bytes)?;
                    places.push((value.version, place.encode()));
                }
                Err(ReadError::Corrupt(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        places.sort_unstable_by_key(|(id, _)| *id);
        Ok(NewPlaces(places))
    }

    fn end_segment<S: Sink>(&mut self, sink: &mut S) -> Result<(), S::Error> {
        if self.open.len > 0 {
            let FileOffset { file, offset } = sink.end_segment()?;
            self.open_values = 0;
            self.written.push(SegmentRef { file, offset, ..self.open });
            let number = next_number(self.open.number, &self.taken);
            self.open = SegmentRef { number, id: None, len: 0, crc: 0, ..self.open };
        }
        Ok(())
    }

    pub(super) fn finish<S: Sink>(mut self, sink: &mut S) -> Result<Vec<SegmentRef>, S::Error> {
        self.end_segment(sink)?;
        Ok(self.written)
    }
}

fn next_number(after: u32, taken: &BTreeSet<u32>) -> u32 {
    let mut numbers = (after.saturating_add(1)..=SegmentRef::NUMBER_MAX).chain(1..after);
    numbers.find(|number| !taken.contains(number)).expect("no disk holds that many segments")
}

/// The places of the values that a build has moved, sorted by version.
#[derive(Default)]
pub(super) struct NewPlaces(Vec<(VersionId, [u8; PLACE_BYTES])>);

impl NewPlaces {
    /// If this build has moved the value of `version`, points `version` at its new place.
    pub(super) fn apply(&self, version: &mut VersionRef<'_>) {
        if let Ok(index) = self.0.binary_search_by_key(&version.id(), |(id, _)| *id) {
            let (_, place) = self.0[index];
            version.value = Value::Stored(place);
        }
    }
}
