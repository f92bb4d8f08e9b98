//! The stateless checks of requests. [`request`] runs once where a request enters a member: in the
//! engine for the member's own, and with the checks of peer messages for a forwarded one. Checks that
//! need state are where the request takes effect.
//!
//! The checks of keys and transactions run in the same order as in etcd, so a request that fails
//! several gets the same error as from etcd.

use std::collections::BTreeSet;

use cored_proto::etcdserverpb as pb;
use cored_store::auth::ForbiddenKeys;
use cored_store::redo::is_internal_alarm;
use cored_store::tenants::{Kind, Limit, PREFIX_KINDS};
use cored_store::txn;
use cored_store::types::{KeyRange, LeaseId};
use pb::alarm_request::AlarmAction;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Operation;

use super::{Import, MemberChange, Request};

/// Why a request is malformed. The first variants map to the etcd errors of the same names.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidRequest {
    #[error("a key is written twice")]
    DuplicateKey,
    #[error("a key is empty")]
    EmptyKey,
    #[error("unknown sort option")]
    InvalidSortOption,
    #[error("an operation contains no request")]
    KeyNotFound,
    #[error("a lease is both given and ignored")]
    LeaseProvided,
    #[error("a peer URL is empty or too long")]
    MemberBadUrls,
    #[error("too many operations")]
    TooManyOps,
    #[error("a value is both given and ignored")]
    ValueProvided,
    #[error("members do not forward this request")]
    NeverForwarded,
    #[error("invalid lease ID or TTL")]
    Lease,
    #[error("a forbidden range is empty or out of order")]
    ForbiddenRange,
    #[error("unknown alarm action")]
    AlarmAction,
    #[error("this alarm type is reserved")]
    AlarmType,
    #[error("unknown kind of limit")]
    LimitKind,
    #[error("a limit must not be negative")]
    NegativeLimit,
    #[error("a limited prefix must not exceed {PREFIX_BYTES_MAX} bytes")]
    LongPrefix,
    #[error("a member has ID 0, or a field that this request does not set")]
    Member,
    #[error("cored: invalid roster: it must have 1 to {ROSTER_ENTRIES_MAX} members")]
    RosterSize,
    #[error("cored: invalid roster: a name must have 1 to {NAME_BYTES_MAX} bytes")]
    RosterName,
    #[error("cored: invalid roster: duplicate name")]
    DuplicateName,
    #[error("cored: invalid roster: duplicate URL")]
    DuplicateUrl,
}

/// Where a request comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sender {
    ThisMember,
    Peer,
}

/// Every shard holds each limited prefix.
const PREFIX_BYTES_MAX: usize = 1024;

/// Maximum total length of a member's peer URLs. Every status request copies them, without reserving
/// memory.
const PEER_URLS_BYTES_MAX: usize = 2 << 10;

/// The leader dials each absent entry with a thread of its own.
const ROSTER_ENTRIES_MAX: usize = 32;

/// Enough for a DNS name.
const NAME_BYTES_MAX: usize = 255;

/// etcd's `MaxLeaseTTL`, about 285 years.
pub const LEASE_TTL_MAX_S: i64 = 9_000_000_000;

/// Maximum transaction nesting depth, including the outermost level. It keeps protobuf messages
/// within prost's recursion limit of 100. Each level nests two messages, and a response is one
/// message deeper than its request, so 49 levels nest 99 messages. Responses must fit too, because
/// a follower decodes the leader's responses.
pub const TXN_LEVELS_MAX: usize = 49;

/// Checks any request. The match has no wildcard, so a new request needs a decision here.
#[inline]
pub fn request(request: &Request, sender: Sender) -> Result<(), InvalidRequest> {
    match request {
        // The API has called the functions below, because etcd reports their errors before those of
        // authorization.
        Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_)
            if sender == Sender::ThisMember =>
        {
            Ok(())
        }
        Request::Put(request) => put(request),
        Request::DeleteRange(request) => delete_range(request),
        Request::Txn(request) => txn(request, usize::MAX),
        // A member serves these itself. Some of their replies have no encoding.
        Request::Range(_)
        | Request::Slice(_)
        | Request::Status
        | Request::Watermark
        | Request::ConfirmPermit
        | Request::Roster
        | Request::PeerHash { .. }
        | Request::Hash
        | Request::Checkpoint
        | Request::Defragment => reject_if(sender == Sender::Peer, InvalidRequest::NeverForwarded),
        Request::Import(_) if sender == Sender::Peer => Err(InvalidRequest::NeverForwarded),
        Request::Import(request) => import(request),
        Request::LeaseGrant { id, ttl_s, user: _ } => {
            // In the log, a TTL of 0 marks a lease that is being revoked.
            reject_if(*ttl_s == 0, InvalidRequest::Lease)?;
            lease(*id, *ttl_s)
        }
        Request::LeaseRevoke { id: _, forbidden }
        | Request::CheckedKeepAlive { ids: _, forbidden }
        | Request::CheckLeaseKeys { leases: _, forbidden } => forbidden_keys(forbidden),
        Request::Alarm(request) => alarm(request),
        Request::Limits(limits) => limits.iter().try_for_each(limit),
        Request::Publish(member) => {
            let has_other_fields = member.is_learner || !member.peer_ur_ls.is_empty();
            reject_if(member.id == 0 || has_other_fields, InvalidRequest::Member)
        }
        Request::Members(change) => member_change(change),
        // Only the state decides whether these are valid.
        Request::ReadIndex
        | Request::Compact { revision: _, physical: _ }
        | Request::LeaseKeepAlive { ids: _ }
        | Request::LeaseTimeToLive { id: _, keys: _ }
        | Request::LeaseLeases
        | Request::HashKv { revision: _ }
        | Request::HashContent { revision: _ }
        | Request::Auth { by: _, command: _ }
        | Request::Archiver(_)
        | Request::Downgrade { to: _ } => Ok(()),
    }
}

pub fn range(request: &pb::RangeRequest) -> Result<(), InvalidRequest> {
    reject_if(request.key.is_empty(), InvalidRequest::EmptyKey)?;
    let known = SortOrder::try_from(request.sort_order).is_ok()
        && SortTarget::try_from(request.sort_target).is_ok();
    reject_if(!known, InvalidRequest::InvalidSortOption)
}

pub fn put(request: &pb::PutRequest) -> Result<(), InvalidRequest> {
    reject_if(request.key.is_empty(), InvalidRequest::EmptyKey)?;
    reject_if(request.ignore_value && !request.value.is_empty(), InvalidRequest::ValueProvided)?;
    reject_if(request.ignore_lease && request.lease != 0, InvalidRequest::LeaseProvided)
}

pub fn delete_range(request: &pb::DeleteRangeRequest) -> Result<(), InvalidRequest> {
    reject_if(request.key.is_empty(), InvalidRequest::EmptyKey)
}

/// Checks a transaction: the number of operations and levels, each operation, and then whether a
/// key is written twice.
pub fn txn(request: &pb::TxnRequest, max_txn_ops: usize) -> Result<(), InvalidRequest> {
    operations(request, max_txn_ops, TXN_LEVELS_MAX)?;
    reject_if(txn::has_duplicates(request), InvalidRequest::DuplicateKey)
}

fn operations(
    request: &pb::TxnRequest,
    max_txn_ops: usize,
    levels: usize,
) -> Result<(), InvalidRequest> {
    let longest = request.compare.len().max(request.success.len()).max(request.failure.len());
    if longest > max_txn_ops || levels == 0 {
        return Err(InvalidRequest::TooManyOps);
    }
    // As in etcd, this level's longest list counts against the limit of its nested transactions.
    let ops_left = max_txn_ops - longest;
    for compare in &request.compare {
        reject_if(compare.key.is_empty(), InvalidRequest::EmptyKey)?;
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Operation::RequestRange(nested)) => range(nested)?,
            Some(Operation::RequestPut(nested)) => put(nested)?,
            Some(Operation::RequestDeleteRange(nested)) => delete_range(nested)?,
            Some(Operation::RequestTxn(nested)) => operations(nested, ops_left, levels - 1)?,
            None => return Err(InvalidRequest::KeyNotFound),
        }
    }
    Ok(())
}

/// Checks a lease as it is logged.
pub fn lease(id: LeaseId, ttl_s: i64) -> Result<(), InvalidRequest> {
    reject_if(!id.is_some() || !(0..=LEASE_TTL_MAX_S).contains(&ttl_s), InvalidRequest::Lease)
}

pub fn limit(limit: &Limit) -> Result<(), InvalidRequest> {
    let kind = Kind::try_from(limit.kind).map_err(|_| InvalidRequest::LimitKind)?;
    // -1 removes the limit.
    reject_if(limit.max < -1, InvalidRequest::NegativeLimit)?;
    let is_long = PREFIX_KINDS.contains(&kind) && limit.subject.len() > PREFIX_BYTES_MAX;
    reject_if(is_long, InvalidRequest::LongPrefix)
}

fn import(import: &Import) -> Result<(), InvalidRequest> {
    for (id, ttl_s) in &import.leases {
        lease(*id, *ttl_s)?;
    }
    import.limits.iter().flatten().try_for_each(limit)
}

fn forbidden_keys(forbidden: &ForbiddenKeys) -> Result<(), InvalidRequest> {
    let ranges = &forbidden.ranges;
    let is_ascending = ranges.is_sorted_by(|range, next| range.ends_before(&next.start));
    let is_invalid = !is_ascending || ranges.iter().any(KeyRange::is_empty);
    reject_if(is_invalid, InvalidRequest::ForbiddenRange)
}

fn alarm(request: &pb::AlarmRequest) -> Result<(), InvalidRequest> {
    reject_if(AlarmAction::try_from(request.action).is_err(), InvalidRequest::AlarmAction)?;
    // Only clients see a fence as `FENCED`. Raised with that type, it would stop no write.
    let is_reserved = is_internal_alarm(request.alarm) || request.alarm() == pb::AlarmType::Fenced;
    reject_if(is_reserved, InvalidRequest::AlarmType)
}

fn member_change(change: &MemberChange) -> Result<(), InvalidRequest> {
    match change {
        MemberChange::Add(new) | MemberChange::Replace { old: _, new } => {
            reject_if(new.id == 0 || new.name.len() > NAME_BYTES_MAX, InvalidRequest::Member)?;
            urls(new)
        }
        MemberChange::Update(member) => urls(member),
        MemberChange::Apply(entries) => roster(entries),
        MemberChange::Remove(_) | MemberChange::Promote(_) => Ok(()),
    }
}

fn roster(entries: &[pb::Member]) -> Result<(), InvalidRequest> {
    reject_if(!(1..=ROSTER_ENTRIES_MAX).contains(&entries.len()), InvalidRequest::RosterSize)?;
    let mut names = BTreeSet::new();
    let mut all_urls = BTreeSet::new();
    for entry in entries {
        reject_if(!(1..=NAME_BYTES_MAX).contains(&entry.name.len()), InvalidRequest::RosterName)?;
        reject_if(!names.insert(&entry.name), InvalidRequest::DuplicateName)?;
        urls(entry)?;
        for url in &entry.peer_ur_ls {
            reject_if(!all_urls.insert(url), InvalidRequest::DuplicateUrl)?;
        }
    }
    Ok(())
}

/// The engine only compares URLs. To the members that dial it, one that does not parse is unreachable.
fn urls(member: &pb::Member) -> Result<(), InvalidRequest> {
    reject_if(!member.client_ur_ls.is_empty(), InvalidRequest::Member)?;
    let bytes: usize = member.peer_ur_ls.iter().map(String::len).sum();
    let has_empty_url = member.peer_ur_ls.iter().any(String::is_empty);
    reject_if(bytes > PEER_URLS_BYTES_MAX || has_empty_url, InvalidRequest::MemberBadUrls)
}

fn reject_if(is_invalid: bool, why: InvalidRequest) -> Result<(), InvalidRequest> {
    if is_invalid { Err(why) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cored_store::redo::FULL_MEMBER;

    use super::*;

    #[test]
    fn a_peer_cannot_forward_what_no_client_could_request() {
        let put = pb::PutRequest { key: "a".into(), ..Default::default() };
        let success = vec![pb::RequestOp { request: Some(Operation::RequestPut(put)) }; 2];
        let range = pb::RangeRequest { key: "a".into(), ..Default::default() };
        let grant = |id, ttl_s| Request::LeaseGrant { id: LeaseId(id), ttl_s, user: None };
        let ranges = vec![KeyRange { start: "b".into(), end: Some("a".into()) }];
        let forbidden = Arc::new(ForbiddenKeys { ranges, ..Default::default() });
        let alarm =
            |action, alarm| Request::Alarm(pb::AlarmRequest { action, member_id: 0, alarm });
        let limit = |kind, max, subject_bytes| {
            let subject = vec![b's'; subject_bytes].into();
            Request::Limits(vec![Limit { kind, max, subject, ..Limit::default() }])
        };
        let member = |id, name: &str, url: &str| pb::Member {
            id,
            name: name.into(),
            peer_ur_ls: vec![url.into()],
            ..Default::default()
        };
        let long_url = "u".repeat(PEER_URLS_BYTES_MAX + 1);
        let roster = |entries: &[(&str, &str)]| {
            let entries = entries.iter().map(|(name, url)| member(0, name, url));
            Request::Members(MemberChange::Apply(entries.collect()))
        };
        for (invalid, why) in [
            (Request::Put(Default::default()), InvalidRequest::EmptyKey),
            (Request::DeleteRange(Default::default()), InvalidRequest::EmptyKey),
            (
                Request::Txn(pb::TxnRequest { success, ..Default::default() }),
                InvalidRequest::DuplicateKey,
            ),
            (Request::Range(range), InvalidRequest::NeverForwarded),
            (Request::Checkpoint, InvalidRequest::NeverForwarded),
            (grant(0, 5), InvalidRequest::Lease),
            (grant(1, 0), InvalidRequest::Lease),
            (grant(1, i64::MAX), InvalidRequest::Lease),
            (Request::CheckLeaseKeys { leases: None, forbidden }, InvalidRequest::ForbiddenRange),
            (alarm(9, 1), InvalidRequest::AlarmAction),
            (alarm(1, FULL_MEMBER), InvalidRequest::AlarmType),
            (alarm(1, FULL_MEMBER + 1), InvalidRequest::AlarmType),
            (alarm(1, pb::AlarmType::Fenced.into()), InvalidRequest::AlarmType),
            (limit(99, 1, 1), InvalidRequest::LimitKind),
            (limit(Kind::Keys.into(), -2, 1), InvalidRequest::NegativeLimit),
            (limit(Kind::Keys.into(), 1, PREFIX_BYTES_MAX + 1), InvalidRequest::LongPrefix),
            (Request::Publish(pb::Member::default()), InvalidRequest::Member),
            (Request::Members(MemberChange::Add(member(0, "", "u"))), InvalidRequest::Member),
            (
                Request::Members(MemberChange::Update(member(1, "", &long_url))),
                InvalidRequest::MemberBadUrls,
            ),
            (roster(&[]), InvalidRequest::RosterSize),
            (roster(&[("", "u")]), InvalidRequest::RosterName),
            (roster(&[("a", "u"), ("a", "v")]), InvalidRequest::DuplicateName),
            (roster(&[("a", "u"), ("b", "u")]), InvalidRequest::DuplicateUrl),
        ] {
            assert_eq!(request(&invalid, Sender::Peer), Err(why), "{invalid:?}");
        }
    }
}
