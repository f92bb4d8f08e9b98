//! Coordinates a run: starts the threads, gives them the same start time, collects their records
//! once per second and adds them up.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use tokio::sync::{oneshot, watch};
use tokio::task::LocalSet;

use crate::client::CallError;
use crate::history::History;
use crate::invocation::StopReason;
use crate::kubernetes::{self, ClusterPlan, ClusterThread};
use crate::pace::Timeline;
use crate::record::{KindRecord, Record, ThreadStats};
use crate::usage::{Usage, UsageDelta, resident_kib};
use crate::watch::{Goal, WatchCounts, WatchPlan, WatcherThread};
use crate::worker::{ClientThread, Outcome, Plan};
use crate::workload::Kind;

/// The delay between the start signal and the first request, so that every thread receives the
/// signal in time.
const START_DELAY: Duration = Duration::from_millis(20);
/// The duration used for workloads that stop after a request count or once all keys are written.
const FAR_AWAY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
const INTERVAL: Duration = Duration::from_secs(1);

/// The clients and watchers of one run.
#[derive(Clone, Debug)]
pub struct Job {
    pub plan: Arc<Plan>,
    /// Watchers on the keys that the clients write.
    pub watch: Option<Arc<WatchPlan>>,
    /// Set for the `k8s-cluster` workload, which has its own clients and watchers.
    pub cluster: Option<ClusterPlan>,
    /// Local servers whose CPU time and memory are reported.
    pub server_pids: Vec<u32>,
    /// The number of keys for which the report of a fill states the memory limit.
    pub plan_keys: u64,
}

impl Job {
    /// The names of the recorded kinds, in the order of [`Record::kinds`].
    pub fn names(&self) -> Vec<&'static str> {
        if self.cluster.is_some() {
            return kubernetes::KINDS.to_vec();
        }
        let kinds = self.plan.settings.mix.kinds().map(|kind| kind.name());
        kinds.chain(self.watch.iter().map(|_| "event")).collect()
    }

    pub fn is_fill(&self) -> bool {
        self.plan.settings.mix.has(Kind::Fill)
    }

    /// The figures that summarize a record: those of the events for the `watch` workload, otherwise
    /// the sum of all requests. The failure count always covers all kinds.
    pub fn headline(&self, record: &Record) -> KindRecord {
        let summary = match &self.watch {
            Some(watch) => record.kinds[watch.kind].clone(),
            None => self.requests(record),
        };
        KindRecord { failed: record.kinds.iter().map(|kind| kind.failed).sum(), ..summary }
    }

    /// The sum of all kinds except events, which come last.
    pub fn requests(&self, record: &Record) -> KindRecord {
        let has_events = self.watch.is_some() || self.cluster.is_some();
        KindRecord::sum(&record.kinds[..record.kinds.len() - usize::from(has_events)])
    }
}

/// Why a run has no result.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// A client or watcher could not connect.
    #[error("cannot start the load: {0}")]
    Begin(#[source] CallError),
    #[error("{what}: {source}")]
    Machine { what: &'static str, source: io::Error },
    /// A thread panicked and has printed the reason.
    #[error("a load thread failed")]
    Panicked,
    #[error(transparent)]
    Stopped(StopReason),
}

/// The results since the last report.
#[derive(Debug)]
pub struct Progress<'a> {
    /// Time since the load began.
    pub since_start: Duration,
    pub interval: Duration,
    /// Whether the warm-up is still running. Nothing is recorded then.
    pub warming_up: bool,
    /// Successful requests in the interval, warm-up included.
    pub responded: u64,
    /// Whether the load is a fill, whose rate counts keys.
    pub is_fill: bool,
    /// Everything recorded in the interval.
    pub record: &'a Record,
}

/// The results of a run.
#[derive(Debug)]
pub struct Measurements {
    /// All requests that were due in the measurement window.
    pub record: Record,
    pub begun: SystemTime,
    pub window: Duration,
    /// The window's time series.
    pub history: History,
    /// The longest time in which one thread had no successful request, from its first one on.
    pub longest_stop: Option<Duration>,
    /// CPU time used in the window; `None` if a server exited early.
    pub spent: Option<UsageDelta>,
    /// Each server's final and peak resident memory, in KiB.
    pub resident_kib: Vec<Option<(u64, u64)>>,
    pub outcome: Outcome,
    pub tally: Option<WatchCounts>,
}

impl Measurements {
    /// Whether an open loop fell behind its rate, leaving more than 1 % of the due requests unsent.
    /// The tolerance covers requests that become due just before the end.
    pub fn is_behind(&self, job: &Job) -> bool {
        let requests = job.requests(&self.record);
        let sent = requests.ok + requests.failed;
        let unsent = self.outcome.unsent;
        unsent > 0 && unsent * 100 > sent + unsent
    }
}

#[derive(Clone, Debug)]
enum Role {
    Clients(Arc<Plan>, u32),
    Watchers(Arc<WatchPlan>, u32),
    Cluster(Arc<Plan>, ClusterPlan),
}

struct StartSignal {
    timeline: Timeline,
    left: Option<Arc<AtomicI64>>,
    goal: watch::Receiver<Option<Goal>>,
}

/// A message from a thread to the coordinator.
enum Message {
    Ready,
    NotConnected(CallError),
    ClientsDone(Box<Outcome>),
    WatchersDone(WatchCounts),
    ClusterDone(Box<Outcome>, WatchCounts),
    Failed(io::Error),
    Panicked,
}

/// Runs `job` to completion, calling `report` about once per second and once more at the end.
/// Failed requests are part of the result, not errors.
///
/// After an error, it stops the clients and waits up to the plan's timeout for their outstanding
/// responses. Otherwise a write that is still in flight could recreate a key that the caller has
/// just removed.
pub fn run(
    job: &Job,
    report: &mut dyn FnMut(&Progress) -> io::Result<()>,
) -> Result<Measurements, RunError> {
    let (sender, messages) = channel();
    let result = run_threads(job, sender, &messages, report);
    if result.is_err() {
        job.plan.invocation.stop.store(true, Ordering::Relaxed);
        let deadline = Instant::now() + job.plan.timeout;
        // The channel is disconnected once all threads have exited.
        while messages.recv_timeout(deadline.saturating_duration_since(Instant::now())).is_ok() {}
    }
    result
}

fn run_threads(
    job: &Job,
    sender: Sender<Message>,
    messages: &Receiver<Message>,
    report: &mut dyn FnMut(&Progress) -> io::Result<()>,
) -> Result<Measurements, RunError> {
    let kinds = job.names().len();
    let clients = (0..job.plan.threads).map(|i| Role::Clients(Arc::clone(&job.plan), i));
    let watchers = job
        .watch
        .iter()
        .flat_map(|plan| (0..plan.threads).map(|i| Role::Watchers(Arc::clone(plan), i)));
    let roles: Vec<Role> = match job.cluster {
        Some(cluster) => vec![Role::Cluster(Arc::clone(&job.plan), cluster)],
        None => clients.chain(watchers).collect(),
    };

    let mut all_stats = Vec::new();
    let mut starts = Vec::new();
    for role in roles {
        let stats = Arc::new(ThreadStats::new(kinds));
        let (start, started) = oneshot::channel();
        let sender = MessageSender { channel: sender.clone(), is_done: false };
        all_stats.push(Arc::clone(&stats));
        starts.push(start);
        thread::Builder::new()
            .name("load".to_owned())
            .spawn(move || run_thread(role, stats, sender, started))
            .map_err(|source| RunError::Machine { what: "start a thread", source })?;
    }
    drop(sender);
    let mut ready = 0;
    while ready < starts.len() {
        let message = messages.recv_timeout(INTERVAL);
        if let Some(reason) = job.plan.invocation.stop_reason() {
            return Err(RunError::Stopped(reason));
        }
        match message {
            Ok(Message::Ready) => ready += 1,
            Err(RecvTimeoutError::Timeout) => {}
            Ok(Message::NotConnected(error)) => return Err(RunError::Begin(error)),
            Ok(Message::Failed(source)) => {
                return Err(RunError::Machine { what: "start a thread's executor", source });
            }
            Ok(_) | Err(_) => return Err(RunError::Panicked),
        }
    }
    Coordinator::new(job, all_stats, messages).observe(starts, report)
}

struct Coordinator<'a> {
    job: &'a Job,
    timeline: Timeline,
    stats: Vec<Arc<ThreadStats>>,
    messages: &'a Receiver<Message>,
    goal: watch::Sender<Option<Goal>>,
    total: Record,
    /// An empty record that is swapped with each thread's record in turn.
    scratch: Record,
    history: History,
    reported_at: Instant,
    /// CPU times at the last report; `None` if a server had exited.
    usage: Option<Usage>,
    responded: u64,
    is_opened: bool,
    opened: Option<Usage>,
    closed: Option<Usage>,
    closed_at: Option<Instant>,
    writers_done_at: Option<Instant>,
}

impl<'a> Coordinator<'a> {
    fn new(
        job: &'a Job,
        stats: Vec<Arc<ThreadStats>>,
        messages: &'a Receiver<Message>,
    ) -> Coordinator<'a> {
        let kinds = job.names().len();
        let load_start = Instant::now() + START_DELAY;
        let window_start = load_start + job.plan.warmup;
        let window_end = window_start + job.plan.duration.unwrap_or(FAR_AWAY);
        Coordinator {
            job,
            timeline: Timeline { load_start, window_start, window_end },
            stats,
            messages,
            goal: watch::channel(None).0,
            total: Record::new(kinds),
            scratch: Record::new(kinds),
            history: History::default(),
            reported_at: load_start,
            usage: Usage::read(&job.server_pids).ok(),
            responded: 0,
            is_opened: false,
            opened: None,
            closed: None,
            closed_at: None,
            writers_done_at: None,
        }
    }

    fn observe(
        mut self,
        starts: Vec<oneshot::Sender<StartSignal>>,
        report: &mut dyn FnMut(&Progress) -> io::Result<()>,
    ) -> Result<Measurements, RunError> {
        let left = self.job.plan.requests.map(|n| Arc::new(AtomicI64::new(n.cast_signed())));
        let threads = starts.len();
        for start in starts {
            let signal = StartSignal {
                timeline: self.timeline,
                left: left.clone(),
                goal: self.goal.subscribe(),
            };
            // If a thread has exited, the loop below detects it.
            drop(start.send(signal));
        }
        let begun = SystemTime::now();
        let write_error = |source| RunError::Machine { what: "write a report", source };
        let mut outcome = Outcome::default();
        let mut tally = None;
        let mut clients_done = 0;
        let mut done = 0;
        while done < threads {
            match self.messages.recv_timeout(self.until_next()) {
                Ok(Message::ClientsDone(one)) => {
                    outcome.add(*one);
                    clients_done += 1;
                    done += 1;
                    if clients_done == self.job.plan.threads {
                        self.on_writers_done();
                    }
                }
                Ok(Message::WatchersDone(one)) => {
                    tally.get_or_insert_with(WatchCounts::default).add(one);
                    done += 1;
                }
                Ok(Message::ClusterDone(requests, events)) => {
                    outcome = *requests;
                    tally = Some(events);
                    done += 1;
                }
                Ok(Message::Failed(source)) => {
                    return Err(RunError::Machine { what: "run the load", source });
                }
                Ok(_) | Err(RecvTimeoutError::Disconnected) => return Err(RunError::Panicked),
                Err(RecvTimeoutError::Timeout) => self.read_clocks(),
            }
            if let Some(reason) = self.job.plan.invocation.stop_reason() {
                return Err(RunError::Stopped(reason));
            }
            if self.reported_at + INTERVAL <= Instant::now() {
                self.report(report).map_err(write_error)?;
            }
        }
        self.close();
        self.report(report).map_err(write_error)?;
        let closed_at = self.closed_at.unwrap_or_else(Instant::now);
        let spent = self.opened.zip(self.closed).map(|(a, b)| UsageDelta::between(&a, &b));
        let end = self.writers_done_at.unwrap_or(closed_at).min(self.timeline.window_end);
        Ok(Measurements {
            longest_stop: self.stats.iter().filter_map(|stats| stats.longest_stop(end)).max(),
            record: self.total,
            begun,
            history: self.history,
            window: closed_at.saturating_duration_since(self.timeline.window_start),
            spent,
            resident_kib: self.job.server_pids.iter().map(|&pid| resident_kib(pid)).collect(),
            outcome,
            tally,
        })
    }

    /// Time until the next report or phase change.
    fn until_next(&self) -> Duration {
        let mut next = self.reported_at + INTERVAL;
        if !self.is_opened {
            next = next.min(self.timeline.window_start);
        }
        if self.closed_at.is_none() {
            next = next.min(self.timeline.window_end);
        }
        next.saturating_duration_since(Instant::now())
    }

    fn read_clocks(&mut self) {
        let now = Instant::now();
        if !self.is_opened && now >= self.timeline.window_start {
            self.is_opened = true;
            self.opened = Usage::read(&self.job.server_pids).ok();
        }
        // With watchers, the measurement continues past the window: events still arrive after the
        // last write, and their CPU cost must be counted too.
        if self.job.watch.is_none() && now >= self.timeline.window_end {
            self.close();
        }
    }

    fn close(&mut self) {
        if self.closed_at.is_none() {
            self.closed = Usage::read(&self.job.server_pids).ok();
            self.closed_at = Some(Instant::now());
        }
    }

    fn on_writers_done(&mut self) {
        self.writers_done_at = Some(Instant::now());
        if self.job.watch.is_none() {
            self.close();
        }
        let revision = self.stats.iter().map(|stats| stats.written_at()).max().unwrap_or(0);
        let writes = self.stats.iter().map(|stats| stats.writes()).sum();
        self.goal.send_replace(Some(Goal { revision, writes }));
    }

    fn report(&mut self, report: &mut dyn FnMut(&Progress) -> io::Result<()>) -> io::Result<()> {
        let mut fresh = Record::new(self.total.kinds.len());
        for stats in &self.stats {
            self.scratch.clear();
            stats.take(&mut self.scratch);
            fresh.add(&self.scratch);
        }
        let responded: u64 = self.stats.iter().map(|stats| stats.completed()).sum();
        let now = Instant::now();
        let usage = Usage::read(&self.job.server_pids).ok();
        if now >= self.timeline.window_start {
            let spent = self.usage.zip(usage).map(|(a, b)| UsageDelta::between(&a, &b));
            let start = self.reported_at.max(self.timeline.window_start);
            self.history.add(
                start - self.timeline.window_start,
                now - start,
                &self.job.headline(&fresh),
                spent.unwrap_or_default(),
            );
        }
        self.usage = usage;
        report(&Progress {
            since_start: now.saturating_duration_since(self.timeline.load_start),
            interval: now.saturating_duration_since(self.reported_at),
            warming_up: now < self.timeline.window_start,
            responded: responded - self.responded,
            is_fill: self.job.is_fill(),
            record: &fresh,
        })?;
        self.total.add(&fresh);
        self.responded = responded;
        self.reported_at = now;
        Ok(())
    }
}

/// Sends messages to the coordinator, and reports a panic when dropped early.
struct MessageSender {
    channel: Sender<Message>,
    is_done: bool,
}

impl MessageSender {
    fn send(&mut self, message: Message) {
        self.is_done = !matches!(message, Message::Ready);
        // The coordinator stops receiving once another thread has failed.
        drop(self.channel.send(message));
    }
}

impl Drop for MessageSender {
    fn drop(&mut self) {
        if !self.is_done {
            drop(self.channel.send(Message::Panicked));
        }
    }
}

fn run_thread(
    role: Role,
    stats: Arc<ThreadStats>,
    mut sender: MessageSender,
    started: oneshot::Receiver<StartSignal>,
) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return sender.send(Message::Failed(error)),
    };
    let work = async {
        match role {
            Role::Clients(plan, index) => match ClientThread::connect(plan, index, stats).await {
                Ok(clients) => {
                    sender.send(Message::Ready);
                    let Ok(start) = started.await else { return };
                    match clients.run(start.timeline, start.left).await {
                        Ok(outcome) => sender.send(Message::ClientsDone(Box::new(outcome))),
                        Err(error) => sender.send(Message::Failed(error)),
                    }
                }
                Err(error) => sender.send(Message::NotConnected(error)),
            },
            Role::Cluster(plan, it) => match ClusterThread::connect(plan, it, stats).await {
                Ok(cluster) => {
                    sender.send(Message::Ready);
                    let Ok(start) = started.await else { return };
                    sender.send(match cluster.run(start.timeline).await {
                        Ok((outcome, tally)) => Message::ClusterDone(Box::new(outcome), tally),
                        Err(error) => Message::Failed(error),
                    });
                }
                Err(error) => sender.send(Message::NotConnected(error)),
            },
            Role::Watchers(plan, index) => {
                let timeout = plan.timeout;
                match WatcherThread::connect(plan, index, stats).await {
                    Ok(watchers) => {
                        sender.send(Message::Ready);
                        let Ok(start) = started.await else { return };
                        let tally = watchers.run(start.timeline, start.goal, timeout).await;
                        sender.send(Message::WatchersDone(tally));
                    }
                    Err(error) => sender.send(Message::NotConnected(error)),
                }
            }
        }
    };
    LocalSet::new().block_on(&runtime, work);
}

impl Outcome {
    fn add(&mut self, other: Outcome) {
        self.acknowledged.merge(other.acknowledged);
        self.pending += other.pending;
        self.unsent += other.unsent;
    }
}

#[cfg(test)]
mod tests;
