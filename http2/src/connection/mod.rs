//! One connection.

mod control;
mod receiving;
mod sending;

use std::collections::{BTreeSet, VecDeque};
use std::marker::PhantomData;
use std::rc::Rc;
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::Buf;

use crate::PREFACE;
use crate::frame::{self, Fault, FrameHead, HEAD_BYTES, PAYLOAD_MAX, Reason};
use crate::head::Head;
use crate::hpack::{Decoder, Encoder};
use crate::patience::Patience;
use crate::stream::{Credit, Streams};

/// What the peer may do.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Streams that the peer may have open. `u32::MAX` means no limit, and is not advertised.
    pub streams_max: u32,
    /// Bytes of a head, counted as in RFC 9113, 10.5.1.
    pub head_bytes_max: usize,
    /// Unread bytes of a stream.
    pub stream_bytes_max: u32,
    /// Unread bytes of all streams together.
    pub connection_bytes_max: u32,
    /// A client may ping once in this time, and less often if it has no open stream.
    pub ping_interval_min: Duration,
}

/// The connection cannot go on. The output has the reason for the peer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason} {text}")]
pub struct Ended {
    /// For the peer.
    pub reason: Reason,
    /// More details.
    pub text: &'static str,
}

/// What [`Connection::receive`] has found. Reused for all connections of a thread.
#[derive(Debug, Default)]
pub struct Inbox {
    /// New requests.
    pub opened: Vec<Opened>,
    /// Space to decode a head.
    head: Head,
}

/// A new request. Its body may arrive later.
#[derive(Clone, Debug)]
pub struct Opened {
    /// The stream.
    pub stream: u32,
    /// The same object for several requests of a connection, if they have the same head.
    pub head: Rc<Head>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Server,
    Client,
}

/// What the peer has to send next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Awaits {
    Preface,
    Settings,
    Anything,
}

/// A head that arrives in several frames.
struct Block {
    first: FrameHead,
    bytes: Vec<u8>,
}

/// One connection. `D` is the type of sent data.
///
/// Whoever owns it must take [`Connection::output`] and send it, and should receive nothing while much output waits:
/// otherwise a peer that does not read can make it grow.
pub struct Connection<D> {
    side: Side,
    limits: Limits,
    awaits: Awaits,
    /// The beginning of a frame.
    partial: Vec<u8>,
    block: Option<Block>,
    decoder: Decoder,
    encoder: Encoder,
    streams: Streams<D>,
    patience: Patience,

    /// The last stream that the peer has opened.
    last: u32,
    /// Streams that we have ended before the peer did. It may not know that yet.
    ended: VecDeque<u32>,
    credit: Credit,

    out: Vec<u8>,
    /// Streams that have something to send and are allowed to.
    queue: VecDeque<u32>,
    /// Bytes that the peer wants to receive on all streams together.
    window: i64,
    /// The same for each new stream.
    stream_window: i64,
    /// No stream has a larger `window_offset`.
    window_offset_max: i64,
    /// Streams that have data to send, and have used up their own window.
    stalled: BTreeSet<u32>,
    /// Whether the peer was told that we accept no more streams, and whether it has confirmed that.
    leaving: Option<bool>,

    /// A client's next stream.
    next: u32,
    /// Streams that a client may have open.
    peer_streams_max: u32,
    /// The server accepts no more streams.
    is_left: bool,
    openers: Vec<Waker>,
    data: PhantomData<D>,
}

/// While this much output waits, no more data is added to it.
const OUT_BYTES_MAX: usize = 128 << 10;

/// See `ended` in [`Connection`].
const ENDED_MAX: usize = 128;

impl<D: Buf> Connection<D> {
    /// The side of a server.
    #[must_use]
    pub fn server(limits: Limits) -> Connection<D> {
        Connection::new(Side::Server, limits)
    }

    /// The side of a client.
    #[must_use]
    pub fn client(limits: Limits) -> Connection<D> {
        Connection::new(Side::Client, limits)
    }

    fn new(side: Side, limits: Limits) -> Connection<D> {
        let awaits = if side == Side::Server { Awaits::Preface } else { Awaits::Settings };
        let mut connection = Connection {
            side,
            awaits,
            partial: Vec::new(),
            block: None,
            decoder: Decoder::default(),
            encoder: Encoder::default(),
            streams: Streams::default(),
            patience: Patience::default(),
            last: 0,
            ended: VecDeque::new(),
            credit: Credit::new(limits.connection_bytes_max),
            out: Vec::new(),
            queue: VecDeque::new(),
            window: WINDOW.into(),
            stream_window: WINDOW.into(),
            window_offset_max: 0,
            stalled: BTreeSet::new(),
            leaving: None,
            next: 1,
            peer_streams_max: u32::MAX,
            is_left: false,
            openers: Vec::new(),
            data: PhantomData,
            limits,
        };
        connection.greet();
        connection
    }

    /// Takes bytes of the peer, which may end anywhere. `now` is the time at which they arrived.
    ///
    /// # Errors
    /// The peer broke the protocol, or wastes our time. Send the output and close the connection.
    pub fn receive(&mut self, now: Instant, bytes: &[u8], inbox: &mut Inbox) -> Result<(), Ended> {
        let received = self.receive_frames(now, bytes, inbox);
        if received.is_err() {
            // Otherwise the next connection with this inbox would start the requests of this one.
            inbox.opened.clear();
        }
        received
    }

    fn receive_frames(
        &mut self,
        now: Instant,
        mut bytes: &[u8],
        inbox: &mut Inbox,
    ) -> Result<(), Ended> {
        self.patience.set_now(now);
        while !self.partial.is_empty() && !bytes.is_empty() {
            // Completes the frame, and leaves the rest where it is.
            let missing = self.next_len(&self.partial) - self.partial.len();
            let (part, rest) = bytes.split_at(missing.min(bytes.len()));
            self.partial.extend_from_slice(part);
            bytes = rest;
            let partial = std::mem::take(&mut self.partial);
            let left = self.take(&partial, inbox)?;
            if !left.is_empty() {
                self.partial = partial;
            }
        }
        let left = self.take(bytes, inbox)?;
        self.partial.extend_from_slice(left);
        Ok(())
    }

    /// The length of what comes next, as far as that is known.
    fn next_len(&self, bytes: &[u8]) -> usize {
        match bytes.first_chunk() {
            _ if self.awaits == Awaits::Preface => PREFACE.len(),
            None => HEAD_BYTES,
            // `take` refuses longer ones.
            Some(head) => HEAD_BYTES + FrameHead::read(head).len.min(PAYLOAD_MAX),
        }
    }

    /// Takes whole frames and returns the rest.
    fn take<'a>(&mut self, mut bytes: &'a [u8], inbox: &mut Inbox) -> Result<&'a [u8], Ended> {
        if self.awaits == Awaits::Preface {
            let have = bytes.len().min(PREFACE.len());
            if bytes[..have] != PREFACE[..have] {
                return Err(self.end(Reason::PROTOCOL_ERROR, ""));
            }
            if have < PREFACE.len() {
                return Ok(bytes);
            }
            bytes = &bytes[have..];
            self.awaits = Awaits::Settings;
        }
        while let Some((head, rest)) = bytes.split_first_chunk::<HEAD_BYTES>() {
            let head = FrameHead::read(head);
            if head.len > PAYLOAD_MAX {
                return Err(self.end(Reason::FRAME_SIZE_ERROR, ""));
            }
            let Some((payload, rest)) = rest.split_at_checked(head.len) else { break };
            match self.frame(head, payload, inbox) {
                Ok(()) => {}
                // Such a stream cannot be reset.
                Err(Fault::Stream(stream, reason)) if self.is_idle(stream) => {
                    return Err(self.end(reason, ""));
                }
                Err(Fault::Stream(stream, reason)) => {
                    self.reset(stream, reason);
                    // A peer can make us reset streams as cheaply as it can reset them itself.
                    if self.spend(2).is_err() {
                        return Err(self.end(Reason::ENHANCE_YOUR_CALM, ""));
                    }
                }
                Err(Fault::Connection(reason)) => return Err(self.end(reason, "")),
                // grpc-go's word, which its clients know.
                Err(Fault::TooManyPings) => {
                    return Err(self.end(Reason::ENHANCE_YOUR_CALM, "too_many_pings"));
                }
            }
            bytes = rest;
        }
        Ok(bytes)
    }

    fn frame(&mut self, head: FrameHead, payload: &[u8], inbox: &mut Inbox) -> Result<(), Fault> {
        let protocol_error = Err(Fault::Connection(Reason::PROTOCOL_ERROR));
        if self.awaits == Awaits::Settings && (head.kind != frame::SETTINGS || head.has(frame::ACK))
        {
            return protocol_error;
        }
        if self.block.is_some() != (head.kind == frame::CONTINUATION) {
            return protocol_error;
        }
        match head.kind {
            frame::DATA => self.data(head, payload),
            frame::HEADERS => self.headers(head, payload, inbox),
            frame::CONTINUATION => self.continuation(head, payload, inbox),
            frame::RST_STREAM => self.peer_resets(head, payload),
            frame::WINDOW_UPDATE => self.window_update(head.stream, payload),
            frame::SETTINGS => self.settings(head, payload),
            frame::PING => self.pinged(head, payload),
            frame::GOAWAY => self.peer_leaves(head, payload),
            frame::PRIORITY => self.priority(head.stream, payload),
            frame::PUSH_PROMISE => protocol_error,
            // Extensions that we do not know.
            _ => self.spend(1),
        }
    }

    /// Counts frames that bring nothing. A client has chosen its server, and some ping after each answer.
    fn spend(&mut self, units: u32) -> Result<(), Fault> {
        if self.side == Side::Client {
            return Ok(());
        }
        self.patience.spend(units).map_err(|_| Fault::Connection(Reason::ENHANCE_YOUR_CALM))
    }

    /// Open streams.
    #[must_use]
    pub fn open_streams(&self) -> usize {
        self.streams.len()
    }
}

/// The flow-control windows of a new connection and its streams.
const WINDOW: i32 = 65_535;
