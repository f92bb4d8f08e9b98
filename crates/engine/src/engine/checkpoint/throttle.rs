//! Tells the cores how fast clients may write, so that checkpoints can keep up. The cores enforce the
//! write limit in [`backpressure`](crate::engine::requests::backpressure).

use super::policy::Policy;
use super::stage::Stage;
use super::write_limit;
use crate::engine::core::Core;
use crate::engine::message::checkpoint::Message;
use crate::engine::requests::backpressure::WRITE_BYTES_MIN;
use crate::engine::turn::{Decision, Effects, LogEvent};
use crate::memory;
use crate::order::MemoryState;

/// The per-core limit on client writes that was last sent to the cores, if any.
#[derive(Default)]
pub(super) struct Throttle {
    write_bytes_per_s: Option<u64>,
}

impl Throttle {
    pub fn limits_writes(&self) -> bool {
        self.write_bytes_per_s.is_some()
    }

    /// Publishes the state of the memory, and sends the write limit if it has changed.
    pub fn update(&mut self, core: &mut Core, policy: &Policy, stage: &Stage, fx: &mut Effects) {
        let stored_bytes = policy.stored_bytes();
        let unused_bytes = memory::unused_bytes(policy.memory.stored_bytes_max, stored_bytes);
        let borrowed_by_versions =
            policy.pending_memory_bytes().saturating_sub(policy.memory.versions_budget_bytes());
        core.order.usage().memory.publish(MemoryState {
            stored_bytes,
            unused_bytes: unused_bytes.saturating_sub(borrowed_by_versions),
            forwarded_bytes_max: policy.memory.forwarded_bytes_max,
            is_full: policy.full_memory().is_some(),
            is_short: policy.memory.is_short,
            holds_deletions: policy.holds_deletions(),
            is_exhausted: policy.is_exhausted(),
        });

        let limit = write_bytes_per_s(policy, stage, core.core_count);
        if limit.is_some() != self.limits_writes() {
            fx.log_events.push(LogEvent::Decision(Decision::Backpressure { on: limit.is_some() }));
        }
        if limit != self.write_bytes_per_s {
            self.write_bytes_per_s = limit;
            core.send_to_all(|| Message::Backpressure(limit), fx);
        }
    }
}

fn write_bytes_per_s(policy: &Policy, stage: &Stage, cores: u16) -> Option<u64> {
    if policy.awaits_checkpoint() {
        return Some(0);
    }
    // At full speed, clients could take the room that a deletion of their keys needs before
    // the checkpoint has shown that the disk is full.
    if policy.memory.is_short || policy.disk_may_be_full {
        return Some(WRITE_BYTES_MIN);
    }
    if stage.is_building() {
        return write_limit::bytes_per_s(
            policy.thresholds(),
            policy.frozen(),
            policy.grown(),
            cores,
        );
    }
    None
}
