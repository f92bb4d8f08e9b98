//! Network and member failures, crashes and shutdowns.

use std::collections::BTreeSet;

use cored_disk::Error;
use cored_engine::Input;
use cored_engine::lane::CorruptLane;
use cored_engine::replay::RecoverError;
use cored_store::format_version::Release;
use cored_store::types::LaneId;
use cored_wal::testing::Crash;

use super::World;
use crate::clock::Clock;
use crate::trace::Actor;

/// The time a member has to drain on shutdown, as in the server.
const SHUTDOWN_TIMEOUT_MS: u64 = 15_000;

impl World {
    /// Makes a member step down in a lane, at any point in its turn.
    pub(super) fn lose(&mut self, member: usize, lane: LaneId) {
        let cores = &mut self.members[member].cores;
        let core = usize::from(lane.0) % cores.len();
        cores[core].engine.lose(lane);
        cores[core].woken = true;
        let who = cores[core].who;
        self.log(who, format_args!("is made to step down in lane {}", lane.0));
    }

    pub(super) fn isolate(&mut self, member: usize) {
        self.log(Actor::Network, format_args!("isolates member {}", member + 1));
        for other in 0..self.members.len() {
            self.network.interrupt(member, other);
            self.network.interrupt(other, member);
        }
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
        self.statistics.crashes += 1;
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
                self.members[member].binary = Release::OWN;
            }
            self.start(member);
        }
        // Its connections close, and their messages are lost.
        self.network.disconnect(member);
        self.present().for_each(|other| self.report_closed(member, other, Input::PeerGone));
        self.update_faults_after_exit(member);
    }

    /// Starts a member's process, with a new clock.
    pub(super) fn start(&mut self, member: usize) {
        let drift_ppm = self.random.below(self.settings.drift_ppm + 1);
        self.members[member].clock = Clock { started_ms: self.now_ms, drift_ppm };
        let known = match self.members[member].start(self.plan, &mut self.random) {
            // It has logged a well-formed entry that was sent for the wrong lane, or with a wrong
            // term that contradicts its checkpoint, or the epoch of a leader that had logged such an
            // entry. Rejecting that log is all it can do, so the run ends.
            Err(Error::Recover(
                RecoverError::Order { .. }
                | RecoverError::Epoch(_)
                | RecoverError::Lane {
                    source: CorruptLane::Truncated { .. } | CorruptLane::Gap { .. },
                    ..
                },
            )) if self.plan.malformed => {
                self.members[member].is_removed = true;
                self.plan.until_ms = 0;
                return;
            }
            started => started.expect("logs and checkpoint are valid"),
        };
        self.members[member].trace_startup(self.trace());
        if let Some(known) = known {
            self.configured(&known);
        }
    }

    /// Does what a member's other threads do over time: they dial, copy a checkpoint, and end the
    /// process when it has copied one, was rejected, or has timed out in its shutdown.
    pub(super) fn run_threads(&mut self, at: usize) {
        if self.members[at].is_removed {
            return;
        }
        self.maintain_connections(at);
        self.send_invitations(at);
        self.advance_copy(at);
        let member = &mut self.members[at];
        member.is_removed = member.transport.is_rejected;
        let is_overdue = member.stopping.is_some() && member.stop_by_ms <= self.now_ms;
        self.overdue_shutdowns += usize::from(is_overdue);
        if member.is_replaced || member.is_removed || is_overdue {
            self.crash(at, Crash::Kill);
        }
    }

    /// Closes the connections between two members, and loses their messages.
    pub(super) fn reset_connections(&mut self, one: usize, other: usize) {
        self.log(Actor::Network, format_args!("resets {} ↔ {}", one + 1, other + 1));
        self.network
            .drop_where(|from, to| (from, to) == (one, other) || (to, from) == (one, other));
        self.report_closed(one, other, Input::Disconnected);
        self.report_closed(other, one, Input::Disconnected);
    }

    /// Tells the cores of member `to` that they have lost their connections to `gone`.
    pub(super) fn report_closed(&mut self, gone: usize, to: usize, notice: fn(u64) -> Input) {
        let gone_id = self.members[gone].id;
        self.members[to].transport.disconnect(gone_id);
        self.members[to].break_download(gone_id);
        if gone != to && !self.is_down(to) {
            for core in 0..self.members[to].cores.len() {
                self.input((to, core), notice(gone_id));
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
        let has_peers = self.members[member].list().members.len() > 1;
        self.members[member].stopped_at = has_peers.then(|| self.members[member].order.position());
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
                self.pins.remove(&id);
                self.failed_requests.insert(id);
            } else {
                self.pending.insert(id, (client, place));
            }
        }
        self.unreceived.retain(|(place, ..)| place.0 != member);
        for (id, _) in self.streams.extract_if(.., |_, stream| stream.place.0 == member) {
            self.checker.stream(id).close();
        }
    }

    pub(super) fn crash_all(&mut self, how: Crash) {
        self.end_all(Some(how));
    }
}
