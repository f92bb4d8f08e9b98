//! The size of new segments, and how many retired ones are kept. Both follow what the log writes in a *cycle*: the time
//! between two checkpoints of the caller.
//!
//! A cycle fills two to six segments, whose files the next one reuses. Smaller segments would cost more CPU for each
//! byte. Larger ones would waste space: the oldest, the current and the next segment are only partly used.

use super::Log;
use crate::buffer::BLOCK_BYTES;
use crate::disk::Disk;
use crate::error::Error;

/// Segments are doubled if a cycle fills more of them.
const CYCLE_SEGMENTS_MAX: u64 = 6;
/// Segments are halved if a cycle fills fewer of them.
const CYCLE_SEGMENTS_MIN: u64 = 2;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cycle {
    /// [`Stats::bytes`](super::Stats::bytes) when the current cycle began.
    began_bytes: u64,
    /// Bytes that the previous cycle wrote.
    previous_bytes: u64,
}

impl<D: Disk> Log<D> {
    /// Tells the log that the caller has made a checkpoint. Call it before [`Log::recycle_below`]. From now on the log
    /// keeps only as many retired files as a cycle like the last one needs, and adapts the size of new segments to it.
    ///
    /// # Errors
    /// [`Error::Io`]; the log has failed then.
    pub fn end_cycle(&mut self) -> Result<(), Error> {
        self.check()?;
        let previous_bytes = self.stats.bytes - self.cycle.began_bytes;
        self.cycle = Cycle { began_bytes: self.stats.bytes, previous_bytes };
        let result = self.disk.limit_spares(previous_bytes + previous_bytes / 2);
        self.io("remove a spare of", self.current.header.segment, 0, result)
    }

    /// Size of the segment after one of `last_bytes`. On a full disk it is never larger, so that the caller knows how
    /// much space to reserve.
    pub(super) fn next_segment_bytes(&self, last_bytes: u64) -> u64 {
        let cycle_bytes = self.cycle.previous_bytes.max(self.stats.bytes - self.cycle.began_bytes);
        let bytes = if cycle_bytes > CYCLE_SEGMENTS_MAX * last_bytes && !self.is_refused() {
            2 * last_bytes
        } else if cycle_bytes < CYCLE_SEGMENTS_MIN * last_bytes {
            (last_bytes / 2).next_multiple_of(BLOCK_BYTES as u64)
        } else {
            last_bytes
        };
        bytes.clamp(self.options.first_segment_bytes(), self.options.segment_bytes)
    }
}
