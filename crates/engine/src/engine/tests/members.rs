//! Tests when a newly added member becomes a voter.

use super::*;
use crate::engine::message::members::Message;
use crate::request::MemberChange;

/// If a voter's directory ID were missing from the membership, two restarted members could reject
/// each other, although neither can lead without the other.
#[test]
fn a_new_member_becomes_a_voter_only_once_its_directory_id_is_recorded() {
    let mut node = Node::new(1, 1);
    node.turn(0, vec![Input::DirectoryId { member: 1, directory_id: 71 }]);
    node.settle();
    let new = pb::Member { id: 2, ..Default::default() };
    node.call(0, Request::Members(MemberChange::Add(new))).expect("a new member");
    let votes_after_copy = |node: &mut Node| {
        let message = Message::CaughtUp { core: CoreId(0), member: 2 };
        let (engine, fx) = (&mut node.engines[0], &mut Effects::default());
        engine.core.send(CoreId(0), message, fx);
        engine.run_local(fx);
        node.settle();
        node.engines[0].core.members.is_voter(2)
    };
    assert!(!votes_after_copy(&mut node));
    node.turn(0, vec![Input::DirectoryId { member: 2, directory_id: 72 }]);
    node.settle();
    assert!(votes_after_copy(&mut node));
    assert_eq!(node.engines[0].core.members.configuration.directory_ids, [(1, 71), (2, 72)].into());
}

#[test]
fn a_report_about_an_earlier_membership_does_not_complete_a_change() {
    let mut node = Node::new(1, 1);
    node.settle();
    let engine = &mut node.engines[0];
    let fx = &mut Effects::default();
    let version = engine.membership_version();
    let change = |number, id| {
        let new = pb::Member { id, is_learner: true, ..Default::default() };
        Input::Request(RequestId::of_member(number), Request::Members(MemberChange::Add(new)))
    };
    engine.begin();
    engine.step(change(1, 2), 0, fx);
    engine.step(change(2, 3), 0, fx);
    engine.core.send(CoreId(0), Message::Configured { version }, fx);
    engine.run_local(fx);
    assert!(fx.replies.is_empty());
    assert!(engine.coordinator.as_ref().expect("core 0").members.has_waiting());
}
