//! How much log and memory this core has used since the last checkpoint was marked. Both decide when
//! the next one is due: small values need much more memory than log, and a lone small write fills
//! a block of 4 KiB of the log.

use super::Message;
use crate::engine::{Core, Effects};
use crate::keys::CoreId;

/// A core reports at once if it has used this much, and otherwise once a second.
const REPORT_BYTES: u64 = 1 << 20;

/// Log and memory that were used in some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Growth {
    /// Bytes written to the log, padding included.
    pub log_bytes: u64,
    /// Memory of the versions that were added. Those that were removed again also count, because a
    /// start needs memory for them.
    pub memory_bytes: u64,
}

impl Growth {
    /// Adds what was used later.
    pub fn add(&mut self, later: Growth) {
        self.log_bytes += later.log_bytes;
        self.memory_bytes += later.memory_bytes;
    }
}

/// Measures the growth on one core, and reports it to the coordinator.
#[derive(Default)]
pub struct GrowthMeter {
    /// All that was used since the start.
    total: Growth,
    /// The part of it that was reported, or that belongs to an earlier checkpoint.
    reported: Growth,
}

impl GrowthMeter {
    /// `found_bytes` is the size of the logs that a start has found above the checkpoint.
    pub fn new(found_bytes: u64) -> GrowthMeter {
        let total = Growth { log_bytes: found_bytes, memory_bytes: 0 };
        GrowthMeter { total, reported: Growth::default() }
    }

    /// This core's log has written `bytes` more.
    pub fn logged(&mut self, bytes: u64) {
        self.total.log_bytes += bytes;
    }

    /// Reports the growth since the last report. `last` is set when this core stops.
    pub fn report(&mut self, core: &mut Core, last: bool, fx: &mut Effects) {
        let growth = self.take(core);
        core.send(CoreId(0), Message::Grown { growth, last }, fx);
    }

    /// Reports the growth if it is large.
    pub fn report_if_large(&mut self, core: &mut Core, fx: &mut Effects) {
        let (now, before) = (self.now(core), self.reported);
        let is_large = now.log_bytes >= before.log_bytes + REPORT_BYTES
            || now.memory_bytes >= before.memory_bytes + REPORT_BYTES;
        if is_large && !core.is_stopping() {
            self.report(core, false, fx);
        }
    }

    /// A new checkpoint begins, so what was used before does not count for it.
    pub fn begin_checkpoint(&mut self, core: &Core) {
        self.take(core);
    }

    fn take(&mut self, core: &Core) -> Growth {
        let now = self.now(core);
        let before = std::mem::replace(&mut self.reported, now);
        Growth {
            log_bytes: now.log_bytes - before.log_bytes,
            memory_bytes: now.memory_bytes - before.memory_bytes,
        }
    }

    fn now(&self, core: &Core) -> Growth {
        let grown = core.lanes.iter().map(|state| state.shard.store().grown_bytes());
        Growth { memory_bytes: grown.sum(), ..self.total }
    }
}
