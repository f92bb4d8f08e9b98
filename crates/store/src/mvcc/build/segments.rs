//! Writes a checkpoint's new segments, the files with the values that are not in its blocks.
//!
//! A build writes its new values in revision order. History can then be read sequentially, and the
//! values of a segment tend to become garbage together. Cleaning a segment copies its live values
//! to a new one, so that the old file can be deleted.

use std::collections::BTreeSet;

use super::super::checkpoint::{
    Checkpoint, ReadError, SegmentId, SegmentRef, ValueSettings, VersionAt, is_garbage,
    version_bytes,
};
use super::super::stored_value::StoredValue;
use super::super::value::Place;
use super::super::version::VersionId;
use super::super::workers::Workers;
use super::{FileOffset, Sink};
use crate::types::Revision;

/// The maximum number of values in a segment. It bounds the memory for cleaning a segment, which
/// takes 80 bytes per value.
pub(super) const SEGMENT_VALUES_MAX: u64 = 1 << 16;

/// One task encodes about this much of a segment.
const PIECE_BYTES: u64 = 256 << 10;

/// Cleaning reads at most this much at a time, because a write to the WAL may have to wait for it.
const READ_BYTES_MAX: u64 = 512 << 10;

/// Consecutive values of a segment with their tags, before they are written.
pub(super) struct Piece {
    segment: u32,
    id: SegmentId,
    bytes: Vec<u8>,
    /// The place of each value, with its offset in `bytes`. `None` if it was skipped.
    places: Vec<Option<Place>>,
}

impl Piece {
    /// Adds a value, and returns its length and CRC.
    pub(super) fn push(&mut self, version: VersionId, value: &[u8]) -> Place {
        let place = Place::of(self.segment, self.bytes.len() as u64, value);
        self.bytes.extend_from_slice(value);
        self.bytes.extend_from_slice(&self.id.tag(version, value));
        self.places.push(Some(place));
        place
    }
}

/// A value of the previous checkpoint that a build has written to a new place.
pub(super) struct MovedValue {
    pub(super) at: VersionAt,
    pub(super) place: Place,
    /// The size of its version in a delta.
    pub(super) version_bytes: u64,
}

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
    workers: Workers,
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
            workers: settings.workers.clone(),
        }
    }

    /// Writes `value` and its tag, and returns the value's location.
    pub(super) fn append<S: Sink>(
        &mut self,
        sink: &mut S,
        version: VersionId,
        value: &[u8],
    ) -> Result<Place, S::Error> {
        let mut piece = self.begin_piece(sink)?;
        piece.push(version, value);
        let mut places = Vec::new();
        self.write_piece(sink, piece, &mut places)?;
        Ok(places[0].expect("it was not skipped"))
    }

    /// Writes `values` in this order, and returns their places. The workers call `encode`, which must
    /// add a slice of them to a piece. `len` is the size of a value.
    pub(super) fn append_all<S: Sink, V: Sync>(
        &mut self,
        sink: &mut S,
        mut values: &[V],
        len: impl Fn(&V) -> usize,
        encode: impl Fn(&[V], &mut Piece) -> Result<(), ReadError> + Sync,
    ) -> Result<Vec<Option<Place>>, S::Error> {
        let mut places = Vec::with_capacity(values.len());
        while !values.is_empty() {
            let Piece { segment, id, .. } = self.begin_piece(sink)?;
            let tasks = self.divide(&mut values, &len);
            let pieces = self.workers.try_map(&tasks, |&(values, bytes)| {
                let places = Vec::with_capacity(values.len());
                let mut piece = Piece { segment, id, bytes: Vec::with_capacity(bytes), places };
                encode(values, &mut piece).map(|()| piece)
            })?;
            for piece in pieces {
                self.write_piece(sink, piece, &mut places)?;
            }
        }
        Ok(places)
    }

    /// Removes a batch of pieces from `values`, and returns each with its size. All of them go into
    /// the open segment, because a value's tag depends on its segment.
    fn divide<'v, V>(
        &self,
        values: &mut &'v [V],
        len: impl Fn(&V) -> usize,
    ) -> Vec<(&'v [V], usize)> {
        let mut tasks = Vec::new();
        let mut segment_bytes = u64::from(self.open.len);
        let mut segment_values = self.open_values;
        let mut is_full = false;
        while !is_full && !values.is_empty() && tasks.len() < self.workers.batch_len() {
            let start = segment_bytes;
            let mut count = 0;
            while !is_full && count < values.len() && segment_bytes - start < PIECE_BYTES {
                segment_bytes += (len(&values[count]) + SegmentId::TAG_BYTES) as u64;
                segment_values += 1;
                count += 1;
                is_full = self.is_full(segment_bytes, segment_values);
            }
            let piece = values.split_off(..count).expect("in range");
            tasks.push((piece, (segment_bytes - start) as usize));
        }
        tasks
    }

    fn is_full(&self, bytes: u64, values: u64) -> bool {
        bytes >= self.full_bytes.into() || values >= SEGMENT_VALUES_MAX
    }

    /// An empty piece of the open segment. Starts that if necessary.
    fn begin_piece<S: Sink>(&mut self, sink: &mut S) -> Result<Piece, S::Error> {
        let id = match self.open.id {
            Some(id) => id,
            None => self.begin_segment(sink)?,
        };
        Ok(Piece { segment: self.open.number, id, bytes: Vec::new(), places: Vec::new() })
    }

    /// Adds the places of the piece's values to `places`.
    fn write_piece<S: Sink>(
        &mut self,
        sink: &mut S,
        piece: Piece,
        places: &mut Vec<Option<Place>>,
    ) -> Result<(), S::Error> {
        assert_eq!(self.open.id, Some(piece.id), "the tags are for another segment");
        let start = u64::from(self.open.len);
        let in_segment = |place: Place| Place { offset: start + place.offset, ..place };
        places.extend(piece.places.iter().map(|place| place.map(in_segment)));
        self.write(sink, &piece.bytes)?;
        self.open_values += piece.places.len() as u64;
        if self.is_full(self.open.len.into(), self.open_values) {
            self.end_segment(sink)?;
        }
        Ok(())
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

    /// Copies the live values out of the segments of `checkpoint` with the numbers `emptied`. A value
    /// is live if a compaction at `compacted` keeps it. A corrupt value is skipped and stays in its
    /// old segment, so that it cannot prevent a member from creating checkpoints.
    pub(super) fn move_values<S: Sink>(
        &mut self,
        sink: &mut S,
        checkpoint: &Checkpoint,
        emptied: &BTreeSet<u32>,
        compacted: Revision,
    ) -> Result<Vec<MovedValue>, S::Error> {
        let found = self.workers.map(&checkpoint.index().even_tasks(&self.workers), |blocks| {
            let mut live = Vec::new();
            let is_emptied = |segment| emptied.contains(&segment);
            checkpoint.visit_stored(blocks.clone(), is_emptied, |it| {
                if !is_garbage(&it.version, it.next, compacted) {
                    live.push((it.value, it.at, version_bytes(&it.version) as u32));
                }
            });
            live
        });
        let mut values: Vec<_> = found.into_iter().flatten().collect();
        values.sort_unstable_by_key(|(value, ..)| (value.place.segment, value.place.offset));
        // Values that have survived this long tend to outlive new ones, so they start a segment of
        // their own, unless the current segment is less than a quarter full.
        if !values.is_empty() && self.open.len >= self.full_bytes / 4 {
            self.end_segment(sink)?;
        }
        let places = self.append_all(
            sink,
            &values,
            |(value, ..)| value.place.len as usize,
            |values, piece| {
                let values: Vec<_> = values.iter().map(|(value, ..)| *value).collect();
                copy_values(checkpoint, &values, piece)
            },
        )?;
        let moved = values.iter().zip(places).filter_map(|(&(_, at, version_bytes), place)| {
            Some(MovedValue { at, place: place?, version_bytes: version_bytes.into() })
        });
        Ok(moved.collect())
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

/// Reads `values`, which are in file order, and adds them to `piece`.
fn copy_values(
    checkpoint: &Checkpoint,
    mut values: &[StoredValue],
    piece: &mut Piece,
) -> Result<(), ReadError> {
    let mut reader = checkpoint.reader();
    while let Some(StoredValue { place: first, .. }) = values.first() {
        let is_near = |value: &StoredValue| {
            value.place.segment == first.segment
                && value.place.end() <= first.offset + READ_BYTES_MAX
        };
        let near = values.split_off(..values.partition_point(is_near).max(1)).expect("in range");
        reader.expect(near);
        for value in near {
            match reader.read(value) {
                Ok(bytes) => _ = piece.push(value.version, &bytes),
                Err(ReadError::Corrupt(_)) => piece.places.push(None),
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}
