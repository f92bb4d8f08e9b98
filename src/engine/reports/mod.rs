//! What a core reports regularly: its load, and how many bytes it has in use.

pub mod leader;
pub mod note;
pub mod stats;

use crate::engine::{Core, Effects, moves};
use crate::keys::CoreId;
use crate::route::balance::LaneLoad;

/// How often cores report their load, and a range may begin to move.
pub const REPORT_MS: u64 = 1000;

/// Bytes that a lease counts for the quota: about the memory for its times. Clients can create any
/// number of leases.
const LEASE_MEMORY_BYTES: usize = 256;

/// What has changed since the last reports.
#[derive(Default)]
pub struct Reports {
    /// Number of requests since the last report of this core's load.
    pub requests: u64,
    load_due_ms: u64,
    /// The bytes in use, as this core has reported them last.
    bytes_in_use: i64,
}

impl Reports {
    /// Reports the load of this core's lanes to the coordinator, once a second. Returns whether it
    /// did.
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
        let asked = std::mem::take(&mut self.requests);
        core.send(CoreId(0), moves::Message::Load { asked, loads }, fx);
        true
    }

    /// Reports how many bytes this core has in use, for the quota.
    pub fn usage(&mut self, core: &Core) {
        let parts = core.lanes.iter().map(|state| state.shard.store().bytes_in_use());
        // Every core has a list of all leases, but only the coordinator counts them.
        let leases = if core.is_coordinator() { core.control.leases.len() } else { 0 };
        let now = parts.sum::<usize>() + leases * LEASE_MEMORY_BYTES;
        let now = i64::try_from(now).unwrap_or(i64::MAX);
        core.order.usage().changed(self.bytes_in_use, now);
        self.bytes_in_use = now;
    }
}
