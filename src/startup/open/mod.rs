//! The second stage: locks the data directory, and opens what depends on it.

pub(super) mod applicant;

use std::sync::Arc;

use cored_config::tls::Tls;
use cored_config::{Config, UNUSABLE_DATA_VARIABLE};
use cored_disk::convert::convert;
use cored_disk::data_dir::DataDirectory;
use cored_disk::disk_reserve::{self, DiskReserve, ReserveThread};
use cored_disk::old_formats;
use cored_net::tls::Server;

use super::prepare::Prepared;
use super::{listen, standby};
use crate::cluster::bootstrap;
use crate::failure::{Failure, system};
use crate::monitoring::conditions::certificates;
use crate::process::mounts;
use crate::tls;

pub(super) struct Opened {
    pub reserve_thread: ReserveThread,
    pub reserve: DiskReserve,
    pub network: Network,
    pub origin: DataOrigin,
    pub data_dir: DataDirectory,
    pub prepared: Prepared,
}

/// How the data directory came to have its data.
#[derive(Clone, Copy)]
pub(super) enum DataOrigin {
    /// It has none. A member that joins a cluster then copies some.
    New,
    /// A member has run on it.
    Existing,
    /// It has a backup, or a standby's copy of its source, on which no member has run yet.
    Restored,
    /// It was etcd's until this startup.
    Converted,
    /// It had the formats of an earlier release until this startup.
    Upgraded,
}

impl DataOrigin {
    pub fn text(self) -> &'static str {
        match self {
            DataOrigin::New => "new data directory",
            DataOrigin::Existing => "existing",
            DataOrigin::Restored => "restored",
            DataOrigin::Converted => "converted from etcd",
            DataOrigin::Upgraded => "converted from an earlier release",
        }
    }
}

pub(super) struct Network {
    pub peer_listeners: Vec<cored_peer::Listener>,
    pub peer_tls: Arc<Tls>,
    pub client_tls: Option<Server>,
}

pub(super) fn open(mut prepared: Prepared) -> Result<Opened, Failure> {
    disk_reserve::fit_to_disk(&mut prepared.config);
    let config = &prepared.config;
    let (data_dir, origin) = open_directory(config)?;
    let client_tls = tls::for_clients(config)?;
    let peer_tls = Arc::new(tls::for_peers(config)?);
    let first_members = data_dir.identity().configuration.members.len();
    let peer_listeners = listen::listen_for_members(config, &peer_tls, first_members)?;
    let network = Network { peer_listeners, peer_tls, client_tls };
    let wal_bytes = config.checkpoint_wal_bytes;
    let (reserve, reserve_thread) =
        DiskReserve::open(data_dir.path(), &config.wal_dir, config.cores, wal_bytes);
    Ok(Opened { reserve_thread, reserve, network, origin, data_dir, prepared })
}

/// Converts, replaces, seeds or creates the data directory, if it needs that.
fn open_directory(config: &Config) -> Result<(DataDirectory, DataOrigin), Failure> {
    // So that a wrong certificate changes nothing.
    tls::check_certificates(config)?;
    certificates::read(config);
    let unusable_data = std::env::var(UNUSABLE_DATA_VARIABLE).ok();
    let mut standby = None;
    let mut is_converted = false;
    let mut is_upgraded = false;
    if unusable_data.is_none() {
        is_upgraded = old_formats::convert_layout(config)?;
        is_converted = convert(config)?;
        cored_disk::staging::resume(config)?;
        is_upgraded |= old_formats::convert_checkpoint(config)?;
        standby = standby::begin(config)?;
    }
    let applies =
        config.has_auto_membership && (unusable_data.is_some() || applicant::needs_id(config)?);
    let data_dir = if applies {
        applicant::create_directory(config, unusable_data)?
    } else {
        let begin = || standby.map_or_else(|| bootstrap::begin(config), Ok);
        DataDirectory::open(config, || begin().map_err(Failure::from))?
    };
    mounts::watch(config, &data_dir).map_err(system("watch the data directory"))?;
    let origin = if is_converted {
        DataOrigin::Converted
    } else if is_upgraded {
        DataOrigin::Upgraded
    } else if !data_dir.has_data() {
        DataOrigin::New
    } else if data_dir.identity().logs.is_empty() {
        DataOrigin::Restored
    } else {
        DataOrigin::Existing
    };
    Ok((data_dir, origin))
}
