//! Validates the operations on a transaction's chosen branches, before anything is modified. Also
//! measures the response and reads its values, so that execution cannot fail.
//!
//! A `path` lists the chosen branches (see [`Plan`]). A put keeps the key's existing value if it
//! has `ignore_value`, and its lease if it has `ignore_lease`.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;

use super::range_request::{
    charge_deferred, deferred_rows, is_sorted, keys_of, limit_of, revision_of,
};
use super::select::{Selection, row_bytes, sort_work};
use super::{
    Allowance, KEPT_BYTES_MAX, Plan, RESPONSE_BYTES_MAX, ROW_BYTES, State, TxnError, WriteSet,
    for_each_operation,
};
use crate::mvcc::VersionRef;
use crate::types::{KeyRange, LeaseId, Revision};
use crate::work::Meter;

/// Validates the operations on the chosen branches, and checks the size of their response and the
/// work of building it. Also reads the values that execution needs. If one was not in memory, even
/// `Ok` must be discarded (see `State::read_value`).
pub fn check(
    state: &impl State,
    txn: &pb::TxnRequest,
    plan: &Plan,
    meter: &Meter,
    allowance: Allowance,
) -> Result<(), TxnError> {
    check_work(meter)?;
    check_operations(state, txn, &plan.path, allowance)?;
    check_response(state, txn, &plan.path, meter, allowance.rows_bytes())
}

fn check_work(meter: &Meter) -> Result<(), TxnError> {
    if meter.is_exhausted() { Err(TxnError::TooMuchWork) } else { Ok(()) }
}

/// Checks that the put's lease exists, and that its key exists if `ignore_value` or `ignore_lease`
/// is set.
pub fn check_put(state: &impl State, put: &pb::PutRequest) -> Result<(), TxnError> {
    let lease = LeaseId(put.lease);
    if lease.is_some() && !state.has_lease(lease) {
        return Err(TxnError::LeaseNotFound);
    }
    if (put.ignore_value || put.ignore_lease) && state.get(&put.key).is_none() {
        return Err(TxnError::KeyNotFound);
    }
    Ok(())
}

/// Validates the operations on the chosen branches against the state before the transaction. Also
/// reads the values that `ignore_value` keeps, and checks their total size.
fn check_operations(
    state: &impl State,
    txn: &pb::TxnRequest,
    path: &[bool],
    allowance: Allowance,
) -> Result<(), TxnError> {
    let mut deleted = LazyCell::new(|| WriteSet::for_txn(txn));
    let mut kept_bytes = 0;
    let mut largest_bytes = 0;
    for_each_operation(txn, &mut path.iter(), &mut |request| match request {
        Request::RequestPut(put) => {
            check_put(state, put)?;
            if put.ignore_value {
                let bytes = state.get(&put.key).map_or(0, |row| row.value.len());
                kept_bytes += bytes;
                largest_bytes = largest_bytes.max(bytes);
                // The largest value is exempt, so that one value of any size can be kept.
                if kept_bytes - largest_bytes > KEPT_BYTES_MAX || !allowance.may_keep(kept_bytes) {
                    return Err(TxnError::RecordTooLarge);
                }
                // Execution needs the existing value.
                if let Some(row) = state.get(&put.key) {
                    state.read_value(row);
                }
            }
            // `has_duplicates` rejects most puts of a key that the transaction also deletes. As in
            // etcd, it ignores a deletion whose `range_end` is "\0". A put can therefore follow
            // such a deletion of its key, and then has no value or lease to keep.
            let keeps = put.ignore_value || put.ignore_lease;
            if keeps && deleted.contains(&put.key) { Err(TxnError::KeyNotFound) } else { Ok(()) }
        }
        Request::RequestDeleteRange(delete) => {
            deleted.add(&delete.key, &delete.range_end);
            Ok(())
        }
        Request::RequestRange(range) => check_revision(state, range.revision),
        Request::RequestTxn(_) => unreachable!("nested transactions are flattened"),
    })
}

/// Checks that a transaction can read at `revision`; 0 means latest. As in etcd, a negative
/// revision is checked against the compaction revision like any other, although it means latest in
/// a standalone range request.
pub fn check_revision(state: &impl State, revision: i64) -> Result<(), TxnError> {
    if revision == 0 {
        Ok(())
    } else if Revision(revision) > state.current() {
        Err(TxnError::FutureRevision)
    } else if Revision(revision) < state.compacted() {
        Err(TxnError::Compacted)
    } else {
        Ok(())
    }
}

/// Checks the size of the response, and the work of reading it, before it is built.
fn check_response(
    state: &impl State,
    txn: &pb::TxnRequest,
    path: &[bool],
    meter: &Meter,
    bytes_max: usize,
) -> Result<(), TxnError> {
    let mut may_have_rows = false;
    for_each_operation(txn, &mut path.iter(), &mut |request| {
        may_have_rows |= match request {
            Request::RequestPut(put) => put.prev_kv,
            _ => true,
        };
        Ok(())
    })?;
    if !may_have_rows {
        return Ok(());
    }
    let mut dry_run = DryRun {
        state,
        meter,
        size: ResponseSize { bytes: 0, bytes_max },
        written: WriteSet::for_txn(txn),
        puts: Puts::default(),
        single_writes: 0,
        range_deleted_keys_max: 0,
    };
    for_each_operation(txn, &mut path.iter(), &mut |request| {
        match request {
            Request::RequestRange(range) => dry_run.range(range),
            Request::RequestDeleteRange(delete) => dry_run.delete(delete),
            Request::RequestPut(put) => dry_run.put(put),
            Request::RequestTxn(_) => unreachable!("nested transactions are flattened"),
        }
        if dry_run.size.bytes > bytes_max {
            return Err(TxnError::ResponseTooLarge);
        }
        check_work(meter)
    })
}

/// Performs a transaction's reads without its writes, to measure the response and read its values.
struct DryRun<'a, S> {
    state: &'a S,
    meter: &'a Meter,
    size: ResponseSize,
    /// The keys that earlier operations write. A dry run does not modify `state`, so later
    /// operations must skip the outdated rows that it has for these keys.
    written: WriteSet,
    /// The new rows of the puts so far.
    puts: Puts,
    /// The number of puts and single-key deletions so far.
    single_writes: usize,
    /// Upper bound on the keys that the deletions of ranges have removed so far.
    range_deleted_keys_max: usize,
}

impl<S: State> DryRun<'_, S> {
    fn range(&mut self, request: &pb::RangeRequest) {
        let DryRun { state, meter, .. } = *self;
        let keys = keys_of(request);
        let at = revision_of(request);
        state.meter_count(&keys, at, self.single_writes + self.range_deleted_keys_max, meter);
        if !request.count_only {
            let mut selection = Selection::new(request, RESPONSE_BYTES_MAX, meter);
            let is_written = self.written.filter(&keys, at, meter);
            state.scan(&keys, at, meter, &mut |row| {
                if is_written(row.key) {
                    return true;
                }
                // If a value is not in memory, continue the scan, so that this attempt requests the
                // other values too (R17).
                selection.read_and_add(state, row).unwrap_or(true)
            });
            let (rows, _more) = selection.into_response();
            for row in rows {
                self.size.add_and_read(state, row);
            }
        }
        let mut rows_left = deferred_rows(request);
        if rows_left > 0 {
            state.scan(&keys, at, meter, &mut |row| {
                charge_deferred(request, &keys, &row, meter);
                rows_left -= 1;
                rows_left > 0
            });
        }
        self.size.bytes += self.puts.bytes_in(request, &keys, meter);
    }

    fn delete(&mut self, delete: &pb::DeleteRangeRequest) {
        let DryRun { state, meter, .. } = *self;
        if delete.prev_kv {
            let keys = KeyRange::from_request(&delete.key, &delete.range_end);
            for range in self.written.outside(&keys) {
                state.scan(&range, None, meter, &mut |row| self.size.add_and_read(state, row));
            }
        }
        self.written.add(&delete.key, &delete.range_end);
        if delete.range_end.is_empty() {
            self.single_writes += 1;
        } else {
            // On a single shard, all of a transaction's range deletions together remove at most one
            // chunk of keys, so the bound is set rather than added to. A transaction that may
            // delete more takes latches (R12) and runs on a `GatheredState`, which ignores this
            // bound.
            self.range_deleted_keys_max = state.limits().chunk_writes;
        }
    }

    fn put(&mut self, put: &pb::PutRequest) {
        self.single_writes += 1;
        let mut value_bytes = put.value.len();
        if (put.prev_kv || put.ignore_value)
            && let Some(previous) = self.state.get(&put.key)
        {
            if put.ignore_value {
                value_bytes = previous.value.len();
            }
            if put.prev_kv && !self.written.contains(&put.key) {
                self.size.add_and_read(self.state, previous);
            }
        }
        self.written.add(&put.key, b"");
        self.puts.value_bytes.insert(put.key.clone(), value_bytes);
    }
}

struct ResponseSize {
    bytes: usize,
    bytes_max: usize,
}

impl ResponseSize {
    /// Counts `row` and reads its value. Beyond `bytes_max`, reads nothing and returns false.
    fn add_and_read(&mut self, state: &impl State, row: VersionRef<'_>) -> bool {
        self.bytes += row_bytes(&row);
        if self.bytes > self.bytes_max {
            return false;
        }
        state.read_value(row);
        true
    }
}

/// The rows that a transaction writes and can read back. They must count toward the response size,
/// or a small request could produce a huge response.
#[derive(Default)]
struct Puts {
    /// The size of each key's new value.
    value_bytes: BTreeMap<Bytes, usize>,
}

impl Puts {
    /// Upper bound on the bytes that these rows add to the response of `request`. Also charges
    /// `meter` for reading and sorting them.
    fn bytes_in(&self, request: &pb::RangeRequest, keys: &KeyRange, meter: &Meter) -> usize {
        if keys.is_empty() || self.value_bytes.is_empty() {
            return 0;
        }

        let rows = self.value_bytes.range::<[u8], _>(keys.bounds());
        let count = rows.clone().count();
        meter.keys(count);
        // A read at an old revision does not see these rows.
        if request.revision > 0 {
            return 0;
        }
        if request.count_only {
            if !request.keys_only {
                let deferred = rows.take(deferred_rows(request));
                meter.bytes(deferred.map(|(_, value_bytes)| value_bytes).sum());
            }
            return 0;
        }
        if is_sorted(request) {
            let bytes = rows.clone().map(|(key, value_bytes)| ROW_BYTES + key.len() + value_bytes);
            meter.bytes(sort_work(bytes.sum(), count + 1));
        }
        let bytes = |(key, value_bytes): (&Bytes, &usize)| {
            ROW_BYTES + key.len() + if request.keys_only { 0 } else { *value_bytes }
        };
        // For an upper bound, assume that the limit selects the largest rows.
        let mut sizes: Vec<usize> = rows.map(bytes).collect();
        sizes.sort_unstable_by(|a, b| b.cmp(a));
        if let Some(limit) = limit_of(request) {
            sizes.truncate(limit);
        }
        sizes.into_iter().sum()
    }
}
