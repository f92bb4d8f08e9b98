//! The io_uring backend: one ring per log, with an eventfd that signals completions.
//!
//! No buffers or files are registered with the kernel, so only the ring itself can count toward the
//! memlock limit. The ring is set up without the `*_TASKRUN` flags, so completions appear without a
//! system call and the ring can be created on one thread and used on another.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use io_uring::{IoUring, Probe, opcode, squeue, types};

use super::operation::{Backend, CREATE_FLAGS, FILE_MODE, Operation};
use crate::error::Error;

/// Submission queue size: enough for two writes and a background job, or for the recovery reads.
const ENTRIES: u32 = 16;

/// The log fails if the kernel keeps rejecting submissions for this long.
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a blocking call to `next` sleeps before it retries a rejected submission.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// The opcodes that a log needs, with the Linux version that introduced each.
const REQUIRED_OPCODES: [(u8, &str); 7] = [
    (opcode::Read::CODE, "io_uring read (Linux 5.6)"),
    (opcode::Write::CODE, "io_uring write (Linux 5.6)"),
    (opcode::Fsync::CODE, "io_uring fsync (Linux 5.1)"),
    (opcode::OpenAt::CODE, "io_uring openat (Linux 5.6)"),
    (opcode::Fallocate::CODE, "io_uring fallocate (Linux 5.6)"),
    (opcode::RenameAt::CODE, "io_uring renameat (Linux 5.11)"),
    (opcode::UnlinkAt::CODE, "io_uring unlinkat (Linux 5.11)"),
];

pub(super) struct Ring {
    ring: IoUring,
    wake: OwnedFd,
    /// Started operations whose completion has not been returned yet, submitted or still queued.
    in_flight: usize,
    /// When the kernel started rejecting submissions.
    rejected_since: Option<Instant>,
}

impl Ring {
    /// Fails with [`Error::Unsupported`] if io_uring is missing or forbidden, or lacks a required
    /// opcode.
    pub(super) fn new(directory: &str) -> Result<Ring, Error> {
        let unsupported = |what| {
            let directory = directory.to_string();
            move |source| Error::Unsupported { what, directory, source: Arc::new(source) }
        };
        let ring = IoUring::new(ENTRIES).map_err(|source| unsupported(reason(&source))(source))?;
        let mut probe = Probe::new();
        let probed = ring.submitter().register_probe(&mut probe);
        probed.map_err(unsupported("io_uring (Linux 5.11 or newer)"))?;
        for (code, what) in REQUIRED_OPCODES {
            if !probe.is_supported(code) {
                return Err(unsupported(what)(io::ErrorKind::Unsupported.into()));
            }
        }
        let wake = super::eventfd().map_err(unsupported("eventfd"))?;
        let registered = ring.submitter().register_eventfd(wake.as_raw_fd());
        registered.map_err(unsupported("io_uring with an eventfd"))?;
        Ok(Ring { ring, wake, in_flight: 0, rejected_since: None })
    }

    /// Submits the queued operations and waits for `want` completions; may return early. An
    /// operation that the kernel rejects stays queued, and [`Backend::next`] resubmits it.
    fn submit(&mut self, want: usize) -> io::Result<()> {
        let entered = self.ring.submit_and_wait(want);
        self.check(entered)
    }

    /// Filters out transient errors, returning only those that make the ring unusable.
    fn check(&mut self, entered: io::Result<usize>) -> io::Result<()> {
        let Err(error) = entered else {
            self.rejected_since = None;
            return Ok(());
        };
        match error.raw_os_error() {
            Some(libc::EINTR) => Ok(()),
            // The kernel is temporarily out of memory, or its completion queue is full.
            Some(libc::EAGAIN | libc::EBUSY) => {
                let since = self.rejected_since.get_or_insert_with(Instant::now);
                if since.elapsed() < SUBMIT_TIMEOUT { Ok(()) } else { Err(error) }
            }
            _ => Err(error),
        }
    }
}

impl Backend for Ring {
    unsafe fn start(&mut self, id: u64, operation: Operation) -> io::Result<()> {
        // `ASYNC` hands the operation to a kernel worker thread. Without it, the kernel starts a
        // write on the calling thread. If the device completes the write fast enough, that thread
        // then also blocks on the flush for `RWF_DSYNC`. A plain write with a linked `fdatasync`
        // would not block either, but its CPU overhead is more than twice that of `ASYNC`.
        let entry = entry(operation).flags(squeue::Flags::ASYNC).user_data(id);
        // SAFETY: guaranteed by the caller.
        unsafe { self.ring.submission().push(&entry) }.map_err(io::Error::other)?;
        self.in_flight += 1;
        self.submit(0)?;
        // If the kernel rejected the submission, retry once now. Later retries happen only in
        // `Backend::next`, which the log may not call until its next tick.
        if self.rejected_since.is_some() { self.submit(0) } else { Ok(()) }
    }

    fn next(&mut self, wait: bool) -> io::Result<Option<(u64, io::Result<usize>)>> {
        loop {
            if let Some(entry) = self.ring.completion().next() {
                self.in_flight -= 1;
                return Ok(Some((entry.user_data(), result(entry.result()))));
            }
            if !wait || self.in_flight == 0 {
                let has_unsubmitted = !self.ring.submission().is_empty();
                if has_unsubmitted {
                    self.submit(0)?;
                }
                return Ok(None);
            }
            self.submit(1)?;
            if self.rejected_since.is_some() {
                thread::sleep(RETRY_INTERVAL);
            }
        }
    }

    fn in_flight(&self) -> usize {
        self.in_flight
    }

    fn wake_fd(&self) -> BorrowedFd<'_> {
        self.wake.as_fd()
    }
}

fn entry(operation: Operation) -> squeue::Entry {
    match operation {
        Operation::Read { file, offset_bytes, start, bytes } => {
            opcode::Read::new(types::Fd(file), start, bytes).offset(offset_bytes).build()
        }
        Operation::Write { file, offset_bytes, start, bytes, durable } => {
            opcode::Write::new(types::Fd(file), start, bytes)
                .offset(offset_bytes)
                .rw_flags(if durable { libc::RWF_DSYNC } else { 0 })
                .build()
        }
        Operation::Sync { file } => opcode::Fsync::new(types::Fd(file)).build(),
        Operation::Create { directory, name } => {
            let create = opcode::OpenAt::new(types::Fd(directory), name);
            create.flags(CREATE_FLAGS).mode(FILE_MODE).build()
        }
        Operation::Allocate { file, mode, offset_bytes, bytes } => {
            opcode::Fallocate::new(types::Fd(file), bytes).offset(offset_bytes).mode(mode).build()
        }
        Operation::Rename { directory, from, to } => {
            let directory = types::Fd(directory);
            opcode::RenameAt::new(directory, from, directory, to).build()
        }
        Operation::Unlink { directory, name } => {
            opcode::UnlinkAt::new(types::Fd(directory), name).build()
        }
    }
}

fn result(value: i32) -> io::Result<usize> {
    usize::try_from(value).map_err(|_| io::Error::from_raw_os_error(-value))
}

fn reason(error: &io::Error) -> &'static str {
    match error.raw_os_error() {
        Some(libc::ENOSYS) => "io_uring (this kernel has none)",
        Some(libc::EPERM | libc::EACCES) => {
            "io_uring (forbidden: see kernel.io_uring_disabled and the container's seccomp profile)"
        }
        Some(libc::ENOMEM) => "io_uring (not enough memory, or the memlock limit is too low)",
        Some(libc::EMFILE | libc::ENFILE) => "io_uring (too many open files)",
        _ => "io_uring",
    }
}
