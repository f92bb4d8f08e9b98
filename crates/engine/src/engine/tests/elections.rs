//! When a member campaigns before its election timeout. It is member 1 of three.

use raft::eraftpb::MessageType;

use super::follower::{LEADER, following, starting, three};
use super::*;
use crate::lane::{Cut, ELECTION_TICKS, RaftMessage};

/// Advances one Raft tick and returns whether the member campaigned.
fn campaigns_on_next_tick(node: &mut Node) -> bool {
    node.tick(100);
    std::mem::take(&mut node.has_campaigned)
}

/// A pre-vote request from a member whose last entry in lane 0 is `last`.
fn pre_vote(from: u64, to: u64, last: Cut) -> PeerMessage {
    let (msg_type, Cut { index, term: log_term }) = (MessageType::MsgRequestPreVote, last);
    let term = log_term + 1;
    let message = RaftMessage { msg_type, from, to, term, index, log_term, ..Default::default() };
    PeerMessage::Raft(LaneId(0), message)
}

#[test]
fn a_starting_member_without_a_leader_campaigns_before_the_election_timeout() {
    let mut node = starting(None);
    assert_eq!([(); 4].map(|()| campaigns_on_next_tick(&mut node)), [false, false, true, true]);
    node.turn(0, vec![Input::Stop]);
    assert!(!campaigns_on_next_tick(&mut node), "it would not lead for long");
}

#[test]
fn a_member_campaigns_early_if_its_log_is_ahead_of_the_candidates() {
    let mut before = two();
    before.put(0, "a", "a");
    let mut node = Node::start_among(three(), 2, 2, before.log.clone(), None);
    let last = node.engines[0].core.lanes[0].group.last();
    // The member hears from a leader once after startup, and then never again.
    let (msg_type, term) = (MessageType::MsgHeartbeat, last.term);
    let heartbeat = RaftMessage { msg_type, from: LEADER, to: 1, term, ..Default::default() };
    node.hear(LEADER, PeerMessage::Raft(LaneId(0), heartbeat));
    assert!(!campaigns_on_next_tick(&mut node));
    node.engines[0].lose(LaneId(0));
    node.hear(3, pre_vote(3, 1, last));
    assert!(!campaigns_on_next_tick(&mut node), "the other one can be elected");
    node.hear(3, pre_vote(3, 1, Cut { index: last.index - 1, ..last }));
    assert_eq!([(); 2].map(|()| campaigns_on_next_tick(&mut node)), [true, false]);
}

#[test]
fn a_member_campaigns_early_if_its_leader_campaigns() {
    let mut node = starting(None);
    let msg_type = MessageType::MsgHeartbeat;
    let heartbeat = RaftMessage { msg_type, from: LEADER, to: 1, term: 1, ..Default::default() };
    node.hear(LEADER, PeerMessage::Raft(LaneId(0), heartbeat));
    assert!(!campaigns_on_next_tick(&mut node));
    node.hear(LEADER, pre_vote(LEADER, 1, Cut { index: 1, term: 1 }));
    assert_eq!([(); 2].map(|()| campaigns_on_next_tick(&mut node)), [false, true]);
}

#[test]
fn a_closed_connection_to_the_leader_starts_no_campaign() {
    let mut node = starting(None);
    let msg_type = MessageType::MsgHeartbeat;
    let heartbeat = RaftMessage { msg_type, from: LEADER, to: 1, term: 1, ..Default::default() };
    node.hear(LEADER, PeerMessage::Raft(LaneId(0), heartbeat));
    node.turn(0, vec![Input::Disconnected(LEADER)]);
    assert!(!campaigns_on_next_tick(&mut node));
    assert_eq!(node.engines[0].core.lanes[0].group.leader(), Some(LEADER));
}

#[test]
fn a_failed_redial_of_the_old_leader_does_not_disturb_the_next_election() {
    let mut node = starting(None);
    let raft = |msg_type, from, term| {
        let message = RaftMessage { msg_type, from, to: 1, term, ..Default::default() };
        PeerMessage::Raft(LaneId(0), message)
    };
    let campaigns_on_redial = |node: &mut Node| {
        node.turn(0, vec![Input::PeerGone(LEADER)]);
        node.settle();
        std::mem::take(&mut node.has_campaigned)
    };
    node.hear(LEADER, raft(MessageType::MsgHeartbeat, LEADER, 1));
    assert!(campaigns_on_redial(&mut node) && campaigns_on_redial(&mut node));
    node.hear(3, raft(MessageType::MsgRequestVote, 3, 2));
    assert!(!campaigns_on_redial(&mut node));
}

#[test]
fn a_lagging_member_lets_others_campaign_first() {
    let mut node = following(None);
    let frontier = Frontier {
        epoch: 5,
        at: node.order.position().next_write(),
        commits: [9].into(),
        replicated: [0].into(),
    };
    node.hear(LEADER, PeerMessage::Frontier(frontier));
    node.tick(999);
    assert!(!node.engines[0].core.lanes[0].group.campaigns_late());
    node.tick(1);
    assert!(node.engines[0].core.lanes[0].group.campaigns_late());
}

/// A follower that hears its leader, but knows only its former address, cannot ask for the new one.
#[test]
fn a_leader_sends_its_membership_to_a_silent_follower() {
    let mut node = starting(None);
    let from_2 = |msg_type| {
        let message = RaftMessage { msg_type, from: 2, to: 1, term: 1, ..Default::default() };
        PeerMessage::Raft(LaneId(0), message)
    };
    while !campaigns_on_next_tick(&mut node) {}
    node.hear(2, from_2(MessageType::MsgRequestPreVoteResponse));
    node.hear(2, from_2(MessageType::MsgRequestVoteResponse));
    for _ in 0..ELECTION_TICKS {
        node.hear(2, from_2(MessageType::MsgHeartbeatResponse));
        node.tick(100);
    }
    let is_membership = |(_, it): &&(u64, PeerMessage)| matches!(it, PeerMessage::Members(_));
    let told: Vec<_> = node.sent.iter().filter(is_membership).map(|(to, _)| *to).collect();
    assert_eq!(told, [3]);
}
