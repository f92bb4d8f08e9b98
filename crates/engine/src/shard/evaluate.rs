//! Evaluates a write request against the latest versions, producing changed keys, a redo record and
//! a reply. A rejected request changes nothing.
//!
//! A *redo record* holds the result of a write, and is logged in the shard's lane. A kept value
//! is an existing value that a put with `ignore_value` stores again.

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_store::lease;
use cored_store::limits::Limits;
use cored_store::mvcc::VersionRef;
use cored_store::redo::{self, Change, Write};
use cored_store::txn::Growth;
use cored_store::txn::reads::Budget;
use cored_store::txn::{self, Allowance, State, TxnError, cost};
use cored_store::types::{KeyRange, LeaseId, Position, Revision};
use cored_store::work::Meter;
use pb::request_op::Request as Op;

use super::{OutgoingEvents, Shard};
use crate::order::Usage;
use crate::request::{Error, ReplyBody, Request};

/// Writing one key costs as much time as visiting this many keys.
pub const WRITE_KEYS: usize = 4;

/// What evaluation needs besides the shard's keys.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    pub leases: &'a lease::Table,
    /// The store's size, to check a write against the quota.
    pub usage: &'a Usage,
    pub compacted: Revision,
    /// The latest revision that a client can know of: the watermark or the highest revision applied
    /// here, whichever is higher.
    pub current: Revision,
    /// The limits of this attempt to evaluate the request.
    pub allowance: Allowance,
}

/// The result of a request that was evaluated and not rejected.
#[derive(Debug)]
pub struct Outcome {
    pub body: ReplyBody,
    /// The request's position, if it wrote anything.
    pub at: Option<Position>,
    /// The total size of the kept values.
    pub kept_bytes: i64,
}

impl Shard {
    /// Writes one key. Calls `take` to allocate the position, and appends the redo record to
    /// `batch`.
    ///
    /// Returns `Ok(None)` if it needs a value that is [not in
    /// memory](cored_store::mvcc::Store::read_value) (R17), or the usage of a prefix that is [still
    /// being counted](Growth::awaits_count). In these cases and on error, nothing has changed and no
    /// position was taken.
    pub fn put(
        &mut self,
        put: &pb::PutRequest,
        context: Context<'_>,
        take: &mut dyn FnMut() -> Position,
        batch: &mut Vec<u8>,
        outgoing: &mut OutgoingEvents,
    ) -> Result<Option<Outcome>, TxnError> {
        self.sampler.record(&put.key);
        if put.lease != 0 || put.ignore_value || put.ignore_lease {
            txn::check_put(&ShardState::new(self, context), put)?;
        }
        let mut kept_bytes = 0;
        // The API has checked the request's own bytes against the quota. Only the shard knows the
        // size of a kept value, and how much a prefix with a limit grows.
        if put.ignore_value || self.store.has_limited_prefixes() {
            let growth = Growth::of_put(&self.store, put);
            if !context.allowance.may_keep(growth.kept_bytes as usize) {
                return Err(TxnError::RecordTooLarge);
            }
            if growth.awaits_count() {
                return Ok(None);
            }
            growth.check(|bytes| context.usage.make_space(bytes))?;
            kept_bytes = growth.kept_bytes;
        }
        let mut reply = pb::PutResponse::default();
        let mut kept = None;
        let mut lease = LeaseId(put.lease);
        if (put.prev_kv || put.ignore_value || put.ignore_lease)
            && let Some(before) = self.store.latest(&put.key)
        {
            if put.prev_kv || put.ignore_value {
                if put.prev_kv
                    && context.allowance.is_limited()
                    && txn::row_bytes(&before) > context.allowance.rows_bytes()
                {
                    return Err(TxnError::ResponseTooLarge);
                }
                let Some(kv) = self.store.read_with(before, |row| row.to_kv()) else {
                    return Ok(None);
                };
                if put.ignore_value {
                    kept = Some(kv.value.clone());
                }
                if put.prev_kv {
                    reply.prev_kv = Some(kv);
                }
            }
            if put.ignore_lease {
                lease = before.lease;
            }
        }
        let value = kept.as_ref().unwrap_or(&put.value);
        let at = take();
        let (create, version) = self.store.put((at.revision, 0), &put.key, value, lease);
        redo::begin_write(batch, at, 1);
        redo::put(batch, &put.key, value, create, version, lease);
        self.changed((at.revision, 0), &put.key, lease, outgoing);
        Ok(Some(Outcome { body: ReplyBody::Put(reply), at: Some(at), kept_bytes }))
    }

    /// The cost of the evaluations since the last call, in keys visited.
    pub fn take_work_keys(&mut self) -> usize {
        std::mem::take(&mut self.work_keys)
    }

    /// Whether a request could delete more keys than one turn can process (one chunk, R12). The
    /// deletions in all branches of a transaction are added up. Reads at most one chunk of keys,
    /// and adds that cost to [`Shard::take_work_keys`].
    pub fn has_large_delete(&mut self, request: &Request) -> bool {
        let mut budget = Budget::new(&self.limits);
        let mut exceeds = |delete: &pb::DeleteRangeRequest| {
            if delete.range_end.is_empty() {
                return false;
            }
            let keys = KeyRange::from_request(&delete.key, &delete.range_end);
            let unlisted = budget.list(&self.store, &keys, &mut |_| {});
            unlisted.is_some()
        };
        let is_large = match request {
            Request::DeleteRange(delete) => exceeds(delete),
            Request::Txn(txn) => any_delete(txn, &mut exceeds),
            _ => return false,
        };
        self.work_keys += self.limits.chunk_writes - budget.keys_left();
        is_large
    }

    /// Runs a transaction whose keys all belong to this shard. The arguments and results are as for
    /// [`Shard::put`].
    pub fn txn(
        &mut self,
        request: &pb::TxnRequest,
        context: Context<'_>,
        take: &mut dyn FnMut() -> Position,
        batch: &mut Vec<u8>,
        outgoing: &mut OutgoingEvents,
    ) -> Result<Option<Outcome>, Error> {
        let mut work_keys = 0;
        let state = ShardState::new(self, context);
        let plan = txn::plan_within(&state, request, context.allowance, &mut work_keys);
        self.work_keys += work_keys;
        // If a value is not in memory, the plan may be wrong, even if it is an error (R17).
        if self.store.has_missed() {
            return Ok(None);
        }
        let plan = plan?;
        let mut growth = Growth::default();
        if self.store.has_limited_prefixes() || !cost::kept_puts(request).is_empty() {
            growth.add(&self.store, &plan.operations(request), &[KeyRange::all()], &self.limits);
            if growth.awaits_count() {
                return Ok(None);
            }
            growth.check(|bytes| context.usage.make_space(bytes))?;
        }
        let mut view = ShardState::new(self, context);
        let kept_bytes = growth.kept_bytes;
        let mut taken = None;
        let mut take_revision = || {
            let at = take();
            taken = Some(at);
            at.revision
        };
        let mut executed = txn::execute(&mut view, request, &plan, &mut take_revision);
        let changed = view.changed;
        self.note_reads(request, executed.response.succeeded);
        let Some(at) = taken else {
            let gate = context.current.max(self.highest());
            txn::fill_headers(&mut executed.response, gate);
            return Ok(Some(Outcome {
                body: ReplyBody::Txn(executed.response),
                at: None,
                kept_bytes,
            }));
        };
        txn::fill_headers(&mut executed.response, at.revision.prev());
        self.work_keys += changed.len() * WRITE_KEYS;
        redo::begin_write(batch, at, changed.len());
        for (sub, write) in (0_u32..).zip(&changed) {
            self.sampler.record(&write.key);
            redo::write(batch, write);
            self.changed((at.revision, sub), &write.key, write.change.borrowed().lease(), outgoing);
        }
        Ok(Some(Outcome { body: ReplyBody::Txn(executed.response), at: Some(at), kept_bytes }))
    }

    /// Reports the range operations of the executed branch to the load sampler, so that the
    /// balancer also sees keys that are read mostly in transactions. Compares and the reads of
    /// nested transactions are not reported.
    fn note_reads(&mut self, request: &pb::TxnRequest, succeeded: bool) {
        let ops = if succeeded { &request.success } else { &request.failure };
        for op in ops {
            if let Some(Op::RequestRange(range)) = &op.request {
                self.sampler.record(&range.key);
            }
        }
    }
}

/// Whether a request deletes a non-empty key range, as opposed to a single key. For a transaction,
/// all branches count.
pub fn has_range_delete(request: &Request) -> bool {
    let mut is_range = |delete: &pb::DeleteRangeRequest| {
        delete.range_end == b"\0"[..] || delete.range_end > delete.key
    };
    match request {
        Request::DeleteRange(delete) => is_range(delete),
        Request::Txn(txn) => any_delete(txn, &mut is_range),
        _ => false,
    }
}

fn any_delete(txn: &pb::TxnRequest, test: &mut dyn FnMut(&pb::DeleteRangeRequest) -> bool) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Op::RequestDeleteRange(delete)) => test(delete),
        Some(Op::RequestTxn(nested)) => any_delete(nested, test),
        _ => false,
    })
}

/// A shard's latest state, as a transaction reads and changes it.
struct ShardState<'a, 'c> {
    shard: &'a mut Shard,
    context: Context<'c>,
    changed: Vec<Write>,
}

impl<'a, 'c> ShardState<'a, 'c> {
    fn new(shard: &'a mut Shard, context: Context<'c>) -> ShardState<'a, 'c> {
        ShardState { shard, context, changed: Vec::new() }
    }
}

impl State for ShardState<'_, '_> {
    fn limits(&self) -> &Limits {
        &self.shard.limits
    }

    fn get(&self, key: &[u8]) -> Option<VersionRef<'_>> {
        self.shard.store.latest(key)
    }

    fn read_value<'a>(&'a self, row: VersionRef<'a>) -> Option<VersionRef<'a>> {
        self.shard.store.read_value(row)
    }

    fn scan<'a>(
        &'a self,
        range: &'a KeyRange,
        at: Option<Revision>,
        meter: &Meter,
        visit: &mut dyn FnMut(VersionRef<'a>) -> bool,
    ) {
        self.shard.store.scan_metered(range, at, meter, visit);
    }

    fn meter_count(&self, range: &KeyRange, at: Option<Revision>, writes: usize, meter: &Meter) {
        // A count at the latest revision takes only a search or two, so it is not metered.
        if at.is_some() {
            self.shard.store.count_metered(range, at, meter);
            // A count at a past revision must undo the transaction's own writes too.
            meter.keys(if range.is_empty() || range.as_single().is_some() { 0 } else { writes });
        }
    }

    fn count(&mut self, range: &KeyRange, at: Option<Revision>) -> i64 {
        self.shard.store.count(range, at) as i64
    }

    fn has_lease(&self, lease: LeaseId) -> bool {
        self.context.leases.contains(lease)
    }

    fn compacted(&self) -> Revision {
        self.context.compacted
    }

    fn current(&self) -> Revision {
        self.context.current
    }

    fn put(&mut self, at: Revision, key: &Bytes, value: &Bytes, lease: LeaseId) {
        let sub = self.changed.len() as u32;
        let (create, version) = self.shard.store.put((at, sub), key, value, lease);
        let change = Change::Put { value: value.clone(), create, version, lease };
        self.changed.push(Write { key: key.clone(), change });
    }

    fn delete(&mut self, at: &mut dyn FnMut() -> Revision, range: &KeyRange) -> usize {
        let store = &mut self.shard.store;
        let first = self.changed.len();
        store.scan(range, None, &mut |row| {
            self.changed
                .push(Write { key: Bytes::copy_from_slice(row.key), change: Change::Delete });
            true
        });
        for (sub, deleted) in self.changed.iter().enumerate().skip(first) {
            store.delete((at(), sub as u32), &deleted.key);
        }
        self.changed.len() - first
    }
}
