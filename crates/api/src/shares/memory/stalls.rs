//! Takes the pool's memory back from clients that stop in the middle of a message.
//!
//! A client can send half of a large request and stop, or never read a large response. It then
//! holds memory of the pool, and a few such clients would block all large calls. A plain timeout
//! would also cut off honest clients on slow links, when nobody needs their memory. The member
//! therefore acts only if two things are true:
//!
//! - The connection *stalls*: its client has made too little progress within the timeout.
//! - A call on any core *starves*: it has waited for that kind of memory for a quarter of the
//!   timeout.
//!
//! A connection that stalls while sending has its unfinished requests rejected. A connection that
//! stalls while reading is closed. For example, with a timeout of 4 s:
//!
//! ```text
//!  0 s   client A stops reading a response that fills most of the pool
//!  4 s   A's connection stalls, but no call is waiting, so nothing happens
//! 20 s   client B's call needs that memory, and waits
//! 21 s   B's call starves. The next check closes A's connection, and B gets the memory
//! ```
//!
//! A client that does not read is eventually closed even if no call starves ([`TIMEOUTS_MAX`]).

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::{Account, Holder, Shared, UNCHARGED_BYTES};
use crate::stream::register;

/// After this many timeouts, a connection whose client does not read is closed even if no call
/// starves.
const TIMEOUTS_MAX: u32 = 60;

/// A client makes progress with its requests by sending more than this. To make progress with its
/// responses, it must read a quarter of those that are in the pool. A fixed amount would be too
/// little there, because a client can ask for much more data than it could send.
const REQUEST_PROGRESS_BYTES: usize = 64 << 10;

/// A check that is this late shows that the process was paused.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// Measures a client's progress in one direction: sending requests, or reading responses.
#[derive(Default)]
pub(super) struct Progress {
    /// The memory of the pool that is held until the client has sent or read a message.
    awaited_bytes: Cell<usize>,
    /// The bytes that the client has transferred after `since`.
    transferred_bytes: Cell<usize>,
    /// When the client last made progress, or the member began to wait for it.
    since: Cell<Option<Instant>>,
}

impl Progress {
    pub(super) fn awaited_bytes(&self) -> usize {
        self.awaited_bytes.get()
    }

    pub(super) fn add_transferred(&self, bytes: usize) {
        self.transferred_bytes.update(|transferred| transferred + bytes);
    }

    pub(super) fn remove_awaited(&self, bytes: usize) {
        self.awaited_bytes.update(|awaited| awaited - bytes);
    }

    /// Leaves a pause from `began` until `now` out of the time without progress.
    fn skip_pause(&self, began: Instant, now: Instant) {
        if let Some(since) = self.since.get()
            && since < began
        {
            self.since.set(Some(since + (now - began)));
        }
    }

    /// Returns the time since the client last made progress, which takes more than `bytes`.
    /// Restarts the measurement if the client has just made progress.
    fn stalled_for(&self, bytes: usize, now: Instant) -> Duration {
        if self.awaited_bytes.get() == 0 || self.transferred_bytes.get() > bytes {
            self.transferred_bytes.set(0);
            self.since.set(Some(now));
        }
        self.since.get().map_or(Duration::ZERO, |since| now - since)
    }
}

impl Holder {
    /// Records that `bytes` more of the pool are held until the client sends or reads. If they are
    /// the first, starts the timeout, and adds the connection to those that are checked for stalls.
    pub(super) fn await_client(self: &Rc<Holder>, progress: &Progress, bytes: usize) {
        if progress.awaited_bytes.replace(progress.awaited_bytes.get() + bytes) > 0 {
            return;
        }
        progress.transferred_bytes.set(0);
        progress.since.set(Some(Instant::now()));
        let mut awaited = self.memory.awaited.borrow_mut();
        if awaited.is_empty() {
            self.memory.wake_server();
        }
        awaited.insert(self.share.number, Rc::downgrade(self));
    }
}

impl Shared {
    pub(super) fn check_interval(&self) -> Duration {
        self.timeout / 4
    }

    /// Called before a check that was `due` earlier. No client can make progress while this process
    /// is paused, so that time is no stall.
    pub(super) fn skip_pause(&self, due: Instant, now: Instant) {
        if now - due < PAUSE_MIN {
            return;
        }
        for holder in self.awaited.borrow().values().filter_map(Weak::upgrade) {
            holder.receiving.skip_pause(due, now);
            holder.sending.skip_pause(due, now);
        }
    }

    /// Publishes whether a call starves on this core, and then evicts the requests or closes the
    /// connections that have stalled. Returns whether any connection was subject to eviction.
    pub(super) fn check_stalls(&self, now: Instant) -> bool {
        let starving = self.queue.starvation(|since| now - since >= self.check_interval());
        let cores = &self.shares.member.starving_cores;
        let before = self.is_starving.replace(starving);
        for (at, cores) in cores.iter().enumerate() {
            // Wraps around for a decrease.
            cores.fetch_add(
                usize::from(starving[at]).wrapping_sub(usize::from(before[at])),
                Relaxed,
            );
        }
        let [requests_starve, responses_starve] = cores.each_ref().map(|it| it.load(Relaxed) > 0);
        let mut has_evicted = false;
        self.awaited.borrow_mut().retain(|_, holder| {
            let Some(holder) = holder.upgrade() else { return false };
            let Holder { receiving, sending, .. } = &*holder;
            if receiving.stalled_for(REQUEST_PROGRESS_BYTES, now) > self.timeout && requests_starve
            {
                holder.evict_requests(|began| now - began > self.timeout);
                has_evicted = true;
            }
            // A backup counts as one awaited byte. Closing its connection would free no memory, so
            // it always gets the long timeout.
            let is_in_the_way = responses_starve && sending.awaited_bytes() > UNCHARGED_BYTES;
            let timeout = self.timeout.saturating_mul(if is_in_the_way { 1 } else { TIMEOUTS_MAX });
            if sending.stalled_for(sending.awaited_bytes() / 4, now) > timeout {
                holder.is_stalled.set(true);
                if let Some(task) = holder.task.take() {
                    task.wake();
                }
            }
            receiving.awaited_bytes() + sending.awaited_bytes() > 0
        });
        has_evicted
    }
}

impl Account {
    /// Returns `Ready` once the connection must be closed, because its client does not read its
    /// responses.
    #[inline]
    pub fn poll_stalled(&self, cx: &Context<'_>) -> Poll<()> {
        let Some(holder) = &self.0 else { return Poll::Pending };
        if holder.is_stalled.get() {
            return Poll::Ready(());
        }
        register(&mut holder.task.borrow_mut(), cx);
        Poll::Pending
    }
}
