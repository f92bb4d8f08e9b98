//! What every exchange with another member needs from the flags.

use std::io;

use cored_config::Config;
use cored_engine::timeouts::Timeouts;

/// How long this member waits for the others.
pub(crate) fn timeouts(config: &Config) -> Timeouts {
    Timeouts::new(config.election.as_millis() as u64)
}

/// Asks the member at these peer URLs for its cluster's membership.
pub(crate) fn cluster_info(
    config: &Config,
    urls: &[String],
) -> io::Result<cored_peer::ClusterInfo> {
    cored_peer::fetch_cluster_info(urls, &config.peer_tls, timeouts(config))
}
