//! Response bodies: empty, a single buffer, a large response ([`ChunkedBody`]), or a stream
//! ([`Relay`]). This module knows gRPC's framing, but not the messages inside.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};
use cored_api::shares::response_memory::{Account, Reservation};
use http::Response;
use http_body::{Body as HttpBody, Frame, SizeHint};

use super::chunked::{AbortError, ChunkedBody};
use super::frames::FramedRuns;
use super::relay::Relay;

/// Size of a gRPC frame header: one byte of flags and four bytes of message length.
pub(super) const FRAME_HEAD_BYTES: usize = 5;

/// A chunk of a body. The frame header is stored separately to avoid copying the message.
#[derive(Debug)]
pub struct Chunk {
    head: [u8; FRAME_HEAD_BYTES],
    /// How many bytes of the header have been consumed.
    at: u8,
    rest: Bytes,
    /// If set, these frames are the chunk's content, and `head` and `rest` are empty.
    runs: Option<Box<FramedRuns>>,
    /// Response memory that stays reserved until the chunk has been sent.
    held: Reservation,
    /// Dropped with the chunk once it has been sent, which notifies the body.
    _unsent: Option<UnsentChunks>,
}

/// Counts a body's unsent chunks. hyper polls for the next chunk before it has sent the previous
/// one, so a body that releases memory when it finishes must first wait for them.
#[derive(Clone, Debug, Default)]
pub(super) struct UnsentChunks(Rc<RefCell<Option<Waker>>>);

impl UnsentChunks {
    pub(super) fn add(&self, chunk: Chunk) -> Chunk {
        Chunk { _unsent: Some(self.clone()), ..chunk }
    }

    pub(super) fn poll_none(&self, cx: &mut Context<'_>) -> Poll<()> {
        if Rc::strong_count(&self.0) == 1 {
            return Poll::Ready(());
        }
        *self.0.borrow_mut() = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for UnsentChunks {
    fn drop(&mut self) {
        let waiting = self.0.take();
        waiting.into_iter().for_each(Waker::wake);
    }
}

impl Chunk {
    /// Prefixes a message with its frame header.
    pub fn framed(message: Bytes) -> Chunk {
        Chunk::first_part(message.len() as u32, message)
    }

    /// Frames a unary response. `held` is released once it has been sent.
    pub(super) fn message(message: Bytes, held: Reservation) -> Chunk {
        Chunk { held, ..Chunk::framed(message) }
    }

    /// Like [`Chunk::message`], with the compressed flag set.
    pub(super) fn compressed(message: Bytes, held: Reservation) -> Chunk {
        let mut chunk = Chunk::message(message, held);
        chunk.head[0] = 1;
        chunk
    }

    /// The frame header for a message of `len_bytes`, followed by the message's first part.
    pub(super) fn first_part(len_bytes: u32, part: Bytes) -> Chunk {
        let head = frame_head(len_bytes);
        Chunk { head, at: 0, rest: part, runs: None, held: Reservation::default(), _unsent: None }
    }

    pub(super) fn plain(bytes: Bytes) -> Chunk {
        let (head, at) = ([0; FRAME_HEAD_BYTES], FRAME_HEAD_BYTES as u8);
        Chunk { head, at, rest: bytes, runs: None, held: Reservation::default(), _unsent: None }
    }

    pub(super) fn runs(runs: FramedRuns) -> Chunk {
        Chunk { runs: Some(Box::new(runs)), ..Chunk::plain(Bytes::new()) }
    }
}

impl From<Bytes> for Chunk {
    fn from(bytes: Bytes) -> Chunk {
        Chunk::plain(bytes)
    }
}

/// The frame header of an uncompressed message.
pub(super) fn frame_head(len_bytes: u32) -> [u8; FRAME_HEAD_BYTES] {
    let len = len_bytes.to_be_bytes();
    [0, len[0], len[1], len[2], len[3]]
}

impl Buf for Chunk {
    #[inline]
    fn remaining(&self) -> usize {
        if let Some(runs) = &self.runs {
            return runs.remaining();
        }
        FRAME_HEAD_BYTES - usize::from(self.at) + self.rest.len()
    }

    #[inline(always)]
    fn chunk(&self) -> &[u8] {
        if let Some(runs) = &self.runs {
            return runs.chunk();
        }
        match usize::from(self.at) {
            FRAME_HEAD_BYTES => &self.rest,
            at => &self.head[at..],
        }
    }

    #[inline(always)]
    fn advance(&mut self, count: usize) {
        if let Some(runs) = &mut self.runs {
            return runs.advance(count);
        }
        let of_head = count.min(FRAME_HEAD_BYTES - usize::from(self.at));
        self.at += of_head as u8;
        self.rest.advance(count - of_head);
        self.held.received(count);
    }
}

pub(super) enum Body {
    Nothing,
    Whole(Bytes, Reservation),
    /// A response that is produced as the client receives it.
    Chunked(Box<ChunkedBody>),
    Stream(Box<Relay>),
}

/// Reserves memory for a small response, such as an error, until the client has received it. A
/// response that already has a reservation is left alone.
pub(super) async fn with_reservation(
    mut response: Response<Body>,
    memory: &Account,
) -> Response<Body> {
    if let Body::Whole(bytes, held) = response.body_mut()
        && held.is_none()
    {
        *held = memory.reserve(bytes.len()).await.start_sending(bytes.len());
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
            Body::Chunked(long) => return long.poll_frame(cx),
            _ => {}
        }
        match std::mem::replace(&mut *self, Body::Nothing) {
            Body::Whole(bytes, held) => {
                Poll::Ready(Some(Ok(Frame::data(Chunk { held, ..Chunk::plain(bytes) }))))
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
