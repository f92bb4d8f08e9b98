//! Control frames (SETTINGS, PING, WINDOW_UPDATE, GOAWAY), shutdown, and opening client streams.

use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Buf;

use super::{Connection, ConnectionError, Expecting, Side, WINDOW};
use crate::frame::{self, Fault, FrameHead, ID_MASK, PREFACE, Reason, number};
use crate::head::{Head, RequestHead};
use crate::stream::{End, Stream, StreamReset};

/// Setting IDs (RFC 9113, 6.5.2).
const TABLE_BYTES: u16 = 1;
const ENABLE_PUSH: u16 = 2;
const STREAMS_MAX: u16 = 3;
const STREAM_WINDOW: u16 = 4;
const FRAME_BYTES_MAX: u16 = 5;
const HEAD_BYTES_MAX: u16 = 6;

/// Ping payloads for keepalives and for the graceful shutdown in [`Connection::leave`].
const ALIVE: [u8; 8] = *b"alive?\0\0";
const LEAVE: [u8; 8] = *b"leaving\0";

/// The ping with which grpc-go estimates the bandwidth-delay product (`bdp_estimator.go`).
const BDP_PING: [u8; 8] = [2, 4, 16, 16, 9, 14, 7, 7];

/// grpc-go enlarges its windows only if it receives 43 KiB or more before that ping's acknowledgement.
const BDP_SAMPLE_BYTES: usize = 32 << 10;

/// A client is *near* if its round trip is at most this long.
const NEAR_ROUND_TRIP: Duration = Duration::from_millis(2);

/// Delays the acknowledgement of a near client's [`BDP_PING`] until enough data has been sent to
/// matter. A client sends the next one with the first data after it, so at a low rate every response
/// would cost the server another wake-up, read and write. The ping has no timeout.
///
/// The client takes the delay for a slow link, and may not enlarge its windows for the next dozen
/// round trips. So only a client whose round trips are known to be short has to wait.
#[derive(Clone, Copy, Default)]
pub(super) struct BdpPing {
    is_near: bool,
    /// When the client's first bytes arrived. Our SETTINGS frame is the response.
    pub(super) opened: Option<Instant>,
    last_ping: Option<Instant>,
    is_pending: bool,
    /// Since the last acknowledgement.
    sent_bytes: usize,
}

impl BdpPing {
    /// Notes a frame that the client cannot send before it has received what we sent at `since`.
    fn note_round_trip(&mut self, since: Option<Instant>, now: Option<Instant>) {
        if let Some((since, now)) = since.zip(now) {
            self.is_near |= now - since <= NEAR_ROUND_TRIP;
        }
    }

    fn receive(&mut self, now: Option<Instant>, out: &mut Vec<u8>) {
        self.note_round_trip(self.last_ping, now);
        self.last_ping = now;
        if !self.is_near || self.is_pending {
            return acknowledge_ping(&BDP_PING, out);
        }
        self.is_pending = true;
        self.note_sent(0, out);
    }

    /// Call this after a whole frame has been written to `out`.
    #[inline]
    pub(super) fn note_sent(&mut self, bytes: usize, out: &mut Vec<u8>) {
        self.sent_bytes += bytes;
        if self.is_pending && self.sent_bytes >= BDP_SAMPLE_BYTES {
            self.is_pending = false;
            self.sent_bytes = 0;
            acknowledge_ping(&BDP_PING, out);
        }
    }
}

fn acknowledge_ping(payload: &[u8], out: &mut Vec<u8>) {
    frame::begin(out, 8, frame::PING, frame::ACK, 0);
    out.extend_from_slice(payload);
}

impl<D: Buf> Connection<D> {
    pub(super) fn send_preface(&mut self) {
        let mut settings = vec![
            (STREAM_WINDOW, self.limits.first_stream_bytes_max),
            (HEAD_BYTES_MAX, self.limits.head_bytes_max as u32),
        ];
        match self.side {
            Side::Server if self.limits.streams_max == u32::MAX => {}
            Side::Server => settings.push((STREAMS_MAX, self.limits.streams_max)),
            Side::Client => {
                self.out.extend_from_slice(PREFACE);
                settings.push((ENABLE_PUSH, 0));
            }
        }
        frame::begin(&mut self.out, settings.len() * 6, frame::SETTINGS, 0, 0);
        for (id, value) in settings {
            self.out.extend_from_slice(&id.to_be_bytes());
            self.out.extend_from_slice(&value.to_be_bytes());
        }
        let more = self.limits.connection_bytes_max.saturating_sub(WINDOW as u32);
        if more > 0 {
            frame::put_number(&mut self.out, frame::WINDOW_UPDATE, 0, more);
        }
    }

    pub(super) fn settings(&mut self, head: FrameHead, payload: &[u8]) -> Result<(), Fault> {
        let is_ack = head.has(frame::ACK);
        if head.stream != 0 {
            return Err(Fault::Connection(Reason::PROTOCOL_ERROR));
        }
        let (settings, rest) = payload.as_chunks::<6>();
        if !rest.is_empty() || is_ack && !payload.is_empty() {
            return Err(Fault::Connection(Reason::FRAME_SIZE_ERROR));
        }
        if is_ack {
            self.bdp.note_round_trip(self.bdp.opened, self.flood_limit.now());
            return self.spend(1);
        }
        for &[a, b, ref value @ ..] in settings {
            self.setting(u16::from_be_bytes([a, b]), number(value))?;
        }
        self.expecting = Expecting::Anything;
        frame::begin(&mut self.out, 0, frame::SETTINGS, frame::ACK, 0);
        self.progress();
        self.spend(10)
    }

    fn setting(&mut self, id: u16, value: u32) -> Result<(), Fault> {
        match id {
            TABLE_BYTES => self.encoder.set_size_max(value as usize),
            ENABLE_PUSH if value > 1 => return Err(Fault::Connection(Reason::PROTOCOL_ERROR)),
            STREAMS_MAX => {
                self.peer_streams_max = value;
                self.wake_openers();
            }
            STREAM_WINDOW => self.set_stream_window(value.into())?,
            FRAME_BYTES_MAX if !(16_384..1 << 24).contains(&value) => {
                return Err(Fault::Connection(Reason::PROTOCOL_ERROR));
            }
            _ => {}
        }
        Ok(())
    }

    /// Changes the initial send window, and with it the window of every open stream. This usually
    /// visits no stream. When it must, the peer's flood limit is charged per stream, because one
    /// frame can carry thousands of these settings.
    fn set_stream_window(&mut self, window: i64) -> Result<(), Fault> {
        let before = std::mem::replace(&mut self.stream_window, window);
        if window == before {
            return Ok(());
        }
        self.spend(1)?;
        if window + self.window_offset_max > i64::from(ID_MASK) {
            self.spend(self.streams.len() as u32 / 16)?;
            let offsets = self.streams.values().map(|stream| stream.window_offset);
            self.window_offset_max = offsets.fold(0, i64::max);
            if window + self.window_offset_max > i64::from(ID_MASK) {
                return Err(Fault::Connection(Reason::FLOW_CONTROL_ERROR));
            }
        }
        if window > before {
            self.spend(self.stalled.len() as u32 / 16)?;
            for id in std::mem::take(&mut self.stalled) {
                self.schedule(id);
            }
        }
        Ok(())
    }

    pub(super) fn window_update(&mut self, id: u32, payload: &[u8]) -> Result<(), Fault> {
        if payload.len() != 4 {
            return Err(Fault::Connection(Reason::FRAME_SIZE_ERROR));
        }
        let more = number(payload) & ID_MASK;
        if id == 0 {
            self.window += i64::from(more);
            if more == 0 || self.window > i64::from(ID_MASK) {
                let is_large = more > 0;
                let reason =
                    if is_large { Reason::FLOW_CONTROL_ERROR } else { Reason::PROTOCOL_ERROR };
                return Err(Fault::Connection(reason));
            }
        } else if let Some(stream) = self.streams.get_mut(&id) {
            if more == 0 {
                return Err(Fault::Stream(id, Reason::PROTOCOL_ERROR));
            }
            stream.window_offset += i64::from(more);
            if self.stream_window + stream.window_offset > i64::from(ID_MASK) {
                return Err(Fault::Stream(id, Reason::FLOW_CONTROL_ERROR));
            }
            self.window_offset_max = self.window_offset_max.max(stream.window_offset);
            if self.stalled.remove(&id) {
                self.schedule(id);
            }
        } else if self.is_idle(id) {
            return Err(Fault::Connection(Reason::PROTOCOL_ERROR));
        }
        self.progress();
        Ok(())
    }

    pub(super) fn priority(&mut self, id: u32, payload: &[u8]) -> Result<(), Fault> {
        if id == 0 {
            return Err(Fault::Connection(Reason::PROTOCOL_ERROR));
        }
        if payload.len() != 5 {
            return Err(Fault::Stream(id, Reason::FRAME_SIZE_ERROR));
        }
        if number(payload) & ID_MASK == id {
            return Err(Fault::Stream(id, Reason::PROTOCOL_ERROR));
        }
        self.spend(1)
    }

    pub(super) fn on_ping(&mut self, head: FrameHead, payload: &[u8]) -> Result<(), Fault> {
        if head.stream != 0 {
            return Err(Fault::Connection(Reason::PROTOCOL_ERROR));
        }
        if payload.len() != 8 {
            return Err(Fault::Connection(Reason::FRAME_SIZE_ERROR));
        }
        if head.has(frame::ACK) {
            if payload == LEAVE && self.goaway_acked == Some(false) {
                self.reject_streams();
            }
            return self.spend(1);
        }
        if self.side == Side::Server && payload == BDP_PING {
            self.bdp.receive(self.flood_limit.now(), &mut self.out);
        } else {
            acknowledge_ping(payload, &mut self.out);
        }
        if self.side == Side::Server {
            let is_idle = self.streams.is_empty();
            let interval_min = self.limits.ping_interval_min;
            self.flood_limit.ping(interval_min, is_idle).map_err(|_| Fault::TooManyPings)?;
        }
        Ok(())
    }

    /// Sends a keepalive ping. Any incoming data counts as the reply.
    pub fn ping(&mut self) {
        self.put_ping(ALIVE);
    }

    fn put_ping(&mut self, content: [u8; 8]) {
        frame::begin(&mut self.out, 8, frame::PING, 0, 0);
        self.out.extend_from_slice(&content);
    }

    /// Starts a graceful shutdown (RFC 9113, 6.8) by telling the peer to open no more streams. Once
    /// it acknowledges, new streams are rejected. [`Connection::is_shut_down`] reports when the
    /// remaining streams have finished.
    pub fn leave(&mut self) {
        if self.goaway_acked.is_none() {
            self.goaway_acked = Some(false);
            self.goaway(ID_MASK, Reason::NO_ERROR, "");
            self.put_ping(LEAVE);
        }
    }

    fn reject_streams(&mut self) {
        self.goaway_acked = Some(true);
        self.goaway(self.last, Reason::NO_ERROR, "");
    }

    pub fn is_shut_down(&self) -> bool {
        self.goaway_acked == Some(true) && self.streams.is_empty()
    }

    fn goaway(&mut self, last: u32, reason: Reason, text: &str) {
        frame::begin(&mut self.out, 8 + text.len(), frame::GOAWAY, 0, 0);
        self.out.extend_from_slice(&last.to_be_bytes());
        self.out.extend_from_slice(&reason.0.to_be_bytes());
        self.out.extend_from_slice(text.as_bytes());
    }

    /// Terminates the connection immediately.
    pub(super) fn end(&mut self, reason: Reason, text: &'static str) -> ConnectionError {
        self.goaway(self.last, reason, text);
        ConnectionError { reason, text }
    }

    /// Handles GOAWAY: the peer accepts no more streams.
    pub(super) fn on_goaway(&mut self, head: FrameHead, payload: &[u8]) -> Result<(), Fault> {
        if head.stream != 0 {
            return Err(Fault::Connection(Reason::PROTOCOL_ERROR));
        }
        if payload.len() < 8 {
            return Err(Fault::Connection(Reason::FRAME_SIZE_ERROR));
        }
        if self.side == Side::Client {
            self.is_draining = true;
            self.wake_openers();
            let last = number(payload) & ID_MASK;
            let late: Vec<u32> = self.streams.keys().copied().filter(|id| *id > last).collect();
            for id in late {
                // The server never processed these, so they can be retried elsewhere.
                self.close(id, Reason::REFUSED_STREAM);
            }
        }
        self.spend(10)
    }

    /// Whether the server has sent GOAWAY, or the connection is lost.
    pub fn is_draining(&self) -> bool {
        self.is_draining
    }

    /// Closes all streams after the connection is lost.
    pub fn lose(&mut self) {
        self.is_draining = true;
        self.wake_openers();
        let open: Vec<u32> = self.streams.keys().copied().collect();
        for id in open {
            self.close(id, Reason::CANCEL);
        }
    }

    fn wake_openers(&mut self) {
        self.openers.drain(..).for_each(std::task::Waker::wake);
    }

    /// Sends a request as soon as the server's stream limit allows. Returns the stream ID, which
    /// the caller must release. Fails if the server accepts no more streams on this connection.
    pub fn poll_open(
        &mut self,
        cx: &mut Context<'_>,
        head: RequestHead<'_>,
        chunk: &mut Option<D>,
        end: &mut End,
    ) -> Poll<Result<u32, StreamReset>> {
        if self.is_draining || self.next > ID_MASK {
            return Poll::Ready(Err(StreamReset(Reason::REFUSED_STREAM)));
        }
        if self.streams.len() >= self.peer_streams_max as usize {
            self.openers.push(cx.waker().clone());
            return Poll::Pending;
        }
        let id = self.next;
        self.next += 2;
        let stream = Stream::new(self.limits.first_stream_bytes_max, None);
        self.streams.insert(id, stream);
        let chunk = chunk.take();
        let end = std::mem::take(end);
        let is_last = chunk.is_none() && matches!(end, End::Last);
        match head {
            RequestHead::Fields(head) => self.put_head(id, head, is_last),
            RequestHead::Encoded(encode) => self.put_block(id, is_last, |it| encode(&mut it.out)),
        }
        if is_last {
            self.finish(id);
        } else {
            self.send(id, chunk, end);
        }
        Poll::Ready(Ok(id))
    }

    /// Returns the response headers, once. Fails if the stream was reset.
    pub fn poll_response(
        &mut self,
        id: u32,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Rc<Head>, StreamReset>> {
        let Some(stream) = self.streams.get_mut(&id) else {
            return Poll::Ready(Err(StreamReset(Reason::CANCEL)));
        };
        match (stream.head.take(), stream.reset) {
            (Some(head), _) => Poll::Ready(Ok(head)),
            (None, Some(reason)) => Poll::Ready(Err(StreamReset(reason))),
            (None, None) => {
                stream.reader = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Takes the trailers, which are available once all data has been read.
    pub fn take_trailers(&mut self, id: u32) -> Option<Rc<Head>> {
        self.streams.get_mut(&id)?.trailers.take()
    }

    /// Drops a client stream, cancelling it if it has not finished.
    pub fn release(&mut self, id: u32) {
        let Some(stream) = self.streams.get(&id) else { return };
        if !(stream.is_received && stream.is_sent) && stream.reset.is_none() {
            self.reset(id, Reason::CANCEL);
        }
        if let Some(stream) = self.streams.remove(&id) {
            self.release_body(&stream.body, stream.credit.window());
        }
        if let Some(waker) = self.openers.pop() {
            waker.wake();
        }
    }
}
