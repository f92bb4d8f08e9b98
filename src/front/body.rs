//! Response bodies: empty, a whole page, one framed message with its trailers, a long answer
//! ([`Long`]), or a stream ([`Relay`]). This module knows how gRPC frames look, not what is in them.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};
use http::Response;
use http_body::{Body as HttpBody, Frame, SizeHint};

use super::json;
use super::long::{BrokenOff, Long};
use super::relay::Relay;
use crate::api::memory::{Account, Held};
use crate::api::status::Status;

/// Length of a gRPC frame's header: one byte of flags, four bytes of message length.
pub(super) const FRAME_HEAD_BYTES: usize = 5;

/// A piece of a body. The frame's header is a field of its own, so that the message need not be copied.
#[derive(Debug)]
pub struct Chunk {
    head: [u8; FRAME_HEAD_BYTES],
    /// How many bytes of the header have been consumed.
    at: u8,
    rest: Bytes,
    /// Answer memory that stays reserved until the chunk has been sent.
    held: Held,
    /// Tells its body that it has been sent.
    _unsent: Option<Unsent>,
}

/// Counts the chunks of a body that were not sent yet. hyper asks for the next chunk before it has sent the last one. A
/// body whose end releases answer memory must wait until then.
#[derive(Clone, Debug, Default)]
pub(super) struct Unsent(Rc<RefCell<Option<Waker>>>);

impl Unsent {
    /// Adds a chunk.
    pub(super) fn add(&self, chunk: Chunk) -> Chunk {
        Chunk { _unsent: Some(self.clone()), ..chunk }
    }

    /// Ready when all chunks have been sent.
    pub(super) fn poll_none(&self, cx: &mut Context<'_>) -> Poll<()> {
        if Rc::strong_count(&self.0) == 1 {
            return Poll::Ready(());
        }
        *self.0.borrow_mut() = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        let waiting = self.0.take();
        waiting.into_iter().for_each(Waker::wake);
    }
}

impl Chunk {
    /// A message with its frame header.
    #[must_use]
    pub fn framed(message: Bytes) -> Chunk {
        Chunk::begun(message.len() as u32, message)
    }

    /// The one message of an answer, with its frame header. `held` is released when it was sent.
    pub(super) fn message(message: Bytes, held: Held) -> Chunk {
        Chunk { held, ..Chunk::framed(message) }
    }

    /// The same, compressed.
    pub(super) fn compressed(message: Bytes, held: Held) -> Chunk {
        let mut chunk = Chunk::message(message, held);
        chunk.head[0] = 1;
        chunk
    }

    /// The header of a frame for a message of `len_bytes`, and the first part of that message.
    pub(super) fn begun(len_bytes: u32, part: Bytes) -> Chunk {
        let head = frame_head(len_bytes);
        Chunk { head, at: 0, rest: part, held: Held::default(), _unsent: None }
    }

    /// Bytes without a header.
    pub(super) fn plain(bytes: Bytes) -> Chunk {
        let (head, at) = ([0; FRAME_HEAD_BYTES], FRAME_HEAD_BYTES as u8);
        Chunk { head, at, rest: bytes, held: Held::default(), _unsent: None }
    }
}

/// The frame header of an uncompressed message.
pub(super) fn frame_head(len_bytes: u32) -> [u8; FRAME_HEAD_BYTES] {
    let len = len_bytes.to_be_bytes();
    [0, len[0], len[1], len[2], len[3]]
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        FRAME_HEAD_BYTES - usize::from(self.at) + self.rest.len()
    }

    fn chunk(&self) -> &[u8] {
        match usize::from(self.at) {
            FRAME_HEAD_BYTES => &self.rest,
            at => &self.head[at..],
        }
    }

    fn advance(&mut self, count: usize) {
        let of_head = count.min(FRAME_HEAD_BYTES - usize::from(self.at));
        self.at += of_head as u8;
        self.rest.advance(count - of_head);
        self.held.received(count);
    }
}

/// The body of a response.
pub(super) enum Body {
    /// No body, or its end.
    Nothing,
    /// The whole body in one piece.
    Whole(Bytes, Held),
    /// An answer that is produced while the client receives it.
    Long(Box<Long>),
    /// The messages of a streaming call.
    Stream(Box<Relay>),
}

/// Reserves memory for a page, an error or another short answer until the client has received it. Long answers have
/// reserved theirs before they were made.
///
/// If too much waits for memory already, returns an error instead, which leaves open whether the request was carried out.
pub(super) async fn reserved(mut response: Response<Body>, memory: &Account) -> Response<Body> {
    if let Body::Whole(bytes, held) = response.body_mut()
        && held.is_none()
    {
        let len_bytes = bytes.len();
        match memory.hold(len_bytes, len_bytes).await {
            Ok(reserved) => *held = reserved.sends(len_bytes),
            Err(_) => return json::failed(&Status::TIMEOUT),
        }
    }
    response
}

impl HttpBody for Body {
    type Data = Chunk;
    type Error = BrokenOff;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, BrokenOff>>> {
        match &mut *self {
            Body::Stream(relay) => return relay.poll_frame(cx).map(|frame| frame.map(Ok)),
            Body::Long(long) => return long.poll_frame(cx),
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
            // gRPC responses have no content-length, as from other gRPC servers.
            _ => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use futures_lite::future::{block_on, poll_once};
    use http::StatusCode;

    use super::*;
    use crate::api::memory::Memory;
    use crate::front::pages;

    #[test]
    fn an_answer_that_may_not_wait_for_memory_is_replaced() {
        let memory = Memory::new(1, 256 << 20, Duration::MAX);
        let (one, other) = (memory.account(), memory.account());
        block_on(async {
            let _all = one.hold(1, 0).await.expect("nothing waits");
            let mut waits = pin!(one.hold(1, 256 << 20));
            assert!(poll_once(&mut waits).await.is_none());
            let response = poll_once(reserved(pages::missing(), &other)).await;
            let response = response.expect("it does not wait");
            assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        });
    }
}
