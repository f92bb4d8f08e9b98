//! Checks that a request was rightly accepted or rejected: some state between its start and its
//! response must give that verdict. For example, a read is rejected as compacted only if the
//! compaction is in the history by then, and succeeds only if it was not there when the read began.
//!
//! The contents of responses are left to `checker`.

use std::sync::Arc;

use bytes::Bytes;
use cored_engine::request::{
    Error, MemberChange, MemberError, Reply, ReplyBody, Request, TimeToLiveReply,
};
use cored_engine::shard::has_range_delete;
use cored_proto::etcdserverpb as pb;
use cored_store::auth::{AuthError, ForbiddenKeys, Permit};
use cored_store::redo::Configuration;
use cored_store::standby::is_fence;
use cored_store::tenants::Kind;
use cored_store::txn::{self, TxnError};
use cored_store::types::{KeyRange, LeaseId, Revision};
use pb::AlarmType;
use pb::alarm_request::AlarmAction;

use crate::checker::as_txn;
use crate::client::OWNED_LEASES_MAX;
use crate::history::{History, Point, Revocation};
use crate::model::ControlModel;
use crate::states::{Rows, keys_of_lease};

/// A request, and the part of the history in which it was in progress.
pub(super) struct Window<'a> {
    pub(super) request: &'a Request,
    pub(super) permit: Permit,
    pub(super) points: &'a [Point],
    pub(super) history: &'a History,
    /// The memberships that may have been current.
    pub(super) memberships: Vec<&'a Configuration>,
    /// For a renewal, the revocations that were logged but not in effect when it was sent.
    pub(super) revocations: Vec<Revocation>,
    /// For a search of leases, the other requests that are in progress.
    pub(super) concurrent: Vec<&'a Request>,
    pub(super) lanes: usize,
    /// Whether a member has been short of memory or disk space, or has failed to read a value.
    pub(super) was_impaired: bool,
}

/// The keys that a request's leases must not have.
struct LeaseCheck<'a> {
    /// `None` stands for all leases.
    leases: Option<&'a [LeaseId]>,
    forbidden: &'a ForbiddenKeys,
}

impl Window<'_> {
    pub(super) fn allows(&self, reply: &Result<Reply, Error>) -> bool {
        match reply {
            Ok(reply) => self.allows_success(reply),
            Err(Error::Member(error)) => self.allows_member_error(*error),
            // An import is compared with the counter, which the history does not contain.
            Err(_) if matches!(self.request, Request::Import(_)) => true,
            // The grant that fills the limit may be logged after the limit's removal.
            Err(Error::Rejected(TxnError::TooManyLeases)) => {
                self.points.iter().any(|it| self.has_lease_limit(&it.control))
                    && self.points.iter().any(|it| it.control.owners.len() >= OWNED_LEASES_MAX)
            }
            // The memory decides what a deletion may have. The world checks that it has been full.
            Err(Error::Rejected(TxnError::RecordTooLarge)) if has_range_delete(self.request) => {
                true
            }
            Err(Error::Rejected(TxnError::Compacted))
                if matches!(self.request, Request::Slice(_)) =>
            {
                self.was_impaired
            }
            Err(error @ (Error::NoSpace | Error::Corrupt)) => {
                self.was_impaired
                    || self.points.iter().any(|it| self.alarm_error(&it.control) == Some(*error))
            }
            Err(Error::Auth(AuthError::PermissionDenied)) if self.lease_check().is_some() => {
                self.forbidden_keys().next().is_some()
                    || self.changing_keys().any(|key| self.is_forbidden(key))
            }
            Err(error @ (Error::Rejected(_) | Error::Auth(_) | Error::LeaseExists)) => {
                self.any_state(|control, at| self.errors(control, at).contains(&Some(*error)))
            }
            // These depend on the member's health, not on the history.
            Err(_) => true,
        }
    }

    fn allows_success(&self, Reply { revision, body }: &Reply) -> bool {
        let has = |control: &ControlModel, id| control.leases.contains_key(id);
        let has_effect = match (self.request, body) {
            (Request::LeaseGrant { id, .. }, _) => {
                let is_counted = |it: &Point| {
                    it.control.owners.contains_key(id) || !self.has_lease_limit(&it.control)
                };
                self.any_change(|old, new| !has(old, id) && has(new, id))
                    && self.points.iter().any(is_counted)
            }
            (Request::Limits(changes), _) => self.points.iter().any(|point| {
                let mut changed = point.control.limits.clone();
                changed.apply(changes);
                changed == point.control.limits
            }),
            (Request::LeaseRevoke { id, .. }, _) => {
                let is_permitted = |it: &Point| {
                    has(&it.control, id)
                        && !keys_of_lease(self.rows(it), *id).any(|key| self.is_forbidden(key))
                };
                self.any_change(|old, new| has(old, id) && !has(new, id))
                    && self.points.iter().any(is_permitted)
            }
            (Request::Compact { revision, .. }, _) => self
                .any_change(|old, new| old.compacted.0 < *revision && new.compacted.0 == *revision),
            (
                Request::LeaseTimeToLive { id, .. },
                ReplyBody::TimeToLive(TimeToLiveReply { ttl_s, granted_s, .. }),
            ) => self.points.iter().any(|point| match point.control.leases.get(id) {
                Some(lease) => lease.ttl_s == *granted_s && (0..=*granted_s).contains(ttl_s),
                None => *ttl_s == -1,
            }),
            (Request::LeaseLeases, ReplyBody::Leases(ids)) => {
                let mut ids = ids.clone();
                ids.sort_unstable();
                self.points.iter().any(|point| point.control.leases.keys().eq(&ids))
            }
            // An expired lease cannot be renewed, even before its revocation is logged.
            (
                Request::LeaseKeepAlive { ids } | Request::CheckedKeepAlive { ids, .. },
                ReplyBody::Ttls(ttls_s),
            ) => {
                let mut renewed = ids.iter().zip(ttls_s).filter(|(_, ttl_s)| **ttl_s > 0);
                // The record that has removed its keys may be queued behind a large revision, and not be
                // logged yet. Rejecting a renewal needs no permission.
                let renews_none = ttls_s.iter().all(|ttl_s| *ttl_s == 0);
                renewed.all(|(id, ttl_s)| self.allows_renewal(*id, *ttl_s, *revision))
                    && (renews_none || self.may_pass_search())
            }
            (Request::CheckLeaseKeys { .. }, _) => self.may_pass_search(),
            (Request::Alarm(request), ReplyBody::Alarms(listed)) => {
                let alarm = (request.alarm, request.member_id);
                self.points.iter().any(|Point { control, .. }| match request.action() {
                    AlarmAction::Activate => control.alarms.contains(&alarm),
                    AlarmAction::Deactivate => !control.alarms.contains(&alarm),
                    AlarmAction::Get => {
                        control.shown_alarms()
                            == listed.iter().map(|it| (it.alarm, it.member_id)).collect()
                    }
                })
            }
            // Every lane must have committed an entry under the new membership (R14).
            (Request::Members(_), _) => {
                self.points[self.points.len() - 1].no_ops >= self.points[0].no_ops + self.lanes
            }
            (Request::Auth { command, .. }, _) => {
                let is_done = |point: &Point| point.control.auth.change(command) == Ok(None);
                self.points.iter().any(is_done)
                    || self.any_change(|old, new| {
                        let Ok(Some(change)) = old.auth.change(command) else { return false };
                        let mut expected = (*old.auth).clone();
                        expected.apply(&change);
                        expected == *new.auth
                    })
            }
            _ => true,
        };
        has_effect
            && self.points.iter().any(|it| self.alarm_error(&it.control).is_none())
            && self.any_state(|control, at| self.errors(control, at) == [None, None])
    }

    /// The error with which the alarms in `control` forbid the request.
    fn alarm_error(&self, control: &ControlModel) -> Option<Error> {
        let mut error = None;
        for (alarm, member_id) in control.shown_alarms() {
            let alarm = pb::AlarmMember { member_id, alarm };
            match (alarm.alarm(), self.request.cost_bytes()) {
                _ if is_fence(&alarm) && self.request.is_renewal() => return Some(Error::Corrupt),
                (AlarmType::Corrupt, Some(_)) => return Some(Error::Corrupt),
                (AlarmType::Nospace, Some(1..)) => error = Some(Error::NoSpace),
                _ => {}
            }
        }
        error
    }

    /// As in etcd, the lease must still exist at the `revision` in the response's header. Nor is a
    /// lease renewed whose revocation is logged, unless a new epoch has voided that record.
    fn allows_renewal(&self, id: LeaseId, ttl_s: i64, revision: Revision) -> bool {
        let epoch = self.history.latest().control.epoch.number;
        let revocation = self.revocations.iter().find(|it| it.lease == id && it.epoch == epoch);
        self.points.iter().any(|point| {
            // A lease that has lost some of its keys has a TTL of 0.
            point.control.leases.get(&id).is_some_and(|lease| lease.ttl_s == ttl_s)
                && point.at.revision >= revision
                && revocation.is_none_or(|it| point.at > it.at)
        })
    }

    /// A search of leases sees uncommitted writes, so it must find only the forbidden keys that
    /// nothing has written since.
    fn may_pass_search(&self) -> bool {
        self.forbidden_keys().all(|key| {
            self.changing_keys().any(|changing| changing == key) || self.is_being_written(key)
        })
    }

    /// A shard applies a write before it is logged, and the log can wait behind the parts of a large
    /// revision. The history does not have such a write yet.
    fn is_being_written(&self, key: &[u8]) -> bool {
        let mut txns = self.concurrent.iter().filter_map(|request| as_txn(request));
        txns.any(|txn| may_write(&txn, key))
    }

    /// The forbidden keys that the request's leases had when it was sent.
    fn forbidden_keys(&self) -> impl Iterator<Item = &Bytes> {
        let is_checked = |lease: LeaseId| match self.lease_check() {
            Some(LeaseCheck { leases: Some(leases), .. }) => leases.contains(&lease),
            _ => lease.is_some(),
        };
        let rows = self.rows(&self.points[0]).iter();
        rows.filter(move |(key, row)| is_checked(row.lease) && self.is_forbidden(key))
            .map(|(key, _)| key)
    }

    fn changing_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.history.keys_written_after(self.points[0].at)
    }

    fn is_forbidden(&self, key: &[u8]) -> bool {
        let Some(LeaseCheck { forbidden, .. }) = self.lease_check() else { return false };
        forbidden.ranges.iter().any(|range| range.contains(key))
    }

    fn lease_check(&self) -> Option<LeaseCheck<'_>> {
        let (leases, forbidden) = match self.request {
            Request::LeaseRevoke { id, forbidden } => (Some(std::slice::from_ref(id)), forbidden),
            Request::CheckedKeepAlive { ids, forbidden } => (Some(&ids[..]), forbidden),
            Request::CheckLeaseKeys { leases, forbidden } => (leases.as_deref(), forbidden),
            _ => return None,
        };
        Some(LeaseCheck { leases, forbidden })
    }

    fn rows(&self, point: &Point) -> &Rows {
        self.history.states().at(point.at.revision).expect("a revision of the history")
    }

    /// Whether the request is a grant for a user whose leases are limited.
    fn has_lease_limit(&self, control: &ControlModel) -> bool {
        let Request::LeaseGrant { user: Some(user), .. } = self.request else { return false };
        control.limit_of(&user.to_string().into(), Kind::Leases).is_some()
    }

    fn any_change(&self, is_it: impl Fn(&ControlModel, &ControlModel) -> bool) -> bool {
        self.points.windows(2).any(|pair| is_it(&pair[0].control, &pair[1].control))
    }

    /// A write sees the latest keys, which may follow control records that it does not see yet.
    /// Those are unacknowledged, and so concurrent with it.
    fn any_state(&self, is_it: impl Fn(&ControlModel, Revision) -> bool) -> bool {
        let latest = self.points.last().expect("the start at least").at.revision.0;
        let mut controls = self.points.chunk_by(|a, b| Arc::ptr_eq(&a.control, &b.control));
        self.points.iter().rev().any(|point| is_it(&point.control, point.at.revision))
            || controls.any(|same| {
                (same[0].at.revision.0..=latest).any(|at| is_it(&same[0].control, Revision(at)))
            })
    }

    /// The request's authorization error and its other error in one state. Either may be returned.
    fn errors(&self, control: &ControlModel, at: Revision) -> [Option<Error>; 2] {
        let auth = &control.auth;
        let rejected = |error: TxnError| Some(error.into());
        let stale = auth.admit(self.permit).err().map(Error::from);
        let read_at = |revision: i64| match Revision(revision) {
            Revision(..=0) => None,
            old if old < control.compacted => rejected(TxnError::Compacted),
            future if future > at => rejected(TxnError::FutureRevision),
            _ => None,
        };
        let other = match self.request {
            // Its range was checked when it began.
            Request::Slice(_) => return [None, None],
            Request::Range(range) => read_at(range.revision),
            Request::HashKv { revision }
            | Request::HashContent { revision }
            | Request::PeerHash { revision, .. } => read_at(*revision),
            Request::Compact { revision, .. } if *revision <= control.compacted.0 => {
                rejected(TxnError::Compacted)
            }
            Request::Compact { revision, .. } => read_at(*revision),
            Request::LeaseGrant { id, .. } => {
                control.leases.contains_key(id).then_some(Error::LeaseExists)
            }
            Request::LeaseRevoke { id, .. } if control.leases.contains_key(id) => None,
            Request::LeaseRevoke { .. } => rejected(TxnError::LeaseNotFound),
            Request::Auth { by, command } => {
                let changed = auth.check_admin(by.as_ref()).and_then(|()| auth.change(command));
                changed.err().map(Error::from)
            }
            request => {
                as_txn(request).and_then(|txn| self.txn_error(&txn, control, at)).map(Error::from)
            }
        };
        [stale, other]
    }

    fn txn_error(
        &self,
        txn: &pb::TxnRequest,
        control: &ControlModel,
        at: Revision,
    ) -> Option<TxnError> {
        let leases = control.leases.keys().copied().collect();
        let states = self.history.states();
        let mut state = states.gather(txn, at, leases).expect("a revision of the history");
        state.compacted = control.compacted;
        txn::plan(&state, txn).err()
    }

    fn allows_member_error(&self, error: MemberError) -> bool {
        let Request::Members(change) = self.request else { return false };
        let id = match change {
            MemberChange::Add(member) | MemberChange::Update(member) => member.id,
            MemberChange::Remove(id)
            | MemberChange::Promote(id)
            | MemberChange::Replace { old: id, .. } => *id,
            // The simulation's rosters are valid.
            MemberChange::Apply(_) => return false,
        };
        self.memberships.iter().any(|Configuration { members, .. }| {
            let listed = members.iter().find(|member| member.id == id);
            match (change, error) {
                (MemberChange::Add(_), MemberError::Exists) => listed.is_some(),
                (MemberChange::Add(added), MemberError::TooManyLearners) => {
                    added.is_learner && members.iter().any(|member| member.is_learner)
                }
                (_, MemberError::NotFound) => listed.is_none(),
                (MemberChange::Add(new) | MemberChange::Update(new), MemberError::UrlExists) => {
                    let mut urls = members.iter().flat_map(|member| &member.peer_ur_ls);
                    urls.any(|url| new.peer_ur_ls.contains(url))
                }
                (MemberChange::Promote(_), MemberError::NotLearner) => {
                    listed.is_some_and(|it| !it.is_learner)
                }
                (MemberChange::Promote(_), MemberError::LearnerNotReady) => {
                    listed.is_some_and(|it| it.is_learner)
                }
                // It depends on which members the leader hears from.
                (_, error) => error == MemberError::NotEnoughStarted,
            }
        })
    }
}

/// Whether the response reflects everything that was acknowledged before the request.
pub(super) fn needs_leader(request: &Request) -> bool {
    match request {
        Request::Range(range) => !range.serializable,
        Request::Status
        | Request::Slice(_)
        | Request::HashKv { .. }
        | Request::HashContent { .. }
        | Request::PeerHash { .. }
        | Request::Watermark
        | Request::Checkpoint
        | Request::Defragment => false,
        _ => true,
    }
}

/// Whether a branch of `txn` puts or deletes `key`.
fn may_write(txn: &pb::TxnRequest, key: &[u8]) -> bool {
    use pb::request_op::Request as Op;
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Op::RequestPut(put)) => put.key == key,
        Some(Op::RequestDeleteRange(delete)) => {
            KeyRange::from_request(&delete.key, &delete.range_end).contains(key)
        }
        Some(Op::RequestTxn(nested)) => may_write(nested, key),
        Some(Op::RequestRange(_)) | None => false,
    })
}
