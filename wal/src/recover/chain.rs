//! Reassembles frames into records during recovery. Each frame has the previous one's checksum, so
//! they form a *chain*. A record is *open* from its first frame until its last one has been read.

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
    /// A record is open, and its first frame was read.
    Part,
    /// A record may have begun in a recycled segment. Its remaining frames are skipped.
    Orphan,
}

/// The chain of frames that was read so far.
#[derive(Debug, Default)]
pub(super) struct Chain {
    /// Whether `previous` and `begun` are valid. If the oldest segments were recycled, they are
    /// unknown until the first frame is read.
    pub(super) known: bool,
    pub(super) previous: u32,
    /// The latest segment whose carried state was read completely.
    pub(super) carried: u64,
    /// The latest segment with a complete head: its carried state and one frame after it.
    pub(super) headed: u64,
    /// The latest sequence started.
    pub(super) begun: u64,
    /// The sequence of the latest complete record.
    pub(super) whole: u64,
    pub(super) acked_through: u64,
    pub(super) open: PartialRecord,
    /// The payload of the open record so far: the part from earlier segments, the range of the part
    /// in this segment, and the segment in which the record begins.
    pub(super) parts: Vec<u8>,
    pub(super) here: Range<usize>,
    pub(super) parts_segment: u64,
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

    /// The oldest sequence that is missing if no further frame is found.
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
        let follows = match header.flags {
            SEAL => header.sequence == self.begun,
            flags if flags & CARRY != 0 => header.sequence == self.begun,
            flags if flags & FIRST != 0 => header.sequence == self.begun + 1,
            _ => header.sequence == self.begun && self.open != PartialRecord::Nothing,
        };
        let follows = !self.known || (follows && header.previous == self.previous);
        (follows && header.belongs_at(at)).then_some(frame)
    }

    /// The first sequence that begins in this segment or in a later one.
    pub(super) fn next_begin(&self, window: Window<'_>, key: Key) -> u64 {
        let first = self.next(&window, FIRST_FRAME, key);
        first.map_or(self.begun + 1, |frame| {
            frame.header.sequence + u64::from(frame.header.flags & FIRST == 0)
        })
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
            let block = at.next_multiple_of(BLOCK_BYTES as u64);
            let places = [at, block];
            let next =
                places.iter().find_map(|&place| Some((place, self.next(&window, place, key)?)));
            let Some((place, frame)) = next else { return at };
            let (header_of, crc, len_bytes) = (frame.header, frame.crc, frame.payload.len());
            let begin = place as usize + HEADER_BYTES;
            self.accept(&header_of, crc, begin..begin + len_bytes, header.segment, &mut window);
            at = place + record::frame_bytes(len_bytes) as u64;
        }
    }

    /// Copies the open record's bytes out of the current segment, before moving on to the next.
    pub(super) fn keep_open_part(&mut self, window: Window<'_>) {
        if !self.here.is_empty() {
            self.parts.extend_from_slice(window.get(std::mem::take(&mut self.here)));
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
        let bytes =
            arrived.hand_out(if self.here.is_empty() { at } else { self.here.start }.max(from));
        for whole in self.complete_records.drain(..) {
            let payload = match whole.payload {
                Payload::Here(range) => bytes.slice(range.start - from..range.end - from),
                Payload::Joined(bytes) => bytes.into(),
            };
            let record = Record {
                lane: whole.lane,
                kind: whole.kind,
                carry: whole.carry,
                sequence: Sequence(whole.sequence),
                segment: whole.segment,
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
        if !self.known {
            self.known = true;
            self.begun = header.sequence - u64::from(header.flags & FIRST != 0);
            self.whole = self.begun.saturating_sub(1);
            self.open = PartialRecord::Orphan;
        }
        self.previous = crc;
        let is_carry = header.flags & CARRY != 0;
        let ends_head =
            if is_carry { header.flags & LAST != 0 } else { header.belongs_at(FIRST_FRAME) };
        if ends_head {
            self.carried = segment;
        }
        if !is_carry && self.carried == segment {
            self.headed = segment;
        }
        self.acked_through = self.acked_through.max(header.acked_through);
        match header.flags {
            SEAL => {
                // A seal is only written when no record is queued, so the open record was
                // abandoned.
                self.open = PartialRecord::Nothing;
                self.here = 0..0;
                self.whole = self.whole.max(header.acked_through);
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
                self.whole = self.begun;
            }
            self.begun = header.sequence;
            self.open = PartialRecord::Part;
            self.parts.clear();
            self.here = 0..0;
            self.parts_segment = segment;
        }
        if self.open == PartialRecord::Part {
            if self.here.is_empty() {
                self.here = payload;
            } else {
                let end = self.here.end - window.from;
                self.here.end += payload.len();
                let payload = payload.start - window.from..payload.end - window.from;
                window.bytes.copy_within(payload, end);
            }
            if last {
                let here = std::mem::take(&mut self.here);
                let payload = if self.parts.is_empty() {
                    Payload::Here(here)
                } else {
                    self.parts.extend_from_slice(window.get(here));
                    Payload::Joined(std::mem::take(&mut self.parts))
                };
                self.push_complete(header, self.parts_segment, payload);
            }
        }
        if last {
            self.open = PartialRecord::Nothing;
            self.whole = header.sequence;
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
