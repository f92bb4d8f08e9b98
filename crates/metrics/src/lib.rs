//! Counters and histograms. Each core writes only its own [`CoreMetrics`], and [`page()`] sums
//! them. Metrics shared with etcd use etcd's names, labels and buckets; all others are prefixed
//! with `cored_`.
//!
//! **Invariant.** Metrics never influence what a member stores or returns. **It must not know**
//! about the engine or the network: they report to it.
//!
//! [`hot_keys`] and [`slow_requests`] track the busiest keys and the slowest requests.

#![forbid(unsafe_code)]

mod clients;
mod histogram;
pub mod hot_keys;
pub mod page;
mod peer;
mod process;
pub mod progress;
pub mod slow_requests;
mod text;

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cored_proto::etcdserverpb::{AlarmMember, Member};
use cored_proto::{CODE_NAMES, Method};

pub use clients::Clients;
pub use histogram::{Buckets, Histogram};
pub use hot_keys::HotKeys;
pub use page::{Facts, LimitUse, StorageUse, page};
pub use peer::Peer;
pub use process::{Process, count_descriptors};
pub use progress::Progress;
pub use slow_requests::SlowLog;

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

/// Duration histograms for calls and other work.
#[derive(Debug)]
pub struct Durations {
    /// Calls by method, in the order of [`Method::ALL`].
    pub calls: Box<[Calls]>,
    /// Time until a write is committed and applied, for a sample of writes.
    pub commit: Histogram,
    /// Durations of `Maintenance.Hash`.
    pub hash: Histogram,
    /// Durations of `Maintenance.HashKV`.
    pub hash_kv: Histogram,
    /// WAL sync durations, in etcd's buckets.
    pub wal_fsync: Histogram,
    /// Like `wal_fsync`, in buckets starting at 1 µs.
    pub wal_fsync_fine: Histogram,
    /// Reads of values from the disk, until the core has them.
    pub value_read: Histogram,
}

impl Default for Durations {
    fn default() -> Durations {
        Durations {
            calls: Method::ALL.iter().map(|_| Calls::default()).collect(),
            commit: Histogram::new(&histogram::DISK),
            hash: Histogram::new(&histogram::HASH),
            hash_kv: Histogram::new(&histogram::HASH),
            wal_fsync: Histogram::new(&histogram::DISK),
            wal_fsync_fine: Histogram::new(&histogram::FINE),
            value_read: Histogram::new(&histogram::FINE),
        }
    }
}

/// One core's metrics, aligned to avoid false sharing.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct CoreMetrics {
    pub durations: Durations,
    pub client_received_bytes: Number,
    pub client_sent_bytes: Number,
    /// Excludes puts inside transactions.
    pub puts: Number,
    pub deletes: Number,
    pub ranges: Number,
    pub txns: Number,
    pub leases_granted: Number,
    /// Leases revoked by clients.
    pub leases_revoked: Number,
    pub leases_renewed: Number,
    pub leases_expired: Number,
    pub watch_streams: Number,
    pub watchers: Number,
    /// Watchers that are still catching up.
    pub slow_watchers: Number,
    /// Events sent to watchers.
    pub events: Number,
    /// Events waiting for their writes to commit.
    pub pending_events: Number,
    /// Requests by client version.
    pub clients: Clients,
    pub health: CheckResults,
    /// Results of the checks of `/livez` and `/readyz`, in the order of [`CHECKS`].
    pub checks: [CheckResults; CHECKS.len()],
    /// Live keys.
    pub keys: Number,
    /// The revision of the last compaction applied on this core; 0 before the first.
    pub compacted: Number,
    /// When that compaction was applied, in Unix seconds; 0 if before startup.
    pub compacted_s: Number,
    /// When a backup or an archive last got all data through this core, in Unix seconds.
    pub backup_s: Number,
    /// Versions removed by compaction.
    pub collected: Number,
    /// Bytes of all keys and values that were put.
    pub put_bytes: Number,
    /// Memory and checkpoint bytes of this core's part of the store.
    pub allocated_bytes: Number,
    /// Values of the checkpoint that were found in the cache, and that were read from the disk.
    pub cache_hits: Number,
    pub cache_misses: Number,
    /// Key and value bytes in this core's part of the store, including garbage.
    pub db_bytes: Number,
    /// The part of `db_bytes` that is in use.
    pub db_in_use_bytes: Number,
    /// This core's connections to the other members.
    pub peers: Mutex<Vec<Arc<Peer>>>,
    /// Handshakes with members of another incarnation of this cluster. The same on all cores.
    pub foreign_handshakes: Number,
    /// Core 0 only: the alarms of all members.
    pub alarms: Mutex<Vec<AlarmMember>>,
    /// Core 0 only.
    pub is_learner: Number,
    /// Core 0 only.
    pub is_disk_full: Number,
    /// Core 0 only: whether the checkpoint has corrupt data.
    pub is_corrupt: Number,
    /// Entries committed in this core's lanes.
    pub raft_committed: Number,
    /// Entries applied in this core's lanes.
    pub raft_applied: Number,
    /// Leader heartbeats that were sent late.
    pub late_heartbeats: Number,
    /// Read index requests that the leader did not confirm.
    pub read_indexes_failed: Number,
    /// Read index requests that had to be resent.
    pub read_indexes_slow: Number,
    /// Client requests awaiting a response.
    pub in_flight: Number,
    /// Requests that failed for lack of a leader, a timeout or shutdown.
    pub proposals_failed: Number,
    pub wal_bytes: Number,
    /// Write groups appended to the WAL.
    pub wal_groups: Number,
    /// How often a WAL write had to wait for a new segment file.
    pub wal_segment_waits: Number,
    /// When the oldest unfinished WAL write started, in milliseconds since startup; 0 if none.
    pub wal_unfinished_since_ms: Number,
    pub turns: Number,
    /// Turns longer than 100 ms.
    pub slow_applies: Number,
    pub slow_turns: Number,
    /// The longest turn, in nanoseconds.
    pub turn_longest: Number,
    pub hot: Mutex<HotKeys>,
    pub slow: Mutex<SlowLog>,
    pub progress: Mutex<Progress>,
}

impl CoreMetrics {
    /// Records whether this member, `own_id`, is a learner.
    pub fn note_members(&self, own_id: u64, members: &[Member]) {
        let is_learner = members.iter().any(|member| member.id == own_id && member.is_learner);
        self.is_learner.set(is_learner.into());
    }
}

/// Age of the oldest unfinished WAL write in milliseconds, or 0 if none. `now_ms` is relative to
/// startup.
pub fn unfinished_write_ms(cores: &[Arc<CoreMetrics>], now_ms: u64) -> u64 {
    let since = cores.iter().map(|core| core.wal_unfinished_since_ms.get());
    let oldest_ms = since.filter(|since_ms| *since_ms > 0).min();
    oldest_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms))
}

#[cfg(test)]
mod tests;
