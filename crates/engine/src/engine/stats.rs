//! One core's sizes and counters, for the status response and the metrics.

use cored_store::types::Revision;

/// One core's statistics. Counters start at 0 on every startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoreStats {
    /// The memory for versions and for this core's share of the checkpoint's blocks, including
    /// indexes and other overhead.
    pub allocated_bytes: usize,
    /// The disk space needed to delete the keys that were created since the last checkpoint. A
    /// deletion writes log records and tombstones before it frees any space.
    pub recovery_bytes: u64,
    /// `dbSize`: bytes of keys and values, including the garbage in segments. Overhead is excluded,
    /// because operators expect defragmentation to free `bytes - bytes_in_use`.
    pub bytes: usize,
    /// `dbSizeInUse`: the part of `bytes` that is not garbage.
    pub bytes_in_use: i64,
    /// Live keys.
    pub keys: usize,
    /// The shards that own a range of keys. Set only on lane 0's core.
    pub shards: usize,
    /// The range moves that this member has carried out. Set only on lane 0's core.
    pub range_moves: u64,
    pub compacted: Revision,
    /// Versions removed by compaction.
    pub collected: u64,
    /// Bytes of keys and values put.
    pub put_bytes: u64,
    /// Lookups of the checkpoint's values that hit the cache, and lookups that needed the disk.
    pub cache_hits: u64,
    pub cache_misses: u64,
    /// Events sent to watchers.
    pub events: u64,
    pub leases_expired: u64,
    /// Whether this member hears from no leader. Set only on lane 0's core.
    pub is_leaderless: bool,
    /// The Raft commit index, summed over the lanes. Clients see it as the applied index.
    pub raft_applied: u64,
    /// Whether this member's disk is full. Set only on lane 0's core.
    pub is_disk_full: bool,
    /// Whether a value in the checkpoint is corrupt or missing. Set only on lane 0's core.
    pub is_corrupt: bool,
    /// Whether this member may have data that the previous release cannot read.
    /// Set only on lane 0's core.
    pub has_newer_formats: bool,
    /// Heartbeats that this member sent late as leader.
    pub late_heartbeats: u64,
    /// How many times this core has decoded a record as a follower, to merge it or to apply it.
    pub decoded: u64,
    /// Read index requests that failed because the leader changed or rejected them.
    pub read_indexes_failed: u64,
    /// Read index requests that timed out and were retried.
    pub read_indexes_slow: u64,
}
