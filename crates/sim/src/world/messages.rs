//! Sending and delivery of messages between members. Each passes through the server's codec and
//! validation.

use std::error::Error;

use cored_engine::{Input, PeerMessage, codec, request};

use super::{CoreIndex, World};
use crate::malformed::corrupt_message;
use crate::network::Packet;
use crate::trace::{Actor, Brief};

impl World {
    /// Sends a message to the member with the ID `peer`. Without a connection, requests and
    /// responses wait, and other messages are dropped.
    pub(super) fn send(&mut self, (from, core): CoreIndex, peer: u64, mut message: PeerMessage) {
        let is_joining = self.members[from].is_joining();
        let Some(link) = self.members[from].transport.links.get_mut(&peer) else { return };
        if link.is_removed {
            match message {
                PeerMessage::Members(_) | PeerMessage::Reply { .. } => {}
                PeerMessage::Forward { requester, .. } => {
                    let reply = Err(request::Error::NoLeader);
                    let reply = PeerMessage::Reply { requester, reply, others: 0 };
                    return self.input((from, core), Input::Peer(peer, reply));
                }
                _ => return,
            }
        }
        if !link.is_connected {
            let is_due = link.is_due(self.now_ms) && !is_joining;
            if is_due || matches!(message, PeerMessage::Forward { .. } | PeerMessage::Reply { .. })
            {
                link.waiting.push((core, message));
            }
            return if is_due {
                self.connect(from, peer)
            };
        }
        if self.plan.malformed && from == 0 && self.random.one_in(8) {
            corrupt_message(&mut message, &mut self.random);
        }
        let to = peer as usize - 1;
        let sender = &self.members[from];
        let receiver = &self.members[to];
        let version = sender.cores[core].engine.version().release;
        self.frame.clear();
        sender.release.run(|| codec::encode(&mut self.frame, &message, version));
        // The receiver's release cannot change while the message is in flight, so decode it now.
        let decoded = receiver.release.run(|| {
            codec::decode(&self.frame, sender.id, peer, |message| {
                message.check(self.lanes)?;
                self.network.send(Packet { from, core, to, message }, self.now_ms);
                Ok::<_, Box<dyn Error>>(())
            })
        });
        if let Err(invalid) = decoded {
            let can_be = self.plan.malformed || receiver.is_too_early;
            assert!(can_be, "invalid message from a correct member: {invalid}: {message:?}");
            self.log(Actor::Network, format_args!("{peer} rejects {}: {invalid}", from + 1));
            self.reset_connections(from, to);
        }
    }

    /// Delivers, drops or duplicates a message.
    pub(super) fn deliver_packet(&mut self) {
        let trace = self.trace();
        if let Some(packet) = self.network.deliver(&mut self.random, trace) {
            self.arrive(packet);
        }
    }

    /// Delivers a message to a random core of its recipient.
    pub(super) fn arrive(&mut self, Packet { from, to, message, .. }: Packet) {
        let trace = self.trace();
        let from = self.members[from].id;
        if self.members[to].transport.has_removed(from) {
            return;
        }
        if let PeerMessage::Raft(_, raft) = &message {
            self.invariants.confirmations.on_arrival(raft);
        }
        let core = self.random.index(self.members[to].cores.len());
        let core = &mut self.members[to].cores[core];
        trace.line(core.who, format_args!("gets from member {from}: {}", Brief(&message)));
        core.inputs.push_back(Input::Peer(from, message));
    }
}
