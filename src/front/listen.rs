//! Accepts connections and gives each to the core that has the fewest; of several such cores, to the first.
//!
//! One thread for each listening socket calls `accept`. The alternative is SO_REUSEPORT, where the kernel chooses a core
//! by hash: with few connections it often gives several to one core and none to another. Here the distribution is even
//! from the second connection on, and clients that connect one after the other all get core 0, which has lane 0 and
//! whose caches are warm. TLS handshakes are done by separate threads before a core gets the connection.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::task::Poll;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use atomic_waker::AtomicWaker;

use super::Limits;
use super::listener::{Listener, Offer, Security};
use super::open::{Admission, Open};
use crate::tls::{self, Handshakes, Priority, Session};
use crate::turns::{Source, Visits};

/// When the process has no descriptors or memory left, `accept` is called again after this time, or as soon as a
/// connection closes.
const EXHAUSTED_WAIT: Duration = Duration::from_millis(250);

/// The threads that accept connections. Dropping it stops them.
#[derive(Debug)]
pub struct Acceptor {
    shared: Arc<Shared>,
    threads: Vec<(Arc<Listener>, JoinHandle<()>)>,
    /// `None` if no listener has TLS.
    handshakes: Option<Arc<Handshakes>>,
}

#[derive(Debug)]
struct Shared {
    /// Whether nothing is accepted yet.
    waits: Mutex<bool>,
    opened: Condvar,
    stopping: AtomicBool,
    cores: Vec<Arc<Handoff>>,
    open: Arc<Open>,
    /// Connections that need a handshake.
    visits: Mutex<Visits>,
}

/// Passes connections from the accepting threads to one core. `connections_max` bounds the queue.
#[derive(Debug, Default)]
struct Handoff {
    queue: Mutex<VecDeque<Connection>>,
    /// Open connections of this core, including those in the queue.
    open: Arc<AtomicUsize>,
    waker: AtomicWaker,
    ended: AtomicBool,
}

/// An accepted connection, for the core that serves it.
#[derive(Debug)]
pub struct Connection {
    pub(super) stream: TcpStream,
    /// The state of TLS; `None` without TLS.
    pub(super) session: Option<Box<Session>>,
    pub(super) offer: Offer,
    pub(super) admission: Admission,
}

impl Acceptor {
    /// Starts to accept from `listeners`. Returns an [`Incoming`] for each of `cores`. With `waits`, the connections
    /// stay in the backlogs of the sockets until [`Acceptor::begin`].
    ///
    /// # Errors
    /// When a thread cannot be started.
    ///
    /// # Panics
    /// A listener has TLS and `tls` is `None`: the accepting thread panics at its first connection.
    pub fn start(
        listeners: Vec<Listener>,
        tls: Option<tls::Server>,
        cores: usize,
        limits: &Limits,
        waits: bool,
    ) -> io::Result<(Acceptor, Vec<Incoming>)> {
        let shared = Arc::new(Shared {
            waits: Mutex::new(waits),
            opened: Condvar::new(),
            stopping: AtomicBool::new(false),
            cores: (0..cores).map(|_| Arc::default()).collect(),
            open: Open::new(limits.connections_max),
            visits: Mutex::default(),
        });
        let streams = Arc::default();
        let incoming = |core| Incoming {
            core: Arc::clone(core),
            open: Arc::clone(&shared.open),
            streams: Arc::clone(&streams),
        };
        let incoming = shared.cores.iter().map(incoming).collect();
        // Connections in handshakes are not closed for others, so they may not use all.
        let max = limits.handshakes_max.min(limits.connections_max / 2);
        let timeout = limits.handshake_timeout;
        let start = |server| Handshakes::start(server, timeout, max);
        let handshakes = tls.map(start).transpose()?.map(Arc::new);
        let mut acceptor = Acceptor { shared, threads: Vec::new(), handshakes };
        for listener in listeners {
            let listener = Arc::new(listener);
            let (socket, shared) = (Arc::clone(&listener), Arc::clone(&acceptor.shared));
            let handshakes = acceptor.handshakes.clone();
            let thread = std::thread::Builder::new()
                .name("accept".into())
                .spawn(move || shared.accept(&socket, handshakes.as_deref()))?;
            acceptor.threads.push((listener, thread));
        }
        Ok((acceptor, incoming))
    }

    /// Number of open connections of all cores.
    #[must_use]
    pub fn open(&self) -> usize {
        self.shared.open.count()
    }

    /// Begins to accept, if that had to wait.
    pub fn begin(&self) {
        *self.shared.waits.lock().expect("never poisoned") = false;
        self.shared.opened.notify_all();
    }

    /// Stops accepting. Each [`Incoming`] ends after the connections that are in its queue.
    pub fn stop(&mut self) {
        self.shared.stopping.store(true, Ordering::SeqCst);
        self.begin();
        for (listener, thread) in self.threads.drain(..) {
            listener.stop();
            thread.join().expect("an accepting thread has panicked");
        }
        self.handshakes = None;
        for core in &self.shared.cores {
            core.ended.store(true, Ordering::SeqCst);
            core.waker.wake();
        }
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    fn accept(&self, listener: &Listener, handshakes: Option<&Handshakes>) {
        let waits = self.waits.lock().expect("never poisoned");
        drop(self.opened.wait_while(waits, |waits| *waits).expect("never poisoned"));
        while !self.stopping.load(Ordering::SeqCst) {
            match listener.accept() {
                Ok(stream) => self.admit(stream, listener, handshakes),
                Err(error) if self.stopping.load(Ordering::SeqCst) => {
                    tracing::debug!(%error, "the listener is closed");
                }
                Err(error) => self.survive(&error),
            }
        }
    }

    /// Gives a connection to the core that has the fewest.
    fn admit(&self, stream: TcpStream, listener: &Listener, handshakes: Option<&Handshakes>) {
        let fewest = self.cores.iter().min_by_key(|core| core.open.load(Ordering::Relaxed));
        let core = Arc::clone(fewest.expect("there is a core"));
        let source = Source::from(stream.peer_addr().ok());
        let Some(admission) = self.open.admit(source, &core.open) else { return };
        let offer = listener.offer;
        let hand_on = move |stream, session| {
            let connection = Connection { stream, session, offer, admission };
            core.queue.lock().expect("never poisoned").push_back(connection);
            core.waker.wake();
        };
        if listener.security == Security::Plain {
            return hand_on(stream, None);
        }
        let or_plain = listener.security == Security::Either;
        let done = move |stream, outcome| match outcome {
            Ok(session) => hand_on(stream, session),
            Err(error) => reject(&stream, &error),
        };
        let mut visits = self.visits.lock().expect("never poisoned");
        let is_too_frequent = visits.is_too_frequent(source, Instant::now());
        drop(visits);
        let priority = if is_too_frequent { Priority::Low } else { Priority::Normal };
        handshakes.expect("there is TLS").accept(stream, priority, or_plain, Box::new(done));
    }

    fn survive(&self, error: &io::Error) {
        let exhausted = [libc::EMFILE, libc::ENFILE, libc::ENOBUFS, libc::ENOMEM];
        if error.raw_os_error().is_some_and(|code| exhausted.contains(&code)) {
            tracing::warn!(%error, "cannot accept a connection");
            if error.raw_os_error() == Some(libc::EMFILE) {
                self.open.yield_descriptors();
            }
            // `accept` would fail again at once, because the connection is still in the backlog.
            self.open.wait_for_close(EXHAUSTED_WAIT);
        }
        // All other errors are about one connection, which is closed already.
    }
}

/// The address of the client. A socket for both families reports an IPv4 client as `::ffff:10.0.0.1`; this undoes that.
pub(super) fn remote_address(stream: &TcpStream) -> Option<SocketAddr> {
    let address = stream.peer_addr().ok()?;
    Some(SocketAddr::new(address.ip().to_canonical(), address.port()))
}

/// Logs a failed TLS handshake, with etcd's message.
fn reject(stream: &TcpStream, error: &io::Error) {
    let remote_addr = remote_address(stream).map_or_else(String::new, |addr| addr.to_string());
    match error.kind() {
        // Usually a health check that only connects.
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
            tracing::debug!(remote_addr, %error, "rejected connection on client endpoint");
        }
        _ => tracing::warn!(remote_addr, %error, "rejected connection on client endpoint"),
    }
}

/// The connections of one core.
#[derive(Debug)]
pub struct Incoming {
    core: Arc<Handoff>,
    open: Arc<Open>,
    /// The open streams of all cores.
    pub(super) streams: Arc<AtomicUsize>,
}

impl Incoming {
    /// Whether this core has exactly one connection.
    pub(super) fn is_single(&self) -> bool {
        self.core.open.load(Ordering::Relaxed) == 1
    }

    /// Returns a function that closes silent connections, for a log that has no descriptor for its next segment.
    #[must_use]
    pub fn yield_descriptors(&self) -> Box<dyn Fn()> {
        let open = Arc::clone(&self.open);
        Box::new(move || open.yield_descriptors())
    }

    /// The next connection; `None` once the acceptor has stopped.
    pub async fn next(&self) -> Option<Connection> {
        poll_fn(|cx| {
            self.core.waker.register(cx.waker());
            let ended = self.core.ended.load(Ordering::SeqCst);
            match self.core.queue.lock().expect("never poisoned").pop_front() {
                Some(connection) => Poll::Ready(Some(connection)),
                None if ended => Poll::Ready(None),
                None => Poll::Pending,
            }
        })
        .await
    }
}
