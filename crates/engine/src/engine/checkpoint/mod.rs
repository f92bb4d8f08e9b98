//! Checkpoint creation (see "Checkpoints" in `docs/storage.md`). A checkpoint is the state at one
//! position n, and its [cuts](crate::lane::Cuts) follow from n (R16).
//!
//! A checkpoint usually starts because the logs or the memory have grown. [`reason::Reason`] lists
//! all causes.
//!
//! ```text
//! core 0   holds all cuts           n is its next position, so no lane's cut is beyond n
//! core 0   Freeze(n) ─▶ all cores   each freezes its shards' versions up to n, and returns their cuts
//! thread   builds the checkpoint from these layers and the previous checkpoint
//! core 0   Swap ─▶ all cores        shards swap both for the new checkpoint; cores recycle logs
//! ```
//!
//! If many blocks have changed, the thread first returns *partial* checkpoints, each of which
//! replaces some more of the old blocks. The cores swap those in too, but keep their frozen layers
//! and logs, and the build then continues.
//!
//! No step needs a quorum or depends on the member's role. `Freeze` and `Swap` wait only for keys
//! in transit between two shards. A failed build is retried after a few seconds. At shutdown, a
//! member waits up to five seconds for the checkpoint, and only if it is still the leader and the
//! store is small. Once another member's checkpoint has been copied, all builds fail until the
//! restart.
//!
//! ```text
//! director          on core 0: coordinates the steps, through each `stage`
//! policy            decides when a checkpoint is due, and for which `reason`
//! throttle          slows clients down, at the rate that `write_limit` computes
//! defragmentation   a series of checkpoints that removes the garbage from the files
//! steps             on every core: executes the steps
//! growth            on every core: log and memory usage since the last checkpoint
//! ```

mod defragmentation;
pub mod director;
pub mod growth;
mod policy;
mod reason;
mod stage;
pub mod steps;
mod throttle;
pub mod write_limit;
