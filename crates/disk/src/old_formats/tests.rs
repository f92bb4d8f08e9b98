//! The data directories are those of real releases; see `tests/releases`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cored_config::Config;
use cored_engine::checkpoint_format::Manifest;
use cored_engine::lane::{CommittedEntry, CorruptLane, Cut};
use cored_engine::replay::RecoverError;
use cored_store::format_version::Release;
use cored_store::redo::fields::Field as _;
use cored_store::redo::{self, Auth, Control};
use cored_store::types::{KeyRange, LeaseId, Revision};

use super::history::History;
use super::lanes::{LaneRecord, OldLane};
use super::{convert_checkpoint, convert_layout, records};
use crate::conversion_fixture::{Fixture, run_child};
use crate::data_dir::{DataDirectory, IDENTITY};
use crate::files::steps::Fault;
use crate::verify::verify;
use crate::{Error, staging};

const CHILD: &str = "old_formats::tests::child_that_is_killed_at_a_step";

/// The steps of a startup.
fn convert(config: &Config) -> Result<(), Error> {
    convert_layout(config)?;
    crate::convert::convert(config)?;
    staging::resume(config)?;
    convert_checkpoint(config).map(drop)
}

fn of_release(minor: u8) -> Fixture {
    Fixture::unpack(&format!("../../tests/releases/0.{minor}.0.tar.gz"), "old.etcd")
}

impl Fixture {
    /// The checksum of each file that the old release needs.
    fn needed_files(&self) -> BTreeMap<PathBuf, u32> {
        let mut files = self.files();
        files.retain(|path, _| !path.ends_with("member") && !path.ends_with("lock"));
        files
    }

    /// Verifies the converted directory, and describes its IDs, its control state and its versions.
    fn contents(&self) -> String {
        let summary = verify(&self.config.data_dir, Some(&self.config.wal_dir)).expect("intact");
        let opened = DataDirectory::existing(&self.config.data_dir).expect("ours");
        let checkpoints = opened.read_checkpoints().expect("a current checkpoint");
        let checkpoint = checkpoints.checkpoint().expect("a checkpoint");
        let all = [KeyRange::all()];
        let versions = checkpoint.history(&all, Revision::ZERO, checkpoint.at());
        let versions: Vec<_> = versions.map(|it| (it.key, it.id(), it.value.len())).collect();
        format!("{summary} {:?} {versions:?}", checkpoints.state().expect("valid"))
    }
}

#[test]
fn child_that_is_killed_at_a_step() {
    run_child(convert);
}

/// Returns the number of steps.
fn crash_at_each_step(fault: Fault, make: impl Fn() -> Fixture) -> u64 {
    let reference = make();
    convert(&reference.config).expect("converted");
    let expected = reference.contents();
    for step in 0.. {
        let fixture = make();
        let original = fixture.needed_files();
        let is_interrupted = fixture.interrupt(convert, CHILD, step, fault);
        let is_flat = fixture.config.data_dir.join(IDENTITY).exists();
        assert!(!is_flat || fixture.has(&original), "the old release can start at step {step}");
        convert(&fixture.config).unwrap_or_else(|error| panic!("step {step}: {error}"));
        assert_eq!(fixture.contents(), expected, "step {step}");
        if !is_interrupted {
            return step;
        }
    }
    unreachable!("a conversion ends")
}

#[test]
fn after_a_crash_at_any_step_a_conversion_has_the_same_result() {
    for fault in [Fault::Killed, Fault::Full] {
        assert!(crash_at_each_step(fault, || of_release(2)) > 20);
        assert!(crash_at_each_step(fault, || of_release(3)) > 10);
        assert!(crash_at_each_step(fault, || of_release(4)) > 4);
    }
    assert!(crash_at_each_step(Fault::Killed, || of_release(2).with_wal_dir("wal")) > 20);
}

/// Moves a member's data to where 0.5 has staged it.
fn staged_in(name: &str) -> Fixture {
    let fixture = of_release(5);
    let member = fixture.config.member_dir();
    let staged = member.join(name).join("member");
    fs::create_dir_all(&staged).expect("made");
    for name in [IDENTITY, "checkpoint"] {
        fs::rename(member.join(name), staged.join(name)).expect("moved");
    }
    // New data has no logs.
    let identity = crate::identity::read_identity(&crate::file_system::OsFileSystem, &staged);
    let mut identity = identity.expect("valid").expect("found");
    identity.logs = 0..0;
    crate::identity::write(&crate::file_system::OsFileSystem, &staged, &identity).expect("written");
    fixture
}

#[test]
fn an_exchange_of_data_that_an_old_release_has_committed_is_completed() {
    let converting = || {
        let fixture = staged_in("converting");
        fs::remove_dir_all(&fixture.config.wal_dir).expect("removed");
        fixture
    };
    assert!(crash_at_each_step(Fault::Killed, converting) > 2);
    let replacing = || {
        let fixture = staged_in("replacement");
        fs::write(fixture.config.member_dir().join("replacement/decided"), "").expect("written");
        fixture
    };
    assert!(crash_at_each_step(Fault::Killed, replacing) > 2);
}

#[test]
fn old_logs_without_an_identity_are_not_an_empty_directory() {
    for minor in [1, 2] {
        let fixture = of_release(minor);
        for name in [IDENTITY, "member"] {
            let _ = fs::remove_file(fixture.config.data_dir.join(name));
        }
        assert!(matches!(convert(&fixture.config), Err(Error::NotOurs { .. })), "0.{minor}");
    }
}

#[test]
fn corrupt_or_missing_old_data_is_never_converted() {
    let rejected = |minor, code, change: &dyn Fn(&Path)| {
        let fixture = of_release(minor);
        let data_dir = &fixture.config.data_dir;
        change(&if minor <= 2 { data_dir.clone() } else { fixture.config.member_dir() });
        let before = fixture.needed_files();
        let verified = verify(data_dir, None).expect_err("it is not intact");
        let converted = convert(&fixture.config).expect_err("it is not intact");
        assert_eq!([verified.code(), converted.code()], [code; 2], "{verified}; {converted}");
        assert_eq!(fixture.needed_files(), before);
    };
    let flip = |path: PathBuf, at: usize| {
        let mut bytes = fs::read(&path).expect("readable");
        bytes[at] ^= 1;
        fs::write(path, bytes).expect("written");
    };
    for minor in 2..=4 {
        let blocks = "checkpoint/000000000001.blocks";
        rejected(minor, 19, &|member| flip(member.join(blocks), 20));
        rejected(minor, 19, &|member| fs::remove_file(member.join(blocks)).expect("removed"));
    }
    rejected(2, 19, &|member| flip(member.join("wal/00000-000000000001.wal"), 4150));
    rejected(2, 15, &|member| flip(member.join(IDENTITY), 40));
    for minor in [1, 2] {
        rejected(minor, 18, &|member| fs::remove_dir_all(member.join("wal")).expect("removed"));
    }
}

#[test]
fn nothing_is_converted_while_the_old_release_runs() {
    for minor in [2, 3] {
        let fixture = of_release(minor);
        let Config { data_dir, .. } = &fixture.config;
        let member = if minor == 2 { data_dir.clone() } else { fixture.config.member_dir() };
        let _lock = crate::data_dir::lock(&member).expect("free");
        assert!(matches!(convert(&fixture.config), Err(Error::Locked { .. })));
    }
}

#[test]
fn a_lane_keeps_only_the_entries_that_were_not_overwritten() {
    // Each record is (kind, sequence, term, index).
    let assemble = |records: &[(u8, u64, u64, u64)]| {
        let record = |&(kind, sequence, term, index): &_| LaneRecord {
            kind,
            sequence,
            term,
            index,
            vote: 0,
            data: Bytes::new(),
        };
        let lane =
            OldLane::assemble(records.iter().map(record).collect(), Cut { index: 1, term: 1 });
        lane.map(|lane| Vec::from_iter(lane.entries.iter().map(|it| (it.index, it.term))))
    };
    let overwritten = [(1, 4, 2, 3), (1, 1, 1, 2), (1, 2, 1, 3), (1, 3, 1, 4)];
    assert_eq!(assemble(&overwritten).expect("valid"), [(2, 1), (3, 2)]);
    assert_eq!(assemble(&[(1, 1, 1, 2), (3, 2, 1, 1)]).expect("a reset"), []);
    assert_eq!(assemble(&[(1, 1, 1, 2), (2, 1 << 63 | 5, 1, 0)]).expect("recycled"), []);
    assert_eq!(assemble(&[(1, 1, 2, 1), (1, 2, 2, 2)]).expect("another entry at the cut"), []);
    assert!(matches!(assemble(&[(1, 7, 1, 3)]), Err(CorruptLane::Gap { index: 3, last: 1 })));
}

fn put(revision: i64, key: &str) -> Vec<u8> {
    let mut out = Vec::new();
    redo::begin_write(&mut out, Revision(revision).into(), 1);
    redo::put(&mut out, key.as_bytes(), b"", Revision(revision), 1, LeaseId::NONE);
    out
}

fn control(revision: i64, control: &Control) -> Vec<u8> {
    let mut out = Vec::new();
    redo::encode_control(&mut out, Revision(revision).into(), control, Release::OWN);
    out
}

fn epoch(number: u64, resume: u64) -> Vec<u8> {
    let mut out = vec![8];
    ((number, resume), vec![(0_u64, number); 2]).put(&mut out);
    out
}

/// Each entry is its term and its data.
fn lane(entries: Vec<(u64, Vec<u8>)>) -> OldLane {
    let entry = |(index, (term, data)): (u64, (u64, Vec<u8>))| CommittedEntry {
        index,
        term,
        data: data.into(),
    };
    OldLane { entries: (1..).zip(entries).map(entry).collect(), ..OldLane::default() }
}

fn empty_store() -> Manifest {
    Manifest { at: Revision::FIRST, cuts: vec![Cut::default(); 2], ..Manifest::default() }
}

#[test]
fn the_history_ends_at_the_first_gap_and_omits_what_an_epoch_has_voided() {
    let grant = |id| Control::Grant { lease: LeaseId(id), ttl_s: 9 };
    let lanes = [
        lane(vec![
            (1, epoch(1, 1)),
            (1, put(2, "kept")),
            (1, control(4, &grant(1))),
            (2, epoch(2, 2)),
            (2, [put(3, "again"), control(3, &grant(2)), control(5, &grant(3))].concat()),
        ]),
        lane(vec![(1, put(4, "void")), (2, put(5, "after a gap"))]),
    ];
    let manifest = empty_store();
    let state = History::new(&manifest, Vec::new(), &lanes).and_then(|it| it.merge_all());
    let state = state.expect("nothing that was served is missing");
    let keys: Vec<_> = state.later.iter().map(|it| it.key.escape_ascii().to_string()).collect();
    assert_eq!((state.revision.0, keys), (3, vec!["again".to_owned(), "kept".to_owned()]));
    assert_eq!(Vec::from_iter(state.control.leases.iter().map(|(id, _)| id.0)), [2]);
}

#[test]
fn an_epoch_after_a_gap_is_an_error_unless_peers_may_have_the_rest() {
    let entries = vec![(1, epoch(1, 1)), (1, put(2, "a")), (2, epoch(2, 3)), (2, put(4, "b"))];
    let lanes = [lane(entries), lane(Vec::new())];
    let manifest = empty_store();
    let history = History::new(&manifest, Vec::new(), &lanes).expect("valid");
    assert!(matches!(history.merge_all(), Err(RecoverError::Lost { .. })));
    let state = history.merge_usable().expect("epoch 1 is complete");
    assert_eq!((state.epoch, state.revision.0), (1, 2));
}

#[test]
fn a_logged_user_that_the_checkpoint_has_deleted_stays_deleted() {
    let user = cored_proto::authpb::User { name: "ann".into(), ..Default::default() };
    let added = Auth { revision: 2, users: vec![("ann".into(), Some(user))], ..Auth::default() };
    let saved = control(1, &Control::Auth(Auth { revision: 3, ..Auth::default() }));
    let lanes = [lane(vec![(1, control(1, &Control::Auth(added)))]), lane(Vec::new())];
    let manifest = empty_store();
    let history = History::new(&manifest, records::decode(&saved).expect("valid"), &lanes);
    let state = history.and_then(|it| it.merge_all()).expect("valid");
    assert_eq!(state.control.auth.record(), Auth { revision: 3, ..Auth::default() });
}
