//! Selects the rows that a range request returns. Rows are borrowed, so only those in the response
//! are copied.

use std::cmp::Ordering;

use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::KeyValue;
use pb::range_request::{SortOrder, SortTarget};

use super::{ROW_BYTES, is_sorted, passes_filters};
use crate::mvcc::{Value, VersionRef};
use crate::types::{LeaseId, Revision};
use crate::work::{COMPARISON_BYTES, Meter};

/// The rows, among those added so far, that a request may return.
pub struct Selection<'r, 'a> {
    request: &'r pb::RangeRequest,
    meter: &'r Meter,
    rows: Vec<VersionRef<'a>>,
    /// The request's limit plus one. The extra row determines the response's `more` flag.
    rows_max: usize,
    /// Whether a later row can displace an earlier one, because the limit applies after sorting.
    replaces: bool,
    bytes: usize,
    bytes_max: usize,
}

impl<'r, 'a> Selection<'r, 'a> {
    /// Creates an empty selection. It may stop early once its rows exceed `bytes_max`.
    pub fn new(
        request: &'r pb::RangeRequest,
        bytes_max: usize,
        meter: &'r Meter,
    ) -> Selection<'r, 'a> {
        let limit = usize::try_from(request.limit).unwrap_or(0);
        let rows_max = if limit > 0 { limit.saturating_add(1) } else { usize::MAX };
        // Every row costs at least `ROW_BYTES`, so this many rows already exceed `bytes_max`.
        let rows_max = rows_max.min(bytes_max / ROW_BYTES + 2);
        let replaces = limit > 0 && is_sorted(request);
        Selection { request, meter, rows: Vec::new(), rows_max, replaces, bytes: 0, bytes_max }
    }

    /// Whether `row` must be loaded before it is added, because the order depends on its value.
    pub fn compares_value_of(&self, row: &VersionRef<'_>) -> bool {
        RowOrder::of(self.request).needs_values()
            && passes_filters(self.request, row.create, row.modified)
    }

    /// Adds the next row in key order. Returns whether more rows may be needed.
    pub fn add(&mut self, row: VersionRef<'a>) -> bool {
        if !passes_filters(self.request, row.create, row.modified) {
            return true;
        }
        self.rows.push(row);
        if self.replaces {
            // Sort only occasionally, to amortize the cost.
            if self.rows.len() / 2 >= self.rows_max {
                self.sort_and_truncate();
            }
            return !self.meter.is_exhausted();
        }
        self.bytes += row_bytes(&visible_row(self.request, row));
        self.rows.len() < self.rows_max && self.bytes <= self.bytes_max
    }

    fn sort(&mut self) {
        let (order, meter) = (RowOrder::of(self.request), self.meter);
        let compared = |row: &VersionRef<'_>| {
            COMPARISON_BYTES
                + row.key.len()
                + if order.needs_values() { row.value.len() } else { 0 }
        };
        if meter.admits(sort_work(self.rows.iter().map(compared).sum(), self.rows.len())) {
            self.rows.sort_by(|a, b| {
                meter.bytes(COMPARISON_BYTES);
                order.compare_with(a, b, |a, b| meter.compare(a, b))
            });
        }
    }

    fn sort_and_truncate(&mut self) {
        self.sort();
        self.rows.truncate(self.rows_max);
    }

    /// The rows to pass on to the next shard's selection: those of the response, plus one more.
    pub fn into_rows(mut self) -> Vec<VersionRef<'a>> {
        if self.replaces {
            self.sort_and_truncate();
        }
        self.rows
    }

    /// The response rows as the client sees them, and whether the limit cut any off.
    pub fn into_response(mut self) -> (Vec<VersionRef<'a>>, bool) {
        if is_sorted(self.request) {
            self.sort();
        }
        let limit = usize::try_from(self.request.limit).unwrap_or(0);
        let more = limit > 0 && self.rows.len() > limit;
        if more {
            self.rows.truncate(limit);
        }
        self.rows.iter_mut().for_each(|row| *row = visible_row(self.request, *row));
        (self.rows, more)
    }
}

/// The most bytes that sorting compares, for this many rows with `bytes` in total.
pub(super) fn sort_work(bytes: usize, rows: usize) -> usize {
    bytes.saturating_mul(rows.next_power_of_two().ilog2() as usize)
}

/// Memory needed for a response row.
pub fn row_bytes(row: &VersionRef<'_>) -> usize {
    ROW_BYTES + row.key.len() + row.value.len()
}

/// Strips the value if the request is `keys_only`.
pub fn visible_row<'a>(request: &pb::RangeRequest, row: VersionRef<'a>) -> VersionRef<'a> {
    if request.keys_only { VersionRef { value: Value::EMPTY, ..row } } else { row }
}

pub fn version_of(kv: &KeyValue) -> VersionRef<'_> {
    VersionRef {
        key: &kv.key,
        value: Value::Loaded(&kv.value),
        create: Revision(kv.create_revision),
        modified: Revision(kv.mod_revision),
        // Sorting and filtering do not use the sub-revision.
        sub: 0,
        version: kv.version,
        lease: LeaseId(kv.lease),
    }
}

/// A request's sort order. Ties are broken by ascending key, even in descending order.
#[derive(Clone, Copy, Debug)]
pub struct RowOrder {
    target: SortTarget,
    descends: bool,
}

impl RowOrder {
    pub fn of(request: &pb::RangeRequest) -> RowOrder {
        let descends = request.sort_order() == SortOrder::Descend;
        RowOrder { target: request.sort_target(), descends }
    }

    pub fn needs_values(self) -> bool {
        self.target == SortTarget::Value
    }

    /// A total order: only rows with the same key are equal.
    pub fn compare(self, a: &VersionRef<'_>, b: &VersionRef<'_>) -> Ordering {
        self.compare_with(a, b, <[u8]>::cmp)
    }

    fn compare_with(
        self,
        a: &VersionRef<'_>,
        b: &VersionRef<'_>,
        compare_bytes: impl Fn(&[u8], &[u8]) -> Ordering,
    ) -> Ordering {
        let ascending = match self.target {
            SortTarget::Key => compare_bytes(a.key, b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create.cmp(&b.create),
            SortTarget::Mod => a.modified.cmp(&b.modified),
            SortTarget::Value => compare_bytes(a.value.bytes(), b.value.bytes()),
        };
        let by_target = if self.descends { ascending.reverse() } else { ascending };
        by_target.then_with(|| compare_bytes(a.key, b.key))
    }
}
