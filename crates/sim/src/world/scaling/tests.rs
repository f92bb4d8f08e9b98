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

#[test]
fn an_update_costs_each_member_of_a_quiet_cluster_one_durable_write() {
    const UPDATES: u64 = 6;
    let mut bench = Bench::start(3, 2, Limits::SERVER);
    let leader = bench.leader();
    let wait = |bench: &mut Bench, ms| (0..ms * ROUNDS_PER_MS).for_each(|_| _ = bench.round());
    let log_writes = |bench: &Bench| {
        let logs = |member: usize| bench.world.members[member].cores.iter().map(|core| &core.log);
        [0, 1, 2].map(|member| logs(member).map(|log| log.stats().groups_started).sum::<u64>())
    };
    bench.request((leader, 0), put(0));
    wait(&mut bench, 3000);
    for per_second in [3, 20] {
        let before = log_writes(&bench);
        for _ in 0..UPDATES {
            bench.request((leader, 0), update());
            wait(&mut bench, 1000 / per_second);
        }
        assert_eq!(log_writes(&bench), before.map(|it| it + UPDATES), "{per_second} per second");
        wait(&mut bench, 3000);
        let expected = before.map(|it| it + UPDATES + 2);
        assert_eq!(log_writes(&bench), expected, "then the commit index and a seal");
    }
}
