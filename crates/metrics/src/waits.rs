//! What requests wait for.

use std::collections::HashMap;
use std::ops::{AddAssign, Index, IndexMut};
use std::time::{Duration, Instant};

/// A cause of latency. `docs/operations/troubleshooting.md` explains each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// This member's log.
    Disk,
    /// Other members. On a follower, that includes all the time that a request spends on the leader.
    Quorum,
    /// An earlier record in a lane of another core.
    Lane,
    Latch,
    LargeRevision,
    Value,
    Backpressure,
    Memory,
    /// A core's own work, or a CPU for it.
    Core,
    /// The client, which receives a large response.
    Client,
    /// The work of a call that is not a read or a write of keys.
    Other,
}

impl Wait {
    pub const ALL: [Wait; 11] = [
        Wait::Disk,
        Wait::Quorum,
        Wait::Lane,
        Wait::Latch,
        Wait::LargeRevision,
        Wait::Value,
        Wait::Backpressure,
        Wait::Memory,
        Wait::Core,
        Wait::Client,
        Wait::Other,
    ];

    /// The name in the log, in the metric's label and in `/debug/slow`.
    pub fn name(self) -> &'static str {
        match self {
            Wait::Disk => "disk",
            Wait::Quorum => "quorum",
            Wait::Lane => "lane",
            Wait::Latch => "latch",
            Wait::LargeRevision => "large_revision",
            Wait::Value => "value",
            Wait::Backpressure => "backpressure",
            Wait::Memory => "memory",
            Wait::Core => "core",
            Wait::Client => "client",
            Wait::Other => "other",
        }
    }
}

/// A request's latency by cause. A read can wait for the quorum and for a value concurrently, so the
/// total may exceed the latency.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Waits([Duration; Wait::ALL.len()]);

impl Waits {
    pub fn longest(&self) -> Wait {
        Wait::ALL.into_iter().max_by_key(|wait| self[*wait]).expect("there are causes")
    }

    pub fn total(&self) -> Duration {
        self.0.iter().sum()
    }
}

impl Index<Wait> for Waits {
    type Output = Duration;

    fn index(&self, wait: Wait) -> &Duration {
        &self.0[wait as usize]
    }
}

impl IndexMut<Wait> for Waits {
    fn index_mut(&mut self, wait: Wait) -> &mut Duration {
        &mut self.0[wait as usize]
    }
}

impl AddAssign for Waits {
    fn add_assign(&mut self, other: Waits) {
        for wait in Wait::ALL {
            self[wait] += other[wait];
        }
    }
}

/// The requests of one core's clients that an engine has set aside, by request number. Any core adds
/// to it. The requests in flight bound it, because each tick [removes](Self::retain) the others.
#[derive(Debug, Default)]
pub struct DelayedRequests(HashMap<u64, Box<DelayedRequest>>);

#[derive(Debug)]
struct DelayedRequest {
    /// The waits until `since`.
    waits: Waits,
    /// When the last wait began or ended.
    since: Instant,
    cause: Wait,
    /// The number of waits that have not ended.
    open: u32,
}

impl DelayedRequest {
    fn advance(&mut self, now: Instant) {
        if self.open > 0 {
            self.waits[self.cause] += now.saturating_duration_since(self.since);
        }
        self.since = self.since.max(now);
    }
}

impl DelayedRequests {
    pub fn begin(&mut self, number: u64, cause: Wait, now: Instant) {
        let new =
            || Box::new(DelayedRequest { waits: Waits::default(), since: now, cause, open: 0 });
        let request = self.0.entry(number).or_insert_with(new);
        request.advance(now);
        request.cause = cause;
        request.open += 1;
    }

    pub fn end(&mut self, number: u64, now: Instant) {
        // The request may have failed meanwhile.
        let Some(request) = self.0.get_mut(&number) else { return };
        request.advance(now);
        request.open = request.open.saturating_sub(1);
    }

    /// Removes a request. Returns its waits and when the last one ended, which is `now` if it still
    /// waits.
    pub fn take(&mut self, number: u64, now: Instant) -> Option<(Waits, Instant)> {
        let mut request = self.0.remove(&number)?;
        if request.open > 0 {
            request.advance(now);
        }
        Some((request.waits, request.since))
    }

    pub fn retain(&mut self, is_in_flight: impl Fn(u64) -> bool) {
        self.0.retain(|number, _| is_in_flight(*number));
        self.0.shrink_to(2 * self.0.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_waits_of_a_request_count_once() {
        let began = Instant::now();
        let ms = Duration::from_millis;
        let mut delayed = DelayedRequests::default();
        delayed.begin(1, Wait::Latch, began);
        delayed.begin(2, Wait::Latch, began);
        delayed.begin(3, Wait::Memory, began);
        delayed.end(1, began + ms(5));
        delayed.begin(1, Wait::Value, began + ms(10));
        delayed.begin(1, Wait::Value, began + ms(11));
        delayed.end(1, began + ms(12));
        delayed.end(1, began + ms(30));
        delayed.retain(|number| number != 2);
        let now = began + ms(100);
        let (waits, ended) = delayed.take(1, now).expect("it has waited");
        assert_eq!(
            (waits[Wait::Latch], waits[Wait::Value], ended),
            (ms(5), ms(20), began + ms(30))
        );
        assert_eq!(delayed.take(2, now), None);
        let (waits, ended) = delayed.take(3, now).expect("it still waits");
        assert_eq!((waits.longest(), waits.total(), ended), (Wait::Memory, ms(100), now));
    }
}
