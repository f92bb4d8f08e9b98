//! The connection state machine: its state, frame parsing and dispatch.

mod control;
mod receiving;
mod sending;
mod suspend;

use std::collections::{BTreeSet, VecDeque};
use std::marker::PhantomData;
use std::rc::Rc;
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::Buf;

use crate::flood_limit::FloodLimit;
use crate::frame::{self, Fault, FrameHead, HEAD_BYTES, PAYLOAD_MAX, PREFACE, Reason};
use crate::head::Head;
use crate::hpack::{Decoder, EncodedHeads, Encoder, HeadCache};
use crate::stream::{Credit, Stream};
use crate::table::StreamTable;
use control::BdpPing;

pub use suspend::Suspended;

/// Limits imposed on the peer.
#[derive(Clone, Debug)]
pub struct PeerLimits {
    /// Maximum concurrent streams. `u32::MAX` means unlimited and is not advertised.
    pub streams_max: u32,
    /// Maximum size of a header list, measured as in RFC 9113, 10.5.1.
    pub head_bytes_max: usize,
    /// Receive window of a stream until its reader has taken data and asks for more. If that is below
    /// `stream_bytes_max`, the stream is *narrow* until then. A reader can thus see the size of a
    /// request, and let it wait. The data of narrow streams does not use up the connection's window,
    /// so those that wait do not block the others.
    pub first_stream_bytes_max: u32,
    /// Receive window of each stream.
    pub stream_bytes_max: u32,
    /// Receive window of the connection.
    pub connection_bytes_max: u32,
    /// Minimum interval between client pings. A longer one applies while no stream is open. Zero
    /// disables both, so that only the flood limit applies.
    pub ping_interval_min: Duration,
}

/// A fatal connection error. The GOAWAY frame for the peer is already in the output.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason} {text}")]
pub struct ConnectionError {
    pub reason: Reason,
    /// The GOAWAY frame's debug data.
    pub text: &'static str,
}

/// The results of [`Connection::receive`]. All connections on a thread share one inbox.
#[derive(Debug, Default)]
pub struct Inbox {
    pub opened: Vec<NewRequest>,
    /// The streams of a server that its client has reset, or has caused to be reset.
    pub reset: Vec<u32>,
    /// Scratch buffer for decoding headers.
    head: Head,
}

/// A new request. Its body may arrive later.
#[derive(Clone, Debug)]
pub struct NewRequest {
    pub stream: u32,
    /// Shared between requests on a connection that have identical headers, except for the
    /// value of the first [`TIMEOUT_HEADER`](crate::TIMEOUT_HEADER), which is empty here.
    pub head: Rc<Head>,
    /// That value.
    pub timeout: Option<Box<[u8]>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Server,
    Client,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expecting {
    Preface,
    Settings,
    Anything,
}

/// A header block that spans several frames.
struct Block {
    first: FrameHead,
    bytes: Vec<u8>,
}

/// An HTTP/2 connection. `D` is the buffer type of outgoing data.
///
/// The owner must drain and send [`Connection::output`], and should stop receiving while a lot of
/// output is pending. Otherwise a peer that never reads can grow it without bound.
pub struct Connection<D> {
    side: Side,
    limits: PeerLimits,
    expecting: Expecting,
    partial: Vec<u8>,
    block: Option<Block>,
    decoder: Decoder,
    received_heads: HeadCache,
    encoder: Encoder,
    sent_heads: EncodedHeads,
    streams: StreamTable<Stream<D>>,
    /// The total capacity of the streams' bodies.
    body_bytes: usize,
    flood_limit: FloodLimit,
    bdp: BdpPing,

    /// The highest stream ID the peer has opened.
    last: u32,
    /// Streams we closed recently, for which the peer may still have frames in flight.
    ended: VecDeque<u32>,
    credit: Credit,

    out: Vec<u8>,
    /// See [`Connection::limit_output`].
    out_bytes_max: usize,
    /// Streams that have data to send and window to send it.
    queue: VecDeque<u32>,
    /// The connection's send window.
    window: i64,
    /// The initial send window of each stream.
    stream_window: i64,
    /// Upper bound on every stream's `window_offset`, so that a new initial window can usually be
    /// checked for overflow without visiting the streams.
    window_offset_max: i64,
    /// Streams that have data to send but have exhausted their own window.
    stalled: BTreeSet<u32>,
    /// `Some` once we have sent a graceful GOAWAY; `Some(true)` once the peer has acknowledged it.
    goaway_acked: Option<bool>,

    /// The ID of a client's next stream.
    next: u32,
    /// The server's limit on a client's concurrent streams.
    peer_streams_max: u32,
    /// The server accepts no more streams.
    is_draining: bool,
    openers: Vec<Waker>,
    data: PhantomData<D>,
}

/// No more DATA frames are written while this much output is pending.
const OUT_BYTES_MAX: usize = 128 << 10;

const ENDED_MAX: usize = 128;

/// An upper bound on the memory of a stream ID in a `BTreeSet`.
const STALLED_BYTES: usize = 16;

/// The debug data of the GOAWAY frame for a peer that exceeds the flood limit.
const FLOOD: &str = "too many frames that are invalid or serve no request";

impl<D: Buf> Connection<D> {
    pub fn server(limits: PeerLimits) -> Connection<D> {
        Connection::new(Side::Server, limits)
    }

    pub fn client(limits: PeerLimits) -> Connection<D> {
        Connection::new(Side::Client, limits)
    }

    fn new(side: Side, limits: PeerLimits) -> Connection<D> {
        let expecting = if side == Side::Server { Expecting::Preface } else { Expecting::Settings };
        let mut connection = Connection {
            side,
            expecting,
            partial: Vec::new(),
            block: None,
            decoder: Decoder::default(),
            received_heads: HeadCache::default(),
            encoder: Encoder::default(),
            sent_heads: EncodedHeads::default(),
            streams: StreamTable::default(),
            body_bytes: 0,
            flood_limit: FloodLimit::default(),
            bdp: BdpPing::default(),
            last: 0,
            ended: VecDeque::new(),
            credit: Credit::new(limits.connection_bytes_max),
            out: Vec::new(),
            out_bytes_max: OUT_BYTES_MAX,
            queue: VecDeque::new(),
            window: WINDOW.into(),
            stream_window: WINDOW.into(),
            window_offset_max: 0,
            stalled: BTreeSet::new(),
            goaway_acked: None,
            next: 1,
            peer_streams_max: u32::MAX,
            is_draining: false,
            openers: Vec::new(),
            data: PhantomData,
            limits,
        };
        connection.send_preface();
        connection
    }

    /// The capacity of the buffers: for incomplete frames, for data that has arrived and has been
    /// neither taken nor discarded, and for the output.
    pub fn buffer_bytes(&self) -> usize {
        let block_bytes = self.block.as_ref().map_or(0, |block| block.bytes.capacity());
        self.partial.capacity() + block_bytes + self.body_bytes + self.out.capacity()
    }

    /// What a server's connection has allocated, except for less than 2 KiB and the chunks that it
    /// was given to send. What exceeds [`Connection::buffer_bytes`] is bounded by a constant, and
    /// another one per open stream.
    pub fn memory_bytes(&self) -> usize {
        let queue_bytes =
            self.queue.capacity() * size_of::<u32>() + self.stalled.len() * STALLED_BYTES;
        let hpack_bytes = self.decoder.memory_bytes() + self.received_heads.memory_bytes();
        self.buffer_bytes() + self.streams.memory_bytes() + queue_bytes + hpack_bytes
    }

    /// Processes bytes from the peer, which need not end on a frame boundary. `now` is their
    /// arrival time.
    ///
    /// Fails if the peer violates the protocol or exceeds the flood limit. The caller must then
    /// send the output and close the connection.
    pub fn receive(
        &mut self,
        now: Instant,
        bytes: &[u8],
        inbox: &mut Inbox,
    ) -> Result<(), ConnectionError> {
        let received = self.receive_frames(now, bytes, inbox);
        if received.is_err() {
            // Otherwise the next connection to use this inbox would run these requests.
            inbox.opened.clear();
            inbox.reset.clear();
        }
        received
    }

    fn receive_frames(
        &mut self,
        now: Instant,
        mut bytes: &[u8],
        inbox: &mut Inbox,
    ) -> Result<(), ConnectionError> {
        self.flood_limit.set_now(now);
        self.bdp.opened.get_or_insert(now);
        while !self.partial.is_empty() && !bytes.is_empty() {
            // Copy only enough to complete the partial frame.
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

    /// The length of the next frame or preface, as far as `bytes` reveals it.
    fn next_len(&self, bytes: &[u8]) -> usize {
        match bytes.first_chunk() {
            _ if self.expecting == Expecting::Preface => PREFACE.len(),
            None => HEAD_BYTES,
            // `take` rejects larger frames.
            Some(head) => HEAD_BYTES + FrameHead::read(head).len.min(PAYLOAD_MAX),
        }
    }

    /// Processes complete frames and returns the remainder.
    fn take<'a>(
        &mut self,
        mut bytes: &'a [u8],
        inbox: &mut Inbox,
    ) -> Result<&'a [u8], ConnectionError> {
        if self.expecting == Expecting::Preface {
            let have = bytes.len().min(PREFACE.len());
            if bytes[..have] != PREFACE[..have] {
                return Err(self.end(Reason::PROTOCOL_ERROR, ""));
            }
            if have < PREFACE.len() {
                return Ok(bytes);
            }
            bytes = &bytes[have..];
            self.expecting = Expecting::Settings;
        }
        while let Some((head, rest)) = bytes.split_first_chunk::<HEAD_BYTES>() {
            let head = FrameHead::read(head);
            if head.len > PAYLOAD_MAX {
                return Err(self.end(Reason::FRAME_SIZE_ERROR, ""));
            }
            let Some((payload, rest)) = rest.split_at_checked(head.len) else { break };
            let result = self.frame(head, payload, inbox);
            let is_reset = head.kind == frame::RST_STREAM || result.is_err();
            if is_reset && self.side == Side::Server {
                inbox.reset.push(match result {
                    Err(Fault::Stream(stream, _)) => stream,
                    _ => head.stream,
                });
            }
            match result {
                Ok(()) => {}
                // A stream that was never opened cannot be reset, so close the connection.
                Err(Fault::Stream(stream, reason)) if self.is_idle(stream) => {
                    return Err(self.end(reason, ""));
                }
                Err(Fault::Stream(stream, reason)) => {
                    self.reset(stream, reason);
                    if self.spend(2).is_err() {
                        return Err(self.end(Reason::ENHANCE_YOUR_CALM, FLOOD));
                    }
                }
                Err(Fault::Connection(reason)) => return Err(self.end(reason, "")),
                Err(Fault::Flood) => return Err(self.end(Reason::ENHANCE_YOUR_CALM, FLOOD)),
                // grpc-go's debug string, which its clients recognize.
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
        if self.expecting == Expecting::Settings
            && (head.kind != frame::SETTINGS || head.has(frame::ACK))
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
            frame::RST_STREAM => self.on_reset(head, payload),
            frame::WINDOW_UPDATE => self.window_update(head.stream, payload),
            frame::SETTINGS => self.settings(head, payload),
            frame::PING => self.on_ping(head, payload),
            frame::GOAWAY => self.on_goaway(head, payload),
            frame::PRIORITY => self.priority(head.stream, payload),
            frame::PUSH_PROMISE => protocol_error,
            // Unknown extension frames are ignored.
            _ => self.spend(1),
        }
    }

    /// Charges `units` against the flood limit for a frame that serves no request. A client charges
    /// nothing: it chose its server, and some servers ping after every response.
    fn spend(&mut self, units: u32) -> Result<(), Fault> {
        if self.side == Side::Client {
            return Ok(());
        }
        self.flood_limit.spend(units).map_err(|_| Fault::Flood)
    }

    pub fn is_open(&self, stream: u32) -> bool {
        self.streams.contains_key(&stream)
    }

    pub fn open_streams(&self) -> usize {
        self.streams.len()
    }
}

/// The initial flow-control window of a connection and of each stream.
const WINDOW: i32 = 65_535;
