//! Counters and histograms. Each core writes only its own [`CoreMetrics`], and [`page()`] sums
//! them. Metrics shared with etcd use etcd's names, labels and buckets; all others are prefixed
//! with `cored_`.
//!
//! One table declares every metric.
//!
//! **Invariant.** Metrics never influence what a member stores or returns. **It must not know**
//! about the engine or the network: they report to it.
//!
//! [`hot_keys`] and [`slow_requests`] track the busiest keys and the slowest requests, and
//! [`progress`] and [`waits`] what those have waited for.

#![forbid(unsafe_code)]

mod client_limits;
mod clients;
mod facts;
mod histogram;
pub mod hot_keys;
pub mod page;
mod process;
pub mod progress;
pub mod slow_requests;
mod table;
mod text;
pub mod waits;

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use cored_proto::CODE_NAMES;
use cored_proto::etcdserverpb::Member;

pub use client_limits::{AtLimit, ClientLimit};
pub use clients::Clients;
pub use facts::{ConditionState, Facts, LimitUse, StorageUse};
pub use histogram::{Buckets, Histogram};
pub use hot_keys::HotKeys;
pub use page::{page, startup_page};
pub use process::{Process, count_descriptors};
pub use progress::Progress;
pub use slow_requests::SlowLog;
pub use table::{CoreMetrics, Durations, Peer};

/// A counter or gauge that one core writes and any thread may read.
///
/// Updates are a load and a store rather than an atomic read-modify-write. That is correct with a
/// single writer, and as fast as a plain addition.
#[derive(Debug, Default)]
pub struct Number(AtomicU64);

impl Number {
    pub fn add(&self, n: u64) {
        self.0.store(self.0.load(Relaxed) + n, Relaxed);
    }

    pub fn set(&self, n: u64) {
        self.0.store(n, Relaxed);
    }

    pub fn sub(&self, n: u64) {
        self.0.store(self.0.load(Relaxed).saturating_sub(n), Relaxed);
    }

    /// Raises the value to `to`, in nanoseconds, if `to` is larger.
    pub fn raise(&self, to: Duration) {
        let ns = u64::try_from(to.as_nanos()).unwrap_or(u64::MAX);
        if ns > self.0.load(Relaxed) {
            self.0.store(ns, Relaxed);
        }
    }

    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// The `/livez` and `/readyz` checks as (endpoint, check), with etcd's names.
pub const CHECKS: [(&str, &str); 7] = [
    ("livez", "serializable_read"),
    ("readyz", "data_corruption"),
    ("readyz", "linearizable_read"),
    ("readyz", "non_learner"),
    ("readyz", "serializable_read"),
    // cored only.
    ("readyz", "disk_write"),
    ("readyz", "standby"),
];

/// Result counts for a health check.
#[derive(Debug, Default)]
pub struct CheckResults {
    pub success: Number,
    pub error: Number,
}

pub const CODES: usize = CODE_NAMES.len();

/// Call metrics for one method.
#[derive(Debug)]
pub struct Calls {
    pub started: Number,
    /// Completed calls, by status code.
    pub handled: [Number; CODES],
    /// Messages from clients.
    pub received: Number,
    /// Messages to clients.
    pub sent: Number,
    /// Durations; only with `--metrics extensive`.
    pub took: Histogram,
    /// Latency from a unary request's arrival to its response, in buckets starting at 1 µs.
    pub latency: Histogram,
}

impl Default for Calls {
    fn default() -> Calls {
        Calls {
            started: Number::default(),
            handled: Default::default(),
            received: Number::default(),
            sent: Number::default(),
            took: Histogram::new(&histogram::GRPC),
            latency: Histogram::new(&histogram::FINE),
        }
    }
}

impl CoreMetrics {
    /// Records whether this member, `own_id`, is a learner.
    pub fn note_members(&self, own_id: u64, members: &[Member]) {
        let is_learner = members.iter().any(|member| member.id == own_id && member.is_learner);
        self.is_learner.set(is_learner.into());
    }
}

#[cfg(test)]
mod tests;
