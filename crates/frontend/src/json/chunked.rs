//! Converts a large response to JSON chunk by chunk. Fields stay in the order in which they arrive.

use bytes::{Bytes, BytesMut};
use cored_proto::shape::{Kind, Shape};
use prost::encoding::decode_varint;

use super::encoding::Encoding;
use super::write::{self, Failure, Object};

/// The converter's state. [`LargeResponse::chunks`](cored_api::LargeResponse::chunks) defines the
/// chunk boundaries.
pub(crate) struct ChunkedJson {
    shape: &'static Shape,
    encoding: Encoding,
    /// The incomplete messages, outermost first, each with its end offset.
    open: Vec<(Object, u64)>,
    /// Total size of the chunks so far.
    offset: u64,
}

impl ChunkedJson {
    pub(crate) fn new(shape: &'static Shape, encoding: Encoding) -> ChunkedJson {
        ChunkedJson { shape, encoding, open: Vec::new(), offset: 0 }
    }

    /// Converts the next chunk. Pass `None` at the end of the response.
    pub(crate) fn write(&mut self, chunk: Option<&Bytes>) -> Result<Bytes, Failure> {
        let mut text = BytesMut::with_capacity(2 * chunk.map_or(0, Bytes::len) + 256);
        if self.open.is_empty() {
            self.open.push((Object::begin(self.shape, &mut text), u64::MAX));
        }
        let Some(chunk) = chunk else {
            let [(outermost, _)] = &self.open[..] else { return Err(Failure::Malformed) };
            outermost.end(&mut text);
            return Ok(text.freeze());
        };
        self.offset += chunk.len() as u64;
        let mut rest = &chunk[..];
        while !rest.is_empty() {
            self.field(&mut rest, &mut text)?;
            let reached = self.offset - rest.len() as u64;
            while let Some((complete, _)) = self.open.pop_if(|(_, end)| *end <= reached) {
                complete.end(&mut text);
            }
        }
        Ok(text.freeze())
    }

    /// Writes the first field of `rest`, or just opens it if it is a message that continues in the
    /// next chunk.
    fn field(&mut self, rest: &mut &[u8], text: &mut BytesMut) -> Result<(), Failure> {
        let (object, _) = self.open.last_mut().expect("the outermost message stays open");
        let mut content = *rest;
        let mut number = || decode_varint(&mut content).map_err(|_| Failure::Malformed);
        let key = number()?;
        if let Some(index) = write::field_index(object.shape, key)
            && let Kind::Message(shape) = object.shape.fields[index].kind
            && let len = number()?
            && len > content.len() as u64
        {
            object.begin_value(index, text);
            let end = (self.offset - content.len() as u64).saturating_add(len);
            self.open.push((Object::begin(shape, text), end));
            *rest = content;
        } else if let Some((index, value)) = write::next_value(rest, object.shape)? {
            object.write(index, value, self.encoding, text)?;
        }
        Ok(())
    }
}
