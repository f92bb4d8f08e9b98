//! The work on a member's files that would block a core, and so runs on other threads: building
//! and copying checkpoints, streaming backups, and reading values.

pub(crate) mod backups;
pub(crate) mod cache;
pub(crate) mod force_new_cluster;
mod priority;
pub(crate) mod readers;
pub(crate) mod worker;
