//! Runs a member: checks the machine, opens the data directory, replays the logs, starts an
//! executor per core, serves clients, and shuts down gracefully. This is the only module that wires
//! all parts of the server together.
//!
//! ```text
//! run               the main thread: starts everything, then waits for signals and core exits
//! executor          a core's tasks                    core       a core's drive loop
//! core_threads      the threads on which those run
//! mesh              messages between cores            shutdown   the stages of a graceful shutdown
//! shared            the state that all cores share, and the events for the main thread
//! barrier           where the cores wait for each other to change their role
//! stored_state      loads the checkpoint and logs     join       copies the leader's checkpoint
//! bootstrap         the initial membership            discovery  finds it via DNS or etcd
//! listen            listening sockets, certificates   limits     resource limits
//! io_methods        io_uring, or epoll and threads    failure    errors and exit codes
//! corruption_check  corruption checks across members  governor   acts on the measured memory
//! dev               a local development cluster       banner     the startup banner on a terminal
//! load              counts requests by key            profile    CPU profiles
//! conditions        finds what is wrong               startup_pages  probes during startup
//! logging           log formats and outputs           event_log  logs the engine's events
//! metrics_sampler   the drive loop's sampled metrics  auth       shared authentication state
//! systemd           readiness notifications           port       finds a port's process
//! applicant         gets an ID from the leader or from `cluster init`, with `--membership auto`
//! mounts            stops a member whose directory is no longer the one that it has opened
//! ```
//!
//! The data directory and its contents are handled by [`cored_disk`].

mod applicant;
mod auth;
mod available_cpu;
mod banner;
mod barrier;
pub(crate) mod bootstrap;
pub(crate) mod conditions;
mod core;
mod core_threads;
mod corruption_check;
pub mod dev;
pub(crate) mod discovery;
mod event_log;
mod executor;
mod failure;
pub(crate) mod governor;
pub mod huge_pages;
pub(crate) mod io_methods;
mod join;
pub mod limits;
mod listen;
mod load;
mod log_writes;
pub mod logging;
mod mesh;
mod metrics_sampler;
mod mounts;
mod port;
mod profile;
mod shared;
mod shutdown;
mod signals;
mod startup_pages;
mod stored_state;
mod systemd;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use cored_api::auth::logins::Logins;
use cored_config::tls::Tls;
use cored_config::{
    Config, ETCD_VERSION, INITIAL_CORRUPT_CHECK, UNUSABLE_DATA_VARIABLE, Url, VERSION,
};
use cored_disk::checkpoints::Checkpoints;
use cored_disk::checkpoints::transfer::CheckpointSender;
use cored_disk::convert::convert;
use cored_disk::data_dir::{DataDirectory, Identity};
use cored_disk::disk_reserve::{DiskReserve, ReserveThread};
use cored_disk::logs::{self, Logs};
use cored_engine::memory::MemoryPlan;
use cored_engine::order::Order;
use cored_engine::{CoreMessage, STOP_MS};
use cored_frontend::{Acceptor, FrontLimits, Incoming, StartupServer};
use cored_net::runtime;
use cored_net::tls::Server;
use cored_os::Clock;
use cored_peer::LinksSetup;
use cored_store::cluster::Members;
use cored_wal::disk::direct::DirectDisk;

use crate::background::backups::Backups;
use crate::background::worker::{self, Background};
use crate::standby;
use barrier::Barrier;
use core_threads::CoreThread;
use executor::CoreSetup;
use governor::{Consumers, Governor};
use io_methods::{IoMethods, IoSetup};
use mesh::{CoreWaker, Mesh};
use shared::{Event, Shared};
use shutdown::Shutdown;
use stored_state::StoredState;

pub use failure::{Failure, exit_on_panic};

/// How long in-flight calls may continue during shutdown.
const GRACE: Duration = Duration::from_secs(5);

/// How long the cores have to drain and close their logs after `GRACE`: twice the time allowed for
/// the final checkpoint.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(2 * STOP_MS);

/// File descriptors are reserved for this many segments, which hold about 150 GB of values.
const SEGMENT_FILES: usize = 4096;

/// File descriptors are reserved for at least this many peers, because members can be added later.
const OTHERS_MIN: usize = 4;

/// Must be called once, before the process starts threads.
pub fn prepare() {
    signals::block();
    signals::ignore_hangup();
    worker::restore_process_name();
    runtime::prepare();
}

/// Runs a member until it is stopped by a signal or fails. Must be called once, after [`prepare`].
/// Acknowledged writes are durable even if this returns an error.
pub fn run(config: Config) -> Result<(), Failure> {
    cored_disk::pacing::set_limit(config.disk_iops);
    let first_seen = applicant::directory_id(&config);
    let Err(failure) = run_member(config.clone()) else { return Ok(()) };
    let Some(why) = applicant::reason_to_apply(&config, &failure) else { return Err(failure) };
    tracing::warn!(error = why, "this member cannot use its data; restarting to get a new ID");
    // A directory that did not exist then was created by this process, and watched since.
    let judged = first_seen.or_else(|| applicant::directory_id(&config)).unwrap_or_default();
    Err(restart_process(Some(&format!("{judged} {why}"))))
}

/// Only returns on failure. See [`worker::restart`].
fn restart_process(unusable_data: Option<&str>) -> Failure {
    profile::stop_timer();
    system("restart the process")(worker::restart(unusable_data))
}

fn run_member(config: Config) -> Result<(), Failure> {
    let (events, received) = mpsc::channel();
    let has_started = receive_signals(&events)?;
    let machine = limits::check(config.cores)?;
    let io = IoSetup::choose(config.io, config.cores)?;
    // Replaying the logs may take minutes, and a port conflict should be reported immediately.
    let probes = serve_probes(&config)?;
    let plan = MemoryPlan::new(cored_os::memory_bytes(), config.cores);
    let issuer = Arc::new(auth::issuer(&config, &plan)?);
    let audit = logging::audit::open(&config).map_err(system("open the audit log"))?;
    let (config, data_dir) = open_directory(config)?;
    let tls = listen::tls(&config)?;
    let peer_tls = Arc::new(listen::peer_tls(&config)?);
    let first_members = data_dir.identity().configuration.members.len();
    let peer_listeners = listen::listen_for_members(&config, &peer_tls, first_members)?;
    let (reserve, reserve_thread) = open_reserve(&config, &data_dir);

    let StoredState { data_dir, checkpoints, logs, members, took } =
        StoredState::read(data_dir, &config, &io.logs, &peer_tls, &reserve)?;
    banner(&config, data_dir.identity(), &machine, &plan);
    tracing::info!(records = logs.records, bytes = logs.bytes, ?took, "read the logs");

    let meshes = Mesh::new(config.cores, plan.peers as usize, CoreMessage::peer_bytes);
    let waker = || meshes[0].core_waker();
    reserve_thread.start(wake_cores(waker())).map_err(system("start the disk reserve thread"))?;
    let lanes = data_dir.identity().lanes;
    limits::check_shards(config.shards_min, config.cores.min(lanes));
    let timeouts = crate::timeouts(&config);
    let peers = cored_peer::CheckpointClient::new(&members, lanes, Arc::clone(&peer_tls), timeouts);
    let order = Arc::new(Order::new(lanes, config.cores, logs.recovery.start.at));
    order.usage().set_quota(config.quota_bytes);
    let uploads = checkpoints.sender(Arc::clone(&order));
    let governor = Governor::new(&checkpoints.settings().cache, &config);
    let background = start_background(checkpoints, &reserve, peers, &events, waker())?;
    let identity = data_dir.identity();
    let (source, requests) = standby::startup::start(&config, &plan)?;
    let limits = front_limits(&config, &plan, &machine, &peer_listeners, &members);
    let shared = Arc::new(Shared {
        has_initial_corrupt_check: has_initial_corrupt_check(&config, &members),
        clock: Clock::start(),
        order,
        plan,
        memory: governor.gauge(),
        backups: Backups::new(background.latest(), plan.backups),
        latest: background.latest(),
        shutdown: Shutdown::new(config.cores, wake_cores(waker())),
        barrier: Arc::new(Barrier::new(config.cores)),
        metrics: (0..config.cores).map(|_| Arc::default()).collect(),
        identity: identity.clone(),
        archive: Arc::default(),
        logins: Arc::new(Logins::new(limits.all_streams_max)),
        limits,
        members,
        io: io.methods,
        signatures: auth::start_signing(&config, &issuer)?,
        issuer,
        audit,
        source,
        passwords: auth::start_hashing(&config)?,
        config,
    });

    let links = start_links(&shared, uploads, peer_listeners, &peer_tls, waker())?;
    let (clients, incoming) = Clients::start(&shared, probes, tls)?;
    start_governor(governor, &shared, &incoming, waker())?;
    let connections = meshes.into_iter().zip(links).zip(incoming).zip(io.cores);
    has_started.store(true, SeqCst);
    start_cores(&shared, logs, connections, background, requests, reserve, events)?;
    supervise(&shared, clients, &received)
}

/// Opens the client listeners, on which only probes get a response until the member has started.
fn serve_probes(config: &Config) -> Result<StartupServer, Failure> {
    cored_conditions::of_member().set_member(&config.name);
    let peer_urls = config.advertise_peer_urls.iter().map(Url::to_string).collect();
    cored_conditions::of_member().set_peer_urls(peer_urls);
    conditions::set_startup_step("opening its data directory, or waiting for its cluster");
    StartupServer::start(
        listen::listeners(config)?,
        listen::startup_tls(config)?,
        startup_pages::page,
    )
    .map_err(system("start the thread that responds to probes"))
}

/// Converts, replaces, seeds or creates the data directory, if it needs that. Also returns the
/// settings for it.
fn open_directory(mut config: Config) -> Result<(Config, DataDirectory), Failure> {
    cored_disk::disk_reserve::fit_to_disk(&mut config);
    // So that a wrong certificate changes nothing.
    listen::check_certificates(&config)?;
    conditions::certificates::read(&config);
    let unusable_data = std::env::var(UNUSABLE_DATA_VARIABLE).ok();
    if unusable_data.is_none() {
        convert(&config)?;
        cored_disk::staging::resume(&config)?;
        standby::startup::copy(&config)?;
    }
    let applies =
        config.has_auto_membership && (unusable_data.is_some() || applicant::needs_id(&config)?);
    let data_dir = if applies {
        applicant::create_directory(&config, unusable_data)?
    } else {
        DataDirectory::open(&config, || bootstrap::begin(&config).map_err(Failure::from))?
    };
    mounts::watch(&config, &data_dir).map_err(system("watch the data directory"))?;
    Ok((config, data_dir))
}

/// Starts the signal thread. Until the returned flag is set, a signal exits the process
/// immediately: startup can take arbitrarily long, and there is nothing to shut down yet.
fn receive_signals(events: &Sender<Event>) -> Result<Arc<AtomicBool>, Failure> {
    let has_started = Arc::new(AtomicBool::new(false));
    let events = events.clone();
    let started = Arc::clone(&has_started);
    let receive = move |signal| {
        if started.load(SeqCst) {
            // The receiver is only dropped when the process exits.
            let _ = events.send(Event::Signal(signal));
            return;
        }
        tracing::info!(signal, "received signal during startup; exiting immediately");
        logging::finish();
        signal_hook::low_level::exit(0)
    };
    signals::watch(receive).map_err(system("start the signal thread"))?;
    Ok(has_started)
}

fn system(what: &str) -> impl FnOnce(io::Error) -> Failure {
    move |source| Failure::System { what: what.to_owned(), source }
}

fn open_reserve(config: &Config, data_dir: &DataDirectory) -> (DiskReserve, ReserveThread) {
    DiskReserve::open(data_dir.path(), &config.wal_dir, config.cores, config.checkpoint_wal_bytes)
}

fn has_initial_corrupt_check(config: &Config, members: &Members) -> bool {
    config.features.has(INITIAL_CORRUPT_CHECK) && members.others().next().is_some()
}

fn wake_cores(waker: CoreWaker<CoreMessage>) -> impl Fn() + Send + Sync + 'static {
    move || waker.wake_all()
}

fn start_governor(
    governor: Governor,
    shared: &Shared,
    incoming: &[Incoming],
    waker: CoreWaker<CoreMessage>,
) -> Result<(), Failure> {
    let consumers = Consumers {
        order: Arc::clone(&shared.order),
        clients: incoming.iter().map(Incoming::client_memory).collect(),
        connections: incoming[0].connections_budget(),
    };
    let started = governor.start(consumers, move || waker.wake(0));
    started.map_err(system("start the memory governor"))
}

fn start_background(
    checkpoints: Checkpoints,
    reserve: &DiskReserve,
    peers: cored_peer::CheckpointClient,
    events: &Sender<Event>,
    waker: CoreWaker<CoreMessage>,
) -> Result<Background, Failure> {
    let events = events.clone();
    let replaced = move || drop(events.send(Event::Replaced));
    Background::start(checkpoints, reserve.clone(), peers, replaced, wake_cores(waker))
        .map_err(system("start the checkpoint thread"))
}

fn start_links(
    shared: &Shared,
    uploads: CheckpointSender,
    listeners: Vec<cored_peer::Listener>,
    tls: &Arc<Tls>,
    waker: CoreWaker<CoreMessage>,
) -> Result<Vec<LinksSetup>, Failure> {
    let clock = shared.clock;
    let wake = wake_cores(waker);
    let outgoing =
        Box::new(move |mut peer, release| uploads.serve(&mut peer, release, clock, &wake));
    cored_peer::start(
        &shared.members,
        cored_peer::Layout { cores: shared.config.cores, lanes: shared.identity.lanes },
        logs::salt(),
        listeners,
        tls,
        crate::timeouts(&shared.config),
        outgoing,
    )
    .map_err(system("start the peer connection threads"))
}

/// The threads that accept client connections.
struct Clients {
    acceptor: Acceptor,
    /// Has the listeners until the initial corruption check has passed.
    probes: Option<StartupServer>,
}

impl Clients {
    fn start(
        shared: &Shared,
        probes: StartupServer,
        tls: Option<Server>,
    ) -> Result<(Clients, Vec<Incoming>), Failure> {
        let cores = usize::from(shared.config.cores);
        let in_use = Arc::clone(&shared.order.activity().cores_in_use);
        let (acceptor, incoming) = Acceptor::start(tls, cores, in_use, &shared.limits)
            .map_err(system("start the threads for TLS handshakes"))?;
        let mut clients = Clients { acceptor, probes: Some(probes) };
        if shared.has_initial_corrupt_check {
            conditions::set_startup_step("comparing its data with that of the other members");
        } else {
            clients.accept()?;
        }
        Ok((clients, incoming))
    }

    /// Passes the listeners to the cores, unless the member is stopping.
    fn accept(&mut self) -> Result<(), Failure> {
        let listeners = self.probes.take().map(StartupServer::finish).unwrap_or_default();
        let accepts = self.acceptor.accept_from(listeners);
        accepts.map_err(system("start a thread that accepts connections"))
    }

    fn stop(&mut self) {
        self.probes = None;
        self.acceptor.stop();
    }
}

/// Starts the cores, and hands each its share of the recovered state.
fn start_cores(
    shared: &Arc<Shared>,
    logs: Logs<DirectDisk>,
    connections: impl Iterator<Item = (((Mesh<CoreMessage>, LinksSetup), Incoming), CoreThread)>,
    background: Background,
    mut requests: Option<standby::EngineRequests>,
    reserve: DiskReserve,
    events: Sender<Event>,
) -> Result<(), Failure> {
    conditions::start(shared).map_err(system("start the threads that watch the member"))?;
    available_cpu::start(Arc::clone(&shared.order))
        .map_err(system("start the thread that watches the CPUs"))?;
    let mut background = Some(background);
    let cores = logs.into_cores(&executor::engine_settings(shared)).into_iter();
    for ((engine, log), (((mesh, links_setup), incoming), thread)) in cores.zip(connections) {
        let setup = CoreSetup {
            engine,
            log,
            mesh,
            links_setup,
            incoming,
            // Only core 0 schedules checkpoints.
            background: background.take(),
            engine_requests: requests.take(),
            reserve: reserve.clone(),
        };
        executor::start(thread, Arc::clone(shared), setup, events.clone());
    }
    Ok(())
}

fn front_limits(
    config: &Config,
    plan: &MemoryPlan,
    machine: &limits::Machine,
    peer_listeners: &[cored_peer::Listener],
    members: &Members,
) -> FrontLimits {
    let others = members.others().count().max(OTHERS_MIN);
    let standby_files = if config.follow.is_some() { standby::FILES_MAX } else { 0 };
    let peer_files =
        cored_peer::files_max(peer_listeners, config.cores, others) + SEGMENT_FILES + standby_files;
    let connections_max =
        limits::client_connections(machine, config.cores, peer_files, config.checkpoint_wal_bytes);
    let planned = limits::of_clients(plan);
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

fn banner(config: &Config, identity: &Identity, machine: &limits::Machine, plan: &MemoryPlan) {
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

/// Also prints the banner on a terminal, and warns about client URLs that are open to the network.
fn announce_readiness(config: &Config, io: IoMethods) {
    if logging::is_human_readable(&config.log) {
        logging::print_stderr(&banner::text(config, io));
    }
    let is_open = |url: &&Url| {
        let is_guarded = url.is_secure() && config.client_tls.requires_certificate();
        !is_guarded && url.address().is_some_and(|address| !address.ip().is_loopback())
    };
    for url in config.listen_client_urls.iter().filter(is_open) {
        tracing::warn!(%url, "anyone who can reach this address can read and write everything, unless authentication is enabled");
    }
    tracing::info!("ready to serve client requests");
    systemd::notify("READY=1");
}

/// Waits for the member to stop. A signal starts a graceful shutdown; a core's failure is returned
/// immediately.
fn supervise(
    shared: &Shared,
    mut clients: Clients,
    received: &Receiver<Event>,
) -> Result<(), Failure> {
    let mut serving = 0;
    let mut running = shared.config.cores;
    // Readiness needs one event per core, plus one for the initial corruption check.
    let expected = running + u16::from(shared.has_initial_corrupt_check);
    let mut deadline = StopDeadline::Never;
    let mut restarts = false;
    while running > 0 {
        let is_starting = serving < expected && !shared.shutdown.is_requested();
        match deadline.next(received) {
            Ok(Event::Rejected(by)) => {
                return Err(Failure::Replaced { by, path: shared.config.member_dir() });
            }
            // It was removed while it was down, and whoever has started it wants it back.
            Ok(Event::Removed) if is_starting && shared.config.has_auto_membership => {
                return Err(cored_disk::Error::Removed { path: shared.config.member_dir() }.into());
            }
            Ok(Event::Failed(failure) | Event::Compared(Err(failure))) => return Err(failure),
            Ok(event @ (Event::Serves | Event::Compared(Ok(())))) => {
                if let Event::Compared(_) = event {
                    clients.accept()?;
                    conditions::end_startup();
                }
                serving += 1;
                if serving == expected {
                    announce_readiness(&shared.config, shared.io);
                }
            }
            Ok(event @ (Event::Signal(_) | Event::Removed | Event::Replaced))
                if !shared.shutdown.is_requested() =>
            {
                restarts = matches!(event, Event::Replaced);
                deadline = StopDeadline::Until(Instant::now() + GRACE + DRAIN_TIMEOUT);
                clients.stop();
                begin_shutdown(shared, &event);
            }
            Ok(Event::Removed | Event::Replaced) => {}
            Ok(Event::Signal(signal)) => {
                restarts = false;
                tracing::warn!(signal, "received another signal; stopping immediately");
                deadline = StopDeadline::Last(Instant::now() + DRAIN_TIMEOUT);
                shared.shutdown.force();
            }
            Ok(Event::Ended(core, Ok(()))) => {
                tracing::debug!(core = core.0, "a core has stopped");
                running -= 1;
            }
            Ok(Event::Ended(_, Err(failure))) => return Err(failure),
            Err(RecvTimeoutError::Timeout) if matches!(deadline, StopDeadline::Last(_)) => {
                return Err(system("stop the cores")(io::ErrorKind::TimedOut.into()));
            }
            Err(RecvTimeoutError::Timeout) => {
                tracing::warn!("the cores did not drain in time; stopping immediately");
                deadline = StopDeadline::Last(Instant::now() + DRAIN_TIMEOUT);
                shared.shutdown.force();
            }
            // Every core sends `Ended` before it drops its sender.
            Err(RecvTimeoutError::Disconnected) => unreachable!("{running} cores sent no `Ended`"),
        }
    }
    tracing::info!(data_dir = %shared.config.data_dir.display(), "closed the member");
    if restarts {
        return Err(restart_process(None));
    }
    Ok(())
}

/// Starts a graceful shutdown in response to `event`.
fn begin_shutdown(shared: &Shared, event: &Event) {
    match event {
        Event::Signal(signal) => tracing::info!(signal, "received signal; shutting down"),
        Event::Replaced => tracing::info!("the checkpoint was replaced; restarting"),
        // etcd's message, for which Bitnami's start script waits.
        _ => tracing::warn!(
            "the member has been permanently removed from the cluster; shutting down"
        ),
    }
    if !matches!(event, Event::Replaced) {
        systemd::notify("STOPPING=1");
    }
    // Transfer leadership before stopping.
    shared.order.leader().hand_to(None);
    if matches!(event, Event::Replaced) {
        // This member lacks log entries, so requests that wait for later revisions would never
        // finish.
        shared.shutdown.fail_in_flight();
    }
    shared.shutdown.request();
}

enum StopDeadline {
    Never,
    /// When to force the cores to stop.
    Until(Instant),
    /// When to give up and exit with an error.
    Last(Instant),
}

impl StopDeadline {
    fn next(&self, received: &Receiver<Event>) -> Result<Event, RecvTimeoutError> {
        match self {
            StopDeadline::Never => received.recv().map_err(|_| RecvTimeoutError::Disconnected),
            StopDeadline::Until(end) | StopDeadline::Last(end) => {
                received.recv_timeout(end.saturating_duration_since(Instant::now()))
            }
        }
    }
}
