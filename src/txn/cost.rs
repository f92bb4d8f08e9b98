//! How many bytes of the quota a request uses: etcd's estimate, not the real size here. Also about how much
//! memory its answer needs.

use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;

/// Cost of a key, besides the bytes of key and value.
const KEY_BYTES: u64 = 256;

/// Cost of a lease.
pub const LEASE_BYTES: u64 = 64;

/// Cost of a put in bytes.
#[must_use]
pub fn put(put: &pb::PutRequest) -> u64 {
    KEY_BYTES + put.key.len() as u64 + put.value.len() as u64
}

/// Cost of a transaction in bytes: that of all puts, also nested ones, of its more expensive branch.
#[must_use]
pub fn txn(txn: &pb::TxnRequest) -> u64 {
    branch(&txn.success).max(branch(&txn.failure))
}

fn branch(ops: &[pb::RequestOp]) -> u64 {
    let cost = |op: &pb::RequestOp| match &op.request {
        Some(Request::RequestPut(nested)) => put(nested),
        Some(Request::RequestTxn(nested)) => txn(nested),
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => 0,
    };
    ops.iter().map(cost).sum()
}

/// Memory for one row, of which only the key is known: few values are longer.
const UNKNOWN_ROW_BYTES: usize = 256 << 10;

/// Memory for the rows of a range inside a transaction.
const RANGE_BYTES: usize = 4 << 20;

/// Requests up to this length need no memory of their own while they are written: only their number is limited.
const SHORT_BYTES: usize = 1 << 10;

/// A longer request reserves so many times its length. It is in memory about four times until it is written: as it was
/// received, as a record, in the log entry, and in the messages to other members. And all later writes wait for it, so a
/// connection with very long ones may only have two or three at a time.
const WEIGHT: usize = 8;

/// No request reserves more than this by its weight.
const WEIGHTED_BYTES_MAX: usize = 16 << 20;

/// A request that is itself larger reserves its length, up to this. That is more than half of the memory of a core, which
/// therefore writes such requests one at a time, and leaves enough for all smaller ones.
const WRITTEN_BYTES_MAX: usize = 36 << 20;

/// About how much memory a write with a request of this length needs until it is answered.
#[must_use]
pub fn written(request_bytes: usize) -> usize {
    match request_bytes {
        ..=SHORT_BYTES => 0,
        long => (WEIGHT * long).min(WEIGHTED_BYTES_MAX).max(long).min(WRITTEN_BYTES_MAX),
    }
}

/// About how much memory the answer to a put needs.
#[must_use]
pub fn put_answer(put: &pb::PutRequest) -> usize {
    if put.prev_kv { UNKNOWN_ROW_BYTES } else { 0 }
}

/// About how much memory the answer to a deletion needs.
#[must_use]
pub fn delete_answer(delete: &pb::DeleteRangeRequest) -> usize {
    match delete.prev_kv {
        true if delete.range_end.is_empty() => UNKNOWN_ROW_BYTES,
        true => RANGE_BYTES,
        false => 0,
    }
}

/// About how much memory the answer to a transaction needs: that of the branch with the longer answer.
#[must_use]
pub fn txn_answer(txn: &pb::TxnRequest) -> usize {
    let answer = |op: &pb::RequestOp| match &op.request {
        Some(Request::RequestRange(range)) if range.count_only => 0,
        Some(Request::RequestRange(range)) if range.range_end.is_empty() => UNKNOWN_ROW_BYTES,
        Some(Request::RequestRange(_)) => RANGE_BYTES,
        Some(Request::RequestPut(put)) => put_answer(put),
        Some(Request::RequestDeleteRange(delete)) => delete_answer(delete),
        Some(Request::RequestTxn(nested)) => txn_answer(nested),
        None => 0,
    };
    let branch = |ops: &[pb::RequestOp]| ops.iter().map(answer).sum::<usize>().min(RANGE_BYTES);
    branch(&txn.success).max(branch(&txn.failure))
}

/// Whether a transaction can only read, so that it is not logged. A nested transaction counts as a write, as in
/// etcd.
#[must_use]
pub fn only_reads(txn: &pb::TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure);
    ops.all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}

/// Whether each member may answer a transaction with the data that it has: if the client has asked for that in all its
/// operations. Without operations it cannot have asked. Clients check so whether they still own a lock, and etcd tells
/// them what was true some time ago.
#[must_use]
pub fn is_serializable(txn: &pb::TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure).peekable();
    ops.peek().is_some()
        && ops.all(
            |op| matches!(&op.request, Some(Request::RequestRange(range)) if range.serializable),
        )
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
    fn a_transaction_costs_its_dearer_branch() {
        let nested = pb::TxnRequest { success: vec![put_op("ab", "cd")], ..Default::default() };
        let txn_of = |success, failure| pb::TxnRequest { success, failure, ..Default::default() };
        let delete = op(Request::RequestDeleteRange(pb::DeleteRangeRequest::default()));
        let range = op(Request::RequestRange(pb::RangeRequest::default()));
        assert_eq!(txn(&txn_of(vec![delete, range], Vec::new())), 0);
        let dear = vec![put_op("a", "1"), op(Request::RequestTxn(nested))];
        assert_eq!(txn(&txn_of(vec![put_op("a", "1")], dear)), 258 + 260);
    }

    #[test]
    fn an_empty_transaction_only_reads_and_a_nested_one_does_not() {
        assert!(only_reads(&pb::TxnRequest::default()));
        assert!(!is_serializable(&pb::TxnRequest::default()), "it may have compares");
        let nested = op(Request::RequestTxn(pb::TxnRequest::default()));
        assert!(!only_reads(&pb::TxnRequest { failure: vec![nested], ..Default::default() }));
    }
}
