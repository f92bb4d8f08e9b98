//! Runs cross-shard transactions (R9), and transactions that read or delete too many keys for one
//! turn (R12). One shard after another gets a claim, which latches the keys and returns what the
//! transaction reads there (`txn::reads`). This core then evaluates the transaction and logs it
//! (`claims`).
//!
//! A range deletion is a write whose size is known only once its keys are listed. It reserves memory
//! as it lists them. It is rejected if it could never fit. If other deletions or the new versions use
//! the memory, it releases its latches and waits.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use cored_store::probe::probe;
use cored_store::txn::reads::TxnReads;
use cored_store::txn::{self, Footprint};
use cored_store::types::LaneId;
use cored_store::work::Meter;

use super::claims::{ClaimStep, Claims};
use crate::engine::core::{Core, waits};
use crate::engine::message::Origin;
use crate::engine::message::operations::{ClaimResult, Message, Want};
use crate::engine::requests::backpressure;
use crate::engine::requests::writes::{as_txn, delete_reply};
use crate::engine::turn::{Effects, WaitCause};
use crate::request::{Error, Reply, ReplyBody, Request};
use crate::route::{Claim, ClaimId};
use crate::shard::{WRITE_KEYS, has_range_delete};

/// The transactions that this core runs, because one of its lanes will log them.
///
/// Invariant: every ID in `paused` and `logged` is in `running`.
#[derive(Default)]
pub struct CrossShardTransactions {
    running: BTreeMap<ClaimId, CrossShardTransaction>,
    /// Transactions for which a shard has more keys to read or list. One of them advances per turn.
    paused: VecDeque<ClaimId>,
    /// Transactions whose records are logged but not yet applied.
    logged: BTreeSet<ClaimId>,
    /// The range deletions that wait for memory. The limit on the requests in flight bounds this queue.
    waiting_deletions: VecDeque<(Origin, Request)>,
}

struct CrossShardTransaction {
    claims: Claims,
    /// The claims, with their lanes, in ascending key order.
    shard_claims: Vec<(LaneId, Claim)>,
    /// The `shard_claims` that remain to be queried in the current pass over the shards. One pass
    /// evaluates the compares, if there are any. The next reads the rows for the chosen branches.
    left: std::vec::IntoIter<(LaneId, Claim)>,
    queried_lane: LaneId,
    origin: Origin,
    /// The original request, for restarting the transaction if keys have moved.
    request: Request,
    /// What the shards have read so far. It is moved into each claim, and comes back with the
    /// shard's reply.
    reads: Arc<TxnReads>,
    /// The memory that it has reserved for the keys that it deletes.
    deletion_bytes: u64,
}

impl CrossShardTransaction {
    fn send_claim(&mut self, core: &mut Core, lane: LaneId, claim: Claim, fx: &mut Effects) {
        let want = Want::Reads { client: self.origin, reads: std::mem::take(&mut self.reads) };
        self.queried_lane = lane;
        self.claims.claim(core, ClaimStep { lane, claim, want }, fx);
    }
}

impl CrossShardTransactions {
    pub fn is_empty(&self) -> bool {
        self.running.is_empty() && self.waiting_deletions.is_empty()
    }

    /// Called when this member steps down as leader. Drops all transactions.
    pub fn leave(&mut self, core: &Core) {
        let reserved_bytes = self.running.values().map(|running| running.deletion_bytes).sum();
        core.order.usage().memory.change_deleting_bytes(reserved_bytes, 0);
        *self = CrossShardTransactions::default();
    }

    pub fn begin(&mut self, core: &mut Core, origin: Origin, request: Request, fx: &mut Effects) {
        let can_delete = self.waiting_deletions.is_empty() && can_delete(core);
        if !can_delete && has_range_delete(&request) {
            probe("a deletion waits for memory");
            waits::begin(origin, WaitCause::Memory, fx);
            return self.waiting_deletions.push_back((origin, request));
        }
        self.start(core, origin, request, fx);
    }

    /// Raises the reservation of `op` to `bytes`. Returns false if the transaction has ended instead,
    /// because it is rejected or must wait.
    fn reserve(&mut self, core: &mut Core, op: ClaimId, bytes: u64, fx: &mut Effects) -> bool {
        let running = self.running.get_mut(&op).expect("a running operation");
        let before_bytes = std::mem::replace(&mut running.deletion_bytes, bytes);
        let memory = &core.order.usage().memory;
        memory.change_deleting_bytes(before_bytes, bytes);
        let bytes_max = memory.revision_bytes_max();
        if bytes == before_bytes || memory.deleting_bytes() <= bytes_max {
            return true;
        }
        if bytes > bytes_max {
            let error = backpressure::too_large(core);
            self.reject(core, op, error, fx);
        } else {
            let (origin, request) = self.end(core, op, fx);
            waits::begin(origin, WaitCause::Memory, fx);
            self.waiting_deletions.push_back((origin, request));
        }
        false
    }

    /// Starts a transaction, or sends it to another core if that core's lane must log it.
    fn start(&mut self, core: &mut Core, origin: Origin, request: Request, fx: &mut Effects) {
        // On a standby, reject a write now rather than in `execute`. Imports ignore latches, so the
        // last import could change keys that the transaction has read, and promote the standby. The
        // transaction would then be accepted with stale reads.
        if core.control.standby.is_active
            && let Some(error) = core.control.rejection(&request)
        {
            return core.respond(origin, Err(error), fx);
        }
        let txn = match &request {
            Request::Txn(txn) => txn.clone(),
            Request::DeleteRange(delete) => as_txn(delete.clone()),
            other => unreachable!("{other:?} does not write to several shards"),
        };
        let footprint = Footprint::of(&txn);
        core.turn.meter.spend(footprint.ranges.len(), 0);
        let shard_claims = claims_of(core, &footprint);
        let lowest = shard_claims.iter().map(|(lane, _)| *lane).min().unwrap_or(LaneId(0));
        let to = core.core_of(lowest);
        if to != core.id {
            // Ranges have moved since this core was chosen.
            probe("a transaction changes its core after a move");
            return core.post(to, Message::CrossShard { origin, request }, fx);
        }
        let claims = Claims::new(core);
        let op = claims.op;
        let left = shard_claims.clone().into_iter();
        let limits = origin.id.allowance.restrict(&txn, core.limits);
        let reads = Arc::new(TxnReads::new(txn, footprint, limits));
        let running = CrossShardTransaction {
            claims,
            shard_claims,
            left,
            queried_lane: lowest,
            origin,
            request,
            reads,
            deletion_bytes: 0,
        };
        self.running.insert(op, running);
        self.query_next(core, op, fx);
    }

    pub fn claimed(&mut self, core: &mut Core, op: ClaimId, result: ClaimResult, fx: &mut Effects) {
        match result {
            ClaimResult::Reads(reads) => {
                if let Some(rejection) = reads.rejection() {
                    return self.reject(core, op, rejection.into(), fx);
                }
                if !self.reserve(core, op, reads.deletion_bytes() as u64, fx) {
                    return;
                }
                let running = self.running.get_mut(&op).expect("a running operation");
                running.reads = reads;
                if running.reads.is_paused() {
                    self.paused.push_back(op);
                    return core.want_turn();
                }
            }
            ClaimResult::WrongOwner => {
                probe("a transaction restarts after a move");
                let (origin, request) = self.end(core, op, fx);
                return self.begin(core, origin, request, fx);
            }
            ClaimResult::Corrupt => return self.reject(core, op, Error::Corrupt, fx),
            ClaimResult::Latches
            | ClaimResult::Keys(_)
            | ClaimResult::Blocked(_)
            | ClaimResult::Withdrawn => {
                unreachable!("a transaction reads rows")
            }
        }
        self.query_next(core, op, fx);
    }

    /// Advances large reads and deletions by one step, and starts a waiting deletion if there is
    /// memory for it.
    pub fn proceed(&mut self, core: &mut Core, fx: &mut Effects) {
        if let Some(op) = self.paused.pop_front() {
            let running = self.running.get_mut(&op).expect("a running operation");
            // The keys are already latched, so the claim is empty.
            running.send_claim(core, running.queried_lane, Claim::default(), fx);
            core.want_turn_if(!self.paused.is_empty());
        }
        let mut applied = Vec::new();
        for op in &self.logged {
            let running = self.running.get_mut(op).expect("a running operation");
            let is_applied = running.claims.proceed(core, fx);
            if is_applied {
                applied.push(*op);
            }
        }
        for op in applied {
            self.end(core, op, fx);
        }
        if !self.waiting_deletions.is_empty()
            && can_delete(core)
            && let Some((origin, request)) = self.waiting_deletions.pop_front()
        {
            waits::end(origin, fx);
            // The deletion has already passed through the work queue, so start it without charging
            // this turn's budget.
            core.turn.meter.begin_timed_step();
            self.start(core, origin, request, fx);
            core.turn.meter.end_timed_step();
            core.want_turn();
        }
    }

    /// Counts a shard that has applied a transaction's record, and finishes the transaction after
    /// the last one.
    pub fn on_applied(&mut self, core: &mut Core, op: ClaimId, fx: &mut Effects) {
        let running = self.running.get_mut(&op).expect("a running operation");
        if running.claims.applied(core) {
            self.end(core, op, fx);
        }
    }

    /// Issues the next claim, which also fetches what the transaction reads in that shard. Executes
    /// the transaction once no shard remains.
    fn query_next(&mut self, core: &mut Core, op: ClaimId, fx: &mut Effects) {
        let running = self.running.get_mut(&op).expect("a running operation");
        if running.left.as_slice().is_empty() {
            let needs_another_pass = Arc::make_mut(&mut running.reads).choose_branches();
            if needs_another_pass {
                running.left = running.shard_claims.clone().into_iter();
            }
        }
        let Some((lane, claim)) = running.left.next() else {
            return self.execute(core, op, fx);
        };
        running.send_claim(core, lane, claim, fx);
    }

    /// Removes a transaction, releases its latches, and returns its request.
    fn end(&mut self, core: &mut Core, op: ClaimId, fx: &mut Effects) -> (Origin, Request) {
        let ended = self.running.remove(&op).expect("a running operation");
        debug_assert!(!self.paused.contains(&op), "a paused transaction has finished");
        self.logged.remove(&op);
        core.order.usage().memory.change_deleting_bytes(ended.deletion_bytes, 0);
        core.want_turn_if(!self.waiting_deletions.is_empty());
        ended.claims.release(core, fx);
        (ended.origin, ended.request)
    }

    fn reject(&mut self, core: &mut Core, op: ClaimId, error: Error, fx: &mut Effects) {
        let (origin, _) = self.end(core, op, fx);
        core.respond(origin, Err(error), fx);
    }

    /// Evaluates a transaction whose keys are latched and read in all shards, and logs its writes.
    fn execute(&mut self, core: &mut Core, op: ClaimId, fx: &mut Effects) {
        let running = self.running.get_mut(&op).expect("a running operation");
        let CrossShardTransaction { claims, origin, request, reads, .. } = running;
        let origin = *origin;
        let is_delete = matches!(request, Request::DeleteRange(_));
        let lane = claims.lowest_lane();
        let lane_index = core.lane_index(lane);
        let growth = std::mem::take(&mut Arc::make_mut(reads).growth);
        // The evaluation may use half of `txn_work_keys`, because sorting the largest allowed
        // response needs nearly that much. One turn can afford this, because visiting gathered rows
        // is several times as fast as scanning a shard.
        let meter = Meter::new(core.limits.txn_work_keys / 2);
        let (txn, plan, mut state) = Arc::unwrap_or_clone(std::mem::take(reads)).finish(&meter);
        // If the transaction fails or writes nothing, its reply waits for `seen`, the highest
        // revision that it may have read (R1).
        let seen = state.highest.max(state.current);
        let wrap = |body: ReplyBody| if is_delete { delete_reply(body) } else { body };
        if !core.lanes[lane_index].proposals.has_capacity() {
            return self.reject(core, op, Error::TooManyRequests, fx);
        }
        if growth.awaits_count() {
            let waiting = self.end(core, op, fx);
            return core.awaiting_counts.push(waiting);
        }
        let admitted = core.control.auth.admit(origin.id.permit);
        let rejected = core.control.rejection(request).or(admitted.err().map(Error::from));
        let checked = match rejected {
            Some(error) => Err(error),
            None => txn::check(&state, &txn, &plan, &meter, origin.id.allowance)
                .and_then(|()| growth.check(|bytes| core.order.usage().make_space(bytes)))
                .map_err(Error::from),
        };
        core.turn.meter.spend(meter.used(), 0);
        if let Err(error) = checked {
            self.end(core, op, fx);
            return core.respond_at(seen, origin, Err(error));
        }
        let mut taken = None;
        let mut take = || taken.insert(core.order.take_write(core.id)).revision;
        let mut executed = txn::execute(&mut state, &txn, &plan, &mut take);
        let Some(at) = taken else {
            txn::fill_headers(&mut executed.response, seen);
            let body = wrap(ReplyBody::Txn(executed.response));
            self.end(core, op, fx);
            return core.respond_at(seen, origin, Ok(Reply { revision: seen, body }));
        };
        let revision = at.revision;
        txn::fill_headers(&mut executed.response, revision.prev());
        let body = wrap(ReplyBody::Txn(executed.response));
        core.respond_at(revision, origin, Ok(Reply { revision, body }));
        core.charge_kept(lane_index, growth.kept_bytes);
        // Charge for at most one chunk. Later turns process the other chunks of a large revision.
        let written_keys = state.writes.writes().take(core.limits.chunk_writes).count();
        core.turn.meter.spend(written_keys * WRITE_KEYS, 0);
        claims.log(core, lane, vec![(at, state.writes)], fx);
        self.logged.insert(op);
    }
}

/// Whether a range deletion may begin: the running ones leave half of the memory, and the new versions
/// are within theirs. At shutdown, no further checkpoint may come.
fn can_delete(core: &Core) -> bool {
    let memory = &core.order.usage().memory;
    let has_room = memory.deleting_bytes() <= memory.revision_bytes_max() / 2;
    has_room && (!memory.holds_deletions() || core.is_stopping())
}

/// Splits a footprint (the key ranges and leases that a transaction may touch) into non-overlapping
/// claims in ascending key order, each with its lane. Consecutive ranges in one lane share a claim.
/// The first claim also latches the leases to which the transaction may attach keys.
fn claims_of(core: &Core, footprint: &Footprint) -> Vec<(LaneId, Claim)> {
    let mut shard_claims: Vec<(LaneId, Claim)> = Vec::new();
    for range in &footprint.ranges {
        for (subrange, lane) in core.control.map.split(range) {
            match shard_claims.last_mut() {
                Some((last, claim)) if *last == lane => claim.ranges.push(subrange),
                _ => {
                    shard_claims.push((lane, Claim { ranges: vec![subrange], ..Claim::default() }))
                }
            }
        }
    }
    if let Some((_, first)) = shard_claims.first_mut() {
        first.binds.clone_from(&footprint.leases);
    }
    shard_claims
}
