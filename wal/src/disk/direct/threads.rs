//! The thread pool backend, which uses blocking system calls where io_uring is missing or
//! forbidden.
//!
//! Each operation goes to the least loaded thread. The pool has one thread for each operation that
//! a running log can have in flight, so a write never queues behind another operation.

use std::ffi::c_void;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;

use super::operation::{Backend, CREATE_FLAGS, FILE_MODE, Operation, is_unsupported};

/// One thread for each of the two concurrent log writes, and one for the background job.
const THREADS: usize = 3;

pub(super) struct Threads {
    workers: Vec<Worker>,
    completed: Receiver<WorkerResult>,
    wake: Arc<OwnedFd>,
}

struct Worker {
    /// The thread exits when this is dropped.
    operations: Sender<(u64, Operation)>,
    in_flight: usize,
}

struct WorkerResult {
    worker: usize,
    id: u64,
    result: io::Result<usize>,
}

impl Threads {
    pub(super) fn new(log: u16) -> io::Result<Threads> {
        let wake = Arc::new(super::eventfd()?);
        let (sender, completed) = mpsc::channel();
        let mut workers = Vec::new();
        for worker in 0..THREADS {
            let (operations, received) = mpsc::channel();
            let sender = sender.clone();
            let wake = Arc::clone(&wake);
            let work = move || work(worker, &received, &sender, &wake);
            thread::Builder::new().name(format!("log-{log}-{worker}")).spawn(work)?;
            workers.push(Worker { operations, in_flight: 0 });
        }
        Ok(Threads { workers, completed, wake })
    }
}

impl Backend for Threads {
    unsafe fn start(&mut self, id: u64, operation: Operation) -> io::Result<()> {
        let worker = self.workers.iter_mut().min_by_key(|worker| worker.in_flight);
        let worker = worker.expect("the pool is not empty");
        let sent = worker.operations.send((id, operation));
        sent.map_err(|_| io::Error::other("a WAL I/O thread has exited"))?;
        worker.in_flight += 1;
        Ok(())
    }

    fn next(&mut self, wait: bool) -> io::Result<Option<(u64, io::Result<usize>)>> {
        let completed = if wait && self.in_flight() > 0 {
            self.completed.recv().ok()
        } else {
            self.completed.try_recv().ok()
        };
        let Some(WorkerResult { worker, id, result }) = completed else { return Ok(None) };
        self.workers[worker].in_flight -= 1;
        Ok(Some((id, result)))
    }

    fn in_flight(&self) -> usize {
        self.workers.iter().map(|worker| worker.in_flight).sum()
    }

    fn wake_fd(&self) -> BorrowedFd<'_> {
        self.wake.as_fd()
    }
}

fn work(
    worker: usize,
    operations: &Receiver<(u64, Operation)>,
    completed: &Sender<WorkerResult>,
    wake: &OwnedFd,
) {
    for (id, operation) in operations {
        // SAFETY: guaranteed by the caller of `Backend::start`.
        let result = unsafe { execute(operation) };
        if completed.send(WorkerResult { worker, id, result }).is_err() {
            return;
        }
        // This fails only if the counter is full, in which case the eventfd is already readable.
        let _ = rustix::io::write(wake, &1_u64.to_ne_bytes());
    }
}

/// # Safety
/// The memory, the names and the descriptors of `operation` are valid.
unsafe fn execute(operation: Operation) -> io::Result<usize> {
    // SAFETY: guaranteed by the caller.
    let result = unsafe {
        match operation {
            Operation::Read { file, offset_bytes, start, bytes } => {
                libc::pread(file, start.cast(), bytes as usize, offset_bytes as i64)
            }
            Operation::Write { file, offset_bytes, start, bytes, durable } => {
                let start = start.cast();
                let bytes = bytes as usize;
                let offset = offset_bytes as i64;
                if durable {
                    return write_durably(file, start, bytes, offset);
                }
                libc::pwrite(file, start, bytes, offset)
            }
            Operation::Sync { file } => libc::fsync(file) as isize,
            Operation::Create { directory, name } => {
                libc::openat(directory, name, CREATE_FLAGS, FILE_MODE) as isize
            }
            Operation::Allocate { file, mode, offset_bytes, bytes } => {
                libc::fallocate(file, mode, offset_bytes as i64, bytes as i64) as isize
            }
            Operation::Rename { directory, from, to } => {
                libc::renameat(directory, from, directory, to) as isize
            }
            Operation::Unlink { directory, name } => libc::unlinkat(directory, name, 0) as isize,
        }
    };
    syscall_result(result)
}

/// # Safety
/// As [`execute`].
unsafe fn write_durably(
    file: RawFd,
    start: *const c_void,
    bytes: usize,
    offset: i64,
) -> io::Result<usize> {
    let iovec = libc::iovec { iov_base: start.cast_mut(), iov_len: bytes };
    // SAFETY: guaranteed by the caller.
    unsafe {
        let written =
            syscall_result(libc::pwritev2(file, &raw const iovec, 1, offset, libc::RWF_DSYNC));
        if written.as_ref().is_err_and(is_unsupported) {
            // Some kernels, such as gVisor, do not support `RWF_DSYNC`. Write and sync separately.
            let written = syscall_result(libc::pwrite(file, start, bytes, offset))?;
            syscall_result(libc::fdatasync(file) as isize)?;
            return Ok(written);
        }
        written
    }
}

fn syscall_result(result: isize) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}
