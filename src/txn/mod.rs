//! Evaluates transactions, with the order of operations and the errors of etcd.
//!
//! [`plan`] does everything that can fail, before anything changes: it chooses the branches (all compares,
//! also nested ones, read the state before the transaction) and checks their operations. [`execute`] cannot
//! fail. [`State`] is the data: one shard, or rows that were gathered from several.

mod compare;
pub mod cost;
mod duplicates;
mod footprint;
pub mod gathered;
pub mod reads;
mod select;

pub use compare::{Verdict, Verdicts};
pub use duplicates::has_duplicates;
pub use footprint::Footprint;
pub use select::{RowOrder, Selection, row_bytes, shown, version_of};

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use pb::response_op::Response;

use crate::keys::set::KeySet;
use crate::keys::{KeyRange, LeaseId, Revision};
use crate::mvcc::VersionRef;

/// Most bytes of keys and values in the answer to a transaction: it is evaluated in one step, and its whole
/// answer is in memory. The API reads larger ones from the history.
pub const ANSWER_BYTES_MAX: usize = 16 << 20;

/// The ranges of a transaction may repeat this many keys; see [`Footprint::repeated_keys`]. A transaction is evaluated
/// in one step, and to read a million keys takes about half a second. Small in tests.
pub const REPEATED_KEYS_MAX: usize =
    if cfg!(any(test, feature = "sim")) { 10_000 } else { 1_000_000 };

/// Most bytes of values that a transaction keeps with `ignore_value`, not counting the largest one: whatever could be
/// written can be kept. They are not in the request, but they are copied into its record.
const KEPT_BYTES_MAX: usize = 16 << 20;

/// Memory for one row of an answer, besides key and value.
pub const ROW_BYTES: usize = 128;

/// The data that a transaction reads and changes: the newest versions, and the history.
pub trait State {
    /// The newest live version of a key.
    fn get(&self, key: &[u8]) -> Option<VersionRef<'_>>;
    /// Visits the live keys of a range in order, at revision `at` or the newest, until `visit` returns false.
    fn scan<'a>(
        &'a self,
        range: &'a KeyRange,
        at: Option<Revision>,
        visit: &mut dyn FnMut(VersionRef<'a>) -> bool,
    );
    /// The number of live keys in a range. Called once for each range operation, in the order of execution.
    fn count(&mut self, range: &KeyRange, at: Option<Revision>) -> i64;
    /// Whether a lease exists.
    fn has_lease(&self, lease: LeaseId) -> bool;
    /// The revision of the last compaction.
    fn compacted(&self) -> Revision;
    /// The newest revision that a client can know.
    fn current(&self) -> Revision;
    /// Writes a version as the next sub-revision of `at`.
    fn put(&mut self, at: Revision, key: &[u8], value: &[u8], lease: LeaseId);
    /// Writes a tombstone for each live key of a range, in key order, and returns their number. Calls `at` for the
    /// revision only if there is one.
    fn delete(&mut self, at: &mut dyn FnMut() -> Revision, range: &KeyRange) -> usize;
}

/// Why a transaction or a single operation is refused. It has changed nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    /// `ignore_value` or `ignore_lease` on an absent key.
    #[error("key not found")]
    KeyNotFound,
    /// A put names a lease that does not exist.
    #[error("requested lease not found")]
    LeaseNotFound,
    /// A read at a revision that was compacted.
    #[error("required revision has been compacted")]
    Compacted,
    /// A read at a revision that does not exist yet.
    #[error("required revision is a future revision")]
    FutureRevision,
    /// The answer would be longer than [`ANSWER_BYTES_MAX`].
    #[error("response is too large")]
    TooLong,
    /// The transaction reads the same keys too often; see [`REPEATED_KEYS_MAX`].
    #[error("too many operations in txn request")]
    ReadsTooMuch,
    /// The values that the transaction keeps with `ignore_value` are too large for one record.
    #[error("request is too large")]
    KeepsTooMuch,
}

/// Whether the success branch runs, for the transaction and each nested one, in the order of execution.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    path: Vec<bool>,
}

impl Plan {
    /// Whether the success branch of the outermost transaction runs.
    #[must_use]
    pub fn succeeded(&self) -> bool {
        self.path[0]
    }

    /// The operations that run, in the order of execution. Nested transactions count as their operations.
    #[must_use]
    pub fn operations<'a>(&self, txn: &'a pb::TxnRequest) -> Vec<&'a Request> {
        let mut operations = Vec::new();
        for_each_operation(txn, &mut self.path.iter(), &mut |operation| {
            operations.push(operation);
            Ok(())
        })
        .expect("no operation was refused");
        operations
    }
}

/// Chooses the branches and checks their operations.
///
/// # Errors
/// The [`Refusal`] that etcd gives for the first operation that cannot run.
pub fn plan(state: &impl State, txn: &pb::TxnRequest) -> Result<Plan, Refusal> {
    let plan = choose(txn, &|compare| holds(state, compare));
    check(state, txn, &plan)?;
    Ok(plan)
}

/// Chooses the branches. `holds` evaluates a compare.
fn choose(txn: &pb::TxnRequest, holds: &dyn Fn(&pb::Compare) -> bool) -> Plan {
    let mut path = Vec::new();
    add_choices(txn, holds, &mut path);
    Plan { path }
}

/// Checks the operations of the chosen branches.
///
/// # Errors
/// As [`plan`].
pub fn check(state: &impl State, txn: &pb::TxnRequest, plan: &Plan) -> Result<(), Refusal> {
    check_operations(state, txn, &plan.path)?;
    check_answer(state, txn, &plan.path)
}

/// The outcome of an executed transaction.
#[derive(Debug)]
pub struct Executed {
    /// The answer. In the headers of operations before the first write, the revision is 0 until
    /// [`fill_headers`] sets it.
    pub response: pb::TxnResponse,
    /// The revision of the transaction, if it wrote something.
    pub revision: Option<Revision>,
}

/// Runs the planned branches. Calls `take` once, before the first write, to get the revision.
pub fn execute(
    state: &mut impl State,
    txn: &pb::TxnRequest,
    plan: &Plan,
    take: &mut dyn FnMut() -> Revision,
) -> Executed {
    let mut run = Run { state, take, revision: None };
    let response = run.txn(txn, &mut plan.path.iter());
    Executed { response, revision: run.revision }
}

/// Sets the revision in the headers of operations before the first write to `begin`, the revision before the
/// transaction, as in etcd.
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

/// Whether a compare holds in `state`.
fn holds(state: &impl State, compare: &pb::Compare) -> bool {
    let range = KeyRange::from_request(&compare.key, &compare.range_end);
    let mut verdict = Verdict::default();
    state.scan(&range, None, &mut |row| verdict.add(compare, &row));
    verdict.holds(compare)
}

/// Checks whether a put can run on `state`.
///
/// # Errors
/// [`Refusal::KeyNotFound`], [`Refusal::LeaseNotFound`].
pub fn check_put(state: &impl State, put: &pb::PutRequest) -> Result<(), Refusal> {
    let lease = LeaseId(put.lease);
    if lease.is_some() && !state.has_lease(lease) {
        return Err(Refusal::LeaseNotFound);
    }
    if (put.ignore_value || put.ignore_lease) && state.get(&put.key).is_none() {
        return Err(Refusal::KeyNotFound);
    }
    Ok(())
}

/// Calls `each` with the operations of the chosen branches, in the order of execution, until it returns an
/// error. Nested transactions count as their operations.
fn for_each_operation<'a>(
    txn: &'a pb::TxnRequest,
    path: &mut std::slice::Iter<'_, bool>,
    each: &mut dyn FnMut(&'a Request) -> Result<(), Refusal>,
) -> Result<(), Refusal> {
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

/// Checks whether the operations can run, all against the state before the transaction.
fn check_operations(
    state: &impl State,
    txn: &pb::TxnRequest,
    path: &[bool],
) -> Result<(), Refusal> {
    let mut deleted = KeySet::default();
    let (mut kept_bytes, mut largest_bytes) = (0, 0);
    for_each_operation(txn, &mut path.iter(), &mut |request| match request {
        Request::RequestPut(put) => {
            check_put(state, put)?;
            if put.ignore_value {
                let bytes = state.get(&put.key).map_or(0, |row| row.value.len());
                (kept_bytes, largest_bytes) = (kept_bytes + bytes, largest_bytes.max(bytes));
                if kept_bytes - largest_bytes > KEPT_BYTES_MAX {
                    return Err(Refusal::KeepsTooMuch);
                }
            }
            // The check for duplicates ignores a range_end of "\0", as in etcd. So a put may follow a delete of
            // its key, and then there is no value or lease to keep.
            let keeps = put.ignore_value || put.ignore_lease;
            if keeps && deleted.contains(&put.key) { Err(Refusal::KeyNotFound) } else { Ok(()) }
        }
        Request::RequestDeleteRange(delete) => {
            deleted.add(KeyRange::from_request(&delete.key, &delete.range_end));
            Ok(())
        }
        Request::RequestRange(range) => check_revision(state, range.revision),
        Request::RequestTxn(_) => unreachable!("its operations are visited"),
    })
}

/// Checks whether a transaction can read at `revision`; 0 is the newest one. As in etcd, a negative revision is
/// below the last compaction here, while in a range request outside of a transaction it means the newest one.
///
/// # Errors
/// [`Refusal::FutureRevision`], [`Refusal::Compacted`].
pub fn check_revision(state: &impl State, revision: i64) -> Result<(), Refusal> {
    if revision == 0 {
        Ok(())
    } else if Revision(revision) > state.current() {
        Err(Refusal::FutureRevision)
    } else if Revision(revision) < state.compacted() {
        Err(Refusal::Compacted)
    } else {
        Ok(())
    }
}

/// Checks the size of the answer before it is built.
fn check_answer(state: &impl State, txn: &pb::TxnRequest, path: &[bool]) -> Result<(), Refusal> {
    let (mut bytes, mut written) = (0, KeySet::default());
    let mut puts = Puts::default();
    for_each_operation(txn, &mut path.iter(), &mut |request| {
        let mut add = |row: VersionRef<'_>| {
            bytes += row_bytes(&row);
            bytes <= ANSWER_BYTES_MAX
        };
        match request {
            Request::RequestRange(range) if !range.count_only => {
                let (keys, at) = read_by(range);
                let mut selection = Selection::new(range, ANSWER_BYTES_MAX);
                state.scan(&keys, at, &mut |row| {
                    at.is_none() && written.contains(row.key) || selection.add(row)
                });
                for row in selection.into_answer().0 {
                    add(row);
                }
                if at.is_none() {
                    bytes += puts.bytes_in(range, &keys)?;
                }
            }
            Request::RequestDeleteRange(delete) => {
                let keys = KeyRange::from_request(&delete.key, &delete.range_end);
                if delete.prev_kv {
                    state.scan(&keys, None, &mut |row| written.contains(row.key) || add(row));
                }
                written.add(keys);
            }
            Request::RequestPut(put) => {
                let reads = put.prev_kv || put.ignore_value;
                let before = if reads { state.get(&put.key) } else { None };
                let kept = before.filter(|_| put.ignore_value);
                let value_bytes = kept.map_or(put.value.len(), |row| row.value.len());
                if put.prev_kv && !written.contains(&put.key) {
                    before.map(add);
                }
                written.add(KeyRange::single(&put.key));
                puts.rows.insert(put.key.clone(), value_bytes);
            }
            _ => {}
        }
        if bytes > ANSWER_BYTES_MAX { Err(Refusal::TooLong) } else { Ok(()) }
    })
}

/// What a transaction writes, and can read again. A short request could otherwise have a very long answer.
#[derive(Default)]
struct Puts {
    /// The keys, with the sizes of their values.
    rows: BTreeMap<Bytes, usize>,
    /// How many of these rows the ranges have read.
    read: usize,
}

impl Puts {
    /// The most bytes that these rows can have in the answer to a range.
    fn bytes_in(&mut self, request: &pb::RangeRequest, keys: &KeyRange) -> Result<usize, Refusal> {
        if keys.is_empty() {
            return Ok(0);
        }
        let end = keys.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let found = self.rows.range::<[u8], _>((Bound::Included(&keys.start[..]), end));
        let bytes = |(key, value_bytes): (&Bytes, &usize)| {
            ROW_BYTES + key.len() + if request.keys_only { 0 } else { *value_bytes }
        };
        let mut found: Vec<usize> = found.map(bytes).collect();
        self.read += found.len();
        if self.read > REPEATED_KEYS_MAX {
            return Err(Refusal::ReadsTooMuch);
        }
        found.sort_unstable_by(|a, b| b.cmp(a));
        let limit = usize::try_from(request.limit).unwrap_or(0);
        found.truncate(if limit > 0 { limit } else { usize::MAX });
        Ok(found.into_iter().sum())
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
        let responses = branch(txn, succeeded)
            .iter()
            .map(|op| {
                let response = match &op.request {
                    Some(Request::RequestRange(range)) => {
                        Some(Response::ResponseRange(self.range(range)))
                    }
                    Some(Request::RequestPut(put)) => Some(Response::ResponsePut(self.put(put))),
                    Some(Request::RequestDeleteRange(delete)) => {
                        Some(Response::ResponseDeleteRange(self.delete(delete)))
                    }
                    Some(Request::RequestTxn(nested)) => {
                        Some(Response::ResponseTxn(self.txn(nested, path)))
                    }
                    None => None,
                };
                pb::ResponseOp { response }
            })
            .collect();
        let header = Some(pb::ResponseHeader::default());
        pb::TxnResponse { header, succeeded, responses }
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
            if let (Some(row), true) = (&previous, put.ignore_value) {
                value = row.value.to_vec().into();
            }
            if let (Some(row), true) = (&previous, put.ignore_lease) {
                lease = row.lease;
            }
            response.prev_kv = previous.filter(|_| put.prev_kv).map(|row| row.to_kv());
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
            self.state.scan(&range, None, &mut |row| {
                prev_kvs.push(row.to_kv());
                true
            });
        }
        let at = &mut || *self.revision.get_or_insert_with(&mut *self.take);
        let deleted = self.state.delete(at, &range) as i64;
        pb::DeleteRangeResponse { header: self.header(), deleted, prev_kvs }
    }

    fn range(&mut self, request: &pb::RangeRequest) -> pb::RangeResponse {
        let (keys, at) = read_by(request);
        let mut selection = Selection::new(request, usize::MAX);
        if !request.count_only {
            self.state.scan(&keys, at, &mut |row| selection.add(row));
        }
        let (rows, more) = selection.into_answer();
        let kvs = rows.iter().map(|row| row.to_kv()).collect();
        let count = self.state.count(&keys, at);
        pb::RangeResponse { header: self.header(), kvs, more, count }
    }
}

/// The keys that a range request reads, and the revision; `None` for the newest one.
fn read_by(request: &pb::RangeRequest) -> (KeyRange, Option<Revision>) {
    let keys = KeyRange::from_request(&request.key, &request.range_end);
    (keys, (request.revision > 0).then_some(Revision(request.revision)))
}

/// Whether the answer must be sorted or filtered, so that it is not simply the first keys of the range.
#[must_use]
pub fn is_arranged(request: &pb::RangeRequest) -> bool {
    is_sorted(request) || is_filtered(request)
}

/// Whether the rows are sorted, and not just in the order of their keys.
#[must_use]
pub fn is_sorted(request: &pb::RangeRequest) -> bool {
    request.sort_order() == SortOrder::Descend || request.sort_target() != SortTarget::Key
}

/// Whether rows are left out because of their revisions.
#[must_use]
pub fn is_filtered(request: &pb::RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

/// How many keys must be read, in key order, before the answer is sorted and limited.
///
/// With a sort target and no order, etcd sorts only the first keys of the range, so that the limit returns other rows
/// than the first of the sorted ones.
#[must_use]
pub fn read_max(request: &pb::RangeRequest) -> usize {
    match usize::try_from(request.limit) {
        // One more than the limit shows whether there are more.
        Ok(limit @ 1..) if !is_arranged(request) => limit.saturating_add(1),
        _ => usize::MAX,
    }
}

/// Whether a version passes the request's revision filters.
#[must_use]
pub fn passes(request: &pb::RangeRequest, create: Revision, modified: Revision) -> bool {
    let within =
        |at: Revision, min: i64, max: i64| (min == 0 || at.0 >= min) && (max == 0 || at.0 <= max);
    within(modified, request.min_mod_revision, request.max_mod_revision)
        && within(create, request.min_create_revision, request.max_create_revision)
}

/// Sorts the rows of an answer, applies the limit, and removes the values if only keys are asked for. The rows
/// must be in key order, and there must be at least [`read_max`] rows, unless the range has fewer.
pub fn arrange(request: &pb::RangeRequest, response: &mut pb::RangeResponse) {
    let kvs = &mut response.kvs;
    kvs.truncate(read_max(request));
    if is_sorted(request) {
        select::sort(request, kvs, version_of);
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
