//! Network and member failures, crashes and shutdowns.

use std::collections::BTreeSet;

use cored_engine::Input;
use cored_store::format_version::Release;
use cored_store::types::LaneId;
use cored_wal::disk::memory::Crash;

use super::{HUB, World};
use crate::trace::Actor;

/// The time a member has to drain on shutdown, as in the server.
const SHUTDOWN_TIMEOUT_MS: u64 = 15_000;

impl World {
    pub(super) fn lose_a_lane(&mut self) {
        let lane = LaneId(self.random.below(u64::from(self.lanes)) as u16);
        let member = self.any_member();
        self.lose(member, lane);
    }

    /// Makes a member step down in a lane, at any point in its turn.
    fn lose(&mut self, member: usize, lane: LaneId) {
        let cores = &mut self.members[member].cores;
        let core = usize::from(lane.0) % cores.len();
        cores[core].engine.lose(lane);
        cores[core].woken = true;
        let who = cores[core].who;
        self.log(who, format_args!("is made to step down in lane {}", lane.0));
    }

    /// Partitions two members, isolates one, or heals the network. Healing sometimes also forces an
    /// election, because that is when the members' logs differ most.
    pub(super) fn interrupt_or_repair(&mut self) {
        if self.random.one_in(2) {
            self.log(Actor::Network, format_args!("is repaired"));
            self.network.repair();
            if self.random.one_in(4) {
                let leaders: Vec<_> = self.leaders().collect();
                leaders.into_iter().for_each(|leader| self.lose(leader, LaneId(0)));
            }
            return;
        }
        let (from, to) = (self.any_member(), self.any_member());
        let (sender, receiver) = (from + 1, to + 1);
        match self.random.below(4) {
            0 => {
                self.log(Actor::Network, format_args!("is interrupted: {sender} → {receiver}"));
                self.network.interrupt(from, to);
            }
            1 => {
                self.log(Actor::Network, format_args!("is interrupted: {sender} ↔ {receiver}"));
                self.network.interrupt(from, to);
                self.network.interrupt(to, from);
            }
            2 => {
                let core = self.random.index(self.members[from].cores.len());
                let what = format_args!("is interrupted: {sender} → {receiver}, core {core}");
                self.log(Actor::Network, what);
                self.network.interrupt_core((from, core), to);
            }
            _ => self.isolate(from),
        }
    }

    /// Fills a member's disks, possibly so that it can no longer write. If they are already full,
    /// frees them, directly or by a restart.
    pub(super) fn fill_or_free(&mut self) {
        let (member, trace) = (self.any_member(), self.trace());
        if !self.members[member].is_full {
            self.was_full = true;
            self.members[member].fill_disks(self.random.index(20), trace);
        } else if self.random.one_in(2) {
            self.members[member].free_disks(trace);
        } else {
            self.crash(member, Crash::Kill);
        }
    }

    pub(super) fn isolate(&mut self, member: usize) {
        self.log(Actor::Network, format_args!("isolates member {}", member + 1));
        for other in 0..self.members.len() {
            self.network.interrupt(member, other);
            self.network.interrupt(other, member);
        }
    }

    /// Pauses a member or one of its cores, or resumes the paused ones.
    pub(super) fn pause_or_continue(&mut self) {
        if !self.paused.is_empty() {
            self.log(Actor::Network, format_args!("paused cores continue"));
            return self.paused.clear();
        }
        let place = self.any_core();
        if self.random.one_in(2) {
            return self.pause_member(place.0);
        }
        self.paused.push(place);
        self.log(self.members[place.0].cores[place.1].who, format_args!("is paused"));
    }

    /// Pauses all of a member's cores. Messages already in flight to it arrive, but later ones are
    /// dropped, possibly even after it resumes. So it may believe for a while that it still leads.
    pub(super) fn pause_member(&mut self, member: usize) {
        self.network.take_all(member).into_iter().for_each(|packet| self.arrive(packet));
        (0..self.members.len()).for_each(|other| self.network.interrupt(other, member));
        self.paused = (0..self.members[member].cores.len()).map(|at| (member, at)).collect();
        self.log(Actor::Member(self.members[member].id), format_args!("is paused"));
    }

    /// Kills a member, and restarts it unless it was removed.
    pub(super) fn crash(&mut self, member: usize, how: Crash) {
        self.note(99);
        self.crashes += 1;
        let what = if how == Crash::Power { "loses power" } else { "exits" };
        self.log(Actor::Member(self.members[member].id), format_args!("{what}"));
        self.restarts.ended(member);
        if let Some(following) = &mut self.following {
            following.ended(member);
        }
        self.disconnect_clients(member);
        self.paused.retain(|place| place.0 != member);
        self.members[member].crash(how);
        if !self.members[member].is_removed {
            if self.members[member].is_too_early && !self.members[member].can_start() {
                self.log(
                    Actor::Member(self.members[member].id),
                    format_args!("exits with code 16"),
                );
                self.members[member].binary = Release::NEXT;
            }
            let known = self.members[member].start(self.plan, HUB, &mut self.random);
            self.members[member].trace_startup(self.trace());
            if let Some(known) = known {
                self.configured(&known);
            }
        }
        // Its connections close, and their messages are lost.
        self.network.disconnect(member);
        for other in self.present().filter(|other| *other != member) {
            let gone = self.members[member].id;
            for core in 0..self.members[other].cores.len() {
                self.input((other, core), Input::PeerGone(gone));
            }
        }
    }

    /// Shuts a member down gracefully. It restarts once it has drained.
    fn stop(&mut self, member: usize) {
        if self.members[member].stopping.is_some() {
            return;
        }
        self.log(Actor::Member(self.members[member].id), format_args!("is told to stop"));
        self.disconnect_clients(member);
        self.members[member].stopping = Some(BTreeSet::new());
        self.members[member].stop_by_ms = self.now_ms + SHUTDOWN_TIMEOUT_MS;
        // The server requests a leadership transfer before it stops. Sometimes skip that, to
        // simulate a member that became leader only afterwards.
        if self.random.one_in(2) {
            self.members[member].order.leader().hand_to(None);
        }
        (0..self.members[member].cores.len())
            .for_each(|core| self.input((member, core), Input::Stop));
    }

    /// Crashes a member, or shuts it down gracefully if `how` is `None`.
    pub(super) fn end(&mut self, member: usize, how: Option<Crash>) {
        match how {
            Some(how) => self.crash(member, how),
            None => self.stop(member),
        }
    }

    /// Like [`World::end`], for all members at the same time.
    pub(super) fn end_all(&mut self, how: Option<Crash>) {
        self.present().for_each(|member| self.end(member, how));
    }

    /// Disconnects a member's clients, whose requests get no response.
    fn disconnect_clients(&mut self, member: usize) {
        let pending = std::mem::take(&mut self.pending);
        for (id, (client, place)) in pending {
            if place.0 == member {
                if let Some(waits) = self.clients.get_mut(client) {
                    *waits = None;
                }
                self.log(Actor::Client(client), format_args!("gets no response to request {id}"));
                self.checker.disconnected(id, self.now_ms);
                self.failed_requests.insert(id);
            } else {
                self.pending.insert(id, (client, place));
            }
        }
        self.unreceived.retain(|(place, ..)| place.0 != member);
        let streams = std::mem::take(&mut self.streams);
        for (stream, place) in streams {
            if place.0 == member {
                self.checker.watch_closed(stream);
            } else {
                self.streams.insert(stream, place);
            }
        }
    }

    pub(super) fn crash_all(&mut self, how: Crash) {
        self.end_all(Some(how));
    }
}
