//! Startup of a standby (`--follow`).
//!
//! All members must begin with the same copy of the source, which never stops changing. So only the
//! first member in `--initial-cluster` copies the source, and each such copy is a cluster of its own,
//! with a random ID. The other members take their IDs and their data from a member that runs.
//!
//! If the first member loses its disk while the others are silent, it makes a second copy. Members of
//! different copies reject each other, and those of one copy [give way](superseding_copy).

use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;
use std::{io, thread};

use cored_client::Client;
use cored_config::Config;
use cored_disk::data_dir::read_identity;
use cored_disk::file_system::OsFileSystem;
use cored_disk::initial_cluster;
use cored_disk::staging::{DataFiles, Stage};
use cored_engine::memory::MemoryPlan;
use cored_engine::order::Usage;
use cored_follow::Options;
use cored_store::cluster::Members;
use cored_store::limits::Limits;

use crate::cluster::{bootstrap, discovery, peers};
use crate::failure::{Failure, system};
use crate::monitoring::conditions::startup::begin_seeding;
use crate::shared::{Event, Shared};
use crate::standby::{self, EngineRequests, Source, seed};

/// How often a member of a new standby asks the others, until the cluster has formed.
const ASK_INTERVAL: Duration = Duration::from_millis(250);

/// Prepares the first startup of a member of a new standby. Returns the cluster to join, with its lane
/// count, if another member runs. Otherwise the first member copies the source, and any other waits.
pub(super) fn begin(config: &Config) -> Result<Option<(Members, Option<u16>)>, Failure> {
    let Some(service) = config.follow.as_deref() else { return Ok(None) };
    if config.joins
        || config.data_dir.is_dir() && read_identity(&OsFileSystem, &config.member_dir())?.is_some()
    {
        return Ok(None);
    }
    let is_first = config.initial_cluster.first().is_some_and(|(name, _)| *name == config.name);
    let id_by_flags = initial_cluster::members(config).map_err(bootstrap::Error::from)?.own_id;
    let joining = Config { joins: true, ..config.clone() };
    loop {
        // This rejects a member that has participated before with a different data directory.
        match bootstrap::begin(&joining) {
            Err(bootstrap::Error::NoOthers | bootstrap::Error::NoResponse(_)) if is_first => break,
            Err(bootstrap::Error::NoResponse(_)) => {
                begin_seeding("seeding, once another member runs")
            }
            Err(error) => return Err(error.into()),
            // Only a cluster that began without data has the IDs that follow from the flags.
            Ok((found, _)) if found.own_id == id_by_flags => {
                return Err(Failure::Follow(Box::new(standby::Error::NoCopy)));
            }
            Ok((mut found, lanes)) => {
                // A member reports its own client URLs from the start. In another member's list, they
                // would say that it has taken part in the cluster, and may never start empty again.
                if found.configuration.version == 0 {
                    found.configuration.members.iter_mut().for_each(|it| it.client_ur_ls.clear());
                }
                return Ok(Some((found, lanes)));
            }
        }
        thread::sleep(ASK_INTERVAL);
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
    Ok(None)
}

/// Returns the ID of another copy of the source, if this member must give its own up for that one.
///
/// It must if its own copy has elected no leader, and the other has, or is the first member's. A standby
/// has nothing that its source lacks, so no data is lost. The caller must know that the member has no
/// other data than a standby's: a restored member has seen no leader either, and may still have the flag.
pub(super) fn superseding_copy(config: &Config, members: &Members) -> Option<u64> {
    if config.follow.is_none() || members.configuration.version > 0 {
        return None;
    }
    let (first, _) = config.initial_cluster.first()?;
    members.others().find_map(|member| {
        let other = peers::cluster_info(config, &member.peer_ur_ls).ok()?;
        let is_preferred = other.configuration.version > 0 || member.name == *first;
        (other.cluster_id != members.cluster_id && is_preferred).then_some(other.cluster_id)
    })
}

/// Restarts a member of a new standby if its copy [is superseded](superseding_copy) before it has a leader.
pub(super) fn watch_other_copies(shared: &Arc<Shared>, events: Sender<Event>) -> io::Result<()> {
    let shared = Arc::clone(shared);
    let watch = move || {
        while shared.order.leader().id().is_none() {
            if superseding_copy(&shared.config, &shared.members).is_some() {
                tracing::warn!("another member has a copy of the source that replaces this one's");
                // The receiver is only dropped when the process exits.
                let _ = events.send(Event::Replaced);
                return;
            }
            thread::sleep(ASK_INTERVAL);
        }
    };
    thread::Builder::new().name("copies".into()).spawn(watch).map(drop)
}

/// Returns whether this is a new standby member that must copy the first member's checkpoint.
pub(super) fn needs_checkpoint(config: &Config, has_data: bool) -> bool {
    config.follow.is_some() && !config.joins && !has_data && config.initial_cluster.len() > 1
}

/// Fails if this member of a standby would admit clients that the source rejects.
pub(super) fn check_clients(config: &Config) -> Result<(), Failure> {
    let Some(service) = config.follow.as_deref().filter(|it| it.presents_certificate()) else {
        return Ok(());
    };
    standby::handshake::block_proxy();
    match standby::handshake::check(&discovery::settings(service), &config.client_tls) {
        // The member may have the only copy of the data, so it starts, and reports a condition.
        Ok(()) | Err(standby::Error::Handshake { .. }) => Ok(()),
        Err(error) => Err(Failure::Follow(Box::new(error))),
    }
}

/// Starts the standby thread if `--follow` is set.
pub(super) fn start(
    config: &Config,
    plan: &MemoryPlan,
    usage: &Arc<Usage>,
) -> Result<(Option<Arc<Source>>, Option<EngineRequests>), Failure> {
    let Some(service) = &config.follow else { return Ok((None, None)) };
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
