//! Briefly blocks an idle core on its only client's socket, in anticipation of the next request.
//!
//! A client often sends its next request within a few dozen microseconds of a response. Parking and
//! waking the executor takes about ten system calls; blocking in `ppoll` on the socket
//! (*lingering*) takes one. Messages from other cores interrupt the wait. The executor cannot poll
//! for other I/O or timers meanwhile (a *ring poll*), so the wait is short and backs off when it
//! times out.

use std::cell::Cell;
use std::os::fd::BorrowedFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use cored_api::request_queue::RequestQueue;

use super::mesh::SocketWaiter;
use super::wakeup::WaitOutcome;

/// Maximum duration of one wait.
const LINGER: Duration = Duration::from_micros(100);

/// The core does not linger if the executor has not polled for I/O for this long. This bounds the
/// delay for timers and new connections.
const RING_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Cap on the backoff: each timeout doubles the number of waits that are skipped next.
const SKIPS_MAX: u32 = 64;

pub(super) struct Linger<M> {
    ear: SocketWaiter<M>,
    queue: Rc<RequestQueue>,
    at_most: Duration,
    ring_poll_interval: Duration,
    /// The drive loop is waiting for input, with no write or response pending.
    idle: Cell<bool>,
    /// When the executor was last known to poll for I/O and timers.
    last_ring_poll: Cell<Instant>,
    skips_left: Cell<u32>,
    /// Waits to skip after the next timeout.
    next_skips: Cell<u32>,
}

impl<M> Linger<M> {
    pub(super) fn new(ear: SocketWaiter<M>, queue: Rc<RequestQueue>) -> Linger<M> {
        Linger {
            ear,
            queue,
            at_most: LINGER,
            ring_poll_interval: RING_POLL_INTERVAL,
            idle: Cell::new(false),
            last_ring_poll: Cell::new(Instant::now()),
            skips_left: Cell::new(0),
            next_skips: Cell::new(1),
        }
    }

    /// Waits briefly for `fd` to become readable, and returns whether it did. Returns `false`
    /// immediately if the core has other work.
    pub(super) fn wait_for(&self, fd: BorrowedFd) -> bool {
        if !self.idle.get() || !self.queue.is_idle() {
            return false;
        }
        let skips_left = self.skips_left.get();
        if skips_left > 0 {
            self.skips_left.set(skips_left - 1);
            return false;
        }
        if self.last_ring_poll.get().elapsed() >= self.ring_poll_interval {
            self.note_ring_poll();
            return false;
        }
        match self.ear.wait_for(fd, self.at_most) {
            WaitOutcome::Readable => {
                self.next_skips.set(1);
                return true;
            }
            WaitOutcome::Woken => {}
            WaitOutcome::TimedOut => {
                let next = self.next_skips.get();
                self.skips_left.set(next);
                self.next_skips.set(SKIPS_MAX.min(2 * next));
            }
        }
        self.note_ring_poll();
        false
    }

    pub(super) fn set_idle(&self, idle: bool) {
        self.idle.set(idle);
    }

    pub(super) fn note_ring_poll(&self) {
        self.last_ring_poll.set(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use cored_api::request_queue::Identity;
    use cored_engine::request::Request;

    use super::*;
    use crate::node::mesh::Mesh;

    /// Creates a `Linger` for an idle core, with the `RING_POLL_INTERVAL` limit disabled.
    fn linger(at_most: Duration) -> Linger<()> {
        let mesh = Mesh::new(1, |_| 0).remove(0);
        let (ring_poll_interval, idle) = (Duration::MAX, Cell::new(true));
        let queue = RequestQueue::new(Identity::default());
        Linger { at_most, ring_poll_interval, idle, ..Linger::new(mesh.socket_waiter(), queue) }
    }

    #[test]
    fn timeouts_back_off_exponentially() {
        let linger = linger(Duration::from_micros(10));
        let (mut client, socket) = UnixStream::pair().expect("a socket");
        let fd = socket.as_fd();
        let try_once = |()| linger.wait_for(fd);
        assert!(!try_once(()), "nothing was sent");
        client.write_all(b"x").expect("sent");
        assert_eq!([(); 3].map(try_once), [false, true, true]);
        socket.set_nonblocking(true).expect("a socket");
        std::io::Read::read(&mut &socket, &mut [0; 8]).expect("one byte");
        assert!(!try_once(()), "a timeout after a successful wait");
        // One wait is skipped and the next times out again, so two are skipped.
        assert!(![(); 2].map(try_once).contains(&true));
        client.write_all(b"x").expect("sent");
        assert_eq!([(); 3].map(try_once), [false, false, true]);
    }

    #[test]
    fn a_busy_client_cannot_starve_the_executor() {
        let linger = Linger { ring_poll_interval: Duration::ZERO, ..linger(LINGER) };
        let (mut client, socket) = UnixStream::pair().expect("a socket");
        client.write_all(b"x").expect("sent");
        assert!(!linger.wait_for(socket.as_fd()));
    }

    #[test]
    fn a_core_with_pending_work_does_not_linger() {
        let linger = linger(LINGER);
        let (mut client, socket) = UnixStream::pair().expect("a socket");
        client.write_all(b"x").expect("sent");
        let fd = socket.as_fd();
        assert!(linger.wait_for(fd));
        let stream = linger.queue.watch(0);
        assert!(!linger.wait_for(fd), "a watcher");
        drop(stream);
        assert!(!linger.wait_for(fd), "its close is still queued");
        drop(linger.queue.take());
        assert!(linger.wait_for(fd));
        linger.set_idle(false);
        assert!(!linger.wait_for(fd), "a write may be in flight");
        linger.set_idle(true);
        linger.queue.send_detached(Request::LeaseLeases);
        assert!(!linger.wait_for(fd), "a request");
    }
}
