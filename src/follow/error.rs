//! Replication and takeover errors.

use std::io;

use cored_disk::backup::{etcd, native};
use cored_engine::request;
use cored_net::client::{self, revisions};
use cored_store::mvcc::base::CorruptBlock;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the source: {0}")]
    Source(#[from] client::Error),
    #[error("this cluster: {0}")]
    Own(#[from] request::Error),
    #[error("the copy of the source: {0}")]
    Io(#[from] io::Error),
    /// The source's snapshot is corrupt or not in etcd's format.
    #[error("the source's snapshot: {0}")]
    Snapshot(#[from] etcd::Error),
    /// The snapshot of a cored source is corrupt.
    #[error("the source's snapshot: {0}")]
    OwnSnapshot(#[from] native::Error),
    #[error(transparent)]
    Disk(#[from] cored_disk::Error),
    #[error(
        "the source has compacted revisions that are missing here. Stop all members of this \
         cluster, remove their data directories, and start them again"
    )]
    Compacted,
    /// The source sent unexpected revisions.
    #[error("{0}")]
    Revisions(revisions::Error),
    #[error("{0}")]
    Rejected(String),
}

impl From<CorruptBlock> for Error {
    fn from(error: CorruptBlock) -> Error {
        Error::OwnSnapshot(error.into())
    }
}

impl From<revisions::Error> for Error {
    fn from(error: revisions::Error) -> Error {
        match error {
            revisions::Error::Call(error) => Error::Source(error),
            revisions::Error::Compacted { .. } => Error::Compacted,
            error => Error::Revisions(error),
        }
    }
}
