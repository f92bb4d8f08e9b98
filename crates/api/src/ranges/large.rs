//! Serves ranges that are too large to read in one turn. The range is read in slices, one engine
//! request each, at a revision that is pinned against garbage collection. There are two passes over
//! the rows (key-value pairs): one to compute the response length for the gRPC frame header, and
//! one while the client receives them. Even the largest response thus needs little memory, and
//! other clients are served between slices. [`Sorter`] handles sort orders other than key order.

use std::fmt;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;

use bytes::{BufMut as _, Bytes, BytesMut};
use cored_engine::request::{LargeRange, RangeReply, ReadLimits, SliceOutput};
use cored_proto::etcdserverpb as pb;
use cored_proto::sizes::MESSAGE_BYTES_MAX;
use cored_store::txn;
use cored_store::types::KeyRange;
use cored_store::work::Meter;
use futures_lite::Stream;
use prost::Message as _;
use prost::encoding::{WireType, encode_varint, encoded_len_varint};

use crate::ranges::reader::{RangeSummary, Reader};
use crate::ranges::sorted::{Sorter, WINDOW_BYTES_MIN};
use crate::request_queue::RequestQueue;
use crate::shares::memory::Reservation;
use crate::status::Status;
use crate::stream::Window;

/// If a range's encoded rows total at least this many bytes, the response header is appended to
/// them instead of prepended. That avoids copying the rows, which would dominate the cost of a
/// large response. Protobuf allows any field order.
pub(crate) const APPEND_BYTES: usize = 16 << 10;

/// Protobuf field keys: field number and wire type in one byte.
const HEADER: u8 = 1 << 3 | WireType::LengthDelimited as u8;
/// `RangeResponse.kvs` and `PutResponse.prev_kv`. Shards encode all rows with it.
pub(crate) const KVS: u8 = 2 << 3 | WireType::LengthDelimited as u8;
const MORE: u8 = 3 << 3 | WireType::Varint as u8;
const COUNT: u8 = 4 << 3 | WireType::Varint as u8;

/// The encoded response to a unary call.
#[derive(Debug)]
pub enum Response {
    /// A single buffer, with the memory reserved until it has been sent.
    Whole(Bytes, Reservation),
    /// Chunks that are produced as the client receives them.
    Large(LargeResponse),
}

impl From<Bytes> for Response {
    fn from(message: Bytes) -> Response {
        Response::Whole(message, Reservation::default())
    }
}

impl Response {
    /// Wraps a message and resizes its reservation to fit.
    pub(crate) fn whole(message: Bytes, held: Reservation) -> Response {
        let held = held.start_sending(message.len());
        Response::Whole(message, held)
    }
}

/// An encoded response that is streamed in chunks.
pub struct LargeResponse {
    pub len_bytes: u32,
    /// Chunks end after a field (at any depth) or after an embedded message's length prefix, never
    /// inside a row, unless [`Window::allow_partial_rows`] is called. The items of a repeated field are
    /// contiguous. An error terminates the stream; see [`Window::require_whole_message`].
    pub chunks: Pin<Box<dyn Stream<Item = Result<Bytes, Status>>>>,
    /// The next chunk may be asked for only once the previous one has been sent.
    pub window: Window,
}

impl fmt::Debug for LargeResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LargeResponse").field("len_bytes", &self.len_bytes).finish_non_exhaustive()
    }
}

/// The rows of a range that is read in slices.
pub(crate) struct Rows {
    pub(super) reader: Reader,
    /// The protobuf field key of each row. That of sorted rows is always [`KVS`].
    pub(super) field_key: u8,
    rest: Remainder,
    /// Replaces `rest` for a sorted range, once the first pass is done.
    sorter: Option<Sorter>,
}

#[derive(Clone)]
struct Remainder {
    /// The remaining keys; `None` at the end of the range.
    keys: Option<KeyRange>,
    /// Rows left until the limit.
    rows: usize,
    /// The rest of the first row's encoding, if a chunk has ended inside it. Otherwise empty.
    unfinished: Range<usize>,
}

impl Rows {
    /// The memory to reserve for reading the rows of `request`.
    pub(crate) fn reservation_bytes(request: &pb::RangeRequest) -> usize {
        if needs_sorting(request) { WINDOW_BYTES_MIN } else { ReadLimits::RANGE.bytes }
    }

    /// Starts reading a range. `held` is the memory for its slices.
    pub(crate) fn new(queue: &Rc<RequestQueue>, range: LargeRange, held: Reservation) -> Rows {
        let request = &range.request;
        let rows = match request.limit {
            _ if request.count_only => 0,
            limit @ 1.. => limit as usize,
            _ => usize::MAX,
        };
        let keys = Some(KeyRange::from_request(&request.key, &request.range_end));
        let reader = Reader::new(queue, range, held);
        let rest = Remainder { keys, rows, unfinished: 0..0 };
        Rows { reader, field_key: KVS, rest, sorter: None }
    }

    /// Charges the rows that are read to `meter`, if there is one.
    pub(super) fn metered(mut self, meter: Option<Rc<Meter>>) -> Rows {
        self.reader.meter = meter;
        self
    }

    /// Call after the first pass. From now on the rows are read as the client accepts them, and no
    /// memory is held in between. Only the sorter's rows stay, because finding them takes a whole pass.
    pub(crate) fn read_on_demand(&mut self, window: &Window) {
        let held = std::mem::take(&mut self.reader.held);
        if needs_sorting(self.reader.request()) {
            let bytes = held.bytes();
            self.reader.held = held.start_sending(bytes);
        } else {
            self.reader.held = held.start_sending(0);
            self.reader.window = Some(window.clone());
        }
    }

    pub(crate) fn into_held(self) -> Reservation {
        self.reader.held
    }

    /// The first pass: computes the range's summary. `rows_bytes` is valid only if `needs_length`
    /// is set. Fails with [`Status::RESPONSE_TOO_LARGE`] if the rows do not fit in one message.
    pub(crate) async fn measure(&mut self, needs_length: bool) -> Result<RangeSummary, Status> {
        let request = self.reader.request();
        let count = self.reader.range.count;
        if needs_sorting(request) {
            return self.measure_sorted(needs_length).await;
        }
        let mut rest = self.rest.clone();
        let limit = self.rest.rows;
        let is_filtered = txn::is_filtered(request);
        let mut keys = 0;
        let mut rows = 0;
        let mut rows_bytes = 0;
        let needs_count = count.is_none();
        while rest.keys.is_some() {
            // With a filter, `more` is known only after finding one row beyond `limit`.
            let has_enough_rows = if is_filtered { rows > limit } else { rows >= limit };
            let needs_rows = needs_length && !has_enough_rows;
            if !needs_count && !needs_rows {
                break;
            }
            let sliced = self.reader.slice(&mut rest.keys, rest.rows, SliceOutput::Length).await?;
            keys += sliced.keys;
            rows += sliced.rows;
            rows_bytes += sliced.bytes;
            rest.rows = rest.rows.saturating_sub(sliced.rows);
            if needs_length && rows_bytes > MESSAGE_BYTES_MAX as u64 {
                return Err(Status::RESPONSE_TOO_LARGE);
            }
        }
        let count = count.unwrap_or(keys as i64);
        let found = if is_filtered { rows } else { count as usize };
        Ok(RangeSummary { count, more: limit > 0 && found > limit, rows_bytes })
    }

    async fn measure_sorted(&mut self, needs_length: bool) -> Result<RangeSummary, Status> {
        let keys = self.rest.keys.clone().expect("a sorted range is read by its sorter");
        let (sorter, mut measured) = Sorter::new(&mut self.reader, keys, self.rest.rows).await?;
        if needs_length && measured.more {
            // We have to sort to know which rows fall within the limit.
            let mut trial = sorter.clone();
            measured.rows_bytes = 0;
            while measured.rows_bytes <= MESSAGE_BYTES_MAX as u64
                && let Some(kvs) = trial.next(&mut self.reader).await?
            {
                measured.rows_bytes += kvs.len() as u64;
            }
        }
        self.sorter = Some(sorter);
        if needs_length && measured.rows_bytes > MESSAGE_BYTES_MAX as u64 {
            return Err(Status::RESPONSE_TOO_LARGE);
        }
        Ok(measured)
    }

    /// The bytes of its last row that the last chunk lacks, and that the next chunks add.
    pub(crate) fn unfinished(&self) -> Range<usize> {
        self.rest.unfinished.clone()
    }

    /// The next rows, or `None` at the end. The previous chunk must have been sent.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.sorter.is_none() && needs_sorting(self.reader.request()) {
            self.measure_sorted(false).await?;
        }
        let chunk = match &mut self.sorter {
            Some(sorter) => sorter.next(&mut self.reader).await?,
            None => self.next_in_key_order().await?,
        };
        if self.reader.window.is_some() {
            self.reader.held.start_sending_chunk(chunk.as_ref().map_or(0, BytesMut::capacity));
        }
        self.reader.held.received(chunk.as_ref().map_or(0, BytesMut::len));
        Ok(chunk.map(BytesMut::freeze))
    }

    /// If the window [allows](Window::allow_partial_rows) it, a chunk ends inside a row for which its
    /// connection has no memory. The next chunk reads only as much of that row as it sends.
    async fn next_in_key_order(&mut self) -> Result<Option<BytesMut>, Status> {
        let Rows { reader, field_key, rest, .. } = self;
        let may_cut = reader.window.as_ref().is_some_and(Window::allows_partial_rows);
        let account = reader.held.account().clone();
        while rest.rows > 0 && rest.keys.is_some() {
            let offset = if rest.unfinished.is_empty() { 0 } else { rest.unfinished.start };
            let mut output = SliceOutput::Encoded;
            if may_cut {
                // The previous chunk has been sent, so its memory is spare again.
                reader.held.start_sending_chunk(0);
                output =
                    SliceOutput::Excerpt(offset..account.chunk_bytes_max().saturating_add(offset));
            }
            let mut keys = rest.keys.clone();
            let sliced = reader.slice(&mut keys, rest.rows, output).await?;
            let mut kvs = sliced.kvs;
            let bytes_max = if may_cut { account.chunk_bytes_max() } else { usize::MAX };
            if kvs.len() > bytes_max {
                // Other streams have taken the spare memory during the read.
                continue;
            }
            *rest =
                Remainder { keys, rows: rest.rows - sliced.rows, unfinished: sliced.unfinished };
            if *field_key != KVS && offset == 0 {
                set_field_keys(&mut kvs, *field_key);
            }
            if kvs.capacity() > bytes_max {
                kvs = BytesMut::from(&kvs[..]);
            }
            if !kvs.is_empty() {
                return Ok(Some(kvs));
            }
        }
        Ok(None)
    }
}

/// Replaces the protobuf field key of each length-delimited field in `fields`. The last one may be
/// incomplete.
fn set_field_keys(fields: &mut [u8], key: u8) {
    let mut at = 0;
    while at < fields.len() {
        fields[at] = key;
        let mut rest = &fields[at..];
        if crate::wire::next_field(&mut rest).is_none() {
            return;
        }
        at = fields.len() - rest.len();
    }
}

/// Whether the request can return several rows in an order other than ascending by key.
pub(crate) fn needs_sorting(request: &pb::RangeRequest) -> bool {
    txn::is_sorted(request) && !request.count_only && !request.range_end.is_empty()
}

pub(crate) fn range_response(header: Option<pb::ResponseHeader>, reply: RangeReply) -> Bytes {
    let header_len = match header {
        Some(header) => {
            let len = header.encoded_len();
            1 + encoded_len_varint(len as u64) + len
        }
        None => 0,
    };
    let more_len = if reply.more { 2 } else { 0 };
    let count = reply.count as u64;
    let count_len = if count == 0 { 0 } else { 1 + encoded_len_varint(count) };
    let overhead = header_len + more_len + count_len;
    let mut buffer = if reply.kvs.len() >= APPEND_BYTES {
        let mut buffer = reply.kvs;
        buffer.reserve(overhead);
        put_header(&mut buffer, header);
        buffer
    } else {
        let mut buffer = BytesMut::with_capacity(overhead + reply.kvs.len());
        put_header(&mut buffer, header);
        buffer.extend_from_slice(&reply.kvs);
        buffer
    };
    if reply.more {
        buffer.extend_from_slice(&[MORE, 1]);
    }
    if count != 0 {
        buffer.put_u8(COUNT);
        encode_varint(count, &mut buffer);
    }
    buffer.freeze()
}

fn put_header(buffer: &mut BytesMut, header: Option<pb::ResponseHeader>) {
    if let Some(header) = header {
        buffer.put_u8(HEADER);
        header.encode_length_delimited(buffer).expect("a BytesMut grows");
    }
}
