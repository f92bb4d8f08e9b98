//! Tests when a membership change is accepted, and when a new member becomes a voter.

use cored_store::format_version::Release;
use raft::eraftpb::MessageType;

use super::follower::three;
use super::*;
use crate::engine::message::members::Message;
use crate::engine::message::{Origin, transfer};
use crate::lane::RaftMessage;
use crate::request::validate::InvalidRequest;
use crate::request::{MemberChange, MemberError};

/// If a voter's directory ID were missing from the membership, two restarted members could reject
/// each other, although neither can lead without the other.
#[test]
fn a_new_member_becomes_a_voter_only_once_its_directory_id_is_recorded() {
    let mut node = with_second_member(false);
    acknowledge_all(&mut node);
    assert!(!node.engines[0].core.members.is_voter(2));
    node.turn(0, vec![Input::DirectoryId { member: 2, directory_id: 72 }]);
    node.settle();
    acknowledge_all(&mut node);
    assert!(node.engines[0].core.members.is_voter(2));
    assert_eq!(node.engines[0].core.members.configuration.directory_ids, [(1, 71), (2, 72)].into());
}

/// It copies a checkpoint of about that time, and would otherwise need a second one.
#[test]
fn entries_are_retained_for_a_new_member_from_the_moment_it_is_added() {
    let mut node = Node::new(1, 1);
    node.tick(1000);
    let new = pb::Member { id: 2, is_learner: true, ..Default::default() };
    node.call(0, Request::Members(MemberChange::Add(new))).expect("a new member");
    let added_index = node.engines[0].core.lanes[0].group.last_index();
    for _ in 0..3 {
        node.put(0, "a", "1");
    }
    assert!(node.engines[0].core.lanes[0].group.evicted_index() <= added_index);
}

#[test]
fn a_single_member_records_no_directory_id() {
    let mut node = Node::new(1, 1);
    node.turn(0, vec![Input::DirectoryId { member: 1, directory_id: 71 }]);
    node.settle();
    assert!(node.engines[0].core.members.configuration.directory_ids.is_empty());
}

#[test]
fn a_new_member_that_stops_after_catching_up_does_not_cost_the_quorum() {
    let mut node = with_second_member(false);
    acknowledge_all(&mut node);
    node.turn(0, vec![Input::DirectoryId { member: 2, directory_id: 72 }]);
    node.settle();
    assert!(node.engines[0].core.has_caught_up(2));
    assert!(!node.engines[0].core.members.is_voter(2));
}

#[test]
fn a_single_voter_does_not_promote_a_learner_that_has_stopped() {
    let mut node = with_second_member(true);
    acknowledge_all(&mut node);
    let promotion = node.send(0, Request::Members(MemberChange::Promote(2)));
    node.settle();
    node.tick(node.engines[0].timeouts().round_ms);
    let reply = node.replies.remove(&promotion).expect("a reply");
    assert_eq!(reply.err(), Some(MemberError::NotEnoughStarted.into()));
}

/// A single member that has added member 2.
fn with_second_member(is_learner: bool) -> Node {
    let mut node = Node::new(1, 1);
    node.turn(0, vec![Input::DirectoryId { member: 1, directory_id: 71 }]);
    node.settle();
    let new = pb::Member { id: 2, is_learner, ..Default::default() };
    node.call(0, Request::Members(MemberChange::Add(new))).expect("a new member");
    node
}

/// Member 2 acknowledges the entries of lane 0, and any that the leader then logs.
fn acknowledge_all(node: &mut Node) {
    loop {
        let group = &mut node.engines[0].core.lanes[0].group;
        let index = group.last_index();
        if group.matched(2) == index {
            return;
        }
        let msg_type = MessageType::MsgAppendResponse;
        let term = group.term();
        let response = RaftMessage { msg_type, from: 2, to: 1, term, index, ..Default::default() };
        group.step(response).expect("valid");
        node.settle();
    }
}

#[test]
fn a_report_about_an_earlier_membership_does_not_complete_a_change() {
    let mut node = Node::new(1, 1);
    node.settle();
    let engine = &mut node.engines[0];
    let fx = &mut Effects::default();
    let version = engine.membership().version;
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

#[test]
fn a_learner_without_entries_is_not_promoted_however_short_the_log_is() {
    let mut list = three();
    list.members[2].is_learner = true;
    let mut node = Node::start_among(list, 1, 1, vec![Vec::new()], None);
    assert_eq!(rejection(&mut node, MemberChange::Promote(3)), Some(MemberError::LearnerNotReady));
}

#[test]
fn a_learner_that_lags_in_another_lane_is_not_promoted() {
    let mut list = three();
    list.members[2].is_learner = true;
    let mut node = Node::start_among(list, 2, 2, vec![Vec::new(); 2], None);
    // This member wins lane 0, and the learner acknowledges the barrier.
    let group = &mut node.engines[0].core.lanes[0].group;
    assert!(group.campaign_in(5));
    for (from, msg_type) in
        [(2, MessageType::MsgRequestVoteResponse), (3, MessageType::MsgAppendResponse)]
    {
        let index = group.last_index();
        let response = RaftMessage { msg_type, from, to: 1, term: 5, index, ..Default::default() };
        group.step(response).expect("valid");
    }
    let mut promote = |behind: &[u64]| {
        let members = behind.iter().copied().collect();
        let message = transfer::Message::Behind { core: CoreId(1), members };
        let fx = &mut Effects::default();
        node.engines[0].core.send(CoreId(0), message, fx);
        node.engines[0].run_local(fx);
        rejection(&mut node, MemberChange::Promote(3))
    };
    assert_eq!(promote(&[3]), Some(MemberError::LearnerNotReady));
    assert_eq!(promote(&[]), None, "it waits for a round");
}

/// Requests a change as if this member led. Returns why it is rejected immediately, if it is.
fn rejection(node: &mut Node, change: MemberChange) -> Option<MemberError> {
    let Engine { core, coordinator, .. } = &mut node.engines[0];
    let (id, mut fx) = (RequestId::of_member(7), Effects::default());
    let members = &mut coordinator.as_mut().expect("on the core of lane 0").members;
    members.change(core, Origin { core: CoreId(0), id }, change, &mut fx);
    match fx.replies.pop()? {
        (_, Err(Error::Member(error))) => Some(error),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_downgrade_to_an_unsupported_release_is_not_logged() {
    let mut node = Node::new(1, 1);
    node.turn(0, vec![Input::Release { member: 1, release: Release::OWN }]);
    node.tick(100);
    let before = node.engines[0].version();
    assert_eq!(before.release, Release::OWN);
    for number in [1, Release::OLDEST.number(), Release::OWN.number(), u16::MAX] {
        let to = Some(Release::from_number(number));
        node.call(0, Request::Downgrade { to }).expect_err("rejected");
        assert_eq!(node.engines[0].version(), before);
    }
    node.call(0, Request::Downgrade { to: Some(Release::PREVIOUS) }).expect("supported");
}

#[test]
fn only_a_member_is_published() {
    let mut node = Node::new(1, 1);
    let mut publish =
        |id| node.call(0, Request::Publish(pb::Member { id, ..Default::default() })).err();
    assert_eq!(publish(0), Some(InvalidRequest::Member.into()));
    assert_eq!(publish(2), Some(MemberError::NotFound.into()));
    assert_eq!(publish(1), None);
}

#[test]
fn a_removed_member_leaves_nothing_in_the_engine() {
    let mut node = Node::new(1, 1);
    let release = |member| Input::Release { member, release: Release::OWN };
    let directory = |member| Input::DirectoryId { member, directory_id: 70 + member };
    node.turn(0, vec![release(1), directory(1)]);
    node.tick(100);
    let learner = pb::Member { id: 2, is_learner: true, ..Default::default() };
    node.call(0, Request::Members(MemberChange::Add(learner))).expect("a new member");
    node.turn(0, vec![release(2), directory(2)]);
    for id in [1, 2] {
        let member = pb::Member { id, name: format!("m{id}"), ..Default::default() };
        node.call(0, Request::Publish(member)).expect("a member");
    }
    node.call(0, Request::Members(MemberChange::Remove(2))).expect("removed");
    node.settle();
    let Engine { core, coordinator, .. } = &node.engines[0];
    let coordinator = coordinator.as_ref().expect("core 0");
    assert!(core.control.published.keys().eq(&[1]));
    assert!(coordinator.releases.keys().eq(&[1]));
    assert!(coordinator.members.directory_ids.keys().eq(&[1]));
}

#[test]
fn a_removed_member_exits_only_once_every_quorum_knows_of_its_removal() {
    let list = |version, ids: &[u64]| {
        let members = ids.iter().map(|id| pb::Member { id: *id, ..pb::Member::default() });
        Configuration { version, members: members.collect(), ..Configuration::default() }
    };
    let mut node = Node::start_among(list(1, &[1, 2, 3, 4]), 1, 1, vec![Vec::new()], None);
    let notice = || PeerMessage::Members(Arc::new(list(2, &[2, 3, 4])));
    for from in [2, 2, 9] {
        node.hear(from, notice());
        assert!(!node.is_removed, "if 2 is lost, 3 and 4 are two of four voters for all they know");
    }
    assert_eq!(node.engines[0].core.members.configuration.version, 2, "it can tell them");
    node.hear(3, notice());
    assert!(node.is_removed);
}
