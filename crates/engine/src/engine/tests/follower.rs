//! Follower behavior. Member 1 of three follows member 2, and the test plays the other members.

use cored_store::format_version::Release;
use cored_store::redo;
use raft::eraftpb::{Entry, MessageType};

use super::*;
use crate::engine::message::{Message, checkpoint};
use crate::lane::{ELECTION_TICKS, RaftMessage};
use crate::request::MemberChange;

pub(super) const LEADER: u64 = 2;

/// A caught-up follower with the given checkpoint.
pub(super) fn following(checkpoint: Option<Arc<Checkpoint>>) -> Node {
    let mut node = starting(checkpoint);
    node.receive_leader_frontier();
    node
}

/// The same member before it has heard from the leader.
pub(super) fn starting(checkpoint: Option<Arc<Checkpoint>>) -> Node {
    Node::start_among(three(), 1, 1, vec![Vec::new()], checkpoint)
}

pub(super) fn three() -> Configuration {
    let members = [1, LEADER, 3].map(|id| pb::Member { id, ..Default::default() });
    Configuration { members: members.into(), ..Configuration::default() }
}

impl Node {
    fn receive_leader_frontier(&mut self) {
        let zero: Arc<[u64]> = [0].into();
        let at = self.order.position();
        let frontier = Frontier { epoch: 5, at, commits: zero.clone(), replicated: zero };
        self.hear(LEADER, PeerMessage::Frontier(frontier));
    }

    pub(super) fn hear(&mut self, from: u64, message: PeerMessage) {
        self.turn(0, vec![Input::Peer(from, message)]);
        self.settle();
    }

    /// Makes the member ready to lead `epoch`, but lose a lane before its cores have met.
    fn lead_too_late(&mut self, epoch: u64) {
        self.order.roles().request_lead(epoch);
        self.order.roles().request_follow(epoch);
        self.settle();
    }

    /// Makes the only core a leader, without an election.
    pub(super) fn pretend_to_lead(&mut self, epoch: u64) {
        self.order.roles().request_lead(epoch);
        self.engines[0].core.set_role(self.order.roles().requests());
    }

    /// Takes the only request that was sent to another member.
    pub(super) fn forwarded(&mut self) -> (u64, RemoteOrigin, Request) {
        match self.sent.pop() {
            Some((to, PeerMessage::Forward { requester, request })) if self.sent.is_empty() => {
                (to, requester, request)
            }
            other => panic!("not one request: {other:?} and {:?}", self.sent),
        }
    }
}

/// Removes the commit indexes from the records of all lanes.
fn clear_commit_indexes(log: &mut [Vec<(u8, Bytes)>]) {
    for (_, record) in log.iter_mut().flatten() {
        let mut bytes = record.to_vec();
        bytes[16..24].fill(0);
        *record = bytes.into();
    }
}

#[test]
fn a_member_that_has_diverged_applies_nothing_until_it_exits() {
    let mut node = following(None);
    let before = node.order.position();
    let epoch = |index, barrier| {
        let epoch = redo::Epoch { number: 5, resume: before, barriers: vec![barrier] };
        let (mut data, control) = (Vec::new(), redo::Control::Epoch(epoch));
        redo::encode_control(&mut data, before.next_control(), &control, Release::OWN);
        Entry { index, term: 5, data: data.into(), ..Entry::default() }
    };
    let empty = |index| Entry { index, term: 5, ..Entry::default() };
    for entries in [vec![empty(1), epoch(2, 1), epoch(3, 2), empty(4)], vec![empty(5)]] {
        let (index, commit) = (entries[0].index - 1, entries[entries.len() - 1].index);
        let append = RaftMessage {
            msg_type: MessageType::MsgAppend,
            from: LEADER,
            to: 1,
            term: 5,
            index,
            log_term: if index == 0 { 0 } else { 5 },
            commit,
            entries: entries.into(),
            ..RaftMessage::default()
        };
        node.hear(LEADER, PeerMessage::Raft(LaneId(0), append));
    }
    assert_eq!(node.engines[0].core.lanes[0].group.commit_index(), 5);
    assert_eq!(node.order.position(), before);
}

#[test]
fn a_large_revision_is_applied_only_if_its_parts_are_consecutive() {
    for (second_sub, expected) in [(0, Revision(1)), (1, Revision(2)), (2, Revision(1))] {
        let mut node = following(None);
        let resume = node.order.position();
        let at = resume.next_control().next_write();
        let control = redo::Control::Epoch(redo::Epoch { number: 5, resume, barriers: vec![1] });
        let mut epoch = Vec::new();
        redo::encode_control(&mut epoch, resume.next_control(), &control, Release::OWN);
        let part = |key: &[u8], first_sub, is_last| {
            let mut chunk = redo::Chunk::default();
            chunk.delete(key);
            let mut data = Vec::new();
            chunk.begin_record(&mut data, at, Some(redo::Part { first_sub, is_last }));
            data.extend_from_slice(chunk.bytes());
            data
        };
        let log = [Vec::new(), epoch, part(b"a", 0, false), part(b"b", second_sub, true)];
        let entries: Vec<Entry> = (1..)
            .zip(log)
            .map(|(index, data)| Entry { index, term: 5, data: data.into(), ..Entry::default() })
            .collect();
        let append = RaftMessage {
            msg_type: MessageType::MsgAppend,
            from: LEADER,
            to: 1,
            term: 5,
            commit: 4,
            entries: entries.into(),
            ..RaftMessage::default()
        };
        node.hear(LEADER, PeerMessage::Raft(LaneId(0), append));
        let frontier = Frontier { epoch: 5, at, commits: [4].into(), replicated: [0].into() };
        node.hear(LEADER, PeerMessage::Frontier(frontier));
        assert_eq!(node.order.watermark(), expected, "the second part starts at {second_sub}");
    }
}

#[test]
fn a_serializable_read_completes_as_soon_as_a_starting_member_can_serve() {
    let read = pb::RangeRequest { serializable: true, ..everything() };
    for request in [Request::Range(read), Request::Watermark] {
        let mut node = starting(None);
        let id = node.send(0, request);
        assert!(!node.replies.contains_key(&id), "its data may be older than before the restart");
        node.receive_leader_frontier();
        assert!(node.replies.remove(&id).is_some_and(|reply| reply.is_ok()));
        assert!(node.sent.is_empty(), "the leader is not asked");
    }
}

/// Without a leader, a restarted member serves what its logs prove to be committed, but only if
/// clients cannot have seen anything newer before the restart.
#[test]
fn a_member_without_a_leader_serves_all_its_earlier_data_or_nothing() {
    let mut before = two();
    for key in ["a", "x", "b", "y"] {
        before.put(0, key, key);
    }
    let read = || Request::Range(pb::RangeRequest { serializable: true, ..everything() });
    let alone = |log: &[Vec<(u8, Bytes)>]| {
        let mut node = Node::start_among(three(), 2, 2, log.to_vec(), None);
        let id = node.send(1, read());
        node.tick(0);
        node.tick(999);
        assert!(!node.replies.contains_key(&id), "there may be a leader soon");
        node.tick(1);
        let reply = node.replies.remove(&id);
        (node.order.watermark(), reply.map(|reply| reply.expect("a range").revision))
    };
    // Neither the last entry's commit index nor the watermark was logged.
    assert_eq!(alone(&before.log), (Revision(1), None));
    log_commits(&mut before);
    assert_eq!(alone(&before.log), (Revision(5), Some(Revision(5))));

    // Lane 0 has no writes, only the epoch record, which is not known to be committed.
    let mut before = two();
    for key in ["x", "y"] {
        before.put(1, key, key);
    }
    log_commits(&mut before);
    clear_commit_indexes(&mut before.log[..1]);
    assert_eq!(alone(&before.log), (Revision(1), None));
}

/// A frontier can be older than what clients saw if it was delayed or the leader's disk lags.
#[test]
fn an_old_frontier_does_not_expose_stale_data_after_a_restart() {
    let serves_at = |log: &[Vec<(u8, Bytes)>], at| {
        let mut node = Node::start_among(three(), 2, 2, log.to_vec(), None);
        let epoch = node.engines[0].term();
        let commits = node.engines.iter().map(|it| it.core.lanes[0].group.last_index()).collect();
        let frontier = Frontier { epoch, at, commits, replicated: [0; 2].into() };
        node.hear(LEADER, PeerMessage::Frontier(frontier));
        node.engines.iter().all(|engine| engine.core.is_open())
    };
    let mut before = two();
    before.put(0, "a", "1");
    let first = before.order.position();
    before.put(1, "x", "2");
    let second = before.order.position();
    assert!(!serves_at(&before.log, first), "revision 3 was visible");
    assert!(serves_at(&before.log, second));

    before.call(0, Request::Compact { revision: 3, physical: false }).expect("compacted");
    assert!(!serves_at(&before.log, second), "the compaction was in effect");
    assert!(serves_at(&before.log, before.order.position()));
}

/// A delayed frontier has revision 2, but clients may have seen revision 3 here.
#[test]
fn a_linearizable_read_after_a_restart_is_not_ahead_of_the_leader() {
    let mut before = two();
    before.put(0, "a", "1");
    before.put(1, "x", "2");
    log_commits(&mut before);
    let commits = [0, 1].map(|at| before.engines[at].core.lanes[0].group.commit_index());
    // Read-only transactions start with `ReadIndex`.
    for request in [Request::Range(everything()), Request::ReadIndex] {
        let mut node = Node::start_among(three(), 2, 2, before.log.clone(), None);
        let epoch = node.engines[0].term();
        let id = node.send(1, request);
        let mut read_with_leader_at = |revision| {
            let at = Position { revision, ..before.order.position() };
            let (commits, replicated) = (commits.into(), [0; 2].into());
            node.hear(LEADER, PeerMessage::Frontier(Frontier { epoch, at, commits, replicated }));
            for (_, message) in std::mem::take(&mut node.sent) {
                if let PeerMessage::Forward { requester, .. } = message {
                    let reply = Ok(Reply { revision, body: ReplyBody::Done });
                    node.hear(LEADER, PeerMessage::Reply { requester, reply, others: 0 });
                }
            }
            node.replies.remove(&id).map(|reply| reply.expect("a read").revision)
        };
        assert_eq!(read_with_leader_at(Revision(2)), None);
        assert_eq!(read_with_leader_at(Revision(3)), Some(Revision(3)));
    }
}

/// Logs the latest commit indexes and the watermark, as a member does at shutdown.
pub(super) fn log_commits(node: &mut Node) {
    let mut fx = Effects::default();
    for engine in &mut node.engines {
        engine.core.members = Membership::new(1, Arc::new(three()));
        engine.log.end(&mut engine.core, &mut fx);
    }
    for (lane, stored) in fx.records {
        let bytes = [&stored.head[..], &stored.body].concat();
        node.log[usize::from(lane.0)].push((stored.kind as u8, bytes.into()));
    }
}

#[test]
fn a_follower_keeps_no_lease_timers() {
    let mut node = following(None);
    let grant = redo::Control::Grant { lease: LeaseId(7), ttl_s: 60 };
    node.engines[0].apply_control(&grant, &mut Effects::default());
    let coordinator = node.engines[0].coordinator.as_ref().expect("on the core of lane 0");
    assert_eq!(coordinator.leases.ends.clock.by_expiry().count(), 0, "nothing would remove them");
}

/// Has the leader send an entry of `len` bytes. Returns the follower's last index.
fn append(node: &mut Node, index: u64, len: usize) -> u64 {
    let entry = Entry { index, term: 5, data: vec![0; len].into(), ..Entry::default() };
    let message = RaftMessage {
        msg_type: MessageType::MsgAppend,
        from: LEADER,
        to: 1,
        term: 5,
        index: index - 1,
        log_term: if index > 1 { 5 } else { 0 },
        entries: vec![entry].into(),
        ..RaftMessage::default()
    };
    node.hear(LEADER, PeerMessage::Raft(LaneId(0), message));
    node.engines[0].core.lanes[0].group.last_index()
}

#[test]
fn a_follower_accepts_no_more_than_it_can_start_with() {
    let mut node = following(None);
    node.turn(0, vec![Input::Memory(Memory { usable_bytes: 0, ..Memory::ample(8 << 20) })]);
    node.tick(100);
    assert_eq!(append(&mut node, 1, 10_000), 0);
    assert_eq!(append(&mut node, 1, 100), 1, "it has no versions");
    node.turn(0, vec![Input::Memory(Memory::ample(8 << 20))]);
    assert_eq!(append(&mut node, 2, 10_000), 2);
    // During a replay, the member does not know yet how much memory its logs take.
    node.engines[0].core.lifecycle = Default::default();
    assert_eq!(append(&mut node, 3, 10_000), 2);
    assert_eq!(append(&mut node, 3, 10_000), 3, "the replay has ended");
}

/// Dropping entries is safe: the leader resends them, or this member copies a checkpoint.
#[test]
fn a_follower_drops_entries_when_it_is_out_of_memory() {
    let mut node = following(None);
    node.turn(0, vec![Input::Memory(Memory { is_short: true, ..Memory::ample(8 << 20) })]);
    node.tick(100);
    assert_eq!(append(&mut node, 1, 50_000), 1);
    assert_eq!(append(&mut node, 2, 10_000), 1);
    assert_eq!(append(&mut node, 2, 100), 2, "a new leader needs small ones");
    node.tick(200);
    assert_eq!(append(&mut node, 3, 10_000), 3);
}

#[test]
fn requests_that_run_locally_on_a_follower_do_not_time_out() {
    let mut node = following(None);
    let id = node.send(0, Request::Checkpoint);
    node.settle();
    let build = node.build.take().expect("a checkpoint");
    for _ in 0..100 {
        node.tick(100);
    }
    assert!(!node.replies.contains_key(&id), "it is still being built");
    node.turn(0, vec![Input::Built(Some(build_checkpoint(&build)))]);
    node.settle();
    assert!(node.replies.remove(&id).expect("a reply").is_ok());
}

/// Core 0 stalled just before it was ready to lead, and another member was elected meanwhile.
#[test]
fn a_member_that_is_ready_too_late_keeps_the_writes_of_the_next_leader() {
    let mut node = Node::start_among(three(), 2, 2, vec![Vec::new(); 2], None);
    let epoch = redo::Epoch { number: 7, resume: Position::START, barriers: vec![1, 1] };
    let first = Position::START.next_control();
    let (at, writes) =
        (first.next_write(), vec![redo::Write { key: "x".into(), change: redo::Change::Delete }]);
    let records = [
        redo::Record::Control { at: first, control: redo::Control::Epoch(epoch) },
        redo::Record::Write { at, ends: None, writes },
    ];
    for (lane, record) in (0..).map(LaneId).zip(records) {
        let mut data = Vec::new();
        redo::encode(&mut data, &record, Release::OLDEST);
        let entry = |(index, data): (u64, Vec<u8>)| Entry {
            index,
            term: 7,
            data: data.into(),
            ..Entry::default()
        };
        let entries = Vec::from([(1, Vec::new()), (2, data)].map(entry)).into();
        let (msg_type, from, to) = (MessageType::MsgAppend, LEADER, 1);
        let append =
            RaftMessage { msg_type, from, to, term: 7, commit: 2, entries, ..<_>::default() };
        node.hear(LEADER, PeerMessage::Raft(lane, append));
    }
    node.lead_too_late(6);
    let (commits, replicated) = ([2, 2].into(), [0; 2].into());
    node.hear(LEADER, PeerMessage::Frontier(Frontier { epoch: 7, at, commits, replicated }));
    assert_eq!(node.order.position(), at);
}

#[test]
fn a_read_completes_across_an_epoch_that_never_starts() {
    let mut node = Node::start_among(three(), 2, 2, vec![Vec::new(); 2], None);
    let (at, zeros) = (node.order.position(), Arc::<[u64]>::from([0; 2]));
    let frontier = Frontier { epoch: 5, at, commits: Arc::clone(&zeros), replicated: zeros };
    node.hear(LEADER, PeerMessage::Frontier(frontier));
    let read = pb::RangeRequest { serializable: true, ..everything() };
    let id = node.send(1, Request::Range(read));
    node.lead_too_late(6);
    assert!(node.replies.remove(&id).is_some_and(|reply| reply.is_ok()));
}

#[test]
fn a_late_confirmation_completes_only_the_reads_that_preceded_its_request() {
    let mut node = following(None);
    let early = node.send(0, Request::Range(everything()));
    let (_, first, _) = node.forwarded();
    let late = node.send(0, Request::Range(everything()));
    node.tick(500);
    let (_, retry, _) = node.forwarded();
    for (requester, expected) in [(first, [true, false]), (retry, [true, true])] {
        let reply = Ok(Reply { revision: Revision::FIRST, body: ReplyBody::Done });
        node.hear(LEADER, PeerMessage::Reply { requester, reply, others: 0 });
        assert_eq!([early, late].map(|id| node.replies.contains_key(&id)), expected);
    }
}

#[test]
fn a_frontier_that_the_entries_do_not_reach_is_a_contradiction() {
    let mut node = following(None);
    assert!(node.contradiction.is_none());
    let zero: Arc<[u64]> = [0].into();
    let at = node.order.position().next_control();
    let frontier = Frontier { epoch: 5, at, commits: zero.clone(), replicated: zero };
    node.hear(LEADER, PeerMessage::Frontier(frontier));
    assert!(matches!(node.contradiction, Some(Contradiction::Missing { .. })));
}

#[test]
fn a_waiting_read_asks_a_new_leader_immediately() {
    let mut node = following(None);
    node.send(0, Request::Range(everything()));
    node.forwarded();
    let zero: Arc<[u64]> = [0].into();
    let at = node.order.position();
    let frontier = Frontier { epoch: 6, at, commits: zero.clone(), replicated: zero };
    node.hear(3, PeerMessage::Frontier(frontier));
    let (to, _, request) = node.forwarded();
    assert_eq!((to, request), (3, Request::ReadIndex));
}

#[test]
fn a_follower_retries_a_request_that_the_leader_rejected() {
    let put = Request::Put(pb::PutRequest { key: "a".into(), ..Default::default() });
    let read = Request::Range(everything());
    let behind = Error::TooManyRequests;
    for (request, sent, error) in [
        (put.clone(), put, Error::NoLeader),
        (read.clone(), Request::ReadIndex, Error::NoLeader),
        (read, Request::ReadIndex, behind),
    ] {
        let mut node = following(None);
        node.send(0, request);
        let (_, requester, first) = node.forwarded();
        assert_eq!(first, sent);
        // The leader is about to step down, or is overloaded.
        node.hear(LEADER, PeerMessage::Reply { requester, reply: Err(error), others: 0 });
        node.send(0, Request::Range(everything()));
        assert!(node.sent.is_empty(), "not before the next tick");
        node.tick(100);
        assert!(node.sent.iter().any(|(to, message)| {
            *to == LEADER
                && matches!(message, PeerMessage::Forward { request, .. } if *request == sent)
        }));
    }
}

#[test]
fn a_follower_that_has_lost_a_value_asks_its_peers() {
    let mut before = Node::new(1, 1);
    before.put(0, "a", &"v".repeat(200));
    before.send(0, Request::Checkpoint);
    before.settle();
    let build = before.build.take().expect("a requested build");
    let checkpoint = build_checkpoint_with(&build, |file| file[100] ^= 1);
    let version = checkpoint.latest(b"a").expect("a key");
    checkpoint.reader().read_with(version, |_| ()).expect_err("a flipped bit");
    // The next checkpoint has saved what it could.
    let checkpoint = Some(checkpoint);
    let checkpoint =
        build_checkpoint(&CheckpointBuild { checkpoint, layers: Vec::new(), ..*build });
    let mut node = following(Some(checkpoint));
    node.tick(100);
    assert_eq!(node.repairs, [LEADER]);
    assert!(node.log_events.iter().any(|event| matches!(event, LogEvent::Corrupt { .. })));
    node.tick(100);
    assert_eq!(node.repairs.len(), 1, "not in every turn");
    for _ in 0..200 {
        node.tick(100);
    }
    assert!(node.repairs.contains(&3), "the leader's checkpoint may be corrupt too");
}

#[test]
fn no_core_collects_garbage_that_a_new_checkpoint_still_needs() {
    let mut before = two();
    let [_, second, third] = ["1", "2", "3"].map(|value| {
        before.put(1, "x", value);
        before.order.position()
    });
    let compact = Request::Compact { revision: third.revision.0, physical: false };
    before.call(0, compact).expect("a compaction");
    let third = third.next_control();
    let lanes = before.engines.iter().flat_map(|engine| engine.core.lanes.iter());
    let commits: Arc<[u64]> = lanes.map(|state| state.group.last_index()).collect();
    let (epoch, replicated) = (before.order.epoch(), vec![0; 2].into());
    let frontier = |at| {
        let (commits, replicated) = (Arc::clone(&commits), Arc::clone(&replicated));
        PeerMessage::Frontier(Frontier { epoch, at, commits, replicated })
    };
    // Otherwise the member would apply the committed entries without waiting for a leader.
    clear_commit_indexes(&mut before.log);
    let mut node = Node::start_among(three(), 2, 2, before.log, None);
    node.hear(LEADER, frontier(second));
    assert_eq!(node.order.position(), second);

    // Core 0 starts a checkpoint at the second revision, but its message has not reached core 1
    // yet.
    node.order.checkpoints().request();
    node.turn(0, Vec::new());
    let freeze = node.mesh[1].pop_back().expect("a message");
    node.turn(0, vec![Input::Peer(LEADER, frontier(third))]);
    assert!(
        matches!(freeze.1.message, Message::Checkpoint(checkpoint::Message::Freeze { at, .. }) if at == second),
        "{freeze:?}"
    );
    // Meanwhile both cores apply the third revision, and core 1 learns of the compaction.
    node.settle();
    assert_eq!(node.order.position(), third);
    assert_eq!(node.engines[1].core.control.compacted, third.revision);
    node.mesh[1].push_back(freeze);
    node.settle();
    let build = node.build.expect("a checkpoint");
    assert_eq!((build.at, build.cuts[1].index), (second, commits[1] - 1));
    let versions: usize = build.layers.iter().map(|layer| layer.versions()).sum();
    assert_eq!((versions, build.compacted), (2, Revision::NEVER), "it has its whole history");
}

#[test]
fn a_member_that_has_only_heard_of_a_removal_does_not_tell_the_removed_one() {
    let mut node = following(None);
    let remaining = three().members.into_iter().filter(|member| member.id != 3).collect();
    let changed = Configuration { version: 1, members: remaining, ..three() };
    node.hear(LEADER, PeerMessage::Members(Arc::new(changed)));
    node.hear(3, PeerMessage::Members(Arc::new(three())));
    // Its log does not have the new membership, so after a restart it would need member 3's vote
    // again.
    assert!(node.sent.iter().all(|(to, _)| *to != 3), "{:?}", node.sent);
}

#[test]
fn a_voter_without_a_leader_sends_its_membership() {
    let mut node = starting(None);
    (0..ELECTION_TICKS).for_each(|_| node.tick(100));
    let is_membership = |(_, it): &&(u64, PeerMessage)| matches!(it, PeerMessage::Members(_));
    let told: Vec<_> = node.sent.iter().filter(is_membership).map(|(to, _)| *to).collect();
    assert_eq!(told, [LEADER, 3]);
}

#[test]
fn a_member_that_declines_a_checkpoint_acknowledges_only_committed_entries() {
    let mut node = starting(None);
    let append = RaftMessage {
        msg_type: MessageType::MsgAppend,
        from: LEADER,
        to: 1,
        term: 1,
        entries: [1, 2].map(|index| Entry { index, term: 1, ..Entry::default() }).to_vec().into(),
        commit: 1,
        ..RaftMessage::default()
    };
    node.hear(LEADER, PeerMessage::Raft(LaneId(0), append));
    let group = &node.engines[0].core.lanes[0].group;
    assert_eq!(group.last().index, 2);
    assert_eq!(group.acknowledgement().map(|it| it.index), Some(1), "entry 2 may conflict");
}

#[test]
fn a_new_member_is_not_removed_by_a_membership_from_before_it_was_added() {
    let list = Configuration { version: 2, ..three() };
    let mut node = Node::start_among(list, 1, 1, vec![Vec::new()], None);
    let without_it = |version| {
        let members = three().members.split_off(1);
        let list = Configuration { version, members, incarnation: 7, ..Configuration::default() };
        PeerMessage::Members(Arc::new(list))
    };
    node.hear(3, without_it(1));
    assert!(!node.is_removed, "member 3 has not heard of it yet");
    node.hear(3, without_it(3));
    assert!(node.is_removed);
}

#[test]
fn a_leader_changes_its_quorum_only_by_its_own_log() {
    let mut node = following(None);
    let members = three().members.into_iter().filter(|member| member.id != 3).collect();
    let newer = Arc::new(Configuration { version: 1, members, ..three() });
    node.pretend_to_lead(5);
    node.turn(0, vec![Input::Peer(3, PeerMessage::Members(Arc::clone(&newer)))]);
    node.settle();
    node.order.roles().request_follow(5);
    node.engines[0].core.set_role(node.order.roles().requests());
    assert_eq!(node.engines[0].core.members.configuration.version, 0);
    node.hear(3, PeerMessage::Members(newer));
    assert_eq!(node.engines[0].core.members.configuration.version, 1, "it follows now");
}

#[test]
fn a_deposed_member_commits_nothing_in_its_other_lanes_under_a_newer_quorum() {
    let members = (1..=5).map(|id| pb::Member { id, ..Default::default() }).collect();
    let five = Configuration { members, ..Configuration::default() };
    let mut node = Node::start_among(five, 1, 2, vec![Vec::new(); 2], None);
    assert!(node.engines[0].core.lanes[1].group.campaign_in(2));
    let vote = MessageType::MsgRequestVoteResponse;
    for (from, msg_type) in [(2, vote), (3, vote), (2, MessageType::MsgAppendResponse)] {
        let message =
            RaftMessage { msg_type, from, to: 1, term: 2, index: 1, ..Default::default() };
        node.hear(from, PeerMessage::Raft(LaneId(1), message));
    }
    assert_eq!(node.engines[0].core.lanes[1].group.matched(2), 1);

    node.hear(3, PeerMessage::Members(Arc::new(Configuration { version: 2, ..three() })));
    assert_eq!(node.engines[0].core.members.configuration.version, 2);
    assert_eq!(node.engines[0].core.lanes[1].group.commit_index(), 0);
}

#[test]
fn a_follower_holds_replies_until_it_has_applied_their_control_records() {
    let grant = (Request::LeaseGrant { id: LeaseId(7), ttl_s: 9, user: None }, ReplyBody::Ttl(9));
    let read = (Request::Range(everything()), ReplyBody::Done);
    let rest = ReplyBody::Members(three().members.split_off(1));
    let removal = (Request::Members(MemberChange::Remove(1)), rest);
    for ((request, body), is_held) in [(grant, true), (read, true), (removal, false)] {
        let mut node = following(None);
        let id = node.send(0, request);
        let (_, requester, _) = node.forwarded();
        let reply = Ok(Reply { revision: node.order.watermark(), body });
        node.hear(LEADER, PeerMessage::Reply { requester, reply, others: 1 });
        assert_eq!(node.replies.contains_key(&id), !is_held);
    }
}

#[test]
fn a_late_renewal_has_no_later_revision_than_at_the_leader() {
    let mut node = following(None);
    let id = node.send(0, Request::LeaseKeepAlive { ids: vec![LeaseId(7)] });
    let (_, requester, _) = node.forwarded();
    // The member is ahead of the reply, so it may have applied the lease's revocation.
    let revision = node.order.watermark().prev();
    let reply = Ok(Reply { revision, body: ReplyBody::Ttls(vec![9]) });
    node.hear(LEADER, PeerMessage::Reply { requester, reply, others: 0 });
    assert_eq!(node.replies.remove(&id).expect("a reply").expect("a renewal").revision, revision);
}

#[test]
fn a_mismatched_reply_leaves_the_outcome_unknown() {
    let mut node = following(None);
    let id = node.send(0, Request::Put(pb::PutRequest { key: "a".into(), ..Default::default() }));
    let (_, requester, _) = node.forwarded();
    let reply = Ok(Reply { revision: node.order.watermark(), body: ReplyBody::Done });
    node.hear(LEADER, PeerMessage::Reply { requester, reply, others: 0 });
    assert_eq!(node.replies.remove(&id).expect("a reply").err(), Some(Error::Timeout));
}

#[test]
fn a_member_elected_just_before_shutdown_transfers_leadership() {
    let mut node = following(None);
    node.pretend_to_lead(5);
    node.turn(0, vec![Input::Stop]);
    let coordinator = node.engines[0].coordinator.as_ref().expect("on the core of lane 0");
    assert!(!coordinator.leading.transfer.is_idle());
}

#[test]
fn the_cluster_version_is_not_upgraded_while_a_member_is_down() {
    let mut node = following(None);
    let Engine { core, coordinator, .. } = &mut node.engines[0];
    let next = Release::from_number(Release::default().number() + 1);
    let releases = (1..=3).map(|member| (member, next)).collect();
    let leading = &mut coordinator.as_mut().expect("on the core of lane 0").leading;
    leading.version.tick(core, &releases, &mut leading.records);
    assert!(!core.lanes[0].proposals.has_batch(), "it may come back with the older release");
}

#[test]
fn requests_on_all_cores_fail_early_when_one_log_stalls() {
    let mut node = Node::start_among(three(), 2, 2, vec![Vec::new(); 2], None);
    let (at, zeros) = (node.order.position(), Arc::<[u64]>::from([0; 2]));
    let frontier = Frontier { epoch: 5, at, commits: Arc::clone(&zeros), replicated: zeros };
    node.hear(LEADER, PeerMessage::Frontier(frontier));
    let id = node.send(1, Request::Range(everything()));
    let (_, requester, _) = node.forwarded();
    let reply = Ok(Reply { revision: at.revision.next(), body: ReplyBody::Done });
    node.turn(1, vec![Input::Peer(LEADER, PeerMessage::Reply { requester, reply, others: 0 })]);
    // Core 0's disk has stalled, so it cannot log this revision.
    node.order.note_stall(900);
    node.tick(999);
    assert!(!node.replies.contains_key(&id));
    node.tick(1);
    assert_eq!(node.replies.remove(&id).expect("a reply").err(), Some(Error::Timeout));
}
