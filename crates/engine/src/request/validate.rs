//! The stateless checks that every request passes before it reaches the engine, whether it comes
//! from a client or from another member. They run in the same order as in etcd, so a request that
//! fails several checks gets the same error as from etcd.

use cored_proto::etcdserverpb as pb;
use cored_store::txn;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;

/// Why a request is malformed. Each variant maps to the etcd error of the same name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InvalidRequest {
    DuplicateKey,
    EmptyKey,
    InvalidSortOption,
    /// A transaction has an operation that contains no request.
    KeyNotFound,
    LeaseProvided,
    TooManyOps,
    ValueProvided,
}

/// etcd's `MaxLeaseTTL`, about 285 years.
pub const LEASE_TTL_MAX_S: i64 = 9_000_000_000;

/// Maximum transaction nesting depth, including the outermost level. It keeps protobuf messages
/// within prost's recursion limit of 100. Each level nests two messages, and a response is one
/// message deeper than its request, so 49 levels nest 99 messages. Responses must fit too, because
/// a follower decodes the leader's responses.
pub const TXN_LEVELS_MAX: usize = 49;

pub fn range(request: &pb::RangeRequest) -> Result<(), InvalidRequest> {
    reject_if(request.key.is_empty(), InvalidRequest::EmptyKey)?;
    let known = SortOrder::try_from(request.sort_order).is_ok()
        && SortTarget::try_from(request.sort_target).is_ok();
    reject_if(!known, InvalidRequest::InvalidSortOption)
}

pub fn put(request: &pb::PutRequest) -> Result<(), InvalidRequest> {
    reject_if(request.key.is_empty(), InvalidRequest::EmptyKey)?;
    reject_if(request.ignore_value && !request.value.is_empty(), InvalidRequest::ValueProvided)?;
    reject_if(request.ignore_lease && request.lease != 0, InvalidRequest::LeaseProvided)
}

pub fn delete_range(request: &pb::DeleteRangeRequest) -> Result<(), InvalidRequest> {
    reject_if(request.key.is_empty(), InvalidRequest::EmptyKey)
}

/// Checks a transaction: the number of operations and levels, each operation, and then whether a
/// key is written twice.
pub fn txn(request: &pb::TxnRequest, max_txn_ops: usize) -> Result<(), InvalidRequest> {
    operations(request, max_txn_ops, TXN_LEVELS_MAX)?;
    reject_if(txn::has_duplicates(request), InvalidRequest::DuplicateKey)
}

fn operations(
    request: &pb::TxnRequest,
    max_txn_ops: usize,
    levels: usize,
) -> Result<(), InvalidRequest> {
    let longest = request.compare.len().max(request.success.len()).max(request.failure.len());
    if longest > max_txn_ops || levels == 0 {
        return Err(InvalidRequest::TooManyOps);
    }
    // As in etcd, this level's longest list counts against the limit of its nested transactions.
    let ops_left = max_txn_ops - longest;
    for compare in &request.compare {
        reject_if(compare.key.is_empty(), InvalidRequest::EmptyKey)?;
    }
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(nested)) => range(nested)?,
            Some(Request::RequestPut(nested)) => put(nested)?,
            Some(Request::RequestDeleteRange(nested)) => delete_range(nested)?,
            Some(Request::RequestTxn(nested)) => operations(nested, ops_left, levels - 1)?,
            None => return Err(InvalidRequest::KeyNotFound),
        }
    }
    Ok(())
}

fn reject_if(is_invalid: bool, why: InvalidRequest) -> Result<(), InvalidRequest> {
    if is_invalid { Err(why) } else { Ok(()) }
}
