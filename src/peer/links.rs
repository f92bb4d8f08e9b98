//! The connections of one core with the other members. The drive loop of the core polls them.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::connect::Peer;
use super::events::{Event, EventQueues};
use super::hello::Hello;
use super::incoming::Incoming;
use super::listen::Listening;
use super::member_list::MemberList;
use super::outgoing::{Outgoing, Unsent};
use crate::auth::Login;
use crate::config::tls::Tls;
use crate::engine::{Input, PeerMessage};
use crate::metrics;
use crate::redo::Configuration;
use crate::release::Release;

/// Time between two pings, which measure how long another member takes to answer.
const PING_EVERY: Duration = Duration::from_secs(5);

/// Everything that a core needs to create its [`Links`]. It is moved to the thread of the core.
pub struct LinksSetup {
    pub(super) core: u16,
    /// The hello of this member.
    pub(super) own: Hello,
    pub(super) tls: Arc<Tls>,
    pub(super) events: Arc<EventQueues>,
    pub(super) listening: Arc<Listening>,
    pub(super) list: Arc<MemberList>,
    pub(super) peers: Vec<Peer>,
}

/// The connections of one core. The default is for a member that never has others.
#[derive(Default)]
pub struct Links {
    setup: Option<LinksSetup>,
    pub(super) to: Vec<Outgoing>,
    from: Vec<Incoming>,
    /// Requests that could not be sent, with the member to which they should go.
    unsent: Vec<(u64, Unsent)>,
    /// See [`Links::set_version`].
    version: Release,
    pinged: Option<Instant>,
    /// See [`Links::refused_by`].
    refused_by: Option<u64>,
}

impl Links {
    /// Creates the connections of the core on whose thread this is called. They are established in
    /// the background.
    #[must_use]
    pub fn new(setup: LinksSetup) -> Links {
        let mut links = Links::default();
        let to = setup.peers.iter().map(|peer| Outgoing::new(peer, links.version)).collect();
        (links.setup, links.to) = (Some(setup), to);
        links
    }

    /// Another member, if it has refused this one because this one has taken part with another data directory. Core 0
    /// is told.
    #[must_use]
    pub fn refused_by(&self) -> Option<u64> {
        self.refused_by
    }

    /// Whether there has been no other member since this one started.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.to.is_empty()
    }

    /// What this core has counted of its connections, for each other member.
    #[must_use]
    pub fn counts(&self) -> Vec<Arc<metrics::Peer>> {
        self.to.iter().map(|to| Arc::clone(&to.counts)).collect()
    }

    /// Called several times a second. Passes on a newer membership, and sometimes sends a ping to the
    /// other members. Core 0 does this for all cores.
    pub fn tick(&mut self) {
        let Some(setup) = self.setup.as_ref().filter(|setup| setup.core == 0) else { return };
        setup.list.offer_received(&setup.events);
        if self.pinged.is_none_or(|last| last.elapsed() >= PING_EVERY) {
            self.pinged = Some(Instant::now());
            self.to.iter_mut().for_each(Outgoing::ping);
        }
    }

    /// The URLs of another member. Only core 0 knows those of members that were added later.
    #[must_use]
    pub fn urls(&self, member: u64) -> Vec<String> {
        let peers = self.setup.iter().flat_map(|setup| &setup.peers);
        peers.filter(|peer| peer.id == member).flat_map(Peer::urls).collect()
    }

    /// Sets the version of the cluster: members of that release must be able to read all messages from now on.
    pub fn set_version(&mut self, version: Release) {
        if self.version != version {
            self.version = version;
            self.to.iter_mut().for_each(|to| to.version = version);
            self.setup.iter().for_each(|setup| setup.list.set_version(version));
        }
    }

    /// Applies a new list of members. Called on core 0, which informs the other cores.
    pub fn configure(&mut self, configuration: &Configuration) {
        let Some(LinksSetup { own, tls, events, list, peers, .. }) = &mut self.setup else {
            return;
        };
        list.get().clone_from(configuration);
        let members = &configuration.members;
        for peer in &*peers {
            peer.update(members.iter().find(|member| member.id == peer.id));
        }
        for to in &self.to {
            let is_known = members.iter().any(|member| member.id == to.member);
            to.counts.is_known.set(is_known.into());
        }
        for member in members {
            if member.id == own.from || peers.iter().any(|peer| peer.id == member.id) {
                continue;
            }
            let (peer, connector) = Peer::new(member, *own, tls, list, events);
            // The cores must know the new member before they get connections to it.
            events.joined(&peer);
            peers.push(peer);
            if let Err(error) = connector.start() {
                tracing::error!(%error, "cannot start the thread that connects to a new member");
            }
        }
    }

    /// Sends the messages of a turn without blocking. A request that cannot be sent is answered
    /// with an error by [`Links::take`]. Other messages that cannot be sent are dropped.
    pub fn send(&mut self, messages: &mut Vec<(u64, PeerMessage)>) {
        let Some(setup) = &self.setup else { return messages.clear() };
        for (member, message) in messages.drain(..) {
            if let Some(to) = self.to.iter_mut().find(|to| to.member == member) {
                self.unsent.extend(to.push(message).map(|unsent| (member, unsent)));
            }
        }
        for to in &mut self.to {
            if let Err(error) = to.flush() {
                setup.end(to, &error);
            }
        }
    }

    /// Sends logins to all other members with the messages of this turn.
    pub fn send_logins(&mut self, logins: &[Login]) {
        for login in logins {
            for to in &mut self.to {
                // Only requests are returned if they cannot be sent.
                let _ = to.push(PeerMessage::Login(login.clone()));
            }
        }
    }

    /// Ready if there is something to take. Otherwise, the task of `cx` is woken when there is.
    /// Messages are read only if `reads` is set.
    pub fn poll_arrived(&mut self, cx: &mut Context<'_>, reads: bool) -> Poll<()> {
        let Some(setup) = &self.setup else { return Poll::Pending };
        for to in &mut self.to {
            if let Err(error) = to.poll(cx) {
                setup.end(to, &error);
            }
        }
        let mut arrived = self.wants_turn();
        for from in self.from.iter_mut().filter(|_| reads) {
            arrived |= from.poll(cx).is_ready();
        }
        // Polled last, because the calls above add an event when a connection has ended.
        arrived |= setup.events.poll(setup.core, cx.waker()).is_ready();
        if arrived { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Whether there is something to take for which the core will not be woken.
    #[must_use]
    pub fn wants_turn(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Takes all inputs that have arrived.
    pub fn take(&mut self, mut visit: impl FnMut(Input)) {
        let Some(setup) = &self.setup else { return };
        let to = &mut self.to;
        self.from.retain_mut(|from| {
            let member = from.member;
            let taken = from.take(&setup.own, |message| match message {
                PeerMessage::Ping(number) => {
                    let to = to.iter_mut().find(|to| to.member == member);
                    to.map(|to| to.push(PeerMessage::Pong(number)));
                }
                PeerMessage::Pong(number) => {
                    let to = to.iter_mut().find(|to| to.member == member);
                    to.into_iter().for_each(|to| to.ponged(number));
                }
                message => visit(Input::Peer(member, message)),
            });
            if let Err(error) = &taken {
                if error.kind() == io::ErrorKind::InvalidData {
                    let member = setup.named(member);
                    tracing::error!(member, %error, "a member has sent an invalid message; closed its connection");
                }
                setup.lost(member, error);
            }
            taken.is_ok()
        });
        for event in setup.events.take(setup.core) {
            match event {
                Event::Joined(peer) => self.to.push(Outgoing::new(&peer, self.version)),
                Event::Connected(member, connection) => {
                    let to = self.to.iter_mut().find(|to| to.member == member);
                    let to = to.expect("a member is known before it is connected");
                    match to.connect(connection) {
                        Ok(()) => setup.note_connected(member),
                        Err(error) => setup.end(to, &error),
                    }
                }
                Event::Accepted(member, core, connection) => {
                    // The other side made this connection because the one before it has ended. This
                    // side could notice the end much later.
                    self.from.retain(|from| {
                        let is_over = (from.member, from.core) == (member, core);
                        if is_over {
                            setup.lost(member, &io::ErrorKind::ConnectionReset.into());
                        }
                        !is_over
                    });
                    // A member that has just joined can connect before `Event::Joined`.
                    let to = self.to.iter().find(|to| to.member == member);
                    to.into_iter().for_each(Outgoing::is_there);
                    let counts = to.map(|to| Arc::clone(&to.counts));
                    let counts = counts.unwrap_or_else(|| Arc::new(metrics::Peer::new(member)));
                    match Incoming::new(core, connection, counts) {
                        Ok(from) => self.from.push(from),
                        Err(error) => setup.lost(member, &error),
                    }
                }
                Event::Members(member, configuration) => {
                    visit(Input::Peer(member, PeerMessage::Members(configuration)));
                }
                Event::Mark(member, mark) => visit(Input::Mark { member, mark }),
                Event::Release(member, release) => visit(Input::Release { member, release }),
                Event::Replaced(by) => self.refused_by = Some(by),
                Event::Disconnected(member) => {
                    let to = self.to.iter_mut().filter(|to| to.member == member);
                    let unsent =
                        to.flat_map(Outgoing::take_waiting_requests).map(|unsent| (member, unsent));
                    // These requests were certainly not executed. They come before `PeerGone`,
                    // after which the engine must assume that requests without an answer may have
                    // been executed.
                    unsent.for_each(|unsent| visit(refused(unsent)));
                    visit(Input::PeerGone(member));
                }
            }
        }
        self.unsent.drain(..).for_each(|unsent| visit(refused(unsent)));
    }
}

/// The answer for a request that was not sent.
fn refused((member, (asker, error)): (u64, Unsent)) -> Input {
    Input::Peer(member, PeerMessage::Answered { asker, answer: Err(error) })
}

impl LinksSetup {
    /// Logs that this member has connected to another one. All cores connect at the same time, so core 0 does this for
    /// them, and also logs when the connection has ended.
    fn note_connected(&self, member: u64) {
        if self.core == 0 {
            tracing::info!(member = self.named(member), "connected to a member");
        }
    }

    fn named(&self, member: u64) -> String {
        let peer = self.peers.iter().find(|peer| peer.id == member);
        peer.map_or_else(|| format!("{member:016x}"), Peer::name)
    }

    /// Called when a connection that this member had made has ended.
    fn end(&self, to: &mut Outgoing, error: &io::Error) {
        if self.core == 0 {
            let member = self.named(to.member);
            tracing::warn!(member, %error, "lost the connection to a member");
        }
        to.disconnect(self.core);
        self.lost(to.member, error);
    }

    /// Tells all cores that a connection has ended: messages may be lost, and any core may wait for
    /// one of them.
    fn lost(&self, member: u64, error: &io::Error) {
        let peer = format!("{member:016x}");
        tracing::debug!(peer, core = self.core, %error, "a connection with a member has ended");
        self.events.disconnected(member);
    }
}

impl Drop for Links {
    /// When a core ends, the whole member ends. So it accepts no more connections.
    fn drop(&mut self) {
        if let Some(setup) = &self.setup {
            setup.listening.close();
        }
    }
}
