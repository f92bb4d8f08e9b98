//! The receiving side of a WebSocket: reads frames from the socket, and is the body of the request for the gateway.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use http_body::{Body as HttpBody, Frame};

use super::frames::{Control, Decoder, Reason};
use crate::socket::{Owner, Socket};

/// Nothing is received while this much data waits for the gateway.
const WAITING_BYTES_MAX: usize = 64 << 10;

/// The frames of a client. Clones share them: one is the body of the request. The task of the connection polls both.
pub(super) struct Inbox<O>(Rc<RefCell<State<O>>>);

impl<O> Clone for Inbox<O> {
    fn clone(&self) -> Self {
        Inbox(Rc::clone(&self.0))
    }
}

struct State<O> {
    socket: Socket<O>,
    decoder: Decoder,
    /// Received bytes that are not decoded.
    have: BytesMut,
    /// Decoded data that the gateway has not read.
    payload: BytesMut,
    /// The payload of the last ping, until it is answered.
    ping: Option<Bytes>,
    /// Something was received since the last call of [`Inbox::was_heard`].
    heard: bool,
    /// The client sends nothing more, or nothing that makes sense.
    end: Option<Reason>,
}

impl<O: Owner> Inbox<O> {
    /// `early` was received together with the request.
    pub(super) fn new(socket: Socket<O>, early: &[u8]) -> Inbox<O> {
        Inbox(Rc::new(RefCell::new(State {
            socket,
            decoder: Decoder::default(),
            have: early.into(),
            payload: BytesMut::new(),
            ping: None,
            heard: false,
            end: None,
        })))
    }

    /// Receives frames until the client closes the connection or violates the protocol.
    pub(super) async fn listen(&self) -> io::Result<Reason> {
        std::future::poll_fn(|cx| {
            let state = &mut *self.0.borrow_mut();
            loop {
                if let Some(reason) = state.end {
                    return Poll::Ready(Ok(reason));
                }
                let waiting = state.payload.len();
                let received = state.poll_receive(cx)?;
                if state.payload.len() > waiting {
                    // The gateway was polled before.
                    cx.waker().wake_by_ref();
                }
                if received.is_pending() {
                    return Poll::Pending;
                }
            }
        })
        .await
    }

    /// Why the client sends nothing more; `None` if it may still send.
    pub(super) fn end(&self) -> Option<Reason> {
        self.0.borrow().end
    }

    /// Takes the payload of the last ping that was not answered.
    pub(super) fn take_ping(&self) -> Option<Bytes> {
        self.0.borrow_mut().ping.take()
    }

    /// Whether something was received since the last call.
    pub(super) fn was_heard(&self) -> bool {
        std::mem::take(&mut self.0.borrow_mut().heard)
    }
}

impl<O: Owner> State<O> {
    /// Decodes what was received, and receives more if that was nothing.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.payload.len() >= WAITING_BYTES_MAX {
            return Poll::Pending;
        }
        if self.have.is_empty() || !self.decode() {
            if !ready!(self.socket.poll_receive(cx, &mut self.have))? {
                self.end = Some(Reason::Normal);
                return Poll::Ready(Ok(()));
            }
            self.heard = true;
            self.decode();
        }
        Poll::Ready(Ok(()))
    }

    /// Returns whether anything was complete enough to be decoded.
    fn decode(&mut self) -> bool {
        let before = self.have.len();
        while self.end.is_none() {
            match self.decoder.decode(&mut self.have, &mut self.payload) {
                Ok(None) => break,
                Ok(Some(Control::Close)) => self.end = Some(Reason::Normal),
                Ok(Some(Control::Ping(payload))) => self.ping = Some(payload),
                Ok(Some(Control::Pong)) => {}
                Err(_) => self.end = Some(Reason::Protocol),
            }
        }
        self.have.len() < before || self.end.is_some()
    }
}

impl<O: Owner> HttpBody for Inbox<O> {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let state = &mut *self.0.borrow_mut();
        loop {
            if !state.payload.is_empty() {
                let data = std::mem::take(&mut state.payload).freeze();
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            if state.end.is_some() {
                return Poll::Ready(None);
            }
            ready!(state.poll_receive(cx))?;
        }
    }
}
