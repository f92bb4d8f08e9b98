//! Encodes watch responses. The [hub](super::hub) decides what is sent, and when.

use bytes::{BufMut, Bytes, BytesMut};
use cored_proto::etcdserverpb as pb;
use prost::Message as _;

use super::Event;
use super::run::{id_len, put_id};

/// Protobuf encodings for `WatchResponse`: the tag of `header` (field 1, length-delimited), and the
/// whole of `fragment = true` (field 7, varint).
const HEADER_TAG: u8 = 1 << 3 | 2;
const FRAGMENT: [u8; 2] = [7 << 3, 1];

/// A pre-encoded header field, reused for many responses.
#[derive(Clone, Debug)]
pub(super) struct EncodedHeader {
    header: pb::ResponseHeader,
    bytes: Vec<u8>,
}

impl EncodedHeader {
    pub(super) fn new(header: pb::ResponseHeader) -> EncodedHeader {
        let mut bytes = vec![HEADER_TAG];
        header.encode_length_delimited(&mut bytes).expect("a Vec grows as needed");
        EncodedHeader { header, bytes }
    }

    /// Encodes a response without events. `response` must have no header.
    pub(super) fn control(&self, response: &pb::WatchResponse) -> Bytes {
        let mut bytes = BytesMut::with_capacity(self.bytes.len() + response.encoded_len());
        bytes.put_slice(&self.bytes);
        response.encode(&mut bytes).expect("the buffer has capacity");
        bytes.freeze()
    }

    /// The length of a response with `events_len` bytes of events.
    pub(super) fn len(&self, id: i64, is_fragment: bool, events_len: usize) -> usize {
        self.bytes.len() + id_len(id) + if is_fragment { FRAGMENT.len() } else { 0 } + events_len
    }

    /// Writes what precedes a response's events.
    #[inline]
    pub(super) fn begin(&self, id: i64, is_fragment: bool, out: &mut BytesMut) {
        out.put_slice(&self.bytes);
        put_id(id, out);
        if is_fragment {
            out.put_slice(&FRAGMENT);
        }
    }

    /// Encodes a response with events, but without a watch ID.
    fn events(&self, events: &[&Event], previous: bool, is_fragment: bool) -> Bytes {
        let events_len = events.iter().map(|event| event.field_len(previous)).sum();
        let mut bytes = BytesMut::with_capacity(self.len(0, is_fragment, events_len));
        self.begin(0, is_fragment, &mut bytes);
        for event in events {
            event.put_field(&mut bytes, previous);
        }
        bytes.freeze()
    }

    /// Encodes `events` as responses of about `bytes_wanted` bytes that each hold whole revisions,
    /// and passes them to `send`. With `previous`, the events include `prev_kv`. Only the last response
    /// has this header's revision. The others have that of their last event.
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
                let revision = events[index - 1].revision.0;
                let earlier = EncodedHeader::new(pb::ResponseHeader { revision, ..self.header });
                earlier.fragments(id, &events[first..index], previous, fragment_bytes, send);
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
