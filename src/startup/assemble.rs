//! The fourth stage: builds what the cores share, and starts the threads that work for them.

use std::sync::Arc;

use cored_api::auth::logins::Logins;
use cored_config::INITIAL_CORRUPT_CHECK;
use cored_disk::checkpoints::transfer::CheckpointSender;
use cored_disk::data_dir::DataDirectory;
use cored_disk::disk_reserve::DiskReserve;
use cored_disk::logs::Logs;
use cored_engine::CoreMessage;
use cored_engine::order::{Order, Quota};
use cored_frontend::{FrontLimits, StartupServer};
use cored_os::Clock;
use cored_peer::CheckpointClient;
use cored_store::cluster::Members;
use cored_wal::disk::direct::DirectDisk;

use super::open::Network;
use super::prepare::io_methods::IoSetup;
use super::prepare::{Events, Prepared};
use super::recover::{Recovered, StoredState};
use super::{auth, standby};
use crate::background::backups::Backups;
use crate::background::worker::Background;
use crate::cluster::peers;
use crate::failure::{Failure, system};
use crate::memory::budgets;
use crate::memory::governor::Governor;
use crate::process::limits;
use crate::shared::barrier::Barrier;
use crate::shared::mesh::Mesh;
use crate::shared::shutdown::Shutdown;
use crate::shared::{Event, Shared};
use crate::standby::EngineRequests;
use crate::supervisor::GRACE;

/// File descriptors are reserved for this many segments, which hold about 150 GB of values.
const SEGMENT_FILES: usize = 4096;

/// File descriptors are reserved for at least this many peers, because members can be added later.
const OTHERS_MIN: usize = 4;

pub(super) struct Assembled {
    pub shared: Arc<Shared>,
    pub engine_requests: Option<EngineRequests>,
    pub background: Background,
    pub governor: Governor,
    pub uploads: CheckpointSender,
    pub meshes: Vec<Mesh<CoreMessage>>,
    pub logs: Logs<DirectDisk>,
    pub data_dir: DataDirectory,
    pub reserve: DiskReserve,
    pub network: Network,
    pub probes: StartupServer,
    pub io: IoSetup,
    pub events: Events,
}

pub(super) fn assemble(recovered: Recovered) -> Result<Assembled, Failure> {
    let Recovered { prepared, network, reserve, reserve_thread, stored } = recovered;
    let StoredState { data_dir, checkpoints, logs, members, .. } = stored;
    let config = &prepared.config;
    if logs.recovery.start.control.standby.is_active {
        standby::check_clients(config)?;
    }
    let plan = prepared.plan;
    let meshes = Mesh::new(config.cores, plan.peers as usize, CoreMessage::peer_bytes);
    reserve_thread.start(wake_cores(&meshes)).map_err(system("start the disk reserve thread"))?;
    let lanes = data_dir.identity().lanes;
    limits::check_shards(config.shards_min, config.cores.min(lanes));
    let peer_tls = Arc::clone(&network.peer_tls);
    let peers = CheckpointClient::new(&members, lanes, peer_tls, peers::timeouts(config));
    let order = Arc::new(Order::new(lanes, config.cores, logs.recovery.start.at));
    let quota = if config.scales_quota { Quota::Derived } else { Quota::Stated };
    order.usage().set_own_quota(quota(config.quota_bytes));
    let uploads = checkpoints.sender(Arc::clone(&order));
    let governor = Governor::new(&checkpoints.settings().cache, config);
    let sender = prepared.events.sender.clone();
    let replaced = move || drop(sender.send(Event::Replaced));
    let usage = Arc::clone(order.usage());
    let wake = wake_cores(&meshes);
    let background = Background::start(checkpoints, reserve.clone(), usage, peers, replaced, wake)
        .map_err(system("start the checkpoint thread"))?;
    let (source, engine_requests) = standby::start(config, &plan, order.usage())?;
    let limits = front_limits(&prepared, &network, &members);
    let has_peers = members.others().next().is_some();
    let shared = Arc::new(Shared {
        has_initial_corrupt_check: config.features.has(INITIAL_CORRUPT_CHECK) && has_peers,
        clock: Clock::start(),
        order,
        plan,
        memory: governor.gauge(),
        backups: Backups::new(background.latest(), plan.backups),
        latest: background.latest(),
        shutdown: Shutdown::new(config.cores, wake_cores(&meshes)),
        barrier: Arc::new(Barrier::new(config.cores)),
        metrics: (0..config.cores).map(|_| Arc::default()).collect(),
        identity: data_dir.identity().clone(),
        archive: Arc::default(),
        logins: Arc::new(Logins::new(limits.all_streams_max)),
        limits,
        members,
        io: prepared.io.methods,
        signatures: auth::start_signing(config, &prepared.issuer)?,
        issuer: prepared.issuer,
        audit: prepared.audit,
        source,
        passwords: auth::start_hashing(config)?,
        config: prepared.config,
    });
    Ok(Assembled {
        shared,
        engine_requests,
        background,
        governor,
        uploads,
        meshes,
        logs,
        data_dir,
        reserve,
        network,
        probes: prepared.probes,
        io: prepared.io,
        events: prepared.events,
    })
}

pub(super) fn wake_cores(meshes: &[Mesh<CoreMessage>]) -> impl Fn() + Send + Sync + use<> {
    let waker = meshes[0].core_waker();
    move || waker.wake_all()
}

fn front_limits(prepared: &Prepared, network: &Network, members: &Members) -> FrontLimits {
    let Prepared { config, plan, machine, .. } = prepared;
    let others = members.others().count().max(OTHERS_MIN);
    let standby_files = if config.follow.is_some() { crate::standby::FILES_MAX } else { 0 };
    let peer_files = cored_peer::files_max(&network.peer_listeners, config.cores, others)
        + SEGMENT_FILES
        + standby_files;
    let connections_max =
        limits::client_connections(machine, config.cores, peer_files, config.checkpoint_wal_bytes);
    let planned = budgets::of_clients(plan);
    FrontLimits {
        connections_max: connections_max.min(planned.connections_max),
        streams_max: config.max_concurrent_streams.min(planned.streams_max),
        ping_interval_min: config.keepalive_min_time,
        keepalive_interval: config.keepalive_interval,
        keepalive_timeout: config.keepalive_timeout,
        grace: GRACE,
        ..planned
    }
}
