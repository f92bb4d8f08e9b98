//! Accepts connections, and passes each to the core that [`Placement`] picks.
//!
//! Each listening socket has a thread that calls `accept`. The alternative, SO_REUSEPORT, picks a
//! core by hash, which with few connections often gives one core several and another none. TLS
//! handshakes run on separate threads before a core gets the connection.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Poll;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use atomic_waker::AtomicWaker;
use cored_api::shares::{Budget, MemberShares};
use cored_net::fair_queue::{ClientAddress, ConnectionRate};
use cored_net::tls::{self, Handshakes, Priority};
use parking_lot::Mutex;

use super::FrontLimits;
use super::connection_limit::{Admission, ConnectionTracker};
use super::eviction::ClientMemory;
use super::http2::MovedConnection;
use super::listener::{Listener, Protocols, Security};
use super::placement::Placement;
use super::socket::{SocketParts, UNSENT_BYTES_MAX};

/// When the process runs out of descriptors or memory, `accept` is retried after this delay, or as
/// soon as a connection closes.
const EXHAUSTED_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Owns the accepting threads, and stops them on drop.
pub struct Acceptor {
    shared: Arc<Shared>,
    threads: Vec<(Arc<Listener>, JoinHandle<()>)>,
    /// `None` if no listener uses TLS.
    handshakes: Option<Arc<Handshakes>>,
}

struct Shared {
    stopping: AtomicBool,
    cores: Vec<Handoff>,
    placement: Placement,
    open: Arc<ConnectionTracker>,
    /// Connection rates by address, used to prioritize TLS handshakes.
    visits: Mutex<ConnectionRate>,
    /// See [`FrontLimits::receive_buffer_bytes`].
    receive_buffer_bytes: Option<usize>,
}

/// Passes connections from other threads to one core. `connections_max` bounds the queue.
#[derive(Default)]
struct Handoff {
    queue: Mutex<VecDeque<Connection>>,
    waker: AtomicWaker,
    ended: AtomicBool,
}

/// An accepted connection on its way to a core.
pub struct Connection {
    pub(super) socket: SocketParts,
    /// Set if another core has served it.
    pub(super) http2: Option<Box<MovedConnection>>,
    pub(super) offer: Protocols,
    pub(super) admission: Admission,
}

impl Acceptor {
    /// Returns an acceptor without listeners, and an [`Incoming`] per core. The caller keeps `in_use`
    /// at the number of cores that should serve connections, from 1 to `cores`.
    pub fn start(
        tls: Option<tls::Server>,
        cores: usize,
        in_use: Arc<AtomicUsize>,
        limits: &FrontLimits,
    ) -> io::Result<(Acceptor, Vec<Incoming>)> {
        let shared = Arc::new(Shared {
            stopping: AtomicBool::new(false),
            cores: (0..cores).map(|_| Handoff::default()).collect(),
            placement: Placement::new(cores, in_use),
            open: ConnectionTracker::new(limits.connections_max),
            visits: Mutex::default(),
            receive_buffer_bytes: limits.receive_buffer_bytes,
        });
        let streams = Arc::default();
        let shares = MemberShares::new(limits.pools, cores);
        let incoming = |(core, memory)| Incoming {
            core,
            memory,
            shared: Arc::clone(&shared),
            streams: Arc::clone(&streams),
            shares: Arc::clone(&shares),
        };
        let incoming =
            ClientMemory::for_cores(cores).into_iter().enumerate().map(incoming).collect();
        // Connections in a handshake are never evicted, so they must not take all the slots.
        let max = limits.handshakes_max.min(limits.connections_max / 2);
        let timeout = limits.handshake_timeout;
        let start = |server| Handshakes::start(server, timeout, max);
        let handshakes = tls.map(start).transpose()?.map(Arc::new);
        Ok((Acceptor { shared, threads: Vec::new(), handshakes }, incoming))
    }

    /// Starts a thread that accepts from each listener. Fails if a thread cannot be started.
    ///
    /// If a listener uses TLS but the acceptor has none, its thread panics on the first connection.
    pub fn accept_from(&mut self, listeners: Vec<Listener>) -> io::Result<()> {
        for listener in listeners {
            let listener = Arc::new(listener);
            let socket = Arc::clone(&listener);
            let shared = Arc::clone(&self.shared);
            let handshakes = self.handshakes.clone();
            let thread = std::thread::Builder::new()
                .name("accept".into())
                .spawn(move || shared.accept(&socket, handshakes.as_deref()))?;
            self.threads.push((listener, thread));
        }
        Ok(())
    }

    pub fn open(&self) -> usize {
        self.shared.open.count()
    }

    /// Stops accepting. Each [`Incoming`] finishes once its queue is drained.
    pub fn stop(&mut self) {
        self.shared.stopping.store(true, Ordering::SeqCst);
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
    fn accept(self: &Arc<Self>, listener: &Listener, handshakes: Option<&Handshakes>) {
        while !self.stopping.load(Ordering::SeqCst) {
            match listener.accept() {
                Ok(stream) => self.admit(stream, listener, handshakes),
                Err(error) if self.stopping.load(Ordering::SeqCst) => {
                    tracing::debug!(%error, "the listener is closed");
                }
                Err(error) => self.handle_accept_error(&error),
            }
        }
    }

    fn pass(&self, core: usize, connection: Connection) {
        self.cores[core].queue.lock().push_back(connection);
        self.cores[core].waker.wake();
    }

    fn admit(
        self: &Arc<Self>,
        stream: TcpStream,
        listener: &Listener,
        handshakes: Option<&Handshakes>,
    ) {
        let core = self.placement.for_new();
        let address = ClientAddress::from(stream.peer_addr().ok());
        let Some(admission) = self.open.admit(address, &self.placement.open[core]) else { return };
        self.limit_kernel_buffers(&stream);
        let shared = Arc::clone(self);
        let offer = listener.offer;
        let hand_off = move |stream, session| {
            let socket = SocketParts::new(stream, session);
            shared.pass(core, Connection { socket, http2: None, offer, admission });
        };
        if listener.security == Security::Plain {
            return hand_off(stream, None);
        }
        let or_plain = listener.security == Security::Either;
        let done = move |stream, outcome| match outcome {
            Ok(session) => hand_off(stream, session),
            Err(error) => reject(&stream, &error),
        };
        let mut visits = self.visits.lock();
        let is_too_frequent = visits.is_too_frequent(address, Instant::now());
        drop(visits);
        let priority = if is_too_frequent { Priority::Low } else { Priority::Normal };
        handshakes.expect("there is TLS").accept(stream, priority, or_plain, Box::new(done));
    }

    /// A cgroup is charged for its sockets, each of which could otherwise take several MiB.
    fn limit_kernel_buffers(&self, stream: &TcpStream) {
        let socket = socket2::SockRef::from(stream);
        // Unix sockets and gVisor lack this option. Their send queues are still measured.
        let _ = socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX as u32);
        if let Some(bytes) = self.receive_buffer_bytes
            // The kernel doubles the value.
            && let Err(error) = socket.set_recv_buffer_size(bytes / 2)
        {
            tracing::warn!(%error, "cannot limit the receive buffer of a connection");
        }
    }

    fn handle_accept_error(&self, error: &io::Error) {
        let exhausted = [libc::EMFILE, libc::ENFILE, libc::ENOBUFS, libc::ENOMEM];
        if error.raw_os_error().is_some_and(|code| exhausted.contains(&code)) {
            tracing::warn!(%error, "cannot accept a connection");
            if error.raw_os_error() == Some(libc::EMFILE) {
                self.open.yield_descriptors();
            }
            // `accept` would fail again immediately, because the connection is still in the
            // backlog.
            self.open.wait_for_close(EXHAUSTED_RETRY_DELAY);
        }
        // Any other error concerns a single connection, which is already closed.
    }
}

/// The client's address. Undoes the `::ffff:10.0.0.1` mapping that a dual-stack socket applies to
/// IPv4 clients.
pub(super) fn remote_address(stream: &TcpStream) -> Option<SocketAddr> {
    let address = stream.peer_addr().ok()?;
    Some(SocketAddr::new(address.ip().to_canonical(), address.port()))
}

/// Whether both ends have loopback addresses. The client's alone does not show that it is local:
/// Istio's sidecar passes on other machines' requests from `127.0.0.6` to the pod's address.
pub(super) fn is_loopback(stream: &TcpStream) -> bool {
    let is_loopback = |address: SocketAddr| address.ip().to_canonical().is_loopback();
    stream.local_addr().is_ok_and(is_loopback) && stream.peer_addr().is_ok_and(is_loopback)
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

/// One core's queue of new connections.
pub struct Incoming {
    core: usize,
    shared: Arc<Shared>,
    memory: ClientMemory,
    /// Open streams across all cores.
    pub(super) streams: Arc<AtomicUsize>,
    pub(super) shares: Arc<MemberShares>,
}

impl Incoming {
    /// See [`Placement::for_http1`].
    pub(super) fn core_for_http1(&self) -> Option<usize> {
        let core = self.shared.placement.for_http1(self.core)?;
        if self.is_stopping() { None } else { Some(core) }
    }

    /// See [`Placement::report`].
    pub(super) fn report(&self, load: Duration, can_move: bool, now: Instant) -> Option<usize> {
        self.shared.placement.report(self.core, load, can_move, now)
    }

    /// A core that has begun to stop takes no further connection.
    pub(super) fn is_stopping(&self) -> bool {
        self.shared.stopping.load(Ordering::SeqCst)
    }

    /// Counts a connection for the core to which it will be [passed](Incoming::pass).
    pub(super) fn reassign(&self, admission: Admission, core: usize) -> Admission {
        admission.move_to(&self.shared.placement.open[core])
    }

    pub(super) fn pass(&self, core: usize, connection: Connection) {
        self.shared.pass(core, connection);
    }

    /// Returns a callback that closes idle connections to free file descriptors. It is called when
    /// the WAL cannot open its next segment for lack of one.
    pub fn yield_descriptors(&self) -> Box<dyn Fn()> {
        let open = Arc::clone(&self.shared.open);
        Box::new(move || open.yield_descriptors())
    }

    /// Returns a callback for the time that this core's engine has taken since the last call. A busy
    /// engine's core gets fewer connections.
    pub fn report_engine_time(&self) -> Box<dyn Fn(Duration)> {
        let shared = Arc::clone(&self.shared);
        let core = self.core;
        Box::new(move |load| shared.placement.report_engine(core, load, Instant::now()))
    }

    /// Returns the handle that closes this core's largest connections.
    pub fn client_memory(&self) -> ClientMemory {
        self.memory.clone()
    }

    /// The member's budget for connections. Its holder must enforce it, with
    /// [`Incoming::client_memory`].
    pub fn connections_budget(&self) -> Budget {
        self.shares.budgets.connections.clone()
    }

    /// Returns the next connection, or `None` once the acceptor has stopped.
    pub async fn next(&self) -> Option<Connection> {
        let handoff = &self.shared.cores[self.core];
        poll_fn(|cx| {
            handoff.waker.register(cx.waker());
            let ended = handoff.ended.load(Ordering::SeqCst);
            match handoff.queue.lock().pop_front() {
                Some(connection) => Poll::Ready(Some(connection)),
                None if ended => Poll::Ready(None),
                None => Poll::Pending,
            }
        })
        .await
    }
}
