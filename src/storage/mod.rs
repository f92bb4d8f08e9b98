//! Connects the data directory (`cored_disk`) to clients and to other members.

pub(crate) mod background;
pub(crate) mod backups;
pub(crate) mod cache;
pub(crate) mod force_new_cluster;
pub(crate) mod readers;
