//! Passes each message from another member to the core and the state that handle it.

use cored_store::types::{CoreId, LaneId};

use crate::engine::coordinator::SpaceReport;
use crate::engine::core::{Core, LaneState, lane_election};
use crate::engine::epoch::admission::Offer;
use crate::engine::message::Message;
use crate::engine::requests::backpressure;
use crate::engine::{
    Engine, checkpoint, members,
    peer_message::PeerMessage,
    turn::{Effect, Effects},
};
use crate::lane::RaftMessage;

/// The core that handles `message`, or `None` if the engine ignores it.
fn destination(core: &Core, message: &PeerMessage) -> Option<CoreId> {
    match message {
        PeerMessage::Raft(lane, _)
        | PeerMessage::FetchEntries { lane, .. }
        | PeerMessage::SendEntries { lane, .. }
        | PeerMessage::NeedsCheckpoint { lane, .. } => Some(core.core_of(*lane)),
        // The requesting core may no longer exist, if this member has restarted with fewer cores.
        PeerMessage::Reply { requester, .. } => {
            if requester.core.0 < core.core_count {
                Some(requester.core)
            } else {
                None
            }
        }
        PeerMessage::Members(_)
        | PeerMessage::Space { .. }
        | PeerMessage::Quota(_)
        | PeerMessage::Load { .. }
        | PeerMessage::Priority { .. }
        | PeerMessage::Frontier(_) => Some(CoreId(0)),
        PeerMessage::Forward { .. } => Some(core.id),
        PeerMessage::Token(_) | PeerMessage::Ping(_) | PeerMessage::Pong(_) => None,
    }
}

impl Engine {
    /// Handles a peer message, or passes it to the core that it is meant for.
    pub(crate) fn peer_message(&mut self, from: u64, message: PeerMessage, fx: &mut Effects) {
        let core = &mut self.core;
        let Some(to) = destination(core, &message) else { return };
        if to != core.id {
            return core.post(to, Message::Peer { from, message: Box::new(message) }, fx);
        }
        let Some(offer) = Offer::of(core, from, &message) else {
            return self.handle_peer_message(from, message, fx);
        };
        if offer.admit(core, &message) {
            self.handle_peer_message(from, message, fx);
            offer.settle(&mut self.core);
        }
    }

    fn handle_peer_message(&mut self, from: u64, message: PeerMessage, fx: &mut Effects) {
        let core = &mut self.core;
        match message {
            PeerMessage::Token(_) | PeerMessage::Ping(_) | PeerMessage::Pong(_) => {}
            PeerMessage::Members(theirs) => members::receive_members(core, from, &theirs, fx),
            PeerMessage::Space { is_disk_full, is_memory_full, index_bytes_max } => {
                let stored_bytes_max = index_bytes_max;
                let report = SpaceReport { is_disk_full, is_memory_full, stored_bytes_max };
                self.coordinate(|coordinator, core| {
                    coordinator.on_space_report(core, from, report, fx)
                });
            }
            PeerMessage::Quota(bytes) => {
                self.coordinate(|coordinator, core| coordinator.on_quota_report(core, from, bytes));
            }
            PeerMessage::Load { load, busy_us } => {
                self.coordinate(|coordinator, core| {
                    coordinator.moves.loads.follower_reported(core, from, load, busy_us)
                });
            }
            PeerMessage::Priority { priority, chosen_ms } => {
                self.coordinate(|coordinator, core| {
                    coordinator.priorities.receive(core, from, priority, chosen_ms)
                });
            }
            // Drop the entries if this follower's disk or checkpoint cannot keep up. The leader
            // resends them.
            PeerMessage::Raft(..)
                if self.log.rejects(core, &message)
                    || backpressure::drops_entries(core, &message) => {}
            PeerMessage::Raft(lane, message) => self.raft_message(lane, message, fx),
            PeerMessage::FetchEntries { lane, term, commit, last } => {
                let limits = core.limits;
                let group = &core.lane(lane).group;
                let entries = lane_election::entries_for(group, term, commit, last, limits);
                fx.peers.push((from, entries));
            }
            PeerMessage::SendEntries { lane, term, previous, entries, last } => {
                let LaneState { election, group, .. } = core.lane(lane);
                election.receive_entries(group, from, term, previous, entries, last);
                core.want_turn();
            }
            PeerMessage::NeedsCheckpoint { lane, kept } => {
                checkpoint::steps::on_truncation(core, from, lane, kept, fx);
            }
            PeerMessage::Frontier(frontier) => {
                self.coordinate(|coordinator, core| {
                    coordinator.report_to_new_leader(core, frontier.epoch, fx);
                    coordinator.follower.receive_frontier(core, from, frontier, fx)
                });
            }
            PeerMessage::Forward { requester, request } => {
                let accepted = self.forwarding.receive_request(core, from, requester, &request, fx);
                if let Some(id) = accepted {
                    self.request(id, request, fx);
                }
            }
            PeerMessage::Reply { requester, reply, others } => {
                if let Some(id) = self.forwarding.receive_reply(core, requester, reply, others, fx)
                {
                    self.restart(id, fx);
                }
            }
        }
    }

    fn raft_message(&mut self, lane: LaneId, message: RaftMessage, fx: &mut Effects) {
        let core = &mut self.core;
        if lane == LaneId(0)
            && let Some(coordinator) = &mut self.coordinator
        {
            coordinator.replacement.raft_message(core, &message);
        }
        if let Err(contradiction) = core.lane(lane).group.step(message) {
            fx.rare.push(Effect::Contradiction(contradiction));
        }
    }

    pub(crate) fn peer_gone(&mut self, member: u64, fx: &mut Effects) {
        self.forwarding.member_gone(&mut self.core, member, fx);
        let Some(coordinator) = &mut self.coordinator else { return };
        coordinator.priorities.member_gone(member);
        // If the leader has exited, lane 0 may now grant a pre-vote that it ignored before.
        if let Some(message) = coordinator.replacement.member_gone(&mut self.core, member) {
            self.peer_message(message.from, PeerMessage::Raft(LaneId(0), message), fx);
        }
    }
}
