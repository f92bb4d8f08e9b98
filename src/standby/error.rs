//! Why the source could not be copied, or must not be followed.

use std::io;
use std::path::PathBuf;

use cored_client as client;
use cored_disk::backup::{etcd, native};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the source: {0}")]
    Source(#[from] client::Error),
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
    #[error("the source's snapshot: {0}; --drop-unsupported-data copies the rest")]
    Unsupported(String),
    #[error("the source has compacted the revision of its snapshot")]
    Compacted,
    #[error("the source's snapshot has an invalid checksum")]
    Checksum,
    #[error(
        "the source does not state its identity. A cored needs the cluster version 0.6 for that"
    )]
    Unidentified,
    #[error(
        "another member of --initial-cluster was started without --follow, and has no copy of the \
         source. Stop such members, delete their data, and start them with --follow"
    )]
    NoCopy,
    #[error(
        "{bundle} has the CA {authority:?}, which the source does not trust. Its clients could reach \
         the source through this member. Add that CA only after the takeover, and remove the --follow \
         flags then"
    )]
    ForeignAuthority { authority: String, bundle: PathBuf },
    #[error("a new TLS connection to the source at {endpoint} fails: {source}")]
    Handshake { endpoint: String, source: io::Error },
}
