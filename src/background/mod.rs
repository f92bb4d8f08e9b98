//! The work on a member's files that would block a core, and so runs on other threads: building
//! and copying checkpoints, streaming backups, and reading values.

pub(crate) mod backups;
mod cache;
pub(crate) mod pool;
mod priority;
pub(crate) mod readers;
mod scrub;
pub(crate) mod worker;
