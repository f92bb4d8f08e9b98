//! The response body of a streaming call. Polling the body also drives the service's handler, so
//! both stop together when the client resets the stream or the call times out. [`StreamEncoder`]
//! encodes the messages as gRPC frames or JSON lines.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::{Buf, BytesMut};
use cored_api::status::{Code, Status};
use cored_api::stream::{MessagePart, MessageRun, Requests};
use cored_proto::Kind;
use http::HeaderMap;
use http_body::Frame;

use super::chunk::{Chunk, UnsentChunks};
use super::clock::Sleep;
use super::frames::{FramedRuns, framed_len};
use super::shutdown::{Shutdown, Stage, Ticket};
use super::{CallMeter, deadline, grpc};

/// Queued messages are batched up to about this size, the largest HTTP/2 frame that every client
/// accepts.
const BATCH_BYTES: usize = 16 << 10;

/// Encodes a stream's messages and final status.
pub(super) trait StreamEncoder {
    /// Takes one or more messages from `output`, which is not empty. Also returns their number. A
    /// part of a message may give no chunk.
    fn chunk(&mut self, output: &mut Requests) -> (Option<Chunk>, usize);

    /// Waits until the encoder has memory for `part`, which is next. `unsent` are its earlier chunks.
    fn poll_memory(
        &mut self,
        _part: MessagePart,
        _unsent: &UnsentChunks,
        _: &mut Context<'_>,
    ) -> Poll<()> {
        Poll::Ready(())
    }

    /// Called once large chunks have been sent.
    fn release(&mut self) {}

    /// Either appends the end of the stream, or returns trailers. No status means success.
    fn end(&self, status: Option<&Status>, out: &mut BytesMut) -> Option<HeaderMap>;
}

pub(super) struct Frames;

impl StreamEncoder for Frames {
    fn chunk(&mut self, output: &mut Requests) -> (Option<Chunk>, usize) {
        let first = output.pop_run().expect("a message is queued");
        if let Some(MessagePart { message_bytes, offset, .. }) = first.part() {
            let (bytes, _) = first.split_first();
            if offset == 0 {
                return (Some(Chunk::first_part(message_bytes, bytes)), 1);
            }
            return (Some(Chunk::plain(bytes)), 0);
        }
        let mut later = VecDeque::new();
        let mut bytes = framed_len(&first);
        let mut count = first.count();
        while bytes < BATCH_BYTES
            && output.next_part().is_none()
            && let Some(run) = output.pop_run()
        {
            bytes += framed_len(&run);
            count += run.count();
            later.push_back(run);
        }
        if !later.is_empty() {
            return (Some(Chunk::runs(FramedRuns::new(first, later))), count);
        }
        let chunk = match first.into_plain() {
            Ok(message) => Chunk::framed(message),
            Err(run) => Chunk::runs(FramedRuns::new(run, later)),
        };
        (Some(chunk), count)
    }

    fn end(&self, status: Option<&Status>, _out: &mut BytesMut) -> Option<HeaderMap> {
        let mut trailers = HeaderMap::with_capacity(2);
        grpc::status_headers(status, &mut trailers);
        Some(trailers)
    }
}

/// A future that the relay polls, and drops once it completes.
pub(super) type SubTask = Pin<Box<dyn Future<Output = ()>>>;

pub(super) struct Relay {
    /// The service's handler, which reads requests and writes responses.
    handler: Option<SubTask>,
    output: Requests,
    unsent: UnsentChunks,
    /// Whether `unsent` may include a large chunk.
    is_large_unsent: bool,
    encoder: Box<dyn StreamEncoder>,
    ended: bool,
    /// Signals shutdown. Set only for bidirectional streams, which would not finish on their own.
    stop: Option<Ticket>,
    timer: Option<Sleep>,
    call: CallMeter,
}

impl Relay {
    pub(super) fn new(
        call: CallMeter,
        handler: SubTask,
        output: Requests,
        encoder: Box<dyn StreamEncoder>,
        stop: &Shutdown,
        timer: Option<Sleep>,
    ) -> Relay {
        // A bidirectional stream stays open as long as its client wants. All others finish on their
        // own.
        let is_bidirectional = call.method.kind() == Kind::BidiStream;
        let stop = if is_bidirectional { Some(stop.join()) } else { None };
        Relay {
            handler: Some(handler),
            output,
            unsent: UnsentChunks::default(),
            is_large_unsent: false,
            encoder,
            ended: false,
            stop,
            timer,
            call,
        }
    }

    /// Waits for the first message or the end of the stream. The gateway needs this to choose the
    /// HTTP status. The message is kept for [`Relay::poll_frame`]. `None` if the stream has
    /// finished without any messages.
    pub(super) fn poll_first(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<(), Status>>> {
        let first = ready!(self.poll_output(cx));
        match &first {
            Some(Ok(())) => {}
            Some(Err(status)) => self.call.finish(status.code),
            None => self.call.finish(Code::Ok),
        }
        Poll::Ready(first)
    }

    /// Returns the body's next chunk. For backpressure, the handler is polled only when
    /// no message is queued and all large chunks have been sent.
    pub(super) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame<Chunk>>> {
        let frame = ready!(self.next_frame(cx));
        Poll::Ready(frame.map(|frame| {
            frame.map_data(|chunk| {
                self.is_large_unsent |= chunk.remaining() >= BATCH_BYTES;
                self.unsent.add(chunk)
            })
        }))
    }

    fn next_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame<Chunk>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        loop {
            match ready!(self.poll_output(cx)) {
                Some(Ok(())) => {}
                Some(Err(status)) => return Poll::Ready(self.finish(Some(&status))),
                None => return Poll::Ready(self.finish(None)),
            }
            if let Some(part) = self.output.next_part() {
                ready!(self.encoder.poll_memory(part, &self.unsent, cx));
            }
            let (chunk, count) = self.encoder.chunk(&mut self.output);
            self.call.messages_sent(count);
            if let Some(chunk) = chunk {
                return Poll::Ready(Some(Frame::data(chunk)));
            }
        }
    }

    #[inline]
    pub(super) fn set_window(&self, bytes: usize) {
        self.output.set_window(bytes);
    }

    /// Runs the handler, even if it has responses queued.
    pub(super) fn poll_handler(&mut self, cx: &mut Context<'_>) {
        if let Some(handler) = &mut self.handler
            && handler.as_mut().poll(cx).is_ready()
        {
            self.handler = None;
        }
    }

    /// For a call whose handler has suspended it: returns when it began, and its queued responses.
    /// `None` if it has failed meanwhile.
    pub(super) fn suspend(mut self) -> Option<(Option<Instant>, Vec<MessageRun>)> {
        let unsent = std::iter::from_fn(|| self.output.pop_run()).collect();
        if self.ended {
            return None;
        }
        Some((self.call.suspend(), unsent))
    }

    /// Ready when `output` has a message, or the stream has finished.
    fn poll_output(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<(), Status>>> {
        if let Some(timer) = &mut self.timer
            && Pin::new(timer).poll(cx).is_ready()
        {
            return Poll::Ready(Some(Err(deadline::EXCEEDED)));
        }
        let ready = self.output.peek();
        if ready.is_ready() {
            return ready;
        }
        if self.output.is_last_awaited() || self.is_large_unsent {
            ready!(self.unsent.poll_none(cx));
            self.is_large_unsent = false;
            self.encoder.release();
        }
        self.poll_handler(cx);
        let polled = self.output.peek();
        if polled.is_pending()
            && let Some(stop) = &mut self.stop
            && stop.stage(cx) != Stage::Serving
        {
            return Poll::Ready(Some(Err(Status::STOPPED)));
        }
        polled
    }

    fn finish(&mut self, status: Option<&Status>) -> Option<Frame<Chunk>> {
        let mut out = BytesMut::new();
        self.call.finish(status.map_or(Code::Ok, |status| status.code));
        let trailers = self.encoder.end(status, &mut out);
        self.ended = true;
        self.handler = None;
        if !out.is_empty() {
            return Some(Frame::data(Chunk::plain(out.freeze())));
        }
        trailers.map(Frame::trailers)
    }
}
