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
