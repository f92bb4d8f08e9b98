//! The third stage: loads the latest checkpoint and the logs after it. A member that joins a cluster,
//! or whose index is corrupt, first copies a peer's checkpoint.

mod force_new_cluster;
mod join;

use std::sync::Arc;
use std::time::{Duration, Instant};

use cored_conditions::{Finding, Kind, Reporter, of_member};
use cored_config::tls::Tls;
use cored_config::{Config, ETCD_VERSION, Url, VERSION};
use cored_disk::checkpoints::Checkpoints;
use cored_disk::checkpoints::transfer::Purpose;
use cored_disk::data_dir::{self, DataDirectory, Identity};
use cored_disk::disk_reserve::{self, DiskReserve, ReserveThread};
use cored_disk::file_system::OsFileSystem;
use cored_disk::logs::{Logs, WalDirectory};
use cored_disk::sizing;
use cored_disk::staging::Stage;
use cored_engine::replay::{CheckpointState, InitialState};
use cored_store::cluster::Members;
use cored_store::mvcc::checkpoint::{Checkpoint, ValueSettings};
use cored_wal::disk::direct::{DirectDisk, IoBackend};

use super::open::{Network, Opened, applicant};
use super::prepare::Prepared;
use super::standby;
use crate::background::pool::BuildThreads;
use crate::cluster::bootstrap;
use crate::failure::Failure;
use crate::memory::{allocator, governor, huge_pages};
use crate::monitoring::conditions::startup::{begin_seeding, set_startup_step};
use crate::process::restart::restart_process;

const LOADING: &str = "loading its data";

pub(super) struct Recovered {
    pub stored: StoredState,
    pub reserve_thread: ReserveThread,
    pub reserve: DiskReserve,
    pub network: Network,
    pub prepared: Prepared,
}

/// A member's state as recovered from disk.
pub(super) struct StoredState {
    /// Locked as long as this value lives.
    pub data_dir: DataDirectory,
    pub checkpoints: Checkpoints,
    pub logs: Logs<DirectDisk>,
    /// The last known membership.
    pub members: Arc<Members>,
    /// How long it took to read checkpoint and logs.
    pub took: Duration,
}

pub(super) fn recover(opened: Opened) -> Result<Recovered, Failure> {
    let Opened { prepared, data_dir, origin, network, reserve, reserve_thread } = opened;
    let Prepared { config, io, .. } = &prepared;
    let stored = StoredState::read(data_dir, config, &io.logs, &network.peer_tls, &reserve)?;
    let StoredState { data_dir, logs, took, .. } = &stored;
    log_settings(&prepared, data_dir.identity());
    tracing::info!(records = logs.records, bytes = logs.bytes, ?took, "read the logs");
    let (_, end) = logs.recovery.start.committed.exposed;
    tracing::info!(origin = origin.text(), revision = end.revision.0, "opened the data");
    if stored.members.own().is_none() {
        // They may not know of the removal, and need this member to tell them (R14).
        join::warn_of_removal();
    }
    Ok(Recovered { stored, reserve_thread, reserve, network, prepared })
}

impl StoredState {
    /// Fails if the data is corrupt, unreadable, or belongs to another member. Restarts the process
    /// without the data if that holds nothing but a former ID, or a superseded copy of a source.
    fn read(
        data_dir: DataDirectory,
        config: &Config,
        io: &IoBackend,
        peer_tls: &Arc<Tls>,
        reserve: &DiskReserve,
    ) -> Result<StoredState, Failure> {
        let is_restart = data_dir.has_data();
        let start_over = || -> Result<StoredState, Failure> {
            Stage::begin(config)?.commit()?;
            Err(restart_process(None))
        };
        let state = match StoredState::load(data_dir, config, io, peer_tls, reserve) {
            Err(Failure::Cluster(bootstrap::Error::OtherCluster(_))) => return start_over(),
            state => state?,
        };
        let identity = state.data_dir.identity();
        let is_standby = state.logs.recovery.start.control.standby.is_active;
        if is_restart && bootstrap::has_taken_a_former_id(config, identity, &state.members)
            || is_standby && standby::superseding_copy(config, &state.members).is_some()
        {
            // Open logs prepare files in the background.
            state.logs.close(identity)?;
            drop(state.data_dir);
            return start_over();
        }
        Ok(state)
    }

    fn load(
        mut data_dir: DataDirectory,
        config: &Config,
        io: &IoBackend,
        peer_tls: &Arc<Tls>,
        reserve: &DiskReserve,
    ) -> Result<StoredState, Failure> {
        set_startup_step(LOADING);
        let is_forced = force_new_cluster::is_due(config, &data_dir)?;
        let huge_pages = cored_os::allow_huge_pages(false);
        allocator::set_limit(cored_os::memory_bytes());
        let has_others = !data_dir.was_created_single() || config.initial_cluster.len() > 1;
        let corrupt = |failure: Failure| failure.in_cluster(has_others);
        let settings = value_settings(config, &data_dir);
        let mut began = Instant::now();
        let open = |data_dir: &DataDirectory| open_checkpoints(data_dir, &settings);
        let mut opened = open(&data_dir);
        if let Err(error @ cored_disk::Error::Index { .. }) = &opened
            && !is_forced
            && repair(error, &mut data_dir, config, io, peer_tls).map_err(corrupt)?
        {
            began = Instant::now();
            opened = open(&data_dir);
        }
        let mut checkpoints = opened.map_err(|error| corrupt(error.into()))?;
        let follows = standby::needs_checkpoint(config, data_dir.has_data());
        let is_new_cluster = follows || applicant::lacks_restored_data(config, &data_dir)?;
        if data_dir.joins_cluster() || is_new_cluster {
            let members = data_dir.members(config, &InitialState::default())?;
            let lanes = data_dir.identity().lanes;
            // A new cluster has no leader yet, so any member will do.
            let purpose = Purpose::Join { must_lead: !is_new_cluster };
            if follows {
                begin_seeding("seeding from the first member");
            } else {
                set_startup_step("copying the checkpoint of another member");
            }
            join::copy_checkpoint(&mut checkpoints, purpose, members, lanes, peer_tls, config)?;
            set_startup_step(LOADING);
            data_dir.note_checkpoint();
            began = Instant::now();
            checkpoints = open(&data_dir)?;
        }
        let state = checkpoints.state().map_err(|error| corrupt(error.into()))?;
        let checkpoint = checkpoints.checkpoint().cloned();
        let directory = WalDirectory::open(&config.wal_dir, io.clone())?;
        let mut open =
            || open_logs(&mut data_dir, config, &directory, &state, checkpoint.as_ref(), is_forced);
        let logs = match open() {
            Err(Failure::Disk(
                cored_disk::Error::Rewrite { source } | cored_disk::Error::Log { source, .. },
            )) if source.is_full() && reserve.release() => open(),
            opened => opened,
        };
        let logs = logs.map_err(corrupt)?;
        checkpoints.set_identity(data_dir.identity());
        if let Some(checkpoint) = checkpoint {
            reserve.set_checkpoint(&checkpoint);
        }
        if huge_pages {
            huge_pages::manage();
        }
        let members = Arc::new(data_dir.latest_members(config, &logs.recovery.start));
        Ok(StoredState { data_dir, checkpoints, logs, members, took: began.elapsed() })
    }
}

fn value_settings(config: &Config, data_dir: &DataDirectory) -> ValueSettings {
    let mut settings = governor::value_settings(config.value_cache_bytes);
    settings.segment_bytes =
        settings.segment_bytes.min(disk_reserve::value_segment_bytes_max(data_dir.path()));
    settings.workers = BuildThreads::for_member(config.cores, cored_os::memory_bytes());
    settings
}

/// Loads the latest checkpoint, unless its index cannot fit in memory.
fn open_checkpoints(
    data_dir: &DataDirectory,
    settings: &ValueSettings,
) -> Result<Checkpoints, cored_disk::Error> {
    // `open` reports what is wrong with the directory.
    let fs = Arc::new(OsFileSystem);
    let stored = Checkpoints::stored_index_bytes(fs.clone(), data_dir.path(), data_dir.identity());
    if let Ok(index_bytes) = stored {
        sizing::require_to_start(index_bytes)?;
    }
    Checkpoints::open(fs, data_dir.path(), data_dir.identity(), settings)
}

/// Replaces a checkpoint whose index is corrupt by a peer's. Returns false if there are no peers.
fn repair(
    error: &cored_disk::Error,
    data_dir: &mut DataDirectory,
    config: &Config,
    io: &IoBackend,
    peer_tls: &Arc<Tls>,
) -> Result<bool, Failure> {
    let fs = Arc::new(OsFileSystem);
    let mut checkpoints = Checkpoints::open_for_repair(fs, data_dir.path(), data_dir.identity())?;
    // The logs may have a later membership than the checkpoint.
    let directory = WalDirectory::open(&config.wal_dir, io.clone())?;
    let logs = data_dir.startup(config, &directory, &checkpoints.state()?, None).open()?;
    let members = data_dir.latest_members(config, &logs.recovery.start);
    logs.close(data_dir.identity())?;
    checkpoints.set_identity(data_dir.identity());
    if members.others().next().is_none() {
        return Ok(false);
    }
    let cause = format!("{} has corrupt data: {error}", of_member().member());
    of_member().update(Reporter::Repair, [Finding::new(Kind::CorruptData, cause)]);
    set_startup_step("replacing its corrupt checkpoint by that of another member");
    let lanes = data_dir.identity().lanes;
    join::copy_checkpoint(&mut checkpoints, Purpose::Repair, members, lanes, peer_tls, config)?;
    data_dir.note_checkpoint();
    of_member().update(Reporter::Repair, None);
    set_startup_step(LOADING);
    Ok(true)
}

fn open_logs(
    data_dir: &mut DataDirectory,
    config: &Config,
    directory: &WalDirectory,
    state: &CheckpointState,
    checkpoint: Option<&Arc<Checkpoint>>,
    is_forced: bool,
) -> Result<Logs<DirectDisk>, Failure> {
    let logs = data_dir.startup(config, directory, state, checkpoint).open()?;
    if !is_forced {
        return Ok(logs);
    }
    let members = data_dir.members(config, &logs.recovery.start)?;
    let configuration = logs.recovery.start.control.known_members(&members.configuration);
    force_new_cluster::check(config, &Members { configuration, ..members.clone() })?;
    let mut startup = data_dir.startup(config, directory, state, checkpoint);
    let logs = startup.force_new_cluster(
        logs,
        &members.configuration,
        data_dir::random(),
        cored_os::unix_ms(),
    )?;
    // After a crash before this, forcing again is harmless, because no member can have joined.
    data_dir.note_force_flag(true)?;
    Ok(logs)
}

fn log_settings(prepared: &Prepared, identity: &Identity) {
    let Prepared { config, machine, plan, .. } = prepared;
    tracing::info!(
        cored_version = VERSION,
        etcd_version = ETCD_VERSION,
        name = config.name,
        cluster_id = format!("{:016x}", identity.cluster),
        local_member_id = format!("{:016x}", identity.member),
        data_dir = %config.data_dir.display(),
        wal_dir = %config.wal_dir.display(),
        listen_client_urls = Url::join(&config.listen_client_urls),
        listen_client_http_urls = Url::join(&config.listen_client_http_urls),
        listen_metrics_urls = Url::join(&config.listen_metrics_urls),
        advertise_client_urls = Url::join(&config.advertise_client_urls),
        cores = config.cores,
        lanes = identity.lanes,
        kernel = machine.kernel,
        nofile = machine.nofile,
        "starting a cored member"
    );
    governor::log_plan(plan);
}
