//! Checks that a request was rightly accepted or rejected: some state between its start and its
//! response must give that verdict. For example, a read is rejected as compacted only if the
//! compaction is in the history by then, and succeeds only if it was not there when the read began.
//!
//! The contents of responses are left to `checker`.

use std::sync::Arc;

use cored_engine::request::{
    Error, MemberChange, MemberError, Reply, ReplyBody, Request, TimeToLiveReply,
};
use cored_engine::shard::has_range_delete;
use cored_proto::etcdserverpb as pb;
use cored_store::auth::Permit;
use cored_store::redo::Configuration;
use cored_store::tenants::Kind;
use cored_store::txn::{self, TxnError};
use cored_store::types::Revision;

use crate::checker::as_txn;
use crate::client::OWNED_LEASES_MAX;
use crate::history::Point;
use crate::model::ControlModel;
use crate::states::States;

/// A request, and the part of the history in which it was in progress.
pub(super) struct Window<'a> {
    pub(super) request: &'a Request,
    pub(super) permit: Permit,
    pub(super) points: &'a [Point],
    pub(super) states: &'a States,
    /// The memberships that may have been current.
    pub(super) memberships: Vec<&'a Configuration>,
    pub(super) lanes: usize,
}

impl Window<'_> {
    pub(super) fn allows(&self, reply: &Result<Reply, Error>) -> bool {
        match reply {
            Ok(reply) => self.allows_success(&reply.body),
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
            Err(error @ (Error::Rejected(_) | Error::Auth(_) | Error::LeaseExists)) => {
                self.any_state(|control, at| self.errors(control, at).contains(&Some(*error)))
            }
            // These depend on the member's health, not on the history.
            Err(_) => true,
        }
    }

    fn allows_success(&self, body: &ReplyBody) -> bool {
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
                self.any_change(|old, new| has(old, id) && !has(new, id))
            }
            (Request::Compact { revision, .. }, _) => self
                .any_change(|old, new| old.compacted.0 < *revision && new.compacted.0 == *revision),
            (
                Request::LeaseTimeToLive { id, .. },
                ReplyBody::TimeToLive(TimeToLiveReply { ttl_s, .. }),
            ) => self.points.iter().any(|point| has(&point.control, id) == (*ttl_s >= 0)),
            // An expired lease cannot be renewed, even before its revocation is logged.
            (
                Request::LeaseKeepAlive { ids } | Request::CheckedKeepAlive { ids, .. },
                ReplyBody::Ttls(ttls_s),
            ) => {
                let mut renewed = ids.iter().zip(ttls_s).filter(|(_, ttl_s)| **ttl_s > 0);
                // A lease that has lost some of its keys has a TTL of 0.
                renewed.all(|(id, ttl_s)| {
                    let mut leases = self.points.iter().filter_map(|it| it.control.leases.get(id));
                    leases.any(|lease| lease.ttl_s == *ttl_s)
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
        has_effect && self.any_state(|control, at| self.errors(control, at) == [None, None])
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
            Request::HashKv { revision } => read_at(*revision),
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
        let mut state = self.states.gather(txn, at, leases).expect("a revision of the history");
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
        | Request::HashKv { .. }
        | Request::Watermark
        | Request::Checkpoint
        | Request::Defragment => false,
        _ => true,
    }
}
