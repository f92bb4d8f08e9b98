//! Handling of a full disk. The next segment is created (prepared) ahead of time. If there is no
//! space for it, the log continues in the current segment and retries the creation. Records that do
//! not fit wait in memory. Running out of file descriptors is handled the same way.
//!
//! A write into an existing segment can find the disk full too. A copy-on-write file system, such as
//! btrfs, needs new blocks for every write, and so does XFS for the blocks that a file shares with a
//! copy. The log then starts no further group, and later repeats the writes that were in flight:
//!
//! ```text
//! write A, write B   B fails, and may have stored a part of its bytes
//! A completes        it is not reported as durable
//! retry_writes       A and B are written again, with the same bytes at the same offsets
//! ```
//!
//! A is repeated because the page cache reports a failure only once, possibly to the wrong write. A
//! crash at any point leaves the same as a crash during the first attempt: a torn tail.

use super::Log;
use super::writes::GroupWrite;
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

#[derive(Clone, Debug)]
pub(super) struct WriteFailure {
    error: Error,
    /// Whether the writes have been started again, and none of those has failed.
    is_retrying: bool,
}

impl<D: Disk> Log<D> {
    /// Whether a write has failed because the disk is full, and no group has become durable since.
    pub fn is_write_blocked(&self) -> bool {
        self.write_failure.is_some()
    }

    /// Repeats the writes in flight if one has failed for lack of space, and all have completed. Call
    /// this periodically while the log [is blocked](Log::is_write_blocked).
    pub fn retry_writes(&mut self) -> Result<(), Error> {
        self.check()?;
        let Some(failure) = &mut self.write_failure else { return Ok(()) };
        if !self.in_flight.iter().all(GroupWrite::is_done) {
            return Ok(());
        }
        failure.is_retrying = true;
        self.restart_writes()
    }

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

    /// Whether records wait for space or descriptors, and no attempt is in flight.
    pub fn is_stuck(&self) -> bool {
        if self.is_write_blocked() {
            return self.in_flight.iter().all(GroupWrite::is_done);
        }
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

    /// Stops waiting for space or descriptors. If the last write or the last attempt to create the
    /// next segment failed, its error becomes the log's permanent error and is returned. Pending
    /// records are then dropped without ever being reported durable. Otherwise this does nothing.
    pub fn give_up(&mut self) -> Result<(), Error> {
        self.check()?;
        let error = match (&self.write_failure, &self.prepare_failure) {
            (Some(failure), _) => failure.error.clone(),
            (None, Some(failure)) => failure.error.clone(),
            (None, None) => return Ok(()),
        };
        self.fail_on_error(Err(error))
    }

    /// Sets whether recycled segment files are kept for reuse, which avoids zero-filling. `false`
    /// also removes the existing spares, to free space on a full disk.
    pub fn keep_spares(&mut self, keep: bool) -> Result<(), Error> {
        self.check()?;
        let result = self.disk.keep_spares(keep);
        self.io("remove a spare of", self.current.header.segment, 0, result)
    }

    pub(super) fn record_write_failure(&mut self, error: Error) {
        self.stats.writes_failed += 1;
        self.write_failure = Some(WriteFailure { error, is_retrying: false });
    }

    /// Whether the writes in flight must be repeated before they count as durable.
    pub(super) fn awaits_write_retry(&self) -> bool {
        self.write_failure.as_ref().is_some_and(|failure| !failure.is_retrying)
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
