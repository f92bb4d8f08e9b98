//! A core's side of the reserves: it reports what its log and its new keys need, and learns whether
//! the disk is full.

use std::sync::atomic::Ordering::SeqCst;

use cored_engine::DiskSpace;
use cored_wal::{Disk, Log};

use super::DiskReserve;

/// A log fails if it cannot write for this long. Until then, a new checkpoint or an operator may
/// free space.
pub(super) const STUCK_MS: u64 = 30_000;

/// Retry interval when a write finds no space, or the next segment no descriptor.
pub(super) const RETRY_MS: u64 = 100;

/// New keys that need less space than this do not wake the thread, so that a light load stays cheap.
const UNCHECKED_BYTES_MAX: u64 = 1 << 20;

/// Connects a core's log to the reserves.
pub struct LogReserve {
    reserve: DiskReserve,
    /// Closes client connections when the log has no descriptor for its next segment.
    yield_descriptors: Box<dyn Fn()>,
    /// The last value reported by [`LogReserve::take_change`].
    space: DiskSpace,
    space_generation: u64,
    rejected: u64,
    /// The last value passed to [`LogReserve::set_new_recovery_bytes`].
    new_recovery_bytes: u64,
    keeps_spares: bool,
    stuck_since_ms: Option<u64>,
    retry_at_ms: u64,
}

impl LogReserve {
    pub fn new(reserve: DiskReserve, yield_descriptors: Box<dyn Fn()>) -> LogReserve {
        LogReserve {
            reserve,
            yield_descriptors,
            space: DiskSpace::Free,
            space_generation: 0,
            rejected: 0,
            new_recovery_bytes: 0,
            keeps_spares: true,
            stuck_since_ms: None,
            retry_at_ms: 0,
        }
    }

    /// Call once per turn. Notifies the thread if the log has no space for a write or for its next
    /// segment, and makes the log retry when space may be available. Fails if the log has failed or
    /// has waited too long for space.
    pub fn turn<D: Disk>(&mut self, log: &mut Log<D>, now_ms: u64) -> Result<(), cored_wal::Error> {
        self.check_timeout(log, now_ms)?;
        let state = &self.reserve.state;
        let stats = log.stats();
        let rejected = stats.segments_failed + stats.writes_failed;
        if rejected > self.rejected {
            self.rejected = rejected;
            self.reserve.found_full();
        }
        // Load this before `short`. If the reserves are released between the two loads, the next
        // turn still sees the generation change and retries.
        let space_generation = state.space_generation.load(SeqCst);
        assert!(space_generation >= self.space_generation, "the generation has gone back");
        if self.keeps_spares == state.short.load(SeqCst) {
            self.keeps_spares = !self.keeps_spares;
            log.keep_spares(self.keeps_spares)?;
        }
        if space_generation > self.space_generation {
            self.space_generation = space_generation;
            log.retry_prepare_next()?;
            log.retry_writes()?;
        } else if log.is_write_blocked() && now_ms >= self.retry_at_ms {
            self.retry_at_ms = now_ms + RETRY_MS;
            log.retry_writes()?;
        } else if log.is_out_of_descriptors() && now_ms >= self.retry_at_ms {
            self.retry_at_ms = now_ms + RETRY_MS;
            (self.yield_descriptors)();
            log.retry_prepare_next()?;
        }
        Ok(())
    }

    /// Fails the log once its records have waited [`STUCK_MS`] for space. That time must not restart on
    /// each retry, during which `is_stuck` is false.
    fn check_timeout<D: Disk>(
        &mut self,
        log: &mut Log<D>,
        now_ms: u64,
    ) -> Result<(), cored_wal::Error> {
        let awaits_segment = log.is_prepare_blocked() && log.pending() && log.in_flight() == 0;
        if !awaits_segment && !log.is_write_blocked() {
            self.stuck_since_ms = None;
            return Ok(());
        }
        let since_ms = *self.stuck_since_ms.get_or_insert(now_ms);
        if log.is_stuck() && now_ms >= since_ms + STUCK_MS { log.give_up() } else { Ok(()) }
    }

    /// Call after each checkpoint, to let the log shrink.
    pub fn end_cycle<D: Disk>(&mut self, log: &mut Log<D>) -> Result<(), cored_wal::Error> {
        // The checkpoint's keys must not count twice until the next report.
        self.set_new_recovery_bytes(0);
        log.end_cycle()
    }

    /// Reports the disk space that it would take to delete this core's keys that no checkpoint has
    /// yet. Called several times a second.
    pub fn set_new_recovery_bytes(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.new_recovery_bytes, bytes);
        let added_bytes = bytes.wrapping_sub(before);
        let all_bytes = self.reserve.state.new_recovery_bytes.fetch_add(added_bytes, SeqCst);
        assert!(all_bytes >= before, "the sum lacks what this core has reported");
        if bytes > before && all_bytes + added_bytes > UNCHECKED_BYTES_MAX {
            self.reserve.wake();
        }
    }

    /// Returns the state of the disk, if that has changed since the last call.
    pub fn take_change(&mut self) -> Option<DiskSpace> {
        let state = &self.reserve.state;
        // A measurement that finds the disk full sets `is_full` before it clears this flag. Loading
        // them in the other order could show room in between.
        let may_be_full = state.may_be_full.load(SeqCst);
        let space = if state.is_full.load(SeqCst) {
            DiskSpace::Full
        } else if may_be_full {
            DiskSpace::MayBeFull
        } else {
            DiskSpace::Free
        };
        if space == self.space {
            return None;
        }
        self.space = space;
        Some(space)
    }
}
