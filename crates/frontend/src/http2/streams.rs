//! Limits the member's total number of open streams, since even an idle stream needs memory. No
//! connection may have more than twice the streams that remain available to all others, and the
//! connections of one owner are limited together, as in a `cored_store::pool::Pool`.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use cored_metrics::{AtLimit, ClientLimit};

use crate::ConnectionInfo;

/// Streams that a connection may always have: enough for a watch, a keep-alive and two requests.
const STREAMS_MIN: usize = 4;

/// A core updates the shared total only after its own count has changed by this much, so that short
/// calls do not write to shared memory.
const PUBLISH_STEP: usize = 256;

/// One core's view of the open streams.
pub(crate) struct Streams {
    max: usize,
    /// The sum of `published` over all cores.
    total: Arc<AtomicUsize>,
    open: Cell<usize>,
    published: Cell<usize>,
}

impl Streams {
    pub(crate) fn new(max: usize, total: Arc<AtomicUsize>) -> Streams {
        Streams { max, total, open: Cell::new(0), published: Cell::new(0) }
    }

    /// Records that a connection went from `before` to `now` open streams. `owned` is its owner's
    /// new total. Returns the connection's new limit.
    pub(super) fn change(&self, before: usize, now: usize, owned: usize) -> usize {
        let open = self.open.get() + now - before;
        self.open.set(open);
        if open.abs_diff(self.published.get()) >= PUBLISH_STEP {
            // Wraps around for a decrease.
            self.total.fetch_add(open.wrapping_sub(self.published.replace(open)), Relaxed);
        }
        let elsewhere = self.total.load(Relaxed) - self.published.get();
        let free = self.max.saturating_sub(open + elsewhere);
        // After opening n more streams, the connection may hold twice what remains free
        // (now + n <= 2 * (free - n)), and its owner three times (owned + n <= 3 * (free - n)).
        let connection_available = (2 * free).saturating_sub(now) / 3;
        let owner_available = (3 * free).saturating_sub(owned) / 4;
        (now + connection_available.min(owner_available)).max(STREAMS_MIN)
    }
}

/// Reports that a connection has as many streams as were advertised to it. Its client obeys that
/// limit and queues further calls, so there is no rejection that would show it.
#[derive(Default)]
pub(super) struct StreamLimit {
    at_limit: Option<AtLimit>,
    is_logged: bool,
}

impl StreamLimit {
    #[inline]
    pub(super) fn update(&mut self, streams: usize, streams_max: u32, origin: &ConnectionInfo) {
        if streams < streams_max as usize {
            self.at_limit = None;
        } else if self.at_limit.is_none() {
            self.reach(streams, origin);
        }
    }

    #[cold]
    fn reach(&mut self, streams: usize, origin: &ConnectionInfo) {
        self.at_limit = Some(ClientLimit::Streams.reach());
        if !std::mem::replace(&mut self.is_logged, true) {
            tracing::warn!(
                remote_addr = origin.client.map(|client| client.to_string()),
                streams,
                "a connection has reached its limit of open streams, so further calls wait in its client"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_connection_takes_more_than_twice_the_streams_that_it_leaves() {
        let streams = Streams::new(900, Arc::default());
        assert_eq!(streams.change(0, 0, 0), 600);
        assert_eq!(streams.change(0, 600, 600), 600, "the first one has its share");
        assert_eq!(streams.change(0, 0, 0), 200);
        assert_eq!(streams.change(0, 200, 200), 200);
        assert_eq!(streams.change(0, 100, 100), 100);
        assert_eq!(streams.change(0, 0, 0), STREAMS_MIN, "none are left");
        assert_eq!(streams.change(600, 0, 0), 400, "the first one is closed");
        assert_eq!(streams.change(200, 200, 200), 533);
    }

    #[test]
    fn an_owner_leaves_a_quarter_of_the_streams() {
        let streams = Streams::new(1000, Arc::default());
        assert_eq!((streams.change(0, 666, 666), streams.change(0, 84, 750)), (666, 84));
        assert_eq!((streams.change(0, 0, 750), streams.change(0, 0, 0)), (STREAMS_MIN, 166));
    }

    #[test]
    fn the_cores_share_one_limit() {
        let total = Arc::default();
        let [first, second] = [0, 1].map(|_| Streams::new(90_000, Arc::clone(&total)));
        assert_eq!(first.change(0, 60_000, 60_000), 60_000);
        assert_eq!(second.change(0, 0, 0), 20_000);
        first.change(60_000, 0, 0);
        assert_eq!(second.change(0, 0, 0), 60_000);
    }
}
