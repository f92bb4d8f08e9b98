//! Chooses the size of new segments and the total size of the spare files, which are kept for
//! reuse. Both adapt to the bytes written per *cycle*, the interval between two of the caller's
//! checkpoints.
//!
//! The size is chosen so that a cycle fills two to six segments, whose files the next cycle reuses.
//! Smaller segments would cost more CPU for each byte. Larger ones would waste space, because the
//! oldest, the current and the next segment are only partly used.

use super::Log;
use crate::buffer::BLOCK_BYTES;
use crate::disk::Disk;
use crate::error::Error;

/// The segment size doubles if a cycle fills more segments than this.
const CYCLE_SEGMENTS_MAX: u64 = 6;
/// The segment size halves if a cycle fills fewer segments than this.
const CYCLE_SEGMENTS_MIN: u64 = 2;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Cycle {
    /// [`Stats::bytes`](super::Stats::bytes) when the current cycle began.
    began_bytes: u64,
    /// Bytes written in the previous cycle.
    previous_bytes: u64,
}

impl<D: Disk> Log<D> {
    /// Notifies the log of a checkpoint. Call this before [`Log::recycle_below`]. The log assumes
    /// that the next cycle writes as much as the one that just finished, and chooses the size of
    /// new segments and the total size of the spare files accordingly.
    pub fn end_cycle(&mut self) -> Result<(), Error> {
        self.check()?;
        let previous_bytes = self.stats.bytes - self.cycle.began_bytes;
        self.cycle = Cycle { began_bytes: self.stats.bytes, previous_bytes };
        // Allow enough spare files for a cycle that writes 50 % more.
        let result = self.disk.limit_spares(previous_bytes + previous_bytes / 2);
        self.io("remove a spare of", self.current.header.segment, 0, result)
    }

    /// The size of the next segment, given that the last one has `last_bytes`. It is based on the
    /// previous cycle, or on the current cycle if that has already written more. After a failure to
    /// create a segment, the size does not grow, so that the log's user knows how much space to
    /// free for the retry.
    pub(super) fn next_segment_bytes(&self, last_bytes: u64) -> u64 {
        let cycle_bytes = self.cycle.previous_bytes.max(self.stats.bytes - self.cycle.began_bytes);
        let bytes = if cycle_bytes > CYCLE_SEGMENTS_MAX * last_bytes && !self.is_prepare_blocked() {
            2 * last_bytes
        } else if cycle_bytes < CYCLE_SEGMENTS_MIN * last_bytes {
            (last_bytes / 2).next_multiple_of(BLOCK_BYTES as u64)
        } else {
            last_bytes
        };
        bytes.clamp(self.options.first_segment_bytes(), self.options.segment_bytes)
    }
}
