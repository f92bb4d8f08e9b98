//! Takes the pool's memory back from clients that stop in the middle of a message.
//!
//! A connection *stalls* if it makes too little progress within the timeout. That has no consequence
//! until a call on any core *starves*: it has had to wait for a quarter of the timeout. Then a
//! connection that stalls in sending its requests has them rejected, and one that stalls in receiving
//! its responses is closed.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::{Account, Holder, Shared, UNCHARGED_BYTES};
use crate::stream::register;

/// After this many timeouts, a connection that does not receive is closed even if nobody starves.
const TIMEOUTS_MAX: u32 = 60;

/// Requests make progress by this much. Responses must make a quarter of what waits, because a client
/// can ask for much more than it could send.
const REQUEST_PROGRESS_BYTES: usize = 64 << 10;

/// One direction of a connection.
#[derive(Default)]
pub(super) struct Progress {
    /// The memory of the pool that waits for the client.
    awaited_bytes: Cell<usize>,
    /// What the client has transferred of that since the last progress, and when that was.
    transferred_bytes: Cell<usize>,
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

    /// The time since the client last transferred more than `bytes`.
    fn stalled_for(&self, bytes: usize, now: Instant) -> Duration {
        if self.awaited_bytes.get() == 0 || self.transferred_bytes.get() > bytes {
            self.transferred_bytes.set(0);
            self.since.set(Some(now));
        }
        self.since.get().map_or(Duration::ZERO, |since| now - since)
    }
}

impl Holder {
    /// Records that `bytes` more wait for the client.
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

    /// Acts on the connections that have stalled. Returns whether it has rejected any requests.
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
            // A backup counts as one byte.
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
    /// Ready once the connection must be closed, because its client does not receive its responses.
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
