//! Background file jobs: creating a segment, keeping a retired one for reuse (as a spare), or
//! removing it. Each job is a state machine that issues one operation at a time.
//!
//! ```text
//! job            steps
//! new segment    open .new ─▶ allocate ─▶ zero-fill ─▶ header ─▶ fsync ─▶ rename ─▶ fsync dir
//! from a spare   header ─▶ fsync ─▶ rename ─▶ fsync dir
//! keep as spare  rename ─▶ fsync dir
//! remove         rename to .new ─▶ fsync dir ─▶ release ─▶ unlink ─▶ fsync dir
//! ```
//!
//! `.new` is the suffix of an incomplete file, which startup deletes.
//!
//! Unlinking a whole 64 MiB segment on ext4 with `discard` stalls all durable writes for 14 ms. Its
//! blocks are therefore freed in small chunks (`Step::Release`), each synced before the next,
//! and other jobs can run in between. After a crash, startup removes what is left.
//!
//! If a step fails because the disk is full, the job unlinks its file. That includes the sync of a
//! rename: a file whose name may not be durable is never written to or reused. A removal that still
//! finds the disk full stalls: it repeats its last step before any other job starts. Segments thus
//! disappear in order, whenever the power fails. Unlike the pages of a file, a change to a directory is
//! not dropped by a failed sync: a file system keeps it for its next commit, or stops accepting writes.
//!
//! A segment is renamed into place only once all its blocks are written and durable. The log's
//! writes therefore allocate no blocks, unless the file system copies on write, and every file with a
//! segment name has a complete header.

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use super::directory;
use super::operation::{Operation, is_unsupported};
use crate::buffer::{BLOCK_BYTES, Buffer};
use crate::disk::{check_write_len, is_full, is_temporary};

/// The size of each zero-filling write. It is small, because the log's own writes may have to wait
/// for it in the device's queue.
pub const FILL_BYTES: usize = 256 << 10;

/// The zeros are flushed whenever this many have been written. Otherwise they would collect in the
/// device's cache while the log is idle, and its next write would have to flush them all.
const UNFLUSHED_BYTES_MAX: u64 = 1 << 20;

/// Bytes freed per release step. Freeing this much keeps the disk busy for about 0.4 ms.
const RELEASE_BYTES: u64 = 1 << 20;

pub(super) enum Job {
    /// Create a segment, from a spare file if one has the right size.
    Prepare { segment: u64, bytes: u64, header: Buffer },
    /// Keep the file of a segment as a spare, or remove it.
    Retire { segment: u64 },
    /// Remove a spare.
    Discard { spare: Spare },
}

/// A retired file that is kept for a new segment.
pub(super) struct Spare {
    /// The segment that the file last held.
    pub(super) segment: u64,
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) file: OwnedFd,
}

pub(super) enum Outcome {
    Prepared { segment: u64, result: io::Result<OwnedFd> },
    Retired { segment: u64, result: io::Result<Option<Spare>> },
}

impl Outcome {
    /// Whether this failure stops all further jobs. Running out of space or descriptors while
    /// creating a segment does not, because it leaves nothing behind.
    pub(super) fn is_fatal(&self) -> bool {
        match self {
            Outcome::Prepared { result, .. } => {
                result.as_ref().is_err_and(|error| !is_temporary(error))
            }
            Outcome::Retired { result, .. } => result.is_err(),
        }
    }
}

/// A job that has started, and its current step.
pub(super) struct RunningJob {
    kind: Kind,
    segment: u64,
    step: Step,
    /// The size of the file.
    bytes: u64,
    /// The file's name before and after the rename.
    from: CString,
    to: CString,
    file: Option<OwnedFd>,
    header: Buffer,
    zeros: Buffer,
    /// The disk-full error to report once the incomplete file has been removed.
    disk_full: Option<io::Error>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Prepare,
    KeepAsSpare,
    Remove,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Open,
    Allocate,
    /// Writes the next zeros, at offset `at`.
    Fill {
        at: u64,
    },
    Header,
    Sync,
    Rename,
    /// Makes the renaming of a removed file durable.
    SyncRename,
    /// Frees up to `RELEASE_BYTES` of a removed file from offset `at`, by punching a hole.
    Release {
        at: u64,
    },
    /// Syncs the file, whose blocks before offset `at` have been freed.
    SyncReleased {
        at: u64,
    },
    Unlink,
    SyncDirectory,
}

impl RunningJob {
    /// Creates the segment file `name`, from `spare` if given and otherwise from a new file
    /// `new_name`.
    pub(super) fn prepare(
        segment: u64,
        bytes: u64,
        header: Buffer,
        spare: Option<Spare>,
        new_name: &str,
        name: &str,
    ) -> RunningJob {
        assert_eq!(header.len(), BLOCK_BYTES, "a header is one block");
        let step = if spare.is_some() { Step::Header } else { Step::Open };
        let zeros_bytes = if spare.is_some() { 0 } else { FILL_BYTES };
        let (from, file) = match spare {
            Some(spare) => (c_string(&spare.name), Some(spare.file)),
            None => (c_string(new_name), None),
        };
        RunningJob {
            kind: Kind::Prepare,
            segment,
            step,
            bytes,
            from,
            to: c_string(name),
            file,
            header,
            zeros: Buffer::zeroed(zeros_bytes),
            disk_full: None,
        }
    }

    /// Renames a segment file to a spare and keeps it open.
    pub(super) fn keep_as_spare(
        segment: u64,
        bytes: u64,
        file: OwnedFd,
        from: &str,
        to: &str,
    ) -> RunningJob {
        RunningJob {
            kind: Kind::KeepAsSpare,
            segment,
            step: Step::Rename,
            bytes,
            from: c_string(from),
            to: c_string(to),
            file: Some(file),
            header: Buffer::zeroed(0),
            zeros: Buffer::zeroed(0),
            disk_full: None,
        }
    }

    /// Removes the segment or spare file `from`. It is first renamed to `to`, a name that startup
    /// deletes, so that a partly freed file is never taken for a segment or a spare after a crash.
    pub(super) fn remove(
        segment: u64,
        bytes: u64,
        file: OwnedFd,
        from: &str,
        to: &str,
    ) -> RunningJob {
        RunningJob {
            kind: Kind::Remove,
            ..RunningJob::keep_as_spare(segment, bytes, file, from, to)
        }
    }

    /// The current step's operation. Its pointers refer to heap memory that `self` owns, so they
    /// stay valid if `self` is moved.
    pub(super) fn operation(&self, directory: RawFd) -> Operation {
        let from = self.from.as_ptr();
        let to = self.to.as_ptr();
        match self.step {
            Step::Open => Operation::Create { directory, name: from },
            Step::Allocate => self.allocate(0, 0, self.bytes),
            Step::Fill { at } => self.write(at, &self.zeros, self.fill_bytes(at)),
            Step::Header => self.write(0, &self.header, BLOCK_BYTES as u32),
            Step::Rename => Operation::Rename { directory, from, to },
            Step::Release { at } => {
                let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
                self.allocate(mode, at, RELEASE_BYTES.min(self.bytes - at))
            }
            Step::Unlink => Operation::Unlink { directory, name: from },
            Step::Sync | Step::SyncReleased { .. } => Operation::Sync { file: self.fd() },
            Step::SyncRename | Step::SyncDirectory => Operation::Sync { file: directory },
        }
    }

    fn allocate(&self, mode: i32, offset_bytes: u64, bytes: u64) -> Operation {
        Operation::Allocate { file: self.fd(), mode, offset_bytes, bytes }
    }

    /// Most of these writes are not durable by themselves. The `Sync` step covers the whole file.
    fn write(&self, offset_bytes: u64, from: &Buffer, bytes: u32) -> Operation {
        let start = from.as_ptr();
        let durable = (offset_bytes + u64::from(bytes)).is_multiple_of(UNFLUSHED_BYTES_MAX);
        Operation::Write { file: self.fd(), offset_bytes, start, bytes, durable }
    }

    /// Consumes the current step's result and moves to the next step. Returns `false` when the job
    /// is done. If a removal fails because the disk is full, its step can be started again.
    pub(super) fn advance(&mut self, result: io::Result<usize>) -> io::Result<bool> {
        let next = match (self.step, result) {
            // `fallocate` is optional, because zero-filling also allocates the blocks. It only
            // detects a full disk earlier and keeps extents large.
            (Step::Allocate, Err(error)) if is_unsupported(&error) => Step::Fill { at: 0 },
            (Step::Open, Err(error)) => return Err(error),
            // Some file systems cannot punch holes. Free all blocks by unlinking instead.
            (Step::Release { .. } | Step::SyncReleased { .. }, Err(_)) => self.unlink(),
            (Step::Unlink | Step::SyncDirectory, Err(error))
                if self.kind == Kind::Remove && is_full(&error) =>
            {
                return Err(error);
            }
            (Step::SyncRename | Step::SyncDirectory, Err(error)) if !is_full(&error) => {
                // Wrapping the error keeps the caller from treating it as temporary.
                return Err(io::Error::other(format!("sync of the directory: {error}")));
            }
            // The file is left behind, so this error must not count as temporary either.
            (Step::Unlink, Err(error)) => return Err(io::Error::other(error)),
            (step, Err(error)) if is_full(&error) => {
                if step == Step::SyncDirectory {
                    self.from = std::mem::take(&mut self.to);
                }
                // The disk is full, so unlink the file. A creation then reports the error. A
                // retirement succeeds, because it does not have to keep the file.
                match self.kind {
                    Kind::Prepare => self.disk_full = Some(error),
                    Kind::KeepAsSpare | Kind::Remove => self.kind = Kind::Remove,
                }
                self.unlink()
            }
            (_, Err(error)) => return Err(error),
            (Step::Open, Ok(fd)) => {
                let fd = RawFd::try_from(fd).expect("the kernel returns a descriptor");
                // SAFETY: the kernel just opened this descriptor for this request, so nothing else
                // owns it.
                let file = unsafe { OwnedFd::from_raw_fd(fd) };
                // The lock makes the next process wait for this one's writes (see `mod.rs`).
                directory::try_lock(&file)?;
                directory::make_direct(&file);
                self.file = Some(file);
                Step::Allocate
            }
            (Step::Allocate, Ok(_)) => Step::Fill { at: 0 },
            (Step::Fill { at }, Ok(written)) => {
                // A nearly full disk may write only some of the blocks. Filling then continues, and
                // the next write reports the full disk. Writing nothing or a partial block is an
                // error.
                if written == 0 || !written.is_multiple_of(BLOCK_BYTES) {
                    check_write_len(written, self.fill_bytes(at) as usize)?;
                }
                let at = at + written as u64;
                if at < self.bytes { Step::Fill { at } } else { Step::Header }
            }
            (Step::Header, Ok(written)) => {
                check_write_len(written, BLOCK_BYTES)?;
                Step::Sync
            }
            (Step::Sync, Ok(_)) => Step::Rename,
            (Step::Unlink, Ok(_)) => match self.disk_full.take() {
                Some(error) => return Err(error),
                None => Step::SyncDirectory,
            },
            (Step::Rename, Ok(_)) if self.kind == Kind::Remove => {
                // `Unlink` removes the name in `from`, so that must be the file's new name.
                self.from = std::mem::take(&mut self.to);
                Step::SyncRename
            }
            (Step::SyncRename, Ok(_)) => Step::Release { at: 0 },
            (Step::Release { at }, Ok(_)) => Step::SyncReleased { at: at + RELEASE_BYTES },
            (Step::SyncReleased { at }, Ok(_)) if at < self.bytes => Step::Release { at },
            (Step::SyncReleased { .. }, Ok(_)) => self.unlink(),
            (Step::Rename, Ok(_)) => Step::SyncDirectory,
            (Step::SyncDirectory, Ok(_)) => return Ok(false),
        };
        self.step = next;
        Ok(true)
    }

    pub(super) fn is_prepare(&self) -> bool {
        self.kind == Kind::Prepare
    }

    /// See [`Disk::filled_bytes`](crate::Disk::filled_bytes).
    pub(super) fn filled_bytes(&self) -> u64 {
        match (self.kind, self.step) {
            (Kind::KeepAsSpare | Kind::Remove, _) | (_, Step::Open | Step::Allocate) => 0,
            (Kind::Prepare, Step::Fill { at }) => at,
            (Kind::Prepare, _) => self.bytes,
        }
    }

    /// Returns a job that retries this creation from the start. That is safe after a temporary
    /// error, which leaves no file behind.
    pub(super) fn restart(self) -> Job {
        let RunningJob { segment, bytes, header, .. } = self;
        Job::Prepare { segment, bytes, header }
    }

    /// Whether the rest of the job can wait, because all that remains is freeing a removed file's
    /// blocks.
    pub(super) fn can_be_deferred(&self) -> bool {
        matches!(self.step, Step::Release { .. })
    }

    /// If the job is freeing a removed file's blocks gradually, skips to the unlink, which frees
    /// all remaining blocks in one step.
    pub(super) fn hurry(&mut self) {
        if self.can_be_deferred() {
            self.step = self.unlink();
        }
    }

    /// Closes the file and returns the `Unlink` step. If the file stayed open, its blocks would be
    /// freed by a blocking `close` on this thread instead of by the asynchronous unlink.
    fn unlink(&mut self) -> Step {
        self.file = None;
        Step::Unlink
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn finish(self, result: io::Result<()>) -> Outcome {
        let segment = self.segment;
        match self.kind {
            Kind::Prepare => {
                Outcome::Prepared { segment, result: result.map(|()| self.file.expect("opened")) }
            }
            Kind::KeepAsSpare => {
                let bytes = self.bytes;
                let name = owned(&self.to);
                let spare = |file| Spare { segment, name, bytes, file };
                Outcome::Retired { segment, result: result.map(|()| self.file.map(spare)) }
            }
            Kind::Remove => Outcome::Retired { segment, result: result.map(|()| None) },
        }
    }

    fn fill_bytes(&self, at: u64) -> u32 {
        (self.bytes - at).min(FILL_BYTES as u64) as u32
    }

    fn fd(&self) -> RawFd {
        self.file.as_ref().expect("open by now").as_raw_fd()
    }
}

fn c_string(name: &str) -> CString {
    CString::new(name).expect("file names contain no NUL")
}

fn owned(name: &CStr) -> String {
    name.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_do_not_collect_in_the_cache_of_the_device() {
        let header = Buffer::zeroed(BLOCK_BYTES);
        let mut job = RunningJob::prepare(2, 3 << 20, header, None, "new", "wal");
        job.file = Some(tempfile::tempfile().expect("a file").into());
        job.step = Step::Fill { at: 0 };
        let mut flushed_at = Vec::new();
        while job.filled_bytes() < job.bytes {
            let Operation::Write { bytes, durable, .. } = job.operation(0) else { panic!() };
            assert!(job.advance(Ok(bytes as usize)).expect("it has succeeded"));
            if durable {
                flushed_at.push(job.filled_bytes());
            }
        }
        assert_eq!(flushed_at, [1 << 20, 2 << 20, 3 << 20]);
    }

    #[test]
    fn running_out_of_descriptors_does_not_stop_later_jobs() {
        for (code, is_fatal) in [(libc::EMFILE, false), (libc::ENFILE, false), (libc::EIO, true)] {
            let header = Buffer::zeroed(BLOCK_BYTES);
            let mut job = RunningJob::prepare(2, 1 << 20, header, None, "new", "wal");
            let rejected = job.advance(Err(io::Error::from_raw_os_error(code)));
            let error = rejected.expect_err("there is no file");
            assert_eq!(job.finish(Err(error)).is_fatal(), is_fatal);
        }
    }
}
