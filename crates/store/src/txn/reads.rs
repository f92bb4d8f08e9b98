//! The read phase of a multi-shard transaction. It visits the shards in ascending key order, in two
//! passes:
//!
//! ```text
//! pass 1  each shard evaluates the compares on its keys (skipped if there are none)
//! pass 2  each shard adds the rows that the chosen branches need
//! ```
//!
//! Each shard receives the rows collected so far, so it knows how many more a limit allows and
//! copies only rows that can end up in the response. For a range deleted without `prev_kv`, a shard
//! only *lists* the keys, one chunk per visit, and is visited again until it is done (R12).

use std::collections::VecDeque;
use std::sync::Arc;

use crate::limits::Limits;
use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use pb::range_request::SortTarget;
use pb::request_op::Request;

use super::gathered_state::{GatheredState, OwnedRow, version};
use super::{Footprint, Growth, Plan, Selection, State as _, TxnError, Verdicts, WriteSet};
use crate::mvcc::{Store, VersionRef};
use crate::redo::{CHUNK_BYTES, Chunk};
use crate::types::{KeyRange, Revision};
use crate::work::Meter;

/// A transaction's reads from the shards visited so far.
#[derive(Clone, Default, Debug)]
pub struct TxnReads {
    txn: Arc<pb::TxnRequest>,
    verdicts: Verdicts,
    /// The chosen branches; `None` until all shards have evaluated the compares.
    plan: Option<Plan>,
    /// One per operation on those branches, in execution order.
    reads: Vec<OperationRead>,
    bytes: usize,
    pub footprint: Footprint,
    /// An empty set for the writes among `reads`.
    writes: WriteSet,
    /// The work in the shards visited so far, in keys.
    work_keys: usize,
    /// Deleted ranges whose keys the current shard has yet to list, each with its index in `reads`.
    unlisted: VecDeque<(usize, KeyRange)>,
    listed_bytes: usize,
    /// The revisions and leases collected from the shards. `finish` adds the rows.
    pub state: GatheredState,
    pub growth: Growth,
}

/// The rows that one operation needs.
#[derive(Clone, Debug)]
struct OperationRead {
    /// The range to read. Values are needed unless `keys_only` is set.
    request: pb::RangeRequest,
    /// Whether the operation writes every key in the range, so that later operations need not read
    /// them.
    writes: bool,
    /// Whether it deletes a range without `prev_kv`, and so needs only the keys.
    is_listed: bool,
    /// The tombstones of the listed keys. `None` unless the operation is a delete.
    listed: Option<Vec<Chunk>>,
    /// The number of keys in the range that no earlier operation writes. Counted only for reads.
    count: i64,
    rows: Vec<(Bytes, OwnedRow)>,
    bytes: usize,
}

/// Limits how many keys of a deleted range are listed in one step, to about one chunk.
pub struct Budget {
    keys_left: usize,
    bytes: usize,
}

impl Budget {
    pub fn new(limits: &Limits) -> Budget {
        Budget { keys_left: limits.chunk_writes, bytes: 0 }
    }

    /// Passes the live keys in `range` to `each`. If the budget runs out, returns the key to resume
    /// from.
    pub fn list(
        &mut self,
        store: &Store,
        range: &KeyRange,
        each: &mut dyn FnMut(&[u8]),
    ) -> Option<Vec<u8>> {
        if self.bytes >= CHUNK_BYTES {
            return Some(range.start.clone());
        }
        store.scan_within(range, Revision::MAX, &mut self.keys_left, &mut |row| {
            each(row.key);
            self.bytes += row.key.len();
            self.bytes < CHUNK_BYTES
        })
    }
}

impl TxnReads {
    pub fn new(txn: pb::TxnRequest, footprint: Footprint, limits: Limits) -> TxnReads {
        let state =
            GatheredState { compacted: Revision::NEVER, limits, ..GatheredState::default() };
        let mut reads = TxnReads { txn: Arc::new(txn), footprint, state, ..TxnReads::default() };
        let mut compares = 0;
        for_each_compare(&reads.txn, &mut |_| compares += 1);
        if compares == 0 {
            reads.choose_branches();
        }
        reads
    }

    /// Must be called after each pass. Returns true if the branches were only just chosen, so that
    /// a second pass is needed.
    pub fn choose_branches(&mut self) -> bool {
        if self.plan.is_some() {
            return false;
        }
        let plan = self.verdicts.choose(&self.txn);
        let operations = plan.operations(&self.txn);
        self.writes = WriteSet::for_operations(operations.iter().copied());
        let mut reads: Vec<_> = operations.into_iter().map(OperationRead::of).collect();
        // If any operation sorts by value, gather all values. The operations share their rows, and
        // a row without its value would sort as if the value were empty.
        if reads.iter().any(|read| read.request.sort_target() == SortTarget::Value) {
            reads.iter_mut().for_each(|read| read.request.keys_only = false);
        }
        (self.plan, self.reads) = (Some(plan), reads);
        true
    }

    /// Reads from the next shard, whose latched key ranges are `owned`, sorted and disjoint. While
    /// [`TxnReads::has_unlisted`] is true, the caller must pass the same shard again, and `owned`
    /// is ignored.
    pub fn visit_shard(&mut self, store: &Store, owned: &[KeyRange]) {
        if self.has_unlisted() {
            return self.list(store);
        }
        let meter = Meter::new(self.state.limits.txn_work_keys.saturating_sub(self.work_keys));
        if let Some(plan) = &self.plan {
            self.growth.add(store, &plan.operations(&self.txn), owned, &self.state.limits);
            self.read(store, owned, &meter);
        } else {
            self.compare(store, owned, &meter);
        }
        self.work_keys += meter.used();
    }

    fn compare(&mut self, store: &Store, owned: &[KeyRange], meter: &Meter) {
        for_each_compare(&self.txn, &mut |compare| {
            let keys = KeyRange::from_request(&compare.key, &compare.range_end);
            for part in within(&keys, owned) {
                let verdict = self.verdicts.of(compare);
                let mut add = |row| verdict.add_metered(compare, &row, meter);
                store.scan_metered(&part, None, meter, &mut add);
            }
        });
    }

    fn read(&mut self, store: &Store, owned: &[KeyRange], meter: &Meter) {
        // A read skips only the writes that replace or delete a key here. Otherwise writes to absent
        // keys would cut each later range into any number of parts.
        let (mut written, mut replaced) = (self.writes.clone(), self.writes.clone());
        let last_read = self.reads.iter().rposition(|read| !read.writes).unwrap_or(0);
        let (nothing, limits) = (WriteSet::default(), self.state.limits);
        self.bytes = 0;
        for (index, read) in self.reads.iter_mut().enumerate() {
            let (keys, at) = super::read_by(&read.request);
            let skipped = match at {
                _ if read.writes => &written,
                None => &replaced,
                Some(_) => &nothing,
            };
            let mut parts = Vec::new();
            // Skip compacted revisions. The transaction will be rejected.
            for here in
                within(&keys, owned).filter(|_| at.is_none_or(|at| at >= self.state.compacted))
            {
                parts.extend(skipped.outside(&here).take_while(|part| meter.seek(part)));
            }
            if read.writes && !parts.is_empty() {
                let pb::RangeRequest { key, range_end, .. } = &read.request;
                written.add(key, range_end);
                if index < last_read && parts.iter().any(|part| store.count(part, None) > 0) {
                    replaced.add(key, range_end);
                }
            }
            if read.is_listed {
                let ranges = parts.iter().cloned().map(|part| (part.start, part.end));
                self.state.listed_ranges.extend(ranges);
                self.unlisted.extend(parts.into_iter().map(|part| (index, part)));
            } else {
                let bytes_max = limits.txn_read_bytes.saturating_sub(self.bytes);
                read.add(store, &parts, bytes_max, &limits, meter);
            }
            self.bytes += read.bytes;
        }
        self.list(store);
    }

    /// Lists the next chunk of keys in deleted ranges.
    fn list(&mut self, store: &Store) {
        let mut budget = Budget::new(&self.state.limits);
        while let Some((index, range)) = self.unlisted.pop_front() {
            let mut chunk = Chunk::default();
            let next = budget.list(store, &range, &mut |key| chunk.delete(key));
            self.listed_bytes += chunk.bytes().len();
            if chunk.count() > 0 {
                self.reads[index].listed.get_or_insert_default().push(chunk);
            }
            if let Some(start) = next {
                return self.unlisted.push_front((index, KeyRange { start, end: range.end }));
            }
        }
    }

    /// Whether the current shard must be visited again in a later turn.
    pub fn has_unlisted(&self) -> bool {
        !self.unlisted.is_empty()
    }

    /// The limit that the transaction exceeded, if any. The rows are then incomplete.
    pub fn rejection(&self) -> Option<TxnError> {
        if self.work_keys > self.state.limits.txn_work_keys {
            return Some(TxnError::TooMuchWork);
        }
        if self.listed_bytes > self.state.limits.deleted_key_bytes {
            return Some(TxnError::RecordTooLarge);
        }
        (self.bytes > self.state.limits.txn_read_bytes).then_some(TxnError::ResponseTooLarge)
    }

    /// Returns the transaction, its chosen branches, and a state to run them on. The caller must
    /// [check](super::check) them with the same `meter`.
    ///
    /// # Panics
    /// If the branches have not been chosen yet.
    pub fn finish(self, meter: &Meter) -> (Arc<pb::TxnRequest>, Plan, GatheredState) {
        let TxnReads { txn, plan, mut reads, mut state, writes: mut written, .. } = self;
        for read in &mut reads {
            state.add(super::read_by(&read.request).1, std::mem::take(&mut read.rows));
            state.listed.extend(read.listed.take());
        }
        for OperationRead { request, writes, count, .. } in reads {
            if writes {
                written.add(&request.key, &request.range_end);
                continue;
            }
            let ((keys, at), mut rows) = (super::read_by(&request), 0);
            state.scan(&keys, at, meter, &mut |row| {
                rows += i64::from(at.is_some() || !written.contains(row.key));
                true
            });
            state.omitted.push_back(count - rows);
        }
        (txn, plan.expect("the branches were chosen"), state)
    }
}

impl OperationRead {
    fn of(operation: &Request) -> OperationRead {
        let read = |key: &Bytes, range_end: &Bytes, keys_only| {
            let (key, range_end) = (key.clone(), range_end.clone());
            pb::RangeRequest { key, range_end, keys_only, ..Default::default() }
        };
        let (request, writes) = match operation {
            Request::RequestRange(range) => (range.clone(), false),
            Request::RequestPut(put) => {
                (read(&put.key, &Bytes::new(), !put.prev_kv && !put.ignore_value), true)
            }
            Request::RequestDeleteRange(delete) => {
                (read(&delete.key, &delete.range_end, !delete.prev_kv), true)
            }
            Request::RequestTxn(_) => unreachable!("nested transactions are flattened"),
        };
        let is_listed = writes && request.keys_only && !request.range_end.is_empty();
        let listed = matches!(operation, Request::RequestDeleteRange(_)).then(Vec::new);
        OperationRead { request, writes, is_listed, listed, count: 0, rows: Vec::new(), bytes: 0 }
    }

    /// Adds the next shard's rows. `parts` is its share of the range, minus the keys that earlier
    /// operations write.
    fn add(
        &mut self,
        store: &Store,
        parts: &[KeyRange],
        bytes_max: usize,
        limits: &Limits,
        meter: &Meter,
    ) {
        if parts.is_empty() || meter.is_exhausted() {
            return;
        }
        let (_, at) = super::read_by(&self.request);
        if !self.writes {
            self.count +=
                parts.iter().map(|part| store.count_metered(part, at, meter) as i64).sum::<i64>();
        }
        if self.request.count_only {
            return;
        }
        // A write that needs no value reads a single key, which is exempt from the byte limit.
        let is_counted = !self.writes || !self.request.keys_only;
        // With a limit, this shard's rows can displace earlier ones.
        let mut before = Vec::new();
        if self.request.limit > 0 {
            (before, self.bytes) = (std::mem::take(&mut self.rows), 0);
        }
        let bytes_max = if is_counted { bytes_max } else { usize::MAX };
        let mut selection = Selection::new(&self.request, bytes_max, meter);
        let mut wants_more = before.iter().all(|(key, row)| selection.add(version((key, row))));
        for part in parts {
            if !wants_more {
                break;
            }
            store.scan_metered(part, at, meter, &mut |row| {
                wants_more = selection.add(row);
                wants_more
            });
        }
        let mut rows = selection.into_rows();
        if self.request.keys_only {
            rows.iter_mut().for_each(|row| row.value = b"");
        }
        if is_counted {
            self.bytes += rows.iter().map(super::row_bytes).sum::<usize>();
        }
        if self.bytes <= limits.txn_read_bytes
            && meter.bytes(rows.iter().map(super::row_bytes).sum())
        {
            self.rows.extend(rows.iter().map(owned_row));
        }
    }
}

/// Calls `each` on every compare, including those of nested transactions.
fn for_each_compare(txn: &pb::TxnRequest, each: &mut dyn FnMut(&pb::Compare)) {
    txn.compare.iter().for_each(&mut *each);
    for op in txn.success.iter().chain(&txn.failure) {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            for_each_compare(nested, each);
        }
    }
}

/// The intersection of `range` with `owned`, which must be sorted and disjoint. O(log owned +
/// parts).
pub(crate) fn within<'a>(
    range: &'a KeyRange,
    owned: &'a [KeyRange],
) -> impl Iterator<Item = KeyRange> + 'a {
    let is_before = |part: &KeyRange| part.end.as_ref().is_some_and(|end| *end <= range.start);
    let first = owned.partition_point(is_before);
    owned[first..].iter().map_while(|part| part.intersect(range))
}

fn owned_row(row: &VersionRef<'_>) -> (Bytes, OwnedRow) {
    row.verify();
    let owned = OwnedRow {
        value: Bytes::copy_from_slice(row.value),
        create: row.create,
        modified: row.modified,
        version: row.version,
        lease: row.lease,
    };
    (Bytes::copy_from_slice(row.key), owned)
}
