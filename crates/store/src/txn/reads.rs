//! The read phase of a transaction that has latched its keys, because they are in several shards or
//! too many for one turn. It visits the shards in ascending key order, in two passes:
//!
//! ```text
//! pass 1  each shard evaluates on its keys the compares that can still affect the branches
//! pass 2  each shard adds the rows that the chosen branches need
//! ```
//!
//! The first pass is skipped if there are no compares.
//!
//! Each shard receives the rows collected so far, so it knows how many more a limit allows and
//! copies only rows that can end up in the response. For a range deleted without `prev_kv`, a shard
//! copies no rows. It only lists the keys: it encodes their tombstones, one chunk per turn (R12).
//!
//! A *visit* is one pass in one shard. It pauses when it has done a turn's [work](crate::work), and
//! continues in the next turn. It also pauses at a row whose value must first be [read from the
//! disk](Store::read_value).
//!
//! A *range operation* is a `RequestRange`, even one of a single key. A deletion is not one.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use pb::range_request::SortTarget;
use pb::request_op::Request;

use super::compare::Compares;
use super::footprint::within;
use super::gathered_state::{GatheredState, OwnedRow};
use super::needed_values::NeededValues;
use super::range_request::{charge_deferred, deferred_rows, keys_of, revision_of};
use super::{Footprint, Growth, Plan, Selection, State as _, TxnError, Verdict, WriteSet};
use crate::limits::Limits;
use crate::mvcc::{Store, VERSION_BYTES, Value, VersionRef};
use crate::probe::probe_if;
use crate::redo::{CHUNK_BYTES, Chunk};
use crate::types::{KeyRange, Revision};
use crate::work::{BYTES_PER_KEY, Meter};

/// When a value must be read from the disk, a scan also requests the values of the next rows. It
/// looks ahead by at most this fraction (1/n) of a turn's work, which is 4 MiB in the server. The next
/// turn must be able to use all those values, because it drops the rest when it ends.
const PREFETCH_DIVISOR: usize = 8;

/// A transaction's reads from the shards visited so far.
///
/// Invariants:
/// - `reads` is empty until there is a `plan`.
/// - `bytes` and `rows` are the sums over the `reads` for which `is_in_totals` is true.
/// - A shard lists its deleted keys only after it has completed its other reads.
#[derive(Clone, Default, Debug)]
pub struct TxnReads {
    txn: Arc<pb::TxnRequest>,
    compares: Compares,
    /// The chosen branches; `None` until all shards have evaluated the compares.
    plan: Option<Plan>,
    /// One per operation on the chosen branches, in execution order.
    reads: Vec<OperationRead>,
    /// The size and the number of the rows in `reads` that may be part of the response.
    bytes: usize,
    rows: usize,
    pub footprint: Footprint,
    /// An empty set, prepared for the writes on the chosen branches. Each visit starts with clones
    /// of it, which is cheaper than preparing new sets.
    empty_write_set: WriteSet,
    /// The work so far, in keys.
    work_keys: usize,
    /// What the disk has been asked to read so far. That includes prefetched values that were never
    /// used, values that were read twice, and the gaps between values.
    disk_bytes: u64,
    /// The work since the last pause, in keys.
    turn_keys: usize,
    paused: Option<Visit>,
    /// Deleted ranges whose keys the current shard has yet to list, each with its index in `reads`.
    unlisted: VecDeque<(usize, KeyRange)>,
    /// See [`TxnReads::deletion_bytes`].
    deletion_bytes: usize,
    /// The caller updates `compacted`, `current`, `highest` and `leases` before each `visit_shard`.
    /// `finish` adds the rows.
    pub state: GatheredState,
    pub growth: Growth,
}

/// The progress of one pass in one shard.
#[derive(Clone, Debug, Default)]
struct Visit {
    /// The transaction's latched ranges in this shard.
    owned: Vec<KeyRange>,
    /// The number of compares or operations that have begun. The current one has the index
    /// `begun - 1`.
    begun: usize,
    /// The transaction's work before the current compare began, in keys.
    earlier_work_keys: usize,
    /// The keys that the current operation has yet to count.
    uncounted: VecDeque<KeyRange>,
    /// The keys that the current compare or operation has yet to read.
    unread: VecDeque<KeyRange>,
    /// The keys written by the operations that have begun. A later write to these keys does not
    /// read them from the shard again.
    written: WriteSet,
    /// The writes in `written` that replace or delete an existing key in this shard. A later range
    /// operation skips these keys. It need not skip the other writes, since they hide no row, and
    /// skipping them could split its range into very many subranges.
    replaced: WriteSet,
    /// The index in `reads` of the last range operation, or 0 if there is none. Only range
    /// operations use `replaced`, so the writes after this index are not added to it.
    last_read: usize,
}

/// The rows that one operation needs.
#[derive(Clone, Debug)]
struct OperationRead {
    /// The range to read. Values are needed unless `keys_only` is set.
    request: pb::RangeRequest,
    /// Whether the operation writes every key in the range, so that later operations need not read
    /// them.
    is_write: bool,
    /// Whether the operation deletes a range without `prev_kv`, and so needs only the keys.
    is_listed: bool,
    /// The tombstones of the listed keys. `None` unless the operation is a delete.
    listed: Option<Vec<Chunk>>,
    /// The number of keys in the range that no earlier operation writes. Only range operations
    /// count them.
    count: i64,
    /// How many more rows a [deferred](super::deferred) range is charged for.
    deferred_rows: usize,
    rows: Vec<(Bytes, OwnedRow)>,
    bytes: usize,
}

/// Limits the keys of deleted ranges that are listed without a pause, to about one chunk (R12).
pub struct Budget {
    keys_left: usize,
    /// The size of the keys listed so far.
    bytes: usize,
}

impl Budget {
    pub fn new(limits: &Limits) -> Budget {
        Budget { keys_left: limits.chunk_writes, bytes: 0 }
    }

    pub fn keys_left(&self) -> usize {
        self.keys_left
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
        let compares = Compares::of(&txn);
        let txn = Arc::new(txn);
        let mut reads = TxnReads { txn, compares, footprint, state, ..TxnReads::default() };
        if reads.compares.count() == 0 {
            reads.choose_branches();
        }
        reads
    }

    /// Chooses the branches, unless that is already done. Must be called after each pass. Returns
    /// true if this call has chosen them, so that a second pass is needed.
    pub fn choose_branches(&mut self) -> bool {
        if self.plan.is_some() {
            return false;
        }
        let plan = self.compares.verdicts.choose(&self.txn);
        let operations = plan.operations(&self.txn);
        self.empty_write_set = WriteSet::for_operations(operations.iter().copied());
        let mut reads: Vec<_> = operations.into_iter().map(OperationRead::of).collect();
        // If any operation sorts by value, gather all values. The operations share their rows, and
        // a row without its value would sort as if the value were empty.
        if reads.iter().any(|read| read.request.sort_target() == SortTarget::Value) {
            for read in &mut reads {
                read.request.keys_only = false;
            }
        }
        debug_assert!(self.reads.is_empty(), "rows were read before the branches were chosen");
        self.plan = Some(plan);
        self.reads = reads;
        true
    }

    /// The work of all visits so far, in keys.
    pub fn work_keys(&self) -> usize {
        self.work_keys
    }

    /// Reads from the next shard, whose latched key ranges are `owned`, sorted and disjoint. While
    /// [`TxnReads::is_paused`] is true, the caller must pass the same shard again in a later turn,
    /// and `owned` is ignored.
    pub fn visit_shard(&mut self, store: &Store, owned: &[KeyRange]) {
        let mut visit = match self.paused.take() {
            None if !self.unlisted.is_empty() => return self.list(store),
            None => self.begin_visit(store, owned),
            Some(visit) => {
                self.turn_keys = 0;
                visit
            }
        };
        let Limits { turn_work_keys, txn_work_keys, .. } = self.state.limits;
        // A range operation with a limit starts each turn by selecting again from the rows that it
        // has kept so far. The turn's budget is therefore at least the number of gathered rows.
        // With a smaller budget, that repeated work would take longer than reading new keys.
        let turn_keys = turn_work_keys.max(self.rows).saturating_sub(self.turn_keys);
        let meter = Meter::for_turn(turn_keys, txn_work_keys.saturating_sub(self.work_keys));
        let mut is_done = false;
        while !is_done && !meter.is_turn_over() && !store.has_missed() && self.rejection().is_none()
        {
            is_done = match self.plan {
                None => self.compare(store, &mut visit, &meter),
                Some(_) => self.read(store, &mut visit, &meter),
            };
        }
        self.work_keys += meter.used();
        self.turn_keys += meter.used();
        self.disk_bytes += store.missing_disk_bytes();
        probe_if("a transaction's reads continue in a later turn", !is_done);
        if is_done { self.list(store) } else { self.paused = Some(visit) }
    }

    fn begin_visit(&mut self, store: &Store, owned: &[KeyRange]) -> Visit {
        if let Some(plan) = &self.plan {
            self.growth.add(store, &plan.operations(&self.txn), owned, &self.state.limits);
        }
        Visit {
            owned: owned.to_vec(),
            written: self.empty_write_set.clone(),
            replaced: self.empty_write_set.clone(),
            last_read: self.reads.iter().rposition(|read| !read.is_write).unwrap_or(0),
            ..Visit::default()
        }
    }

    /// First pass: begins the next compare, or continues the current one. Returns whether the visit
    /// is done.
    fn compare(&mut self, store: &Store, visit: &mut Visit, meter: &Meter) -> bool {
        let work_keys = self.work_keys + meter.used();
        if visit.unread.is_empty() {
            if visit.begun == self.compares.count() {
                return true;
            }
            visit.begun += 1;
            visit.earlier_work_keys = work_keys;
            meter.keys(1);
            if !self.compares.is_needed(visit.begun - 1) {
                return false;
            }
        }
        // Any row can end a compare, so a prefetch may be wasted. It therefore reads only as much
        // as this compare has used so far.
        let prefetch_keys = self.prefetch_keys_max().min(work_keys - visit.earlier_work_keys);
        let (compare, verdict) = self.compares.get(visit.begun - 1);
        if let Some(range) = visit.unread.pop_front() {
            let mut add = |row| verdict.add_metered(compare, &row, meter);
            let needs_value = &|_: &VersionRef<'_>| super::compare::reads_value(compare);
            let needed = NeededValues { needs_value, rows_max: usize::MAX, prefetch_keys };
            if let Some(rest) = needed.scan(store, &range, None, meter, &mut add) {
                visit.unread.push_front(rest);
            }
        } else {
            let keys = KeyRange::from_request(&compare.key, &compare.range_end);
            visit.unread.extend(within(&keys, &visit.owned));
        }
        if *verdict == Verdict::Fails {
            visit.unread.clear();
        }
        if visit.unread.is_empty()
            && let Some(last) = visit.owned.last()
        {
            self.compares.settle(visit.begun - 1, last.end.as_deref());
        }
        false
    }

    fn prefetch_keys_max(&self) -> usize {
        self.state.limits.turn_work_keys / PREFETCH_DIVISOR
    }

    /// Second pass: begins the next operation, or continues the current one. Returns whether the
    /// visit is done.
    fn read(&mut self, store: &Store, visit: &mut Visit, meter: &Meter) -> bool {
        if visit.uncounted.is_empty() && visit.unread.is_empty() {
            if visit.begun == self.reads.len() {
                return true;
            }
            self.begin_read(store, visit, meter);
            return false;
        }
        let prefetch_keys = self.prefetch_keys_max();
        let read = &mut self.reads[visit.begun - 1];
        let at = revision_of(&read.request);
        if at.is_some_and(|at| at < self.state.compacted) {
            // The revision is compacted, so validation will reject the transaction.
            visit.uncounted.clear();
            visit.unread.clear();
        } else if let Some(range) = visit.uncounted.pop_front() {
            let (count, rest) = store.count_metered(&range, at, meter);
            read.count += count as i64;
            if let Some(rest) = rest {
                visit.uncounted.push_back(rest);
            }
        } else if read.request.count_only {
            read.charge(store, &mut visit.unread, meter);
        } else {
            let other_bytes = self.bytes - read.bytes;
            let other_rows = self.rows - read.rows_in_totals();
            let bytes_max = self.state.limits.txn_read_bytes.saturating_sub(other_bytes);
            read.add(store, &mut visit.unread, bytes_max, prefetch_keys, meter);
            self.bytes = other_bytes + read.bytes;
            self.rows = other_rows + read.rows_in_totals();
        }
        false
    }

    /// Finds the keys that the next operation needs in this shard.
    fn begin_read(&mut self, store: &Store, visit: &mut Visit, meter: &Meter) {
        let index = visit.begun;
        let nothing = WriteSet::default();
        let read = &self.reads[index];
        visit.begun += 1;
        meter.keys(1);
        let keys = keys_of(&read.request);
        let skipped = if read.is_write {
            &visit.written
        } else if revision_of(&read.request).is_none() {
            &visit.replaced
        } else {
            // A read at an old revision sees none of the transaction's writes.
            &nothing
        };
        let mut ranges = VecDeque::new();
        for here in within(&keys, &visit.owned) {
            for range in skipped.outside(&here) {
                if !meter.seek(&range) {
                    break;
                }
                ranges.push_back(range);
            }
        }
        if read.is_write && !ranges.is_empty() {
            let pb::RangeRequest { key, range_end, .. } = &read.request;
            visit.written.add(key, range_end);
            if index < visit.last_read && ranges.iter().any(|range| store.count(range, None) > 0) {
                visit.replaced.add(key, range_end);
            }
        }
        if read.is_listed {
            for range in ranges {
                self.state.listed_ranges.insert(range.start.clone(), range.end.clone());
                self.unlisted.push_back((index, range));
            }
            return;
        }
        if !read.is_write {
            visit.uncounted.clone_from(&ranges);
        }
        if !read.request.count_only || read.deferred_rows > 0 {
            visit.unread = ranges;
        }
    }

    /// Lists the next chunk of keys in deleted ranges.
    fn list(&mut self, store: &Store) {
        debug_assert!(self.paused.is_none(), "keys are listed before the shard's reads are done");
        let mut budget = Budget::new(&self.state.limits);
        while let Some((index, range)) = self.unlisted.pop_front() {
            let mut chunk = Chunk::default();
            let next = budget.list(store, &range, &mut |key| chunk.delete(key));
            self.deletion_bytes += 3 * chunk.bytes().len() + chunk.count() * VERSION_BYTES;
            if chunk.count() > 0 {
                self.reads[index].listed.get_or_insert_default().push(chunk);
            }
            if let Some(start) = next {
                return self.unlisted.push_front((index, KeyRange { start, end: range.end }));
            }
        }
    }

    /// Whether the current shard must be visited again in a later turn.
    pub fn is_paused(&self) -> bool {
        self.paused.is_some() || !self.unlisted.is_empty()
    }

    /// The memory that it takes to delete the keys listed so far: their tombstones, a copy of those in
    /// the log, and one version each with its key.
    pub fn deletion_bytes(&self) -> usize {
        self.deletion_bytes
    }

    /// The limit that the transaction exceeded, if any. The rows are then incomplete.
    pub fn rejection(&self) -> Option<TxnError> {
        // The two are not added, because the work includes the values that were used. A transaction
        // that wastes no reads thus has the same limit whichever of its values are in memory.
        let disk_keys = self.disk_bytes as usize / BYTES_PER_KEY;
        if self.work_keys.max(disk_keys) > self.state.limits.txn_work_keys {
            return Some(TxnError::TooMuchWork);
        }
        // The most rows that fit in a response, plus the extra row that each operation may read to
        // determine its `more` flag.
        let rows_max = super::RESPONSE_BYTES_MAX / super::ROW_BYTES + self.reads.len();
        if self.bytes > self.state.limits.txn_read_bytes || self.rows > rows_max {
            return Some(TxnError::ResponseTooLarge);
        }
        None
    }

    /// Returns the transaction, its chosen branches, and a state to run them on. The caller must
    /// [check](super::check) them with the same `meter`.
    ///
    /// # Panics
    /// If the branches have not been chosen yet.
    pub fn finish(self, meter: &Meter) -> (Arc<pb::TxnRequest>, Plan, GatheredState) {
        let TxnReads { txn, plan, mut reads, mut state, empty_write_set: mut written, .. } = self;
        for read in &mut reads {
            state.add(revision_of(&read.request), std::mem::take(&mut read.rows));
            if let Some(tombstones) = read.listed.take() {
                state.listed.push_back(tombstones);
            }
        }
        // For each range operation, find how many of its keys were counted but not gathered.
        for OperationRead { request, is_write, count, .. } in reads {
            if is_write {
                written.add(&request.key, &request.range_end);
                continue;
            }
            let keys = keys_of(&request);
            let at = revision_of(&request);
            let mut rows = 0;
            let is_written = written.filter(&keys, at, meter);
            state.scan(&keys, at, meter, &mut |row| {
                if !is_written(row.key) {
                    rows += 1;
                }
                true
            });
            state.omitted.push_back(count - rows);
        }
        (txn, plan.expect("the branches were chosen"), state)
    }
}

impl OperationRead {
    fn of(operation: &Request) -> OperationRead {
        let request = match operation {
            Request::RequestRange(range) => range.clone(),
            Request::RequestPut(put) => pb::RangeRequest {
                key: put.key.clone(),
                keys_only: !put.prev_kv && !put.ignore_value,
                ..Default::default()
            },
            Request::RequestDeleteRange(delete) => pb::RangeRequest {
                key: delete.key.clone(),
                range_end: delete.range_end.clone(),
                keys_only: !delete.prev_kv,
                ..Default::default()
            },
            Request::RequestTxn(_) => unreachable!("nested transactions are flattened"),
        };
        let is_delete = matches!(operation, Request::RequestDeleteRange(_));
        OperationRead {
            is_write: !matches!(operation, Request::RequestRange(_)),
            is_listed: is_delete && request.keys_only && !request.range_end.is_empty(),
            listed: if is_delete { Some(Vec::new()) } else { None },
            deferred_rows: deferred_rows(&request),
            request,
            count: 0,
            rows: Vec::new(),
            bytes: 0,
        }
    }

    /// Whether the rows are included in the totals `TxnReads::bytes` and `TxnReads::rows`, which
    /// are limited. A write that needs no value is exempt: it gathers at most one key, because the
    /// keys of a deleted range are listed instead.
    fn is_in_totals(&self) -> bool {
        !self.is_write || !self.request.keys_only
    }

    fn rows_in_totals(&self) -> usize {
        if self.is_in_totals() { self.rows.len() } else { 0 }
    }

    /// Charges the deferred rows in the first of `ranges` until the turn is over, and leaves the other
    /// keys in `ranges`. It needs no values.
    fn charge(&mut self, store: &Store, ranges: &mut VecDeque<KeyRange>, meter: &Meter) {
        let Some(range) = ranges.pop_front() else { return };
        let rest = store.scan_metered(&range, revision_of(&self.request), meter, &mut |row| {
            charge_deferred(&self.request, &range, &row, meter);
            self.deferred_rows -= 1;
            self.deferred_rows > 0
        });
        if self.deferred_rows == 0 {
            ranges.clear();
        } else if let Some(rest) = rest {
            ranges.push_front(rest);
        }
    }

    /// Adds rows from `ranges` until the turn is over, and leaves the unread keys in `ranges`. If
    /// the operation's rows would exceed `bytes_max`, the new rows are not copied. Their size is
    /// still added to `self.bytes`, so that [`TxnReads::rejection`] then rejects the transaction.
    fn add(
        &mut self,
        store: &Store,
        ranges: &mut VecDeque<KeyRange>,
        bytes_max: usize,
        prefetch_keys: usize,
        meter: &Meter,
    ) {
        // With a limit, new rows can displace those gathered earlier, so the selection starts again
        // from the earlier rows.
        let mut before = Vec::new();
        if self.request.limit > 0 {
            before = std::mem::take(&mut self.rows);
            self.bytes = 0;
        }
        let bytes_max = if self.is_in_totals() { bytes_max } else { usize::MAX };
        let mut selection = Selection::new(&self.request, bytes_max - self.bytes, meter);
        let mut wants_more = true;
        for (key, row) in &before {
            wants_more = selection.add(row.to_version(key));
            if !wants_more {
                break;
            }
        }
        let mut rest = None;
        let mut scanned = 0;
        let request = &self.request;
        let needs_value = |row: &VersionRef<'_>| {
            !request.keys_only && super::passes_filters(request, row.create, row.modified)
        };
        let rows_max = super::read_max(request);
        let needed = NeededValues { needs_value: &needs_value, rows_max, prefetch_keys };
        let can_continue = || !meter.is_turn_over() && !store.has_missed();
        while wants_more && scanned < ranges.len() && (scanned == 0 || can_continue()) {
            rest = needed.scan(store, &ranges[scanned], revision_of(request), meter, &mut |row| {
                wants_more = selection.add(row);
                wants_more
            });
            scanned += 1;
        }
        let mut rows = selection.into_rows();
        if self.request.keys_only {
            for row in &mut rows {
                row.value = Value::EMPTY;
            }
        }
        let bytes = rows.iter().map(super::row_bytes).sum();
        if self.is_in_totals() {
            self.bytes += bytes;
        }
        if self.bytes <= bytes_max && meter.bytes(bytes) {
            self.rows.extend(rows.iter().map(owned_row));
        }
        if wants_more {
            ranges.drain(..scanned);
        } else {
            ranges.clear();
        }
        if let Some(rest) = rest {
            ranges.push_front(rest);
        }
    }
}

fn owned_row(row: &VersionRef<'_>) -> (Bytes, OwnedRow) {
    let owned = OwnedRow {
        value: Bytes::copy_from_slice(row.value.bytes()),
        create: row.create,
        modified: row.modified,
        version: row.version,
        lease: row.lease,
    };
    (Bytes::copy_from_slice(row.key), owned)
}
