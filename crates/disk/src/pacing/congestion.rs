//! Finds the interval between writes that a disk sustains, from its stalls alone.
//!
//! ```text
//! event                                  the interval becomes
//! the disk stalls again and again        half as long again as it has just needed for each write
//! time passes                            shorter: slowly at first, and zero after a minute
//! the stalls continue all the same       zero, because they have another cause
//! ```
//!
//! The last rule keeps wrong guesses from adding up. A disk that is only slow, or whose limit is
//! smooth, does not stall: records then form larger groups behind the write in flight anyway.

use std::time::{Duration, Instant};

/// A stall continues a *series* if it has taken this fraction (1/n) of the time since the one before.
/// That holds for limiters with any period, once they are exceeded by as much.
const STALLED_DIVISOR: u32 = 20;

/// The disk is congested once a series has this many stalls, and has lasted this long.
const SERIES_STALLS: u32 = 3;
const SERIES_TIME: Duration = Duration::from_millis(400);

/// A longer wait would be as bad as the stalls.
const INTERVAL_MAX: Duration = Duration::from_millis(16);

/// The time in which an interval shrinks to zero.
const PROBE_TIME: Duration = Duration::from_secs(60);

/// Congestion this soon after a new interval shows that it does not help.
const TRIAL_TIME: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
pub(super) struct Stall {
    pub length: Duration,
    pub ended: Instant,
    /// All of the disk's writes until then.
    pub writes: u64,
}

#[derive(Clone, Copy, Debug)]
struct Series {
    first: Stall,
    ended: Instant,
    stalls: u32,
}

#[derive(Debug, Default)]
pub(super) struct CongestionControl {
    series: Option<Series>,
    /// When the current interval was chosen, unless it is zero.
    paced_since: Option<Instant>,
}

impl CongestionControl {
    /// Returns the new interval, if this stall shows congestion.
    pub(super) fn observe(&mut self, stall: Stall) -> Option<Duration> {
        let now = stall.ended;
        let series = match self.series.take() {
            Some(series) if now - series.ended <= stall.length * STALLED_DIVISOR => {
                Series { ended: now, stalls: series.stalls + 1, ..series }
            }
            _ => Series { first: stall, ended: now, stalls: 1 },
        };
        // These are whole periods of the limiter, so they show its rate.
        let length = now - series.first.ended;
        if series.stalls < SERIES_STALLS || length < SERIES_TIME {
            self.series = Some(series);
            return None;
        }
        let writes = stall.writes.saturating_sub(series.first.writes).max(1);
        let interval = length.mul_f64(1.5 / writes as f64);
        let has_failed = self.paced_since.take().is_some_and(|since| now - since < TRIAL_TIME);
        if has_failed || interval > INTERVAL_MAX {
            return Some(Duration::ZERO);
        }
        self.paced_since = Some(now);
        Some(interval)
    }
}

/// The share of an interval that is left at this age.
pub(super) fn remaining_share(age: Duration) -> f64 {
    let progress = age.div_duration_f64(PROBE_TIME).min(1.0);
    1.0 - progress * progress
}
