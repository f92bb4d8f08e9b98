//! Writes each message of a stream as one line of JSON. Each line gets its own HTTP chunk, as in etcd:
//! clients such as etcd3gw parse every chunk as one JSON document. Only a line for which its
//! connection has no memory to spare takes several.

use bytes::{Bytes, BytesMut};
use cored_api::shares::Charge;
use cored_api::shares::memory::Account;
use cored_api::status::Status;
use cored_api::stream::{Part, Requests};
use http::HeaderMap;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use crate::chunk::Chunk;
use crate::json::{ChunkedJson, JsonSchema, encoding_status, error_object, write};
use crate::relay::StreamEncoder;

const START: &[u8] = b"{\"result\":";
const END: &[u8] = b"}\n";

/// A line's text is collected up to this size even if its connection has no memory to spare.
const TEXT_BYTES_MIN: usize = 32 << 10;

pub(super) struct Lines {
    schema: JsonSchema,
    /// The message that is arriving in parts. `None` for the rest of one that cannot be converted.
    line: Option<Line>,
    /// Covers `line`, and then its chunk.
    held: Charge,
}

struct Line {
    json: ChunkedJson,
    /// The start of a field that continues in the next part.
    unconverted: BytesMut,
    text: BytesMut,
    /// Whether the client has got the start of the line.
    has_begun: bool,
}

impl Line {
    /// Converts the fields that `part` completes.
    fn add(&mut self, part: &[u8], is_last: bool) -> Result<(), write::Failure> {
        self.unconverted.extend_from_slice(part);
        let mut rest = &self.unconverted[..];
        let mut fields_bytes = 0;
        while let Ok((tag, wire_type)) = decode_key(&mut rest)
            && skip_field(wire_type, tag, &mut rest, DecodeContext::default()).is_ok()
        {
            fields_bytes = self.unconverted.len() - rest.len();
        }
        let fields = self.unconverted.split_to(fields_bytes).freeze();
        self.text.extend_from_slice(&self.json.write(Some(&fields))?);
        if is_last {
            self.text.extend_from_slice(&self.json.write(None)?);
            self.text.extend_from_slice(END);
        }
        Ok(())
    }
}

impl Lines {
    pub(super) fn new(schema: JsonSchema, memory: &Account) -> Lines {
        Lines { schema, line: None, held: crate::share(memory).accounts.connections.charge() }
    }

    fn whole(&self, message: &Bytes) -> BytesMut {
        let mut out = BytesMut::with_capacity(2 * message.len() + 256);
        out.extend_from_slice(START);
        match write::message(message, self.schema.output, self.schema.encoding, &mut out) {
            Ok(()) => out.extend_from_slice(END),
            Err(failure) => {
                out.clear();
                error_line(&encoding_status(failure), &mut out);
            }
        }
        out
    }

    /// Returns the text to send, if any.
    fn part(&mut self, bytes: &[u8], part: Part) -> Option<BytesMut> {
        if part.offset == 0 {
            let json = ChunkedJson::new(self.schema.output, self.schema.encoding);
            let unconverted = BytesMut::new();
            self.line = Some(Line { json, unconverted, text: START.into(), has_begun: false });
        }
        let line = self.line.as_mut()?;
        let is_last = part.offset as usize + bytes.len() == part.message_bytes as usize;
        if let Err(failure) = line.add(bytes, is_last) {
            let mut out = BytesMut::new();
            self.end(Some(&encoding_status(failure)), &mut out);
            self.line = None;
            return Some(out);
        }
        self.held.set(line.text.capacity() + line.unconverted.capacity());
        if is_last {
            return self.line.take().map(|line| line.text);
        }
        // The text's buffer grows by doubling.
        if line.text.capacity() <= self.held.account().spare().max(TEXT_BYTES_MIN) {
            return None;
        }
        line.has_begun = true;
        Some(std::mem::take(&mut line.text))
    }
}

impl StreamEncoder for Lines {
    fn chunk(&mut self, output: &mut Requests) -> (Option<Chunk>, usize) {
        if !output.is_part_next() {
            let text = self.whole(&output.pop().expect("a message is queued"));
            return (Some(Chunk::plain(text.freeze())), 1);
        }
        let run = output.pop_run().expect("a part is queued");
        let part = run.part().expect("a part is queued");
        let text = self.part(&run.split_first().0, part);
        (text.map(|text| Chunk::plain(text.freeze())), usize::from(part.offset == 0))
    }

    fn release(&mut self) {
        if self.line.is_none() {
            self.held.set(0);
        }
    }

    fn end(&self, status: Option<&Status>, out: &mut BytesMut) -> Option<HeaderMap> {
        if self.line.as_ref().is_some_and(|line| line.has_begun) {
            out.extend_from_slice(b"\n");
        }
        if let Some(status) = status {
            error_line(status, out);
        }
        None
    }
}

pub(super) fn error_line(status: &Status, out: &mut BytesMut) {
    out.extend_from_slice(b"{\"error\":");
    error_object(status, out);
    out.extend_from_slice(END);
}
