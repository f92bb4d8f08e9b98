//! Turns the entries of all lanes into one history (R8): at startup, on a follower, and on a leader
//! before it starts an epoch.

mod merge;
pub mod new_cluster;
mod recovery;

pub use merge::{Merge, OutOfOrder, RecordLocation};
pub use recovery::{CheckpointState, CommittedState, InitialState, RecoverError, Recovery};

#[cfg(test)]
pub(crate) mod tests;
