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
//! hellos          2 s    GREETING_MAX; likewise. The source address is checked here
//! checkpoint      20 s without progress    COPIES_MAX; likewise, from the busiest member
//! messages        two connections per peer core, up to CORES_MAX; a new one replaces the old
//! fallback        one connection per peer; likewise
//! ```

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use cored_conditions::{Finding, Kind, of_member};
use cored_config::tls::Tls;
use cored_handshake::{self as handshake, Hello};
use cored_net::fair_queue::ClientAddress;
use cored_net::tls::{self, Check, Handshakes, Priority, Purpose, Session};
use cored_store::format_version::Release;
use parking_lot::Mutex;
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
    /// The settings that all listeners with TLS share.
    tls: Option<Tls>,
    /// The errors that were logged for an address and a member since its last successful connection.
    /// Several members can connect from one address, each with an error of its own.
    last_errors: Mutex<HashSet<(IpAddr, u64, String)>>,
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
            tls: servers.iter().flatten().next().map(|server| server.settings().clone()),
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
            Err(error) => {
                let own = self.tls.as_ref().and_then(|tls| tls.pair.as_ref());
                let error = Error::from(error).explain(own, Purpose::Server);
                self.log_outcome(from.ip(), UNKNOWN, Some(error));
            }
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
            let greeted = listening.greet(socket, session, from.ip(), place, &mut member);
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
        address: IpAddr,
        place: ConnectionSlot<ClientAddress>,
        member: &mut u64,
    ) -> Result<(), Error> {
        let mut connection = Connection::new(socket, session, self.list.timeouts)?;
        // A failed reply is ignored in both rejections, because it would hide their reason.
        let theirs = match connection.receive_hello() {
            Err(Error::UsesTls) => {
                let _ = connection.send_plaintext();
                return Err(Error::UsesTls);
            }
            // Only a member that accepts a connection sends this.
            Err(Error::SourceAddress(..)) => return Err(Error::NotAHello),
            received => received?,
        };
        if let Some(session) = &connection.session
            && self.tls.as_ref().is_some_and(|tls| tls.check_address)
        {
            // The reply must arrive while the peer still waits for it.
            let wait = Duration::from_millis(self.list.timeouts.hello_ms / 2);
            if let Err(fault) = session.check_source_address(address, wait) {
                let _ = connection.send_source_mismatch(&fault);
                return Err(fault.into());
            }
            // The lookups may have used up the time.
            connection.expect_hello();
        }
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
        let mut last_errors = self.last_errors.lock();
        let Some(error) = error else {
            // An error without a member ID may be that of another member at this address.
            let may_last = of_member().get(Kind::PeerRejected).is_some();
            let is_over = |of: u64| if of == UNKNOWN { !may_last } else { of == member };
            last_errors.retain(|(at, of, _)| *at != address || !is_over(*of));
            return;
        };
        if let Error::Io(error) = &error
            && !is_rejection(error)
        {
            // Not a warning, because port scans and health checks look like this.
            tracing::debug!(%address, %error, "a connection closed before its hello");
            return;
        }
        let diagnosis = error.diagnosis();
        // A stranger must not be able to raise a condition. A certificate whose source address is
        // checked has passed all other checks, and that address is typically not a member's URL.
        let is_reported = match &error {
            Error::Certificate(fault)
                if matches!(fault.check, Check::SourceAddress | Check::SourceLookup) =>
            {
                true
            }
            Error::Certificate(_) | Error::NoCertificate | Error::Io(_) => {
                self.list.is_address(address)
            }
            Error::NotTls | Error::UsesTls => self.list.is_address(address),
            _ => false,
        };
        if is_reported && error.is_rejection() {
            let context =
                format!("{} cannot accept a connection from {address}", of_member().member());
            // The member that dials knows the names of both, so `coredctl` prefers its report, which it
            // recognizes by the advice. Slow DNS is this member's own fault, and may be over for the peer.
            let is_dns =
                matches!(&error, Error::Certificate(it) if it.check == Check::SourceLookup);
            let advice = if is_dns { diagnosis.advice } else { None };
            of_member().note(Finding { advice, ..diagnosis.finding(&context, member) });
        }
        if last_errors.len() >= LAST_ERRORS_MAX {
            last_errors.clear();
        }
        if last_errors.insert((address, member, diagnosis.text.clone())) {
            let peer = format!("{member:016x}");
            let error = diagnosis.text;
            tracing::warn!(%address, peer, error, "rejected a connection from a member");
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
