//! Requests to the engine, and its answers. Requests have passed the checks of `api::check`: they are
//! well-formed, so only the state of the store can be a reason to refuse them.

mod slice;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use cored_proto::etcdserverpb as pb;

use crate::auth::{self, Forbidden, Permit, Principal};
use crate::keys::{LeaseId, Revision};
use crate::order::Epoch;
use crate::redo::Chunks;
use crate::release::Release;
use crate::txn::{Refusal, cost};

pub use slice::{Between, LongRange, ReadLimits, Slice, SliceOutput, Sliced};

/// Identifies a request on the core of its connection, with the permit to carry it out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestId {
    /// Never used twice.
    pub number: u64,
    /// Checked again where the request is carried out.
    pub permit: Permit,
}

impl RequestId {
    /// For requests of the member itself.
    #[must_use]
    pub fn of_member(number: u64) -> RequestId {
        RequestId { number, permit: Permit::MEMBER }
    }
}

/// A request that has one answer.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Read keys. The read is linearizable (R7), unless the client asks for a serializable one.
    Range(pb::RangeRequest),
    /// Read the next part of a range that is too long to be read at once.
    Slice(Box<Slice>),
    /// Write a key.
    Put(pb::PutRequest),
    /// Delete the keys of a range in one revision.
    DeleteRange(pb::DeleteRangeRequest),
    /// A transaction.
    Txn(pb::TxnRequest),
    /// Compact the history below `revision`.
    Compact {
        /// The oldest revision that stays readable.
        revision: i64,
        /// Whether to answer only when the old versions are removed.
        physical: bool,
    },
    /// Grant a lease.
    LeaseGrant {
        /// The lease, never 0.
        id: LeaseId,
        /// Time to live in seconds, already raised to the minimum.
        ttl_s: i64,
    },
    /// End a lease and delete its keys in one revision.
    LeaseRevoke {
        /// The lease.
        id: LeaseId,
        /// The request is refused if the lease has one of these keys.
        forbidden: Arc<Forbidden>,
    },
    /// Renew leases for their whole time to live.
    LeaseKeepAlive {
        /// The leases; the same one may occur more than once.
        ids: Vec<LeaseId>,
    },
    /// Return the remaining time of a lease.
    LeaseTimeToLive {
        /// The lease.
        id: LeaseId,
        /// Whether to return its keys, too.
        keys: bool,
    },
    /// List all leases.
    LeaseLeases,
    /// Check that none of the leases has a forbidden key.
    CheckLeaseKeys {
        /// The leases; `None` for all.
        leases: Option<Vec<LeaseId>>,
        /// The keys.
        forbidden: Arc<Forbidden>,
    },
    /// Compute the digest of etcd's HashKV.
    HashKv {
        /// Compute the digest at this revision; 0 is the current one.
        revision: i64,
    },
    /// Return the digest of another member, as [`Request::HashKv`] there.
    PeerHash {
        /// The member.
        member: u64,
        /// The revision, which this member has reached.
        revision: i64,
        /// How long the other member may take, in milliseconds.
        within_ms: u64,
    },
    /// Compute the digest of the whole store.
    Hash,
    /// List alarms, raise one or end one. The action is one that etcd knows.
    Alarm(pb::AlarmRequest),
    /// Change users or roles.
    Auth {
        /// The caller, who must have the role root.
        by: Option<Principal>,
        /// The change.
        command: auth::Command,
    },
    /// Answer when a durable checkpoint contains everything that was acknowledged before.
    Checkpoint,
    /// Tell all members the name and the client URLs of a member. The other fields have their defaults.
    Publish(pb::Member),
    /// Let the cluster go back to an older release.
    Downgrade {
        /// The release; `None` if the cluster shall not go back any more.
        to: Option<Release>,
    },
    /// Return what `Maintenance.Status` reports of the engine.
    Status,
    /// Add, remove or change a member.
    Members(MemberChange),
    /// Return the current revision, after the leader has confirmed that it leads (R7).
    ReadIndex,
    /// Return the revision that this member has reached, for a serializable read.
    Watermark,
    /// Write the next revisions of the cluster that this one follows. Only the leader does that.
    Import(Box<Import>),
}

/// Revisions of another cluster, with the changes of each one in their order.
#[derive(Clone, Debug, PartialEq)]
pub struct Import {
    /// The epoch in which the caller began to follow. In any other, nothing is written.
    pub epoch: Epoch,
    /// The revision that the first of them must get here. With any other, nothing is written.
    pub first: Revision,
    /// What each revision has changed.
    pub revisions: Vec<Chunks>,
    /// All users and roles, if they have changed there.
    pub users: Option<Arc<auth::Store>>,
    /// Whether they are the last ones: this cluster then serves by itself.
    pub is_last: bool,
}

impl Request {
    /// About how much memory the request and its answer need.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        /// For a request without keys and values.
        const LEAST: usize = 256;
        let more = match self {
            Request::Put(put) => put.key.len() + put.value.len() + cost::put_answer(put),
            Request::DeleteRange(delete) => cost::delete_answer(delete),
            Request::Txn(txn) => cost::txn(txn) as usize + cost::txn_answer(txn),
            Request::LeaseTimeToLive { keys: true, .. } => ReadLimits::RANGE.bytes,
            _ => 0,
        };
        LEAST + more
    }
}

/// A change of the list of members.
#[derive(Clone, Debug, PartialEq)]
pub enum MemberChange {
    /// Add a member with a new number.
    Add(pb::Member),
    /// Remove a member.
    Remove(u64),
    /// Let a learner vote.
    Promote(u64),
    /// Change the peer URLs of a member. The other fields are not used.
    Update(pb::Member),
}

/// Why a change of the list of members is refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the texts say it")]
pub enum MemberError {
    #[error("member ID already exist")]
    Exists,
    #[error("Peer URLs already exists")]
    UrlExists,
    #[error("member not found")]
    NotFound,
    #[error("can only promote a learner member")]
    NotLearner,
    #[error("can only promote a learner member which is in sync with leader")]
    LearnerNotReady,
    #[error("too many learner members in cluster")]
    TooManyLearners,
    #[error("re-configuration failed due to not enough started members")]
    NotEnoughStarted,
}

/// A successful answer.
#[derive(Clone, Debug)]
pub struct Answer {
    /// `header.revision`: the revision at which the answer is exact.
    pub revision: Revision,
    /// The result of the request.
    pub reply: Reply,
}

/// The result of a request. The messages have no headers yet, except for the operations inside a
/// transaction, whose headers have only their revision.
#[derive(Clone, Debug)]
pub enum Reply {
    /// To [`Request::Range`].
    Range(RangeReply),
    /// To [`Request::Range`] if the range must be read in slices.
    LongRange(LongRange),
    /// To [`Request::Slice`].
    Slice(Sliced),
    /// To [`Request::Put`].
    Put(pb::PutResponse),
    /// To [`Request::DeleteRange`].
    DeleteRange(pb::DeleteRangeResponse),
    /// To [`Request::Txn`].
    Txn(pb::TxnResponse),
    /// To [`Request::Compact`], [`Request::LeaseRevoke`], [`Request::CheckLeaseKeys`],
    /// [`Request::Auth`], [`Request::Checkpoint`], [`Request::Publish`], [`Request::ReadIndex`],
    /// [`Request::Watermark`], [`Request::Downgrade`], [`Request::Import`].
    Done,
    /// To [`Request::LeaseGrant`].
    Ttl(i64),
    /// To [`Request::LeaseKeepAlive`]: for each lease its seconds, 0 if there is no such lease.
    Ttls(Vec<i64>),
    /// To [`Request::LeaseTimeToLive`].
    TimeToLive {
        /// Seconds left; -1 for no such lease.
        ttl_s: i64,
        /// The whole time to live, as granted; 0 for no such lease.
        granted_s: i64,
        /// The keys of the lease in order, if they were asked for.
        keys: Vec<Bytes>,
    },
    /// To [`Request::LeaseLeases`]: the one that ends first is the first.
    Leases(Vec<LeaseId>),
    /// To [`Request::HashKv`], [`Request::PeerHash`] and [`Request::Hash`].
    Hash {
        /// The digest.
        hash: u32,
        /// The revision of the last compaction; -1 if there was none.
        compact_revision: i64,
        /// The revision at which the digest was computed.
        hash_revision: i64,
    },
    /// To [`Request::Alarm`]: the alarms of the list, or the one that was raised or ended.
    Alarms(Vec<pb::AlarmMember>),
    /// To [`Request::Status`].
    Status(StatusReply),
    /// To [`Request::Members`]: all members in the order of their numbers.
    Members(Vec<pb::Member>),
}

impl Reply {
    /// Whether this is the kind of answer that the leader gives to a request.
    #[must_use]
    pub fn answers(&self, request: &Request) -> bool {
        match request {
            Request::LeaseKeepAlive { ids } => {
                matches!(self, Reply::Ttls(all) if all.len() == ids.len())
            }
            Request::Put(_) => matches!(self, Reply::Put(_)),
            Request::DeleteRange(_) => matches!(self, Reply::DeleteRange(_)),
            Request::Txn(_) => matches!(self, Reply::Txn(_)),
            Request::LeaseGrant { .. } => matches!(self, Reply::Ttl(_)),
            Request::LeaseTimeToLive { .. } => matches!(self, Reply::TimeToLive { .. }),
            Request::LeaseLeases => matches!(self, Reply::Leases(_)),
            Request::HashKv { .. } => matches!(self, Reply::Hash { .. }),
            Request::Alarm(_) => matches!(self, Reply::Alarms(_)),
            Request::Members(_) => matches!(self, Reply::Members(_)),
            Request::Compact { .. }
            | Request::LeaseRevoke { .. }
            | Request::CheckLeaseKeys { .. }
            | Request::Auth { .. }
            | Request::Import(_)
            | Request::Publish(_)
            | Request::Downgrade { .. } => matches!(self, Reply::Done),
            // Members do not forward these, or take only the revision of the answer.
            Request::Range(_)
            | Request::Slice(_)
            | Request::Hash
            | Request::PeerHash { .. }
            | Request::Checkpoint
            | Request::Status
            | Request::ReadIndex
            | Request::Watermark => false,
        }
    }
}

/// The answer to a range, values already encoded.
#[derive(Clone, Debug, Default)]
pub struct RangeReply {
    /// The `kvs` fields of a `RangeResponse` in protobuf encoding (tag 2, length, `KeyValue`), one
    /// after the other. They are copied into the response without being parsed.
    pub kvs: BytesMut,
    /// Whether there are more keys than the limit allows.
    pub more: bool,
    /// The number of keys in the range.
    pub count: i64,
}

/// The state of the engine.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StatusReply {
    /// Bytes allocated for keys, values and their versions.
    pub db_bytes: i64,
    /// The part of `db_bytes` that is not garbage.
    pub db_in_use_bytes: i64,
    /// The Raft term of lane 0.
    pub raft_term: u64,
    /// Entries appended, all lanes together.
    pub raft_index: u64,
    /// Entries applied, all lanes together.
    pub raft_applied_index: u64,
    /// The leader; 0 if this member knows none.
    pub leader: u64,
    /// Whether the disk of the member that answers is full.
    pub is_disk_full: bool,
    /// Whether the member that answers has data that the release to which the cluster goes back cannot read.
    pub has_newer_formats: bool,
    /// The alarms that are raised, by kind and member.
    pub alarms: Vec<pb::AlarmMember>,
    /// All members in the order of their numbers, with their data of [`Request::Publish`].
    pub members: Vec<pb::Member>,
}

/// Why a request failed. It has changed nothing, except after [`Error::LeaderChanged`] and
/// [`Error::Timeout`], where that is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// The state of the store does not allow it.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The list of members cannot be changed like this.
    #[error(transparent)]
    Member(#[from] MemberError),
    /// The caller has no permission, or users and roles do not allow the change.
    #[error(transparent)]
    Auth(#[from] auth::Refusal),
    /// A grant names a lease that exists.
    #[error("lease already exists")]
    LeaseExists,
    /// The store is full: the alarm `NOSPACE` is raised.
    #[error("database space exceeded")]
    NoSpace,
    /// The store is damaged: the alarm `CORRUPT` is raised.
    #[error("corrupt cluster")]
    Corrupt,
    /// Too many requests wait already.
    #[error("too many requests")]
    TooManyRequests,
    /// The member does not serve, or does not know a leader.
    #[error("no leader")]
    NoLeader,
    /// The epoch ended before the request was finished. A write may be committed or not.
    #[error("leader changed")]
    LeaderChanged,
    /// The member is stopping.
    #[error("server stopped")]
    Stopped,
    /// The answer came too late. A write may be committed or not.
    #[error("request timed out")]
    Timeout,
}
