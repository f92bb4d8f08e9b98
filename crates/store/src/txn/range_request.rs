//! Interprets the options of a range request: its keys, revision, limit, order and filters.

use cored_proto::etcdserverpb as pb;
use pb::range_request::{SortOrder, SortTarget};

use crate::types::{KeyRange, Revision};

pub(super) fn keys_of(request: &pb::RangeRequest) -> KeyRange {
    KeyRange::from_request(&request.key, &request.range_end)
}

/// The revision to read at, or `None` for the latest.
pub(super) fn revision_of(request: &pb::RangeRequest) -> Option<Revision> {
    if request.revision > 0 { Some(Revision(request.revision)) } else { None }
}

/// The most rows to return, or `None` for all.
pub(super) fn limit_of(request: &pb::RangeRequest) -> Option<usize> {
    if request.limit > 0 { Some(request.limit as usize) } else { None }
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
/// A sorted or filtered request reads the whole range. etcd differs if a request has a sort target
/// but no sort order: it applies the limit in key order and sorts afterwards, so it can return
/// other rows.
pub fn read_max(request: &pb::RangeRequest) -> usize {
    match limit_of(request) {
        // Read one row beyond the limit, to determine the response's `more` flag.
        Some(limit) if !is_sorted_or_filtered(request) => limit.saturating_add(1),
        _ => usize::MAX,
    }
}

pub fn passes_filters(request: &pb::RangeRequest, create: Revision, modified: Revision) -> bool {
    let within =
        |at: Revision, min: i64, max: i64| (min == 0 || at.0 >= min) && (max == 0 || at.0 <= max);
    within(modified, request.min_mod_revision, request.max_mod_revision)
        && within(create, request.min_create_revision, request.max_create_revision)
}
