//! Logs that wait for `--disk-iops`, and the timeouts of the requests that are queued behind them.

use cored_store::format_version::Release;
use cored_store::redo::DecodeError;
use raft::eraftpb::{Entry, MessageType};

use super::follower::{LEADER, following};
use super::*;
use crate::codec;
use crate::engine::peer_message::QUEUE_NOTICE;
use crate::lane::RaftMessage;

#[test]
fn neither_a_pause_nor_waiting_for_the_limit_of_the_disk_is_a_stall() {
    let mut node = following(None);
    let append = RaftMessage {
        msg_type: MessageType::MsgAppend,
        from: LEADER,
        to: 1,
        term: 5,
        entries: vec![Entry { index: 1, term: 5, ..Entry::default() }].into(),
        ..RaftMessage::default()
    };
    node.turn(0, vec![Input::Peer(LEADER, PeerMessage::Raft(LaneId(0), append))]);
    let mut is_stalled_after = |ms, progress: Option<Input>| {
        node.now_ms += ms;
        let tick = Input::Tick { logged_bytes: 0, busy_us: 0, turns_us: 0 };
        node.turn(0, progress.into_iter().chain([tick]).collect());
        node.order.is_stalled(node.now_ms)
    };
    for is_paced in [true, true, false, false] {
        assert!(!is_stalled_after(900, Some(Input::LogProgress { is_paced })));
    }
    assert!(!is_stalled_after(500, None));
    assert!(!is_stalled_after(60_000, Some(Input::Paused { pause_ms: 60_000 })));
    assert!(!is_stalled_after(499, None));
    assert!(is_stalled_after(1, None), "a write has started, and does not complete");
}

/// Sends a put through a follower. Returns its ID there, and as the leader knows it.
fn forward_put(node: &mut Node) -> ((u16, u64), RemoteOrigin) {
    let id = node.send(0, Request::Put(pb::PutRequest { key: "a".into(), ..Default::default() }));
    (id, node.forwarded().1)
}

fn notice(mut oldest: RemoteOrigin, has_progress: bool) -> PeerMessage {
    oldest.id.number |= QUEUE_NOTICE;
    let done = Reply { revision: Revision::FIRST, body: ReplyBody::Done };
    let reply = if has_progress { Ok(done) } else { Err(Error::Timeout) };
    // The codec keeps other things in some bits of the ID.
    let mut bytes = Vec::new();
    let notice = PeerMessage::Reply { requester: oldest, reply, others: 0 };
    codec::encode(&mut bytes, &notice, Release::OWN);
    let mut decoded = None;
    let keep = |message| {
        decoded = Some(message);
        Ok::<_, DecodeError>(())
    };
    codec::decode(&bytes, LEADER, 1, keep).expect("well encoded");
    decoded.expect("one message")
}

fn pace(node: &mut Node) {
    node.turn(0, vec![Input::LogProgress { is_paced: true }]);
}

/// Lets the watermark advance, as another client's write does.
fn apply_other_write(node: &mut Node) {
    let at = node.order.position();
    node.order.dispatch(std::iter::empty(), Position { revision: at.revision.next(), ..at });
    assert!(node.order.position() > at);
}

/// Runs `each_second` until the request fails. Returns after how many seconds, unless it still waits
/// after 30.
fn seconds_to_timeout(
    node: &mut Node,
    id: (u16, u64),
    mut each_second: impl FnMut(&mut Node),
) -> Option<u64> {
    for second in 1..=30 {
        node.now_ms += 1000;
        each_second(node);
        node.tick(0);
        if let Some(reply) = node.replies.remove(&id) {
            assert_eq!(reply.err(), Some(Error::Timeout));
            return Some(second);
        }
    }
    None
}

#[test]
fn a_write_waits_while_the_leader_has_it_and_either_member_makes_progress() {
    for (is_leader_progressing, is_paced) in [(true, false), (false, true)] {
        let mut node = following(None);
        let (id, requester) = forward_put(&mut node);
        let timeout = seconds_to_timeout(&mut node, id, |node| {
            if is_paced {
                pace(node);
            }
            node.hear(LEADER, notice(requester, is_leader_progressing));
        });
        assert_eq!(timeout, None);
        let is_stuck = |node: &mut Node| node.hear(LEADER, notice(requester, false));
        assert_eq!(seconds_to_timeout(&mut node, id, is_stuck), Some(7));
    }
}

#[test]
fn a_lost_write_times_out_although_later_ones_make_progress() {
    let mut node = following(None);
    let (lost, _) = forward_put(&mut node);
    let (_, later) = forward_put(&mut node);
    let timeout = seconds_to_timeout(&mut node, lost, |node| {
        pace(node);
        apply_other_write(node);
        node.hear(LEADER, notice(later, true));
    });
    assert_eq!(timeout, Some(7));
}

#[test]
fn a_read_waits_while_its_member_catches_up_but_not_for_a_lost_confirmation() {
    for progress in [pace, apply_other_write] {
        let mut node = following(None);
        let confirmed = node.send(0, Request::Range(everything()));
        let (_, requester, _) = node.forwarded();
        let reply = Ok(Reply { revision: Revision(1000), body: ReplyBody::Done });
        node.hear(LEADER, PeerMessage::Reply { requester, reply, others: 0 });
        let unconfirmed = node.send(0, Request::Range(everything()));
        assert_eq!(seconds_to_timeout(&mut node, unconfirmed, progress), Some(7));
        assert_eq!(seconds_to_timeout(&mut node, confirmed, progress), None);
        assert_eq!(seconds_to_timeout(&mut node, confirmed, |_| {}), Some(7));
    }
}

#[test]
fn the_leader_reports_the_oldest_request_that_it_still_has_and_its_progress() {
    let mut node = following(None);
    node.pretend_to_lead(5);
    // No quorum confirms these requests.
    let origin =
        |number| RemoteOrigin { session: 9, core: CoreId(1), id: RequestId::of_member(number) };
    for requester in [origin(8), origin(7)] {
        node.hear(3, PeerMessage::Forward { requester, request: Request::ReadIndex });
    }
    let mut notices_after_a_second = |is_paced| {
        node.now_ms += 1000;
        if is_paced {
            pace(&mut node);
        }
        node.tick(0);
        let notices = node.sent.drain(..).filter_map(|(to, message)| match message {
            PeerMessage::Reply { requester, reply, .. } => Some((to, requester, reply.is_ok())),
            _ => None,
        });
        notices.collect::<Vec<_>>()
    };
    assert_eq!(notices_after_a_second(true), []);
    for is_paced in [true, false] {
        assert_eq!(notices_after_a_second(is_paced), [(3, origin(QUEUE_NOTICE | 7), is_paced)]);
    }

    // A large write waits for the budget.
    node.turn(0, vec![Input::Memory(Memory { is_short: true, ..Memory::ample(u64::MAX) })]);
    node.order.write_budget().reserve(1, 4 << 20);
    node.sent.clear();
    node.tick(1000);
    let has_progress = |message| matches!(message, &PeerMessage::Reply { reply: Ok(_), .. });
    assert!(node.sent.iter().any(|(_, message)| has_progress(message)));
}
