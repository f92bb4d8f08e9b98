//! Sends the messages of a core to one other member. The messages are collected in frames, in a
//! buffer from which they are written to the socket.
//!
//! A member that is slow, stopped or absent gets fewer messages, so that it costs little memory:
//!
//! ```text
//! unsent bytes             log entries    answers    requests    all others
//! up to UNSENT_BYTES_MAX   sent           sent       sent        sent
//! up to ASKED_BYTES_MAX    dropped        sent       sent        sent
//! up to STUCK_BYTES_MAX    dropped        sent       refused     dropped
//! more                     the connection ends, and all that was not sent is dropped
//!
//! without a connection     dropped        wait       wait        dropped
//! up to ASKED_BYTES_MAX
//! more                     dropped        dropped    refused     dropped
//! ```
//!
//! The largest unsent message does not count against `ASKED_BYTES_MAX` and `STUCK_BYTES_MAX`, because it can
//! exceed them by itself.
//!
//! The engine sends again what was dropped.

use std::io::{self, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::BytesMut;

use super::connect::{Noticed, Peer};
use super::socket::Connection;
use super::{codec, frame};
use crate::engine::{Asker, PeerMessage};
use crate::lane::{Committed, Cut};
use crate::metrics;
use crate::release::Release;
use crate::request::Error;
use crate::runtime::Stream;
use crate::tls::Session;
use crate::txn::Refusal;

/// A frame that exceeds this size takes no more messages, so that the receiver can begin to process
/// it.
const FRAME_BYTES: usize = 1 << 20;

/// Longer messages are not sent. The longest ones are log entries: the records of a turn, and one
/// that writes up to [`REQUEST_BYTES_MAX`](crate::sizes::REQUEST_BYTES_MAX).
const MESSAGE_BYTES_MAX: usize = frame::PAYLOAD_BYTES_MAX - FRAME_BYTES;

/// In place of a longer answer, an error is sent. Only lists of leases, and of the keys of a lease,
/// can be longer.
pub(super) const ANSWER_BYTES_MAX: usize = STUCK_BYTES_MAX / 3;

/// With this many unsent bytes, the member counts as slow, and gets no more log entries.
const UNSENT_BYTES_MAX: usize = 8 << 20;

/// With this many unsent bytes, it gets no more requests. It is more than the clients of one core can write at a time,
/// because they reserve memory for long requests. So a client that writes much does not cause those of others to be
/// refused. Small in tests.
const ASKED_BYTES_MAX: usize = if cfg!(test) { UNSENT_BYTES_MAX } else { 96 << 20 };

/// With this many unsent bytes, the connection ends. Only answers can be so many. It is more than
/// the clients of one core can wait for, because they reserve memory for answers before they ask.
/// Small in tests.
const STUCK_BYTES_MAX: usize = if cfg!(test) { 24 << 20 } else { 384 << 20 };

/// What a waiting message needs besides its encoding.
const WAITING_BYTES: usize = 64;

/// An empty buffer with a larger capacity than this is freed.
const SPARE_BYTES_MAX: usize = 2 * FRAME_BYTES;

/// The connection on which a core sends messages to another member.
pub(super) struct Outgoing {
    pub(super) member: u64,
    /// See [`Links::set_version`](super::Links::set_version).
    pub(super) version: Release,
    pub(super) counts: Arc<metrics::Peer>,
    /// To the thread that connects.
    noticed: Sender<Noticed>,
    socket: Option<Socket>,
    /// Requests and answers that wait for a connection, and their size.
    waiting: Vec<Waiting>,
    waiting_bytes: usize,
    /// Frames. Those before `sealed` are ready for the socket, and encrypted if there is TLS.
    out: Vec<u8>,
    sealed: usize,
    sent: usize,
    /// The size of the largest message since `out` was last empty; 0 if none was above [`UNSENT_BYTES_MAX`].
    largest_bytes: usize,
    /// The offset of the last frame, as long as it takes messages.
    open: Option<usize>,
    /// The number of the newest ping, and when it was sent, if it has no answer.
    ping: (u64, Option<Instant>),
}

/// A request or an answer, encoded.
struct Waiting {
    /// Identifies a request.
    asker: Option<Asker>,
    message: Vec<u8>,
}

/// A socket with two handles. `stream` belongs to the executor, which reports when the socket can
/// be written again or has ended. `direct` writes without the executor.
struct Socket {
    stream: Stream,
    direct: TcpStream,
    session: Option<Box<Session>>,
}

/// A request that was not sent, and the error for its client.
pub(super) type Unsent = (Asker, Error);

impl Outgoing {
    pub(super) fn new(peer: &Peer, version: Release) -> Outgoing {
        Outgoing {
            member: peer.id,
            version,
            counts: Arc::new(metrics::Peer::new(peer.id)),
            noticed: peer.noticed.clone(),
            socket: None,
            waiting: Vec::new(),
            waiting_bytes: 0,
            out: Vec::new(),
            sealed: 0,
            sent: 0,
            largest_bytes: 0,
            open: None,
            ping: (0, None),
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.socket.is_some()
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.out.len() - self.sent
    }

    /// Starts to use a new connection, and sends the messages that waited for it.
    pub(super) fn connect(&mut self, connection: Connection) -> io::Result<()> {
        let Connection { tcp, session, .. } = connection;
        let direct = tcp.try_clone()?;
        self.forget();
        self.socket = Some(Socket { stream: Stream::new(tcp)?, direct, session });
        self.counts.is_connected.set(1);
        for Waiting { message, .. } in std::mem::take(&mut self.waiting) {
            self.append(|out| {
                out.extend_from_slice(&message);
                true
            });
        }
        self.waiting_bytes = 0;
        self.flush()
    }

    /// Called when the connection has ended. Asks for another one. Messages that were already
    /// written may have arrived, so they are never sent again.
    pub(super) fn disconnect(&mut self, core: u16) {
        if self.socket.take().is_some() {
            self.counts.disconnected.add(1);
        }
        self.counts.is_connected.set(0);
        self.forget();
        // This fails if the thread that connects has ended: the member was removed, or the process
        // ends.
        let _ = self.noticed.send(Noticed::Ended(core));
    }

    /// Called when the other member has connected to this one. Connects to it at once, if that has failed before.
    pub(super) fn is_there(&self) {
        if !self.is_connected() {
            // As above.
            let _ = self.noticed.send(Noticed::IsThere);
        }
    }

    fn forget(&mut self) {
        (self.out, self.sealed, self.sent, self.open) = (Vec::new(), 0, 0, None);
        self.largest_bytes = 0;
        self.ping.1 = None;
    }

    /// Called when a connection has ended or cannot be made. Returns the requests that wait for a
    /// connection.
    pub(super) fn take_waiting_requests(&mut self) -> Vec<Unsent> {
        let mut unsent = Vec::new();
        let bytes = &mut self.waiting_bytes;
        self.waiting.retain(|Waiting { asker, message }| {
            if let Some(asker) = asker {
                // The request was not executed, so the engine can send it to the next leader.
                unsent.push((*asker, Error::NoLeader));
                *bytes -= message.len() + WAITING_BYTES;
            }
            asker.is_none()
        });
        unsent
    }

    /// Adds a message to those that are sent at the end of the turn. Returns it if it is a request
    /// that cannot be sent.
    pub(super) fn push(&mut self, message: PeerMessage) -> Option<Unsent> {
        let asker = match &message {
            PeerMessage::Forward { asker, .. } => Some(*asker),
            _ => None,
        };
        if self.try_push(message) {
            return None;
        }
        self.counts.sent_failures.add(1);
        asker.map(|asker| (asker, Error::TooManyRequests))
    }

    /// Returns whether the message will be sent; see the module's documentation.
    fn try_push(&mut self, message: PeerMessage) -> bool {
        if !self.is_connected() {
            return self.wait(&message);
        }
        if self.unsent_bytes() >= UNSENT_BYTES_MAX {
            // All these bytes may be from this turn, and the socket may have space. If the
            // connection has ended, the flush at the end of the turn fails, too.
            let _ = self.flush();
        }
        let unsent_bytes_max = match &message {
            PeerMessage::Answered { .. } => usize::MAX,
            PeerMessage::SendEntries { .. } => UNSENT_BYTES_MAX,
            PeerMessage::Raft(_, message) if !message.entries.is_empty() => UNSENT_BYTES_MAX,
            _ => ASKED_BYTES_MAX + self.largest_bytes,
        };
        match message {
            _ if self.unsent_bytes() >= unsent_bytes_max => false,
            PeerMessage::SendEntries { lane, term, mut previous, mut entries, last } => {
                // These can be all entries that this member keeps of the lane, so they are sent in
                // parts. Each part is a valid answer.
                let version = self.version;
                let mut send = |previous, entries| {
                    let part = PeerMessage::SendEntries { lane, term, previous, entries, last };
                    self.append(|out| encode(out, &part, version))
                };
                while let Some(count) = first_part(&entries) {
                    let rest = entries.split_off(count);
                    let Committed { index, term: of, .. } = entries[count - 1];
                    send(previous, entries);
                    (previous, entries) = (Cut { index, term: of }, rest);
                }
                send(previous, entries)
            }
            _ => {
                let version = self.version;
                self.append(|out| encode(out, &message, version))
            }
        }
    }

    /// Keeps a request or an answer until there is a connection. Returns whether it does.
    fn wait(&mut self, message: &PeerMessage) -> bool {
        let asker = match message {
            PeerMessage::Forward { asker, .. } => Some(*asker),
            PeerMessage::Answered { .. } => None,
            _ => return false,
        };
        if self.waiting_bytes >= ASKED_BYTES_MAX {
            return false;
        }
        let mut encoded = Vec::new();
        let can_be_sent = encode(&mut encoded, message, self.version);
        if can_be_sent {
            self.waiting_bytes += encoded.len() + WAITING_BYTES;
            self.waiting.push(Waiting { asker, message: encoded });
        }
        can_be_sent
    }

    /// Measures the time until the other member answers, from now on.
    pub(super) fn ping(&mut self) {
        if self.is_connected() {
            let number = self.ping.0 + 1;
            self.ping = (number, Some(Instant::now()));
            self.push(PeerMessage::Ping(number));
        }
    }

    /// The other member has answered a ping.
    pub(super) fn ponged(&mut self, number: u64) {
        if number == self.ping.0
            && let Some(sent) = self.ping.1.take()
        {
            self.counts.round_trip.observe(sent.elapsed());
        }
    }

    /// Adds a message to the last frame. `encode` returns whether it can be sent.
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

    /// Writes as much as the socket accepts without blocking.
    ///
    /// # Errors
    /// The connection has ended, or must end because the other member does not read.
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
                    self.counts.sent_bytes.add(count as u64);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        self.tidy();
        if self.unsent_bytes() > STUCK_BYTES_MAX + self.largest_bytes {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the member does not read"));
        }
        Ok(())
    }

    fn tidy(&mut self) {
        if self.sent == self.out.len() {
            self.out.clear();
            (self.sealed, self.sent, self.largest_bytes) = (0, 0, 0);
            if self.out.capacity() > SPARE_BYTES_MAX {
                self.out = Vec::new();
            }
        } else if self.sent > self.out.len() / 2 {
            self.out.drain(..self.sent);
            self.sealed -= self.sent;
            self.sent = 0;
        }
    }

    /// Continues to send when the socket accepts more. The task of `cx` is woken for that, and when
    /// the connection ends.
    ///
    /// # Errors
    /// The connection has ended.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let Some(socket) = &mut self.socket else { return Ok(()) };
        while self.sent < self.sealed {
            match socket.stream.poll_write(cx, &self.out[self.sent..self.sealed]) {
                Poll::Ready(count) => {
                    let count = count?;
                    self.sent += count;
                    self.counts.sent_bytes.add(count as u64);
                }
                Poll::Pending => break,
            }
        }
        if let Poll::Ready(end) = socket.poll_end(cx) {
            return Err(end);
        }
        self.tidy();
        Ok(())
    }
}

impl Socket {
    /// Ready with the reason when the connection has ended. The other side sends nothing on this
    /// connection except records of TLS itself. Anything else that can be read means the end.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        let mut received = [0; 128];
        loop {
            let count = match ready!(self.stream.poll_read(cx, &mut received)) {
                Ok(count) => count,
                Err(error) => return Poll::Ready(error),
            };
            if let Some(session) = self.session.as_mut().filter(|_| count > 0) {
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

/// Appends a message, or an error in place of an answer that is too long. Returns whether the message
/// can be sent; otherwise it was not appended.
fn encode(out: &mut Vec<u8>, message: &PeerMessage, version: Release) -> bool {
    let from = out.len();
    codec::encode(out, message, version);
    let bytes = out.len() - from;
    if let PeerMessage::Answered { asker, .. } = message
        && bytes > ANSWER_BYTES_MAX
    {
        out.truncate(from);
        let answer = Err(Refusal::TooLong.into());
        codec::encode(out, &PeerMessage::Answered { asker: *asker, answer }, version);
    } else if bytes > MESSAGE_BYTES_MAX {
        out.truncate(from);
        return false;
    }
    true
}

/// The number of entries for a first part that is about as long as a frame; `None` if all entries
/// fit into one part.
fn first_part(entries: &[Committed]) -> Option<usize> {
    let mut bytes = 0;
    let ends = |entry: &Committed| {
        bytes += entry.data.len();
        bytes > FRAME_BYTES
    };
    let count = entries.iter().position(ends)? + 1;
    (count < entries.len()).then_some(count)
}
