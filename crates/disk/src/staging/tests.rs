use std::process::Command;

use cored_store::mvcc::build::BulkBuild;
use cored_store::mvcc::checkpoint::ValueSettings;
use cored_store::types::Revision;
use tempfile::TempDir;

use super::*;
use crate::backup::Backup;
use crate::data_dir::DataDirectory;
use crate::files::steps::{self, Fault};
use crate::restore::{InitialState, restore};

const CHILD: &str = "CORED_TEST_STAGING";
const LOGS: [&str; 2] = ["00000-000000000001.wal", "00001-000000000001.wal"];

/// The revisions that tell the old data from the new.
const OLD_REVISION: i64 = 10;
const NEW_REVISION: i64 = 20;

struct Fixture {
    _directories: [TempDir; 2],
    config: Config,
}

impl Fixture {
    /// With `is_wal_apart`, the logs are on another file system, if the machine has one.
    fn new(is_wal_apart: bool) -> Fixture {
        let top = tempfile::tempdir().expect("a directory");
        let other = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let other = other.expect("a directory");
        let data_dir = top.path().join("data");
        let wal_dir = if is_wal_apart { other.path().join("wal") } else { data_dir.join(WAL_DIR) };
        Fixture { config: flags(&data_dir, &wal_dir), _directories: [top, other] }
    }
}

fn flags(data_dir: &Path, wal_dir: &Path) -> Config {
    let flags =
        [format!("--data-dir={}", data_dir.display()), format!("--wal-dir={}", wal_dir.display())];
    cored_config::read(flags, [], 1).expect("valid flags").0
}

/// Creates an empty store at `revision`.
fn build(config: &Config, revision: i64) -> Result<(), Error> {
    let backup = Backup { revision: Revision(revision), ..Backup::default() };
    let restored = restore(config, InitialState::of(&backup, Some(1)), |blocks| {
        let build = BulkBuild::new(blocks, Revision::NEVER, &ValueSettings::default());
        build.finish().map_err(Error::directory(&config.data_dir))
    });
    restored.map(drop)
}

fn fill(config: &Config, revision: i64) -> Result<(), Error> {
    let stage = Stage::begin(config)?;
    build(stage.config(), revision)?;
    stage.commit().map(drop)
}

fn fill_with_logs(config: &Config, revision: i64) {
    fill(config, revision).expect("filled");
    for log in LOGS {
        fs::write(config.wal_dir.join(log), revision.to_string()).expect("written");
    }
}

/// The revision of a data directory, whose identity and checkpoint must belong together.
fn revision(data_dir: &Path) -> i64 {
    let opened = DataDirectory::existing(data_dir).expect("a member");
    let checkpoints = opened.read_checkpoints().expect("it belongs to that identity");
    checkpoints.checkpoint().expect("a checkpoint").at().0
}

/// Asserts that `old.NUMBER` has the data and the logs of [`fill_with_logs`].
fn assert_kept(config: &Config, number: u64, expected: i64) {
    let name = format!("{OLD}{number}");
    let path = config.member_dir().join(&name);
    assert_eq!(revision(&path), expected);
    let apart = config.wal_dir.join(name);
    let wal_dir = if apart.exists() { apart } else { path.join(WAL_DIR) };
    for log in LOGS {
        assert_eq!(fs::read_to_string(wal_dir.join(log)).expect("kept"), expected.to_string());
    }
}

#[test]
fn child_that_is_killed_at_a_step() {
    let Ok(argument) = std::env::var(CHILD) else { return };
    let [step, data_dir, wal_dir] = argument.lines().collect::<Vec<_>>()[..] else { panic!() };
    steps::plan(Some((step.parse().expect("a number"), Fault::Killed)));
    fill(&flags(data_dir.as_ref(), wal_dir.as_ref()), NEW_REVISION).expect("filled");
}

/// Fills the directory with a fault at `step`. Returns whether that step was reached.
fn interrupt(config: &Config, step: u64, fault: Fault) -> bool {
    if fault == Fault::Full {
        steps::plan(Some((step, fault)));
        let result = fill(config, NEW_REVISION);
        steps::plan(None);
        return result.is_err();
    }
    let mut child = Command::new(std::env::current_exe().expect("the test binary"));
    child.args(["--exact", "staging::tests::child_that_is_killed_at_a_step"]);
    let argument = format!("{step}\n{}\n{}", config.data_dir.display(), config.wal_dir.display());
    let output = child.env(CHILD, argument).output().expect("it runs");
    assert!(matches!(output.status.code(), Some(0 | 9)), "{output:?}");
    !output.status.success()
}

#[test]
fn after_a_crash_at_any_step_a_member_has_its_old_data_or_both() {
    for (fault, is_wal_apart) in
        [(Fault::Killed, false), (Fault::Killed, true), (Fault::Full, true)]
    {
        let mut outcomes = [0; 2];
        for step in 0.. {
            let fixture = Fixture::new(is_wal_apart);
            let config = &fixture.config;
            fill_with_logs(config, OLD_REVISION);
            let is_interrupted = interrupt(config, step, fault);
            resume(config).unwrap_or_else(|error| panic!("step {step}: {error}"));
            let is_new = revision(&config.data_dir) == NEW_REVISION;
            assert_eq!(has_old_data(config), is_new, "step {step}");
            let logs = DataFiles::list(config).expect("readable").logs;
            if is_new {
                assert_kept(config, 1, OLD_REVISION);
                assert!(logs.is_empty(), "step {step}");
            } else {
                assert_eq!(logs, LOGS, "step {step}");
            }
            assert!(![STAGED, COMMITTED].iter().any(|it| config.member_dir().join(it).exists()));
            outcomes[usize::from(is_new)] += 1;
            if !is_interrupted {
                break;
            }
        }
        assert!(outcomes[0] > 10 && outcomes[1] > 5, "{outcomes:?}");
    }
}

#[test]
fn after_a_crash_at_any_step_a_new_member_has_all_its_data_or_does_not_start() {
    let mut rejections = 0;
    for step in 0.. {
        let fixture = Fixture::new(false);
        let config = &fixture.config;
        let is_interrupted = interrupt(config, step, Fault::Killed);
        resume(config).expect("resumed");
        if let Err(error) = DataDirectory::open_founding(config) {
            assert!(matches!(error, Error::Interrupted { .. }), "step {step}: {error}");
            // Neither does a second attempt that fails allow it.
            drop(Stage::begin(config).expect("not locked"));
            assert!(super::is_interrupted(config), "step {step}");
            fill(config, NEW_REVISION).expect("filled");
            rejections += 1;
        }
        assert_eq!(revision(&config.data_dir), NEW_REVISION, "step {step}");
        assert!(!has_old_data(config), "step {step}");
        if !is_interrupted {
            return assert!(rejections > 10);
        }
    }
}

#[test]
fn every_commit_keeps_the_data_before_it() {
    let fixture = Fixture::new(true);
    for revision in 1..=4 {
        fill_with_logs(&fixture.config, revision);
    }
    for number in 1..=3 {
        assert_kept(&fixture.config, number, number.cast_signed());
    }
}

#[test]
fn a_commit_is_withdrawn_while_the_old_data_is_in_place() {
    let fixture = Fixture::new(false);
    let config = &fixture.config;
    fill(config, OLD_REVISION).expect("filled");
    let stage = StagedDirectory::new(config).expect("a directory");
    build(&stage.config, NEW_REVISION).expect("built");
    stage.commit().expect("committed");
    resume(config).expect("resumed");
    assert_eq!(revision(&config.data_dir), OLD_REVISION);
    assert!(![STAGED, COMMITTED].iter().any(|it| config.member_dir().join(it).exists()));
}

#[test]
fn a_volume_that_is_mounted_during_the_staging_keeps_its_data() {
    let [fixture, volume] = [false; 2].map(Fixture::new);
    let config = &fixture.config;
    fill(&volume.config, OLD_REVISION).expect("filled");
    let stage = Stage::begin(config).expect("a directory");
    fs::rename(&config.data_dir, config.data_dir.with_extension("hidden")).expect("moved");
    fs::rename(&volume.config.data_dir, &config.data_dir).expect("moved");
    build(stage.config(), NEW_REVISION).expect("built");
    stage.commit().expect_err("rejected");
    resume(config).expect("resumed");
    assert_eq!(revision(&config.data_dir), OLD_REVISION);
}
