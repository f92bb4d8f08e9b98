//! One core's connections to all peers, polled by the core's drive loop.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use cored_conditions::{Finding, Kind, of_member};
use cored_config::tls::Tls;
use cored_engine::request::Error;
use cored_engine::{Health, Input, Invitation, PeerMessage};
use cored_handshake::Hello;
use cored_proto::etcdserverpb as pb;
use cored_store::auth::IssuedToken;
use cored_store::format_version::Release;
use cored_store::redo::Configuration;

use super::checkpoint::Route;
use super::connect::Connector;
use super::error::{Cause, Diagnosis};
use super::events::{Event, EventQueues};
use super::incoming::{EntryLimit, Incoming};
use super::invitations::Invitations;
use super::link::Link;
use super::listen::Acceptor;
use super::member_list::MemberList;
use super::outgoing::{Outgoing, UnsentRequest};
use super::peer::Peer;

/// Members ping each other twice a second, but an idle one only at its ticks, once a second.
const SILENT_MS: u64 = 2500;

/// etcd warns of the same difference between two clocks.
const CLOCK_SKEW_MS: u64 = 1000;

/// Everything a core needs to create its [`Links`] on its own thread.
pub struct LinksSetup {
    pub(super) core: u16,
    pub(super) own: Hello,
    pub(super) tls: Arc<Tls>,
    pub(super) events: Arc<EventQueues>,
    pub(super) listening: Arc<Acceptor>,
    pub(super) list: Arc<MemberList>,
    pub(super) peers: Vec<Peer>,
    pub(super) entries_bytes_max: usize,
    pub(super) entry_limit: EntryLimit,
}

/// One core's connections. The default is for a member that never has peers.
#[derive(Default)]
pub struct Links {
    pub(super) setup: Option<LinksSetup>,
    /// A connection without a link is closed.
    pub(super) to: Vec<Link>,
    from: Vec<Incoming>,
    has_had_peers: bool,
    /// Requests that could not be sent, with their destination.
    unsent: Vec<(u64, UnsentRequest)>,
    version: Release,
    /// The membership version last passed to [`Links::note_durable`].
    durable_version: u64,
    /// The term last passed to [`Links::set_term`].
    term: Option<u64>,
    invitations: Invitations,
    rejected_by: Option<u64>,
    /// The connectors for which no thread could be started yet.
    unstarted: Vec<Connector>,
}

impl Links {
    /// Must be called on the core's own thread. Connections are established in the background.
    pub fn new(setup: LinksSetup) -> Links {
        let mut links = Links::default();
        let to = setup.peers.iter().map(|peer| setup.link(peer, links.version)).collect();
        links.setup = Some(setup);
        links.to = to;
        links.has_had_peers = !links.to.is_empty();
        links
    }

    /// The peer, if any, that rejected this member for having used a different data directory. Only
    /// set on core 0.
    pub fn rejected_by(&self) -> Option<u64> {
        self.rejected_by
    }

    /// Whether this member has had no peers since startup.
    pub fn is_alone(&self) -> bool {
        !self.has_had_peers
    }

    /// The metrics of the current members.
    pub fn counts(&self) -> Vec<Arc<cored_metrics::Peer>> {
        self.to
            .iter()
            .filter(|to| !to.addresses.is_removed())
            .map(|to| Arc::clone(&to.counts))
            .collect()
    }

    /// The handshakes that failed because the other side has data from another incarnation of this
    /// cluster.
    pub fn foreign_handshakes(&self) -> u64 {
        self.setup.as_ref().map_or(0, |setup| setup.list.foreign_handshakes())
    }

    /// Called when this core has not run for `pause_ms`. That is no fault of a peer or a link.
    pub fn skip_pause(&mut self, pause_ms: u64) {
        self.to.iter_mut().for_each(|to| to.skip_pause(pause_ms));
    }

    /// Called at every tick. On core 0, also forwards any newer membership to the engine and
    /// periodically pings the peers.
    pub fn tick(&mut self) {
        self.to.iter_mut().for_each(Link::tick);
        let Some(setup) = &self.setup else { return };
        if setup.core != 0 {
            return;
        }
        // The first failure was logged.
        let _ = Connector::start(&mut self.unstarted);
        let offered = setup.list.greeter().offer_received();
        if let Some((from, list)) = offered {
            setup.events.push(0, Event::Members(from, list));
        }
        for to in &mut self.to {
            to.ping();
            let is_copying = setup.listening.is_sending_checkpoint(to.member);
            to.counts.is_copying_checkpoint.set(is_copying.into());
        }
    }

    /// What is wrong with the peers, and those that this member does not hear. Only core 0 knows that.
    pub fn conditions(&self, health: &Health) -> (Vec<Finding>, BTreeSet<u64>) {
        let own = health.name(health.id);
        let mut found = Vec::new();
        let mut unreachable = BTreeSet::new();
        // One fault, such as this member's certificate, often affects all peers.
        let mut rejected = BTreeMap::<Diagnosis, Vec<String>>::new();
        let is_member = |peer: &&Peer| health.members.iter().any(|member| member.id == peer.id);
        for peer in self.setup.iter().flat_map(|setup| &setup.peers).filter(is_member) {
            let Some(link) = self.to.iter().find(|link| link.member == peer.id) else { continue };
            let name = health.name(peer.id);
            let failure = peer.addresses.failure().clone();
            let skew_ms = link.clock_lead_ms().filter(|ms| ms.unsigned_abs() >= CLOCK_SKEW_MS);
            let fallback_failure = peer.addresses.fallback_failure().clone();
            if failure.is_some() || link.silent_ms() >= SILENT_MS {
                unreachable.insert(peer.id);
            }
            let about = |kind, cause| Finding::about(kind, format!("{:016x}", peer.id), cause);
            if let Some(failure) = failure.as_ref().or(fallback_failure.as_ref())
                && failure.fault.is_some()
            {
                rejected.entry(failure.clone()).or_default().push(name);
            } else if let Some(failure) = failure {
                found.push(failure.finding(&format!("{own} cannot connect to {name}"), peer.id));
            } else if link.silent_ms() >= SILENT_MS {
                let silent_s = link.silent_ms() / 1000;
                let cause = format!("{own} has not heard from {name} for {silent_s} s");
                found.push(about(Kind::MemberUnreachable, cause));
            } else if let Some(ms) = skew_ms {
                let side = if ms > 0 { "ahead of" } else { "behind" };
                let skew_s = ms.unsigned_abs() as f64 / 1e3;
                let cause = format!("the clock of {name} is {skew_s:.1} s {side} that of {own}");
                found.push(about(Kind::ClockSkew, cause));
            } else if let Some(failure) = fallback_failure {
                let urls = peer.addresses.urls().join(",");
                let context = format!(
                    "{own} cannot dial {name} at {urls}, and depends on the connections that {name} opens"
                );
                found.push(failure.finding(&context, peer.id));
            }
        }
        for (failure, mut names) in rejected {
            names.sort();
            found
                .push(failure.finding(&format!("{own} cannot connect to {}", names.join(", ")), 0));
        }
        (found, unreachable)
    }

    /// How to reach a peer. Only core 0 knows that for peers added after startup.
    pub fn route(&self, member: u64) -> Route {
        let mut peers = self.setup.iter().flat_map(|setup| &setup.peers);
        match peers.find(|peer| peer.id == member && !peer.addresses.is_removed()) {
            Some(peer) => Route { member, addresses: Arc::clone(&peer.addresses) },
            None => Route::to(&pb::Member { id: member, ..pb::Member::default() }),
        }
    }

    /// Reports that the membership with this version survives a power loss. Only then does the
    /// handshake tell a member that it was removed.
    pub fn note_durable(&mut self, version: u64) {
        if std::mem::replace(&mut self.durable_version, version) != version {
            self.setup.iter().for_each(|setup| setup.list.greeter().note_durable(version));
        }
    }

    /// Sets the term of this core's first lane, before the messages of that term are sent.
    #[inline]
    pub fn set_term(&mut self, term: u64) {
        if self.term.replace(term) != Some(term)
            && let Some(setup) = &self.setup
            && setup.core == 0
        {
            setup.list.greeter().set_term(term);
        }
    }

    /// Sends an invitation without blocking. [`Links::take`] yields the response, if there is one.
    pub fn invite(&mut self, invitation: Invitation) {
        if let Some(LinksSetup { tls, list, events, .. }) = &self.setup {
            self.invitations.send(invitation, tls, list, events);
        }
    }

    /// Sets the cluster version. From now on, all messages must be readable by that release.
    pub fn set_version(&mut self, version: Release) {
        if self.version != version {
            self.version = version;
            self.to.iter_mut().for_each(|to| to.set_version(version));
            self.setup.iter().for_each(|setup| setup.list.greeter().set_version(version));
        }
    }

    /// Applies a new membership. Called on core 0, which notifies the other cores.
    ///
    /// A peer that it omits is a stranger from now on, on all cores (R14). Its handshakes are rejected,
    /// its messages are ignored, and the connections that no core owns are closed. Those of the cores
    /// close after `Timeouts::removal_ms`. Until then they carry only the notice of the removal, and the
    /// responses to earlier requests, one of which may have been this removal. A member that misses the
    /// notice gets it in its next handshake.
    pub fn configure(&mut self, configuration: &Configuration) {
        let Some(LinksSetup { own, tls, events, list, peers, listening, .. }) = &mut self.setup
        else {
            return;
        };
        let members = &configuration.members;
        for peer in &*peers {
            peer.update(members.iter().find(|member| member.id == peer.id));
        }
        let mut connectors = Vec::new();
        for member in members {
            if member.id == own.from || peers.iter().any(|peer| peer.id == member.id) {
                continue;
            }
            let (peer, connector) = Connector::with_peer(member, tls, list, events, listening);
            events.joined(&peer);
            peers.push(peer);
            connectors.push(connector);
        }
        // Only now may a handshake succeed, so that each core has the link before any connection.
        list.greeter().set_list(configuration);
        self.unstarted.append(&mut connectors);
        if let Err(error) = Connector::start(&mut self.unstarted) {
            tracing::warn!(%error, "cannot start the thread that connects to a new member; retrying");
        }
    }

    /// Sends a turn's messages without blocking. If a request cannot be sent, [`Links::take`]
    /// yields an error response for it. Other messages that cannot be sent are dropped.
    pub fn send(&mut self, messages: &mut Vec<(u64, PeerMessage)>) {
        let Some(setup) = &self.setup else { return messages.clear() };
        for (member, message) in messages.drain(..) {
            if let Some(to) = self.to.iter_mut().find(|to| to.member == member) {
                self.unsent.extend(to.push(message).map(|unsent| (member, unsent)));
            } else if let PeerMessage::Forward { requester, .. } = message {
                self.unsent.push((member, (requester, Error::NoLeader)));
            }
        }
        for to in &mut self.to {
            setup.drive(to, Outgoing::flush);
        }
    }

    /// Queues newly issued auth tokens for all other members. They are sent with this turn's messages.
    pub fn send_tokens(&mut self, tokens: &[IssuedToken]) {
        for credentials in tokens {
            for to in &mut self.to {
                // `push` only reports failure for requests, so there is nothing to handle.
                let _ = to.push(PeerMessage::Token(credentials.clone()));
            }
        }
    }

    /// Ready if [`Links::take`] has input. Messages are read only if `reads` is set.
    pub fn poll_arrived(&mut self, cx: &mut Context<'_>, reads: bool) -> Poll<()> {
        let Some(setup) = &self.setup else { return Poll::Pending };
        for to in &mut self.to {
            setup.drive(to, |connection| connection.poll(cx));
        }
        let mut arrived = self.wants_turn();
        if reads {
            for from in &mut self.from {
                arrived |= from.poll(cx).is_ready();
            }
        }
        // Poll this last, because the calls above add an event when a connection closes.
        arrived |= setup.events.poll(setup.core, cx.waker()).is_ready();
        if arrived { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Whether `Links::take` has errors for unsent requests. No I/O event signals these, so the
    /// core must run another turn instead of sleeping.
    pub fn wants_turn(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Passes all pending inputs to `visit`.
    pub fn take(&mut self, mut visit: impl FnMut(Input)) {
        let Some(setup) = &self.setup else { return };
        let to = &mut self.to;
        self.from.retain_mut(|from| {
            let member = from.member;
            let mut link = to.iter_mut().find(|to| to.member == member);
            let is_member = link.as_ref().is_some_and(|to| !to.addresses.is_removed());
            let taken = from.take(&setup.own, |message| match message {
                _ if !is_member => {}
                PeerMessage::Ping(number) => link.iter_mut().for_each(|to| to.on_ping(number)),
                PeerMessage::Pong(number) => link.iter_mut().for_each(|to| to.on_pong(number)),
                message => visit(Input::Peer(member, message)),
            });
            if let Err(error) = &taken {
                if error.kind() == io::ErrorKind::InvalidData {
                    let member = setup.named(member);
                    let own = of_member().member();
                    let cause = format!("{member} has sent an invalid message to {own}: {error}");
                    of_member().note(Finding::about(Kind::PeerRejected, member, cause));
                } else if error.kind() == io::ErrorKind::OutOfMemory {
                    let member = setup.named(member);
                    tracing::warn!(member, %error, "closed a member's connection; raise the memory limit");
                }
                setup.lost(member, error);
            }
            taken.is_ok()
        });
        for event in setup.events.take(setup.core) {
            self.handle(event, &mut visit);
        }
        for (member, request) in self.unsent.drain(..) {
            visit(rejected(member, request));
        }
    }

    fn handle(&mut self, event: Event, visit: &mut impl FnMut(Input)) {
        let Some(setup) = &mut self.setup else { return };
        match event {
            Event::Joined(peer) => {
                self.to.push(setup.link(&peer, self.version));
                self.has_had_peers = true;
            }
            Event::Connected(member, number, connection) => {
                let Some(to) = self.to.iter_mut().find(|to| to.member == member) else { return };
                match to.connect(number, connection) {
                    Ok(()) => setup.log_connected(member, number),
                    Err(error) => setup.end(to, number, &error),
                }
            }
            Event::Accepted(member, core, connection) => {
                let Some(to) = self.to.iter().find(|to| to.member == member) else { return };
                // The peer reconnected because the previous connection closed, which this side
                // might not notice until much later.
                self.from.retain(|from| {
                    let is_replaced = (from.member, from.core) == (member, core);
                    if is_replaced {
                        setup.lost(member, &io::ErrorKind::ConnectionReset.into());
                    }
                    !is_replaced
                });
                to.data.notify_reachable();
                let entry_limit = Arc::clone(&setup.entry_limit);
                match Incoming::new(core, connection, Arc::clone(&to.counts), entry_limit) {
                    Ok(from) => self.from.push(from),
                    Err(error) => setup.lost(member, &error),
                }
            }
            Event::Members(member, configuration) => {
                visit(Input::Peer(member, PeerMessage::Members(configuration)));
            }
            Event::DirectoryId(member, directory_id) => {
                visit(Input::DirectoryId { member, directory_id })
            }
            Event::Release(member, release) => visit(Input::Release { member, release }),
            Event::Application(application) => visit(Input::Application(application)),
            Event::Removed(member) => {
                setup.peers.retain(|peer| peer.id != member);
                self.handle(Event::Disconnected(member, Cause::Unknown), visit);
                self.to.retain(|to| to.member != member);
                self.from.retain(|from| from.member != member);
            }
            Event::Replaced(by) => self.rejected_by = Some(by),
            Event::Disconnected(member, cause) => {
                let to = self.to.iter_mut().filter(|to| to.member == member);
                let unsent = to
                    .flat_map(|to| to.data.take_waiting_requests())
                    .map(|unsent| (member, unsent));
                // These requests were definitely not executed. They must precede the notice,
                // after which the engine assumes that any outstanding request may have been
                // executed.
                for (member, request) in unsent {
                    visit(rejected(member, request));
                }
                visit(match cause {
                    Cause::Unknown => Input::Disconnected(member),
                    Cause::Exit => Input::PeerGone(member),
                });
            }
        }
    }
}

fn rejected(member: u64, request: UnsentRequest) -> Input {
    let (requester, error) = request;
    Input::Peer(member, PeerMessage::Reply { requester, reply: Err(error), others: 0 })
}

impl LinksSetup {
    /// Lowers the bytes of log entries that may wait for each peer's socket, and again in it.
    pub fn limit_unsent(&mut self, bytes: usize) {
        self.entries_bytes_max = self.entries_bytes_max.min(bytes);
    }

    /// Rejects the frames that are too large for an entry of at most `entry_bytes_max()`.
    pub fn limit_received(&mut self, entry_bytes_max: impl Fn() -> usize + Send + Sync + 'static) {
        self.entry_limit = Arc::new(entry_bytes_max);
    }

    fn link(&self, peer: &Peer, version: Release) -> Link {
        let mut link = Link::new(peer, self.core, version);
        link.data.entries_bytes_max = self.entries_bytes_max;
        link
    }

    /// Logs a new outgoing connection. All connections open and close together, so only core 0's
    /// data connection is logged.
    fn log_connected(&self, member: u64, number: u16) {
        if number == 0 {
            // etcd's message, for which Bitnami's start script waits.
            tracing::info!(
                member = self.named(member),
                "established TCP streaming connection with remote peer"
            );
        }
    }

    fn named(&self, member: u64) -> String {
        match self.peers.iter().find(|peer| peer.id == member) {
            Some(peer) => peer.addresses.name(),
            None => format!("{member:016x}"),
        }
    }

    /// Calls `work` on both connections of a link, and closes those for which it fails.
    fn drive(&self, to: &mut Link, mut work: impl FnMut(&mut Outgoing) -> io::Result<()>) {
        if let Err(error) = work(&mut to.control) {
            self.end(to, to.control.number, &error);
        }
        if let Err(error) = work(&mut to.data) {
            self.end(to, to.data.number, &error);
        }
    }

    fn end(&self, to: &mut Link, number: u16, error: &io::Error) {
        if number == 0 {
            let member = self.named(to.member);
            tracing::warn!(member, %error, "lost the connection to a member");
        }
        to.disconnect(number);
        self.lost(to.member, error);
    }

    /// Notifies all cores of a closed connection, since any of them may be waiting for a lost
    /// message.
    fn lost(&self, member: u64, error: &io::Error) {
        let peer = format!("{member:016x}");
        tracing::debug!(peer, core = self.core, %error, "a connection with a member closed");
        self.events.disconnected(member, Cause::Unknown);
    }
}

impl Drop for Links {
    /// The whole member exits when a core stops, so stop accepting connections.
    fn drop(&mut self) {
        if let Some(setup) = &self.setup {
            setup.listening.close();
        }
    }
}
