//! Interprets the options of a range request: its keys, revision, limit, order and filters.

use cored_proto::etcdserverpb as pb;
use pb::range_request::{SortOrder, SortTarget};

use crate::mvcc::VersionRef;
use crate::types::{KeyRange, Revision};
use crate::work::Meter;

/// The `min_create_revision` that marks a [deferred] range. A client that sets it is only charged
/// more.
const DEFERRED: i64 = i64::MIN;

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

/// What to send to the engine instead of `request`, if its rows are read from the history after the
/// write. The engine only counts the keys, but charges the transaction for the rows that will be
/// read. A transaction that reads too much is thus rejected before it has any effect.
pub fn deferred(request: &pb::RangeRequest) -> pb::RangeRequest {
    pb::RangeRequest {
        key: request.key.clone(),
        range_end: request.range_end.clone(),
        revision: request.revision,
        limit: if is_sorted_or_filtered(request) { 0 } else { request.limit },
        keys_only: request.keys_only && request.sort_target() != SortTarget::Value,
        count_only: true,
        min_create_revision: DEFERRED,
        ..Default::default()
    }
}

/// How many rows a [deferred] range is charged for at most. 0 for any other range.
pub(super) fn deferred_rows(request: &pb::RangeRequest) -> usize {
    if request.count_only && request.min_create_revision == DEFERRED {
        limit_of(request).unwrap_or(usize::MAX)
    } else {
        0
    }
}

/// Charges a row that a scan of `keys` has found for a [deferred] range. The scan itself charges the
/// values of a range, but not that of a single key.
pub(super) fn charge_deferred(
    request: &pb::RangeRequest,
    keys: &KeyRange,
    row: &VersionRef<'_>,
    meter: &Meter,
) {
    if keys.as_single().is_some() && !request.keys_only {
        meter.bytes(row.value.len());
    }
}

pub fn passes_filters(request: &pb::RangeRequest, create: Revision, modified: Revision) -> bool {
    let within =
        |at: Revision, min: i64, max: i64| (min == 0 || at.0 >= min) && (max == 0 || at.0 <= max);
    within(modified, request.min_mod_revision, request.max_mod_revision)
        && within(create, request.min_create_revision, request.max_create_revision)
}
