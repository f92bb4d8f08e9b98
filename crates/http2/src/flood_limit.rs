//! Rate limits for frames that a correct client has no reason to repeat, such as settings, empty
//! frames and protocol violations. Exceeding one closes the connection.
//!
//! Frames that grow with a client's load are never limited: window updates, cancellations, data that
//! was in flight when its stream closed, and pings that follow a response. Each takes constant time,
//! and causes about as much output as it has bytes. A server must divide its time between its
//! clients anyway, and must count the work of a cancelled call until that has stopped.

use std::time::{Duration, Instant};

/// Capacity of the token bucket.
const UNITS_MAX: u32 = 10_000;

/// Refill rate of the token bucket.
const UNITS_PER_S: u32 = 5_000;

/// The number of early pings (those sent before the minimum interval has passed) that are tolerated
/// before the connection is closed, as in grpc-go.
const EARLY_PINGS_MAX: u32 = 2;

/// Minimum ping interval for a client with no open streams, as in grpc-go.
const IDLE_PING_INTERVAL: Duration = Duration::from_secs(2 * 3600);

/// A token bucket for unproductive frames, plus grpc-go's ping policy.
#[derive(Debug)]
pub(crate) struct FloodLimit {
    units: u32,
    /// When the bucket was last refilled.
    since: Option<Instant>,
    now: Option<Instant>,
    last_ping: Option<Instant>,
    early_pings: u32,
    /// Whether we have sent headers or data since the last ping. If so, the next ping is never
    /// early.
    pub(crate) has_sent: bool,
}

impl Default for FloodLimit {
    fn default() -> Self {
        FloodLimit {
            units: UNITS_MAX,
            since: None,
            now: None,
            last_ping: None,
            early_pings: 0,
            has_sent: false,
        }
    }
}

#[derive(Debug)]
pub(crate) struct FloodLimitExceeded;

impl FloodLimit {
    pub(crate) fn set_now(&mut self, now: Instant) {
        self.now = Some(now);
        self.since.get_or_insert(now);
    }

    /// When the frames that are being processed arrived.
    pub(crate) fn now(&self) -> Option<Instant> {
        self.now
    }

    pub(crate) fn spend(&mut self, units: u32) -> Result<(), FloodLimitExceeded> {
        if self.units < units {
            let elapsed = match (self.now, self.since) {
                (Some(now), Some(since)) => now - since,
                _ => Duration::ZERO,
            };
            let refill = elapsed.as_millis() * u128::from(UNITS_PER_S) / 1000;
            self.units = u128::from(UNITS_MAX).min(u128::from(self.units) + refill) as u32;
            self.since = self.now;
        }
        self.units = self.units.checked_sub(units).ok_or(FloodLimitExceeded)?;
        Ok(())
    }

    /// Refunds units after the peer has done something useful.
    pub(crate) fn earn(&mut self, units: u32) {
        self.units = UNITS_MAX.min(self.units + units);
    }

    /// Records a ping. Fails after too many early ones, or too many that follow no response. If
    /// `interval_min` is zero, no ping is early.
    pub(crate) fn ping(
        &mut self,
        interval_min: Duration,
        is_idle: bool,
    ) -> Result<(), FloodLimitExceeded> {
        let last = std::mem::replace(&mut self.last_ping, self.now);
        if std::mem::take(&mut self.has_sent) {
            self.early_pings = 0;
            return Ok(());
        }
        if interval_min.is_zero() {
            return self.spend(1);
        }
        let interval = if is_idle { IDLE_PING_INTERVAL } else { interval_min };
        let elapsed = self.now.zip(last).map(|(now, last)| now - last);
        if elapsed.is_some_and(|elapsed| elapsed < interval) {
            self.early_pings += 1;
        }
        if self.early_pings > EARLY_PINGS_MAX { Err(FloodLimitExceeded) } else { self.spend(1) }
    }
}
