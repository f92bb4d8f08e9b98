//! Dials the other members. One thread per peer opens the connections of each local core, and
//! reconnects when one closes.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use cored_config::tls::Tls;
use cored_engine::timeouts::Timeouts;
use cored_handshake::{CORES_MAX, Hello, Rejection};
use cored_proto::etcdserverpb as pb;
use cored_store::cluster::MemberLabel;

use super::error::Error;
use super::events::{Event, EventQueues};
use super::member_list::MemberList;
use super::socket::Connection;

/// Initial backoff between connection attempts, doubled after each failure. The first attempt after
/// a disconnect is immediate: "connection refused" then reveals that the peer's process has exited.
const WAIT_MIN: Duration = Duration::from_millis(50);
/// Well below the election timeout, so that a leader keeps a quorum that needs a returning member.
const WAIT_MAX: Duration = Duration::from_millis(500);

#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) id: u64,
    pub(super) noticed: Sender<ConnectorEvent>,
    addresses: Arc<Addresses>,
    /// Until when, by the monotonic clock, some core's data connection counts as stalled.
    pub(super) stalled_until_ms: Arc<AtomicU64>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum ConnectorEvent {
    /// The connection with this value of `Hello::core` has closed.
    Ended(u16),
    /// The peer has connected to us, so it is reachable.
    Reachable,
}

/// A peer's name and URLs, shared with its connector thread.
#[derive(Debug)]
struct Addresses {
    member: Mutex<pb::Member>,
    /// The peer was removed from the cluster. Existing connections stay open until it exits, and
    /// the thread stops at the next failed attempt.
    is_removed: AtomicBool,
}

impl Peer {
    /// Creates a peer and its connector. The caller runs [`Connector::start`].
    pub(super) fn new(
        member: &pb::Member,
        tls: &Arc<Tls>,
        list: &Arc<MemberList>,
        events: &Arc<EventQueues>,
    ) -> (Peer, Connector) {
        let (sender, noticed) = mpsc::channel();
        let (id, is_removed) = (member.id, AtomicBool::new(false));
        let addresses = Arc::new(Addresses { member: Mutex::new(member.clone()), is_removed });
        let connector = Connector {
            to: id,
            tls: Arc::clone(tls),
            addresses: Arc::clone(&addresses),
            list: Arc::clone(list),
            events: Arc::clone(events),
            noticed,
            last_error: None,
        };
        (Peer { id, noticed: sender, addresses, stalled_until_ms: Arc::default() }, connector)
    }

    /// Updates the peer's name and URLs, or marks it as removed if `None`.
    pub(super) fn update(&self, member: Option<&pb::Member>) {
        match member {
            Some(member) => *self.addresses.member() = member.clone(),
            None => self.addresses.is_removed.store(true, SeqCst),
        }
    }
}

impl Peer {
    pub(super) fn urls(&self) -> Vec<String> {
        self.addresses.urls()
    }

    pub(super) fn name(&self) -> String {
        self.addresses.name()
    }
}

impl Addresses {
    fn member(&self) -> MutexGuard<'_, pb::Member> {
        self.member.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn urls(&self) -> Vec<String> {
        self.member().peer_ur_ls.clone()
    }

    fn name(&self) -> String {
        MemberLabel::of(&self.member()).to_string()
    }
}

pub(super) struct Connector {
    to: u64,
    /// Used for `https://` URLs.
    tls: Arc<Tls>,
    addresses: Arc<Addresses>,
    list: Arc<MemberList>,
    events: Arc<EventQueues>,
    noticed: Receiver<ConnectorEvent>,
    /// The last error logged for this peer, to suppress duplicates.
    last_error: Option<String>,
}

impl Connector {
    pub(super) fn start(self) -> io::Result<()> {
        thread::Builder::new().name("connect".into()).spawn(move || self.run()).map(drop)
    }

    /// Runs until all cores have stopped, or the peer is both removed and unreachable.
    fn run(mut self) {
        let cores = 0..self.events.cores();
        let mut missing: BTreeSet<u16> = cores.flat_map(|core| [core, CORES_MAX + core]).collect();
        let (mut next, mut wait) = (Instant::now(), WAIT_MIN);
        loop {
            let left = next.saturating_duration_since(Instant::now());
            let noticed = match missing.is_empty() {
                true => self.noticed.recv().map_err(|_| RecvTimeoutError::Disconnected),
                false => self.noticed.recv_timeout(left),
            };
            match noticed {
                Ok(ConnectorEvent::Ended(core)) => missing.extend([core]),
                // The peer has just started, so skip the backoff.
                Ok(ConnectorEvent::Reachable) if !missing.is_empty() => next = Instant::now(),
                Ok(ConnectorEvent::Reachable) => continue,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if Instant::now() < next {
                continue;
            }
            missing.extend(self.noticed.try_iter().filter_map(|noticed| match noticed {
                ConnectorEvent::Ended(core) => Some(core),
                ConnectorEvent::Reachable => None,
            }));
            match self.connect_all(&mut missing) {
                Ok(()) => {
                    wait = WAIT_MIN;
                    self.last_error = None;
                }
                Err(error) => {
                    self.events.disconnected(self.to, error.cause());
                    if self.addresses.is_removed.load(SeqCst) {
                        let removed = |core| self.events.push(core, Event::Removed(self.to));
                        return (0..self.events.cores()).for_each(removed);
                    }
                    self.log_error(&error);
                    if let Error::Rejected(rejection) | Error::Rejects(rejection) = error {
                        self.list.note_rejection(rejection);
                    }
                    if let Error::Rejected(Rejection::Replaced) = error {
                        self.events.push(0, Event::Replaced(self.to));
                    }
                    wait = WAIT_MAX.min(2 * wait);
                }
            }
            next = Instant::now() + wait;
        }
    }

    fn log_error(&mut self, error: &Error) {
        let text = error.to_string();
        if self.last_error.as_ref() != Some(&text) {
            let (member, urls) = (self.addresses.name(), self.addresses.urls().join(","));
            tracing::warn!(member, urls, error = text, "cannot connect to a member");
            self.last_error = Some(text);
        }
    }

    fn connect_all(&self, missing: &mut BTreeSet<u16>) -> Result<(), Error> {
        let urls = self.addresses.urls();
        while let Some(core) = missing.first().copied() {
            let own = self.list.greeter().hello(self.to, core);
            let resolved = |found: &[_]| self.list.add_addresses(self.to, found);
            let (mut connection, theirs) =
                connect(&urls, &own, &self.tls, self.list.timeouts, &resolved)?;
            let greeting = self.list.greeter().conclude(own, theirs)?;
            let exchanged = self.list.follow_up(&mut connection, &greeting, &self.events);
            theirs.verdict()?;
            greeting.checked.map_err(Error::Rejects)?;
            exchanged?;
            connection.prepare_for_core()?;
            self.events.push(core % CORES_MAX, Event::Connected(self.to, core, connection));
            missing.remove(&core);
        }
        Ok(())
    }
}

/// Connects to the first of `urls` that works, and exchanges hellos. Calls `resolved` with each
/// URL's addresses.
///
/// Also succeeds if the peer rejects us with `Rejection::UnknownMember`, so that memberships can be
/// exchanged. The caller must still check `Hello::verdict` and call `Greeter::conclude`.
pub(super) fn connect(
    urls: &[String],
    own: &Hello,
    tls: &Tls,
    timeouts: Timeouts,
    resolved: &dyn Fn(&[SocketAddr]),
) -> Result<(Connection, Hello), Error> {
    let mut last = Error::Io(io::ErrorKind::AddrNotAvailable.into());
    for url in urls {
        let (authority, tls) = match url.split_once("://") {
            Some(("http", authority)) => (authority, None),
            Some(("https", authority)) => (authority, Some(tls)),
            _ => {
                last =
                    Error::Io(io::Error::other(format!("{url} is not an http:// or https:// URL")));
                continue;
            }
        };
        let addresses = match authority.to_socket_addrs() {
            Ok(addresses) => addresses,
            Err(error) => {
                last = error.into();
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
                Err(Error::Io(error)) if is_disconnect(&error) => last = Error::Closed,
                Err(error) => last = error,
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
        Err(rejection) => Err(rejection.into()),
    }
}

fn is_disconnect(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}
