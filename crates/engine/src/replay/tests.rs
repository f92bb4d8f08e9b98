use bytes::Bytes;
use cored_store::format_version::Release;
use cored_store::lease::LoggedLease;
use cored_store::limits::Limits;
use cored_store::redo::{self, Change, Configuration, Control, Write};
use cored_store::types::KeyRange;

use super::*;
use crate::control_state::ControlState;
use crate::lane::{LogRecord, LogRecordKind};
use crate::route::RangeMap;
use crate::shard::Shard;

/// The log of one lane, written entry by entry.
#[derive(Clone)]
struct Lane {
    records: Vec<(u8, Bytes)>,
    index: u64,
    term: u64,
}

impl Default for Lane {
    fn default() -> Lane {
        Lane::from(1)
    }
}

impl Lane {
    fn from(index: u64) -> Lane {
        Lane { records: Vec::new(), index: index - 1, term: 1 }
    }

    fn entry(mut self, records: &[Record]) -> Lane {
        self.index += 1;
        let fields = [self.term, self.index, 0];
        let mut bytes: Vec<u8> = fields.into_iter().flat_map(u64::to_le_bytes).collect();
        records.iter().for_each(|record| redo::encode(&mut bytes, record, Release::OWN));
        self.records.push((LogRecordKind::Entry as u8, bytes.into()));
        self
    }

    /// Appends the empty entry that starts a term.
    fn opens(mut self, term: u64) -> Lane {
        self.term = term;
        self.entry(&[])
    }
}

fn put(revision: i64, key: &str) -> Record {
    let change = Change::Put {
        value: Bytes::copy_from_slice(revision.to_string().as_bytes()),
        create: Revision(revision),
        version: 1,
        lease: LeaseId::NONE,
    };
    let key = Bytes::copy_from_slice(key.as_bytes());
    Record::Write { revision: Revision(revision), writes: vec![Write { key, change }] }
}

fn control(stamp: i64, control: Control) -> Record {
    Record::Control { stamp: Revision(stamp), control }
}

fn grant(stamp: i64, lease: i64) -> Record {
    control(stamp, Control::Grant { lease: LeaseId(lease), ttl_s: 100 + stamp })
}

/// An epoch record whose barriers are at the indexes `opened`.
fn epoch(epoch: u64, resume_revision: i64, opened: &[u64]) -> EpochRecord {
    let barriers = opened.iter().map(|&index| (index, epoch)).collect();
    EpochRecord { epoch, resume_revision: Revision(resume_revision), barriers }
}

fn recorded(of: EpochRecord) -> Record {
    Record::Epoch { epoch: of.epoch, resume_revision: of.resume_revision, barriers: of.barriers }
}

/// A checkpoint at revision `at` that contains each lane up to an entry (index, term).
fn checkpoint(at: i64, cuts: &[(u64, u64)], epoch: Option<EpochRecord>) -> CheckpointState {
    let lanes = cuts.iter().map(|&(index, term)| Cut { index, term }).collect();
    let mut epochs = Epochs::default();
    epoch.into_iter().for_each(|epoch| epochs.push(epoch).expect("the first"));
    CheckpointState { at: Revision(at), lanes, epochs, ..CheckpointState::default() }
}

/// Recovers the state from each lane's (kind, bytes) log records.
pub(crate) fn recover(
    records: Vec<Vec<(u8, Bytes)>>,
    checkpoint: &CheckpointState,
) -> Result<Recovery, RecoverError> {
    let lanes = read_lanes(records, checkpoint, false)?;
    join(lanes.into_iter().map(|(read, _)| read).collect(), checkpoint)
}

fn read_lanes(
    records: Vec<Vec<(u8, Bytes)>>,
    checkpoint: &CheckpointState,
    is_drafting: bool,
) -> Result<Vec<(LaneRead, Draft)>, RecoverError> {
    let read = |(lane, records): (u16, Vec<(u8, Bytes)>)| {
        let mut reader = LaneReader::new(LaneId(lane), checkpoint, is_drafting);
        let mut draft = Draft::new(None);
        for (kind, bytes) in records {
            let record = LogRecord::decode(kind, &bytes).expect("a record");
            reader.record(record)?.into_iter().for_each(|writes| draft.apply(writes));
        }
        reader.rest().into_iter().for_each(|writes| draft.apply(writes));
        Ok((reader.finish()?, draft))
    };
    (0..).zip(records).map(read).collect()
}

fn read(lanes: Vec<Lane>, checkpoint: &CheckpointState) -> Result<Recovery, RecoverError> {
    recover(lanes.into_iter().map(|lane| lane.records).collect(), checkpoint)?.check_complete()
}

/// Returns the writes that the next epoch applies, its initial control state, and P.
fn replayed(recovery: &Recovery) -> (String, ControlState, Revision) {
    let stepwise = |bytes_max| {
        let mut merge = recovery.merge(u64::MAX);
        let (mut seen, mut state) = (Vec::new(), recovery.start.control.clone());
        let resume_revision = merge.resume_revision();
        let mut show = |item: Item<'_>| match item {
            Item::Writes(revision, ended, writes) => {
                for (key, _) in writes {
                    seen.push(format!("{}@{}", String::from_utf8_lossy(key), revision.0));
                }
                if let Some(lease) = ended {
                    state.leases.revoke(lease);
                }
            }
            Item::Control(record) => state.apply(record),
        };
        while !merge.step(resume_revision, bytes_max, &mut show) {
            assert_eq!(merge.resume_revision(), resume_revision, "P does not change during replay");
        }
        assert_eq!(merge.at(), resume_revision);
        (seen.join(" "), state, resume_revision)
    };
    let in_one_step = stepwise(usize::MAX);
    assert_eq!(stepwise(1), in_one_step);
    in_one_step
}

fn two_lanes() -> Vec<Lane> {
    let first = Lane::default()
        .opens(1)
        .entry(&[recorded(epoch(1, 1, &[1, 1]))])
        .entry(&[put(2, "a"), put(3, "b")])
        .entry(&[put(5, "c")]);
    let second = Lane::default().opens(1).entry(&[put(4, "x"), put(6, "y")]).entry(&[put(8, "z")]);
    vec![first, second]
}

#[test]
fn lanes_merge_in_order_up_to_the_first_gap() {
    let recovery = read(two_lanes(), &CheckpointState::default()).expect("valid logs");
    let (seen, _, resume_revision) = replayed(&recovery);
    assert_eq!((resume_revision, seen.as_str()), (Revision(6), "a@2 b@3 x@4 c@5 y@6"));
    assert!(recovery.start.has_void, "8 is above the gap");
}

#[test]
fn checkpointed_revisions_are_not_applied_again() {
    let all = ["b@3 x@4 c@5 y@6", "x@4 c@5 y@6", "c@5 y@6", "y@6", ""];
    for (at, expected) in (2..).zip(all) {
        for cuts in [[(0, 0), (0, 0)], [(2, 1), (1, 1)]] {
            let recovery = read(two_lanes(), &checkpoint(at, &cuts, None)).expect("valid logs");
            let (seen, _, resume_revision) = replayed(&recovery);
            assert_eq!((resume_revision, seen.as_str()), (Revision(6), expected), "{at}");
        }
    }
    // The missing revision is in the checkpoint.
    let recovery = read(two_lanes(), &checkpoint(7, &[(4, 1), (2, 1)], None)).expect("valid logs");
    let (seen, _, resume_revision) = replayed(&recovery);
    assert_eq!((resume_revision, seen.as_str()), (Revision(8), "z@8"));
}

#[test]
fn replay_starts_from_the_checkpoints_epoch() {
    let base = checkpoint(6, &[(4, 6), (2, 6)], Some(epoch(7, 6, &[6, 4])));
    // Revision 8 of epoch 6 was voided before the checkpoint, and epoch 7 reused it.
    let lanes = || {
        let first = Lane { term: 6, ..Lane::from(5) }.entry(&[]).opens(7);
        let second = Lane { term: 6, ..Lane::from(3) }.entry(&[put(8, "void")]).opens(7);
        (first, second.entry(&[put(7, "u"), put(8, "v")]))
    };
    let (first, second) = lanes();
    let recovery = read(vec![first, second], &base).expect("valid logs");
    let (seen, _, resume_revision) = replayed(&recovery);
    assert_eq!((seen.as_str(), resume_revision), ("u@7 v@8", Revision(8)));
    // The epoch's record may also be in the lane, after the cut.
    let (first, second) = lanes();
    let first = first.entry(&[recorded(epoch(7, 6, &[6, 4]))]);
    let recovery = read(vec![first, second], &base).expect("valid logs");
    assert_eq!(replayed(&recovery).0, "u@7 v@8");
    // Even without logs, lane 0 starts in the epoch's term.
    let recovery = read(vec![Lane::default(), Lane::default()], &base).expect("valid logs");
    assert_eq!((recovery.lanes[0].group.term(), replayed(&recovery).2), (7, Revision(6)));
}

#[test]
fn replaying_control_records_after_the_cut_is_idempotent() {
    let lane = Lane::default()
        .entry(&[grant(1, 1)])
        .entry(&[grant(1, 2), control(1, Control::Remaining(vec![(LeaseId(1), 3)]))])
        .entry(&[put(2, "a"), control(2, Control::Compact(Revision(2)))])
        .entry(&[Record::Revoke { at: Revision(2), lease: LeaseId(2), writes: vec![] }])
        .entry(&[grant(2, 3)]);
    let records = lane.records;
    let recover =
        |checkpoint: &CheckpointState| recover(vec![records.clone()], checkpoint).expect("valid");
    let (_, whole, _) = replayed(&recover(&CheckpointState::default()));
    assert_eq!(whole.compacted, Revision(2));
    assert_eq!(whole.leases.iter().map(|(lease, _)| lease.0).collect::<Vec<_>>(), [1, 3]);
    assert!(
        whole
            .leases
            .iter()
            .any(|lease| lease == (LeaseId(1), LoggedLease { ttl_s: 101, left_s: 3 }))
    );
    // Try every cut, with every number of later records already in the checkpoint.
    for cut in 0..=5_u64 {
        let mut upto = ControlState::default();
        let base = checkpoint(2, &[(cut, u64::from(cut > 0))], None);
        for (number, (_, bytes)) in (1_u64..).zip(&records) {
            if number > cut {
                let base = CheckpointState { control: upto.clone(), ..base.clone() };
                assert_eq!(replayed(&recover(&base)).1, whole, "cut {cut}, known to {number}");
            }
            let mut reader = Reader::new(&bytes[crate::lane::HEAD_BYTES..]);
            while let Some(seen) = reader.record().expect("well-formed") {
                match seen {
                    RecordRef::Other(record) => upto.apply(&record),
                    RecordRef::Revoke { at, lease, .. } => {
                        upto.apply(&Record::Revoke { at, lease, writes: vec![] });
                    }
                    RecordRef::Write { .. } => {}
                }
            }
        }
        let base = CheckpointState { control: upto, ..base };
        assert_eq!(replayed(&recover(&base)).1, whole, "cut {cut}, all known");
    }
}

#[test]
fn mismatched_files_are_rejected() {
    let error_text = |lanes, checkpoint: &CheckpointState| match read(lanes, checkpoint) {
        Ok(_) => String::new(),
        Err(error) => error.to_string(),
    };
    let old = checkpoint(3, &[(3, 1), (1, 1)], Some(epoch(4, 5, &[9, 9])));
    let lanes = vec![Lane::from(4), Lane::from(2)];
    assert!(error_text(lanes, &old).starts_with("revisions up to 5 were served"));
    let newer = checkpoint(6, &[(1, 1), (1, 1)], Some(epoch(1, 6, &[2, 2])));
    assert_eq!(error_text(two_lanes(), &newer), "epoch 1 cannot follow epoch 1");
    let lanes = vec![Lane::from(4).entry(&[put(9, "a")]).entry(&[put(7, "b")])];
    assert_eq!(
        error_text(lanes, &checkpoint(6, &[(3, 1)], None)),
        "lane 0, entry 5: revision 7 is not above those before it"
    );
    let lanes = vec![Lane::from(5).entry(&[put(7, "a")])];
    assert_eq!(
        error_text(lanes, &checkpoint(6, &[(3, 1)], None)),
        "lane 0: entry 5 follows entry 3"
    );
}

/// A follower can have an epoch's entries but not its record. Those entries reuse revisions that
/// the epoch voided.
#[test]
fn the_latest_epoch_record_may_be_missing_in_a_cluster() {
    let lanes = || {
        let [first, second] = two_lanes().try_into().unwrap_or_else(|_| panic!("two lanes"));
        [first, second.opens(2).entry(&[put(7, "x"), put(8, "x")])]
    };
    let started = recover(lanes().map(|lane| lane.records).into(), &CheckpointState::default());
    assert_eq!(started.expect("the others have the record").start.at, Revision(1));
    assert!(read(lanes().into(), &CheckpointState::default()).is_err(), "without others");
}

/// A checkpoint whose range map gives all keys from "x" on to lane 1.
fn split(at: i64, cuts: &[(u64, u64)]) -> CheckpointState {
    let ranges = vec![(Bytes::new(), LaneId(0)), (Bytes::from_static(b"x"), LaneId(1))];
    let mut control = ControlState::default();
    control.map = RangeMap::new(1, ranges);
    CheckpointState { control, ..checkpoint(at, cuts, None) }
}

fn leased(revision: i64, key: &str, lease: i64) -> Record {
    let Record::Write { revision, mut writes } = put(revision, key) else { unreachable!() };
    let Change::Put { lease: of, .. } = &mut writes[0].change else { unreachable!() };
    *of = LeaseId(lease);
    Record::Write { revision, writes }
}

/// Recovers with drafts. Returns both shards' keys with revision and value, and the keys of lease
/// 5, or `None` if drafting is impossible.
fn drafted(lanes: Vec<Lane>, checkpoint: &CheckpointState) -> Option<(String, Vec<Bytes>)> {
    let records = lanes.into_iter().map(|lane| lane.records).collect();
    let lanes = read_lanes(records, checkpoint, true).expect("valid logs");
    let recovery = join_drafts(lanes, checkpoint).expect("valid logs")?;
    let map = recovery.start.control.map;
    let (mut seen, mut held) = (Vec::new(), Vec::new());
    for (lane, past) in (0..).map(LaneId).zip(recovery.lanes) {
        let (draft, mut shard) = (past.draft.expect("all have one"), Shard::new(Limits::SMALL));
        assert!(draft.matches_map(&map));
        assert!(draft.begin(&mut shard, map.of_lane(lane).collect()));
        let mut of_lane = Vec::new();
        shard.store().history(&KeyRange::all(), Revision::ZERO, Revision::MAX, &mut |version| {
            let (key, value) = (version.key.escape_ascii(), version.value.escape_ascii());
            of_lane.push(format!("{key}@{}={value}", version.modified.0));
            true
        });
        seen.push(of_lane.join(" "));
        held.extend(shard.keys_of(LeaseId(5)));
    }
    Some((seen.join(" | "), held))
}

#[test]
fn drafts_match_a_full_replay() {
    let all = ["a@2=2 b@3=3 c@5=5 | x@4=4 y@6=6", "c@5=5 | x@4=4 y@6=6", " | y@6=6"];
    for (at, expected) in [1, 3, 5].into_iter().zip(all) {
        for cuts in [[(0, 0), (0, 0)], [(2, 1), (1, 1)]] {
            // 8 is above the first gap, so it is void.
            let (seen, _) = drafted(two_lanes(), &split(at, &cuts)).expect("drafts");
            assert_eq!(seen, expected, "above {at}");
        }
    }
}

#[test]
fn dropping_a_void_write_restores_the_previous_lease() {
    let second = Lane::default().opens(1).entry(&[leased(2, "x", 5), leased(3, "y", 6)]).entry(&[
        leased(5, "x", 6),
        leased(6, "y", 5),
        leased(7, "z", 5),
    ]);
    let lanes = vec![Lane::default().opens(1), second];
    let (seen, held) = drafted(lanes, &split(1, &[(0, 0), (0, 0)])).expect("drafts");
    assert_eq!((seen.as_str(), held), (" | x@2=2 y@3=3", vec![Bytes::from_static(b"x")]));
}

#[test]
fn keys_written_by_several_lanes_are_merged() {
    let map = |stamp, version, first: &'static str| {
        let ranges = vec![(Bytes::new(), LaneId(0)), (Bytes::from(first), LaneId(1))];
        control(stamp, Control::Map { version, ranges })
    };
    // "n" moves to lane 1 and back, "x" moves the other way, and a transaction in lane 1 writes
    // "a".
    let first = Lane::default()
        .opens(1)
        .entry(&[map(1, 1, "x")])
        .entry(&[put(2, "n"), leased(3, "n", 5), map(3, 2, "m")])
        .entry(&[map(5, 3, "z")])
        .entry(&[put(7, "n"), put(8, "x")]);
    let second = Lane::default()
        .opens(1)
        .entry(&[leased(4, "n", 6), leased(5, "x", 5)])
        .entry(&[put(6, "a")]);
    let lanes = || vec![first.clone(), second.clone()];
    let (seen, held) = drafted(lanes(), &split(1, &[(0, 0), (0, 0)])).expect("drafts");
    assert_eq!(seen, "n@2=2 n@3=3 n@4=4 x@5=5 a@6=6 n@7=7 x@8=8 | ");
    assert!(held.is_empty(), "{held:?}");
    let unfinished = lanes().into_iter().map(|mut lane| {
        lane.records.truncate(if lane.records.len() > 4 { 4 } else { 3 });
        lane
    });
    let (seen, held) = drafted(unfinished.collect(), &split(1, &[(0, 0), (0, 0)])).expect("drafts");
    assert_eq!(seen, "n@2=2 n@3=3 n@4=4 x@5=5 a@6=6 | ");
    assert_eq!(held, vec![Bytes::from_static(b"x")]);
}

#[test]
fn there_are_no_drafts_where_an_epoch_voided_something() {
    let sound = split(1, &[(0, 0), (0, 0)]);
    let first = || Lane::default().opens(1);
    let second = || Lane::default().opens(1).entry(&[put(2, "x")]);
    assert!(drafted(vec![first(), second()], &sound).is_some());
    let lost = Lane { index: 1, ..second() }.entry(&[put(2, "x")]);
    assert!(drafted(vec![first(), lost], &sound).is_none(), "an entry was overwritten");
    // Epoch 2 voids revision 4. Then the other lane writes revision 3, or the same lane writes 4
    // again.
    let second = || second().entry(&[put(4, "x")]).opens(2);
    let first = first().opens(2).entry(&[recorded(epoch(2, 2, &[2, 4]))]);
    let again = second().entry(&[put(4, "y")]);
    for (first, second) in [(first.clone().entry(&[put(3, "a")]), second()), (first, again)] {
        assert!(drafted(vec![first, second], &sound).is_none(), "void");
    }
}

/// Recovers from the logs that [`new_cluster::force_new_cluster`] leaves.
fn without_others(lanes: Vec<Lane>, checkpoint: &CheckpointState) -> Recovery {
    let own = Configuration { version: 9, ..Configuration::single(1) };
    let before = recover(lanes.into_iter().map(|lane| lane.records).collect(), checkpoint);
    let lanes = new_cluster::force_new_cluster(before.expect("valid logs"), &own);
    let encode = |it: LogRecord| (it.kind as u8, [&it.head[..], &it.body].concat().into());
    let lanes = lanes.expect("a state without gaps");
    let records = lanes.iter().map(|lane| lane.records().map(encode).collect()).collect();
    let recovery = recover(records, checkpoint).expect("valid logs");
    assert_eq!(recovery.start.members, Some(own));
    recovery
}

#[test]
fn continuing_alone_keeps_everything_up_to_the_first_gap() {
    let none = CheckpointState::default();
    let recovery = without_others(two_lanes(), &none);
    let (seen, _, resume_revision) = replayed(&recovery);
    assert_eq!((resume_revision, seen.as_str()), (Revision(6), "a@2 b@3 x@4 c@5 y@6"));

    // Epoch 2 resumes above revision 7, which never arrived here, so its writes are unusable.
    let [first, second] = two_lanes().try_into().unwrap_or_else(|_| panic!("two lanes"));
    let first = first.opens(2).entry(&[recorded(epoch(2, 8, &[5, 4]))]).entry(&[put(10, "a")]);
    let second = second.opens(2).entry(&[put(9, "x")]);
    let recovery = without_others(vec![first, second], &none);
    let (seen, _, resume_revision) = replayed(&recovery);
    assert_eq!((resume_revision, seen.as_str()), (Revision(6), "a@2 b@3 x@4 c@5 y@6"));

    // The record of epoch 2 never arrived here. It voids revision 8, which was reused.
    let [first, second] = two_lanes().try_into().unwrap_or_else(|_| panic!("two lanes"));
    let second = second.opens(2).entry(&[put(7, "x"), put(8, "x")]);
    let recovery = without_others(vec![first, second], &none);
    assert_eq!(replayed(&recovery).2, Revision(6));
}

#[test]
fn nothing_after_a_missing_revision_is_applied() {
    for revisions in [&[2, 4][..], &[2]] {
        let mut data = Vec::new();
        revisions.iter().for_each(|it| redo::encode(&mut data, &put(*it, "a"), Release::OWN));
        let mut merge = Merge::new(Revision::FIRST, &[Cut::default()], Epochs::default());
        merge.push(LaneId(0), vec![CommittedEntry { index: 1, term: 1, data: data.into() }].into());
        let mut visited = 0;
        assert!(!merge.step(Revision(4), usize::MAX, |_| visited += 1));
        assert_eq!((visited, merge.at(), merge.missing()), (1, Revision::FIRST, Some(Revision(3))));
    }
}
