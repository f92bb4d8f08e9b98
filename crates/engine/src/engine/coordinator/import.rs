//! Imports the source cluster's revisions into a standby, on the coordinator.
//!
//! Each revision keeps its number, and all are logged in lane 0. No latches are needed, because
//! [`ControlState::rejection`] rejects every other request that would take a revision. The last
//! import promotes the standby.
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

/// How long after promotion a lease with a TTL of 0 expires. A lease is imported with that TTL if
/// it no longer exists at the source. The delay lets the cluster serve the source's last revision
/// before the deletion of the lease's keys creates a new revision.
const ENDED_LEASE_MS: u64 = 1000;

/// The import being applied, if any. Only one runs at a time.
#[derive(Default)]
pub struct Imports {
    running: Option<Claims>,
}

impl Imports {
    pub fn is_operation(&self, op: ClaimId) -> bool {
        self.running.as_ref().is_some_and(|claims| claims.op == op)
    }

    /// Continues applying a large revision (R12), if the running import contains one.
    pub fn proceed(&mut self, core: &mut Core, fx: &mut Effects) -> OperationProgress {
        let Some(claims) = &mut self.running else { return OperationProgress::Waits };
        let is_applied = claims.proceed(core, fx);
        if !is_applied {
            return OperationProgress::Waits;
        }
        self.running = None;
        OperationProgress::Ended
    }

    /// Called when a shard has applied its share of the running import.
    pub fn on_applied(&mut self, core: &mut Core) -> OperationProgress {
        let Some(claims) = &mut self.running else { return OperationProgress::Waits };
        let is_applied = claims.applied(core);
        if !is_applied {
            return OperationProgress::Waits;
        }
        self.running = None;
        OperationProgress::Ended
    }
}

impl Coordinator {
    /// Logs an import's leases, limits, `SourceRecord` and revisions, in that order.
    /// The leases must precede the revisions, whose keys may be attached to them. Then replaces the
    /// users if the import has any, or else promotes the standby if this is the last import.
    ///
    /// Returns `Waits` if the shards must still apply revisions.
    pub fn import(
        &mut self,
        core: &mut Core,
        import: Import,
        origin: Origin,
        fx: &mut Effects,
    ) -> OperationProgress {
        if let Err(error) = self.check_import(core, &import) {
            core.reply_state(origin, Err(error));
            return OperationProgress::Ended;
        }
        let Import { revisions, users, leases, limits, source, is_last, .. } = import;
        for (lease, ttl_s) in leases {
            if core.control.leases.get(lease).is_none_or(|known| known.ttl_s != ttl_s) {
                core.log_control(Control::Grant { lease, ttl_s });
            }
        }
        if let Some(limits) = limits {
            let changes = core.control.limits.changes_to(&limits);
            if !changes.is_empty() {
                self.leading.proposed.copy_limits(core, changes);
            }
        }
        if let Some(source) = source {
            self.leading.proposed.replace_source(core, source);
        }
        let mut progress = OperationProgress::Ended;
        if !revisions.is_empty() {
            let mut records = Vec::with_capacity(revisions.len());
            for writes in revisions {
                records.push((core.order.take_write(core.id), writes));
            }
            let mut claims = Claims::new(core);
            claims.log(core, LaneId(0), records, fx);
            self.imports.running = Some(claims);
            progress = OperationProgress::Waits;
        }
        if let Some(users) = users {
            self.leading.proposed.replace_users(core, &mut self.leading.records, origin, &users);
        } else if is_last {
            // From now on this cluster, not the source, expires the leases. Start their clock as a
            // new leader does.
            self.leases.begin(core);
            for (lease, _) in core.control.leases.iter().filter(|(_, lease)| lease.ttl_s == 0) {
                self.leases.ends.clock.grant(lease, 0, core.now_ms() + ENDED_LEASE_MS);
            }
            self.leading.proposed.end_following(core, &mut self.leading.records, origin);
        } else {
            // Wait for all writes, including those of an earlier import that timed out, so that the
            // caller can resume from the revision in the response.
            core.reply_after_writes(origin, Ok(ReplyBody::Done));
        }
        progress
    }

    /// Checks that `import` continues this cluster's history, and can be logged now.
    fn check_import(&self, core: &mut Core, import: &Import) -> Result<(), Error> {
        // Since the caller's epoch, another leader may have let the source accept writes again.
        if import.epoch != core.epoch() {
            return Err(Error::NoLeader);
        }
        // Use the proposed state rather than `core.control`, because the import that promotes the
        // standby may be logged but not yet in effect.
        let standby = self.leading.proposed.standby();
        let is_next = standby.is_active && import.first == core.order.counter().revision.next();
        let has_changes =
            !import.revisions.is_empty() || import.users.is_some() || import.source.is_some();
        if !is_next || (standby.source.has_diverged() && has_changes) {
            return Err(TxnError::FutureRevision.into());
        }
        // An import takes no latches, so it could attach keys to a lease that is being revoked. It
        // is therefore rejected until no revocation is pending.
        let is_revoking = self.leases.ends.is_any_ending();
        if self.imports.running.is_some()
            || is_revoking
            || !core.lane(LaneId(0)).proposals.has_capacity()
        {
            return Err(Error::TooManyRequests);
        }
        Ok(())
    }
}
