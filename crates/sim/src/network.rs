//! The simulated network, which drops, delays, duplicates and reorders messages.

use std::collections::BTreeSet;

use cored_engine::PeerMessage;
use cored_store::types::LaneId;

use super::Random;
use super::draws::{Draws, log_uniform};
use super::trace::{Actor, Brief, Trace};

/// A message between two members, identified by index.
pub(super) struct Packet {
    pub(super) from: usize,
    pub(super) core: usize,
    pub(super) to: usize,
    pub(super) message: PeerMessage,
}

/// The number of delayed messages beyond which further ones are dropped, as by a full send queue.
const DELAYED_MAX: usize = 2000;

/// How the network treats messages when no fault is active. A field that ends in `_period` applies
/// to one in that many messages, or to none if it is 0.
#[derive(Clone, Copy)]
pub(super) struct Behavior {
    loss_period: u64,
    duplicate_period: u64,
    /// These messages take up to five seconds.
    delay_period: u64,
    /// The next message is one of this many oldest ones.
    window: usize,
    /// Whether the messages from one core to one member keep their order, as with TCP.
    is_ordered: bool,
    /// How long every message takes.
    latency_ms: u64,
}

impl Behavior {
    pub(super) const RELIABLE: Behavior = Behavior {
        loss_period: 0,
        duplicate_period: 0,
        delay_period: 0,
        window: 12,
        is_ordered: true,
        latency_ms: 0,
    };

    pub(super) fn with_latency(latency_ms: u64) -> Behavior {
        Behavior { latency_ms, ..Behavior::RELIABLE }
    }

    pub(super) fn draw(draws: &mut Draws) -> Behavior {
        Behavior {
            loss_period: draws.one_of("loss_period", &[0, 0, 1000, 100, 20]),
            duplicate_period: draws.one_of("duplicate_period", &[0, 0, 50, 8]),
            delay_period: draws.one_of("delay_period", &[0, 0, 500, 30]),
            window: draws.one_of("reorder_window", &[2, 12, 200]) as usize,
            is_ordered: draws.flag("ordered", 60),
            latency_ms: 0,
        }
    }
}

/// The behavior outside the random phase.
impl Default for Behavior {
    fn default() -> Behavior {
        Behavior { loss_period: 100, duplicate_period: 50, is_ordered: false, ..Behavior::RELIABLE }
    }
}

#[derive(Default)]
pub(super) struct Network {
    pub(super) behavior: Behavior,
    /// The messages that can arrive now.
    packets: Vec<Packet>,
    /// Messages that wait until a time, and until their connection is no longer stalled.
    delayed: Vec<(u64, Packet)>,
    /// (from, core, to) triples whose messages are held back. `None` stands for all cores.
    stalled: BTreeSet<(usize, Option<usize>, usize)>,
    /// Members whose messages about a lane are held back, in both directions.
    stalled_lanes: BTreeSet<(usize, LaneId)>,
    /// Members that receive only urgent messages, which have a connection of their own.
    backlogged: BTreeSet<usize>,
    /// (from, to) pairs of members whose messages are dropped.
    interrupted: BTreeSet<(usize, usize)>,
    /// (from, core, to) triples whose messages are dropped, as when a single connection has closed.
    interrupted_cores: BTreeSet<(usize, usize, usize)>,
}

impl Network {
    pub(super) fn is_empty(&self) -> bool {
        self.packets.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.packets.len()
    }

    pub(super) fn send(&mut self, packet: Packet, now_ms: u64) {
        match self.behavior.latency_ms {
            0 if self.is_stalled(&packet) => self.delay(0, packet),
            0 => self.packets.push(packet),
            latency_ms => self.delay(now_ms + latency_ms, packet),
        }
    }

    fn delay(&mut self, until_ms: u64, packet: Packet) {
        if self.delayed.len() < DELAYED_MAX {
            self.delayed.push((until_ms, packet));
        }
    }

    /// Lets the delayed messages that are due at `now_ms` arrive.
    pub(super) fn release(&mut self, now_ms: u64) {
        let mut delayed = std::mem::take(&mut self.delayed);
        let due =
            delayed.extract_if(.., |(until_ms, it)| *until_ms <= now_ms && !self.is_stalled(it));
        let due: Vec<_> = due.map(|(_, packet)| packet).collect();
        self.packets.extend(due);
        self.delayed = delayed;
    }

    /// Takes one of the oldest messages. Returns `None` if there is none, or if it is dropped.
    pub(super) fn deliver(&mut self, random: &mut Random, trace: Trace) -> Option<Packet> {
        if self.packets.is_empty() {
            return None;
        }
        let Behavior { loss_period, duplicate_period, delay_period, window, is_ordered, .. } =
            self.behavior;
        let mut at = random.index(self.packets.len().min(window));
        if is_ordered {
            let connection = |it: &Packet| (it.from, it.core, it.to);
            let chosen = connection(&self.packets[at]);
            at = self.packets.iter().position(|it| connection(it) == chosen).expect("it is there");
        }
        let mut occurs = |period| period > 0 && random.one_in(period);
        let packet = self.packets.remove(at);
        let Packet { from, core, to, ref message } = packet;
        let sender = from + 1;
        let receiver = to + 1;
        if !self.is_connected(&packet) || occurs(loss_period) {
            let shown = Brief(message);
            trace.line(Actor::Network, format_args!("loses {sender} → {receiver}: {shown}"));
            return None;
        }
        let is_once = matches!(message, PeerMessage::Forward { .. } | PeerMessage::Reply { .. });
        if !is_once && occurs(duplicate_period) {
            let shown = Brief(message);
            trace.line(Actor::Network, format_args!("duplicates {sender} → {receiver}: {shown}"));
            self.packets.push(Packet { from, core, to, message: message.clone() });
        }
        if occurs(delay_period) {
            let ms = log_uniform(random, 20, 5000);
            let shown = Brief(message);
            trace.line(
                Actor::Network,
                format_args!("delays {sender} → {receiver} by {ms} ms: {shown}"),
            );
            self.delay(trace.now_ms + ms, packet);
            return None;
        }
        Some(packet)
    }

    /// Takes all deliverable messages for `member`.
    pub(super) fn take_all(&mut self, member: usize) -> Vec<Packet> {
        self.take_where(|_, to| to == member)
    }

    /// Takes the deliverable messages for whose sender and recipient `is_taken` holds.
    pub(super) fn take_where(&mut self, is_taken: impl Fn(usize, usize) -> bool) -> Vec<Packet> {
        let packets = std::mem::take(&mut self.packets);
        let arrives = |it: &Packet| is_taken(it.from, it.to) && self.is_connected(it);
        let (taken, rest) = packets.into_iter().partition(arrives);
        self.packets = rest;
        taken
    }

    fn is_connected(&self, packet: &Packet) -> bool {
        let Packet { from, core, to, .. } = *packet;
        self.is_reachable(from, to) && !self.interrupted_cores.contains(&(from, core, to))
    }

    pub(super) fn is_reachable(&self, from: usize, to: usize) -> bool {
        !self.interrupted.contains(&(from, to))
    }

    /// Whether bytes from `from` reach `to` on a connection that belongs to no core.
    pub(super) fn is_flowing(&self, from: usize, to: usize) -> bool {
        self.is_reachable(from, to) && !self.stalled.contains(&(from, None, to))
    }

    fn is_stalled(&self, &Packet { from, core, to, ref message }: &Packet) -> bool {
        let is_lane_stalled = match *message {
            PeerMessage::Raft(lane, _)
            | PeerMessage::FetchEntries { lane, .. }
            | PeerMessage::SendEntries { lane, .. } => {
                [from, to].iter().any(|member| self.stalled_lanes.contains(&(*member, lane)))
            }
            _ => false,
        };
        is_lane_stalled
            || self.backlogged.contains(&to) && !message.is_urgent()
            || self.stalled.contains(&(from, None, to))
            || self.stalled.contains(&(from, Some(core), to))
    }

    /// Holds back all future messages about `lane` from and to `member`.
    pub(super) fn stall_lane(&mut self, member: usize, lane: LaneId) {
        self.stalled_lanes.insert((member, lane));
    }

    /// Holds back all future messages to `member` that are not urgent.
    pub(super) fn stall_bulk(&mut self, member: usize) {
        self.backlogged.insert(member);
    }

    /// Holds back all future messages from `from`, or from one of its cores, to `to`.
    pub(super) fn stall(&mut self, from: usize, core: Option<usize>, to: usize) {
        self.stalled.insert((from, core, to));
    }

    /// Drops all future messages from `from` to `to`.
    pub(super) fn interrupt(&mut self, from: usize, to: usize) {
        self.interrupted.insert((from, to));
    }

    /// Drops all future messages from one core of `from` to `to`.
    pub(super) fn interrupt_core(&mut self, from: usize, core: usize, to: usize) {
        self.interrupted_cores.insert((from, core, to));
    }

    pub(super) fn repair(&mut self) {
        self.interrupted.clear();
        self.interrupted_cores.clear();
        self.stalled.clear();
        self.stalled_lanes.clear();
        self.backlogged.clear();
    }

    /// Drops all in-flight messages from and to `member`.
    pub(super) fn disconnect(&mut self, member: usize) {
        self.drop_where(|from, to| from == member || to == member);
    }

    /// Drops the in-flight messages for whose sender and recipient `is_lost` holds.
    pub(super) fn drop_where(&mut self, is_lost: impl Fn(usize, usize) -> bool) {
        self.packets.retain(|packet| !is_lost(packet.from, packet.to));
        self.delayed.retain(|(_, packet)| !is_lost(packet.from, packet.to));
    }
}
