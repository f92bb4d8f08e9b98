//! Evaluates transactions with etcd's semantics, including its operation order and errors.
//!
//! [`plan`] does everything that can fail before anything is modified. It chooses the branches,
//! evaluating all compares (nested ones too) against the state before the transaction, and
//! validates their operations. [`execute`] cannot fail. Both run on a [`State`]: a single shard, or
//! rows gathered from several. Planning [meters](crate::work) every read that execution repeats,
//! and [loads](State::load) every value that it needs.

mod allowance;
mod compare;
pub mod cost;
mod duplicates;
mod footprint;
pub mod gathered_state;
mod growth;
pub mod reads;
mod select;
mod write_set;

pub use allowance::Allowance;
pub use compare::{Verdict, Verdicts};
pub use duplicates::has_duplicates;
pub use footprint::{Footprint, leases_of, sole_key};
pub use growth::Growth;
pub use select::{RowOrder, Selection, row_bytes, version_of, visible_row};
pub use write_set::WriteSet;

use std::cell::LazyCell;
use std::collections::BTreeMap;

use crate::limits::Limits;
use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::KeyValue;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use pb::response_op::Response;

use crate::mvcc::VersionRef;
use crate::types::{KeyRange, LeaseId, Revision};
use crate::work::Meter;

/// Maximum key and value bytes in a transaction's response, which is built in memory in one step.
/// The API reads larger responses from the history instead.
pub const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Limit on the total size of the existing values that a transaction's `ignore_value` puts
/// preserve. The request size does not bound them, yet they are copied into the redo record. The
/// largest value is not counted, so that a single value of any size can be preserved.
pub const KEPT_BYTES_MAX: usize = 16 << 20;

/// Memory overhead per response row, excluding key and value.
pub const ROW_BYTES: usize = 128;

/// The data that a transaction reads and modifies.
pub trait State {
    fn limits(&self) -> &Limits;

    /// The key's latest version, if it is live.
    fn get(&self, key: &[u8]) -> Option<VersionRef<'_>>;
    /// Returns `row` with its value, or `None` if that must be read from the disk first. The result
    /// of [`plan`] is then meaningless. Once a value was loaded, this succeeds for it again.
    fn load<'a>(&'a self, row: VersionRef<'a>) -> Option<VersionRef<'a>>;
    /// Visits the keys in `range` that are live at `at` (`None` means latest), in order, until
    /// `visit` returns false or `meter` is exhausted.
    fn scan<'a>(
        &'a self,
        range: &'a KeyRange,
        at: Option<Revision>,
        meter: &Meter,
        visit: &mut dyn FnMut(VersionRef<'a>) -> bool,
    );
    /// The number of live keys in `range`. Called once per range operation, in execution order.
    fn count(&mut self, range: &KeyRange, at: Option<Revision>) -> i64;
    /// Charges the work that [`State::count`] will do, once the transaction has made `writes`.
    fn meter_count(&self, range: &KeyRange, at: Option<Revision>, writes: usize, meter: &Meter);
    fn has_lease(&self, lease: LeaseId) -> bool;
    fn compacted(&self) -> Revision;
    /// The latest revision that a client can have seen.
    fn current(&self) -> Revision;
    /// Writes a version as the next sub-revision of `at`.
    fn put(&mut self, at: Revision, key: &Bytes, value: &Bytes, lease: LeaseId);
    /// Writes a tombstone for each live key in `range`, in key order, and returns how many. Calls
    /// `at` to get the revision only if there is a key to delete.
    fn delete(&mut self, at: &mut dyn FnMut() -> Revision, range: &KeyRange) -> usize;
}

/// Why a transaction or single operation is rejected. It has had no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TxnError {
    /// `ignore_value` or `ignore_lease` on an absent key.
    #[error("key not found")]
    KeyNotFound,
    #[error("requested lease not found")]
    LeaseNotFound,
    #[error("required revision has been compacted")]
    Compacted,
    #[error("required revision is a future revision")]
    FutureRevision,
    /// The response would exceed [`RESPONSE_BYTES_MAX`], or its [`Allowance`].
    #[error("response is too large")]
    ResponseTooLarge,
    /// It reads too much; see [`Limits::txn_work_keys`].
    #[error("too many operations in txn request")]
    TooMuchWork,
    /// The deleted keys, or the values preserved with `ignore_value`, are too large for a revision
    /// or an [`Allowance`].
    #[error("request is too large")]
    RecordTooLarge,
    /// The values preserved with `ignore_value` would exceed the quota.
    #[error("database space exceeded")]
    OverQuota,
    /// The write would grow the prefix with this CRC-32C beyond its limit on keys or bytes.
    #[error("the limit of a prefix is exceeded")]
    PrefixFull { crc: u32, of_keys: bool },
    /// The user would have more leases than its limit.
    #[error("the limit on leases is exceeded")]
    TooManyLeases,
}

/// The branch taken by a transaction and each nested one, in execution order. True means success.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    path: Vec<bool>,
}

impl Plan {
    /// Whether the outermost transaction takes its success branch.
    pub fn succeeded(&self) -> bool {
        self.path[0]
    }

    /// The operations that run, in execution order, with nested transactions flattened.
    pub fn operations<'a>(&self, txn: &'a pb::TxnRequest) -> Vec<&'a Request> {
        let mut operations = Vec::new();
        for_each_operation(txn, &mut self.path.iter(), &mut |operation| {
            operations.push(operation);
            Ok(())
        })
        .expect("the callback never fails");
        operations
    }
}

/// Chooses the branches and validates their operations. As in etcd, the error is that of the first
/// invalid operation. [`TxnError::TooMuchWork`] means that it needs [several turns](reads).
pub fn plan(state: &impl State, txn: &pb::TxnRequest) -> Result<Plan, TxnError> {
    plan_within(state, txn, Allowance::NONE, &mut 0)
}

/// Like [`plan`], but also fails if the transaction exceeds `allowance`. Adds its work to
/// `work_keys`, even if it fails.
pub fn plan_within(
    state: &impl State,
    txn: &pb::TxnRequest,
    allowance: Allowance,
    work_keys: &mut usize,
) -> Result<Plan, TxnError> {
    let meter = Meter::new(state.limits().turn_work_keys.min(allowance.work_keys(txn)));
    let plan = choose(txn, &|compare| holds(state, compare, &meter));
    let checked = check(state, txn, &plan, &meter, allowance);
    *work_keys += meter.used();
    checked.map(|()| plan)
}

/// Chooses the branches. `holds` evaluates a compare.
fn choose(txn: &pb::TxnRequest, holds: &dyn Fn(&pb::Compare) -> bool) -> Plan {
    let mut path = Vec::new();
    add_choices(txn, holds, &mut path);
    Plan { path }
}

/// Validates the operations on the chosen branches.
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

#[derive(Debug)]
pub struct TxnOutcome {
    /// Operations before the first write have revision 0 in their headers until [`fill_headers`]
    /// sets it.
    pub response: pb::TxnResponse,
    /// The transaction's revision, if it wrote anything.
    pub revision: Option<Revision>,
}

/// Runs the planned branches. Calls `take` once, before the first write, to allocate the revision.
pub fn execute(
    state: &mut impl State,
    txn: &pb::TxnRequest,
    plan: &Plan,
    take: &mut dyn FnMut() -> Revision,
) -> TxnOutcome {
    let mut run = Run { state, take, revision: None };
    let response = run.txn(txn, &mut plan.path.iter());
    debug_assert_eq!(has_written(&response), run.revision.is_some());
    TxnOutcome { response, revision: run.revision }
}

/// Whether the transaction with this response took a revision.
pub fn has_written(response: &pb::TxnResponse) -> bool {
    response.responses.iter().any(|op| match &op.response {
        Some(Response::ResponsePut(_)) => true,
        Some(Response::ResponseDeleteRange(delete)) => delete.deleted > 0,
        Some(Response::ResponseTxn(nested)) => has_written(nested),
        Some(Response::ResponseRange(_)) | None => false,
    })
}

/// Sets the header revision of operations before the first write to `begin`, the revision before
/// the transaction, as etcd does.
pub fn fill_headers(response: &mut pb::TxnResponse, begin: Revision) {
    for op in &mut response.responses {
        let header = match &mut op.response {
            Some(Response::ResponseRange(range)) => &mut range.header,
            Some(Response::ResponsePut(put)) => &mut put.header,
            Some(Response::ResponseDeleteRange(delete)) => &mut delete.header,
            Some(Response::ResponseTxn(txn)) => {
                fill_headers(txn, begin);
                continue;
            }
            None => continue,
        };
        if let Some(header) = header
            && header.revision == 0
        {
            header.revision = begin.0;
        }
    }
}

fn add_choices(txn: &pb::TxnRequest, holds: &dyn Fn(&pb::Compare) -> bool, path: &mut Vec<bool>) {
    let succeeded = txn.compare.iter().all(holds);
    path.push(succeeded);
    for op in branch(txn, succeeded) {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            add_choices(nested, holds, path);
        }
    }
}

fn branch(txn: &pb::TxnRequest, succeeded: bool) -> &[pb::RequestOp] {
    if succeeded { &txn.success } else { &txn.failure }
}

fn holds(state: &impl State, compare: &pb::Compare, meter: &Meter) -> bool {
    let mut verdict = Verdict::default();
    let range = LazyCell::new(|| KeyRange::from_request(&compare.key, &compare.range_end));
    let mut has_missed = false;
    let mut add =
        |row| match if compare::reads_value(compare) { state.load(row) } else { Some(row) } {
            Some(row) => verdict.add_metered(compare, &row, meter),
            None => {
                has_missed = true;
                meter.bytes(row.value.len())
            }
        };
    if !compare.range_end.is_empty() {
        state.scan(&range, None, meter, &mut add);
    } else if let Some(row) = state.get(&compare.key).filter(|_| !meter.is_exhausted()) {
        add(row);
    }
    // The later compares then request their values in the same attempt.
    has_missed || verdict.holds(compare)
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

/// Calls `each` on the chosen branches' operations in execution order, flattening nested
/// transactions. Stops at the first error.
fn for_each_operation<'a>(
    txn: &'a pb::TxnRequest,
    path: &mut std::slice::Iter<'_, bool>,
    each: &mut dyn FnMut(&'a Request) -> Result<(), TxnError>,
) -> Result<(), TxnError> {
    let succeeded = *path.next().expect("one choice for each transaction");
    for op in branch(txn, succeeded) {
        match &op.request {
            Some(Request::RequestTxn(nested)) => for_each_operation(nested, path, each)?,
            Some(request) => each(request)?,
            None => {}
        }
    }
    Ok(())
}

/// Validates all operations against the state before the transaction.
fn check_operations(
    state: &impl State,
    txn: &pb::TxnRequest,
    path: &[bool],
    allowance: Allowance,
) -> Result<(), TxnError> {
    let mut deleted = LazyCell::new(|| WriteSet::for_txn(txn));
    let (mut kept_bytes, mut largest_bytes) = (0, 0);
    for_each_operation(txn, &mut path.iter(), &mut |request| match request {
        Request::RequestPut(put) => {
            check_put(state, put)?;
            if put.ignore_value {
                let bytes = state.get(&put.key).map_or(0, |row| row.value.len());
                (kept_bytes, largest_bytes) = (kept_bytes + bytes, largest_bytes.max(bytes));
                if kept_bytes - largest_bytes > KEPT_BYTES_MAX || !allowance.may_keep(kept_bytes) {
                    return Err(TxnError::RecordTooLarge);
                }
                state.get(&put.key).map(|row| state.load(row));
            }
            // As in etcd, the duplicate check ignores a delete whose `range_end` is "\0". A put can
            // therefore follow a delete of its key, and then has no value or lease to preserve.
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
/// revision counts as compacted here, although it means latest in a standalone range request.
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
    let mut has_rows = false;
    for_each_operation(txn, &mut path.iter(), &mut |request| {
        has_rows |= !matches!(request, Request::RequestPut(put) if !put.prev_kv);
        Ok(())
    })?;
    if !has_rows {
        return Ok(());
    }
    let (mut bytes, mut written) = (0, WriteSet::for_txn(txn));
    let (mut puts, mut writes, mut listed) = (Puts::default(), 0, 0);
    for_each_operation(txn, &mut path.iter(), &mut |request| {
        let mut add = |row: VersionRef<'_>| {
            bytes += row_bytes(&row);
            let fits = bytes <= bytes_max;
            if fits {
                state.load(row);
            }
            fits
        };
        match request {
            Request::RequestRange(range) => {
                let (keys, at) = read_by(range);
                state.meter_count(&keys, at, writes + listed, meter);
                if !range.count_only {
                    let mut selection = Selection::new(range, RESPONSE_BYTES_MAX, meter);
                    let is_written = written.filter(&keys, at, meter);
                    state.scan(&keys, at, meter, &mut |row| {
                        is_written(row.key) || select(state, &mut selection, row).unwrap_or(true)
                    });
                    selection.into_response().0.into_iter().for_each(|row| _ = add(row));
                }
                bytes += puts.bytes_in(range, &keys, meter);
            }
            Request::RequestDeleteRange(delete) => {
                let keys = KeyRange::from_request(&delete.key, &delete.range_end);
                for part in written.outside(&keys).take_while(|_| delete.prev_kv) {
                    state.scan(&part, None, meter, &mut add);
                }
                written.add(&delete.key, &delete.range_end);
                // In one step, all ranges together have at most a chunk of keys.
                match delete.range_end.is_empty() {
                    true => writes += 1,
                    false => listed = state.limits().chunk_writes,
                }
            }
            Request::RequestPut(put) => {
                writes += 1;
                let reads = put.prev_kv || put.ignore_value;
                let before = if reads { state.get(&put.key) } else { None };
                let kept = before.filter(|_| put.ignore_value);
                let value_bytes = kept.map_or(put.value.len(), |row| row.value.len());
                if put.prev_kv && !written.contains(&put.key) {
                    before.map(add);
                }
                written.add(&put.key, b"");
                puts.0.insert(put.key.clone(), value_bytes);
            }
            Request::RequestTxn(_) => unreachable!("nested transactions are flattened"),
        }
        if bytes > bytes_max { Err(TxnError::ResponseTooLarge) } else { check_work(meter) }
    })
}

/// Like [`Selection::add`], but returns `None` if the selection needs a value that is missing.
fn select<'a>(
    state: &'a impl State,
    selection: &mut Selection<'_, 'a>,
    row: VersionRef<'a>,
) -> Option<bool> {
    let row = if selection.compares_value_of(&row) { state.load(row)? } else { row };
    Some(selection.add(row))
}

const LOADED: &str = "planning has loaded the value";

/// The rows that a transaction writes and can read back. They must count toward the response size,
/// or a small request could produce a huge response.
/// Maps each key to the size of its value.
#[derive(Default)]
struct Puts(BTreeMap<Bytes, usize>);

impl Puts {
    /// Upper bound on the bytes that these rows add to a range response. Charges reading them.
    fn bytes_in(&self, request: &pb::RangeRequest, keys: &KeyRange, meter: &Meter) -> usize {
        if keys.is_empty() || self.0.is_empty() {
            return 0;
        }

        let rows = self.0.range::<[u8], _>(keys.bounds());
        let count = rows.clone().count();
        meter.keys(count);
        if request.revision > 0 || request.count_only {
            return 0;
        }
        if is_sorted(request) {
            let bytes = rows.clone().map(|(key, value_bytes)| ROW_BYTES + key.len() + value_bytes);
            meter.bytes(select::sort_work(bytes.sum(), count + 1));
        }
        let bytes = |(key, value_bytes): (&Bytes, &usize)| {
            ROW_BYTES + key.len() + if request.keys_only { 0 } else { *value_bytes }
        };
        let mut found: Vec<usize> = rows.map(bytes).collect();
        found.sort_unstable_by(|a, b| b.cmp(a));
        let limit = usize::try_from(request.limit).unwrap_or(0);
        found.truncate(if limit > 0 { limit } else { usize::MAX });
        found.into_iter().sum()
    }
}

struct Run<'a, S> {
    state: &'a mut S,
    take: &'a mut dyn FnMut() -> Revision,
    revision: Option<Revision>,
}

impl<S: State> Run<'_, S> {
    fn txn(
        &mut self,
        txn: &pb::TxnRequest,
        path: &mut std::slice::Iter<'_, bool>,
    ) -> pb::TxnResponse {
        let succeeded = *path.next().expect("one choice for each transaction");
        let mut run = |request: &Request| match request {
            Request::RequestRange(range) => Response::ResponseRange(self.range(range)),
            Request::RequestPut(put) => Response::ResponsePut(self.put(put)),
            Request::RequestDeleteRange(delete) => {
                Response::ResponseDeleteRange(self.delete(delete))
            }
            Request::RequestTxn(nested) => Response::ResponseTxn(self.txn(nested, path)),
        };
        let respond =
            |op: &pb::RequestOp| pb::ResponseOp { response: op.request.as_ref().map(&mut run) };
        let responses = branch(txn, succeeded).iter().map(respond).collect();
        let header = Some(pb::ResponseHeader::default());
        pb::TxnResponse { header, succeeded, responses }
    }

    fn kv(&self, row: VersionRef<'_>) -> KeyValue {
        self.state.load(row).expect(LOADED).to_kv()
    }

    fn header(&self) -> Option<pb::ResponseHeader> {
        let revision = self.revision.map_or(0, |revision| revision.0);
        Some(pb::ResponseHeader { revision, ..Default::default() })
    }

    fn put(&mut self, put: &pb::PutRequest) -> pb::PutResponse {
        let mut response = pb::PutResponse::default();
        let mut value = put.value.clone();
        let mut lease = LeaseId(put.lease);
        if put.prev_kv || put.ignore_value || put.ignore_lease {
            let previous = self.state.get(&put.key);
            if let (Some(row), true) = (previous, put.ignore_value) {
                value = self.kv(row).value;
            }
            if let (Some(row), true) = (&previous, put.ignore_lease) {
                lease = row.lease;
            }
            response.prev_kv = previous.filter(|_| put.prev_kv).map(|row| self.kv(row));
        }
        let at = *self.revision.get_or_insert_with(&mut *self.take);
        self.state.put(at, &put.key, &value, lease);
        response.header = self.header();
        response
    }

    fn delete(&mut self, delete: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let range = KeyRange::from_request(&delete.key, &delete.range_end);
        let mut prev_kvs = Vec::new();
        if delete.prev_kv {
            self.state.scan(&range, None, &Meter::unlimited(), &mut |row| {
                prev_kvs.push(self.kv(row));
                true
            });
        }
        let at = &mut || *self.revision.get_or_insert_with(&mut *self.take);
        let deleted = self.state.delete(at, &range) as i64;
        pb::DeleteRangeResponse { header: self.header(), deleted, prev_kvs }
    }

    fn range(&mut self, request: &pb::RangeRequest) -> pb::RangeResponse {
        let (keys, at) = read_by(request);
        let meter = Meter::unlimited();
        let mut selection = Selection::new(request, usize::MAX, &meter);
        if !request.count_only {
            self.state.scan(&keys, at, &meter, &mut |row| {
                select(self.state, &mut selection, row).expect(LOADED)
            });
        }
        let (rows, more) = selection.into_response();
        let kvs = rows.iter().map(|row| self.kv(*row)).collect();
        let count = self.state.count(&keys, at);
        pb::RangeResponse { header: self.header(), kvs, more, count }
    }
}

/// The keys that a range request reads, and its revision (`None` for latest).
fn read_by(request: &pb::RangeRequest) -> (KeyRange, Option<Revision>) {
    let keys = KeyRange::from_request(&request.key, &request.range_end);
    (keys, (request.revision > 0).then_some(Revision(request.revision)))
}

/// Whether the response is sorted or filtered, rather than simply the first keys in the range.
pub fn is_sorted_or_filtered(request: &pb::RangeRequest) -> bool {
    is_sorted(request) || is_filtered(request)
}

/// Whether the request asks for anything other than ascending key order.
pub fn is_sorted(request: &pb::RangeRequest) -> bool {
    request.sort_order() == SortOrder::Descend || request.sort_target() != SortTarget::Key
}

pub fn is_filtered(request: &pb::RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

/// How many keys must be read, in key order, before sorting and applying the limit.
///
/// A sorted request reads the whole range. etcd differs if there is a sort target but no order: it
/// sorts only the first keys, so its limit does not return the first rows in sort order.
pub fn read_max(request: &pb::RangeRequest) -> usize {
    match usize::try_from(request.limit) {
        // Read one row beyond the limit, to determine the response's `more` flag.
        Ok(limit @ 1..) if !is_sorted_or_filtered(request) => limit.saturating_add(1),
        _ => usize::MAX,
    }
}

pub fn passes_filters(request: &pb::RangeRequest, create: Revision, modified: Revision) -> bool {
    let within =
        |at: Revision, min: i64, max: i64| (min == 0 || at.0 >= min) && (max == 0 || at.0 <= max);
    within(modified, request.min_mod_revision, request.max_mod_revision)
        && within(create, request.min_create_revision, request.max_create_revision)
}

/// Sorts the response rows, applies the limit, and strips values for `keys_only`. The rows must be
/// in key order, and there must be at least [`read_max`] of them unless the range has fewer.
pub fn sort_and_limit(request: &pb::RangeRequest, response: &mut pb::RangeResponse) {
    let kvs = &mut response.kvs;
    kvs.truncate(read_max(request));
    if is_sorted(request) {
        let order = RowOrder::of(request);
        kvs.sort_by(|a, b| order.compare(&version_of(a), &version_of(b)));
    }
    let limit = request.limit.max(0) as usize;
    if limit > 0 && kvs.len() > limit {
        kvs.truncate(limit);
        response.more = true;
    }
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value.clear());
    }
}

#[cfg(test)]
mod tests;
