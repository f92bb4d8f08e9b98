//! Tracks a core's log and memory usage since the last checkpoint started. Either can make the next
//! checkpoint due, and neither can be derived from the other. Small values need far more memory
//! than log space, whereas a small write that is logged alone takes a whole 4 KiB block of the log.
//!
//! A version still counts after a compaction has removed it from memory. It remains in the log, so
//! the recovery after a crash would need that memory again.

use cored_store::mvcc::Store;
use cored_store::types::CoreId;

use crate::engine::message::checkpoint::{Growth, Message};
use crate::engine::{core::Core, turn::Effects};

/// A core reports once it notices this much growth, and otherwise once a second. What all cores have
/// not reported must be a small part of the threshold for a checkpoint.
const REPORT_BYTES: u64 = 128 << 10;

/// A core measures its growth on each tick, and whenever it has logged entries of this size. Ticks
/// are not enough: clients can write several times a small member's budget between two of them.
const MEASURE_BYTES: usize = 32 << 10;

/// Measures one core's growth and reports it to the coordinator.
#[derive(Default)]
pub struct GrowthMeter {
    /// Log usage since startup. The shards count their memory themselves.
    log_bytes: u64,
    /// The logs from before the startup, until they are added to `log_bytes`.
    found_bytes: u64,
    /// The part of the total usage that was already reported or belongs to an earlier checkpoint.
    reported: Growth,
    /// The memory of the shards' leased keys, as last published.
    leased_bytes: u64,
    /// The size of the entries that were logged since the growth was last measured for them.
    unmeasured_bytes: usize,
}

impl GrowthMeter {
    /// `found_bytes` is the size of the logs that no checkpoint covered at startup.
    pub fn new(found_bytes: u64) -> GrowthMeter {
        GrowthMeter { found_bytes, ..GrowthMeter::default() }
    }

    pub fn logged(&mut self, bytes: u64) {
        self.log_bytes += bytes;
    }

    /// Called when entries of this size have become durable, or a follower has applied them.
    #[inline]
    pub fn add_entries(&mut self, core: &mut Core, entry_bytes: usize, fx: &mut Effects) {
        self.unmeasured_bytes += entry_bytes;
        if self.unmeasured_bytes >= MEASURE_BYTES {
            self.unmeasured_bytes = 0;
            self.report_if_large(core, fx);
        }
    }

    /// Reports the growth since the last report. `last` is set at shutdown.
    pub fn report(&mut self, core: &mut Core, last: bool, fx: &mut Effects) {
        // A checkpoint that is frozen during the replay does not cover the logs that were found. If
        // they counted as frozen, they would be forgotten when it completes, and remain on the disk.
        if core.is_restored() {
            self.log_bytes += std::mem::take(&mut self.found_bytes);
        }
        let growth = self.take(core);
        let shards = core.lanes.iter().map(|state| &state.shard);
        let leased_bytes = shards.map(|shard| shard.attached().memory_bytes()).sum();
        let before_bytes = std::mem::replace(&mut self.leased_bytes, leased_bytes);
        core.order.usage().memory.change_leased_bytes(before_bytes, leased_bytes);
        // An idle core sends nothing, so as not to wake the coordinator. The coordinator reports
        // even zero growth to itself, because each report recomputes the rate of writes.
        if last || core.is_coordinator() || growth.log_bytes > 0 || growth.memory_bytes > 0 {
            core.send(CoreId(0), Message::Grown { growth, last }, fx);
        }
    }

    pub fn report_if_large(&mut self, core: &mut Core, fx: &mut Effects) {
        let total = self.total(core);
        let before = self.reported;
        let is_large = total.log_bytes >= before.log_bytes + REPORT_BYTES
            || total.memory_bytes >= before.memory_bytes + REPORT_BYTES;
        if is_large && !core.is_stopping() {
            self.report(core, false, fx);
        }
    }

    /// Called when this core freezes its shards. Discards the unreported growth, which the new
    /// checkpoint will cover.
    pub fn begin_checkpoint(&mut self, core: &Core) {
        self.take(core);
    }

    fn take(&mut self, core: &Core) -> Growth {
        let total = self.total(core);
        let before = std::mem::replace(&mut self.reported, total);
        Growth {
            log_bytes: total.log_bytes - before.log_bytes,
            memory_bytes: total.memory_bytes - before.memory_bytes,
        }
    }

    fn total(&self, core: &Core) -> Growth {
        let stores = core.lanes.iter().map(|state| state.shard.store());
        Growth { log_bytes: self.log_bytes, memory_bytes: stores.map(Store::grown_bytes).sum() }
    }
}
