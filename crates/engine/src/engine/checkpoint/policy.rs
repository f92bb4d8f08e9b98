//! Decides when a checkpoint is due. The policy is arithmetic on sizes and times: it has no access
//! to a core, and sends no messages.
//!
//! Three quantities have a limit: the logs, the new versions, and the bytes that a checkpoint would
//! reclaim. A shortage of memory or space lowers a limit.
//!
//! New versions are the key versions that are in memory and not yet in a checkpoint. *Growth* is
//! their memory, and the bytes written to the logs. A checkpoint's blocks hold its index, and its
//! freeze is the moment that fixes its contents.

use cored_store::mvcc::checkpoint::Checkpoint;
use cored_store::types::Revision;

use super::reason::Reason;
use crate::engine::message::checkpoint::Growth;
use crate::memory::Memory;

/// The minimum time from one checkpoint to another whose only purpose is to free disk space or
/// memory. Such a checkpoint may free nothing, and would otherwise be repeated immediately.
const SHRINK_INTERVAL_MS: u64 = 2_000;

/// The pause, in addition to `SHRINK_INTERVAL_MS`, before a full disk is defragmented again. A
/// defragmentation needs free space, which may have appeared in the meantime because a backup has
/// finished or other files were removed.
const DEFRAGMENT_RETRY_MS: u64 = 8_000;

/// Minimum log size for a final checkpoint at shutdown, which saves the next startup from replaying
/// the logs.
const STOP_MIN_BYTES: u64 = 1 << 20;

/// The shutdown checkpoint is skipped if the latest checkpoint's blocks plus the logs exceed this
/// size. Writing so much would take longer than operators want to wait, and longer than replaying
/// the logs.
const QUICK_MAX_BYTES: u64 = 1 << 30;

/// Without a shortage, a checkpoint must reclaim half of the latest one, and at least this much.
const RECLAIMED_BYTES_MIN: u64 = 8 << 20;

/// While the disk is full, a checkpoint starts whenever the logs reach this size. The logs keep
/// growing on a full disk, because deletions are still allowed.
const FULL_LOG_BYTES: u64 = 16 << 20;

/// While memory is short, the limit on the new versions is divided by this.
const SHORTAGE_DIVISOR: u64 = 8;

/// The limits, and the usage that has accumulated since the latest checkpoint.
pub struct Policy {
    /// See `EngineSettings::checkpoint_bytes`.
    checkpoint_bytes: u64,
    /// See `EngineSettings::scales_wal_limit`.
    scales_wal_limit: bool,
    pub memory: Memory,
    /// The stored data besides the index: leases and their keys, users and limits.
    pub other_stored_bytes: u64,
    /// The lowest budget for stored data among the other members that have no room, or `u64::MAX`.
    /// Only a leader knows. It makes checkpoints due earlier, and changes nothing for clients.
    pub full_elsewhere_bytes: u64,
    /// See [`DiskSpace::MayBeFull`](crate::DiskSpace::MayBeFull).
    pub disk_may_be_full: bool,
    /// Whether this follower has stalled, because the leader's next entries do not fit in memory.
    pub lacks_headroom: bool,
    /// Whether the checkpoint in progress has failed at least once.
    has_failed: bool,
    latest: CheckpointSizes,
    /// The latest checkpoint has no history below this revision.
    compacted: Revision,
    /// Log and memory usage reported by the cores since the last freeze.
    grown: Growth,
    /// The usage that the checkpoint in progress covers, which was reported before its freeze.
    /// Reset when that checkpoint has been built.
    frozen: Growth,
    /// The earliest time for a checkpoint whose only purpose is to free disk space or memory.
    shrink_at_ms: u64,
}

/// See the methods of [`Checkpoint`] with these names. All are 0 before the first checkpoint.
#[derive(Default)]
struct CheckpointSizes {
    logical_bytes: u64,
    block_bytes: u64,
    index_bytes: u64,
    last_deleted_bytes: u64,
}

/// The state of the member at one tick, as far as [`Policy::due`] depends on it.
#[derive(Clone, Copy, Default)]
pub struct Observation {
    pub now_ms: u64,
    /// The store's size without garbage.
    pub in_use_bytes: u64,
    /// A new checkpoint could drop the history below this revision.
    pub collectable: Revision,
    /// Whether writes near the quota, and the latest checkpoint keeps compacted versions for reads
    /// that have since finished. Until it is replaced, the store may exceed its quota.
    pub is_quota_short: bool,
    /// See [`Checkpoint::needs_cleaning`].
    pub needs_cleaning: bool,
}

impl Policy {
    pub fn new(checkpoint_bytes: u64, scales_wal_limit: bool, memory: Memory) -> Policy {
        Policy {
            checkpoint_bytes,
            scales_wal_limit,
            memory,
            other_stored_bytes: 0,
            full_elsewhere_bytes: u64::MAX,
            disk_may_be_full: false,
            lacks_headroom: false,
            has_failed: false,
            latest: CheckpointSizes::default(),
            compacted: Revision::default(),
            grown: Growth::default(),
            frozen: Growth::default(),
            shrink_at_ms: 0,
        }
    }

    /// Returns the quantity that has reached its limit, if any.
    pub fn due(&self, observed: &Observation) -> Option<Reason> {
        if let Some(reason) = self.due_for_growth() {
            return Some(reason);
        }
        if self.lacks_headroom && self.grown.memory_bytes > 0 {
            return Some(Reason::Versions);
        }
        // Only a checkpoint shows whether the new versions have outgrown another member.
        let room_elsewhere_bytes = self.full_elsewhere_bytes.saturating_sub(self.stored_bytes());
        let may_exceed_it = (1..=self.grown.memory_bytes).contains(&room_elsewhere_bytes);
        if may_exceed_it && self.may_shrink(observed.now_ms) {
            return Some(Reason::Versions);
        }
        let is_too_large_elsewhere = room_elsewhere_bytes == 0;
        let is_short = self.is_short_of_room() || observed.is_quota_short || is_too_large_elsewhere;
        let logical_bytes = self.latest.logical_bytes;
        let limit_bytes = if is_short { 0 } else { (logical_bytes / 2).max(RECLAIMED_BYTES_MIN) };
        let has_garbage = self.has_new_compaction(observed.collectable)
            && logical_bytes.saturating_sub(observed.in_use_bytes) >= limit_bytes;
        if self.may_shrink(observed.now_ms) && (has_garbage || observed.needs_cleaning) {
            return Some(Reason::Reclaimable);
        }
        None
    }

    /// Like [`Policy::due`], for the two quantities that can reach their limits between two ticks.
    pub fn due_for_growth(&self) -> Option<Reason> {
        let thresholds = self.thresholds();
        if self.grown.memory_bytes >= thresholds.memory_bytes.max(1) {
            return Some(Reason::Versions);
        }
        if self.grown.log_bytes >= thresholds.log_bytes.max(1) {
            return Some(Reason::Logs);
        }
        None
    }

    /// The growth at which the next checkpoint is due. The log threshold can scale with the size of
    /// the blocks, so that a large index is not rewritten for a small log.
    pub fn thresholds(&self) -> Growth {
        let scaled_bytes = if self.scales_wal_limit { self.latest.block_bytes } else { 0 };
        let divisor = if self.memory.is_short { SHORTAGE_DIVISOR } else { 1 };
        Growth {
            log_bytes: self.checkpoint_bytes.max(scaled_bytes),
            memory_bytes: self.memory.versions_bytes_max / divisor,
        }
    }

    /// The memory used by versions that are not in a complete checkpoint yet.
    pub fn pending_memory_bytes(&self) -> u64 {
        self.frozen.memory_bytes + self.grown.memory_bytes
    }

    pub fn grown(&self) -> Growth {
        self.grown
    }

    pub fn frozen(&self) -> Growth {
        self.frozen
    }

    fn has_new_compaction(&self, collectable: Revision) -> bool {
        collectable > self.compacted
    }

    /// Whether a checkpoint may start only to free disk space or memory: [`SHRINK_INTERVAL_MS`] has
    /// passed since the last checkpoint.
    pub fn may_shrink(&self, now_ms: u64) -> bool {
        now_ms >= self.shrink_at_ms
    }

    pub fn may_retry_defragmentation(&self, now_ms: u64) -> bool {
        now_ms >= self.shrink_at_ms + DEFRAGMENT_RETRY_MS
    }

    /// Whether another checkpoint would free logs or history on a disk that is still full.
    pub fn frees_disk_space(&self, collectable: Revision) -> bool {
        self.grown.log_bytes >= FULL_LOG_BYTES || self.has_new_compaction(collectable)
    }

    pub fn is_due_at_shutdown(&self) -> bool {
        self.grown.log_bytes >= STOP_MIN_BYTES
    }

    /// Whether a checkpoint is small enough for a shutdown to wait for it.
    pub fn is_quick(&self) -> bool {
        self.latest.block_bytes + self.grown.log_bytes <= QUICK_MAX_BYTES
    }

    /// The memory of the stored data.
    pub fn stored_bytes(&self) -> u64 {
        // Exclude the tombstones at the checkpoint's own revision, which no compaction can remove
        // before another write. If they counted, deleting keys and compacting would not be enough
        // for puts to resume.
        let index_bytes = self.latest.index_bytes.saturating_sub(self.latest.last_deleted_bytes);
        index_bytes + self.other_stored_bytes
    }

    /// Whether garbage keeps this member full or short of memory.
    pub fn is_short_of_room(&self) -> bool {
        self.memory.is_short || self.full_memory().is_some()
    }

    /// Whether the next checkpoint may make this member full. It must not do so by keeping garbage
    /// for a reader.
    pub fn may_become_full(&self) -> bool {
        self.stored_bytes() + self.pending_memory_bytes() >= self.memory.stored_bytes_max
    }

    /// The reason why this member has no memory for further writes, or `None` if it has.
    pub fn full_memory(&self) -> Option<&'static str> {
        if self.lacks_headroom {
            return Some("the leader's next revision does not fit");
        }
        if self.stored_bytes() >= self.memory.stored_bytes_max {
            return Some("the stored data has reached its limit");
        }
        if self.has_failed && self.overflows() {
            return Some("new versions have filled it, because checkpoints fail");
        }
        None
    }

    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// See [`Memory::overflows`].
    pub fn overflows(&self) -> bool {
        self.memory.overflows(self.stored_bytes(), self.pending_memory_bytes())
    }

    /// See [`Memory::is_exhausted`].
    pub fn is_exhausted(&self) -> bool {
        let stored_bytes = self.latest.index_bytes + self.other_stored_bytes;
        self.memory.is_exhausted(stored_bytes, self.pending_memory_bytes())
    }

    /// See [`Memory::headroom_bytes`].
    pub fn headroom_bytes(&self) -> u64 {
        let stored_bytes = self.latest.index_bytes + self.other_stored_bytes;
        self.memory.headroom_bytes(stored_bytes, self.pending_memory_bytes())
    }

    pub fn add_growth(&mut self, growth: Growth) {
        self.grown.add(growth);
    }

    /// Attributes the growth so far to the checkpoint that is being frozen.
    pub fn on_frozen(&mut self) {
        self.frozen.add(std::mem::take(&mut self.grown));
    }

    /// Called when a complete checkpoint, without the history below `compacted`, is durable.
    pub fn on_built(&mut self, compacted: Revision) {
        self.frozen = Growth::default();
        self.compacted = compacted;
        self.has_failed = false;
    }

    pub fn on_failed(&mut self) {
        self.has_failed = true;
    }

    pub fn set_latest(&mut self, latest: &Checkpoint) {
        self.latest = CheckpointSizes {
            logical_bytes: latest.logical_bytes(),
            block_bytes: latest.block_bytes(),
            index_bytes: latest.index_bytes(),
            last_deleted_bytes: latest.last_deleted_bytes(),
        };
    }

    /// Called when all cores have switched to a complete checkpoint.
    pub fn on_finished(&mut self, now_ms: u64) {
        self.shrink_at_ms = now_ms + SHRINK_INTERVAL_MS;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grown_by(log_mib: u64, memory_mib: u64) -> Policy {
        let mut policy = Policy::new(256 << 20, true, Memory::ample(64 << 20));
        policy.add_growth(Growth { log_bytes: log_mib << 20, memory_bytes: memory_mib << 20 });
        policy
    }

    #[test]
    fn a_checkpoint_is_due_at_either_threshold() {
        let observed = Observation::default();
        assert_eq!(grown_by(255, 63).due(&observed), None);
        assert_eq!(grown_by(256, 63).due(&observed), Some(Reason::Logs));
        assert_eq!(grown_by(256, 64).due(&observed), Some(Reason::Versions));
    }

    #[test]
    fn the_log_may_grow_as_large_as_the_index() {
        let mut policy = grown_by(256, 0);
        policy.latest.block_bytes = 257 << 20;
        assert_eq!(policy.thresholds().log_bytes, 257 << 20);
    }

    #[test]
    fn a_leader_finds_out_whether_its_data_fits_in_a_full_member() {
        let due = |stored_mib: u64, full_elsewhere_mib: u64| {
            let mut policy = grown_by(0, 10);
            policy.other_stored_bytes = stored_mib << 20;
            policy.full_elsewhere_bytes = full_elsewhere_mib << 20;
            policy.due(&Observation::default())
        };
        assert_eq!([due(5, 16), due(5, 15), due(15, 15)], [None, Some(Reason::Versions), None]);
    }

    #[test]
    fn a_member_that_is_too_small_costs_the_leaders_readers_nothing() {
        let mut policy = grown_by(0, 0);
        policy.other_stored_bytes = 20 << 20;
        policy.full_elsewhere_bytes = 10 << 20;
        let compacted = Observation { collectable: Revision(5), ..Default::default() };
        assert_eq!(policy.due(&compacted), Some(Reason::Reclaimable));
        assert!(!policy.is_short_of_room() && !policy.may_become_full(), "pins would be revoked");
    }

    #[test]
    fn a_shortage_lowers_the_limits() {
        let compacted = Observation { collectable: Revision(5), ..Default::default() };
        let mut policy = grown_by(0, 0);
        assert_eq!(policy.due(&compacted), None);
        policy.memory.is_short = true;
        assert_eq!(policy.due(&Observation::default()), None, "nothing could be reclaimed");
        assert_eq!(policy.due(&compacted), Some(Reason::Reclaimable));
        policy.add_growth(Growth { log_bytes: 0, memory_bytes: 8 << 20 });
        assert_eq!(policy.due(&compacted), Some(Reason::Versions));
    }

    #[test]
    fn reclaiming_pauses_after_a_checkpoint() {
        let mut policy = grown_by(0, 0);
        policy.on_finished(0);
        let dirty = Observation { needs_cleaning: true, ..Default::default() };
        let later = Observation { now_ms: SHRINK_INTERVAL_MS, ..dirty };
        assert_eq!(policy.due(&dirty), None);
        assert_eq!(policy.due(&later), Some(Reason::Reclaimable));
    }
}
