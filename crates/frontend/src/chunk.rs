//! The unit in which response bodies are sent. A chunk knows gRPC's framing, but not the messages
//! inside.

use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};
use cored_api::shares::memory::Reservation;

use super::frames::{FRAME_HEAD_BYTES, FramedRuns, frame_head};

/// A chunk of a body. The frame header is stored separately to avoid copying the message.
#[derive(Debug)]
pub struct Chunk {
    head: [u8; FRAME_HEAD_BYTES],
    /// How many bytes of the header have been consumed.
    head_offset: u8,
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
        if let Some(waker) = self.0.take() {
            waker.wake();
        }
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
        Chunk {
            head,
            head_offset: 0,
            rest: part,
            runs: None,
            held: Reservation::default(),
            _unsent: None,
        }
    }

    pub(super) fn plain(bytes: Bytes) -> Chunk {
        Chunk {
            head: [0; FRAME_HEAD_BYTES],
            head_offset: FRAME_HEAD_BYTES as u8,
            rest: bytes,
            runs: None,
            held: Reservation::default(),
            _unsent: None,
        }
    }

    /// Like [`Chunk::plain`]. `held` is released once the chunk has been sent.
    pub(super) fn reserved(bytes: Bytes, held: Reservation) -> Chunk {
        Chunk { held, ..Chunk::plain(bytes) }
    }

    pub(super) fn runs(runs: FramedRuns) -> Chunk {
        Chunk { runs: Some(Box::new(runs)), ..Chunk::plain(Bytes::new()) }
    }
}

/// A chunk on its way to another core. It is not copied, because the copy would count toward no budget.
pub(crate) struct MovedChunk {
    head: [u8; FRAME_HEAD_BYTES],
    head_offset: u8,
    rest: Bytes,
    runs: Option<Box<FramedRuns>>,
}

impl From<Chunk> for MovedChunk {
    fn from(Chunk { head, head_offset, rest, runs, .. }: Chunk) -> MovedChunk {
        MovedChunk { head, head_offset, rest, runs }
    }
}

impl From<MovedChunk> for Chunk {
    fn from(MovedChunk { head, head_offset, rest, runs }: MovedChunk) -> Chunk {
        Chunk { head, head_offset, runs, ..Chunk::plain(rest) }
    }
}

impl Buf for Chunk {
    #[inline]
    fn remaining(&self) -> usize {
        if let Some(runs) = &self.runs {
            return runs.remaining();
        }
        FRAME_HEAD_BYTES - usize::from(self.head_offset) + self.rest.len()
    }

    #[inline(always)]
    fn chunk(&self) -> &[u8] {
        if let Some(runs) = &self.runs {
            return runs.chunk();
        }
        match usize::from(self.head_offset) {
            FRAME_HEAD_BYTES => &self.rest,
            head_offset => &self.head[head_offset..],
        }
    }

    #[inline(always)]
    fn advance(&mut self, count: usize) {
        if let Some(runs) = &mut self.runs {
            return runs.advance(count);
        }
        let head_bytes = count.min(FRAME_HEAD_BYTES - usize::from(self.head_offset));
        self.head_offset += head_bytes as u8;
        self.rest.advance(count - head_bytes);
        self.held.received(count);
    }
}
