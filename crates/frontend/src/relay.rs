//! The response body of a streaming call. Polling the body also drives two futures: the service's
//! *handler*, and the *pump*, which passes the client's messages to the handler. All three
//! therefore stop together when the client resets the stream or the call times out.
//! [`StreamEncoder`] encodes the messages as gRPC frames or JSON lines.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use cored_api::status::{Code, Status};
use cored_api::stream::Requests;
use cored_proto::{Kind, METHODS};
use http::HeaderMap;
use http_body::Frame;

use super::body::{Chunk, UnsentChunks, frame_head};
use super::clock::Sleep;
use super::shutdown::{Shutdown, Stage, Ticket};
use super::{Call, deadline, grpc};

/// Queued messages are batched up to about this size, the largest HTTP/2 frame that every client
/// accepts.
const BATCH_BYTES: usize = 16 << 10;

/// Encodes a stream's messages and final status.
pub(super) trait StreamEncoder {
    fn message(&self, message: Bytes, out: &mut BytesMut);

    /// Appends the end of the stream and returns the trailers. No status means success.
    fn end(&self, status: Option<&Status>, out: &mut BytesMut) -> Option<HeaderMap>;

    /// True for gRPC frames, which are batched into one chunk, or sent without a copy if there is
    /// only one. False for JSON, where each message gets its own HTTP chunk, as in etcd: clients
    /// such as etcd3gw parse every chunk as one JSON document.
    fn framed(&self) -> bool;
}

pub(super) struct Frames;

impl StreamEncoder for Frames {
    fn message(&self, message: Bytes, out: &mut BytesMut) {
        out.put_slice(&frame_head(message.len() as u32));
        out.put(message);
    }

    fn end(&self, status: Option<&Status>, _out: &mut BytesMut) -> Option<HeaderMap> {
        let mut trailers = HeaderMap::with_capacity(2);
        grpc::status_headers(status, &mut trailers);
        Some(trailers)
    }

    fn framed(&self) -> bool {
        true
    }
}

/// A future that the relay polls, and drops once it completes.
pub(super) type SubTask = Pin<Box<dyn Future<Output = ()>>>;

pub(super) struct Relay {
    /// The service's handler, which reads requests and writes responses.
    handler: Option<SubTask>,
    /// Moves the client's messages into the handler's queue.
    pump: Option<SubTask>,
    /// The message taken by [`Relay::poll_first`].
    first: Option<Bytes>,
    output: Requests,
    unsent: UnsentChunks,
    /// Whether `unsent` may include a large chunk.
    is_long_unsent: bool,
    writing: Box<dyn StreamEncoder>,
    trailers: Option<HeaderMap>,
    ended: bool,
    /// Signals shutdown. Set only for bidirectional streams, which would not finish on their own.
    stop: Option<Ticket>,
    timer: Option<Sleep>,
    call: Call,
}

impl Relay {
    pub(super) fn new(
        call: Call,
        handler: SubTask,
        pump: SubTask,
        output: Requests,
        writing: Box<dyn StreamEncoder>,
        stop: &Shutdown,
        timer: Option<Sleep>,
    ) -> Relay {
        let (handler, pump) = (Some(handler), Some(pump));
        // A bidirectional stream stays open as long as its client wants. All others finish on their
        // own.
        let is_bidirectional = METHODS[call.method].kind == Kind::BidiStream;
        let stop = is_bidirectional.then(|| stop.join());
        Relay {
            handler,
            pump,
            first: None,
            output,
            unsent: UnsentChunks::default(),
            is_long_unsent: false,
            writing,
            trailers: None,
            ended: false,
            stop,
            timer,
            call,
        }
    }

    /// Waits for the first message or the end of the stream. The gateway needs this to choose the
    /// HTTP status. The message is kept for [`Relay::poll_frame`].
    pub(super) fn poll_first(&mut self, cx: &mut Context<'_>) -> Poll<FirstEvent> {
        match self.poll_output(cx) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Some(Ok(message))) => {
                self.first = Some(message);
                Poll::Ready(FirstEvent::Message)
            }
            Poll::Ready(Some(Err(status))) => {
                self.call.finish(status.code);
                Poll::Ready(FirstEvent::Failed(status))
            }
            Poll::Ready(None) => {
                self.call.finish(Code::Ok);
                Poll::Ready(FirstEvent::Nothing)
            }
        }
    }

    /// Returns the body's next chunk. For backpressure, the handler and the pump are polled only
    /// when no message is queued and all large chunks have been sent.
    pub(super) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame<Chunk>>> {
        let frame = ready!(self.next_frame(cx));
        Poll::Ready(frame.map(|frame| {
            frame.map_data(|chunk| {
                self.is_long_unsent |= chunk.remaining() >= BATCH_BYTES;
                self.unsent.add(chunk)
            })
        }))
    }

    fn next_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Frame<Chunk>>> {
        if let Some(trailers) = self.trailers.take() {
            return Poll::Ready(Some(Frame::trailers(trailers)));
        }
        if self.ended {
            return Poll::Ready(None);
        }
        if let Some(message) = self.first.take() {
            return Poll::Ready(Some(self.gather(message, cx)));
        }
        match self.poll_output(cx) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Some(Ok(message))) => Poll::Ready(Some(self.gather(message, cx))),
            Poll::Ready(Some(Err(status))) => Poll::Ready(self.finish(Some(&status))),
            Poll::Ready(None) => Poll::Ready(self.finish(None)),
        }
    }

    fn poll_output(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        if let Some(timer) = &mut self.timer
            && Pin::new(timer).poll(cx).is_ready()
        {
            return Poll::Ready(Some(Err(deadline::EXCEEDED)));
        }
        let ready = self.output.poll_next(cx);
        if ready.is_ready() {
            return ready;
        }
        if self.output.is_last_awaited() || self.is_long_unsent {
            ready!(self.unsent.poll_none(cx));
            self.is_long_unsent = false;
        }
        for side in [&mut self.pump, &mut self.handler] {
            if let Some(future) = side
                && future.as_mut().poll(cx).is_ready()
            {
                *side = None;
            }
        }
        let polled = self.output.poll_next(cx);
        if polled.is_pending()
            && let Some(stop) = &mut self.stop
            && stop.stage(cx) != Stage::Serving
        {
            let text = "etcdserver: server stopped";
            return Poll::Ready(Some(Err(Status::fixed(Code::Unavailable, text))));
        }
        polled
    }

    /// Builds one chunk from `first` and, for gRPC, the messages queued behind it.
    fn gather(&mut self, first: Bytes, cx: &mut Context<'_>) -> Frame<Chunk> {
        self.call.message_sent();
        if !self.writing.framed() {
            let mut line = BytesMut::with_capacity(2 * first.len() + 256);
            self.writing.message(first, &mut line);
            return Frame::data(Chunk::plain(line.freeze()));
        }
        if first.len() >= BATCH_BYTES {
            return Frame::data(Chunk::framed(first));
        }
        let mut second = match self.output.poll_next(cx) {
            Poll::Ready(Some(Ok(message))) => Some(message),
            Poll::Ready(end) => return self.last(first, end.and_then(Result::err)),
            Poll::Pending => return Frame::data(Chunk::framed(first)),
        };
        let mut out = BytesMut::with_capacity(BATCH_BYTES.min(4 * first.len() + 256));
        self.writing.message(first, &mut out);
        while let Some(message) = second.take() {
            self.call.message_sent();
            self.writing.message(message, &mut out);
            if out.len() < BATCH_BYTES {
                match self.output.poll_next(cx) {
                    Poll::Ready(Some(Ok(message))) => second = Some(message),
                    Poll::Ready(end) => self.end(end.and_then(Result::err).as_ref(), &mut out),
                    Poll::Pending => {}
                }
            }
        }
        Frame::data(Chunk::plain(out.freeze()))
    }

    fn last(&mut self, message: Bytes, status: Option<Status>) -> Frame<Chunk> {
        let mut out = BytesMut::with_capacity(message.len() + 256);
        self.writing.message(message, &mut out);
        self.end(status.as_ref(), &mut out);
        Frame::data(Chunk::plain(out.freeze()))
    }

    fn finish(&mut self, status: Option<&Status>) -> Option<Frame<Chunk>> {
        let mut out = BytesMut::new();
        self.end(status, &mut out);
        if !out.is_empty() {
            return Some(Frame::data(Chunk::plain(out.freeze())));
        }
        self.trailers.take().map(Frame::trailers)
    }

    fn end(&mut self, status: Option<&Status>, out: &mut BytesMut) {
        self.call.finish(status.map_or(Code::Ok, |status| status.code));
        self.trailers = self.writing.end(status, out);
        self.ended = true;
        self.handler = None;
        self.pump = None;
    }
}

pub(super) enum FirstEvent {
    /// A message, which starts the body.
    Message,
    Failed(Status),
    /// The stream finished without any messages.
    Nothing,
}
