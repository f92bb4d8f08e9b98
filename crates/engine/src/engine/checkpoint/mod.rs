//! Checkpoint creation (see "Checkpoints" in `docs/storage.md`). A checkpoint is the state at one
//! position n, and its [cuts](crate::lane::Cuts) follow from n (R16).
//!
//! A checkpoint starts when the logs, the new versions or the reclaimable bytes reach their limit,
//! or on request. Reads and range moves start none: the balancer waits for the next one.
//!
//! ```text
//! who      does
//! core 0   holds the cuts (stops them from advancing), then loads W and takes it as n. No lane's
//!          cut can therefore be beyond n
//! core 0   sends Freeze(n) to all cores
//! cores    freeze their shards' versions up to n, and return the frozen layers and the lanes' cuts
//! thread   builds the checkpoint in the background, from the frozen layers and the previous one
//! core 0   sends Swap to all cores
//! cores    replace their shards' frozen layers and the previous checkpoint with the new
//!          checkpoint, and recycle their logs
//! ```
//!
//! If many blocks have changed, the build replaces only some of them at a time, so that the index
//! is not in memory twice. Each intermediate result is a partial checkpoint. The cores swap in a
//! partial checkpoint too, but keep their frozen layers and logs. The build then continues.
//!
//! No step needs a quorum or depends on the member's role. `Freeze` and `Swap` wait only for keys
//! in transit between two shards. A failed build is retried after a few seconds. At shutdown, a
//! member that is still the leader and has a small store waits up to five seconds for a final
//! checkpoint. A member that has copied a peer's checkpoint restarts from it (R16). Until that
//! restart, its own builds fail.
//!
//! ```text
//! module            runs on      purpose
//! director          core 0       coordinates the steps above; `stage` tracks its progress
//! policy            core 0       decides when a checkpoint is due, and for which `reason`
//! controller        core 0       chooses the rate of writes that checkpoints can follow
//! defragmentation   core 0       a series of checkpoints that removes the garbage from the files
//! steps             every core   freezes and swaps the core's shards
//! retention         every core   limits the entries that stay in memory for other members
//! growth            every core   measures log and memory usage since the last checkpoint
//! ```

mod controller;
mod defragmentation;
pub mod director;
pub mod growth;
mod policy;
mod reason;
pub mod retention;
mod stage;
pub mod steps;
