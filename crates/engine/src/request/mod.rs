//! The engine's requests and replies. Requests have passed `api::validate` and are well-formed, so
//! only the state of the store can cause a rejection.

mod slice;
pub mod validate;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use cored_proto::etcdserverpb as pb;
use cored_store::auth::{self, ForbiddenKeys, Permit, Principal};
use cored_store::format_version::Release;
use cored_store::redo::Chunks;
use cored_store::standby::SourceRecord;
use cored_store::tenants::Limit;
use cored_store::txn::{TxnError, cost};
use cored_store::types::{LeaseId, Revision};

pub use slice::{LargeRange, ReadLimits, Slice, SliceOutput, SliceReply, SortBounds};

/// Identifies a request among those of its client connection's core.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestId {
    /// Never reused.
    pub number: u64,
    /// The auth revision at which the request was authorized. Checked again on execution.
    pub permit: Permit,
}

impl RequestId {
    pub fn of_member(number: u64) -> RequestId {
        RequestId { number, permit: Permit::MEMBER }
    }
}

/// A unary request to the engine.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Read keys. Linearizable (R4) unless the client asks for a serializable read.
    Range(pb::RangeRequest),
    /// Read the next part of a range that is too large for one step.
    Slice(Box<Slice>),
    Put(pb::PutRequest),
    DeleteRange(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    Compact {
        /// The oldest revision that stays readable.
        revision: i64,
        /// Whether to reply only once the old versions are removed.
        physical: bool,
    },
    LeaseGrant {
        /// Never 0.
        id: LeaseId,
        /// The TTL in seconds, already raised to the minimum.
        ttl_s: i64,
        /// The caller, toward whose limit the lease counts.
        user: Option<Arc<str>>,
    },
    /// Revoke a lease and delete its keys in one revision.
    LeaseRevoke {
        id: LeaseId,
        /// The request is rejected if the lease has any of these keys.
        forbidden: Arc<ForbiddenKeys>,
    },
    /// Renew leases to their full TTL.
    LeaseKeepAlive {
        /// May contain duplicates.
        ids: Vec<LeaseId>,
    },
    /// Return a lease's remaining TTL.
    LeaseTimeToLive {
        id: LeaseId,
        keys: bool,
    },
    LeaseLeases,
    /// Check that none of the leases has a forbidden key.
    CheckLeaseKeys {
        /// `None` checks all leases.
        leases: Option<Vec<LeaseId>>,
        forbidden: Arc<ForbiddenKeys>,
    },
    /// Compute etcd's HashKV digest.
    HashKv {
        /// 0 means the current revision.
        revision: i64,
    },
    /// Run [`Request::HashKv`] on another member.
    PeerHash {
        member: u64,
        /// A revision that this member has reached.
        revision: i64,
        /// How long to wait for that member's response.
        within_ms: u64,
    },
    Hash,
    /// List, raise or clear alarms. The action has been validated.
    Alarm(pb::AlarmRequest),
    Auth {
        /// The caller, who must have the root role.
        by: Option<Principal>,
        command: auth::Command,
    },
    /// Set or remove limits of users and prefixes.
    Limits(Vec<Limit>),
    /// Reply once a durable checkpoint contains everything acknowledged so far.
    Checkpoint,
    /// Publish a member's name and client URLs. The other fields have their defaults.
    Publish(pb::Member),
    Downgrade {
        /// `None` cancels the downgrade.
        to: Option<Release>,
    },
    /// Return the engine's part of `Maintenance.Status`.
    Status,
    Members(MemberChange),
    /// Return the current revision, once the leader has confirmed its leadership (R4).
    ReadIndex,
    /// Return the revision that this member has reached, for a serializable read.
    Watermark,
    /// Write the source cluster's next revisions on a standby. Leader only.
    Import(Box<Import>),
}

/// A batch of consecutive revisions from the source cluster, and its other state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Import {
    /// The epoch in which the caller started replicating. The import is rejected in any other.
    pub epoch: u64,
    /// The first revision's number. The import is rejected unless this is the next revision here.
    pub first: Revision,
    /// Each revision's changes, in order.
    pub revisions: Vec<Chunks>,
    /// All users and roles, if they have changed on the source.
    pub users: Option<Arc<auth::Store>>,
    /// Leases with their granted TTL at the source in seconds, or 0 if they are gone there. They take
    /// effect before the revisions.
    pub leases: Vec<(LeaseId, i64)>,
    /// All of the source's limits.
    pub limits: Option<Vec<Limit>>,
    /// Replaces the source record. After one that has diverged, only the last import is accepted.
    pub source: Option<Arc<SourceRecord>>,
    /// Whether this is the last import, which promotes the standby.
    pub is_last: bool,
}

impl Request {
    /// The leases to which a write may attach keys.
    pub fn attached_leases(&self) -> Vec<LeaseId> {
        match self {
            Request::Put(put) if put.lease != 0 => vec![LeaseId(put.lease)],
            Request::Txn(txn) => cored_store::txn::leases_of(txn),
            _ => Vec::new(),
        }
    }

    /// An estimate of the work for the cores and the disk, in small requests.
    pub fn work(&self) -> usize {
        match self {
            Request::Put(put) => cost::put_work(put),
            Request::Range(range) => cost::scan_work(&range.range_end),
            Request::DeleteRange(delete) => cost::scan_work(&delete.range_end),
            Request::Txn(txn) => cost::txn_work(txn).max(1),
            Request::Slice(_) => cost::SCAN_WORK,
            _ => 1,
        }
    }

    /// The approximate memory for the request and its reply.
    pub fn memory_bytes(&self) -> usize {
        /// The size of a request without keys and values.
        const FIXED_BYTES: usize = 256;
        let more = match self {
            Request::Put(put) => put.key.len() + put.value.len() + cost::put_response(put),
            Request::DeleteRange(delete) => cost::delete_response(delete),
            Request::Txn(txn) => cost::txn(txn) as usize + cost::txn_response(txn),
            Request::LeaseTimeToLive { keys: true, .. } => ReadLimits::RANGE.bytes,
            _ => 0,
        };
        FIXED_BYTES + more
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum MemberChange {
    /// Add a member with a new ID.
    Add(pb::Member),
    Remove(u64),
    Promote(u64),
    /// Change a member's peer URLs. The other fields are ignored.
    Update(pb::Member),
}

/// Why a membership change was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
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

/// A successful reply with its revision.
#[derive(Clone, Debug)]
pub struct Reply {
    /// `header.revision`: the revision whose state the reply reflects.
    pub revision: Revision,
    pub body: ReplyBody,
}

/// The result of a request. The messages have no headers yet, except for operations inside a
/// transaction, whose headers contain only the revision.
#[derive(Clone, Debug)]
pub enum ReplyBody {
    Range(RangeReply),
    /// For a [`Request::Range`] that must be read in slices.
    LargeRange(LargeRange),
    Slice(SliceReply),
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    /// For [`Request::Compact`], [`Request::LeaseRevoke`], [`Request::CheckLeaseKeys`],
    /// [`Request::Auth`], [`Request::Checkpoint`], [`Request::Publish`], [`Request::ReadIndex`],
    /// [`Request::Watermark`], [`Request::Downgrade`], [`Request::Import`], [`Request::Limits`].
    Done,
    /// For [`Request::LeaseGrant`]: the TTL in seconds.
    Ttl(i64),
    /// For [`Request::LeaseKeepAlive`]: each lease's TTL in seconds, or 0 if it does not exist.
    Ttls(Vec<i64>),
    TimeToLive {
        /// The remaining TTL, or -1 if the lease does not exist.
        ttl_s: i64,
        /// The granted TTL, or 0 if the lease does not exist.
        granted_s: i64,
        /// The lease's keys in order, if requested.
        keys: Vec<Bytes>,
    },
    /// For [`Request::LeaseLeases`], ordered by expiry time.
    Leases(Vec<LeaseId>),
    /// For [`Request::HashKv`], [`Request::PeerHash`] and [`Request::Hash`].
    Hash {
        hash: u32,
        /// The revision of the last compaction; -1 if there was none.
        compact_revision: i64,
        hash_revision: i64,
    },
    /// For [`Request::Alarm`]: the listed alarms, or the one that was raised or cleared.
    Alarms(Vec<pb::AlarmMember>),
    Status(StatusReply),
    /// For [`Request::Members`]: all members, ordered by ID.
    Members(Vec<pb::Member>),
}

impl ReplyBody {
    /// Whether this is the kind of reply that the leader gives to `request`.
    pub fn matches(&self, request: &Request) -> bool {
        match request {
            Request::LeaseKeepAlive { ids } => {
                matches!(self, ReplyBody::Ttls(all) if all.len() == ids.len())
            }
            Request::Put(_) => matches!(self, ReplyBody::Put(_)),
            Request::DeleteRange(_) => matches!(self, ReplyBody::DeleteRange(_)),
            Request::Txn(_) => matches!(self, ReplyBody::Txn(_)),
            Request::LeaseGrant { .. } => matches!(self, ReplyBody::Ttl(_)),
            Request::LeaseTimeToLive { .. } => matches!(self, ReplyBody::TimeToLive { .. }),
            Request::LeaseLeases => matches!(self, ReplyBody::Leases(_)),
            Request::HashKv { .. } => matches!(self, ReplyBody::Hash { .. }),
            Request::Alarm(_) => matches!(self, ReplyBody::Alarms(_)),
            Request::Members(_) => matches!(self, ReplyBody::Members(_)),
            Request::Compact { .. }
            | Request::LeaseRevoke { .. }
            | Request::CheckLeaseKeys { .. }
            | Request::Auth { .. }
            | Request::Limits(_)
            | Request::Import(_)
            | Request::Publish(_)
            | Request::Downgrade { .. } => matches!(self, ReplyBody::Done),
            // These are never forwarded, or only the reply's revision is used.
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

/// The reply to a range request, with its rows already encoded.
#[derive(Clone, Debug, Default)]
pub struct RangeReply {
    /// The concatenated protobuf `kvs` fields of a `RangeResponse` (tag 2, length, `KeyValue`).
    /// They are copied into the response without parsing.
    pub kvs: BytesMut,
    /// Whether there are more keys than the limit allows.
    pub more: bool,
    pub count: i64,
}

/// The engine's part of a status response.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StatusReply {
    /// Bytes allocated for keys, values and their versions.
    pub db_bytes: i64,
    /// The part of `db_bytes` that is not garbage.
    pub db_in_use_bytes: i64,
    /// Lane 0's Raft term.
    pub raft_term: u64,
    /// Entries appended, summed over all lanes.
    pub raft_index: u64,
    /// Entries applied, summed over all lanes.
    pub raft_applied_index: u64,
    /// The leader's ID, or 0 if unknown.
    pub leader: u64,
    pub is_disk_full: bool,
    /// During a downgrade, whether this member has data that the older release cannot read.
    pub has_newer_formats: bool,
    /// The active alarms, by kind and member.
    pub alarms: Vec<pb::AlarmMember>,
    /// All members, ordered by ID, with their [`Request::Publish`] data.
    pub members: Vec<pb::Member>,
}

/// Why a request failed. It changed nothing, except that the outcome is unknown after
/// [`Error::LeaderChanged`] and [`Error::Timeout`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Rejected(#[from] TxnError),
    #[error(transparent)]
    Member(#[from] MemberError),
    /// The caller lacks permission, or the change to users and roles is invalid.
    #[error(transparent)]
    Auth(#[from] auth::AuthError),
    #[error("lease already exists")]
    LeaseExists,
    /// The `NOSPACE` alarm is raised.
    #[error("database space exceeded")]
    NoSpace,
    /// The store is corrupt: the `CORRUPT` alarm is raised.
    #[error("corrupt cluster")]
    Corrupt,
    #[error("too many requests")]
    TooManyRequests,
    /// The member is not serving, or knows no leader.
    #[error("no leader")]
    NoLeader,
    /// The epoch ended before the request finished. A write may or may not be committed.
    #[error("leader changed")]
    LeaderChanged,
    #[error("server stopped")]
    Stopped,
    /// A write may or may not be committed.
    #[error("request timed out")]
    Timeout,
}

/// Which member can serve a request.
pub(crate) enum Responder {
    /// This member, from local data.
    This,
    /// This member, once it has applied a revision confirmed by the leader.
    ThisConfirmed,
    /// Only the leader.
    Leader,
}

pub(crate) fn needs_no_leader(request: &Request) -> bool {
    matches!(responder(request), Responder::This)
}

pub(crate) fn responder(request: &Request) -> Responder {
    match request {
        Request::Range(range) if range.serializable => Responder::This,
        // A slice needs no confirmation: it reads at the revision that its `Range` pinned.
        Request::Slice(_)
        | Request::HashKv { .. }
        | Request::Hash
        | Request::Checkpoint
        | Request::Status
        | Request::Watermark => Responder::This,
        Request::Range(_) | Request::ReadIndex => Responder::ThisConfirmed,
        Request::Put(_)
        | Request::DeleteRange(_)
        | Request::Txn(_)
        | Request::Compact { .. }
        | Request::LeaseGrant { .. }
        | Request::LeaseRevoke { .. }
        | Request::LeaseKeepAlive { .. }
        | Request::LeaseTimeToLive { .. }
        | Request::LeaseLeases
        | Request::CheckLeaseKeys { .. }
        | Request::PeerHash { .. }
        | Request::Members(_)
        | Request::Alarm(_)
        | Request::Publish(_)
        | Request::Downgrade { .. }
        | Request::Auth { .. }
        | Request::Limits(_)
        | Request::Import(_) => Responder::Leader,
    }
}
