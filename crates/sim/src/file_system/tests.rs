//! Cuts the power at every file system call of a checkpoint build. Random runs reach a particular
//! call too rarely.

use cored_disk::checkpoints::Checkpoints;
use cored_disk::data_dir::{self, Identity};
use cored_engine::CheckpointBuild;
use cored_engine::lane::Cut;
use cored_store::mvcc::Store;
use cored_store::types::{KeyRange, LeaseId, Revision};

use super::*;

const ROOT: &str = "member";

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
    let opened = Checkpoints::open(Arc::new(fs.clone()), Path::new(ROOT), &identity);
    let checkpoints = opened.expect("the latest checkpoint is complete");
    checkpoints.hurry().disable_permanently();
    checkpoints
}

/// Builds a checkpoint at revision `at`, and cleans up. Returns whether the build has succeeded.
fn build(checkpoints: &mut Checkpoints, at: Revision) -> bool {
    let mut store = Store::new();
    store.put((at, 0), b"key", b"value", LeaseId::NONE);
    store.freeze(at);
    let is_built = checkpoints
        .build(&CheckpointBuild {
            at: at.into(),
            compacted: Revision::ZERO,
            cuts: vec![Cut { index: at.0 as u64, term: 1 }].into(),
            control: Vec::new(),
            layers: store.frozen().cloned().into_iter().collect(),
            base: checkpoints.latest().map(|found| Arc::clone(&found.base)),
        })
        .is_ok();
    checkpoints.tidy_up();
    is_built
}

#[test]
fn a_power_loss_at_any_call_leaves_a_complete_checkpoint() {
    for seed in 0..40 {
        for calls in 0.. {
            let fs = new_directory(seed);
            let mut checkpoints = open(&fs);
            fs.plan(calls, Fault::Crash(Crash::Power));
            let revisions = [2, 3].map(Revision).into_iter();
            let durable = revisions.filter(|at| build(&mut checkpoints, *at)).max();
            let has_died = fs.end_plan().is_some();
            let found = open(&fs.crash(Crash::Power)).latest().cloned();
            assert!(found.as_ref().map(|it| it.manifest.at) >= durable, "{seed}, {calls}");
            assert!(found.is_none_or(|it| it.base.touch(&KeyRange::all()).is_ok()));
            if !has_died {
                break;
            }
        }
    }
}
