//! Turns measurements into decisions. All thresholds are shares of the current limit:
//!
//! ```text
//! below 55 %     the cache grows
//! above 62 %     the cache shrinks. The levels below count only what it cannot give back
//! 70 %           Moderate
//! 75 %           High
//! 80 %           Critical
//! 85 % for 1 s   Full, until the use is below 80 %
//! 92 %           only small clients are spared, and no backup
//! ```
//!
//! The rest is for deletions, compactions and their checkpoints, and for whatever is allocated
//! before a decision takes effect.

use std::time::Duration;

use cored_disk::sizing;
use cored_engine::{Memory, Pressure};
use cored_frontend::Relief;
use cored_os::MemoryUse;

const CACHE_GROWS_PERCENT: u64 = 55;
const CACHE_SHRINKS_PERCENT: u64 = 62;

/// The cache keeps this fraction (1/n) of the limit, because watchers and updates read the values
/// that were just written.
const CACHE_MIN_SHARE: u64 = 64;

const LEVELS: [(Pressure, u64); 3] = [
    (Pressure::Moderate, 70),
    (Pressure::High, HIGH_PERCENT),
    (Pressure::Critical, CRITICAL_PERCENT),
];
const HIGH_PERCENT: u64 = 75;
const CRITICAL_PERCENT: u64 = 80;
const FULL_PERCENT: u64 = 85;
const EMERGENCY_PERCENT: u64 = 92;

/// Below this limit, the thresholds are up to a tenth lower. What one deletion, response or step of
/// a checkpoint needs does not shrink with the limit.
const SMALL_LIMIT_BYTES: u64 = 256 << 20;

/// A level below `Full` lasts until the use is this far below its threshold.
const HYSTERESIS_PERCENT: u64 = 2;

/// The other remedies get this long before writes are rejected, so that one client's burst does not
/// raise an alarm for all.
const FULL_AFTER_MS: u64 = 1000;

/// High pressure pauses clients for at most this long. If it lasts without rising, they are not its
/// cause, or a pause does not help.
const PAUSE_MS_MAX: u64 = 1000;

/// Clients that together hold at most this fraction (1/n) of the limit are left alone.
const CLIENTS_SHARE: u64 = 16;

/// Replaces `CLIENTS_SHARE` just below the limit. Closing even more would free almost nothing.
const EMERGENCY_CLIENTS_SHARE: u64 = 64;

/// A checkpoint is due once new versions use this fraction (1/n) of the limit, even if there is room
/// for more: it bounds the time of a recovery.
const VERSIONS_SHARE: u64 = 8;

/// The next measurement comes when this fraction (1/n) of the free memory has been allocated. The
/// rest is for the time until a decision takes effect.
const STEP_SHARE: u64 = 8;
const STEP_BYTES_MIN: u64 = 1 << 20;

/// For what the allocator does not count, it also comes before the process could use up its free
/// memory at this rate.
const ALLOCATED_BYTES_PER_MS: u64 = 2 << 20;
const INTERVAL_MIN_MS: u64 = 5;
const INTERVAL_MAX_MS: u64 = 1000;

/// One measurement, with the part of it that is cache.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub memory: MemoryUse,
    pub cache_bytes: u64,
}

impl Sample {
    fn percent(&self, percent: u64) -> u64 {
        let limit_bytes = self.memory.limit_bytes;
        let margin_bytes = SMALL_LIMIT_BYTES.saturating_sub(limit_bytes).min(limit_bytes) / 10;
        (limit_bytes - margin_bytes) / 100 * percent
    }

    fn cache_min_bytes(&self) -> u64 {
        self.memory.limit_bytes / CACHE_MIN_SHARE
    }

    /// The use without what the cache can give back.
    fn needed_bytes(&self) -> u64 {
        let spare_bytes = self.cache_bytes.saturating_sub(self.cache_min_bytes());
        self.memory.used_bytes.saturating_sub(spare_bytes)
    }

    fn is_emergency(&self) -> bool {
        self.needed_bytes() >= self.percent(EMERGENCY_PERCENT)
    }

    pub(super) fn cache_capacity_bytes(&self) -> u64 {
        let used_bytes = self.memory.used_bytes;
        let unused_bytes = self.percent(CACHE_GROWS_PERCENT).saturating_sub(used_bytes);
        let excess_bytes = used_bytes.saturating_sub(self.percent(CACHE_SHRINKS_PERCENT));
        (self.cache_bytes + unused_bytes).saturating_sub(excess_bytes).max(self.cache_min_bytes())
    }

    /// How much must be freed to end the level that begins at `percent`.
    fn excess_bytes(&self, percent: u64) -> usize {
        self.needed_bytes().saturating_sub(self.percent(percent - HYSTERESIS_PERCENT)) as usize
    }

    fn free_bytes(&self) -> u64 {
        self.memory.limit_bytes - self.memory.used_bytes
    }

    /// How much may be allocated until the next measurement.
    pub(super) fn step_bytes(&self) -> u64 {
        (self.free_bytes() / STEP_SHARE).max(STEP_BYTES_MIN)
    }

    /// Whether the use has grown by at least half a step.
    pub(super) fn has_risen_since(&self, before: Sample) -> bool {
        self.memory.used_bytes >= before.memory.used_bytes + before.step_bytes() / 2
    }

    /// The longest time until the next measurement.
    pub(super) fn interval(&self) -> Duration {
        let interval_ms = self.free_bytes() / ALLOCATED_BYTES_PER_MS;
        Duration::from_millis(interval_ms.clamp(INTERVAL_MIN_MS, INTERVAL_MAX_MS))
    }
}

/// The largest cache that a member with this limit gets.
pub(super) fn cache_bytes_max(limit_bytes: u64) -> u64 {
    limit_bytes / 100 * CACHE_SHRINKS_PERCENT
}

/// The pressure so far.
pub(super) struct Policy {
    pressure: Pressure,
    /// Since when the use has been at least [`FULL_PERCENT`].
    exhausted_since_ms: Option<u64>,
    /// When the pressure was last below [`Pressure::High`].
    relaxed_ms: u64,
}

impl Policy {
    pub(super) fn new() -> Policy {
        Policy { pressure: Pressure::Low, exhausted_since_ms: None, relaxed_ms: 0 }
    }

    pub(super) fn update(&mut self, sample: Sample, now_ms: u64) -> Memory {
        let room_bytes = sample.percent(FULL_PERCENT).saturating_sub(sample.needed_bytes());
        if room_bytes == 0 {
            self.exhausted_since_ms.get_or_insert(now_ms);
        } else {
            self.exhausted_since_ms = None;
        }
        self.pressure = self.next_pressure(sample, now_ms);
        if self.pressure < Pressure::High {
            self.relaxed_ms = now_ms;
        }
        Memory {
            pressure: self.pressure,
            room_bytes,
            versions_bytes_max: sample.memory.limit_bytes / VERSIONS_SHARE,
            index_bytes_max: sizing::index_bytes_max(sample.memory.limit_bytes),
        }
    }

    /// What to do about the clients, after an [update](Policy::update) with `sample`.
    pub(super) fn relief(&self, sample: Sample, now_ms: u64) -> Relief {
        let is_recent = now_ms <= self.relaxed_ms + PAUSE_MS_MAX;
        let is_critical = self.pressure >= Pressure::Critical;
        if !(is_critical || self.pressure == Pressure::High && is_recent) {
            return Relief::default();
        }
        let mut close_bytes = if is_critical { sample.excess_bytes(CRITICAL_PERCENT) } else { 0 };
        if self.exhausted_since_ms.is_some() {
            // Closing the excess has not helped. A client can be charged for more than it has used
            // yet, and waiting requests take over its share.
            close_bytes = usize::MAX;
        }
        let share = if sample.is_emergency() { EMERGENCY_CLIENTS_SHARE } else { CLIENTS_SHARE };
        let spared_bytes = (sample.memory.limit_bytes / share) as usize;
        Relief { pause_bytes: sample.excess_bytes(HIGH_PERCENT), close_bytes, spared_bytes }
    }

    /// How many backups may continue, after an [update](Policy::update) with `sample`. Each has a few
    /// MiB of buffers, which no connection is charged for.
    pub(super) fn backups_max(&self, sample: Sample) -> usize {
        if sample.is_emergency() {
            0
        } else if self.pressure >= Pressure::Critical {
            1
        } else {
            usize::MAX
        }
    }

    fn next_pressure(&self, sample: Sample, now_ms: u64) -> Pressure {
        let reaches = |percent| sample.needed_bytes() >= sample.percent(percent);
        let becomes_full = self.exhausted_since_ms.is_some_and(|ms| now_ms >= ms + FULL_AFTER_MS);
        if becomes_full || self.pressure == Pressure::Full && reaches(CRITICAL_PERCENT) {
            return Pressure::Full;
        }
        for (level, percent) in LEVELS.into_iter().rev() {
            if reaches(percent) || self.pressure >= level && reaches(percent - HYSTERESIS_PERCENT) {
                return level;
            }
        }
        Pressure::Low
    }
}

/// Whether the change is worth waking the engine for.
pub(super) fn is_significant(published: Memory, now: Memory) -> bool {
    let differs = |old: u64, new: u64, parts: u64| old.abs_diff(new) > old.max(new) / parts;
    published.pressure != now.pressure
        || differs(published.room_bytes, now.room_bytes, 8)
        || differs(published.index_bytes_max, now.index_bytes_max, 64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use Pressure::{Critical, Full, High, Low, Moderate};

    const MIB: u64 = 1 << 20;

    /// With a limit of 1,000 MiB.
    fn sample(used_mib: u64, cache_mib: u64) -> Sample {
        let memory = MemoryUse { limit_bytes: 1000 * MIB, used_bytes: used_mib * MIB };
        Sample { memory, cache_bytes: cache_mib * MIB }
    }

    /// The pressure after each measurement. They are 400 ms apart.
    fn pressures<const N: usize>(used_mib: [u64; N]) -> [Pressure; N] {
        let mut policy = Policy::new();
        std::array::from_fn(|at| policy.update(sample(used_mib[at], 0), at as u64 * 400).pressure)
    }

    #[test]
    fn the_cache_gets_what_nothing_else_needs() {
        let capacity = |used, cache| sample(used, cache).cache_capacity_bytes() / MIB;
        assert_eq!(capacity(50, 0), 500);
        assert_eq!(capacity(600, 400), 400, "it neither grows nor shrinks");
        assert_eq!(capacity(720, 400), 300);
        assert_eq!(capacity(900, 100), 15);
    }

    #[test]
    fn the_cache_yields_before_anything_else() {
        let memory = Policy::new().update(sample(900, 400), 0);
        assert_eq!((memory.pressure, memory.room_bytes / MIB), (Low, 334));
    }

    #[test]
    fn a_level_lasts_until_the_use_is_clearly_lower() {
        let found = pressures([690, 700, 690, 750, 800, 790, 770, 670]);
        assert_eq!(found, [Low, Moderate, Moderate, High, Critical, Critical, High, Low]);
    }

    #[test]
    fn only_lasting_exhaustion_makes_a_member_full() {
        assert_eq!(pressures([900, 900, 840, 900, 900, 900]), [Critical; 6]);
        let found = pressures([860, 860, 860, 860, 810, 790]);
        assert_eq!(found, [Critical, Critical, Critical, Full, Full, Critical]);
    }

    #[test]
    fn clients_are_paused_briefly_and_closed_only_under_critical_pressure() {
        let mut policy = Policy::new();
        let mut relief_mib = |used_mib, now_ms| {
            policy.update(sample(used_mib, 0), now_ms);
            let relief = policy.relief(sample(used_mib, 0), now_ms);
            (relief.pause_bytes >> 20, relief.close_bytes >> 20)
        };
        assert_eq!(relief_mib(740, 5000), (0, 0));
        assert_eq!(relief_mib(760, 5100), (30, 0));
        assert_eq!(relief_mib(760, 6100), (0, 0));
        assert_eq!(relief_mib(810, 6200), (80, 30));
        assert_eq!(relief_mib(860, 6300), (130, usize::MAX >> 20));
    }

    #[test]
    fn less_is_spared_just_below_the_limit() {
        let spared = |used_mib| {
            let (mut policy, sample) = (Policy::new(), sample(used_mib, 0));
            policy.update(sample, 0);
            (policy.relief(sample, 0).spared_bytes >> 20, policy.backups_max(sample))
        };
        assert_eq!([760, 910, 930].map(spared), [(62, usize::MAX), (62, 1), (15, 0)]);
    }

    #[test]
    fn a_small_member_keeps_a_larger_share_free() {
        let full_mib = |limit_mib| {
            let memory = MemoryUse { limit_bytes: limit_mib * MIB, used_bytes: 0 };
            Policy::new().update(Sample { memory, cache_bytes: 0 }, 0).room_bytes / MIB
        };
        assert_eq!([128, 256].map(full_mib), [97, 217]);
    }

    #[test]
    fn measurements_are_more_frequent_when_less_is_free() {
        let intervals = [0, 800, 999].map(|used| sample(used, 0).interval().as_millis());
        assert_eq!(intervals, [500, 100, 5]);
        let steps_mib = [0, 800, 999].map(|used| sample(used, 0).step_bytes() / MIB);
        assert_eq!(steps_mib, [125, 25, 1]);
        let has_risen = [790, 810, 820].map(|used| sample(used, 0).has_risen_since(sample(800, 0)));
        assert_eq!(has_risen, [false, false, true]);
    }
}
