//! Encodes watch responses. The [hub](super::hub) decides what is sent, and when.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use cored_proto::etcdserverpb as pb;
use prost::Message as _;
use prost::encoding::{encode_varint, encoded_len_varint};

use super::Event;
use super::run::{ResponseSeries, id_len, put_id};
use crate::types::Revision;

/// Protobuf encodings for `WatchResponse`: the tag of `header` (field 1, length-delimited), and the
/// whole of `fragment = true` (field 7, varint).
const HEADER_TAG: u8 = 1 << 3 | 2;
const FRAGMENT: [u8; 2] = [7 << 3, 1];

/// Target size of a response with several revisions. Clients often accept at most 4 MiB per message. A
/// response ends only between revisions, so a large revision can still exceed that limit.
const RESPONSE_BYTES: usize = 1 << 20;

/// Limits on the size of responses and fragments split events at most once per this many bytes.
const SPLIT_BYTES_MIN: usize = 128 << 10;

/// How events are divided among responses.
#[derive(Clone, Copy, Debug)]
pub(super) enum Grouping {
    /// Each revision has its own response, with that revision in its header.
    ByRevision,
    /// Responses have about [`RESPONSE_BYTES`], in whole revisions. The header of the last one has the
    /// revision `through`, and each other header has that of its last event.
    BySize { through: Revision },
}

/// What the encoding of responses needs to know about their watcher.
#[derive(Clone, Copy, Debug)]
pub(super) struct Recipient {
    /// The watch ID is inserted later (see `MessageRun`), so this is only used to compute sizes.
    pub(super) id: i64,
    /// Whether the events include `prev_kv`.
    pub(super) previous: bool,
    /// A response of this size or more is split into fragments of at least one event each.
    pub(super) fragment_bytes: usize,
}

impl Recipient {
    fn events_len(self, events: &[&Event]) -> usize {
        events.iter().map(|event| event.field_len(self.previous)).sum()
    }
}

/// A pre-encoded header field, reused for many responses.
#[derive(Clone, Debug)]
pub(super) struct EncodedHeader {
    header: pb::ResponseHeader,
    bytes: Vec<u8>,
    /// Where the revision's varint is in `bytes`. Empty for revision 0, which is omitted.
    revision_varint: Range<usize>,
}

impl EncodedHeader {
    pub(super) fn new(header: pb::ResponseHeader) -> EncodedHeader {
        let mut bytes = vec![HEADER_TAG];
        header.encode_length_delimited(&mut bytes).expect("a Vec grows as needed");
        let later_fields =
            pb::ResponseHeader { cluster_id: 0, member_id: 0, revision: 0, ..header };
        let end = bytes.len() - later_fields.encoded_len();
        let len = if header.revision == 0 { 0 } else { encoded_len_varint(header.revision as u64) };
        EncodedHeader { header, bytes, revision_varint: end - len..end }
    }

    /// Encodes only the revision again, unless its length changes.
    fn set_revision(&mut self, Revision(revision): Revision) {
        self.header.revision = revision;
        if revision != 0 && encoded_len_varint(revision as u64) == self.revision_varint.len() {
            encode_varint(revision as u64, &mut &mut self.bytes[self.revision_varint.clone()]);
        } else {
            *self = EncodedHeader::new(self.header);
        }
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

    /// Encodes `events`, which must not be empty. Changes this header's revision.
    pub(super) fn responses(
        &mut self,
        to: Recipient,
        events: &[&Event],
        grouping: Grouping,
    ) -> ResponseSeries {
        let revisions = events.chunk_by(|a, b| a.revision == b.revision);
        let events_len = to.events_len(events);
        let group_count = match grouping {
            Grouping::ByRevision => revisions.clone().count(),
            Grouping::BySize { .. } => 1,
        };
        // The responses are charged for their length, so the buffer must not grow by doubling.
        let count_max = group_count + events_len / SPLIT_BYTES_MIN;
        let start_bytes = ResponseSeries::LENGTH_BYTES + self.len(0, true, 0);
        let mut out = BytesMut::with_capacity(count_max * start_bytes + events_len);
        let mut count = 0;
        let mut group = 0..0;
        let mut group_len = 0;
        for revision in revisions {
            group.end += revision.len();
            group_len += to.events_len(revision);
            match grouping {
                Grouping::BySize { through } if group.end == events.len() => {
                    self.set_revision(through);
                }
                Grouping::BySize { .. } if group_len < RESPONSE_BYTES => continue,
                _ => self.set_revision(revision[0].revision),
            }
            count += self.put_fragments(to, &events[group.clone()], group_len, &mut out);
            group.start = group.end;
            group_len = 0;
        }
        ResponseSeries { bytes: out.freeze(), count }
    }

    /// Appends a response with `events_len` bytes of events, in fragments if it is too large. Returns
    /// the number of messages.
    fn put_fragments(
        &self,
        to: Recipient,
        events: &[&Event],
        events_len: usize,
        out: &mut BytesMut,
    ) -> u32 {
        if self.len(to.id, false, events_len) < to.fragment_bytes {
            self.put_response(to, events, events_len, false, out);
            return 1;
        }
        let mut count = 1;
        let mut first = 0;
        let mut len = 0;
        for (index, event) in events.iter().enumerate() {
            let event_len = event.field_len(to.previous);
            if index > first && self.len(to.id, true, len + event_len) >= to.fragment_bytes {
                self.put_response(to, &events[first..index], len, true, out);
                count += 1;
                first = index;
                len = 0;
            }
            len += event_len;
        }
        self.put_response(to, &events[first..], len, false, out);
        count
    }

    /// Appends one message to a [`ResponseSeries`].
    fn put_response(
        &self,
        to: Recipient,
        events: &[&Event],
        events_len: usize,
        is_fragment: bool,
        out: &mut BytesMut,
    ) {
        let len = self.len(0, is_fragment, events_len);
        out.put_u32_le(u32::try_from(len).expect("a larger revision is transferred in parts"));
        self.begin(0, is_fragment, out);
        for event in events {
            event.put_field(out, to.previous);
        }
    }
}
