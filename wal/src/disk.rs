//! The operations that a log needs from a disk: it reads and writes blocks of numbered files and
//! reports when they are durable. It knows nothing of frames. Production uses `direct`, the
//! simulation `memory`.

use std::io;
use std::os::fd::RawFd;
use std::time::Duration;

use crate::area::{Area, Arrived};
use crate::buffer::Buffer;

pub mod direct;
pub mod memory;

/// Writes a message to standard error before the process ends because of its disk. Nothing is written if nobody reads
/// there for a second. Signal handlers may call this.
pub fn last_words(message: &[&[u8]]) {
    let mut look = libc::pollfd { fd: libc::STDERR_FILENO, events: libc::POLLOUT, revents: 0 };
    // SAFETY: the structure is valid during the call.
    if unsafe { libc::poll(&raw mut look, 1, 1000) } == 1 {
        for part in message {
            // SAFETY: the kernel only reads the bytes, which outlive the call. An error could not be reported anywhere.
            let _ = unsafe { libc::write(look.fd, part.as_ptr().cast(), part.len()) };
        }
    }
}

/// Whether an error means that the disk is full or that the user's quota is reached.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether an operation may succeed later: the disk [is full](is_full), or the process or the
/// machine has too many open files.
#[must_use]
pub fn is_temporary(error: &io::Error) -> bool {
    is_full(error) || matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}

/// A segment file that was found at start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentFile {
    /// Its number.
    pub segment: u64,
    /// Its size.
    pub bytes: u64,
}

/// The result of an operation that was started.
#[derive(Debug)]
pub enum Completion {
    /// A write ended. Returns the buffer.
    Written {
        /// As given to [`Disk::write`].
        token: u64,
        /// As given to [`Disk::write`].
        buffer: Buffer,
        /// Bytes that are durable now. Fewer than requested count as an error.
        result: io::Result<usize>,
    },
    /// A segment can be written to, or could not be created.
    Prepared {
        /// As given to [`Disk::prepare`].
        segment: u64,
        /// Whether the preparation succeeded.
        result: io::Result<()>,
    },
    /// A segment was removed, or could not be removed.
    Retired {
        /// As given to [`Disk::retire`].
        segment: u64,
        /// Whether the removal succeeded.
        result: io::Result<()>,
    },
}

/// The files of one log.
///
/// `list`, `read`, `read_through` and `sync` are for the start and may block. The other functions
/// only start an operation. `reap` returns the results, in any order.
pub trait Disk {
    /// The segments that exist, in any order. Unfinished files are not segments: they are removed
    /// or reused.
    ///
    /// # Errors
    /// The error of the operating system.
    fn list(&mut self) -> io::Result<Vec<SegmentFile>>;

    /// Reads a segment into `buffer`, from `offset_bytes`, which is a multiple of a block, until
    /// the buffer is full or the file ends. Returns the number of bytes read.
    ///
    /// # Errors
    /// The error of the operating system.
    fn read(&mut self, segment: u64, offset_bytes: u64, buffer: &mut Buffer) -> io::Result<usize>;

    /// Reads a segment into `area` and calls `look` whenever more of it has arrived, while the disk
    /// reads on. Ends when the area is full, when the file ends, or when `look` returns `false`.
    /// Returns how many bytes the last call saw, and the area.
    ///
    /// # Errors
    /// The error of the operating system. `look` may have been called before.
    fn read_through(
        &mut self,
        segment: u64,
        area: Area,
        look: &mut dyn FnMut(&mut Arrived<'_>) -> bool,
    ) -> io::Result<(usize, Area)>;

    /// Makes durable what an earlier process wrote to this segment, and the file names that `list`
    /// found. Writes that were in flight when that process died may be readable but not durable.
    ///
    /// # Errors
    /// The error of the operating system.
    fn sync(&mut self, segment: u64) -> io::Result<()>;

    /// Starts to create a segment: a file of `bytes`, all of it written once (with zeros, or it is
    /// a retired segment), that begins with `header`. When it is reported as prepared, file, header
    /// and name survive a power cut. Before that, the name does not exist. After a [temporary
    /// error](is_temporary), nothing is left of the segment, and the caller may ask for it again.
    ///
    /// # Errors
    /// The error of the operating system.
    fn prepare(&mut self, segment: u64, bytes: u64, header: Buffer) -> io::Result<()>;

    /// Starts to remove a segment. Its file may be kept for a later `prepare`. Its space may be
    /// released later, but before a preparation fails for lack of space. Preparations and
    /// retirements take effect in the order of their calls. After one has failed with an error that
    /// is not temporary, the later ones are not carried out and need not be reported.
    ///
    /// # Errors
    /// The error of the operating system.
    fn retire(&mut self, segment: u64) -> io::Result<()>;

    /// Sets whether `retire` may keep files for reuse. With `false`, the files that were kept are
    /// removed, and each may be reported as a retired segment.
    ///
    /// # Errors
    /// The error of the operating system.
    fn keep_spares(&mut self, keep: bool) -> io::Result<()>;

    /// Limits the total size of the files that are kept for reuse. Files beyond it are removed, and
    /// each may be reported as a retired segment. A disk that keeps few files may ignore this.
    ///
    /// # Errors
    /// The error of the operating system.
    fn limit_spares(&mut self, _bytes_max: u64) -> io::Result<()> {
        Ok(())
    }

    /// From now on, does deferred background work at once.
    fn hurry(&mut self) {}

    /// Starts a durable write of whole blocks. Its completion returns `token`.
    ///
    /// # Errors
    /// The error of the operating system. The caller then treats the write as failed.
    fn write(
        &mut self,
        token: u64,
        segment: u64,
        offset_bytes: u64,
        buffer: Buffer,
    ) -> io::Result<()>;

    /// The next completion. If there is none, returns at once without a system call; with `wait`,
    /// waits for one as long as an operation is running.
    ///
    /// # Errors
    /// The error of the operating system.
    fn reap(&mut self, wait: bool) -> io::Result<Option<Completion>>;

    /// Waits until an operation ends, at most for `at_most`. May return early. Returns at once on a
    /// disk whose operations do not end by themselves.
    ///
    /// # Errors
    /// The error of the operating system.
    fn wait(&mut self, at_most: Duration) -> io::Result<()>;

    /// Whether an operation is running or has a completion that `reap` has not returned.
    fn is_busy(&self) -> bool;

    /// An eventfd (8 bytes) that becomes readable when `reap` has a completion.
    fn wake_fd(&self) -> Option<RawFd>;
}
