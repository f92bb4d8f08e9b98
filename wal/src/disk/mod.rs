//! The [`Disk`] trait: block I/O on a log's numbered files (segments), with completions that
//! report durability. It knows nothing about the log's format. A segment that is no longer needed
//! is *retired*: its file is removed, or kept as a *spare segment* for reuse. Creating or
//! retiring a segment is a background *job*, which takes several file operations.
//!
//! Production uses `direct`, the simulation uses `testing::MemoryDisk`.

use std::io;
use std::os::fd::BorrowedFd;

use crate::area::{Area, ReceivedPart};
use crate::buffer::Buffer;
pub use crate::error::is_full;

pub mod direct;

/// Turns a short write into an error.
pub(crate) fn check_write_len(written: usize, bytes: usize) -> io::Result<()> {
    if written == bytes {
        return Ok(());
    }
    let text = format!("only {written} of {bytes} bytes were written");
    Err(io::Error::new(io::ErrorKind::WriteZero, text))
}

/// Whether a retry may succeed: the disk [is full](is_full), or the process or system is out of
/// file descriptors.
pub fn is_temporary(error: &io::Error) -> bool {
    is_full(error) || matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}

/// A segment file found at startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentFile {
    pub segment: u64,
    pub bytes: u64,
}

/// The result of an asynchronous operation.
#[derive(Debug)]
pub enum Completion {
    /// A write completed. The buffer goes back to the caller.
    Written {
        /// As given to [`Disk::write`].
        token: u64,
        buffer: Buffer,
        /// The number of bytes now durable. A short write must be treated as an error.
        result: io::Result<usize>,
    },
    /// A [`Disk::prepare`] completed.
    Prepared { segment: u64, result: io::Result<()> },
    /// A [`Disk::retire`] completed, or a spare that last held `segment` was removed.
    Retired { segment: u64, result: io::Result<()> },
}

/// The files of one log.
///
/// `list`, `read`, `read_through` and `sync` are used during recovery and may block. `prepare`,
/// `retire` and `write` only start an operation, and `reap` returns the completions in any order.
pub trait Disk {
    /// Lists the segments, in any order. Spares and incomplete files are not listed, and this call
    /// may remove them.
    fn list(&mut self) -> io::Result<Vec<SegmentFile>>;

    /// Reads a segment from the block-aligned `offset_bytes` until `buffer` is full or the file
    /// ends. Returns the number of bytes read.
    fn read(&mut self, segment: u64, offset_bytes: u64, buffer: &mut Buffer) -> io::Result<usize>;

    /// Reads a segment into `area`. Calls `on_data` each time more data has arrived, while further
    /// reads are still in flight. Stops when the area is full or the file ends. Returns the number of
    /// bytes read, and the area. `on_data` may have been called even if this fails.
    fn read_through(
        &mut self,
        segment: u64,
        area: Area,
        on_data: &mut dyn FnMut(&mut ReceivedPart<'_>),
    ) -> io::Result<(usize, Area)>;

    /// Syncs this segment and the directory entries that `list` found. Recovery needs this, because
    /// writes that were in flight when the previous process died may be readable but not durable.
    fn sync(&mut self, segment: u64) -> io::Result<()>;

    /// Starts creating a segment: a file of `bytes` that begins with `header`. The file is
    /// zero-filled or reused from a retired segment, so all of its blocks have been written before.
    /// It gets its segment name only when it is complete. Once the completion is reported, the
    /// contents and the name survive a power loss. A [temporary error](is_temporary) leaves nothing
    /// behind, so the caller may retry.
    fn prepare(&mut self, segment: u64, bytes: u64, header: Buffer) -> io::Result<()>;

    /// Starts removing a segment. The file may be kept for a later `prepare`. Its space may be
    /// freed lazily, but always before a `prepare` fails for lack of space.
    ///
    /// `prepare` and `retire` take effect in call order. After one fails with a non-temporary
    /// error, later ones are skipped and may never complete.
    fn retire(&mut self, segment: u64) -> io::Result<()>;

    /// Sets whether `retire` may keep files for reuse. `false` also removes the existing spares,
    /// and `reap` may then return a [`Completion::Retired`] for each.
    fn keep_spares(&mut self, keep: bool) -> io::Result<()>;

    /// Limits the total size of the spare files. Excess files are removed, and `reap` may return a
    /// [`Completion::Retired`] for each. An implementation that keeps few spares may ignore this.
    fn limit_spares(&mut self, _bytes_max: u64) -> io::Result<()> {
        Ok(())
    }

    /// Called when the log closes. From now on, the blocks of a removed file are freed in one step.
    /// They are normally freed gradually, so that the log's writes do not stall.
    fn hurry(&mut self) {}

    /// Pauses (`true`) or resumes the background steps of `prepare` and `retire`. A paused step
    /// starts in the first `reap` after resuming. An implementation may ignore this call.
    fn hold_back_jobs(&mut self, _holds_back: bool) {}

    /// The number of file operations (open, write, sync and so on) that have been started for
    /// `prepare` and `retire`.
    fn job_steps(&self) -> u64 {
        0
    }

    /// How much of the segment that is being prepared needs no more zeros. 0 until its job starts.
    fn filled_bytes(&self) -> u64 {
        0
    }

    /// Starts a durable write of whole blocks, whose completion carries `token`. If this returns an
    /// error, the write counts as failed.
    fn write(
        &mut self,
        token: u64,
        segment: u64,
        offset_bytes: u64,
        buffer: Buffer,
    ) -> io::Result<()>;

    /// Returns the next completion. If none is ready and `wait` is false, returns `None` without
    /// blocking. With `wait`, blocks for a completion unless no operation is in flight.
    fn reap(&mut self, wait: bool) -> io::Result<Option<Completion>>;

    /// Whether an operation is running, is paused by `hold_back_jobs`, or has a completion that
    /// `reap` has not returned.
    fn is_busy(&self) -> bool;

    /// An eventfd that becomes readable when `reap` has work to do. That may be only an
    /// intermediate step of `prepare` or `retire`, for which `reap` returns no completion. `None`
    /// if the disk has no eventfd, like the one for tests.
    fn wake_fd(&self) -> Option<BorrowedFd<'_>>;
}
