//! Ranges that are too long for one step of a core. They are read in slices, all at one pinned revision;
//! each slice contains the key with which the next one begins.

use std::sync::Arc;

use bytes::BytesMut;
use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::KeyValue;

use crate::keys::{KeyRange, Revision};
use crate::order::Pin;

/// How much of a range one step of a core reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadLimits {
    /// Number of keys.
    pub keys: usize,
    /// Size of the answer.
    pub bytes: usize,
}

impl ReadLimits {
    /// For a request that names one key.
    pub const KEY: ReadLimits = ReadLimits { keys: 1, bytes: 64 << 10 };
    /// For any other range: about half a millisecond, of which 1,000 keys of 256 bytes take 300 µs.
    pub const RANGE: ReadLimits = ReadLimits { keys: 2048, bytes: 1 << 20 };

    /// The limits for a request.
    #[must_use]
    pub fn of(range: &pb::RangeRequest) -> ReadLimits {
        if range.range_end.is_empty() { ReadLimits::KEY } else { ReadLimits::RANGE }
    }
}

/// A range that is too long to be read in one step, and the revision to read it at.
#[derive(Clone, Debug)]
pub struct LongRange {
    /// The client's request.
    pub request: Arc<pb::RangeRequest>,
    /// The revision.
    pub pin: Pin,
    /// The number of keys in the range; `None` if all of them must be read to know it.
    pub count: Option<i64>,
}

/// A request for the next part of such a range.
#[derive(Clone, PartialEq, Debug)]
pub struct Slice {
    /// The client's request: its filters apply, its limit does not.
    pub request: Arc<pb::RangeRequest>,
    /// The pinned revision.
    pub at: Revision,
    /// The part of the range that was not read yet.
    pub keys: KeyRange,
    /// How many rows to return.
    pub rows_max: usize,
    /// In which form to return them.
    pub output: SliceOutput,
    /// Whether the caller has reserved memory for rows above 4 MiB; see [`Sliced::has_large_row`].
    pub allows_large_rows: bool,
}

/// What a [`Slice`] returns of its rows.
#[derive(Clone, PartialEq, Debug)]
pub enum SliceOutput {
    /// Only their encoded length.
    Length,
    /// [`Sliced::kvs`], in key order.
    Encoded,
    /// [`Sliced::sorted`]: of the rows between two others, those that are first in the order of the request.
    Sorted(Between),
}

/// Exclusive bounds in the order of a request; `None` is unbounded.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Between {
    /// The lower bound.
    pub after: Option<KeyValue>,
    /// The upper bound.
    pub before: Option<KeyValue>,
}

/// The answer to a [`Slice`].
#[derive(Clone, Debug, Default)]
pub struct Sliced {
    /// Keys that have a value.
    pub keys: usize,
    /// Rows that pass the filters. Unless they are encoded, rows above `rows_max` count, too. If they are sorted, all rows
    /// above the lower bound count.
    pub rows: usize,
    /// The encoded length of the first `rows_max` rows. If they are sorted, that of all `rows`.
    pub bytes: u64,
    /// For [`SliceOutput::Encoded`]: `kvs` fields as in [`RangeReply`](super::RangeReply).
    pub kvs: BytesMut,
    /// For [`SliceOutput::Sorted`], in no particular order. Despite `keys_only` they have values if they are sorted by them.
    pub sorted: Vec<KeyValue>,
    /// Bytes of rows that were copied or compared.
    pub cost_bytes: usize,
    /// A large row would have to be copied, which the slice does not allow. The other fields are then invalid.
    pub has_large_row: bool,
    /// The first key that was not read; `None` if there can be no further key.
    pub next: Option<Vec<u8>>,
}
