//! Recovery: reads a log from its oldest segment, finds its end, and distinguishes a torn tail (an
//! incomplete last write) from corruption. It never writes, but returns the blocks that must be
//! zeroed before the log is appended to. A record is stored as one or more frames, and a group
//! is the frames of one disk write.
//!
//! Frames form a chain: each contains the previous frame's checksum, and is valid only in the
//! segment that it was written to. The next frame is in one of three places: directly after the
//! last one (same group), at the next block (next group), or after the header of the next segment.
//! If it is in none of them, the log either ends here or is corrupt. Valid frames further on decide
//! which, because each stores in `acked_through` the latest sequence that was durable when it was
//! written:
//!
//! - If any has `acked_through` ≥ the missing sequence, that record was reported durable and has
//!   been lost. Recovery fails with [`Error::Corrupt`] and modifies nothing.
//! - [`Options::known_durable`] counts like such a frame, and still exists if all of them are lost.
//!   Recovery then fails with [`Error::Truncated`].
//! - Otherwise nothing shows that the missing records were reported durable, and they count as a
//!   torn write. If two writes were in flight, the later one may be complete; it is discarded along
//!   with the earlier one.
//!
//! Recovery reads every byte of every segment, as [`crate::Log::verify`] does. Corruption can erase a
//! stretch of any length, which then looks like free space, so only the frames after it show the loss.
//!
//! **Why a discarded tail never reappears.** `RecoveredState::voids` covers all blocks after the
//! end that contain their segment's *frame tag*, the value that marks its frames (see
//! `segment::Key`). The log durably zeroes them before it accepts a record, and continues at the
//! next block. If the power fails during zeroing, some of these blocks remain. None of them
//! continues the chain, so the next recovery discards them again.
//!
//! The block in which the chain ends is never overwritten, so a torn frame may remain in the rest
//! of that block. Such a frame cannot become complete later: its missing part would lie in the
//! following blocks, and a group written there starts with its own frames.
//!
//! The last recovered records may be readable without being durable. `Log::open` therefore syncs
//! them and writes an empty seal frame whose `acked_through` covers them.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use crate::area::{Area, ReceivedPart};
use crate::buffer::{BLOCK_BYTES, Buffer};
use crate::disk::Disk;
use crate::error::Error;
use crate::group::CarriedState;
use crate::options::Options;
use crate::record::{self, Frame, Sequence};
use crate::segment::{self, FIRST_FRAME, Key, SegmentHeader};

mod chain;
mod tail;

use chain::Chain;
use tail::{Suspect, Tail};

/// A recovered record.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    pub lane: u16,
    pub kind: u8,
    /// Whether this is carried state (see [`crate::Log::set_carry`]). Among the carried and
    /// ordinary records of one lane and kind, the last one wins.
    pub carry: bool,
    /// Carried state has the sequence of the preceding record.
    pub sequence: Sequence,
    /// The segment in which it begins.
    pub segment: u64,
    /// A slice of the segment's buffer, which stays allocated until the last such slice is dropped.
    /// A record that spans segments has its own allocation.
    pub payload: &'a Bytes,
}

/// The size and extent of a log that has been read, and whether it ended in a torn write. Returned
/// by [`crate::Log::open`] and [`crate::Log::verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoverySummary {
    pub records: u64,
    /// Frames of carried state, which `records` does not count.
    pub carries: u64,
    /// Payload bytes of the records and the carried state.
    pub bytes: u64,
    /// Bytes of the segments up to the end of the log, padding included.
    pub used_bytes: u64,
    pub segments: u64,
    pub oldest_segment: u64,
    /// The sequence of the latest complete record.
    pub latest: Sequence,
    /// Where a torn tail was discarded, if there was one.
    pub torn: Option<TornTail>,
}

/// The start of a discarded torn tail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    pub file: String,
    pub offset_bytes: u64,
}

/// Blocks after the end of the log that must be zeroed before appending. They are unrelated to the
/// void records of replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Void {
    pub(crate) segment: u64,
    pub(crate) from_bytes: u64,
    pub(crate) to_bytes: u64,
}

/// The recovered state from which the log resumes.
#[derive(Debug, Default)]
pub(crate) struct RecoveredState {
    pub(crate) recovered: RecoverySummary,
    pub(crate) headers: Vec<SegmentHeader>,
    /// Index in `headers` of the segment with the last frame.
    pub(crate) current: usize,
    /// The block-aligned offset at which the next group will be written.
    pub(crate) offset_bytes: u64,
    /// Checksum of the last frame.
    pub(crate) previous_crc: u32,
    /// The sequence of the latest record that has begun, complete or not.
    pub(crate) begun: u64,
    /// The highest `acked_through` in the chain.
    pub(crate) acked_through: u64,
    pub(crate) voids: Vec<Void>,
    /// The latest segment with a complete head (its carried state and one more frame), or 0.
    pub(crate) headed: u64,
    pub(crate) carried: CarriedState,
    /// Maps each segment to the sequence of the first record that begins in it or later.
    pub(crate) begins: BTreeMap<u64, u64>,
}

/// Reads the segments in order and passes each complete record to `visit`. Fails like
/// [`crate::Log::open`], possibly after calling `visit`.
pub(crate) fn recover<D: Disk>(
    disk: &mut D,
    options: &Options,
    visit: &mut dyn FnMut(Record<'_>),
) -> Result<RecoveredState, Error> {
    let headers = headers(disk, options)?;
    let mut chain = Chain::new(headers.first().map_or(1, |header| header.segment));
    let mut found = RecoveredState {
        recovered: RecoverySummary {
            segments: headers.len() as u64,
            oldest_segment: headers.first().map_or(0, |header| header.segment),
            ..RecoverySummary::default()
        },
        offset_bytes: FIRST_FRAME,
        headers,
        ..RecoveredState::default()
    };
    let mut tail = Tail::default();
    let mut area: Option<Area> = None;
    for index in 0..found.headers.len() {
        let header = found.headers[index];
        let mut reader = SegmentReader { header, index, at: FIRST_FRAME, entered: false };
        let bytes = usize::try_from(header.segment_bytes).expect("at most 1 GiB");
        let unread = match area.take() {
            Some(area) => area.reuse(bytes),
            None => Area::new(bytes),
        };
        let mut on_data = |arrived: &mut ReceivedPart<'_>| {
            reader.on_data(arrived, &mut chain, &mut tail, &mut found, visit);
        };
        let read = disk.read_through(header.segment, unread, &mut on_data);
        let (read, mut filled) = read.map_err(|source| {
            Error::io("read", segment::file_name(options.log, header.segment), 0, source)
        })?;
        if reader.entered {
            filled.release_remainder();
        }
        area = Some(filled);
        if read < bytes {
            // The file ended before the size that its header states.
            return Err(Error::corrupt(options.log, header.segment, read as u64, None));
        }
    }
    tail.check_for_data_loss(&chain, &found, options)?;
    if options.known_durable >= chain.missing() {
        let segment = found.headers.get(found.current).map_or(1, |header| header.segment);
        return Err(Error::Truncated {
            file: segment::file_name(options.log, segment),
            offset_bytes: found.offset_bytes,
            durable: options.known_durable,
        });
    }
    found.recovered.torn = tail.torn(options);
    found.recovered.latest = Sequence(chain.completed);
    let before = found.headers.iter().take(found.current).map(|header| header.segment_bytes);
    found.recovered.used_bytes = before.sum::<u64>() + found.offset_bytes;
    found.voids = tail.voids;
    found.previous_crc = chain.previous_crc;
    found.begun = chain.begun;
    found.acked_through = chain.acked_through;
    found.headed = chain.headed;
    Ok(found)
}

/// Follows the chain through one segment while its bytes arrive, then searches the bytes after it.
#[derive(Debug)]
struct SegmentReader {
    header: SegmentHeader,
    /// The segment's index in [`RecoveredState::headers`].
    index: usize,
    /// The offset in this segment at which the chain's last frame ends.
    at: u64,
    /// Whether the chain continues in this segment.
    entered: bool,
}

impl SegmentReader {
    /// Processes the bytes that have arrived. A partially read frame looks the same as the end of
    /// the log, so the end is only certain once the whole segment has arrived.
    fn on_data(
        &mut self,
        arrived: &mut ReceivedPart<'_>,
        chain: &mut Chain,
        tail: &mut Tail,
        found: &mut RecoveredState,
        visit: &mut dyn FnMut(Record<'_>),
    ) {
        let header = self.header;
        let key = self.header.key();
        let is_complete = arrived.range().end as u64 == header.segment_bytes;
        if !self.entered {
            let continues = chain.continues_at(Window::of(arrived), FIRST_FRAME, key);
            self.entered = match self.index {
                // The chain starts in the oldest segment, even if that segment has no frames.
                0 => continues || is_complete,
                // The chain skips no segment. If the oldest one had no valid frame and the chain is
                // therefore not `known`, any valid frame would seem to continue it.
                _ => chain.known && continues && tail.missing.is_none(),
            };
            if self.entered {
                // The chain continues here, so the bytes after the previous segment's last frame
                // were unused space and not the log's tail.
                *tail = Tail::default();
                found.current = self.index;
                let begin = chain.next_begin(Window::of(arrived), key);
                found.begins.insert(header.segment, begin);
            }
        }
        if self.entered {
            self.at = chain.walk(Window::of(arrived), self.at, &header);
            if is_complete {
                chain.keep_open_part(Window::of(arrived));
                found.offset_bytes = self.at.next_multiple_of(BLOCK_BYTES as u64);
                tail.search(&Window::of(arrived), &header, self.at);
            }
            chain.hand_out(arrived, self.at, found, visit);
        } else if is_complete {
            let window = Window::of(arrived);
            if let Some(first) = window.decode(FIRST_FRAME, key)
                && first.header.belongs_at(FIRST_FRAME)
            {
                // This segment starts with a valid frame that does not continue the chain, so the
                // missing frames are in an earlier segment.
                let current = found.headers[found.current].segment;
                tail.suspect.get_or_insert(Suspect::at(current, found.offset_bytes));
            }
            tail.search(&window, &header, FIRST_FRAME);
            tail.missing.get_or_insert(self.index);
        }
    }
}

/// The bytes of a segment that have been read from disk but not yet passed to the visitor.
#[derive(Debug)]
struct Window<'a> {
    /// The offset of `bytes` in the segment.
    from: usize,
    bytes: &'a mut [u8],
}

impl<'a> Window<'a> {
    fn of(arrived: &'a mut ReceivedPart<'_>) -> Window<'a> {
        Window { from: arrived.range().start, bytes: arrived.bytes() }
    }

    /// The valid frame at this offset of the segment. Does not check whether it belongs there.
    fn decode(&self, at: u64, key: Key) -> Option<Frame<'_>> {
        record::decode(self.bytes, usize::try_from(at).ok()?.checked_sub(self.from)?, key)
    }

    fn get(&self, range: Range<usize>) -> &[u8] {
        &self.bytes[range.start - self.from..range.end - self.from]
    }
}

/// The headers of all segments, in order and without gaps.
fn headers<D: Disk>(disk: &mut D, options: &Options) -> Result<Vec<SegmentHeader>, Error> {
    let mut files = disk.list().map_err(|source| Error::io("list", "", 0, source))?;
    files.sort_unstable_by_key(|file| file.segment);
    let mut headers: Vec<SegmentHeader> = Vec::with_capacity(files.len());
    let mut block = Buffer::zeroed(BLOCK_BYTES);
    for file in files {
        if let Some(before) = headers.last()
            && file.segment != before.segment + 1
        {
            return Err(Error::Missing {
                file: segment::file_name(options.log, before.segment + 1),
            });
        }
        let read = disk.read(file.segment, 0, &mut block).map_err(|source| {
            Error::io("read", segment::file_name(options.log, file.segment), 0, source)
        })?;
        let header = SegmentHeader::decode(&block[..read], options, file.segment)?;
        if header.segment_bytes != file.bytes {
            // The file was synced at its full size before it was renamed, so this is not a torn
            // write.
            let offset_bytes = file.bytes.min(header.segment_bytes);
            return Err(Error::corrupt(options.log, file.segment, offset_bytes, None));
        }
        headers.push(header);
    }
    Ok(headers)
}

impl RecoveredState {
    /// Counts a record, keeps `carried` up to date, and passes the record to `visit`. An ordinary
    /// record replaces the carried state of its lane and kind, if there is any.
    fn hand_out(&mut self, record: Record<'_>, visit: &mut dyn FnMut(Record<'_>)) {
        let lane_and_kind = (record.lane, record.kind);
        if record.carry {
            self.recovered.carries += 1;
            self.carried.insert(lane_and_kind, record.payload[..].into());
        } else {
            self.recovered.records += 1;
            if let Some(state) = self.carried.get_mut(&lane_and_kind) {
                *state = record.payload[..].into();
            }
        }
        self.recovered.bytes += record.payload.len() as u64;
        visit(record);
    }
}
