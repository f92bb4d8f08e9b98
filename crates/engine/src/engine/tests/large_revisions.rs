//! Revisions that are too large for one turn (R12).

use cored_store::limits::Limits;
use pb::watch_request::RequestUnion;

use super::*;

const KEYS: usize = 200;

fn key(n: usize) -> String {
    format!("{}{n:05}", ["b", "x"][n % 2])
}

/// Two nodes: one with all keys in one shard, and one with keys in two.
fn filled(keys: usize, value: &str) -> [Node; 2] {
    [Node::new(2, 2), two()].map(|mut node| {
        (0..keys).for_each(|n| _ = node.put(0, &key(n), value));
        node
    })
}

fn delete_all() -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: "b".into(), range_end: "y".into(), prev_kv: false }
}

fn versions(node: &Node) -> usize {
    let lanes = node.engines.iter().flat_map(|engine| engine.core.lanes.iter());
    lanes.map(|state| state.shard.store().versions()).sum()
}

pub(super) fn watch(node: &mut Node, stream: u64, create: pb::WatchCreateRequest) {
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let inputs =
        [WatchInput::Open(Connection::new(stream, stream, None)), WatchInput::Request(request)];
    node.turn(1, inputs.map(|input| Input::Watch(StreamId(stream), input)).into());
    node.settle();
}

#[test]
fn a_large_deletion_is_one_revision_and_reads_continue_meanwhile() {
    for mut node in filled(KEYS, "") {
        let deletion = node.send(1, Request::DeleteRange(delete_all()));
        while !node.replies.contains_key(&deletion) {
            let before = versions(&node);
            let is_visible = node.order.watermark().0 == KEYS as i64 + 2;
            let read = node.send(0, Request::Range(pb::RangeRequest { limit: 1, ..everything() }));
            [1, 0].into_iter().for_each(|core| node.persist_and_turn(core));
            assert!(
                versions(&node) - before <= 2 * Limits::SMALL.chunk_writes,
                "one chunk per turn"
            );
            let read = node.replies.remove(&read).expect("no read waits").expect("a range");
            let ReplyBody::Range(body) = read.body else { panic!("a range") };
            assert_eq!(body.count, if is_visible { 0 } else { KEYS as i64 });
        }
        let Reply { revision, body } = node.replies.remove(&deletion).unwrap().expect("deleted");
        assert!(matches!(body, ReplyBody::DeleteRange(it) if it.deleted == KEYS as i64));
        assert_eq!(revision.0, KEYS as i64 + 2);
        assert_eq!(node.restart().all(0), "");
    }
}

/// A lane sets its bound to the counter, and another core takes a position before the lane does.
#[test]
fn a_large_deletion_completes_if_its_lane_lost_a_race_for_the_counter() {
    let mut node = two();
    (1..KEYS).step_by(2).for_each(|n| _ = node.put(1, &key(n), ""));
    let counter = node.order.counter();
    node.order.hold(CoreId(1), Some(counter));
    let put = node.send(0, Request::Put(pb::PutRequest { key: "a".into(), ..Default::default() }));
    let delete = pb::DeleteRangeRequest { key: "x".into(), ..delete_all() };
    let deletion = node.send(1, Request::DeleteRange(delete));
    while node.order.counter() < counter.next_write().next_write() {
        node.turn(1, Vec::new());
    }
    node.order.hold(CoreId(1), Some(counter));
    node.settle();
    assert!([put, deletion].iter().all(|id| node.replies.get(id).is_some_and(Result::is_ok)));
}

#[test]
fn a_crash_at_any_moment_keeps_all_keys_of_a_large_deletion_or_none() {
    let [_, mut node] = filled(20, "");
    let all = node.all(0);
    let deletion = node.send(0, Request::DeleteRange(delete_all()));
    let mut outcomes = Vec::new();
    while !node.replies.contains_key(&deletion) {
        [0, 1].into_iter().for_each(|core| node.persist_and_turn(core));
        let mut restarted = Node::start(2, 2, node.log.clone(), None);
        let found = restarted.all(0);
        assert!(found == all || found.is_empty(), "{found}");
        // If the deletion is void, another lane reuses its revision.
        let next = restarted.put(0, "z", "");
        assert_eq!(restarted.restart().all(0).trim(), format!("{found} z=@{next}").trim());
        outcomes.push(found.is_empty());
    }
    outcomes.dedup();
    assert_eq!(outcomes, [false, true]);
}

#[test]
fn writes_to_other_keys_are_logged_behind_a_large_deletion() {
    for mut node in filled(KEYS, "") {
        let deletion = node.send(0, Request::DeleteRange(delete_all()));
        let mut puts = 0;
        while !node.replies.contains_key(&deletion) {
            let key = format!("{}{puts}", ["a", "z"][puts % 2]).into();
            node.send(0, Request::Put(pb::PutRequest { key, ..Default::default() }));
            [1, 0].into_iter().for_each(|core| node.persist_and_turn(core));
            puts += 1;
        }
        node.settle();
        let all = node.all(0);
        assert_eq!(all.split(' ').count(), puts);
        assert_eq!(node.restart().all(0), all);
    }
}

#[test]
fn a_transaction_can_have_a_large_deletion_in_both_branches() {
    let [_, mut node] = filled(Limits::SMALL.txn_work_keys + 1, "");
    let request = Some(pb::request_op::Request::RequestDeleteRange(delete_all()));
    let failure = vec![pb::RequestOp { request }];
    let success = [failure.clone(), vec![put_op("z", 0)]].concat();
    let txn = pb::TxnRequest { compare: Vec::new(), success, failure };
    let revision = node.call(0, Request::Txn(txn)).expect("deleted").revision;
    assert_eq!(node.all(0), format!("z=t@{}", revision.0));
}

#[test]
fn watchers_get_a_large_deletion_in_one_response_or_in_consecutive_fragments() {
    // With their previous values, the events exceed one fragment and need several history reads.
    for mut node in filled(KEYS, &"v".repeat(16 << 10)) {
        let pb::DeleteRangeRequest { key: from, range_end, .. } = delete_all();
        let all = pb::WatchCreateRequest { key: from, range_end, prev_kv: true, ..<_>::default() };
        watch(&mut node, 0, all.clone());
        watch(&mut node, 1, pb::WatchCreateRequest { fragment: true, ..all.clone() });
        watch(&mut node, 2, pb::WatchCreateRequest { key: key(7).into(), ..<_>::default() });
        let filters = vec![pb::watch_create_request::FilterType::Nodelete as i32];
        watch(&mut node, 3, pb::WatchCreateRequest { filters, ..all });
        node.watch.clear();
        node.call(0, Request::DeleteRange(delete_all())).expect("deleted");
        node.put(0, &key(7), "again");

        let responses = |stream| node.watch.iter().filter(move |it| it.0.0 == stream);
        let sizes = |stream| responses(stream).map(|(_, it)| (it.events.len(), it.fragment));
        let sizes = |stream| sizes(stream).collect::<Vec<_>>();
        assert_eq!(sizes(0), [(KEYS, false), (1, false)]);
        assert_eq!(sizes(1), [(127, true), (KEYS - 127, false), (1, false)]);
        assert_eq!(sizes(2), [(1, false), (1, false)]);
        assert_eq!(sizes(3), [(1, false)]);
        let events = |stream| responses(stream).flat_map(|(_, it)| &it.events).take(KEYS);
        assert!(events(0).eq(events(1)) && events(0).all(|event| event.prev_kv.is_some()));
        assert!(
            events(0).is_sorted_by(|a, b| a.kv.as_ref().unwrap().key < b.kv.as_ref().unwrap().key)
        );
    }
}

#[test]
fn a_compaction_right_after_a_large_deletion_does_not_cancel_a_live_watcher() {
    // The watcher needs many turns to read these events.
    for mut node in filled(KEYS, &"v".repeat(64 << 10)) {
        let pb::RangeRequest { key, range_end, .. } = everything();
        watch(
            &mut node,
            0,
            pb::WatchCreateRequest { key, range_end, prev_kv: true, ..<_>::default() },
        );
        let call = |node: &mut Node, request| {
            let id = node.send(0, request);
            while !node.replies.contains_key(&id) {
                [0, 1].into_iter().for_each(|core| node.persist_and_turn(core));
            }
            node.replies.remove(&id).unwrap().expect("accepted").revision.0
        };
        let put = || Request::Put(pb::PutRequest { key: "z".into(), ..Default::default() });
        call(&mut node, Request::DeleteRange(delete_all()));
        call(&mut node, put());
        let revision = call(&mut node, put());
        assert_eq!(node.watch.len(), 1, "only the create response so far");
        call(&mut node, Request::Compact { revision, physical: true });
        node.settle();
        assert!(node.watch.iter().all(|(_, response)| !response.canceled));
        let events: usize = node.watch.iter().map(|(_, response)| response.events.len()).sum();
        assert_eq!(events, KEYS + 2);
        node.tick(100);
        assert_eq!(versions(&node), 1, "the history is no longer pinned");
    }
}

#[test]
fn many_watchers_of_many_keys_read_their_events_over_several_turns() {
    const WATCHERS: usize = 300;
    const PUTS: usize = 2000;
    let mut node = Node::new(2, 2);
    for engine in &mut node.engines {
        engine.core.limits.history_events = Limits::SERVER.history_events;
    }
    let pb::RangeRequest { key: from, range_end, .. } = everything();
    let all = pb::WatchCreateRequest { key: from, range_end, ..<_>::default() };
    let filters = vec![pb::watch_create_request::FilterType::Noput as i32];
    watch(&mut node, 0, all.clone());
    for stream in 1..WATCHERS as u64 {
        watch(
            &mut node,
            stream,
            pb::WatchCreateRequest { filters: filters.clone(), ..all.clone() },
        );
    }
    let success = (0..PUTS).map(|n| put_op(&key(n), 0)).collect();
    node.send(0, Request::Txn(pb::TxnRequest { success, ..Default::default() }));
    assert!(
        node.engines[0].core.turn.outgoing.deliveries <= Limits::SMALL.turn_deliveries + WATCHERS
    );
    node.persist_and_turn(1);
    assert!(node.engines[1].watch_counts().slow > WATCHERS / 2, "most of them wait");
    node.settle();
    node.put(0, "z", "");
    assert_eq!(node.engines[1].watch_counts().slow, 0);
    let sizes = node.watch.iter().map(|(_, it)| it.events.len()).filter(|events| *events > 0);
    assert_eq!(sizes.collect::<Vec<_>>(), [PUTS, 1]);
}
