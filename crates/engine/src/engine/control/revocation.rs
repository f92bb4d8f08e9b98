//! Decides which leases are revoked next, on the coordinator (R9). Leases are queued when they expire
//! or a client revokes them, and up to [`LEASES_MAX`] form a [batch](super::revocation_batch). One
//! batch runs at a time.
//!
//! A transaction can hold a key of a lease for a long time. If the batch waited for that latch, one
//! tenant could delay the expiry of everybody's locks. The blocked lease therefore steps aside, and
//! the batch goes on without it:
//!
//! ```text
//! waiting ─▶ a batch ─▶ revoked
//!             │   ▲
//!             ▼   │ on every tick
//!            blocked ── the oldest ─▶ a batch of its own ─▶ revoked
//!                                       │   ▲
//!                                       ▼   │ once it has the latch
//!                                      parked
//! ```
//!
//! Retries alone could fail forever, because transactions that follow each other never leave the key
//! unlatched. So the oldest blocked lease takes a place in the latch's queue. It is *parked* meanwhile,
//! and neither other batches nor range moves wait for it.
//!
//! No lease expires during a `CORRUPT` alarm, on a standby or during a leadership transfer. A revoking
//! client needs write permission for all of the lease's keys, which is checked once they are listed.

use std::collections::{BTreeMap, VecDeque};

use cored_store::lease;
use cored_store::probe::{probe, probe_if};
use cored_store::txn::TxnError;
use cored_store::types::LeaseId;

use super::revocation_batch::{Revocation, RevocationBatch, Revoker, Round};
use crate::engine::core::{Core, replies::Intake};
use crate::engine::message::control::Message;
use crate::engine::message::operations::ClaimResult;
use crate::engine::reads::all_shards::OperationProgress;
use crate::engine::turn::Effects;
use crate::request::Error;
use crate::route::{Claim, ClaimId};

const LEASES_MAX: usize = 256;

/// Lease expiry times, and the leases that are pending revocation because they expired or a client
/// revoked them.
///
/// Invariants:
/// - A batch runs only while `is_under_way` is set.
/// - A lease is in at most one of `waiting`, `blocked`, `parked` and `running`. Further clients that
///   revoke it wait in `ending`.
#[derive(Default)]
pub struct LeaseRevocations {
    /// Expiry times of all leases. Maintained only on the leader.
    pub clock: lease::Clock,
    /// All leases pending revocation.
    ending: BTreeMap<LeaseId, EndingLease>,
    /// The number of the latest [`Revocation`].
    last_number: u64,
    /// The queue for the next batches.
    waiting: VecDeque<Revocation>,
    /// The leases that have stepped aside, by number.
    blocked: BTreeMap<u64, Revocation>,
    /// The blocked leases from this number on are due for a retry.
    retry_from: u64,
    parked: Option<ParkedBatch>,
    /// Whether a batch has been requested and has not finished. It may still be queued behind a
    /// range move.
    is_under_way: bool,
    running: Option<RevocationBatch>,
    /// Whether the running batch is the oldest blocked lease alone. Any other batch is a
    /// *shared batch*.
    may_park: bool,
    /// While both kinds of batches have work, they alternate.
    is_oldest_next: bool,
    /// The number of leases that have expired since startup.
    pub expired: u64,
}

#[derive(Default)]
struct EndingLease {
    /// The clients that have revoked the lease after it was queued.
    later_revokers: Vec<Revoker>,
    /// Whether the lease has expired, or its revocation is logged. Until then, a client's revocation
    /// can still be rejected, and must not keep the lease's holder from renewing it.
    is_final: bool,
}

struct ParkedBatch {
    batch: RevocationBatch,
    /// Whether the shard has granted the claim for which the batch was parked.
    is_granted: bool,
}

impl LeaseRevocations {
    /// Whether a lease can no longer be renewed, although it may still exist.
    pub fn has_ended(&self, lease: LeaseId) -> bool {
        self.ending.get(&lease).is_some_and(|ending| ending.is_final)
    }

    pub fn is_any_ending(&self) -> bool {
        !self.ending.is_empty()
    }

    /// Whether no batch holds latches. Leases may still be queued.
    pub fn is_idle(&self) -> bool {
        self.running.is_none() && self.parked.is_none()
    }

    /// Whether the parked batch has the latch that it has waited for.
    pub fn can_resume(&self) -> bool {
        self.parked.as_ref().is_some_and(|parked| parked.is_granted)
    }

    /// Drops all expiry times, pending revocations and their clients when the epoch ends.
    pub fn leave(&mut self) {
        *self = LeaseRevocations { expired: self.expired, ..LeaseRevocations::default() };
    }

    fn add(&mut self, id: LeaseId, revoker: Option<Revoker>) {
        let earlier = self.ending.insert(id, EndingLease::default());
        assert!(earlier.is_none(), "a lease was queued for revocation twice");
        self.last_number += 1;
        self.waiting.push_back(Revocation { id, number: self.last_number, revoker });
    }

    /// Queues a client's revocation of `lease`.
    pub fn revoke(&mut self, core: &mut Core, by: Revoker, lease: LeaseId) {
        let origin = by.origin;
        if !core.control.leases.contains(lease) {
            return core.reply_state(origin, Err(TxnError::LeaseNotFound.into()));
        }
        match self.ending.get_mut(&lease) {
            Some(ending) => ending.later_revokers.push(by),
            None => self.add(lease, Some(by)),
        }
    }

    /// Makes all blocked leases due for a retry, unless the previous retries are still going on.
    pub fn tick(&mut self) {
        if !self.has_retries() {
            self.retry_from = 0;
        }
    }

    /// Queues the expired leases. Returns true if the caller must start a batch: there is work, and
    /// none is under way. At shutdown, and while deletions are paused for lack of memory, only the
    /// parked batch continues, because writes wait for its latches.
    pub fn take_expired(&mut self, core: &Core) -> bool {
        if !core.is_leading() || self.is_under_way {
            return false;
        }
        // A leadership transfer holds renewals back until the slowest request in flight has ended.
        let accepts_renewals = !core.is_stopping() && core.replies.intake == Intake::Open;
        if accepts_renewals && !core.control.suspends_lease_expiry() {
            let room = LEASES_MAX.saturating_sub(self.waiting.len());
            for lease in self.clock.expired(core.now_ms(), room) {
                if !self.ending.contains_key(&lease) {
                    self.add(lease, None);
                    self.expired += 1;
                }
                self.make_final(lease);
            }
        }
        if self.has_shared_batch() || self.has_oldest() {
            let is_paused = core.is_stopping() || core.order.usage().memory.holds_deletions();
            self.is_under_way = !is_paused || self.can_resume();
        }
        self.is_under_way
    }

    fn make_final(&mut self, lease: LeaseId) {
        self.ending.get_mut(&lease).expect("the lease is queued").is_final = true;
    }

    fn has_retries(&self) -> bool {
        self.blocked.last_key_value().is_some_and(|(number, _)| *number >= self.retry_from)
    }

    fn has_shared_batch(&self) -> bool {
        !self.waiting.is_empty() || self.has_retries()
    }

    /// Whether the oldest blocked lease can start or continue its own batch.
    fn has_oldest(&self) -> bool {
        self.can_resume() || (self.parked.is_none() && !self.blocked.is_empty())
    }

    /// Starts the next batch.
    pub fn begin(&mut self, core: &mut Core, fx: &mut Effects) {
        assert!(self.is_under_way, "a revocation began that was not requested");
        assert!(self.running.is_none(), "a revocation began during another");
        self.may_park = self.has_oldest() && (self.is_oldest_next || !self.has_shared_batch());
        self.is_oldest_next = !self.may_park;
        let batch = if !self.may_park {
            RevocationBatch::new(core, self.take_shared_batch())
        } else if let Some(parked) = self.parked.take() {
            parked.batch.resume(core, fx)
        } else {
            let (_, oldest) = self.blocked.pop_first().expect("a lease is blocked");
            RevocationBatch::new(core, vec![oldest])
        };
        self.running = Some(batch);
        self.proceed(core, fx);
    }

    /// New leases come first, so that they never wait for another tenant's many blocked ones.
    fn take_shared_batch(&mut self) -> Vec<Revocation> {
        let count = self.waiting.len().min(LEASES_MAX);
        let mut batch: Vec<_> = self.waiting.drain(..count).collect();
        let retries = self.blocked.extract_if(self.retry_from.., |_, _| true);
        for (number, revocation) in retries.take(LEASES_MAX - count) {
            self.retry_from = number + 1;
            batch.push(revocation);
        }
        batch
    }

    /// Whether `op` is the running batch or the parked one.
    pub fn is_operation(&self, op: ClaimId) -> bool {
        let parked = self.parked.as_ref().map(|parked| &parked.batch);
        self.running.iter().chain(parked).any(|batch| batch.claims.op == op)
    }

    /// Called when a shard replies to a claim of batch `op`. Returns whether that has ended the
    /// running batch.
    pub fn claimed(
        &mut self,
        core: &mut Core,
        op: ClaimId,
        result: ClaimResult,
        fx: &mut Effects,
    ) -> OperationProgress {
        if let Some(parked) = &mut self.parked
            && parked.batch.claims.op == op
        {
            parked.is_granted = true;
            // The next transaction now waits for this latch, so the other blocked leases probably
            // find their keys free. Retry them first.
            self.is_oldest_next = false;
            self.tick();
            core.want_turn();
            return OperationProgress::Waits;
        }
        let batch = self.running.as_mut().expect("a running batch");
        match result {
            ClaimResult::Latches => {}
            ClaimResult::Keys(keys) => batch.add_keys(keys),
            ClaimResult::Blocked(blocked) => return self.step_aside(core, &blocked, fx),
            ClaimResult::WrongOwner => unreachable!("no range moves while a batch runs"),
            ClaimResult::Withdrawn => unreachable!("a revocation withdraws no claim"),
            ClaimResult::Reads(_) | ClaimResult::Corrupt => {
                unreachable!("only transactions read rows")
            }
        }
        batch.granted();
        self.proceed(core, fx);
        OperationProgress::Waits
    }

    /// Parks the running batch, or starts it again without the leases that need the `blocked` part of
    /// its claim.
    fn step_aside(
        &mut self,
        core: &mut Core,
        blocked: &Claim,
        fx: &mut Effects,
    ) -> OperationProgress {
        let mut batch = self.running.take().expect("a running batch");
        if self.may_park {
            probe("a revocation waits for a latch");
            batch.park(core, fx);
            let earlier = self.parked.replace(ParkedBatch { batch, is_granted: false });
            assert!(earlier.is_none(), "two revocations that wait could deadlock");
        } else {
            probe("a blocked revocation steps aside");
            self.blocked.extend(batch.take_blocked(blocked).into_iter().map(|it| (it.number, it)));
            let others = batch.release(core, fx);
            if !others.is_empty() {
                self.running = Some(RevocationBatch::new(core, others));
                self.proceed(core, fx);
                return OperationProgress::Waits;
            }
        }
        self.is_under_way = false;
        core.want_turn();
        OperationProgress::Ended
    }

    /// Issues the next claim. Once all claims of a round are granted, starts the next round. After
    /// the last round, logs the revocations.
    fn proceed(&mut self, core: &mut Core, fx: &mut Effects) {
        let mut batch = self.running.take().expect("a running batch");
        while !batch.claim_next(core, fx) {
            match batch.round {
                Round::Leases => batch.start_query(core),
                Round::Query => {
                    self.finish_listing(core, &mut batch);
                    batch.start_latching_keys(core);
                }
                Round::Keys => {
                    self.finish_listing(core, &mut batch);
                    for lease in &batch.leases {
                        self.make_final(lease.revocation.id);
                    }
                    self.waiting.extend(batch.log(core, fx));
                    core.notify_coordinator_at(core.order.counter(), Message::Revoked);
                    break;
                }
            }
        }
        self.running = Some(batch);
    }

    /// Requeues the leases whose keys the shards have not listed. Also removes from the batch each
    /// lease whose revoking client may not write all its keys. The client's member has already
    /// checked this, but the keys may have changed since. At this point the keys are listed, and the
    /// latches prevent more from being attached.
    fn finish_listing(&mut self, core: &mut Core, batch: &mut RevocationBatch) {
        let unlisted = batch.finish_listing();
        probe_if("a revocation batch is cut short", !unlisted.is_empty());
        for revocation in unlisted.into_iter().rev() {
            self.waiting.push_front(revocation);
        }
        for lease in std::mem::take(&mut batch.leases) {
            match lease.check_permission(core) {
                Ok(()) => batch.leases.push(lease),
                Err(rejection) => self.reject(core, lease.revocation, rejection.into()),
            }
        }
    }

    /// Rejects one client's revocation. The lease is still revoked if it has expired or another
    /// client is revoking it too.
    fn reject(&mut self, core: &mut Core, revocation: Revocation, error: Error) {
        probe("a revocation is rejected after its keys are listed");
        let Revocation { id, revoker, .. } = revocation;
        let origin = revoker.expect("an expiry is never rejected").origin;
        // The key may have been attached by a write that can still be lost (R1).
        core.reply_after_writes(origin, Err(error));
        // If the lease has expired meanwhile, `Clock::expired` must report it again.
        self.clock.retry(id);
        for by in self.ending.remove(&id).unwrap_or_default().later_revokers {
            self.revoke(core, by, id);
        }
    }

    /// Called when a shard has applied the deletions.
    pub fn on_applied(&mut self, core: &mut Core) {
        self.running.as_mut().expect("a running batch").claims.applied(core);
    }

    /// Releases the latches, once W has passed the revocations. Every core then knows that the
    /// leases are gone before it evaluates a write that was waiting for one of them.
    pub fn end(&mut self, core: &mut Core, fx: &mut Effects) {
        self.running.take().expect("a running batch").claims.release(core, fx);
        self.is_under_way = false;
        core.want_turn();
    }

    /// Called when a lease has been removed from the control state, which frees its ID. Clients
    /// whose revocation was queued behind the successful one get "lease not found".
    pub fn gone(&mut self, core: &mut Core, lease: LeaseId) {
        self.clock.revoke(lease);
        for by in self.ending.remove(&lease).unwrap_or_default().later_revokers {
            probe("a lease is revoked twice concurrently");
            core.reply_state(by.origin, Err(Error::Rejected(TxnError::LeaseNotFound)));
        }
    }
}
