//! The io_uring backend: one ring per log, with an eventfd that signals completions.
//!
//! No buffers or files are registered with the kernel, so only the ring itself can count toward the
//! memlock limit. A ring is set up without the `*_TASKRUN` flags, so completions appear without a
//! system call and the ring can be created on one thread and used on another.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use io_uring::{IoUring, Probe, opcode, squeue, types};
use parking_lot::Mutex;

use super::operation::{Backend, CREATE_FLAGS, FILE_MODE, Operation};

/// Submission queue size: enough for two writes and a background job, or for the recovery reads.
const ENTRIES: u32 = 16;

/// The log fails if the kernel keeps rejecting submissions for this long.
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a blocking call to `next` sleeps before it retries a rejected submission.
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// The opcodes that a log needs. Linux 5.11 has them all.
const REQUIRED_OPCODES: [u8; 7] = [
    opcode::Read::CODE,
    opcode::Write::CODE,
    opcode::Fsync::CODE,
    opcode::OpenAt::CODE,
    opcode::Fallocate::CODE,
    opcode::RenameAt::CODE,
    opcode::UnlinkAt::CODE,
];

/// A fixed number of rings. Each open log borrows one.
///
/// They are created once, because creating one can fail at any time: the memlock limit is shared by
/// all processes of a user, and a closed ring counts toward it until the kernel gets to free it.
#[derive(Clone)]
pub struct Rings(Arc<Mutex<Vec<Instance>>>);

struct Instance {
    ring: IoUring,
    wake: OwnedFd,
}

/// A borrowed ring.
pub(super) struct Ring {
    /// `None` only while it is dropped.
    instance: Option<Instance>,
    lender: Rings,
    /// Started operations whose completion has not been returned yet, submitted or still queued.
    in_flight: usize,
    /// When the kernel started rejecting submissions.
    rejected_since: Option<Instant>,
}

impl Rings {
    /// Fails if io_uring is missing, forbidden or too old, or if the rings exceed a limit.
    pub fn new(count: u16) -> io::Result<Rings> {
        let instances = (0..count).map(|_| Instance::new()).collect::<io::Result<_>>()?;
        Ok(Rings(Arc::new(Mutex::new(instances))))
    }

    /// Returns `None` if all are in use.
    pub(super) fn lend(&self) -> Option<Ring> {
        let instance = Some(self.0.lock().pop()?);
        Some(Ring { instance, lender: self.clone(), in_flight: 0, rejected_since: None })
    }
}

impl Instance {
    fn new() -> io::Result<Instance> {
        let ring = IoUring::new(ENTRIES)?;
        let mut probe = Probe::new();
        ring.submitter().register_probe(&mut probe)?;
        if !REQUIRED_OPCODES.iter().all(|code| probe.is_supported(*code)) {
            return Err(io::Error::new(io::ErrorKind::Unsupported, "the kernel is too old"));
        }
        let wake = super::eventfd()?;
        ring.submitter().register_eventfd(wake.as_raw_fd())?;
        // A seccomp profile can forbid this call alone.
        ring.submit()?;
        Ok(Instance { ring, wake })
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // The next log must not receive this one's completions.
        if self.in_flight == 0 {
            self.lender.0.lock().extend(self.instance.take());
        }
    }
}

impl Ring {
    fn ring(&mut self) -> &mut IoUring {
        &mut self.instance.as_mut().expect("not dropped").ring
    }

    /// Submits the queued operations and waits for `want` completions; may return early. An
    /// operation that the kernel rejects stays queued, and [`Backend::next`] resubmits it.
    fn submit(&mut self, want: usize) -> io::Result<()> {
        let entered = self.ring().submit_and_wait(want);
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
        unsafe { self.ring().submission().push(&entry) }.map_err(io::Error::other)?;
        self.in_flight += 1;
        self.submit(0)?;
        // If the kernel rejected the submission, retry once now. Later retries happen only in
        // `Backend::next`, which the log may not call until its next tick.
        if self.rejected_since.is_some() { self.submit(0) } else { Ok(()) }
    }

    fn next(&mut self, wait: bool) -> io::Result<Option<(u64, io::Result<usize>)>> {
        loop {
            let completed = self.ring().completion().next();
            if let Some(entry) = completed {
                self.in_flight -= 1;
                return Ok(Some((entry.user_data(), result(entry.result()))));
            }
            if !wait || self.in_flight == 0 {
                let has_unsubmitted = !self.ring().submission().is_empty();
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
        self.instance.as_ref().expect("not dropped").wake.as_fd()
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
