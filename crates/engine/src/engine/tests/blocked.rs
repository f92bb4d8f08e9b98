//! A transaction holds its latches while it waits for a value. Renewals, range moves and the
//! revocations of other leases do not wait for it.

use cored_store::auth::ForbiddenKeys;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};

use super::value_reads::stored;

use super::*;

/// A request's core and number.
type Sent = (u16, u64);

impl Node {
    fn grant_with_keys(&mut self, lease: i64, ttl_s: i64, keys: &[&str]) {
        self.call(0, Request::LeaseGrant { id: LeaseId(lease), ttl_s, user: None })
            .expect("a grant");
        for key in keys {
            self.put_leased(0, key, "1", lease).expect("attached");
        }
    }

    /// Sends a transaction that latches the keys from "l" to "o", in both shards. It then needs the
    /// value of "n" from the disk.
    fn send_slow_transaction(&mut self) -> Sent {
        let compare = vec![pb::Compare {
            key: "l".into(),
            range_end: "o".into(),
            target: CompareTarget::Value as i32,
            result: CompareResult::NotEqual as i32,
            target_union: Some(TargetUnion::Value(vec![b'-'; 200].into())),
        }];
        let txn = pb::TxnRequest { compare, success: vec![put_op("l0", 0)], failure: Vec::new() };
        let id = self.send(0, Request::Txn(txn));
        self.settle();
        assert!(!self.replies.contains_key(&id) && !self.reads.is_empty());
        id
    }

    fn send_revoke(&mut self, lease: i64, forbidden: Arc<ForbiddenKeys>) -> Sent {
        let id = self.send(0, Request::LeaseRevoke { id: LeaseId(lease), forbidden });
        self.settle();
        id
    }

    /// Renews a lease as a user who may not write the keys below "b". Returns its TTL.
    fn renew(&mut self, lease: i64) -> Result<i64, Error> {
        let renewal =
            Request::CheckedKeepAlive { ids: vec![LeaseId(lease)], forbidden: below("b") };
        self.call(1, renewal).map(|reply| reply.typed::<Vec<i64>>().body[0])
    }

    fn has_lease(&self, lease: i64) -> bool {
        self.engines[0].core.control.leases.contains(LeaseId(lease))
    }

    fn lane_of(&self, key: &str) -> u16 {
        self.engines[0].core.control.map.lane_of(key.as_bytes()).0
    }
}

fn below(key: &str) -> Arc<ForbiddenKeys> {
    let ranges = vec![KeyRange { start: Vec::new(), end: Some(key.into()) }];
    Arc::new(ForbiddenKeys { ranges, ..Default::default() })
}

#[test]
fn a_renewal_is_checked_and_completes_while_a_move_waits_for_a_latch() {
    let mut node = stored(&["n"]);
    node.grant_with_keys(7, 5, &["x"]);
    node.grant_with_keys(8, 5, &["a"]);
    node.send_slow_transaction();
    node.move_range("n", None, 0);
    node.settle();
    assert_eq!(node.renew(7), Ok(5));
    assert_eq!(node.renew(8), Err(below("b").why.into()));
}

/// At one of these steps, core 0 searches before it has the range, and core 1 after giving it up.
#[test]
fn a_renewal_finds_a_forbidden_key_at_every_step_of_its_move() {
    for turns in 0..12 {
        let mut node = two();
        node.move_range("", Some("b"), 1);
        node.settle();
        node.grant_with_keys(7, 5, &["a"]);
        node.move_range("", Some("b"), 0);
        for turn in 0..turns {
            node.persist_and_turn(turn % 2);
        }
        // So many leases that core 1 pauses the search before it reaches the last one.
        let ids = [vec![LeaseId(8); 100], vec![LeaseId(7)]].concat();
        let id = node.send(0, Request::CheckedKeepAlive { ids, forbidden: below("b") });
        (0..3).for_each(|_| node.persist_and_turn(0));
        node.settle();
        let error = node.replies.remove(&id).expect("a reply").err();
        assert_eq!(error, Some(below("b").why.into()), "after {turns} turns");
    }
}

#[test]
fn a_denial_waits_until_the_forbidden_key_is_committed() {
    let mut node = Node::new(1, 1);
    node.grant_with_keys(7, 5, &[]);
    node.send(0, Request::Put(pb::PutRequest { key: "a".into(), lease: 7, ..Default::default() }));
    let id =
        node.send(0, Request::CheckedKeepAlive { ids: vec![LeaseId(7)], forbidden: below("b") });
    assert!(!node.replies.contains_key(&id));
    node.settle();
    assert!(node.replies[&id].is_err());
}

fn assert_denied_only_after_the_commit(request: Request) {
    let mut node = Node::new(1, 1);
    node.grant_with_keys(7, 5, &[]);
    node.send(0, Request::Put(pb::PutRequest { key: "a".into(), lease: 7, ..Default::default() }));
    let id = node.send(0, request);
    // The keys are listed in these turns, in which nothing becomes durable.
    (0..20).for_each(|_| node.turn(0, Vec::new()));
    assert!(!node.replies.contains_key(&id));
    node.settle();
    assert!(node.replies[&id].is_err());
}

#[test]
fn a_revocation_is_denied_only_once_the_forbidden_key_is_committed() {
    let forbidden = below("b");
    assert_denied_only_after_the_commit(Request::LeaseRevoke { id: LeaseId(7), forbidden });
}

#[test]
fn a_renewal_is_denied_only_once_the_forbidden_key_is_committed() {
    let ids = vec![LeaseId(7)];
    assert_denied_only_after_the_commit(Request::CheckedKeepAlive { ids, forbidden: below("b") });
}

#[test]
fn a_renewal_does_not_wait_for_the_long_searches_of_another_user() {
    let mut node = two();
    node.grant_with_keys(7, 5, &["x"]);
    let ids = vec![LeaseId(7); 500];
    let renewal = |forbidden| Request::CheckedKeepAlive { ids: ids.clone(), forbidden };
    let backlog =
        (1000..1100).map(|id| Input::Request(RequestId::of_member(id), renewal(below("c"))));
    node.turn(0, backlog.collect());
    let id = node.send(0, renewal(below("b")));
    while !node.replies.contains_key(&id) {
        (0..2).for_each(|core| node.persist_and_turn(core));
    }
    assert!(node.replies.len() < 10, "it waited for {} searches", node.replies.len() - 1);
}

#[test]
fn a_move_gives_up_and_the_writes_behind_it_continue() {
    let mut node = stored(&["n"]);
    let txn = node.send_slow_transaction();
    node.move_range("n", None, 0);
    node.settle();
    let put = node.send(0, Request::Put(pb::PutRequest { key: "x".into(), ..Default::default() }));
    node.settle();
    assert!(!node.replies.contains_key(&put), "it queues behind the move");
    node.tick(100);
    assert!(node.replies[&put].is_ok());
    node.resume(txn);
    assert_eq!(node.lane_of("x"), 1);
    node.move_range("n", None, 0);
    node.settle();
    assert_eq!(node.lane_of("x"), 0);
}

#[test]
fn a_move_whose_latch_was_granted_does_not_give_up() {
    let mut node = two();
    node.move_range("n", None, 0);
    node.tick(100);
    assert_eq!(node.lane_of("x"), 0);
}

/// Four leases expire together. The keys of 1 and 4 are latched, and those of 2 and 3 lie on both
/// sides of them.
#[test]
fn blocked_leases_step_aside_for_the_others() {
    let mut node = stored(&["n"]);
    node.grant_with_keys(1, 2, &["m"]);
    node.grant_with_keys(2, 2, &["k"]);
    node.grant_with_keys(3, 2, &["x"]);
    node.grant_with_keys(4, 2, &["n1"]);
    node.grant_with_keys(5, 600, &["b", "y"]);
    let txn = node.send_slow_transaction();
    node.tick(2000);
    assert_eq!([1, 2, 3, 4].map(|lease| node.has_lease(lease)), [true, false, false, true]);
    assert_eq!(node.renew(1), Ok(0), "it has expired");

    // Neither does a move of other keys wait for them, or pass their wait on.
    node.move_range("p", None, 0);
    let revoke = node.send_revoke(5, Arc::default());
    assert!(node.replies[&revoke].is_ok());
    assert_eq!(node.lane_of("y"), 0);

    node.resume(txn);
    assert!(!node.has_lease(1) && !node.has_lease(4));
    assert!(node.put_leased(0, "m", "1", 0).is_ok(), "no latch is left");
}

#[test]
fn a_revocation_latches_no_keys_between_those_of_its_lease() {
    let mut node = stored(&["n"]);
    node.grant_with_keys(7, 600, &["a", "lz"]);
    node.grant_with_keys(9, 600, &["b", "k"]);
    node.send_slow_transaction();
    node.send_revoke(7, Arc::default());
    node.put(0, "c", "not behind the waiting revocation");
    let revoke = node.send_revoke(9, Arc::default());
    assert!(node.replies[&revoke].is_ok() && node.has_lease(7));
}

#[test]
fn a_move_gives_way_to_a_revocation_that_has_waited_for_the_same_latch() {
    let mut node = stored(&["n"]);
    node.grant_with_keys(7, 600, &["n1"]);
    let txn = node.send_slow_transaction();
    let revoke = node.send_revoke(7, Arc::default());
    node.move_range("n", None, 0);
    node.settle();
    node.resume(txn);
    assert!(node.replies[&revoke].is_ok(), "no time has passed");
}

#[test]
fn a_blocked_lease_is_revoked_although_its_key_is_never_unlatched() {
    let mut node = stored(&["n"]);
    node.grant_with_keys(7, 600, &["l", "n1"]);
    let mut running = node.send_slow_transaction();
    let revoke = node.send_revoke(7, Arc::default());
    for _ in 0..2 {
        let next = node.send_slow_transaction();
        node.resume(std::mem::replace(&mut running, next));
    }
    assert!(node.replies[&revoke].is_ok());
}

#[test]
fn a_revocation_that_will_be_rejected_does_not_stop_renewals() {
    let mut node = stored(&["n"]);
    node.grant_with_keys(7, 5, &["c"]);
    let compare = vec![pb::Compare {
        key: "n".into(),
        target: CompareTarget::Value as i32,
        target_union: Some(TargetUnion::Value(vec![b'-'; 200].into())),
        ..Default::default()
    }];
    // The transaction latches the lease, because it may attach a key.
    let txn = pb::TxnRequest { compare, success: vec![put_op("d", 7)], failure: Vec::new() };
    let txn = node.send(0, Request::Txn(txn));
    node.settle();
    let revoke = node.send_revoke(7, below("x"));
    assert!(!node.replies.contains_key(&revoke));
    assert_eq!(node.renew(7), Ok(5));
    node.resume(txn);
    assert!(node.replies[&revoke].is_err() && node.has_lease(7));
}

/// A leadership transfer holds new requests back until the transaction has ended.
#[test]
fn no_lease_expires_while_renewals_are_held_back() {
    let mut node = stored(&["n"]);
    node.grant_with_keys(7, 2, &["x"]);
    node.send_slow_transaction();
    node.tick(1500);
    node.engines[0].core.replies.hold_requests();
    node.tick(1000);
    assert!(node.has_lease(7));
}

#[test]
fn a_renewal_overtakes_a_backlog_however_many_permissions_its_user_has() {
    let forbidden = below(&"k".repeat(100_000));
    let request = Request::CheckedKeepAlive { ids: vec![LeaseId(7)], forbidden };
    let requester = RemoteOrigin { session: 1, core: CoreId(0), id: RequestId::of_member(1) };
    assert!(PeerMessage::Forward { requester, request }.is_urgent());
}
