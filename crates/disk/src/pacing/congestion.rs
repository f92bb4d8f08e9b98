//! Finds the interval between writes that a disk sustains, from its stalls alone.
//!
//! ```text
//! event                                  the interval becomes
//! the disk stalls again and again        longer than it has just needed for each write
//! time passes                            shorter: slowly at first, and zero after a minute
//! the stalls continue all the same       zero, because they have another cause
//! ```
//!
//! The last rule keeps wrong guesses from adding up. A disk that is only slow, or whose limit is
//! smooth, does not stall: records then form larger groups behind the write in flight anyway.

use std::time::Duration;

/// The least length of a [`Window`]. It covers two periods of a cgroup, or of a hypervisor's limiter.
pub(super) const WINDOW: Duration = Duration::from_millis(200);

/// The disk is congested if it has stalled for a tenth of each of this many windows in a row.
const CONGESTED_WINDOWS: u32 = 3;

/// Added to each new interval, and so about the cost of a wrong guess. It leaves a fast disk room for
/// writes of other sizes than those that were measured.
const HEADROOM: Duration = Duration::from_millis(1);

/// A longer wait would be as bad as the stalls.
const INTERVAL_MAX: Duration = Duration::from_millis(16);

/// The time in which an interval shrinks to zero.
const PROBE_TIME: Duration = Duration::from_secs(60);

/// Congestion this soon after a new interval shows that it does not help.
const TRIAL_TIME: Duration = Duration::from_secs(10);

/// What a disk has done in a period of time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Window {
    pub length: Duration,
    pub stalled: Duration,
    pub writes: u32,
}

#[derive(Debug, Default)]
pub(super) struct CongestionControl {
    /// The interval after the latest congestion, and the time since then.
    first_interval: Duration,
    age: Duration,
    /// The windows in a row that had stalls.
    stalled_windows: u32,
    /// The sum of their lengths and writes. The first does not count, because a limit may have begun
    /// in the middle of it.
    length: Duration,
    writes: u32,
}

impl CongestionControl {
    /// The least time between two writes.
    pub(super) fn interval(&self) -> Duration {
        let progress = self.age.div_duration_f64(PROBE_TIME).min(1.0);
        self.first_interval.mul_f64(1.0 - progress * progress)
    }

    pub(super) fn observe(&mut self, window: Window) {
        self.age += window.length;
        if window.stalled < window.length / 10 {
            self.stalled_windows = 0;
            return;
        }
        self.stalled_windows += 1;
        if self.stalled_windows == 1 {
            self.length = Duration::ZERO;
            self.writes = 0;
            return;
        }
        self.length += window.length;
        self.writes += window.writes;
        if self.stalled_windows < CONGESTED_WINDOWS {
            return;
        }
        let interval = self.length / self.writes.max(1) * 4 / 3 + HEADROOM;
        let has_failed = !self.first_interval.is_zero() && self.age < TRIAL_TIME;
        *self = CongestionControl::default();
        if !has_failed && interval <= INTERVAL_MAX {
            self.first_interval = interval;
        }
    }
}
