//! Delivery and rejection of messages between members.

use cored_engine::{Input, InvalidMessage, PeerMessage};
use cored_store::cluster::{IdentityError, may_share};
use cored_wal::disk::memory::Crash;

use super::World;
use crate::malformed::corrupt_message;
use crate::member::Member;
use crate::network::Packet;
use crate::trace::{Actor, Brief};

impl World {
    /// Delivers, drops or duplicates a message.
    pub(super) fn deliver_packet(&mut self) {
        let trace = self.trace();
        if let Some(packet) = self.network.deliver(&mut self.random, trace) {
            self.arrive(packet);
        }
    }

    /// Closes the recipient's connections with a member that sent an invalid message.
    fn reject(&mut self, from: usize, to: usize, impossible: &InvalidMessage) {
        self.log(Actor::Network, format_args!("{} rejects {}: {impossible}", to + 1, from + 1));
        let gone = self.members[from].id;
        for core in 0..self.members[to].cores.len() {
            self.input((to, core), Input::PeerGone(gone));
        }
    }

    /// Delivers a message to a random core of its recipient.
    pub(super) fn arrive(&mut self, Packet { from, to, mut message, .. }: Packet) {
        let trace = self.trace();
        if self.members.get(to).is_none_or(|member| member.is_removed) {
            return;
        }
        let core = self.random.index(self.members[to].cores.len());
        // Both members check the other's identity, whichever of them sent the message.
        let (id, identity) = (self.members[from].id, self.members[from].data_identity());
        let accepted = self.members[to].accepts(id, identity);
        let (own, identity) = (self.members[to].id, self.members[to].data_identity());
        if let Err(unfit) = accepted.and(self.members[from].accepts(own, identity)) {
            return self.rejected(from, to, unfit);
        }
        if self.plan.releases && !self.exchange_versions(from, to) {
            return;
        }
        if self.is_unknown(from, to) {
            return;
        }
        if self.plan.malformed && from == 0 && self.random.one_in(8) {
            corrupt_message(&mut message, &mut self.random);
        }
        let Member { release, is_too_early, .. } = self.members[to];
        if let Err(impossible) = release.run(|| message.check(self.lanes)) {
            let can_be = self.plan.malformed || is_too_early;
            assert!(can_be, "invalid message from a correct member: {impossible}");
            return self.reject(from, to, &impossible);
        }
        let from = id;
        let core = &mut self.members[to].cores[core];
        trace.line(core.who, format_args!("gets from member {from}: {}", Brief(&message)));
        core.inputs.push_back(Input::Peer(from, message));
    }

    /// Whether `to` rejects the connection because its membership is too old to include `from`. If
    /// so, it receives the newer one.
    fn is_unknown(&mut self, from: usize, to: usize) -> bool {
        let (sender, receiver) = (&self.members[from], &self.members[to]);
        let is_listed = receiver.list.members.iter().any(|member| member.id == sender.id);
        if is_listed || sender.list.version <= receiver.list.version {
            return false;
        }
        if may_share(&sender.list, receiver.id, receiver.data_identity()) {
            let list = PeerMessage::Members(sender.list.clone().into());
            self.input((to, 0), Input::Peer(sender.id, list));
        }
        self.log(Actor::Network, format_args!("{} does not know {}", to + 1, from + 1));
        true
    }

    /// Handles a connection that either side rejected.
    fn rejected(&mut self, from: usize, to: usize, unfit: IdentityError) {
        self.log(
            Actor::Network,
            format_args!("{} cannot connect to {}: {unfit:?}", from + 1, to + 1),
        );
        let is_empty = |at: &usize| self.members[*at].list.incarnation == 0;
        if unfit == IdentityError::Replaced
            && let Some(empty) = [from, to].into_iter().find(is_empty)
        {
            self.members[empty].is_removed = true;
            self.crash(empty, Crash::Kill);
        }
    }
}
