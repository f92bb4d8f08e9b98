//! Starts a core's tasks: the drive loop, the API and the client front end.

mod drive_loop;
mod log_writes;
pub(crate) mod threads;

use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

use cored_api::request_queue::{self, RequestQueue};
use cored_api::{Api, Settings};
use cored_disk::data_dir::Identity;
use cored_disk::disk_reserve::{DiskReserve, LogReserve};
use cored_disk::logs::{self, CoreLog};
use cored_disk::pacing::DiskPacer;
use cored_engine::memory::MemoryPlan;
use cored_engine::memory::entry_bytes_max;
use cored_engine::request::{Error, Request};
use cored_engine::{CoreMessage, Engine, EngineSettings, Setup};
use cored_frontend::{Incoming, Meters};
use cored_net::runtime;
use cored_peer::{Links, LinksSetup};
use cored_proto::etcdserverpb as pb;
use cored_store::auth::Permit;
use cored_store::cluster::Members;
use cored_store::mvcc::READ_BYTES_MAX;
use cored_store::types::CoreId;
use cored_store::watch::HubConfig;
use cored_wal::disk::direct::DirectDisk;

use crate::background::worker::Background;
use crate::failure::Failure;
use crate::memory::budgets;
use crate::monitoring::conditions::CoordinatorWatch;
use crate::monitoring::{corruption_check, event_log, pages};
use crate::process::profile;
use crate::shared::mesh::Mesh;
use crate::shared::{Event, Shared, access};
use crate::standby;
use drive_loop::Parts;
use threads::{CoreThread, Exit};

/// Approximate size of one read from the history for a watcher, unless the member is small.
const WATCH_HISTORY_BYTES: usize = 1 << 20;

/// The most such reads that a core has in flight.
const WATCH_READS_MAX: usize = 16;

const PUBLISH_RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct CoreSetup {
    pub engine: Setup,
    pub log: CoreLog<DirectDisk>,
    pub mesh: Mesh<CoreMessage>,
    pub links_setup: LinksSetup,
    pub incoming: Incoming,
    /// Only for core 0, which schedules checkpoints.
    pub background: Option<Background>,
    /// Only for core 0: requests from the standby thread.
    pub engine_requests: Option<standby::EngineRequests>,
    pub reserve: DiskReserve,
}

/// Runs a core on `thread`, which sends [`Event::Ended`] when it exits.
pub(crate) fn start(
    thread: CoreThread,
    shared: Arc<Shared>,
    setup: CoreSetup,
    events: Sender<Event>,
) {
    let core = setup.engine.core;
    let log = shared.identity.logs.start + core.0;
    thread.run(async move || {
        let result = live(&shared, setup, events.clone()).await;
        let result = result.map_err(|source| cored_disk::Error::Log { log, source }.into());
        // The receiver is only dropped when the process exits.
        Box::new(move || drop(events.send(Event::Ended(core, result)))) as Exit
    });
}

async fn live(
    shared: &Arc<Shared>,
    setup: CoreSetup,
    events: Sender<Event>,
) -> Result<(), cored_wal::Error> {
    let core = setup.engine.core;
    let CoreSetup { log, mesh, links_setup, incoming, background, reserve, .. } = setup;
    let links = new_links(shared, links_setup);
    let queue = new_queue(&shared.identity);
    let metrics = Arc::clone(&shared.metrics[usize::from(core.0)]);
    let engine = Engine::new(setup.engine);
    let api = new_api(shared, &queue, &metrics);
    let front_config = front_config(shared, &queue, &metrics);
    let shutdown = Arc::clone(&shared.shutdown);
    let yield_descriptors = incoming.yield_descriptors();
    let report_time = incoming.report_engine_time();
    let open = move || {
        // Connections that were accepted earlier wait in `incoming`.
        runtime::spawn(async move {
            cored_frontend::serve(front_config, incoming, api).await;
            shutdown.note_front_closed(usize::from(core.0));
        });
    };
    // A single member starts accepting clients once it serves, which is soon. A cluster member may have
    // to wait for its peers, so it accepts them right away, and they get an error in the meantime.
    let is_alone = links.is_alone();
    let mut open_later = Some(open);
    if !is_alone && let Some(open) = open_later.take() {
        open();
    }
    if core == CoreId(0) {
        let has_peers = background.is_some() && !is_alone;
        start_tasks(shared, &queue, has_peers, setup.engine_requests, &events);
    }
    let exit_events = events.clone();
    let serves = move |keys| {
        if let Some(open) = open_later {
            open();
        }
        // The receiver is only dropped when the process exits.
        let _ = events.send(Event::Serves { keys });
    };
    drive_loop::drive(Parts {
        engine,
        log,
        disk: DiskPacer::of_logs(&shared.config.data_dir, &shared.config.wal_dir),
        mesh,
        links,
        issuer: Arc::clone(&shared.issuer),
        queue,
        background,
        memory: (core == CoreId(0)).then(|| shared.memory.clone()),
        reserve: LogReserve::new(reserve, yield_descriptors),
        conditions: (core == CoreId(0)).then(|| CoordinatorWatch::new(shared)),
        clock: shared.clock,
        shutdown: Arc::clone(&shared.shutdown),
        barrier: Arc::clone(&shared.barrier),
        core: usize::from(core.0),
        metrics,
        all_metrics: Arc::clone(&shared.metrics),
        report_time,
        accepts_early: !is_alone,
        invites: shared.config.has_auto_membership,
        serves: Some(Box::new(serves)),
        // The receiver is only dropped when the process exits.
        on_exit: Some(Box::new(move |event| drop(exit_events.send(event)))),
    })
    .await
}

fn new_links(shared: &Shared, mut setup: LinksSetup) -> Links {
    setup.limit_unsent((shared.plan.peers / 2 / u64::from(shared.config.cores)) as usize);
    let memory = shared.memory.clone();
    setup.limit_received(move || entry_bytes_max(memory.get().plan.stored) as usize);
    Links::new(setup)
}

fn new_queue(identity: &Identity) -> Rc<RequestQueue> {
    RequestQueue::new(request_queue::Identity {
        cluster_id: identity.cluster,
        member_id: identity.member,
    })
}

fn new_api(
    shared: &Shared,
    queue: &Rc<RequestQueue>,
    metrics: &Arc<cored_metrics::CoreMetrics>,
) -> Rc<Api> {
    let backups = Rc::new(shared.backups.clone());
    queue.publish(|view| {
        view.directory_id = shared.identity.directory_id;
        view.has_source = shared.source.is_some();
    });
    Api::new(settings(shared), Rc::clone(queue), Some(backups), Arc::clone(metrics))
}

pub(crate) fn engine_settings(shared: &Shared) -> EngineSettings {
    let Identity { cluster, member, .. } = shared.identity;
    let memory = shared.memory.get().for_engine();
    let events_bytes = shared.plan.events as usize / usize::from(shared.config.cores);
    let history_bytes = WATCH_HISTORY_BYTES.min(events_bytes / 4);
    EngineSettings {
        member,
        session: logs::salt(),
        first_term: cored_os::unix_ms(),
        order: Arc::clone(&shared.order),
        members: shared.members.configuration.clone(),
        checkpoint_bytes: shared.config.checkpoint_wal_bytes,
        scales_wal_limit: shared.config.scales_wal_limit,
        memory,
        raft_tick_ms: u64::try_from(shared.config.election.as_millis() / 10).expect("at most 50 s"),
        hub: HubConfig {
            cluster_id: cluster,
            member_id: member,
            max_request_bytes: shared.config.max_request_bytes,
            progress_notify_ms: u64::try_from(shared.config.watch_progress_interval.as_millis())
                .unwrap_or(u64::MAX),
            unread_bytes: HubConfig::UNREAD_BYTES,
            history_bytes,
            // A read can have twice its size.
            reads_max: (events_bytes / 2 / history_bytes).min(WATCH_READS_MAX),
        },
        priority: shared.config.leader_priority,
        auto_compaction: shared.config.auto_compaction,
        limits: cored_store::limits::Limits {
            shards_min: shared.config.shards_min,
            ..engine_limits(&shared.plan, shared.config.cores)
        },
    }
}

/// The engine's limits apply to each core, so they are lowered to its part of the member's budgets.
fn engine_limits(plan: &MemoryPlan, cores: u16) -> cored_store::limits::Limits {
    let mut limits = cored_store::limits::Limits::SERVER;
    let backlog_bytes = plan.for_engine(false).versions_bytes_max / u64::from(cores);
    limits.log_backlog_bytes = limits.log_backlog_bytes.min(backlog_bytes as usize);
    let values_bytes = plan.responses / 2 / u64::from(cores);
    limits.held_value_bytes = limits.held_value_bytes.min(values_bytes);
    limits.turn_previous_bytes = limits.turn_previous_bytes.min(values_bytes as usize);
    // Small and large operations take turns, so two reads must fit.
    limits.value_reads = limits.value_reads.min((values_bytes / READ_BYTES_MAX) as usize).max(2);
    limits
}

fn front_config(
    shared: &Arc<Shared>,
    queue: &Rc<RequestQueue>,
    metrics: &Arc<cored_metrics::CoreMetrics>,
) -> cored_frontend::Config {
    cored_frontend::Config {
        limits: shared.limits.clone(),
        access: access::of(&shared.config),
        metrics: pages::metrics(shared, queue),
        vars: pages::vars(shared),
        meters: Rc::new(Meters {
            core: Arc::clone(metrics),
            measures_durations: shared.config.metrics_extensive,
        }),
    }
}

/// Spawns core 0's background tasks.
fn start_tasks(
    shared: &Arc<Shared>,
    queue: &Rc<RequestQueue>,
    has_peers: bool,
    engine_requests: Option<standby::EngineRequests>,
    events: &Sender<Event>,
) {
    if let Some(engine_requests) = engine_requests {
        runtime::spawn(standby::serve(Rc::clone(queue), engine_requests));
    } else {
        runtime::spawn(fail_if_standby(Rc::clone(queue), events.clone()));
    }
    shared.metrics[0].note_members(shared.identity.member, &shared.members.configuration.members);
    corruption_check::start(queue, shared);
    if !has_peers {
        return;
    }
    runtime::spawn(publish(Rc::clone(queue), Arc::clone(&shared.members)));
    if shared.has_initial_corrupt_check {
        let queue = Rc::clone(queue);
        let shared = Arc::clone(shared);
        let events = events.clone();
        runtime::spawn(async move {
            let compared = corruption_check::at_start(&queue, &shared).await;
            // The receiver is only dropped when the process exits.
            let _ = events.send(Event::Compared(compared));
        });
    }
}

/// Fails a member without `--follow` if its cluster is a standby. Its own data cannot tell that,
/// because the others may have taken over while it was down. It serves no client meanwhile.
async fn fail_if_standby(queue: Rc<RequestQueue>, events: Sender<Event>) {
    queue.auth_known_or_standby().await;
    while queue.view().follows {
        match queue.call(Permit::MEMBER, Request::ReadIndex).await {
            Ok(_) if queue.view().follows => {
                // The receiver is only dropped when the process exits.
                let _ = events.send(Event::Failed(Failure::NoSource));
                return;
            }
            Err(Error::Stopped) => return,
            _ => runtime::sleep(PUBLISH_RETRY_INTERVAL).await,
        }
    }
}

/// Publishes this member's name and client URLs to all members, as soon as there is a leader.
async fn publish(queue: Rc<RequestQueue>, members: Arc<Members>) {
    let Some(own) = members.own().cloned() else { return };
    let member = pb::Member { peer_ur_ls: Vec::new(), is_learner: false, ..own };
    while let Err(error) = queue.call(Permit::MEMBER, Request::Publish(member.clone())).await {
        if error == Error::Stopped {
            return;
        }
        runtime::sleep(PUBLISH_RETRY_INTERVAL).await;
    }
}

fn settings(shared: &Shared) -> Settings {
    let config = &shared.config;
    // As in etcd: 1.5 election timeouts, computed in ticks, rounded up to whole seconds.
    let ticks = config.election.as_millis() / config.heartbeat.as_millis();
    let least_ms = ticks * 3 / 2 * config.heartbeat.as_millis();
    Settings {
        cached_tokens_max: budgets::cached_tokens_max(&shared.plan, config.cores),
        write_rows_bytes_max: budgets::write_rows_bytes_max(&shared.plan),
        max_request_bytes: config.max_request_bytes,
        max_txn_ops: config.max_txn_ops,
        client_urls: config.advertise_client_urls.iter().map(ToString::to_string).collect(),
        leader: Arc::clone(shared.order.leader()),
        election: config.election,
        sleep: |duration| Box::pin(runtime::sleep(duration)),
        usage: Arc::clone(shared.order.usage()),
        pins: Arc::clone(shared.order.pins()),
        min_lease_ttl_s: i64::try_from(least_ms.div_ceil(1000)).unwrap_or(i64::MAX),
        issuer: Arc::clone(&shared.issuer),
        archive: Arc::clone(&shared.archive),
        logins: Arc::clone(&shared.logins),
        passwords: Arc::clone(&shared.passwords),
        signatures: Arc::clone(&shared.signatures),
        audit: shared.audit.clone(),
        source: shared.source.clone().map(|source| source as _),
        cores: Arc::clone(&shared.metrics),
        conditions: Arc::clone(cored_conditions::of_member()),
        slow_request: config.slow_request,
        log_slow: event_log::log_slow,
        profile: config.profiles.then_some(profile::take),
    }
}
