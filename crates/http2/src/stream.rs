//! Per-stream state and receive-side flow control.

use std::rc::Rc;
use std::task::Waker;

use crate::frame::Reason;
use crate::head::Head;

/// What follows a chunk of outgoing data.
#[derive(Clone, Debug, Default)]
pub enum End {
    /// More data.
    #[default]
    Open,
    Last,
    /// Trailers, which end the stream.
    Trailers(Rc<Head>),
}

/// The stream was reset or its connection closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stream was reset: {0}")]
pub struct StreamReset(pub Reason);

/// A receive window.
#[derive(Debug)]
pub(crate) struct Credit {
    window: u32,
    /// Received bytes not yet returned to the peer's window.
    used: u32,
    /// The part of `used` that the application has read. It is returned once it is at least the
    /// peer's remaining window, so updates are large but are never held back by unread data.
    read: u32,
}

impl Credit {
    pub(crate) fn new(window: u32) -> Credit {
        Credit { window, used: 0, read: 0 }
    }

    /// Records received bytes. Returns whether they fit in the window.
    pub(crate) fn receive(&mut self, count: usize) -> bool {
        // A frame is at most 16 KiB.
        self.used += count as u32;
        self.used <= self.window
    }

    pub(crate) fn window(&self) -> u32 {
        self.window
    }

    /// The received bytes that were not returned to the peer's window.
    pub(crate) fn used(&self) -> usize {
        self.used as usize
    }

    /// Returns everything received, and enlarges the window. Returns the WINDOW_UPDATE increment.
    pub(crate) fn widen(&mut self, window: u32) -> u32 {
        let before = std::mem::replace(self, Credit::new(window));
        before.used + (window - before.window)
    }

    /// Records that bytes were read. Returns the WINDOW_UPDATE increment to send, or 0.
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
    /// Client only: the response headers, until taken.
    pub(crate) head: Option<Rc<Head>>,
    /// Received data that has not been read yet.
    pub(crate) body: Vec<u8>,
    /// Client only: the trailers.
    pub(crate) trailers: Option<Rc<Head>>,
    /// Bytes still expected, if the peer sent `content-length`.
    pub(crate) missing: Option<u64>,
    pub(crate) credit: Credit,
    /// The peer has ended its side of the stream.
    pub(crate) is_received: bool,
    /// Further incoming data is discarded.
    pub(crate) is_ignored: bool,
    /// Client only: why the stream was reset.
    pub(crate) reset: Option<Reason>,
    /// Woken on incoming data or a reset.
    pub(crate) reader: Option<Waker>,

    /// The send window relative to the peer's initial window setting, so that changing the setting
    /// touches no stream.
    pub(crate) window_offset: i64,
    /// The data being sent.
    pub(crate) chunk: Option<D>,
    /// What follows `chunk`.
    pub(crate) end: End,
    /// The response headers have been sent (server) or received (client).
    pub(crate) is_responded: bool,
    /// We have ended our side of the stream.
    pub(crate) is_sent: bool,
    pub(crate) is_queued: bool,
    /// Woken once `chunk` has been sent.
    pub(crate) writer: Option<Waker>,
}

impl<D> Stream<D> {
    pub(crate) fn new(credit: u32, missing: Option<u64>) -> Stream<D> {
        Stream {
            head: None,
            body: Vec::new(),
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
            is_responded: false,
            is_sent: false,
            is_queued: false,
            writer: None,
        }
    }

    /// Buffers received data. Returns by how much the buffer has grown.
    #[inline]
    pub(crate) fn append(&mut self, data: &[u8]) -> usize {
        let before = self.body.capacity();
        if before == 0 {
            self.body = data.to_vec();
            return data.len();
        }
        let len = self.body.len() + data.len();
        if len > before {
            // The body never exceeds the window.
            let capacity = (2 * before).min(self.credit.window as usize).max(len);
            self.body.reserve_exact(capacity - self.body.len());
        }
        self.body.extend_from_slice(data);
        self.body.capacity() - before
    }

    pub(crate) fn set_reader(&mut self, waker: &Waker) {
        match &mut self.reader {
            // Does nothing if it is the same waker.
            Some(reader) => reader.clone_from(waker),
            None => self.reader = Some(waker.clone()),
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
