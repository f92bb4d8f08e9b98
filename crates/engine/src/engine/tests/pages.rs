//! Which cores a page of a list involves, and what counting its range costs.

use std::collections::BTreeSet;

use cored_store::types::Revision;

use super::*;
use crate::request::ReadLimits;
use crate::shard::{Coverage, OutgoingEvents, RangeTooLarge, Shard};

/// Four cores, which own the keys from "", "b", "c" and "d" on. Each has three keys.
fn four() -> Node {
    let mut node = Node::new(4, 4);
    for (lane, start) in (1..).zip(["b", "c", "d"]) {
        node.move_range(start, None, lane);
        node.settle();
    }
    for key in "a1 a2 a3 b1 b2 b3 c1 c2 c3 d1 d2 d3".split(' ') {
        node.put(0, key, "v");
    }
    node
}

/// Runs the cores that have work until none has. Returns those that received a message.
fn run_involved(node: &mut Node) -> BTreeSet<usize> {
    let mut involved = BTreeSet::new();
    while let Some(core) =
        (0..4).find(|core| !node.mesh[*core].is_empty() || node.engines[*core].wants_turn())
    {
        involved.extend((!node.mesh[core].is_empty()).then_some(core));
        node.turn(core, Vec::new());
    }
    involved
}

/// Reads two keys on core 0. Returns them, the count, and the other cores involved.
fn page(node: &mut Node, key: &'static str, revision: i64) -> String {
    let request = pb::RangeRequest { key: key.into(), limit: 2, revision, ..everything() };
    let id = node.send(0, Request::Range(request));
    let mut involved = run_involved(node);
    involved.remove(&0);
    let reply = node.replies.remove(&id).expect("a reply").expect("a page");
    let ReplyBody::Range(reply) = reply.body else { panic!("not a range reply") };
    let kvs = pb::RangeResponse::decode(reply.kvs.freeze()).expect("well encoded").kvs;
    let keys: Vec<_> = kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key)).collect();
    format!("{} of {} {involved:?}", keys.join(" "), reply.count)
}

#[test]
fn later_pages_involve_only_the_cores_with_their_rows() {
    let mut node = four();
    let at = node.order.watermark().0;
    assert_eq!(page(&mut node, "a", 0), "a1 a2 of 12 {1, 2, 3}");
    for key in ["a4", "b0", "c4", "d4"] {
        node.put(0, key, "later");
    }
    assert_eq!(page(&mut node, "a2\0", at), "a3 b1 of 10 {1}");
    assert_eq!(page(&mut node, "b1\0", at), "b2 b3 of 8 {1}");
    assert_eq!(page(&mut node, "b3\0", at), "c1 c2 of 6 {1, 2}");
    node.move_range("c2", Some("c3"), 3);
    node.settle();
    assert_eq!(page(&mut node, "c2\0", at), "c3 d1 of 4 {2, 3}");
}

#[test]
fn a_first_page_counts_again_only_where_keys_were_created_deleted_or_moved() {
    let mut node = four();
    assert_eq!(page(&mut node, "a", 0), "a1 a2 of 12 {1, 2, 3}");
    node.put(0, "b1", "updated");
    assert_eq!(page(&mut node, "a", 0), "a1 a2 of 12 {}");
    let before = node.put(0, "c4", "created") - 1;
    assert_eq!(page(&mut node, "a", 0), "a1 a2 of 13 {2}");
    assert_eq!(page(&mut node, "a", before), "a1 a2 of 12 {2}");
    let delete = pb::DeleteRangeRequest { key: "d1".into(), ..Default::default() };
    node.call(0, Request::DeleteRange(delete)).expect("a deletion");
    assert_eq!(page(&mut node, "a", 0), "a1 a2 of 12 {3}");

    // The range returns to its shard with a key that another shard has created.
    node.move_range("b", Some("c"), 3);
    node.settle();
    node.put(0, "b4", "created");
    node.move_range("b", Some("c"), 1);
    node.settle();
    assert_eq!(page(&mut node, "a", 0), "a1 a2 of 13 {1, 2, 3}");
}

#[test]
fn counting_for_a_page_is_no_load_for_the_balancer() {
    let mut node = four();
    let load = |node: &Node| node.engines[2].core.lanes[0].shard.sampled_operations();
    let before = load(&node);
    assert_eq!(page(&mut node, "a", 0), "a1 a2 of 12 {1, 2, 3}");
    assert_eq!(load(&node), before);
}

#[test]
fn closing_a_watch_involves_only_the_cores_with_its_keys() {
    let mut node = four();
    for (stream, moves) in [(StreamId(1), false), (StreamId(2), true)] {
        let create = pb::WatchCreateRequest { key: "c1".into(), ..Default::default() };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        let inputs = [
            WatchInput::Open(Connection::new(1, 1, None)),
            WatchInput::Request(pb::WatchRequest { request_union }),
        ];
        node.turn(0, inputs.map(|input| Input::Watch(stream, input)).into());
        node.settle();
        if moves {
            node.move_range("c", Some("d"), 1);
            node.settle();
        }
        node.turn(0, vec![Input::Watch(stream, WatchInput::Close)]);
        let involved = run_involved(&mut node);
        assert!(moves || involved == BTreeSet::from([2]), "{involved:?}");
        let mut lanes = node.engines.iter_mut().flat_map(|engine| &mut engine.core.lanes);
        assert!(lanes.all(|state| state.shard.registry().is_empty()));
    }
}

/// Puts the keys with these numbers, one revision each.
fn write(shard: &mut Shard, numbers: impl Iterator<Item = usize>) {
    for number in numbers {
        let (at, key) = (shard.highest().next(), format!("{number:06}"));
        let before = shard.store().latest(key.as_bytes());
        let (create, version) = before.map_or((at, 1), |it| (it.create, it.version + 1));
        let lease = LeaseId::NONE;
        let change = cored_store::redo::ChangeRef::Put { value: b"v", create, version, lease };
        shard.apply_ref((at, 0), key.as_bytes(), change, &mut OutgoingEvents::default());
    }
}

/// The count of a page of ten keys, and its cost in steps.
fn count(shard: &mut Shard, start: &str, at: Revision) -> Result<(i64, usize), RangeTooLarge> {
    let request = pb::RangeRequest { limit: 10, ..everything() };
    let keys = KeyRange { start: start.into(), end: None };
    let rows = shard.range(&request, &keys, at, Coverage::Whole, ReadLimits::RANGE)?;
    Ok((rows.count, rows.count_cost))
}

#[test]
fn later_writes_do_not_make_the_pages_of_a_list_expensive() {
    let mut shard = Shard::default();
    write(&mut shard, 0..20_000);
    let at = shard.highest();
    write(&mut shard, 0..20_000);
    let (found, steps) = count(&mut shard, "0", at).expect("updates are cheap");
    assert!(found == 20_000 && steps < 200, "{found} keys in {steps} steps");
    write(&mut shard, 20_000..100_000);
    assert_eq!(count(&mut shard, "000009\0", at), Ok((19_990, 0)));
    assert!(matches!(count(&mut shard, "000030", at), Ok((19_970, ..20))));

    // A list that starts this late is counted in slices, but only for its first page.
    let at = at.prev();
    assert_eq!(count(&mut shard, "0", at), Err(RangeTooLarge { count: None }));
    let pins = Arc::new(crate::order::Pins::default());
    let (request, pin) = (Arc::new(everything()), pins.pin(at).expect("nothing is collected"));
    let large = crate::request::LargeRange { request, pin, count: None, row_bytes: None };
    let mut next = Some(b"0".to_vec());
    while let Some(start) = next {
        let mut slice = large.slice(KeyRange { start, end: None });
        slice.output = crate::request::SliceOutput::Length;
        next = shard.slice(&slice).next;
    }
    assert!(matches!(count(&mut shard, "000009\0", at), Ok((19_989, ..20))));
}
