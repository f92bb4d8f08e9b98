//! Reads request bodies in chunks, and buffers them.

use std::future::poll_fn;
use std::pin::Pin;

use bytes::{Bytes, BytesMut};
use cored_api::shares::memory::{HeldInput, PartialRequest};
use cored_api::status::{Code, Status};
use http_body::{Body, Frame};

/// How much of a rejected request's body is read before its error is sent.
const DISCARDED_BYTES_MAX: usize = 4 << 20;

/// What the kernel holds of a body that is not being read: a receive buffer of the initial size.
const UNREAD_BYTES_MAX: usize = 128 << 10;

pub(super) const UNEXPECTED_EOF: Status = Status::fixed(Code::InvalidArgument, "unexpected EOF");

/// The body of a request over HTTP/1.1, HTTP/2 or WebSocket.
pub(super) trait IncomingBody: Body<Data = Bytes> + Unpin + 'static {}

impl<B: Body<Data = Bytes> + Unpin + 'static> IncomingBody for B {}

/// The received part of a request. Its whole allocation is charged, also while `bytes` is only a
/// slice of that.
pub(super) struct RequestBuffer {
    /// Must grow only through [`RequestBuffer::reserve`].
    pub(super) bytes: BytesMut,
    allocated_bytes: usize,
    pub(super) held: PartialRequest,
    /// Replaces `held` between two messages.
    rest: Option<HeldInput>,
}

impl RequestBuffer {
    pub(super) fn new(held: PartialRequest) -> RequestBuffer {
        RequestBuffer { bytes: BytesMut::new(), allocated_bytes: 0, held, rest: None }
    }

    /// Waits for memory, and then grows the buffer to exactly `capacity`. `held_bytes` is what the
    /// request takes meanwhile, besides this buffer. Fails if the connection has no room for that.
    pub(super) async fn reserve(
        &mut self,
        capacity: usize,
        held_bytes: usize,
    ) -> Result<(), Status> {
        self.rest = None;
        self.held.reserve(capacity, self.allocated_bytes + held_bytes).await?;
        let mut grown = BytesMut::with_capacity(capacity);
        grown.extend_from_slice(&self.bytes);
        self.bytes = grown;
        self.allocated_bytes = capacity;
        Ok(())
    }

    /// Appends bytes that there is capacity for. Fails if the request was evicted.
    pub(super) fn extend(&mut self, more: &[u8]) -> Result<(), Status> {
        self.held.received(more.len())?;
        self.bytes.extend_from_slice(more);
        Ok(())
    }

    /// Appends a chunk that was taken from `body`. If the buffer must grow, it does so for the rest of
    /// the body if its length is known, but gets no excess capacity beyond `len_max`.
    pub(super) async fn append(
        &mut self,
        more: &[u8],
        body: &impl Body,
        len_max: usize,
    ) -> Result<(), Status> {
        let len = self.bytes.len() + more.len();
        if len > self.bytes.capacity() {
            let left_bytes = body.size_hint().exact().map(|left| left.min(len_max as u64) as usize);
            let expected = left_bytes.map_or(2 * self.bytes.len(), |left_bytes| len + left_bytes);
            let unread_bytes = left_bytes.unwrap_or(len).min(UNREAD_BYTES_MAX);
            self.reserve(expected.min(len_max).max(len), more.len() + unread_bytes).await?;
        }
        self.extend(more)
    }

    /// Keeps the bytes that follow a message, until the call asks for the next one.
    pub(super) fn keep_rest(&mut self) -> Result<(), Status> {
        self.held.release();
        if self.rest.is_none() {
            self.rest = self.held.hold(self.allocated_bytes)?;
        }
        Ok(())
    }

    /// Takes all bytes, and releases their charge.
    pub(super) fn take(&mut self) -> BytesMut {
        self.held.release();
        self.allocated_bytes = 0;
        self.rest = None;
        std::mem::take(&mut self.bytes)
    }
}

/// Waits for the body's next non-empty chunk, ignoring trailers. Fails if the request that `held`
/// covers is evicted, or with `broken` if reading the body fails.
pub(super) async fn next_chunk<B: Body<Data = Bytes> + Unpin>(
    body: &mut B,
    held: &PartialRequest,
    broken: Status,
) -> Result<Option<Bytes>, Status> {
    loop {
        let frame = held.wait(poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx))).await?;
        match frame.map(|frame| frame.map(Frame::into_data)) {
            None => return Ok(None),
            Some(Ok(Ok(chunk))) if !chunk.is_empty() => return Ok(Some(chunk)),
            Some(Ok(_)) => {}
            Some(Err(_)) => return Err(broken),
        }
    }
}

/// Discards the rest of an HTTP body. Otherwise hyper would close the connection after the response,
/// and a client that is still sending would never see it.
pub(super) async fn discard<B: Body<Data = Bytes> + Unpin>(body: &mut B) {
    let mut bytes = 0;
    let held = PartialRequest::default();
    while bytes < DISCARDED_BYTES_MAX
        && let Ok(Some(chunk)) = next_chunk(body, &held, UNEXPECTED_EOF).await
    {
        bytes += chunk.len();
    }
}
