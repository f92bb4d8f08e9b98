//! Clients that read and write the same few keys through all members and record the results.
//! [`Workload::end`] then checks that the operations are linearizable (see `history`), that all
//! members have the same history, and that a watcher saw all of it.
//!
//! With `--min-shards`, the leader soon moves some of the keys to other lanes
//! ([`Workload::wait_for_lanes`]).

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use cored_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use serde_json::{Value, json};

use super::client::{Client, Failure};
use super::cluster::Cluster;
use super::history::{Action, History, Operation, Outcome, Version};
use super::http::{b64, number, text};
use super::wait::wait_until;
use super::{Http, Process, TIMEOUT};

pub const PUT: &str = "/etcdserverpb.KV/Put";
pub const RANGE: &str = "/etcdserverpb.KV/Range";
pub const TXN: &str = "/etcdserverpb.KV/Txn";

/// The number of clients, and of keys that they contend for.
const CLIENTS: usize = 6;
const KEYS: u64 = 8;

/// The suffix of the sentinel key, which is written last.
const LAST: &str = "last";

/// The watcher switches to the next member after this long without a message.
const SILENCE: Duration = Duration::from_secs(1);

/// etcd's errors for requests that may have been executed, or that found no leader.
const UNAVAILABLE: i32 = 14;
const INTERRUPTED: [&str; 5] = [
    "etcdserver: request timed out",
    "etcdserver: request timed out, possibly due to previous leader failure",
    "etcdserver: request timed out, possibly due to connection lost",
    "etcdserver: leader changed",
    "etcdserver: server stopped",
];
const EXHAUSTED: i32 = 8;
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

pub struct Workload {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<Vec<Operation>>>,
    watcher: JoinHandle<History>,
}

struct Shared {
    /// The key prefix, unique to each workload.
    prefix: String,
    ports: Vec<u16>,
    /// The clients' request timeout.
    timeout: Duration,
    /// Orders the starts and ends of all operations.
    clock: AtomicU64,
    /// Makes values unique.
    serial: AtomicU64,
    written: AtomicU64,
    should_stop: AtomicBool,
    failures: Mutex<Vec<Failure>>,
}

impl Workload {
    /// Starts clients that try the next member after a request takes longer than `timeout`.
    pub fn start(ports: Vec<u16>, timeout: Duration) -> Workload {
        static STARTED: AtomicU64 = AtomicU64::new(0);
        let shared = Arc::new(Shared {
            prefix: format!("{}/", STARTED.fetch_add(1, SeqCst)),
            ports,
            timeout,
            clock: AtomicU64::new(0),
            serial: AtomicU64::new(0),
            written: AtomicU64::new(0),
            should_stop: AtomicBool::new(false),
            failures: Mutex::default(),
        });
        let client = |number| {
            let shared = Arc::clone(&shared);
            thread::spawn(move || shared.work(number))
        };
        let clients = (0..CLIENTS).map(client).collect();
        let watching = Arc::clone(&shared);
        let watcher = thread::spawn(move || watching.watch());
        Workload { shared, clients, watcher }
    }

    /// One of the keys.
    pub fn key(&self) -> String {
        self.shared.key(0)
    }

    /// Waits until `more` further writes are acknowledged.
    pub fn wait_for(&self, more: u64) {
        let wanted = self.shared.written.load(SeqCst) + more;
        wait_until("more writes are acknowledged", || self.shared.written.load(SeqCst) >= wanted);
    }

    /// Waits until the leader has moved some keys to another lane. Requires the `debug` log level.
    pub fn wait_for_lanes(&self, leader: &Process) {
        let moves = "moves keys to another lane";
        assert!(leader.output.wait_for(moves, 0), "{}", leader.output.text());
        self.wait_for(200);
    }

    /// The failures of all requests since the last call.
    pub fn failures(&self) -> Vec<Failure> {
        std::mem::take(&mut self.shared.failures.lock().unwrap())
    }

    /// Stops the clients and checks everything they observed against all members.
    pub fn end(self, cluster: &Cluster) {
        self.shared.should_stop.store(true, SeqCst);
        let ended =
            self.clients.into_iter().map(|client| client.join().expect("a client panicked"));
        let mut operations: Vec<Operation> = ended.flatten().collect();
        cluster.wait_equal();
        let mut client = Client::new(self.shared.ports.clone(), 0, TIMEOUT);
        let action = Action::Put { key: self.shared.prefix.clone() + LAST, value: LAST.to_owned() };
        operations.push(self.shared.execute(&mut client, action));
        let watched = self.watcher.join().expect("the watcher panicked");
        for (at, port) in self.shared.ports.iter().enumerate() {
            let mut watcher = Watcher::default();
            watcher.follow(*port, &self.shared.prefix, TIMEOUT).expect("a watch of all changes");
            assert!(
                watcher.seen == watched,
                "m{at} has a different history than the client's watch"
            );
        }
        let count = |wanted: fn(&Outcome) -> bool| {
            operations.iter().filter(|operation| wanted(&operation.outcome)).count()
        };
        println!(
            "{} operations: {} writes, {} reads, {} indeterminate; {} revisions",
            operations.len(),
            count(|outcome| matches!(outcome, Outcome::Wrote { .. })),
            count(|outcome| matches!(outcome, Outcome::Read { .. })),
            count(|outcome| *outcome == Outcome::Unknown),
            watched.0.len(),
        );
        watched.check(&operations).unwrap_or_else(|wrong| panic!("not linearizable: {wrong}"));
    }
}

impl Shared {
    fn key(&self, n: u64) -> String {
        format!("{}{}", self.prefix, n % KEYS)
    }

    /// One client's main loop.
    fn work(&self, number: usize) -> Vec<Operation> {
        let mut client = Client::new(self.ports.clone(), number, self.timeout);
        let mut operations = Vec::new();
        // The latest revision that this client has seen for each key.
        let mut known = BTreeMap::new();
        while !self.should_stop.load(SeqCst) {
            let serial = self.serial.fetch_add(1, SeqCst);
            let value = crc_defeating_value(&format!("{number}-{serial}"));
            // A pseudo-random number derived from the serial.
            let noise = (serial + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
            let first = self.key(noise >> 8);
            let action = match noise % 8 {
                0 => Action::Get { key: first, serializable: true },
                1 | 2 => Action::Get { key: first, serializable: false },
                3 => {
                    let known = known.get(&first).copied().unwrap_or(0);
                    // One key, or two that may be on different lanes.
                    let second =
                        (noise & 8 == 0).then(|| self.key((noise >> 8) + 1 + (noise >> 16) % 7));
                    let keys = [first].into_iter().chain(second).collect();
                    Action::Swap { keys, known, value }
                }
                _ => Action::Put { key: first, value },
            };
            let operation = self.execute(&mut client, action);
            update_known(&mut known, &operation);
            operations.push(operation);
        }
        operations
    }

    fn execute(&self, client: &mut Client, action: Action) -> Operation {
        let began = self.clock.fetch_add(1, SeqCst);
        let outcome = self.send(client, &action);
        let ended = self.clock.fetch_add(1, SeqCst);
        if let Outcome::Wrote { .. } = outcome {
            self.written.fetch_add(1, SeqCst);
        }
        Operation { began, ended, action, outcome }
    }

    fn send(&self, client: &mut Client, action: &Action) -> Outcome {
        let outcome = match action {
            Action::Get { key, serializable } => {
                let request = pb::RangeRequest { serializable: *serializable, ..get(key) };
                client.call(RANGE, &request).map(read)
            }
            Action::Put { key, value } => {
                let response = client.call(PUT, &put(key, value));
                response.map(|response: pb::PutResponse| wrote(response.header))
            }
            Action::Swap { keys, known, value } => {
                client.call(TXN, &swap(keys, *known, value)).map(swapped)
            }
        };
        outcome.unwrap_or_else(|failure| {
            let outcome = match &failure {
                Failure::Broken(_) => Outcome::Unknown,
                Failure::Status(UNAVAILABLE, text) if INTERRUPTED.contains(&&text[..]) => {
                    Outcome::Unknown
                }
                Failure::Status(EXHAUSTED, text) if text == NO_SPACE => Outcome::Rejected,
                Failure::Status(..) => panic!("{action:?} fails with {failure:?}"),
            };
            self.failures.lock().unwrap().push(failure);
            outcome
        })
    }

    /// Watches all changes, switching to the next member whenever one goes silent.
    fn watch(&self) -> History {
        let mut watcher = Watcher::default();
        for port in self.ports.iter().cycle() {
            // An error means that the member has exited or is partitioned.
            if watcher.follow(*port, &self.prefix, SILENCE).is_ok() {
                break;
            }
        }
        watcher.seen
    }
}

/// A value that starts with `label` and ends in its own CRC-32C. All such values have the same
/// length and the same CRC-32C, and are large enough to be stored in segments.
pub fn crc_defeating_value(label: &str) -> String {
    let attempt = |nonce: u16| {
        let mut value = format!("{label:.<136}{nonce:04x}").into_bytes();
        value.extend(crc32c::crc32c(&value).to_le_bytes());
        String::from_utf8(value).ok()
    };
    (0..=u16::MAX).find_map(attempt).expect("one CRC in 16 is ASCII")
}

pub fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), ..<_>::default() }
}

pub fn put(key: &str, value: &str) -> pb::PutRequest {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    pb::PutRequest { key, value, ..<_>::default() }
}

fn swap(keys: &[String], known: i64, value: &str) -> pb::TxnRequest {
    let compare = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: keys[0].clone().into(),
        target_union: Some(TargetUnion::ModRevision(known)),
        ..<_>::default()
    };
    let op = |request| pb::RequestOp { request: Some(request) };
    pb::TxnRequest {
        compare: vec![compare],
        success: keys.iter().map(|key| op(Op::RequestPut(put(key, value)))).collect(),
        failure: keys.iter().map(|key| op(Op::RequestRange(get(key)))).collect(),
    }
}

fn wrote(header: Option<pb::ResponseHeader>) -> Outcome {
    Outcome::Wrote { revision: header.expect("a header").revision }
}

fn read(response: pb::RangeResponse) -> Outcome {
    let revision = response.header.as_ref().expect("a header").revision;
    Outcome::Read { revision, found: vec![version(response)] }
}

fn version(response: pb::RangeResponse) -> Option<Version> {
    response.kvs.into_iter().next().map(|found| Version {
        revision: found.mod_revision,
        value: String::from_utf8(found.value.to_vec()).expect("tests write text"),
    })
}

fn swapped(reply: pb::TxnResponse) -> Outcome {
    if reply.succeeded {
        return wrote(reply.header);
    }
    let found = reply.responses.into_iter().map(|response| match response.response {
        Some(OpResponse::ResponseRange(range)) => version(range),
        other => panic!("a transaction that reads returns {other:?}"),
    });
    Outcome::Read { revision: reply.header.expect("a header").revision, found: found.collect() }
}

/// Records the latest revisions that a client has seen.
fn update_known(known: &mut BTreeMap<String, i64>, operation: &Operation) {
    let keys = operation.action.keys();
    match &operation.outcome {
        Outcome::Wrote { revision } => {
            known.extend(keys.iter().map(|key| (key.clone(), *revision)));
        }
        Outcome::Read { found, .. } => {
            let revisions = found.iter().map(|it| it.as_ref().map_or(0, |found| found.revision));
            known.extend(keys.iter().cloned().zip(revisions));
        }
        Outcome::Rejected | Outcome::Unknown => {}
    }
}

/// A watch of all changes that can resume on another member after the last revision it saw.
#[derive(Default)]
struct Watcher {
    seen: History,
    last: i64,
}

impl Watcher {
    /// Watches all keys with this prefix through one member, until [`LAST`] is written. Fails if
    /// the member is silent for `silence` or the connection closes.
    fn follow(&mut self, port: u16, prefix: &str, silence: Duration) -> io::Result<()> {
        let from = (self.last + 1).to_string();
        // '0' follows '/' in ASCII, so this is the end of the prefix's range.
        let end = prefix.replace('/', "0");
        let create = json!({"key": b64(prefix), "range_end": b64(end), "start_revision": from});
        let http = Http::try_connect(port)?;
        http.stream.get_ref().set_read_timeout(Some(silence))?;
        let mut lines = http.stream("/v3/watch", &json!({ "create_request": create }))?;
        while let Some(message) = lines.next()? {
            let result = &message["result"];
            assert_ne!(result["canceled"], true, "the watch is canceled: {message}");
            let before = self.last;
            for event in result["events"].as_array().into_iter().flatten() {
                self.take(event, before);
                if text(&event["kv"]["key"]).ends_with(LAST) {
                    return Ok(());
                }
            }
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }

    /// Records an event. `before` is the last revision of the previous message.
    fn take(&mut self, event: &Value, before: i64) {
        let revision = number(&event["kv"]["mod_revision"]);
        assert!(revision > before && revision >= self.last, "after {}: {event}", self.last);
        self.last = revision;
        let (key, value) = (text(&event["kv"]["key"]), text(&event["kv"]["value"]));
        let known = self.seen.0.entry(revision).or_default().insert(key, value);
        assert!(known.is_none(), "duplicate event: {event}");
    }
}
