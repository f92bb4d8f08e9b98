//! Handling of a full disk. The next segment is created (prepared) ahead of time. If there is no
//! space for it, the log continues in the current segment and retries the creation. Records that do
//! not fit wait in memory. Running out of file descriptors is handled the same way.

use super::Log;
use crate::disk::Disk;
use crate::error::Error;

/// After a failure, creating the next segment is retried each time another 1/8 of the current one
/// has been written. Retiring a segment and `retry_prepare_next` also cause a retry.
const RETRY_FRACTION: u64 = 8;

#[derive(Clone, Debug)]
pub(super) struct PrepareFailure {
    error: Error,
    /// The write offset in the current segment at the time of the failure.
    offset_bytes: u64,
}

impl<D: Disk> Log<D> {
    /// Whether the next segment could not be created. Records are still written while the current
    /// segment has space.
    pub fn is_prepare_blocked(&self) -> bool {
        self.prepare_failure.is_some()
    }

    /// Whether the next segment could not be created for lack of file descriptors rather than
    /// space. False while a retry is in flight.
    pub fn is_out_of_descriptors(&self) -> bool {
        let Some(failure) = &self.prepare_failure else { return false };
        self.preparing.is_none() && !failure.error.is_full()
    }

    /// Whether writes are stalled until the next segment can be created.
    pub fn is_stuck(&self) -> bool {
        self.is_prepare_blocked()
            && self.preparing.is_none()
            && self.pending()
            && self.in_flight.is_empty()
    }

    /// Retries creating the next segment if the last attempt failed. Call this when space or
    /// descriptors may have been freed.
    pub fn retry_prepare_next(&mut self) -> Result<(), Error> {
        self.check()?;
        // An attempt that is in flight may have started before the space was freed. If it fails, it
        // must be retried immediately.
        self.retry_prepare = self.preparing.is_some();
        if self.is_prepare_blocked() { self.prepare_next() } else { Ok(()) }
    }

    /// Stops waiting for space or descriptors. If the last attempt to create the next segment
    /// failed, its error becomes the log's permanent error and is returned. Pending records are
    /// then dropped without ever being reported durable. Otherwise this does nothing.
    pub fn give_up(&mut self) -> Result<(), Error> {
        self.check()?;
        let Some(failure) = &self.prepare_failure else { return Ok(()) };
        self.fail_on_error(Err(failure.error.clone()))
    }

    /// Sets whether recycled segment files are kept for reuse, which avoids zero-filling. `false`
    /// also removes the existing spares, to free space on a full disk.
    pub fn keep_spares(&mut self, keep: bool) -> Result<(), Error> {
        self.check()?;
        let result = self.disk.keep_spares(keep);
        self.io("remove a spare of", self.current.header.segment, 0, result)
    }

    pub(super) fn record_prepare_failure(&mut self, error: Error) {
        let offset_bytes = self.current.offset_bytes;
        self.preparing = None;
        self.stats.segments_failed += u64::from(error.is_full());
        self.prepare_failure = Some(PrepareFailure { error, offset_bytes });
    }

    /// Whether to request the next segment now. Rate-limits retries after a failure.
    pub(super) fn may_prepare(&self) -> bool {
        let Some(failure) = &self.prepare_failure else { return true };
        let retry_after_bytes = self.current.header.segment_bytes / RETRY_FRACTION;
        self.current.offset_bytes >= failure.offset_bytes + retry_after_bytes
    }
}
