//! Checkpoint creation (see "Checkpoints" in `docs/storage.md`). A lane's *cut* is the last log
//! entry that the checkpoint contains, and W is the watermark.
//!
//! [`director`] starts a checkpoint (see the callers of `decide`) when the logs or memory have
//! grown, half of the last checkpoint is garbage, the logs contain void records, the disk is full,
//! a client or another member requests one, a large range is about to move, the cluster is being
//! downgraded, or the member is shutting down.
//!
//! ```text
//! core 0   CollectCuts ─▶ all cores  each reports its lanes' cuts, and `reach`, a bound on their revisions
//! core 0   waits until W ≥ reach    this W is R, the revision of the checkpoint
//! core 0   Freeze(R) ─▶ all cores   each shard freezes its versions up to R in a layer
//! thread   `storage::background` builds the checkpoint from these layers and the previous checkpoint
//! core 0   Swap ─▶ all cores        shards swap both for the new checkpoint; cores recycle logs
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
//! growth     log and memory usage since the last checkpoint
//! ```
//!
//! [`coordinator`](crate::engine::coordinator) describes how checkpoints interact with range moves.
//! During a build, `write_limit` throttles clients to keep the log and memory within their limits.

pub mod director;
pub mod growth;
pub mod steps;
pub mod write_limit;
