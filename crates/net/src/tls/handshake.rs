//! Server-side TLS handshakes. A handshake is CPU-heavy and waits on the client, so a few dedicated
//! threads each multiplex many of them, and hand a connection back once its handshake has finished.
//!
//! A handshake waits either for its client or, once the client has sent something, for the CPU:
//!
//! ```text
//! accepted ─▶ waiting for the client ◀──▶ waiting for the CPU ─▶ done
//! ```
//!
//! Handshakes are grouped by client (that is, by IP address), and clients get the CPU
//! round-robin. When either queue is full, the client with the most handshakes in it has one
//! aborted: the oldest if they are waiting for the client, the latest if for the CPU. A client that
//! starts many handshakes therefore delays only itself. Clients that connect too often go to a
//! separate low-priority thread.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{self, ErrorKind};
use std::net::TcpStream;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender, TryRecvError, TrySendError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Registry, Token, Waker};
use rustls::ServerConnection;

use super::fault::with_fault;
use super::{Server, Session};
use crate::fair_queue::{ClientAddress, FairQueue};

const THREADS: usize = 2;

/// The threads' nice values, for normal and low priority. Connected clients come first, but
/// handshakes must still finish within a few seconds on a busy machine.
const NICENESS: i32 = 5;
const LOW_NICENESS: i32 = 10;

/// The first byte of a TLS connection. No HTTP request starts with it.
const HANDSHAKE_RECORD: u8 = 22;

const WAKE: Token = Token(usize::MAX);

const TIMED_OUT: &str = "the handshake timed out";
const TOO_MANY: &str = "too many pending handshakes";

/// Receives the connection with its TLS session (`None` for plaintext) or the handshake error. It
/// is never called if the threads stop before the handshake finishes.
pub type HandshakeCallback = Box<dyn FnOnce(TcpStream, io::Result<Option<Box<Session>>>) + Send>;

/// A handshake's priority when CPU time is scarce.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// For members, and for clients that connect at a normal rate.
    Normal,
    Low,
}

/// The handshake threads. Dropping this stops them and aborts all pending handshakes.
#[derive(Debug)]
pub struct Handshakes {
    /// The last one handles low-priority handshakes.
    workers: Vec<Worker>,
    next: AtomicUsize,
}

#[derive(Debug)]
struct Worker {
    /// Set to `None` to stop the thread.
    inbox: Option<SyncSender<AcceptedConnection>>,
    waker: Waker,
    thread: Option<JoinHandle<()>>,
}

impl Handshakes {
    /// Starts the threads. A handshake fails after `timeout`. At most `max` connections can be
    /// pending, each with up to 64 KiB of received data.
    pub fn start(server: Server, timeout: Duration, max: usize) -> io::Result<Handshakes> {
        let server = Arc::new(server);
        // Divide `max` among all queues. A thread has three: its inbox, `silent` and `ready`.
        let waiting_max = max.div_ceil(3 * (THREADS + 1));
        let worker = |number| {
            let niceness = if number < THREADS { NICENESS } else { LOW_NICENESS };
            Worker::start(Arc::clone(&server), niceness, timeout, waiting_max)
        };
        let workers = (0..=THREADS).map(worker).collect::<io::Result<_>>()?;
        Ok(Handshakes { workers, next: AtomicUsize::new(0) })
    }

    /// Starts the handshake of an accepted connection. With `or_plain`, a connection that does not
    /// start with TLS is returned as plaintext.
    pub fn accept(
        &self,
        stream: TcpStream,
        priority: Priority,
        or_plain: bool,
        done: HandshakeCallback,
    ) {
        let accepted = AcceptedConnection { stream, or_plain, connection: None, done };
        let number = match priority {
            Priority::Normal => self.next.fetch_add(1, Ordering::Relaxed) % THREADS,
            Priority::Low => THREADS,
        };
        let worker = &self.workers[number];
        let inbox = worker.inbox.as_ref().expect("`None` only when dropped");
        let sent = match priority {
            Priority::Normal => inbox.send(accepted).map_err(TrySendError::from),
            // Do not block on the low-priority thread's inbox: it may be starved of CPU.
            Priority::Low => inbox.try_send(accepted),
        };
        match sent {
            Ok(()) => worker.wake(),
            Err(TrySendError::Full(accepted)) => accepted.fail(TOO_MANY),
            Err(TrySendError::Disconnected(_)) => unreachable!("the thread still runs"),
        }
    }
}

impl Worker {
    fn start(
        server: Arc<Server>,
        niceness: i32,
        timeout: Duration,
        waiting_max: usize,
    ) -> io::Result<Worker> {
        let poll = Poll::new()?;
        let waker = Waker::new(poll.registry(), WAKE)?;
        let (inbox, received) = mpsc::sync_channel(waiting_max);
        let thread = std::thread::Builder::new().name("handshakes".into()).spawn(move || {
            // On Linux this affects only this thread. On failure it just keeps normal priority.
            let _ = rustix::process::setpriority_process(None, niceness);
            let waiting = HandshakeQueues {
                server: &server,
                timeout,
                waiting_max,
                next: 0,
                silent: BTreeMap::new(),
                silent_by_client: FairQueue::default(),
                ready: FairQueue::default(),
            };
            work(poll, &received, waiting);
        })?;
        Ok(Worker { inbox: Some(inbox), waker, thread: Some(thread) })
    }

    fn wake(&self) {
        self.waker.wake().expect("an eventfd accepts a wakeup");
    }
}

impl Drop for Handshakes {
    fn drop(&mut self) {
        for worker in &mut self.workers {
            worker.inbox = None;
            worker.wake();
            let thread = worker.thread.take().expect("joined only once");
            thread.join().expect("a handshake has panicked");
        }
    }
}

struct AcceptedConnection {
    stream: TcpStream,
    or_plain: bool,
    /// `None` until the client has sent something.
    connection: Option<Box<ServerConnection>>,
    done: HandshakeCallback,
}

struct Handshake {
    accepted: AcceptedConnection,
    client: ClientAddress,
    deadline: Instant,
}

/// One thread's pending handshakes, keyed in accept order.
struct HandshakeQueues<'a> {
    server: &'a Server,
    timeout: Duration,
    waiting_max: usize,
    next: usize,
    /// Handshakes waiting for their client.
    silent: BTreeMap<usize, Handshake>,
    /// The keys of `silent` by client.
    silent_by_client: FairQueue<ClientAddress, Reverse<usize>, ()>,
    /// Handshakes waiting for the CPU.
    ready: FairQueue<ClientAddress, usize, Handshake>,
}

fn work(mut poll: Poll, inbox: &Receiver<AcceptedConnection>, mut waiting: HandshakeQueues<'_>) {
    let mut events = Events::with_capacity(256);
    loop {
        match poll.poll(&mut events, waiting.poll_timeout()) {
            Err(error) if error.kind() != ErrorKind::Interrupted => panic!("epoll fails: {error}"),
            _ => {}
        }
        for event in &events {
            if event.token() != WAKE {
                waiting.client_is_ready(event.token().0, event.is_readable());
                continue;
            }
            loop {
                match inbox.try_recv() {
                    Ok(accepted) => waiting.add(accepted, poll.registry()),
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => return,
                }
            }
        }
        waiting.fail_expired();
        waiting.advance(poll.registry());
    }
}

impl HandshakeQueues<'_> {
    fn poll_timeout(&self) -> Option<Duration> {
        if !self.ready.is_empty() {
            return Some(Duration::ZERO);
        }
        let (_, oldest) = self.silent.first_key_value()?;
        Some(oldest.deadline.saturating_duration_since(Instant::now()))
    }

    /// Registers the socket with epoll, and queues the handshake to wait for the client.
    fn add(&mut self, accepted: AcceptedConnection, registry: &Registry) {
        let key = self.next;
        let deadline = Instant::now() + self.timeout;
        self.next += 1;
        let both = Interest::READABLE | Interest::WRITABLE;
        let fd = accepted.stream.as_raw_fd();
        let watched = accepted
            .stream
            .set_nonblocking(true)
            .and_then(|()| registry.register(&mut SourceFd(&fd), Token(key), both));
        let client = accepted.stream.peer_addr().ok().into();
        match watched {
            Ok(()) => self.wait_for_client(key, Handshake { accepted, client, deadline }),
            Err(error) => (accepted.done)(accepted.stream, Err(error)),
        }
    }

    fn wait_for_client(&mut self, key: usize, handshake: Handshake) {
        self.silent_by_client.add(&[handshake.client], Reverse(key), ());
        self.silent.insert(key, handshake);
        if self.silent.len() > self.waiting_max
            && let Some((Reverse(key), ())) = self.silent_by_client.take_excess()
            && let Some(handshake) = self.silent.remove(&key)
        {
            handshake.accepted.fail(TOO_MANY);
        }
    }

    /// Queues a handshake for the CPU after its socket became writable or readable (`has_sent`).
    fn client_is_ready(&mut self, key: usize, has_sent: bool) {
        // The handshake may have finished since the event, or already be queued for the CPU.
        let Entry::Occupied(handshake) = self.silent.entry(key) else { return };
        if !has_sent && handshake.get().accepted.connection.is_none() {
            return;
        }
        let handshake = handshake.remove();
        self.silent_by_client.remove(&[handshake.client], Reverse(key));
        self.ready.add(&[handshake.client], key, handshake);
        if self.ready.len() > self.waiting_max
            && let Some((_, handshake)) = self.ready.take_excess()
        {
            handshake.accepted.fail(TOO_MANY);
        }
    }

    fn advance(&mut self, registry: &Registry) {
        let Some((key, mut handshake)) = self.ready.take_next() else { return };
        if handshake.deadline <= Instant::now() {
            return handshake.accepted.fail(TIMED_OUT);
        }
        let outcome = match with_fault(|| handshake.accepted.advance(self.server)) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                return self.wait_for_client(key, handshake);
            }
            outcome => outcome,
        };
        let AcceptedConnection { stream, done, .. } = handshake.accepted;
        let outcome = outcome.and_then(|session| {
            registry.deregister(&mut SourceFd(&stream.as_raw_fd()))?;
            stream.set_nonblocking(false)?;
            Ok(session)
        });
        done(stream, outcome);
    }

    fn fail_expired(&mut self) {
        let now = Instant::now();
        while let Some(oldest) = self.silent.first_entry()
            && oldest.get().deadline <= now
        {
            let (key, handshake) = oldest.remove_entry();
            self.silent_by_client.remove(&[handshake.client], Reverse(key));
            handshake.accepted.fail(TIMED_OUT);
        }
    }
}

impl AcceptedConnection {
    fn fail(self, why: &str) {
        (self.done)(self.stream, Err(io::Error::new(ErrorKind::TimedOut, why)));
    }

    /// Advances the handshake. Fails with `WouldBlock` if it must wait for the client.
    fn advance(&mut self, server: &Server) -> io::Result<Option<Box<Session>>> {
        if self.connection.is_none() {
            let mut first = [0];
            if self.stream.peek(&mut first)? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            if self.or_plain && first[0] != HANDSHAKE_RECORD {
                return Ok(None);
            }
            let connection = server.accept().map_err(io::Error::other)?;
            self.connection = Some(Box::new(connection));
        }
        let connection = self.connection.as_mut().expect("just accepted");
        while connection.is_handshaking() || connection.wants_write() {
            connection.complete_io(&mut &self.stream)?;
        }
        let name = server.identify(connection).map_err(io::Error::other)?;
        let connection = self.connection.take().expect("just used");
        let mut session = Box::new(Session::new((*connection).into(), name));
        session.watch_revocations(server.settings());
        Ok(Some(session))
    }
}
