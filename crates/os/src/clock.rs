//! The monotonic clock that drives the engine, in milliseconds since startup.

use std::time::Instant;

use rustix::time::{ClockId, clock_gettime};
use time::UtcDateTime;

/// A monotonic clock that counts from `Clock::start`. Copies share the same start time.
#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    pub fn start() -> Clock {
        Clock(Instant::now())
    }

    pub fn now_ms(self) -> u64 {
        self.ms_at(Instant::now())
    }

    pub fn ms_at(self, at: Instant) -> u64 {
        u64::try_from((at - self.0).as_millis()).unwrap_or(u64::MAX)
    }
}

/// The system's monotonic clock in nanoseconds. Unless `is_precise`, it is that of the kernel's last
/// tick, up to 10 ms ago, which is several times faster to read.
#[inline]
pub fn monotonic_ns(is_precise: bool) -> i64 {
    let now = clock_gettime(if is_precise { ClockId::Monotonic } else { ClockId::MonotonicCoarse });
    now.tv_sec * 1_000_000_000 + now.tv_nsec
}

/// The wall clock, in milliseconds since 1970.
pub fn unix_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// Formats a Unix time as RFC 3339 with microseconds, in UTC. Saturates at the end of the year
/// 9999.
pub fn timestamp(since_1970_us: u64) -> String {
    let since_1970 = time::Duration::microseconds(since_1970_us.try_into().unwrap_or(i64::MAX));
    let time = UtcDateTime::UNIX_EPOCH.saturating_add(since_1970);
    let (hour, minute, second, us) = time.as_hms_micro();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{us:06}Z", time.date())
}
