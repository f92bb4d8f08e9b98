//! The manifest of a checkpoint, and the format of a backup. The blocks are defined in
//! [`mvcc::base`](crate::mvcc). The engine (`engine::checkpoint`) decides when a checkpoint is made;
//! `storage` writes the files.

mod coding;
mod join;
mod manifest;
mod snapshot;
#[cfg(test)]
mod tests;

pub use coding::Malformed;
pub use join::Needs;
pub use manifest::{Manifest, ManifestError};
pub use snapshot::{ALIGN_BYTES, HEAD, Snapshot};
