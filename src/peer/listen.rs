//! Accepts connections from the other members. There is one thread for each listening socket, and
//! one for each new connection, which exchanges the hellos and gives the connection to a core. With
//! TLS, the threads of [`Handshakes`] do the handshake before that. Connections from the addresses
//! of members have priority, so that others can neither delay nor end their handshakes.
//!
//! Anybody may connect, so everything that a connection needs is limited:
//!
//! ```text
//! TLS handshake   5 s    HANDSHAKES_MAX; a further one ends one of the busiest address
//! hellos          2 s    GREETING_MAX; likewise
//! checkpoint      20 s without progress    COPIES_MAX; likewise, of the busiest member
//! messages        a connection for each core of a member, up to CORES_MAX; a new one ends the old
//! ```

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use super::checkpoint::{self, CheckpointSource};
use super::events::EventQueues;
use super::hello::{Error, Hello};
use super::join;
use super::member_list::MemberList;
use super::served::{Place, Served};
use super::socket::{Connection, HANDSHAKE_WITHIN};
use crate::tls::{self, Handshakes, Priority, Session};
use crate::turns::Source;

/// Maximum number of connections that exchange hellos.
const GREETING_MAX: usize = 64;

/// Maximum number of connections on which other members copy the newest checkpoint. Each needs one.
const COPIES_MAX: usize = 16;

/// Maximum number of cores of another member.
const CORES_MAX: u16 = 1024;

/// Maximum number of connections whose TLS handshakes have not ended.
const HANDSHAKES_MAX: usize = 512;

/// Time until the next attempt to accept, when the process is out of descriptors, memory or
/// threads.
const EXHAUSTED_WAIT: Duration = Duration::from_millis(100);

/// Stands for the id of a member that has not sent its hello yet.
const UNKNOWN: u64 = 0;

/// Maximum number of entries in [`Listening::last_errors`]. When it is reached, all are removed.
const LAST_ERRORS_MAX: usize = 1000;

/// Most descriptors that the connections at `listeners` need before they are given to a core. A
/// connection with a thread needs two, and one for each file of a checkpoint.
pub(super) fn files_max(listeners: &[Listener]) -> usize {
    if listeners.is_empty() {
        return 0;
    }
    let secure = listeners.iter().filter(|listener| listener.tls.is_some()).count();
    secure * HANDSHAKES_MAX + 2 * GREETING_MAX + 3 * COPIES_MAX
}

/// A socket to which other members connect.
#[derive(Debug)]
pub struct Listener {
    /// The socket. It listens already.
    pub socket: TcpListener,
    /// The certificate of this member, and which certificates it accepts. `None` without TLS.
    pub tls: Option<tls::Server>,
}

/// The state that is shared by the threads that accept connections.
#[derive(Debug)]
pub(super) struct Listening {
    own: Hello,
    list: Arc<MemberList>,
    events: Arc<EventQueues>,
    sockets: Vec<TcpListener>,
    /// Used for members that ask for the newest checkpoint.
    checkpoints: Arc<dyn CheckpointSource>,
    is_closed: AtomicBool,
    greeting: Arc<Served<Source>>,
    /// By the id of the member that copies the checkpoint.
    copies: Arc<Served<u64>>,
    /// The newest session of each member.
    sessions: Mutex<HashMap<u64, u64>>,
    /// By address and member, the error that was logged last. The same error is not logged again.
    last_errors: Mutex<HashMap<(IpAddr, u64), String>>,
}

impl Listening {
    /// # Errors
    /// A thread cannot be started.
    pub(super) fn start(
        own: Hello,
        list: &Arc<MemberList>,
        events: &Arc<EventQueues>,
        listeners: Vec<Listener>,
        checkpoints: Arc<dyn CheckpointSource>,
    ) -> io::Result<Arc<Listening>> {
        let (sockets, servers): (Vec<_>, Vec<_>) =
            listeners.into_iter().map(|Listener { socket, tls }| (socket, tls)).unzip();
        let listening = Arc::new(Listening {
            own,
            list: Arc::clone(list),
            events: Arc::clone(events),
            sockets,
            checkpoints,
            is_closed: AtomicBool::new(false),
            greeting: Served::new(GREETING_MAX),
            copies: Served::new(COPIES_MAX),
            sessions: Mutex::default(),
            last_errors: Mutex::default(),
        });
        for (number, server) in servers.into_iter().enumerate() {
            let start = |server| Handshakes::start(server, HANDSHAKE_WITHIN, HANDSHAKES_MAX);
            let handshakes = server.map(start).transpose()?;
            let listening = Arc::clone(&listening);
            let accept = move || listening.accept(number, handshakes.as_ref());
            thread::Builder::new().name("accept-peers".into()).spawn(accept)?;
        }
        Ok(listening)
    }

    /// Refuses connections from now on, so that the other members notice that this one stops.
    pub(super) fn close(&self) {
        if !self.is_closed.swap(true, SeqCst) {
            for socket in &self.sockets {
                // SAFETY: the descriptor is open. On a listening socket, this also ends a waiting
                // `accept`.
                unsafe { libc::shutdown(socket.as_raw_fd(), libc::SHUT_RD) };
            }
        }
    }

    /// Accepts connections until the socket is closed. Then it also ends the unfinished handshakes.
    fn accept(self: &Arc<Listening>, number: usize, handshakes: Option<&Handshakes>) {
        loop {
            let accepted = self.sockets[number].accept();
            if self.is_closed.load(SeqCst) {
                return;
            }
            // A socket for both families reports an IPv4 member as `::ffff:10.0.0.1`.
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
                thread::sleep(EXHAUSTED_WAIT);
            }
        }
    }

    /// Continues after the TLS handshake.
    fn secured(
        self: &Arc<Listening>,
        socket: TcpStream,
        outcome: io::Result<Option<Box<Session>>>,
        from: SocketAddr,
    ) {
        match outcome.map(|session| self.start_greeting(socket, session, from)) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => warn_of_exhaustion(&error),
            Err(error) => self.tell(from.ip(), UNKNOWN, Some(error.into())),
        }
    }

    fn start_greeting(
        self: &Arc<Listening>,
        socket: TcpStream,
        session: Option<Box<Session>>,
        from: SocketAddr,
    ) -> io::Result<()> {
        let place = self.greeting.add(from.ip().into(), &socket)?;
        let listening = Arc::clone(self);
        let greet = move || {
            let mut member = UNKNOWN;
            let greeted = listening.greet(socket, session, place, &mut member);
            listening.tell(from.ip(), member, greeted.err());
        };
        thread::Builder::new().name("greet-peer".into()).spawn(greet).map(drop)
    }

    /// Exchanges hellos and gives the connection to a core. Sets `member` to the id of the other
    /// side.
    fn greet(
        &self,
        socket: TcpStream,
        session: Option<Box<Session>>,
        place: Place<Source>,
        member: &mut u64,
    ) -> Result<(), Error> {
        let mut connection = Connection::new(socket, session)?;
        let theirs = connection.receive_hello()?;
        if theirs.core == join::JOIN {
            let known = self.list.get().clone();
            let own = self.own.with(&known, self.list.version());
            return join::answer(connection, &own, &theirs, &known);
        }
        *member = theirs.from;
        let (own, checked) = {
            let list = self.list.get();
            let own = self.own.with(&list, self.list.version());
            (own, own.check(&theirs, &list))
        };
        let verdict = checked.err().map_or(0, |refusal| refusal as u8);
        let own = Hello { to: theirs.from, verdict, ..own };
        connection.send_hello(&own)?;
        self.list.tell(&theirs, checked, &self.events);
        let has_list = theirs.core < CORES_MAX && (checked.is_ok() || own.is_unknown_member());
        let exchanged = has_list.then(|| self.list.exchange(&mut connection, &own, &theirs));
        checked?;
        exchanged.transpose()?;
        if theirs.core == checkpoint::CHECKPOINT {
            let _place = self.copies.add(theirs.from, &connection.tcp)?;
            drop(place);
            return Ok(checkpoint::answer(connection, &theirs, &*self.checkpoints)?);
        }
        if theirs.core >= CORES_MAX {
            return Err(Error::NotAHello);
        }
        connection.prepare_for_core()?;
        // From now on, the connection must not be shut down to make place for others.
        drop(place);
        let mut sessions = self.sessions.lock().unwrap_or_else(PoisonError::into_inner);
        let known = sessions.insert(theirs.from, theirs.session);
        if known.is_some_and(|session| session != theirs.session) {
            // The member has restarted. Requests that were sent to it before are lost.
            self.events.disconnected(theirs.from);
        }
        self.events.accepted(theirs.from, theirs.core, connection);
        Ok(())
    }

    fn tell(&self, address: IpAddr, member: u64, error: Option<Error>) {
        let mut last_errors = self.last_errors.lock().unwrap_or_else(PoisonError::into_inner);
        let from = (address, member);
        let Some(error) = error else {
            last_errors.remove(&from);
            last_errors.remove(&(address, UNKNOWN));
            return;
        };
        if let Error::Io(error) = &error
            && !is_refusal(error)
        {
            // Not a warning, because port scans and health checks end like this.
            tracing::debug!(%address, %error, "a connection ended before its hello");
            return;
        }
        let text = error.to_string();
        if last_errors.get(&from) != Some(&text) {
            let peer = format!("{member:016x}");
            tracing::warn!(%address, peer, error = text, "refused a connection from a member");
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

/// Whether TLS has refused the other side, for example because of its certificate. All other errors
/// are errors of the socket.
fn is_refusal(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::Other)
}
