//! The engine's requests and replies. `validate` checks each request where it enters a
//! member, so the other modules assume that it is well-formed. `table` declares all requests,
//! with the macros in `declare`. `slice` has the types for reading a large range in slices.
//!
//! A row of a reply is one `KeyValue`. Garbage is the versions that a compaction has made
//! unreadable but that are still stored.

#[macro_use]
mod declare;
mod slice;
mod table;
pub mod validate;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use cored_proto::coredpb::RosterEntry;
use cored_proto::etcdserverpb as pb;
use cored_store::auth::{self, Permit};
use cored_store::mvcc::VERSION_BYTES;
use cored_store::redo::Chunks;
use cored_store::standby::SourceRecord;
use cored_store::tenants::Limit;
use cored_store::txn::{Allowance, TxnError, cost};
use cored_store::types::{LeaseId, Position, Revision};

pub use slice::{LargeRange, ReadLimits, SLICE_BYTES, Slice, SliceOutput, SliceReply, SortBounds};
pub use table::*;

/// Identifies a request on the core of its client's connection. It is unique only on that core.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RequestId {
    /// Never reused.
    pub number: u64,
    /// The auth revision at which the request was authorized. Checked again on execution.
    pub permit: Permit,
    /// For a write: the limits of this attempt, such as how much memory the client's member has
    /// reserved for the rows of the reply. For the read of one key, see [`ReadLimits::within`].
    pub allowance: Allowance,
}

impl RequestId {
    pub fn new(number: u64, permit: Permit) -> RequestId {
        RequestId { number, permit, allowance: Allowance::NONE }
    }

    /// The ID of a request that the member makes itself, which is exempt from authorization (R13).
    pub fn of_member(number: u64) -> RequestId {
        RequestId::new(number, Permit::MEMBER)
    }
}

/// A request whose type determines that of its reply.
pub trait TypedRequest {
    type Reply: TypedReply;

    fn into_request(self) -> Request;
}

/// The content of one kind of [`ReplyBody`].
pub trait TypedReply {
    fn is_type_of(body: &ReplyBody) -> bool;

    /// Panics if `body` is of another kind.
    fn from_body(body: ReplyBody) -> Self;
}

/// Which core serves a request.
pub(crate) enum Route {
    /// The cores whose shards own its keys.
    Shards(Request),
    /// The client's core.
    Here(LocalRequest),
    /// Core 0.
    Coordinator(Command),
}

/// Which member serves a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Responder {
    /// This member, from local data.
    This,
    /// Like `This`, but the request can take minutes, so a leadership transfer does not wait for
    /// it.
    ThisSlowly,
    /// This member, once it has applied a revision confirmed by the leader.
    ThisConfirmed,
    /// The leader, which confirms its leadership before it replies (R4).
    Leader,
    /// The leader, for a write. A write that takes a position needs no confirmation of leadership
    /// (R4).
    LeaderWriting,
}

/// What a request needs from the cluster before it has a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Needs {
    Nothing,
    /// A confirmation that this member is up to date (R4).
    Confirmation,
    /// The leader's state.
    Leader,
    /// The commit of its record, if it changes anything.
    Commit,
}

impl Request {
    /// Whether it renews leases. Such a request waits for no write, and for no entry of the log.
    #[inline]
    pub fn is_renewal(&self) -> bool {
        matches!(self, Request::LeaseKeepAlive { .. } | Request::CheckedKeepAlive { .. })
    }

    #[inline]
    pub fn needs(&self) -> Needs {
        match self.responder() {
            Responder::This | Responder::ThisSlowly => Needs::Nothing,
            Responder::ThisConfirmed => Needs::Confirmation,
            Responder::LeaderWriting => Needs::Commit,
            Responder::Leader => match self {
                Request::Txn(_)
                | Request::ConfirmPermit
                | Request::LeaseKeepAlive { .. }
                | Request::CheckedKeepAlive { .. }
                | Request::LeaseTimeToLive { .. }
                | Request::LeaseLeases
                | Request::CheckLeaseKeys { .. } => Needs::Leader,
                _ => Needs::Commit,
            },
        }
    }
}

/// What a standby imports from its source cluster in one request: a batch of consecutive revisions,
/// and changes to the source's leases, users and limits.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Import {
    /// The epoch in which the caller started replicating. The import is rejected in any other
    /// epoch.
    pub epoch: u64,
    /// The first revision's number. The import is rejected unless this is the next revision here.
    pub first: Revision,
    /// Each revision's changes, in order.
    pub revisions: Vec<Chunks>,
    /// All users and roles, if they have changed on the source.
    pub users: Option<Arc<auth::Store>>,
    /// Leases, each with the TTL in seconds that the source granted, or 0 if the source no longer
    /// has the lease. They are granted here before the revisions are applied.
    pub leases: Vec<(LeaseId, i64)>,
    /// All of the source's limits per user and prefix. `None` leaves the local ones unchanged.
    pub limits: Option<Vec<Limit>>,
    /// If set, replaces the record that identifies the source. Once that record says that the
    /// standby's history has diverged from the source's, every import that sets `revisions`,
    /// `users` or `source` is rejected.
    pub source: Option<Arc<SourceRecord>>,
    /// Whether this is the last import, which promotes the standby. Ignored if `users` is set.
    pub is_last: bool,
}

impl Import {
    /// The memory that the versions of its revisions take.
    pub fn version_bytes(&self) -> usize {
        let chunks = self.revisions.iter().flat_map(Chunks::chunks);
        chunks.map(|chunk| chunk.bytes().len() + chunk.count() * VERSION_BYTES).sum()
    }
}

impl Request {
    /// The request's key, if it concerns exactly one. Most requests do, and can then be routed
    /// without building a list of ranges.
    pub(crate) fn sole_key(&self) -> Option<&[u8]> {
        match self {
            Request::Put(put) => Some(&put.key),
            Request::Range(range) if range.range_end.is_empty() => Some(&range.key),
            Request::Txn(txn) => cored_store::txn::sole_key(txn),
            _ => None,
        }
    }

    /// Whether the reply may have to wait for a write to this member's disk. A lease renewal does
    /// not count, because it is usually not logged.
    pub fn writes_to_disk(&self) -> bool {
        match self {
            Request::Alarm(alarm) => alarm.action() != pb::alarm_request::AlarmAction::Get,
            Request::Compact { .. }
            | Request::LeaseRevoke { .. }
            | Request::Auth { .. }
            | Request::Limits(_)
            | Request::Archiver(_)
            | Request::Checkpoint
            | Request::Defragment
            | Request::Publish(_)
            | Request::Downgrade { .. }
            | Request::Members(_)
            | Request::Import(_) => true,
            _ => self.responder() == Responder::LeaderWriting,
        }
    }

    /// The leases to which a write may attach keys.
    pub fn attached_leases(&self) -> Vec<LeaseId> {
        match self {
            Request::Put(put) if put.lease != 0 => vec![LeaseId(put.lease)],
            Request::Txn(txn) => {
                let mut leases = cored_store::txn::leases_of(txn);
                leases.sort_unstable();
                leases.dedup();
                leases
            }
            _ => Vec::new(),
        }
    }

    /// The estimated work for the cores and the disk, where a small single-key request counts as 1.
    pub fn work(&self, allowance: Allowance) -> usize {
        match self {
            Request::Put(put) => cost::put_work(put),
            Request::Range(range) => cost::scan_work(&range.range_end),
            Request::DeleteRange(delete) => cost::scan_work(&delete.range_end),
            Request::Txn(txn) => cost::txn_work(txn, allowance),
            Request::Slice(_) | Request::LeaseTimeToLive { keys: true, .. } => cost::SCAN_WORK,
            _ => 1,
        }
    }

    /// The estimated size of the rows in the reply to a write. Few replies exceed it.
    #[inline]
    pub fn rows_bytes(&self) -> usize {
        match self {
            Request::Put(put) => cost::put_response(put),
            Request::DeleteRange(delete) => cost::delete_response(delete),
            Request::Txn(txn) => cost::txn_response(txn),
            _ => 0,
        }
    }

    /// The number of puts in the request that have `ignore_value`, and so keep the key's existing
    /// value.
    #[inline]
    pub fn kept_values(&self) -> usize {
        match self {
            Request::Put(put) => usize::from(put.ignore_value),
            Request::Txn(txn) => cost::kept_puts(txn).len(),
            _ => 0,
        }
    }

    /// The memory that the request's new versions can take, without the existing values that puts
    /// with `ignore_value` write again.
    pub fn version_bytes(&self) -> usize {
        let bytes = match self {
            Request::Put(put) => cost::put_version_bytes(put),
            Request::Txn(txn) => cost::txn_version_bytes(txn),
            Request::Import(import) => return import.version_bytes(),
            _ => self.cost_bytes().unwrap_or(0),
        };
        bytes as usize
    }

    /// The approximate memory for the request and its reply. It omits the rows of a `Range` or
    /// `Slice`.
    pub fn memory_bytes(&self, allowance: Allowance) -> usize {
        /// The size of a request without keys and values.
        const FIXED_BYTES: usize = 256;
        let variable = match self {
            Request::Put(put) => put.key.len() + put.value.len(),
            Request::Txn(txn) => cost::txn(txn) as usize,
            Request::LeaseTimeToLive { keys: true, .. } => ReadLimits::RANGE.bytes,
            _ => 0,
        };
        let rows = if allowance.is_limited() { allowance.rows_bytes() } else { self.rows_bytes() };
        FIXED_BYTES + variable + rows + cost::kept_bytes(self.kept_values(), allowance)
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
    /// Remove the member `old`, and add `new` with the same role.
    Replace {
        old: u64,
        new: pb::Member,
    },
    /// Set the roster: the names and peer URLs of the members that the cluster should have.
    Apply(Vec<pb::Member>),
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
pub struct Reply<B = ReplyBody> {
    /// `header.revision`: the revision whose state the reply reflects.
    pub revision: Revision,
    pub body: B,
}

impl Reply {
    /// Converts the body to `B`, the request's [reply type](TypedRequest::Reply). Panics if the
    /// body is of another type.
    pub fn typed<B: TypedReply>(self) -> Reply<B> {
        Reply { revision: self.revision, body: B::from_body(self.body) }
    }
}

/// The result of a request. In the protobuf responses, the header is absent or empty, and the
/// caller must fill it in. The headers of the operations inside a transaction contain only the
/// revision.
#[derive(Clone, Debug)]
pub enum ReplyBody {
    Range(RangeReply),
    /// For a [`Request::Range`] that must be read in slices.
    LargeRange(LargeRange),
    Slice(SliceReply),
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Done,
    Ttl(i64),
    Ttls(Vec<i64>),
    TimeToLive(TimeToLiveReply),
    Leases(Vec<LeaseId>),
    Hash(HashReply),
    Alarms(Vec<pb::AlarmMember>),
    Status(StatusReply),
    Members(Vec<pb::Member>),
    Roster(Vec<RosterEntry>),
    Defragmented(DefragmentResult),
    /// For a [`Request::Checkpoint`] whose build has failed. The member retries the build.
    CheckpointFailed,
}

replies! {
    RangeResult: ReplyBody::Range(rows) => RangeResult::Whole(rows),
        ReplyBody::LargeRange(range) => RangeResult::Large(range);
    SliceReply: ReplyBody::Slice(slice) => slice;
    pb::PutResponse: ReplyBody::Put(put) => put;
    pb::DeleteRangeResponse: ReplyBody::DeleteRange(delete) => delete;
    pb::TxnResponse: ReplyBody::Txn(txn) => txn;
    (): ReplyBody::Done => ();
    i64: ReplyBody::Ttl(ttl_s) => ttl_s;
    Vec<i64>: ReplyBody::Ttls(ttls_s) => ttls_s;
    TimeToLiveReply: ReplyBody::TimeToLive(lease) => lease;
    Vec<LeaseId>: ReplyBody::Leases(leases) => leases;
    HashReply: ReplyBody::Hash(hash) => hash;
    Vec<pb::AlarmMember>: ReplyBody::Alarms(alarms) => alarms;
    StatusReply: ReplyBody::Status(status) => status;
    Vec<pb::Member>: ReplyBody::Members(members) => members;
    Vec<RosterEntry>: ReplyBody::Roster(entries) => entries;
    DefragmentResult: ReplyBody::Defragmented(result) => result;
    CheckpointResult: ReplyBody::Done => CheckpointResult::Done,
        ReplyBody::CheckpointFailed => CheckpointResult::Failed;
    ReplyBody: body => body;
}

impl ReplyBody {
    /// Whether this can be the reply to `request`. Used to validate replies from other members.
    pub fn matches(&self, request: &Request) -> bool {
        match (request, self) {
            (
                Request::LeaseKeepAlive { ids } | Request::CheckedKeepAlive { ids, .. },
                ReplyBody::Ttls(all),
            ) => all.len() == ids.len(),
            _ => request.has_reply_type(self),
        }
    }
}

#[derive(Clone, Debug)]
pub enum RangeResult {
    Whole(RangeReply),
    /// The range must be read in slices.
    Large(LargeRange),
}

#[derive(Clone, Debug)]
pub struct TimeToLiveReply {
    /// The remaining TTL, or -1 if the lease does not exist.
    pub ttl_s: i64,
    /// The granted TTL, or 0 if the lease does not exist.
    pub granted_s: i64,
    /// The lease's keys in order, if requested.
    pub keys: Vec<Bytes>,
}

#[derive(Clone, Copy, Debug)]
pub struct HashReply {
    pub hash: u32,
    /// The revision of the last compaction; -1 if there was none.
    pub compact_revision: i64,
    pub hash_revision: i64,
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

/// The end of the gap-free history in a member's logs, committed or not. It is what a forced start
/// keeps, and so the only measure of which member has more. A sum over the lanes is none, because it
/// also counts the entries after a gap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HistoryEnd {
    /// The member hears from a leader, so nobody needs the measure, and it is not computed.
    #[default]
    Unknown,
    At {
        epoch: u64,
        position: Position,
    },
}

/// The engine's part of a status response.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StatusReply {
    /// `dbSize`: the bytes of keys and values in all versions, including garbage.
    pub db_bytes: i64,
    /// The part of `db_bytes` that is not garbage.
    pub db_in_use_bytes: i64,
    /// Lane 0's Raft term.
    pub raft_term: u64,
    pub history_end: HistoryEnd,
    /// Entries committed, summed over all lanes. Clients see this as the applied index.
    pub raft_applied_index: u64,
    /// The leader's ID, or 0 if unknown.
    pub leader: u64,
    pub is_disk_full: bool,
    /// Whether this member may have data that the previous release cannot read.
    pub has_newer_formats: bool,
    /// The active alarms, by kind and member.
    pub alarms: Vec<pb::AlarmMember>,
    /// All members, ordered by ID, with the attributes that each has published
    /// ([`Request::Publish`]).
    pub members: Vec<pb::Member>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CheckpointResult {
    Done,
    Failed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DefragmentResult {
    Done,
    /// Some garbage remains. Every file that still has garbage holds more live data than fits in
    /// the free disk space, so none can be rewritten.
    NoRoom,
    /// A checkpoint has failed. The member retries it, and then continues the defragmentation.
    CheckpointFailed,
}

/// Why a request failed. After [`Error::LeaderChanged`], [`Error::Stopped`] or [`Error::Timeout`],
/// a write may or may not be committed. After any other error, the request has changed nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Rejected(#[from] TxnError),
    #[error(transparent)]
    Member(#[from] MemberError),
    /// The caller lacks permission, or the change to users and roles is invalid.
    #[error(transparent)]
    Auth(#[from] auth::AuthError),
    /// Never the reply to a forwarded request: its sender has validated it.
    #[error(transparent)]
    Invalid(#[from] validate::InvalidRequest),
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
