//! Operations that wait for values from the disk. There is no cache, so each use needs a read.

use cored_store::format_version::Release;
use pb::compare::{CompareTarget, TargetUnion};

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
