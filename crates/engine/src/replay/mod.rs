//! Turns the entries of all lanes into one history (R8): at startup, on a follower, and on a leader
//! before it starts an epoch.
//!
//! `merge` orders the records by position. `recovery` combines the checkpoint and the logs at
//! startup. `new_cluster` prepares the lanes for `--force-new-cluster`.

mod merge;
pub mod new_cluster;
mod recovery;

pub use merge::{Merge, OutOfOrder, RecordLocation};
pub use recovery::{CheckpointState, CommittedState, InitialState, RecoverError, Recovery};

#[cfg(test)]
pub(crate) mod tests;
