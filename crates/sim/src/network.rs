//! The simulated network, which drops, duplicates and reorders messages.

use std::collections::BTreeSet;

use cored_engine::PeerMessage;

use super::Random;
use super::trace::{Actor, Brief, Trace};

/// A message between two members, identified by index.
pub(super) struct Packet {
    pub(super) from: usize,
    pub(super) core: usize,
    pub(super) to: usize,
    pub(super) message: PeerMessage,
}

#[derive(Default)]
pub(super) struct Network {
    packets: Vec<Packet>,
    /// (from, to) pairs of members whose messages are dropped.
    interrupted: BTreeSet<(usize, usize)>,
    /// (from, core, to) triples whose messages are dropped, as when a single connection has closed.
    interrupted_cores: BTreeSet<(usize, usize, usize)>,
}

impl Network {
    pub(super) fn is_empty(&self) -> bool {
        self.packets.is_empty()
    }

    pub(super) fn send(&mut self, packet: Packet) {
        self.packets.push(packet);
    }

    /// Takes one of the oldest messages. Returns `None` if there is none, or if it is dropped.
    pub(super) fn deliver(&mut self, random: &mut Random, trace: Trace) -> Option<Packet> {
        if self.packets.is_empty() {
            return None;
        }
        let at = random.index(self.packets.len().min(12));
        let packet = self.packets.remove(at);
        let Packet { from, core, to, ref message } = packet;
        let (sender, receiver) = (from + 1, to + 1);
        if !self.is_connected(&packet) || random.one_in(100) {
            let shown = Brief(message);
            trace.line(Actor::Network, format_args!("loses {sender} → {receiver}: {shown}"));
            return None;
        }
        let is_once = matches!(message, PeerMessage::Forward { .. } | PeerMessage::Reply { .. });
        if !is_once && random.one_in(50) {
            let shown = Brief(message);
            trace.line(Actor::Network, format_args!("duplicates {sender} → {receiver}: {shown}"));
            self.packets.push(Packet { from, core, to, message: message.clone() });
        }
        Some(packet)
    }

    /// Takes all deliverable messages for member `to`.
    pub(super) fn take_all(&mut self, to: usize) -> Vec<Packet> {
        let packets = std::mem::take(&mut self.packets);
        let arrives = |it: &Packet| it.to == to && self.is_connected(it);
        let (taken, rest) = packets.into_iter().partition(arrives);
        self.packets = rest;
        taken
    }

    fn is_connected(&self, packet: &Packet) -> bool {
        let Packet { from, core, to, .. } = *packet;
        !self.interrupted.contains(&(from, to))
            && !self.interrupted_cores.contains(&(from, core, to))
    }

    /// Drops all future messages from `from` to `to`.
    pub(super) fn interrupt(&mut self, from: usize, to: usize) {
        self.interrupted.insert((from, to));
    }

    /// Drops all future messages from one core of `from` to `to`.
    pub(super) fn interrupt_core(&mut self, (from, core): (usize, usize), to: usize) {
        self.interrupted_cores.insert((from, core, to));
    }

    pub(super) fn repair(&mut self) {
        self.interrupted.clear();
        self.interrupted_cores.clear();
    }

    /// Drops all in-flight messages from and to `member`.
    pub(super) fn disconnect(&mut self, member: usize) {
        self.packets.retain(|packet| packet.from != member && packet.to != member);
    }
}
