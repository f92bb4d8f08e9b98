//! What a reader of a cluster's whole history receives, one revision at a time.

use crate::call::Error as CallError;
use crate::etcdserverpb::RangeRequest;
use crate::mvccpb::Event;

/// As both `key` and `range_end`, selects all keys. As `key` alone, a key not expected to exist.
pub const ALL: &[u8] = &[0];

/// Why the next revision cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The source is unreachable or denied access.
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(
        "the source has compacted its history up to revision {compacted}; revision {next} is needed"
    )]
    Compacted { next: i64, compacted: i64 },
    /// A revision was skipped, which is a bug in the source.
    #[error("the source sent revision {found}, expected {expected}")]
    Gap { expected: i64, found: i64 },
    /// The reader's limit on its memory does not hold the revision `next`.
    #[error("the revision after {} does not fit in memory", next - 1)]
    TooLarge { next: i64 },
    #[error("the source cancelled the watch: {0}")]
    Ended(String),
}

/// All changes in one revision.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Changes {
    pub revision: i64,
    /// In order, so an event's index is its sub-revision. A deletion carries only its key and
    /// revision.
    pub events: Vec<Event>,
}

/// The cheapest read at `revision`, or at the latest if that is 0.
pub fn read_at(revision: i64) -> RangeRequest {
    RangeRequest { key: ALL.into(), revision, count_only: true, ..<_>::default() }
}
