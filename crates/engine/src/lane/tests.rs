use raft::GetEntriesContext;

use super::*;

fn new_group(lane: LaneId, id: u64, voters: &Voters, recovered: RecoveredLane) -> Group {
    Group::new(lane, id, voters, recovered, &Limits::SERVER)
}

/// Runs a group until it is idle, on a disk where writes are durable immediately.
fn settle(group: &mut Group, disk: &mut Vec<(u8, Bytes)>) -> Vec<CommittedEntry> {
    let mut committed = Vec::new();
    loop {
        let mut out = Output::default();
        group.drain(&mut out);
        let Some(ready) = out.ready else { return committed };
        for stored in out.stored {
            let bytes = [&stored.head[..], &stored.body].concat();
            disk.push((stored.kind as u8, bytes.into()));
        }
        group.persisted(ready);
        committed.append(&mut out.committed);
    }
}

#[test]
fn a_lone_voter_leads_commits_and_continues_after_a_restart() {
    let mut disk = Vec::new();
    let mut group = new_group(LaneId(3), 7, &Voters::single(7), RecoveredLane::default());
    group.propose(b"too early".to_vec()).expect_err("nobody leads yet");
    group.campaign();
    settle(&mut group, &mut disk);
    assert!(group.is_leader());
    let index = group.propose(b"one".to_vec()).expect("leads");
    let committed = settle(&mut group, &mut disk);
    assert_eq!(committed.last().map(|c| (c.index, &c.data[..])), Some((index, &b"one"[..])));
    group.applied(index);
    let term = group.term();

    let mut again = new_group(
        LaneId(3),
        7,
        &Voters::single(7),
        RecoveredLane::assemble(disk.clone(), Cut::default()).expect("valid log"),
    );
    again.campaign();
    let committed = settle(&mut again, &mut disk);
    assert!(again.is_leader() && again.term() > term);
    assert!(committed.iter().any(|c| c.index == index && c.data == b"one"[..]));
}

#[test]
fn recovery_knows_which_entries_were_committed() {
    let mut disk = Vec::new();
    let mut group = new_group(LaneId(0), 1, &Voters::single(1), RecoveredLane::default());
    group.campaign();
    settle(&mut group, &mut disk);
    for _ in 0..5 {
        group.propose(b"x".to_vec()).expect("leads");
        settle(&mut group, &mut disk);
    }
    let commit = group.commit_index();
    let recovered = RecoveredLane::assemble(disk, Cut::default()).expect("valid log");
    let voters = Voters { voters: vec![1, 2, 3], learners: Vec::new() };
    let again = new_group(LaneId(0), 1, &voters, recovered);
    assert_eq!(
        again.commit_index(),
        commit - 1,
        "the last entry logs its predecessor as committed"
    );
}

#[test]
fn nothing_is_committed_before_it_is_durable() {
    let mut disk = Vec::new();
    let mut group = new_group(LaneId(0), 1, &Voters::single(1), RecoveredLane::default());
    group.campaign();
    settle(&mut group, &mut disk);
    group.propose(b"x".to_vec()).expect("leads");
    let mut out = Output::default();
    group.drain(&mut out);
    assert!(out.committed.is_empty() && !out.stored.is_empty());
    group.persisted(out.ready.expect("a ready"));
    let mut out = Output::default();
    group.drain(&mut out);
    assert_eq!(out.committed.len(), 1);
}

#[test]
fn a_torn_write_does_not_commit_overwritten_entries() {
    let voters = Voters { voters: vec![1, 2, 3], learners: Vec::new() };
    let mut group = new_group(LaneId(0), 1, &voters, RecoveredLane::default());
    let entry = |index, term| Entry { index, term, ..Entry::default() };
    let append = |term, commit, entries: Vec<Entry>| Message {
        msg_type: MessageType::MsgAppend,
        from: 2,
        to: 1,
        term,
        commit,
        entries: entries.into(),
        ..Message::default()
    };
    let mut disk = Vec::new();
    group.step(append(1, 0, vec![entry(1, 1), entry(2, 1)])).expect("valid");
    settle(&mut group, &mut disk);
    // In one turn, a new leader replaces both entries and commits the replacements.
    group.step(append(2, 2, vec![entry(1, 2), entry(2, 2)])).expect("valid");
    let before = disk.len();
    settle(&mut group, &mut disk);
    for end in before..=disk.len() {
        let recovered =
            RecoveredLane::assemble(disk[..end].to_vec(), Cut::default()).expect("valid log");
        let again = new_group(LaneId(0), 1, &voters, recovered);
        let committed = again.node.raft.raft_log.slice(
            1,
            again.commit_index() + 1,
            None,
            GetEntriesContext::empty(false),
        );
        let terms: Vec<u64> = committed.expect("entries").iter().map(|entry| entry.term).collect();
        assert!(terms.iter().all(|term| *term == 2), "{end} records: {terms:?}");
    }
}

/// Encodes a log record.
fn stored(kind: LogRecordKind, sequence: u64, term: u64, index: u64) -> (u8, Bytes) {
    let mut bytes: Vec<u8> =
        [sequence, term, index, 0].into_iter().flat_map(u64::to_le_bytes).collect();
    bytes.extend_from_slice(format!("{index}@{term}").as_bytes());
    (kind as u8, bytes.into())
}

fn entries(of: &[(u64, u64, u64)]) -> Vec<(u8, Bytes)> {
    of.iter().map(|&(s, term, index)| stored(LogRecordKind::Entry, s, term, index)).collect()
}

fn kept(records: &[(u64, u64, u64)], index: u64, term: u64) -> Result<String, String> {
    let recovered = RecoveredLane::assemble(entries(records), Cut { index, term });
    let recovered = recovered.map_err(|corrupt| corrupt.to_string())?;
    if recovered.needs_reset() {
        assert_eq!(recovered.entries().count(), 0);
        return Ok("reset".to_owned());
    }
    let kept = recovered.entries().map(|(index, _, data)| {
        let data = std::str::from_utf8(data).expect("text").to_owned();
        assert!(data.starts_with(&format!("{index}@")));
        data
    });
    Ok(kept.collect::<Vec<_>>().join(" "))
}

#[test]
fn entries_up_to_the_cut_are_skipped_and_may_be_missing() {
    let log = [(1, 1, 1), (2, 1, 2), (3, 1, 3), (4, 2, 4)];
    assert_eq!(kept(&log, 0, 0).as_deref(), Ok("1@1 2@1 3@1 4@2"));
    assert_eq!(kept(&log, 2, 1).as_deref(), Ok("3@1 4@2"));
    assert_eq!(kept(&log[1..], 2, 1).as_deref(), Ok("3@1 4@2"));
    assert_eq!(kept(&log[2..], 2, 1).as_deref(), Ok("3@1 4@2"));
    assert_eq!(kept(&log, 4, 2).as_deref(), Ok(""));
    assert_eq!(kept(&log, 9, 2).as_deref(), Ok(""), "a checkpoint that came from elsewhere");
    assert_eq!(kept(&[], 9, 2).as_deref(), Ok(""));
    assert_eq!(kept(&log[3..], 2, 1), Err("entry 4 follows entry 2".to_owned()));
    assert_eq!(kept(&log[1..], 0, 0), Err("entry 2 follows entry 0".to_owned()));
    let hole = [log[0], log[1], log[3]];
    assert_eq!(kept(&hole, 1, 1), Err("entry 4 follows entry 1".to_owned()));
    assert_eq!(
        kept(&log, 3, 2).as_deref(),
        Ok("reset"),
        "a copied checkpoint disagrees at the cut"
    );
}

/// Restarting with a different core count moves a lane to another log, whose older segments may
/// have been recycled.
#[test]
fn old_entries_in_another_log_do_not_come_back() {
    let (old, new) = ([(1, 1, 5), (2, 1, 6), (3, 1, 7)], [(9, 3, 6), (10, 3, 7)]);
    let all = [&old[..], &new[..]].concat();
    assert_eq!(kept(&all, 5, 3).as_deref(), Ok("6@3 7@3"), "entry 5 of term 3 was recycled");
    assert_eq!(kept(&all[..4], 5, 3).as_deref(), Ok("6@3"));
    let cut = Cut { index: 6, term: 3 };
    for last in [4, 10] {
        let idle = [entries(&old[2..]), vec![hard_state(last, 3)]].concat();
        let recovered = RecoveredLane::assemble(idle, cut).expect("valid log");
        assert_eq!(recovered.entries().count(), 0, "entry 7 was never committed");
    }
    // A quiet lane has one hard state and one entry per term. Only entry 6 of term 3 was recycled.
    let quiet = [entries(&old), vec![hard_state(3, 3), hard_state(4, 4)], entries(&[(5, 4, 7)])];
    let recovered = RecoveredLane::assemble(quiet.concat(), cut).expect("valid log");
    assert!(!recovered.needs_reset());
    assert_eq!(
        recovered.entries().map(|(index, term, _)| (index, term)).collect::<Vec<_>>(),
        [(7, 4)]
    );
}

/// Encodes the hard state that follows record `sequence`.
fn hard_state(sequence: u64, term: u64) -> (u8, Bytes) {
    let state = HardState { term, ..HardState::default() };
    let stored = super::log::hard_state(sequence, &state);
    (stored.kind as u8, Bytes::copy_from_slice(&stored.head))
}

#[test]
fn an_idle_lane_logs_its_sequence_number_for_a_checkpoint() {
    let voters = Voters { voters: vec![1, 2, 3], learners: Vec::new() };
    let message = |msg_type, term, entries: Vec<Entry>| Message {
        msg_type,
        from: 2,
        to: 1,
        term,
        entries: entries.into(),
        ..Message::default()
    };
    let entry = |index, term| Entry { index, term, ..Entry::default() };
    let mut group = new_group(LaneId(0), 1, &voters, RecoveredLane::default());
    let mut old = Vec::new();
    group.step(message(MessageType::MsgAppend, 1, vec![entry(1, 1), entry(2, 1)])).expect("valid");
    settle(&mut group, &mut old);

    // After a restart with a different core count, a new leader replaces both entries.
    let recovered = RecoveredLane::assemble(old.clone(), Cut::default()).expect("valid log");
    let mut group = new_group(LaneId(0), 1, &voters, recovered);
    let mut new = Vec::new();
    group.step(message(MessageType::MsgAppend, 2, vec![entry(1, 2)])).expect("valid");
    settle(&mut group, &mut new);
    group.relog_hard_state();
    group.step(message(MessageType::MsgHeartbeat, 2, Vec::new())).expect("valid");
    settle(&mut group, &mut new);

    // The checkpoint covers the new entry, so the new log keeps only the last hard state.
    old.extend(new.pop());
    let recovered = RecoveredLane::assemble(old, Cut { index: 1, term: 2 }).expect("valid log");
    assert!(!recovered.needs_reset());
    assert_eq!((recovered.entries().count(), recovered.term()), (0, 2));
}

#[test]
fn an_overwritten_tail_stays_overwritten_after_recycling() {
    let log = [(1, 1, 1), (2, 1, 2), (3, 1, 3), (4, 1, 4), (5, 2, 2), (6, 2, 3)];
    assert_eq!(kept(&log, 0, 0).as_deref(), Ok("1@1 2@2 3@2"));
    // The first segments are recycled, so only the end of the overwritten tail remains.
    assert_eq!(kept(&log[3..], 1, 1).as_deref(), Ok("2@2 3@2"));
    assert_eq!(kept(&log[2..], 2, 2).as_deref(), Ok("3@2"));
    assert_eq!(kept(&log[2..5], 2, 2).as_deref(), Ok(""), "nothing of term 1 comes back");
}

#[test]
fn a_lane_resumes_from_a_checkpoint() {
    let cut = Cut { index: 10, term: 4 };
    for log in [vec![], vec![stored(LogRecordKind::HardState, 1, 3, 2)], entries(&[(7, 4, 11)])] {
        let recovered = RecoveredLane::assemble(log, cut).expect("valid");
        let sequence = recovered.sequence;
        let last = cut.index + recovered.entries().count() as u64;
        let mut group = new_group(LaneId(0), 1, &Voters::single(1), recovered);
        assert!(group.commit_index() >= cut.index);
        assert_eq!((group.last_index(), group.is_leader()), (last, false));
        group.campaign();
        let mut disk = Vec::new();
        let committed = settle(&mut group, &mut disk);
        assert!(group.is_leader() && group.term() > cut.term);
        assert_eq!(
            committed[0].index,
            cut.index + 1,
            "checkpointed entries are not delivered again"
        );
        assert_eq!(group.commit_index(), last + 1);
        assert!(disk.iter().all(|(_, bytes)| bytes[..8] >= sequence.to_le_bytes()[..]));
    }
}

#[test]
fn late_entries_of_another_voter_replace_nothing_newer() {
    let voters = Voters { voters: vec![1, 2, 3], learners: Vec::new() };
    let mut group = new_group(LaneId(1), 1, &voters, RecoveredLane::default());
    let entry = |index, term| CommittedEntry { index, term, data: Bytes::new() };
    let (newer, longer) = (Cut { index: 1, term: 3 }, Cut { index: 2, term: 2 });
    assert!(group.append_missing(4, Cut::default(), vec![entry(1, 3)], newer));
    assert!(!group.append_missing(4, Cut::default(), vec![entry(1, 2), entry(2, 2)], longer));
    assert_eq!(group.last(), newer);
}

/// The member's disk was replaced by an older copy, or its log diverges from the leader's.
#[test]
fn contradicting_the_leader_is_an_error_not_a_panic() {
    let voters = Voters { voters: vec![1, 2, 3], learners: Vec::new() };
    let entry = |index, term| Entry { index, term, ..Entry::default() };
    let message = |msg_type, term, (index, log_term), commit, entries: &[Entry]| Message {
        msg_type,
        from: 2,
        to: 1,
        term,
        index,
        log_term,
        commit,
        entries: entries.to_vec().into(),
        ..Message::default()
    };
    use MessageType::{MsgAppend, MsgHeartbeat};
    let mut group = new_group(LaneId(4), 1, &voters, RecoveredLane::default());
    let three = [entry(1, 1), entry(2, 2), entry(3, 2)];
    group.step(message(MsgAppend, 2, (0, 0), 2, &three)).expect("valid");
    settle(&mut group, &mut Vec::new());
    assert_eq!((group.last_index(), group.commit_index()), (3, 2));

    let lost = |acknowledged| Err(Contradiction::Lost { lane: 4, acknowledged, last: 3 });
    let differs =
        |index, term, theirs| Err(Contradiction::Differs { lane: 4, index, term, theirs });
    for (message, expected) in [
        (message(MsgHeartbeat, 2, (3, 2), 2, &[]), Ok(())),
        (message(MsgHeartbeat, 2, (4, 2), 2, &[]), lost(4)),
        (message(MsgHeartbeat, 2, (3, 1), 2, &[]), lost(3)),
        (message(MsgHeartbeat, 2, (0, 0), 9, &[]), lost(9)),
        (message(MsgHeartbeat, 1, (0, 0), 9, &[]), Ok(())),
        (message(MsgAppend, 3, (2, 1), 2, &[entry(3, 3)]), differs(2, 2, 1)),
        (message(MsgAppend, 3, (1, 1), 1, &[entry(2, 3)]), differs(2, 2, 3)),
        (message(MsgAppend, 3, (9, 1), 9, &[]), differs(2, 2, 1)),
        // Entries that cannot be in any log.
        (message(MsgAppend, 2, (3, 2), 9, &[entry(7, 2)]), Ok(())),
        (message(MsgAppend, 2, (3, 2), 9, &[entry(4, 1)]), Ok(())),
        (message(MsgAppend, 2, (u64::MAX, 2), 9, &[entry(0, 2)]), Ok(())),
    ] {
        assert_eq!(group.step(message.clone()), expected, "{message:?}");
    }
    settle(&mut group, &mut Vec::new());
    assert_eq!((group.last(), group.commit_index()), (Cut { index: 3, term: 2 }, 2));
    // An entry that is not committed can be replaced.
    group.step(message(MsgAppend, 3, (2, 2), 3, &[entry(3, 3)])).expect("valid");
    assert_eq!((group.last(), group.commit_index()), (Cut { index: 3, term: 3 }, 3));
}

/// Heartbeats let a follower detect that it has lost acknowledged entries. The leader must not just
/// resend them, as raft-rs would, because it may have counted them toward a quorum.
#[test]
fn heartbeats_carry_the_last_acknowledged_entry() {
    let voters = Voters { voters: vec![1, 2], learners: Vec::new() };
    let mut leader = new_group(LaneId(0), 1, &voters, RecoveredLane::default());
    let reply = |msg_type, term, index, reject| Message {
        msg_type,
        from: 2,
        to: 1,
        term,
        index,
        reject,
        ..Message::default()
    };
    leader.campaign();
    settle(&mut leader, &mut Vec::new());
    for vote in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
        leader.step(reply(vote, 1, 0, false)).expect("valid");
        settle(&mut leader, &mut Vec::new());
    }
    assert!(leader.is_leader());
    leader.propose(Vec::new()).expect("leads");
    settle(&mut leader, &mut Vec::new());
    let response = MessageType::MsgAppendResponse;
    leader.step(reply(response, 1, 7, false)).expect("an impossible response is ignored");
    assert_eq!(leader.matched(2), 0);
    leader.step(reply(response, 1, 2, false)).expect("valid");
    leader.step(reply(response, 1, 2, true)).expect("ignored");
    leader.tick();
    let mut out = Output::default();
    leader.drain(&mut out);
    let heartbeat = out.messages.iter().find(|it| it.msg_type == MessageType::MsgHeartbeat);
    let heartbeat = heartbeat.expect("one heartbeat per tick");
    assert_eq!((heartbeat.index, heartbeat.log_term), (2, 1));
    assert!(out.messages.iter().all(|it| it.msg_type != MessageType::MsgAppend));
}
