//! Checks that leases do not expire early. Once a grant or renewal is acknowledged, the lease must
//! live for its full TTL, counted from the request, unless a client revokes it. Nothing is expected
//! without an acknowledgement, or with a concurrent revocation.

use std::collections::BTreeMap;

use cored_store::lease::LoggedLease;
use cored_store::types::LeaseId;

use super::model::ControlModel;
use super::violation::Violation;

/// A point in time, with its position among all requests and responses.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment {
    pub(super) now_ms: u64,
    pub(super) order: u64,
}

#[derive(Default)]
struct LeaseGuarantee {
    /// The lease must live at least until then.
    until_ms: Option<u64>,
    revoking: usize,
    /// When a revocation last started or finished, as a [`Moment::order`].
    last_revocation: u64,
}

#[derive(Default)]
pub(super) struct Leases(BTreeMap<LeaseId, LeaseGuarantee>);

impl Leases {
    pub(super) fn revoke_started(&mut self, id: LeaseId, now: Moment) {
        let expected = self.0.entry(id).or_default();
        expected.until_ms = None;
        expected.revoking += 1;
        expected.last_revocation = now.order;
    }

    /// Records that a revocation was executed, rejected, or lost in a crash.
    pub(super) fn revoke_finished(&mut self, id: LeaseId, now: Moment) {
        let expected = self.0.entry(id).or_default();
        expected.revoking -= 1;
        expected.last_revocation = now.order;
    }

    /// Records the acknowledgement of a grant or renewal that was requested at `requested`.
    pub(super) fn lives(&mut self, id: LeaseId, ttl_s: i64, requested: Moment) {
        let expected = self.0.entry(id).or_default();
        if expected.revoking == 0 && expected.last_revocation < requested.order {
            let until_ms = requested.now_ms + 1000 * ttl_s as u64;
            expected.until_ms = expected.until_ms.max(Some(until_ms));
        }
    }

    /// The time until which the lease is currently guaranteed to live.
    pub(super) fn until_ms(&self, id: LeaseId) -> Option<u64> {
        self.0.get(&id)?.until_ms
    }

    /// Checks the remaining TTLs in the replicated state, with which a new leader would continue.
    pub(super) fn check_logged(
        &self,
        control: &ControlModel,
        now_ms: u64,
    ) -> Result<(), Violation> {
        for (id, LoggedLease { left_s, .. }) in
            control.leases.iter().filter(|(_, it)| it.left_s > 0)
        {
            // The logged seconds are rounded.
            if self.until_ms(*id) > Some(now_ms + 1000 * (*left_s as u64 + 1)) {
                return Err(Violation::new(format!(
                    "{id:?} was renewed, but has {left_s} s logged"
                )));
            }
        }
        Ok(())
    }

    /// Checks a response saying that the lease has `left_s` seconds left, or does not exist
    /// (`None`). When the request was sent at `requested`, the lease had to live until `until_ms`.
    pub(super) fn on_reply(
        &self,
        id: LeaseId,
        left_s: Option<i64>,
        until_ms: Option<u64>,
        requested: Moment,
        now: Moment,
    ) -> Result<(), Violation> {
        let Some(until_ms) = until_ms else { return Ok(()) };
        let left_ms = until_ms.saturating_sub(now.now_ms);
        let is_enough = match left_s {
            None => left_ms == 0,
            Some(left_s) => left_s >= (left_ms / 1000) as i64,
        };
        if is_enough || self.0[&id].last_revocation > requested.order {
            return Ok(());
        }
        Err(Violation::new(format!("{id:?} has {left_s:?} s left, but should have {left_ms} ms")))
    }
}
