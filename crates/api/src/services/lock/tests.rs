use cored_engine::request::{Error, Request};

use super::*;
use crate::status::Code;
use crate::tests::double::World;
use crate::tests::with_leases;

const LOCK: &str = "v3lockpb.Lock/Lock";
const UNLOCK: &str = "v3lockpb.Lock/Unlock";

fn named(name: &str, lease: i64) -> lockpb::LockRequest {
    lockpb::LockRequest { name: name.to_owned().into(), lease }
}

fn locked(response: Result<Bytes, Status>) -> lockpb::LockResponse {
    use prost::Message;
    lockpb::LockResponse::decode(response.expect("a lock")).expect("decodes")
}

fn unlock(world: &mut World, key: &str) -> Result<lockpb::UnlockResponse, Status> {
    world.call(UNLOCK, &lockpb::UnlockRequest { key: key.to_owned().into() })
}

#[test]
fn the_key_of_a_lock_is_its_name_and_the_lease_in_hexadecimal() {
    for (lease, key) in [(0xab, "l/ab"), (-7, "l/-7"), (i64::MIN, "l/-8000000000000000")] {
        let mut world = with_leases(&[lease]);
        let lock: lockpb::LockResponse = world.call(LOCK, &named("l", lease)).expect("locks");
        assert_eq!(lock.key, key);
        assert_eq!(lock.header.map(|header| header.revision), Some(2));
        assert_eq!(world.model.keys(), [key]);
    }
}

#[test]
fn a_lock_is_reentrant_for_its_lease() {
    let mut world = with_leases(&[1]);
    let first: lockpb::LockResponse = world.call(LOCK, &named("l", 1)).expect("locks");
    let second: lockpb::LockResponse = world.call(LOCK, &named("l", 1)).expect("locks");
    assert_eq!(first.key, second.key);
}

#[test]
fn a_lock_without_a_lease_gets_a_one_minute_lease() {
    let mut world = World::new();
    let lock: lockpb::LockResponse = world.call(LOCK, &named("l", 0)).expect("locks");
    let granted = world.model.requests.iter().find_map(|request| match request {
        Request::LeaseGrant { id, ttl_s, .. } => Some((*id, *ttl_s)),
        _ => None,
    });
    let (id, ttl_s) = granted.expect("a lease");
    assert_eq!((lock.key, ttl_s), (KeyQueue::new(b"l").key_of(id), 60));
}

#[test]
fn waiters_acquire_the_lock_in_arrival_order() {
    let mut world = with_leases(&[1, 2, 3]);
    let calls: Vec<_> = [1, 2, 3].map(|id| world.start(LOCK, &named("l", id))).into();
    let held = |world: &World| -> Vec<bool> {
        calls.iter().map(|call| world.outcome(call).is_some()).collect()
    };
    assert_eq!(held(&world), [true, false, false]);
    unlock(&mut world, "l/1").expect("unlocks");
    assert_eq!(held(&world), [true, true, false]);
    unlock(&mut world, "l/2").expect("unlocks");
    assert_eq!(held(&world), [true, true, true]);
    // The header has the revision at which the waiter acquired the lock.
    let third = locked(world.outcome(&calls[2]).expect("held"));
    assert_eq!(third.header.map(|header| header.revision), Some(world.model.revision()));
    assert_eq!(world.model.keys(), ["l/3"]);
}

#[test]
fn unlocking_wakes_only_the_next_waiter() {
    let mut world = with_leases(&[1, 2, 3]);
    for id in [1, 2, 3] {
        world.start(LOCK, &named("l", id));
    }
    let request_count = world.model.requests.len();
    unlock(&mut world, "l/1").expect("unlocks");
    // The unlock, plus two reads by the second client: its predecessor and its own key.
    assert_eq!(world.model.requests.len() - request_count, 3);
}

#[test]
fn locks_with_different_names_are_independent() {
    let mut world = with_leases(&[1, 2]);
    for (name, lease) in [("l", 1), ("ll", 2), ("l/l", 2), ("", 2), ("l0", 2)] {
        let call = world.start(LOCK, &named(name, lease));
        // As in etcd, the key "l/l/2" is also in the queue of "l". But the queue of "l/l" is empty.
        assert!(world.outcome(&call).is_some(), "{name:?}");
    }
}

#[test]
fn a_cancelled_waiter_leaves_the_queue() {
    let mut world = with_leases(&[1, 2, 3]);
    let calls: Vec<_> = [1, 2, 3].map(|id| world.start(LOCK, &named("l", id))).into();
    world.cancel(&calls[1]);
    assert_eq!(world.model.keys(), ["l/1", "l/3"]);
    assert!(world.outcome(&calls[2]).is_none());
    unlock(&mut world, "l/1").expect("unlocks");
    assert!(world.outcome(&calls[2]).is_some());
    assert_eq!(world.model.closed, 3, "no watch is left behind");
}

#[test]
fn an_abandoned_call_leaves_the_key_to_its_retry() {
    let mut world = with_leases(&[1, 2, 3]);
    let [_, abandoned, retry, third] = [1, 2, 2, 3].map(|id| world.start(LOCK, &named("l", id)));
    world.cancel(&abandoned);
    unlock(&mut world, "l/1").expect("unlocks");
    assert_eq!(locked(world.outcome(&retry).expect("held")).key, "l/2");
    assert!(world.outcome(&third).is_none());
}

#[test]
fn no_late_cleanup_deletes_the_key_of_a_call_that_has_succeeded() {
    // Repeat the calls and cancel one, to learn what its cleanup would have been.
    let start = |world: &mut World| [1, 2, 2].map(|id| world.start(LOCK, &named("l", id)));
    for late in [1, 2] {
        let mut cancelled = with_leases(&[1, 2]);
        let calls = start(&mut cancelled);
        cancelled.cancel(&calls[late]);
        let Some(Request::Txn(cleanup)) = cancelled.model.requests.pop() else { panic!("none") };

        let mut world = with_leases(&[1, 2]);
        start(&mut world);
        unlock(&mut world, "l/1").expect("unlocks");
        world.call::<pb::TxnResponse>("etcdserverpb.KV/Txn", &cleanup).expect("valid");
        assert_eq!(world.model.keys(), ["l/2"]);
    }
}

#[test]
fn a_lock_outlives_the_call_that_acquired_it() {
    let mut world = with_leases(&[1, 2]);
    let first = world.start(LOCK, &named("l", 1));
    world.cancel(&first);
    let second = world.start(LOCK, &named("l", 2));
    assert!(world.outcome(&second).is_none());
    unlock(&mut world, "l/1").expect("unlocks");
    assert!(world.outcome(&second).is_some());
    world.cancel(&second);
    assert_eq!(world.model.keys(), ["l/2"]);
}

#[test]
fn a_key_that_was_created_again_waits_behind_the_others() {
    let mut world = with_leases(&[1, 2, 3]);
    let [_, early, _] = [1, 2, 3].map(|id| world.start(LOCK, &named("l", id)));
    unlock(&mut world, "l/2").expect("unlocks");
    let late = world.start(LOCK, &named("l", 2));
    unlock(&mut world, "l/1").expect("unlocks");
    let expired = Status::fixed(Code::Unknown, "mutex: session is expired");
    assert_eq!(world.outcome(&early), Some(Err(expired)));
    assert!(world.outcome(&late).is_none());
    unlock(&mut world, "l/3").expect("unlocks");
    assert!(world.outcome(&late).is_some());
}

#[test]
fn revoking_a_lease_releases_its_lock_or_fails_its_waiter() {
    let mut world = with_leases(&[1, 2, 3]);
    let calls: Vec<_> = [1, 2, 3].map(|id| world.start(LOCK, &named("l", id))).into();
    let revoke = |world: &mut World, id| {
        let path = "etcdserverpb.Lease/LeaseRevoke";
        let _: pb::LeaseRevokeResponse =
            world.call(path, &pb::LeaseRevokeRequest { id }).expect("revokes");
    };
    // The second client keeps waiting: it checks its own key only once it has no predecessor.
    revoke(&mut world, 2);
    assert!(world.outcome(&calls[1]).is_none());
    revoke(&mut world, 1);
    assert_eq!(world.outcome(&calls[1]), Some(Err(Status::LOCK_SESSION_EXPIRED)));
    assert!(world.outcome(&calls[2]).is_some_and(|response| response.is_ok()));
}

#[test]
fn a_waiter_survives_compaction() {
    let mut world = with_leases(&[1, 2]);
    world.start(LOCK, &named("l", 1));
    let second = world.start(LOCK, &named("l", 2));
    let compact = pb::CompactionRequest { revision: 3, physical: false };
    let _: pb::CompactionResponse =
        world.call("etcdserverpb.KV/Compact", &compact).expect("compacts");
    unlock(&mut world, "l/1").expect("unlocks");
    assert!(world.outcome(&second).is_some_and(|response| response.is_ok()));
}

/// The expected messages and codes are those of etcd 3.7.5.
#[test]
fn errors_pass_through_with_the_code_unknown() {
    let mut world = World::new();
    let unknown = |text| Some(Status::fixed(Code::Unknown, text));
    let rejected = world.call::<lockpb::LockResponse>(LOCK, &named("l", 77));
    assert_eq!(rejected.err(), unknown("etcdserver: requested lease not found"));
    assert_eq!(unlock(&mut world, "").err(), unknown("etcdserver: key is not provided"));
    let unlocked = unlock(&mut world, "nobody holds this").expect("no error");
    assert_eq!(unlocked.header.map(|header| header.revision), Some(1));
    world.model.rejects = Some(Error::NoLeader);
    let rejected = world.call::<lockpb::LockResponse>(LOCK, &named("l", 77));
    assert_eq!(rejected.err(), unknown("etcdserver: no leader"));
    let rejected = world.call_bytes(LOCK, Bytes::from_static(b"\xff"));
    assert!(rejected.is_err());
}

#[test]
fn a_waiter_fails_when_the_member_stops() {
    let mut world = with_leases(&[1, 2]);
    world.start(LOCK, &named("l", 1));
    let second = world.start(LOCK, &named("l", 2));
    world.queue.close(Error::Stopped);
    world.run();
    assert_eq!(world.outcome(&second), Some(Err(Status::STOPPED.into_unknown())));
}
