//! The watchers of the `watch` workload, multiplexed over a few streams. Each must receive every
//! write exactly once and in order. Latency is measured from the due time embedded in each value.

use std::future::pending;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cored_client::frame;
use cored_http2::client::Call;
use cored_proto::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
};
use prost::Message;
use tokio::sync::watch::Receiver;

use crate::client::{CallError, Caller, Connection, Rpc, Target};
use crate::pace::Timeline;
use crate::record::ThreadStats;
use crate::tag::read_tag;

/// The watcher configuration, shared by all threads.
#[derive(Clone, Debug)]
pub struct WatchPlan {
    pub target: Arc<Target>,
    /// The counts are totals over all threads.
    pub conns: u32,
    pub streams: u32,
    pub watchers: u32,
    pub threads: u32,
    /// The first key to watch.
    pub key: Bytes,
    /// End of the watched range; empty to watch only `key`.
    pub range_end: Bytes,
    /// Whether events contain the previous version.
    pub prev_kv: bool,
    /// The index of events in the record.
    pub kind: usize,
    /// How long to wait for events after the last write.
    pub timeout: Duration,
}

/// What the clients wrote in total, and so what every watcher must receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Goal {
    /// The highest revision of a write.
    pub revision: i64,
    /// The number of acknowledged writes. There may be more events, because writes without a
    /// response may have happened.
    pub writes: u64,
}

/// Results summed over a set of watchers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchCounts {
    pub watchers: u64,
    /// Events, warm-up included.
    pub events: u64,
    /// Events that a watcher did not receive although their write was acknowledged.
    pub missed: u64,
    /// Responses with a revision that the watcher had already received.
    pub out_of_order: u64,
}

impl WatchCounts {
    pub fn add(&mut self, other: WatchCounts) {
        self.watchers += other.watchers;
        self.events += other.events;
        self.missed += other.missed;
        self.out_of_order += other.out_of_order;
    }

    /// Whether every watcher received every event in order.
    pub fn is_good(&self) -> bool {
        self.missed == 0 && self.out_of_order == 0
    }
}

/// The streams of one thread, with their watchers.
#[derive(Debug)]
pub struct WatcherThread(Vec<WatchStream>);

impl WatcherThread {
    /// Opens this thread's share of the streams and waits until the server has created all
    /// watchers.
    pub async fn connect(
        plan: Arc<WatchPlan>,
        index: u32,
        stats: Arc<ThreadStats>,
    ) -> Result<WatcherThread, CallError> {
        let share = (index..plan.conns).step_by(plan.threads as usize);
        let connections = Connection::establish(&plan.target, share).await?;
        let callers = connections.into_iter().cycle().map(Caller::new);
        WatcherThread::open(&plan, index, callers, &stats).await
    }

    /// Like [`WatcherThread::connect`], with a caller for each stream.
    pub async fn open(
        plan: &WatchPlan,
        index: u32,
        callers: impl Iterator<Item = Caller>,
        stats: &Arc<ThreadStats>,
    ) -> Result<WatcherThread, CallError> {
        let mut streams = Vec::new();
        for (id, mut caller) in (index..plan.streams).step_by(plan.threads as usize).zip(callers) {
            let watchers = (id..plan.watchers).step_by(plan.streams as usize).len();
            let mut stream = WatchStream {
                stream: caller.open(Rpc::Watch).await?,
                seen: vec![WatcherProgress::default(); watchers],
                stats: Arc::clone(stats),
                kind: plan.kind,
            };
            stream.create(plan).await?;
            streams.push(stream);
        }
        Ok(WatcherThread(streams))
    }

    /// Receives events until all expected ones have arrived, or until `timeout` has passed after
    /// the last write.
    pub async fn run(
        self,
        timeline: Timeline,
        goal: Receiver<Option<Goal>>,
        timeout: Duration,
    ) -> WatchCounts {
        let streams: Vec<_> = self
            .0
            .into_iter()
            .map(|stream| tokio::task::spawn_local(stream.listen(timeline, goal.clone(), timeout)))
            .collect();
        let mut tally = WatchCounts::default();
        for stream in streams {
            match stream.await {
                Ok(one) => tally.add(one),
                Err(error) => std::panic::resume_unwind(error.into_panic()),
            }
        }
        tally
    }
}

#[derive(Clone, Debug, Default)]
struct WatcherProgress {
    revision: i64,
    events: u64,
    out_of_order: u64,
}

/// A stream with its watchers. Watcher `i` has the watch id `i + 1`.
#[derive(Debug)]
struct WatchStream {
    stream: Call,
    seen: Vec<WatcherProgress>,
    stats: Arc<ThreadStats>,
    kind: usize,
}

impl WatchStream {
    async fn create(&mut self, plan: &WatchPlan) -> Result<(), CallError> {
        for watch_id in 1..=self.seen.len() as i64 {
            let create = WatchCreateRequest {
                key: plan.key.clone(),
                range_end: plan.range_end.clone(),
                watch_id,
                prev_kv: plan.prev_kv,
                ..WatchCreateRequest::default()
            };
            let union = Some(RequestUnion::CreateRequest(create));
            self.stream.send(frame(&WatchRequest { request_union: union }), false);
        }
        let mut created = 0;
        while created < self.seen.len() {
            let Some(message) = self.stream.next().await? else { return Err(stream_closed()) };
            let response = WatchResponse::decode(message)?;
            if response.canceled {
                return Err(canceled(&response));
            }
            created += usize::from(response.created);
        }
        Ok(())
    }

    async fn listen(
        mut self,
        timeline: Timeline,
        mut goal: Receiver<Option<Goal>>,
        timeout: Duration,
    ) -> WatchCounts {
        let mut deadline = None;
        loop {
            let known = *goal.borrow_and_update();
            if let Some(goal) = known {
                deadline.get_or_insert_with(|| tokio::time::Instant::now() + timeout);
                if self.seen.iter().all(|seen| seen.revision >= goal.revision) {
                    break;
                }
            }
            let timeout = async {
                match deadline {
                    Some(deadline) => tokio::time::sleep_until(deadline).await,
                    None => pending().await,
                }
            };
            let message = tokio::select! {
                biased;
                message = self.stream.next() => message,
                changed = goal.changed(), if known.is_none() => match changed {
                    Ok(()) => continue,
                    // The main thread exited without reporting how many writes to expect.
                    Err(_) => break,
                },
                () = timeout => break,
            };
            let received = match message {
                Ok(Some(message)) => self.receive(message, timeline),
                Ok(None) => Err(stream_closed()),
                Err(error) => Err(error.into()),
            };
            if let Err(error) = received {
                self.stats.record().failed(self.kind, &error.to_string());
                break;
            }
        }
        self.tally(*goal.borrow())
    }

    /// Records a response and all others that arrived with it.
    fn receive(&mut self, first: Bytes, timeline: Timeline) -> Result<(), CallError> {
        let now = Instant::now();
        let now_ns = (now.saturating_duration_since(timeline.load_start)).as_nanos() as u64;
        let window_ns = (timeline.window_start - timeline.load_start).as_nanos() as u64;
        let stats = Arc::clone(&self.stats);
        let mut record = stats.record();
        // Consecutive responses usually carry the same event for different watchers, so record
        // their latencies in one call.
        let mut due_ns = 0;
        let mut times = 0;
        let mut message = Some(first);
        while let Some(response) = message {
            let response = WatchResponse::decode(response)?;
            if response.canceled {
                return Err(canceled(&response));
            }
            self.check_order(&response)?;
            for event in &response.events {
                let tag = event.kv.as_ref().and_then(|kv| read_tag(&kv.value));
                let Some(tag) = tag.filter(|&tag| tag >= window_ns) else { continue };
                if tag != due_ns && times > 0 {
                    record.seen(self.kind, now_ns.saturating_sub(due_ns), times);
                    times = 0;
                }
                due_ns = tag;
                times += 1;
            }
            message = self.stream.arrived()?;
        }
        if times > 0 {
            record.seen(self.kind, now_ns.saturating_sub(due_ns), times);
        }
        Ok(())
    }

    fn check_order(&mut self, response: &WatchResponse) -> Result<(), CallError> {
        let revisions =
            || response.events.iter().filter_map(|event| Some(event.kv.as_ref()?.mod_revision));
        let (Some(first), Some(last)) = (revisions().next(), revisions().last()) else {
            return Ok(());
        };
        let seen = usize::try_from(response.watch_id - 1).ok().and_then(|i| self.seen.get_mut(i));
        let Some(seen) = seen else {
            let id = response.watch_id;
            return Err(CallError::NotGrpc(format!("an event for watch id {id}, never created")));
        };
        seen.out_of_order += u64::from(first <= seen.revision || !revisions().is_sorted());
        seen.revision = seen.revision.max(last);
        seen.events += response.events.len() as u64;
        Ok(())
    }

    fn tally(&self, goal: Option<Goal>) -> WatchCounts {
        let writes = goal.map_or(0, |goal| goal.writes);
        let mut tally = WatchCounts { watchers: self.seen.len() as u64, ..WatchCounts::default() };
        for seen in &self.seen {
            tally.events += seen.events;
            tally.missed += writes.saturating_sub(seen.events);
            tally.out_of_order += seen.out_of_order;
        }
        tally
    }
}

fn stream_closed() -> CallError {
    CallError::NotGrpc("the server closed the watch stream".to_owned())
}

fn canceled(response: &WatchResponse) -> CallError {
    CallError::NotGrpc(format!(
        "watcher {} cancelled: {}",
        response.watch_id, response.cancel_reason
    ))
}
