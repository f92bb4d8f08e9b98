//! Response bodies: empty, a single buffer, a large response ([`ChunkedBody`]), or a stream
//! ([`Relay`]).

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use cored_api::shares::memory::{Account, Reservation};
use http::Response;
use http_body::{Body as HttpBody, Frame, SizeHint};

use super::chunk::Chunk;
use super::chunked::{AbortError, ChunkedBody};
use super::relay::Relay;

pub(super) enum Body {
    Nothing,
    Whole(Bytes, Reservation),
    /// A response that is produced as the client receives it.
    Chunked(Box<ChunkedBody>),
    Stream(Box<Relay>),
}

impl Body {
    /// Tells the producer how much the client accepts now.
    #[inline]
    pub(super) fn set_window(&self, bytes: usize) {
        match self {
            Body::Chunked(chunked) => chunked.window.set(bytes),
            Body::Stream(relay) => relay.set_window(bytes),
            Body::Nothing | Body::Whole(..) => {}
        }
    }
}

/// Reserves memory for a small response, such as an error, until the client has received it. A
/// response that already has a reservation is left alone. It needs no quorum, so it does not wait for
/// the writes from its address.
pub(super) async fn with_reservation(
    mut response: Response<Body>,
    memory: &Account,
) -> Response<Body> {
    if let Body::Whole(bytes, held) = response.body_mut()
        && held.is_none()
    {
        *held = memory.reserve_for(true, bytes.len()).await.start_sending(bytes.len());
    }
    response
}

impl HttpBody for Body {
    type Data = Chunk;
    type Error = AbortError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, AbortError>>> {
        match &mut *self {
            Body::Stream(relay) => return relay.poll_frame(cx).map(|frame| frame.map(Ok)),
            Body::Chunked(chunked) => return chunked.poll_frame(cx),
            _ => {}
        }
        match std::mem::replace(&mut *self, Body::Nothing) {
            Body::Whole(bytes, held) => {
                Poll::Ready(Some(Ok(Frame::data(Chunk::reserved(bytes, held)))))
            }
            _ => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Body::Nothing)
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Nothing => SizeHint::with_exact(0),
            Body::Whole(bytes, _) => SizeHint::with_exact(bytes.len() as u64),
            // Like other gRPC servers, send no content-length.
            _ => SizeHint::default(),
        }
    }
}
