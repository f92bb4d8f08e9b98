//! Tests how a member behaves after reading a corrupt checkpoint block: alarms, writes and leases.

use cored_store::txn::TxnError;
use pb::AlarmType;
use pb::alarm_request::AlarmAction;

use super::*;

/// Switches the node to a new checkpoint whose first block is corrupt.
fn switch_to_corrupt_checkpoint(node: &mut Node) {
    let id = node.send(0, Request::Checkpoint);
    node.settle();
    let checkpoint = build_corrupt_checkpoint(node);
    node.turn(0, vec![Input::Built(Some(checkpoint))]);
    node.settle();
    assert!(node.replies.remove(&id).expect("a reply").is_ok());
}

/// Builds the requested checkpoint, and flips a bit in its first block.
pub(super) fn build_corrupt_checkpoint(node: &mut Node) -> Arc<Checkpoint> {
    let build = node.build.take().expect("a requested build");
    build_checkpoint(&build, |bytes, rows| bytes[rows[0].offset as usize + 40] ^= 1)
}

fn alarms(node: &mut Node, action: AlarmAction) -> usize {
    let alarm = AlarmType::Corrupt as i32;
    let request = pb::AlarmRequest { action: action as i32, member_id: 0, alarm };
    let reply = node.call(0, Request::Alarm(request)).expect("a reply");
    let ReplyBody::Alarms(alarms) = reply.body else { panic!("alarms") };
    alarms.len()
}

#[test]
fn a_cleared_corruption_alarm_is_raised_again_when_the_block_is_reread() {
    let mut node = Node::new(2, 2);
    for n in 0..100 {
        node.put(0, &format!("key-{n}"), "value");
    }
    switch_to_corrupt_checkpoint(&mut node);
    node.tick(100);
    assert_eq!(alarms(&mut node, AlarmAction::Deactivate), 1, "loading has found the block");
    for _ in 0..2 {
        assert_eq!(node.range(1, everything()).err(), Some(Error::Corrupt));
        node.tick(100);
        assert_eq!(alarms(&mut node, AlarmAction::Get), 1);
        assert_eq!(node.put_leased(0, "other", "value", 0).err(), Some(Error::Corrupt));
        node.tick(100);
        assert_eq!(alarms(&mut node, AlarmAction::Deactivate), 1);
        for _ in 0..5 {
            node.tick(100);
        }
        assert_eq!(alarms(&mut node, AlarmAction::Get), 0, "the block was not read again");
    }
}

#[test]
fn a_corrupt_store_makes_no_background_writes() {
    let mut node = Node::new(1, 1);
    node.call(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 4000, user: None }).expect("a lease");
    node.put_leased(0, "a", "value", 7).expect("a put");
    switch_to_corrupt_checkpoint(&mut node);
    assert_eq!(node.range(0, everything()).err(), Some(Error::Corrupt));
    node.tick(100);
    assert_eq!(alarms(&mut node, AlarmAction::Get), 1);
    let entries = node.log[0].len();
    // In a healthy store, the lease's remaining TTL would be logged during this time, and the lease
    // would expire.
    for _ in 0..1000 {
        node.tick(10_000);
    }
    node.turn(0, vec![Input::Stop]);
    assert_eq!(node.log[0].len(), entries);
}

#[test]
fn no_lease_is_revoked_while_its_keys_are_unknown() {
    let mut before = Node::new(2, 2);
    before.call(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 2, user: None }).expect("a lease");
    before.put_leased(0, "a", "value", 7).expect("a put");
    before.send(0, Request::Checkpoint);
    before.settle();
    let checkpoint = build_corrupt_checkpoint(&mut before);

    let mut node = Node::start(2, 2, vec![Vec::new(); 2], Some(checkpoint));
    node.tick(100);
    assert_eq!(alarms(&mut node, AlarmAction::Get), 1, "startup has read the block");
    assert_eq!(alarms(&mut node, AlarmAction::Deactivate), 1);
    node.call(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 2, user: None }).expect("a lease");
    for _ in 0..100 {
        node.tick(1000);
    }
    assert_eq!(alarms(&mut node, AlarmAction::Get), 0, "the block was not read again");
    for core in [0, 1] {
        let request = |keys| Request::LeaseTimeToLive { id: LeaseId(7), keys };
        assert_eq!(
            node.call(core, request(true)).err(),
            Some(Error::Corrupt),
            "some keys are unknown"
        );
        assert!(node.call(core, request(false)).is_ok());
        let revoke = Request::LeaseRevoke { id: LeaseId(7), forbidden: Arc::default() };
        assert_eq!(node.call(core, revoke).err(), Some(Error::Corrupt));
        let unknown = Request::LeaseRevoke { id: LeaseId(8), forbidden: Arc::default() };
        assert_eq!(node.call(core, unknown).err(), Some(TxnError::LeaseNotFound.into()));
    }
    let reply = node.call(0, Request::LeaseLeases).expect("leases");
    assert!(
        matches!(reply.body, ReplyBody::Leases(leases) if leases == [LeaseId(7)]),
        "the lease has not expired"
    );
}
