//! One load-generating thread, with its connections, clients and measurements.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cored_client::frame;
use cored_http2::client::Call;
use cored_proto::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse};
use cored_random::Random;
use prost::Message;
use tokio::task::JoinHandle;

use crate::cheap::CheapConnection;
use crate::client::{CallError, Caller, Connection, Rpc, Target};
use crate::invocation::Invocation;
use crate::pace::{Pace, Pacer, Timeline};
use crate::record::ThreadStats;
use crate::schedule::{Arrivals, Schedule};
use crate::verify::WriteLedger;
use crate::workload::{Kind, Operation, Settings, Workload, Write};

/// How the requests of a run are timed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pacing {
    /// Each client sends as soon as it has its previous response.
    Closed,
    /// All clients together follow a schedule.
    Open { rate_per_s: f64, arrivals: Arrivals },
}

/// The load configuration, shared by all threads.
#[derive(Clone, Debug)]
pub struct Plan {
    pub target: Arc<Target>,
    /// The total over all threads.
    pub conns: u32,
    /// The maximum number of requests in flight over all threads.
    pub clients: u32,
    pub threads: u32,
    pub pacing: Pacing,
    pub warmup: Duration,
    /// How long to measure, if limited by time.
    pub duration: Option<Duration>,
    /// How many requests to measure, if limited by count.
    pub requests: Option<u64>,
    /// How long to wait for outstanding responses after the run.
    pub timeout: Duration,
    /// Seed for keys, values and random arrivals.
    pub seed: u64,
    /// Whether clients record their acknowledged writes.
    pub verify: bool,
    /// Whether the calls are made by [`CheapConnection`]s.
    pub is_cheap: bool,
    /// The TTL of the leases that keepalives renew.
    pub lease_ttl_s: i64,
    pub settings: Arc<Settings>,
    /// The prefix of every key that the load reads or writes.
    pub prefix: String,
    /// Whether the load reads or deletes keys that must exist before it starts.
    pub needs_fill: bool,
    pub invocation: Arc<Invocation>,
}

/// The final results of a thread.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The writes to verify, if requested.
    pub acknowledged: WriteLedger,
    /// Requests still in flight when `timeout` expired.
    pub pending: u64,
    pub unsent: u64,
}

/// The connected clients of one thread.
pub struct ClientThread {
    plan: Arc<Plan>,
    index: u32,
    stats: Arc<ThreadStats>,
    clients: Vec<Client>,
    /// With `--cheap`, these replace the clients. Each has its index among all connections.
    cheap: Vec<(u32, CheapConnection)>,
}

impl ClientThread {
    /// Connects this thread's share of the clients, and grants each a lease if the load needs one.
    /// Any failure is fatal, because the load must run as requested or not at all.
    pub async fn connect(
        plan: Arc<Plan>,
        index: u32,
        stats: Arc<ThreadStats>,
    ) -> Result<ClientThread, CallError> {
        let share = (index..plan.conns).step_by(plan.threads as usize);
        let mut cheap = Vec::new();
        if plan.is_cheap {
            for id in share {
                let workload = Workload::new(Arc::clone(&plan.settings), plan.seed, id);
                let opened = CheapConnection::open(&plan.target, id, workload, Arc::clone(&stats));
                cheap.push((id, opened.await?));
            }
            return Ok(ClientThread { plan, index, stats, clients: Vec::new(), cheap });
        }
        let connections = Connection::establish(&plan.target, share).await?;
        let needs_lease = plan.settings.mix.kinds().any(|kind| kind == Kind::LeaseKeepalive);
        let mut clients = Vec::new();
        for id in (index..plan.clients).step_by(plan.threads as usize) {
            let connection = Rc::clone(&connections[clients.len() % connections.len()]);
            let mut client = Client {
                caller: Caller::new(connection),
                keepalive: None,
                workload: Workload::new(Arc::clone(&plan.settings), plan.seed, id),
                stats: Arc::clone(&stats),
                tracker: Rc::default(),
                verify: plan.verify,
            };
            if needs_lease && !plan.invocation.is_stopped() {
                let lease = client.take_lease(plan.lease_ttl_s).await?;
                plan.invocation.leases().push(lease);
            }
            clients.push(client);
        }
        Ok(ClientThread { plan, index, stats, clients, cheap })
    }

    /// Runs the load to completion, then waits up to `timeout` for outstanding responses.
    pub async fn run(
        self,
        timeline: Timeline,
        left: Option<Arc<AtomicI64>>,
    ) -> std::io::Result<Outcome> {
        let ClientThread { plan, index, stats, clients, cheap } = self;
        let stop = Arc::clone(&plan.invocation.stop);
        let pacer = match plan.pacing {
            Pacing::Closed => None,
            Pacing::Open { rate_per_s, arrivals } => {
                // Random streams below `u32::MAX` belong to the clients, one per client ID.
                let random = Random::stream(plan.seed, u64::from(u32::MAX) + u64::from(index));
                let schedule = Schedule::new(arrivals, rate_per_s, index, plan.threads, random);
                Some(Pacer::new(timeline, left.clone(), Arc::clone(&stop), schedule))
            }
        };
        let pace = match &pacer {
            Some(pacer) => Pace::Open(Rc::clone(pacer)),
            None => Pace::Closed { timeline, left, stop },
        };
        // Wait for the common start time: a closed loop has no schedule to hold clients back.
        tokio::time::sleep_until(timeline.load_start.into()).await;
        let deadline = timeline.window_end + plan.timeout;
        let mut cheap_tasks = tokio::task::JoinSet::new();
        for (id, connection) in cheap {
            let clients = (id..plan.clients).step_by(plan.conns as usize).count();
            let window_start = timeline.window_start;
            cheap_tasks.spawn_local(connection.run(clients, pace.clone(), window_start, deadline));
        }
        let mut trackers = Vec::with_capacity(clients.len());
        let tasks: Vec<JoinHandle<()>> = clients
            .into_iter()
            .map(|client| {
                trackers.push(Rc::clone(&client.tracker));
                tokio::task::spawn_local(client.run(pace.clone(), timeline))
            })
            .collect();
        if let Some(pacer) = &pacer {
            pacer.run().await?;
        }
        wait_for_all(tasks, timeline.window_end, plan.timeout).await;

        let pending = cheap_tasks.join_all().await.into_iter().sum();
        let mut outcome = Outcome { pending, ..Outcome::default() };
        for tracker in trackers {
            let mut tracker = tracker.take();
            if let Some((key, write)) = tracker.in_flight {
                outcome.pending += 1;
                tracker.acknowledged.pending(key, write);
            }
            outcome.acknowledged.merge(tracker.acknowledged);
        }
        if let Some(pacer) = pacer {
            let mut record = stats.record();
            pacer.drain_unsent(|age| {
                outcome.unsent += 1;
                record.unsent(0, age.as_nanos() as u64);
            });
        }
        Ok(outcome)
    }
}

/// Waits for the tasks until `timeout` after the end of the window, then aborts the rest.
pub(crate) async fn wait_for_all(
    tasks: Vec<JoinHandle<()>>,
    window_end: Instant,
    timeout: Duration,
) {
    let deadline = tokio::time::Instant::from_std(window_end + timeout);
    for task in tasks {
        let abort = task.abort_handle();
        match tokio::time::timeout_at(deadline, task).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Ok(Err(_)) | Err(_) => abort.abort(),
        }
    }
}

/// A client's write tracking. It outlives the client, which may be aborted mid-request.
#[derive(Debug, Default)]
struct WriteTracker {
    acknowledged: WriteLedger,
    in_flight: Option<(u64, Write)>,
}

#[derive(Debug)]
struct Client {
    caller: Caller,
    keepalive: Option<Call>,
    workload: Workload,
    stats: Arc<ThreadStats>,
    tracker: Rc<RefCell<WriteTracker>>,
    verify: bool,
}

impl Client {
    async fn take_lease(&mut self, ttl_s: i64) -> Result<i64, CallError> {
        let request = LeaseGrantRequest { ttl: ttl_s, id: 0 };
        let reply = self.caller.unary(Rpc::LeaseGrant, frame(&request)).await?;
        let id = LeaseGrantResponse::decode(reply)?.id;
        self.workload.set_lease(id);
        Ok(id)
    }

    async fn run(mut self, pace: Pace, timeline: Timeline) {
        let Timeline { load_start, window_start, .. } = timeline;
        while let Some(due) = pace.next().await {
            let due_ns = due.saturating_duration_since(load_start).as_nanos() as u64;
            let Some(operation) = self.workload.next(due_ns) else { return };
            self.tracker.borrow_mut().in_flight = Some((operation.key, operation.write));
            let begun = Instant::now();
            let reply = self.call(&operation).await;
            let ended = Instant::now();
            // In a closed loop, a request is due when it is sent. `due` was read slightly earlier.
            let due = if matches!(pace, Pace::Closed { .. }) { begun } else { due };
            let is_measured = due >= window_start;
            self.record_result(&operation, reply, is_measured, ended - due, ended - begun);
        }
    }

    async fn call(&mut self, operation: &Operation) -> Result<Bytes, CallError> {
        // Cheap: the buffer is shared.
        let framed = operation.framed.clone();
        if operation.rpc != Rpc::LeaseKeepAlive {
            return self.caller.unary(operation.rpc, framed).await;
        }
        let mut stream = match self.keepalive.take() {
            Some(stream) => stream,
            None => self.caller.open(Rpc::LeaseKeepAlive).await?,
        };
        stream.send(framed, false);
        let reply = stream.next().await?;
        self.keepalive = Some(stream);
        reply.ok_or_else(|| CallError::NotGrpc("the keepalive stream was closed".to_owned()))
    }

    fn record_result(
        &mut self,
        operation: &Operation,
        reply: Result<Bytes, CallError>,
        is_measured: bool,
        response: Duration,
        service: Duration,
    ) {
        let reply = reply.and_then(|reply| Ok(self.workload.handle_response(operation, reply)?));
        let mut tracker = self.tracker.borrow_mut();
        tracker.in_flight = None;
        if self.verify && operation.write != Write::None {
            match &reply {
                Ok(reply) => {
                    if let Some(revision) = reply.written_at {
                        tracker.acknowledged.written(operation.key, operation.write, revision);
                    }
                }
                // Some errors mean that nothing was written, but the check does not rely on that.
                Err(_) => tracker.acknowledged.pending(operation.key, operation.write),
            }
        }
        self.stats.add(operation.kind, reply, is_measured.then_some((response, service)));
    }
}
