//! Messages between cores for reads that span shards (see `engine::reads`). They are delivered even
//! if the role changes.
//!
//! A read asks each shard for the subrange that it owns. A digest is the hash that `HashKV`
//! returns, and each of its inputs is one encoded version.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_store::auth::ForbiddenKeys;
use cored_store::mvcc::{KeySetRevision, VersionId};
use cored_store::types::{KeyRange, LaneId, LeaseId, Revision};
use cored_store::watch::{Encode, WatcherId};

use super::Origin;
use crate::engine::stats::CoreStats;
use crate::lane::{CommittedEntry, Cut};
use crate::order::Pin;
use crate::request::ReadLimits;
use crate::shard::{HistoryReply, RangeTooLarge, Rows};

#[derive(Debug)]
pub enum Message {
    Read(SubrangeRead),
    ReadReply {
        /// The operation's ID on the receiver.
        op: u64,
        subrange: usize,
        found: ShardReadReply,
    },
    /// A query to all of the receiver's shards.
    QueryAll {
        /// The operation's ID on the sender.
        op: u64,
        query: ShardsQuery,
    },
    /// The reply to [`Message::QueryAll`].
    All {
        /// The operation's ID on the receiver.
        op: u64,
        found: ShardsReply,
    },
}

/// Asks one shard for its subrange of a cross-shard read.
#[derive(Debug)]
pub struct SubrangeRead {
    /// The operation's ID on the sender.
    pub op: u64,
    /// The index among the operation's subranges, which the reply repeats.
    pub subrange: usize,
    pub lane: LaneId,
    pub range: KeyRange,
    pub read: ShardRead,
}

/// What to read from one shard.
#[derive(Clone, Debug)]
pub enum ShardRead {
    Range {
        client: Origin,
        /// The client's request, shared by all subranges.
        request: Arc<pb::RangeRequest>,
        at: Revision,
        /// How many rows are needed at most; 0 for only the count. See
        /// [`Coverage::Subrange`](crate::shard::Coverage::Subrange).
        rows_max: usize,
        /// Limits for the rows of this subrange.
        limits: ReadLimits,
    },
    /// Reads past events for a watcher.
    History {
        from: VersionId,
        /// The last revision, inclusive.
        through: Revision,
        /// Whether events include the key's previous version (`prev_kv`).
        previous: bool,
        /// Soft limit on the size of the reply.
        max_bytes: usize,
        encode: Encode,
        /// Allows reading the pinned revision and all later ones, even if they are compacted.
        pin: Option<Pin>,
    },
    /// Registers a watcher, so that the shard sends it all future events. The reply contains the
    /// existing events from revision `from` on.
    Register {
        watcher: WatcherId,
        from: Revision,
        /// Whether events include the key's previous version (`prev_kv`).
        previous: bool,
        /// Allows reading the pinned revision and all later ones, even if they are compacted.
        pin: Option<Pin>,
    },
}

/// The reply to a [`ShardRead`].
#[derive(Debug)]
pub enum ShardReadReply {
    /// For [`ShardRead::Range`]. The second field is the last revision at which the shard created
    /// or deleted a key, as a shared value that the shard keeps updating. Until that value exceeds
    /// the revision that was read, the count in `Rows` also holds at later revisions.
    Rows(Result<Rows, RangeTooLarge>, KeySetRevision),
    /// For [`ShardRead::History`] and [`ShardRead::Register`].
    History(HistoryReply),
    /// For [`ShardRead::Register`]: the existing events do not fit in one reply or need the disk,
    /// so the watcher was not registered.
    TooFar,
    /// The requested revision is compacted. Contains the compaction revision.
    Compacted(Revision),
    Corrupt,
    /// Another shard owns the keys.
    WrongOwner,
}

/// A query to all shards.
#[derive(Clone, Debug)]
pub enum ShardsQuery {
    /// List the keys that a lease had at a revision.
    KeysOf(LeaseId, Revision),
    /// Check whether the leases have a key that the caller may not access.
    Search(Arc<LeasedSearch>),
    /// Return the next inputs for the digest at revision `at`.
    DigestInputs {
        at: Revision,
        /// Selects among the versions at or below the compaction revision. Such a version is
        /// included only if it is its key's live version at `kept_at`; see `HashWalk::new`.
        kept_at: Revision,
        /// The compaction revision and range map version when the digest started.
        began: DigestBasis,
    },
    /// Cancel the digest and discard its progress. Has no reply.
    Forget,
    /// Return sizes, counters and Raft indexes.
    Stats,
    /// Return each lane's entries after its cut, committed or not.
    Tails,
}

/// The state that must not change while a digest runs. A compaction or a range move can remove
/// versions from a shard before the digest has read them, so the digest then restarts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct DigestBasis {
    pub compacted: Revision,
    pub map_version: u64,
}

/// Omits the field names, to keep traces short.
impl fmt::Debug for DigestBasis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&(self.compacted, self.map_version), f)
    }
}

/// A search for keys that are attached to leases, and that the caller may not access.
#[derive(Debug)]
pub struct LeasedSearch {
    /// `None` searches all leases.
    pub leases: Option<Vec<LeaseId>>,
    pub forbidden: Arc<ForbiddenKeys>,
}

/// A core's reply to a [`ShardsQuery`], covering all its shards.
#[derive(Debug)]
pub enum ShardsReply {
    Keys(Vec<Bytes>),
    /// The member lacks the memory to list the keys.
    TooManyKeys,
    /// For [`ShardsQuery::Search`]: whether there is a forbidden key.
    Found(bool),
    DigestInputs {
        /// Each version's ID, and the bytes to hash for it.
        inputs: Vec<(VersionId, Bytes)>,
        /// The core has now sent all its inputs before this version ID.
        next: VersionId,
        /// Whether any of the core's keys exists at the digest's revision. Computed only for the
        /// core's last reply, and only if there was a compaction below that revision. Otherwise the
        /// coordinator does not need it, and it is false.
        live: bool,
    },
    Corrupt,
    /// The core has applied a compaction or a range move since the digest started.
    Overtaken,
    Stats(CoreStats),
    Tails(Vec<LaneTail>),
}

/// A lane's cut at some position that the watermark has reached, and all entries after it.
#[derive(Debug)]
pub struct LaneTail {
    pub lane: LaneId,
    pub cut: Cut,
    pub entries: Vec<CommittedEntry>,
}
