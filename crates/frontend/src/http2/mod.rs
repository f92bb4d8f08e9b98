//! Serves an HTTP/2 connection: moves bytes between the socket and [`cored_http2`], and starts the
//! requests. Responses that are ready together are sent in one write.

mod calls;
mod exchange;
mod moving;
mod streams;
mod unary;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use cored_api::status::{Code, Status};
use cored_http2::{Connection, End, Head, NewRequest, PeerLimits};
use cored_proto::call::CLUSTER_METADATA;

use super::chunk::Chunk;
use super::clock::{Alarm, Clock, TICK};
use super::close_reason::CloseReason;
use super::footprint::HEAD_BYTES_MAX;
use super::grpc::{self, CallHeaders};
use super::listener::Protocols;
use super::placement::PERIOD;
use super::shutdown::{Stage, Ticket};
use super::socket::{Buffers, Socket};
use super::{CallMeter, ConnectionInfo, Front, FrontLimits, route, share, spawn};
use exchange::Exchange;
use moving::StreamingCalls;
use streams::StreamLimit;
use unary::ParkedCalls;

pub(super) use moving::MovedConnection;
pub(super) use streams::Streams;

/// One poll starts or finishes at most this many small calls, in about 0.2 ms. Its owner's credit is
/// checked between polls.
const CALLS_PER_POLL: usize = 64;

/// The bytes of a message that count as much as a small call.
const BYTES_PER_CALL: usize = 1 << 10;

/// Parsing new headers, or rejecting them, counts like a message of this size.
const PARSING_BYTES: usize = 4 * BYTES_PER_CALL;

/// What a `HeaderMap` takes for each field, besides its name and value.
const FIELD_BYTES: usize = 128;

/// How many parsed request headers a connection keeps, and the largest.
const KNOWN_HEADERS_MAX: usize = 4;
const KNOWN_HEADERS_BYTES_MAX: usize = 2 << 10;

/// A connection that is about to move is not read while its calls finish, for this long plus a
/// [`TICK`] at most. If they take longer, the next attempt waits. Each failure doubles both
/// times, up to a limit, because calls are slowest on the core that most needs relief.
const MOVE_TIMEOUT: Duration = Duration::from_millis(20);
const MOVE_RETRY_DELAY: Duration = Duration::from_secs(1);
const MOVE_TIMEOUT_DOUBLINGS: u32 = 3;
const MOVE_RETRY_DOUBLINGS: u32 = 4;

const STREAM_BYTES_MAX: u32 = 256 << 10;

const CONNECTION_BYTES_MAX: u32 = 4 << 20;

/// Calls add data to the output only up to this size. More is added once the socket has accepted that,
/// and only if the connection has room for [`FULL_OUTPUT_BYTES`]. A client that does not read thus
/// leaves its responses where their reservations cover them.
const FIRST_OUTPUT_BYTES: usize = 8 << 10;
const FULL_OUTPUT_BYTES: usize = 256 << 10;

/// Stop reading from a client while this much output is pending for it.
const WAITING_BYTES_MAX: usize = 1 << 20;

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
    parked: ParkedCalls,
    streaming: StreamingCalls,
    /// The task of a unary call holds a clone. Each report of the load replaces it, so it counts only
    /// calls that have not waited long.
    recent_tasks: RefCell<Rc<()>>,
    clock: Clock,
}

impl Wire {
    fn new(
        front: &Front,
        origin: &ConnectionInfo,
        resumed: Option<Box<MovedConnection>>,
    ) -> Rc<Wire> {
        // On a TLS port that also serves HTTP, etcd uses Go's HTTP/2 server, which has no ping policy.
        // A client that pings an idle connection works there, so it must not be disconnected here.
        let ping_interval_min = if origin.is_secure && origin.offer == Protocols::All {
            Duration::ZERO
        } else {
            front.config.limits.ping_interval_min
        };
        let limits = PeerLimits {
            streams_max: front.config.limits.streams_max,
            head_bytes_max: HEAD_BYTES_MAX,
            first_stream_bytes_max: front
                .config
                .limits
                .first_window_bytes
                .min(STREAM_BYTES_MAX / 2),
            stream_bytes_max: STREAM_BYTES_MAX,
            connection_bytes_max: CONNECTION_BYTES_MAX,
            ping_interval_min,
        };
        let streaming = StreamingCalls::default();
        let mut connection = match resumed {
            Some(moved) => {
                share(&origin.memory).restore_owner(moved.owner);
                streaming.suspended.replace(moved.calls);
                Connection::resume(moved.state)
            }
            None => Connection::server(limits),
        };
        connection.limit_output(Some(FIRST_OUTPUT_BYTES));
        Rc::new(Wire {
            connection: RefCell::new(connection),
            buffers: Rc::clone(&front.buffers),
            sender: Cell::new(None),
            parked: ParkedCalls::default(),
            streaming,
            recent_tasks: RefCell::default(),
            clock: front.clock.clone(),
        })
    }

    /// Runs `work`, and wakes the connection's task if there is output to send.
    fn with<T>(&self, work: impl FnOnce(&mut Connection<Chunk>) -> T) -> T {
        let mut connection = self.connection.borrow_mut();
        let done = work(&mut connection);
        if !connection.output().is_empty() {
            self.wake();
        }
        done
    }

    /// Wakes the connection's task.
    fn wake(&self) {
        if let Some(sender) = self.sender.take() {
            sender.wake();
        }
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

/// Why a connection's task has ended without an error.
pub(super) enum Outcome {
    Closed,
    /// The connection must continue on the core with this number.
    Moves(usize, Box<MovedConnection>),
}

pub(super) async fn serve(
    front: &Rc<Front>,
    origin: &Rc<ConnectionInfo>,
    socket: &Socket<Front>,
    resumed: Option<Box<MovedConnection>>,
    ticket: &mut Ticket,
) -> Result<Outcome, CloseReason> {
    let wire = Wire::new(front, origin, resumed);
    let now = Instant::now();
    let mut driver = Driver {
        front,
        origin,
        socket,
        wire: &wire,
        unstarted: VecDeque::new(),
        arrived: now,
        known_headers: VecDeque::new(),
        calls_left: 0,
        keepalive: Keepalive::new(&front.config.limits, now),
        alarm: Alarm::default(),
        expired: now,
        report_due: now + PERIOD,
        moving: None,
        stays_until: now,
        failed_moves: 0,
        is_backed_up: false,
        streams: 0,
        available_streams: 0,
        stream_limit: StreamLimit::default(),
        has_rejected: false,
    };
    poll_fn(|cx| driver.poll(cx, ticket)).await
}

struct Driver<'a> {
    front: &'a Rc<Front>,
    origin: &'a Rc<ConnectionInfo>,
    socket: &'a Socket<Front>,
    wire: &'a Rc<Wire>,
    /// The requests of the last read that have not been started, and when that was. The next read
    /// waits for them.
    unstarted: VecDeque<(NewRequest, Exchange)>,
    arrived: Instant,
    /// Recent gRPC request headers and their parsed form. Most clients send the same ones again.
    known_headers: VecDeque<(Rc<Head>, Rc<CallHeaders>)>,
    /// What this poll has left of [`CALLS_PER_POLL`].
    calls_left: usize,
    keepalive: Option<Keepalive>,
    alarm: Alarm,
    /// When the deadlines of the parked calls were last checked.
    expired: Instant,
    /// When the connection may report its load again.
    report_due: Instant,
    /// The core to which the connection moves once its calls have finished, and when it gives up.
    moving: Option<(usize, Instant)>,
    /// No move is attempted before this time, because the last one has timed out.
    stays_until: Instant,
    failed_moves: u32,
    /// Whether so much output is pending that the client is not read.
    is_backed_up: bool,
    /// How many of the core's open streams belong to this connection.
    streams: usize,
    /// How many more streams this connection may open before its limit is recomputed.
    available_streams: usize,
    stream_limit: StreamLimit,
    /// Whether a stream was rejected for lack of memory. Only the first rejection is logged.
    has_rejected: bool,
}

/// Aborts the connection's calls, whose tasks would otherwise wait forever.
impl Drop for Driver<'_> {
    fn drop(&mut self) {
        self.wire.parked.clear();
        for call in self.wire.streaming.suspended.take() {
            drop(CallMeter::resume(&self.front.config, call.options.method, call.began));
        }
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

impl Driver<'_> {
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        ticket: &mut Ticket,
    ) -> Poll<Result<Outcome, CloseReason>> {
        match ticket.stage(cx) {
            Stage::Serving => {}
            Stage::Draining => self.wire.with(Connection::leave),
            Stage::Closing => return Poll::Ready(Err(CloseReason::Shutdown)),
        }
        // This poll sends what it writes, so that must not wake it again.
        let waker = self.wire.sender.take();
        self.socket.reset_read_budget();
        self.calls_left = CALLS_PER_POLL;
        while self.calls_left > 0
            && let Poll::Ready(bytes) = self.wire.parked.poll_finish(cx)
        {
            self.spend(bytes);
        }
        let mut has_received = false;
        loop {
            if !self.unstarted.is_empty() {
                self.start_requests();
            }
            let is_sent = self.send(cx)?;
            if is_sent && self.wire.connection.borrow().is_shut_down() {
                return Poll::Ready(Ok(Outcome::Closed));
            }
            if let Some(moves) = self.try_move() {
                return Poll::Ready(Ok(moves));
            }
            let may_read = self.account();
            if !may_read || !self.unstarted.is_empty() || self.moving.is_some() {
                break;
            }
            match self.receive(cx)? {
                ReadOutcome::Nothing => break,
                ReadOutcome::Something => has_received = true,
                ReadOutcome::End => return Poll::Ready(Ok(Outcome::Closed)),
            }
        }
        if self.calls_left == 0 {
            cx.waker().wake_by_ref();
        }
        self.wire.sender.set(waker.or_else(|| Some(cx.waker().clone())));
        self.check_time(has_received, cx)?;
        Poll::Pending
    }

    /// Counts a call with a message of `bytes` against this poll.
    fn spend(&mut self, bytes: usize) {
        self.calls_left = self.calls_left.saturating_sub(1 + bytes / BYTES_PER_CALL);
    }

    /// Updates what the connection holds of the streams and of the memory. Returns false if its output
    /// is backed up.
    fn account(&mut self) -> bool {
        let mut connection = self.wire.connection.borrow_mut();
        let before = std::mem::replace(&mut self.streams, connection.open_streams());
        self.stream_limit.update(self.streams, self.front.config.limits.streams_max, self.origin);
        let owned = share(&self.origin.memory).set_streams(self.streams);
        self.available_streams =
            self.front.streams.change(before, self.streams, owned) - self.streams;
        let waiting_bytes = connection.output().len() + self.socket.output_bytes();
        let table_bytes = self.wire.parked.memory_bytes();
        let bytes = connection.memory_bytes() + table_bytes + self.socket.buffer_bytes();
        self.origin.footprint.report(self.streams, bytes);
        self.is_backed_up = waiting_bytes >= WAITING_BYTES_MAX;
        !self.is_backed_up
    }

    /// Does what is due, and sets the alarm for the rest. Any output wakes the task.
    fn check_time(&mut self, has_received: bool, cx: &mut Context<'_>) -> Result<(), CloseReason> {
        let now = if has_received { self.arrived } else { Instant::now() };
        if let Some(keepalive) = &mut self.keepalive {
            keepalive.check(&self.front.config.limits, self.wire, has_received, now)?;
        }
        // Checking the deadlines visits all calls, so it happens at most once per tick.
        let parked = &self.wire.parked;
        let calls_due = |expired: Instant| Some(parked.first_due.get()?.max(expired + TICK));
        if calls_due(self.expired).is_some_and(|due| due <= now) {
            parked.expire(now);
            self.expired = now;
        }
        if self.moving.is_some_and(|(_, due)| now >= due) {
            self.give_up_move(now);
            // This resumes reading.
            cx.waker().wake_by_ref();
        } else if now >= self.report_due && self.moving.is_none() {
            self.report_load(now);
            // This starts the move.
            cx.waker().wake_by_ref();
        }
        let move_due = self.moving.map(|(_, due)| due);
        let ping_due = self.keepalive.as_ref().map(|keepalive| keepalive.due);
        if let Some(due) = [calls_due(self.expired), move_due, ping_due].into_iter().flatten().min()
        {
            self.alarm.set(&self.front.clock, due, now, cx);
        }
        Ok(())
    }

    /// Reports the connection's load, and begins a move if it belongs on another core. It stays if
    /// a call is in progress that will not end soon, such as one that waits for a lock.
    fn report_load(&mut self, now: Instant) {
        self.report_due = now + PERIOD;
        let open = self.wire.connection.borrow().open_streams();
        let tasks = Rc::strong_count(&self.wire.recent_tasks.take()) - 1;
        let unary = self.wire.parked.len() + self.unstarted.len() + tasks;
        let can_move = now >= self.stays_until
            && !self.is_backed_up
            && self.wire.streaming.movable().is_some_and(|streaming| open == unary + streaming);
        let load = share(&self.origin.memory).take_spent();
        if let Some(core) = self.front.incoming.report(load, can_move, now) {
            let timeout = MOVE_TIMEOUT * (1 << self.failed_moves.min(MOVE_TIMEOUT_DOUBLINGS));
            self.moving = Some((core, now + timeout));
            self.wire.streaming.request_handovers();
        }
    }

    /// Ends a move once the unary calls have finished, and the others are suspended. Without a move,
    /// resumes the suspended calls.
    #[inline]
    fn try_move(&mut self) -> Option<Outcome> {
        let suspended = self.wire.streaming.suspended.borrow().len();
        if let Some((core, _)) = self.moving {
            let mut connection = self.wire.connection.borrow_mut();
            let has_calls = self.wire.parked.len() > 0 || !self.unstarted.is_empty();
            if has_calls || connection.open_streams() > suspended {
                return None;
            }
            if !self.front.incoming.is_stopping()
                && let Some(state) = connection.suspend()
            {
                let calls = self.wire.streaming.suspended.take();
                let owner = share(&self.origin.memory).moved_owner();
                return Some(Outcome::Moves(
                    core,
                    Box::new(MovedConnection { state, owner, calls }),
                ));
            }
            self.give_up_move(Instant::now());
        }
        if suspended > 0 {
            self.resume_calls();
        }
        None
    }

    fn give_up_move(&mut self, now: Instant) {
        self.moving = None;
        self.stays_until = now + MOVE_RETRY_DELAY * (1 << self.failed_moves);
        self.failed_moves = MOVE_RETRY_DOUBLINGS.min(self.failed_moves + 1);
        self.wire.streaming.withdraw_handovers();
    }

    #[cold]
    fn resume_calls(&self) {
        for call in self.wire.streaming.suspended.take() {
            // Charge the call's metadata in place of its headers, which are gone. The call was
            // already admitted, so it continues even if the charge fails.
            let held = self.origin.memory.hold_request(call.state.metadata_bytes());
            let exchange = Exchange::new(self.wire, call.stream, held.ok().flatten());
            calls::resume(self.front, self.origin, call, exchange);
        }
    }

    /// Flushes the output. Returns whether all of it was sent.
    fn send(&mut self, cx: &mut Context<'_>) -> Result<bool, CloseReason> {
        loop {
            if self.socket.poll_send(cx).map_err(CloseReason::Socket)?.is_pending() {
                self.wire.buffers.trim(self.wire.connection.borrow_mut().output(), &mut 0);
                return Ok(false);
            }
            let mut connection = self.wire.connection.borrow_mut();
            if connection.has_queued_data() {
                if self.origin.footprint.has_room(FULL_OUTPUT_BYTES) {
                    connection.limit_output(None);
                }
                connection.progress();
                connection.limit_output(Some(FIRST_OUTPUT_BYTES));
            }
            if connection.output().is_empty() {
                self.wire.buffers.give(std::mem::take(connection.output()));
                return Ok(true);
            }
            self.socket.add_output(connection.output());
        }
    }

    /// Reads from the socket once, and accepts or rejects the new requests.
    fn receive(&mut self, cx: &mut Context<'_>) -> Result<ReadOutcome, CloseReason> {
        let mut inbox = self.front.inbox.borrow_mut();
        let read = self.socket.poll_read_with(cx, |bytes| {
            self.arrived = self.front.received.get();
            self.wire.connection.borrow_mut().receive(self.arrived, bytes, &mut inbox)
        });
        match read.map_err(CloseReason::Socket)? {
            Poll::Pending => return Ok(ReadOutcome::Nothing),
            Poll::Ready(None) => return Ok(ReadOutcome::End),
            Poll::Ready(Some(received)) => received.map_err(CloseReason::Http2)?,
        }
        if !inbox.reset.is_empty() {
            for stream in inbox.reset.drain(..) {
                drop(self.wire.parked.take(stream));
            }
            // A call that is cancelled already must not use up the connection's streams.
            let connection = self.wire.connection.borrow();
            inbox.opened.retain(|request| connection.is_open(request.stream));
        }
        for request in inbox.opened.drain(..) {
            // A call keeps its headers, and copies some of them.
            let timeout_bytes = request.timeout.as_ref().map_or(0, |timeout| timeout.len());
            let head_bytes =
                2 * request.head.len_bytes() + FIELD_BYTES * request.head.field_count();
            let held = self.origin.memory.hold_request(head_bytes + timeout_bytes);
            let is_rejected = held.is_err() || self.available_streams == 0;
            let exchange = Exchange::new(self.wire, request.stream, held.ok().flatten());
            if is_rejected {
                self.reject(&request.head, &exchange);
                continue;
            }
            self.available_streams -= 1;
            self.unstarted.push_back((request, exchange));
        }
        Ok(ReadOutcome::Something)
    }

    fn start_requests(&mut self) {
        while self.calls_left > 0
            && let Some((request, exchange)) = self.unstarted.pop_front()
        {
            let mut decoded_bytes = 0;
            if let Some(headers) = self.call_headers(&request, &exchange) {
                let timeout = request.timeout.as_deref();
                decoded_bytes = calls::start(self.front, headers, timeout, self.arrived, exchange);
            }
            let timeout_bytes = request.timeout.map_or(0, |timeout| timeout.len());
            self.spend(decoded_bytes + request.head.len_bytes() + timeout_bytes);
        }
        if self.unstarted.is_empty() {
            self.unstarted.shrink_to(CALLS_PER_POLL);
        }
    }

    /// Like [`route_request`], but parses repeated headers only once.
    #[inline]
    fn call_headers(
        &mut self,
        request: &NewRequest,
        exchange: &Exchange,
    ) -> Option<Rc<CallHeaders>> {
        let known = self.known_headers.iter().find(|(head, _)| Rc::ptr_eq(head, &request.head));
        if let Some((_, headers)) = known {
            return Some(Rc::clone(headers));
        }
        self.spend(PARSING_BYTES);
        let headers = Rc::new(route_request(self.front, self.origin, request, exchange)?);
        if headers.may_be_reused && request.head.len_bytes() <= KNOWN_HEADERS_BYTES_MAX {
            self.known_headers.truncate(KNOWN_HEADERS_MAX - 1);
            self.known_headers.push_front((Rc::clone(&request.head), Rc::clone(&headers)));
        }
        Some(headers)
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
        let response = if request.get("content-type").is_some_and(grpc::is_grpc) {
            let rejection = grpc::rejected("200", &TOO_MANY_STREAMS);
            match grpc::identities(self.front, request) {
                Some((_, own)) => rejection.with(CLUSTER_METADATA, own.to_metadata()),
                None => rejection,
            }
        } else {
            Head::default().with(":status", "429")
        };
        exchange.reply(&response.into(), None, End::Last);
    }
}

struct Keepalive {
    /// When to send a ping or, if one is outstanding, when it times out.
    due: Instant,
    is_ping_outstanding: bool,
}

impl Keepalive {
    /// Returns `None` if keepalive pings are disabled.
    fn new(limits: &FrontLimits, now: Instant) -> Option<Keepalive> {
        if limits.keepalive_interval.is_zero() {
            return None;
        }
        Some(Keepalive { due: now + limits.keepalive_interval, is_ping_outstanding: false })
    }

    fn check(
        &mut self,
        limits: &FrontLimits,
        wire: &Wire,
        has_received: bool,
        now: Instant,
    ) -> Result<(), CloseReason> {
        if has_received {
            self.is_ping_outstanding = false;
            self.due = now + limits.keepalive_interval;
        } else if now >= self.due {
            if std::mem::replace(&mut self.is_ping_outstanding, true) {
                return Err(CloseReason::PingTimeout);
            }
            self.due = now + limits.keepalive_timeout;
            wire.with(Connection::ping);
        }
        Ok(())
    }
}

/// Returns the parsed headers of a valid gRPC call. Starts serving any other HTTP/2 request.
fn route_request(
    front: &Rc<Front>,
    origin: &Rc<ConnectionInfo>,
    request: &NewRequest,
    exchange: &Exchange,
) -> Option<CallHeaders> {
    let head = &request.head;
    let path = head.get(":path").and_then(|path| std::str::from_utf8(path).ok());
    let is_method = || path.is_some_and(|path| front.methods.contains_key(path));
    let rejection = match origin.offer {
        Protocols::All | Protocols::Grpc if head.get("content-type").is_some_and(grpc::is_grpc) => {
            match grpc::parse_headers(front, origin, head) {
                Ok(headers) => return Some(headers),
                Err(rejection) => rejection,
            }
        }
        Protocols::Grpc => grpc::wrong_content_type(head),
        Protocols::All if is_method() => grpc::wrong_content_type(head),
        _ => {
            let front = Rc::clone(front);
            let memory = &origin.memory;
            let origin = Rc::clone(origin);
            let response = async move |request| route::serve(&front, &origin, request).await;
            spawn(memory, exchange.clone().respond(request.clone(), response));
            return None;
        }
    };
    exchange.reply(&rejection.into(), None, End::Last);
    None
}
