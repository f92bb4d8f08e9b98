//! Assembles a response from bytes that are already encoded, and from ranges whose rows
//! (key-value pairs) are read only while the response is sent. The response's length is known in
//! advance, and it needs little memory regardless of size.

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::{BufMut, Bytes, BytesMut};
use cored_engine::request::{LargeRange, RangeReply};
use cored_proto::etcdserverpb as pb;
use cored_proto::sizes::MESSAGE_BYTES_MAX;
use cored_store::work::{BYTES_PER_KEY, Meter};
use futures_lite::stream;
use prost::encoding::{WireType, encode_varint};

use crate::ranges::large::{KVS, LargeResponse, Response, Rows, needs_sorting, range_response};
use crate::ranges::reader::RangeSummary;
use crate::request_queue::RequestQueue;
use crate::shares::memory::Reservation;
use crate::status::Status;
use crate::stream::Window;

/// Rows that were already read are buffered up to this size. Responses up to this size are sent in
/// one chunk.
const KEPT_BYTES_MAX: usize = 4 << 20;

/// The protobuf field key of an embedded message.
const fn field(number: u8) -> u8 {
    number << 3 | WireType::LengthDelimited as u8
}

/// `TxnResponse.responses`.
const RESPONSES: u8 = field(3);
/// The variants of `ResponseOp`.
pub(crate) const RESPONSE_RANGE: u8 = field(1);
pub(crate) const RESPONSE_PUT: u8 = field(2);
pub(crate) const RESPONSE_DELETE: u8 = field(3);
pub(crate) const RESPONSE_TXN: u8 = field(4);
/// `DeleteRangeResponse.prev_kvs`.
pub(crate) const PREV_KVS: u8 = field(3);

/// An encoded message, as a sequence of sections in wire order.
#[derive(Default)]
pub(crate) struct LazyMessage {
    sections: VecDeque<Section>,
    len_bytes: u64,
    /// How much of `len_bytes` is buffered in memory.
    kept_bytes: usize,
}

enum Section {
    Bytes(Bytes),
    /// A range's rows, to be encoded with this field key, and what they are charged to.
    Rows(u8, LargeRange, Option<Rc<Meter>>),
}

/// Returns the limit on the bytes of rows that are read for one transaction or write. Without it, a
/// small request could have the whole store read once for each of its operations. Small in tests.
pub(crate) fn read_meter() -> Rc<Meter> {
    let bytes_max = if cfg!(test) { 128 << 20 } else { MESSAGE_BYTES_MAX };
    Rc::new(Meter::new(bytes_max / BYTES_PER_KEY))
}

impl LazyMessage {
    pub(crate) fn of(bytes: Bytes) -> LazyMessage {
        let len_bytes = bytes.len() as u64;
        let kept_bytes = bytes.len();
        LazyMessage { sections: [Section::Bytes(bytes)].into(), len_bytes, kept_bytes }
    }

    pub(crate) async fn range(
        queue: &Rc<RequestQueue>,
        header: Option<pb::ResponseHeader>,
        range: LargeRange,
        meter: Option<&Rc<Meter>>,
        held: &mut Reservation,
    ) -> Result<LazyMessage, Status> {
        let mut rows = LazyMessage::default();
        let RangeSummary { count, more, .. } =
            rows.add_rows(queue, KVS, range, meter, held).await?;
        let head = RangeReply { kvs: BytesMut::new(), more, count };
        let mut response = LazyMessage::of(range_response(header, head));
        response.append(rows);
        Ok(response)
    }

    pub(crate) fn can_keep(&self, bytes: usize) -> bool {
        self.kept_bytes + bytes <= KEPT_BYTES_MAX
    }

    /// Appends a range's rows with field key `key`. Reads them once to measure their size.
    pub(crate) async fn add_rows(
        &mut self,
        queue: &Rc<RequestQueue>,
        key: u8,
        range: LargeRange,
        meter: Option<&Rc<Meter>>,
        held: &mut Reservation,
    ) -> Result<RangeSummary, Status> {
        let mut rows =
            Rows::new(queue, range.clone(), std::mem::take(held)).metered(meter.cloned());
        let measured = rows.measure(true).await?;
        *held = rows.into_held();
        self.len_bytes += measured.rows_bytes;
        self.sections.push_back(Section::Rows(key, range, meter.cloned()));
        Ok(measured)
    }

    /// Appends an operation's response to a `TxnResponse`. `variant` is its field key in
    /// `ResponseOp`.
    pub(crate) fn add_operation(&mut self, variant: u8, response: LazyMessage) {
        self.append(response.embed(variant).embed(RESPONSES));
    }

    /// Wraps this message in a field with `key`.
    fn embed(self, key: u8) -> LazyMessage {
        let mut prefix = BytesMut::new();
        prefix.put_u8(key);
        encode_varint(self.len_bytes, &mut prefix);
        let mut field = LazyMessage::of(prefix.freeze());
        field.append(self);
        field
    }

    fn append(&mut self, mut other: LazyMessage) {
        self.sections.append(&mut other.sections);
        self.len_bytes += other.len_bytes;
        self.kept_bytes += other.kept_bytes;
    }

    /// Turns the sections into a response. Fails with [`Status::RESPONSE_TOO_LARGE`] if it exceeds
    /// gRPC's limit.
    pub(crate) async fn respond(
        self,
        queue: &Rc<RequestQueue>,
        held: Reservation,
    ) -> Result<Response, Status> {
        let LazyMessage { sections, len_bytes, kept_bytes } = self;
        if len_bytes > MESSAGE_BYTES_MAX as u64 {
            return Err(Status::RESPONSE_TOO_LARGE);
        }
        let mut reader = PartReader {
            queue: Rc::clone(queue),
            sections,
            rows: None,
            held,
            kept: Reservation::default(),
            window: None,
        };
        if len_bytes > KEPT_BYTES_MAX as u64 {
            let window = Window::default();
            let is_sorted = |section: &Section| match section {
                Section::Rows(_, range, _) => needs_sorting(&range.request),
                Section::Bytes(_) => false,
            };
            let account = reader.held.account().clone();
            if kept_bytes <= account.chunk_bytes_max() && !reader.sections.iter().any(is_sorted) {
                reader.held = reader.held.start_sending(0);
                reader.kept = account.reserve(0).await;
                reader.kept.start_sending_chunk(kept_bytes);
                reader.window = Some(window.clone());
            } else {
                // What holds memory of the pool must not wait for more, so it keeps that for its slices.
                let held_bytes = kept_bytes + reader.held.bytes();
                reader.held = reader.held.start_sending(held_bytes);
            }
            let chunks = stream::try_unfold(reader, |mut reader| async move {
                Ok::<_, Status>(reader.next().await?.map(|chunk| (chunk, reader)))
            });
            let len_bytes = len_bytes as u32;
            return Ok(Response::Large(LargeResponse {
                len_bytes,
                chunks: Box::pin(chunks),
                window,
            }));
        }
        let mut message = BytesMut::with_capacity(len_bytes as usize);
        while let Some(chunk) = reader.next().await? {
            message.extend_from_slice(&chunk);
        }
        Ok(Response::whole(message.freeze(), reader.held))
    }
}

struct PartReader {
    queue: Rc<RequestQueue>,
    sections: VecDeque<Section>,
    /// The rows being sent. `held` is moved into them until they are done.
    rows: Option<Rows>,
    held: Reservation,
    /// The memory of the sections that are bytes, unless `held` includes that.
    kept: Reservation,
    /// See [`Rows::read_on_demand`].
    window: Option<Window>,
}

impl PartReader {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(rows) = &mut self.rows {
                if let Some(chunk) = rows.next().await? {
                    return Ok(Some(chunk));
                }
                self.held = self.rows.take().expect("just seen").into_held();
            }
            match self.sections.pop_front() {
                Some(Section::Bytes(bytes)) => {
                    self.held.received(bytes.len());
                    return Ok(Some(bytes));
                }
                Some(Section::Rows(key, range, meter)) => {
                    let held = std::mem::take(&mut self.held);
                    let mut rows = Rows::new(&self.queue, range, held).metered(meter);
                    rows.field_key = key;
                    if let Some(window) = &self.window {
                        rows.read_on_demand(window);
                    }
                    self.rows = Some(rows);
                }
                None => return Ok(None),
            }
        }
    }
}
