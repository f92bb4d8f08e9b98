//! A member's data directory: its identity, logs and checkpoints, and the backup formats.
//!
//! **Invariants.** One process at a time holds the directory's lock. A file is written and synced
//! before a rename makes it visible, so a crash leaves the old state or the new one. Corruption of
//! acknowledged data is an [`Error`], never skipped.
//!
//! **It must not know** about executors, clients or connections to other members. Its
//! functions block, so they must not be called on a core's thread.
//!
//! ```text
//! data_dir         creates and locks it            identity     whose it is
//! initial_cluster  the first membership, from the flags
//! logs             opens and replays the logs      checkpoints  checkpoint files
//! disk_reserve     space for a full disk           survivor     the last of a lost cluster
//! files            directories, disk usage         backup       our format and etcd's (bbolt)
//! restore          creates it from a backup        convert      converts etcd's in place
//! verify, dump     check and print the directory of a stopped member
//! old_formats      converts what earlier releases have stored
//! summary          what verify reports
//! error            errors and their exit codes     file_system  real or simulated files
//! pacing           spreads out the operations on a disk, and keeps them below its limit
//! staging          fills it or exchanges its data, and keeps the old data
//! upload           carries a restored directory to its member
//! owner            gives the files of a tool to the directory's owner
//! ```

pub mod backup;
pub mod checkpoints;
#[cfg(test)]
mod conversion_fixture;
pub mod convert;
pub mod data_dir;
pub mod disk_reserve;
pub mod dump;
mod error;
pub mod file_system;
pub mod files;
mod identity;
pub mod initial_cluster;
pub mod logs;
pub mod old_formats;
mod owner;
pub mod pacing;
pub mod restore;
pub mod sizing;
pub mod staging;
mod summary;
pub mod survivor;
pub mod upload;
pub mod verify;

pub use data_dir::DB_PLACEHOLDER;
pub use error::{EXIT_CORRUPT, Error};
pub use summary::DirectorySummary;
