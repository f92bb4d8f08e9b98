use raft::GetEntriesContext;
use raft::eraftpb::HardState;

use super::*;

fn new_group(lane: LaneId, id: u64, voters: &Voters, recovered: RecoveredLane) -> Group {
    Group::new(lane, id, voters, recovered, &Limits::SERVER)
}

/// Runs a group until it is idle, on a disk where writes are durable immediately.
fn settle(group: &mut Group, disk: &mut Vec<LogRecord>) -> Vec<CommittedEntry> {
    let mut committed = Vec::new();
    loop {
        let mut out = Output::default();
        group.drain(&mut out);
        let Some(ready) = out.ready else { return committed };
        disk.append(&mut out.stored);
        group.persisted(ready);
        committed.append(&mut out.committed);
    }
}

fn assemble(records: &[LogRecord], cut: Cut) -> Result<RecoveredLane, CorruptLane> {
    let mut recovered = RecoveredLane::new(cut);
    records.iter().try_for_each(|record| recovered.add(record))?;
    recovered.finish().map(|()| recovered)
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
        assemble(&disk, Cut::default()).expect("valid log"),
    );
    again.campaign();
    let committed = settle(&mut again, &mut disk);
    assert!(again.is_leader() && again.term() > term);
    assert!(committed.iter().any(|c| c.index == index && c.data == b"one"[..]));
}

#[test]
fn a_group_switches_to_exactly_the_given_membership() {
    let mut before = Voters::single(1);
    let mut group = new_group(LaneId(0), 1, &before, RecoveredLane::default());
    for after in [
        Voters { voters: vec![1], learners: vec![2] },
        Voters { voters: vec![1, 2], learners: Vec::new() },
        // A member that was down skips versions, and may have been removed.
        Voters { voters: vec![3], learners: vec![4] },
    ] {
        group.configure(&after);
        assert!(group.is_configured_as(&after) && !group.is_configured_as(&before));
        before = after;
    }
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
    let recovered = assemble(&disk, Cut::default()).expect("valid log");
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
        let recovered = assemble(&disk[..end], Cut::default()).expect("valid log");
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

/// Log records for entries, given as (term, index).
fn entries(of: &[(u64, u64)]) -> Vec<LogRecord> {
    let record = |&(term, index): &(u64, u64)| {
        let data = format!("{index}@{term}").into();
        LogRecord::entry(&Entry { term, index, data, ..Entry::default() }, 0)
    };
    of.iter().map(record).collect()
}

fn hard_state(term: u64, vote: u64, commit: u64) -> LogRecord {
    LogRecord::hard_state(&HardState { term, vote, ..HardState::default() }, commit)
}

fn kept(records: &[(u64, u64)], index: u64, term: u64) -> Result<String, String> {
    let recovered = assemble(&entries(records), Cut { index, term });
    let recovered = recovered.map_err(|corrupt| corrupt.to_string())?;
    if recovered.needs_rewrite() {
        assert_eq!(recovered.entries().count(), 0);
        return Ok("rewrite".to_owned());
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
    let log = [(1, 1), (1, 2), (1, 3), (2, 4)];
    assert_eq!(kept(&log, 0, 0).as_deref(), Ok("1@1 2@1 3@1 4@2"));
    assert_eq!(kept(&log, 2, 1).as_deref(), Ok("3@1 4@2"));
    assert_eq!(kept(&log[1..], 2, 1).as_deref(), Ok("3@1 4@2"));
    assert_eq!(kept(&log[2..], 2, 1).as_deref(), Ok("3@1 4@2"));
    assert_eq!(kept(&log, 4, 2).as_deref(), Ok(""));
    assert_eq!(kept(&[], 9, 2).as_deref(), Ok(""));
    assert_eq!(kept(&log, 9, 2).as_deref(), Ok("rewrite"), "a copied checkpoint is ahead");
    assert_eq!(kept(&log, 3, 2).as_deref(), Ok("rewrite"), "it disagrees at the cut");
}

#[test]
fn every_gap_is_corruption() {
    let log = [(1, 1), (1, 2), (1, 3), (2, 4)];
    assert_eq!(kept(&log[3..], 2, 1), Err("entry 4 follows entry 2".to_owned()));
    assert_eq!(kept(&log[1..], 0, 0), Err("entry 2 follows entry 0".to_owned()));
    for cut in 0..=4 {
        let hole = [log[0], log[1], log[3]];
        assert_eq!(kept(&hole, cut, 1), Err("entry 4 follows entry 2".to_owned()));
    }
    // A lost segment held all of an idle lane's entries. The next one repeats its hard state.
    let lost = assemble(&[hard_state(2, 1, 4)], Cut { index: 2, term: 1 }).expect_err("corrupt");
    assert_eq!(lost.to_string(), "entries up to 4 were committed, the last one is 2");
}

#[test]
fn a_rewritten_log_keeps_the_vote_and_only_valid_entries() {
    let log = [vec![hard_state(2, 7, 0)], entries(&[(1, 1), (1, 2), (1, 3), (2, 3), (2, 4)])];
    for (term, expected) in [(1, &[[2, 3, 2], [2, 4, 2], [2, 7, 2]][..]), (2, &[[2, 7, 2]])] {
        let cut = Cut { index: 2, term };
        let records: Vec<_> = assemble(&log.concat(), cut).expect("valid").records().collect();
        assert_eq!(records.iter().map(LogRecord::fields).collect::<Vec<_>>(), expected);
        assert!(!assemble(&records, cut).expect("valid").needs_rewrite());
    }
}

#[test]
fn an_overwritten_tail_stays_overwritten_after_recycling() {
    let log = [(1, 1), (1, 2), (1, 3), (1, 4), (2, 2), (2, 3)];
    assert_eq!(kept(&log, 0, 0).as_deref(), Ok("1@1 2@2 3@2"));
    // The first segments are recycled, so only the end of the overwritten tail remains.
    assert_eq!(kept(&log[3..], 1, 1).as_deref(), Ok("2@2 3@2"));
    assert_eq!(kept(&log[2..], 2, 2).as_deref(), Ok("3@2"));
    assert_eq!(kept(&log[2..5], 2, 2).as_deref(), Ok(""), "nothing of term 1 comes back");
}

#[test]
fn a_lane_resumes_from_a_checkpoint() {
    let cut = Cut { index: 10, term: 4 };
    for log in [vec![], vec![hard_state(3, 0, 2)], entries(&[(4, 11)])] {
        let recovered = assemble(&log, cut).expect("valid");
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
