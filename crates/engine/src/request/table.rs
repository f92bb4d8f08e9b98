//! The table of requests. It declares each request once, in a row of the form
//! `Name { fields } -> reply, responder, cost;`.
//!
//! - The row's section says which core serves the request; see `Route`.
//! - `reply` is the type of the reply's body. Every successful reply also carries a revision, so a
//!   request that returns only a revision has the type `()`.
//! - `responder` says which member serves it; see `Responder`.
//! - `cost` is how many bytes it can add to the store, or `None` if no alarm can forbid it.
//!
//! Below the table, `variants!` assigns the tags that identify the requests on the wire.

use std::sync::Arc;

use cored_proto::coredpb::RosterEntry;
use cored_proto::etcdserverpb as pb;
use cored_store::auth::{self, ForbiddenKeys, Principal};
use cored_store::format_version::Release;
use cored_store::redo::ArchiverReport;
use cored_store::tenants::Limit;
use cored_store::txn::cost;
use cored_store::types::LeaseId;
use cored_store::variants;

use super::Responder::{Leader, LeaderWriting, This, ThisConfirmed, ThisSlowly};
use super::{
    CheckpointResult, DefragmentResult, HashReply, Import, MemberChange, RangeResult, ReplyBody,
    Responder, Route, Slice, SliceReply, StatusReply, TimeToLiveReply, TypedReply, TypedRequest,
};

requests! {
    Shards(Request) {
        /// Read keys. Linearizable (R4) unless the client asks for a serializable read.
        Range(range: pb::RangeRequest)
            -> RangeResult, if range.serializable { This } else { ThisConfirmed }, None;
        /// Continue reading a range that is too large for one reply. It needs no confirmation (R4),
        /// because it reads at the revision that its `Range` pinned.
        Slice(slice: Box<Slice>) -> SliceReply, This, None;
        Put(put: pb::PutRequest) -> pb::PutResponse, LeaderWriting, Some(cost::put(put));
        DeleteRange(delete: pb::DeleteRangeRequest)
            -> pb::DeleteRangeResponse, LeaderWriting, Some(0);
        Txn(txn: pb::TxnRequest) -> pb::TxnResponse,
            if cost::is_read_only(txn) { Leader } else { LeaderWriting },
            (!cost::is_read_only(txn)).then(|| cost::txn(txn));
    }

    Here(LocalRequest) {
        /// Return the engine's part of `Maintenance.Status`.
        Status -> StatusReply, This, None;
        /// Return the current revision, once the leader has confirmed its leadership (R4).
        ReadIndex -> (), ThisConfirmed, None;
        /// Return the revision that this member has reached, for a serializable read.
        Watermark -> (), This, None;
        /// Reply once the leader has confirmed that the request's permit is current (R13). Unlike
        /// `ReadIndex`, it does not wait for this member to catch up.
        ConfirmPermit -> (), Leader, None;
        /// List the members, and the roster's entries that have no member yet (R18). The reply
        /// comes from this core's state.
        Roster -> Vec<RosterEntry>, This, None;
        /// Run [`Request::HashContent`] on another member.
        PeerHash {
            member: u64,
            /// The revision to hash. This member has already reached it.
            revision: i64,
            /// How long to wait for that member's response.
            within_ms: u64,
        } -> HashReply, ThisSlowly, None;
    }

    Coordinator(Command) {
        Compact {
            /// The oldest revision that stays readable.
            revision: i64,
            /// Whether to reply only once the old versions are removed.
            physical: bool,
        } -> (), Leader, Some(0);
        /// Grant a lease, and return its TTL in seconds.
        LeaseGrant {
            /// Never 0.
            id: LeaseId,
            /// The TTL in seconds, already raised to the minimum.
            ttl_s: i64,
            /// The calling user. The lease counts toward this user's limit on leases.
            user: Option<Arc<str>>,
        } -> i64, LeaderWriting, Some(cost::LEASE_BYTES);
        /// Revoke a lease and delete its keys, in one revision unless there are too many (R9).
        /// Rejected if one of the keys is in `forbidden`.
        LeaseRevoke { id: LeaseId, forbidden: Arc<ForbiddenKeys> } -> (), Leader, Some(0);
        /// Renew leases to their full TTL, and return each one's TTL in seconds, or 0 if it does
        /// not exist. `ids` may contain duplicates.
        LeaseKeepAlive { ids: Vec<LeaseId> } -> Vec<i64>, Leader, None;
        LeaseTimeToLive { id: LeaseId, keys: bool } -> TimeToLiveReply, Leader, None;
        /// List the leases, ordered by expiry time.
        LeaseLeases -> Vec<LeaseId>, Leader, None;
        /// Check that none of the leases has a forbidden key. `None` checks all leases.
        CheckLeaseKeys { leases: Option<Vec<LeaseId>>, forbidden: Arc<ForbiddenKeys> }
            -> (), Leader, None;
        /// `CheckLeaseKeys`, and if that passes `LeaseKeepAlive`, whose reply it then has.
        CheckedKeepAlive { ids: Vec<LeaseId>, forbidden: Arc<ForbiddenKeys> }
            -> Vec<i64>, Leader, None;
        /// Compute etcd's HashKV digest. Revision 0 means the current one.
        HashKv { revision: i64 } -> HashReply, ThisSlowly, None;
        /// etcd's `Maintenance.Hash`. Here it is the HashKV digest at the current revision.
        Hash -> HashReply, ThisSlowly, None;
        /// Like [`Request::HashKv`], but with a stronger hash. HashKV is a CRC, which cannot tell
        /// certain values apart.
        HashContent { revision: i64 } -> HashReply, ThisSlowly, None;
        /// List alarms, or raise or clear one and return it.
        Alarm(alarm: pb::AlarmRequest) -> Vec<pb::AlarmMember>, Leader, None;
        /// Change users or roles. The caller `by` must have the root role.
        Auth { by: Option<Principal>, command: auth::Command } -> (), Leader, None;
        /// Set or remove limits of users and prefixes.
        Limits(limits: Vec<Limit>) -> (), Leader, None;
        /// Pass an archiver's report to all members, or with `None`, make them expect no archiver.
        Archiver(report: Option<ArchiverReport>) -> (), Leader, None;
        /// Reply once a durable checkpoint contains everything acknowledged so far.
        Checkpoint -> CheckpointResult, ThisSlowly, None;
        /// Like [`Request::Checkpoint`], and remove the garbage from the files.
        Defragment -> DefragmentResult, ThisSlowly, None;
        /// Publish a member's name and client URLs. Apart from these and its ID, the fields of
        /// `member` are unset.
        Publish(member: pb::Member) -> (), Leader, None;
        /// Start a downgrade, or cancel it with `None`.
        Downgrade { to: Option<Release> } -> (), Leader, None;
        /// Change the membership, and return all members, ordered by ID.
        Members(change: MemberChange) -> Vec<pb::Member>, Leader, None;
        /// Write the source cluster's next revisions on a standby. Never forwarded.
        Import(import: Box<Import>) -> (), Leader, None;
    }
}

// The tags of the requests that are sent to other members; see `codec`. `Members` uses the tags of
// `MemberChange` below. The requests after `never` have no encoding:
// - `PeerHash` is sent as `HashContent`.
// - `ConfirmPermit` is sent as `ReadIndex`.
// - The others stay on the member that made them. A `Slice`, for example, reads at a revision that
//   is pinned only there.
variants! { Request {
    1 Range(range),
    2 Put(put),
    3 DeleteRange(delete),
    4 Txn(txn),
    5 Compact { revision, physical },
    6 LeaseGrant { id, ttl_s, user },
    7 LeaseRevoke { id, forbidden },
    8 LeaseKeepAlive { ids },
    9 LeaseTimeToLive { id, keys },
    10 LeaseLeases,
    11 HashKv { revision },
    12 Hash,
    13 Alarm(alarm),
    14 Checkpoint,
    15 Status,
    16 ReadIndex,
    17 Publish(member),
    22 CheckLeaseKeys { leases, forbidden },
    23 Auth { by, command },
    24 Downgrade { to },
    25 Limits(limits),
    26 HashContent { revision },
    29 CheckedKeepAlive { ids, forbidden },
    30 Archiver(report),
    flat Members,
    never Slice Watermark Import PeerHash ConfirmPermit Defragment Roster,
} }

variants! { MemberChange {
    18 Add(member),
    19 Remove(id),
    20 Promote(id),
    21 Update(member),
    27 Replace { old, new },
    28 Apply(roster),
} }

// Makes `Request` itself a `TypedRequest`, with the untyped `ReplyBody` as its reply. This is for
// callers that pass on requests of any kind.
typed!(ReplyBody, Request, request => request);
