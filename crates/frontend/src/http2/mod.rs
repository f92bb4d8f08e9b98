//! Serves an HTTP/2 connection: moves bytes between the socket and [`cored_http2`], and spawns a
//! task per request. Responses that are ready together are sent in one write.

mod exchange;
mod streams;

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use cored_api::shares::Charge;
use cored_api::shares::response_memory::Reservation;
use cored_api::status::{Code, Status};
use cored_http2::{Connection, End, Head, NewRequest};

use super::body::Chunk;
use super::clock::Sleep;
use super::connection::{CloseReason, HEAD_BYTES_MAX};
use super::grpc::{self, CallHeaders};
use super::shutdown::{Stage, Ticket};
use super::socket::{Buffers, Socket};
use super::{ConnectionInfo, Front, FrontLimits, Service, route, share};

pub(super) use exchange::{Exchange, fields};
pub(super) use streams::Streams;

const STREAM_BYTES_MAX: u32 = 256 << 10;

const CONNECTION_BYTES_MAX: u32 = 4 << 20;

/// Stop reading from a client while this much output is pending for it.
const WAITING_BYTES_MAX: usize = 1 << 20;

/// Buffered bytes up to this size are covered by the limit on connections.
const UNCHARGED_BUFFER_BYTES: usize = 32 << 10;

const TOO_MANY_STREAMS: Status = Status::fixed(
    Code::ResourceExhausted,
    "too many open streams: the server has no memory for more on this connection",
);

/// A connection, shared by its own task and those of its streams.
pub(super) struct Wire {
    connection: RefCell<Connection<Chunk>>,
    buffers: Rc<Buffers>,
    /// Wakes the connection's task, which sends the output.
    sender: Cell<Option<Waker>>,
}

impl Wire {
    fn new(limits: &FrontLimits, buffers: &Rc<Buffers>) -> Rc<Wire> {
        let connection = Connection::server(cored_http2::PeerLimits {
            streams_max: limits.streams_max,
            head_bytes_max: HEAD_BYTES_MAX,
            stream_bytes_max: STREAM_BYTES_MAX,
            connection_bytes_max: CONNECTION_BYTES_MAX,
            ping_interval_min: limits.ping_interval_min,
        });
        let (connection, sender) = (RefCell::new(connection), Cell::default());
        Rc::new(Wire { connection, buffers: Rc::clone(buffers), sender })
    }

    /// Runs `work`, and wakes the connection's task if there is output to send.
    fn with<T>(&self, work: impl FnOnce(&mut Connection<Chunk>) -> T) -> T {
        let mut connection = self.connection.borrow_mut();
        let done = work(&mut connection);
        if !connection.output().is_empty()
            && let Some(sender) = self.sender.take()
        {
            sender.wake();
        }
        done
    }

    /// Like [`Wire::with`], but first acquires an output buffer. Idle connections hold none.
    fn write(&self, work: impl FnOnce(&mut Connection<Chunk>)) {
        self.with(|connection| {
            if connection.output().capacity() == 0 {
                *connection.output() = self.buffers.take();
            }
            work(connection);
        });
    }
}

pub(super) async fn serve<C: Service>(
    front: &Rc<Front<C>>,
    origin: &Rc<ConnectionInfo>,
    socket: &Socket<Front<C>>,
    ticket: &mut Ticket,
) -> Result<(), CloseReason> {
    let wire = Wire::new(&front.config.limits, &front.buffers);
    let quiet = Keepalive::new(&front.config.limits);
    let mut driver = Driver {
        front,
        origin,
        socket,
        wire: &wire,
        last: None,
        quiet,
        unread: None,
        buffered: share(&origin.memory).accounts.buffers.charge(),
        streams: 0,
        spare_streams: 0,
        has_rejected: false,
    };
    poll_fn(|cx| driver.poll(cx, ticket)).await
}

struct Driver<'a, C> {
    front: &'a Rc<Front<C>>,
    origin: &'a Rc<ConnectionInfo>,
    socket: &'a Socket<Front<C>>,
    wire: &'a Rc<Wire>,
    /// The last gRPC request headers and their parsed form. Most clients send the same ones again.
    last: Option<(Rc<Head>, CallHeaders)>,
    quiet: Option<Keepalive>,
    /// While output is backed up: its size at the client's last progress, and the stall timer.
    unread: Option<(usize, Reservation)>,
    /// Covers the data that no call has read, and the output that the client has not.
    buffered: Charge,
    /// How many of the core's open streams belong to this connection.
    streams: usize,
    /// How many more streams this connection may open before its limit is recomputed.
    spare_streams: usize,
    /// Whether a stream was rejected for lack of memory. Only the first rejection is logged.
    has_rejected: bool,
}

/// Aborts the connection's calls, whose tasks would otherwise wait forever.
impl<C> Drop for Driver<'_, C> {
    fn drop(&mut self) {
        let mut connection = self.wire.connection.borrow_mut();
        self.socket.add_output(connection.output());
        connection.lose();
        self.front.streams.change(self.streams, 0, share(&self.origin.memory).set_streams(0));
    }
}

#[derive(PartialEq)]
enum ReadOutcome {
    Nothing,
    Something,
    End,
}

impl<C: Service> Driver<'_, C> {
    fn poll(&mut self, cx: &mut Context<'_>, ticket: &mut Ticket) -> Poll<Result<(), CloseReason>> {
        match ticket.stage(cx) {
            Stage::Serving => {}
            Stage::Draining => self.wire.with(Connection::leave),
            Stage::Closing => return Poll::Ready(Err(CloseReason::Shutdown)),
        }
        self.socket.reset_read_budget();
        let mut has_received = false;
        loop {
            let is_sent = self.send(cx)?;
            let (waiting_bytes, has_left) = {
                let mut connection = self.wire.connection.borrow_mut();
                let waiting_bytes = connection.output().len() + self.socket.output_bytes();
                let before = std::mem::replace(&mut self.streams, connection.open_streams());
                let streams_max = self.front.streams.change(
                    before,
                    self.streams,
                    share(&self.origin.memory).set_streams(self.streams),
                );
                self.spare_streams = streams_max - self.streams;
                (waiting_bytes, connection.is_shut_down())
            };
            if has_left && is_sent {
                return Poll::Ready(Ok(()));
            }
            self.track_backlog(waiting_bytes);
            // The calls have had no chance to read what this poll has received.
            let unread_bytes = self.wire.connection.borrow().unread_bytes();
            let bytes = (unread_bytes + waiting_bytes).saturating_sub(UNCHARGED_BUFFER_BYTES);
            if !has_received && !self.buffered.resize(bytes) {
                tracing::warn!(
                    remote_addr = self.origin.client.map(|client| client.to_string()),
                    "closing a connection: its buffers exceed its share of memory"
                );
                return Poll::Ready(Err(CloseReason::Buffers));
            }
            if waiting_bytes >= WAITING_BYTES_MAX {
                break;
            }
            match self.receive(cx)? {
                ReadOutcome::Nothing => break,
                ReadOutcome::Something => has_received = true,
                ReadOutcome::End => return Poll::Ready(Ok(())),
            }
        }
        if let Some(quiet) = &mut self.quiet {
            quiet.poll(self.front, self.wire, has_received, cx)?;
            self.send(cx)?;
        }
        self.wire.sender.set(Some(cx.waker().clone()));
        Poll::Pending
    }

    /// Tracks backed-up output. As with a large response, a client that stalls for minutes is
    /// disconnected.
    fn track_backlog(&mut self, waiting_bytes: usize) {
        if waiting_bytes < WAITING_BYTES_MAX {
            self.unread = None;
        } else if self.unread.as_ref().is_none_or(|(before, _)| waiting_bytes < *before) {
            self.unread = Some((waiting_bytes, self.origin.memory.start_sending_events()));
        }
    }

    /// Flushes the output. Returns whether all of it was sent.
    fn send(&mut self, cx: &mut Context<'_>) -> Result<bool, CloseReason> {
        loop {
            if self.socket.poll_send(cx).map_err(CloseReason::Socket)?.is_pending() {
                return Ok(false);
            }
            let mut connection = self.wire.connection.borrow_mut();
            connection.progress();
            if connection.output().is_empty() {
                self.wire.buffers.give(std::mem::take(connection.output()));
                return Ok(true);
            }
            self.socket.add_output(connection.output());
        }
    }

    /// Reads from the socket once and starts any new requests.
    fn receive(&mut self, cx: &mut Context<'_>) -> Result<ReadOutcome, CloseReason> {
        let mut inbox = self.front.inbox.borrow_mut();
        let read = self.socket.poll_read_with(cx, |bytes| {
            let now = self.front.received.get();
            self.wire.connection.borrow_mut().receive(now, bytes, &mut inbox)
        });
        match read.map_err(CloseReason::Socket)? {
            Poll::Pending => return Ok(ReadOutcome::Nothing),
            Poll::Ready(None) => return Ok(ReadOutcome::End),
            Poll::Ready(Some(received)) => received.map_err(CloseReason::Http2)?,
        }
        for opened in inbox.opened.drain(..) {
            self.begin(opened);
        }
        Ok(ReadOutcome::Something)
    }

    fn begin(&mut self, opened: NewRequest) {
        // A call keeps its headers, and copies some of them.
        let held = self.origin.memory.hold_request(2 * opened.head.len_bytes());
        let is_rejected = held.is_err() || self.spare_streams == 0;
        let exchange = Exchange::new(self.wire, opened.stream, held.ok().flatten());
        if is_rejected {
            return self.reject(&opened.head, &exchange);
        }
        self.spare_streams -= 1;
        if let Some((head, requested)) = &self.last
            && Rc::ptr_eq(head, &opened.head)
        {
            return grpc::call(self.front, requested.clone(), exchange);
        }
        let requested = route::of_http2(self.front, self.origin, &opened.head, exchange);
        if let Some(requested) = requested {
            self.last = Some((opened.head, requested));
        }
    }

    /// Rejects a request that exceeds the stream limit. Sends an error response rather than
    /// `REFUSED_STREAM`, which clients would silently retry.
    fn reject(&mut self, request: &Head, exchange: &Exchange) {
        if !std::mem::replace(&mut self.has_rejected, true) {
            tracing::warn!(
                remote_addr = self.origin.client.map(|client| client.to_string()),
                streams = self.wire.connection.borrow().open_streams(),
                "rejecting requests on a connection: its open streams have used up its share of memory"
            );
        }
        let response = match request.get("content-type").is_some_and(grpc::is_grpc) {
            true => grpc::rejected("200", &TOO_MANY_STREAMS),
            false => Head::default().with(":status", "429"),
        };
        exchange.reply(&response.into(), None, End::Last);
    }
}

struct Keepalive {
    /// When to send a ping or, if one is outstanding, when it times out.
    due: Instant,
    is_ping_outstanding: bool,
    /// Wakes the connection's task at `ends`, which may be before `due`. `None` before the first
    /// poll.
    timer: Option<Sleep>,
    ends: Instant,
}

impl Keepalive {
    /// Returns `None` if keepalive pings are disabled.
    fn new(limits: &FrontLimits) -> Option<Keepalive> {
        let due = Instant::now() + limits.keepalive_interval;
        let quiet = Keepalive { due, is_ping_outstanding: false, timer: None, ends: due };
        (!limits.keepalive_interval.is_zero()).then_some(quiet)
    }

    fn poll<C>(
        &mut self,
        front: &Front<C>,
        wire: &Wire,
        has_received: bool,
        cx: &mut Context<'_>,
    ) -> Result<(), CloseReason> {
        let FrontLimits { keepalive_interval, keepalive_timeout, .. } = front.config.limits;
        let now = if has_received { front.received.get() } else { Instant::now() };
        if has_received {
            self.is_ping_outstanding = false;
            self.due = now + keepalive_interval;
        }
        if self.timer.is_some() && now < self.ends {
            return Ok(());
        }
        if now >= self.due {
            if self.is_ping_outstanding {
                return Err(CloseReason::PingTimeout);
            }
            self.is_ping_outstanding = true;
            self.due = now + keepalive_timeout;
            wire.connection.borrow_mut().ping();
        }
        self.ends = self.due;
        let timer = self.timer.insert(front.clock.sleep_until(self.ends));
        if Pin::new(timer).poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
        Ok(())
    }
}
