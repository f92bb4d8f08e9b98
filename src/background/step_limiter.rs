//! Keeps the steps of a checkpoint from outrunning the release of the blocks that they replace.
//!
//! Each step loads new blocks, and the cores then drop the old ones. But backups, uploads and long
//! leased keys refer to those too, and let go only when their threads have run. So while memory is
//! short, a step waits until the measured use has fallen back.

use std::thread;
use std::time::{Duration, Instant};

use cored_os::{MemoryMeter, MemoryUse};

use crate::allocator;

/// From this share of the limit on, the governor cancels what holds an outdated index.
const SHORT_PERCENT: u64 = 75;

/// The growth that does not delay a step.
const GROWTH_BYTES_MAX: u64 = 2 << 20;

/// The memory may have another user, and the checkpoint may be what frees it.
const WAIT_MAX: Duration = Duration::from_secs(1);

const MEASURE_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct StepLimiter {
    meter: MemoryMeter,
    /// The use when the build began, or when a step last gave up waiting.
    accepted_bytes: u64,
}

impl StepLimiter {
    pub(super) fn new() -> StepLimiter {
        StepLimiter { meter: MemoryMeter::open(), accepted_bytes: 0 }
    }

    pub(super) fn begin_build(&mut self) {
        self.accepted_bytes = self.meter.measure().used_bytes;
    }

    /// Blocks for up to [`WAIT_MAX`]. Call it before each step but the first.
    pub(super) fn wait_for_room(&mut self) {
        let began = Instant::now();
        loop {
            let memory = self.meter.measure();
            if has_room(memory, self.accepted_bytes) {
                return;
            }
            if began.elapsed() >= WAIT_MAX {
                self.accepted_bytes = memory.used_bytes;
                return;
            }
            thread::sleep(MEASURE_INTERVAL);
            allocator::release_free_memory();
        }
    }
}

fn has_room(memory: MemoryUse, accepted_bytes: u64) -> bool {
    memory.used_bytes < memory.limit_bytes / 100 * SHORT_PERCENT
        || memory.used_bytes <= accepted_bytes + GROWTH_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_waits_only_if_memory_is_short_and_the_build_has_added_to_it() {
        let can_step = |(accepted_mib, used_mib): (u64, u64)| {
            let memory = MemoryUse { limit_bytes: 200 << 20, used_bytes: used_mib << 20 };
            has_room(memory, accepted_mib << 20)
        };
        let found = [(50, 140), (50, 160), (180, 181), (180, 185)].map(can_step);
        assert_eq!(found, [true, false, true, false]);
    }
}
