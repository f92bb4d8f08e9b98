//! Cuts the power at every file system call of a checkpoint build. Random runs reach a particular
//! call too rarely.

use cored_disk::checkpoints::Checkpoints;
use cored_disk::data_dir::{self, Identity};
use cored_engine::CheckpointBuild;
use cored_engine::lane::Cut;
use cored_store::format_version::{ClusterVersion, Release};
use cored_store::mvcc::Store;
use cored_store::mvcc::checkpoint::{Checkpoint, ValueSettings};
use cored_store::redo::{self, Control};
use cored_store::types::{LeaseId, Revision};

use super::*;

const ROOT: &str = "member";

/// For each build, the cluster version and the keys that it overwrites. Four values fill a segment.
const BUILDS: [(Release, &[u8]); 5] = [
    (Release::OWN, b"abcdefgh"),
    (Release::OWN, b"a"),
    (Release::OWN, b"bcfgh"),
    // Cleans the segments.
    (Release::OWN, b""),
    (Release::OLDEST, b"e"),
];

fn revision(build: usize) -> Revision {
    Revision(2 + build as i64)
}

fn value(key: u8, build: usize) -> Vec<u8> {
    // With its tag, it takes 200 bytes.
    [key, build as u8].repeat(98)
}

fn new_directory(seed: u64) -> MemoryFileSystem {
    let fs = MemoryFileSystem::new(Path::new(ROOT), seed);
    let identity = Identity {
        cluster: 1,
        member: 1,
        directory_id: 1,
        lanes: 1,
        logs: 0..0,
        checkpoint: false,
        name: String::new(),
        configuration: Default::default(),
    };
    data_dir::write(&fs, Path::new(ROOT), &identity).expect("no fault is planned");
    fs
}

fn open(fs: &MemoryFileSystem) -> Checkpoints {
    let identity = data_dir::read_identity(fs, Path::new(ROOT)).expect("intact").expect("found");
    let settings = ValueSettings { segment_bytes: 800, ..ValueSettings::default() };
    let opened = Checkpoints::open(Arc::new(fs.clone()), Path::new(ROOT), &identity, &settings);
    let checkpoints = opened.expect("the latest checkpoint is complete");
    checkpoints.hurry().disable_permanently();
    checkpoints
}

/// Runs one of [`BUILDS`], and removes obsolete files. Returns whether the build has succeeded.
fn build(checkpoints: &mut Checkpoints, number: usize) -> bool {
    let (mut store, at, (release, keys)) = (Store::default(), revision(number), BUILDS[number]);
    for (sub, key) in (0..).zip(keys) {
        store.put((at, sub), &[*key], &value(*key, number), LeaseId::NONE);
    }
    store.freeze(at);
    let (mut control, version) = (Vec::new(), ClusterVersion { release, ..Default::default() });
    redo::encode_control(&mut control, at.into(), &Control::Version(version), Release::OLDEST);
    let is_built = checkpoints
        .build(&CheckpointBuild {
            at: at.into(),
            compacted: at,
            cuts: vec![Cut { index: at.0 as u64, term: 1 }].into(),
            term: None,
            control: control.into(),
            leases: Default::default(),
            layers: store.frozen(),
            checkpoint: checkpoints.checkpoint().cloned(),
            defragments_through: None,
            threads: 1,
        })
        .is_ok();
    checkpoints.tidy_up();
    is_built
}

fn assert_values(checkpoint: &Checkpoint) {
    for key in BUILDS[0].1 {
        let wrote =
            |build: &usize| revision(*build) <= checkpoint.at() && BUILDS[*build].1.contains(key);
        let expected = value(*key, (0..BUILDS.len()).rfind(wrote).expect("the first one"));
        let version = checkpoint.latest(&[*key]).expect("a key");
        let read = checkpoint.reader().read_with(version, |it| it.value.bytes().to_vec());
        assert_eq!(read.expect("an intact value"), expected);
    }
}

#[test]
fn the_builds_write_and_clean_segments() {
    let mut checkpoints = open(&new_directory(0));
    let segment_bytes = [0, 1, 2, 3, 4].map(|number| {
        assert!(build(&mut checkpoints, number));
        checkpoints.latest().expect("built").checkpoint.segment_bytes()
    });
    assert_eq!(segment_bytes, [1616, 1824, 2840, 2240, 1640]);
}

#[test]
fn a_power_loss_at_any_call_leaves_a_complete_checkpoint() {
    for seed in 0..12 {
        for calls in 0.. {
            let fs = new_directory(seed);
            let mut checkpoints = open(&fs);
            fs.plan(calls, Fault::Crash(Crash::Power));
            let durable =
                (0..BUILDS.len()).filter(|it| build(&mut checkpoints, *it)).map(revision).max();
            let has_died = fs.end_plan().is_some();
            let found = open(&fs.crash(Crash::Power)).latest().cloned();
            assert!(found.as_ref().map(|it| it.manifest.at) >= durable, "{seed}, {calls}");
            found.inspect(|it| assert_values(&it.checkpoint));
            if !has_died {
                break;
            }
        }
    }
}
