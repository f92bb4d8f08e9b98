//! Store tests: transcripts and randomized model tests.

mod layers;
mod memory;
mod model;
mod transcripts;
mod values;

pub(super) use memory::Checkpoints;

use super::checkpoint::Checkpoint;
use super::{Store, VersionId, VersionRef};
use crate::types::{LeaseId, Revision};

/// An owned copy of a version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Row {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub create: Revision,
    pub at: VersionId,
    pub version: i64,
    pub lease: LeaseId,
}

impl Row {
    pub fn is_live(&self) -> bool {
        self.version > 0
    }
}

/// Copies `v`, and reads its value from `checkpoint` if necessary.
pub(super) fn row(checkpoint: Option<&Checkpoint>, v: VersionRef<'_>) -> Row {
    let value = match v.stored() {
        Some(value) => {
            checkpoint.expect("a checkpoint").reader().read(&value).expect("intact").to_vec()
        }
        None => v.value.bytes().to_vec(),
    };
    Row {
        key: v.key.to_vec(),
        value,
        create: v.create,
        at: v.id(),
        version: v.version,
        lease: v.lease,
    }
}

/// Ends an attempt, and provides the values that it lacked. Returns the number of reads.
fn read_missing(store: &mut Store) -> usize {
    let Some(mut missing) = store.end_attempt() else { return 0 };
    let reads = missing.reads.len();
    for read in missing.reads {
        missing.held.add(read.run().expect("intact"));
    }
    store.hold(missing.held);
    reads
}
