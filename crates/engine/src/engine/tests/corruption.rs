//! Tests how a member behaves while the `CORRUPT` alarm is raised.

use pb::AlarmType;
use pb::alarm_request::AlarmAction;

use super::*;

fn alarms(node: &mut Node, action: AlarmAction) -> usize {
    let alarm = AlarmType::Corrupt as i32;
    let request = pb::AlarmRequest { action: action as i32, member_id: 0, alarm };
    let reply = node.call(0, Request::Alarm(request)).expect("a reply");
    let ReplyBody::Alarms(alarms) = reply.body else { panic!("alarms") };
    alarms.len()
}

#[test]
fn a_corrupt_store_makes_no_background_writes() {
    let mut node = Node::new(1, 1);
    node.call(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 4000, user: None }).expect("a lease");
    node.put_leased(0, "a", "value", 7).expect("a put");
    assert_eq!(alarms(&mut node, AlarmAction::Activate), 1);
    let entries = node.log[0].len();
    // In a healthy store, the lease's remaining TTL would be logged during this time, and the lease
    // would expire.
    for _ in 0..1000 {
        node.tick(10_000);
    }
    node.turn(0, vec![Input::Stop]);
    assert_eq!(node.log[0].len(), entries);
}
