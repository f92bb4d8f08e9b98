//! Startup of a standby (`--follow`). The first member in `--initial-cluster` copies the source's
//! data, and the others copy that member's checkpoint, so all start at the same revision. Each
//! member then starts the standby thread.

use std::sync::Arc;

use cored_client::Client;
use cored_config::Config;
use cored_disk::data_dir::read_identity;
use cored_disk::file_system::OsFileSystem;
use cored_disk::staging::{DataFiles, Stage};
use cored_engine::memory::MemoryPlan;
use cored_engine::order::Usage;
use cored_follow::Options;
use cored_store::limits::Limits;

use crate::cluster::{bootstrap, discovery};
use crate::failure::{Failure, system};
use crate::monitoring::conditions::startup::begin_seeding;
use crate::standby::{self, EngineRequests, Source, seed};

/// Seeds the data directory from the source, if this is the first member's first startup.
pub(super) fn copy(config: &Config) -> Result<(), Failure> {
    let Some(service) = config.follow.as_deref() else { return Ok(()) };
    if config.joins {
        return Ok(());
    }
    let is_first = config.initial_cluster.first().is_some_and(|(name, _)| *name == config.name);
    if !is_first
        || config.data_dir.is_dir() && read_identity(&OsFileSystem, &config.member_dir())?.is_some()
    {
        return Ok(());
    }
    // Rejects a member that has participated before with a different data directory.
    let (_, lanes_of_cluster) = bootstrap::begin(config)?;
    if lanes_of_cluster.is_some() {
        // The member was re-added, and gets its data from its peers.
        return Ok(());
    }
    if DataFiles::list(config)?.has_logs() {
        // The data directory that they belong to may only be mounted late.
        return Err(cored_disk::Error::EarlierLogs { path: config.wal_dir.clone() }.into());
    }
    let settings = discovery::checked_settings(service)?;
    begin_seeding("seeding from the source");
    let stage = Stage::begin(config)?;
    seed::copy(stage.config(), &Client::new(settings))
        .map_err(|error| Failure::Follow(Box::new(error)))?;
    stage.commit()?;
    Ok(())
}

/// Returns whether this is a new standby member that must copy the first member's checkpoint.
pub(super) fn needs_checkpoint(config: &Config, has_data: bool) -> bool {
    config.follow.is_some() && !config.joins && !has_data && config.initial_cluster.len() > 1
}

/// Starts the standby thread if `--follow` is set.
pub(super) fn start(
    config: &Config,
    plan: &MemoryPlan,
    usage: &Arc<Usage>,
) -> Result<(Option<Arc<Source>>, Option<EngineRequests>), Failure> {
    let Some(service) = &config.follow else { return Ok((None, None)) };
    let mut urls = config.listen_client_urls.iter().chain(&config.listen_client_http_urls);
    let is_open = !config.client_tls.requires_certificate() || urls.any(|url| !url.is_secure());
    if service.pair.is_some() && is_open {
        tracing::warn!(
            "clients without a certificate can reach the source through this member, which \
             presents --follow-cert; use only https:// client URLs and --client-cert-auth to \
             prevent that"
        );
    }
    let options = Options {
        endpoints: service.endpoints.clone(),
        usage: Arc::clone(usage),
        limits: Limits::SERVER,
    };
    // After the takeover, the TLS files may be gone.
    let source = discovery::settings(service);
    let responses_bytes = plan.responses as usize;
    let started = standby::start(source, options, config.data_dir.clone(), responses_bytes)
        .map_err(system("start the standby thread"))?;
    Ok((Some(started.0), Some(started.1)))
}
