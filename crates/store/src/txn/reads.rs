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
use super::{Footprint, Growth, Plan, Selection, TxnError, Verdicts};
use crate::mvcc::{Store, VersionRef};
use crate::redo::{CHUNK_BYTES, Chunk};
use crate::types::set::KeySet;
use crate::types::{KeyRange, Revision};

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
    /// Keys read more than once in the shards visited so far.
    repeated_keys: usize,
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
        store.scan_some(range, Revision::MAX, self.keys_left, &mut |row| {
            each(row.key);
            self.keys_left = self.keys_left.saturating_sub(1);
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
        let mut reads: Vec<_> = operations.into_iter().map(OperationRead::of).collect();
        // If any operation sorts by value, gather all values. The operations share their rows, and
        // a row without its value would sort as if the value were empty.
        if reads.iter().any(|read| read.request.sort_target() == SortTarget::Value) {
            reads.iter_mut().for_each(|read| read.request.keys_only = false);
        }
        (self.plan, self.reads) = (Some(plan), reads);
        // The second pass counts the repeated keys again.
        self.repeated_keys = 0;
        true
    }

    /// Reads from the next shard, whose latched key ranges are `owned`, sorted and disjoint. While
    /// [`TxnReads::has_unlisted`] is true, the caller must pass the same shard again, and `owned`
    /// is ignored.
    pub fn visit_shard(&mut self, store: &Store, owned: &[KeyRange]) {
        if self.has_unlisted() {
            return self.list(store);
        }
        self.repeated_keys += self.footprint.repeated_keys(store, owned, &self.state.limits);
        if self.repeated_keys > self.state.limits.txn_repeated_keys {
            return;
        }
        if let Some(plan) = &self.plan {
            self.growth.add(store, &plan.operations(&self.txn), owned, &self.state.limits);
            self.read(store, owned);
        } else {
            self.compare(store, owned);
        }
    }

    fn compare(&mut self, store: &Store, owned: &[KeyRange]) {
        for_each_compare(&self.txn, &mut |compare| {
            let keys = KeyRange::from_request(&compare.key, &compare.range_end);
            let verdict = self.verdicts.of(compare);
            for part in within(&keys, owned) {
                store.scan(&part, None, &mut |row| verdict.add(compare, &row));
            }
        });
    }

    fn read(&mut self, store: &Store, owned: &[KeyRange]) {
        let mut written = KeySet::default();
        self.bytes = 0;
        for (index, read) in self.reads.iter_mut().enumerate() {
            let (keys, at) = super::read_by(&read.request);
            // Skip compacted revisions. The transaction will be rejected.
            if at.is_none_or(|at| at >= self.state.compacted) {
                let parts = unwritten(&keys, at, &written);
                let parts: Vec<_> = parts.iter().flat_map(|part| within(part, owned)).collect();
                if read.is_listed {
                    parts.iter().for_each(|part| self.state.listed_ranges.add(part.clone()));
                    self.unlisted.extend(parts.into_iter().map(|part| (index, part)));
                } else {
                    read.add(
                        store,
                        &parts,
                        self.state.limits.txn_read_bytes.saturating_sub(self.bytes),
                        &self.state.limits,
                    );
                }
            }
            self.bytes += read.bytes;
            if read.writes {
                written.add(keys);
            }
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
        if self.repeated_keys > self.state.limits.txn_repeated_keys {
            return Some(TxnError::TooManyRepeatedReads);
        }
        if self.listed_bytes > self.state.limits.deleted_key_bytes {
            return Some(TxnError::RecordTooLarge);
        }
        (self.bytes > self.state.limits.txn_read_bytes).then_some(TxnError::ResponseTooLarge)
    }

    /// Returns the transaction, its chosen branches, and a state to run them on.
    ///
    /// # Panics
    /// If the branches have not been chosen yet.
    pub fn finish(self) -> (Arc<pb::TxnRequest>, Plan, GatheredState) {
        let TxnReads { txn, plan, reads, mut state, .. } = self;
        let (mut counts, mut written) = (Vec::new(), KeySet::default());
        for OperationRead { request, writes, count, rows, listed, .. } in reads {
            let (keys, at) = super::read_by(&request);
            state.add(at, rows);
            state.listed.extend(listed);
            if writes {
                written.add(keys);
            } else {
                counts.push((unwritten(&keys, at, &written), at, count));
            }
        }
        for (parts, at, count) in counts {
            let rows: usize = parts.iter().map(|part| state.within(part, at).count()).sum();
            state.omitted.push_back(count - rows as i64);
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
    fn add(&mut self, store: &Store, parts: &[KeyRange], bytes_max: usize, limits: &Limits) {
        if parts.is_empty() {
            return;
        }
        let (_, at) = super::read_by(&self.request);
        if !self.writes {
            self.count += parts.iter().map(|part| store.count(part, at) as i64).sum::<i64>();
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
        let mut selection = Selection::new(&self.request, bytes_max);
        let mut wants_more = before.iter().all(|(key, row)| selection.add(version((key, row))));
        for part in parts {
            if !wants_more {
                break;
            }
            store.scan(part, at, &mut |row| {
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
        if self.bytes <= limits.txn_read_bytes {
            self.rows.extend(rows.iter().map(owned_row));
        }
    }
}

/// The parts of `keys` that an operation must read from the shards, given the keys already
/// `written`.
fn unwritten(keys: &KeyRange, at: Option<Revision>, written: &KeySet) -> Vec<KeyRange> {
    if at.is_some() { vec![keys.clone()] } else { written.outside(keys) }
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
