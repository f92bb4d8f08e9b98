//! Engine tests. The harness runs all of a member's cores on one thread with in-memory logs, giving
//! each core turns until all are idle.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_store::limits::Limits;
use prost::Message as _;

mod admission;
mod alarms;
mod allowances;
mod auth;
mod auto_compact;
mod blocked;
mod checkpointing;
mod corruption;
mod cross_shard;
mod digests;
mod downgrade;
mod elections;
mod follower;
mod imports;
mod large_ranges;
mod large_revisions;
mod leases;
mod members;
mod pacing;
mod pages;
mod recovery;
mod roles;
mod saturation;
mod spreading;
mod tenants;
mod turns;
mod value_reads;
mod waits;

use cored_store::mvcc::ValueRead;
use cored_store::mvcc::build::MemorySink;
use cored_store::mvcc::checkpoint::{Checkpoint, CheckpointFile, CheckpointLoader, ValueSettings};
use cored_store::redo::Configuration;
use cored_store::types::{KeyRange, LeaseId};
use cored_store::watch::{Connection, HubConfig, StreamError, StreamId, WatchInput};

use super::*;
use crate::lane::Contradiction;
use crate::memory::Memory;
use crate::order::{Order, Quota};
use crate::replay::CheckpointState;
use crate::replay::tests::recover;
use crate::request::{Error, HashReply, Reply, ReplyBody, Request, RequestId};

struct Node {
    order: Arc<Order>,
    engines: Vec<Engine>,
    mesh: Vec<VecDeque<(CoreId, CoreMessage)>>,
    /// For each core, the effects of a role change, which belong to its next turn.
    effects: Vec<Effects>,
    /// Each lane's log records.
    log: Vec<Vec<(u8, Bytes)>>,
    /// For each core, the turns whose records are written but not yet reported as durable.
    written: Vec<VecDeque<u64>>,
    /// The reads of values that each core has requested. The harness runs none by itself.
    reads: VecDeque<(usize, ValueReadId, ValueRead)>,
    replies: BTreeMap<(u16, u64), Result<Reply, Error>>,
    /// The values of [`Effects::failed`].
    failed: Vec<(RequestId, Error)>,
    watch: Vec<(StreamId, pb::WatchResponse)>,
    /// The parts that have arrived of a stream's next response.
    partial_responses: BTreeMap<StreamId, Vec<u8>>,
    /// What each core learns in its next turn about the responses that were sent.
    sent_responses: Vec<(usize, Input)>,
    failed_streams: Vec<(StreamId, StreamError)>,
    log_events: Vec<LogEvent>,
    waits: Vec<RequestWait>,
    build: Option<Box<CheckpointBuild>>,
    /// The number of checkpoint builds requested. The harness runs none by itself.
    builds: usize,
    /// How often the engine asked to speed up a build.
    speedups: usize,
    /// How often the engine asked to raise `CORRUPT`, and the members whose checkpoints it
    repairs: Vec<u64>,
    /// The checkpoints that it asked to copy.
    copies: Vec<NeedsCheckpoint>,
    /// Whether the member has learned that it was removed.
    is_removed: bool,
    contradiction: Option<Contradiction>,
    /// Requests, responses and memberships sent to other members.
    sent: Vec<(u64, PeerMessage)>,
    /// Whether this member has requested a pre-vote.
    has_campaigned: bool,
    next: u64,
    now_ms: u64,
}

impl Node {
    fn new(cores: u16, lanes: u16) -> Node {
        Node::start(cores, lanes, vec![Vec::new(); usize::from(lanes)], None)
    }

    fn start(
        cores: u16,
        lanes: u16,
        log: Vec<Vec<(u8, Bytes)>>,
        checkpoint: Option<Arc<Checkpoint>>,
    ) -> Node {
        let node = Node::start_among(Configuration::single(1), cores, lanes, log, checkpoint);
        assert!(node.engines.iter().all(Engine::is_serving));
        node
    }

    /// Starts member 1 of a cluster.
    fn start_among(
        members: Configuration,
        cores: u16,
        lanes: u16,
        log: Vec<Vec<(u8, Bytes)>>,
        checkpoint: Option<Arc<Checkpoint>>,
    ) -> Node {
        let recovery = recover(log.clone(), &CheckpointState::default()).expect("a complete log");
        let order = Arc::new(Order::new(lanes, cores, recovery.start.at));
        let mut groups: Vec<Vec<_>> = (0..cores).map(|_| Vec::new()).collect();
        for (lane, recovered) in (0..).map(LaneId).zip(recovery.lanes) {
            groups[usize::from(lane.0 % cores)].push((lane, recovered));
        }
        let engines = (0..cores).map(CoreId).zip(groups).map(|(core, groups)| {
            Engine::new(Setup {
                core,
                cores,
                lanes,
                start: recovery.start.clone(),
                groups,
                checkpoint: checkpoint.clone(),
                log_bytes: 0,
                settings: EngineSettings {
                    session: 1,
                    first_term: 0,
                    member: 1,
                    order: Arc::clone(&order),
                    members: members.clone(),
                    checkpoint_bytes: u64::MAX,
                    scales_wal_limit: true,
                    memory: Memory::ample(u64::MAX),
                    raft_tick_ms: 100,
                    hub: HubConfig::default(),
                    priority: crate::lane::DEFAULT_PRIORITY,
                    auto_compaction: None,
                    limits: Limits::SMALL,
                },
            })
        });
        let engines = engines.collect();
        let mut node = Node {
            order,
            engines,
            mesh: (0..cores).map(|_| VecDeque::new()).collect(),
            effects: (0..cores).map(|_| Effects::default()).collect(),
            log,
            written: vec![VecDeque::new(); usize::from(cores)],
            reads: VecDeque::new(),
            replies: BTreeMap::new(),
            failed: Vec::new(),
            watch: Vec::new(),
            partial_responses: BTreeMap::new(),
            sent_responses: Vec::new(),
            failed_streams: Vec::new(),
            log_events: Vec::new(),
            waits: Vec::new(),
            build: None,
            builds: 0,
            speedups: 0,
            repairs: Vec::new(),
            copies: Vec::new(),
            is_removed: false,
            contradiction: None,
            sent: Vec::new(),
            has_campaigned: false,
            next: 1,
            now_ms: 0,
        };
        node.settle();
        node
    }

    fn restart(self) -> Node {
        let (cores, lanes) = (self.engines.len() as u16, self.log.len() as u16);
        Node::start(cores, lanes, self.log, None)
    }

    /// Runs a turn. If the role must change, the other cores run their last turns, and it does.
    fn turn(&mut self, core: usize, inputs: Vec<Input>) {
        self.turn_alone(core, inputs);
        if self.engines[core].wants_role_change() {
            self.change_role();
        }
    }

    fn change_role(&mut self) {
        for core in 0..self.engines.len() {
            if !self.engines[core].wants_role_change() {
                self.turn_alone(core, Vec::new());
            }
        }
        let cores = self.engines.iter_mut().zip(&mut self.effects).zip(&mut self.mesh);
        let changes: Vec<_> = cores
            .map(|((engine, fx), mesh)| engine.leave_role(mesh.drain(..).collect(), fx))
            .collect();
        for ((engine, fx), change) in self.engines.iter_mut().zip(&mut self.effects).zip(changes) {
            engine.enter_role(change, self.now_ms, fx);
        }
    }

    fn turn_alone(&mut self, core: usize, inputs: Vec<Input>) {
        let engine = &mut self.engines[core];
        let mut fx = std::mem::take(&mut self.effects[core]);
        engine.begin();
        for (from, message) in self.mesh[core].drain(..) {
            engine.step(Input::Mesh(from, message), self.now_ms, &mut fx);
        }
        let sent =
            self.sent_responses.extract_if(.., |(of, _)| *of == core).map(|(_, input)| input);
        for input in sent.chain(inputs) {
            engine.step(input, self.now_ms, &mut fx);
        }
        engine.flush(self.now_ms, &mut fx);
        for (lane, stored) in fx.records {
            let bytes = [&stored.head[..], &stored.body].concat();
            self.log[usize::from(lane.0)].push((stored.kind as u8, bytes.into()));
        }
        self.written[core].extend(fx.turn);
        self.reads.extend(fx.reads.into_iter().map(|(id, read)| (core, id, read)));
        self.log_events.extend(fx.log_events);
        self.waits.extend(fx.waits);
        for effect in fx.rare {
            match effect {
                Effect::Fail(upto, error) => self.failed.push((upto, error)),
                Effect::FailedWatch(stream, error) => self.failed_streams.push((stream, error)),
                Effect::Removed => self.is_removed = true,
                Effect::Contradiction(found) => self.contradiction = Some(found),
                Effect::Background(BackgroundWork::Build(build)) => {
                    self.builds += 1;
                    self.build = Some(build);
                }
                Effect::Background(BackgroundWork::Hurry(1..)) => self.speedups += 1,
                Effect::Background(BackgroundWork::Repair(peer)) => self.repairs.push(peer),
                Effect::Background(BackgroundWork::CatchUp(copy)) => self.copies.push(copy),
                _ => {}
            }
        }
        let is_seen = |message: &PeerMessage| {
            use PeerMessage::{Forward, Members, Reply};
            matches!(message, Forward { .. } | Reply { .. } | Members(_))
        };
        self.has_campaigned |= fx.peers.iter().any(|(_, message)| {
            let pre_vote = raft::eraftpb::MessageType::MsgRequestPreVote;
            matches!(message, PeerMessage::Raft(_, message) if message.msg_type == pre_vote)
        });
        self.sent.extend(fx.peers.into_iter().filter(|(_, message)| is_seen(message)));
        for (to, message) in fx.mesh {
            self.mesh[usize::from(to.0)].push_back((CoreId(core as u16), message));
        }
        for (id, reply) in fx.replies {
            let before = self.replies.insert((core as u16, id.number), reply);
            assert!(before.is_none(), "replied twice");
        }
        for (stream, responses) in fx.watch {
            let sent = WatchInput::Sent { bytes: responses.memory_bytes(), window_bytes: 1 << 20 };
            self.sent_responses.push((core, Input::Watch(stream, sent)));
            let part = responses.part();
            for bytes in responses.into_messages() {
                let message = self.partial_responses.entry(stream).or_default();
                message.extend(bytes);
                if part.is_none_or(|part| part.message_bytes as usize == message.len()) {
                    let response = pb::WatchResponse::decode(Bytes::from(std::mem::take(message)));
                    self.watch.push((stream, response.expect("well encoded")));
                }
            }
        }
    }

    /// Runs a turn in which everything that the core has written becomes durable.
    fn persist_and_turn(&mut self, core: usize) {
        let persisted = self.written[core].drain(..).map(Input::Persisted).collect();
        self.turn(core, persisted);
    }

    fn settle(&mut self) {
        for _ in 0..100_000 {
            let before = self.order.watermark();
            for core in 0..self.engines.len() {
                self.persist_and_turn(core);
            }
            // A core that advances the watermark wakes the cores waiting for it.
            let quiet = self.order.watermark() == before
                && self.sent_responses.is_empty()
                && self.mesh.iter().all(VecDeque::is_empty)
                && self.written.iter().all(VecDeque::is_empty)
                && !self.engines.iter().any(Engine::wants_turn);
            if quiet {
                return;
            }
        }
        panic!("the cores never run out of work");
    }

    fn send(&mut self, core: usize, request: Request) -> (u16, u64) {
        let id = self.next;
        self.next += 1;
        self.turn(core, vec![Input::Request(RequestId::of_member(id), request)]);
        (core as u16, id)
    }

    fn call(&mut self, core: usize, request: Request) -> Result<Reply, Error> {
        let id = self.send(core, request);
        self.settle();
        self.replies.remove(&id).expect("a reply")
    }

    fn put(&mut self, core: usize, key: &str, value: &str) -> i64 {
        self.put_leased(core, key, value, 0).expect("a put")
    }

    fn put_leased(
        &mut self,
        core: usize,
        key: &str,
        value: &str,
        lease: i64,
    ) -> Result<i64, Error> {
        let (key, value) = (key.to_owned().into(), value.to_owned().into());
        let put = pb::PutRequest { key, value, lease, ..Default::default() };
        self.call(core, Request::Put(put)).map(|reply| reply.revision.0)
    }

    fn range(
        &mut self,
        core: usize,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Error> {
        let response = self.call(core, Request::Range(request))?;
        let ReplyBody::Range(reply) = response.body else { panic!("not a range reply") };
        let mut response = pb::RangeResponse::decode(reply.kvs.freeze()).expect("well encoded");
        response.count = reply.count;
        response.more = reply.more;
        Ok(response)
    }

    /// All keys, as `key=value@mod_revision`.
    fn all(&mut self, core: usize) -> String {
        let response = self.range(core, everything()).expect("a range");
        let kvs = response.kvs.iter().map(|kv| {
            let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
            format!("{}={}@{}", text(&kv.key), text(&kv.value), kv.mod_revision)
        });
        kvs.collect::<Vec<_>>().join(" ")
    }

    fn move_range(&mut self, start: &str, end: Option<&str>, to: u16) {
        let end = end.map(|end| end.as_bytes().to_vec());
        let range = KeyRange { start: start.as_bytes().to_vec(), end };
        self.turn(0, vec![Input::Move { range, to: LaneId(to) }]);
    }

    /// Completes the requested checkpoint.
    fn finish_build(&mut self) {
        let build = self.build.take().expect("a requested build");
        self.turn(0, vec![Input::Built(Some(build_checkpoint(&build)))]);
        self.settle();
    }

    fn tick(&mut self, ms: u64) {
        self.now_ms += ms;
        for core in 0..self.engines.len() {
            self.turn(core, vec![Input::Tick { logged_bytes: 0, busy_us: 0, turns_us: 0 }]);
        }
        self.settle();
    }
}

fn everything() -> pb::RangeRequest {
    pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

fn put_op(key: &str, lease: i64) -> pb::RequestOp {
    let (key, value) = (key.to_owned().into(), "t".into());
    let put = pb::PutRequest { key, value, lease, ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

/// Builds the requested checkpoint, without a cache.
fn build_checkpoint(build: &CheckpointBuild) -> Arc<Checkpoint> {
    build_checkpoint_with(build, |_| ())
}

/// Like [`build_checkpoint`]. `corrupt_file` may corrupt its file.
fn build_checkpoint_with(
    build: &CheckpointBuild,
    corrupt_file: impl FnOnce(&mut [u8]),
) -> Arc<Checkpoint> {
    let (settings, previous) = (ValueSettings::default(), build.checkpoint.as_deref());
    let last = previous.and_then(|checkpoint| checkpoint.files().keys().last());
    let mut file = MemorySink::new(last.map_or(1, |last| last.checkpoint + 1));
    let contents = build.contents(&mut file, &settings, u64::MAX).expect("memory has no errors");
    corrupt_file(&mut file.bytes);
    let file: Arc<dyn CheckpointFile> = Arc::new(file.bytes);
    let loader = CheckpointLoader::new(build.at.revision, contents, (&settings, previous), &|_| {
        Ok(file.clone())
    });
    Arc::new(loader.and_then(CheckpointLoader::finish).expect("valid rows"))
}

fn two() -> Node {
    let mut node = Node::new(2, 2);
    node.move_range("m", None, 1);
    node.settle();
    assert_eq!(node.engines[1].core.control.map.lane_of(b"x"), LaneId(1));
    node
}

#[test]
fn puts_are_read_back_on_every_core_and_after_a_restart() {
    let mut node = two();
    assert_eq!(node.put(0, "a", "1"), 2);
    assert_eq!(node.put(0, "x", "2"), 3);
    assert_eq!(node.put(1, "a", "3"), 4);
    assert_eq!(node.all(0), "a=3@4 x=2@3");
    assert_eq!(node.all(1), "a=3@4 x=2@3");
    let mut node = node.restart();
    assert_eq!(node.all(1), "a=3@4 x=2@3");
    assert_eq!(node.put(1, "y", "4"), 5);
}

#[test]
fn a_limit_applies_across_shards_but_not_to_the_count() {
    let mut node = two();
    for key in ["a", "b", "x", "y"] {
        node.put(0, key, key);
    }
    let request = pb::RangeRequest { limit: 3, ..everything() };
    let response = node.range(1, request).expect("a range");
    assert_eq!((response.kvs.len(), response.count, response.more), (3, 4, true));
    let request = pb::RangeRequest {
        sort_order: pb::range_request::SortOrder::Descend as i32,
        limit: 1,
        ..everything()
    };
    let response = node.range(0, request).expect("a range");
    assert_eq!((&response.kvs[0].key[..], response.more), (&b"y"[..], true));
}

#[test]
fn a_transaction_across_shards_is_one_revision() {
    let mut node = two();
    node.put(0, "x", "0");
    let success = vec![put_op("a", 0), put_op("x", 0)];
    let txn = pb::TxnRequest { success, ..Default::default() };
    let response = node.call(1, Request::Txn(txn)).expect("a transaction");
    assert_eq!(response.revision, Revision(3));
    assert_eq!(node.all(0), "a=t@3 x=t@3");
    let delete = pb::DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: true };
    let response = node.call(0, Request::DeleteRange(delete)).expect("a delete");
    let ReplyBody::DeleteRange(reply) = response.body else { panic!("a delete") };
    assert_eq!((reply.deleted, reply.prev_kvs.len()), (2, 2));
    assert_eq!(node.all(1), "");
    let mut node = node.restart();
    assert_eq!(node.all(1), "");
    assert_eq!(node.put(0, "z", "1"), 5);
}

#[test]
fn a_revision_lost_in_one_lane_voids_later_ones_in_other_lanes() {
    let mut node = two();
    node.put(0, "a", "1");
    node.put(0, "x", "2");
    let kept = node.log[0].len();
    node.put(0, "a", "3");
    node.put(0, "x", "4");
    // Lane 0 loses revision 4. Lane 1 still has revision 5, which is void, because 4 is missing.
    node.log[0].truncate(kept);
    let mut node = node.restart();
    assert_eq!(node.all(0), "a=1@2 x=2@3");
    assert_eq!(node.put(1, "b", "5"), 4, "a void revision is used again");
    let mut node = node.restart();
    assert_eq!(node.all(0), "a=1@2 b=5@4 x=2@3");
}

#[test]
fn compaction_hides_history_immediately_and_survives_a_restart() {
    let mut node = two();
    for n in 0..5 {
        node.put(0, "a", &n.to_string());
    }
    let compact = |revision| Request::Compact { revision, physical: true };
    node.call(1, compact(4)).expect("compacted");
    let rejected = |node: &mut Node, revision| node.call(0, compact(revision)).err();
    use cored_store::txn::TxnError;
    assert_eq!(rejected(&mut node, 4), Some(Error::Rejected(TxnError::Compacted)));
    assert_eq!(rejected(&mut node, 99), Some(Error::Rejected(TxnError::FutureRevision)));
    let old = pb::RangeRequest { revision: 3, ..everything() };
    assert!(node.range(0, old.clone()).is_err());
    assert_eq!(node.range(0, pb::RangeRequest { revision: 4, ..old.clone() }).unwrap().count, 1);
    let mut node = node.restart();
    assert!(node.range(1, old).is_err());
    assert_eq!(node.all(1), "a=4@6");
}

/// The log is long enough that the next epoch starts while it is still being applied.
#[test]
fn a_long_log_is_fully_recovered() {
    let mut node = Node::new(1, 1);
    for n in 0..20 {
        node.put(0, &format!("key{n:02}"), &"v".repeat(100));
    }
    let before = node.all(0);
    let mut node = node.restart().restart();
    assert_eq!(node.all(0), before);
    assert_eq!(node.put(0, "a", "1"), 22);
}

#[test]
fn requests_follow_their_keys_while_a_range_moves() {
    let mut node = two();
    let mut expected = BTreeMap::new();
    for n in 0..200 {
        let key = format!("{}{n}", ["a", "k", "p", "z"][n % 4]);
        node.put(n % 2, &key, "0");
        expected.insert(key, 0);
    }
    for round in 1..=6_u16 {
        let (start, end) = [("k", Some("q")), ("a", Some("m")), ("", None)][usize::from(round % 3)];
        node.move_range(start, end, round % 2);
        let mut ids = Vec::new();
        for key in expected.keys() {
            let value = round.to_string();
            let put = pb::PutRequest {
                key: key.clone().into(),
                value: value.into(),
                ..Default::default()
            };
            ids.push(node.send(ids.len() % 2, Request::Put(put)));
        }
        node.settle();
        ids.iter().for_each(|id| assert!(node.replies.remove(id).expect("a reply").is_ok()));
        expected.values_mut().for_each(|value| *value = round);
        let response = node.range(1, everything()).expect("a range");
        assert_eq!(response.count as usize, expected.len());
        for (kv, (key, value)) in response.kvs.iter().zip(&expected) {
            assert_eq!(kv.key, key.as_bytes());
            assert_eq!(kv.value, value.to_string());
            assert_eq!(kv.version, i64::from(round) + 1);
        }
    }
    let before = node.all(0);
    assert_eq!(node.restart().all(1), before);
}

#[test]
fn a_rerouted_write_is_not_throttled_twice() {
    let mut node = two();
    node.put(0, "a", "1");
    node.turn(0, vec![Input::Memory(Memory { is_short: true, ..Memory::ample(u64::MAX) })]);
    node.tick(10);
    node.move_range("a", Some("m"), 1);
    let value = "v".repeat(1 << 20).into();
    let put = pb::PutRequest { key: "a".into(), value, ..Default::default() };
    let put = node.send(0, Request::Put(put));
    node.settle();
    node.replies.remove(&put).expect("an immediate reply").expect("written");
}

#[test]
fn members_notice_different_values_that_hash_kv_does_not() {
    let hashes = |text: &str| {
        let mut node = two();
        let value = [text.as_bytes(), &crc32c::crc32c(text.as_bytes()).to_le_bytes()].concat();
        let put = pb::PutRequest { key: "a".into(), value: value.into(), ..Default::default() };
        node.call(0, Request::Put(put)).expect("written");
        [Request::HashKv { revision: 0 }, Request::HashContent { revision: 0 }]
            .map(|request| node.call(0, request).expect("a digest").typed::<HashReply>().body.hash)
    };
    let [hash_kv, content] = hashes("one");
    let [other_hash_kv, other_content] = hashes("two");
    assert_eq!(hash_kv, other_hash_kv);
    assert_ne!(content, other_content);
}

#[test]
fn the_digest_matches_etcd() {
    let mut node = two();
    let hash = |node: &mut Node| {
        let reply = node.call(1, Request::HashKv { revision: 0 }).expect("a digest");
        let ReplyBody::Hash(HashReply { hash, compact_revision, .. }) = reply.body else {
            panic!("a digest")
        };
        (hash, compact_revision)
    };
    assert_eq!(hash(&mut node), (1_084_519_789, -1));
    node.put(0, "a", "1");
    assert_eq!(hash(&mut node), (2_587_454_935, -1));
    let delete = pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
    node.call(0, Request::DeleteRange(delete)).expect("a delete");
    assert_eq!(hash(&mut node), (3_520_211_144, -1));
}

#[test]
fn a_large_digest_does_not_block_other_requests() {
    let mut node = Node::new(1, 1);
    for key in 0..200 {
        node.put(0, &key.to_string(), "");
    }
    let digest = node.send(0, Request::HashKv { revision: 0 });
    let put = pb::PutRequest { key: "a".into(), ..Default::default() };
    let put = node.send(0, Request::Put(put));
    node.persist_and_turn(0);
    assert!(node.replies.contains_key(&put) && !node.replies.contains_key(&digest));
    node.settle();
    assert!(node.replies[&digest].is_ok());
}

#[test]
fn a_watch_receives_every_revision_exactly_once() {
    let mut node = two();
    node.put(0, "a", "1");
    let create = pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: 2,
        ..Default::default()
    };
    let union = pb::watch_request::RequestUnion::CreateRequest(create);
    let request = pb::WatchRequest { request_union: Some(union) };
    let stream = StreamId(1);
    node.turn(1, vec![Input::Watch(stream, WatchInput::Open(Connection::new(1, 1, None)))]);
    node.turn(1, vec![Input::Watch(stream, WatchInput::Request(request))]);
    node.settle();
    node.put(0, "x", "2");
    node.put(1, "a", "3");
    node.move_range("a", Some("z"), 1);
    node.put(1, "a", "4");
    node.settle();
    let events: Vec<i64> = node
        .watch
        .iter()
        .flat_map(|(_, response)| &response.events)
        .map(|event| event.kv.as_ref().expect("a key").mod_revision)
        .collect();
    assert!(node.watch[0].1.created);
    assert_eq!(events, [2, 3, 4, 5]);
}
