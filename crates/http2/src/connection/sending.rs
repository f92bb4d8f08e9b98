//! Outgoing HEADERS and DATA frames, and scheduling between streams.

use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut as _};

use super::{Connection, OUT_BYTES_MAX, Side};
use crate::frame::{self, HEAD_BYTES, PAYLOAD_MAX, Reason};
use crate::head::Head;
use crate::stream::{End, StreamReset};

impl<D: Buf> Connection<D> {
    /// The bytes to send to the peer. Drain them, then call [`Connection::progress`].
    pub fn output(&mut self) -> &mut Vec<u8> {
        &mut self.out
    }

    /// Sends response headers and optional data. Does nothing if the client has reset the stream.
    pub fn respond(&mut self, id: u32, head: &Rc<Head>, chunk: Option<D>, end: End) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.is_responded = true;
        let is_last = chunk.is_none() && matches!(end, End::Last);
        self.put_head(id, head, is_last);
        if is_last {
            return self.finish(id);
        }
        self.send(id, chunk, end);
    }

    /// Sends `chunk` as flow control allows, followed by `end`. The previous chunk must have been
    /// sent.
    pub fn send(&mut self, id: u32, chunk: Option<D>, end: End) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if stream.is_sent {
            return;
        }
        debug_assert!(stream.chunk.is_none(), "see `poll_sent`");
        stream.chunk = chunk;
        stream.end = end;
        if !stream.is_queued {
            self.write(id);
        }
    }

    /// Ready once the previous chunk has been sent. Fails if the stream was reset.
    pub fn poll_sent(&mut self, id: u32, cx: &mut Context<'_>) -> Poll<Result<(), StreamReset>> {
        match self.streams.get_mut(&id) {
            None => Poll::Ready(Err(StreamReset(Reason::CANCEL))),
            Some(stream) if stream.chunk.is_none() => match stream.reset {
                Some(reason) => Poll::Ready(Err(StreamReset(reason))),
                None => Poll::Ready(Ok(())),
            },
            Some(stream) => {
                stream.writer = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    /// How much the stream could send now. While it waits only for other streams or for the
    /// connection's window, that is `turn_bytes`.
    #[inline]
    pub fn send_window(&self, id: u32, turn_bytes: usize) -> usize {
        let Some(stream) = self.streams.get(&id) else { return 0 };
        let own = (self.stream_window + stream.window_offset).max(0) as usize;
        let shared = if self.queue.is_empty() { self.window.max(0) as usize } else { 0 };
        own.min(shared.max(turn_bytes))
    }

    /// Stops adding data to the output once it has `bytes`, or the default if that is `None`. The
    /// rest stays in its chunks.
    #[inline]
    pub fn limit_output(&mut self, bytes: Option<usize>) {
        self.out_bytes_max = bytes.unwrap_or(OUT_BYTES_MAX);
    }

    /// Whether [`Connection::progress`] may have something to add.
    #[inline]
    pub fn has_queued_data(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Refills the output. Call this after draining it.
    pub fn progress(&mut self) {
        while self.out.len() < self.out_bytes_max
            && let Some(id) = self.queue.pop_front()
        {
            if let Some(stream) = self.streams.get_mut(&id) {
                stream.is_queued = false;
                self.write(id);
            }
            if self.window <= 0 && !self.queue.is_empty() {
                // The connection window is exhausted. Resume on the next WINDOW_UPDATE.
                return;
            }
        }
    }

    /// Writes what the windows and the output buffer allow. Large chunks go out one frame at a time
    /// so that streams are interleaved.
    fn write(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if let Some(chunk) = &mut stream.chunk {
            let left = chunk.remaining();
            let window = self.window.min(self.stream_window + stream.window_offset).max(0) as usize;
            let len = left.min(PAYLOAD_MAX).min(window);
            let has_room = self.out.len() < self.out_bytes_max;
            if left > 0 && (len == 0 || !has_room) {
                return self.schedule(id);
            }
            let is_last = len == left && matches!(stream.end, End::Last);
            let flags = if is_last { frame::END_STREAM } else { 0 };
            self.window -= len as i64;
            stream.window_offset -= len as i64;
            if left > PAYLOAD_MAX {
                // Doubling would copy the output several times, and make it too large to be reused.
                self.out.reserve_exact(
                    self.out_bytes_max + PAYLOAD_MAX + 4 * HEAD_BYTES - self.out.len(),
                );
            }
            frame::begin(&mut self.out, len, frame::DATA, flags, id);
            self.out.put(chunk.take(len));
            self.bdp.note_sent(len, &mut self.out);
            self.flood_limit.has_sent = true;
            if len < left {
                return self.schedule(id);
            }
            stream.chunk = None;
        } else if matches!(stream.end, End::Last) {
            frame::begin(&mut self.out, 0, frame::DATA, frame::END_STREAM, id);
        }
        match std::mem::take(&mut stream.end) {
            End::Open => return stream.wake_writer(),
            End::Last => {}
            End::Trailers(trailers) => self.put_head(id, &trailers, true),
        }
        self.finish(id);
    }

    /// Queues a stream that has data left, or stalls it until the peer enlarges its window.
    pub(super) fn schedule(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        if self.stream_window + stream.window_offset <= 0 {
            self.stalled.insert(id);
        } else if !std::mem::replace(&mut stream.is_queued, true) {
            self.queue.push_back(id);
        }
    }

    pub(super) fn finish(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.is_sent = true;
        if self.side == Side::Client {
            return stream.wake_writer();
        }
        if stream.is_received {
            self.flood_limit.earn(2);
        } else {
            // The response is complete, so tell the client to stop sending its request body.
            frame::put_number(&mut self.out, frame::RST_STREAM, id, Reason::NO_ERROR.0);
            self.remember_ended(id);
        }
        self.close(id, Reason::NO_ERROR);
    }

    pub(super) fn put_head(&mut self, id: u32, head: &Rc<Head>, is_last: bool) {
        self.put_block(id, is_last, |it| it.encoder.encode(head, &mut it.sent_heads, &mut it.out));
    }

    /// Frames the header block that `encode` appends to the output.
    pub(super) fn put_block(&mut self, id: u32, is_last: bool, encode: impl FnOnce(&mut Self)) {
        let start = self.out.len();
        let end = if is_last { frame::END_STREAM } else { 0 };
        frame::begin(&mut self.out, 0, frame::HEADERS, frame::END_HEADERS | end, id);
        encode(self);
        self.flood_limit.has_sent = true;
        let len = self.out.len() - start - HEAD_BYTES;
        if len <= PAYLOAD_MAX {
            let [_, len @ ..] = (len as u32).to_be_bytes();
            self.out[start..start + 3].copy_from_slice(&len);
            return;
        }
        let block = self.out.split_off(start + HEAD_BYTES);
        self.out.truncate(start);
        let mut parts = block.chunks(PAYLOAD_MAX).peekable();
        let mut kind = frame::HEADERS;
        let mut flags = end;
        while let Some(part) = parts.next() {
            if parts.peek().is_none() {
                flags |= frame::END_HEADERS;
            }
            frame::begin(&mut self.out, part.len(), kind, flags, id);
            self.out.extend_from_slice(part);
            kind = frame::CONTINUATION;
            flags = 0;
        }
    }
}
