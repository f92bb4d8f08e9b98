//! Finds the interval between writes that a disk sustains, from its stalls alone.
//!
//! ```text
//! event                                  the interval becomes
//! the disk stalls again and again        twice what it has just needed for each write
//! time passes                            shorter: slowly at first, and zero after a minute
//! the stalls continue all the same       zero, because they have another cause
//! ```
//!
//! An interval first gets a *trial* of one second. It has helped if the stalls end, and then return.
//!
//! A disk that is only slow, or whose limit is smooth, does not stall: records then form larger groups
//! behind the write in flight anyway.

use std::time::{Duration, Instant};

use super::STALL_MIN;

/// A stall continues a *series* if it has taken this fraction (1/n) of the time since the one before.
/// That holds for limiters with any period, once they are exceeded by as much.
const STALLED_DIVISOR: u32 = 20;

/// The disk is congested once a series has this many stalls, and has lasted this long.
const SERIES_STALLS: u32 = 3;
const SERIES_TIME: Duration = Duration::from_millis(300);

/// The time in which an interval shrinks to zero.
const TRIAL_LIFETIME: Duration = Duration::from_secs(1);
const LIFETIME: Duration = Duration::from_secs(60);

/// An interval has helped if the stalls return within this time after its end. A token bucket first
/// spends what it has saved.
const RETURN_TIME: Duration = Duration::from_secs(5);

/// The least time between two writes, which shrinks to zero during its lifetime.
#[derive(Clone, Copy, Debug)]
pub(super) struct Interval {
    pub length: Duration,
    pub began: Instant,
    pub lifetime: Duration,
}

impl Interval {
    pub(super) fn remaining_share(&self, now: Instant) -> f64 {
        let progress = (now - self.began).div_duration_f64(self.lifetime).min(1.0);
        1.0 - progress * progress
    }
}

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
    /// The latest interval, unless it was zero.
    latest: Option<Interval>,
}

impl CongestionControl {
    /// Returns the new interval, if this stall shows congestion.
    pub(super) fn observe(&mut self, stall: Stall) -> Option<Interval> {
        let now = stall.ended;
        let series = match self.series.take() {
            Some(series) if now - series.ended <= stall.length * STALLED_DIVISOR => {
                Series { ended: now, stalls: series.stalls + 1, ..series }
            }
            _ => Series { first: stall, ended: now, stalls: 1 },
        };
        // These are whole periods of the limiter, so they show its rate.
        let lasted = now - series.first.ended;
        if series.stalls < SERIES_STALLS || lasted < SERIES_TIME {
            self.series = Some(series);
            return None;
        }
        let writes = stall.writes.saturating_sub(series.first.writes).max(1);
        let length = lasted.mul_f64(2.0 / writes as f64);
        let mut next = Interval { length, began: now, lifetime: TRIAL_LIFETIME };
        // A longer wait would be as bad as the stalls.
        let mut is_useless = length > STALL_MIN;
        if let Some(latest) = self.latest.take() {
            let without_stalls = series.first.ended - latest.began;
            is_useless |= without_stalls < latest.lifetime / 4;
            if without_stalls < latest.lifetime + RETURN_TIME {
                next.lifetime = LIFETIME;
            }
        }
        if is_useless {
            return Some(Interval { length: Duration::ZERO, ..next });
        }
        self.latest = Some(next);
        Some(next)
    }
}
