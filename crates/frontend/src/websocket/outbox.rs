//! Sends each line of a response as one message in one frame, as etcd does. The protocol would allow
//! fragments, but some clients parse every frame by itself.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;

use bytes::Buf as _;
use cored_api::shares::memory::PartialRequest;
use http_body::Body as _;
use tungstenite::protocol::frame::coding::{CloseCode, Control};

use super::frames;
use super::inbox::Inbox;
use crate::Front;
use crate::body::Body;
use crate::socket::{BUFFERED_MAX, Socket};

/// The sending side of a WebSocket.
///
/// A large frame is written in parts, with backpressure. No control frame can be sent in between.
/// Small frames stay in the socket's buffer, which the connection's task sends after each poll.
pub(super) struct Outbox<'a> {
    socket: &'a Socket<Front>,
    inbox: &'a Inbox<Front>,
    is_in_frame: Cell<bool>,
    is_in_message: Cell<bool>,
}

impl<'a> Outbox<'a> {
    pub(super) fn new(socket: &'a Socket<Front>, inbox: &'a Inbox<Front>) -> Outbox<'a> {
        Outbox { socket, inbox, is_in_frame: Cell::new(false), is_in_message: Cell::new(false) }
    }

    /// Sends a response body.
    ///
    /// A large unary response comes in chunks, and its length is known only after the last. These are
    /// collected, and charged to `held`. Only one that exceeds the client's share is fragmented.
    ///
    /// A stream has waited for the memory to collect its lines. Each of its chunks is a frame.
    pub(super) async fn send(&self, mut body: Body, mut held: PartialRequest) -> io::Result<()> {
        let is_stream = matches!(body, Body::Stream(_));
        let mut begun: Vec<Vec<u8>> = Vec::new();
        let mut begun_bytes = 0;
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            let Ok(mut data) = frame.map_err(io::Error::other)?.into_data() else { continue };
            while data.has_remaining() {
                let text = data.chunk();
                let line_end = text.iter().position(|byte| *byte == b'\n');
                let part = &text[..line_end.unwrap_or(text.len())];
                let is_last = part.len() == data.remaining() && body.is_end_stream();
                let is_final = line_end.is_some() || is_last;
                begun_bytes += part.len();
                if is_final || is_stream || !held.try_reserve(begun_bytes) {
                    begun_bytes = 0;
                    self.send_frame(&std::mem::take(&mut begun), part, is_final).await?;
                    held.release();
                } else {
                    begun.push(part.to_vec());
                }
                data.advance(part.len() + usize::from(line_end.is_some()));
            }
        }
        if !begun.is_empty() || self.is_in_message.get() {
            self.send_frame(&begun, b"", true).await?;
        }
        Ok(())
    }

    async fn send_frame(&self, begun: &[Vec<u8>], last: &[u8], is_final: bool) -> io::Result<()> {
        // A stream that is never idle must not keep its client waiting for that.
        self.pong();
        let parts = || begun.iter().map(Vec::as_slice).chain([last]);
        let len_bytes = parts().map(<[u8]>::len).sum();
        let is_first = !self.is_in_message.replace(!is_final);
        self.socket.push(|out| frames::text_header(len_bytes, is_first, is_final, out));
        let mut left_bytes = len_bytes;
        for part in parts().flat_map(|part| part.chunks(BUFFERED_MAX)) {
            self.socket.push(|out| out.extend_from_slice(part));
            left_bytes -= part.len();
            self.is_in_frame.set(left_bytes > 0);
            poll_fn(|cx| self.socket.poll_room(cx)).await?;
        }
        Ok(())
    }

    /// Responds to the client's latest ping, if that is possible now. Returns whether it has.
    pub(super) fn pong(&self) -> bool {
        if self.is_in_frame.get() {
            return false;
        }
        let Some(ping) = self.inbox.take_ping() else { return false };
        self.socket.push(|out| frames::control(Control::Pong, &ping, out));
        true
    }

    /// Returns whether a ping could be sent.
    pub(super) fn ping(&self) -> bool {
        if self.is_in_frame.get() {
            return false;
        }
        self.socket.push(|out| frames::control(Control::Ping, b"", out));
        true
    }

    /// In the middle of a frame, the connection can only end without a close frame.
    pub(super) fn close(&self, code: CloseCode) {
        if !self.is_in_frame.get() {
            self.socket.push(|out| frames::close(code, out));
        }
    }
}
