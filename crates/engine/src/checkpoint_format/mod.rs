//! The checkpoint manifest and the backup format.
//!
//! The block format is defined in [`mvcc::checkpoint`](cored_store::mvcc). The engine
//! (`engine::checkpoint`) decides when to take a checkpoint, and `cored_disk` writes the files.

mod coding;
mod manifest;
mod snapshot;
#[cfg(test)]
mod tests;

pub use coding::DecodeError;
pub use manifest::{Manifest, ManifestError};
pub use snapshot::{ALIGN_BYTES, HEAD_BYTES, Snapshot};
