//! Tests of opening logs in various states.

use std::fs;

use bytes::Bytes;
use cored_engine::Effects;
use cored_engine::EngineSettings;
use cored_engine::lane::{Cut, LogRecord, LogRecordKind};
use cored_engine::order::Order;
use cored_engine::replay::CheckpointState;
use cored_store::limits::Limits;
use cored_store::redo::Configuration;
use cored_store::types::{LaneId, Position};
use cored_wal::disk::direct::DirectDisk;

use super::*;
use crate::data_dir::{self, DataDirectory};
use crate::file_system::OsFileSystem;
use crate::files::steps::{self, Fault};

fn config(path: &Path, cores: &str) -> Config {
    let path = path.display().to_string();
    let flags = ["--data-dir", &path, "--cores", cores, "--lanes", "2"].map(str::to_owned);
    cored_config::read(flags, [], 2).expect("valid flags").0
}

fn start(data_dir: &mut DataDirectory, config: &Config) -> Result<Logs<DirectDisk>, Error> {
    let directory = WalDirectory::open(&config.wal_dir, IoBackend::Threads)?;
    data_dir.startup(config, &directory, &CheckpointState::default(), None).open()
}

fn core_logs(logs: Logs<DirectDisk>) -> impl Iterator<Item = CoreLog<DirectDisk>> {
    let settings = EngineSettings {
        member: 1,
        session: 1,
        first_term: 0,
        members: Configuration::single(1),
        order: Order::new(1, 1, Position::START).into(),
        checkpoint_bytes: 0,
        scales_wal_limit: false,
        memory: cored_engine::Memory::ample(0),
        raft_tick_ms: 0,
        hub: Default::default(),
        priority: cored_engine::lane::DEFAULT_PRIORITY,
        auto_compaction: None,
        limits: Limits::SMALL,
    };
    logs.into_cores(&settings).into_iter().map(|(_, log)| log)
}

fn write(
    log: &mut CoreLog<DirectDisk>,
    lane: u16,
    kind: LogRecordKind,
    fields: [u64; 3],
    body: Bytes,
) {
    let head = fields.map(u64::to_le_bytes).as_flattened().try_into().expect("three fields");
    let mut fx = Effects::default();
    fx.records.push((LaneId(lane), LogRecord { kind, head, body }));
    log.write_turn(&mut fx, 0).and_then(|()| log.flush()).expect("written");
}

/// Logs a vote for member 7 in term 3 in each of the first lanes, one per log.
fn vote(logs: Logs<DirectDisk>) {
    for (lane, mut log) in (0..).zip(core_logs(logs)) {
        write(&mut log, lane, LogRecordKind::HardState, [3, 7, 0], Bytes::new());
    }
}

fn has_votes(logs: &Logs<DirectDisk>) -> bool {
    let mut lanes = logs.recovery.lanes.iter();
    lanes.all(|lane| lane.records().map(|record| record.fields()).eq([[3, 7, 0]]))
}

/// The IDs of the logs that have any file.
fn files(config: &Config) -> Vec<u16> {
    let names = fs::read_dir(&config.wal_dir).expect("logs").flatten().map(|it| it.file_name());
    let logs = names.filter_map(|name| Some(cored_wal::segment::parse_name(name.to_str()?)?.0));
    logs.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
}

/// If the identity file records no logs, empty logs are accepted as left by an interrupted first
/// startup. Logs with records belong to an earlier member.
#[test]
fn a_new_member_rejects_an_earlier_members_records() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let config = config(directory.path(), "2");
    let mut data_dir = DataDirectory::open_founding(&config).expect("a new directory");
    let new = data_dir.identity().clone();
    drop(start(&mut data_dir, &config).expect("no logs"));
    drop(data_dir);

    let again = || {
        data_dir::write(&crate::file_system::OsFileSystem, &config.member_dir(), &new)
            .expect("written");
        DataDirectory::open_founding(&config).expect("ours")
    };
    vote(start(&mut again(), &config).expect("logs without records"));
    let failure = start(&mut again(), &config).err().expect("a record");
    assert!(matches!(failure, Error::EarlierLogs { .. }), "{failure}");
}

#[test]
fn a_vote_from_before_a_restart_survives_the_recycling_of_its_segment() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let config = config(directory.path(), "1");
    let mut data_dir = DataDirectory::open_founding(&config).expect("a new directory");
    vote(start(&mut data_dir, &config).expect("no logs"));
    let mut log = core_logs(start(&mut data_dir, &config).expect("logs")).next().expect("a core");
    for index in 1..=6 {
        write(&mut log, 0, LogRecordKind::Entry, [3, index, 0], vec![0; 1 << 20].into());
    }
    let lanes = vec![Cut { index: 6, term: 3 }];
    log.recycle(&lanes).expect("recycled");
    assert_eq!(log.oldest_segment(), 2);
    log.close().expect("closed");

    let checkpoint = CheckpointState { lanes, ..CheckpointState::default() };
    let wal = WalDirectory::open(&config.wal_dir, IoBackend::Threads).expect("not locked");
    let logs = data_dir.startup(&config, &wal, &checkpoint, None).open().expect("logs");
    let records = logs.recovery.lanes[0].records().map(|record| record.fields());
    assert_eq!(records.collect::<Vec<_>>(), [[3, 7, 6]]);
}

#[test]
fn another_core_count_replaces_the_generation() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let [two, one] = ["2", "1"].map(|cores| config(directory.path(), cores));
    let mut data_dir = DataDirectory::open_founding(&two).expect("a new directory");
    vote(start(&mut data_dir, &two).expect("no logs"));
    fs::write(two.wal_dir.join("00001-000000000009.spare"), [0; 4096]).expect("written");
    for (config, expected) in [(&two, &[0, 1][..]), (&one, &[2]), (&one, &[2]), (&two, &[3, 4])] {
        assert!(has_votes(&start(&mut data_dir, config).expect("logs")));
        assert_eq!(files(config), expected);
    }
}

#[test]
fn a_rewrite_that_fails_at_any_step_of_the_switch_loses_nothing() {
    for step in 0.. {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let [two, one] = ["2", "1"].map(|cores| config(directory.path(), cores));
        let start =
            |config| start(&mut DataDirectory::open_founding(config).expect("ours"), config);
        vote(start(&two).expect("no logs"));
        steps::plan(Some((step, Fault::Full)));
        let has_failed = start(&one).is_err();
        steps::plan(None);
        assert!(has_votes(&start(&two).expect("logs")), "step {step}");
        assert_eq!(files(&two).len(), 2);
        if !has_failed {
            return assert!(step > 4, "only {step} steps");
        }
    }
}

#[test]
fn another_generation_does_not_replace_a_missing_log() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let [two, one] = ["2", "1"].map(|cores| config(directory.path(), cores));
    let mut data_dir = DataDirectory::open_founding(&two).expect("a new directory");
    vote(start(&mut data_dir, &two).expect("no logs"));
    let old = data_dir.identity().clone();
    drop((start(&mut data_dir, &one).expect("logs"), data_dir));
    data_dir::write(&OsFileSystem, &two.member_dir(), &old).expect("written");
    let mut data_dir = DataDirectory::open_founding(&two).expect("ours");
    let failure = start(&mut data_dir, &two).err().expect("its logs are gone");
    assert!(matches!(failure, Error::LogMissing { log: 0, .. }), "{failure}");
    assert_eq!(files(&two), [2], "nothing is removed");
}

#[test]
fn new_logs_take_little_space_with_many_cores() {
    for (cores, mib_max) in [(1, 4), (4, 8), (12, 8), (32, 16)] {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let config = Config { cores, ..config(directory.path(), "1") };
        let mut data_dir = DataDirectory::open_founding(&config).expect("a new directory");
        drop(start(&mut data_dir, &config).expect("no logs"));
        let files = std::fs::read_dir(&config.wal_dir).expect("logs").flatten();
        let bytes: u64 = files.map(|file| file.metadata().expect("a file").len()).sum();
        assert!(bytes <= mib_max << 20, "{bytes} bytes with {cores} cores");
    }
}

/// The second start has the same identity as the first, like another copy of a restored directory.
#[test]
fn the_recorded_ends_do_not_apply_to_new_logs_with_the_same_ids() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let config = config(directory.path(), "2");
    let open = || DataDirectory::open_founding(&config).expect("ours");
    let mut data_dir = open();
    let new = data_dir.identity().clone();
    vote(start(&mut data_dir, &config).expect("no logs"));
    let logs = start(&mut data_dir, &config).expect("logs");
    logs.record_ends(data_dir.path(), data_dir.identity()).expect("a thread").finish();
    let ends = LogEnds::read(data_dir.path(), data_dir.identity());
    assert_eq!([0, 1, 2].map(|log| ends.of(log).0), [1, 1, 0]);
    drop((logs, data_dir));

    fs::remove_dir_all(&config.wal_dir).expect("removed");
    data_dir::write(&OsFileSystem, &config.member_dir(), &new).expect("written");
    drop(start(&mut open(), &config).expect("no logs"));
    drop(start(&mut open(), &config).expect("empty logs"));
}
