//! Imports the source cluster's revisions into a standby, on the coordinator.
//!
//! Each revision keeps its number, and all are logged in lane 0. No latches are needed, because
//! [`ControlState::rejection`] rejects every other request that would take a revision. The last import
//! promotes the standby.
//!
//! [`ControlState::rejection`]: crate::control_state::ControlState::rejection

use cored_store::redo::Control;
use cored_store::txn::TxnError;
use cored_store::types::LaneId;

use super::Coordinator;
use crate::engine::operations::claims::Claims;
use crate::engine::reads::all_shards::OperationProgress;
use crate::engine::{core::Core, message::Origin, turn::Effects};
use crate::request::{Error, Import, ReplyBody};
use crate::route::ClaimId;

/// A lease that has ended at the source keeps its keys for this long after a takeover, so that the
/// cluster first serves the revision that it has reported.
const ENDED_LEASE_MS: u64 = 1000;

/// The import being applied, if any. Only one runs at a time.
#[derive(Default)]
pub struct Imports(Option<Claims>);

impl Imports {
    pub fn is_operation(&self, op: ClaimId) -> bool {
        self.0.as_ref().is_some_and(|claims| claims.op == op)
    }

    pub fn proceed(&mut self, core: &mut Core, fx: &mut Effects) -> OperationProgress {
        let applied = self.0.take_if(|claims| claims.proceed(core, fx));
        if applied.is_some() { OperationProgress::Ended } else { OperationProgress::Waits }
    }

    pub fn on_applied(&mut self, core: &mut Core) -> OperationProgress {
        let applied = self.0.take_if(|claims| claims.applied(core));
        if applied.is_some() { OperationProgress::Ended } else { OperationProgress::Waits }
    }
}

impl Coordinator {
    pub fn import(
        &mut self,
        core: &mut Core,
        import: Import,
        origin: Origin,
        fx: &mut Effects,
    ) -> OperationProgress {
        let Import { epoch, first, revisions, users, leases, limits, source, is_last } = import;
        // Not `core.control`: the last import may be logged but not yet in effect.
        let standby = self.leading.proposed.standby();
        let is_next = standby.is_active && first == core.order.counter().revision.next();
        let changes = !revisions.is_empty() || users.is_some() || source.is_some();
        let rejected = if epoch != core.epoch() {
            Some(Error::NoLeader)
        } else if !is_next || standby.source.has_diverged() && changes {
            Some(TxnError::FutureRevision.into())
        } else if self.imports.0.is_some()
            // Wait for lease revocations: the import could attach keys to such a lease.
            || self.leases.ends.is_any_ending()
            || !core.lane(LaneId(0)).proposals.has_capacity()
        {
            Some(Error::TooManyRequests)
        } else {
            None
        };
        if let Some(error) = rejected {
            core.reply_state(origin, Err(error));
            return OperationProgress::Ended;
        }
        for (lease, ttl_s) in leases {
            if core.control.leases.get(lease).is_none_or(|it| it.ttl_s != ttl_s) {
                core.log_control(Control::Grant { lease, ttl_s });
            }
        }
        let limits = limits.map(|limits| core.control.limits.changes_to(&limits));
        if let Some(changes) = limits.filter(|changes| !changes.is_empty()) {
            self.leading.proposed.copy_limits(core, changes);
        }
        if let Some(source) = source {
            self.leading.proposed.replace_source(core, source);
        }
        let take = |writes| (core.order.take_write(core.id), writes);
        let revisions: Vec<_> = revisions.into_iter().map(take).collect();
        let last = revisions.last().map(|(at, _)| *at);
        if last.is_some() {
            self.imports.0.insert(Claims::new(core, Vec::new())).log(
                core,
                LaneId(0),
                revisions,
                fx,
            );
        }
        if let Some(users) = users {
            self.leading.proposed.replace_users(core, &mut self.leading.records, origin, &users);
        } else if is_last {
            // From now on, leases expire here. Each starts with its full TTL, as after a leader
            // change.
            self.leases.begin(core);
            for (lease, _) in core.control.leases.iter().filter(|(_, it)| it.ttl_s == 0) {
                self.leases.ends.clock.grant(lease, 0, 0, core.now_ms() + ENDED_LEASE_MS);
            }
            self.leading.proposed.end_following(core, &mut self.leading.records, origin);
        } else {
            // Also after those of an earlier import whose caller has given up, so that it can resume.
            core.reply_after_writes(origin, Ok(ReplyBody::Done));
        }
        if last.is_some() { OperationProgress::Waits } else { OperationProgress::Ended }
    }
}
