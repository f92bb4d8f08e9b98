//! Cuts the power at every file system call of a checkpoint's build, and of its copy. Random runs
//! reach a particular call too rarely.

use std::collections::BTreeSet;

use cored_disk::checkpoints::transfer::{Purpose, Request, UploadStep};
use cored_disk::checkpoints::{Checkpoints, StoredCheckpoint};
use cored_disk::data_dir::{self, Identity};
use cored_engine::CheckpointBuild;
use cored_engine::checkpoint_format::Manifest;
use cored_engine::lane::Cut;
use cored_engine::order::Order;
use cored_store::format_version::{ClusterVersion, Release};
use cored_store::mvcc::Store;
use cored_store::mvcc::checkpoint::{Checkpoint, ValueSettings};
use cored_store::redo::{self, Control};
use cored_store::types::{LaneId, LeaseId, Position, Revision};

use super::*;

const ROOT: &str = "member";

/// For each build, the cluster version and the keys that it overwrites. Four values of lowercase keys
/// fill a segment. The values of uppercase keys stay in the index.
const BUILDS: [(Release, &[u8]); 8] = [
    (Release::OWN, b"abcdefghABCDEFGHIJKL"),
    (Release::OWN, b"a"),
    (Release::OWN, b"bcfgh"),
    // Cleans the segments, so this delta has only the new places of values.
    (Release::OWN, b""),
    // The deltas reach the size of the blocks.
    (Release::OWN, b"ABCDEFGHIJKL"),
    (Release::OWN, b"A"),
    (Release::OWN, b"B"),
    // A downgrade.
    (Release::OLDEST, b"e"),
];

/// The number of deltas after each build.
const DELTAS: [usize; BUILDS.len()] = [0, 1, 2, 3, 0, 1, 2, 0];

fn revision(build: usize) -> Revision {
    Revision(2 + build as i64)
}

fn value(key: u8, build: usize) -> Vec<u8> {
    // With its tag, a large value takes 200 bytes.
    [key, build as u8].repeat(if key.is_ascii_lowercase() { 98 } else { 1 })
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
            term: Manifest::allows_term(release).then_some(1),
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

/// Cuts the power, and returns the checkpoint that is left after the cleanup of the next startup.
fn recover(fs: &MemoryFileSystem) -> Option<StoredCheckpoint> {
    let fs = fs.crash(Crash::Power);
    open(&fs).tidy_up();
    open(&fs).latest().cloned().inspect(|found| assert_values(&found.checkpoint))
}

/// The revision of a checkpoint, and its number of deltas.
fn summary(found: &StoredCheckpoint) -> (Revision, usize) {
    (found.manifest.at, found.manifest.contents.deltas.len())
}

/// The [`summary`] of the checkpoint that this build writes.
fn expected(build: usize) -> (Revision, usize) {
    (revision(build), DELTAS[build])
}

#[test]
fn the_builds_write_and_remove_deltas_and_segments() {
    let fs = new_directory(0);
    let mut checkpoints = open(&fs);
    let mut segment_bytes = Vec::new();
    for (number, deltas) in DELTAS.into_iter().enumerate() {
        assert!(build(&mut checkpoints, number));
        let found = checkpoints.latest().expect("built");
        assert_eq!(summary(found), expected(number));
        let names = fs.list(&Path::new(ROOT).join("checkpoint")).expect("no fault is planned");
        assert_eq!(names.iter().filter(|name| name.ends_with(".blocks")).count(), 1 + deltas);
        segment_bytes.push(found.checkpoint.segment_bytes());
    }
    assert_eq!(segment_bytes, [1616, 1824, 2840, 2240, 2240, 2240, 2240, 1640]);
}

#[test]
fn a_power_loss_at_any_call_leaves_a_complete_checkpoint() {
    for seed in 0..12 {
        let mut recovered = BTreeSet::new();
        for calls in 0.. {
            let fs = new_directory(seed);
            let mut checkpoints = open(&fs);
            fs.plan(calls, Fault::Crash(Crash::Power));
            let built = (0..BUILDS.len()).take_while(|it| build(&mut checkpoints, *it));
            let durable = built.map(revision).max();
            let has_died = fs.end_plan().is_some();
            let found = recover(&fs);
            assert!(found.as_ref().map(|it| it.manifest.at) >= durable, "{seed}, {calls}");
            recovered.extend(found.as_ref().map(summary));
            if !has_died {
                break;
            }
        }
        assert_eq!(recovered, (0..BUILDS.len()).map(expected).collect());
    }
}

/// A directory with the checkpoint that the builds up to `last` leave.
fn built_through(last: usize, seed: u64) -> (MemoryFileSystem, Checkpoints) {
    let fs = new_directory(seed);
    let mut checkpoints = open(&fs);
    assert!((0..=last).all(|number| build(&mut checkpoints, number)));
    (fs, checkpoints)
}

fn response(peer: &Checkpoints, request: &Request) -> Vec<u8> {
    let sender = peer.sender(Arc::new(Order::new(1, 1, Position::START)));
    let mut upload = sender.upload(request.clone(), Release::OWN, 0);
    let mut sent = Vec::new();
    while let UploadStep::Send(bytes) = upload.step(0).expect("intact") {
        sent.extend(bytes);
    }
    sent
}

#[test]
fn a_power_loss_at_any_call_of_a_copy_leaves_the_own_deltas_or_those_of_the_peer() {
    const OWN: usize = 2;
    const PEERS: usize = 3;
    let (_, peer) = built_through(PEERS, u64::MAX);
    for seed in 0..12 {
        let mut recovered = BTreeSet::new();
        for calls in 0.. {
            let (fs, mut own) = built_through(OWN, seed);
            let purpose = Purpose::CatchUp { lane: LaneId(0), index: revision(PEERS).0 as u64 };
            let request = own.request(purpose).expect("it is behind");
            let bytes = response(&peer, &request);
            fs.plan(calls, Fault::Crash(Crash::Power));
            let durable = own.receive(&request, &mut &bytes[..]).unwrap_or_default();
            let has_died = fs.end_plan().is_some();
            let found = recover(&fs).expect("a checkpoint");
            assert!(Some(found.manifest.at) >= durable, "{seed}, {calls}");
            recovered.insert(summary(&found));
            if !has_died {
                break;
            }
        }
        assert_eq!(recovered, [OWN, PEERS].map(expected).into());
    }
}
