//! The cored server: a distributed key-value store that implements the etcd v3 API.
//!
//! This crate only assembles a member from the crates in `crates/`, which `ARCHITECTURE.md` maps.
//! [`node`] starts the threads, runs each core's drive loop and shuts down; [`standby`] replicates
//! from another cluster until the takeover.
//!
//! **Invariants.** The drive loop carries out the engine's effects in order and never blocks. After
//! a failed write or sync, or a panic in any thread, the process exits.
//!
//! **This crate must not decide** the content or order of data: that is the engine's job.

pub mod allocator;
mod background;
pub mod node;
pub mod standby;

use cored_config::Config;

/// How long this member waits for the others.
fn timeouts(config: &Config) -> cored_engine::timeouts::Timeouts {
    cored_engine::timeouts::Timeouts::new(config.election.as_millis() as u64)
}

/// Asks the member at these peer URLs for its cluster's membership.
fn cluster_info(config: &Config, urls: &[String]) -> std::io::Result<cored_peer::ClusterInfo> {
    cored_peer::fetch_cluster_info(urls, &config.peer_tls, timeouts(config))
}
