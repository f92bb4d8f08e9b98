//! Imports the source cluster's revisions into a standby, on the coordinator.
//!
//! Each revision keeps its number, and all are logged in lane 0. No latches are needed, because
//! [`ControlState::rejection`] rejects every other request that would take a revision. The last
//! import promotes the standby.
//!
//! An import takes memory by the rules for a client's write. It is paced while a checkpoint is behind,
//! and rejected if it could never fit, or if it adds data while no quorum has room.
//!
//! [`ControlState::rejection`]: crate::control_state::ControlState::rejection

use cored_store::redo::{CHUNK_BYTES, ChangeRef, Chunks, Control, FULL_MEMBER};
use cored_store::txn::TxnError;
use cored_store::types::LaneId;

use super::Coordinator;
use super::full_members::lease_bytes;
use crate::engine::operations::claims::Claims;
use crate::engine::reads::all_shards::{OperationProgress, ShardsOperation};
use crate::engine::requests::backpressure;
use crate::engine::{core::Core, message::Origin, turn::Effects};
use crate::memory::{self, ORDINARY_WRITE_BYTES};
use crate::request::{Error, Import, ReplyBody};
use crate::route::ClaimId;

/// How long after promotion a lease with a TTL of 0 expires. A lease is imported with that TTL if
/// it no longer exists at the source. The delay lets the cluster serve the source's last revision
/// before the deletion of the lease's keys creates a new revision.
const ENDED_LEASE_MS: u64 = 1000;

/// Replacing the users, and then building a checkpoint, holds up to this many copies of them.
const COPIES_OF_USERS: u64 = 8;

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

    /// Starts the import that [waits for memory](awaits_memory), if there is room now.
    pub fn resume_import(&mut self, core: &mut Core, fx: &mut Effects) {
        let is_import = |it: &ShardsOperation| matches!(it, ShardsOperation::Import { .. });
        if self.operations.waiting.iter().any(is_import) {
            self.begin_waiting_operations(core, fx);
        }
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
        check_memory(core, import)
    }
}

/// Whether `operation` is a large import that must wait, as a range deletion does, until a checkpoint
/// has freed the new versions. At shutdown, no further checkpoint may come.
pub fn awaits_memory(core: &Core, operation: &ShardsOperation) -> bool {
    let ShardsOperation::Import { import, .. } = operation else { return false };
    import.version_bytes() as u64 > ORDINARY_WRITE_BYTES
        && core.order.usage().memory.holds_deletions()
        && !core.is_stopping()
}

/// Fails with `RecordTooLarge` if the revisions do not fit in the smallest voter, and with `NoSpace` if
/// the cluster has no room for the data.
fn check_memory(core: &Core, import: &Import) -> Result<(), Error> {
    let usage = &core.order.usage().memory;
    let is_full = core.control.alarms.logged().any(|(alarm, _)| alarm == FULL_MEMBER);
    let mut writes = import.revisions.iter().flat_map(Chunks::writes);
    if is_full && writes.any(|(_, change)| !matches!(change, ChangeRef::Delete)) {
        return Err(Error::NoSpace);
    }
    let mut bytes = 0;
    let mut write_bytes = 0;
    for chunk in import.revisions.iter().flat_map(Chunks::chunks) {
        bytes += memory::revision_bytes(chunk.bytes().len(), chunk.count());
        // A chunk exceeds its usual size only by its last write.
        write_bytes = write_bytes.max(chunk.bytes().len().saturating_sub(CHUNK_BYTES) as u64);
    }
    if bytes > usage.revision_bytes_max() || write_bytes > usage.write_bytes_max() {
        return Err(backpressure::too_large(core));
    }
    // A full standby still takes leases and users, because a poll passes them on before the compaction
    // that makes room.
    let leases = import.leases.iter().filter(|(id, _)| core.control.leases.get(*id).is_none());
    let users_bytes = import.users.as_ref().map_or(0, |users| users.bytes() as u64);
    let control_bytes = leases.count() as u64 * lease_bytes(core) + COPIES_OF_USERS * users_bytes;
    if control_bytes > usage.headroom_bytes() {
        return Err(Error::NoSpace);
    }
    Ok(())
}
