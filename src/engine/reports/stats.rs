//! Sizes and counters of one core.

use crate::engine::Engine;
use crate::keys::Revision;

/// The size of an empty store. It is not 0, as in etcd: scripts divide by it, and JSON omits zeros.
const EMPTY_BYTES: usize = 4096;

/// See the module's documentation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoreStats {
    /// Memory of the versions and share of the checkpoint, with indexes and other overhead.
    pub allocated_bytes: usize,
    /// `dbSize`: bytes of keys and values, the unit of the quota. Overhead is not counted, because operators take the
    /// difference from `bytes_in_use` for what a defragmentation frees.
    pub bytes: usize,
    /// `dbSizeInUse`: the part of `bytes` that is not garbage.
    pub bytes_in_use: usize,
    /// Keys that have a value.
    pub keys: usize,
    /// The revision of the last compaction.
    pub compacted: Revision,
    /// Versions that compaction has removed since the start.
    pub collected: u64,
    /// Bytes of all keys and values that were put since the start.
    pub put_bytes: u64,
    /// Events that were sent to watchers since the start.
    pub events: u64,
    /// Leases that have expired since the start.
    pub leases_expired: u64,
    /// The index of the newest Raft entry, summed over the lanes.
    pub raft_index: u64,
    /// The index of the newest committed Raft entry, summed over the lanes.
    pub raft_applied: u64,
    /// Whether the disk of this member is full; only on the core of lane 0.
    pub is_disk_full: bool,
    /// Whether this member cannot be replaced yet by one of the release to which the cluster goes back; only on the core
    /// of lane 0.
    pub has_newer_formats: bool,
    /// How often this member, as the leader, has sent its heartbeats too late since the start.
    pub late_heartbeats: u64,
    /// How often the leader has not confirmed a revision since the start, because it has changed or has refused.
    pub read_indexes_failed: u64,
    /// How often the leader had to be asked again for a revision since the start.
    pub read_indexes_slow: u64,
}

impl Engine {
    /// The sizes and counters of this core.
    #[must_use]
    pub fn stats(&self) -> CoreStats {
        let coordinator = self.coordinator.as_deref();
        let empty_bytes = coordinator.map_or(0, |_| EMPTY_BYTES);
        let mut stats = CoreStats {
            bytes: empty_bytes,
            bytes_in_use: empty_bytes,
            compacted: self.core.control.compacted,
            collected: self.garbage.collected,
            leases_expired: coordinator.map_or(0, |it| it.leases.ends.expired),
            is_disk_full: coordinator.is_some_and(|it| it.disk.is_full),
            events: self.watches.sent_events(),
            has_newer_formats: coordinator
                .is_some_and(|it| it.checkpoint.has_newer_formats(&self.core)),
            late_heartbeats: self.late_heartbeats,
            read_indexes_failed: self.forwarding.failed_asks,
            read_indexes_slow: self.forwarding.slow_asks,
            ..CoreStats::default()
        };
        for state in &self.core.lanes {
            stats.keys += state.shard.store().keys();
            stats.put_bytes += state.shard.store().put_bytes();
            stats.allocated_bytes += state.shard.store().bytes();
            stats.bytes += state.shard.store().logical_bytes();
            stats.bytes_in_use += state.shard.store().bytes_in_use();
            stats.raft_index += state.group.last_index();
            stats.raft_applied += state.group.commit_index();
        }
        stats
    }
}
