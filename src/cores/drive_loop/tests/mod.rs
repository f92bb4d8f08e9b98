//! Tests of whole members with real drive loops and executors, but in-memory disks. Requests are
//! sent through [`RequestQueue`].

use std::cell::Cell;
use std::future::Future;
use std::ops::Range;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use bytes::Bytes;
use cored_disk::data_dir::{Identity, read_identity};
use cored_disk::disk_reserve::DiskReserve;
use cored_disk::file_system::OsFileSystem;
use cored_disk::logs::{LogDirectory, LogEnds, Logs, Startup};
use cored_engine::EngineSettings;
use cored_engine::order::Order;
use cored_engine::replay::CheckpointState;
use cored_engine::request::{Reply, ReplyBody};
use cored_net::testing::wait::hold_fault_in_task;
use cored_net::testing::{driver, task};
use cored_peer::LinksSetup;
use cored_proto::etcdserverpb as pb;
use cored_store::auth::Permit;
use cored_store::limits::Limits;
use cored_store::redo::Configuration;
use cored_store::types::Position;
use cored_store::watch::HubConfig;
use cored_wal::Options;
use cored_wal::testing::{Fault, MemoryDisk, Pace};

use super::*;

mod cluster;

/// A client of core 0. The member stops when it has completed.
type Client = Box<dyn FnOnce(Rc<RequestQueue>) -> Pin<Box<dyn Future<Output = ()>>> + Send>;

/// What a member's cores share, for clients that interfere with it.
struct Shared {
    order: Arc<Order>,
    shutdown: Arc<Shutdown>,
    barrier: Arc<Barrier>,
}

/// A member's logs, indexed by ID, and a directory for its identity file.
struct Disks(Vec<MemoryDisk>, tempfile::TempDir);

impl Disks {
    fn new() -> Disks {
        Disks((0..8).map(MemoryDisk::new).collect(), tempfile::tempdir().expect("a directory"))
    }

    fn open(&self, member: u64, cores: u16, lanes: u16) -> Logs<MemoryDisk> {
        let found = read_identity(&OsFileSystem, self.path()).expect("readable");
        let mut identity = found.unwrap_or_else(|| Identity {
            cluster: 1,
            member,
            directory_id: 1,
            lanes,
            logs: 0..0,
            checkpoint: false,
            name: String::new(),
            // With a membership, startup does not treat every entry as committed.
            configuration: Configuration::single(member),
        });
        let mut startup = Startup {
            directory: self,
            fs: &OsFileSystem,
            path: self.path(),
            identity: &mut identity,
            ends: LogEnds::default(),
            state: &CheckpointState::default(),
            checkpoint: None,
            cores,
            options: Options { segment_bytes: 1 << 20, ..Options::default() },
            memory_bytes: u64::MAX,
            is_concurrent: true,
        };
        startup.open().expect("valid logs")
    }
}

impl LogDirectory for Disks {
    type Disk = MemoryDisk;

    fn path(&self) -> &Path {
        self.1.path()
    }

    fn logs(&self) -> Result<Vec<u16>, cored_disk::Error> {
        let used = (0..).zip(&self.0).filter(|(_, disk)| !disk.segments().is_empty());
        Ok(used.map(|(log, _)| log).collect())
    }

    fn disk(&self, log: u16) -> Result<MemoryDisk, cored_wal::Error> {
        Ok(self.0[usize::from(log)].clone())
    }

    fn retain(&self, logs: Range<u16>) -> Result<(), cored_disk::Error> {
        for (_, disk) in (0..).zip(&self.0).filter(|(log, _)| !logs.contains(log)) {
            disk.segments().into_iter().for_each(|segment| disk.remove(segment));
        }
        Ok(())
    }
}

/// Runs a member with `cores` cores until `client` completes. Returns each
/// core's result.
fn run<F: Future<Output = ()> + 'static>(
    cores: u16,
    lanes: u16,
    disks: &Disks,
    client: impl FnOnce(Rc<RequestQueue>) -> F + Send + 'static,
) -> Vec<Result<(), cored_wal::Error>> {
    let links_setups = (0..cores).map(|_| None).collect();
    run_member(7, &Configuration::single(7), links_setups, lanes, disks, |queue, _| client(queue))
}

/// Like [`run`], for a cluster member with one core per entry of `links_setups`.
fn run_member<F: Future<Output = ()> + 'static>(
    member: u64,
    members: &Configuration,
    links_setups: Vec<Option<LinksSetup>>,
    lanes: u16,
    disks: &Disks,
    client: impl FnOnce(Rc<RequestQueue>, Shared) -> F + Send + 'static,
) -> Vec<Result<(), cored_wal::Error>> {
    let cores = u16::try_from(links_setups.len()).expect("a few");
    let meshes = Mesh::new(cores, usize::MAX, CoreMessage::peer_bytes);
    let waker = meshes[0].core_waker();
    let shutdown = Shutdown::new(cores, move || waker.wake_all());
    let barrier = Arc::new(Barrier::new(cores));
    let order = Arc::new(Order::new(lanes, cores, Position::START));
    let clock = Clock::start();

    let settings = EngineSettings {
        member,
        session: 1,
        first_term: 0,
        members: members.clone(),
        order: Arc::clone(&order),
        checkpoint_bytes: u64::MAX,
        scales_wal_limit: true,
        memory: cored_engine::Memory::ample(u64::MAX),
        raft_tick_ms: 100,
        hub: HubConfig::default(),
        priority: cored_engine::lane::DEFAULT_PRIORITY,
        auto_compaction: None,
        limits: Limits::SMALL,
    };
    let reserve = DiskReserve::without_reserve();
    let shared =
        Shared { order: order.clone(), shutdown: shutdown.clone(), barrier: barrier.clone() };
    let mut client: Option<Client> = Some(Box::new(move |queue| Box::pin(client(queue, shared))));
    let executors: Vec<_> = (0..cores)
        .zip(disks.open(member, cores, lanes).into_cores(&settings))
        .zip(meshes)
        .zip(links_setups)
        .map(|(((core, (setup, log)), mesh), links_setup)| {
            let shutdown = Arc::clone(&shutdown);
            let (client, barrier) = (client.take(), Arc::clone(&barrier));
            let reserve = reserve.clone();
            let live = move || async move {
                let queue = RequestQueue::new(Default::default());
                let stops = Arc::clone(&shutdown);
                let serves = serves(usize::from(core), client, &queue, Arc::clone(&shutdown));
                let driven = drive(Parts {
                    disk: None,
                    background: None,
                    memory: None,
                    reserve: LogReserve::new(reserve, Box::new(|| ())),
                    conditions: None,
                    engine: Engine::new(setup),
                    log,
                    mesh,
                    links: links_setup.map_or_else(Links::default, Links::new),
                    issuer: Arc::new(Issuer::None),
                    queue,
                    clock,
                    shutdown,
                    barrier,
                    core: usize::from(core),
                    metrics: Arc::default(),
                    all_metrics: (0..cores).map(|_| Arc::default()).collect(),
                    report_time: Box::new(drop),
                    accepts_early: false,
                    invites: false,
                    serves: Some(serves),
                    on_exit: None,
                })
                .await;
                if driven.is_err() {
                    stops.force();
                }
                driven
            };
            std::thread::spawn(move || runtime::run(driver(), None, live()).expect("an executor"))
        })
        .collect();
    executors.into_iter().map(|executor| executor.join().expect("no panic")).collect()
}

fn serves(
    core: usize,
    client: Option<Client>,
    queue: &Rc<RequestQueue>,
    shutdown: Arc<Shutdown>,
) -> Box<dyn FnOnce(usize)> {
    let queue = Rc::clone(queue);
    Box::new(move |_keys| {
        runtime::spawn(async move {
            if let Some(client) = client {
                client(queue).await;
                shutdown.request();
            }
            shutdown.note_front_closed(core);
        });
    })
}

fn put(key: String) -> Request {
    Request::Put(pb::PutRequest { key: key.into(), value: "v".into(), ..Default::default() })
}

async fn count(queue: &RequestQueue) -> i64 {
    let everything = pb::RangeRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        count_only: true,
        ..Default::default()
    };
    match call_with_retry(queue, Request::Range(everything)).await.body {
        ReplyBody::Range(range) => range.count,
        other => panic!("{other:?}"),
    }
}

/// Sends a request, retrying on timeouts, leader changes and a missing leader.
async fn call_with_retry(queue: &RequestQueue, request: Request) -> Reply {
    loop {
        match queue.call(Permit::MEMBER, request.clone()).await {
            Ok(reply) => return reply,
            Err(Error::NoLeader | Error::LeaderChanged | Error::Timeout) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

fn assert_clean(results: &[Result<(), cored_wal::Error>]) {
    assert!(results.iter().all(Result::is_ok), "{results:?}");
}

#[test]
fn acknowledged_writes_survive_a_restart_with_any_core_count() {
    let disks = Disks::new();
    let results = run(2, 3, &disks, |queue| async move {
        let puts: Vec<_> = (0..300)
            .map(|n| {
                let queue = Rc::clone(&queue);
                task(async move {
                    queue.call(Permit::MEMBER, put(format!("key-{n}"))).await.map(|a| a.revision.0)
                })
            })
            .collect();
        let mut revisions = Vec::new();
        for put in puts {
            revisions.push(put.await.expect("acknowledged"));
        }
        revisions.sort_unstable();
        assert!(revisions.iter().copied().eq(2..302), "no gaps, none twice: {revisions:?}");
        assert_eq!(count(&queue).await, 300);
    });
    assert_clean(&results);
    for cores in [1, 2] {
        let results = run(cores, 3, &disks, move |queue| async move {
            assert_eq!(count(&queue).await, 300, "on {cores} cores");
        });
        assert_clean(&results);
    }
}

#[test]
fn no_response_is_sent_while_the_write_is_in_flight() {
    let disks = Disks::new();
    let handle = disks.0[0].clone();
    let results = run(1, 1, &disks, move |queue| async move {
        handle.set_pace(Pace::Stepwise);
        let replied = Rc::new(Cell::new(false));
        let pending = task({
            let (queue, replied) = (Rc::clone(&queue), Rc::clone(&replied));
            async move {
                let reply = queue.call(Permit::MEMBER, put("a".to_owned())).await;
                replied.set(true);
                reply
            }
        });
        while handle.in_flight().is_empty() {
            runtime::pause().await;
        }
        for _ in 0..20 {
            hold_fault_in_task(PAUSE_AFTER).await;
            assert!(!replied.get(), "the write is still in flight");
        }
        handle.set_pace(Pace::Immediate);
        handle.finish_all();
        pending.await.expect("acknowledged now");
    });
    assert_clean(&results);
}

#[test]
fn a_failed_write_stops_the_core_without_responding() {
    let disks = Disks::new();
    let handle = disks.0[0].clone();
    let replied = Arc::new(AtomicBool::new(false));
    let has_responded = Arc::clone(&replied);
    let results = run(1, 1, &disks, move |queue| async move {
        handle.plan(handle.operations(), Fault::Failed);
        drop(queue.call(Permit::MEMBER, put("a".to_owned())).await);
        has_responded.store(true, SeqCst);
    });
    assert!(matches!(results[..], [Err(cored_wal::Error::Io { .. })]), "{results:?}");
    assert!(!replied.load(SeqCst));
}

#[test]
fn a_member_can_stop_immediately_after_startup() {
    let disks = Disks::new();
    assert_clean(&run(2, 2, &disks, |_| async {}));
    assert_clean(&run(2, 2, &disks, |_| async {}));
}

/// Blocks core 0, on which the client runs, until core 1 waits for it to step down.
async fn stall_during_step_down(queue: &RequestQueue, shared: &Shared) {
    call_with_retry(queue, put("a".to_owned())).await;
    shared.order.roles().request_follow(shared.order.epoch());
    while shared.barrier.waiting() == 0 {
        std::thread::yield_now();
    }
}

#[test]
fn a_role_change_waits_for_a_stalled_core() {
    let (disks, members) = (Disks::new(), Configuration::single(7));
    let client = |queue: Rc<RequestQueue>, shared: Shared| async move {
        stall_during_step_down(&queue, &shared).await;
        let epoch = shared.order.epoch();
        call_with_retry(&queue, put("b".to_owned())).await;
        assert!(shared.order.epoch() > epoch);
        assert_eq!(count(&queue).await, 2);
    };
    assert_clean(&run_member(7, &members, vec![None, None], 2, &disks, client));
}

#[test]
fn a_core_that_exits_releases_those_at_the_barrier() {
    let (disks, members) = (Disks::new(), Configuration::single(7));
    let client = |queue: Rc<RequestQueue>, shared: Shared| async move {
        stall_during_step_down(&queue, &shared).await;
        shared.shutdown.force();
    };
    assert_clean(&run_member(7, &members, vec![None, None], 2, &disks, client));
}

#[test]
fn requests_keep_their_order_and_precede_cancellations() {
    let mut backlog = Backlog::default();
    let inbox = |numbers: &[u64], abandoned: &[u64]| Inbox {
        requests: numbers.iter().map(|n| (RequestId::of_member(*n), Request::Status)).collect(),
        abandoned: abandoned.iter().map(|n| RequestId::of_member(*n)).collect(),
        ..Inbox::default()
    };
    backlog.add(inbox(&[1, 2], &[1]));
    backlog.add(inbox(&[3], &[]));
    let mut order = Vec::new();
    while let Some(input) = backlog.next() {
        order.push(match input {
            Input::Request(id, _) => (id.number, true),
            Input::Abandoned(id) => (id.number, false),
            other => panic!("{other:?}"),
        });
    }
    assert_eq!(order, [(1, true), (2, true), (3, true), (1, false)]);
    assert!(backlog.is_empty());
}
