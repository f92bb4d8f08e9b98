//! Limits per user and prefix, and the quota for values that a request does not contain.

use cored_store::tenants::{Kind, Limit};
use cored_store::txn::TxnError;

use super::*;

fn set(node: &mut Node, kind: Kind, subject: &str, max: i64) {
    let limit =
        Limit { kind: kind.into(), subject: subject.to_owned().into(), max, ..Limit::default() };
    node.call(1, Request::Limits(vec![limit])).expect("set");
}

fn used(node: &Node) -> Vec<i64> {
    node.engines[1].tenants().report().iter().map(|limit| limit.used).collect()
}

fn put(node: &mut Node, key: &'static str, value: &'static str) -> Result<(), Error> {
    let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
    node.call(0, Request::Put(put)).map(drop)
}

fn txn(node: &mut Node, success: Vec<pb::RequestOp>) -> Result<(), Error> {
    node.call(0, Request::Txn(pb::TxnRequest { success, ..Default::default() })).map(drop)
}

fn delete_op(key: &'static str) -> pb::RequestOp {
    let delete = pb::DeleteRangeRequest { key: key.into(), ..Default::default() };
    pb::RequestOp { request: Some(pb::request_op::Request::RequestDeleteRange(delete)) }
}

fn is_full(result: Result<(), Error>) -> bool {
    matches!(result, Err(Error::Rejected(TxnError::PrefixFull { .. })))
}

#[test]
fn a_full_prefix_rejects_only_writes_that_grow_it() {
    // The prefix spans both shards.
    let mut node = Node::new(2, 2);
    node.move_range("t/m", None, 1);
    ["t/a", "t/x", "u"].iter().for_each(|key| _ = node.put(0, key, "12"));
    set(&mut node, Kind::Bytes, "t/", 12);
    set(&mut node, Kind::Keys, "t/", 2);
    assert_eq!(used(&node), [10, 2]);
    assert!(is_full(put(&mut node, "t/b", "")) && is_full(put(&mut node, "t/a", "12345")));
    assert!(is_full(txn(&mut node, vec![put_op("t/a", 0), put_op("t/y", 0)])));
    assert_eq!((put(&mut node, "t/a", "1234"), put(&mut node, "v", "12345")), (Ok(()), Ok(())));
    assert_eq!(txn(&mut node, vec![put_op("t/b", 0), delete_op("t/x")]), Ok(()), "a rename");
    assert_eq!(used(&node), [11, 2]);

    set(&mut node, Kind::Bytes, "t/", 1);
    assert_eq!(put(&mut node, "t/a", "123"), Ok(()), "it shrinks the prefix");
    node.move_range("t/b", Some("t/m"), 1);
    node.settle();
    assert_eq!(used(&node), [10, 2]);
    let mut node = node.restart();
    assert!(used(&node) == [10, 2] && is_full(put(&mut node, "t/c", "")));
    assert_eq!((txn(&mut node, vec![delete_op("t/b")]), used(&node)), (Ok(()), vec![6, 1]));
}

#[test]
fn a_key_that_is_deleted_twice_makes_room_for_only_one() {
    let mut node = two();
    node.put(0, "t/a", "1");
    set(&mut node, Kind::Keys, "t/", 1);
    let twice = vec![delete_op("t/a"), delete_op("t/a"), put_op("t/b", 0), put_op("t/c", 0)];
    assert!(is_full(txn(&mut node, twice)));
}

#[test]
fn limits_cannot_outgrow_the_memory() {
    let mut node = two();
    set(&mut node, Kind::Keys, "a", 1);
    node.turn(0, vec![Input::Memory(Memory { stored_bytes_max: 8000, ..Memory::ample(u64::MAX) })]);
    let limit = Limit { kind: Kind::Keys.into(), subject: "b".into(), max: 1, ..Limit::default() };
    assert_eq!(node.call(1, Request::Limits(vec![limit])).err(), Some(Error::NoSpace));
    set(&mut node, Kind::Keys, "a", 2);
    set(&mut node, Kind::Keys, "a", -1);
}

#[test]
fn the_names_of_the_leases_owners_cannot_outgrow_the_memory() {
    let mut node = two();
    let name = "n".repeat(300);
    set(&mut node, Kind::Leases, &name, 100);
    node.turn(0, vec![Input::Memory(Memory { stored_bytes_max: 4000, ..Memory::ample(u64::MAX) })]);
    let grant = |node: &mut Node, id| {
        let user = Some(name.as_str().into());
        node.call(1, Request::LeaseGrant { id: LeaseId(id), ttl_s: 60, user }).map(drop)
    };
    assert_eq!([1, 2, 3].map(|id| grant(&mut node, id)), [Ok(()), Ok(()), Err(Error::NoSpace)]);
    let revoke = Request::LeaseRevoke { id: LeaseId(1), forbidden: Default::default() };
    node.call(0, revoke).expect("it exists");
    assert_eq!(grant(&mut node, 3), Ok(()));
}

#[test]
fn a_user_has_no_more_leases_than_its_limit() {
    let grant =
        |id, user: &str| Request::LeaseGrant { id: LeaseId(id), ttl_s: 9, user: Some(user.into()) };
    let mut node = two();
    set(&mut node, Kind::Leases, "ann", 2);
    let sent = [1, 2, 3].map(|id| node.send(0, grant(id, "ann")));
    node.settle();
    assert_eq!(sent.map(|id| node.replies[&id].is_ok()), [true, true, false]);
    let mut node = node.restart();
    assert_eq!(used(&node), [2]);
    assert!(node.call(0, grant(3, "ann")).is_err() && node.call(0, grant(4, "bob")).is_ok());
    node.call(0, Request::LeaseRevoke { id: LeaseId(1), forbidden: Arc::default() }).expect("gone");
    assert!(used(&node) == [1] && node.call(0, grant(3, "ann")).is_ok());
}

#[test]
fn kept_values_count_toward_the_quota_within_one_turn() {
    let mut node = two();
    node.put(0, "a", &"v".repeat(1000));
    node.order.usage().set_own_quota(Quota::Stated(node.order.usage().bytes_in_use() + 3500));
    let put = pb::PutRequest { key: "a".into(), ignore_value: true, ..Default::default() };
    let keep = |id| Input::Request(RequestId::of_member(id), Request::Put(put.clone()));
    node.turn(0, (100..110).map(keep).collect());
    node.settle();
    assert_eq!((100..110).filter(|id| node.replies[&(0, *id)].is_ok()).count(), 3);
}

/// More keys than a core counts in several turns.
const MANY: i64 = 10_000;

/// All keys are in the shard of core 0.
fn with_many_keys() -> Node {
    let mut node = Node::new(2, 2);
    for key in 0..MANY {
        node.put(0, &format!("t/{key:04}"), "");
    }
    node
}

fn new_key(key: &str) -> Request {
    Request::Put(pb::PutRequest { key: key.to_owned().into(), ..Default::default() })
}

/// Sends a request in each turn of each core. Returns how many have succeeded in the end.
fn count_accepted(node: &mut Node, request: impl Fn(usize) -> Request) -> usize {
    let mut sent = Vec::new();
    for number in 0..40 {
        sent.push(node.send(number % 2, request(number)));
        node.persist_and_turn(number % 2);
    }
    node.settle();
    let results = sent.iter().map(|id| node.replies[id].clone().map(drop));
    results.filter(|result| !is_full(*result)).inspect(|it| assert_eq!(*it, Ok(()))).count()
}

#[test]
fn a_prefix_keeps_its_limit_during_a_move() {
    let mut node = with_many_keys();
    set(&mut node, Kind::Keys, "t/", MANY + 3);
    node.move_range("t/0010", None, 1);
    assert_eq!(count_accepted(&mut node, |number| new_key(&format!("t/-{number}"))), 3);
    assert_eq!(used(&node), [MANY + 3]);
}

#[test]
fn writes_that_grow_a_prefix_wait_until_its_keys_are_counted() {
    let across_shards = |number| {
        let success = vec![put_op("a", 0), put_op(&format!("t/x{number}"), 0)];
        Request::Txn(pb::TxnRequest { success, ..Default::default() })
    };
    let put = |number| new_key(&format!("t/x{number}"));
    let requests: [&dyn Fn(usize) -> Request; 2] = [&put, &across_shards];
    let mut node = with_many_keys();
    node.move_range("t/x", None, 1);
    node.settle();
    for request in requests {
        let limit =
            Limit { kind: Kind::Keys.into(), subject: "t/".into(), max: MANY, ..Limit::default() };
        let id = node.send(0, Request::Limits(vec![limit]));
        while !node.replies.contains_key(&id) {
            (0..2).for_each(|core| node.persist_and_turn(core));
        }
        assert!(used(&node)[0] < MANY, "the keys are still being counted");
        assert_eq!(count_accepted(&mut node, request), 0);
        assert_eq!(used(&node), [MANY]);
        set(&mut node, Kind::Keys, "t/", -1);
    }
}

#[test]
fn a_write_that_waits_for_a_count_resumes_when_the_limit_is_removed() {
    let mut node = with_many_keys();
    node.move_range("t/x", None, 1);
    node.settle();
    let limit =
        Limit { kind: Kind::Keys.into(), subject: "t/".into(), max: MANY, ..Limit::default() };
    let id = node.send(0, Request::Limits(vec![limit]));
    while !node.replies.contains_key(&id) {
        (0..2).for_each(|core| node.persist_and_turn(core));
    }
    let id = node.send(1, new_key("t/x"));
    assert_eq!(node.engines[1].core.awaiting_counts.len(), 1);
    set(&mut node, Kind::Keys, "t/", -1);
    assert!(node.replies[&id].is_ok());
}

#[test]
fn the_usage_stays_if_the_old_owner_recounts_before_the_new_one_has_the_range() {
    let mut node = with_many_keys();
    set(&mut node, Kind::Keys, "t/", MANY);
    node.move_range("t/0010", None, 1);
    // Core 1 is much slower than core 0.
    for turn in 1..=300 {
        node.persist_and_turn(usize::from(turn % 10 == 0));
        assert_eq!(used(&node), [MANY]);
    }
}
