//! Single-writer histograms with fixed buckets. Metrics shared with etcd use etcd's buckets,
//! because alerts and dashboards depend on them.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Ascending upper bounds in nanoseconds. Larger values go into the `+Inf` bucket.
pub type Buckets = [u64];

const MS: u64 = 1_000_000;

/// 1 ms, doubled 13 times: etcd's disk buckets.
pub const DISK: [u64; 14] = doubled(MS);

/// 10 ms, doubled 14 times: etcd's hash buckets.
pub const HASH: [u64; 15] = doubled(10 * MS);

/// 100 µs, doubled 15 times: etcd's round-trip buckets.
pub const ROUND_TRIP: [u64; 16] = doubled(MS / 10);

/// 1 µs, doubled 23 times, up to 8.4 s: for durations that are mostly below a millisecond.
pub const FINE: [u64; 24] = doubled(1000);

/// The Prometheus default buckets, for `grpc_server_handling_seconds`.
pub const GRPC: [u64; 11] = [
    5 * MS,
    10 * MS,
    25 * MS,
    50 * MS,
    100 * MS,
    250 * MS,
    500 * MS,
    1000 * MS,
    2500 * MS,
    5000 * MS,
    10_000 * MS,
];

const fn doubled<const N: usize>(first: u64) -> [u64; N] {
    let mut bounds = [first; N];
    let mut at = 1;
    while at < N {
        bounds[at] = bounds[at - 1] * 2;
        at += 1;
    }
    bounds
}

/// A histogram of durations.
#[derive(Debug)]
pub struct Histogram {
    bounds: &'static Buckets,
    /// One non-cumulative count per bound, plus one for `+Inf`.
    counts: Box<[AtomicU64]>,
    sum_ns: AtomicU64,
}

impl Histogram {
    pub fn new(bounds: &'static Buckets) -> Histogram {
        let counts = (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
        Histogram { bounds, counts, sum_ns: AtomicU64::new(0) }
    }

    /// Records a duration. Only one core may call this.
    pub fn observe(&self, took: Duration) {
        let ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        let at = self.bounds.partition_point(|bound| *bound < ns);
        let count = &self.counts[at];
        count.store(count.load(Relaxed) + 1, Relaxed);
        self.sum_ns.store(self.sum_ns.load(Relaxed).wrapping_add(ns), Relaxed);
    }

    pub fn count(&self) -> u64 {
        self.counts.iter().map(|count| count.load(Relaxed)).sum()
    }

    /// The number of durations above `bound`, which must be the bound of a bucket.
    pub fn count_above(&self, bound: Duration) -> u64 {
        let at = self.bounds.binary_search(&(bound.as_nanos() as u64)).expect("a bucket's bound");
        self.counts[at + 1..].iter().map(|count| count.load(Relaxed)).sum()
    }

    /// The sum of all durations.
    pub fn total(&self) -> Duration {
        Duration::from_nanos(self.sum_ns.load(Relaxed))
    }

    /// Sums histograms that have the same bounds. `None` if there are none.
    pub(super) fn sum<'a>(parts: impl IntoIterator<Item = &'a Histogram>) -> Option<HistogramSum> {
        let mut parts = parts.into_iter().peekable();
        let bounds = parts.peek()?.bounds;
        let mut counts = vec![0; bounds.len() + 1];
        let mut sum_ns = 0_u64;
        for part in parts {
            for (sum, count) in counts.iter_mut().zip(&part.counts) {
                *sum += count.load(Relaxed);
            }
            sum_ns = sum_ns.wrapping_add(part.sum_ns.load(Relaxed));
        }
        let mut below = 0;
        for count in &mut counts {
            below += *count;
            *count = below;
        }
        Some(HistogramSum { bounds, counts, sum_s: sum_ns as f64 / 1e9 })
    }
}

/// The sum of several histograms. `counts` is cumulative, so its last element is the total.
#[derive(Debug, PartialEq)]
pub(super) struct HistogramSum {
    pub bounds: &'static Buckets,
    pub counts: Vec<u64>,
    pub sum_s: f64,
}
