//! The types for reading a range that is too large for one step.
//!
//! [`ReadLimits`] bounds what a core reads in one step, that is, without interruption. A larger
//! range is read in *slices*: a series of requests that take one step each. All slices read at one
//! revision, which is pinned so that garbage collection keeps its versions. Each slice returns
//! the key at which the next one starts. A row is one `KeyValue`.

use std::ops::Range;
use std::sync::Arc;

use bytes::BytesMut;
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::KeyValue;
use cored_store::txn::Allowance;
use cored_store::types::{KeyRange, Revision};

use crate::order::Pin;

/// The usual size of the rows in one slice.
pub const SLICE_BYTES: usize = 256 << 10;

/// How much of a range a core reads in one step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadLimits {
    pub keys: usize,
    pub bytes: usize,
}

impl ReadLimits {
    /// For a single-key request.
    pub const KEY: ReadLimits = ReadLimits { keys: 1, bytes: 64 << 10 };
    /// For a single-key request whose client's core has reserved no memory for the row. With its
    /// header, the response stays below the 4 KiB that are counted with every stream.
    pub const SMALL_KEY: ReadLimits = ReadLimits { keys: 1, bytes: (4 << 10) - 128 };
    /// For a request with a `range_end`. Such a step takes about half a millisecond: 1,000 keys of
    /// 256 bytes take 300 µs.
    pub const RANGE: ReadLimits = ReadLimits { keys: 2048, bytes: 1 << 20 };

    pub fn of(range: &pb::RangeRequest) -> ReadLimits {
        if range.range_end.is_empty() { ReadLimits::KEY } else { ReadLimits::RANGE }
    }

    /// Like [`ReadLimits::of`], but a small `allowance` admits only a small row of a single key.
    #[inline]
    pub fn within(range: &pb::RangeRequest, allowance: Allowance) -> ReadLimits {
        if range.range_end.is_empty() && allowance.is_small() {
            return ReadLimits::SMALL_KEY;
        }
        ReadLimits::of(range)
    }
}

/// A range that is too large to read in one step, and the revision to read it at.
#[derive(Clone, Debug)]
pub struct LargeRange {
    pub request: Arc<pb::RangeRequest>,
    pub pin: Pin,
    /// The number of keys in the range, or `None` if counting requires reading them all.
    pub count: Option<i64>,
    /// The size of the row, if the request names a single key and a shard has looked that up.
    pub row_bytes: Option<usize>,
}

impl LargeRange {
    /// Creates a slice for the first rows of `keys`, in encoded form. It sets no limit on the
    /// number of rows, and allows large rows.
    pub fn slice(&self, keys: KeyRange) -> Slice {
        Slice {
            request: Arc::clone(&self.request),
            at: *self.pin,
            keys,
            rows_max: usize::MAX,
            bytes_max: SLICE_BYTES,
            output: SliceOutput::Encoded,
            allows_large_rows: true,
        }
    }
}

/// A request for the next rows of a [`LargeRange`].
#[derive(Clone, PartialEq, Debug)]
pub struct Slice {
    /// The client's request. Its filters apply, but its limit does not.
    pub request: Arc<pb::RangeRequest>,
    /// The pinned revision.
    pub at: Revision,
    /// The keys that have not been read yet.
    pub keys: KeyRange,
    /// The most rows to return.
    pub rows_max: usize,
    /// Encoded rows end with the one that reaches this size.
    pub bytes_max: usize,
    pub output: SliceOutput,
    /// Whether the caller has reserved memory for *large rows*, which exceed 4 MiB; see
    /// [`SliceReply::has_large_row`].
    pub allows_large_rows: bool,
}

/// The form in which a [`Slice`] returns its rows.
#[derive(Clone, PartialEq, Debug)]
pub enum SliceOutput {
    /// No rows, only their encoded length in [`SliceReply::bytes`].
    Length,
    /// [`SliceReply::kvs`], in key order.
    Encoded,
    /// Like `Encoded`, but at most these bytes of it, and no more than a large row has. The last row can
    /// thus be [unfinished](SliceReply::unfinished). A slice that starts inside a row has no other row.
    Excerpt(Range<usize>),
    /// [`SliceReply::sorted`]: the first rows within the bounds, in the request's sort order.
    Sorted(SortBounds),
}

/// Exclusive bounds in a request's sort order; `None` is unbounded.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct SortBounds {
    pub after: Option<KeyValue>,
    pub before: Option<KeyValue>,
}

/// The reply to a [`Slice`].
#[derive(Clone, Debug, Default)]
pub struct SliceReply {
    /// The number of live keys that the slice scanned, before filtering.
    pub keys: usize,
    /// The number of scanned rows that pass the filters. It depends on the output:
    /// - [`SliceOutput::Length`]: all such rows, even beyond `rows_max`.
    /// - [`SliceOutput::Encoded`]: the rows in `kvs`, because the scan stops at `rows_max` rows.
    /// - [`SliceOutput::Sorted`]: those that sort after [`SortBounds::after`], regardless of
    ///   `rows_max` and [`SortBounds::before`].
    pub rows: usize,
    /// The encoded length of the first `rows_max` rows. With sorted output, the length of all rows
    /// counted in `rows`.
    pub bytes: u64,
    /// For [`SliceOutput::Encoded`]: `kvs` fields as in [`RangeReply`](super::RangeReply).
    pub kvs: BytesMut,
    /// For [`SliceOutput::Excerpt`]: the bytes of the last row that `kvs` lacks. Unless this is empty,
    /// that row does not count in `rows`, and `next` is its key.
    pub unfinished: Range<usize>,
    /// For [`SliceOutput::Sorted`]: the selected rows, in no particular order. When sorting by
    /// value, they include their values even if the request has `keys_only`.
    pub sorted: Vec<KeyValue>,
    /// Bytes of rows that were copied or compared.
    pub cost_bytes: usize,
    /// Set if the slice hit a large row that it was not allowed to copy. The other fields are then
    /// invalid.
    pub has_large_row: bool,
    /// The key at which the next slice starts. A slice never reads past a shard boundary. At the
    /// end of a bounded range, this is `Some(end)`. It is `None` only once a range without an end
    /// has been read completely.
    pub next: Option<Vec<u8>>,
}
