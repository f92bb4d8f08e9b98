//! Role changes. Most tests use a single member with two cores, which loses a lane and is elected
//! again.

use raft::eraftpb::MessageType;

use super::*;
use crate::lane::RaftMessage;

fn put(key: &str) -> Request {
    Request::Put(pb::PutRequest { key: key.to_owned().into(), ..Default::default() })
}

#[test]
fn a_core_fails_its_requests_before_it_waits_for_the_others() {
    let mut node = two();
    let (_, id) = node.send(1, put("a"));
    node.engines[1].lose(LaneId(1));
    node.turn_alone(1, Vec::new());
    assert!(node.engines[1].wants_role_change() && node.engines[0].is_serving());
    assert_eq!(node.failed, [(RequestId::of_member(id), Error::LeaderChanged)]);
}

#[test]
fn a_lost_lane_proposes_no_large_batch_even_if_it_is_won_again_in_that_turn() {
    for campaigns in [false, true] {
        let mut node = two();
        node.engines[0].lose(LaneId(0));
        let core = &mut node.engines[0].core;
        let at = core.position().next_write();
        let bytes = 2 * core.limits.batch_bytes;
        let lane = &mut core.lanes[0];
        if campaigns {
            lane.group.campaign();
        }
        assert_eq!(lane.group.is_leader(), campaigns);
        lane.proposals.batch().resize(bytes, 0);
        lane.add_write(at, true);
        assert!(lane.proposals.has_batch());
        lane.give_up();
        assert!(!lane.proposals.has_batch() && lane.proposals.bound().is_none());
    }
}

#[test]
fn a_reply_that_is_in_flight_at_the_barrier_is_discarded() {
    let mut node = two();
    node.engines[1].lose(LaneId(1));
    let read = Request::Range(pb::RangeRequest { key: "a".into(), ..Default::default() });
    node.turn_alone(1, vec![Input::Request(RequestId::of_member(7), read)]);
    node.turn_alone(0, Vec::new());
    assert_eq!(node.mesh[1].len(), 1, "core 0 has replied in its last turn");
    node.change_role();
    node.settle();
    assert!(node.replies.is_empty(), "the request has failed already");
    assert!(node.engines.iter().all(Engine::is_serving));
}

#[test]
fn an_event_above_the_watermark_that_is_in_flight_at_the_barrier_is_dropped() {
    let mut node = two();
    let create = pb::WatchCreateRequest { key: "a".into(), ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let request = WatchInput::Request(pb::WatchRequest { request_union });
    let inputs = [WatchInput::Open(Connection::new(1, 1, None)), request];
    node.turn(1, inputs.map(|input| Input::Watch(StreamId(1), input)).into());
    node.settle();
    node.engines[1].lose(LaneId(1));
    node.turn_alone(1, Vec::new());
    // Core 0 evaluates this in its last turn, but does not propose it.
    node.send(0, put("a"));
    node.settle();
    assert_eq!(node.put(0, "a", "kept"), 2);
    let events = node.watch.iter().flat_map(|(_, response)| &response.events);
    let values: Vec<_> = events.map(|event| &event.kv.as_ref().expect("a key").value).collect();
    assert_eq!(values, ["kept"]);
}

#[test]
fn a_compaction_that_is_lost_with_its_epoch_can_be_repeated() {
    let mut node = two();
    node.put(0, "a", "1");
    node.put(0, "a", "2");
    let compact = || Request::Compact { revision: 3, physical: false };
    node.engines[1].lose(LaneId(1));
    node.turn_alone(1, Vec::new());
    // Core 0 accepts this in its last turn, but does not propose it.
    node.send(0, compact());
    node.settle();
    let old = pb::RangeRequest { revision: 2, ..everything() };
    assert!(node.range(0, old.clone()).is_ok(), "the compaction is lost");
    node.call(0, compact()).expect("the revision is not compacted yet");
    assert!(node.range(0, old).is_err());
}

#[test]
fn a_registration_that_spans_the_barrier_drops_events_above_the_watermark() {
    let mut node = two();
    node.engines[1].lose(LaneId(1));
    node.turn_alone(1, Vec::new());
    let (key, range_end) = ("a".into(), "z".into());
    let create = pb::WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let request = WatchInput::Request(pb::WatchRequest { request_union });
    let watch = [WatchInput::Open(Connection::new(1, 1, None)), request];
    // Core 0 evaluates the put and reads its own shard, while core 1 already waits.
    let mut inputs = vec![Input::Request(RequestId::of_member(7), put("a"))];
    inputs.extend(watch.map(|input| Input::Watch(StreamId(1), input)));
    node.turn(0, inputs);
    node.settle();
    assert_eq!(node.put(0, "a", "kept"), 2);
    let events = node.watch.iter().flat_map(|(_, response)| &response.events);
    let values: Vec<_> = events.map(|event| &event.kv.as_ref().expect("a key").value).collect();
    assert_eq!(values, ["kept"]);
}

/// Runs until core 0 waits at the barrier to lead, and core 1 has not noticed that yet.
fn about_to_lead() -> Node {
    let mut node = two();
    node.put(0, "a", "1");
    node.engines[0].lose(LaneId(0));
    node.turn(0, Vec::new());
    while !node.engines[0].wants_role_change() {
        node.persist_and_turn(1);
        let persisted = node.written[0].drain(..).map(Input::Persisted).collect();
        node.turn_alone(0, persisted);
    }
    node
}

#[test]
fn a_read_that_is_in_flight_when_the_member_becomes_leader_is_restarted() {
    let mut node = about_to_lead();
    let read = pb::RangeRequest { key: "a".into(), serializable: true, ..Default::default() };
    let id = node.send(1, Request::Range(read));
    assert!(node.engines.iter().all(Engine::is_serving));
    node.settle();
    assert!(node.replies.remove(&id).is_some_and(|reply| reply.is_ok()));
}

#[test]
fn no_core_leads_if_a_lane_is_lost_while_another_core_waits_to_lead() {
    let mut node = about_to_lead();
    node.engines[1].lose(LaneId(1));
    node.turn(1, Vec::new());
    assert!(node.engines.iter().all(|engine| engine.role() == Role::Following));
    assert!(!node.engines[0].core.lanes[0].group.is_leader());
    node.settle();
    assert_eq!(node.put(1, "x", "2"), 3, "it leads in a later term");
}

#[test]
fn a_pre_vote_that_arrives_just_before_the_leaders_exit_is_noticed_is_granted() {
    let members = [1, 2, 3].map(|id| pb::Member { id, ..Default::default() }).into();
    let members = Configuration { members, ..Configuration::default() };
    let mut node = Node::start_among(members, 1, 1, vec![Vec::new()], None);
    for (msg_type, from, term) in
        [(MessageType::MsgHeartbeat, 2, 5), (MessageType::MsgRequestPreVote, 3, 6)]
    {
        let message = RaftMessage { msg_type, from, to: 1, term, ..RaftMessage::default() };
        node.turn(0, vec![Input::Peer(from, PeerMessage::Raft(LaneId(0), message))]);
        node.settle();
    }
    let (engine, mut fx) = (&mut node.engines[0], Effects::default());
    engine.begin();
    engine.step(Input::PeerGone(2), 0, &mut fx);
    engine.flush(0, &mut fx);
    let is_grant =
        |it: &RaftMessage| it.msg_type == MessageType::MsgRequestPreVoteResponse && !it.reject;
    assert!(
        fx.peers.iter().any(|sent| matches!(sent, (3, PeerMessage::Raft(_, it)) if is_grant(it)))
    );
}
