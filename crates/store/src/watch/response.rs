//! Encodes watch responses. The [hub](super::hub) decides what is sent, and when.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::{BufMut, Bytes, BytesMut};
use cored_proto::etcdserverpb as pb;
use cored_proto::sizes::MESSAGE_BYTES_MAX;
use prost::Message as _;

use super::Event;
use super::run::{id_len, put_id};

/// A [`LargeResponse`]'s buffer grows by reallocation only up to about this size.
const COPIED_BYTES_MAX: usize = 8 << 20;

/// Protobuf encodings for `WatchResponse`: the tag of `header` (field 1, length-delimited), and the
/// whole of `fragment = true` (field 7, varint).
const HEADER_TAG: u8 = 1 << 3 | 2;
const FRAGMENT: [u8; 2] = [7 << 3, 1];

/// Counts the bytes of all responses with events. A response counts until the last clone of its
/// `Bytes` is dropped.
#[derive(Clone, Debug, Default)]
pub(super) struct ResponseMemory(Arc<AtomicUsize>);

impl ResponseMemory {
    pub(super) fn used(&self) -> usize {
        self.0.load(Relaxed)
    }

    fn count(&self, bytes: BytesMut) -> Bytes {
        self.0.fetch_add(bytes.len(), Relaxed);
        Bytes::from_owner(CountedBytes { bytes, memory: self.clone() })
    }
}

struct CountedBytes {
    bytes: BytesMut,
    memory: ResponseMemory,
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for CountedBytes {
    fn drop(&mut self) {
        self.memory.0.fetch_sub(self.bytes.len(), Relaxed);
    }
}

/// A pre-encoded header field, reused for many responses.
#[derive(Clone, Debug)]
pub(super) struct EncodedHeader {
    bytes: Vec<u8>,
    memory: ResponseMemory,
}

impl EncodedHeader {
    pub(super) fn new(header: &pb::ResponseHeader, memory: &ResponseMemory) -> EncodedHeader {
        let mut bytes = vec![HEADER_TAG];
        header.encode_length_delimited(&mut bytes).expect("a Vec grows as needed");
        EncodedHeader { bytes, memory: memory.clone() }
    }

    /// Encodes a response without events. `response` must have no header.
    pub(super) fn control(&self, response: &pb::WatchResponse) -> Bytes {
        let mut bytes = BytesMut::with_capacity(self.bytes.len() + response.encoded_len());
        bytes.put_slice(&self.bytes);
        response.encode(&mut bytes).expect("the buffer has capacity");
        bytes.freeze()
    }

    /// The length of a response with `events_len` bytes of events.
    fn len(&self, id: i64, is_fragment: bool, events_len: usize) -> usize {
        self.bytes.len() + id_len(id) + if is_fragment { FRAGMENT.len() } else { 0 } + events_len
    }

    fn begin(&self, id: i64, out: &mut BytesMut) {
        out.put_slice(&self.bytes);
        put_id(id, out);
    }

    /// Encodes a response with events, but without a watch ID.
    fn events(&self, events: &[&Event], previous: bool, is_fragment: bool) -> Bytes {
        let events_len = events.iter().map(|event| event.field_len(previous)).sum();
        let mut bytes = BytesMut::with_capacity(self.len(0, is_fragment, events_len));
        bytes.put_slice(&self.bytes);
        if is_fragment {
            bytes.put_slice(&FRAGMENT);
        }
        for event in events {
            event.put_field(&mut bytes, previous);
        }
        self.memory.count(bytes)
    }

    /// Encodes `events` as responses of about `bytes_wanted` bytes that each hold whole revisions,
    /// and passes them to `send`. With `previous`, the events include `prev_kv`.
    ///
    /// A response of `fragment_bytes` or more is split into fragments of at least one event each.
    /// The watch ID is inserted later (see `MessageRun`), so `id` is only used to compute sizes.
    pub(super) fn responses(
        &self,
        id: i64,
        events: &[&Event],
        previous: bool,
        bytes_wanted: usize,
        fragment_bytes: Option<usize>,
        send: &mut dyn FnMut(Bytes),
    ) {
        let mut first = 0;
        let mut len = 0;
        for (index, event) in events.iter().enumerate() {
            let starts_revision = index > first && events[index - 1].revision != event.revision;
            if starts_revision && len >= bytes_wanted {
                self.fragments(id, &events[first..index], previous, fragment_bytes, send);
                first = index;
                len = 0;
            }
            len += event.field_len(previous);
        }
        self.fragments(id, &events[first..], previous, fragment_bytes, send);
    }

    fn fragments(
        &self,
        id: i64,
        events: &[&Event],
        previous: bool,
        fragment_bytes: Option<usize>,
        send: &mut dyn FnMut(Bytes),
    ) {
        let total: usize = events.iter().map(|event| event.field_len(previous)).sum();
        let limit = fragment_bytes.unwrap_or(usize::MAX);
        if self.len(id, false, total) < limit || events.len() < 2 {
            return send(self.events(events, previous, false));
        }
        let mut first = 0;
        let mut len = 0;
        for (index, event) in events.iter().enumerate() {
            let event_len = event.field_len(previous);
            if index > first && self.len(id, true, len + event_len) >= limit {
                send(self.events(&events[first..index], previous, true));
                first = index;
                len = 0;
            }
            len += event_len;
        }
        send(self.events(&events[first..], previous, false));
    }
}

/// The response or fragments for one large revision, encoded incrementally.
#[derive(Debug)]
pub(super) struct LargeResponse {
    header: EncodedHeader,
    id: i64,
    previous: bool,
    fragment_bytes: Option<usize>,
    fragments: Vec<BytesMut>,
    /// The message being built; empty until it has an event.
    last: BytesMut,
    pub(super) events: u64,
    /// The total encoded length of the events pushed so far, in all fragments.
    pub(super) bytes: usize,
}

/// Its bytes count while it is built, so that the other cores see them.
impl Drop for LargeResponse {
    fn drop(&mut self) {
        self.header.memory.0.fetch_sub(self.bytes, Relaxed);
    }
}

impl LargeResponse {
    /// `previous` and `fragment_bytes` are as for [`EncodedHeader::responses`]. Unlike there, the
    /// watch ID `id` is encoded into each message.
    pub(super) fn new(
        header: EncodedHeader,
        id: i64,
        previous: bool,
        fragment_bytes: Option<usize>,
    ) -> Self {
        LargeResponse {
            header,
            id,
            previous,
            fragment_bytes,
            fragments: Vec::new(),
            last: BytesMut::new(),
            events: 0,
            bytes: 0,
        }
    }

    /// Appends an event. Returns false if the message would exceed gRPC's size limit.
    pub(super) fn push(&mut self, event: &Event) -> bool {
        let event_len = event.field_len(self.previous);
        if let Some(limit) = self.fragment_bytes
            && !self.last.is_empty()
            && self.last.len() + FRAGMENT.len() + event_len >= limit
        {
            self.last.put_slice(&FRAGMENT);
            self.fragments.push(std::mem::take(&mut self.last));
        }
        if self.last.is_empty() {
            self.header.begin(self.id, &mut self.last);
        }
        if self.last.len() + event_len > MESSAGE_BYTES_MAX {
            return false;
        }
        self.reserve(event_len);
        event.put_field(&mut self.last, self.previous);
        self.events += 1;
        self.bytes += event_len;
        self.header.memory.0.fetch_add(event_len, Relaxed);
        true
    }

    /// The length of the message being built: the whole response, or its latest fragment.
    pub(super) fn message_bytes(&self) -> usize {
        self.last.len()
    }

    /// Prepares for appending `event_len` bytes to a large message. Growing a buffer copies it
    /// within one turn, which took half a second at 128 MiB. Once a message exceeds
    /// `COPIED_BYTES_MAX`, it therefore moves to a buffer of the maximum message size, if the
    /// system allows that. Only the pages that are written use memory. Fragments do not move,
    /// because `fragment_bytes` bounds their size.
    fn reserve(&mut self, event_len: usize) {
        let len = self.last.len() + event_len;
        if len <= self.last.capacity().max(COPIED_BYTES_MAX) || self.fragment_bytes.is_some() {
            return;
        }
        let mut largest = Vec::new();
        if largest.try_reserve_exact(MESSAGE_BYTES_MAX).is_ok() {
            largest.extend_from_slice(&self.last);
            self.last = Bytes::from(largest).into();
        }
    }

    /// The messages in order; none if there were no events.
    pub(super) fn finish(mut self) -> impl Iterator<Item = Bytes> {
        let header = self.header.clone();
        let mut fragments = std::mem::take(&mut self.fragments);
        let last = std::mem::take(&mut self.last);
        if !last.is_empty() {
            fragments.push(last);
        }
        fragments.into_iter().map(move |bytes| header.memory.count(bytes))
    }
}
