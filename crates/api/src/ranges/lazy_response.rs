//! Assembles a response from bytes that are already encoded, and from ranges whose rows
//! (key-value pairs) are read only while the response is sent. The response's length is known in
//! advance, and it needs little memory regardless of size.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use cored_engine::request::{LargeRange, RangeReply};
use cored_proto::etcdserverpb as pb;
use cored_proto::sizes::MESSAGE_BYTES_MAX;
use cored_store::work::{BYTES_PER_KEY, Meter};
use futures_lite::stream;
use prost::encoding::{WireType, encode_varint};

use crate::ranges::announced::AnnouncedRows;
use crate::ranges::large::{KVS, LargeResponse, Response, Rows, needs_sorting, range_response};
use crate::ranges::padding::Padding;
use crate::ranges::reader::RangeSummary;
use crate::request_queue::RequestQueue;
use crate::shares::memory::Reservation;
use crate::status::Status;
use crate::stream::Window;
use crate::{Api, Sleep};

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
    /// A range's rows, which take `len_bytes` with the field key `key`, and are charged to `meter`.
    Rows {
        key: u8,
        range: LargeRange,
        meter: Option<Rc<Meter>>,
        len_bytes: u64,
    },
    /// Rows that have had their first pass, and hold their own memory.
    Measured(Box<AnnouncedRows>),
}

/// Returns the limit on the bytes of rows that are read for one transaction or write. Without it, a
/// small request could have the whole store read once for each of its operations. Small in tests.
pub(crate) fn read_meter() -> Rc<Meter> {
    let bytes_max = if cfg!(test) { 128 << 20 } else { MESSAGE_BYTES_MAX };
    Rc::new(Meter::new(bytes_max / BYTES_PER_KEY))
}

/// Builds the response to a `Range` of `rows`.
pub(crate) async fn respond_with_rows(
    api: &Api,
    header: Option<pb::ResponseHeader>,
    mut rows: Rows,
) -> Result<Response, Status> {
    let RangeSummary { count, more, rows_bytes } = rows.measure(true).await?;
    let head = range_response(header, RangeReply { kvs: BytesMut::new(), more, count });
    let len_bytes = head.len() as u64 + rows_bytes;
    if len_bytes > MESSAGE_BYTES_MAX as u64 {
        return Err(Status::RESPONSE_TOO_LARGE);
    }
    let window = Window::default();
    rows.read_on_demand(&window);
    let rows = Section::Measured(Box::new(AnnouncedRows::new(rows, rows_bytes)));
    let reader = PartReader::new(api, [Section::Bytes(head), rows].into(), Reservation::default());
    Ok(reader.into_response(len_bytes, window))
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
        let len_bytes = measured.rows_bytes;
        self.len_bytes += len_bytes;
        self.sections.push_back(Section::Rows { key, range, meter: meter.cloned(), len_bytes });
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
    pub(crate) async fn respond(self, api: &Api, held: Reservation) -> Result<Response, Status> {
        let LazyMessage { sections, len_bytes, kept_bytes } = self;
        if len_bytes > MESSAGE_BYTES_MAX as u64 {
            return Err(Status::RESPONSE_TOO_LARGE);
        }
        let mut reader = PartReader::new(api, sections, held);
        if len_bytes > KEPT_BYTES_MAX as u64 {
            let window = Window::default();
            let is_sorted = |section: &Section| match section {
                Section::Rows { range, .. } => needs_sorting(&range.request),
                Section::Bytes(_) | Section::Measured(_) => false,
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
            return Ok(reader.into_response(len_bytes, window));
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
    rows: Option<Box<AnnouncedRows>>,
    held: Reservation,
    /// The memory of the sections that are bytes, unless `held` includes that.
    kept: Reservation,
    /// See [`Rows::read_on_demand`].
    window: Option<Window>,
    sleep: fn(Duration) -> Sleep,
    /// Once a read has failed: what completes the message, and the error that follows it.
    failure: Option<(Padding, Status)>,
}

impl PartReader {
    fn new(api: &Api, sections: VecDeque<Section>, held: Reservation) -> PartReader {
        PartReader {
            queue: Rc::clone(&api.queue),
            sections,
            rows: None,
            held,
            kept: Reservation::default(),
            window: None,
            sleep: api.settings.sleep,
            failure: None,
        }
    }

    fn into_response(self, len_bytes: u64, window: Window) -> Response {
        let chunks =
            stream::try_unfold((self, window.clone()), |(mut reader, window)| async move {
                let chunk = reader.next_or_padding(&window).await?;
                Ok::<_, Status>(chunk.map(|chunk| (chunk, (reader, window))))
            });
        Response::Large(LargeResponse {
            len_bytes: len_bytes as u32,
            chunks: Box::pin(chunks),
            window,
        })
    }

    /// Like [`PartReader::next`], but delays an error until the message is complete, if the transport
    /// requires that.
    async fn next_or_padding(&mut self, window: &Window) -> Result<Option<Bytes>, Status> {
        let (mut padding, status) = match self.failure.take() {
            Some(failure) => failure,
            None => match self.next().await {
                Err(status) if window.requires_whole_message() => (self.stop_reading(), status),
                chunk => return chunk,
            },
        };
        let Some(chunk) = padding.next() else { return Err(status) };
        self.held.received(chunk.len());
        self.failure = Some((padding, status));
        Ok(Some(chunk))
    }

    /// Releases the pinned revisions and the memory for reading. Returns the rest of the message.
    fn stop_reading(&mut self) -> Padding {
        let mut padding = Padding::default();
        if let Some(rows) = self.rows.take() {
            rows.pad(&mut padding);
            self.held = rows.into_held();
        }
        let mut kept_bytes = 0;
        for section in self.sections.drain(..) {
            match section {
                Section::Bytes(bytes) => {
                    kept_bytes += bytes.len();
                    padding.add_bytes(bytes);
                }
                Section::Rows { len_bytes, .. } => padding.add_fields(len_bytes as usize),
                Section::Measured(rows) => rows.pad(&mut padding),
            }
        }
        self.kept = Reservation::default();
        self.held = std::mem::take(&mut self.held).start_sending(kept_bytes);
        padding
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(rows) = &mut self.rows {
                if let Some(chunk) = rows.next(self.sleep).await? {
                    return Ok(Some(chunk));
                }
                self.held = self.rows.take().expect("just seen").into_held();
            }
            match self.sections.pop_front() {
                Some(Section::Bytes(bytes)) => {
                    self.held.received(bytes.len());
                    return Ok(Some(bytes));
                }
                Some(Section::Rows { key, range, meter, len_bytes }) => {
                    let held = std::mem::take(&mut self.held);
                    let mut rows = Rows::new(&self.queue, range, held).metered(meter);
                    rows.field_key = key;
                    if let Some(window) = &self.window {
                        rows.read_on_demand(window);
                    }
                    self.rows = Some(Box::new(AnnouncedRows::new(rows, len_bytes)));
                }
                Some(Section::Measured(rows)) => self.rows = Some(rows),
                None => return Ok(None),
            }
        }
    }
}
