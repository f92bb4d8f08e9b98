//! Sends the same sequence of requests to two servers and reports the first response that differs.
//!
//! Watch events arrive at different times on the two servers, so they are only compared at certain
//! points ([`Pair::settle`]). A watcher of all keys on etcd determines how many events every other
//! watcher must receive.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use cored::failure::Failure;
use cored_disk::restore::{InitialState, restore};
use cored_proto::etcdserverpb as pb;
use cored_store::format_version::Release;
use cored_store::redo::{self, Control, Record};
use cored_store::types::{KeyRange, LaneId, Revision};
use futures_lite::future::zip;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;
use prost::Message;
use serde_json::{Value, json};

use super::client::{Client, Protocol, Stream, request_json, route, sent_json};
use super::compare::{comparable, without_identity};
use super::json::readable;
use super::requests::{KnownState, Request, STREAMS, TXN_OPS_MAX};
use crate::common::http::number;
use crate::common::{Server, ServerSetup};

/// The watch ID that refers to all watchers of a stream.
const ALL: i64 = -1;

/// The first key of each range, and the lane that owns it, when cored has the keys in several
/// shards.
const RANGES: [(&str, u16); 4] = [("", 0), ("a/2", 1), ("c", 2), ("f", 3)];

/// The two responses to the last request in the transcript.
#[derive(Debug)]
pub struct Difference {
    pub etcd: Value,
    pub cored: Value,
}

/// A server and its client.
struct Side {
    _server: Server,
    client: Client,
    streams: [Option<WatchStream>; STREAMS],
}

/// A watch stream, and its responses that have not been compared yet.
struct WatchStream {
    stream: Stream,
    /// Responses to the client's create and cancel requests.
    control: VecDeque<Value>,
    /// The events by watch ID. Also holds cancellations caused by a compaction, and progress
    /// notifications (under [`ALL`]).
    events: BTreeMap<i64, Vec<Value>>,
    /// The watchers that have not started in the past. Each of their events also records the header of
    /// its response, and its position in it. The servers may batch the history differently.
    current: BTreeSet<i64>,
}

/// The state that a watcher should have on both servers.
struct ExpectedWatcher {
    range: KeyRange,
    puts: bool,
    deletes: bool,
    start: i64,
    /// The first revision whose events were not compared yet.
    next: i64,
    /// Its start revision was already compacted when it was created, so it receives one
    /// cancellation and no events.
    compacted: bool,
    /// Whether it has definitely caught up on history. etcd takes up to 100 ms for that, and only
    /// an event proves it.
    caught_up: bool,
}

struct Change {
    revision: i64,
    key: Vec<u8>,
    deletes: bool,
}

pub struct Pair {
    etcd: Side,
    cored: Side,
    pub known: KnownState,
    watched: [BTreeMap<i64, ExpectedWatcher>; STREAMS],
    /// The revisions of all compactions so far. etcd caches a hash for each.
    digested: Vec<i64>,
    /// All changes since the last compaction, from a watcher of all keys.
    log: Vec<Change>,
    changes: WatchStream,
    protocol: Protocol,
    calls: usize,
    /// All requests so far, in a readable and replayable form.
    pub transcript: Vec<String>,
}

impl Pair {
    /// Starts two new servers. If `is_divided`, cored has the keys in several shards.
    pub async fn start(
        etcd: &Path,
        protocol: Protocol,
        timeout: Duration,
        is_divided: bool,
    ) -> Pair {
        let place = ServerSetup { binary: etcd.to_owned(), ..ServerSetup::new() };
        let common = |command: &mut Command| {
            let ops = TXN_OPS_MAX.to_string();
            // A single etcd starts faster with the shortest election timeout.
            command.args(["--heartbeat-interval", "10", "--election-timeout", "50"]);
            command.args(["--max-txn-ops", &ops]);
        };
        let etcd = Server::start_in(place, |command| {
            common(command);
            command.arg("--unsafe-no-fsync");
        });
        let cored = Server::start_with(|command| {
            common(command);
            command.args(["--lanes", "4"]);
            if is_divided {
                divide(command);
            }
        });
        let mut etcd = Side::new(etcd, protocol, timeout).await;
        let cored = Side::new(cored, protocol, timeout).await;
        let (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut changes = WatchStream::new(etcd.client.watch(0, &create.encode_to_vec()).await);
        changes.control().await;
        Pair {
            etcd,
            cored,
            known: KnownState { revision: 1, compacted: -1 },
            watched: Default::default(),
            digested: Vec::new(),
            log: Vec::new(),
            changes,
            protocol,
            calls: 0,
            transcript: Vec::new(),
        }
    }

    /// Sends a request to both servers and compares the responses.
    pub async fn send(&mut self, request: Request) -> Result<(), Box<Difference>> {
        match request {
            Request::Call(name, message) => self.call(name, &message).await,
            Request::Watch(at, message) => self.watch(at, message).await,
            Request::EndWatch(at) => self.end_watch(at).await,
        }
    }

    async fn call(&mut self, name: &'static str, message: &[u8]) -> Result<(), Box<Difference>> {
        if self.protocol == Protocol::Gateway && route(name).is_empty() {
            return Ok(());
        }
        if name == "KV/Compact" {
            self.prepare_compaction().await?;
        }
        if name == "Maintenance/HashKV" && self.digested.contains(&hash_revision(message)) {
            // Skip the call: for a revision at which it compacted, etcd returns the hash that it
            // cached then. It does so even if that revision has since been compacted away, or is 0,
            // which should mean the latest. The cache lasts for ten compactions or until a restart.
            return Ok(());
        }
        self.note(name, message);
        self.calls += 1;
        let at = self.calls / 7;
        let (etcd, cored) = zip(
            self.etcd.client.call(at, name, message),
            self.cored.client.call(at, name, message),
        )
        .await;
        let (etcd, cored) = (comparable(name, message, etcd), comparable(name, message, cored));
        self.compare(&etcd, &cored)?;
        let revision = number(&etcd["messages"][0]["header"]["revision"]);
        self.known.revision = self.known.revision.max(revision);
        if name == "KV/Compact" && revision > 0 {
            let compacted = pb::CompactionRequest::decode(message).expect("just encoded").revision;
            self.digested.push(compacted);
            self.compacted(compacted);
        }
        Ok(())
    }

    /// A compaction removes versions that later events would contain, and may cancel watchers that
    /// still read the history. So compare all events first, and cancel these watchers.
    async fn prepare_compaction(&mut self) -> Result<(), Box<Difference>> {
        self.settle().await?;
        for at in 0..STREAMS {
            let late = self.watched[at].iter().filter(|(_, watcher)| !watcher.caught_up);
            let late: Vec<i64> = late.map(|(id, _)| *id).collect();
            if self.protocol == Protocol::Gateway && !late.is_empty() {
                self.end_watch(at).await?;
            } else {
                self.cancel(at, late).await?;
            }
        }
        Ok(())
    }

    /// Removes compacted changes. If a key was written several times at the revision of the
    /// compaction, only the last version stays.
    fn compacted(&mut self, at: i64) {
        self.known.compacted = at;
        let mut kept: Vec<Change> = Vec::new();
        for change in self.log.drain(..).filter(|change| change.revision >= at) {
            if change.revision == at {
                kept.retain(|before| before.key != change.key);
            }
            kept.push(change);
        }
        self.log = kept;
    }

    async fn watch(&mut self, at: usize, message: pb::WatchRequest) -> Result<(), Box<Difference>> {
        let is_create = matches!(message.request_union, Some(RequestUnion::CreateRequest(_)));
        if self.protocol == Protocol::Gateway {
            if !is_create {
                return Ok(());
            }
            // A stream of the gateway accepts only one request.
            self.end_watch(at).await?;
        }
        if !is_create {
            // Compare all events first: those that are sent during a cancellation depend on timing.
            self.settle().await?;
        }
        let watched = &self.watched[at];
        if let Some(RequestUnion::ProgressRequest(_)) = message.request_union
            && watched.values().any(|watcher| !watcher.caught_up)
        {
            return Ok(());
        }
        let bytes = message.encode_to_vec();
        self.note("Watch/Watch", &bytes);
        zip(self.etcd.send(at, &bytes), self.cored.send(at, &bytes)).await;
        match message.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.created(at, &create).await,
            Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })) => {
                if self.watched[at].remove(&watch_id).is_some() {
                    self.compare_control(at).await?;
                }
                Ok(())
            }
            _ => {
                let watched = &self.watched[at];
                let gets_progress =
                    |watcher: &ExpectedWatcher| watcher.is_due(self.known) && !watcher.compacted;
                if !watched.is_empty() && watched.values().all(gets_progress) {
                    return self.compare_events(at, &[(ALL, 1)].into()).await;
                }
                // Neither server should respond to this progress request. Make sure that both have
                // processed it before later requests change their state: send an invalid request on
                // the same stream and wait for its rejection.
                let rejected = pb::WatchCreateRequest { start_revision: -1, ..Default::default() };
                let rejected = RequestUnion::CreateRequest(rejected);
                let bytes = pb::WatchRequest { request_union: Some(rejected) }.encode_to_vec();
                zip(self.etcd.send(at, &bytes), self.cored.send(at, &bytes)).await;
                self.compare_control(at).await.map(|_| ())
            }
        }
    }

    async fn created(
        &mut self,
        at: usize,
        create: &pb::WatchCreateRequest,
    ) -> Result<(), Box<Difference>> {
        let created = self.compare_control(at).await?;
        if created["canceled"] == true {
            return Ok(());
        }
        let key: &[u8] = if create.key.is_empty() { &[0] } else { &create.key };
        let has = |kind: FilterType| create.filters.contains(&(kind as i32));
        let start = create.start_revision;
        let KnownState { revision, compacted } = self.known;
        let watcher = ExpectedWatcher {
            range: KeyRange::from_request(key, &create.range_end),
            puts: !has(FilterType::Noput),
            deletes: !has(FilterType::Nodelete),
            start,
            next: if start == 0 { revision + 1 } else { start },
            compacted: start > 0 && start <= revision && start < compacted,
            caught_up: start == 0 || start > revision,
        };
        let id = number(&created["watch_id"]);
        for side in [&mut self.etcd, &mut self.cored] {
            let current = &mut side.listening(at).current;
            if watcher.caught_up {
                current.insert(id);
            } else {
                current.remove(&id);
            }
        }
        self.watched[at].insert(id, watcher);
        Ok(())
    }

    /// Cancels all watchers of a stream, which flushes any unexpected events, and closes it.
    async fn end_watch(&mut self, at: usize) -> Result<(), Box<Difference>> {
        if self.etcd.streams[at].is_none() {
            return Ok(());
        }
        self.settle().await?;
        if self.protocol == Protocol::Grpc {
            let all = self.watched[at].keys().copied().collect();
            self.cancel(at, all).await?;
            self.compare_events(at, &BTreeMap::new()).await?;
        }
        self.watched[at].clear();
        (self.etcd.streams[at], self.cored.streams[at]) = (None, None);
        Ok(())
    }

    async fn cancel(&mut self, at: usize, ids: Vec<i64>) -> Result<(), Box<Difference>> {
        for watch_id in ids {
            let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id });
            let cancel = pb::WatchRequest { request_union: Some(cancel) };
            Box::pin(self.watch(at, cancel)).await?;
        }
        Ok(())
    }

    /// Waits until every watcher has received all events up to the latest revision, and compares
    /// them.
    async fn settle(&mut self) -> Result<(), Box<Difference>> {
        self.read_changes().await;
        let KnownState { revision, .. } = self.known;
        for at in 0..STREAMS {
            if self.etcd.streams[at].is_none() {
                continue;
            }
            let owed = self.watched[at].iter_mut().map(|(id, watcher)| {
                let owed = watcher.expected_events(&self.log);
                watcher.caught_up |= owed > 0;
                (*id, owed)
            });
            let owed = owed.collect();
            self.compare_events(at, &owed).await?;
            for watcher in self.watched[at].values_mut() {
                watcher.next = watcher.next.max(revision + 1);
            }
        }
        Ok(())
    }

    /// Reads the changes up to the latest revision.
    async fn read_changes(&mut self) {
        while self.log.last().map_or(self.known.compacted.max(1), |last| last.revision)
            < self.known.revision
        {
            let owed = [(0, 1)].into();
            let events = self.changes.events(&owed).await.remove(&0).expect("etcd reports changes");
            self.log.extend(events.iter().map(|event| Change {
                revision: number(&event["kv"]["mod_revision"]),
                key: STANDARD.decode(event["kv"]["key"].as_str().expect("a key")).expect("base64"),
                deletes: event["type"] == "DELETE",
            }));
        }
    }

    async fn compare_control(&mut self, at: usize) -> Result<Value, Box<Difference>> {
        let (etcd, cored) = (self.etcd.listening(at), self.cored.listening(at));
        let (etcd, cored) = zip(etcd.control(), cored.control()).await;
        self.compare(&etcd, &cored)?;
        Ok(etcd)
    }

    async fn compare_events(
        &mut self,
        at: usize,
        owed: &BTreeMap<i64, usize>,
    ) -> Result<(), Box<Difference>> {
        let (etcd, cored) = (self.etcd.listening(at), self.cored.listening(at));
        let (etcd, cored) = zip(etcd.events(owed), cored.events(owed)).await;
        if etcd != cored {
            self.note_watch(at);
        }
        self.compare(&json!(etcd), &json!(cored))
    }

    fn compare(&self, etcd: &Value, cored: &Value) -> Result<(), Box<Difference>> {
        // For the gateway, compare the text so that field order matters.
        let same = match self.protocol {
            Protocol::Grpc => etcd == cored,
            Protocol::Gateway => {
                let [etcd, cored] = [etcd, cored].map(Value::to_string);
                etcd == cored
            }
        };
        let broken = etcd.get("broken").is_some();
        if same && !broken {
            return Ok(());
        }
        Err(Box::new(Difference { etcd: readable(etcd), cored: readable(cored) }))
    }

    fn note(&mut self, name: &str, message: &[u8]) {
        let (sent, request) =
            (sent_json(self.protocol, name, message), request_json(name, message));
        let path = if route(name).is_empty() { name } else { route(name) };
        self.transcript.push(format!("{path} {sent}\n    # {}", readable(&request)));
    }

    fn note_watch(&mut self, at: usize) {
        self.transcript.push(format!("(events of the watchers of stream {at})"));
    }
}

/// Creates a data directory with an empty store whose key space is split across several lanes. In a
/// directory that the server creates, lane 0 owns all keys until the load is high.
fn divide(command: &Command) {
    let flags = command.get_args().map(|flag| flag.to_str().expect("text").to_owned());
    let (config, _) = cored_config::read(flags, [], 1).expect("valid flags");
    let ranges = RANGES.map(|(start, lane)| (start.into(), LaneId(lane))).to_vec();
    let map = Control::Map { version: 1, ranges };
    let mut control = Vec::new();
    let map = Record::Control { at: Revision::FIRST.into(), control: map };
    redo::encode(&mut control, &map, Release::OLDEST);
    let (at, compacted) = (Revision::FIRST, Revision::NEVER);
    let beginning =
        InitialState { at, compacted, control, ..InitialState::of(&Default::default(), None) };
    restore(&config, beginning, |_| Ok::<_, Failure>(Default::default())).expect("a new directory");
}

fn hash_revision(message: &[u8]) -> i64 {
    pb::HashKvRequest::decode(message).expect("just encoded").revision
}

impl Side {
    async fn new(server: Server, protocol: Protocol, timeout: Duration) -> Side {
        let client = Client::connect(server.place.client, protocol, timeout).await;
        Side { _server: server, client, streams: Default::default() }
    }

    fn listening(&mut self, at: usize) -> &mut WatchStream {
        self.streams[at].as_mut().expect("an open stream")
    }

    /// Sends a message on a stream, and opens the stream if necessary.
    async fn send(&mut self, at: usize, message: &[u8]) {
        match &mut self.streams[at] {
            Some(listening) => listening.stream.send(message),
            closed => *closed = Some(WatchStream::new(self.client.watch(at, message).await)),
        }
    }
}

impl WatchStream {
    fn new(stream: Stream) -> WatchStream {
        WatchStream {
            stream,
            control: VecDeque::new(),
            events: BTreeMap::new(),
            current: BTreeSet::new(),
        }
    }

    /// The next response to a create or cancel request.
    async fn control(&mut self) -> Value {
        loop {
            if let Some(response) = self.control.pop_front() {
                return response;
            }
            if let Err(error) = self.read().await {
                return json!({"broken": error});
            }
        }
    }

    /// All events of this stream, as soon as each watcher has received the expected number.
    async fn events(&mut self, owed: &BTreeMap<i64, usize>) -> BTreeMap<i64, Vec<Value>> {
        while owed.iter().any(|(id, owed)| self.events.get(id).map_or(0, Vec::len) < *owed) {
            if let Err(error) = self.read().await {
                self.events.entry(ALL).or_default().push(json!({"broken": error}));
                break;
            }
        }
        std::mem::take(&mut self.events)
    }

    async fn read(&mut self) -> Result<(), String> {
        let mut response = self.stream.next().await?;
        without_identity(&mut response);
        let id = number(&response["watch_id"]);
        let is_control = response["created"] == true || response["canceled"] == true;
        let header = response["header"].clone();
        if let Some(Value::Array(events)) = response.get_mut("events") {
            if self.current.contains(&id) {
                for (position, event) in events.iter_mut().enumerate() {
                    event["response"] = json!({"header": header, "position": position});
                }
            }
            self.events.entry(id).or_default().append(events);
        } else if is_control && response.get("compact_revision").is_none() {
            self.control.push_back(response);
        } else {
            self.events.entry(id).or_default().push(response);
        }
        Ok(())
    }
}

impl ExpectedWatcher {
    /// Whether the latest revision has reached its start revision.
    fn is_due(&self, known: KnownState) -> bool {
        self.start <= known.revision
    }

    fn expected_events(&mut self, log: &[Change]) -> usize {
        if self.compacted {
            // Expect only the response about the compaction, once.
            return usize::from(std::mem::replace(&mut self.next, i64::MAX) != i64::MAX);
        }
        let wanted = |change: &&Change| {
            change.revision >= self.next
                && self.range.contains(&change.key)
                && if change.deletes { self.deletes } else { self.puts }
        };
        log.iter().filter(wanted).count()
    }
}
