//! Selects the rows that a range request returns. A row is a live key with its value and
//! metadata. Rows are borrowed, so only those in the response are copied.

use std::cmp::Ordering;

use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::KeyValue;
use pb::range_request::{SortOrder, SortTarget};

use super::range_request::{is_sorted, limit_of, passes_filters, read_max};
use super::{ROW_BYTES, State};
use crate::mvcc::{Value, VersionRef};
use crate::types::{LeaseId, Revision};
use crate::work::{COMPARISON_BYTES, Meter};

/// Collects the rows of a range, and keeps those that can still end up in the response.
pub struct Selection<'r, 'a> {
    request: &'r pb::RangeRequest,
    meter: &'r Meter,
    rows: Vec<VersionRef<'a>>,
    /// The request's limit plus one, or fewer if that many rows cannot fit in `bytes_max`. The
    /// extra row determines the response's `more` flag.
    rows_max: usize,
    /// Whether a later row can displace an earlier one, because the limit applies after sorting.
    replaces: bool,
    /// The size of `rows` in a response. It stays 0 if `replaces` is set.
    bytes: usize,
    bytes_max: usize,
}

impl<'r, 'a> Selection<'r, 'a> {
    /// Creates an empty selection. Once its rows exceed `bytes_max`, `add` may stop asking for
    /// more.
    pub fn new(
        request: &'r pb::RangeRequest,
        bytes_max: usize,
        meter: &'r Meter,
    ) -> Selection<'r, 'a> {
        let limit = limit_of(request);
        let rows_max = limit.unwrap_or(usize::MAX).saturating_add(1);
        // Every row costs at least `ROW_BYTES`, so `bytes_max / ROW_BYTES + 1` rows already exceed
        // `bytes_max`. One further row is for the `more` flag.
        let rows_max = rows_max.min(bytes_max / ROW_BYTES + 2);
        let replaces = limit.is_some() && is_sorted(request);
        Selection { request, meter, rows: Vec::new(), rows_max, replaces, bytes: 0, bytes_max }
    }

    /// Whether the value of `row` must be read before it is added, because the order depends on it.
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
            // Sort only once there are `2 * rows_max` rows, to amortize the cost.
            if self.rows.len() / 2 >= self.rows_max {
                self.sort_and_truncate();
            }
            return !self.meter.is_exhausted();
        }
        self.bytes += row_bytes(&visible_row(self.request, row));
        self.rows.len() < self.rows_max && self.bytes <= self.bytes_max
    }

    /// Like [`Selection::add`], but returns `None` if the order depends on a value that must be
    /// read from the disk first.
    pub(super) fn read_and_add(
        &mut self,
        state: &'a impl State,
        row: VersionRef<'a>,
    ) -> Option<bool> {
        let row = if self.compares_value_of(&row) { state.read_value(row)? } else { row };
        Some(self.add(row))
    }

    /// Sorts the rows. If that could take too long, it leaves them unsorted and exhausts the meter,
    /// so that the caller discards the result.
    fn sort(&mut self) {
        let order = RowOrder::of(self.request);
        let meter = self.meter;
        let mut compared_bytes = 0;
        for row in &self.rows {
            compared_bytes += COMPARISON_BYTES + row.key.len();
            if order.needs_values() {
                compared_bytes += row.value.len();
            }
        }
        if meter.admits(sort_work(compared_bytes, self.rows.len())) {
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

    /// The rows to pass on to the next shard's selection: those of the response so far, plus the
    /// extra row that determines the `more` flag.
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
        let limit = limit_of(self.request).unwrap_or(usize::MAX);
        let more = self.rows.len() > limit;
        self.rows.truncate(limit);
        for row in &mut self.rows {
            *row = visible_row(self.request, *row);
        }
        (self.rows, more)
    }
}

/// Sorts the response rows, applies the limit (setting `more` if it cuts rows off), and strips
/// values for `keys_only`. The rows must be filtered already and in key order, and there must be at
/// least [`read_max`] of them unless the range has fewer.
pub fn sort_and_limit(request: &pb::RangeRequest, response: &mut pb::RangeResponse) {
    let kvs = &mut response.kvs;
    kvs.truncate(read_max(request));
    if is_sorted(request) {
        let order = RowOrder::of(request);
        kvs.sort_by(|a, b| order.compare(&version_of(a), &version_of(b)));
    }
    if let Some(limit) = limit_of(request)
        && kvs.len() > limit
    {
        kvs.truncate(limit);
        response.more = true;
    }
    if request.keys_only {
        for kv in kvs {
            kv.value.clear();
        }
    }
}

/// Estimates the worst-case cost of sorting `rows` rows, in bytes compared. `bytes` is the total
/// size of the rows. Each row takes part in about log2(rows) comparisons, so the estimate is
/// `bytes` times log2(rows).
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
