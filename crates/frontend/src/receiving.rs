//! Reads request bodies in chunks.

use std::future::poll_fn;
use std::pin::Pin;

use bytes::Bytes;
use cored_api::shares::request_memory::PartialRequest;
use cored_api::status::{Code, Status};
use http_body::{Body, Frame};

/// How much of a rejected request's body is read before its error is sent.
const DISCARDED_BYTES_MAX: usize = 4 << 20;

pub(super) const UNEXPECTED_EOF: Status = Status::fixed(Code::InvalidArgument, "unexpected EOF");

/// The body of a request over HTTP/1.1, HTTP/2 or WebSocket.
pub(super) trait IncomingBody: Body<Data = Bytes> + Unpin + 'static {}

impl<B: Body<Data = Bytes> + Unpin + 'static> IncomingBody for B {}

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
    let (mut bytes, held) = (0, PartialRequest::default());
    while bytes < DISCARDED_BYTES_MAX
        && let Ok(Some(chunk)) = next_chunk(body, &held, UNEXPECTED_EOF).await
    {
        bytes += chunk.len();
    }
}
