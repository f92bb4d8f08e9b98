//! Reads from one shard at one revision: ranges, history, and rows for cross-shard transactions.
//! Range rows are encoded directly into the response.
//!
//! A range is read in one step (one item of a turn's work) if it fits in [`ReadLimits`]. A larger
//! one fails with [`RangeTooLarge`], and is then read in slices, one per step.
//!
//! If a value is [not in memory](cored_store::mvcc::Store::read_value), the read continues in order
//! to find the other values that it lacks. Its result is then incomplete, and it runs again once
//! those values have been read from the disk (R17).

use bytes::{BufMut, BytesMut};
use cored_proto::etcdserverpb as pb;
use cored_store::mvcc::{VersionId, VersionRef};
use cored_store::txn::reads::TxnReads;
use cored_store::txn::{self, RowOrder};
use cored_store::types::{KeyRange, Revision};
use cored_store::watch::{Encode, Event};
use prost::Message as _;
use prost::encoding::encoded_len_varint;

use super::Shard;
use super::evaluate::Context;
use crate::request::{ReadLimits, Slice, SliceOutput, SliceReply, SortBounds};

/// A slice copies a row above this size only if [`Slice::allows_large_rows`] is set.
const LARGE_ROW_BYTES: usize = 4 << 20;

/// A history read skips at most this many versions of keys outside its range.
const SKIPPED_MAX: usize = 1 << 16;

/// Limit on the cost of counting a range's keys, in key reads. This many take 1 to 2 ms. Only a
/// count at a past revision is expensive, because it must undo the changes made since then. The
/// limit suffices to undo about 60,000 creations and deletions in the in-memory layers (four cost
/// one key read), or 15,000 writes to the range in the checkpoint.
const COUNT_COST_MAX: usize = 16 << 10;

/// The tag of `RangeResponse.kvs`: field 2, length-delimited.
const KVS_TAG: u8 = 2 << 3 | 2;

/// One shard's share of a range response.
#[derive(Debug, Default)]
pub struct Rows {
    /// Encoded `kvs` fields, in key order or the requested order.
    pub kvs: BytesMut,
    pub rows: usize,
    /// The number of keys in the range, ignoring limit and filters.
    pub count: i64,
    pub more: bool,
    /// The cost of counting, in keys read.
    pub count_cost: usize,
}

/// The range is too large to read in one step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RangeTooLarge {
    /// The number of keys in the range, or `None` if counting would require reading them all.
    pub count: Option<i64>,
}

/// Whether a shard applies a range request's limit and sort order itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Coverage {
    /// The shard owns the whole range, so it applies the limit and the sort order.
    Whole,
    /// The shard owns a subrange. The limit and the sort order are applied later, once the
    /// rows of all shards are merged. An unsorted, unfiltered request needs only the first
    /// `rows_max` rows of this shard. If `rows_max` is 0, only the count is needed.
    Subrange { rows_max: usize },
}

/// The arguments of [`Shard::history`].
#[derive(Clone, Copy, Debug)]
pub struct HistoryRead<'a> {
    pub from: VersionId,
    /// The last revision, inclusive.
    pub through: Revision,
    /// Whether the events include previous values.
    pub previous: bool,
    /// The revision that the caller has pinned. Previous values are readable from that revision on,
    /// even if it is compacted.
    pub pinned: Revision,
    /// An excerpt counts as its whole event.
    pub limits: ReadLimits,
    pub encode: &'a Encode,
}

/// The history of a range in one shard.
#[derive(Debug)]
pub struct HistoryReply {
    /// Events in version ID order.
    pub events: Vec<Event>,
    /// `events` is complete up to, but excluding, this version ID.
    pub next: VersionId,
}

/// How the scan for a range's rows ended.
struct ScanEnd {
    /// Whether the scan found all wanted rows within the limits of one step.
    fits: bool,
    /// The key at which the scan would resume. `None` if the scan reached the end of the range, or
    /// if the key is unknown because the request sorts or filters, or no scan ran.
    next: Option<Vec<u8>>,
}

impl Shard {
    /// Serves a range request at revision `at`. This shard must own all requested keys.
    pub fn whole_range(
        &mut self,
        request: &pb::RangeRequest,
        at: Revision,
        limits: ReadLimits,
    ) -> Result<Rows, RangeTooLarge> {
        if !request.range_end.is_empty() || request.count_only || txn::is_filtered(request) {
            let keys = KeyRange::from_request(&request.key, &request.range_end);
            return self.range(request, &keys, at, Coverage::Whole, limits);
        }
        // Most requests read one key, which needs no count, scan or order.
        self.sampler.record(&request.key);
        let Some(version) = self.store.get_at(&request.key, at) else { return Ok(Rows::default()) };
        let version = txn::visible_row(request, version);
        let len = version.kv_len();
        if len > limits.bytes {
            return Err(RangeTooLarge { count: Some(1) });
        }
        let mut kvs = BytesMut::with_capacity(field_bytes(len) as usize);
        self.store.read_with(version, |row| row.put_field(KVS_TAG, len, &mut kvs));
        Ok(Rows { kvs, rows: 1, count: 1, ..Rows::default() })
    }

    /// The size of the row that a request for a single key returns at revision `at`, without reading
    /// its value. `None` for any other request, and if the key does not exist.
    pub fn row_bytes(&self, request: &pb::RangeRequest, at: Revision) -> Option<usize> {
        if !request.range_end.is_empty() {
            return None;
        }
        let version = self.store.get_at(&request.key, at)?;
        Some(txn::visible_row(request, version).kv_len())
    }

    /// Reads `keys`, which this shard must own, at revision `at`. Fails if that exceeds `limits`.
    pub fn range(
        &mut self,
        request: &pb::RangeRequest,
        keys: &KeyRange,
        at: Revision,
        coverage: Coverage,
        limits: ReadLimits,
    ) -> Result<Rows, RangeTooLarge> {
        let rows_max = match coverage {
            Coverage::Subrange { rows_max } => rows_max,
            Coverage::Whole => page_rows(request),
        };
        // Do not report a read to the balancer if this shard only counts its keys for a page that
        // other shards fill. Moving the range would not avoid that count.
        if rows_max > 0 || coverage == Coverage::Whole {
            self.sampler.record(&keys.start);
        }
        let mut budget = COUNT_COST_MAX;
        let Some(found) = self.store.count_within(keys, at, &mut budget) else {
            // Counting exceeds its limit, so the client's core will count the keys in slices. The
            // store caches counts, so that later pages need not count again. Start that cache entry
            // as the empty range at `keys.start`; each `SliceOutput::Length` slice extends it.
            let start = KeyRange { start: keys.start.clone(), end: Some(keys.start.clone()) };
            self.store.remember_count(start, at, 0);
            return Err(RangeTooLarge { count: None });
        };
        let count = found as i64;
        let mut rows = Rows { count, count_cost: COUNT_COST_MAX - budget, ..Rows::default() };
        let wanted = found.min(rows_max);
        rows.more = wanted < found && !request.count_only;
        let ScanEnd { fits, next } = if rows_max > 0 && txn::is_sorted_or_filtered(request) {
            let fits = if found <= limits.keys {
                self.add_sorted_or_filtered(request, keys, at, coverage, limits, &mut rows)
            } else {
                false
            };
            ScanEnd { fits, next: None }
        } else if (1..=limits.keys).contains(&wanted) {
            self.add_first_rows(request, keys, at, wanted, limits, &mut rows)
        } else {
            ScanEnd { fits: wanted == 0, next: None }
        };
        self.sampler.read(rows.rows);
        // The client will probably ask for the next page, so remember how many keys remain. If the
        // start of that page is unknown, remember the count of the whole range.
        if wanted < found && keys.as_single().is_none() {
            let (start, count) = match next {
                Some(next) if fits => (next, found - wanted),
                _ => (keys.start.clone(), found),
            };
            self.store.remember_count(KeyRange { start, end: keys.end.clone() }, at, count);
        }
        if fits { Ok(rows) } else { Err(RangeTooLarge { count: Some(count) }) }
    }

    /// Adds the first `wanted` rows in key order. `wanted` must be at least 1.
    fn add_first_rows(
        &self,
        request: &pb::RangeRequest,
        keys: &KeyRange,
        at: Revision,
        wanted: usize,
        limits: ReadLimits,
        rows: &mut Rows,
    ) -> ScanEnd {
        let mut fits = true;
        let mut bytes = 0;
        let mut add = |version: VersionRef<'_>| {
            let version = txn::visible_row(request, version);
            let len = version.kv_len();
            fits = bytes + len <= limits.bytes;
            if !fits {
                return false;
            }
            bytes += field_bytes(len) as usize;
            self.store.read_with(version, |row| row.put_field(KVS_TAG, len, &mut rows.kvs));
            rows.rows += 1;
            if rows.rows == 1 {
                // Reserve space for the other rows at this row's size plus 1/16, to avoid repeated
                // reallocation.
                let more = rows.kvs.len().saturating_mul(wanted - 1);
                rows.kvs.reserve((more + more / 16).min(limits.bytes));
            }
            rows.rows < wanted
        };
        // Let the scan examine twice as many keys as a step may return, because it also examines
        // keys that do not exist at revision `at`.
        let next = self.store.scan_some(keys, at, 2 * ReadLimits::RANGE.keys, &mut add);
        // If the scan reached its key limit before it found `wanted` rows, the range must be read
        // in slices. `next` is `None` if the scan reached the end of the range.
        ScanEnd { fits: fits && (rows.rows == wanted || next.is_none()), next }
    }

    /// Adds the rows of a request that sorts or filters. Returns whether they are within `limits`.
    fn add_sorted_or_filtered(
        &self,
        request: &pb::RangeRequest,
        keys: &KeyRange,
        at: Revision,
        coverage: Coverage,
        limits: ReadLimits,
        rows: &mut Rows,
    ) -> bool {
        let mut response = pb::RangeResponse::default();
        let needs_values = RowOrder::of(request).needs_values();
        let mut bytes = 0;
        let next = self.store.scan_some(keys, at, 2 * limits.keys, &mut |version| {
            if txn::passes_filters(request, version.create, version.modified) {
                let version =
                    if needs_values { version } else { txn::visible_row(request, version) };
                bytes += version.kv_len();
                response.kvs.extend(self.store.read_with(version, |row| row.to_kv()));
            }
            bytes <= limits.bytes
        });
        if bytes > limits.bytes || next.is_some() {
            return false;
        }
        if coverage == Coverage::Whole {
            txn::sort_and_limit(request, &mut response);
        }
        rows.more = response.more;
        rows.rows = response.kvs.len();
        encode_kvs(&response.kvs, &mut rows.kvs);
        true
    }

    /// Reads the next slice of a large range. This shard must own all of `slice.keys`.
    pub fn slice(&mut self, slice: &Slice) -> SliceReply {
        self.sampler.record(&slice.keys.start);
        let mut reply = match &slice.output {
            SliceOutput::Length => self.slice_by_key(slice, false),
            SliceOutput::Encoded | SliceOutput::Excerpt(_) => self.slice_by_key(slice, true),
            SliceOutput::Sorted(between) => self.slice_sorted(slice, between),
        };
        reply.next = reply.next.or_else(|| slice.keys.end.clone());
        if matches!(slice.output, SliceOutput::Length) {
            let counted = KeyRange { start: slice.keys.start.clone(), end: reply.next.clone() };
            self.store.extend_count(counted, slice.at, reply.keys);
        }
        self.sampler.read(reply.keys);
        reply
    }

    /// Counts the next rows in key order, and computes their encoded size. If `encodes` is set,
    /// also returns the encoded rows.
    fn slice_by_key(&self, slice: &Slice, encodes: bool) -> SliceReply {
        let mut reply = SliceReply::default();
        let mut unfinished_key = None;
        let keys_max = ReadLimits::RANGE.keys;
        let next = self.store.scan_some(&slice.keys, slice.at, keys_max, &mut |version| {
            reply.keys += 1;
            if txn::passes_filters(&slice.request, version.create, version.modified) {
                reply.rows += 1;
                if reply.rows <= slice.rows_max {
                    let version = txn::visible_row(&slice.request, version);
                    let len = version.kv_len();
                    let before_bytes = reply.bytes as usize;
                    reply.bytes += field_bytes(len);
                    if let SliceOutput::Excerpt(wanted) = &slice.output
                        && let room = wanted.len().min(LARGE_ROW_BYTES) - before_bytes
                        && let row_bytes = field_bytes(len) as usize
                        && (wanted.start > 0 || row_bytes >= room)
                    {
                        let part = wanted.start..row_bytes.min(wanted.start + room);
                        reply.unfinished = part.end..row_bytes;
                        reply.kvs.reserve(part.len());
                        self.store.excerpt(part, &mut reply.kvs).put_field(KVS_TAG, version);
                        if !reply.unfinished.is_empty() {
                            reply.rows -= 1;
                            unfinished_key = Some(version.key.to_vec());
                        }
                        return false;
                    }
                    if encodes {
                        if len > LARGE_ROW_BYTES && !slice.allows_large_rows {
                            reply.has_large_row = true;
                            return false;
                        }
                        self.store
                            .read_with(version, |row| row.put_field(KVS_TAG, len, &mut reply.kvs));
                    }
                }
            }
            let is_full = reply.rows >= slice.rows_max || reply.bytes >= slice.bytes_max as u64;
            // Without encoding, the scan continues in order to count the remaining rows.
            !(encodes && is_full)
        });
        SliceReply { next: unfinished_key.or(next), cost_bytes: reply.kvs.len(), ..reply }
    }

    /// Scans the next keys for a request with a sort order. Of the rows that sort strictly between
    /// the two bounds, returns the first `slice.rows_max`, in no particular order.
    fn slice_sorted(&self, slice: &Slice, between: &SortBounds) -> SliceReply {
        let order = RowOrder::of(&slice.request);
        let limits = ReadLimits::RANGE;
        let after = between.after.as_ref().map(txn::version_of);
        let before = between.before.as_ref().map(txn::version_of);
        let mut reply = SliceReply::default();
        let mut rows = Vec::new();
        let next = self.store.scan_some(&slice.keys, slice.at, limits.keys, &mut |version| {
            reply.keys += 1;
            if !txn::passes_filters(&slice.request, version.create, version.modified) {
                return true;
            }
            let shown = txn::visible_row(&slice.request, version);
            let row = if order.needs_values() { version } else { shown };
            reply.cost_bytes += row.key.len() + row.value.len();
            let row = if order.needs_values() { self.store.read_value(row) } else { Some(row) };
            if let Some(row) = row
                && after.is_none_or(|after| order.compare(&after, &row).is_lt())
            {
                reply.rows += 1;
                reply.bytes += field_bytes(shown.kv_len());
                if before.is_none_or(|before| order.compare(&row, &before).is_lt()) {
                    rows.push(row);
                }
            }
            reply.cost_bytes < limits.bytes
        });
        if rows.len() > slice.rows_max {
            rows.select_nth_unstable_by(slice.rows_max, |a, b| order.compare(a, b));
            rows.truncate(slice.rows_max);
        }
        if !slice.allows_large_rows && rows.iter().any(|row| row.kv_len() > LARGE_ROW_BYTES) {
            return SliceReply { has_large_row: true, ..reply };
        }
        let sorted = rows.iter().filter_map(|row| self.store.read_with(*row, |row| row.to_kv()));
        SliceReply { next, sorted: sorted.collect(), ..reply }
    }

    /// Returns the events in `range`, up to about the read's limits. These split a revision across
    /// replies only if it has very many events or bytes. The read also stops after `SKIPPED_MAX`
    /// versions outside `range`.
    pub fn history(&self, range: &KeyRange, read: HistoryRead<'_>) -> HistoryReply {
        let HistoryRead { from, through, previous, pinned, limits, encode } = read;
        let mut events: Vec<Event> = Vec::new();
        let mut count = 0;
        let mut bytes = 0;
        let mut revision_events = 0;
        let mut revision = from.0;
        let next = self.store.history_some(range, from, through, SKIPPED_MAX, &mut |version| {
            if matches!(encode, Encode::Excerpt(_)) && version.id() != from {
                return false;
            }
            if version.modified != revision {
                revision = version.modified;
                revision_events = 0;
            }
            // A full reply normally ends between two revisions. It ends within a revision only if
            // that revision alone reaches the key limit, or if the reply has twice the byte limit.
            let is_large = revision_events >= limits.keys || bytes / 2 > limits.bytes;
            let is_full = count >= limits.keys || bytes > limits.bytes;
            if is_large || (is_full && revision_events == 0) {
                return false;
            }
            let (event, event_bytes) = self.past_event(version, previous, pinned, encode);
            count += 1;
            revision_events += 1;
            bytes += event_bytes + size_of::<Event>();
            events.extend(event);
            true
        });
        HistoryReply { events, next: next.unwrap_or((through.next(), 0)) }
    }

    /// Reads what a cross-shard transaction needs from `owned`, the ranges it has latched on this
    /// shard.
    ///
    /// Returns the cost of this step, in keys visited.
    pub fn read_for_txn(
        &self,
        reads: &mut TxnReads,
        owned: &[KeyRange],
        context: Context<'_>,
    ) -> usize {
        let TxnReads { footprint, state, .. } = &mut *reads;
        state.compacted = state.compacted.max(context.compacted);
        state.current = state.current.max(context.current);
        state.highest = state.highest.max(self.highest());
        let leases = footprint.leases.iter();
        state.leases.extend(leases.filter(|lease| context.leases.contains(**lease)));
        let before = reads.work_keys();
        reads.visit_shard(&self.store, owned);
        // A step pauses after it has listed a full chunk of keys to delete. Add those keys to its
        // cost.
        let listed = if reads.is_paused() { self.limits.chunk_writes } else { 0 };
        reads.work_keys() - before + listed
    }
}

/// How many rows must be read, in key order, to build the response. That is the request's limit,
/// unless the request only counts (0), or sorts, filters or has no limit (`usize::MAX`).
pub fn page_rows(request: &pb::RangeRequest) -> usize {
    match usize::try_from(request.limit) {
        _ if request.count_only => 0,
        Ok(limit @ 1..) if !txn::is_sorted_or_filtered(request) => limit,
        _ => usize::MAX,
    }
}

/// The encoded size of a `kvs` field whose message is `len` bytes.
fn field_bytes(len: usize) -> u64 {
    (1 + encoded_len_varint(len as u64) + len) as u64
}

pub fn encode_kvs(kvs: &[cored_proto::mvccpb::KeyValue], out: &mut BytesMut) {
    for kv in kvs {
        out.put_u8(KVS_TAG);
        kv.encode_length_delimited(out).expect("the buffer grows as needed");
    }
}
