//! What a member of three knows when it starts from its logs or from a copied checkpoint. The test
//! plays the other members.

use cored_store::format_version::{ClusterVersion, Downgrade, Release};
use cored_store::redo;
use raft::eraftpb::{Entry, MessageType};

use super::follower::{LEADER, following, log_commits, three};
use super::*;
use crate::checkpoint_format::Manifest;
use crate::lane::{Cut, Group, LogRecord, Output, RaftMessage, Voters};
use crate::request::HistoryEnd;

/// Has the leader of term 5 send an entry with `record`, and report that it is committed.
fn commit(node: &mut Node, record: Option<redo::Record>) {
    let mut data = Vec::new();
    if let Some(record) = record {
        redo::encode(&mut data, &record, Release::OWN);
    }
    let last = node.engines[0].core.lanes[0].group.last();
    let entry = Entry { index: last.index + 1, term: 5, data: data.into(), ..Entry::default() };
    let append = RaftMessage {
        msg_type: MessageType::MsgAppend,
        from: LEADER,
        to: 1,
        term: 5,
        index: last.index,
        log_term: last.term,
        commit: entry.index,
        entries: vec![entry].into(),
        ..RaftMessage::default()
    };
    node.hear(LEADER, PeerMessage::Raft(LaneId(0), append));
}

/// The followers have committed revision 2, but the leader's disk has stalled, so a linearizable
/// read still returns revision 1.
#[test]
fn a_restarted_member_shows_no_write_that_the_leader_has_not_applied() {
    let mut node = following(None);
    let resume = node.order.position();
    let control = redo::Control::Epoch(redo::Epoch { number: 5, resume, barriers: vec![1] });
    let at = resume.next_control().next_write();
    let writes = vec![redo::Write { key: "a".into(), change: redo::Change::Delete }];
    let members = Configuration { version: 9, ..three() };
    commit(&mut node, None);
    commit(&mut node, Some(redo::Record::Control { at: resume.next_control(), control }));
    commit(&mut node, Some(redo::Record::Write { at, ends: None, writes }));
    commit(&mut node, Some(redo::Record::Members(members)));

    // Returns the revisions of the status and of a serializable read, after a restart.
    let alone = |node: &Node| {
        let recovery = recover(node.log.clone(), &CheckpointState::default()).expect("valid");
        assert_eq!(recovery.start.members.map(|it| it.version), Some(9), "its commit is logged");
        let mut node = Node::start_among(three(), 1, 1, node.log.clone(), None);
        let read = Request::Range(pb::RangeRequest { serializable: true, ..everything() });
        let ids = [node.send(0, Request::Status), node.send(0, read)];
        node.tick(0);
        node.tick(1000);
        ids.map(|id| node.replies.remove(&id).map(|reply| reply.expect("a read").revision))
    };
    assert_eq!(alone(&node), [Some(Revision(1)), None], "killed");
    node.tick(1000);
    assert_eq!(alone(&node), [Some(Revision(1)), None], "killed while it was idle");
    let mut stopped = Node::start_among(three(), 1, 1, node.log.clone(), None);
    log_commits(&mut stopped);
    assert_eq!(alone(&stopped), [Some(Revision(1)), None], "shut down");

    // The leader's disk recovers. No further entry arrives, yet the member logs its new watermark.
    let frontier = Frontier { epoch: 5, at, commits: [4].into(), replicated: [0].into() };
    node.hear(LEADER, PeerMessage::Frontier(frontier));
    node.tick(1000);
    assert_eq!(alone(&node), [Some(Revision(2)); 2]);

    // A log that is never idle gets the watermark with its entries.
    let at = at.next_write();
    let writes = vec![redo::Write { key: "b".into(), change: redo::Change::Delete }];
    commit(&mut node, Some(redo::Record::Write { at, ends: None, writes }));
    let frontier = Frontier { epoch: 5, at, commits: [5].into(), replicated: [0].into() };
    node.hear(LEADER, PeerMessage::Frontier(frontier));
    node.tick(100);
    let no_op = redo::Record::Control { at: at.next_control(), control: redo::Control::NoOp };
    commit(&mut node, Some(no_op));
    assert_eq!(alone(&node), [Some(Revision(3)); 2]);
}

/// The leader of term 6 has put its barrier at index 3, and is cut off. The leader of term 7 commits
/// the entry of term 5 there. A member that has seen neither term copies a checkpoint with that entry.
#[test]
fn a_member_that_has_copied_a_checkpoint_rejects_a_leader_that_lacks_its_entries() {
    let mut source = following(None);
    let resume = source.order.position();
    let control = redo::Control::Epoch(redo::Epoch { number: 5, resume, barriers: vec![1] });
    let at = resume.next_control().next_control();
    let version = ClusterVersion { release: Release::OWN, downgrade: Downgrade::No };
    commit(&mut source, None);
    commit(&mut source, Some(redo::Record::Control { at: resume.next_control(), control }));
    commit(
        &mut source,
        Some(redo::Record::Control { at, control: redo::Control::Version(version) }),
    );
    let barrier = |term, index| RaftMessage {
        msg_type: MessageType::MsgAppend,
        from: 3,
        to: 1,
        term,
        index: index - 1,
        log_term: 5,
        entries: vec![Entry { index, term, ..Entry::default() }].into(),
        ..RaftMessage::default()
    };
    source.hear(3, PeerMessage::Raft(LaneId(0), barrier(7, 4)));
    let frontier = Frontier { epoch: 7, at, commits: [3].into(), replicated: [0].into() };
    source.hear(3, PeerMessage::Frontier(frontier));
    source.send(0, Request::Checkpoint);
    source.settle();
    let manifest = source.build.take().expect("a build").manifest(1, 1, 1, Default::default());
    assert_eq!(manifest.cuts, [Cut { index: 3, term: 5 }]);

    let copy = Manifest::decode(&manifest.encode()).expect("a manifest");
    let state = CheckpointState::of(&copy).expect("valid records");
    let lanes = recover(vec![Vec::new()], &state).expect("empty logs").lanes;
    assert!(lanes[0].needs_rewrite(), "the next checkpoint may have a lower term");
    let encode = |it: LogRecord| (it.kind as u8, [&it.head[..], &it.body].concat().into());
    let rewritten = lanes[0].records().map(encode).collect();
    let mut lanes = recover(vec![rewritten], &state).expect("a hard state").lanes;
    let voters = Voters::from(&three());
    let mut group = Group::new(LaneId(0), 1, &voters, lanes.remove(0), &Limits::SMALL);
    assert_eq!(group.step(barrier(6, 3)), Ok(()));
    let mut out = Output::default();
    group.drain(&mut out);
    let responses = out.messages.iter().chain(&out.after_persist);
    let responses: Vec<_> = responses.map(|response| (response.term, response.index)).collect();
    assert_eq!(responses, [(7, 0)], "the leader steps down, and nothing is acknowledged");
}

/// Lane 1 has missed revision 3, so the later entries of lane 0 are worth nothing.
#[test]
fn a_leaderless_member_reports_what_a_forced_start_would_keep() {
    let mut before = two();
    before.put(0, "a", "1");
    let lane_1 = before.log[1].clone();
    before.put(0, "x", "2");
    before.put(0, "a", "3");
    let complete = before.log.clone();
    for _ in 0..10 {
        before.put(0, "a", "4");
    }
    let uneven = vec![before.log[0].clone(), lane_1];
    assert!(uneven.concat().len() > complete.concat().len());

    let reported = |node: &mut Node| match node.call(1, Request::Status).expect("a status").body {
        ReplyBody::Status(status) => status.history_end,
        other => panic!("{other:?}"),
    };
    assert_eq!(reported(&mut before), HistoryEnd::Unknown, "it leads");
    for (log, revision) in [(uneven, Revision(2)), (complete, Revision(4))] {
        let recovery = recover(log.clone(), &CheckpointState::default()).expect("valid logs");
        let (epoch, position) = recovery.start.committed.exposed;
        assert_eq!(position.revision, revision);
        let mut node = Node::start_among(three(), 2, 2, log, None);
        assert_eq!(node.order.watermark(), Revision(1), "nothing is known to be committed");
        assert_eq!(reported(&mut node), HistoryEnd::At { epoch, position });
    }
}
