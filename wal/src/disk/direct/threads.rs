//! The thread pool backend, which uses blocking system calls where io_uring is missing or
//! forbidden.
//!
//! Each operation goes to the least loaded thread. The pool has one thread for each operation that
//! a running log can have in flight, so a write never queues behind another operation.

use std::ffi::c_void;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;

use super::operation::{Backend, CREATE_FLAGS, FILE_MODE, Operation, is_unsupported};

/// Two group writes and a background job.
const THREADS: usize = 3;

pub(super) struct Threads {
    workers: Vec<Worker>,
    ended: Receiver<Ended>,
    /// Received by [`Backend::wait`], returned by the next [`Backend::next`].
    waited_for: Option<Ended>,
    wake: Arc<OwnedFd>,
}

struct Worker {
    /// The thread exits when this is dropped.
    operations: Sender<(u64, Operation)>,
    under_way: usize,
}

struct Ended {
    worker: usize,
    id: u64,
    result: io::Result<usize>,
}

impl Threads {
    pub(super) fn new(log: u16) -> io::Result<Threads> {
        let wake = Arc::new(super::eventfd()?);
        let (sender, ended) = mpsc::channel();
        let mut workers = Vec::new();
        for worker in 0..THREADS {
            let (operations, received) = mpsc::channel();
            let (sender, wake) = (sender.clone(), Arc::clone(&wake));
            let work = move || work(worker, &received, &sender, &wake);
            thread::Builder::new().name(format!("log-{log}-{worker}")).spawn(work)?;
            workers.push(Worker { operations, under_way: 0 });
        }
        Ok(Threads { workers, ended, waited_for: None, wake })
    }
}

impl Backend for Threads {
    unsafe fn start(&mut self, id: u64, operation: Operation) -> io::Result<()> {
        let worker = self.workers.iter_mut().min_by_key(|worker| worker.under_way);
        let worker = worker.expect("the pool is not empty");
        let sent = worker.operations.send((id, operation));
        sent.map_err(|_| io::Error::other("a WAL I/O thread has exited"))?;
        worker.under_way += 1;
        Ok(())
    }

    fn next(&mut self, wait: bool) -> io::Result<Option<(u64, io::Result<usize>)>> {
        let ended = match self.waited_for.take() {
            Some(ended) => Some(ended),
            None if wait && self.under_way() > 0 => self.ended.recv().ok(),
            None => self.ended.try_recv().ok(),
        };
        Ok(ended.map(|Ended { worker, id, result }| {
            self.workers[worker].under_way -= 1;
            (id, result)
        }))
    }

    fn wait(&mut self, at_most: Duration) -> io::Result<()> {
        if self.under_way() > 0 && self.waited_for.is_none() {
            self.waited_for = self.ended.recv_timeout(at_most).ok();
        }
        Ok(())
    }

    fn under_way(&self) -> usize {
        self.workers.iter().map(|worker| worker.under_way).sum()
    }

    fn wake_fd(&self) -> RawFd {
        self.wake.as_raw_fd()
    }
}

/// A worker thread's main loop.
fn work(
    worker: usize,
    operations: &Receiver<(u64, Operation)>,
    ended: &Sender<Ended>,
    wake: &OwnedFd,
) {
    for (id, operation) in operations {
        // SAFETY: guaranteed by the caller of `Backend::start`.
        let result = unsafe { carry_out(operation) };
        if ended.send(Ended { worker, id, result }).is_err() {
            return;
        }
        let one = 1_u64.to_ne_bytes();
        // SAFETY: the buffer is eight bytes long, and this thread keeps the eventfd open. The call
        // fails only if the counter is full, in which case the eventfd is already readable.
        unsafe { libc::write(wake.as_raw_fd(), one.as_ptr().cast(), one.len()) };
    }
}

/// # Safety
/// The memory, the names and the descriptors of `operation` are valid.
unsafe fn carry_out(operation: Operation) -> io::Result<usize> {
    // SAFETY: guaranteed by the caller.
    let result = unsafe {
        match operation {
            Operation::Read { file, offset_bytes, start, bytes } => {
                libc::pread(file, start.cast(), bytes as usize, offset_bytes as i64)
            }
            Operation::Write { file, offset_bytes, start, bytes, durable } => {
                let (start, bytes, offset) = (start.cast(), bytes as usize, offset_bytes as i64);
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
    returned(result)
}

/// # Safety
/// As [`carry_out`].
unsafe fn write_durably(
    file: RawFd,
    start: *const c_void,
    bytes: usize,
    offset: i64,
) -> io::Result<usize> {
    let part = libc::iovec { iov_base: start.cast_mut(), iov_len: bytes };
    // SAFETY: guaranteed by the caller.
    unsafe {
        let written = returned(libc::pwritev2(file, &raw const part, 1, offset, libc::RWF_DSYNC));
        if written.as_ref().is_err_and(is_unsupported) {
            // gVisor does not support the flag.
            let written = returned(libc::pwrite(file, start, bytes, offset))?;
            returned(libc::fdatasync(file) as isize)?;
            return Ok(written);
        }
        written
    }
}

fn returned(result: isize) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}
