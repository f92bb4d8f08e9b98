//! Examines the *log tail*: the bytes after the last frame of the checksum chain. It is empty,
//! holds a torn write, or holds valid frames which prove that records reported durable are missing.
//! The parent module defines the chain, `acked_through` and a segment's tag.

use super::{Chain, RecoveredState, TornTail, Void, Window};
use crate::buffer::BLOCK_BYTES;
use crate::error::Error;
use crate::options::Options;
use crate::record::{self, FRAME_ALIGN, HEADER_BYTES};
use crate::segment::{self, SegmentHeader};

/// What the searches of the tail have found so far.
#[derive(Debug, Default)]
pub(super) struct Tail {
    /// Index in `RecoveredState::headers` of the first segment that does not continue the chain.
    pub(super) missing: Option<usize>,
    /// The highest `acked_through` in any valid frame of the tail.
    pub(super) acked_through: u64,
    /// The blocks that contain the tail's frames, and must be zeroed.
    pub(super) voids: Vec<Void>,
    pub(super) suspect: Option<Suspect>,
}

/// Where the chain breaks. It is reported as the location of a torn write or of corruption.
#[derive(Clone, Copy, Debug)]
pub(super) struct Suspect {
    segment: u64,
    offset_bytes: u64,
    /// The lane in the frame header at that offset, if there is a header.
    lane: Option<u16>,
}

impl Suspect {
    pub(super) fn at(segment: u64, offset_bytes: u64) -> Suspect {
        Suspect { segment, offset_bytes, lane: None }
    }
}

impl Tail {
    /// Searches `window` for frames from offset `start` on, and updates `acked_through` and
    /// `suspect`. `start` is the end of the chain, or a block boundary after it. Adds the blocks up
    /// to the last frame found to `voids`. If `start` is inside a block, that block is left out,
    /// because it also holds frames of the chain.
    pub(super) fn search(&mut self, window: &Window<'_>, header: &SegmentHeader, start: u64) {
        let key = header.key();
        let from = window.from;
        let start = usize::try_from(start).expect("at most 1 GiB");
        let boundary = start.next_multiple_of(BLOCK_BYTES);
        // The end of the last valid frame, or of the last invalid header with this segment's tag.
        let mut tagged_to = start;
        let mut at = start;
        while at + HEADER_BYTES <= from + window.bytes.len() {
            if !record::has_tag(window.bytes, at - from, key) {
                at += FRAME_ALIGN;
                continue;
            }
            if let Some(frame) = record::decode(window.bytes, at - from, key) {
                self.acked_through = self.acked_through.max(frame.header.acked_through);
                at += record::frame_bytes(frame.payload.len());
            } else {
                at += HEADER_BYTES;
            }
            tagged_to = at;
        }
        self.locate_suspect(window, header, start, tagged_to > start);
        let to = tagged_to.next_multiple_of(BLOCK_BYTES);
        if to > boundary {
            self.voids.push(Void {
                segment: header.segment,
                from_bytes: boundary as u64,
                to_bytes: to as u64,
            });
        }
    }

    /// Sets `suspect` to where the chain's next frame should have been, unless it is already set.
    /// If non-zero bytes directly follow `start` in the same block, that place is `start`. If not,
    /// but the segment's tag was found further on (`tagged`), it is the first block boundary from
    /// `start` on. Otherwise this segment ends cleanly, and any break is in a later segment.
    fn locate_suspect(
        &mut self,
        window: &Window<'_>,
        header: &SegmentHeader,
        start: usize,
        tagged: bool,
    ) {
        if self.suspect.is_some() {
            return;
        }
        let boundary = start.next_multiple_of(BLOCK_BYTES);
        let remains = window.get(start..boundary.min(start + HEADER_BYTES));
        let at = if remains.iter().any(|&byte| byte != 0) {
            start
        } else if tagged {
            boundary
        } else {
            return;
        };
        let here = at - window.from;
        let mut suspect = Suspect::at(header.segment, at as u64);
        if record::has_tag(window.bytes, here, header.key()) {
            suspect.lane = Some(record::header(&window.bytes[here..]).lane);
        }
        self.suspect = Some(suspect);
    }

    /// Fails with [`Error::Corrupt`] if a record that was reported durable is missing.
    pub(super) fn check_for_data_loss(
        &self,
        chain: &Chain,
        found: &RecoveredState,
        options: &Options,
    ) -> Result<(), Error> {
        // A segment is recycled only after a later one has a durable head (its carried state and
        // one more frame). So if segments were recycled but no complete head was found, data was
        // lost. Data was also lost if a frame in the tail says that the first missing record was
        // durable.
        let oldest = found.headers.first().map_or(1, |header| header.segment);
        let headless = oldest > 1 && chain.headed == 0;
        if !headless && self.acked_through < chain.missing() {
            return Ok(());
        }
        let current = found.headers[found.current].segment;
        let Suspect { segment, offset_bytes, lane } =
            self.suspect.unwrap_or(Suspect::at(current, found.offset_bytes));
        Err(Error::corrupt(options.log, segment, offset_bytes, lane))
    }

    pub(super) fn torn(&self, options: &Options) -> Option<TornTail> {
        let Suspect { segment, offset_bytes, .. } = self.suspect?;
        Some(TornTail { file: segment::file_name(options.log, segment), offset_bytes })
    }
}
