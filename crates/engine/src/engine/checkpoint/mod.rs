//! Checkpoint creation (see "Checkpoints" in `docs/storage.md`).
//!
//! [`director`] starts a checkpoint (see the callers of `decide`) when the logs or memory have
//! grown, half of the last checkpoint is garbage, the logs contain void records, the disk is full,
//! a client or another member requests one, a large range is about to move, the cluster is being
//! downgraded, or the member is shutting down.
//!
//! ```text
//! core 0   CollectCuts ─▶ all cores  each reports the cuts of its lanes, and `reach` ≥ all revisions up to them
//! core 0   waits until W ≥ reach    this W is R, the revision of the checkpoint
//! core 0   Freeze(R) ─▶ all cores   each shard freezes its versions up to R in a layer
//! thread   `storage::background` builds the checkpoint from these layers and the previous checkpoint
//! core 0   Swap ─▶ all cores        each shard replaces both with the new checkpoint, and each core recycles its log
//! ```
//!
//! If the epoch ends before `Freeze`, `CollectCuts` is resent. A range move in progress delays
//! `Freeze`. A failed build is retried after a few seconds. At shutdown, a member waits up to five
//! seconds for the checkpoint, and only if it is still the leader and the store is small. Once
//! another member's checkpoint has been copied, all builds fail until the restart.
//!
//! **Why the cuts are correct.** When a lane reports its cut, all records up to it are committed
//! and applied in all shards. Their revisions are therefore at most `reach`, and since R ≥ `reach`,
//! the checkpoint contains them all. Records after the cut with revisions up to R are in both the
//! checkpoint and the log; recovery skips them in the log.
//!
//! Control records up to lane 0's cut take effect before the control state is copied. The copy may
//! also include later ones. Recovery reapplies those, which is harmless because control records are
//! idempotent (R13).
//!
//! ```text
//! director   on core 0: decides when a checkpoint starts and coordinates the steps
//! steps      on every core: executes the steps
//! build      the input of the background thread
//! growth     log and memory usage since the last checkpoint
//! ```
//!
//! [`coordinator`](crate::engine::coordinator) describes how checkpoints interact with range moves.
//! During a build, `write_limit` throttles clients to keep the log and memory within their limits.

pub mod build;
pub mod director;
pub mod growth;
pub mod steps;
pub mod write_limit;

use std::sync::Arc;

use cored_store::mvcc::base::Base;
use cored_store::mvcc::{Layer, ReplacedLayers};
use cored_store::types::{CoreId, LaneId, Revision};

use crate::engine::{Effects, Engine, NeedsCheckpoint};
use crate::lane::Cut;
use growth::Growth;

/// Checkpoint protocol messages. They stay valid across epochs.
#[derive(Debug)]
pub enum Message {
    /// Starts a checkpoint by requesting the cuts of the receiver's lanes.
    CollectCuts,
    /// The reply to [`Message::CollectCuts`].
    Cuts {
        /// For each lane, the latest entry up to which all records are applied or void.
        cuts: Vec<(LaneId, Cut)>,
        /// An upper bound on the revisions in those entries.
        reach: Revision,
    },
    /// Freezes all versions up to the checkpoint's revision in the receiver's shards.
    Freeze { at: Revision },
    /// The reply to [`Message::Freeze`].
    Frozen { layers: Vec<Arc<Layer>> },
    /// Switches the receiver's shards to a new checkpoint.
    Swap {
        base: Arc<Base>,
        /// For each lane, the latest entry that the logs no longer need.
        cuts: Arc<[Cut]>,
        /// Whether the checkpoint's only purpose was to keep the logs small.
        is_early: bool,
    },
    /// The reply to [`Message::Swap`].
    Swapped { dropped: Vec<ReplacedLayers> },
    /// The sender's log and memory usage since its last report.
    Grown {
        growth: Growth,
        /// Set on the sender's final report, at shutdown.
        last: bool,
    },
    /// The receiver's client write limit in bytes per second, or `None` for no limit.
    Backpressure(Option<u64>),
    /// To the coordinator: this member is missing entries that another member has only in its
    /// checkpoint (R16).
    NeedsCheckpoint(NeedsCheckpoint),
}

pub fn receive(engine: &mut Engine, from: CoreId, message: Message, fx: &mut Effects) {
    let core = &mut engine.core;
    match message {
        Message::CollectCuts => engine.collect_cuts(from, fx),
        Message::Cuts { cuts, reach } => {
            engine.coordinate(|it, core| it.checkpoint.receive_cuts(core, cuts, reach, fx));
        }
        Message::Freeze { at } => steps::freeze(core, from, at, fx),
        Message::Frozen { layers } => {
            engine.coordinate(|it, _| it.checkpoint.frozen(layers, fx));
        }
        Message::Swap { base, cuts, is_early } => {
            steps::swap(core, from, (&base, cuts), is_early, engine.copied_bytes_max, fx);
            engine.queries.base_changed();
        }
        Message::Swapped { dropped } => {
            engine.coordinate(|it, core| it.swapped(core, dropped, fx));
        }
        Message::Grown { growth, last } => {
            engine.coordinate(|it, core| it.checkpoint.grown(core, growth, last, fx));
        }
        Message::Backpressure(bytes_per_s) => engine.backpressure.limit(core, bytes_per_s),
        Message::NeedsCheckpoint(behind) => fx.needs_checkpoint = Some(behind),
    }
}

impl Engine {
    /// Reports the cuts of this core's lanes for a checkpoint.
    pub(in crate::engine) fn collect_cuts(&mut self, from: CoreId, fx: &mut Effects) {
        let effective = self.effective_index();
        if steps::collect_cuts(&mut self.core, &mut self.follower, effective, from, fx) {
            self.growth.begin_checkpoint(&self.core);
        }
    }
}
