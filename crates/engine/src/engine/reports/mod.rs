//! A core's periodic reports of its load and its bytes in use.

pub mod leader;
pub mod log_event;
pub mod stats;

use cored_store::types::CoreId;

use crate::engine::{Core, Effects, moves};
use crate::route::balance::LaneLoad;

/// Interval between load reports, and between balancing decisions.
pub const REPORT_MS: u64 = 1000;

/// What a lease counts toward the quota: roughly the memory for its timers. Otherwise clients could
/// create unlimited leases.
const LEASE_MEMORY_BYTES: usize = 256;

/// Changes since the last reports.
#[derive(Default)]
pub struct Reports {
    /// Requests since the last load report.
    pub requests: u64,
    load_due_ms: u64,
    /// The last reported bytes in use.
    bytes_in_use: i64,
}

impl Reports {
    /// Reports the lanes' load to the coordinator once a second. Returns whether it did.
    pub fn load(&mut self, core: &mut Core, fx: &mut Effects) -> bool {
        if core.now_ms() < self.load_due_ms {
            return false;
        }
        self.load_due_ms = core.now_ms() + REPORT_MS;
        let lanes = core.lanes.iter_mut();
        let loads: Vec<LaneLoad> = lanes
            .map(|state| {
                let lane = state.lane();
                state.shard.sampler().load(lane)
            })
            .collect();
        let requested = std::mem::take(&mut self.requests);
        core.send(CoreId(0), moves::Message::Load { requested, loads }, fx);
        true
    }

    /// Publishes this core's bytes in use, for the quota.
    pub fn usage(&mut self, core: &Core) {
        let parts = core.lanes.iter().map(|state| state.shard.store().bytes_in_use());
        // Every core tracks all leases, so only the coordinator counts them.
        let leases = if core.is_coordinator() { core.control.leases.len() } else { 0 };
        let now = parts.sum::<usize>() + leases * LEASE_MEMORY_BYTES;
        let now = i64::try_from(now).unwrap_or(i64::MAX);
        core.order.usage().changed(self.bytes_in_use, now);
        self.bytes_in_use = now;
    }
}
