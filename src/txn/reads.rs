//! What a transaction over several shards reads. The shards are asked one after the other, in ascending key order:
//!
//! ```text
//! first   each shard evaluates the compares for its keys; without compares, this is left out
//! then    it is known which branches run, and each shard adds the rows that their operations need
//! ```
//!
//! A shard gets the rows of the shards before it. So it knows how many rows a limit still allows, and only rows are
//! copied that can be in the answer.

use std::sync::Arc;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use pb::range_request::SortTarget;
use pb::request_op::Request;

use super::gathered::{Gathered, OwnedRow, version};
use super::{Footprint, Plan, REPEATED_KEYS_MAX, Refusal, Selection, Verdicts, deletes_too_much};
use crate::keys::set::KeySet;
use crate::keys::{KeyRange, Revision};
use crate::mvcc::{Store, VersionRef};

/// The largest size of these rows, except for keys without values. The next shard can have rows that replace those of
/// a sorted range, so this is more than [`ANSWER_BYTES_MAX`](super::ANSWER_BYTES_MAX). Small in tests.
pub const READ_BYTES_MAX: usize = if cfg!(any(test, feature = "sim")) { 1 << 20 } else { 64 << 20 };

/// The reads of one transaction, as far as its shards were asked.
#[derive(Clone, Default, Debug)]
pub struct TxnReads {
    txn: Arc<pb::TxnRequest>,
    /// What the shards have found for the compares.
    verdicts: Verdicts,
    /// The branches that run; `None` until all shards have evaluated the compares.
    plan: Option<Plan>,
    /// One for each operation of these branches, in the order of execution.
    reads: Vec<OperationRead>,
    /// The size of their rows.
    bytes: usize,
    /// The ranges and leases of all branches.
    pub footprint: Footprint,
    /// How many keys the ranges repeat in the shards that were asked.
    repeated_keys: usize,
    /// Revisions and leases of the shards. The rows are added at the end.
    pub state: Gathered,
}

/// The rows that one operation needs.
#[derive(Clone, Debug)]
struct OperationRead {
    /// Reads these rows. Their values are needed unless `keys_only` is set.
    request: pb::RangeRequest,
    /// Whether the operation writes all keys of the range. Then later operations do not need the rows.
    writes: bool,
    /// The number of keys in the range. Only counted for a range that is read.
    count: i64,
    rows: Vec<(Bytes, OwnedRow)>,
    bytes: usize,
    /// Number and bytes of the keys that the operation writes. When they are too many, the shards read no further.
    written_keys: usize,
    written_bytes: usize,
}

impl TxnReads {
    /// The reads of `txn`, which has this footprint.
    #[must_use]
    pub fn new(txn: pb::TxnRequest, footprint: Footprint) -> TxnReads {
        let state = Gathered { compacted: Revision::NEVER, ..Gathered::default() };
        let mut reads = TxnReads { txn: Arc::new(txn), footprint, state, ..TxnReads::default() };
        let mut compares = 0;
        for_each_compare(&reads.txn, &mut |_| compares += 1);
        if compares == 0 {
            reads.choose_branches();
        }
        reads
    }

    /// Must be called when all shards were asked. Returns whether they must be asked again, because only now it is
    /// known which branches run.
    pub fn choose_branches(&mut self) -> bool {
        if self.plan.is_some() {
            return false;
        }
        let plan = self.verdicts.choose(&self.txn);
        let operations = plan.operations(&self.txn);
        let mut reads: Vec<_> = operations.into_iter().map(OperationRead::of).collect();
        // A row without its value would be sorted as if the value was empty.
        if reads.iter().any(|read| read.request.sort_target() == SortTarget::Value) {
            reads.iter_mut().for_each(|read| read.request.keys_only = false);
        }
        (self.plan, self.reads) = (Some(plan), reads);
        // The shards count them again.
        self.repeated_keys = 0;
        true
    }

    /// Asks the next shard. `owned` are its keys that are latched: ascending ranges that do not overlap.
    pub fn ask(&mut self, store: &Store, owned: &[KeyRange]) {
        self.repeated_keys += self.footprint.repeated_keys(store, owned);
        if self.repeated_keys > REPEATED_KEYS_MAX {
            return;
        }
        if self.plan.is_some() {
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
        for read in &mut self.reads {
            let (keys, at) = super::read_by(&read.request);
            // A compacted revision cannot be read. The transaction will be refused.
            if at.is_none_or(|at| at >= self.state.compacted) {
                let parts: Vec<KeyRange> = within(&keys, owned).collect();
                let bytes_max = READ_BYTES_MAX.saturating_sub(self.bytes);
                read.add(store, &parts, &written, bytes_max, self.state.is_alone);
            }
            self.bytes += read.bytes;
            if read.writes {
                written.add(keys);
            }
        }
    }

    /// Why the transaction must be refused, if it must. Then some rows are missing.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        if self.repeated_keys > REPEATED_KEYS_MAX {
            return Some(Refusal::ReadsTooMuch);
        }
        let keys = self.reads.iter().map(|read| read.written_keys).sum();
        let bytes = self.reads.iter().map(|read| read.written_bytes).sum();
        if deletes_too_much(keys, bytes, self.state.is_alone) {
            return Some(Refusal::DeletesTooMuch);
        }
        (self.bytes > READ_BYTES_MAX).then_some(Refusal::TooLong)
    }

    /// The transaction, the branches that run, and a state on which they can run.
    ///
    /// # Panics
    /// If not all shards were asked.
    #[must_use]
    pub fn finish(self) -> (Arc<pb::TxnRequest>, Plan, Gathered) {
        let TxnReads { txn, plan, reads, mut state, .. } = self;
        let mut counts = Vec::new();
        for OperationRead { request, writes, count, rows, .. } in reads {
            let (keys, at) = super::read_by(&request);
            state.add(at, rows);
            if !writes {
                counts.push((keys, at, count));
            }
        }
        for (keys, at, count) in counts {
            let omitted = count - state.within(&keys, at).count() as i64;
            state.omitted.insert((keys, at), omitted);
        }
        (txn, plan.expect("all shards were asked"), state)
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
            Request::RequestTxn(_) => unreachable!("its operations are visited"),
        };
        let (rows, written_keys, written_bytes) = (Vec::new(), 0, 0);
        OperationRead { request, writes, count: 0, rows, bytes: 0, written_keys, written_bytes }
    }

    /// Adds the rows of the next shard. `parts` are its parts of the range. Earlier operations have written the keys in
    /// `written`.
    fn add(
        &mut self,
        store: &Store,
        parts: &[KeyRange],
        written: &KeySet,
        bytes_max: usize,
        is_alone: bool,
    ) {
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
        // Keys without values have a limit of their own.
        let is_counted = !self.writes || !self.request.keys_only;
        // If there is a limit, the rows of this shard can replace earlier ones.
        let mut before = Vec::new();
        if self.request.limit > 0 {
            (before, self.bytes) = (std::mem::take(&mut self.rows), 0);
        }
        let bytes_max = if is_counted { bytes_max } else { usize::MAX };
        let mut selection = Selection::new(&self.request, bytes_max);
        let mut goes_on = before.iter().all(|(key, row)| selection.add(version((key, row))));
        for part in parts {
            if !goes_on {
                break;
            }
            store.scan(part, at, &mut |row| {
                goes_on = at.is_none() && written.contains(row.key) || selection.add(row);
                if self.writes {
                    self.written_keys += 1;
                    self.written_bytes += row.key.len();
                    goes_on &= !deletes_too_much(self.written_keys, self.written_bytes, is_alone);
                }
                goes_on
            });
        }
        let mut rows = selection.into_rows();
        if self.request.keys_only {
            rows.iter_mut().for_each(|row| row.value = b"");
        }
        if is_counted {
            self.bytes += rows.iter().map(super::row_bytes).sum::<usize>();
        }
        if self.bytes <= READ_BYTES_MAX {
            self.rows.extend(rows.iter().map(owned_row));
        }
    }
}

/// Calls `each` with all compares, also those of nested transactions.
fn for_each_compare(txn: &pb::TxnRequest, each: &mut dyn FnMut(&pb::Compare)) {
    txn.compare.iter().for_each(&mut *each);
    for op in txn.success.iter().chain(&txn.failure) {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            for_each_compare(nested, each);
        }
    }
}

/// The parts of `range` that are in `owned`, which are ascending ranges that do not overlap. O(log owned + parts).
pub(super) fn within<'a>(
    range: &'a KeyRange,
    owned: &'a [KeyRange],
) -> impl Iterator<Item = KeyRange> + 'a {
    let is_before = |mine: &KeyRange| mine.end.as_ref().is_some_and(|end| *end <= range.start);
    let first = owned.partition_point(is_before);
    owned[first..].iter().map_while(|mine| mine.intersect(range))
}

fn owned_row(row: &VersionRef<'_>) -> (Bytes, OwnedRow) {
    let owned = OwnedRow {
        value: Bytes::copy_from_slice(row.value),
        create: row.create,
        modified: row.modified,
        version: row.version,
        lease: row.lease,
    };
    (Bytes::copy_from_slice(row.key), owned)
}
