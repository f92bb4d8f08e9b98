//! A follower whose log waits for `--disk-iops`.

use raft::eraftpb::{Entry, MessageType};

use super::follower::{LEADER, following};
use super::*;
use crate::lane::RaftMessage;

#[test]
fn waiting_for_the_limit_of_the_disk_is_no_stall() {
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
        let tick = Input::Tick { logged_bytes: 0, busy_us: 0 };
        node.turn(0, progress.into_iter().chain([tick]).collect());
        node.order.is_stalled(node.now_ms)
    };
    for is_paced in [true, true, false, false] {
        assert!(!is_stalled_after(900, Some(Input::LogProgress { is_paced })));
    }
    assert!(!is_stalled_after(999, None));
    assert!(is_stalled_after(1, None), "a write has started, and does not complete");
}

#[test]
fn a_forwarded_write_does_not_time_out_while_the_log_waits_for_its_limit() {
    let mut node = following(None);
    let id = node.send(0, Request::Put(pb::PutRequest { key: "a".into(), ..Default::default() }));
    node.forwarded();
    let timeout_ms = node.engines[0].timeouts().request_ms;
    node.now_ms += 1;
    node.turn(0, vec![Input::LogProgress { is_paced: true }]);
    node.tick(timeout_ms - 1);
    assert!(!node.replies.contains_key(&id));
    node.tick(1);
    assert_eq!(node.replies.remove(&id).expect("a reply").err(), Some(Error::Timeout));
}
