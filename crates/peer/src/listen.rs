//! Accepts connections from peers.
//!
//! Each listening socket has a thread. Each new connection gets another, which exchanges hellos and
//! hands the connection to a core. With TLS, [`Handshakes`] runs first. It prioritizes members'
//! addresses, so that strangers can neither delay nor abort their handshakes.
//!
//! Anyone can connect, so every stage is bounded. The times grow with the election timeout:
//!
//! ```text
//! TLS handshake   5 s    HANDSHAKES_MAX; beyond that, evicts one from the busiest address
//! hellos          2 s    GREETING_MAX; likewise
//! checkpoint      20 s without progress    COPIES_MAX; likewise, from the busiest member
//! messages        two connections per peer core, up to CORES_MAX; a new one replaces the old
//! fallback        one connection per peer; likewise
//! ```

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use cored_conditions::{Finding, Kind, of_member};
use cored_handshake::{self as handshake, Hello};
use cored_net::fair_queue::ClientAddress;
use cored_net::tls::{self, Handshakes, Priority, Session};
use cored_store::format_version::Release;
use socket2::SockRef;

use super::checkpoint::CheckpointServer;
use super::connection_limit::{ConnectionLimit, ConnectionSlot};
use super::error::{Cause, Error};
use super::events::EventQueues;
use super::join;
use super::member_list::MemberList;
use super::socket::Connection;

const GREETING_MAX: usize = 64;

/// Maximum number of concurrent checkpoint transfers. A peer needs only one.
const COPIES_MAX: usize = 16;

const HANDSHAKES_MAX: usize = 512;

/// Delay before accepting again after running out of file descriptors, memory or threads.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Placeholder member ID until the hello has arrived.
const UNKNOWN: u64 = 0;

/// [`Acceptor::last_errors`] is cleared when it reaches this size.
const LAST_ERRORS_MAX: usize = 1000;

/// Upper bound on the file descriptors used by connections not yet handed to a core. A connection
/// with a thread needs two. A transfer is also registered, and has an open checkpoint file.
pub(super) fn files_max(listeners: &[Listener]) -> usize {
    if listeners.is_empty() {
        return 0;
    }
    let secure = listeners.iter().filter(|listener| listener.tls.is_some()).count();
    secure * HANDSHAKES_MAX + 2 * GREETING_MAX + 4 * COPIES_MAX
}

/// A socket that accepts peer connections.
#[derive(Debug)]
pub struct Listener {
    /// Already bound and listening.
    pub socket: TcpListener,
    /// `None` for plaintext.
    pub tls: Option<tls::Server>,
}

/// Who gets the connections.
pub(super) enum Service {
    Member { events: Arc<EventQueues>, checkpoints: CheckpointServer },
    Applicant(ApplicantServer),
}

/// Serves any connection to an applicant, given the hello that has arrived on it.
pub(super) type ApplicantServer =
    Box<dyn Fn(Connection, &Hello) -> Result<(), Error> + Send + Sync>;

pub(super) struct Acceptor {
    list: Arc<MemberList>,
    sockets: Vec<TcpListener>,
    service: Service,
    is_closed: AtomicBool,
    greeting: Arc<ConnectionLimit<ClientAddress>>,
    /// Checkpoint transfers, by requesting member ID.
    copies: Arc<ConnectionLimit<u64>>,
    /// The last error logged per address and member, to suppress duplicates.
    last_errors: Mutex<HashMap<(IpAddr, u64), String>>,
}

impl Acceptor {
    pub(super) fn start(
        list: &Arc<MemberList>,
        listeners: Vec<Listener>,
        service: Service,
    ) -> io::Result<Arc<Acceptor>> {
        let (sockets, servers): (Vec<_>, Vec<_>) =
            listeners.into_iter().map(|Listener { socket, tls }| (socket, tls)).unzip();
        let listening = Arc::new(Acceptor {
            list: Arc::clone(list),
            sockets,
            service,
            is_closed: AtomicBool::new(false),
            greeting: ConnectionLimit::new(GREETING_MAX),
            copies: ConnectionLimit::new(COPIES_MAX),
            last_errors: Mutex::default(),
        });
        for (number, server) in servers.into_iter().enumerate() {
            let timeout = Duration::from_millis(list.timeouts.handshake_ms);
            let start = |server| Handshakes::start(server, timeout, HANDSHAKES_MAX);
            let handshakes = server.map(start).transpose()?;
            let listening = Arc::clone(&listening);
            let accept = move || listening.accept(number, handshakes.as_ref());
            thread::Builder::new().name("accept-peers".into()).spawn(accept)?;
        }
        Ok(listening)
    }

    /// Stops listening, so that peers notice this member is shutting down.
    pub(super) fn close(&self) {
        if !self.is_closed.swap(true, SeqCst) {
            for socket in &self.sockets {
                // This also interrupts a blocked `accept`. It cannot fail on a listening socket.
                let _ = SockRef::from(socket).shutdown(Shutdown::Read);
            }
        }
    }

    pub(super) fn is_sending_checkpoint(&self, member: u64) -> bool {
        self.copies.contains(member)
    }

    /// Accepts connections until the socket is closed, which also aborts pending handshakes.
    fn accept(self: &Arc<Acceptor>, number: usize, handshakes: Option<&Handshakes>) {
        loop {
            let accepted = self.sockets[number].accept();
            if self.is_closed.load(SeqCst) {
                return;
            }
            // A dual-stack socket reports an IPv4 peer as `::ffff:10.0.0.1`.
            let canonical =
                |from: SocketAddr| SocketAddr::new(from.ip().to_canonical(), from.port());
            let accepted = accepted.map(|(socket, from)| (socket, canonical(from)));
            let started = match (accepted, handshakes) {
                (Ok((socket, from)), None) => self.start_greeting(socket, None, from),
                (Ok((socket, from)), Some(handshakes)) => {
                    let listening = Arc::clone(self);
                    let done = move |socket, outcome| listening.secured(socket, outcome, from);
                    let is_member = self.list.is_address(from.ip());
                    let priority = if is_member { Priority::Normal } else { Priority::Low };
                    handshakes.accept(socket, priority, false, Box::new(done));
                    Ok(())
                }
                (Err(error), _) => Err(error),
            };
            if let Err(error) = started {
                warn_of_exhaustion(&error);
                thread::sleep(ACCEPT_RETRY_DELAY);
            }
        }
    }

    /// Continues after the TLS handshake.
    fn secured(
        self: &Arc<Acceptor>,
        socket: TcpStream,
        outcome: io::Result<Option<Box<Session>>>,
        from: SocketAddr,
    ) {
        match outcome.map(|session| self.start_greeting(socket, session, from)) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => warn_of_exhaustion(&error),
            Err(error) => self.log_outcome(from.ip(), UNKNOWN, Some(error.into())),
        }
    }

    fn start_greeting(
        self: &Arc<Acceptor>,
        socket: TcpStream,
        session: Option<Box<Session>>,
        from: SocketAddr,
    ) -> io::Result<()> {
        let place = self.greeting.add(from.ip().into(), &socket)?;
        let listening = Arc::clone(self);
        let greet = move || {
            let mut member = UNKNOWN;
            let greeted = listening.greet(socket, session, place, &mut member);
            listening.log_outcome(from.ip(), member, greeted.err());
        };
        thread::Builder::new().name("greet-peer".into()).spawn(greet).map(drop)
    }

    /// Serves the hello with which a peer has taken this member's fallback connection.
    pub(super) fn accept_on_fallback(&self, connection: Connection, theirs: Hello) {
        if !self.is_closed.load(SeqCst)
            && let Ok(from) = connection.tcp.peer_addr()
        {
            let mut member = UNKNOWN;
            let served = self.serve(connection, theirs, None, &mut member);
            self.log_outcome(from.ip().to_canonical(), member, served.err());
        }
    }

    fn greet(
        &self,
        socket: TcpStream,
        session: Option<Box<Session>>,
        place: ConnectionSlot<ClientAddress>,
        member: &mut u64,
    ) -> Result<(), Error> {
        let mut connection = Connection::new(socket, session, self.list.timeouts)?;
        let theirs = connection.receive_hello()?;
        self.serve(connection, theirs, Some(place), member)
    }

    /// Replies to a hello, and hands the connection to whoever needs it. Sets `member` to the peer's ID.
    fn serve(
        &self,
        mut connection: Connection,
        theirs: Hello,
        place: Option<ConnectionSlot<ClientAddress>>,
        member: &mut u64,
    ) -> Result<(), Error> {
        let (events, checkpoints) = match &self.service {
            Service::Member { events, checkpoints } => (events, checkpoints),
            Service::Applicant(serve) => return serve(connection, &theirs),
        };
        if matches!(theirs.kind, handshake::Kind::Join | handshake::Kind::Init) {
            let greeter = self.list.greeter().clone();
            return join::respond(connection, &greeter, &theirs);
        }
        *member = theirs.from;
        let greeting = self.list.greeter().accept(theirs);
        connection.send_hello(&greeting.own)?;
        let exchanged = self.list.follow_up(&mut connection, &greeting, events);
        greeting.checked.inspect_err(|rejection| self.list.note_rejection(*rejection))?;
        exchanged?;
        // It may have been removed since the verdict.
        let Some(peer) = self.list.peer(theirs.from) else { return Ok(()) };
        if theirs.kind == handshake::Kind::Checkpoint {
            peer.register(&mut connection)?;
            let _place = self.copies.add(theirs.from, &connection.tcp)?;
            drop(place);
            let release = Release::from_number(theirs.latest);
            return Ok(checkpoints(connection.for_copy()?, release)?);
        }
        if theirs.kind == handshake::Kind::Fallback {
            drop(place);
            peer.register(&mut connection)?;
            peer.fallback.keep(connection);
            return Ok(());
        }
        let handshake::Kind::Core(core) = theirs.kind else { return Err(Error::NotAHello) };
        connection.prepare_for_core()?;
        // From here on, the connection must not be evicted to make room for others.
        drop(place);
        let mut latest = peer.session();
        let known = latest.replace(theirs.session);
        if known.is_some_and(|session| session != theirs.session) {
            // The peer has restarted, so requests sent to it earlier are lost.
            events.disconnected(theirs.from, Cause::Exit);
        }
        events.accepted(theirs.from, core, connection);
        Ok(())
    }

    fn log_outcome(&self, address: IpAddr, member: u64, error: Option<Error>) {
        let mut last_errors = self.last_errors.lock().unwrap_or_else(PoisonError::into_inner);
        let from = (address, member);
        let Some(error) = error else {
            last_errors.remove(&from);
            last_errors.remove(&(address, UNKNOWN));
            return;
        };
        if let Error::Io(error) = &error
            && !is_rejection(error)
        {
            // Not a warning, because port scans and health checks look like this.
            tracing::debug!(%address, %error, "a connection closed before its hello");
            return;
        }
        let text = error.to_string();
        // Only this side knows why TLS has failed. A stranger must not be able to raise a condition.
        if matches!(error, Error::Io(_)) && self.list.is_address(address) {
            let cause =
                format!("{} rejects a connection from {address}: {text}", of_member().member());
            of_member().note(Finding::about(Kind::PeerRejected, address.to_string(), cause));
        }
        if last_errors.get(&from) != Some(&text) {
            let peer = format!("{member:016x}");
            tracing::warn!(%address, peer, error = text, "rejected a connection from a member");
            if last_errors.len() >= LAST_ERRORS_MAX {
                last_errors.clear();
            }
            last_errors.insert(from, text);
        }
    }
}

fn warn_of_exhaustion(error: &io::Error) {
    tracing::warn!(%error, "cannot accept a connection from a member");
}

/// Whether TLS rejected the peer, for example for its certificate, as opposed to a socket error.
fn is_rejection(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::Other)
}
