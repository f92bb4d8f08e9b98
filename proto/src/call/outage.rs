//! The pace at which everything that outlasts an outage reconnects: locks, watches, lease renewals,
//! mirrors, archivers and standbys. [`Error::is_outage`](super::Error::is_outage) says which errors
//! they retry. There is no limit on the attempts, because each caller has its own deadline, or none.

use std::time::Duration;

/// The delay after a first failure. It doubles with each further one.
const DELAY_MIN: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(1);

/// The failures since the last success. The default has none.
#[derive(Debug, Default)]
pub struct Outage {
    failures: u32,
    reason: String,
}

/// What to do about one failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retry {
    pub delay: Duration,
    /// Whether its reason differs from the previous one, so that the user must be told.
    pub is_new: bool,
}

impl Outage {
    pub fn note_failure(&mut self, reason: &str) -> Retry {
        let delay = DELAY_MIN.saturating_mul(2u32.saturating_pow(self.failures)).min(DELAY_MAX);
        let is_new = self.reason != reason;
        self.failures = self.failures.saturating_add(1);
        reason.clone_into(&mut self.reason);
        Retry { delay, is_new }
    }

    pub fn note_success(&mut self) {
        *self = Outage::default();
    }

    pub fn failures(&self) -> u32 {
        self.failures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_to_a_second_and_each_reason_is_reported_once() {
        let mut outage = Outage::default();
        let retries = ["a", "a", "b", "b", "b"].map(|reason| outage.note_failure(reason));
        assert_eq!(retries.map(|it| it.delay.as_millis()), [100, 200, 400, 800, 1000]);
        assert_eq!(retries.map(|it| it.is_new), [true, false, true, false, false]);
        assert!((0..100).all(|_| outage.note_failure("b").delay == DELAY_MAX));
        outage.note_success();
        assert_eq!(outage.note_failure("b"), Retry { delay: DELAY_MIN, is_new: true });
    }
}
