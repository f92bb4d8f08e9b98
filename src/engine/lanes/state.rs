//! One lane and its shard, on the core that owns them.

use std::collections::BTreeMap;

use super::proposals::{Proposals, TrackedRecord};
use crate::engine::Origin;
use crate::engine::epoch::lane_election::LaneElection;
use crate::engine::message::Message;
use crate::engine::moves::RangeMove;
use crate::engine::operations::Want;
use crate::keys::{CoreId, KeyRange, LaneId, Revision};
use crate::lane::{Cut, ELECTION_TICKS, Group};
use crate::request::Request;
use crate::route::{Claim, ClaimId, Latches};
use crate::shard::Shard;

/// Only few entries are kept for a member that has not answered for so many ticks: five election timeouts.
const AWAY_TICKS: u32 = 50;

/// A request or claim that waits for latches.
#[derive(Debug)]
pub enum Waiting {
    /// A write to this shard alone.
    Ask(Origin, Request),
    /// A claim of an operation over several shards.
    Claim(ClaimId, Claim, Want),
}

/// What this shard does while a range moves.
#[derive(Debug)]
pub enum MoveRole {
    /// Sends the keys to their new owner.
    Sending(RangeMove),
    /// Receives keys. Requests for them wait in [`LaneState::awaiting_keys`].
    Receiving(RangeMove),
}

/// See the module's documentation.
pub struct LaneState {
    pub shard: Shard,
    pub group: Group,
    /// What this member, as the leader, has appended to the lane.
    pub proposals: Proposals,
    pub latches: Latches<Waiting>,
    pub moving: Option<MoveRole>,
    /// A move whose last piece arrived before the new range map.
    pub arrived: Option<ClaimId>,
    /// Messages for keys that have not arrived here yet.
    pub awaiting_keys: Vec<(CoreId, Message)>,
    pub election: LaneElection,
    /// The first entry of the newest term in which this member has committed entries as the leader.
    pub opened: Cut,
    /// All members have the entries up to this one, except members that do not answer and will need
    /// a checkpoint.
    pub replicated_index: u64,
    /// The newest checkpoint contains the entries up to this one.
    pub checkpoint_index: u64,
    /// The same for the checkpoint before that.
    pub older_checkpoint_index: u64,
    /// For how many ticks of the Raft clock each other member has not answered. Only while this
    /// member leads.
    silent_ticks: BTreeMap<u64, u32>,
}

impl LaneState {
    pub fn new(shard: Shard, group: Group) -> LaneState {
        LaneState {
            shard,
            group,
            proposals: Proposals::default(),
            latches: Latches::default(),
            moving: None,
            arrived: None,
            awaiting_keys: Vec::new(),
            election: LaneElection::default(),
            opened: Cut::default(),
            replicated_index: 0,
            checkpoint_index: 0,
            older_checkpoint_index: 0,
            silent_ticks: BTreeMap::new(),
        }
    }

    pub fn lane(&self) -> LaneId {
        self.group.lane()
    }

    /// The term in which this member has won the lane, unless it still leads it.
    pub fn lost(&self) -> Option<u64> {
        let won = self.election.won;
        let leads = self.group.is_leader() && self.group.term() == won;
        Some(won).filter(|_| !leads)
    }

    /// Ends the epoch: nothing is in flight or latched any more.
    pub fn leave(&mut self) {
        self.latches = Latches::default();
        self.awaiting_keys.retain(|(_, message)| !message.is_of_epoch());
        self.proposals.leave();
        self.silent_ticks.clear();
    }

    /// A record with this revision was appended to the batch; see [`Proposals::add_revision`].
    pub fn add_revision(&mut self, revision: Revision, is_installed: bool) {
        self.proposals.add_revision(&mut self.group, revision, is_installed);
    }

    /// A record without a revision was appended to the batch; see [`Proposals::add_item`].
    pub fn add_item(&mut self, item: TrackedRecord, stamp: Option<Revision>) {
        self.proposals.add_item(&mut self.group, item, stamp);
    }

    /// Proposes the batch as one entry; see [`Proposals::propose`].
    pub fn propose(&mut self) {
        self.proposals.propose(&mut self.group);
    }

    /// Called at each tick of the Raft clock while this member leads: sets `replicated_index`. If the
    /// entries in memory have more than `bytes_max`, they are not kept for members that are away.
    pub fn update_replicated(&mut self, bytes_max: u64) {
        let keeps_all = self.group.bytes() as u64 <= bytes_max;
        self.replicated_index = u64::MAX;
        for (member, matched) in self.group.followers() {
            let ticks = self.silent_ticks.entry(member).or_default();
            *ticks = if self.group.has_heard_from(member) { 0 } else { ticks.saturating_add(1) };
            if keeps_all || *ticks < AWAY_TICKS {
                self.replicated_index = self.replicated_index.min(matched);
            }
        }
    }

    /// Whether `member` has answered in the last two election timeouts. raft-rs forgets after each of them which members
    /// have answered.
    pub fn has_answered(&self, member: u64) -> bool {
        self.group.has_heard_from(member)
            || self.group.matched(member) > 0 && !self.is_silent(member)
    }

    /// Whether this leader has waited for an answer of `member` for more than an election timeout.
    pub fn is_silent(&self, member: u64) -> bool {
        self.silent_ticks.get(&member).is_some_and(|ticks| *ticks > ELECTION_TICKS as u32)
    }

    /// The newest entry such that `watermark` covers it and all entries before it. In lane 0 it is
    /// not above `effective`, the entry up to which all control records have taken effect.
    pub fn covered(&mut self, watermark: Revision, effective: u64) -> u64 {
        let covered = self.proposals.cover(watermark);
        if self.lane() == LaneId(0) { covered.min(effective) } else { covered }
    }

    /// Whether nothing is in flight.
    pub fn is_quiet(&self) -> bool {
        self.proposals.is_quiet()
    }

    /// Whether some of its keys are moving to another lane.
    pub fn is_sending(&self) -> bool {
        matches!(self.moving, Some(MoveRole::Sending(_)))
    }

    /// Whether keys are still moving to this shard. Until they have arrived, a follower installs
    /// nothing.
    pub fn is_waiting_for_keys(&self) -> bool {
        matches!(self.moving, Some(MoveRole::Receiving(_)))
    }

    /// Whether some keys of `ranges` have not arrived at this shard yet. Then requests for them
    /// wait.
    pub fn is_receiving<'a>(&self, ranges: impl IntoIterator<Item = &'a KeyRange>) -> bool {
        match &self.moving {
            Some(MoveRole::Receiving(moved)) => {
                ranges.into_iter().any(|range| range.overlaps(&moved.range))
            }
            _ => false,
        }
    }
}
