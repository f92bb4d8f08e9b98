//! What happens to messages while the data connection has a backlog.

use cored_engine::lane::RaftMessage;
use raft::eraftpb::{Entry, MessageType};

use super::*;

fn raft(msg_type: MessageType) -> RaftMessage {
    RaftMessage { msg_type, from: 1, to: 2, term: 1, ..RaftMessage::default() }
}

fn append(index: u64) -> PeerMessage {
    let entries = vec![Entry { index, term: 1, ..Entry::default() }].into();
    let append =
        RaftMessage { index: index - 1, log_term: 1, entries, ..raft(MessageType::MsgAppend) };
    PeerMessage::Raft(LaneId(0), append)
}

/// Makes `one` send more than the sockets can hold, but less than it may queue.
fn fill(one: &mut TestMember) -> usize {
    let mut sent = 0;
    while one.unsent_bytes() == 0 {
        one.send(0, 2, [responded(1, 1 << 20)]);
        sent += 1;
    }
    sent
}

#[test]
fn heartbeats_and_votes_overtake_a_backlog() {
    run(async {
        let (mut one, mut two) = pair(1).await;
        let large = fill(&mut one);
        let urgent = [MessageType::MsgHeartbeat, MessageType::MsgRequestVote];
        one.send(0, 2, urgent.map(|kind| PeerMessage::Raft(LaneId(0), raft(kind))));
        let is_raft = |input: &&Input| matches!(input, Input::Peer(_, PeerMessage::Raft(..)));
        // The sender does not run, so its backlog stays.
        until([&mut two], |[two]| two.heard[0].iter().filter(is_raft).count() == 2).await;
        let is_reply = |input: &&Input| matches!(input, Input::Peer(_, PeerMessage::Reply { .. }));
        assert!(two.heard[0].iter().filter(is_reply).count() < large);
    });
}

#[test]
fn entries_that_repeat_or_skip_undelivered_ones_are_dropped() {
    run(async {
        let (mut one, mut two) = pair(1).await;
        fill(&mut one);
        one.send(0, 2, [5, 5, 6, 8, 7].map(append));
        let indexes = |two: &TestMember| -> Vec<u64> {
            let index = |input: &Input| match input {
                Input::Peer(_, PeerMessage::Raft(_, append)) => Some(append.index + 1),
                _ => None,
            };
            two.heard[0].iter().filter_map(index).collect()
        };
        until([&mut one, &mut two], |[_, two]| indexes(two).contains(&7)).await;
        assert_eq!(indexes(&two), [5, 6, 7]);
        // The peer may have dropped them itself, so delivered entries can be sent again.
        let deadline = Deadline::start();
        while indexes(&two).len() == 3 {
            one.links[0].tick();
            one.send(0, 2, [append(5)]);
            deadline.next_poll("the entry is sent again").await;
            until([&mut one, &mut two], |_| true).await;
        }
    });
}
