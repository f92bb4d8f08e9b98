//! Converts an archive of 0.2 to 0.6 into the change files of version 3, which `coredctl` reads. It
//! does no I/O, and the snapshots stay as they are. Such an archive has no subdirectories:
//!
//! ```text
//! R.snapshot       a backup at revision R
//! R.changes        the changes from revision R on. One without changes bridges a gap
//! R.changes.open   the same, while it was being written
//! M.users          since 0.5: the M-th copy of the users, and since 0.6 the hashes of snapshots
//! new.unsaved      0.5 has seen a change of the users, and has not copied them
//! ```
//!
//! Version 3 has the users and the snapshots in the change files, in the order of events. So the caller
//! first passes those to a [`Timeline`], and then each change file to the [`Converter`].

mod converter;
mod file;
#[cfg(test)]
mod tests;
mod timeline;

pub use converter::{Converter, Object};
pub use file::{OldFile, OldName};
pub use timeline::{SavedSnapshot, Timeline};
