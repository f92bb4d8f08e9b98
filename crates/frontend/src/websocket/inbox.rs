//! The receiving side of a WebSocket. It reads frames from the socket and presents their data to
//! the gateway as a request body.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use http_body::{Body as HttpBody, Frame};
use tungstenite::protocol::frame::coding::{CloseCode, Control};

use super::frames::Decoder;
use crate::socket::{Owner, Socket};

/// Reading pauses while this much decoded data is waiting for the gateway.
const WAITING_BYTES_MAX: usize = 64 << 10;

/// A client's incoming frames. One clone is the request body and another listens for control
/// frames. The connection's task polls both.
pub(super) struct Inbox<O>(Rc<RefCell<State<O>>>);

impl<O> Clone for Inbox<O> {
    fn clone(&self) -> Self {
        Inbox(Rc::clone(&self.0))
    }
}

struct State<O> {
    socket: Socket<O>,
    decoder: Decoder,
    /// Received bytes not yet decoded.
    input: BytesMut,
    /// Decoded data that the gateway has not read yet.
    payload: BytesMut,
    /// The payload of the latest ping, until its pong is sent.
    ping: Option<Bytes>,
    /// Whether anything arrived since the last call to [`Inbox::take_activity`].
    is_active: bool,
    /// Set once the client has closed the connection or violated the protocol.
    close_code: Option<CloseCode>,
}

impl<O: Owner> Inbox<O> {
    /// `early` holds the bytes that arrived along with the upgrade request.
    pub(super) fn new(socket: Socket<O>, early: &[u8]) -> Inbox<O> {
        Inbox(Rc::new(RefCell::new(State {
            socket,
            decoder: Decoder::default(),
            input: early.into(),
            payload: BytesMut::new(),
            ping: None,
            is_active: false,
            close_code: None,
        })))
    }

    /// Receives frames until the client closes the connection or violates the protocol.
    pub(super) async fn listen(&self) -> io::Result<CloseCode> {
        std::future::poll_fn(|cx| {
            let state = &mut *self.0.borrow_mut();
            loop {
                if let Some(code) = state.close_code {
                    return Poll::Ready(Ok(code));
                }
                let waiting = state.payload.len();
                let received = state.poll_receive(cx)?;
                if state.payload.len() > waiting {
                    // The gateway was polled before this data arrived, so poll it again.
                    cx.waker().wake_by_ref();
                }
                if received.is_pending() {
                    return Poll::Pending;
                }
            }
        })
        .await
    }

    /// The code to close the connection with, or `None` if the client may still send.
    pub(super) fn close_code(&self) -> Option<CloseCode> {
        self.0.borrow().close_code
    }

    /// Takes the payload of the latest ping that still needs a pong.
    pub(super) fn take_ping(&self) -> Option<Bytes> {
        self.0.borrow_mut().ping.take()
    }

    /// The capacity of the buffers.
    pub(super) fn buffer_bytes(&self) -> usize {
        let state = self.0.borrow();
        state.input.capacity() + state.payload.capacity()
    }

    /// Whether anything arrived since the last call.
    pub(super) fn take_activity(&self) -> bool {
        std::mem::take(&mut self.0.borrow_mut().is_active)
    }
}

impl<O: Owner> State<O> {
    /// Decodes buffered input, or reads from the socket if there is nothing to decode.
    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.payload.len() >= WAITING_BYTES_MAX {
            return Poll::Pending;
        }
        if self.input.is_empty() || !self.decode() {
            if !ready!(self.socket.poll_receive(cx, &mut self.input))? {
                self.close_code = Some(CloseCode::Normal);
                return Poll::Ready(Ok(()));
            }
            self.is_active = true;
            self.decode();
        }
        Poll::Ready(Ok(()))
    }

    /// Decodes buffered input. Returns whether it consumed any, or the connection is closing.
    fn decode(&mut self) -> bool {
        let before = self.input.len();
        while self.close_code.is_none() {
            match self.decoder.decode(&mut self.input, &mut self.payload) {
                Ok(None) => break,
                Ok(Some((Control::Close, _))) => self.close_code = Some(CloseCode::Normal),
                Ok(Some((Control::Ping, payload))) => self.ping = Some(payload),
                Ok(Some(_)) => {}
                Err(_) => self.close_code = Some(CloseCode::Protocol),
            }
        }
        // At most the start of a frame is left, which must not keep the buffer of a whole read.
        self.input = BytesMut::from(&self.input[..]);
        self.input.len() < before || self.close_code.is_some()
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
            if state.close_code.is_some() {
                return Poll::Ready(None);
            }
            ready!(state.poll_receive(cx))?;
        }
    }
}
