//! The io_uring instance in which a core waits for sockets and eventfds. It knows nothing
//! about tasks beyond their wakers.
//!
//! An operation is only queued when it starts. [`Ring::poll`] submits the queue, sleeps and
//! collects completions in one system call. Sockets are read and written directly, and the ring
//! only reports their readiness, so an idle connection holds no buffer.

use std::cell::RefCell;
use std::net::TcpStream;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use std::{io, mem};

use io_uring::types::{Fd, SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring, opcode, squeue};
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};
use slab::Slab;

/// Size of the submission queue, which is submitted early when it is full. The completion queue is
/// twice as large, and the kernel keeps what does not fit for the next call.
const ENTRIES: u32 = 256;

/// The ID of cancellations, whose results do not matter.
const CANCELLATION: u64 = u64::MAX;

pub(super) struct Ring {
    ring: RefCell<IoUring>,
    /// At most two per descriptor.
    operations: RefCell<Slab<Slot>>,
}

struct Slot {
    state: State,
    /// The kernel may write to this until the operation completes.
    buffer: Vec<u8>,
}

enum State {
    Running(Waker),
    Completed(i32),
    Cancelled,
}

impl Ring {
    pub(super) fn new() -> io::Result<Ring> {
        // With this flag (Linux 5.19), a completion does not interrupt a busy core.
        let ring = IoUring::builder().setup_coop_taskrun().build(ENTRIES);
        let ring = ring.or_else(|_| IoUring::new(ENTRIES))?;
        if !ring.params().is_feature_ext_arg() {
            return Err(io::Error::new(io::ErrorKind::Unsupported, "the kernel is too old"));
        }
        Ok(Ring { ring: RefCell::new(ring), operations: RefCell::default() })
    }

    /// Submits the queued operations, waits up to `timeout` for one to complete, and wakes the
    /// tasks of all that have. May return early.
    pub(super) fn poll(&self, timeout: Duration) {
        self.enter(timeout);
        loop {
            let Some(completion) = self.ring.borrow_mut().completion().next() else { return };
            if completion.user_data() == CANCELLATION {
                continue;
            }
            let mut operations = self.operations.borrow_mut();
            let id = completion.user_data();
            let completed = State::Completed(completion.result());
            match mem::replace(&mut operations[id as usize].state, completed) {
                State::Running(waker) => {
                    drop(operations);
                    waker.wake();
                }
                State::Cancelled => drop(operations.remove(id as usize)),
                State::Completed(_) => unreachable!("an operation completes once"),
            }
        }
    }

    /// Panics if the ring is unusable, because the core could never wake up again.
    fn enter(&self, timeout: Duration) {
        let mut ring = self.ring.borrow_mut();
        let queued = ring.submission().len() as u32;
        let wanted = u32::from(!timeout.is_zero());
        let timeout = Timespec::from(timeout);
        let arguments = SubmitArgs::new().timespec(&timeout);
        let flags = (EnterFlags::GETEVENTS | EnterFlags::EXT_ARG).bits();
        // SAFETY: `SubmitArgs` is the argument that `EXT_ARG` announces, and it outlives the call.
        let entered = unsafe { ring.submitter().enter(queued, wanted, flags, Some(&arguments)) };
        match entered.as_ref().map_err(Errno::from_io_error) {
            // After `AGAIN` and `BUSY`, the operations are still queued for the next call.
            Ok(_) | Err(Some(Errno::TIME | Errno::INTR | Errno::AGAIN | Errno::BUSY)) => {}
            Err(_) => panic!("io_uring_enter failed: {entered:?}"),
        }
    }

    /// # Safety
    /// The memory that `entry` refers to must stay valid until its completion is collected.
    unsafe fn push(&self, entry: &squeue::Entry) {
        // SAFETY: guaranteed by the caller.
        while unsafe { self.ring.borrow_mut().submission().push(entry) }.is_err() {
            self.poll(Duration::ZERO);
        }
    }

    /// Starts the operation that `entry` makes for `buffer`, the only memory that it may refer to.
    fn start(
        self: &Rc<Ring>,
        buffer: Vec<u8>,
        entry: impl FnOnce(&mut [u8]) -> squeue::Entry,
    ) -> Operation {
        let mut operations = self.operations.borrow_mut();
        let id = operations.insert(Slot { state: State::Running(Waker::noop().clone()), buffer });
        let entry = entry(&mut operations[id].buffer).user_data(id as u64);
        drop(operations);
        // SAFETY: the slot keeps the buffer until the completion is collected, and `drop` leaks it
        // if that never happens.
        unsafe { self.push(&entry) };
        Operation { ring: Rc::clone(self), id }
    }

    fn start_poll(self: &Rc<Ring>, fd: BorrowedFd, events: PollFlags) -> Operation {
        let poll = opcode::PollAdd::new(Fd(fd.as_raw_fd()), events.bits().into());
        self.start(Vec::new(), |_| poll.build())
    }

    fn start_read(self: &Rc<Ring>, fd: BorrowedFd, len: u32) -> Operation {
        self.start(vec![0; len as usize], |buffer| {
            opcode::Read::new(Fd(fd.as_raw_fd()), buffer.as_mut_ptr(), len).build()
        })
    }
}

impl Drop for Ring {
    /// The kernel cancels operations asynchronously, so it may still write to their buffers.
    fn drop(&mut self) {
        for slot in self.operations.get_mut().drain() {
            slot.buffer.leak();
        }
    }
}

/// A started operation, which is cancelled on drop. Drop it before closing its descriptor: while it
/// is queued, it has only the descriptor's number.
struct Operation {
    ring: Rc<Ring>,
    id: usize,
}

impl Operation {
    /// Returns the result of the system call.
    fn poll(&self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        match &mut self.ring.operations.borrow_mut()[self.id].state {
            State::Running(waker) => {
                waker.clone_from(cx.waker());
                Poll::Pending
            }
            &mut State::Completed(result) => {
                Poll::Ready(result.try_into().map_err(|_| io::Error::from_raw_os_error(-result)))
            }
            State::Cancelled => unreachable!("only `drop` cancels"),
        }
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        let mut operations = self.ring.operations.borrow_mut();
        let state = mem::replace(&mut operations[self.id].state, State::Cancelled);
        if let State::Completed(_) = state {
            operations.remove(self.id);
            return;
        }
        drop(operations);
        let cancel = opcode::AsyncCancel::new(self.id as u64).build().user_data(CANCELLATION);
        // SAFETY: a cancellation refers to no memory.
        unsafe { self.ring.push(&cancel) };
        // Submit it now, because the operation keeps its socket open.
        self.ring.enter(Duration::ZERO);
    }
}

/// Waits for `operation` if there is one, and clears it.
fn poll_finished(operation: &mut Option<Operation>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
    let Some(running) = operation else { return Poll::Ready(Ok(())) };
    let result = ready!(running.poll(cx));
    *operation = None;
    Poll::Ready(result.map(drop))
}

pub(super) struct Stream {
    /// Set while the socket has no data, or no space.
    readable: Option<Operation>,
    writable: Option<Operation>,
    pub(super) socket: TcpStream,
    ring: Rc<Ring>,
}

impl Stream {
    pub(super) fn new(ring: Rc<Ring>, socket: TcpStream) -> Stream {
        Stream { readable: None, writable: None, socket, ring }
    }

    pub(super) fn into_socket(self) -> TcpStream {
        self.socket
    }

    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(poll_finished(&mut self.readable, cx))?;
            let received = recv(&self.socket, &mut *buffer, RecvFlags::DONTWAIT);
            // A short read has emptied the socket, so the next one would only fail.
            let is_short = received.is_ok_and(|(count, _)| (1..buffer.len()).contains(&count));
            if is_short || received == Err(Errno::WOULDBLOCK) {
                self.readable = Some(self.ring.start_poll(self.socket.as_fd(), PollFlags::IN));
            }
            if received != Err(Errno::WOULDBLOCK) {
                return Poll::Ready(Ok(received?.0));
            }
        }
    }

    pub(super) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(poll_finished(&mut self.writable, cx))?;
            match send(&self.socket, bytes, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
                Err(Errno::WOULDBLOCK) => {
                    self.writable = Some(self.ring.start_poll(self.socket.as_fd(), PollFlags::OUT));
                }
                sent => return Poll::Ready(Ok(sent?)),
            }
        }
    }
}

/// Reads an eventfd through the ring, so an event costs no system call. One read is always pending.
pub(super) struct EventFd {
    read: Operation,
    fd: OwnedFd,
}

impl EventFd {
    pub(super) fn new(ring: &Rc<Ring>, fd: OwnedFd) -> EventFd {
        EventFd { read: ring.start_read(fd.as_fd(), u64::BITS / 8), fd }
    }

    /// Panics if the read fails, which requires an invalid descriptor.
    pub(super) fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Err(error) = ready!(self.read.poll(cx)) {
            assert_eq!(error.kind(), io::ErrorKind::Interrupted, "reading an eventfd: {error}");
        }
        self.read = self.read.ring.start_read(self.fd.as_fd(), u64::BITS / 8);
        Poll::Ready(())
    }
}
