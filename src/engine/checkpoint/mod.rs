//! Makes checkpoints (see "Checkpoints" in `docs/storage.md`).
//!
//! One begins in [`director`] (see the callers of `decide`): when logs or memory have grown, half of the last one is
//! garbage, the logs have void records, the disk is full, a client or another member asks for it, a large range is to
//! move, the cluster goes back to an older release, or the member stops.
//!
//! ```text
//! core 0   Mark ─▶ all cores        each reports the cuts of its lanes, and `reach` ≥ all revisions up to them
//! core 0   waits until W ≥ reach    this W is R, the revision of the checkpoint
//! core 0   Freeze(R) ─▶ all cores   each shard freezes its versions up to R in a layer
//! thread   `storage::background` builds the checkpoint from these layers and the checkpoint before it
//! core 0   Swap ─▶ all cores        each shard replaces both by the new checkpoint, and each core recycles its log
//! ```
//!
//! An epoch that ends before `Freeze` repeats `Mark`. A range that is being moved delays `Freeze`. A failed build is
//! repeated after some seconds. A member that stops waits for it for at most five seconds, and only if it still leads and
//! the store is small. After the checkpoint of another member was copied, all builds fail until the restart.
//!
//! **Why the cuts are correct.** The cut of a lane is an entry such that all records up to it were
//! committed and installed in all shards when it was marked. So their revisions are at most
//! `reach`, and R ≥ `reach`: the checkpoint contains all of them. Records above the cut with
//! revisions up to R are in the checkpoint and in the log, and a start ignores them in the log.
//!
//! Control records up to the cut of lane 0 have taken effect before the control state is copied.
//! The copy can also contain later ones. A start applies these again, which changes nothing,
//! because control records set values and never add to them (R13).
//!
//! ```text
//! director   on core 0: decides when a checkpoint begins, and directs the steps
//! steps      on every core: carries them out
//! build      what the background thread gets
//! growth     how much log and memory were used since the last checkpoint
//! ```
//!
//! What a checkpoint and a range move have to do with each other is in [`coordinator`](crate::engine::coordinator).
//! While a checkpoint is built, clients may write only so much that log and memory suffice (`write_limit`).

pub mod build;
pub mod director;
pub mod growth;
pub mod steps;
pub mod write_limit;

use std::sync::Arc;

use crate::engine::{Effects, Engine, NeedsCheckpoint};
use crate::keys::{CoreId, LaneId, Revision};
use crate::lane::Cut;
use crate::mvcc::base::Base;
use crate::mvcc::{Layer, Replaced};
use growth::Growth;

/// The steps of a checkpoint. They go on when an epoch ends.
#[derive(Debug)]
pub enum Message {
    /// A checkpoint begins. Asks how far the lanes of the receiving core are.
    Mark,
    /// The answer to [`Message::Mark`].
    Marked {
        /// Per lane the newest entry such that all records up to it are installed or void.
        cuts: Vec<(LaneId, Cut)>,
        /// No revision in these entries is above this one.
        reach: Revision,
    },
    /// Freezes all versions up to this revision in the shards of the receiving core.
    Freeze {
        /// The revision of the checkpoint.
        at: Revision,
    },
    /// The answer to [`Message::Freeze`].
    Frozen {
        /// The frozen layer of each shard.
        layers: Vec<Arc<Layer>>,
    },
    /// The shards of the receiving core switch to a new checkpoint.
    Swap {
        base: Arc<Base>,
        /// Per lane the newest entry that the logs no longer need.
        cuts: Arc<[Cut]>,
        /// Whether the checkpoint was only made to keep the logs small.
        is_early: bool,
    },
    /// The answer to [`Message::Swap`].
    Swapped {
        /// The data that the checkpoint has replaced.
        dropped: Vec<Replaced>,
    },
    /// How much log and memory the sending core has used since its last report.
    Grown {
        growth: Growth,
        /// Whether the sending core stops, so that this is its last report.
        last: bool,
    },
    /// How many bytes the clients of the receiving core may write in a second; `None` if there is no
    /// limit.
    Backpressure(Option<u64>),
    /// To the core of lane 0: this member lacks entries that another one has only in its checkpoint
    /// (R14).
    NeedsCheckpoint(NeedsCheckpoint),
}

pub fn receive(engine: &mut Engine, from: CoreId, message: Message, fx: &mut Effects) {
    let core = &mut engine.core;
    match message {
        Message::Mark => engine.mark(from, fx),
        Message::Marked { cuts, reach } => {
            engine.coordinate(|it, core| it.checkpoint.marked(core, cuts, reach, fx));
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
    pub(in crate::engine) fn mark(&mut self, from: CoreId, fx: &mut Effects) {
        let effective = self.effective_index();
        if steps::mark(&mut self.core, &mut self.follower, effective, from, fx) {
            self.growth.begin_checkpoint(&self.core);
        }
    }
}
