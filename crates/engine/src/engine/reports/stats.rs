//! One core's sizes and counters.

use cored_store::types::Revision;

use crate::engine::Engine;

/// The reported size of an empty store. As in etcd, it is not 0, because scripts divide by it and
/// JSON omits zeros.
const EMPTY_BYTES: usize = 4096;

/// One core's statistics. Counters start at 0 on every startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoreStats {
    /// Memory for versions plus this core's share of the checkpoint, including indexes and other
    /// overhead.
    pub allocated_bytes: usize,
    /// `dbSize`: bytes of keys and values, the unit of the quota. Overhead is excluded, because
    /// operators read the difference from `bytes_in_use` as what defragmentation would free.
    pub bytes: usize,
    /// `dbSizeInUse`: the part of `bytes` that is not garbage.
    pub bytes_in_use: usize,
    /// Live keys.
    pub keys: usize,
    pub compacted: Revision,
    /// Versions removed by compaction.
    pub collected: u64,
    /// Bytes of keys and values put.
    pub put_bytes: u64,
    /// Events sent to watchers.
    pub events: u64,
    pub leases_expired: u64,
    /// The last Raft index, summed over the lanes.
    pub raft_index: u64,
    /// The Raft commit index, summed over the lanes.
    pub raft_applied: u64,
    /// Set only on lane 0's core.
    pub is_disk_full: bool,
    /// During a downgrade, whether this member still has data that the older release cannot read.
    /// Set only on lane 0's core.
    pub has_newer_formats: bool,
    /// Heartbeats that this member sent late as leader.
    pub late_heartbeats: u64,
    /// Read index requests that failed because the leader changed or rejected them.
    pub read_indexes_failed: u64,
    /// Read index requests that timed out and were retried.
    pub read_indexes_slow: u64,
}

impl Engine {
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
            read_indexes_failed: self.forwarding.failed_read_indexes,
            read_indexes_slow: self.forwarding.slow_read_indexes,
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
