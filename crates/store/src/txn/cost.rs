//! Estimates the costs of a request before it is evaluated: its quota usage, its work, and the
//! memory for the request and its response. The quota usage follows etcd's formula, and not the
//! size that cored actually stores.
//!
//! One *work unit* is the cost of a small single-key request. The module `work` uses a smaller
//! unit, the key visit, and so do the names here that end in `work_keys`.

use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;

use super::Allowance;
use crate::limits::Limits;
use crate::mvcc::VERSION_BYTES;

/// Quota overhead per key, excluding key and value bytes.
const KEY_BYTES: u64 = 256;

/// Quota cost of a lease.
pub const LEASE_BYTES: u64 = 64;

/// Quota cost of a put, in bytes.
pub fn put(put: &pb::PutRequest) -> u64 {
    KEY_BYTES + put_bytes(put)
}

/// Quota cost of a transaction, in bytes: the sum of all puts, nested ones included, on its more
/// expensive branch.
pub fn txn(txn: &pb::TxnRequest) -> u64 {
    sum_put_costs(txn, put)
}

/// Like [`put`], but only the bytes of the key and the value.
pub fn put_bytes(put: &pb::PutRequest) -> u64 {
    put.key.len() as u64 + put.value.len() as u64
}

/// Like [`txn`], but only the bytes of the keys and values.
pub fn txn_bytes(txn: &pb::TxnRequest) -> u64 {
    sum_put_costs(txn, put_bytes)
}

/// Like [`put`], but the memory of the new version.
pub fn put_version_bytes(put: &pb::PutRequest) -> u64 {
    VERSION_BYTES as u64 + put_bytes(put)
}

/// Like [`txn`], but the memory of the new versions.
pub fn txn_version_bytes(txn: &pb::TxnRequest) -> u64 {
    sum_put_costs(txn, put_version_bytes)
}

fn sum_put_costs(txn: &pb::TxnRequest, put_cost: fn(&pb::PutRequest) -> u64) -> u64 {
    let cost = |op: &pb::RequestOp| match &op.request {
        Some(Request::RequestPut(nested)) => put_cost(nested),
        Some(Request::RequestTxn(nested)) => sum_put_costs(nested, put_cost),
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => 0,
    };
    u64::max(txn.success.iter().map(cost).sum(), txn.failure.iter().map(cost).sum())
}

/// The estimated work of a request that scans a range, assuming that it scans for a whole turn.
pub const SCAN_WORK: usize = 64;

/// The work of a put for the core and the disk: one unit, plus one per 4 KiB stored.
pub fn put_work(put: &pb::PutRequest) -> usize {
    let kept_bytes = if put.ignore_value { KEPT_VALUE_BYTES } else { 0 };
    1 + (put_bytes(put) as usize + kept_bytes) / 4096
}

/// The work of a read, compare or deletion with this `range_end`. An empty `range_end` means a
/// single key.
pub fn scan_work(range_end: &[u8]) -> usize {
    if range_end.is_empty() { 1 } else { SCAN_WORK }
}

/// The estimated work of a transaction: the maximum of the work of its compares, its success branch
/// and its failure branch. The compares are not added to a branch, because they usually read the
/// same keys as its operations, and the second lookup is cheap.
///
/// With a small `allowance`, a read or compare of a range may visit only a few keys, so it counts
/// as one unit. An allowance does not limit range deletions, so they always count as a full scan.
pub fn txn_work(txn: &pb::TxnRequest, allowance: Allowance) -> usize {
    let read_work = |range_end: &[u8]| if allowance.is_small() { 1 } else { scan_work(range_end) };
    let work = |op: &pb::RequestOp| match &op.request {
        Some(Request::RequestPut(put)) => put_work(put),
        Some(Request::RequestRange(range)) => read_work(&range.range_end),
        Some(Request::RequestDeleteRange(delete)) => scan_work(&delete.range_end),
        Some(Request::RequestTxn(nested)) => 1 + txn_work(nested, allowance),
        None => 0,
    };
    let compares: usize = txn.compare.iter().map(|compare| read_work(&compare.range_end)).sum();
    let success: usize = txn.success.iter().map(work).sum();
    let failure: usize = txn.failure.iter().map(work).sum();
    compares.max(success).max(failure).max(1)
}

/// How many keys a transaction with a small allowance may visit per unit of its [work](txn_work).
/// The value matches the ratio for a scan without a small allowance, which counts as `SCAN_WORK`
/// (64) units and may visit `Limits::turn_work_keys` (32,768) keys in a turn.
const KEYS_PER_WORK: usize = 512;

/// A cross-shard transaction may gather this many times the bytes of rows that its allowance lets
/// it return. It needs the margin because not every gathered row ends up in the response.
const GATHERED_FACTOR: usize = 4;

impl Allowance {
    /// The most keys that `txn` may visit.
    pub(super) fn work_keys(self, txn: &pb::TxnRequest) -> usize {
        if self.is_small() { KEYS_PER_WORK * txn_work(txn, self) } else { usize::MAX }
    }

    /// Lowers `limits` to this allowance, for a `txn` that gathers its rows from several shards.
    pub fn restrict(self, txn: &pb::TxnRequest, mut limits: Limits) -> Limits {
        if self.is_limited() {
            limits.txn_work_keys = limits.txn_work_keys.min(self.work_keys(txn));
            limits.txn_read_bytes = limits.txn_read_bytes.min(GATHERED_FACTOR * self.rows_bytes());
        }
        limits
    }
}

/// The puts with `ignore_value`, which keep the key's existing value. Includes both branches and
/// nested transactions.
pub fn kept_puts(txn: &pb::TxnRequest) -> Vec<&pb::PutRequest> {
    let mut puts = Vec::new();
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestPut(put)) if put.ignore_value => puts.push(put),
            Some(Request::RequestTxn(nested)) => puts.append(&mut kept_puts(nested)),
            _ => {}
        }
    }
    puts
}

/// Assumed size of a value that `ignore_value` keeps. Only the key's shard knows the real size.
pub const KEPT_VALUE_BYTES: usize = 128 << 10;

/// A write without an allowance is assumed to keep at most this many values with `ignore_value`.
const KEPT_VALUES_MAX: usize = 16;

/// Assumed size of a row whose value is unknown. Few values are larger.
const UNKNOWN_ROW_BYTES: usize = 256 << 10;

/// Assumed size of the rows of a range that a transaction reads, or that is deleted with `prev_kv`.
const RANGE_BYTES: usize = 4 << 20;

/// A write request up to this size reserves no memory for its own copies. Only the number of such
/// requests is limited.
const SHORT_BYTES: usize = 1 << 10;

/// A write above `SHORT_BYTES` reserves this multiple of its size. It has about four copies in
/// memory: as received, as a record, in the log entry, and in peer messages. It reserves twice as
/// much as these need, because a large write also delays all later writes. A connection can thus
/// have only two or three very large writes in flight.
const WEIGHT: usize = 8;

/// Multiplying by `WEIGHT` raises a write's reservation to at most this much.
const WEIGHTED_BYTES_MAX: usize = 16 << 20;

/// The memory to reserve for a write request of this size until its response is sent.
pub fn write_reservation(request_bytes: usize) -> usize {
    if request_bytes <= SHORT_BYTES {
        return 0;
    }
    let weighted_bytes = (WEIGHT * request_bytes).min(WEIGHTED_BYTES_MAX);
    weighted_bytes.max(request_bytes)
}

/// The bytes to reserve for the existing values that a write stores again, if it has this many
/// `puts` with `ignore_value`. The result is an upper bound if `allowance.is_limited()`, and
/// otherwise an estimate.
pub fn kept_bytes(puts: usize, allowance: Allowance) -> usize {
    if puts == 0 || allowance == Allowance::NONE {
        return puts.min(KEPT_VALUES_MAX) * KEPT_VALUE_BYTES;
    }
    allowance.rows_bytes()
}

/// Estimated memory for a put's response, in bytes.
pub fn put_response(put: &pb::PutRequest) -> usize {
    if put.prev_kv { UNKNOWN_ROW_BYTES } else { 0 }
}

/// Estimated memory for a deletion's response, in bytes.
pub fn delete_response(delete: &pb::DeleteRangeRequest) -> usize {
    if !delete.prev_kv {
        0
    } else if delete.range_end.is_empty() {
        UNKNOWN_ROW_BYTES
    } else {
        RANGE_BYTES
    }
}

/// Estimated memory for a transaction's response, in bytes: the larger of the estimates for its two
/// branches. A branch's estimate is the sum over its operations, capped at `RANGE_BYTES`.
pub fn txn_response(txn: &pb::TxnRequest) -> usize {
    let response = |op: &pb::RequestOp| match &op.request {
        Some(Request::RequestRange(range)) if range.count_only => 0,
        Some(Request::RequestRange(range)) if range.range_end.is_empty() => UNKNOWN_ROW_BYTES,
        Some(Request::RequestRange(_)) => RANGE_BYTES,
        Some(Request::RequestPut(put)) => put_response(put),
        Some(Request::RequestDeleteRange(delete)) => delete_response(delete),
        Some(Request::RequestTxn(nested)) => txn_response(nested),
        None => 0,
    };
    let branch = |ops: &[pb::RequestOp]| ops.iter().map(response).sum::<usize>().min(RANGE_BYTES);
    branch(&txn.success).max(branch(&txn.failure))
}

/// Whether a transaction is read-only, and so is not logged. As in etcd, a nested transaction
/// counts as a write.
pub fn is_read_only(txn: &pb::TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure);
    ops.all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}

/// Whether any member may serve a transaction from its local data. That requires at least one
/// operation, and all operations must be serializable ranges.
///
/// etcd also serves a transaction without operations locally, but cored does not: clients use such
/// transactions to check that they still hold a lock, and a local result can be stale.
pub fn is_serializable(txn: &pb::TxnRequest) -> bool {
    if txn.success.is_empty() && txn.failure.is_empty() {
        return false;
    }
    let mut ops = txn.success.iter().chain(&txn.failure);
    ops.all(|op| matches!(&op.request, Some(Request::RequestRange(range)) if range.serializable))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(request: Request) -> pb::RequestOp {
        pb::RequestOp { request: Some(request) }
    }

    fn put_op(key: &str, value: &str) -> pb::RequestOp {
        let (key, value) = (key.to_owned().into(), value.to_owned().into());
        op(Request::RequestPut(pb::PutRequest { key, value, ..Default::default() }))
    }

    #[test]
    fn a_transaction_costs_its_more_expensive_branch() {
        let nested = pb::TxnRequest { success: vec![put_op("ab", "cd")], ..Default::default() };
        let txn_of = |success, failure| pb::TxnRequest { success, failure, ..Default::default() };
        let delete = op(Request::RequestDeleteRange(pb::DeleteRangeRequest::default()));
        let range = op(Request::RequestRange(pb::RangeRequest::default()));
        assert_eq!(txn(&txn_of(vec![delete, range], Vec::new())), 0);
        let expensive = vec![put_op("a", "1"), op(Request::RequestTxn(nested))];
        assert_eq!(txn(&txn_of(vec![put_op("a", "1")], expensive)), 258 + 260);
    }

    #[test]
    fn a_response_is_estimated_by_the_rows_that_it_can_have() {
        let estimate = |range_end: &'static str, count_only| {
            let range_end = range_end.into();
            let range = pb::RangeRequest { range_end, count_only, ..Default::default() };
            let success = vec![op(Request::RequestRange(range)); 2];
            txn_response(&pb::TxnRequest { success, ..Default::default() })
        };
        assert_eq!(estimate("", false), 2 * UNKNOWN_ROW_BYTES);
        assert_eq!(estimate("z", false), RANGE_BYTES);
        assert_eq!(estimate("z", true), 0);
    }

    #[test]
    fn an_empty_transaction_is_read_only_but_a_nested_one_is_not() {
        assert!(is_read_only(&pb::TxnRequest::default()));
        assert!(!is_serializable(&pb::TxnRequest::default()), "it may have compares");
        let nested = op(Request::RequestTxn(pb::TxnRequest::default()));
        assert!(!is_read_only(&pb::TxnRequest { failure: vec![nested], ..Default::default() }));
    }
}
