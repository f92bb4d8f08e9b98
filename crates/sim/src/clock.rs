//! The monotonic clock of one simulated process.

/// Counts from the start of its process, like the server's clock, so no two members agree on the
/// time.
///
/// A clock can be slow, but never fast. Only the difference between two clocks matters, and this
/// way a lease must last for its full TTL in the simulation's time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Clock {
    pub(super) started_ms: u64,
    /// How slow the clock is, in parts per million.
    pub(super) drift_ppm: u64,
}

impl Clock {
    /// What the clock shows at the simulation's time `world_ms`.
    pub(super) fn now_ms(self, world_ms: u64) -> u64 {
        let elapsed_ms = world_ms - self.started_ms;
        elapsed_ms - elapsed_ms * self.drift_ppm / 1_000_000
    }
}
