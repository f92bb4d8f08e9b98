//! Dials the other members. One thread per peer opens the connections of each local core, and
//! reconnects when one closes. It also keeps a [fallback](super::fallback) open. A dial takes several round
//! trips, so each has its own thread.

use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use cored_config::tls::Tls;
use cored_handshake::{CORES_MAX, Hello, Kind, Rejection};
use cored_proto::etcdserverpb as pb;

use super::dial::connect;
use super::error::{Cause, Error};
use super::events::{Event, EventQueues};
use super::fallback::Fallback;
use super::join::{fetch_cluster_info, has_met_etcd};
use super::listen::Acceptor;
use super::member_list::MemberList;
use super::peer::{Addresses, ConnectorEvent, Peer};
use super::socket::Connection;

/// Initial backoff between connection attempts, doubled after each failure. The first attempt after
/// a disconnect is immediate: "connection refused" then reveals that the peer's process has exited.
const WAIT_MIN: Duration = Duration::from_millis(50);
/// Well below the election timeout, so that a leader keeps a quorum that needs a returning member.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// Concurrent dials to one peer. Those of four peers fit in the acceptor's limit on handshakes.
const DIALS_MAX: usize = 16;

pub(super) struct Connector {
    dialer: Arc<Dialer>,
    noticed: Receiver<ConnectorEvent>,
    /// The sender of `noticed`. It is weak, so that the channel closes when the cores have stopped.
    results: Weak<Sender<ConnectorEvent>>,
    /// The values of `Kind::Core` for which there is neither a connection nor a dial.
    missing: BTreeSet<u16>,
    /// Those whose latest handshake was interrupted.
    closed_once: BTreeSet<u16>,
    /// The dials of the cores' connections that are in progress.
    dials: usize,
    next_dial: Instant,
    wait: Duration,
    /// When to open a [fallback](super::fallback), unless there is one or a dial for it.
    next_fallback: Option<Instant>,
}

/// What the threads of all dials to one peer share.
struct Dialer {
    to: u64,
    /// Used for `https://` URLs.
    tls: Arc<Tls>,
    addresses: Arc<Addresses>,
    list: Arc<MemberList>,
    events: Arc<EventQueues>,
    acceptor: Weak<Acceptor>,
}

impl Connector {
    /// Creates a peer and its connector. The caller runs [`Connector::start`].
    pub(super) fn with_peer(
        member: &pb::Member,
        tls: &Arc<Tls>,
        list: &Arc<MemberList>,
        events: &Arc<EventQueues>,
        acceptor: &Arc<Acceptor>,
    ) -> (Peer, Connector) {
        let (sender, noticed) = mpsc::channel();
        let sender = Arc::new(sender);
        let id = member.id;
        let addresses = list.add_peer(member);
        let dialer = Dialer {
            to: id,
            tls: Arc::clone(tls),
            addresses: Arc::clone(&addresses),
            list: Arc::clone(list),
            events: Arc::clone(events),
            acceptor: Arc::downgrade(acceptor),
        };
        let connector = Connector {
            dialer: Arc::new(dialer),
            noticed,
            results: Arc::downgrade(&sender),
            missing: (0..events.cores()).flat_map(|core| [core, CORES_MAX + core]).collect(),
            closed_once: BTreeSet::new(),
            dials: 0,
            next_dial: Instant::now(),
            wait: WAIT_MIN,
            next_fallback: Some(Instant::now()),
        };
        (Peer { id, noticed: sender, addresses, stalled_until_ms: Arc::default() }, connector)
    }

    /// Starts a thread for each connector. Those for which that fails stay in `unstarted`.
    pub(super) fn start(unstarted: &mut Vec<Connector>) -> io::Result<()> {
        while !unstarted.is_empty() {
            let (sender, received) = mpsc::channel::<Connector>();
            let run = move || received.into_iter().for_each(Connector::run);
            thread::Builder::new().name("connect".into()).spawn(run)?;
            sender.send(unstarted.remove(0)).expect("the thread waits for it");
        }
        Ok(())
    }

    fn run(mut self) {
        while self.step().is_continue() {}
        let Dialer { to, addresses, list, events, .. } = &*self.dialer;
        if addresses.is_removed() {
            // Nothing that the peer does can extend this time.
            thread::sleep(Duration::from_millis(list.timeouts.removal_ms));
            for core in 0..events.cores() {
                events.push(core, Event::Removed(*to));
            }
        }
        addresses.remove();
        list.forget_peer(*to);
    }

    /// Starts a dial or handles an event. Breaks once all cores have stopped, or the peer is removed.
    fn step(&mut self) -> ControlFlow<()> {
        if self.dialer.addresses.is_removed() {
            return ControlFlow::Break(());
        }
        let noticed = match self.next() {
            None => self.noticed.recv().map_err(|_| RecvTimeoutError::Disconnected),
            Some((_, due)) if Instant::now() < due => {
                self.noticed.recv_timeout(due.duration_since(Instant::now()))
            }
            Some((kind, _)) => return self.dial(kind),
        };
        match noticed {
            Ok(event) => self.handle(event),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return ControlFlow::Break(()),
        }
        ControlFlow::Continue(())
    }

    /// What to dial next, and when.
    fn next(&self) -> Option<(Kind, Instant)> {
        // Core 0 has lane 0, which keeps the leader in place.
        if let Some(core) = self.missing.iter().copied().min_by_key(|core| core % CORES_MAX) {
            // After a failure, one dial must succeed before the others begin.
            let dials_max = if self.dialer.addresses.failure().is_some() { 1 } else { DIALS_MAX };
            return (self.dials < dials_max).then_some((Kind::Core(core), self.next_dial));
        }
        // The fallback comes last, because the peer can do without it.
        if self.dials > 0 {
            return None;
        }
        Some((Kind::Fallback, self.next_fallback?))
    }

    /// Starts a thread that opens one connection, and reports the outcome as an event.
    fn dial(&mut self, kind: Kind) -> ControlFlow<()> {
        if self.results.strong_count() == 0 {
            return ControlFlow::Break(());
        }
        if let Kind::Core(core) = kind {
            self.missing.remove(&core);
            self.dials += 1;
        } else {
            self.next_fallback = None;
        }
        // It stays weak, because a fallback can wait forever.
        let results = Weak::clone(&self.results);
        let send = move |event| {
            if let Some(results) = results.upgrade() {
                // The connector may have stopped.
                let _ = results.send(event);
            }
        };
        let dialer = Arc::clone(&self.dialer);
        let run = move || match kind {
            Kind::Core(core) => send(ConnectorEvent::Dialed(core, dialer.open_for_core(core))),
            _ => dialer.offer_fallback(send),
        };
        match (thread::Builder::new().name("dial".into()).spawn(run), kind) {
            (Ok(_), _) => {}
            (Err(error), Kind::Core(core)) => self.handle_failure(core, &error.into()),
            (Err(_), _) => self.handle(ConnectorEvent::FallbackLost),
        }
        ControlFlow::Continue(())
    }

    fn handle(&mut self, event: ConnectorEvent) {
        match event {
            ConnectorEvent::Ended(core) => self.missing.extend([core]),
            // The peer has just started, so skip the backoff.
            ConnectorEvent::Reachable => self.next_dial = Instant::now(),
            ConnectorEvent::Dialed(core, Ok(())) => {
                self.dials -= 1;
                self.wait = WAIT_MIN;
                *self.dialer.addresses.failure() = None;
                self.closed_once.remove(&core);
                if self.missing.is_empty() && self.dials == 0 {
                    self.next_dial = Instant::now() + self.wait;
                }
                if let Some(due) = &mut self.next_fallback {
                    *due = Instant::now();
                }
            }
            ConnectorEvent::Dialed(core, Err(error)) => self.handle_failure(core, &error),
            ConnectorEvent::FallbackTaken => self.next_fallback = Some(Instant::now()),
            ConnectorEvent::FallbackLost => self.next_fallback = Some(Instant::now() + WAIT_MAX),
            // It only wakes this thread.
            ConnectorEvent::Removed => {}
        }
    }

    fn handle_failure(&mut self, core: u16, error: &Error) {
        self.dials -= 1;
        self.missing.insert(core);
        // A proxy that drops its connections also interrupts their handshakes, so only the second
        // one counts. Concurrent failures count once.
        let is_first_close = matches!(error, Error::Closed) && self.closed_once.insert(core);
        if is_first_close || Instant::now() < self.next_dial {
            return;
        }
        // A closed port does not show an exit if it was also closed while the peer was running.
        let cause =
            if self.dialer.fallback().is_relied_on() { Cause::Unknown } else { error.cause() };
        self.dialer.events.disconnected(self.dialer.to, cause);
        self.dialer.report(error);
        self.wait = WAIT_MAX.min(2 * self.wait);
        self.next_dial = Instant::now() + self.wait;
    }
}

impl Dialer {
    /// Hands a new connection to its core.
    fn open_for_core(&self, core: u16) -> Result<(), Error> {
        let own = self.list.greeter().hello(self.to, Kind::Core(core));
        let (mut connection, theirs) = match self.fallback().connect_or(&own, || self.dial(&own)) {
            Err(Error::Silent) if self.is_etcd() => return Err(Error::Etcd),
            opened => opened?,
        };
        self.conclude(&mut connection, own, theirs)?;
        connection.prepare_for_core()?;
        self.events.push(core % CORES_MAX, Event::Connected(self.to, core, connection));
        Ok(())
    }

    /// Whether a peer that is silent is etcd, which waits for an HTTP request. Asking a stalled member
    /// would take another timeout, so a peer that has ever connected to this one is not asked.
    fn is_etcd(&self) -> bool {
        if self.addresses.session().is_some() {
            return false;
        }
        fetch_cluster_info(&self.addresses.urls(), &self.tls, self.list.timeouts)
            .is_err_and(|error| has_met_etcd(&error))
    }

    /// Opens a fallback connection, and serves the peer if it takes that.
    fn offer_fallback(&self, send: impl Fn(ConnectorEvent)) {
        let own = self.list.greeter().hello(self.to, Kind::Fallback);
        let wait = || -> Result<(Connection, Hello), Error> {
            let dialed = self.dial(&own);
            *self.addresses.fallback_failure() = dialed.as_ref().err().map(Error::diagnosis);
            let (mut connection, theirs) = dialed?;
            self.conclude(&mut connection, own, theirs)?;
            self.fallback().note_dialed();
            self.addresses.register(&mut connection)?;
            let theirs = connection.await_hello()?;
            Ok((connection, theirs))
        };
        let Ok((connection, theirs)) = wait() else { return send(ConnectorEvent::FallbackLost) };
        send(ConnectorEvent::FallbackTaken);
        if let Some(acceptor) = self.acceptor.upgrade() {
            acceptor.accept_on_fallback(connection, theirs);
        }
    }

    /// The fallback connection from the peer.
    fn fallback(&self) -> &Fallback {
        &self.addresses.fallback
    }

    fn dial(&self, own: &Hello) -> Result<(Connection, Hello), Error> {
        let resolved = |found: &[_]| self.addresses.add_resolved(found);
        connect(&self.addresses.urls(), own, &self.tls, self.list.timeouts, &resolved)
    }

    /// Completes a handshake after the hellos.
    fn conclude(
        &self,
        connection: &mut Connection,
        own: Hello,
        theirs: Hello,
    ) -> Result<(), Error> {
        let greeting = self.list.greeter().conclude(own, theirs)?;
        let exchanged = self.list.follow_up(connection, &greeting, &self.events);
        theirs.verdict()?;
        greeting.checked.map_err(Error::Rejects)?;
        Ok(exchanged?)
    }

    fn report(&self, error: &Error) {
        self.log_error(error);
        if let Error::Rejected(rejection) | Error::Rejects(rejection) = error {
            self.list.note_rejection(*rejection);
        }
        if let Error::Rejected(Rejection::Replaced) = error {
            self.events.push(0, Event::Replaced(self.to));
        }
    }

    /// Records the failure, and logs it unless it is the same as the last.
    fn log_error(&self, error: &Error) {
        let failure = error.diagnosis();
        let last = self.addresses.failure().replace(failure.clone());
        if last.as_ref() != Some(&failure) {
            let member = self.addresses.name();
            let urls = self.addresses.urls().join(",");
            tracing::warn!(member, urls, error = failure.text, "cannot connect to a member");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::{TcpListener, TcpStream};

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
}
