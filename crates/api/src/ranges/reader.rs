//! Reads a large range from the engine, one slice at a time. It knows nothing about responses.

use std::rc::Rc;
use std::time::{Duration, Instant};

use cored_engine::request::{
    Error, LargeRange, ReadLimits, SLICE_BYTES, Slice, SliceOutput, SliceReply,
};
use cored_proto::etcdserverpb as pb;
use cored_store::txn::{self, RowOrder, TxnError};
use cored_store::types::KeyRange;
use cored_store::work::Meter;

use crate::request_queue::RequestQueue;
use crate::shares::memory::Reservation;
use crate::status::{PIN_REVOKED, Status};
use crate::stream::Window;

/// Memory reserved for a range once the engine reports an unusually large row in it. The size
/// limits a core to sending five such ranges at a time.
const LARGE_ROW_RESERVATION_BYTES: usize = 12 << 20;

/// Time limit for receiving a large response, whose pinned revision blocks garbage collection.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(3600);

/// Reads slices of a range at its pinned revision.
pub(crate) struct Reader {
    pub(super) queue: Rc<RequestQueue>,
    pub(super) range: LargeRange,
    pub(crate) held: Reservation,
    /// If set, the reader is only a cursor. It reserves memory for each slice, and reads as much as
    /// the client accepts.
    pub(super) window: Option<Window>,
    /// If set, limits the bytes of rows that this and other readers read together.
    pub(super) meter: Option<Rc<Meter>>,
    /// Whether slices need [`LARGE_ROW_RESERVATION_BYTES`].
    allows_large_rows: bool,
    began: Instant,
}

/// A response's `count` and `more` fields, and the encoded size of its rows.
pub(crate) struct RangeSummary {
    pub(crate) count: i64,
    pub(crate) more: bool,
    pub(crate) rows_bytes: u64,
}

impl Reader {
    pub(super) fn new(queue: &Rc<RequestQueue>, range: LargeRange, held: Reservation) -> Reader {
        Reader {
            queue: Rc::clone(queue),
            range,
            held,
            window: None,
            meter: None,
            allows_large_rows: false,
            began: Instant::now(),
        }
    }

    pub(crate) fn request(&self) -> &pb::RangeRequest {
        &self.range.request
    }

    /// Reads the next slice and advances `rest`, which becomes `None` at the end of the range. A
    /// slice can be empty even if more rows follow. Fails with [`Status::TIMEOUT`] after
    /// [`RECEIVE_TIMEOUT`], and with [`Status::RESPONSE_TOO_LARGE`] once the meter is exhausted.
    pub(crate) async fn slice(
        &mut self,
        rest: &mut Option<KeyRange>,
        rows_max: usize,
        output: SliceOutput,
    ) -> Result<SliceReply, Status> {
        let Some(keys) = rest.clone() else { return Ok(SliceReply::default()) };
        if self.began.elapsed() > RECEIVE_TIMEOUT {
            return Err(Status::TIMEOUT);
        }
        let mut bytes_max = SLICE_BYTES;
        if let Some(window) = &self.window {
            // The previous slice has been sent.
            let account = std::mem::take(&mut self.held).account().clone();
            let bytes = if self.allows_large_rows {
                LARGE_ROW_RESERVATION_BYTES
            } else {
                ReadLimits::RANGE.bytes
            };
            // Slices need no quorum.
            self.held = account.reserve_for(true, bytes).await;
            bytes_max = bytes_max.min(account.chunk_bytes(window.bytes()));
        }
        let end = keys.end.clone();
        let is_length = output == SliceOutput::Length;
        let is_sorted = matches!(output, SliceOutput::Sorted(_));
        let slice = Slice {
            rows_max,
            bytes_max,
            output,
            allows_large_rows: self.allows_large_rows,
            ..self.range.slice(keys)
        };
        let slice = Box::new(slice);
        let mut sliced = match self.queue.slice(slice, &self.held, txn::cost::SCAN_WORK).await {
            Err(Error::Rejected(TxnError::Compacted)) => return Err(PIN_REVOKED),
            reply => reply?.body,
        };
        if sliced.has_large_row {
            self.held.grow_to(LARGE_ROW_RESERVATION_BYTES).await;
            self.allows_large_rows = true;
            return Ok(SliceReply::default());
        }
        if let Some(meter) = &self.meter {
            // Rows in key order are charged when they are measured, which reads no values. A sort
            // is charged in each of its passes.
            let bytes = if is_length {
                sliced.bytes as usize
            } else if is_sorted && RowOrder::of(self.request()).needs_values() {
                sliced.cost_bytes
            } else {
                sliced.sorted.iter().map(|kv| kv.key.len() + kv.value.len()).sum()
            };
            if !meter.bytes(bytes) {
                return Err(Status::RESPONSE_TOO_LARGE);
            }
        }
        let next = sliced.next.take().filter(|next| end.as_ref().is_none_or(|end| next < end));
        *rest = next.map(|start| KeyRange { start, end });
        Ok(sliced)
    }
}
