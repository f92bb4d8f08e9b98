//! How far a core has come. The drive loop samples this after each turn, to explain slow requests.

use cored_store::types::{Position, Revision};

use crate::engine::Engine;
use crate::engine::core::replies::Intake;
use crate::engine::requests::backpressure;
use crate::engine::turn::WaitCause;

/// A core's progress. While `leads` stays the same, the positions and the counts never decrease.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// Whether this core executes new requests as the leader.
    pub leads: bool,
    /// On the leader, the latest position taken. On a follower's core 0, the leader's watermark.
    pub latest: Position,
    /// On the leader, this core's lanes have finished their records up to here. On a follower, the
    /// records up to here have been sent to the cores that apply them.
    pub finished: Position,
    pub watermark: Position,
    /// The latest large revision of which this member has applied a part (R12).
    pub large_revision: Revision,
    /// The reads so far have their confirmation (R4) once `confirmed` has reached this count.
    pub requested: u64,
    pub confirmed: u64,
    /// Why this follower drops the leader's entries, if it does.
    pub throttled: Option<WaitCause>,
}

impl Engine {
    #[inline]
    pub fn progress(&self) -> Progress {
        let core = &self.core;
        let counter = core.order.counter();
        let mut progress = Progress {
            leads: core.is_leading() && core.replies.intake == Intake::Open,
            latest: counter,
            finished: counter,
            watermark: core.order.position(),
            large_revision: core.order.large_revision().latest(),
            requested: 0,
            confirmed: 0,
            throttled: None,
        };
        if core.is_leading() {
            let bound = core.lanes.active().filter_map(|state| state.proposals.bound()).min();
            progress.finished = bound.unwrap_or(counter);
        }
        if progress.leads {
            progress.requested = core.replies.confirming.requested_upto();
            progress.confirmed = core.replies.confirming.confirmed_upto();
            return progress;
        }
        progress.confirmed = self.forwarding.confirmed_read_indexes;
        progress.requested = progress.confirmed + self.forwarding.pending_read_indexes();
        if let Some(coordinator) = &self.coordinator {
            progress.latest = coordinator.follower.upto();
        }
        if !core.is_leading() && core.order.write_budget().bytes_per_s().is_some() {
            progress.throttled = Some(backpressure::cause(core));
        }
        progress
    }
}
