//! Request cost estimates: quota usage, computed with etcd's formula rather than from actual sizes,
//! and the memory needed for requests and responses.

use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;

use super::Allowance;
use crate::limits::Limits;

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

/// Like [`put`] and [`txn`], but only the bytes of keys and values.
pub fn put_bytes(put: &pb::PutRequest) -> u64 {
    put.key.len() as u64 + put.value.len() as u64
}

pub fn txn_bytes(txn: &pb::TxnRequest) -> u64 {
    sum_put_costs(txn, put_bytes)
}

fn sum_put_costs(txn: &pb::TxnRequest, put_cost: fn(&pb::PutRequest) -> u64) -> u64 {
    let cost = |op: &pb::RequestOp| match &op.request {
        Some(Request::RequestPut(nested)) => put_cost(nested),
        Some(Request::RequestTxn(nested)) => sum_put_costs(nested, put_cost),
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => 0,
    };
    u64::max(txn.success.iter().map(cost).sum(), txn.failure.iter().map(cost).sum())
}

/// The estimated work of scanning a range for one turn. In this file, the unit of *work* is one
/// small single-key request, not one visited key as in the module `work`.
pub const SCAN_WORK: usize = 64;

/// The work of a put for the core and the disk: one unit, plus one per 4 KiB stored.
pub fn put_work(put: &pb::PutRequest) -> usize {
    let kept_bytes = if put.ignore_value { KEPT_VALUE_BYTES } else { 0 };
    1 + (put_bytes(put) as usize + kept_bytes) / 4096
}

/// The work of reading, comparing or deleting the keys up to `range_end`.
pub fn scan_work(range_end: &[u8]) -> usize {
    if range_end.is_empty() { 1 } else { SCAN_WORK }
}

/// The work of the compares or of the larger branch, whichever is more: a compare usually visits the
/// key that an operation then finds in the cache. A small `allowance` keeps the scans short, so
/// each counts as one unit. It does not limit range deletions, which count in full.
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

/// The keys that a transaction with a small allowance may visit for each unit of its
/// [work](txn_work). `SCAN_WORK * KEYS_PER_WORK` equals the server's `Limits::turn_work_keys`, so
/// other scans are charged at the same rate.
const KEYS_PER_WORK: usize = 512;

/// A cross-shard transaction gathers more rows than it returns, up to this factor.
const GATHERED_FACTOR: usize = 4;

impl Allowance {
    /// The most keys that `txn` may visit.
    pub(super) fn work_keys(self, txn: &pb::TxnRequest) -> usize {
        if self.is_small() { KEYS_PER_WORK * txn_work(txn, self) } else { usize::MAX }
    }

    /// The limits within which `txn` gathers rows from several shards.
    pub fn restrict(self, txn: &pb::TxnRequest, mut limits: Limits) -> Limits {
        if self.is_limited() {
            limits.txn_work_keys = limits.txn_work_keys.min(self.work_keys(txn));
            limits.txn_read_bytes = limits.txn_read_bytes.min(GATHERED_FACTOR * self.rows_bytes());
        }
        limits
    }
}

/// The puts of a transaction that keep their value, in both branches.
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

/// Assumed size of a value that `ignore_value` keeps, before its shard has been asked.
pub const KEPT_VALUE_BYTES: usize = 128 << 10;

/// A write without an allowance is assumed to keep at most this many values with `ignore_value`.
const KEPT_VALUES_MAX: usize = 16;

/// Assumed size of a row whose value is unknown. Few values are larger.
const UNKNOWN_ROW_BYTES: usize = 256 << 10;

/// Assumed size of a range's rows inside a transaction.
const RANGE_BYTES: usize = 4 << 20;

/// Writes up to this size reserve no memory; only the number of such requests is limited.
const SHORT_BYTES: usize = 1 << 10;

/// A write above `SHORT_BYTES` reserves this multiple of its size. A factor of about four covers
/// its copies in memory: as received, as a record, in the log entry, and in peer messages. The
/// factor is higher because a large write also delays all later writes; this way a connection can
/// have only two or three very large writes in flight.
const WEIGHT: usize = 8;

/// Cap on a write's size multiplied by `WEIGHT`.
const WEIGHTED_BYTES_MAX: usize = 16 << 20;

/// A request above `WEIGHTED_BYTES_MAX` reserves its own size, up to this cap. The cap is over half
/// of a core's budget, so the largest requests run one at a time, but leave room for small ones.
const WRITTEN_BYTES_MAX: usize = 36 << 20;

/// The memory to reserve for a write request of this size until its response is sent.
pub fn write_reservation(request_bytes: usize) -> usize {
    if request_bytes <= SHORT_BYTES {
        return 0;
    }
    let weighted_bytes = (WEIGHT * request_bytes).min(WEIGHTED_BYTES_MAX);
    weighted_bytes.max(request_bytes).min(WRITTEN_BYTES_MAX)
}

/// The bytes of the values that `puts` with `ignore_value` store again. An allowance bounds them;
/// without one, this is a guess.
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

/// Estimated memory for a transaction's response, assuming the branch with the larger one.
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
    fn an_empty_transaction_is_read_only_but_a_nested_one_is_not() {
        assert!(is_read_only(&pb::TxnRequest::default()));
        assert!(!is_serializable(&pb::TxnRequest::default()), "it may have compares");
        let nested = op(Request::RequestTxn(pb::TxnRequest::default()));
        assert!(!is_read_only(&pb::TxnRequest { failure: vec![nested], ..Default::default() }));
    }
}
