//! Operations that wait for values from the disk. There is no cache, so each use needs a read.

use cored_store::format_version::Release;
use cored_store::txn::TxnError;
use cored_store::work::BYTES_PER_KEY;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};

use super::*;
use crate::request::{Slice, SliceOutput};

fn value(key: &str) -> String {
    format!("{key:200}")
}

/// A node with two shards, and the values of `keys` on the disk. No two can share a read.
pub(super) fn stored(keys: &[&str]) -> Node {
    let mut node = two();
    // The cluster version advances to the release that has segments.
    node.turn(0, vec![Input::Release { member: 1, release: Release::OWN }]);
    node.tick(100);
    for key in keys {
        node.put(0, key, &value(key));
        node.put(0, "~", &"-".repeat(20_000));
    }
    node.send(0, Request::Checkpoint);
    node.settle();
    node.finish_build();
    node
}

impl Node {
    /// Carries out the oldest read.
    fn read_next(&mut self) {
        let (core, id, read) = self.reads.pop_front().expect("a read");
        self.turn(core, vec![Input::Read(id, Some(read.run().expect("intact")))]);
        self.settle();
    }

    /// Sends a request that must wait for the disk.
    fn park(&mut self, request: Request) -> (u16, u64) {
        let id = self.send(0, request);
        self.settle();
        assert!(!self.replies.contains_key(&id) && !self.reads.is_empty());
        id
    }

    /// Carries out reads until the request has a reply.
    pub(super) fn resume(&mut self, id: (u16, u64)) -> Reply {
        while !self.replies.contains_key(&id) {
            self.read_next();
        }
        self.replies.remove(&id).expect("a reply").expect("a success")
    }
}

fn range(key: &'static str, range_end: &'static str) -> Request {
    let (key, range_end) = (key.into(), range_end.into());
    Request::Range(pb::RangeRequest { key, range_end, ..Default::default() })
}

fn values(reply: Reply) -> Vec<Bytes> {
    let ReplyBody::Range(rows) = reply.body else { panic!("not a range reply") };
    let response = pb::RangeResponse::decode(rows.kvs.freeze()).expect("well encoded");
    response.kvs.into_iter().map(|kv| kv.value).collect()
}

fn replace(key: &'static str) -> Request {
    Request::Put(pb::PutRequest { key: key.into(), prev_kv: true, ..Default::default() })
}

fn previous(reply: Reply) -> Bytes {
    let ReplyBody::Put(put) = reply.body else { panic!("not a put reply") };
    put.prev_kv.expect("a previous version").value
}

#[test]
fn a_range_waits_for_its_values() {
    let mut node = stored(&["a", "b", "x"]);
    for (end, keys) in [("", &["a"][..]), ("c", &["a", "b"]), ("z", &["a", "b", "x"])] {
        let id = node.park(range("a", end));
        assert_eq!(values(node.resume(id)), keys.iter().map(|it| value(it)).collect::<Vec<_>>());
    }
    let keys = node.range(0, pb::RangeRequest { keys_only: true, ..everything() });
    assert_eq!((keys.expect("it needs no value").kvs.len(), node.reads.len()), (4, 0));
}

#[test]
fn only_the_request_that_needs_a_value_reports_a_wait() {
    let mut node = stored(&["a", "x"]);
    let compare = vec![pb::Compare {
        key: "x".into(),
        target: CompareTarget::Value as i32,
        target_union: Some(TargetUnion::Value(value("x").into())),
        ..Default::default()
    }];
    let txn = pb::TxnRequest { compare, success: vec![put_op("b", 0)], failure: vec![] };
    for request in [range("x", ""), range("b", "y"), Request::Txn(txn), replace("x")] {
        let id = node.park(request);
        assert_eq!(node.take_waits(), [(id, Some(WaitCause::Value))]);
        node.put(1, "z", "");
        node.resume(id);
        assert_eq!(node.take_waits(), [(id, None)]);
    }
}

#[test]
fn a_parked_write_takes_no_position_and_delays_no_other() {
    let mut node = stored(&["a", "b"]);
    let before = node.order.position();
    let [first, second] = ["a", "b"].map(|key| node.park(replace(key)));
    assert_eq!(node.order.position(), before);
    assert_eq!(node.put(0, "b", "newer"), before.revision.0 + 1);
    let [first, second] = [first, second].map(|id| node.resume(id));
    assert_eq!([first.revision.0, second.revision.0], [2, 3].map(|n| before.revision.0 + n));
    assert_eq!([first, second].map(previous), [value("a"), "newer".to_owned()]);
}

#[test]
fn a_comparison_waits_for_the_value() {
    let mut node = stored(&["a", "b"]);
    // A write to "x" makes it a transaction across shards.
    for (written, expected) in [("c", "a"), ("c", "b"), ("x", "a"), ("x", "b")] {
        let compare = vec![pb::Compare {
            key: "a".into(),
            target: CompareTarget::Value as i32,
            target_union: Some(TargetUnion::Value(value(expected).into())),
            ..Default::default()
        }];
        let txn = pb::TxnRequest { compare, success: vec![put_op(written, 0)], failure: vec![] };
        let before = node.order.position().revision.0;
        let id = node.park(Request::Txn(txn));
        let Reply { revision, body: ReplyBody::Txn(txn) } = node.resume(id) else {
            panic!("a txn")
        };
        assert_eq!(txn.succeeded, expected == "a");
        assert_eq!(revision.0, before + i64::from(txn.succeeded));
    }
}

#[test]
fn a_watcher_waits_for_the_previous_value_but_the_write_does_not() {
    let mut node = stored(&["a"]);
    let create = pb::WatchCreateRequest { key: "a".into(), prev_kv: true, ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let inputs = [
        WatchInput::Open(Connection::new(1, 1, None)),
        WatchInput::Request(pb::WatchRequest { request_union }),
    ];
    node.turn(1, inputs.map(|input| Input::Watch(StreamId(1), input)).into());
    node.settle();
    node.put(0, "a", "1");
    node.put(0, "a", "2");
    let previous = |node: &Node| -> Vec<Bytes> {
        let events = node.watch.iter().flat_map(|(_, response)| &response.events);
        events.map(|event| event.prev_kv.clone().expect("a previous version").value).collect()
    };
    assert!(previous(&node).is_empty());
    node.read_next();
    assert_eq!(previous(&node), [value("a"), "1".to_owned()]);
}

#[test]
fn a_failed_read_fails_only_its_request() {
    let mut node = stored(&["a", "b"]);
    for request in [range("a", ""), replace("a")] {
        let before = node.order.position();
        let [failed, other] = [request, range("b", "")].map(|request| node.park(request));
        let (core, id, _) = node.reads.pop_front().expect("a read");
        node.turn(core, vec![Input::Read(id, None)]);
        node.settle();
        assert_eq!(node.replies.remove(&failed).expect("a reply").err(), Some(Error::Corrupt));
        assert_eq!(values(node.resume(other)), [value("b")]);
        node.tick(100);
        assert_eq!(node.order.position(), before, "there is no write and no alarm");
    }
}

#[test]
fn a_small_read_is_not_queued_behind_a_large_one() {
    let mut node = stored(&["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"]);
    let [large, small] = [range("a", "l"), range("l", "")].map(|request| node.park(request));
    assert_eq!(node.reads.len(), Limits::SMALL.value_reads);
    (0..=Limits::SMALL.value_reads).for_each(|_| node.read_next());
    assert!(node.replies.contains_key(&small) && !node.replies.contains_key(&large));
    assert_eq!(values(node.resume(large)).len(), 11);
}

/// Each turn resumes one waiter, so the others are still waiting when its value arrives.
#[test]
fn writes_that_waited_for_a_latch_do_not_displace_each_other() {
    let mut node = stored(&["a", "x"]);
    let limits = cored_store::limits::Limits { turn_work_keys: 1, ..node.engines[0].core.limits };
    node.engines[0].core.turn.meter = crate::engine::core::work::TurnMeter::new(&limits);
    let compare = pb::Compare { key: "a".into(), range_end: "y".into(), ..Default::default() };
    node.send(0, Request::Txn(pb::TxnRequest { compare: vec![compare], ..Default::default() }));
    // It now holds its latch here, and waits for core 1.
    (0..5).for_each(|_| node.turn(0, Vec::new()));
    let writes = [(); 3].map(|()| node.send(0, replace("a")));
    assert!(node.reads.is_empty(), "they wait for the latch");
    for _ in 0..100 {
        node.persist_and_turn(1);
        match node.reads.pop_front() {
            Some((_, id, read)) => node.turn(0, vec![Input::Read(id, read.run().ok())]),
            None => node.persist_and_turn(0),
        }
    }
    assert!(writes.iter().all(|id| node.replies.contains_key(id)));
}

const MANY_KEYS: [&str; 10] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];

#[test]
fn large_operations_share_a_budget_and_small_ones_pass_them() {
    let mut node = stored(&MANY_KEYS);
    node.engines[0].core.limits.value_reads = 100;
    node.engines[0].core.limits.held_value_bytes = 3000;
    let large = [(); 3].map(|()| node.park(range("a", "k")));
    assert_eq!(node.reads.len(), MANY_KEYS.len(), "only the first has begun");
    node.park(range("a", ""));
    assert_eq!(node.reads.len(), MANY_KEYS.len() + 1);
    for id in large {
        assert_eq!(values(node.resume(id)).len(), MANY_KEYS.len());
    }
}

#[test]
fn a_transaction_may_compare_more_values_than_it_can_hold() {
    let mut node = stored(&MANY_KEYS);
    node.engines[0].core.limits.held_value_bytes = 500;
    let compare = vec![pb::Compare {
        key: "a".into(),
        range_end: "k".into(),
        result: pb::compare::CompareResult::NotEqual as i32,
        target: CompareTarget::Value as i32,
        target_union: Some(TargetUnion::Value("other".into())),
    }];
    let txn = pb::TxnRequest { compare, success: vec![put_op("a", 0)], failure: vec![] };
    let id = node.park(Request::Txn(txn));
    let blocked = node.send(0, Request::Put(pb::PutRequest { key: "b".into(), ..<_>::default() }));
    node.settle();
    assert!(!node.replies.contains_key(&blocked), "the transaction holds latches");
    let ReplyBody::Txn(txn) = node.resume(id).body else { panic!("a txn") };
    assert!(txn.succeeded && node.replies.contains_key(&blocked));
}

const LARGE_BYTES: usize = 2_500_000;

/// The value of `key` in `round`. No two of its parts are equal.
fn large_value(key: &str, round: usize) -> Bytes {
    (0..LARGE_BYTES / 1000).map(|n| format!("{key}{round}{n:998}")).collect::<String>().into()
}

/// A node whose shards have large values on the disk. Each of two revisions has written all `keys`.
fn with_large_values(keys: &[&str]) -> (Node, i64) {
    let mut node = stored(&[]);
    let mut revision = 0;
    for round in 0..2 {
        let put = |key: &&str| {
            let value = large_value(key, round);
            let put = pb::PutRequest { key: key.to_string().into(), value, ..Default::default() };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
        };
        let txn = pb::TxnRequest { success: keys.iter().map(put).collect(), ..Default::default() };
        revision = node.call(0, Request::Txn(txn)).expect("written").revision.0;
    }
    node.send(0, Request::Checkpoint);
    node.settle();
    node.finish_build();
    (node, revision)
}

impl Node {
    /// Carries out all reads, and returns their size. Without a cache, that is all that was encoded.
    fn read_all(&mut self) -> usize {
        let mut bytes = 0;
        while let Some((_, _, read)) = self.reads.front() {
            bytes += read.bytes() as usize;
            self.read_next();
        }
        bytes
    }
}

#[test]
fn a_watcher_of_large_events_reads_about_what_it_is_sent() {
    let keys = ["a", "x", "b"];
    let (mut node, start_revision) = with_large_values(&keys);
    for (stream, (prev_kv, fragment)) in (0..).zip([(true, false), (true, true), (false, false)]) {
        let pb::RangeRequest { key, range_end, .. } = everything();
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            prev_kv,
            fragment,
            ..<_>::default()
        };
        node.watch.clear();
        large_revisions::watch(&mut node, stream, create);
        let read_bytes = node.read_all();
        let events = Vec::from_iter(node.watch.iter().flat_map(|(_, response)| &response.events));
        assert_eq!(events.len(), keys.len());
        for (event, key) in events.into_iter().zip(keys) {
            assert!(event.kv.as_ref().expect("a key").value == large_value(key, 1));
            let previous = event.prev_kv.as_ref().map(|kv| kv.value.clone());
            assert!(previous == prev_kv.then(|| large_value(key, 0)));
        }
        let sent_bytes = keys.len() * LARGE_BYTES * if prev_kv { 2 } else { 1 };
        assert!(read_bytes < sent_bytes / 4 * 5, "{read_bytes} were read for {sent_bytes}");
    }
}

#[test]
fn a_large_row_that_is_sent_in_parts_is_read_about_once() {
    let (mut node, _) = with_large_values(&["a"]);
    let reply = node.call(0, range("a", "")).expect("it needs no value yet");
    let ReplyBody::LargeRange(large) = reply.body else { panic!("not a large range") };
    let mut kvs = Vec::new();
    let mut read_bytes = 0;
    loop {
        let output = SliceOutput::Excerpt(kvs.len()..kvs.len() + 200_000);
        let slice = Slice { output, ..large.slice(KeyRange::single(b"a")) };
        let id = node.park(Request::Slice(Box::new(slice)));
        read_bytes += node.read_all();
        let ReplyBody::Slice(sliced) = node.resume(id).body else { panic!("not a slice") };
        kvs.extend_from_slice(&sliced.kvs);
        if sliced.unfinished.is_empty() {
            break;
        }
        assert_eq!((sliced.rows, sliced.next.as_deref()), (0, Some(&b"a"[..])));
    }
    let response = pb::RangeResponse::decode(&kvs[..]).expect("well encoded");
    assert!(response.kvs[0].value == large_value("a", 1));
    assert!(read_bytes < LARGE_BYTES / 4 * 5, "{read_bytes}");
}

const VALUE_BYTES: u64 = 2000;

/// A node whose two shards have the keys `a000` to `a099` and `x000` to `x099` on the disk. `gap_bytes`
/// of history lie between two neighbors.
fn stored_ranges(gap_bytes: usize) -> Node {
    let mut node = two();
    node.turn(0, vec![Input::Release { member: 1, release: Release::OWN }]);
    node.tick(100);
    for prefix in ["a", "x"] {
        for n in 0..100 {
            let key = format!("{prefix}{n:03}");
            if gap_bytes > 0 {
                node.put(0, &key, &"-".repeat(gap_bytes));
            }
            node.put(0, &key, &"v".repeat(VALUE_BYTES as usize));
        }
    }
    node.send(0, Request::Checkpoint);
    node.settle();
    node.finish_build();
    node
}

/// Compares the values from the key `from` on with `"w"`. Only `Less` holds.
fn values_from(from: &str, result: CompareResult) -> pb::Compare {
    pb::Compare {
        key: from.to_owned().into(),
        range_end: "y".into(),
        result: result as i32,
        target: CompareTarget::Value as i32,
        target_union: Some(TargetUnion::Value("w".into())),
    }
}

fn nested(compare: Vec<pb::Compare>) -> pb::RequestOp {
    let txn = pb::TxnRequest { compare, ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestTxn(txn)) }
}

/// What a request has needed from the disk.
struct DiskUse {
    reply: Result<Reply, Error>,
    values: u64,
    reads: usize,
}

impl Node {
    fn disk_use(&mut self, txn: pb::TxnRequest) -> DiskUse {
        let id = self.send(0, Request::Txn(txn));
        self.settle();
        let mut bytes = 0;
        let mut reads = 0;
        while let Some((_, _, read)) = self.reads.front() {
            bytes += read.bytes();
            reads += 1;
            self.read_next();
        }
        let reply = self.replies.remove(&id).expect("a reply");
        DiskUse { reply, values: bytes / VALUE_BYTES, reads }
    }
}

#[test]
fn a_compare_that_fails_at_its_first_key_reads_one_value() {
    let mut node = stored_ranges(0);
    let fails = |n| nested(vec![values_from(&format!("a{n:03}"), CompareResult::Equal)]);
    let success = (0..20).map(|n| fails(n * 37 % 100)).collect();
    let used = node.disk_use(pb::TxnRequest { success, ..Default::default() });
    assert!(used.reply.is_ok());
    assert_eq!(used.values, 20);
}

#[test]
fn a_compare_that_holds_reads_each_value_once_and_in_batches() {
    let mut node = stored_ranges(0);
    let compare = vec![values_from("a", CompareResult::Less)];
    let used = node.disk_use(pb::TxnRequest { compare, ..Default::default() });
    assert!(matches!(used.reply, Ok(Reply { body: ReplyBody::Txn(txn), .. }) if txn.succeeded));
    assert_eq!(used.values, 200);
    assert!(used.reads < 20, "{} reads", used.reads);
}

#[test]
fn a_compare_that_cannot_affect_the_result_reads_nothing() {
    let mut node = stored_ranges(0);
    let costly = || vec![values_from("a", CompareResult::Less)];
    let exists = |key: &'static str| {
        let result = CompareResult::Greater as i32;
        vec![pb::Compare { key: key.into(), result, ..Default::default() }]
    };
    let txn = |compare, success, failure| pb::TxnRequest { compare, success, failure };
    for txn in [
        txn([exists("absent"), costly()].concat(), vec![], vec![]),
        txn(exists("absent"), vec![nested(costly())], vec![]),
        txn(exists("a000"), vec![], vec![nested(costly())]),
        txn(vec![], vec![], vec![nested(costly())]),
    ] {
        let used = node.disk_use(txn.clone());
        assert_eq!((used.reply.is_ok(), used.values), (true, 0), "{txn:?}");
    }
}

#[test]
fn what_the_disk_reads_between_the_values_counts_toward_the_limit() {
    let compare = vec![values_from("a", CompareResult::Less); 5];
    let txn = pb::TxnRequest { compare, ..Default::default() };
    assert!(stored_ranges(0).disk_use(txn.clone()).reply.is_ok());
    let gap_bytes = 15_000;
    let used = stored_ranges(gap_bytes).disk_use(txn);
    assert_eq!(used.reply.err(), Some(TxnError::TooMuchWork.into()));
    let gaps = used.values as usize - used.reads;
    assert!(gaps * gap_bytes <= Limits::SMALL.txn_work_keys * BYTES_PER_KEY);
}

#[test]
fn a_compare_that_has_failed_in_memory_requests_no_values_for_later_ones() {
    let mut node = stored_ranges(0);
    node.put(0, "a001", "z");
    let compare = [("a000", "a002"), ("a050", "")].map(|(key, end)| pb::Compare {
        range_end: end.into(),
        ..values_from(key, CompareResult::Less)
    });
    let used = node.disk_use(pb::TxnRequest { compare: compare.into(), ..Default::default() });
    assert_eq!((used.reply.is_ok(), used.values), (true, 1));
}
