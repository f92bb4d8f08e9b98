//! An eventfd that interrupts a core while it blocks on a socket in `ppoll`.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

const COUNTER_BYTES: usize = 8;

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
        // SAFETY: `eventfd` takes no pointers.
        let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
        assert!(fd >= 0, "cannot create an eventfd: {}", io::Error::last_os_error());
        // SAFETY: the descriptor is new, so nothing else closes it.
        Wakeup(unsafe { OwnedFd::from_raw_fd(fd) })
    }

    pub(super) fn wake(&self) {
        let one = 1_u64;
        // SAFETY: the kernel reads the eight bytes of `one`. It only fails if the counter is full,
        // which also wakes the thread.
        unsafe { libc::write(self.0.as_raw_fd(), (&raw const one).cast(), COUNTER_BYTES) };
    }

    /// Blocks until `fd` is readable or has an error, a wake-up arrives, or `at_most` elapses.
    pub(super) fn wait_for(&self, fd: RawFd, at_most: Duration) -> WaitOutcome {
        let poll_fd = |fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
        let mut poll_fds = [poll_fd(fd), poll_fd(self.0.as_raw_fd())];
        let timeout = libc::timespec {
            tv_sec: at_most.as_secs().try_into().unwrap_or(libc::time_t::MAX),
            tv_nsec: at_most.subsec_nanos().into(),
        };
        let (start, count) = (poll_fds.as_mut_ptr(), poll_fds.len() as libc::nfds_t);
        // SAFETY: the kernel writes into the `pollfd` array and reads `timeout`; no signal mask is
        // given.
        let ready = unsafe { libc::ppoll(start, count, &raw const timeout, std::ptr::null()) };
        let [readable, woken] = poll_fds.map(|poll_fd| ready > 0 && poll_fd.revents != 0);
        if woken {
            let mut counter = 0_u64;
            // SAFETY: the kernel writes the eight bytes of `counter`. The descriptor does not
            // block.
            unsafe { libc::read(self.0.as_raw_fd(), (&raw mut counter).cast(), COUNTER_BYTES) };
        }
        match (readable, woken) {
            (true, _) => WaitOutcome::Readable,
            (false, true) => WaitOutcome::Woken,
            (false, false) => WaitOutcome::TimedOut,
        }
    }
}
