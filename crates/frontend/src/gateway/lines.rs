//! Writes each message of a stream as one line of JSON. Each line gets its own HTTP chunk, as in etcd:
//! clients such as etcd3gw parse every chunk as one JSON document.
//!
//! A large message arrives in parts, so its line must be collected. It first waits until its connection
//! has memory to spare for that. Meanwhile, its watcher is only a position in the history, as is that
//! of a gRPC client that does not receive.
//!
//! The memory may never come: the line can be too large, or clients that have stopped receiving can hold
//! it. The line is then sent in several chunks, each as its part arrives. Those clients thus delay the
//! stream only once, and no connection has to be closed.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cored_api::shares::Charge;
use cored_api::shares::memory::Account;
use cored_api::status::Status;
use cored_api::stream::{MessagePart, Requests};
use futures_lite::future::or;
use http::HeaderMap;

use crate::Front;
use crate::chunk::{Chunk, UnsentChunks};
use crate::clock::Clock;
use crate::json::{ChunkedJson, JsonSchema, encoding_status, error_line, write};
use crate::relay::StreamEncoder;

const START: &[u8] = b"{\"result\":";
const END: &[u8] = b"}\n";

/// The window of a stream whose transport has none. A line that waits for memory holds this much.
pub(super) const WINDOW_BYTES: usize = 64 << 10;

/// A line's text is collected up to this size even if its connection has no memory to spare.
const TEXT_BYTES_MIN: usize = 32 << 10;

pub(super) struct Lines {
    schema: JsonSchema,
    /// The message that is arriving in parts. `None` for the rest of one that cannot be converted.
    line: Option<Line>,
    /// Covers `line`, and then its chunk.
    held: Charge,
    memory: Account,
    /// The next line's wait for memory.
    reserving: Option<Pin<Box<dyn Future<Output = Option<Charge>>>>>,
    clock: Clock,
    timeout: Duration,
    /// Whether the last line that needed memory has got none. The next one then does not wait.
    has_given_up: bool,
}

struct Line {
    json: ChunkedJson,
    text: Vec<u8>,
    /// Whether the client has got the start of the line.
    has_begun: bool,
}

impl Line {
    fn convert(&mut self, part: &Bytes, is_last: bool) -> Result<Bytes, write::Failure> {
        let text = self.json.write(Some(part))?;
        if is_last { Ok([&text, &self.json.write(None)?, END].concat().into()) } else { Ok(text) }
    }
}

impl Lines {
    pub(super) fn new(schema: JsonSchema, memory: Account, front: &Front) -> Lines {
        Lines {
            schema,
            line: None,
            held: crate::share(&memory).accounts.connections.charge(),
            memory,
            reserving: None,
            clock: front.clock.clone(),
            timeout: front.config.limits.stall_timeout,
            has_given_up: false,
        }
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
    fn part(&mut self, bytes: &Bytes, part: MessagePart) -> Option<Bytes> {
        if part.offset == 0 {
            let json = ChunkedJson::new(self.schema.output, self.schema.encoding);
            let mut text = Vec::with_capacity(self.held.amount());
            text.extend_from_slice(START);
            self.line = Some(Line { json, text, has_begun: false });
        }
        let line = self.line.as_mut()?;
        let is_last = part.offset as usize + bytes.len() == part.message_bytes as usize;
        let text = match line.convert(bytes, is_last) {
            Ok(text) => text,
            Err(failure) => {
                let mut out = BytesMut::new();
                self.end(Some(&encoding_status(failure)), &mut out);
                self.line = None;
                return Some(out.freeze());
            }
        };
        let needed_bytes = line.text.len() + text.len();
        if needed_bytes > line.text.capacity() {
            // The buffer doubles if it may. Otherwise what it has is sent now.
            line.has_begun |= needed_bytes > self.held.account().spare().max(TEXT_BYTES_MIN);
            let extra_bytes = if line.has_begun || is_last { 0 } else { needed_bytes };
            line.text.reserve_exact(text.len() + extra_bytes);
        }
        line.text.extend_from_slice(&text);
        self.held.set(line.text.capacity());
        if is_last {
            return self.line.take().map(|line| line.text.into());
        }
        // An empty chunk would end the response.
        if !line.has_begun || line.text.is_empty() {
            return None;
        }
        Some(std::mem::take(&mut line.text).into())
    }
}

impl StreamEncoder for Lines {
    fn chunk(&mut self, output: &mut Requests) -> (Option<Chunk>, usize) {
        let Some(part) = output.next_part() else {
            let text = self.whole(&output.pop().expect("a message is queued"));
            return (Some(Chunk::plain(text.freeze())), 1);
        };
        let (bytes, _) = output.pop_run().expect("a part is queued").split_first();
        (self.part(&bytes, part).map(Chunk::plain), usize::from(part.offset == 0))
    }

    fn poll_memory(
        &mut self,
        part: MessagePart,
        unsent: &UnsentChunks,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        ready!(unsent.poll_none(cx));
        self.release();
        // base64 adds a third. A line that has many names or escapes grows later, if it can.
        let text_bytes = part.message_bytes as usize / 8 * 11;
        if part.offset > 0 || text_bytes <= TEXT_BYTES_MIN {
            return Poll::Ready(());
        }
        let reserving = self.reserving.get_or_insert_with(|| {
            let memory = self.memory.clone();
            let timer =
                self.clock.sleep(if self.has_given_up { Duration::ZERO } else { self.timeout });
            let give_up = async {
                timer.await;
                None
            };
            Box::pin(or(async move { memory.reserve_spare(text_bytes).await }, give_up))
        });
        let reserved = ready!(reserving.as_mut().poll(cx));
        self.reserving = None;
        self.has_given_up = reserved.is_none();
        if let Some(reserved) = reserved {
            self.held = reserved;
        }
        Poll::Ready(())
    }

    fn release(&mut self) {
        self.held.set(self.line.as_ref().map_or(0, |line| line.text.capacity()));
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
