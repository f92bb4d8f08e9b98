//! Computes the rate limit for client writes during a checkpoint build.
//!
//! Until a build finishes, memory and the log hold both the versions being checkpointed and those
//! written since. Crash recovery must fit all of them in memory, so writes slow down as the total
//! nears a maximum. The maximum is soft, because the rate never falls below `WRITE_BYTES_MIN`.
//!
//! `due` is the growth that triggers a checkpoint. `frozen` is the growth up to the current build's
//! freeze, which this checkpoint will cover, and `grown` is the growth since that freeze.

use crate::engine::message::checkpoint::Growth;
use crate::engine::requests::backpressure::WRITE_BYTES_MIN;
use crate::memory::VERSIONS_PER_THRESHOLD;

/// During a build, the logs may exceed the size that makes a checkpoint due by at least this much.
const LOG_HEADROOM_BYTES: u64 = 64 << 20;

/// The write rate is set so that the remaining memory and log space last this long. A higher value
/// throttles earlier but more gently. A write counts against the rate with its estimated size, the
/// same as for the quota. That estimate is too high for small values, so with small values the
/// space lasts about twice as long.
const HEADROOM_MS: u64 = 2_000;

/// Returns the per-core write limit during a build: the rate that would use up the remaining memory
/// or log space in [`HEADROOM_MS`]. Writes slow down gradually but never stop. Returns `None` while
/// `grown` is below half of the growth allowed during this build, in both memory and log space.
pub fn bytes_per_s(due: Growth, frozen: Growth, grown: Growth, cores: u16) -> Option<u64> {
    let Growth { log_bytes, memory_bytes } = grown;
    // Frozen and new versions together may use 3 × `due`, and the new ones alone 1.5 × `due`.
    let all_max = due.memory_bytes.saturating_mul(VERSIONS_PER_THRESHOLD);
    let memory_max = (all_max.saturating_sub(frozen.memory_bytes))
        .min(due.memory_bytes.saturating_add(due.memory_bytes / 2));
    // Frozen and new logs together may use 2 × `due`, or `due` + `LOG_HEADROOM_BYTES` if more.
    let log_max = due.log_bytes.saturating_add(due.log_bytes.max(LOG_HEADROOM_BYTES));
    let log_max = log_max.saturating_sub(frozen.log_bytes);
    if memory_bytes < memory_max / 2 && log_bytes < log_max / 2 {
        return None;
    }
    let memory_left = memory_max.saturating_sub(memory_bytes);
    // The limit is in bytes of memory, so convert the remaining log space to memory, at the ratio
    // observed in `grown`.
    let log_left = log_max.saturating_sub(log_bytes);
    let log_left = log_left as f64 * memory_bytes as f64 / log_bytes.max(1) as f64;
    let left = memory_left.min(log_left as u64);
    Some((left.saturating_mul(1000) / HEADROOM_MS / u64::from(cores)).max(WRITE_BYTES_MIN))
}

/// Returns the progress, in percent, that a build must have made by now to finish before writes are
/// throttled. Throttling usually starts when `grown` reaches 3/4 of `due` in memory, or 1/2 of
/// `due` in log bytes, so the result is 100 at those points. It is 0 while `grown` is below 1/4 of
/// `due`, because most builds reuse many blocks and finish before that without hurrying.
pub fn build_percent(due: Growth, grown: Growth) -> u8 {
    let percent = |grown: u64, due: u64| grown.saturating_mul(100) / due.max(1);
    let memory = percent(grown.memory_bytes, due.memory_bytes);
    let log = percent(grown.log_bytes, due.log_bytes);
    if memory.max(log) < 25 { 0 } else { (memory * 4 / 3).max(log * 2).min(100) as u8 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DUE: Growth = Growth { log_bytes: 256 << 20, memory_bytes: 64 << 20 };

    fn limit(frozen_mib: (u64, u64), grown_mib: (u64, u64)) -> Option<u64> {
        let growth = |(log, memory)| Growth { log_bytes: log << 20, memory_bytes: memory << 20 };
        bytes_per_s(DUE, growth(frozen_mib), growth(grown_mib), 1).map(|bytes| bytes >> 20)
    }

    #[test]
    fn writes_slow_down_as_memory_runs_out() {
        let limits = [0, 47, 48, 72, 95].map(|memory| limit((64, 64), (0, memory)));
        assert_eq!(limits, [None, None, Some(24), Some(12), Some(0)]);
        let least = bytes_per_s(DUE, DUE, Growth { memory_bytes: u64::MAX, ..DUE }, 1);
        assert_eq!(least, Some(WRITE_BYTES_MIN), "writes never stop");
    }

    #[test]
    fn a_checkpoint_should_be_ready_when_writes_would_be_limited() {
        let percent = |(log, memory): (u64, u64)| {
            build_percent(DUE, Growth { log_bytes: log << 20, memory_bytes: memory << 20 })
        };
        let grown = [(0, 15), (0, 16), (0, 32), (0, 48), (64, 0), (128, 0), (999, 999)];
        assert_eq!(grown.map(percent), [0, 33, 66, 100, 50, 100, 100]);
    }

    /// The first checkpoint after a crash also covers everything written during the interrupted
    /// build.
    #[test]
    fn repeated_crashes_during_builds_do_not_accumulate_memory() {
        let limits = [96, 128, 160, 192].map(|frozen| limit((0, frozen), (0, 40)));
        assert_eq!(limits, [None, Some(12), Some(0), Some(0)]);
    }

    #[test]
    fn the_logs_grow_to_at_most_twice_the_checkpoint_threshold() {
        let limits = [100, 200, 256].map(|log| limit((256, 0), (log, 10)).is_some());
        assert_eq!(limits, [false, true, true]);
        assert_eq!(limit((256, 0), (256, 10)), Some(0));
    }
}
