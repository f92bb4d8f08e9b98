//! Evaluates transactions with etcd's semantics, including its operation order and errors.
//!
//! A transaction runs in two phases. [`plan`] modifies nothing. It chooses the branches, evaluating
//! all compares (nested ones too) against the state before the transaction, and validates their
//! operations. It also reads the rows of the response, in order to [meter](crate::work) the work
//! and to [get](State::read_value) the values from the disk. [`execute`] then cannot fail. Neither
//! phase checks the quota or the prefix limits: the caller calls [`Growth::check`] between them.
//!
//! Both phases run on a [`State`]: a single shard, or rows gathered from several. A *row* is a live
//! key with its value and metadata, like etcd's `KeyValue`.
//!
//! ```text
//! module          purpose                           module          purpose
//! validation      the checks of `plan`              execution       writes, builds the response
//! compare         evaluates compares                select          sorts and limits rows
//! range_request   the options of a range request    write_set       the keys written so far
//! duplicates      finds keys written twice          footprint       the keys and leases to latch
//! reads           reads from several shards         gathered_state  the result of those reads
//! cost            estimates made before evaluation  allowance       the limits of one attempt
//! growth          checks quota and prefix limits    needed_values   scans that wait for the disk
//! ```

mod allowance;
mod compare;
pub mod cost;
mod duplicates;
mod execution;
mod footprint;
pub mod gathered_state;
mod growth;
mod needed_values;
mod range_request;
pub mod reads;
mod select;
mod validation;
mod write_set;

pub use allowance::Allowance;
pub use compare::{Verdict, Verdicts, reads_value};
pub use duplicates::has_duplicates;
pub use execution::{TxnOutcome, execute, fill_headers, has_written};
pub use footprint::{Footprint, leases_of, sole_key};
pub use growth::Growth;
pub use range_request::{
    deferred, is_filtered, is_sorted, is_sorted_or_filtered, passes_filters, read_max,
};
pub use select::{RowOrder, Selection, row_bytes, sort_and_limit, version_of, visible_row};
pub use validation::{check, check_put, check_revision};
pub use write_set::WriteSet;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;

use crate::limits::Limits;
use crate::mvcc::VersionRef;
use crate::types::{KeyRange, LeaseId, Revision};
use crate::work::Meter;

/// Maximum bytes of rows (keys, values and `ROW_BYTES` each) in a transaction's response, which is
/// built in memory in one step. The API reads larger responses from the history instead.
pub const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Limit on the total size of the existing values that a transaction's `ignore_value` puts
/// keep. The request size does not bound them, yet they are copied into the redo record. The
/// largest value is not counted, so that a single value of any size can be kept.
pub const KEPT_BYTES_MAX: usize = 16 << 20;

/// Memory overhead per response row, excluding key and value.
pub const ROW_BYTES: usize = 128;

/// The data that a transaction reads and modifies.
pub trait State {
    fn limits(&self) -> &Limits;

    /// The key's latest version, if it is live.
    fn get(&self, key: &[u8]) -> Option<VersionRef<'_>>;
    /// Returns `row` with its value, or `None` if the value must be read from the disk first. After
    /// a `None`, the caller of [`plan`] must discard the result, and retry once the value has
    /// arrived (R17). A value that `plan` has read can always be read again by [`execute`].
    fn read_value<'a>(&'a self, row: VersionRef<'a>) -> Option<VersionRef<'a>>;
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
    /// Charges `meter` for the work that [`State::count`] will do during execution. A count at an
    /// old revision must undo the transaction's own earlier writes. `writes` is an upper bound on
    /// their number.
    fn meter_count(&self, range: &KeyRange, at: Option<Revision>, writes: usize, meter: &Meter);
    fn has_lease(&self, lease: LeaseId) -> bool;
    fn compacted(&self) -> Revision;
    /// The highest revision at which the transaction may read. It can be above the watermark.
    fn current(&self) -> Revision;
    /// Writes a version as the next sub-revision of `at`.
    fn put(&mut self, at: Revision, key: &Bytes, value: &Bytes, lease: LeaseId);
    /// Writes a tombstone for each live key in `range`, in key order, and returns how many. Calls
    /// `take_revision` only if there is a key to delete.
    fn delete(&mut self, take_revision: &mut dyn FnMut() -> Revision, range: &KeyRange) -> usize;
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
    /// The transaction reads more than [`Limits::txn_work_keys`] or a small `Allowance` permits.
    /// `plan` also returns this if the reads do not fit in one turn.
    #[error("too many operations in txn request")]
    TooMuchWork,
    /// The deleted keys, or the values kept by `ignore_value`, are too large for a revision
    /// or an [`Allowance`].
    #[error("request is too large")]
    RecordTooLarge,
    /// The values kept by `ignore_value` would exceed the quota.
    #[error("database space exceeded")]
    OverQuota,
    /// The write would grow the prefix with this CRC-32C beyond a limit: the one on keys if
    /// `of_keys` is set, and otherwise the one on bytes.
    #[error("the limit of a prefix is exceeded")]
    PrefixFull { crc: u32, of_keys: bool },
    /// The user would have more leases than its limit.
    #[error("the limit on leases is exceeded")]
    TooManyLeases,
}

/// The chosen branches. `path` has one entry for the transaction, and one for each nested
/// transaction that runs, in execution order. True means the success branch.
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
/// invalid operation. [`TxnError::TooMuchWork`] means that the transaction reads too much for one
/// turn. It must then latch its keys, and [read them over several turns](reads).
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
    let plan = choose(txn, &|compare| compare::holds(state, compare, &meter));
    let checked = check(state, txn, &plan, &meter, allowance);
    *work_keys += meter.used();
    checked?;
    Ok(plan)
}

/// Chooses the branches. `holds` evaluates a compare.
fn choose(txn: &pb::TxnRequest, holds: &dyn Fn(&pb::Compare) -> bool) -> Plan {
    let mut path = Vec::new();
    add_choices(txn, holds, &mut path);
    Plan { path }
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

#[cfg(test)]
mod tests;
