//! Injects a full disk or a kill before each disk operation of a checkpoint build. The old
//! checkpoint must survive, and the next build must succeed.

use std::process::Command;

use super::*;
use crate::files::steps::{self, Fault};

const KEYS: usize = 3_000;

/// Environment variable that passes the step and directory to the child process.
const CHILD: &str = "CORED_TEST_KILLED_AT";

/// The second checkpoint of a directory, with some new blocks and some shared with the first.
fn second(checkpoints: &Checkpoints) -> CheckpointBuild {
    changes(checkpoints, [0, KEYS - 1, KEYS], 2, true)
}

/// Verifies the checkpoint that startup would find, either the first or the second, and returns its
/// number.
fn assert_intact(disk: &TestDirectory) -> u64 {
    let found = disk.read();
    let manifest = &latest(&found).manifest;
    let is_second = manifest.at > Revision(KEYS as i64 + 1);
    let expected = if is_second { [Some(2), Some(1), Some(2)] } else { [Some(1), Some(1), None] };
    assert_eq!([0, 1, KEYS].map(|number| value(latest(&found), number)), expected);
    manifest.number
}

#[test]
fn a_full_disk_at_any_step_changes_nothing_and_a_retry_succeeds() {
    for first in [true, false] {
        let mut failed = 0;
        for step in 0.. {
            let (disk, mut checkpoints) = if first {
                let disk = TestDirectory::new();
                let checkpoints = disk.open();
                (disk, checkpoints)
            } else {
                TestDirectory::with(KEYS)
            };
            let build =
                if first { changes(&checkpoints, 0..KEYS, 1, true) } else { second(&checkpoints) };
            steps::plan(Some((step, Fault::Full)));
            let built = checkpoints.build(&build);
            let taken = steps::taken();
            steps::plan(None);
            failed += usize::from(taken > step);
            // The fault affects one step, so a build fails only if that step is not retried.
            if let Err(error) = &built {
                assert!(error.is_full() && first, "step {step}: {error}");
                let left = disk.names();
                assert_eq!(left, [BLOCKS_1, MANIFEST_1], "only the identity was not written");
                checkpoints.build(&build).unwrap_or_else(|error| panic!("step {step}: {error}"));
            } else {
                let left = disk.names();
                assert_eq!(left.len(), if first { 2 } else { 4 }, "step {step}: {left:?}");
            }
            if first {
                assert_eq!(latest(&disk.open()).checkpoint.keys(), KEYS as u64);
            } else {
                assert!(assert_intact(&disk) > 1, "step {step}");
            }
            drop(checkpoints);
            disk.open();
            if taken <= step {
                break;
            }
        }
        assert!(failed > 8, "only {failed} steps");
    }
}

#[test]
fn child_that_is_killed_at_a_step() {
    let Ok(argument) = std::env::var(CHILD) else { return };
    let (step, path) = argument.split_once(' ').expect("a step and a directory");
    let TestDirectory { identity, settings, .. } = TestDirectory::new();
    let mut checkpoints =
        Checkpoints::open(Arc::new(OsFileSystem), Path::new(path), &identity, &settings)
            .expect("a directory");
    let build = match checkpoints.latest() {
        Some(_) => second(&checkpoints),
        None => changes(&checkpoints, 0..KEYS, 1, true),
    };
    steps::plan(Some((step.parse().expect("a number"), Fault::Killed)));
    checkpoints.build(&build).expect("a checkpoint");
    drop(build);
    checkpoints.tidy_up();
}

#[test]
fn a_kill_at_any_step_leaves_the_old_or_the_new_checkpoint() {
    let mut found = [0; 3];
    for step in 0.. {
        let (disk, checkpoints) = TestDirectory::with(KEYS);
        drop(checkpoints);
        let path = disk.directory.path().display();
        let mut child = Command::new(std::env::current_exe().expect("the test binary"));
        let name = "checkpoints::tests::steps::child_that_is_killed_at_a_step";
        child.args(["--exact", name, "--nocapture"]).env(CHILD, format!("{step} {path}"));
        let output = child.output().expect("it runs");
        let stderr = String::from_utf8_lossy(&output.stderr);
        let killed = output.status.code() == Some(9);
        assert!(killed || output.status.success(), "step {step}: {stderr}");
        found[assert_intact(&disk) as usize] += 1;
        // Startup removes incomplete files and continues.
        let mut again = disk.open();
        again.tidy_up();
        assert_eq!(disk.names().iter().filter(|name| name.ends_with(MANIFEST)).count(), 1);
        let build = second(&again);
        again.build(&build).unwrap_or_else(|error| panic!("step {step}: {error}"));
        assert_intact(&disk);
        if !killed {
            break;
        }
    }
    assert!(found[1] > 6 && found[2] > 0, "old and new were found {found:?} times");
}

#[test]
fn a_build_in_steps_frees_the_old_blocks_and_survives_a_failure_at_any_point() {
    build_in_steps(None);
}

/// Starting over would write all blocks, for which a full disk may have no room.
#[test]
fn a_delta_is_merged_in_steps_and_stays_a_delta_if_the_disk_is_full_at_any_later_point() {
    build_in_steps(Some(1));
}

/// Builds a checkpoint that changes blocks all over the index, in the smallest steps, as the engine
/// would. With a `term`, its format has deltas.
fn build_in_steps(term: Option<u64>) {
    for failing in 0.. {
        let mut disk = TestDirectory::new();
        disk.settings.step_bytes = 1;
        disk.settings.block_bytes = 32 << 10;
        let (disk, mut checkpoints) = disk.fill(KEYS);
        let shared = checkpoints.shared();
        let keys = (0..KEYS).step_by(KEYS / 4).chain([KEYS - 1, KEYS]);
        let mut build = CheckpointBuild { term, ..changes(&checkpoints, keys, 2, true) };
        let mut partial = 0;
        let mut has_delta = term.is_some();
        steps::plan(Some((failing, Fault::Full)));
        let found = loop {
            let found = checkpoints.build(&build).expect("a full disk is retried");
            if partial == 0 {
                let deltas = checkpoints.loading.as_ref().expect("steps").contents.deltas.len();
                // A disk that is full from the start gets no first delta.
                has_delta &= steps::taken() <= failing || deltas == 1;
            }
            let old = build.checkpoint.replace(Arc::clone(&found.checkpoint)).expect("the first");
            assert!(Arc::into_inner(old).is_some(), "nothing else holds the old blocks");
            if !found.checkpoint.is_partial() {
                break found;
            }
            partial += 1;
            assert!(shared.get().is_none(), "a partial checkpoint is not copied");
            assert_eq!(assert_intact(&disk), 1);
        };
        let taken = steps::taken();
        steps::plan(None);
        checkpoints.tidy_up();
        assert!(partial >= 2, "{partial}");
        assert_eq!(found.manifest.contents.deltas.len(), usize::from(has_delta));
        assert_eq!(assert_intact(&disk), found.manifest.number);
        assert_eq!(value(&shared.wait().expect("complete"), KEYS / 2), Some(2));
        scrub(&checkpoints).expect("intact");
        if taken <= failing {
            break;
        }
    }
}
