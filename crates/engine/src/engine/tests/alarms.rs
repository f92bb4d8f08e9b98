//! Raising and clearing alarms, and the requests that they reject.

use super::*;
use cored_store::standby::fence_id;
use pb::AlarmType;
use pb::alarm_request::AlarmAction;

fn alarm(node: &mut Node, core: usize, action: AlarmAction, alarm: i32, member_id: u64) -> String {
    let request = pb::AlarmRequest { action: action as i32, member_id, alarm };
    let reply = node.call(core, Request::Alarm(request)).expect("a reply");
    let ReplyBody::Alarms(alarms) = reply.body else { panic!("alarms") };
    let texts = alarms.iter().map(|alarm| format!("{}:{}", alarm.member_id, alarm.alarm));
    texts.collect::<Vec<_>>().join(" ")
}

fn get(node: &mut Node, core: usize) -> String {
    alarm(node, core, AlarmAction::Get, 0, 0)
}

fn request_put(key: &str) -> Request {
    Request::Put(pb::PutRequest { key: key.to_owned().into(), ..Default::default() })
}

fn request_delete(start: &str, end: &str) -> Request {
    let (key, range_end) = (start.to_owned().into(), end.to_owned().into());
    Request::DeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
}

fn txn_of(requests: Vec<pb::request_op::Request>) -> Request {
    let op = |request| pb::RequestOp { request: Some(request) };
    let success = requests.into_iter().map(op).collect();
    Request::Txn(pb::TxnRequest { success, ..Default::default() })
}

fn put_op(key: &str) -> pb::request_op::Request {
    let put = pb::PutRequest { key: key.to_owned().into(), ..Default::default() };
    pb::request_op::Request::RequestPut(put)
}

fn delete_op(key: &str) -> pb::request_op::Request {
    let delete = pb::DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
    pb::request_op::Request::RequestDeleteRange(delete)
}

#[test]
fn invented_alarms_are_bounded_and_do_not_displace_real_ones() {
    let mut node = two();
    let corrupt = AlarmType::Corrupt as i32;
    for member_id in 1000..1064 {
        alarm(&mut node, 0, AlarmAction::Activate, 7, member_id);
    }
    let action = AlarmAction::Activate as i32;
    let another = Request::Alarm(pb::AlarmRequest { action, member_id: 999, alarm: corrupt });
    assert_eq!(node.call(1, another).err(), Some(Error::TooManyRequests));
    let own_id = node.engines[0].core.members.id;
    for (kind, member_id) in [(7, 1000), (corrupt, own_id), (corrupt, fence_id(5))] {
        alarm(&mut node, 0, AlarmAction::Activate, kind, member_id);
    }
    assert_eq!(get(&mut node, 1).split(' ').count(), 66);
}

/// The responses match etcd 3.7.5, including their order.
#[test]
fn alarms_are_raised_listed_and_cleared_as_in_etcd() {
    use AlarmAction::{Activate, Deactivate, Get};
    let mut node = two();
    let no_space = AlarmType::Nospace as i32;
    assert_eq!(get(&mut node, 1), "");
    assert_eq!(alarm(&mut node, 1, Activate, no_space, 0), "0:1");
    assert_eq!(alarm(&mut node, 0, Activate, no_space, 0), "0:1", "raised already");
    assert_eq!(alarm(&mut node, 0, Activate, no_space, 5), "5:1");
    assert_eq!(alarm(&mut node, 0, Activate, 0, 5), "", "0 is no alarm");
    assert_eq!(alarm(&mut node, 0, Activate, 7, 9), "9:7", "an unknown alarm");
    assert_eq!(get(&mut node, 1), "0:1 5:1 9:7");
    assert_eq!(alarm(&mut node, 0, Get, no_space, 77), "0:1 5:1", "of all members");
    assert_eq!(alarm(&mut node, 0, Get, AlarmType::Corrupt as i32, 0), "");
    assert_eq!(alarm(&mut node, 0, Deactivate, 0, 0), "", "0 does not mean all alarms here");
    assert_eq!(alarm(&mut node, 1, Deactivate, no_space, 0), "0:1");
    assert_eq!(alarm(&mut node, 1, Deactivate, no_space, 0), "", "it is not raised");
    let noted = |event: &LogEvent| match event {
        LogEvent::Alarm { alarm, on } => Some((alarm.member_id, alarm.alarm, *on)),
        _ => None,
    };
    let noted: Vec<_> = node.log_events.iter().filter_map(noted).collect();
    assert_eq!(noted, [(0, 1, true), (5, 1, true), (9, 7, true), (0, 1, false)]);
    let mut node = node.restart();
    assert_eq!(get(&mut node, 1), "5:1 9:7");
    let reply = node.call(1, Request::Status).expect("a status");
    let ReplyBody::Status(status) = reply.body else { panic!("a status") };
    assert_eq!(status.alarms.len(), 2);
}

#[test]
fn a_full_store_rejects_requests_that_would_grow_it() {
    let mut node = two();
    for key in ["a", "b", "x"] {
        node.put(0, key, "1");
    }
    node.call(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 10, user: None }).expect("a grant");
    alarm(&mut node, 0, AlarmAction::Activate, AlarmType::Nospace as i32, 1);
    let mut node = node.restart();
    let full = Some(Error::NoSpace);
    for core in [0, 1] {
        assert_eq!(node.call(core, request_put("a")).err(), full);
        assert_eq!(node.call(core, txn_of(vec![put_op("a")])).err(), full);
        assert_eq!(node.call(core, txn_of(vec![delete_op("a"), put_op("x")])).err(), full);
        let grant = Request::LeaseGrant { id: LeaseId(7), ttl_s: 10, user: None };
        assert_eq!(node.call(core, grant).err(), full, "rejected before the ID is checked");
        let unknown = node.put_leased(core, "a", "1", 99);
        assert_eq!(unknown.err(), full, "rejected before the lease is checked");
    }
    assert_eq!(node.all(1), "a=1@2 b=1@3 x=1@4");
    node.call(1, txn_of(vec![delete_op("a"), delete_op("x")])).expect("deletes");
    node.call(1, request_delete("b", "c")).expect("a delete");
    node.call(0, Request::LeaseRevoke { id: LeaseId(7), forbidden: Arc::default() })
        .expect("revoked");
    node.call(0, Request::Compact { revision: 6, physical: true }).expect("compacted");
    alarm(&mut node, 0, AlarmAction::Deactivate, AlarmType::Nospace as i32, 1);
    assert_eq!(node.put(1, "x", "2"), 7);
}

#[test]
fn leases_restart_when_a_fence_is_lifted() {
    let (mut node, fence) = (two(), cored_store::standby::fence_id(1));
    node.call(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 2, user: None }).expect("a grant");
    node.put_leased(0, "x", "1", 7).expect("attached");
    alarm(&mut node, 0, AlarmAction::Activate, AlarmType::Corrupt as i32, fence);
    (0..100).for_each(|_| node.tick(100));
    alarm(&mut node, 1, AlarmAction::Deactivate, AlarmType::Corrupt as i32, fence);
    (0..19).for_each(|_| node.tick(100));
    assert_eq!(node.all(1), "x=1@2");
    (0..10).for_each(|_| node.tick(100));
    assert_eq!(node.all(1), "");
}

#[test]
fn a_corrupt_store_is_read_only() {
    let mut node = two();
    node.put(0, "a", "1");
    node.call(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 2, user: None }).expect("a grant");
    node.put_leased(0, "x", "1", 7).expect("attached");
    for kind in [AlarmType::Nospace, AlarmType::Corrupt] {
        alarm(&mut node, 0, AlarmAction::Activate, kind as i32, 1);
    }
    let rejected = [
        request_put("a"),
        request_delete("a", "z"),
        txn_of(vec![delete_op("a")]),
        txn_of(vec![delete_op("a"), delete_op("x")]),
        Request::Compact { revision: 99, physical: false },
        Request::LeaseGrant { id: LeaseId(7), ttl_s: 10, user: None },
        Request::LeaseRevoke { id: LeaseId(8), forbidden: Arc::default() },
    ];
    for (core, request) in rejected.into_iter().enumerate() {
        assert_eq!(node.call(core % 2, request).err(), Some(Error::Corrupt));
    }
    let read = pb::request_op::Request::RequestRange(everything());
    node.call(1, txn_of(vec![read])).expect("it only reads");
    node.call(1, Request::HashKv { revision: 0 }).expect("a digest");
    for _ in 0..100 {
        node.tick(100);
    }
    assert_eq!(node.all(1), "a=1@2 x=1@3", "leases do not expire either");
    alarm(&mut node, 1, AlarmAction::Deactivate, AlarmType::Corrupt as i32, 1);
    for _ in 0..10 {
        node.tick(100);
    }
    assert_eq!(node.all(1), "a=1@2");
}

#[test]
fn an_alarm_reply_does_not_overtake_an_earlier_change() {
    let mut node = two();
    let request = |action: AlarmAction| {
        Request::Alarm(pb::AlarmRequest { action: action as i32, member_id: 1, alarm: 1 })
    };
    let ids = [AlarmAction::Activate, AlarmAction::Activate, AlarmAction::Deactivate]
        .map(|action| node.send(0, request(action)));
    node.settle();
    for id in ids {
        let reply = node.replies.remove(&id).expect("a reply").expect("done");
        assert!(matches!(reply.body, ReplyBody::Alarms(alarms) if alarms.len() == 1));
    }
    assert_eq!(get(&mut node, 1), "");
}

#[test]
fn quota_usage_is_published_after_every_turn() {
    let mut node = two();
    let in_use = |node: &Node| {
        let sizes: i64 = node.engines.iter().map(|engine| engine.stats().bytes_in_use).sum();
        assert_eq!(node.order.usage().bytes_in_use() + 4096, sizes, "with the empty store");
        sizes
    };
    let empty = in_use(&node);
    let value = "v".repeat(1000);
    for n in 0..100 {
        node.put(n % 2, ["a", "x"][n % 2], &value);
    }
    assert!(in_use(&node) > empty + 100_000);
    node.move_range("a", Some("z"), 1);
    node.settle();
    let mut node = node.restart();
    let full = in_use(&node);
    assert!(full > empty + 100_000);
    node.call(0, request_delete("a", "z")).expect("a delete");
    node.call(0, Request::Compact { revision: 102, physical: true }).expect("compacted");
    assert!(in_use(&node) < empty + 10_000, "deleting and compacting is enough");
    let collected: u64 = node.engines.iter().map(|engine| engine.stats().collected).sum();
    assert_eq!(collected, 100, "all but the two tombstones of the compacted revision");
}

#[test]
fn a_single_member_with_a_full_disk_rejects_new_data_until_it_has_space() {
    use AlarmAction::{Activate, Deactivate};
    let mut node = two();
    node.put(0, "a", "1");
    let full = |node: &mut Node, is_full| {
        let space = if is_full { DiskSpace::Full } else { DiskSpace::Free };
        node.turn(0, vec![Input::Disk(space)]);
        node.settle();
    };
    full(&mut node, true);
    let no_space = AlarmType::Nospace as i32;
    assert_eq!(get(&mut node, 1), "1:1");
    assert_eq!(node.builds, 1, "a checkpoint frees space in the logs");
    assert_eq!(node.call(1, request_put("b")).err(), Some(Error::NoSpace));
    assert!(node.call(1, request_delete("a", "")).is_ok(), "deletes are allowed");
    assert_eq!(node.all(1), "");
    assert_eq!(alarm(&mut node, 1, Deactivate, no_space, 1), "1:1");
    node.tick(100);
    assert_eq!((get(&mut node, 1), node.builds), ("1:1".to_owned(), 1), "the disk is still full");
    full(&mut node, false);
    assert_eq!(get(&mut node, 0), "");
    assert!(node.call(1, request_put("b")).is_ok());

    alarm(&mut node, 0, Activate, no_space, 1);
    full(&mut node, true);
    full(&mut node, false);
    assert_eq!(get(&mut node, 0), "1:1", "an operator has to clear the quota alarm");
    full(&mut node, true);
    let mut node = node.restart();
    alarm(&mut node, 0, Deactivate, no_space, 1);
    assert!(node.call(1, request_put("c")).is_ok(), "the new process has found space");
}

#[test]
fn a_disk_that_may_be_full_starts_a_checkpoint_and_delays_writes_but_rejects_none() {
    let mut node = two();
    node.put(0, "a", "1");
    node.turn(0, vec![Input::Disk(DiskSpace::MayBeFull)]);
    let put = node.send(0, request_put("b"));
    node.settle();
    assert!(!node.replies.contains_key(&put), "it is throttled");
    node.tick(100);
    assert!(node.replies[&put].is_ok());
    assert_eq!((get(&mut node, 1), node.builds), (String::new(), 1));
    node.finish_build();
    node.turn(0, vec![Input::Disk(DiskSpace::Free)]);
    node.tick(5000);
    assert!(node.call(1, request_put("c")).is_ok());
    assert_eq!(node.builds, 1);
}
