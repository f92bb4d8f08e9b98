//! Stateless request validation. Checks run in etcd's order, so that a request with two mistakes
//! gets the same error. All other checks are left to the engine.

use cored_engine::request::validate::{InvalidRequest, LEASE_TTL_MAX_S, TXN_LEVELS_MAX};
use cored_proto::etcdserverpb as pb;
use cored_store::txn::is_filtered;
use pb::range_request::{SortOrder, SortTarget};

use crate::status::{Code, Status};
use crate::wire;

pub use cored_engine::request::validate::{delete_range, put, range, txn};

/// etcd applies `--max-request-bytes` to the log entry, not to the request. For a request near the
/// limit, the entry is this many bytes larger.
const ENVELOPE_BYTES: usize = 17;

/// A transaction with up to this many operations is decoded even if it exceeds `--max-txn-ops`, so
/// that validation can report the same first error as etcd.
const ENTRIES_MAX: usize = 1 << 16;

/// Checks a write's encoded size against `--max-request-bytes`. Reads are exempt because they are
/// not logged.
pub fn size(len_bytes: usize, max_request_bytes: usize) -> Result<(), Status> {
    reject_if(len_bytes + ENVELOPE_BYTES > max_request_bytes, Status::REQUEST_TOO_LARGE)
}

/// Validates a range, and also rejects sorting and revision filters, which `RangeStream` lacks.
pub fn range_stream(request: &pb::RangeRequest) -> Result<(), Status> {
    range(request)?;
    // Like etcd, accept a sort target without an order. A single-chunk response is then sorted,
    // while a larger one is in key order.
    let in_order = match request.sort_order() {
        SortOrder::None => true,
        SortOrder::Ascend => request.sort_target() == SortTarget::Key,
        SortOrder::Descend => false,
    };
    reject_if(!in_order, Status::STREAM_SORTED)?;
    reject_if(is_filtered(request), Status::STREAM_FILTERED)
}

/// Rejects a transaction with a huge total number of operations before it is decoded. Two encoded
/// bytes can expand to a hundred or more in memory. Returns an upper bound on that number.
pub fn encoded_txn(request: &[u8], max_txn_ops: usize) -> Result<usize, Status> {
    let limit = ENTRIES_MAX.max(3 * max_txn_ops);
    let count = count_operations(request, 2 * TXN_LEVELS_MAX, limit);
    reject_if(count > limit, Status::TOO_MANY_OPS).map(|()| count)
}

/// Returns an upper bound on the operations in an encoded transaction, stopping once it exceeds
/// `limit`. Recurses at most `levels` deep; operations and transactions alternate.
fn count_operations(mut message: &[u8], levels: usize, limit: usize) -> usize {
    let is_txn = levels.is_multiple_of(2);
    let mut count = 0;
    while !message.is_empty() && count <= limit {
        let Some((number, field)) = wire::next(&mut message) else {
            // `wire::next` cannot parse this field, but the real decoder may skip it and continue.
            // Assume the worst: one operation per two remaining bytes.
            return count + message.len() / 2;
        };
        count += usize::from(is_txn);
        if let wire::Value::Bytes(inner) = field
            && levels > 0
            && (number == 4 || is_txn && number > 1)
        {
            count += count_operations(inner, levels - 1, limit.saturating_sub(count));
        }
    }
    count
}

/// Returns a new lease's TTL: the requested one, raised to `min_ttl_s` if necessary.
pub fn lease_ttl_s(requested_s: i64, min_ttl_s: i64) -> Result<i64, Status> {
    reject_if(requested_s > LEASE_TTL_MAX_S, Status::LEASE_TTL_TOO_LARGE)?;
    Ok(requested_s.max(min_ttl_s))
}

impl From<InvalidRequest> for Status {
    fn from(invalid: InvalidRequest) -> Status {
        match invalid {
            InvalidRequest::DuplicateKey => Status::DUPLICATE_KEY,
            InvalidRequest::EmptyKey => Status::EMPTY_KEY,
            InvalidRequest::InvalidSortOption => Status::INVALID_SORT_OPTION,
            InvalidRequest::KeyNotFound => Status::KEY_NOT_FOUND,
            InvalidRequest::LeaseProvided => Status::LEASE_PROVIDED,
            InvalidRequest::MemberBadUrls => Status::MEMBER_BAD_URLS,
            InvalidRequest::TooManyOps => Status::TOO_MANY_OPS,
            InvalidRequest::ValueProvided => Status::VALUE_PROVIDED,
            // etcd has no error for the others.
            _ => Status { code: Code::InvalidArgument, message: invalid.to_string().into() },
        }
    }
}

fn reject_if(wrong: bool, status: Status) -> Result<(), Status> {
    if wrong { Err(status) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
