//! Counters and histograms. Each core writes only its own [`Core`]; the function [`page()`] adds them up. Metrics
//! that etcd has, too, have etcd's names, labels and buckets. The names of all others begin with `cored_`.
//!
//! [`hot`] and [`slow`] have what needs more than numbers: keys with many requests, and slow requests.

mod clients;
mod histogram;
pub mod hot;
pub mod page;
mod peer;
mod process;
pub mod progress;
pub mod slow;
mod text;

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cored_proto::etcdserverpb::{AlarmMember, Member};
use cored_proto::{CODE_NAMES, METHODS};

pub use clients::Clients;
pub use histogram::{Buckets, Histogram};
pub use hot::Hot;
pub use page::{Facts, page};
pub use peer::Peer;
pub use process::{Process, count_descriptors};
pub use progress::Progress;
pub use slow::Slow;

/// A number that one core writes and any thread may read.
///
/// An addition is a load and a store, not an atomic operation. With a single writer that is correct, and as fast as a
/// plain addition.
#[derive(Debug, Default)]
pub struct Number(AtomicU64);

impl Number {
    /// Adds to a counter.
    pub fn add(&self, n: u64) {
        self.0.store(self.0.load(Relaxed) + n, Relaxed);
    }

    /// Sets a gauge, or a counter that is kept elsewhere.
    pub fn set(&self, n: u64) {
        self.0.store(n, Relaxed);
    }

    /// Subtracts from a gauge.
    pub fn sub(&self, n: u64) {
        self.0.store(self.0.load(Relaxed).saturating_sub(n), Relaxed);
    }

    /// Updates a maximum, in nanoseconds.
    pub fn raise(&self, to: Duration) {
        let ns = u64::try_from(to.as_nanos()).unwrap_or(u64::MAX);
        if ns > self.0.load(Relaxed) {
            self.0.store(ns, Relaxed);
        }
    }

    /// The current value.
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// The checks of `/livez` and `/readyz`, as (page, check), with etcd's names.
pub const CHECKS: [(&str, &str); 6] = [
    ("livez", "serializable_read"),
    ("readyz", "data_corruption"),
    ("readyz", "linearizable_read"),
    ("readyz", "non_learner"),
    ("readyz", "serializable_read"),
    // Only here.
    ("readyz", "disk_write"),
];

/// The results of a check.
#[derive(Debug, Default)]
pub struct Checked {
    /// Number of checks that succeeded.
    pub success: Number,
    /// Number of checks that failed.
    pub error: Number,
}

/// Number of gRPC status codes.
pub const CODES: usize = CODE_NAMES.len();

/// The calls of one method.
#[derive(Debug)]
pub struct Calls {
    /// Calls that have begun.
    pub started: Number,
    /// Calls that have ended, by status code.
    pub handled: [Number; CODES],
    /// Messages from clients.
    pub received: Number,
    /// Messages to clients.
    pub sent: Number,
    /// Durations; only with `--metrics extensive`.
    pub took: Histogram,
    /// Times from the arrival of a unary request to its answer, with buckets from a microsecond on.
    pub answered: Histogram,
}

impl Default for Calls {
    fn default() -> Calls {
        Calls {
            started: Number::default(),
            handled: Default::default(),
            received: Number::default(),
            sent: Number::default(),
            took: Histogram::new(&histogram::GRPC),
            answered: Histogram::new(&histogram::FINE),
        }
    }
}

/// Calls and other work of which the durations are measured.
#[derive(Debug)]
pub struct Durations {
    /// Calls by method, in the order of [`METHODS`].
    pub calls: Box<[Calls]>,
    /// Times until writes were committed and applied, of some writes.
    pub commit: Histogram,
    /// Durations of `Maintenance.Hash`.
    pub hash: Histogram,
    /// Durations of `Maintenance.HashKV`.
    pub hash_kv: Histogram,
    /// Durations of durable writes of the log, with etcd's buckets.
    pub wal_fsync: Histogram,
    /// As `wal_fsync`, with buckets from a microsecond on.
    pub wal_fsync_fine: Histogram,
}

impl Default for Durations {
    fn default() -> Durations {
        Durations {
            calls: METHODS.iter().map(|_| Calls::default()).collect(),
            commit: Histogram::new(&histogram::DISK),
            hash: Histogram::new(&histogram::HASH),
            hash_kv: Histogram::new(&histogram::HASH),
            wal_fsync: Histogram::new(&histogram::DISK),
            wal_fsync_fine: Histogram::new(&histogram::FINE),
        }
    }
}

/// The metrics of one core. Aligned to its own cache lines.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct Core {
    /// How long calls, commits, digests and writes of the log take.
    pub durations: Durations,
    /// Bytes received from clients.
    pub client_received_bytes: Number,
    /// Bytes sent to clients.
    pub client_sent_bytes: Number,
    /// Puts, without those inside of transactions.
    pub puts: Number,
    /// Range deletes.
    pub deletes: Number,
    /// Range reads.
    pub ranges: Number,
    /// Transactions.
    pub txns: Number,
    /// Leases granted.
    pub leases_granted: Number,
    /// Leases revoked by clients.
    pub leases_revoked: Number,
    /// Leases kept alive.
    pub leases_renewed: Number,
    /// Leases that expired.
    pub leases_expired: Number,
    /// Open watch streams.
    pub watch_streams: Number,
    /// Watchers.
    pub watchers: Number,
    /// Watchers that do not have all events yet.
    pub slow_watchers: Number,
    /// Events sent to watchers.
    pub events: Number,
    /// Events that wait until their writes are committed.
    pub pending_events: Number,
    /// Requests by the version of the client.
    pub clients: Clients,
    /// Results of `/health`.
    pub health: Checked,
    /// Results of the checks of `/livez` and `/readyz`, in the order of [`CHECKS`].
    pub checks: [Checked; CHECKS.len()],
    /// Keys, without deleted ones.
    pub keys: Number,
    /// The revision of the last compaction that is effective on this core; 0 before the first.
    pub compacted: Number,
    /// When that compaction took effect, in seconds since 1970; 0 if that was before the start.
    pub compacted_s: Number,
    /// Versions that compaction has removed.
    pub collected: Number,
    /// Bytes of all keys and values that were put.
    pub put_bytes: Number,
    /// Memory and checkpoint bytes of this core's part of the store.
    pub allocated_bytes: Number,
    /// Key and value bytes of that part, including garbage.
    pub db_bytes: Number,
    /// The part of `db_bytes` that is in use.
    pub db_in_use_bytes: Number,
    /// The connections of this core with the other members.
    pub peers: Mutex<Vec<Arc<Peer>>>,
    /// On core 0, the alarms of all members.
    pub alarms: Mutex<Vec<AlarmMember>>,
    /// On core 0, whether this member is a learner.
    pub is_learner: Number,
    /// On core 0, whether the disk of this member is full.
    pub is_disk_full: Number,
    /// Entries committed in this core's lanes.
    pub raft_committed: Number,
    /// Entries applied in this core's lanes.
    pub raft_applied: Number,
    /// How often the heartbeats of the leader were late.
    pub late_heartbeats: Number,
    /// How often the leader has not confirmed a revision.
    pub read_indexes_failed: Number,
    /// How often the leader was asked again for a revision.
    pub read_indexes_slow: Number,
    /// Requests of clients without an answer.
    pub in_flight: Number,
    /// Requests that failed because of the member: no leader, timeout or stop.
    pub proposals_failed: Number,
    /// Bytes written to the log.
    pub wal_bytes: Number,
    /// Groups written to the log.
    pub wal_groups: Number,
    /// How often a group had to wait for a new segment.
    pub wal_segment_waits: Number,
    /// When the oldest write has begun that has not ended yet, in milliseconds since the start of the member; 0 if there is
    /// none.
    pub wal_unfinished_since_ms: Number,
    /// Turns of the drive loop.
    pub turns: Number,
    /// Turns longer than 100 ms.
    pub slow_applies: Number,
    /// Turns longer than a millisecond.
    pub slow_turns: Number,
    /// The longest turn, in nanoseconds.
    pub turn_longest: Number,
    /// How often the watchdog had to wake this core.
    pub kicks: Number,
    /// The keys with the most requests.
    pub hot: Mutex<Hot>,
    /// The slowest requests.
    pub slow: Mutex<Slow>,
    /// How far this core has come at which time.
    pub progress: Mutex<Progress>,
}

impl Core {
    /// Notes whether this member, `own_id`, is a learner.
    pub fn note_members(&self, own_id: u64, members: &[Member]) {
        let is_learner = members.iter().any(|member| member.id == own_id && member.is_learner);
        self.is_learner.set(is_learner.into());
    }
}

/// How long the oldest unfinished write to the logs has taken, in milliseconds; 0 if there is none. `now_ms` counts
/// from the start of the member.
#[must_use]
pub fn unfinished_write_ms(cores: &[Arc<Core>], now_ms: u64) -> u64 {
    let since = cores.iter().map(|core| core.wal_unfinished_since_ms.get());
    let oldest_ms = since.filter(|since_ms| *since_ms > 0).min();
    oldest_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms))
}

#[cfg(test)]
mod tests;
