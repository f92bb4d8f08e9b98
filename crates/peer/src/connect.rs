//! Dials the other members. One thread per peer opens the connections of each local core, and
//! reconnects when one closes. A dial takes several round trips, so each has its own thread.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use cored_config::tls::Tls;
use cored_engine::timeouts::Timeouts;
use cored_handshake::{CORES_MAX, Hello, Kind, Rejection};
use cored_proto::etcdserverpb as pb;

use super::error::{Cause, Error};
use super::events::{Event, EventQueues};
use super::member_list::MemberList;
use super::peer::{Addresses, ConnectorEvent, DialFailure, Peer};
use super::socket::Connection;

/// Initial backoff between connection attempts, doubled after each failure. The first attempt after
/// a disconnect is immediate: "connection refused" then reveals that the peer's process has exited.
const WAIT_MIN: Duration = Duration::from_millis(50);
/// Well below the election timeout, so that a leader keeps a quorum that needs a returning member.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// Concurrent dials to one peer. Those of four peers fit in the acceptor's limit on handshakes.
const DIALS_MAX: usize = 16;

pub(super) struct Connector {
    to: u64,
    /// Used for `https://` URLs.
    tls: Arc<Tls>,
    addresses: Arc<Addresses>,
    list: Arc<MemberList>,
    events: Arc<EventQueues>,
    noticed: Receiver<ConnectorEvent>,
    /// The sender of `noticed`. It is weak, so that the channel closes when the cores have stopped.
    results: Weak<Sender<ConnectorEvent>>,
}

impl Connector {
    /// Creates a peer and its connector. The caller runs [`Connector::start`].
    pub(super) fn with_peer(
        member: &pb::Member,
        tls: &Arc<Tls>,
        list: &Arc<MemberList>,
        events: &Arc<EventQueues>,
    ) -> (Peer, Connector) {
        let (sender, noticed) = mpsc::channel();
        let sender = Arc::new(sender);
        let id = member.id;
        let addresses = Arc::new(Addresses::new(member));
        let connector = Connector {
            to: id,
            tls: Arc::clone(tls),
            addresses: Arc::clone(&addresses),
            list: Arc::clone(list),
            events: Arc::clone(events),
            noticed,
            results: Arc::downgrade(&sender),
        };
        (Peer { id, noticed: sender, addresses, stalled_until_ms: Arc::default() }, connector)
    }

    pub(super) fn start(self) -> io::Result<()> {
        thread::Builder::new().name("connect".into()).spawn(move || self.run()).map(drop)
    }

    /// Runs until all cores have stopped, or the peer is both removed and unreachable.
    fn run(mut self) {
        let cores = 0..self.events.cores();
        let mut missing: BTreeSet<u16> = cores.flat_map(|core| [core, CORES_MAX + core]).collect();
        let mut next = Instant::now();
        let mut wait = WAIT_MIN;
        let mut dials = 0;
        let mut closed_once = BTreeSet::new();
        loop {
            // After a failure, one dial must succeed before the others begin.
            let dials_max = if self.addresses.failure().is_some() { 1 } else { DIALS_MAX };
            // Core 0 has lane 0, which keeps the leader in place.
            let first = missing.iter().copied().min_by_key(|core| core % CORES_MAX);
            let to_dial = if dials < dials_max { first } else { None };
            let noticed = match to_dial {
                None => self.noticed.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(_) if Instant::now() < next => {
                    self.noticed.recv_timeout(next.duration_since(Instant::now()))
                }
                Some(core) => {
                    let Some(results) = self.results.upgrade() else { return };
                    missing.remove(&core);
                    dials += 1;
                    match self.dial(core, Sender::clone(&results)) {
                        Ok(()) => continue,
                        Err(error) => Ok(ConnectorEvent::Dialed(core, Err(error.into()))),
                    }
                }
            };
            match noticed {
                Ok(ConnectorEvent::Ended(core)) => missing.extend([core]),
                // The peer has just started, so skip the backoff.
                Ok(ConnectorEvent::Reachable) => next = Instant::now(),
                Ok(ConnectorEvent::Dialed(core, Ok(()))) => {
                    dials -= 1;
                    wait = WAIT_MIN;
                    *self.addresses.failure() = None;
                    closed_once.remove(&core);
                    if missing.is_empty() && dials == 0 {
                        next = Instant::now() + wait;
                    }
                }
                Ok(ConnectorEvent::Dialed(core, Err(error))) => {
                    dials -= 1;
                    missing.insert(core);
                    // A proxy that drops its connections also interrupts their handshakes, so only
                    // the second one counts. Concurrent failures count once.
                    let is_first_close = matches!(error, Error::Closed) && closed_once.insert(core);
                    if is_first_close || Instant::now() < next {
                        continue;
                    }
                    if !self.report(&error) {
                        return;
                    }
                    wait = WAIT_MAX.min(2 * wait);
                    next = Instant::now() + wait;
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Tells the cores of a failed dial. Returns whether the peer is still a member.
    fn report(&mut self, error: &Error) -> bool {
        self.events.disconnected(self.to, error.cause());
        if self.addresses.is_removed() {
            for core in 0..self.events.cores() {
                self.events.push(core, Event::Removed(self.to));
            }
            return false;
        }
        self.log_error(error);
        if let Error::Rejected(rejection) | Error::Rejects(rejection) = error {
            self.list.note_rejection(*rejection);
        }
        if let Error::Rejected(Rejection::Replaced) = error {
            self.events.push(0, Event::Replaced(self.to));
        }
        true
    }

    /// Records the failure, and logs it unless it is the same as the last.
    fn log_error(&self, error: &Error) {
        let failure = DialFailure { text: error.to_string(), is_rejection: error.is_rejection() };
        let last = self.addresses.failure().replace(failure.clone());
        if last.as_ref() != Some(&failure) {
            let member = self.addresses.name();
            let urls = self.addresses.urls().join(",");
            tracing::warn!(member, urls, error = failure.text, "cannot connect to a member");
        }
    }

    /// Starts a thread that opens one connection, and sends the outcome to `results`.
    fn dial(&self, core: u16, results: Sender<ConnectorEvent>) -> io::Result<()> {
        let to = self.to;
        let urls = self.addresses.urls();
        let tls = Arc::clone(&self.tls);
        let list = Arc::clone(&self.list);
        let events = Arc::clone(&self.events);
        let dial = move || {
            let own = list.greeter().hello(to, Kind::Core(core));
            let resolved = |found: &[_]| list.add_addresses(to, found);
            let (mut connection, theirs) = connect(&urls, &own, &tls, list.timeouts, &resolved)?;
            let greeting = list.greeter().conclude(own, theirs)?;
            let exchanged = list.follow_up(&mut connection, &greeting, &events);
            theirs.verdict()?;
            greeting.checked.map_err(Error::Rejects)?;
            exchanged?;
            connection.prepare_for_core()?;
            events.push(core % CORES_MAX, Event::Connected(to, core, connection));
            Ok(())
        };
        let run = move || drop(results.send(ConnectorEvent::Dialed(core, dial())));
        thread::Builder::new().name("dial".into()).spawn(run).map(drop)
    }
}

/// Connects to the first of `urls` that works, and exchanges hellos. Calls `resolved` with each
/// URL's addresses.
///
/// Also succeeds if the peer rejects us with `Rejection::UnknownMember`, so that memberships can be
/// exchanged, and if an applicant replies to `Kind::Join` or `Kind::Init`. The caller must still check
/// `Hello::verdict` and call `Greeter::conclude`.
pub(super) fn connect(
    urls: &[String],
    own: &Hello,
    tls: &Tls,
    timeouts: Timeouts,
    resolved: &dyn Fn(&[SocketAddr]),
) -> Result<(Connection, Hello), Error> {
    let mut last = Error::Io(io::ErrorKind::AddrNotAvailable.into());
    // An address that is never reachable from here must not hide that another one has rejected us.
    let mut fail = |error: Error| {
        if matches!(error.cause(), Cause::Exit) || !matches!(last.cause(), Cause::Exit) {
            last = error;
        }
    };
    for url in urls {
        let (authority, tls) = match url.split_once("://") {
            Some(("http", authority)) => (authority, None),
            Some(("https", authority)) => (authority, Some(tls)),
            _ => {
                fail(io::Error::other(format!("{url} is not an http:// or https:// URL")).into());
                continue;
            }
        };
        let addresses = match authority.to_socket_addrs() {
            Ok(addresses) => addresses,
            Err(error) => {
                fail(error.into());
                continue;
            }
        };
        resolved(addresses.as_slice());
        let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
        for address in addresses {
            let socket =
                TcpStream::connect_timeout(&address, Duration::from_millis(timeouts.connect_ms));
            let opened = socket.and_then(|socket| Connection::new(socket, None, timeouts));
            match opened.map_err(Error::from).and_then(|it| handshake(it, host, tls, own)) {
                Ok(connection) => return Ok(connection),
                Err(Error::Io(error)) if is_disconnect(&error) => fail(Error::Closed),
                Err(error) => fail(error),
            }
        }
    }
    Err(last)
}

fn handshake(
    mut connection: Connection,
    host: &str,
    tls: Option<&Tls>,
    own: &Hello,
) -> Result<(Connection, Hello), Error> {
    if let Some(tls) = tls {
        connection.secure(tls, host)?;
    }
    connection.send_hello(own)?;
    let theirs = connection.receive_hello()?;
    match theirs.verdict() {
        Ok(()) | Err(Rejection::UnknownMember) => Ok((connection, theirs)),
        Err(Rejection::Applicant) if matches!(own.kind, Kind::Join | Kind::Init) => {
            Ok((connection, theirs))
        }
        Err(rejection) => Err(rejection.into()),
    }
}

fn is_disconnect(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::TcpListener;

    use cored_handshake::HELLO_BYTES;
    use cored_store::cluster::Members;
    use cored_store::redo::Configuration;

    use super::*;

    #[test]
    fn all_connections_are_dialed_while_the_first_gets_no_response() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let peer_ur_ls = vec![format!("http://{}", listener.local_addr().expect("bound"))];
        let listed =
            [1, 2].map(|id| pb::Member { id, peer_ur_ls: peer_ur_ls.clone(), ..<_>::default() });
        let configuration = Configuration { members: listed.into(), ..Configuration::default() };
        let members = Members { cluster_id: 1, own_id: 1, directory_id: 1, configuration };
        let (tls, serve) = (Arc::default(), Box::new(|_, _| Ok(())));
        let _links = crate::start(
            &members,
            crate::Layout { cores: 2, lanes: 2 },
            1,
            Vec::new(),
            &tls,
            <_>::default(),
            serve,
        );
        let accepted: Vec<_> = listener.incoming().take(4).flatten().collect();
        let core_of = |mut socket: &TcpStream| {
            let mut hello = [0; HELLO_BYTES];
            socket.read_exact(&mut hello).expect("a hello");
            Hello::decode(&hello).expect("a hello").kind
        };
        let kinds: Vec<Kind> = accepted.iter().map(core_of).collect();
        for core in [0, 1, CORES_MAX, CORES_MAX + 1] {
            assert!(kinds.contains(&Kind::Core(core)), "{kinds:?}");
        }
    }

    #[test]
    fn a_closed_port_is_reported_although_a_later_url_is_unusable() {
        let members =
            Members { cluster_id: 1, own_id: 1, directory_id: 1, configuration: <_>::default() };
        let own = cored_handshake::Greeter::new(&members, 1, 1).hello(2, Kind::Core(0));
        let urls = ["http://127.0.0.1:1", "http://no-port"].map(String::from);
        let failed = connect(&urls, &own, &Tls::default(), Timeouts::default(), &|_| {}).err();
        assert!(matches!(failed.map(|error| error.cause()), Some(Cause::Exit)));
    }
}
