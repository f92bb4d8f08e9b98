//! Converts a large response to JSON chunk by chunk. Fields stay in the order in which they arrive.

use bytes::{BufMut as _, Bytes, BytesMut};
use cored_api::wire::{self, Value};
use cored_proto::shape::{Kind, Shape};

use super::encoding::Encoding;
use super::write::{self, Failure, Object};

/// The converter's state. A chunk can end at any byte, and only a few bytes of it are kept.
pub(crate) struct ChunkedJson {
    shape: &'static Shape,
    encoding: Encoding,
    /// The incomplete messages, outermost first, each with its end offset.
    open: Vec<(Object, u64)>,
    /// What is left of an incomplete key or value in the innermost message.
    bytes_left: usize,
    /// The end of the last chunk, if it cannot be converted alone: the start of a short field, of a
    /// character, or of a group of three bytes for base64.
    unconverted: Vec<u8>,
    /// Total size of the chunks so far.
    offset: u64,
}

impl ChunkedJson {
    pub(crate) fn new(shape: &'static Shape, encoding: Encoding) -> ChunkedJson {
        let unconverted = Vec::new();
        ChunkedJson { shape, encoding, open: Vec::new(), bytes_left: 0, unconverted, offset: 0 }
    }

    /// Converts the next chunk. Pass `None` at the end of the response.
    pub(crate) fn write(&mut self, chunk: Option<&Bytes>) -> Result<Bytes, Failure> {
        let mut text = BytesMut::with_capacity(2 * chunk.map_or(0, Bytes::len) + 256);
        if self.open.is_empty() {
            self.open.push((Object::begin(self.shape, &mut text), u64::MAX));
        }
        let Some(chunk) = chunk else {
            let [(outermost, _)] = &self.open[..] else { return Err(Failure::Malformed) };
            if self.bytes_left > 0 || !self.unconverted.is_empty() {
                return Err(Failure::Malformed);
            }
            outermost.end(&mut text);
            return Ok(text.freeze());
        };
        self.offset += chunk.len() as u64;
        let mut joined = std::mem::take(&mut self.unconverted);
        let mut rest = &chunk[..];
        if !joined.is_empty() {
            joined.extend_from_slice(chunk);
            rest = &joined;
        }
        while !rest.is_empty() {
            let before_bytes = rest.len();
            if self.bytes_left > 0 {
                self.continue_bytes(&mut rest, &mut text)?;
            } else {
                self.field(&mut rest, &mut text)?;
            }
            if rest.len() == before_bytes {
                break;
            }
            let reached = self.offset - rest.len() as u64;
            while let Some((complete, _)) = self.open.pop_if(|(_, end)| *end <= reached) {
                complete.end(&mut text);
            }
        }
        self.unconverted = rest.to_vec();
        Ok(text.freeze())
    }

    /// Writes the first field of `rest`. If it continues in the next chunk, a message, key or value is
    /// only opened, and any other field stays in `rest`.
    fn field(&mut self, rest: &mut &[u8], text: &mut BytesMut) -> Result<(), Failure> {
        let (object, _) = self.open.last_mut().expect("the outermost message stays open");
        let mut after = *rest;
        let Some(field) = wire::next_field(&mut after) else { return Ok(()) };
        let known = write::field_index(object.shape, field.number).zip(field.value);
        if field.missing_bytes == 0 {
            *rest = after;
            let Some((index, value)) = known else { return Ok(()) };
            return object.write(index, value, self.encoding, text);
        }
        let Some((index, Value::Bytes(content))) = known else { return Ok(()) };
        match object.shape.fields[index].kind {
            Kind::Message(shape) => {
                object.begin_value(index, text);
                let end = self.offset.saturating_add(field.missing_bytes);
                self.open.push((Object::begin(shape, text), end));
            }
            Kind::Bytes => {
                object.begin_value(index, text);
                text.put_u8(b'"');
                self.bytes_left = content.len() + field.missing_bytes as usize;
            }
            _ => return Ok(()),
        }
        *rest = content;
        Ok(())
    }

    /// Writes as much of the open key or value as `rest` allows.
    fn continue_bytes(&mut self, rest: &mut &[u8], text: &mut BytesMut) -> Result<(), Failure> {
        let mut len = self.bytes_left.min(rest.len());
        if len < self.bytes_left {
            len = match self.encoding {
                Encoding::Base64 => len - len % 3,
                Encoding::Utf8 => match std::str::from_utf8(rest) {
                    Err(error) if error.error_len().is_none() => error.valid_up_to(),
                    _ => len,
                },
            };
        }
        write::bytes_unquoted(&rest[..len], self.encoding, text)?;
        *rest = &rest[len..];
        self.bytes_left -= len;
        if self.bytes_left == 0 {
            text.put_u8(b'"');
        }
        Ok(())
    }
}
