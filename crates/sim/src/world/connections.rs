//! Connections between members, which the server's own handshake establishes. A member reaches a
//! peer only at the address in its own membership, or on a fallback connection from it.

use std::io;

use cored_engine::request::{Error, MemberChange, Request};
use cored_engine::{Input, PeerMessage};
use cored_handshake::{Exchange, Greeting, Hello, Kind, Rejection};
use cored_store::probe::probe_if;
use cored_store::redo::Configuration;
use cored_wal::testing::Crash;

use super::World;
use crate::member::Member;
use crate::statistics::Category;
use crate::trace::Actor;

#[derive(Debug)]
pub(super) enum DialError {
    Unreachable,
    /// By the peer.
    Rejected(Rejection),
    /// The dialing member has rejected the peer, or the membership that either has sent is invalid.
    Closed,
}

impl World {
    /// Dials the peers whose backoff is over, and offers a received membership to the engine.
    pub(super) fn maintain_connections(&mut self, member: usize) {
        if self.members[member].is_joining() || self.is_down(member) {
            return;
        }
        self.close_removed_links(member);
        let links = self.members[member].transport.links.iter();
        let due: Vec<u64> =
            links.filter(|(_, link)| link.is_due(self.now_ms)).map(|(id, _)| *id).collect();
        due.into_iter().for_each(|peer| self.connect(member, peer));
        if !self.paused.contains(&(member, 0))
            && let Some((from, list)) = self.members[member].transport.greeter.offer_received()
        {
            self.input((member, 0), Input::Peer(from, PeerMessage::Members(list)));
        }
    }

    /// A removed member that has missed its notice then redials, and gets it in the handshake.
    fn close_removed_links(&mut self, member: usize) {
        let mut due = Vec::new();
        for (peer, link) in &mut self.members[member].transport.links {
            if link.close_at_ms.take_if(|at_ms| *at_ms <= self.now_ms).is_some() {
                due.push(*peer as usize - 1);
            }
        }
        for peer in due {
            if peer < self.members.len() {
                self.reset_connections(member, peer);
            }
        }
    }

    /// Tries to connect to the member with the ID `peer`, and sends or rejects what has waited.
    pub(super) fn connect(&mut self, from: usize, peer: u64) {
        let to = peer as usize - 1;
        let dialed = self.dial(from, peer, Kind::Core(0));
        // As in the server, a failed dial says nothing about a peer that could not be dialed before.
        let may_have_exited =
            to >= self.members.len() || self.is_down(to) || !self.is_firewalled(from, to);
        let transport = &mut self.members[from].transport;
        let link = transport.links.get_mut(&peer).expect("only known peers are dialed");
        let waiting = std::mem::take(&mut link.waiting);
        let Err(error) = dialed else {
            link.is_connected = true;
            self.log(Actor::Network, format_args!("connects {} → {peer}", from + 1));
            // The peer now skips its backoff.
            if let Some(back) = self.members[to].transport.links.get_mut(&(from as u64 + 1)) {
                back.retry_at_ms = 0;
            }
            return waiting.into_iter().for_each(|(core, it)| self.send((from, core), peer, it));
        };
        link.back_off(self.now_ms);
        let is_request = |(_, it): &(usize, PeerMessage)| matches!(it, PeerMessage::Forward { .. });
        let requests: Vec<_>;
        (requests, link.waiting) = waiting.into_iter().partition(is_request);
        link.waiting.retain(|(_, message)| matches!(message, PeerMessage::Reply { .. }));
        self.triggers.observe(self.statistics.count(Category::Dial, &error));
        transport.is_rejected |= matches!(error, DialError::Rejected(Rejection::Replaced));
        self.log(Actor::Network, format_args!("cannot connect {} → {peer}: {error:?}", from + 1));
        for (core, request) in requests {
            let PeerMessage::Forward { requester, .. } = request else { unreachable!() };
            let reply = PeerMessage::Reply { requester, reply: Err(Error::NoLeader), others: 0 };
            self.input((from, core), Input::Peer(peer, reply));
        }
        let notice = if may_have_exited { Input::PeerGone } else { Input::Disconnected };
        for core in 0..self.members[from].cores.len() {
            self.input((from, core), notice(peer));
        }
    }

    /// Runs both sides of a handshake. `core` is [`Hello::core`].
    ///
    /// The handshake takes no time, and needs only the direction `from` → `peer`. That way, a
    /// one-way cut has the same effect whether it started before or after the connection.
    pub(super) fn dial(&mut self, from: usize, peer: u64, kind: Kind) -> Result<(), DialError> {
        let to = peer as usize - 1;
        let can_dial = self.has_address(from, to) && !self.is_firewalled(from, to);
        let is_open = can_dial || kind != Kind::Fallback && self.has_fallback(from, to);
        if !is_open || !self.network.is_reachable(from, to) {
            return Err(DialError::Unreachable);
        }
        probe_if("a member connects on a fallback connection", !can_dial);
        let dialer = &self.members[from];
        let acceptor = &self.members[to];
        let greeter = match kind {
            Kind::Checkpoint => &dialer.transport.checkpoint_greeter,
            _ => &dialer.transport.greeter,
        };
        let transmit = |hello: Hello| Hello::decode(&hello.encode()).expect("a hello round-trips");
        let hello = greeter.hello(peer, kind);
        let accepted = acceptor.release.run(|| acceptor.transport.greeter.accept(transmit(hello)));
        let reply = transmit(accepted.own);
        let concluded = dialer.release.run(|| greeter.conclude(hello, reply));
        let is_too_early = dialer.is_too_early || acceptor.is_too_early;
        assert!(
            accepted.checked != Err(Rejection::Version) || is_too_early || self.plan.malformed,
            "member {} or {peer} does not know the version of the cluster",
            dialer.id
        );
        self.members[to].report(&accepted);
        let concluded = concluded.map_err(DialError::Rejected)?;
        if kind != Kind::Checkpoint {
            self.members[from].report(&concluded);
        }
        let exchanged = match (&concluded.exchange, &accepted.exchange) {
            (Exchange::Nothing, Exchange::Nothing) => Ok(()),
            (Exchange::Send(list), Exchange::Receive) => self.pass_membership(from, to, list),
            (Exchange::Receive, Exchange::Send(list)) => self.pass_membership(to, from, list),
            both => panic!("the two sides of a handshake disagree: {both:?}"),
        };
        assert!(exchanged.is_ok() || self.plan.malformed, "invalid membership: {exchanged:?}");
        reply.verdict().map_err(DialError::Rejected)?;
        if concluded.checked.is_ok() && exchanged.is_ok() { Ok(()) } else { Err(DialError::Closed) }
    }

    /// Whether `to` listens at the address that `from` has for it.
    fn has_address(&self, from: usize, to: usize) -> bool {
        let link = self.members[from].transport.links.get(&(to as u64 + 1));
        self.members.get(to).zip(link).is_some_and(|(member, link)| member.listens_at(&link.urls))
    }

    /// The firewall allows those dials without which the cluster could not be expected to work. A
    /// member that has lost its data gets no fallback connection, and must dial to learn why.
    fn is_firewalled(&self, from: usize, to: usize) -> bool {
        let dialer = &self.members[from];
        let list = self.members[to].list();
        self.members[to].id == self.settings.undialable
            && self.take_fallbacks(from, to)
            && self.has_address(to, from)
            && list.members.iter().any(|member| member.id == dialer.id)
            && list.directory_ids.get(&dialer.id).is_none_or(|id| *id == dialer.directory_id)
    }

    fn take_fallbacks(&self, one: usize, other: usize) -> bool {
        [one, other].iter().all(|at| {
            let member = self.members.get(*at);
            member.is_some_and(|it| !it.is_joining() && !it.is_removed)
        })
    }

    /// Whether `to` has opened a fallback connection to `from`, which it does once its others are open.
    fn has_fallback(&mut self, from: usize, to: usize) -> bool {
        let id = self.members[from].id;
        self.take_fallbacks(from, to)
            && self.members[to].transport.links.get(&id).is_some_and(|link| link.is_connected)
            && self.dial(to, id, Kind::Fallback).is_ok()
    }

    /// Passes the encoded membership that follows the hellos, which is empty if it is withheld.
    fn pass_membership(&mut self, from: usize, to: usize, bytes: &[u8]) -> io::Result<()> {
        let sender = self.members[from].id;
        let receiver = self.members[to].id;
        let is_durable = self.may_send_membership(from, receiver, self.members[from].list());
        assert!(
            is_durable || bytes.is_empty() || !self.is_checked(),
            "member {sender} tells member {receiver} of its removal before it is durable"
        );
        let Member { release, transport, .. } = &mut self.members[to];
        release.run(|| transport.greeter.receive(sender, bytes))
    }

    /// Records the addresses in the latest membership. A member listens at all of its addresses
    /// until [`World::move_member`].
    pub(super) fn record_addresses(&mut self, list: &Configuration) {
        for listed in &list.members {
            let addresses = &mut self.members[listed.id as usize - 1].addresses;
            if !addresses.contains(&listed.peer_ur_ls) {
                addresses.push(listed.peer_ur_ls.clone());
            }
        }
    }

    /// If the successful request `id` has changed a member's address, moves the member there.
    pub(super) fn move_member(&mut self, id: u64) {
        let Some(Request::Members(MemberChange::Update(moved))) = self.checker.request(id) else {
            return;
        };
        let at = moved.id as usize - 1;
        let member = &mut self.members[at];
        let former = member.addresses.iter().position(|urls| *urls == moved.peer_ur_ls);
        member.former_addresses = member.former_addresses.max(former.unwrap_or(0));
        if !member.is_removed {
            self.log(Actor::Member(moved.id), format_args!("moves to another address"));
            self.present().filter(|it| *it != at).for_each(|it| self.reset_connections(at, it));
        }
    }

    /// Does what an operator must: stops each removed member that nobody can tell of its removal,
    /// because all members have left the addresses that it knows.
    pub(super) fn stop_stranded_members(&mut self) {
        for at in self.present() {
            let is_listed = |id: u64| self.configuration.members.iter().any(|it| it.id == id);
            let Member { id, transport, .. } = &self.members[at];
            let reaches_a_member = transport.links.iter().any(|(peer, link)| {
                is_listed(*peer) && self.members[*peer as usize - 1].listens_at(&link.urls)
            });
            if !is_listed(*id) && !reaches_a_member {
                self.log(Actor::Member(*id), format_args!("is stopped by the operator"));
                self.members[at].is_removed = true;
                self.crash(at, Crash::Kill);
            }
        }
    }
}

impl Member {
    fn listens_at(&self, urls: &[String]) -> bool {
        let has_moved = self.addresses[..self.former_addresses].iter().any(|it| it == urls);
        !self.is_removed && !self.is_joining() && !has_moved
    }

    /// Tells the engine what the hellos have revealed.
    fn report(&mut self, greeting: &Greeting) {
        let member = greeting.theirs.from;
        let inputs = &mut self.cores[0].inputs;
        inputs.extend(greeting.release.map(|release| Input::Release { member, release }));
        let directory_id = greeting.directory_id;
        inputs.extend(directory_id.map(|directory_id| Input::DirectoryId { member, directory_id }));
    }
}
