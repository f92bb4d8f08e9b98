//! An eventfd that interrupts a core while it blocks on a socket in `ppoll`.

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};

/// A cross-thread wake-up. It stays pending until a wait consumes it.
#[derive(Debug)]
pub(super) struct Wakeup(OwnedFd);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitOutcome {
    Readable,
    Woken,
    TimedOut,
}

impl Wakeup {
    /// Panics if the process is out of file descriptors.
    pub(super) fn new() -> Wakeup {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        Wakeup(eventfd(0, flags).expect("cannot create an eventfd"))
    }

    pub(super) fn wake(&self) {
        // This fails only if the counter is full, which also wakes the thread.
        let _ = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
    }

    /// Blocks until `fd` is readable or has an error, a wake-up arrives, or `at_most` elapses.
    pub(super) fn wait_for(&self, fd: BorrowedFd, at_most: Duration) -> WaitOutcome {
        let mut poll_fds =
            [fd, self.0.as_fd()].map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
        // An interrupted wait counts as a timeout.
        let is_ok = poll(&mut poll_fds, at_most.try_into().ok().as_ref()).is_ok();
        let [readable, woken] = poll_fds.map(|fd| is_ok && !fd.revents().is_empty());
        if woken {
            // Resets the counter, without blocking.
            let _ = rustix::io::read(&self.0, &mut [0; size_of::<u64>()]);
        }
        match (readable, woken) {
            (true, _) => WaitOutcome::Readable,
            (false, true) => WaitOutcome::Woken,
            (false, false) => WaitOutcome::TimedOut,
        }
    }
}
