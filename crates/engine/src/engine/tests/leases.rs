//! Leases whose keys span several shards.

use super::*;
use crate::request::TimeToLiveReply;

fn revoke(lease: i64) -> Request {
    Request::LeaseRevoke { id: LeaseId(lease), forbidden: Arc::default() }
}

fn with_keys(lease: i64) -> Request {
    Request::LeaseTimeToLive { id: LeaseId(lease), keys: true }
}

#[test]
fn an_expired_lease_deletes_its_keys_in_one_revision() {
    let mut node = two();
    let grant = Request::LeaseGrant { id: LeaseId(7), ttl_s: 10, user: None };
    node.call(1, grant.clone()).expect("a grant");
    assert_eq!(node.call(0, grant).err(), Some(Error::LeaseExists));
    node.put_leased(0, "a", "1", 7).expect("attached");
    node.put_leased(0, "x", "1", 7).expect("attached");
    node.put(0, "y", "1");
    let error = node.put_leased(0, "z", "1", 8).expect_err("no such lease");
    assert_eq!(error, Error::Rejected(cored_store::txn::TxnError::LeaseNotFound));
    let reply = node.call(1, with_keys(7)).expect("known");
    let ReplyBody::TimeToLive(TimeToLiveReply { keys, granted_s, .. }) = reply.body else {
        panic!("a TTL")
    };
    assert_eq!((keys.len(), granted_s), (2, 10));
    let mut node = node.restart();
    for _ in 0..300 {
        node.tick(100);
    }
    assert_eq!(node.all(0), "y=1@4");
    assert_eq!(node.put(0, "w", "1"), 6, "both keys were deleted in one revision");
    let gone = node.call(0, revoke(7)).err();
    assert_eq!(gone, Some(Error::Rejected(cored_store::txn::TxnError::LeaseNotFound)));
}

#[test]
fn no_lease_expires_because_the_first_renewal_after_an_election_waits_for_the_log() {
    let mut node = two();
    for id in [7, 8, 9].map(LeaseId) {
        node.call(0, Request::LeaseGrant { id, ttl_s: 4, user: None }).expect("a grant");
    }
    let mut node = node.restart();
    node.tick(1500);
    let renewal = |id| Request::LeaseKeepAlive { ids: vec![LeaseId(id)] };
    let first = node.send(0, renewal(7));
    // The log is busy with other writes for longer than the TTL.
    for _ in 0..50 {
        node.now_ms += 100;
        node.turn(0, vec![Input::Tick { logged_bytes: 0, busy_us: 0, turns_us: 0 }]);
    }
    assert!(!node.replies.contains_key(&first));
    node.settle();
    node.tick(1000);
    let ttl_s = |node: &mut Node, id| {
        node.call(0, renewal(id)).expect("a reply").typed::<Vec<i64>>().body[0]
    };
    for _ in 0..3 {
        assert_eq!([7, 8].map(|id| ttl_s(&mut node, id)), [4, 4]);
        node.tick(2000);
    }
    assert_eq!(ttl_s(&mut node, 9), 0, "nobody has renewed this one");
}

#[test]
fn a_lease_without_keys_is_revoked_without_a_revision() {
    let mut node = two();
    node.call(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 10, user: None }).expect("a grant");
    node.call(1, revoke(7)).expect("revoked");
    let reply = node.call(1, Request::LeaseLeases).expect("leases");
    assert!(matches!(reply.body, ReplyBody::Leases(leases) if leases.is_empty()));
    assert_eq!(node.put(0, "a", "1"), 2);
}

#[test]
fn a_lease_is_revoked_while_a_digest_runs_and_a_range_is_about_to_move() {
    let mut node = two();
    for n in 0..5000 {
        node.put(0, &format!("a{n}"), "1");
    }
    node.call(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 10, user: None }).expect("a grant");
    let digest = node.send(0, Request::HashKv { revision: 0 });
    node.move_range("a", Some("b"), 1);
    let end = node.send(0, revoke(7));
    while !node.replies.contains_key(&end) {
        assert!(!node.replies.contains_key(&digest), "the lease did not wait for the digest");
        (0..2).for_each(|core| node.persist_and_turn(core));
    }
    node.settle();
    assert!(node.replies.remove(&digest).expect("a reply").is_ok());
}

#[test]
fn leases_count_toward_the_quota() {
    let mut node = two();
    let before = node.order.usage().bytes_in_use();
    node.call(1, Request::LeaseGrant { id: LeaseId(5), ttl_s: 10, user: None }).expect("a grant");
    assert_eq!(node.order.usage().bytes_in_use(), before + 256);
    node.call(1, revoke(5)).expect("revoked");
    assert_eq!(node.order.usage().bytes_in_use(), before);
}

/// Together the leases have more keys than one operation deletes, across two shards. Some have no
/// keys.
#[test]
fn leases_revoked_together_take_a_revision_each_if_they_have_keys() {
    let mut node = two();
    for lease in 1..=6 {
        node.call(0, Request::LeaseGrant { id: LeaseId(lease), ttl_s: 10, user: None })
            .expect("a grant");
    }
    for (key, lease) in [("a", 1), ("x", 1), ("b", 3), ("c", 3), ("y", 3), ("z", 4), ("d", 6)] {
        node.put_leased(0, key, "1", lease).expect("attached");
    }
    node.put(0, "e", "1");
    node.tick(5_000);
    assert_eq!(node.put(0, "e", "2"), 10);
    let id = node.send(1, revoke(5));
    node.tick(6_000);
    assert!(node.replies.remove(&id).expect("a reply").is_ok());
    assert_eq!(node.all(0), "e=2@10");
    assert_eq!(node.put(0, "e", "3"), 15);
    let reply = node.call(1, Request::LeaseLeases).expect("leases");
    assert!(matches!(reply.body, ReplyBody::Leases(leases) if leases.is_empty()));
}

/// Lease 7 has more keys than one operation deletes. Lease 8 need not wait for all of them.
#[test]
fn a_lease_with_very_many_keys_is_revoked_in_several_steps() {
    let mut node = two();
    for lease in [7, 8] {
        node.call(0, Request::LeaseGrant { id: LeaseId(lease), ttl_s: 10, user: None })
            .expect("a grant");
    }
    for key in ["a", "b", "c", "d", "e", "x", "y", "z"] {
        node.put_leased(0, key, "1", 7).expect("attached");
    }
    node.put_leased(0, "f", "1", 8).expect("attached");
    let [seven, eight] = [7, 8].map(|lease| node.send(1, revoke(lease)));
    node.settle();
    let revisions = [seven, eight].map(|id| node.replies.remove(&id).unwrap().unwrap().revision.0);
    assert_eq!(revisions, [13, 12]);
    assert_eq!(node.all(0), "");
    let reply = node.call(1, Request::LeaseLeases).expect("leases");
    assert!(matches!(reply.body, ReplyBody::Leases(leases) if leases.is_empty()));
}

#[test]
fn a_member_with_little_memory_revokes_a_lease_in_smaller_steps() {
    let last_revision = |stored_bytes_max| {
        let mut node = two();
        node.turn(0, vec![Input::Memory(Memory { stored_bytes_max, ..Memory::ample(u64::MAX) })]);
        let grant = Request::LeaseGrant { id: LeaseId(7), ttl_s: 10, user: None };
        node.call(0, grant).expect("a grant");
        for key in ["a", "b", "x"] {
            node.put_leased(0, &key.repeat(5000), "1", 7).expect("attached");
        }
        let revision = node.call(0, revoke(7)).expect("revoked").revision;
        assert_eq!(node.all(0), "");
        revision.0
    };
    assert_eq!(last_revision(u64::MAX), 5);
    assert!(last_revision(100_000) > 5);
}

#[test]
fn the_next_leader_completes_a_revocation_and_rejects_renewals() {
    let mut node = two();
    node.call(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 600, user: None }).expect("a grant");
    for key in ["a", "b", "c", "d", "e", "f", "g", "x", "y", "z"] {
        node.put_leased(0, key, "1", 7).expect("attached");
    }
    let before = node.order.watermark();
    node.send(0, revoke(7));
    while node.order.watermark() == before {
        (0..2).for_each(|core| node.persist_and_turn(core));
    }
    assert!(node.engines[0].core.control.leases.contains(LeaseId(7)), "it has more keys");
    let mut node = node.restart();
    let reply = node.call(0, Request::LeaseKeepAlive { ids: vec![LeaseId(7)] }).expect("a reply");
    assert!(matches!(&reply.body, ReplyBody::Ttls(ttls) if *ttls == [0]), "{reply:?}");
    assert_eq!(node.all(0), "");
}

/// A transaction latches the lease only in the shard of its lowest key, here lane 1. The revocation
/// first queries lane 0, which has none of the lease's keys yet.
#[test]
fn a_key_attached_during_a_revocation_is_deleted_too() {
    let mut node = Node::new(2, 2);
    node.move_range("", Some("m"), 1);
    node.settle();
    node.call(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 10, user: None }).expect("a grant");
    let success = vec![put_op("a", 0), put_op("x", 7)];
    let txn = pb::TxnRequest { success, ..Default::default() };
    let txn = node.send(0, Request::Txn(txn));
    let revoke = node.send(0, revoke(7));
    node.settle();
    let revisions = [txn, revoke].map(|id| node.replies.remove(&id).unwrap().unwrap().revision.0);
    assert_eq!(revisions, [2, 3]);
    assert_eq!(node.all(0), "a=t@2");
}

/// A node that has acknowledged a grant without giving core 1 a turn.
fn granted_by_core_0() -> Node {
    let mut node = two();
    let grant = node.send(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 10, user: None });
    while !node.replies.contains_key(&grant) {
        node.persist_and_turn(0);
    }
    assert!(node.mesh[1].is_empty(), "a grant needs no other core");
    assert!(!node.engines[1].core.control.leases.contains(LeaseId(7)));
    node
}

#[test]
fn every_core_knows_a_lease_before_it_evaluates_a_later_request() {
    let mut node = granted_by_core_0();
    node.put_leased(1, "x", "1", 7).expect("attached");
    let reply = node.call(0, with_keys(7)).expect("a reply");
    let ReplyBody::TimeToLive(TimeToLiveReply { ttl_s, keys, .. }) = reply.body else {
        panic!("a TTL")
    };
    assert_eq!((ttl_s, keys), (10, vec![Bytes::from("x")]));
}

#[test]
fn a_lease_revoked_before_a_core_has_applied_its_grant_stays_revoked() {
    let mut node = granted_by_core_0();
    node.call(0, revoke(7)).expect("revoked");
    assert!(node.put_leased(1, "x", "1", 7).is_err());
    let reply = node.call(0, Request::LeaseKeepAlive { ids: vec![LeaseId(7)] }).expect("a reply");
    assert!(matches!(&reply.body, ReplyBody::Ttls(ttls) if *ttls == [0]), "{reply:?}");
}

/// Core 1 is slow to acknowledge a revocation. Meanwhile a new lease gets the same ID.
#[test]
fn a_revocation_does_not_affect_a_new_lease_with_the_same_id() {
    let mut node = two();
    node.call(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 10, user: None }).expect("a grant");
    node.send(0, revoke(7));
    for _ in 0..20 {
        node.persist_and_turn(0);
        if !node.engines[0].core.control.leases.contains(LeaseId(7)) {
            break;
        }
        node.turn(1, Vec::new());
    }
    node.send(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 20, user: None });
    node.settle();
    let reply = node.call(1, with_keys(7)).expect("a reply");
    let ReplyBody::TimeToLive(TimeToLiveReply { ttl_s, .. }) = reply.body else { panic!("a TTL") };
    assert_eq!(ttl_s, 20);
    let reply = node.call(1, Request::LeaseKeepAlive { ids: vec![LeaseId(7)] }).expect("a reply");
    assert!(matches!(&reply.body, ReplyBody::Ttls(ttls) if *ttls == [20]), "{reply:?}");
}

/// Lane 0 has two ranges with keys of the lease, which the revocation latches separately. Until the
/// second range is latched, its key can still be detached.
#[test]
fn a_key_detached_during_a_revocation_is_kept() {
    let mut node = Node::new(2, 2);
    node.move_range("m", Some("x"), 1);
    node.settle();
    node.call(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 10, user: None }).expect("a grant");
    for key in ["a", "n", "y"] {
        node.put_leased(0, key, "1", 7).expect("attached");
    }
    node.send(0, revoke(7));
    for _ in 0..2 {
        // The revocation latches the lease in lane 1, then asks that lane for its keys.
        node.turn(1, Vec::new());
        node.turn(0, Vec::new());
    }
    // Lane 1's key is now being latched. Lane 0's key `y` sorts after it and is not latched yet.
    assert_eq!(node.put(0, "y", "2"), 5);
    assert_eq!(node.all(0), "y=2@5");
}

/// No range can move during a checkpoint build, which may be slow. An operation normally waits for
/// a planned move, but must not end up waiting for the checkpoint.
#[test]
fn a_revocation_does_not_wait_for_a_checkpoint() {
    let mut node = two();
    node.call(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 10, user: None }).expect("a grant");
    node.put_leased(0, "a", "1", 7).expect("attached");
    node.send(0, Request::Checkpoint);
    // All shards now report their cuts. The next inputs arrive just before the coordinator receives
    // the reports.
    node.turn(1, Vec::new());
    let range = KeyRange { start: b"a".to_vec(), end: Some(b"b".to_vec()) };
    node.turn(
        0,
        vec![
            Input::Request(RequestId::of_member(100), with_keys(7)),
            Input::Move { range, to: LaneId(1) },
            Input::Request(RequestId::of_member(101), revoke(7)),
        ],
    );
    node.settle();
    assert!(node.build.is_some(), "the checkpoint is not built yet");
    assert!(node.replies[&(0, 100)].is_ok());
    assert_eq!(node.replies.get(&(0, 101)).map(Result::is_ok), Some(true));
    assert_eq!(node.all(1), "");
}

/// The counters that a restart resets. `tests/integration/ten_years.rs` has those on the disk.
#[test]
fn requests_and_leases_work_after_ten_years_without_a_restart() {
    let mut node = Node::new(2, 2);
    node.next = (1 << 48) - 2;
    // 17 years: the clock passes a multiple of 2³² ms while the lease lives.
    node.tick((1 << 39) - 1000);
    node.move_range("m", None, 1);
    node.settle();
    let grant = Request::LeaseGrant { id: LeaseId(i64::MAX), ttl_s: 5, user: None };
    node.call(1, grant).expect("a lease");
    node.put_leased(0, "x", "1", i64::MAX).expect("a put");
    node.tick(4000);
    assert_eq!(node.all(1), "x=1@2");
    node.tick(2000);
    assert_eq!(node.all(1), "");
}
