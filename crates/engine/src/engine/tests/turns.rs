//! A turn does a bounded amount of work, whatever its source.

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Op;

use super::*;

const KEYS: usize = 600;
const FLOOD: usize = 50;

/// A turn's budget is 2,048 keys, and the step that crosses it is completed.
const TRANSACTIONS_PER_TURN: i64 = 4;

/// A node with [`KEYS`] keys in the shard of core 0.
fn filled() -> Node {
    let mut node = two();
    for n in 0..KEYS {
        node.put(0, &format!("a{n:03}"), "v");
    }
    node
}

fn put(key: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), ..Default::default() }
}

/// Compares all keys from `a` up to `end`, and puts `key`.
fn expensive(end: &str, key: &str) -> Request {
    let compare = pb::Compare {
        result: CompareResult::Greater as i32,
        target: CompareTarget::Version as i32,
        key: "a".into(),
        range_end: end.to_owned().into(),
        target_union: Some(TargetUnion::Version(0)),
    };
    let success = vec![pb::RequestOp { request: Some(Op::RequestPut(put(key))) }];
    Request::Txn(pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() })
}

/// Runs turns until all work is done. Returns the most revisions that one turn has taken.
fn most_per_turn(node: &mut Node, revisions: usize) -> i64 {
    let last = node.order.counter().revision.0 + revisions as i64;
    let mut most = 0;
    for core in (0..2).cycle().take(100 * FLOOD) {
        let before = node.order.counter().revision.0;
        node.persist_and_turn(core);
        most = most.max(node.order.counter().revision.0 - before);
    }
    assert_eq!(node.order.watermark().0, last);
    most
}

#[test]
fn transactions_from_another_core_take_several_turns() {
    let mut node = filled();
    for _ in 0..FLOOD {
        node.send(1, expensive("b", "b"));
    }
    assert_eq!(most_per_turn(&mut node, FLOOD), TRANSACTIONS_PER_TURN);
}

#[test]
fn transactions_behind_a_latch_take_several_turns() {
    let mut node = filled();
    // It latches the keys of core 0, and waits for core 1.
    node.send(0, expensive("z", "b"));
    for _ in 0..FLOOD {
        node.send(0, expensive("b", "b"));
    }
    // Its last step is cheap, and shares a turn with the first waiters.
    assert_eq!(most_per_turn(&mut node, FLOOD + 1), 1 + TRANSACTIONS_PER_TURN);
}

#[test]
fn a_put_and_a_list_overtake_a_flood_of_transactions() {
    let mut node = filled();
    let before = node.order.watermark().0;
    for _ in 0..FLOOD {
        node.send(1, expensive("b", "b"));
    }
    let list = pb::RangeRequest { key: "a".into(), range_end: "a01".into(), ..Default::default() };
    let others = [Request::Put(put("c")), Request::Range(list)].map(|it| node.send(1, it));
    node.settle();
    for id in others {
        let reply = node.replies.remove(&id).expect("a reply").expect("it succeeds");
        assert!(reply.revision.0 <= before + 2 * TRANSACTIONS_PER_TURN, "{reply:?}");
    }
}
