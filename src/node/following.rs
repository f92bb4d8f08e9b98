//! `--follow`: a new cluster begins with the data of another one. The first member of `--initial-cluster` copies them from
//! there, and the others copy its checkpoint, so all begin with the same revision. Then the member starts the thread that
//! follows ([`follow`]).

use std::sync::Arc;

use super::{Failure, bootstrap, discovery};
use crate::config::Config;
use crate::follow::{self, Asks, Source};
use crate::storage::data_dir::read_identity;

/// At the first start of the first member: makes its data directory.
///
/// # Errors
/// [`Failure::Cluster`], [`Failure::Follow`], [`Failure::Tls`].
pub(super) fn copy(config: &Config) -> Result<(), Failure> {
    let Some(service) = config.follow.as_deref().filter(|_| !config.joins) else { return Ok(()) };
    let is_first = config.initial_cluster.first().is_some_and(|(name, _)| *name == config.name);
    if !is_first || config.data_dir.is_dir() && read_identity(&config.member_dir())?.is_some() {
        return Ok(());
    }
    // Refuses a member that has taken part already, with another data directory.
    let (_, lanes_of_cluster) = bootstrap::begin(config)?;
    if lanes_of_cluster.is_some() {
        // It was added again, and gets the data from the other members.
        return Ok(());
    }
    let settings = discovery::settings(service)?;
    follow::copy(config, settings).map_err(Failure::follow)
}

/// Whether this member is new, and must copy the checkpoint of the first one.
pub(super) fn needs_checkpoint(config: &Config, has_data: bool) -> bool {
    config.follow.is_some() && !config.joins && !has_data && config.initial_cluster.len() > 1
}

/// Starts the thread that follows.
///
/// # Errors
/// [`Failure::Tls`], [`Failure::System`].
pub(super) fn start(
    config: &Config,
    cluster: u64,
) -> Result<(Option<Arc<Source>>, Option<Asks>), Failure> {
    let Some(service) = &config.follow else { return Ok((None, None)) };
    let mut urls = config.listen_client_urls.iter().chain(&config.listen_client_http_urls);
    let is_open = !config.client_tls.demands_certificate() || urls.any(|url| !url.is_secure());
    if service.pair.is_some() && is_open {
        tracing::warn!(
            "clients without a certificate can reach the source through this member, which presents --follow-cert; \
             use only https:// client URLs and --client-cert-auth to prevent that"
        );
    }
    let started = follow::start(discovery::settings(service)?, cluster, config.data_dir.clone())
        .map_err(|source| Failure::System {
            what: "start the thread that follows a cluster".into(),
            source,
        })?;
    Ok((Some(started.0), Some(started.1)))
}
