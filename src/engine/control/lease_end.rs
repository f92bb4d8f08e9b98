//! On the coordinator: ends leases and deletes their keys (R9). The leases that wait for their end, at most
//! [`LEASES_MAX`], do so in one operation over all shards:
//!
//! ```text
//! Leases   latch the leases in all shards, so that no more keys can be attached to them
//! Ask      ask all shards for their keys, and log the end of the leases without keys
//!          (if there are too many keys, the last leases wait for the next operation)
//! Keys     latch the keys of the others, ask for them again, and log their deletion in one entry
//! ```
//!
//! A lease gets here by `take_expired`, which each turn calls, or by `revoke`. None expires during the alarm `CORRUPT`, or
//! while the cluster follows another one.
//!
//! Unless they are very many, all keys of a lease are deleted in one revision, which belongs to this lease alone. The end of a
//! lease without keys takes no revision. A client can end a lease only if it may write all its keys,
//! which is checked when the keys are known.
//!
//! There is one such operation at a time. Leases whose end is requested meanwhile wait for the next
//! one. A lease with very many keys takes several operations: each deletes the first of them, and the
//! last one ends the lease. So a turn never has much of this work.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::records::{ControlRecords, OnEffect};
use crate::auth::{self, Forbidden};
use crate::engine::operations::claims::{ClaimStep, Claims};
use crate::engine::operations::{ClaimResult, Installing, Want};
use crate::engine::reads::all_shards::OperationProgress;
use crate::engine::{Core, Effects, Origin};
use crate::keys::{KeyRange, LaneId, LeaseId};
use crate::lease;
use crate::redo::{self, Change, Control, Record, Write};
use crate::request::{Answer, Error, Reply};
use crate::route::{Claim, ClaimId};
use crate::txn::Refusal;

/// How many leases can end in one operation.
const LEASES_MAX: usize = 256;

/// About how many keys of a lease one operation deletes. To delete a million in one turn took 2.5 s, which
/// cost the leader its leadership. Small in tests, so that some leases need several operations.
const KEYS_MAX: usize = if cfg!(any(test, feature = "sim")) { 3 } else { 100_000 };

/// About how many bytes these keys can have.
const KEY_BYTES_MAX: usize = if cfg!(any(test, feature = "sim")) { 128 << 10 } else { 16 << 20 };

/// A client that revokes a lease.
pub struct Revoker {
    pub origin: Origin,
    /// Keys that the client may not write. If the lease has one of them, it does not end.
    pub forbidden: Arc<Forbidden>,
    /// Whether a part of the keys is deleted. Then the lease ends, whatever its other keys are.
    pub has_begun: bool,
}

/// When leases expire, and which must end, because they have expired or a client revokes them.
#[derive(Default)]
pub struct LeaseEnds {
    /// Expiry times of all leases, while this member leads.
    pub clock: lease::Clock,
    /// Whether all keys of leases are known. They are not if a block of the checkpoint with such
    /// keys is damaged.
    pub are_keys_known: bool,
    /// All leases that must end, each with the clients that have revoked it after it was added here.
    ending: BTreeMap<LeaseId, Vec<Revoker>>,
    /// Leases for the next operations, in order, with the client that revokes them; `None` if they
    /// have expired.
    waiting: VecDeque<(LeaseId, Option<Revoker>)>,
    /// Whether there is an operation, also if it waits until a move has ended.
    is_under_way: bool,
    operation: Option<LeaseEndOperation>,
    /// How many leases have expired.
    pub expired: u64,
}

/// Leases that end in one operation.
struct LeaseEndOperation {
    claims: Claims,
    leases: Vec<EndingLease>,
    /// The first `told` leases have all their keys. The others wait for the next operation.
    told: usize,
    /// Leases without keys whose end is being logged.
    keyless: Vec<EndingLease>,
    round: Round,
}

struct EndingLease {
    id: LeaseId,
    asked: Option<Revoker>,
    keys: Vec<Bytes>,
    /// Whether it may have more keys, which further operations delete.
    has_more: bool,
}

/// A step of the operation.
///
/// A transaction that attaches keys in several shards to a lease latches the lease only in the
/// first one. It may still be running when this operation has latched the lease in the other
/// shards. So no shard is asked for keys before the leases are latched in all shards.
#[derive(Clone, Copy)]
enum Round {
    /// Latch the leases in all shards.
    Leases,
    /// Latch nothing, and ask all shards for the keys of the leases.
    Ask,
    /// Latch these keys, and ask for them again, since some may have been deleted meanwhile.
    Keys,
}

impl LeaseEndOperation {
    /// Adds the keys that one shard has returned for the first leases.
    fn add_keys(&mut self, keys: Vec<Vec<Bytes>>) {
        self.told = self.told.min(keys.len());
        for (lease, mut keys) in self.leases.iter_mut().zip(keys) {
            lease.keys.append(&mut keys);
        }
    }

    /// Begins a round that asks for the keys of all leases. Keys that were returned before are
    /// forgotten.
    fn ask(&mut self, round: Round) -> Want {
        self.round = round;
        self.told = self.leases.len();
        self.leases.iter_mut().for_each(|lease| lease.keys.clear());
        Want::KeysOf(self.leases.iter().map(|lease| lease.id).collect())
    }
}

impl EndingLease {
    /// Keeps only the keys that one operation deletes. Each shard has returned at least its part of them.
    fn keep_first_keys(&mut self) {
        self.keys.sort_unstable();
        if let Some(count) = first_keys(self.keys.iter().map(AsRef::as_ref)) {
            self.keys.truncate(count);
            self.has_more = true;
        }
    }

    fn is_keyless(&self) -> bool {
        self.keys.is_empty() && !self.has_more
    }
}

impl LeaseEnds {
    pub fn new(are_keys_known: bool) -> LeaseEnds {
        LeaseEnds { are_keys_known, ..LeaseEnds::default() }
    }

    /// Whether a lease has expired or is being revoked.
    pub fn is_ending(&self, lease: LeaseId) -> bool {
        self.ending.contains_key(&lease)
    }

    /// Whether any lease has expired or is being revoked.
    pub fn is_any_ending(&self) -> bool {
        !self.ending.is_empty()
    }

    /// Whether no operation that ends leases has begun.
    pub fn is_idle(&self) -> bool {
        self.operation.is_none()
    }

    /// The epoch has ended: forgets all leases, and the clients that wait.
    pub fn leave(&mut self) {
        self.ending.clear();
        self.waiting.clear();
        self.is_under_way = false;
        self.operation = None;
    }

    fn add(&mut self, lease: LeaseId, asked: Option<Revoker>) {
        self.ending.insert(lease, Vec::new());
        self.waiting.push_back((lease, asked));
    }

    /// Revokes a lease for a client.
    pub fn revoke(&mut self, core: &mut Core, by: Revoker, lease: LeaseId) {
        let origin = by.origin;
        if !core.control.leases.contains(lease) {
            return core.answer_state(origin, Err(Refusal::LeaseNotFound.into()));
        }
        if !self.are_keys_known {
            return core.answer_state(origin, Err(Error::Corrupt));
        }
        match self.ending.get_mut(&lease) {
            Some(later) => later.push(by),
            None => self.add(lease, Some(by)),
        }
    }

    /// Adds the leases that have expired. Returns whether the caller must begin an operation that
    /// ends leases, because some wait and there is none.
    pub fn take_expired(&mut self, core: &Core) -> bool {
        if !core.leads() || core.is_stopping() || self.is_under_way {
            return false;
        }
        // In a damaged store, some keys of the lease could be unknown.
        if self.are_keys_known && !core.control.alarms.keep_leases() {
            let room = LEASES_MAX.saturating_sub(self.waiting.len());
            for lease in self.clock.expired(core.now_ms(), room) {
                if !self.is_ending(lease) {
                    self.add(lease, None);
                    self.expired += 1;
                }
            }
        }
        self.is_under_way = !self.waiting.is_empty();
        self.is_under_way
    }

    /// Begins the operation: latches the leases that wait in all shards.
    pub fn begin(&mut self, core: &mut Core, fx: &mut Effects) {
        let waiting = &mut self.waiting;
        let count = waiting.len().min(LEASES_MAX);
        let ending = |(id, asked)| EndingLease { id, asked, keys: Vec::new(), has_more: false };
        let leases: Vec<EndingLease> = waiting.drain(..count).map(ending).collect();
        let revokes: Vec<LeaseId> = leases.iter().map(|lease| lease.id).collect();
        let steps =
            ClaimStep::for_all(core, &Claim { revokes, ..Claim::default() }, &Want::Latches);
        let mut claims = Claims::new(core, steps);
        claims.claim_next(core, fx);
        let (keyless, round) = (Vec::new(), Round::Leases);
        self.operation = Some(LeaseEndOperation { claims, leases, told: 0, keyless, round });
    }

    /// Whether `op` is the operation that ends leases.
    pub fn is_operation(&self, op: ClaimId) -> bool {
        self.operation.as_ref().is_some_and(|ending| ending.claims.op == op)
    }

    /// A shard has granted a claim of the operation.
    pub fn claimed(
        &mut self,
        core: &mut Core,
        records: &mut ControlRecords,
        result: ClaimResult,
        fx: &mut Effects,
    ) -> OperationProgress {
        let Some(ending) = &mut self.operation else { return OperationProgress::Waits };
        match result {
            ClaimResult::Latches => {}
            ClaimResult::Keys(keys) => ending.add_keys(keys),
            ClaimResult::WrongOwner(_) => unreachable!("no range moves while leases end"),
            ClaimResult::Reads(_) | ClaimResult::Corrupt => {
                unreachable!("only transactions read rows")
            }
        }
        self.next_claim(core, records, fx)
    }

    /// Makes the next claim. If all claims of a round are held, the shards have returned what they
    /// were asked for: begins the next round.
    fn next_claim(
        &mut self,
        core: &mut Core,
        records: &mut ControlRecords,
        fx: &mut Effects,
    ) -> OperationProgress {
        let Some(ending) = &mut self.operation else { return OperationProgress::Waits };
        if ending.claims.claim_next(core, fx) {
            return OperationProgress::Waits;
        }
        match ending.round {
            Round::Leases => {
                let want = ending.ask(Round::Ask);
                ending.claims.add(ClaimStep::for_all(core, &Claim::default(), &want));
                self.next_claim(core, records, fx)
            }
            Round::Ask | Round::Keys => {
                let left = ending.leases.split_off(ending.told);
                for EndingLease { id, asked, .. } in left.into_iter().rev() {
                    self.waiting.push_front((id, asked));
                }
                ending.leases.iter_mut().for_each(EndingLease::keep_first_keys);
                self.refuse_revokers(core);
                self.end_keyless(core, records, fx)
            }
        }
    }

    /// Removes leases from the operation if the client that revokes them may not write all their
    /// keys. The client's member has checked that before, but the keys may have changed since. Now
    /// all keys that the operation deletes are known, and no more can be attached.
    fn refuse_revokers(&mut self, core: &mut Core) {
        let Some(ending) = &mut self.operation else { return };
        let mut refused = Vec::new();
        ending.leases.retain(|lease| match (may_end(core, lease), &lease.asked) {
            (Err(refusal), Some(by)) => {
                refused.push((lease.id, by.origin, refusal));
                false
            }
            _ => true,
        });
        for (lease, origin, refusal) in refused {
            self.revocation_refused(core, lease, origin, refusal);
        }
    }

    /// Refuses to revoke a lease for one client. It ends nevertheless if it has expired, or if
    /// another client revokes it, too.
    fn revocation_refused(
        &mut self,
        core: &mut Core,
        lease: LeaseId,
        origin: Origin,
        refusal: auth::Refusal,
    ) {
        core.answer_state(origin, Err(refusal.into()));
        // If it has expired meanwhile, the clock must return it again.
        self.clock.retry(lease);
        for by in self.ending.remove(&lease).unwrap_or_default() {
            self.revoke(core, by, lease);
        }
    }

    /// Logs the end of the leases without keys, then continues with the others.
    fn end_keyless(
        &mut self,
        core: &mut Core,
        records: &mut ControlRecords,
        fx: &mut Effects,
    ) -> OperationProgress {
        let Some(ending) = &mut self.operation else { return OperationProgress::Waits };
        let leases = std::mem::take(&mut ending.leases).into_iter();
        (ending.keyless, ending.leases) = leases.partition(EndingLease::is_keyless);
        if ending.keyless.is_empty() {
            return self.end_others(core, records, fx);
        }
        let keyless: Vec<LeaseId> = ending.keyless.iter().map(|lease| lease.id).collect();
        records.log_lease_ends(core, &keyless);
        OperationProgress::Waits
    }

    /// The end of the leases without keys is in effect on all cores.
    pub fn keyless_ended(
        &mut self,
        core: &mut Core,
        records: &mut ControlRecords,
        fx: &mut Effects,
    ) -> OperationProgress {
        let Some(ending) = &mut self.operation else { return OperationProgress::Waits };
        let revision = core.order.watermark();
        for lease in std::mem::take(&mut ending.keyless) {
            if let Some(Revoker { origin, .. }) = lease.asked {
                core.respond(origin, Ok(Answer { revision, reply: Reply::Done }), fx);
            }
        }
        self.end_others(core, records, fx)
    }

    fn end_others(
        &mut self,
        core: &mut Core,
        records: &mut ControlRecords,
        fx: &mut Effects,
    ) -> OperationProgress {
        let Some(ending) = &mut self.operation else { return OperationProgress::Waits };
        if ending.leases.is_empty() {
            self.end(core, fx)
        } else if let Round::Keys = ending.round {
            let partly = ending.leases.iter().filter(|lease| lease.has_more);
            let partly: Vec<_> = partly.map(|lease| (lease.id, 1)).collect();
            if !partly.is_empty() {
                // The next leader must end them, too. It has no other reason, if clients revoke them.
                records.log(core, Control::Remaining(partly), OnEffect::Nothing);
            }
            let records = delete_keys(&mut ending.leases, &mut self.waiting, core);
            if records.is_empty() {
                return self.end(core, fx);
            }
            ending.claims.install(core, LaneId(0), records, fx);
            OperationProgress::Waits
        } else {
            let keys = ending.leases.iter_mut().flat_map(|lease| std::mem::take(&mut lease.keys));
            let keys = keys.collect();
            let want = ending.ask(Round::Keys);
            ending.claims.add(key_steps(core, keys, &want));
            self.next_claim(core, records, fx)
        }
    }

    /// A shard has installed the end of the leases. When all shards have, the operation ends.
    pub fn installed(&mut self, core: &mut Core, fx: &mut Effects) -> OperationProgress {
        let Some(ending) = &mut self.operation else { return OperationProgress::Waits };
        if ending.claims.installed(core) { self.end(core, fx) } else { OperationProgress::Waits }
    }

    fn end(&mut self, core: &mut Core, fx: &mut Effects) -> OperationProgress {
        if let Some(ending) = self.operation.take() {
            ending.claims.release(core, fx);
        }
        self.is_under_way = false;
        core.want_turn();
        OperationProgress::Ended
    }

    /// A lease was removed from the control state. Answers the other clients that revoke it. From
    /// now on its number can be granted again.
    pub fn gone(&mut self, core: &mut Core, lease: LeaseId) {
        self.clock.revoke(lease);
        for by in self.ending.remove(&lease).unwrap_or_default() {
            core.answer_state(by.origin, Err(Error::Refused(Refusal::LeaseNotFound)));
        }
    }
}

/// Whether the client that revokes a lease may write its keys. All clients may revoke a lease
/// without keys, and a lease that has expired always ends.
fn may_end(core: &Core, lease: &EndingLease) -> Result<(), auth::Refusal> {
    match &lease.asked {
        Some(Revoker { origin, forbidden, has_begun: false }) if !lease.keys.is_empty() => {
            core.control.auth.admit(origin.id.permit)?;
            forbidden.check(&lease.keys)
        }
        _ => Ok(()),
    }
}

/// Claims for `keys` in ascending order: in each range of the range map, everything from the first
/// to the last of these keys.
fn key_steps(core: &Core, mut keys: Vec<Bytes>, want: &Want) -> Vec<ClaimStep> {
    keys.sort_unstable();
    let mut steps: Vec<ClaimStep> = Vec::new();
    let mut rest = &keys[..];
    for (piece, lane) in core.control.map.pieces(&KeyRange::all()) {
        let (inside, behind) = rest.split_at(rest.partition_point(|key| piece.contains(key)));
        rest = behind;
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

/// The leases and their keys are latched in all shards: logs their end. Leases that may have more keys
/// are added to `waiting`.
fn delete_keys(
    leases: &mut Vec<EndingLease>,
    waiting: &mut VecDeque<(LeaseId, Option<Revoker>)>,
    core: &mut Core,
) -> Vec<Installing> {
    let mut records = Vec::new();
    for EndingLease { id, asked, keys, has_more } in std::mem::take(leases) {
        if has_more {
            if !keys.is_empty() {
                records.push(log_deletion(core, keys, None));
            }
            waiting.push_back((id, asked.map(|by| Revoker { has_begun: true, ..by })));
            continue;
        }
        let record = log_deletion(core, keys, Some(id));
        if let Some(Revoker { origin, .. }) = asked {
            let answer = Ok(Answer { revision: record.at, reply: Reply::Done });
            core.respond_at(record.at, origin, answer);
        }
        records.push(record);
    }
    records
}

/// How many of `keys` one operation deletes if they are too many for it.
pub fn first_keys<'a>(keys: impl Iterator<Item = &'a [u8]>) -> Option<usize> {
    let mut bytes = 0;
    let exceeds = |(before, key): (usize, &[u8])| {
        bytes += key.len();
        before == KEYS_MAX || bytes > KEY_BYTES_MAX
    };
    keys.enumerate().position(exceeds).map(|last| last + 1)
}

/// Logs the deletion of `keys` in a revision of its own, which also ends a lease.
fn log_deletion(core: &mut Core, keys: Vec<Bytes>, ends: Option<LeaseId>) -> Installing {
    let lane = LaneId(0);
    let at = core.order.take(lane);
    let writes = keys.into_iter().map(|key| Write { key, change: Change::Delete }).collect();
    let record = match ends {
        Some(lease) => Record::Revoke { at, lease, writes },
        None => Record::Write { revision: at, writes },
    };
    let release = core.release();
    let state = core.lane(lane);
    redo::encode(state.proposals.batch(), &record, release);
    state.add_revision(at, false);
    let (Record::Revoke { writes, .. } | Record::Write { writes, .. }) = record else {
        unreachable!("just made")
    };
    Installing { at, writes: (0..).zip(writes).collect(), ends, part: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operation_deletes_a_limited_number_of_keys_and_bytes() {
        let count = |lens: &[usize]| {
            let keys: Vec<Vec<u8>> = lens.iter().map(|len| vec![7; *len]).collect();
            first_keys(keys.iter().map(AsRef::as_ref))
        };
        assert_eq!(count(&[]), None);
        assert_eq!(count(&[1; KEYS_MAX]), None);
        assert_eq!(count(&[1; KEYS_MAX + 2]), Some(KEYS_MAX + 1));
        assert_eq!(count(&[KEY_BYTES_MAX - 1, 1]), None);
        assert_eq!(count(&[KEY_BYTES_MAX, 1, 1]), Some(2));
        assert_eq!(count(&[KEY_BYTES_MAX + 1]), Some(1));
    }
}
