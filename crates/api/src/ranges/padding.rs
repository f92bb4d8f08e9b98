//! Completes the message of a gRPC response that fails after its length has been sent.
//!
//! grpc-go reports a truncated message as `Internal: unexpected EOF`, and one that it cannot decode as
//! another `Internal`, whatever the status in the trailers. etcd's clients would then not retry an
//! `Unavailable`. The missing rows are therefore replaced by valid protobuf of the same length:
//!
//! ```text
//! sent                            padding                          trailers
//! head, row, row, half of a row   zeros, unknown field of zeros    the status
//! ```
//!
//! A unary call that ends with an error returns no message, so no application sees the padding. A
//! stream would deliver it, and is never padded.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::encoding::{WireType, encode_varint, encoded_len_varint};

/// The key of a field that neither a row nor a response with rows has.
const UNKNOWN_FIELD: u8 = 15 << 3 | WireType::LengthDelimited as u8;

/// The bit that is set in all bytes of a varint but the last.
const CONTINUES: u8 = 0x80;

/// A varint of this size can state the length of any message.
const LENGTH_BYTES: usize = 5;

static ZEROS: [u8; 16 << 10] = [0; 16 << 10];

/// The rest of a message, as chunks. Its zeros take no memory.
#[derive(Default)]
pub(super) struct Padding {
    parts: VecDeque<Part>,
}

enum Part {
    Bytes(Bytes),
    Zeros(usize),
}

/// A row of which only the start has been sent. It follows the encoding without keeping it.
pub(super) struct OpenRow {
    /// The bytes of the row's encoding that have not been sent.
    unsent: Range<usize>,
    /// What the next byte after the row's own key and length belongs to.
    place: Place,
}

#[derive(Clone, Copy, PartialEq)]
enum Place {
    /// The key of a field, which has one byte in a row.
    Key,
    Varint,
    /// The length of a key or value. `low` has the `shift` bits that have been sent.
    Length {
        low: usize,
        shift: u32,
    },
    /// A key or value, of which this much is left.
    Bytes(usize),
}

impl Padding {
    pub(super) fn add_bytes(&mut self, bytes: Bytes) {
        self.parts.push_back(Part::Bytes(bytes));
    }

    /// Adds `len_bytes` in place of whole fields, which have at least two bytes each.
    pub(super) fn add_fields(&mut self, len_bytes: usize) {
        if len_bytes == 0 {
            return;
        }
        // A length may take more bytes than it needs. Otherwise some sizes would be impossible.
        let length_bytes = if len_bytes < usize::from(CONTINUES) { 1 } else { LENGTH_BYTES };
        let zeros = len_bytes - 1 - length_bytes;
        let mut head = BytesMut::new();
        head.put_u8(UNKNOWN_FIELD);
        for index in 0..length_bytes {
            let continues = if index + 1 < length_bytes { CONTINUES } else { 0 };
            head.put_u8((zeros >> (7 * index)) as u8 & !CONTINUES | continues);
        }
        self.add_bytes(head.freeze());
        self.add_zeros(zeros);
    }

    /// Adds the rest of `row`.
    pub(super) fn close(&mut self, row: &OpenRow) {
        let mut bytes = BytesMut::new();
        let mut zeros = 0;
        let (head_bytes, len) = row.head();
        if row.unsent.start < head_bytes {
            encode_varint(len as u64, &mut bytes);
            bytes = bytes.split_off(row.unsent.start - 1);
        }
        // A single byte cannot be a field, so an open varint takes it.
        let varint_end: &[u8] = if row.unsent.len() == 2 { &[CONTINUES, 0] } else { &[0] };
        match row.place {
            Place::Key => {}
            Place::Varint => bytes.put_slice(varint_end),
            Place::Length { low, .. } => {
                bytes.put_slice(varint_end);
                zeros = low;
            }
            Place::Bytes(left) => zeros = left,
        }
        let fields_bytes = row.unsent.len() - bytes.len() - zeros;
        if !bytes.is_empty() {
            self.add_bytes(bytes.freeze());
        }
        self.add_zeros(zeros);
        self.add_fields(fields_bytes);
    }

    fn add_zeros(&mut self, count: usize) {
        if count > 0 {
            self.parts.push_back(Part::Zeros(count));
        }
    }
}

impl Iterator for Padding {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        match self.parts.pop_front()? {
            Part::Bytes(bytes) => Some(bytes),
            Part::Zeros(count) => {
                if count > ZEROS.len() {
                    self.parts.push_front(Part::Zeros(count - ZEROS.len()));
                }
                Some(Bytes::from_static(&ZEROS[..count.min(ZEROS.len())]))
            }
        }
    }
}

impl OpenRow {
    /// Returns the row that is open after `chunk`, which ends before the bytes `unsent` of its last
    /// row. `open` is the row that was open before it.
    pub(super) fn after(
        open: Option<OpenRow>,
        chunk: &[u8],
        unsent: Range<usize>,
    ) -> Option<OpenRow> {
        if unsent.is_empty() {
            return None;
        }
        let is_continued = unsent.start > chunk.len();
        let place = match open {
            Some(row) if is_continued => row.place,
            _ => Place::Key,
        };
        let mut row = OpenRow { unsent, place };
        let (head_bytes, _) = row.head();
        let fields_bytes = chunk.len().min(row.unsent.start.saturating_sub(head_bytes));
        row.follow(&chunk[chunk.len() - fields_bytes..]);
        Some(row)
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.unsent.len()
    }

    /// The size of the row's own key and length, and that length.
    fn head(&self) -> (usize, usize) {
        let heads = (1..=LENGTH_BYTES).map(|bytes| (1 + bytes, self.unsent.end - 1 - bytes));
        let mut fitting =
            heads.filter(|(bytes, len)| 1 + encoded_len_varint(*len as u64) == *bytes);
        fitting.next().expect("a shard has encoded the row")
    }

    fn follow(&mut self, mut sent: &[u8]) {
        while let Some(&byte) = sent.first() {
            let is_last = byte & CONTINUES == 0;
            let mut taken = 1;
            self.place = match self.place {
                Place::Key if byte & 7 == WireType::Varint as u8 => Place::Varint,
                Place::Key => Place::Length { low: 0, shift: 0 },
                Place::Varint if is_last => Place::Key,
                Place::Varint => Place::Varint,
                Place::Length { low, shift } => {
                    let low = low | usize::from(byte & !CONTINUES) << shift;
                    if is_last {
                        Place::Bytes(low)
                    } else {
                        Place::Length { low, shift: shift + 7 }
                    }
                }
                Place::Bytes(left) => {
                    taken = left.min(sent.len());
                    Place::Bytes(left - taken)
                }
            };
            if self.place == Place::Bytes(0) {
                self.place = Place::Key;
            }
            sent = &sent[taken..];
        }
    }
}

#[cfg(test)]
mod tests {
    use cored_proto::etcdserverpb::RangeResponse;
    use cored_proto::mvccpb::KeyValue;
    use prost::Message as _;

    use super::*;

    #[test]
    fn a_row_can_be_completed_after_any_byte() {
        let sizes = [(1, 0, 0), (1, 1, 0), (3, 100, 300), (130, 129, -1), (2, 17_000, 5)];
        for (key_bytes, value_bytes, lease) in sizes {
            let key = vec![0xff; key_bytes].into();
            let value = vec![0xff; value_bytes].into();
            let kv = KeyValue {
                key,
                value,
                create_revision: 200,
                mod_revision: 1 << 40,
                version: 1,
                lease,
            };
            let row = RangeResponse { kvs: vec![kv], ..Default::default() }.encode_to_vec();
            for cut in (1..row.len()).filter(|cut| *cut < 400 || row.len() - cut < 200) {
                // The first chunk also has a whole row, and the second continues the open one.
                let half = cut.div_ceil(2);
                let mut message = [&row[..], &row[..half]].concat();
                let mut open = OpenRow::after(None, &message, half..row.len());
                if half < cut {
                    open = OpenRow::after(open, &row[half..cut], cut..row.len());
                    message.extend_from_slice(&row[half..cut]);
                }
                let mut padding = Padding::default();
                padding.close(&open.expect("the row is incomplete"));
                padding.add_fields(row.len());
                message.extend(padding.flatten());
                assert_eq!(message.len(), 3 * row.len(), "cut after {cut} bytes");
                let decoded = RangeResponse::decode(&message[..]);
                assert_eq!(decoded.map(|it| it.kvs.len()), Ok(2), "cut after {cut} bytes");
            }
        }
    }
}
