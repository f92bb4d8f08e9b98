use bytes::Bytes;
use cored_store::format_version::Release;
use cored_store::limits::Limits;
use cored_store::redo::{
    self, Change, Chunks, Configuration, Control, Epoch, Record, RecordRef, Write,
};
use cored_store::types::{LaneId, LeaseId, Position, Revision};

use super::*;
use crate::lane::{CommittedEntry, Cut, LogRecord, LogRecordKind, RecoveredLane};

/// The log of one lane, written entry by entry.
#[derive(Clone)]
struct Lane {
    records: Vec<(u8, Bytes)>,
    index: u64,
    term: u64,
    /// The commit index that the next entries carry.
    commit: u64,
}

impl Lane {
    /// A log whose first entry has this index.
    fn from(index: u64) -> Lane {
        Lane { records: Vec::new(), index: index - 1, term: 1, commit: 0 }
    }

    fn data(mut self, data: &[u8]) -> Lane {
        self.index += 1;
        let head = [self.term, self.index, self.commit].map(u64::to_le_bytes);
        self.records
            .push((LogRecordKind::Entry as u8, [head.as_flattened(), data].concat().into()));
        self
    }

    fn entry(self, records: &[Record]) -> Lane {
        let mut data = Vec::new();
        records.iter().for_each(|record| redo::encode(&mut data, record, Release::OWN));
        self.data(&data)
    }

    /// Appends the empty entry that starts a term.
    fn opens(self, term: u64) -> Lane {
        Lane { term, ..self }.entry(&[])
    }
}

fn at(revision: i64, others: u64) -> Position {
    Position { revision: Revision(revision), others }
}

fn delete(key: &str) -> Write {
    Write { key: Bytes::copy_from_slice(key.as_bytes()), change: Change::Delete }
}

fn write(revision: i64, others: u64, key: &str) -> Record {
    Record::Write { at: at(revision, others), ends: None, writes: vec![delete(key)] }
}

fn grant(revision: i64, others: u64) -> Record {
    Record::Control {
        at: at(revision, others),
        control: Control::Grant { lease: LeaseId(1), ttl_s: 9 },
    }
}

fn epoch(number: u64, resume: Position, barriers: &[u64]) -> Epoch {
    Epoch { number, resume, barriers: barriers.to_vec() }
}

fn recorded(epoch: Epoch) -> Record {
    Record::Control { at: epoch.resume.next_control(), control: Control::Epoch(epoch) }
}

/// A checkpoint that contains each lane up to an entry of `epoch`.
fn checkpoint(at: Position, cuts: &[u64], epoch: Epoch) -> CheckpointState {
    let lanes = cuts.iter().map(|&index| Cut { index, term: epoch.number }).collect();
    let mut checkpoint = CheckpointState { at, lanes, ..CheckpointState::default() };
    checkpoint.control.epoch = epoch;
    checkpoint
}

/// Recovers the state from each lane's (kind, bytes) log records.
pub(crate) fn recover(
    records: Vec<Vec<(u8, Bytes)>>,
    checkpoint: &CheckpointState,
) -> Result<Recovery, RecoverError> {
    let read = |(lane, records): (u16, Vec<(u8, Bytes)>)| {
        let mut past = RecoveredLane::new(checkpoint.cut(LaneId(lane)));
        for (kind, bytes) in records {
            past.add(&LogRecord::decode(kind, &bytes).expect("a record")).expect("no gap");
        }
        past
    };
    Recovery::new((0..).zip(records).map(read).collect(), checkpoint)
}

fn read(lanes: [Lane; 2], checkpoint: &CheckpointState) -> Result<Recovery, RecoverError> {
    recover(lanes.map(|lane| lane.records).into(), checkpoint)
}

/// Merges all entries, pausing after each record. Returns the keys and control records in order,
/// and the final position.
fn replayed(recovery: &Recovery) -> (String, Position) {
    let InitialState { at, control, cuts, .. } = &recovery.start;
    let mut merge = Merge::new(*at, control.epoch.clone(), cuts);
    for (lane, past) in (0..).map(LaneId).zip(&recovery.lanes) {
        for (index, term, data) in past.entries() {
            let entry = CommittedEntry { index, term, data: data.clone() };
            merge.push(lane, &[entry]).expect("valid epochs");
        }
    }
    let (end, mut seen) = (merge.drained().at(), Vec::new());
    let mut show = |record: RecordRef<'_>, _: super::RecordLocation<'_>| {
        match record {
            RecordRef::Write { writes, .. } => {
                seen.extend(writes.map(|(key, _)| key.escape_ascii().to_string()))
            }
            RecordRef::Other(Record::Control { control: Control::Epoch(it), .. }) => {
                seen.push(format!("epoch{}", it.number))
            }
            RecordRef::Other(_) => seen.push("grant".into()),
        }
        false
    };
    while !merge.step(Position::MAX, &mut show) {
        assert_eq!(merge.drained().at(), end, "P does not change during replay");
    }
    assert_eq!((merge.at(), recovery.start.committed.exposed.1), (end, end));
    (seen.join(" "), end)
}

fn first_epoch() -> Epoch {
    epoch(1, Position::START, &[1, 1])
}

/// Position 7+2 is missing.
fn two_lanes() -> [Lane; 2] {
    let first = Lane::from(1).opens(1).entry(&[recorded(first_epoch())]);
    let first =
        first.entry(&[write(2, 1, "a"), write(3, 1, "b")]).entry(&[grant(4, 2), write(5, 2, "c")]);
    let second = Lane::from(1).opens(1).entry(&[write(4, 1, "x"), write(6, 2, "y")]);
    [first, second.entry(&[write(8, 2, "z")])]
}

const UP_TO_THE_GAP: &str = "epoch1 a b x grant c y";

fn replayed_from(lanes: [Lane; 2], checkpoint: &CheckpointState) -> (String, Position) {
    replayed(&read(lanes, checkpoint).expect("valid logs"))
}

#[test]
fn lanes_merge_in_order_up_to_the_first_gap() {
    assert_eq!(replayed_from(two_lanes(), &<_>::default()), (UP_TO_THE_GAP.into(), at(6, 2)));
}

#[test]
fn a_missing_control_record_is_a_gap() {
    let [mut first, second] = two_lanes();
    first.records.pop();
    assert_eq!(replayed_from([first, second], &<_>::default()), ("epoch1 a b x".into(), at(4, 1)));
}

#[test]
fn each_record_after_the_checkpoint_is_applied_once() {
    for (position, cuts, expected) in [
        (at(2, 1), [2, 1], "b x grant c y"),
        (at(4, 1), [3, 1], "grant c y"),
        (at(4, 2), [3, 1], "c y"),
        (at(5, 2), [4, 1], "y"),
        (at(6, 2), [4, 2], ""),
    ] {
        let state = checkpoint(position, &cuts, first_epoch());
        assert_eq!(replayed_from(two_lanes(), &state), (expected.into(), at(6, 2)));
    }
    // The missing position is in the checkpoint.
    let state = checkpoint(at(7, 2), &[4, 2], first_epoch());
    assert_eq!(replayed_from(two_lanes(), &state), ("z".into(), at(8, 2)));
}

#[test]
fn an_epoch_voids_what_is_above_its_resume_position() {
    let second_epoch = || epoch(2, at(6, 2), &[6, 4]);
    let lanes = || {
        let [first, second] = two_lanes();
        // In lane 0, the void record precedes the record of the epoch that voids it.
        let first = first.entry(&[grant(8, 3)]).opens(2).entry(&[recorded(second_epoch())]);
        [first, second.opens(2).entry(&[write(7, 3, "u"), write(8, 3, "v")])]
    };
    let all = format!("{UP_TO_THE_GAP} epoch2 u v");
    assert_eq!(replayed_from(lanes(), &<_>::default()), (all, at(8, 3)));
    let state = checkpoint(at(6, 3), &[7, 4], second_epoch());
    assert_eq!(replayed_from(lanes(), &state), ("u v".into(), at(8, 3)));
    // Even without logs, lane 0 starts in the epoch's term.
    let recovery = read([Lane::from(8), Lane::from(5)], &state).expect("valid logs");
    assert_eq!((recovery.lanes[0].term(), replayed(&recovery).1), (2, at(6, 3)));

    // Without its record, or without its barrier in every lane, the epoch has not begun here.
    for (lane, missing) in [(0, 1), (1, 2)] {
        let mut lanes = lanes();
        let records = &mut lanes[lane].records;
        records.truncate(records.len() - missing);
        assert_eq!(replayed_from(lanes, &<_>::default()), (UP_TO_THE_GAP.into(), at(6, 2)));
    }
}

#[test]
fn no_part_of_a_large_revision_is_applied_before_its_last_part_has_arrived() {
    let limits = Limits { chunk_writes: 1, ..Limits::SMALL };
    let [mut first, second] = two_lanes();
    let parts: Vec<_> = Chunks::of(["p", "q"].map(delete), &limits).into_parts().collect();
    let expected = [(UP_TO_THE_GAP.into(), at(6, 2)), (format!("{UP_TO_THE_GAP} p q z"), at(8, 2))];
    for ((part, chunk), expected) in parts.into_iter().zip(expected) {
        let mut data = Vec::new();
        chunk.begin_record(&mut data, at(7, 2), part);
        first = first.data(&[&data, chunk.bytes()].concat());
        assert_eq!(replayed_from([first.clone(), second.clone()], &<_>::default()), expected);
    }
}

#[test]
fn only_committed_entries_up_to_the_logged_watermark_are_proven() {
    let state = |commits: [u64; 2], watermark| {
        let mut commits = commits.into_iter();
        let mut lanes = two_lanes()
            .map(|lane| Lane { commit: commits.next().expect("two"), ..lane }.entry(&[]));
        let mut hard_state = [1_u64, 0, 0].map(u64::to_le_bytes).concat();
        redo::encode_control(&mut hard_state, watermark, &Control::NoOp, Release::OWN);
        lanes[1].records.push((LogRecordKind::HardState as u8, hard_state.into()));
        let committed = read(lanes, &<_>::default()).expect("valid logs").start.committed;
        assert_eq!(committed.exposed, (1, at(6, 2)));
        (committed.proven, committed.is_all_proven)
    };
    let end = at(6, 2);
    assert_eq!(state([4, 2], end), (end, true), "no client has seen the write after the gap");
    assert_eq!(state([4, 2], at(3, 1)), (at(3, 1), false), "the leader may not have the rest");
    assert_eq!(state([3, 3], end), (at(4, 1), false));
    assert_eq!(state([4, 0], end), (Position::START, false), "the barrier may be uncommitted");
}

#[test]
fn mismatched_files_are_rejected() {
    let error = |lanes, checkpoint: &CheckpointState| {
        read(lanes, checkpoint).and_then(Recovery::check_complete).expect_err("invalid").to_string()
    };
    let [first, second] = two_lanes();
    let later = |resume| {
        let first = first.clone().opens(2).entry(&[recorded(epoch(2, resume, &[5, 4]))]);
        [first, second.clone().opens(2)]
    };
    assert!(read(later(at(8, 2)), &<_>::default()).is_ok(), "other members may have the rest");
    assert_eq!(
        error(later(at(8, 2)), &<_>::default()),
        "positions up to 8+2 were served, checkpoint and logs hold those up to 6+2"
    );
    let state = checkpoint(at(6, 2), &[4, 2], first_epoch());
    assert_eq!(error(later(at(5, 2)), &state), "epoch 2 cannot follow epoch 1");
    let restored = checkpoint(at(6, 1), &[1, 1], epoch(1, at(6, 0), &[1, 1]));
    assert_eq!(error(two_lanes(), &restored), "epoch 1 cannot follow epoch 1");
    for before in [7, 9] {
        let lane = Lane::from(5).entry(&[write(before, 2, "a")]).entry(&[write(7, 2, "b")]);
        let expected = "lane 0, entry 6: position 7+2 is not above those before it";
        assert_eq!(error([lane, Lane::from(3)], &state), expected);
    }
    let lanes = [Lane::from(6).entry(&[write(7, 2, "a")]), Lane::from(3)];
    assert_eq!(error(lanes, &state), "lane 0: entry 6 follows entry 4");
}

#[test]
fn continuing_alone_raises_the_term_to_the_clock_unless_that_is_behind() {
    for (clock, expected) in [(5_000, 5_000), (0, 1_000_001)] {
        let recovery = read(two_lanes(), &<_>::default()).expect("valid logs");
        let lanes = new_cluster::force_new_cluster(recovery, &Configuration::single(1), clock);
        assert_eq!(lanes[0].term(), expected);
    }
}

#[test]
fn continuing_alone_keeps_everything_up_to_the_first_gap() {
    let [first, second] = two_lanes();
    let unusable = first.clone().opens(2).entry(&[recorded(epoch(2, at(8, 2), &[5, 4]))]);
    for lanes in [
        two_lanes(),
        // Epoch 2 resumes above position 7+2, which never arrived here, so its writes are unusable.
        [unusable.entry(&[write(10, 3, "a")]), second.clone().opens(2).entry(&[write(9, 3, "x")])],
        // The record of epoch 2 never arrived here. It voids revision 8, which was reused.
        [first, second.opens(2).entry(&[write(7, 3, "x"), write(8, 3, "x")])],
    ] {
        let (own, none) =
            (Configuration { version: 9, ..Configuration::single(1) }, <_>::default());
        let lanes =
            new_cluster::force_new_cluster(read(lanes, &none).expect("valid logs"), &own, 0);
        let encode = |it: LogRecord| (it.kind as u8, [&it.head[..], &it.body].concat().into());
        let records = lanes.iter().map(|lane| lane.records().map(encode).collect()).collect();
        let recovery =
            recover(records, &none).and_then(Recovery::check_complete).expect("valid logs");
        assert_eq!(recovery.start.members, Some(own));
        assert_eq!(replayed(&recovery), (UP_TO_THE_GAP.into(), at(6, 2)));
    }
}
