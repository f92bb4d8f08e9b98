//! A core's side of the reserves: it reports what its log and its store need, and learns whether the
//! disk is full.

use std::sync::atomic::Ordering::SeqCst;

use cored_wal::{Disk, Log};

use super::{DiskReserve, STEP_BYTES};

/// A log fails if it cannot write for this long. Until then, a new checkpoint or an operator may
/// free space.
pub(super) const STUCK_MS: u64 = 30_000;

/// Retry interval when a log cannot open its next segment because of the descriptor limit.
pub(super) const OPEN_RETRY_MS: u64 = 100;

/// Connects a core's log to the reserves.
pub struct LogReserve {
    reserve: DiskReserve,
    /// Closes client connections when the log has no descriptor for its next segment.
    yield_descriptors: Box<dyn Fn()>,
    /// The last value reported by [`LogReserve::take_change`].
    is_full: bool,
    space_generation: u64,
    rejected: u64,
    /// Number of segments that the log has started.
    segments: u64,
    /// This core's share of the store's size.
    store_bytes: u64,
    /// The last value passed to [`LogReserve::set_new_recovery_bytes`].
    new_recovery_bytes: u64,
    /// Whether a checkpoint has completed since `store_bytes` was set.
    has_checkpointed: bool,
    keeps_spares: bool,
    stuck_since_ms: Option<u64>,
    open_retry_at_ms: u64,
}

impl LogReserve {
    pub fn new(reserve: DiskReserve, yield_descriptors: Box<dyn Fn()>) -> LogReserve {
        LogReserve {
            reserve,
            yield_descriptors,
            is_full: false,
            space_generation: 0,
            rejected: 0,
            segments: 0,
            store_bytes: 0,
            new_recovery_bytes: 0,
            has_checkpointed: false,
            keeps_spares: true,
            stuck_since_ms: None,
            open_retry_at_ms: 0,
        }
    }

    /// Call once per turn. Notifies the thread if the log has grown or has no space for its next
    /// segment, and makes the log retry when space may be available. Fails if the log has failed or
    /// has waited too long for space.
    pub fn turn<D: Disk>(&mut self, log: &mut Log<D>, now_ms: u64) -> Result<(), cored_wal::Error> {
        let state = &self.reserve.state;
        let stats = log.stats();
        if stats.segments_failed > self.rejected {
            self.rejected = stats.segments_failed;
            self.reserve.found_full();
        }
        if stats.segments > self.segments {
            self.segments = stats.segments;
            state.grown.store(true, SeqCst);
            self.reserve.wake();
        }
        // Load this before `short`. If the reserves are released between the two loads, the next
        // turn still sees the generation change and retries.
        let space_generation = state.space_generation.load(SeqCst);
        if self.keeps_spares == state.short.load(SeqCst) {
            self.keeps_spares = !self.keeps_spares;
            log.keep_spares(self.keeps_spares)?;
        }
        if space_generation > self.space_generation {
            self.space_generation = space_generation;
            log.retry_prepare_next()?;
        } else if log.is_out_of_descriptors() && now_ms >= self.open_retry_at_ms {
            self.open_retry_at_ms = now_ms + OPEN_RETRY_MS;
            (self.yield_descriptors)();
            log.retry_prepare_next()?;
        }
        // The timeout runs while records are waiting for the next segment. It must not restart on
        // each retry, during which `is_stuck` is false.
        if !log.is_prepare_blocked() || !log.pending() || log.in_flight() > 0 {
            self.stuck_since_ms = None;
            return Ok(());
        }
        let since_ms = *self.stuck_since_ms.get_or_insert(now_ms);
        if log.is_stuck() && now_ms >= since_ms + STUCK_MS { log.give_up() } else { Ok(()) }
    }

    /// Call after each checkpoint, to let the log and the reserves shrink.
    pub fn end_cycle<D: Disk>(&mut self, log: &mut Log<D>) -> Result<(), cored_wal::Error> {
        self.has_checkpointed = true;
        // The checkpoint's keys must not count twice until the next report.
        self.set_new_recovery_bytes(0);
        log.end_cycle()
    }

    /// Reports the memory and checkpoint bytes of this core's share of the store. Called several
    /// times a second.
    pub fn set_store_bytes(&mut self, bytes: u64) {
        let has_checkpointed = std::mem::take(&mut self.has_checkpointed);
        if has_checkpointed || bytes >= self.store_bytes + self.store_bytes / 8 + STEP_BYTES {
            let state = &self.reserve.state;
            let before = std::mem::replace(&mut self.store_bytes, bytes);
            state.store_bytes.fetch_add(bytes.wrapping_sub(before), SeqCst);
            state.may_shrink.fetch_or(has_checkpointed, SeqCst);
            state.grown.store(true, SeqCst);
            self.reserve.wake();
        }
    }

    /// Reports the disk space that it would take to delete this core's keys that no checkpoint has
    /// yet. Called several times a second.
    pub fn set_new_recovery_bytes(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.new_recovery_bytes, bytes);
        let index = &self.reserve.state.index;
        index.change_new_keys(before, bytes);
        if bytes > before && index.is_exhausted() {
            self.reserve.found_full();
        }
    }

    /// Returns whether the disk is full, if that has changed since the last call.
    pub fn take_change(&mut self) -> Option<bool> {
        let is_full = self.reserve.state.is_full.load(SeqCst);
        if is_full == self.is_full {
            return None;
        }
        self.is_full = is_full;
        Some(is_full)
    }
}
