//! The member's budget for writes: one token bucket, from which all cores draw. It enforces a rate,
//! and does not know how the coordinator has chosen it.
//!
//! A write reserves its bytes, and gets the sum of all earlier reservations as its *ticket*. Time
//! grants bytes, and a write may start once the grants have passed its ticket:
//!
//! ```text
//!   started  │ started │   waits   │ waits │
//! ───────────┴─────▲───┴───────────┴───────▲─────▶ bytes
//!               granted                reserved
//! ```
//!
//! Writes thus start in the order of their arrival, and clients get the same rate whether they are
//! on one core or on all. Small and large writes have separate queues, so that a small write never
//! waits for a megabyte to be granted. No other data depends on these values, so all accesses are
//! relaxed. A race can only misplace a few milliseconds of the rate.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Bytes are granted at this interval. The writes of one grant share a write to the log and a send
/// on each connection, so a shorter interval would make each of them more expensive.
const GRANT_MS: u64 = 4;

/// Grants that nothing has reserved accumulate for at most this long.
const BURST_MS: u64 = 20;

const UNLIMITED: u64 = u64::MAX;

#[derive(Debug)]
pub struct WriteBudget {
    bytes_per_s: AtomicU64,
    /// The time up to which bytes have been granted.
    granted_ms: AtomicU64,
    /// By size class: small writes, then large ones.
    queues: [Queue; 2],
}

#[derive(Debug, Default)]
struct Queue {
    reserved_bytes: AtomicU64,
    granted_bytes: AtomicU64,
}

impl Default for WriteBudget {
    fn default() -> WriteBudget {
        WriteBudget {
            bytes_per_s: UNLIMITED.into(),
            granted_ms: 0.into(),
            queues: Default::default(),
        }
    }
}

impl WriteBudget {
    /// `None` if writes are not limited.
    #[inline]
    pub fn bytes_per_s(&self) -> Option<u64> {
        let bytes_per_s = self.bytes_per_s.load(Relaxed);
        if bytes_per_s == UNLIMITED { None } else { Some(bytes_per_s) }
    }

    /// Changes the rate from now on, also for the writes that are waiting. Only the coordinator does.
    pub fn set_bytes_per_s(&self, bytes_per_s: Option<u64>, now_ms: u64) {
        if bytes_per_s == self.bytes_per_s() {
            return;
        }
        if self.bytes_per_s().is_none() {
            self.reset();
        }
        self.grant(now_ms);
        let bytes_per_s = bytes_per_s.unwrap_or(UNLIMITED);
        self.bytes_per_s.store(bytes_per_s, Relaxed);
        for queue in &self.queues {
            queue.granted_bytes.fetch_min(queue.granted_bytes_max(bytes_per_s), Relaxed);
        }
    }

    /// Forgets the reservations that have not been granted, and the grants that have not been
    /// reserved.
    pub fn reset(&self) {
        for queue in &self.queues {
            queue.granted_bytes.store(queue.reserved_bytes.load(Relaxed), Relaxed);
        }
    }

    /// Grants the bytes for the time that has passed. If both queues want more than half of them,
    /// each gets half.
    pub fn grant(&self, now_ms: u64) {
        let upto_ms = now_ms - now_ms % GRANT_MS;
        if upto_ms <= self.granted_ms.load(Relaxed) {
            return;
        }
        let passed_ms = upto_ms.saturating_sub(self.granted_ms.fetch_max(upto_ms, Relaxed));
        let Some(bytes_per_s) = self.bytes_per_s() else { return };
        let bytes = bytes_per_s.saturating_mul(passed_ms) / 1000;
        let [small, large] = &self.queues;
        let large_bytes = large.wanted_bytes(bytes_per_s);
        let small_bytes = small.wanted_bytes(bytes_per_s).min(bytes - large_bytes.min(bytes / 2));
        small.granted_bytes.fetch_add(small_bytes, Relaxed);
        large.granted_bytes.fetch_add(large_bytes.min(bytes - small_bytes), Relaxed);
    }

    /// The time of the first grant after `now_ms`.
    pub fn next_grant_ms(now_ms: u64) -> u64 {
        (now_ms + 1).next_multiple_of(GRANT_MS)
    }

    /// Returns the ticket for a write of this size class.
    pub fn reserve(&self, class: usize, bytes: usize) -> u64 {
        self.queues[class].reserved_bytes.fetch_add(bytes as u64, Relaxed)
    }

    pub fn is_granted(&self, class: usize, ticket: u64) -> bool {
        self.bytes_per_s().is_none() || ticket < self.queues[class].granted_bytes.load(Relaxed)
    }

    /// Whether reservations are waiting, and grants are being made for them.
    pub fn is_draining(&self) -> bool {
        let waits =
            |queue: &Queue| queue.reserved_bytes.load(Relaxed) > queue.granted_bytes.load(Relaxed);
        self.bytes_per_s().is_some_and(|rate| rate > 0) && self.queues.iter().any(waits)
    }

    /// Reserves `bytes` only if they need not wait, and returns whether it has.
    pub fn try_reserve(&self, class: usize, bytes: usize) -> bool {
        let is_granted = self.is_granted(class, self.queues[class].reserved_bytes.load(Relaxed));
        if is_granted {
            self.reserve(class, bytes);
        }
        is_granted
    }
}

impl Queue {
    fn granted_bytes_max(&self, bytes_per_s: u64) -> u64 {
        self.reserved_bytes.load(Relaxed) + bytes_per_s.saturating_mul(BURST_MS) / 1000
    }

    fn wanted_bytes(&self, bytes_per_s: u64) -> u64 {
        self.granted_bytes_max(bytes_per_s).saturating_sub(self.granted_bytes.load(Relaxed))
    }
}
