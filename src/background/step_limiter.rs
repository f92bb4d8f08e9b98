//! Keeps the steps of a checkpoint from outrunning the release of the blocks that they replace.
//!
//! Each step loads new blocks, and the cores then drop the old ones. But backups, uploads and long
//! leased keys refer to those too, and let go only when their threads have run. So while memory is
//! short, a step waits until the measured use has fallen back.

use std::thread;
use std::time::{Duration, Instant};

use cored_engine::Pressure;

use crate::node::governor::MemoryGauge;

/// The growth that does not delay a step.
const GROWTH_BYTES_MAX: u64 = 2 << 20;

/// The memory may have another user, and the checkpoint may be what frees it.
const WAIT_MAX: Duration = Duration::from_secs(1);

const MEASURE_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct StepLimiter {
    gauge: MemoryGauge,
    /// The use when the build began, or when a step last gave up waiting.
    accepted_bytes: u64,
}

impl StepLimiter {
    pub(super) fn new(gauge: MemoryGauge) -> StepLimiter {
        StepLimiter { gauge, accepted_bytes: 0 }
    }

    pub(super) fn begin_build(&mut self) {
        self.accepted_bytes = self.gauge.get().0.used_bytes;
    }

    /// Blocks for up to [`WAIT_MAX`]. Call it before each step but the first.
    pub(super) fn wait_for_room(&mut self) {
        let began = Instant::now();
        loop {
            let (measured, memory) = self.gauge.get();
            if has_room(memory.pressure, measured.used_bytes.saturating_sub(self.accepted_bytes)) {
                return;
            }
            if began.elapsed() >= WAIT_MAX {
                self.accepted_bytes = measured.used_bytes;
                return;
            }
            self.gauge.refresh();
            thread::sleep(MEASURE_INTERVAL);
        }
    }
}

/// Under high pressure, the governor cancels what holds an outdated index.
fn has_room(pressure: Pressure, grown_bytes: u64) -> bool {
    pressure < Pressure::High || grown_bytes <= GROWTH_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_waits_only_if_memory_is_short_and_the_build_has_added_to_it() {
        assert!(has_room(Pressure::Moderate, 90 << 20));
        assert!(has_room(Pressure::Full, 1 << 20));
        assert!(!has_room(Pressure::High, 5 << 20));
    }
}
