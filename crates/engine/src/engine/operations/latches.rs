//! The shard's side of cross-shard operations (R9): grants claims (requests to latch keys), reads
//! what the operation asks for, and applies its records.

use std::sync::Arc;

use bytes::Bytes;
use cored_store::lease::AttachedKey;
use cored_store::types::set::KeySet;
use cored_store::types::{LaneId, LeaseId};

use crate::engine::core::lane::LatchWaiter;
use crate::engine::core::value_reads::{Attempt, ValueWaiter};
use crate::engine::core::{Core, waits};
use crate::engine::message::operations::{ClaimResult, KeyLimit, Message, RecordToApply, Want};
use crate::engine::requests::writes::{KeyLocation, ranges_of};
use crate::engine::turn::{Effects, WaitCause};
use crate::route::latch::{ClaimKind, Grant};
use crate::route::{Claim, ClaimId};

/// Latching and releasing a range costs as much as visiting this many keys.
const LATCH_KEYS: usize = 8;

impl Core {
    /// Latches keys in the shard of `lane` for operation `op`, or queues the claim until they are
    /// free. A claim that must not wait is rejected instead.
    pub fn claim(
        &mut self,
        op: ClaimId,
        lane: LaneId,
        claim: Claim,
        kind: ClaimKind,
        want: Want,
        fx: &mut Effects,
    ) {
        let index = self.lane_index(lane);
        self.turn.meter.spend(claim.ranges.len() * LATCH_KEYS, 0);
        if self.locate(index, &claim.ranges) == KeyLocation::Arriving {
            // The keys are moving to this shard (R10). Retry the claim once they have arrived.
            let message = Message::Claim { op, lane, claim, kind, want };
            return self.lanes[index].awaiting_keys.push((op.core, message.into()));
        }
        if kind == ClaimKind::Try
            && let Some(held) = self.lanes[index].latches.held_part(op, &claim)
        {
            return self.send(
                op.core,
                Message::Claimed { op, result: ClaimResult::Blocked(held) },
                fx,
            );
        }
        let kept = claim.clone();
        let wanted = want.clone();
        let waiter = || LatchWaiter::Claim(op, kept, wanted);
        match self.lanes[index].latches.claim(op, claim.clone(), kind, waiter) {
            Grant::Now => self.grant(op, lane, &claim, want, fx),
            Grant::Later => {
                if let Some(client) = want.client() {
                    waits::begin(client, WaitCause::Latch, fx);
                }
            }
        }
    }

    /// Removes the claim of operation `op` from the shard of `lane`, unless it is already granted.
    pub fn withdraw(&mut self, op: ClaimId, lane: LaneId, fx: &mut Effects) {
        if self.lane(lane).latches.is_waiting(op) {
            self.lane(lane).latches.release(op);
            self.send(op.core, Message::Claimed { op, result: ClaimResult::Withdrawn }, fx);
        }
    }

    /// Reads what a granted claim wants and sends it to the operation's core.
    pub fn grant(
        &mut self,
        op: ClaimId,
        lane: LaneId,
        claim: &Claim,
        want: Want,
        fx: &mut Effects,
    ) {
        let index = self.lane_index(lane);
        let result = if self.locate(index, &claim.ranges) != KeyLocation::Here {
            ClaimResult::WrongOwner
        } else {
            match want {
                Want::Latches => ClaimResult::Latches,
                Want::KeysOf(leases, limit) => {
                    let keys = self.keys_of(index, &leases, limit, claim);
                    self.turn.meter.spend(keys.iter().map(Vec::len).sum(), 0);
                    ClaimResult::Keys(keys)
                }
                Want::Reads { client, mut reads } => {
                    let attempt = self.attempt(index, |core| {
                        let shard = &core.lanes[index].shard;
                        let control = &core.control;
                        let context =
                            Core::context(control, &core.order, core.position(), shard.highest());
                        // This is the only reference, so `make_mut` copies nothing.
                        let reads = Arc::make_mut(&mut reads);
                        let keys = shard.read_for_txn(reads, &claim.ranges, context);
                        core.turn.meter.spend(keys, 0);
                    });
                    // Wait for the missing values, unless the transaction is rejected anyway.
                    match attempt {
                        Attempt::Missing((), missing) if reads.rejection().is_none() => {
                            let waiter = ValueWaiter::Claim(op, Want::Reads { client, reads });
                            return self.park(lane, waiter, missing, fx);
                        }
                        Attempt::Done(()) | Attempt::Missing(..) => ClaimResult::Reads(reads),
                    }
                }
            }
        };
        self.send(op.core, Message::Claimed { op, result }, fx);
    }

    /// Lists the keys of each of `leases` in a local shard, up to `limit` per lease.
    ///
    /// If `claim` has ranges, lists only the keys within them, for all leases. Otherwise the list
    /// may omit the last leases: it ends once it has `Limits::lease_batch_keys` keys in total, or
    /// more than `limit.bytes`.
    fn keys_of(
        &self,
        index: usize,
        leases: &[LeaseId],
        limit: KeyLimit,
        claim: &Claim,
    ) -> Vec<Vec<Bytes>> {
        let ranges = &claim.ranges;
        let mut claimed = KeySet::default();
        for range in ranges {
            claimed.add(range.clone());
        }
        let is_claimed = |key: &&AttachedKey| ranges.is_empty() || claimed.covers(key, &[]);
        let shard = &self.lanes[index].shard;
        let mut count = 0;
        let mut bytes = 0;
        let mut found = Vec::new();
        for &lease in leases {
            let is_full = count >= self.limits.lease_batch_keys || bytes > limit.bytes;
            if is_full && ranges.is_empty() {
                break;
            }
            // A latched lease gets no further keys, so the keys that an earlier claim has listed are
            // still among the first ones.
            let attached = || shard.attached_keys(lease);
            let keys_max = first_keys(attached().map(|key| &key[..]), limit).unwrap_or(usize::MAX);
            // Skip keys outside this claim. They are not latched yet, so clients can still delete
            // them or attach them to another lease.
            let latched = attached().take(keys_max).filter(is_claimed);
            let keys: Vec<Bytes> = latched.map(AttachedKey::to_bytes).collect();
            count += keys.len();
            bytes += keys.iter().map(Bytes::len).sum::<usize>();
            found.push(keys);
        }
        found
    }

    /// Resumes the writes and claims whose latches in a local shard were released, while the turn
    /// has budget left. Returns whether it has resumed all.
    pub fn resume_unlatched(&mut self, lane: LaneId, fx: &mut Effects) -> bool {
        let index = self.lane_index(lane);
        while self.turn.meter.has_budget()
            && let Some((_, waiting)) = self.lanes[index].latches.next_granted()
        {
            self.turn.meter.spend_step();
            match waiting {
                LatchWaiter::Request(origin, request) => {
                    waits::end(origin, fx);
                    // Its keys may have moved to another shard meanwhile, and may even be moving
                    // back.
                    let ranges = ranges_of(&request);
                    let here = self.keep_if_here(index, origin, request, &ranges, fx);
                    if let Some(request) = here {
                        self.evaluate(index, origin, request, fx);
                    }
                }
                LatchWaiter::Claim(op, claim, want) => {
                    if let Some(client) = want.client() {
                        waits::end(client, fx);
                    }
                    self.grant(op, lane, &claim, want, fx);
                }
            }
        }
        !self.lanes[index].latches.has_unchecked()
    }

    pub fn apply(&mut self, lane: LaneId, record: &RecordToApply) {
        let index = self.lane_index(lane);
        self.lanes[index].shard.apply(
            record.at.revision,
            record.part,
            &record.writes,
            &mut self.turn.outgoing,
        );
    }

    /// Tells the operation's core that a shard has applied its records. The message lets the
    /// watermark pass those records, so it is sent only after this turn's watch events (R11).
    pub fn report_applied(&mut self, op: ClaimId) {
        self.send_after_events(op.core, Message::Applied { op });
    }
}

/// If `keys` exceed `limit`, returns how many of them one operation deletes. The limit is soft: the
/// count includes the first key that exceeds it. Returns `None` if all keys fit.
pub fn first_keys<'a>(keys: impl Iterator<Item = &'a [u8]>, limit: KeyLimit) -> Option<usize> {
    let mut bytes = 0;
    for (index, key) in keys.enumerate() {
        bytes += key.len();
        if index == limit.keys || bytes > limit.bytes {
            return Some(index + 1);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS_MAX: usize = 3;
    const KEY_BYTES_MAX: usize = 1000;

    #[test]
    fn an_operation_deletes_a_limited_number_of_keys_and_bytes() {
        let count = |lens: &[usize]| {
            let keys: Vec<Vec<u8>> = lens.iter().map(|len| vec![7; *len]).collect();
            first_keys(
                keys.iter().map(AsRef::as_ref),
                KeyLimit { keys: KEYS_MAX, bytes: KEY_BYTES_MAX },
            )
        };
        assert_eq!(count(&[]), None);
        assert_eq!(count(&[1; KEYS_MAX]), None);
        assert_eq!(count(&[1; KEYS_MAX + 2]), Some(KEYS_MAX + 1));
        assert_eq!(count(&[KEY_BYTES_MAX - 1, 1]), None);
        assert_eq!(count(&[KEY_BYTES_MAX, 1, 1]), Some(2));
        assert_eq!(count(&[KEY_BYTES_MAX + 1]), Some(1));
    }
}
