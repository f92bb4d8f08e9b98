//! Revokes leases and deletes their keys, on the coordinator (R9). Up to [`LEASES_MAX`] pending
//! leases are revoked together, in one operation over all shards:
//!
//! ```text
//! round    action
//! Leases   latch the leases in all shards, so that no more keys can be attached to them
//! Query    ask all shards for the leases' keys. If there are too many keys, the last leases
//!          wait for the next operation
//! Keys     latch those keys, if any, and list them again, since some may have been deleted
//! (end)    log the revocations, and hold all latches until W has passed those records
//! ```
//!
//! A *claim* is a request to one shard for latches or keys. A round issues its claims one by one.
//!
//! Leases are queued by `take_expired`, which runs every turn, or by `revoke`. No lease expires
//! during a `CORRUPT` alarm or on a standby.
//!
//! An operation deletes each lease's keys in a separate revision. Revoking a lease without keys
//! takes no revision. A revoking client needs write permission for all of the lease's keys. The
//! permission is checked once the keys are listed.
//!
//! Only one operation runs at a time; leases queued meanwhile wait for the next. To keep turns
//! short, a lease with very many keys takes several operations: each deletes a batch, and the last
//! one removes the lease. The earlier operations also set the lease's TTL to 0, so that after a
//! leader change the new leader completes the revocation as an expiry.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use cored_store::auth::{self, ForbiddenKeys};
use cored_store::lease;
use cored_store::probe::{probe, probe_if};
use cored_store::redo::{self, Change, Control, Record, Write};
use cored_store::txn::TxnError;
use cored_store::types::{KeyRange, LaneId, LeaseId};

use crate::engine::message::control::Message;
use crate::engine::message::operations::{ClaimResult, KeyLimit, RecordToApply, Want};
use crate::engine::operations::claims::{ClaimStep, Claims};
use crate::engine::operations::latches::first_keys;
use crate::engine::{core::Core, message::Origin, turn::Effects};
use crate::request::{Error, ReplyBody};
use crate::route::{Claim, ClaimId};

const LEASES_MAX: usize = 256;

/// The memory that an operation takes for each key, apart from the copies of the key.
const KEY_OVERHEAD_BYTES: usize = 256;

/// A client that is revoking a lease.
pub struct Revoker {
    pub origin: Origin,
    /// Keys that the client may not write. The revocation is rejected if the lease has any of them.
    pub forbidden: Arc<ForbiddenKeys>,
    /// Whether an earlier operation has already deleted some of the lease's keys. The revocation
    /// then completes regardless of permissions.
    pub has_begun: bool,
}

/// Lease expiry times, and the leases that are pending revocation because they expired or a client
/// revoked them.
///
/// Invariants:
/// - At most one operation runs, and only while `is_under_way` is set.
/// - A lease is queued once. Further clients that revoke it wait in `ending`.
#[derive(Default)]
pub struct LeaseRevocations {
    /// Expiry times of all leases. Maintained only on the leader.
    pub clock: lease::Clock,
    /// All leases pending revocation, each with the clients that revoked it after it was queued.
    ending: BTreeMap<LeaseId, Vec<Revoker>>,
    /// The queue for the next operations. Each lease has its revoking client, or `None` if it
    /// expired.
    waiting: VecDeque<(LeaseId, Option<Revoker>)>,
    /// Whether an operation has been requested and has not finished. The operation may still be
    /// queued behind a range move.
    is_under_way: bool,
    operation: Option<RevokeOperation>,
    /// The number of leases that have expired since startup.
    pub expired: u64,
}

struct RevokeOperation {
    claims: Claims,
    leases: Vec<PendingRevocation>,
    /// The shards have returned keys for the first `listed` leases. The rest wait for the next
    /// operation.
    listed: usize,
    /// The limit on the listed keys. Fixed when the operation starts, so that all shards and rounds
    /// truncate their lists alike.
    limit: KeyLimit,
    round: Round,
}

struct PendingRevocation {
    id: LeaseId,
    revoker: Option<Revoker>,
    keys: Vec<Bytes>,
    /// Whether the lease may have more keys than `keys`, which later operations delete. Once set,
    /// it stays set, because the `Keys` round lists only the keys that it has latched.
    has_more: bool,
}

/// A round of the operation.
///
/// Keys are listed only once the leases are latched in all shards. The reason is that a cross-shard
/// transaction that attaches keys to a lease latches the lease only in its first shard. Until this
/// operation has the latch there too, the transaction can still attach keys in the other shards.
#[derive(Clone, Copy)]
enum Round {
    /// Latch the leases in all shards.
    Leases,
    /// List the leases' keys in all shards, without latching anything.
    Query,
    /// Latch those keys and list them again, since some may have been deleted meanwhile.
    Keys,
}

impl RevokeOperation {
    /// Adds one shard's keys, one list per lease in the order of `leases`. A shard that reaches the
    /// limit omits the last leases.
    fn add_keys(&mut self, keys: Vec<Vec<Bytes>>) {
        self.listed = self.listed.min(keys.len());
        for (lease, mut keys) in self.leases.iter_mut().zip(keys) {
            lease.keys.append(&mut keys);
        }
    }

    /// Starts a round that lists the keys of all leases, discarding earlier results. Returns what
    /// the round's claims request from the shards.
    fn start_round(&mut self, round: Round) -> Want {
        self.round = round;
        self.listed = self.leases.len();
        for lease in &mut self.leases {
            lease.keys.clear();
        }
        Want::KeysOf(self.leases.iter().map(|lease| lease.id).collect(), self.limit)
    }
}

impl PendingRevocation {
    /// Sorts `keys`, and keeps only as many of the lowest as one operation may delete. Each shard
    /// has truncated its own list by the same limit, so every key that a shard has omitted sorts
    /// after the keys kept here.
    fn keep_first_keys(&mut self, limit: KeyLimit) {
        self.keys.sort_unstable();
        if let Some(count) = first_keys(self.keys.iter().map(AsRef::as_ref), limit) {
            self.keys.truncate(count);
            self.has_more = true;
        }
    }

    fn is_keyless(&self) -> bool {
        self.keys.is_empty() && !self.has_more
    }
}

impl LeaseRevocations {
    /// Whether a lease has expired or is being revoked.
    pub fn is_ending(&self, lease: LeaseId) -> bool {
        self.ending.contains_key(&lease)
    }

    pub fn is_any_ending(&self) -> bool {
        !self.ending.is_empty()
    }

    /// Whether no operation is running. Leases may still be queued.
    pub fn is_idle(&self) -> bool {
        self.operation.is_none()
    }

    /// Drops all pending revocations and their clients when the epoch ends.
    pub fn leave(&mut self) {
        self.ending.clear();
        self.waiting.clear();
        self.is_under_way = false;
        self.operation = None;
    }

    fn add(&mut self, lease: LeaseId, revoker: Option<Revoker>) {
        debug_assert!(!self.is_ending(lease), "a lease was queued for revocation twice");
        self.ending.insert(lease, Vec::new());
        self.waiting.push_back((lease, revoker));
    }

    /// Queues a client's revocation of `lease`.
    pub fn revoke(&mut self, core: &mut Core, by: Revoker, lease: LeaseId) {
        let origin = by.origin;
        if !core.control.leases.contains(lease) {
            return core.reply_state(origin, Err(TxnError::LeaseNotFound.into()));
        }
        match self.ending.get_mut(&lease) {
            Some(later) => later.push(by),
            None => self.add(lease, Some(by)),
        }
    }

    /// Queues the expired leases. Returns true if the caller must start a revocation operation:
    /// leases are queued, no operation is under way, and deletions are not paused for lack of
    /// memory.
    pub fn take_expired(&mut self, core: &Core) -> bool {
        if !core.is_leading() || core.is_stopping() || self.is_under_way {
            return false;
        }
        if !core.control.suspends_lease_expiry() {
            let room = LEASES_MAX.saturating_sub(self.waiting.len());
            for lease in self.clock.expired(core.now_ms(), room) {
                if !self.is_ending(lease) {
                    self.add(lease, None);
                    self.expired += 1;
                }
            }
        }
        self.is_under_way =
            !self.waiting.is_empty() && !core.order.usage().memory.holds_deletions();
        self.is_under_way
    }

    /// Starts the operation by latching the queued leases in all shards.
    pub fn begin(&mut self, core: &mut Core, fx: &mut Effects) {
        debug_assert!(self.is_under_way, "a revocation began that was not requested");
        debug_assert!(self.is_idle(), "a revocation began during another");
        let count = self.waiting.len().min(LEASES_MAX);
        let mut leases = Vec::with_capacity(count);
        for (id, revoker) in self.waiting.drain(..count) {
            leases.push(PendingRevocation { id, revoker, keys: Vec::new(), has_more: false });
        }
        let revokes: Vec<LeaseId> = leases.iter().map(|lease| lease.id).collect();
        let steps =
            ClaimStep::for_all(core, &Claim { revokes, ..Claim::default() }, &Want::Latches);
        let mut claims = Claims::new(core, steps);
        claims.claim_next(core, fx);
        let limit = key_limit(core);
        let round = Round::Leases;
        self.operation = Some(RevokeOperation { claims, leases, listed: 0, limit, round });
    }

    pub fn is_operation(&self, op: ClaimId) -> bool {
        self.operation.as_ref().is_some_and(|operation| operation.claims.op == op)
    }

    /// Called when a shard has granted the operation's current claim.
    pub fn claimed(&mut self, core: &mut Core, result: ClaimResult, fx: &mut Effects) {
        let operation = self.operation.as_mut().expect("a running operation");
        match result {
            ClaimResult::Latches => {}
            ClaimResult::Keys(keys) => operation.add_keys(keys),
            ClaimResult::WrongOwner => unreachable!("no range moves during a revocation"),
            ClaimResult::Withdrawn => unreachable!("a revocation withdraws no claim"),
            ClaimResult::Reads(_) | ClaimResult::Corrupt => {
                unreachable!("only transactions read rows")
            }
        }
        self.next_claim(core, fx);
    }

    /// Issues the next claim. Once all claims of a round are granted, starts the next round. After
    /// the last round, logs the revocations.
    fn next_claim(&mut self, core: &mut Core, fx: &mut Effects) {
        let operation = self.operation.as_mut().expect("a running operation");
        if operation.claims.claim_next(core, fx) {
            return;
        }
        if let Round::Leases = operation.round {
            let want = operation.start_round(Round::Query);
            operation.claims.add(ClaimStep::for_all(core, &Claim::default(), &want));
            return self.next_claim(core, fx);
        }
        // Requeue the leases for which some shard has not listed the keys.
        let unlisted = operation.leases.split_off(operation.listed);
        probe_if("a revocation batch is cut short", !unlisted.is_empty());
        for PendingRevocation { id, revoker, .. } in unlisted.into_iter().rev() {
            self.waiting.push_front((id, revoker));
        }
        for lease in &mut operation.leases {
            lease.keep_first_keys(operation.limit);
        }
        self.reject_revokers(core);
        let operation = self.operation.as_mut().expect("a running operation");
        if let Round::Query = operation.round {
            let mut keys = Vec::new();
            for lease in &mut operation.leases {
                keys.extend(std::mem::take(&mut lease.keys));
            }
            let want = operation.start_round(Round::Keys);
            operation.claims.add(key_steps(core, keys, &want));
            if operation.claims.claim_next(core, fx) {
                return;
            }
        }
        let records =
            log_revocations(std::mem::take(&mut operation.leases), &mut self.waiting, core);
        if !records.is_empty() {
            operation.claims.apply(core, LaneId(0), records, fx);
        }
        core.notify_coordinator_at(core.order.counter(), Message::Revoked);
    }

    /// Removes from the operation each lease whose revoking client may not write all its keys. The
    /// client's member has already checked this, but the keys may have changed since. At this point
    /// the keys are listed, and the latches prevent more from being attached.
    fn reject_revokers(&mut self, core: &mut Core) {
        let Some(operation) = &mut self.operation else { return };
        let mut rejected = Vec::new();
        for lease in &operation.leases {
            if let Some(by) = &lease.revoker
                && let Err(rejection) = check_revoke_permission(core, by, &lease.keys)
            {
                rejected.push((lease.id, by.origin, rejection));
            }
        }
        operation.leases.retain(|lease| rejected.iter().all(|(id, ..)| *id != lease.id));
        for (lease, origin, rejection) in rejected {
            self.revocation_rejected(core, lease, origin, rejection);
        }
    }

    /// Rejects one client's revocation. The lease is still revoked if it has expired or another
    /// client is revoking it too.
    fn revocation_rejected(
        &mut self,
        core: &mut Core,
        lease: LeaseId,
        origin: Origin,
        rejection: auth::AuthError,
    ) {
        probe("a revocation is rejected after its keys are listed");
        core.reply_state(origin, Err(rejection.into()));
        // If the lease has expired meanwhile, `Clock::expired` must report it again.
        self.clock.retry(lease);
        for by in self.ending.remove(&lease).unwrap_or_default() {
            self.revoke(core, by, lease);
        }
    }

    /// Called when a shard has applied the deletions.
    pub fn on_applied(&mut self, core: &mut Core) {
        self.operation.as_mut().expect("a running operation").claims.applied(core);
    }

    /// Releases the latches, once W has passed the revocations. Every core then knows that the
    /// leases are gone before it evaluates a write that was waiting for one of them.
    pub fn end(&mut self, core: &mut Core, fx: &mut Effects) {
        self.operation.take().expect("a running operation").claims.release(core, fx);
        self.is_under_way = false;
        core.want_turn();
    }

    /// Called when a lease has been removed from the control state, which frees its ID. Clients
    /// whose revocation was queued behind the successful one get "lease not found".
    pub fn gone(&mut self, core: &mut Core, lease: LeaseId) {
        self.clock.revoke(lease);
        for by in self.ending.remove(&lease).unwrap_or_default() {
            probe("a lease is revoked twice concurrently");
            core.reply_state(by.origin, Err(Error::Rejected(TxnError::LeaseNotFound)));
        }
    }
}

/// The limit on the keys that one operation deletes. Leases must expire even if the memory is full,
/// so the limit derives from the largest range deletion that a full member still admits. A
/// revocation holds four copies of each key.
fn key_limit(core: &Core) -> KeyLimit {
    let memory_bytes = core.order.usage().memory.full_deletion_bytes_max() as usize;
    KeyLimit {
        keys: core.limits.lease_keys.min(memory_bytes / 2 / KEY_OVERHEAD_BYTES).max(1),
        bytes: core.limits.lease_key_bytes.min(memory_bytes / 4).max(1),
    }
}

/// Checks that the revoking client may write a lease's `keys`.
fn check_revoke_permission(
    core: &Core,
    by: &Revoker,
    keys: &[Bytes],
) -> Result<(), auth::AuthError> {
    if by.has_begun || keys.is_empty() {
        return Ok(());
    }
    core.control.auth.admit(by.origin.id.permit)?;
    by.forbidden.check(keys)
}

/// Builds the claims that latch `keys`, in ascending key order (R9). For each range of the range
/// map that contains any of the keys, one span is latched, from the lowest such key to the highest.
fn key_steps(core: &Core, mut keys: Vec<Bytes>, want: &Want) -> Vec<ClaimStep> {
    keys.sort_unstable();
    let mut steps: Vec<ClaimStep> = Vec::new();
    let mut rest = &keys[..];
    for (owned, lane) in core.control.map.split(&KeyRange::all()) {
        let (inside, after) = rest.split_at(rest.partition_point(|key| owned.contains(key)));
        rest = after;
        let [first, ..] = inside else { continue };
        let mut range = KeyRange::single(&inside[inside.len() - 1]);
        range.start = first.to_vec();
        match steps.last_mut() {
            Some(step) if step.lane == lane => step.claim.ranges.push(range),
            _ => steps.push(ClaimStep {
                lane,
                claim: Claim { ranges: vec![range], ..Claim::default() },
                want: want.clone(),
            }),
        }
    }
    steps
}

/// Logs the revocations, once the leases and their keys are latched in all shards. Leases that may
/// have more keys are requeued in `waiting`. Returns the deletions, which the shards must still
/// apply.
fn log_revocations(
    leases: Vec<PendingRevocation>,
    waiting: &mut VecDeque<(LeaseId, Option<Revoker>)>,
    core: &mut Core,
) -> Vec<RecordToApply> {
    let (keyless, leases): (Vec<_>, Vec<_>) =
        leases.into_iter().partition(|lease| lease.is_keyless());
    if !keyless.is_empty() {
        let at = core.log_control(Control::Revoke(keyless.iter().map(|lease| lease.id).collect()));
        for Revoker { origin, .. } in keyless.into_iter().filter_map(|lease| lease.revoker) {
            core.reply_at(at, origin, Ok(ReplyBody::Done));
        }
    }
    let mut records = Vec::new();
    for PendingRevocation { id, revoker, keys, has_more } in leases {
        if has_more {
            probe("a lease is revoked in several revisions");
            // The lease keeps some keys for now, so set its TTL to 0. If the leader changes, the
            // new leader then does not renew the lease, and completes the revocation as an expiry.
            core.log_control(Control::Grant { lease: id, ttl_s: 0 });
            if !keys.is_empty() {
                records.push(log_deletion(core, keys, None));
            }
            waiting.push_back((id, revoker.map(|by| Revoker { has_begun: true, ..by })));
            continue;
        }
        let record = log_deletion(core, keys, Some(id));
        if let Some(Revoker { origin, .. }) = revoker {
            core.reply_at(record.at, origin, Ok(ReplyBody::Done));
        }
        records.push(record);
    }
    records
}

/// Logs the deletion of `keys` in a revision of its own. If `ends` names a lease, the same record
/// also revokes that lease.
fn log_deletion(core: &mut Core, keys: Vec<Bytes>, ends: Option<LeaseId>) -> RecordToApply {
    let at = core.order.take_write(core.id);
    if let Some(lease) = ends {
        core.append_control(at, Control::Revoke(vec![lease]));
    }
    let writes: Vec<_> =
        keys.into_iter().map(|key| Write { key, change: Change::Delete }).collect();
    let record = Record::Write { at, ends, writes: writes.clone() };
    let release = core.release();
    let state = core.lane(LaneId(0));
    redo::encode(state.proposals.batch(), &record, release);
    state.add_write(at, false);
    RecordToApply { at, writes: (0..).zip(writes).collect(), part: None }
}
