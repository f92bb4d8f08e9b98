//! The state of a stream.

use std::collections::HashMap;
use std::rc::Rc;
use std::task::Waker;

use bytes::BytesMut;

use crate::frame::Reason;
use crate::head::Head;

/// What comes after the sent data.
#[derive(Clone, Debug, Default)]
pub enum End {
    /// More data.
    #[default]
    Open,
    /// Nothing.
    Last,
    /// These trailers.
    Trailers(Rc<Head>),
}

/// The stream was reset, or its connection has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stream ended early: {0}")]
pub struct Gone(pub Reason);

/// One side of flow control: what the peer may still send.
#[derive(Debug)]
pub(crate) struct Credit {
    window: u32,
    /// Received bytes that the peer may not send again yet.
    used: u32,
    /// The part of `used` that was read meanwhile. The peer learns about it in large steps, but before it may send nothing
    /// more, however much is unread.
    read: u32,
}

impl Credit {
    pub(crate) fn new(window: u32) -> Credit {
        Credit { window, used: 0, read: 0 }
    }

    /// Notes received bytes. Returns whether the peer was allowed to send them.
    pub(crate) fn receive(&mut self, count: usize) -> bool {
        // A frame has at most 16 KiB.
        self.used += count as u32;
        self.used <= self.window
    }

    /// Notes that bytes were read. Returns how much the peer should be told that it may send again, or 0.
    pub(crate) fn read(&mut self, count: usize) -> u32 {
        self.read += count as u32;
        if self.read < self.window.saturating_sub(self.used) {
            return 0;
        }
        self.used -= self.read;
        std::mem::take(&mut self.read)
    }
}

/// A stream that is open in at least one direction.
pub(crate) struct Stream<D> {
    /// A client's: the head of the answer, until it is taken.
    pub(crate) head: Option<Rc<Head>>,
    /// Received data that was not taken yet.
    pub(crate) body: BytesMut,
    /// A client's: the trailers after `body`.
    pub(crate) trailers: Option<Rc<Head>>,
    /// Bytes that must still come, if the peer has said how many there are.
    pub(crate) missing: Option<u64>,
    pub(crate) credit: Credit,
    /// The peer sends nothing more.
    pub(crate) is_received: bool,
    /// Nobody reads what still comes.
    pub(crate) is_ignored: bool,
    /// A client's: why the stream ended early.
    pub(crate) reset: Option<Reason>,
    /// Waits for the peer.
    pub(crate) reader: Option<Waker>,

    /// The send window minus the initial window of the peer's settings, so that a change of these touches no stream.
    pub(crate) window_offset: i64,
    /// The data that is being sent.
    pub(crate) chunk: Option<D>,
    /// What comes after it.
    pub(crate) end: End,
    /// The head of our answer was sent.
    pub(crate) is_answered: bool,
    /// We send nothing more.
    pub(crate) is_sent: bool,
    /// Whether it stands in the queue of streams that can send something.
    pub(crate) is_queued: bool,
    /// Waits until `chunk` was sent.
    pub(crate) writer: Option<Waker>,
}

impl<D> Stream<D> {
    pub(crate) fn new(credit: u32, missing: Option<u64>) -> Stream<D> {
        Stream {
            head: None,
            body: BytesMut::new(),
            trailers: None,
            missing,
            credit: Credit::new(credit),
            is_received: false,
            is_ignored: false,
            reset: None,
            reader: None,
            window_offset: 0,
            chunk: None,
            end: End::Open,
            is_answered: false,
            is_sent: false,
            is_queued: false,
            writer: None,
        }
    }

    pub(crate) fn wake_reader(&mut self) {
        if let Some(waker) = self.reader.take() {
            waker.wake();
        }
    }

    pub(crate) fn wake_writer(&mut self) {
        if let Some(waker) = self.writer.take() {
            waker.wake();
        }
    }
}

/// Hashed without a random seed, so that a connection sends the same whenever it gets the same. Clients cannot choose IDs
/// that collide, because they may only count upwards.
pub(crate) type Streams<D> = HashMap<u32, Stream<D>, foldhash::fast::FixedState>;
