//! Decides when a checkpoint is due. The policy is arithmetic on sizes and times: it has no access
//! to a core, and sends no messages.
//!
//! *New versions* are the key versions that are in memory and not yet in a checkpoint. *Growth* is
//! their memory, and the bytes written to the logs. A checkpoint's *blocks* hold its index, and its
//! *freeze* is the moment that fixes its contents.

use cored_store::mvcc::checkpoint::Checkpoint;
use cored_store::types::Revision;

use super::reason::Reason;
use super::write_limit;
use crate::engine::message::checkpoint::Growth;
use crate::engine::turn::{Memory, Pressure};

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

/// `Reason::HalfGarbage` applies only if the latest checkpoint holds at least this many bytes of
/// keys and values.
const GARBAGE_MIN_BYTES: u64 = 16 << 20;

/// While the disk is full, a checkpoint starts whenever the logs reach this size. The logs keep
/// growing on a full disk, because deletions are still allowed.
const FULL_LOG_BYTES: u64 = 16 << 20;

/// If uncheckpointed versions use more memory than this, a checkpoint runs before the next range
/// move. Sending this much to another core takes about a second.
const MOVED_BYTES_MAX: u64 = 512 << 20;

/// Clients count as writing once the logs have grown by this much since the last freeze.
/// `Reason::EarlyForLogs` depends on the time since then; see `EARLY_BYTES_PER_MS`.
const WRITING_LOG_BYTES: u64 = 1 << 20;

/// A checkpoint is due when new versions use 1/6 of the memory available to them. The 6 is 3 × 2:
/// the versions can grow to three times the threshold before the checkpoint is complete, and
/// recovery from a crash at that point needs twice as much, because it also holds their log
/// entries.
const ROOM_PER_DUE_BYTE: u64 = 6;

/// However little memory is free, the memory threshold for a checkpoint is at least
/// `Memory::versions_bytes_max` divided by this.
const DUE_SHRINKS_BY_MAX: u64 = 8;

/// An early checkpoint (see [`Reason::is_early`]) starts when the logs exceed the store's size by
/// this much.
const EARLY_LOG_BYTES: u64 = 16 << 20;

/// `Reason::EarlyForLogs` also requires that clients have been writing for one second per MB of the
/// store. This keeps the cost of such checkpoints well below 1 % of a CPU. A store that keeps
/// growing by more than 1 MB per second never meets this condition.
const EARLY_BYTES_PER_MS: u64 = 1_000;

/// An early checkpoint also starts when the memory of new versions reaches both this size and
/// `EARLY_MEMORY_FACTOR` times the size of the blocks that the last checkpoint wrote. Those blocks
/// are the estimated cost of an extra checkpoint. Values add no cost, because each is written once
/// however many checkpoints there are.
const EARLY_MEMORY_BYTES: u64 = 32 << 20;
const EARLY_MEMORY_FACTOR: u64 = 4;

/// The limits, and the usage that has accumulated since the latest checkpoint.
pub struct Policy {
    /// See `EngineSettings::checkpoint_bytes`.
    checkpoint_bytes: u64,
    /// See `EngineSettings::scales_wal_limit`.
    scales_wal_limit: bool,
    pub memory: Memory,
    latest: CheckpointSizes,
    /// The latest checkpoint has no history below this revision.
    compacted: Revision,
    /// Log and memory usage reported by the cores since the last freeze.
    grown: Growth,
    /// The usage that the checkpoint in progress covers, which was reported before its freeze.
    /// Reset when that checkpoint has been built.
    frozen: Growth,
    /// When the logs' growth since the last freeze reached [`WRITING_LOG_BYTES`], if it has.
    writing_since_ms: Option<u64>,
    /// The earliest time for a checkpoint whose only purpose is to free disk space or memory.
    shrink_at_ms: u64,
}

/// See the methods of [`Checkpoint`] with these names. All are 0 before the first checkpoint.
#[derive(Default)]
struct CheckpointSizes {
    logical_bytes: u64,
    block_bytes: u64,
    written_block_bytes: u64,
    index_bytes: u64,
    last_deleted_bytes: u64,
}

/// The state of the member at one tick, as far as [`Policy::due`] depends on it.
#[derive(Clone, Copy, Default)]
pub struct Observation {
    pub now_ms: u64,
    /// Whether the member serves clients.
    pub is_open: bool,
    /// The store's size without garbage.
    pub in_use_bytes: u64,
    pub is_quota_half_full: bool,
    /// A new checkpoint could drop the history below this revision.
    pub collectable: Revision,
    /// Whether the latest checkpoint keeps compacted versions for reads that have since finished.
    pub has_released_versions: bool,
    /// See [`Checkpoint::needs_repair`].
    pub needs_repair: bool,
    /// See [`Checkpoint::needs_cleaning`].
    pub needs_cleaning: bool,
    /// Whether a defragmentation could make a checkpoint copy fit, either by freeing space for a
    /// copy to this member, or by shrinking the checkpoint that a peer wants to copy.
    pub copy_needs_room: bool,
    /// Whether a downgrade is waiting for a checkpoint in the older formats.
    pub needs_older_formats: bool,
}

impl Policy {
    pub fn new(checkpoint_bytes: u64, scales_wal_limit: bool, memory: Memory) -> Policy {
        Policy {
            checkpoint_bytes,
            scales_wal_limit,
            memory,
            latest: CheckpointSizes::default(),
            compacted: Revision::default(),
            grown: Growth::default(),
            frozen: Growth::default(),
            writing_since_ms: None,
            shrink_at_ms: 0,
        }
    }

    /// Returns the first reason for which a checkpoint is due, given that none is in progress.
    pub fn due(&self, observed: &Observation) -> Option<Reason> {
        let thresholds = self.thresholds();
        let has_new_compaction = self.has_new_compaction(observed.collectable);
        let may_shrink = self.may_shrink(observed.now_ms);

        // The latest checkpoint holds compacted versions that no read needs any longer. A
        // checkpoint's garbage is only estimated, so those versions may count toward the quota
        // until a new checkpoint omits them.
        if observed.has_released_versions && observed.is_quota_half_full {
            return Some(Reason::VersionsReleased);
        }
        if self.grown.memory_bytes >= thresholds.memory_bytes {
            return Some(Reason::ManyVersions);
        }
        if self.grown.log_bytes >= thresholds.log_bytes {
            return Some(Reason::LargeLogs);
        }
        if observed.needs_repair {
            return Some(Reason::CorruptFile);
        }
        if may_shrink && observed.copy_needs_room {
            return Some(Reason::RoomForCopy);
        }
        let stored_bytes = self.latest.logical_bytes;
        let is_half_garbage = observed.in_use_bytes < stored_bytes / 2;
        if is_half_garbage && stored_bytes >= GARBAGE_MIN_BYTES && has_new_compaction {
            return Some(Reason::HalfGarbage);
        }
        if may_shrink && observed.needs_cleaning {
            return Some(Reason::SegmentGarbage);
        }
        if may_shrink && self.is_memory_short() && has_new_compaction {
            return Some(Reason::ShortMemory);
        }
        let frees_memory = has_new_compaction || self.grown.memory_bytes > 0;
        if may_shrink && self.full_memory().is_some() && frees_memory {
            return Some(Reason::FullMemory);
        }
        if observed.needs_older_formats {
            return Some(Reason::Downgrade);
        }
        self.due_early(observed)
    }

    fn due_early(&self, observed: &Observation) -> Option<Reason> {
        // Until the member serves, a checkpoint would compete with the replay, and cover only the
        // entries replayed so far.
        if !self.scales_wal_limit || !observed.is_open {
            return None;
        }
        let store_bytes = observed.in_use_bytes.max(self.latest.block_bytes);
        if self.grown.log_bytes >= store_bytes + EARLY_LOG_BYTES
            && let Some(since_ms) = self.writing_since_ms
            && observed.now_ms >= since_ms + store_bytes / EARLY_BYTES_PER_MS
        {
            return Some(Reason::EarlyForLogs);
        }
        if self.grown.memory_bytes >= self.early_memory_bytes() {
            return Some(Reason::EarlyForMemory);
        }
        None
    }

    /// The growth at which the next checkpoint is due. The log threshold can scale with the size of
    /// the blocks, so that a large index is not rewritten for a small log. The memory threshold is
    /// a share of the memory available to new versions: what is free, plus what they already use.
    pub fn thresholds(&self) -> Growth {
        let scaled_bytes = if self.scales_wal_limit { self.latest.block_bytes } else { 0 };
        let room_bytes = self.memory.room_bytes.saturating_add(self.pending_memory_bytes());
        let affordable_bytes = room_bytes / ROOM_PER_DUE_BYTE;
        let bytes_max = self.memory.versions_bytes_max;
        Growth {
            log_bytes: self.checkpoint_bytes.max(scaled_bytes),
            memory_bytes: affordable_bytes.clamp(bytes_max / DUE_SHRINKS_BY_MAX, bytes_max),
        }
    }

    /// The memory of new versions at which an early checkpoint starts.
    fn early_memory_bytes(&self) -> u64 {
        EARLY_MEMORY_BYTES.max(EARLY_MEMORY_FACTOR * self.latest.written_block_bytes)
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

    pub fn is_due_before_move(&self) -> bool {
        self.grown.memory_bytes > MOVED_BYTES_MAX
    }

    pub fn is_due_at_shutdown(&self) -> bool {
        self.grown.log_bytes >= STOP_MIN_BYTES
    }

    /// Whether a checkpoint is small enough for a shutdown to wait for it.
    pub fn is_quick(&self) -> bool {
        self.latest.block_bytes + self.grown.log_bytes <= QUICK_MAX_BYTES
    }

    /// Whether the memory pressure requires throttling writes. `Usage::is_short_of_memory` holds
    /// only at a higher pressure.
    pub fn is_memory_short(&self) -> bool {
        self.memory.pressure >= Pressure::Moderate
    }

    /// The reason why this member's memory is too full for further writes, or `None` if it is not.
    pub fn full_memory(&self) -> Option<&'static str> {
        // Exclude the tombstones at the checkpoint's own revision, which no compaction can remove
        // before another write. If they counted, deleting keys and compacting would not be enough
        // for puts to resume.
        let index_bytes = self.latest.index_bytes.saturating_sub(self.latest.last_deleted_bytes);
        if index_bytes > self.memory.index_bytes_max {
            return Some("the index has reached its limit");
        }
        if self.memory.pressure == Pressure::Full {
            return Some("the process has nearly reached its limit");
        }
        None
    }

    /// The progress, in percent, that the current build must have made by now to finish before
    /// client writes are throttled.
    pub fn build_percent(&self, is_early: bool) -> u8 {
        let mut thresholds = self.thresholds();
        if is_early {
            // An early checkpoint should be complete when the next early one is due.
            thresholds.memory_bytes = thresholds.memory_bytes.min(self.early_memory_bytes());
        }
        write_limit::build_percent(thresholds, self.grown)
    }

    pub fn add_growth(&mut self, growth: Growth, now_ms: u64) {
        self.grown.add(growth);
        if self.writing_since_ms.is_none() && self.grown.log_bytes >= WRITING_LOG_BYTES {
            self.writing_since_ms = Some(now_ms);
        }
    }

    /// Attributes the growth so far to the checkpoint that is being frozen.
    pub fn on_frozen(&mut self) {
        self.frozen.add(std::mem::take(&mut self.grown));
        self.writing_since_ms = None;
    }

    /// Called when a complete checkpoint, without the history below `compacted`, is durable.
    pub fn on_built(&mut self, compacted: Revision) {
        self.frozen = Growth::default();
        self.compacted = compacted;
    }

    pub fn set_latest(&mut self, latest: &Checkpoint) {
        self.latest = CheckpointSizes {
            logical_bytes: latest.logical_bytes(),
            block_bytes: latest.block_bytes(),
            written_block_bytes: latest.written_block_bytes(),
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
        policy.add_growth(Growth { log_bytes: log_mib << 20, memory_bytes: memory_mib << 20 }, 0);
        policy
    }

    #[test]
    fn a_checkpoint_is_due_at_either_threshold() {
        let replaying = Observation::default();
        assert_eq!(grown_by(255, 63).due(&replaying), None);
        assert_eq!(grown_by(256, 63).due(&replaying), Some(Reason::LargeLogs));
        assert_eq!(grown_by(256, 64).due(&replaying), Some(Reason::ManyVersions));
    }

    #[test]
    fn an_early_checkpoint_waits_until_it_is_cheap() {
        let serving = Observation { is_open: true, in_use_bytes: 1_000_000, ..Default::default() };
        let later = Observation { now_ms: 1_000, ..serving };
        assert_eq!(grown_by(17, 0).due(&serving), None);
        assert_eq!(grown_by(17, 0).due(&later), Some(Reason::EarlyForLogs));
        assert_eq!(grown_by(0, 32).due(&serving), Some(Reason::EarlyForMemory));
    }

    #[test]
    fn cleaning_pauses_after_a_checkpoint_but_a_repair_does_not() {
        let mut policy = grown_by(0, 0);
        policy.on_finished(0);
        let dirty = Observation { needs_cleaning: true, ..Default::default() };
        let later = Observation { now_ms: SHRINK_INTERVAL_MS, ..dirty };
        let corrupt = Observation { needs_repair: true, ..dirty };
        assert_eq!(policy.due(&dirty), None);
        assert_eq!(policy.due(&later), Some(Reason::SegmentGarbage));
        assert_eq!(policy.due(&corrupt), Some(Reason::CorruptFile));
    }
}
