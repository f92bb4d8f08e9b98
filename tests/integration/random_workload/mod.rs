//! Random requests to three real members whose values are mostly on the disk. Every response and
//! every event is checked against a [model].
//!
//! The test runs in rounds. In each, clients send requests and an operator compacts and defragments,
//! while ranges move, members are killed, or one falls so far behind that it copies a checkpoint.
//! Then each member returns all keys, and the round is checked. Each start draws new cache sizes,
//! core counts and checkpoint thresholds.
//!
//! By default each kind of round runs once. `CORED_WORKLOAD_SECONDS` adds random ones for that long,
//! and `CORED_WORKLOAD_SEED` chooses other requests.

mod model;
mod requests;

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::Event;
use cored_random::Random;
use pb::request_op::Request as Op;
use pb::response_op::Response;

use crate::common::client::{Client, Failure};
use crate::common::cluster::Cluster;
use crate::common::wait::{Deadline, Period, pace, wait_for, wait_until};
use crate::common::workload::{PUT, RANGE};
use crate::common::{self, SetOnDrop, TIMEOUT};
use model::{Call, Model, revision_of};
use requests::{KEYS, Requests, all_keys, key, txn_of};

const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
const TXN: &str = "/etcdserverpb.KV/Txn";
const COMPACT: &str = "/etcdserverpb.KV/Compact";
const DEFRAGMENT: &str = "/etcdserverpb.Maintenance/Defragment";

/// gRPC's code for a request that was interrupted, or found no leader.
const UNAVAILABLE: i32 = 14;

const MOVED: &str = "moves keys to another lane";
const COPIED: &str = "copied the checkpoint";

const MEMBERS: usize = 3;
const CLIENTS: usize = 4;

/// The writes before and after each disturbance.
const WRITES: i64 = 60;

const REQUESTS_EVERY: Duration = Duration::from_millis(2);
const DEFRAGMENT_EVERY: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
enum Disturbance {
    MoveRanges,
    CatchUp,
    KillOne,
    KillAll,
}

#[test]
fn every_response_agrees_with_a_model() {
    use Disturbance::{CatchUp, KillAll, KillOne, MoveRanges};
    let mut test = Test::start(common::count("CORED_WORKLOAD_SEED", 1) as u64);
    let all = [MoveRanges, CatchUp, KillOne, KillAll];
    all.into_iter().for_each(|disturbance| test.run_round(disturbance));
    let period = Period::of(Duration::from_secs(common::count("CORED_WORKLOAD_SECONDS", 0) as u64));
    while !period.is_over() {
        let disturbance = all[test.random.index(all.len())];
        test.run_round(disturbance);
    }
    test.cluster.wait_equal();
    let (status, response) = test.cluster.call(0, "/v3/maintenance/alarm", &serde_json::json!({}));
    assert!(status == 200 && response["alarms"].is_null(), "{response}");
}

struct Test {
    cluster: Cluster,
    random: Random,
    model: Model,
    /// No compaction above this revision has been requested.
    compacted: i64,
}

/// What the threads of a round share.
struct Round {
    ports: Vec<u16>,
    readable: RangeInclusive<i64>,
    /// The highest revision in any response.
    acknowledged: AtomicI64,
    is_over: AtomicBool,
}

impl Test {
    fn start(seed: u64) -> Test {
        let flags = |at| flags(&mut Random::stream(seed, at as u64));
        let cluster = Cluster::start_many(MEMBERS, flags);
        if !common::is_other_server() {
            cluster.wait_for_latest_version();
        }
        Test { cluster, random: Random::new(seed), model: Model::new(), compacted: 1 }
    }

    fn run_round(&mut self, disturbance: Disturbance) {
        let latest = self.model.revision;
        self.compacted = self.compacted.max(latest - self.random.below(WRITES as u64) as i64);
        self.model.compact(self.compacted);
        let round = &Round {
            ports: self.cluster.ports(),
            readable: self.compacted..=latest,
            acknowledged: AtomicI64::new(latest),
            is_over: AtomicBool::new(false),
        };
        let mut calls: Vec<Call> = thread::scope(|scope| {
            let stop = SetOnDrop(&round.is_over);
            let mut clients = Vec::new();
            for number in 0..CLIENTS {
                let random = Random::new(self.random.number());
                clients.push(scope.spawn(move || round.run_client(number, random)));
            }
            scope.spawn(|| round.clean());
            round.wait_for_writes();
            let calls = self.disturb(disturbance, round);
            round.wait_for_writes();
            drop(stop);
            let joined = clients.into_iter().flat_map(|it| it.join().expect("a client panicked"));
            joined.chain(calls).collect()
        });
        for port in &round.ports {
            let mut client = Client::of(*port, TIMEOUT);
            calls.push(wait_for("a member returns all keys", || {
                let call = round.call(&mut client, Op::RequestRange(all_keys()));
                call.response.is_some().then_some(call)
            }));
        }
        let last = round.acknowledged.load(SeqCst);
        println!("{disturbance:?}: {} requests, up to revision {last}", calls.len());
        let events = self.read_events(last);
        self.model.check(calls, &events);
    }

    /// Returns the writes that it has made itself.
    fn disturb(&mut self, disturbance: Disturbance, round: &Round) -> Vec<Call> {
        let victim = self.random.index(MEMBERS);
        match disturbance {
            Disturbance::MoveRanges => self.move_ranges(),
            Disturbance::CatchUp => return self.catch_up(victim, round),
            Disturbance::KillOne => {
                self.cluster.members[victim].process.kill();
                self.restart(victim);
            }
            Disturbance::KillAll => {
                self.cluster.members.iter_mut().for_each(|member| member.process.kill());
                (0..MEMBERS).for_each(|at| self.restart(at));
            }
        }
        Vec::new()
    }

    fn restart(&mut self, at: usize) {
        let flags = flags(&mut self.random);
        self.cluster.restart_with(at, |command| _ = command.args(flags));
    }

    /// Loads a few neighbouring keys until the balancer moves a range. The reads are in transactions,
    /// because the leader executes those.
    fn move_ranges(&mut self) {
        let members = &self.cluster.members;
        let moves = || -> usize {
            members.iter().map(|it| it.process.output.text().matches(MOVED).count()).sum()
        };
        let before = moves();
        let mut client = Client::new(self.cluster.ports(), 0, TIMEOUT);
        let deadline = Deadline::start();
        while moves() == before {
            deadline.check("a range moves");
            // The load on these keys may be even already, so it shifts after a while.
            let first = self.random.below(KEYS - 32);
            let count = |n| pb::RangeRequest { key: key(n), count_only: true, ..<_>::default() };
            let reads = txn_of((0..128).map(|n| Op::RequestRange(count(first + n % 32))));
            let period = Period::of(Duration::from_secs(5));
            while moves() == before && !period.is_over() {
                (0..10).for_each(|_| _ = unless_interrupted(client.call::<()>(TXN, &reads)));
                pace(REQUESTS_EVERY);
            }
        }
    }

    /// Keeps a member down until the others have only a checkpoint for it. They retain entries of up
    /// to one and a half times their `--checkpoint-wal-bytes`.
    fn catch_up(&mut self, victim: usize, round: &Round) -> Vec<Call> {
        let mut calls = Vec::new();
        wait_until("a member copies a checkpoint", || {
            self.cluster.members[victim].process.kill();
            round.wait_for_writes();
            let mut client = Client::new(round.ports.clone(), 0, TIMEOUT);
            for _ in 0..70 {
                let value = vec![7; 100_000].into();
                let put = pb::PutRequest { key: key(0), value, ..<_>::default() };
                calls.push(round.call(&mut client, Op::RequestPut(put)));
            }
            let others = (0..MEMBERS).filter(|at| *at != victim);
            others.for_each(|at| defragment(round.ports[at]));
            self.restart(victim);
            let mut client = Client::of(round.ports[victim], TIMEOUT);
            let read = pb::RangeRequest { count_only: true, ..all_keys() };
            wait_for("it has caught up", || unless_interrupted(client.call::<()>(RANGE, &read)));
            self.cluster.members[victim].process.output.text().contains(COPIED)
        });
        calls
    }

    /// Watches a random member from the model's revision up to `last`.
    fn read_events(&mut self, last: i64) -> Vec<Event> {
        let pb::RangeRequest { key, range_end, .. } = all_keys();
        let start_revision = self.model.revision + 1;
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            prev_kv: true,
            ..<_>::default()
        };
        let runtime = cored_client::runtime().expect("a runtime");
        let deadline = Deadline::start();
        loop {
            let port = self.cluster.ports()[self.random.index(MEMBERS)];
            match runtime.block_on(watch(port, create.clone(), last)) {
                Ok(events) => return events,
                // A member restarts itself after it has copied a checkpoint.
                Err(error) => deadline.check(&format!("a watch succeeds: {error}")),
            }
            pace(REQUESTS_EVERY);
        }
    }
}

/// Any member can become the leader, which needs two cores to move a range.
fn flags(random: &mut Random) -> Vec<String> {
    vec![
        format!("--cores={}", 2 + random.below(2)),
        "--min-shards=3".to_owned(),
        format!("--value-cache-bytes={}", [0, 0, 20_000][random.index(3)]),
        format!("--checkpoint-wal-bytes={}", (1 << 20) << random.below(3)),
        "--log-level=debug".to_owned(),
    ]
}

impl Round {
    fn wait_for_writes(&self) {
        let wanted = self.acknowledged.load(SeqCst) + WRITES;
        wait_until("more writes are acknowledged", || self.acknowledged.load(SeqCst) >= wanted);
    }

    fn run_client(&self, number: usize, random: Random) -> Vec<Call> {
        let mut client = Client::new(self.ports.clone(), number, TIMEOUT);
        let mut requests = Requests { random, readable: self.readable.clone() };
        let mut calls = Vec::new();
        while !self.is_over.load(SeqCst) {
            calls.push(self.call(&mut client, requests.any()));
            pace(REQUESTS_EVERY);
        }
        calls
    }

    fn call(&self, client: &mut Client, operation: Op) -> Call {
        let floor = match &operation {
            Op::RequestRange(range) if range.serializable => *self.readable.start(),
            _ => self.acknowledged.load(SeqCst),
        };
        let response = unless_interrupted(send(client, &operation));
        let request = match operation {
            Op::RequestTxn(txn) => txn,
            other => txn_of([other]),
        };
        let call = Call { request, floor, response };
        self.acknowledged.fetch_max(call.revision().unwrap_or(0), SeqCst);
        call
    }

    /// Compacts, and then has the members write checkpoints in turn, which clean their segments.
    fn clean(&self) {
        let mut client = Client::new(self.ports.clone(), 0, TIMEOUT);
        let compaction =
            pb::CompactionRequest { revision: *self.readable.start(), physical: false };
        match client.call::<()>(COMPACT, &compaction) {
            Err(Failure::Status(_, text)) if text.contains("has been compacted") => {}
            result => _ = unless_interrupted(result),
        }
        for at in (0..MEMBERS).cycle().take_while(|_| !self.is_over.load(SeqCst)) {
            let mut client = Client::new(self.ports.clone(), at, TIMEOUT);
            unless_interrupted(client.call::<()>(DEFRAGMENT, &pb::DefragmentRequest {}));
            pace(DEFRAGMENT_EVERY);
        }
    }
}

fn defragment(port: u16) {
    let mut client = Client::of(port, TIMEOUT);
    unless_interrupted(client.call::<()>(DEFRAGMENT, &pb::DefragmentRequest {}));
}

/// Sends an operation through its own method, and returns the response as that of a transaction.
fn send(client: &mut Client, operation: &Op) -> Result<pb::TxnResponse, Failure> {
    let (header, response) = match operation {
        Op::RequestTxn(txn) => return client.call(TXN, txn),
        Op::RequestRange(range) => {
            let response: pb::RangeResponse = client.call(RANGE, range)?;
            (response.header, Response::ResponseRange(response))
        }
        Op::RequestPut(put) => {
            let response: pb::PutResponse = client.call(PUT, put)?;
            (response.header, Response::ResponsePut(response))
        }
        Op::RequestDeleteRange(delete) => {
            let response: pb::DeleteRangeResponse = client.call(DELETE, delete)?;
            (response.header, Response::ResponseDeleteRange(response))
        }
    };
    let responses = vec![pb::ResponseOp { response: Some(response) }];
    Ok(pb::TxnResponse { header, succeeded: true, responses })
}

/// Returns `None` if the outcome is unknown. Panics if the request was rejected.
#[track_caller]
fn unless_interrupted<T>(result: Result<T, Failure>) -> Option<T> {
    match result {
        Ok(response) => Some(response),
        Err(Failure::Broken(_) | Failure::Status(UNAVAILABLE, _)) => None,
        Err(failure) => panic!("a request is rejected: {failure:?}"),
    }
}

/// Returns the events of a new watcher up to revision `last`.
async fn watch(
    port: u16,
    create: pb::WatchCreateRequest,
    last: i64,
) -> Result<Vec<Event>, cored_client::Error> {
    let client = cored_client::Client::new(cored_client::Settings {
        endpoints: vec![format!("127.0.0.1:{port}")],
        dial_timeout: TIMEOUT,
        command_timeout: TIMEOUT,
        keepalive: (TIMEOUT, TIMEOUT),
        send_bytes_max: 1 << 20,
        receive_bytes_max: 1 << 30,
        ..<_>::default()
    });
    let mut stream = client.watch(create).await?;
    let mut events: Vec<Event> = Vec::new();
    while events.last().is_none_or(|event| revision_of(event) < last) {
        let next = tokio::time::timeout(TIMEOUT, stream.next::<pb::WatchResponse>()).await;
        let response = next.expect("the watcher gets all events")?.expect("the stream is open");
        assert!(!response.canceled, "{response:?}");
        events.extend(response.events);
    }
    events.retain(|event| revision_of(event) <= last);
    Ok(events)
}
