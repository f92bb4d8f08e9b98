//! Sorts a range of any size in bounded memory by rereading it at its pinned revision.
//!
//! The first pass splits the range into chunks of about 1 MiB and records each chunk's first row in
//! sort order. Each later pass fills a bounded buffer, the *sort window*, with the next rows to
//! return. It visits the chunks in order of their first rows, and stops at the first chunk that
//! cannot contribute. Below, numbers are sort values and `x` is a visit:
//!
//! ```text
//! chunks, in key order   [5 9]  [1 3]  [2 8]      a window of 2 rows
//! pass 1                          x      x        1 2
//! pass 2                   x      x      x        3 5
//! pass 3                   x      x      x        8 9     [1 3] is found empty, and dropped
//! ```
//!
//! If the sort order matches or reverses the key order, each chunk is visited about three times,
//! regardless of the range's size. For a random order, every pass visits all chunks but copies only
//! candidates for the window.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use cored_engine::request::{Error, SLICE_BYTES, SliceOutput, SortBounds};
use cored_engine::shard::encode_kvs;
use cored_proto::mvccpb::KeyValue;
use cored_store::txn::{ROW_BYTES, RowOrder, row_bytes, version_of};
use cored_store::types::KeyRange;

use crate::ranges::reader::{RangeSummary, Reader};
use crate::status::Status;

/// Guaranteed window size, reserved by the caller. Small in tests.
pub(crate) const WINDOW_BYTES_MIN: usize = if cfg!(test) { 256 << 10 } else { 4 << 20 };

/// The window grows to this size while memory is free. Small in tests.
const WINDOW_BYTES_MAX: usize = if cfg!(test) { 1 << 20 } else { 16 << 20 };

/// Memory limit for the chunk index, enough for about 5 GB of rows with short keys. Beyond that,
/// the last chunk covers the rest of the range, which only costs time. Small in tests.
const CHUNKS_BYTES_MAX: usize = if cfg!(test) { 100 << 10 } else { 2 << 20 };

/// The rows of a sorted range that have not been returned yet.
#[derive(Clone)]
pub(crate) struct Sorter {
    order: RowOrder,
    /// Chunks that may still have rows, keyed by their first row.
    chunks: BTreeMap<Row, KeyRange>,
    /// The next rows to return.
    window: BTreeSet<Row>,
    /// The last row of the latest window.
    last: Option<KeyValue>,
    /// Rows left to return after `last`.
    rows_left: usize,
}

/// A row whose `Ord` is the requested sort order.
#[derive(Clone)]
struct Row {
    kv: KeyValue,
    order: RowOrder,
}

impl Sorter {
    /// Runs the first pass over `keys`, preparing to return at most `limit` rows. The result's
    /// `rows_bytes` ignores `limit`.
    pub(crate) async fn new(
        reader: &mut Reader,
        keys: KeyRange,
        limit: usize,
    ) -> Result<(Sorter, RangeSummary), Status> {
        let order = RowOrder::of(reader.request());
        let mut count = 0;
        let mut rows = 0;
        let mut rows_bytes = 0;
        let mut chunks = BTreeMap::new();
        let mut chunks_bytes = 0;
        // The current chunk's first row and start key.
        let mut chunk: Option<(Row, Vec<u8>)> = None;
        let mut rest = Some(keys.clone());
        while let Some(start) = rest.as_ref().map(|rest| rest.start.clone()) {
            let mut sliced =
                reader.slice(&mut rest, 1, SliceOutput::Sorted(SortBounds::default())).await?;
            count += sliced.keys as i64;
            rows += sliced.rows;
            rows_bytes += sliced.bytes;
            let Some(mut first) = sliced.sorted.pop().map(|kv| Row { kv, order }) else { continue };
            if !order.needs_values() {
                // A few large values would fill the index. Each pass would then read the whole range.
                first.kv.value = Bytes::new();
            }
            let (first, start) = match chunk.take() {
                Some((earlier, start)) => (earlier.min(first), start),
                None => (first, start),
            };
            chunks_bytes += first.bytes() + ROW_BYTES + 2 * start.len();
            match &rest {
                Some(rest) if chunks_bytes <= CHUNKS_BYTES_MAX => {
                    chunks.insert(first, KeyRange { start, end: Some(rest.start.clone()) });
                }
                _ => chunk = Some((first, start)),
            }
        }
        if let Some((first, start)) = chunk {
            chunks.insert(first, KeyRange { start, end: keys.end });
        }
        let sorter = Sorter {
            order,
            chunks,
            window: BTreeSet::new(),
            last: None,
            rows_left: rows.min(limit),
        };
        Ok((sorter, RangeSummary { count, more: rows > limit, rows_bytes }))
    }

    /// Returns the next rows as encoded `kvs` fields, or `None` at the end.
    pub(crate) async fn next(&mut self, reader: &mut Reader) -> Result<Option<BytesMut>, Status> {
        if self.window.is_empty() {
            if self.rows_left == 0 {
                return Ok(None);
            }
            self.fill_window(reader).await?;
        } else {
            // Don't let a fast client drain the whole window in one turn.
            futures_lite::future::yield_now().await;
        }
        let mut kvs = BytesMut::new();
        while kvs.len() < SLICE_BYTES
            && let Some(Row { mut kv, .. }) = self.window.pop_first()
        {
            if reader.request().keys_only {
                kv.value.clear();
            }
            encode_kvs(&[kv], &mut kvs);
        }
        Ok(Some(kvs))
    }

    /// Runs one pass to refill the window. It gets at least one row, even an oversized one.
    async fn fill_window(&mut self, reader: &mut Reader) -> Result<(), Status> {
        let mut bytes = 0;
        let mut bytes_max = WINDOW_BYTES_MIN;
        // The first row in sort order that did not fit in the window. Later rows are skipped.
        let mut excluded: Option<Row> = None;
        let mut finished = Vec::new();
        for (first, keys) in &self.chunks {
            if excluded.as_ref().is_some_and(|excluded| excluded <= first) {
                break;
            }
            let mut rest = Some(keys.clone());
            let mut rows = 0;
            while rest.is_some() {
                let before = excluded.as_ref().map(|row| row.kv.clone());
                let output = SliceOutput::Sorted(SortBounds { after: self.last.clone(), before });
                let sliced = reader.slice(&mut rest, self.rows_left, output).await?;
                rows += sliced.rows;
                for kv in sliced.sorted {
                    let row = Row { kv, order: self.order };
                    bytes += row.bytes();
                    self.window.insert(row);
                }
                if bytes > bytes_max
                    && bytes_max < WINDOW_BYTES_MAX
                    && reader.held.try_grow_to(2 * bytes_max)
                    && reader.held.covers(2 * bytes_max)
                {
                    bytes_max *= 2;
                }
                while self.window.len() > if bytes > bytes_max { 1 } else { self.rows_left } {
                    excluded = self.window.pop_last();
                    bytes -= excluded.as_ref().map_or(0, Row::bytes);
                }
            }
            if rows == 0 {
                finished.push(first.clone());
            }
        }
        for first in &finished {
            self.chunks.remove(first);
        }
        // There must be a row: the first pass counted them, and a pinned revision does not change.
        let last = self.window.last().ok_or(Error::Corrupt)?;
        self.last = Some(last.kv.clone());
        self.rows_left -= self.window.len();
        Ok(())
    }
}

impl Row {
    fn bytes(&self) -> usize {
        row_bytes(&version_of(&self.kv))
    }
}

impl Ord for Row {
    fn cmp(&self, other: &Row) -> Ordering {
        self.order.compare(&version_of(&self.kv), &version_of(&other.kv))
    }
}

impl PartialOrd for Row {
    fn partial_cmp(&self, other: &Row) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Row {
    fn eq(&self, other: &Row) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Row {}
