//! The sending side of one connection to a peer. Messages are batched into frames and
//! buffered until the socket accepts them.
//!
//! To bound memory, messages to a slow, stalled or unreachable peer are shed:
//!
//! ```text
//! unsent bytes             log entries    responses  requests    all others
//! up to UNSENT_BYTES_MAX   sent           sent       sent        sent
//! up to the request limit  dropped        sent       sent        sent
//! up to STUCK_BYTES_MAX    dropped        sent       rejected    dropped
//! more                     the connection is closed, and everything unsent is dropped
//!
//! without a connection     dropped        wait       wait        dropped
//! up to the request limit
//! more                     dropped        dropped    rejected    dropped
//! ```
//!
//! The request limit is `REQUEST_BACKLOG_BYTES_MAX`. The largest unsent message counts against
//! neither this limit nor `STUCK_BYTES_MAX`, because it can exceed them by itself.
//!
//! The engine resends dropped messages.

use std::io::{self, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use cored_engine::codec;
use cored_engine::lane::{CommittedEntry, Cut};
use cored_engine::memory::{REQUESTS_BYTES_MAX, RESPONSES_BYTES_MAX};
use cored_engine::request::{Error, Reply, ReplyBody};
use cored_engine::{PeerMessage, RemoteOrigin};
use cored_net::runtime::Stream;
use cored_net::tcp;
use cored_net::tls::Session;
use cored_store::format_version::Release;
use cored_store::txn::TxnError;

use super::frame;
use super::peer::{ConnectorEvent, Peer};
use super::socket::Connection;

/// A frame is closed once it exceeds this size, so that the receiver can start processing it.
pub(super) const FRAME_BYTES: usize = 1 << 20;

/// Larger messages are not sent. The largest message is a log entry that holds a turn's records,
/// one of which can write up to `REQUEST_BYTES_MAX`.
const MESSAGE_BYTES_MAX: usize = frame::PAYLOAD_BYTES_MAX - FRAME_BYTES;

/// A larger response is replaced by an error. Only lists of leases or of a lease's keys can exceed
/// this, and the previous value of a put if `--max-request-bytes` allows such values.
pub(super) const RESPONSE_BYTES_MAX: usize = STUCK_BYTES_MAX / 3;

/// With this much unsent, the peer is considered slow and is sent no more log entries. A small member
/// [lowers](Outgoing::entries_bytes_max) that.
pub(super) const UNSENT_BYTES_MAX: usize = 8 << 20;

/// With this much unsent, further requests to the peer are rejected. The API's memory budget keeps
/// a member's in-flight requests below this, so a heavy writer alone cannot cause other clients'
/// requests to be rejected. Smaller in tests.
const REQUEST_BACKLOG_BYTES_MAX: usize =
    if cfg!(test) { UNSENT_BYTES_MAX } else { REQUESTS_BYTES_MAX as usize * 3 / 2 };

/// With this much unsent, the connection is closed. Only responses can grow the backlog this far. A
/// healthy peer stays below it, because its clients must reserve memory for a response before they
/// send the request. Smaller in tests.
const STUCK_BYTES_MAX: usize =
    if cfg!(test) { 24 << 20 } else { RESPONSES_BYTES_MAX as usize * 3 / 2 };

/// Memory overhead of a queued message, on top of its encoding.
const QUEUED_OVERHEAD_BYTES: usize = 64;

/// An empty buffer with a larger capacity than this is freed.
const IDLE_BUFFER_BYTES_MAX: usize = 2 * FRAME_BYTES;

pub(super) struct Outgoing {
    /// The connection's value of `Hello::core`.
    pub(super) number: u16,
    pub(super) version: Release,
    /// A leader's entries are dropped while this much is unsent.
    pub(super) entries_bytes_max: usize,
    counts: Arc<cored_metrics::Peer>,
    noticed: Arc<Sender<ConnectorEvent>>,
    socket: Option<Socket>,
    /// Requests and responses queued until there is a connection.
    waiting: Vec<QueuedMessage>,
    waiting_bytes: usize,
    /// Encoded frames. Those before `sealed` are ready for the socket, and encrypted if TLS is in
    /// use.
    out: Vec<u8>,
    sealed: usize,
    sent: usize,
    /// The size of the largest message since `out` was last empty; 0 if none was above
    /// [`UNSENT_BYTES_MAX`].
    largest_bytes: usize,
    /// The offset of the last frame, while it still accepts messages.
    open: Option<usize>,
    /// The bytes written to the socket, and how many of them the peer is known to have received.
    written: u64,
    delivered: u64,
    /// The end of the stream at the last [`Outgoing::keep_alive`].
    kept_alive_offset: u64,
}

struct QueuedMessage {
    /// Set for requests.
    requester: Option<RemoteOrigin>,
    message: Vec<u8>,
}

/// A socket with two handles. `stream` is registered with the executor, which reports when it
/// becomes writable or closes. `direct` writes without involving the executor.
struct Socket {
    stream: Stream,
    direct: TcpStream,
    session: Option<Box<Session>>,
}

/// A request that was not sent, and the error for its client.
pub(super) type UnsentRequest = (RemoteOrigin, Error);

impl Outgoing {
    pub(super) fn new(
        peer: &Peer,
        number: u16,
        version: Release,
        counts: &Arc<cored_metrics::Peer>,
    ) -> Outgoing {
        Outgoing {
            number,
            version,
            entries_bytes_max: UNSENT_BYTES_MAX,
            counts: Arc::clone(counts),
            noticed: peer.noticed.clone(),
            socket: None,
            waiting: Vec::new(),
            waiting_bytes: 0,
            out: Vec::new(),
            sealed: 0,
            sent: 0,
            largest_bytes: 0,
            open: None,
            written: 0,
            delivered: 0,
            kept_alive_offset: 0,
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.socket.is_some()
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.out.len() - self.sent
    }

    /// The offset in the connection's stream after the last message.
    pub(super) fn end_offset(&self) -> u64 {
        self.written + self.unsent_bytes() as u64
    }

    /// The offset up to which the peer had received the stream at the last [`Outgoing::measure`].
    pub(super) fn delivered_offset(&self) -> u64 {
        self.delivered
    }

    /// Asks the kernel how much the peer has received. An error is left to the next write.
    pub(super) fn measure(&mut self) {
        if self.delivered < self.written
            && let Some(Socket { direct, .. }) = &self.socket
            && let Ok(bytes) = tcp::unacknowledged_bytes(direct)
        {
            self.delivered = self.written.saturating_sub(bytes as u64);
        }
    }

    pub(super) fn retransmissions(&self) -> Option<tcp::Retransmissions> {
        tcp::retransmissions(&self.socket.as_ref()?.direct).ok()
    }

    /// Sends an empty frame with the next flush, unless the connection was used since the last call.
    pub(super) fn keep_alive(&mut self) {
        if self.is_connected() && self.end_offset() == self.kept_alive_offset {
            self.end_frame();
            self.out.extend_from_slice(&frame::empty());
        }
        self.kept_alive_offset = self.end_offset();
    }

    /// Switches to a new connection and sends the queued messages.
    pub(super) fn connect(&mut self, connection: Connection) -> io::Result<()> {
        let Connection { tcp, session, .. } = connection;
        let direct = tcp.try_clone()?;
        // The kernel would otherwise hold megabytes for each core. gVisor lacks the option.
        let _ = socket2::SockRef::from(&tcp).set_tcp_notsent_lowat(self.entries_bytes_max as u32);
        self.clear_buffer();
        self.socket = Some(Socket { stream: Stream::new(tcp)?, direct, session });
        for QueuedMessage { message, .. } in std::mem::take(&mut self.waiting) {
            self.append(|out| {
                out.extend_from_slice(&message);
                true
            });
        }
        self.waiting_bytes = 0;
        self.flush()
    }

    /// Drops the closed connection and requests a new one. Messages already written may have
    /// arrived, so they are never resent.
    pub(super) fn disconnect(&mut self) {
        self.socket = None;
        self.clear_buffer();
        // This fails only if the connector thread has stopped, because the peer was removed or the
        // process is exiting.
        let _ = self.noticed.send(ConnectorEvent::Ended(self.number));
    }

    /// Called when the peer has connected to us. If we are disconnected, dials it immediately.
    pub(super) fn notify_reachable(&self) {
        if !self.is_connected() {
            // This fails only if the connector thread has stopped; see `disconnect`.
            let _ = self.noticed.send(ConnectorEvent::Reachable);
        }
    }

    fn clear_buffer(&mut self) {
        self.out = Vec::new();
        self.sealed = 0;
        self.sent = 0;
        self.open = None;
        self.largest_bytes = 0;
        self.written = 0;
        self.delivered = 0;
    }

    /// Removes and returns the queued requests, after a connection closed or could not be opened.
    pub(super) fn take_waiting_requests(&mut self) -> Vec<UnsentRequest> {
        let mut unsent = Vec::new();
        let bytes = &mut self.waiting_bytes;
        self.waiting.retain(|QueuedMessage { requester, message }| {
            if let Some(requester) = requester {
                // The request was not executed, so the engine can send it to the next leader.
                unsent.push((*requester, Error::NoLeader));
                *bytes -= message.len() + QUEUED_OVERHEAD_BYTES;
            }
            requester.is_none()
        });
        unsent
    }

    /// Buffers a message until the end of the turn. Returns the message if it is a request that
    /// cannot be sent.
    pub(super) fn push(&mut self, message: PeerMessage) -> Option<UnsentRequest> {
        let requester = match &message {
            PeerMessage::Forward { requester, .. } => Some(*requester),
            _ => None,
        };
        if self.try_push(message) {
            return None;
        }
        self.counts.sent_failures.add(1);
        requester.map(|requester| (requester, Error::TooManyRequests))
    }

    /// Returns whether the message will be sent. See the table in the module documentation.
    fn try_push(&mut self, message: PeerMessage) -> bool {
        if !self.is_connected() {
            return self.wait(&message);
        }
        if self.unsent_bytes() >= self.entries_bytes_max {
            // Flush before dropping messages, since the socket may have room for this turn's
            // backlog. An error can be ignored: the flush at the end of the turn will fail too.
            let _ = self.flush();
        }
        let unsent_bytes_max = match &message {
            PeerMessage::Reply { .. } => usize::MAX,
            PeerMessage::SendEntries { .. } => UNSENT_BYTES_MAX,
            PeerMessage::Raft(_, message) if !message.entries.is_empty() => self.entries_bytes_max,
            _ => REQUEST_BACKLOG_BYTES_MAX + self.largest_bytes,
        };
        match message {
            _ if self.unsent_bytes() >= unsent_bytes_max => false,
            PeerMessage::SendEntries { lane, term, mut previous, mut entries, last } => {
                // This can be the lane's entire retained log, so split it into parts that are each
                // a valid response.
                let version = self.version;
                let mut send = |previous, entries| {
                    let part = PeerMessage::SendEntries { lane, term, previous, entries, last };
                    self.append(|out| encode(out, &part, version))
                };
                while let Some(count) = first_part(&entries) {
                    let rest = entries.split_off(count);
                    let CommittedEntry { index, term: of, .. } = entries[count - 1];
                    send(previous, entries);
                    previous = Cut { index, term: of };
                    entries = rest;
                }
                send(previous, entries)
            }
            _ => {
                let version = self.version;
                self.append(|out| encode(out, &message, version))
            }
        }
    }

    /// Queues a request or response until there is a connection. Returns whether it was queued.
    fn wait(&mut self, message: &PeerMessage) -> bool {
        let requester = match message {
            PeerMessage::Forward { requester, .. } => Some(*requester),
            PeerMessage::Reply { .. } => None,
            _ => return false,
        };
        if self.waiting_bytes >= REQUEST_BACKLOG_BYTES_MAX {
            return false;
        }
        let mut encoded = Vec::new();
        let can_be_sent = encode(&mut encoded, message, self.version);
        if can_be_sent {
            self.waiting_bytes += encoded.len() + QUEUED_OVERHEAD_BYTES;
            self.waiting.push(QueuedMessage { requester, message: encoded });
        }
        can_be_sent
    }

    /// Appends a message to the open frame. `encode` returns whether it can be sent.
    fn append(&mut self, encode: impl FnOnce(&mut Vec<u8>) -> bool) -> bool {
        let open = *self.open.get_or_insert_with(|| frame::begin(&mut self.out));
        let from = self.out.len();
        let can_be_sent = encode(&mut self.out);
        if self.out.len() - from > UNSENT_BYTES_MAX {
            self.largest_bytes = self.largest_bytes.max(self.out.len() - from);
        }
        if self.out.len() - open > FRAME_BYTES {
            self.end_frame();
        }
        can_be_sent
    }

    fn end_frame(&mut self) {
        if let Some(open) = self.open.take() {
            frame::end(&mut self.out, open);
        }
    }

    /// Writes as much as the socket accepts without blocking. Fails if the connection has closed,
    /// or must be closed because the peer is not reading.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.end_frame();
        let Some(Socket { direct, session, .. }) = &mut self.socket else { return Ok(()) };
        if let Some(session) = session
            && self.sealed < self.out.len()
        {
            let mut sealed = Vec::new();
            session.seal(&self.out[self.sealed..], &mut sealed)?;
            self.out.truncate(self.sealed);
            self.out.extend_from_slice(&sealed);
        }
        self.sealed = self.out.len();
        while self.sent < self.out.len() {
            match direct.write(&self.out[self.sent..]) {
                Ok(count) => {
                    self.sent += count;
                    self.written += count as u64;
                    self.counts.sent_bytes.add(count as u64);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        self.compact_buffer();
        if self.unsent_bytes() > STUCK_BYTES_MAX + self.largest_bytes {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the member is not reading from its connection",
            ));
        }
        Ok(())
    }

    fn compact_buffer(&mut self) {
        if self.sent == self.out.len() {
            self.out.clear();
            self.sealed = 0;
            self.sent = 0;
            self.largest_bytes = 0;
            if self.out.capacity() > IDLE_BUFFER_BYTES_MAX.min(self.entries_bytes_max) {
                self.out = Vec::new();
            }
        } else if self.sent > self.out.len() / 2 {
            self.out.drain(..self.sent);
            self.sealed -= self.sent;
            self.sent = 0;
        }
    }

    /// Resumes sending when the socket becomes writable. Fails if the connection has closed. Either
    /// event wakes `cx`.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let Some(socket) = &mut self.socket else { return Ok(()) };
        while self.sent < self.sealed {
            match socket.stream.poll_write(cx, &self.out[self.sent..self.sealed]) {
                Poll::Ready(count) => {
                    let count = count?;
                    self.sent += count;
                    self.written += count as u64;
                    self.counts.sent_bytes.add(count as u64);
                }
                Poll::Pending => break,
            }
        }
        if let Poll::Ready(end) = socket.poll_end(cx) {
            return Err(end);
        }
        self.compact_buffer();
        Ok(())
    }
}

impl Socket {
    /// Ready with the reason once the connection has closed. The peer sends only TLS control
    /// records in this direction, so reading anything else counts as a close.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        let mut received = [0; 128];
        loop {
            let count = match ready!(self.stream.poll_read(cx, &mut received)) {
                Ok(count) => count,
                Err(error) => return Poll::Ready(error),
            };
            if let Some(session) = &mut self.session
                && count > 0
            {
                let mut plain = BytesMut::new();
                match session.open(&received[..count], &mut plain) {
                    Ok(()) if plain.is_empty() && !session.has_peer_closed() => continue,
                    Ok(()) => {}
                    Err(error) => return Poll::Ready(error),
                }
            }
            return Poll::Ready(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

/// Appends a message, replacing an oversized response with an error. Returns false, and appends
/// nothing, if the message cannot be sent.
fn encode(out: &mut Vec<u8>, message: &PeerMessage, version: Release) -> bool {
    let from = out.len();
    codec::encode(out, message, version);
    let bytes = out.len() - from;
    if let PeerMessage::Reply { requester, reply, .. } = message
        && bytes > RESPONSE_BYTES_MAX
    {
        out.truncate(from);
        // A rejection would tell the client of an applied write that nothing has changed.
        let reply = match reply {
            Ok(Reply { body: ReplyBody::Leases(_) | ReplyBody::TimeToLive(_), .. }) => {
                Err(TxnError::ResponseTooLarge.into())
            }
            _ => Err(Error::Timeout),
        };
        codec::encode(
            out,
            &PeerMessage::Reply { requester: *requester, reply, others: 0 },
            version,
        );
    } else if bytes > MESSAGE_BYTES_MAX {
        out.truncate(from);
        return false;
    }
    true
}

/// How many entries fill about one frame, or `None` if they all fit.
fn first_part(entries: &[CommittedEntry]) -> Option<usize> {
    let mut bytes = 0;
    let ends = |entry: &CommittedEntry| {
        bytes += entry.data.len();
        bytes > FRAME_BYTES
    };
    let count = entries.iter().position(ends)? + 1;
    (count < entries.len()).then_some(count)
}
