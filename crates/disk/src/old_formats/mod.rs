//! Converts what earlier releases have stored into the current formats. Nothing here writes an old
//! format or serves from one, and no other module reads one.
//!
//! ```text
//! releases     what differs                                     converted by
//! 0.1, 0.2     the directory's layout, identity and logs        flat, with lanes, records, history
//! 0.1 to 0.3   manifests 1 and 2: all values are in the blocks  manifest, blocks
//! 0.4          manifest 3: no hashes, and no segment IDs        manifest
//! 0.3 to 0.5   the traces of an interrupted exchange of data    interrupted
//! 0.2 to 0.6   the archive                                      archive
//! ```
//!
//! `directory` and `backup` apply these to a data directory and to a native backup.
//!
//! The logs of 0.3 and later are not converted, and must never be. The members of a cluster stop with
//! logs of different lengths, and Raft requires the entries that they have in common to stay equal. A
//! record that one of those releases has logged thus remains a current format.

pub mod archive;
mod backup;
mod blocks;
mod directory;
mod flat;
mod history;
mod interrupted;
mod lanes;
mod manifest;
mod records;
#[cfg(test)]
mod tests;

pub use backup::ConvertedBackup;
pub use directory::{convert_checkpoint, convert_layout};
pub(crate) use directory::{read_any_manifest, verify};
pub use flat::was_flat;
