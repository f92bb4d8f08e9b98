//! Store tests: transcripts and randomized model tests.

mod layers;
mod memory;
mod model;
mod transcripts;
mod walks;

pub(super) use memory::Images;

use super::{VersionId, VersionRef};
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

pub(super) fn row(v: VersionRef<'_>) -> Row {
    let (key, value) = (v.key.to_vec(), v.value.to_vec());
    Row { key, value, create: v.create, at: v.id(), version: v.version, lease: v.lease }
}
