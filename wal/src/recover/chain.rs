//! Reassembles frames into records during recovery. Each frame has the previous one's checksum, so
//! they form a *checksum chain*. A record is open from its first frame until its last one has been
//! read. The module `record` defines groups, seals and `acked_through`; `Log::set_carry` explains
//! carried state.

use std::ops::Range;

use super::{Record, RecoveredState, Window};
use crate::area::ReceivedPart;
use crate::buffer::BLOCK_BYTES;
use crate::record::{self, CARRY, FIRST, Frame, HEADER_BYTES, Header, LAST, SEAL, Sequence};
use crate::segment::{FIRST_FRAME, Key, SegmentHeader};

/// Whether a record is partially read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(super) enum PartialRecord {
    /// No record is open: the next frame starts a new one.
    #[default]
    Nothing,
    /// A record is open: its first frame was read, but not its last.
    Part,
    /// The chain starts after recycled segments, so it may start in the middle of a record. The
    /// remaining frames of such a record are skipped.
    Orphan,
}

/// The chain of frames that was read so far.
#[derive(Debug, Default)]
pub(super) struct Chain {
    /// Whether `previous_crc` and `begun` are valid. If the log's first segments were recycled,
    /// these two fields are unknown until the first frame is read.
    pub(super) known: bool,
    pub(super) previous_crc: u32,
    /// The latest segment whose carried state was read completely.
    pub(super) carried: u64,
    /// The latest segment with a complete head: its carried state and one frame after it.
    pub(super) headed: u64,
    /// The sequence of the latest record that has begun, complete or not.
    pub(super) begun: u64,
    /// The sequence of the latest complete record.
    pub(super) completed: u64,
    /// The highest `acked_through` in the frames read so far.
    pub(super) acked_through: u64,
    pub(super) open: PartialRecord,
    /// The part of the open record's payload that was in earlier segments.
    earlier_payload: Vec<u8>,
    /// The offsets, in the current segment, of the open record's payload read there so far.
    current_payload: Range<usize>,
    /// The segment in which the open record begins.
    open_segment: u64,
    /// Complete records of this segment that were not passed to the visitor yet.
    complete_records: Vec<CompleteRecord>,
}

#[derive(Debug)]
struct CompleteRecord {
    lane: u16,
    kind: u8,
    carry: bool,
    sequence: u64,
    segment: u64,
    payload: Payload,
}

#[derive(Debug)]
enum Payload {
    /// Bytes of the current segment.
    Here(Range<usize>),
    /// The record began in an earlier segment.
    Joined(Vec<u8>),
}

impl Chain {
    pub(super) fn new(first_segment: u64) -> Chain {
        Chain { known: first_segment == 1, ..Chain::default() }
    }

    /// The sequence of the first record that is missing or incomplete, if the chain ends here.
    pub(super) fn missing(&self) -> u64 {
        match self.open {
            PartialRecord::Nothing => self.begun + 1,
            PartialRecord::Part | PartialRecord::Orphan => self.begun,
        }
    }

    pub(super) fn continues_at(&self, window: Window<'_>, at: u64, key: Key) -> bool {
        self.next(&window, at, key).is_some()
    }

    /// The frame at `at`, if it is valid and the next one in the chain.
    fn next<'a>(&self, window: &'a Window<'_>, at: u64, key: Key) -> Option<Frame<'a>> {
        let frame = window.decode(at, key)?;
        let header = &frame.header;
        // Only the first frame of an appended record advances the sequence. Seals, carried state
        // and a record's later frames repeat the sequence of the last record begun.
        let follows = match header.flags {
            SEAL => header.sequence == self.begun,
            flags if flags & CARRY != 0 => header.sequence == self.begun,
            flags if flags & FIRST != 0 => header.sequence == self.begun + 1,
            _ => header.sequence == self.begun && self.open != PartialRecord::Nothing,
        };
        let follows = !self.known || (follows && header.previous == self.previous_crc);
        if follows && header.belongs_at(at) { Some(frame) } else { None }
    }

    /// The sequence of the first record that begins in this segment or a later one. `window` must
    /// hold the start of the segment.
    pub(super) fn next_begin(&self, window: Window<'_>, key: Key) -> u64 {
        match self.next(&window, FIRST_FRAME, key) {
            Some(frame) if frame.header.flags & FIRST != 0 => frame.header.sequence,
            Some(frame) => frame.header.sequence + 1,
            None => self.begun + 1,
        }
    }

    /// Follows the chain from `at` through the bytes that have arrived, and returns the end of the
    /// last frame. Makes a multi-frame record contiguous by moving its payloads over the headers
    /// between them. The caller must then call [`Chain::hand_out`] to deliver the complete records.
    pub(super) fn walk(
        &mut self,
        mut window: Window<'_>,
        mut at: u64,
        header: &SegmentHeader,
    ) -> u64 {
        let key = header.key();
        loop {
            // The next frame continues the group, or starts a new group at the next block.
            let block = at.next_multiple_of(BLOCK_BYTES as u64);
            let places = [at, block];
            let next =
                places.iter().find_map(|&place| Some((place, self.next(&window, place, key)?)));
            let Some((place, frame)) = next else { return at };
            let frame_header = frame.header;
            let crc = frame.crc;
            let len_bytes = frame.payload.len();
            let begin = place as usize + HEADER_BYTES;
            self.accept(&frame_header, crc, begin..begin + len_bytes, header.segment, &mut window);
            at = place + record::frame_bytes(len_bytes) as u64;
        }
    }

    /// Copies the open record's bytes out of the current segment, before moving on to the next.
    pub(super) fn keep_open_part(&mut self, window: Window<'_>) {
        if !self.current_payload.is_empty() {
            self.earlier_payload
                .extend_from_slice(window.get(std::mem::take(&mut self.current_payload)));
        }
    }

    /// Passes the complete records before `at` to `visit`.
    pub(super) fn hand_out(
        &mut self,
        arrived: &mut ReceivedPart<'_>,
        at: u64,
        found: &mut RecoveredState,
        visit: &mut dyn FnMut(Record<'_>),
    ) {
        let from = arrived.range().start;
        let at = usize::try_from(at).expect("at most 1 GiB").min(arrived.range().end);
        // Keep the bytes of an open record in `arrived`, where they are still writable. The
        // payloads of its later frames are moved there, to form one contiguous payload.
        let end = if self.current_payload.is_empty() { at } else { self.current_payload.start };
        let bytes = arrived.hand_out(end.max(from));
        for complete in self.complete_records.drain(..) {
            let payload = match complete.payload {
                Payload::Here(range) => bytes.slice(range.start - from..range.end - from),
                Payload::Joined(bytes) => bytes.into(),
            };
            let record = Record {
                lane: complete.lane,
                kind: complete.kind,
                carry: complete.carry,
                sequence: Sequence(complete.sequence),
                segment: complete.segment,
                payload: &payload,
            };
            found.hand_out(record, visit);
        }
    }

    fn accept(
        &mut self,
        header: &Header,
        crc: u32,
        payload: Range<usize>,
        segment: u64,
        window: &mut Window<'_>,
    ) {
        // If earlier segments were recycled, the first frame that is read defines where the chain
        // starts. Record `begun` began in a recycled segment, and may continue in this one, so it
        // does not count as complete yet.
        if !self.known {
            self.known = true;
            self.begun = header.sequence - u64::from(header.flags & FIRST != 0);
            self.completed = self.begun.saturating_sub(1);
            self.open = PartialRecord::Orphan;
        }
        self.previous_crc = crc;
        let is_carry = header.flags & CARRY != 0;
        // The carried state is complete at its `LAST` frame. If the segment's first frame is not
        // carried state, the segment has none, which also counts as complete.
        let completes_carried_state =
            if is_carry { header.flags & LAST != 0 } else { header.belongs_at(FIRST_FRAME) };
        if completes_carried_state {
            self.carried = segment;
        }
        if !is_carry && self.carried == segment {
            self.headed = segment;
        }
        self.acked_through = self.acked_through.max(header.acked_through);
        match header.flags {
            SEAL => {
                // A seal is written only when no record is queued, so no record continues after it.
                // If a record is still a `Part`, a crash interrupted it, and it is dropped.
                self.open = PartialRecord::Nothing;
                self.current_payload = 0..0;
                self.completed = self.completed.max(header.acked_through);
            }
            _ if is_carry => self.push_complete(header, segment, Payload::Here(payload)),
            _ => self.accept_part(header, payload, segment, window),
        }
    }

    fn accept_part(
        &mut self,
        header: &Header,
        payload: Range<usize>,
        segment: u64,
        window: &mut Window<'_>,
    ) {
        let first = header.flags & FIRST != 0;
        let last = header.flags & LAST != 0;
        if first {
            // A new record starts. If the previous one is still a `Part`, a crash interrupted it
            // and it was abandoned. If it is an `Orphan`, it ended in a recycled segment, so it is
            // complete.
            if self.open == PartialRecord::Orphan {
                self.completed = self.begun;
            }
            self.begun = header.sequence;
            self.open = PartialRecord::Part;
            self.earlier_payload.clear();
            self.current_payload = 0..0;
            self.open_segment = segment;
        }
        if self.open == PartialRecord::Part {
            if self.current_payload.is_empty() {
                self.current_payload = payload;
            } else {
                let end = self.current_payload.end - window.from;
                self.current_payload.end += payload.len();
                let payload = payload.start - window.from..payload.end - window.from;
                window.bytes.copy_within(payload, end);
            }
            if last {
                let here = std::mem::take(&mut self.current_payload);
                let payload = if self.earlier_payload.is_empty() {
                    Payload::Here(here)
                } else {
                    self.earlier_payload.extend_from_slice(window.get(here));
                    Payload::Joined(std::mem::take(&mut self.earlier_payload))
                };
                self.push_complete(header, self.open_segment, payload);
            }
        }
        if last {
            self.open = PartialRecord::Nothing;
            self.completed = header.sequence;
        }
    }

    fn push_complete(&mut self, header: &Header, segment: u64, payload: Payload) {
        self.complete_records.push(CompleteRecord {
            lane: header.lane,
            kind: header.kind,
            carry: header.flags & CARRY != 0,
            sequence: header.sequence,
            segment,
            payload,
        });
    }
}
