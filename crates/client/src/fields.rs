//! Splits a stream of gRPC messages into the fields of those messages, so that a reader needs memory
//! only for the largest field. etcd puts up to 1,000 revisions into one watch response.

use bytes::{Buf as _, Bytes, BytesMut};
use cored_http2::client::PREFIX_BYTES;
use prost::encoding::{WireType, decode_key, decode_varint};

use super::Error;

/// A field's key and its length or value are two varints.
const HEAD_BYTES_MAX: usize = 20;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Piece {
    /// An encoded field, with its key.
    Field(Bytes),
    EndOfMessage,
    /// The next field exceeds [`Fields::field_bytes_max`]. The stream cannot be read any further.
    TooLarge,
}

#[derive(Debug, Default)]
pub(crate) struct Fields {
    received: BytesMut,
    /// The bytes of the current message that have not been returned. `None` between messages.
    left_bytes: Option<usize>,
    pub(crate) field_bytes_max: Option<usize>,
}

impl Fields {
    pub(crate) fn push(&mut self, chunk: &[u8]) {
        self.received.extend_from_slice(chunk);
    }

    /// Returns the next piece, or `None` if it has not arrived completely.
    pub(crate) fn take(&mut self) -> Result<Option<Piece>, Error> {
        let malformed = || Error::NotGrpc("malformed or compressed message".to_owned());
        if self.left_bytes.is_none() && self.received.len() >= PREFIX_BYTES {
            if self.received.get_u8() != 0 {
                return Err(malformed());
            }
            self.left_bytes = Some(self.received.get_u32() as usize);
        }
        let Some(left_bytes) = self.left_bytes else { return Ok(None) };
        if left_bytes == 0 {
            self.left_bytes = None;
            return Ok(Some(Piece::EndOfMessage));
        }
        let Some(head) = self.received.get(..left_bytes.min(HEAD_BYTES_MAX)) else {
            return Ok(None);
        };
        let len = field_len(head).filter(|len| *len <= left_bytes).ok_or_else(malformed)?;
        if self.field_bytes_max.is_some_and(|bytes_max| len > bytes_max) {
            return Ok(Some(Piece::TooLarge));
        }
        if self.received.len() < len {
            return Ok(None);
        }
        self.left_bytes = Some(left_bytes - len);
        Ok(Some(Piece::Field(self.received.split_to(len).freeze())))
    }
}

/// The size of the field that begins with `head`. The API has only varints and delimited fields.
fn field_len(head: &[u8]) -> Option<usize> {
    let mut rest = head;
    let (_, wire_type) = decode_key(&mut rest).ok()?;
    let value = decode_varint(&mut rest).ok()?;
    let head_len = head.len() - rest.len();
    match wire_type {
        WireType::Varint => Some(head_len),
        WireType::LengthDelimited => head_len.checked_add(usize::try_from(value).ok()?),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use cored_proto::etcdserverpb::WatchResponse;
    use cored_proto::mvccpb::{Event, KeyValue};
    use prost::Message as _;

    use super::*;
    use crate::frame;

    #[test]
    fn only_one_field_is_held_however_the_messages_are_split() {
        let kv = Some(KeyValue { value: vec![7; 300].into(), ..KeyValue::default() });
        let events = vec![Event { kv, ..Event::default() }; 100];
        let sent = [
            WatchResponse { created: true, ..WatchResponse::default() },
            WatchResponse::default(),
            WatchResponse { watch_id: -1, events, ..WatchResponse::default() },
        ];
        let bytes: Vec<u8> = sent.iter().flat_map(frame).collect();
        for chunk_len in [1, 4, 5, 7, 1000] {
            let mut fields = Fields::default();
            let mut received = Vec::new();
            let mut response = WatchResponse::default();
            for chunk in bytes.chunks(chunk_len) {
                fields.push(chunk);
                while let Some(piece) = fields.take().expect("valid") {
                    match piece {
                        Piece::Field(field) => response.merge(field).expect("valid"),
                        Piece::EndOfMessage => received.push(std::mem::take(&mut response)),
                        Piece::TooLarge => panic!("there is no limit"),
                    }
                }
                assert!(fields.received.len() < 310);
            }
            assert_eq!(received, sent);
        }
    }

    #[test]
    fn a_field_is_too_large_before_it_has_arrived() {
        let mut fields = Fields { field_bytes_max: Some(100), ..Fields::default() };
        fields.push(&[0, 0, 0, 0, 101, 1 << 3 | 2, 99]);
        fields.push(&[0; HEAD_BYTES_MAX]);
        assert_eq!(fields.take().expect("valid"), Some(Piece::TooLarge));
    }

    #[test]
    fn a_field_cannot_exceed_its_message() {
        let mut fields = Fields::default();
        fields.push(&[0, 0, 0, 0, 3, 1 << 3 | 2, 2, 0, 0]);
        assert!(matches!(fields.take(), Err(Error::NotGrpc(_))));
    }
}
