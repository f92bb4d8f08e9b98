//! Counts what single requests cost a cluster that has nothing else to do.

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Op;

use super::*;

/// Puts key 0 if it exists, and reads it otherwise, as Kubernetes updates an object.
fn update() -> Request {
    let compare = pb::Compare {
        key: key(0),
        result: CompareResult::Greater as i32,
        target: CompareTarget::Mod as i32,
        target_union: Some(TargetUnion::ModRevision(0)),
        ..Default::default()
    };
    let only = |request| vec![pb::RequestOp { request: Some(request) }];
    Request::Txn(pb::TxnRequest {
        compare: vec![compare],
        success: only(Op::RequestPut(pb::PutRequest { key: key(0), ..Default::default() })),
        failure: only(Op::RequestRange(pb::RangeRequest { key: key(0), ..Default::default() })),
    })
}

#[test]
fn only_a_request_that_takes_no_position_is_confirmed() {
    let mut bench = Bench::start(3, 2, Limits::SERVER);
    let leader = bench.leader();
    let mut messages = |request| {
        bench.await_tick();
        let before = bench.peer_messages;
        bench.request((leader, 1), request);
        bench.settle();
        assert!(bench.world.pending.is_empty() && bench.world.statistics.errors == 0);
        bench.peer_messages - before
    };
    let delete =
        || Request::DeleteRange(pb::DeleteRangeRequest { key: key(0), ..Default::default() });
    let (write, confirmation) = (messages(put(0)), messages(get(0)));
    assert_eq!(confirmation, 4, "a heartbeat to each follower, and its response");
    assert_eq!([messages(update()), messages(delete())], [write; 2]);
    assert_eq!([messages(update()), messages(delete())], [confirmation; 2], "the key is gone");
}
