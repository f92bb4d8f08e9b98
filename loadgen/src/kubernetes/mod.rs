//! The `k8s-cluster` workload: what the API servers of a large Kubernetes cluster ask of their
//! store.
//!
//! ```text
//! resource  objects  size  requests, with a million objects (100,000 nodes)
//! leases       10 %   ¼ ×  10,000 updates per second: each node renews its lease every 10 s
//! nodes        10 %   2 ×
//! pods         80 %   1 ×  1,000 changes per second: 80 % updates, 10 % deletions, 10 % creations
//! ```
//!
//! Each change is a transaction that compares the object's revision. Each API server has its own
//! connection for each resource, and watches the resource with `prev_kv`. One client lists the
//! resources in turn, page by page at the revision of the first page. All requests are open loops.
//!
//! A compaction affects every client of the cluster, so the workload compacts only if it is given an
//! interval. As in Kubernetes, a compaction keeps a whole interval of history. The first one that
//! removes any therefore comes after two intervals.

mod resource;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cored_client::frame;
use cored_proto::etcdserverpb::{CompactionRequest, RangeRequest, RangeResponse};
use cored_random::Random;
use prost::Message as _;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_local};

use crate::client::{CallError, Caller, Connection, Rpc};
use crate::invocation::Invocation;
use crate::pace::{Pacer, Timeline};
use crate::record::ThreadStats;
use crate::schedule::{Arrivals, Schedule};
use crate::watch::{WatchCounts, WatchPlan, WatcherThread};
use crate::worker::{Outcome, Pacing, Plan, wait_for_all};
use crate::workload::ResponseSummary;
use resource::Resource;

/// The names of the recorded kinds.
pub const KINDS: [&str; 5] = ["lease", "pod", "page", "compact", "event"];
const LEASE: usize = 0;
const POD: usize = 1;
const PAGE: usize = 2;
const COMPACT: usize = 3;
const EVENT: usize = 4;

/// Lease updates and pod changes per second, divided by the number of objects.
pub const RATE_PER_OBJECT: f64 = 0.011;

/// The share of lease updates in that rate.
const LEASE_SHARE: f64 = 10.0 / 11.0;

const PAGES_PER_S: f64 = 10.0;

/// The page size of Kubernetes' clients.
const PAGE_KEYS: i64 = 500;

const FILL_CLIENTS: usize = 4;

/// The gRPC status code for a revision that is compacted.
const OUT_OF_RANGE: u32 = 11;

/// The settings that only this workload has.
#[derive(Clone, Copy, Debug)]
pub struct ClusterPlan {
    /// Each has a connection and a watcher for each resource.
    pub api_servers: u32,
    /// `None` never compacts.
    pub compact_interval: Option<Duration>,
}

/// The thread that runs the whole load.
#[derive(Debug)]
pub struct ClusterThread {
    plan: Arc<Plan>,
    cluster: ClusterPlan,
    stats: Arc<ThreadStats>,
    /// Leases, nodes and pods.
    resources: Vec<Rc<Resource>>,
    watchers: Vec<WatcherThread>,
}

impl ClusterThread {
    /// Connects, writes all objects, and creates the watchers.
    pub async fn connect(
        plan: Arc<Plan>,
        cluster: ClusterPlan,
        stats: Arc<ThreadStats>,
    ) -> Result<ClusterThread, CallError> {
        let objects = plan.settings.picker.count();
        let pod_bytes = plan.settings.value_len_bytes;
        let nodes = objects / 10;
        let servers = cluster.api_servers;
        let mut resources = Vec::new();
        let mut watchers = Vec::new();
        let root = plan.prefix.strip_suffix('/').unwrap_or(&plan.prefix);
        for (path, objects, value_bytes) in [
            ("/registry/leases/kube-node-lease/", nodes, pod_bytes / 4),
            ("/registry/minions/", nodes, 2 * pod_bytes),
            ("/registry/pods/default/", objects - 2 * nodes, pod_bytes),
        ] {
            let connections = Connection::establish(&plan.target, 0..servers).await?;
            let prefix = format!("{root}{path}");
            let resource = Rc::new(Resource::new(connections, &prefix, objects, value_bytes));
            let fill = |share| {
                let invocation = Arc::clone(&plan.invocation);
                spawn_local(Rc::clone(&resource).fill(share, FILL_CLIENTS, invocation))
            };
            // Wait for all clients even if one fails, so that no write is in flight when the keys
            // are removed.
            let mut filled = Ok(());
            for task in Vec::from_iter((0..FILL_CLIENTS).map(fill)) {
                filled = filled.and(join(task).await);
            }
            filled?;
            resources.push(resource);
        }
        for resource in &resources {
            let range = resource.range();
            let watch = WatchPlan {
                target: Arc::clone(&plan.target),
                conns: servers,
                streams: servers,
                watchers: servers,
                threads: 1,
                key: range.start,
                range_end: range.end,
                prev_kv: true,
                kind: EVENT,
                timeout: plan.timeout,
            };
            let callers = (0..servers as usize).map(|server| resource.caller(server));
            watchers.push(WatcherThread::open(&watch, 0, callers, &stats).await?);
        }
        Ok(ClusterThread { plan, cluster, stats, resources, watchers })
    }

    /// Runs the load to completion, then waits for outstanding responses and events.
    pub async fn run(self, timeline: Timeline) -> io::Result<(Outcome, WatchCounts)> {
        let ClusterThread { plan, cluster, stats, resources, watchers } = self;
        let Pacing::Open { rate_per_s, arrivals } = plan.pacing else {
            unreachable!("this load always has a rate");
        };
        tokio::time::sleep_until(timeline.load_start.into()).await;
        let listen = |watchers: WatcherThread| {
            let (goal, known) = watch::channel(None);
            (goal, spawn_local(watchers.run(timeline, known, plan.timeout)))
        };
        let watchers: Vec<_> = watchers.into_iter().map(listen).collect();
        let pace = |kind: usize, arrivals, rate_per_s| {
            let random = Random::stream(plan.seed, kind as u64);
            let schedule = Schedule::new(arrivals, rate_per_s, 0, 1, random);
            (kind, Pacer::new(timeline, None, Arc::clone(&plan.invocation.stop), schedule))
        };
        let pacers = [
            pace(LEASE, arrivals, rate_per_s * LEASE_SHARE),
            pace(POD, arrivals, rate_per_s * (1.0 - LEASE_SHARE)),
            pace(PAGE, Arrivals::Even, PAGES_PER_S),
        ];
        let (in_flight, deleted) = Default::default();
        let clients = Rc::new(Clients { timeline, stats, resources, in_flight, deleted });
        let mut tasks = vec![spawn_local(Rc::clone(&clients).list(Rc::clone(&pacers[PAGE].1)))];
        if let Some(interval) = cluster.compact_interval {
            let invocation = Arc::clone(&plan.invocation);
            tasks.push(spawn_local(Rc::clone(&clients).compact(interval, invocation)));
        }
        let writers = plan.clients.max(2) as usize;
        for client in 0..writers {
            let (kind, pacer) = &pacers[if client < writers.div_ceil(11) { POD } else { LEASE }];
            tasks.push(spawn_local(Rc::clone(&clients).write(*kind, client, Rc::clone(pacer))));
        }
        tokio::try_join!(pacers[LEASE].1.run(), pacers[POD].1.run(), pacers[PAGE].1.run())?;
        wait_for_all(tasks, timeline.window_end, plan.timeout).await;

        let mut outcome = Outcome { pending: clients.in_flight.get(), ..Outcome::default() };
        for (kind, pacer) in &pacers {
            pacer.drain_unsent(|age| {
                outcome.unsent += 1;
                clients.stats.record().unsent(*kind, age.as_nanos() as u64);
            });
        }
        for (resource, (goal, _)) in clients.resources.iter().zip(&watchers) {
            goal.send_replace(Some(resource.written.get()));
        }
        let mut tally = WatchCounts::default();
        for (_goal, task) in watchers {
            tally.add(join(task).await);
        }
        Ok((outcome, tally))
    }
}

async fn join<T>(task: JoinHandle<T>) -> T {
    task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// The state that all clients share.
struct Clients {
    timeline: Timeline,
    stats: Arc<ThreadStats>,
    resources: Vec<Rc<Resource>>,
    in_flight: Cell<u64>,
    /// Pods that are deleted. The next changes create them again, so there are few.
    deleted: RefCell<VecDeque<u64>>,
}

impl Clients {
    fn leases(&self) -> &Resource {
        &self.resources[0]
    }

    fn pods(&self) -> &Resource {
        &self.resources[2]
    }

    /// Updates leases or changes pods, whenever the pacer allows it.
    async fn write(self: Rc<Self>, kind: usize, client: usize, pacer: Rc<Pacer>) {
        let resource = if kind == POD { self.pods() } else { self.leases() };
        let mut caller = resource.caller(client);
        let mut random = Random::new(client as u64);
        while let Some(due) = pacer.next().await {
            let deleted = if kind == POD { self.deleted.borrow_mut().pop_front() } else { None };
            let number = deleted.unwrap_or_else(|| resource.next_object());
            let deletes = kind == POD && resource.exists(number) && random.one_in(9);
            let change = if deletes {
                resource.delete(number)
            } else {
                resource.put(number, (due - self.timeline.load_start).as_nanos() as u64)
            };
            self.measure(kind, due, resource.change(&mut caller, number, change)).await;
            if deletes {
                self.deleted.borrow_mut().push_back(number);
            }
        }
    }

    /// Lists one resource after the other.
    async fn list(self: Rc<Self>, pacer: Rc<Pacer>) {
        for resource in self.resources.iter().cycle() {
            let mut caller = resource.caller(0);
            let range = resource.range();
            let mut next = Some(RangeRequest {
                key: range.start,
                range_end: range.end,
                limit: PAGE_KEYS,
                ..Default::default()
            });
            while let Some(request) = next.take() {
                let Some(due) = pacer.next().await else { return };
                self.measure(PAGE, due, read_page(&mut caller, request, &mut next)).await;
            }
        }
    }

    async fn compact(self: Rc<Self>, interval: Duration, invocation: Arc<Invocation>) {
        let mut caller = self.leases().caller(0);
        let mut due = self.timeline.load_start + interval;
        let mut compacted = 0;
        while due < self.timeline.window_end {
            let revision = self.leases().written.get().revision;
            tokio::time::sleep_until(due.into()).await;
            if invocation.is_stopped() {
                return;
            }
            if revision > compacted {
                let request = frame(&CompactionRequest { revision, physical: false });
                let call = async {
                    caller.unary(Rpc::Compact, request).await.map(|_| ResponseSummary::default())
                };
                self.measure(COMPACT, due, call).await;
            }
            due += interval;
            compacted = revision;
        }
    }

    async fn measure(
        &self,
        kind: usize,
        due: Instant,
        call: impl Future<Output = Result<ResponseSummary, CallError>>,
    ) {
        let begun = Instant::now();
        self.in_flight.set(self.in_flight.get() + 1);
        let reply = call.await;
        self.in_flight.set(self.in_flight.get() - 1);
        let ended = Instant::now();
        let is_measured = due >= self.timeline.window_start;
        self.stats.add(kind, reply, is_measured.then(|| (ended - due, ended - begun)));
    }
}

/// Reads one page, and sets `next` if the list has another. As in Kubernetes, a list is abandoned
/// once its revision is compacted.
async fn read_page(
    caller: &mut Caller,
    request: RangeRequest,
    next: &mut Option<RangeRequest>,
) -> Result<ResponseSummary, CallError> {
    let page = match caller.unary(Rpc::Range, frame(&request)).await {
        Err(CallError::Status { code: OUT_OF_RANGE, message }) if message.contains("compacted") => {
            return Ok(ResponseSummary { compare_failed: true, ..ResponseSummary::default() });
        }
        reply => RangeResponse::decode(reply?)?,
    };
    if page.more
        && let Some(last) = page.kvs.last()
    {
        let first_revision = page.header.as_ref().map_or(0, |header| header.revision);
        let revision = if request.revision == 0 { first_revision } else { request.revision };
        let key = Bytes::from([&last.key[..], b"\0"].concat());
        *next = Some(RangeRequest { key, revision, ..request });
    }
    Ok(ResponseSummary { keys: page.kvs.len() as u64, ..ResponseSummary::default() })
}
