//! The state of one lane (a Raft group) and its shard: proposals in flight, latches, range moves,
//! and how many log entries to keep in memory for other members.

use std::collections::BTreeMap;

use cored_store::limits::Limits;
use cored_store::types::{CoreId, KeyRange, LaneId, Position};

use super::lane_election::LaneElection;
use super::proposals::Proposals;
use super::unapplied::{EntryCharge, UnappliedEntries};
use crate::engine::message::operations::Want;
use crate::engine::message::{Message, Origin};
use crate::lane::{Cut, Cuts, ELECTION_TICKS, Group, Voters};
use crate::order::MemoryUse;
use crate::request::Request;
use crate::route::{Claim, ClaimId, Latches};
use crate::shard::Shard;

/// After this many Raft ticks (five election timeouts) without a response from a member, the leader
/// limits the entries that it keeps in memory for that member.
const UNRESPONSIVE_TICKS: u32 = 50;

/// A write or a cross-shard operation that is waiting for latches.
#[derive(Debug)]
pub enum LatchWaiter {
    /// A single-shard write.
    Request(Origin, Request),
    /// A cross-shard operation's request for latches.
    Claim(ClaimId, Claim, Want),
}

/// A lane, and the shard whose writes it logs.
pub(in crate::engine) struct LaneState {
    pub shard: Shard,
    pub group: Group,
    /// Tracks the lane's cut for checkpoints (R16).
    pub cuts: Cuts,
    /// The records that this member has appended as leader, and that are still in flight.
    pub proposals: Proposals,
    pub unapplied: UnappliedEntries,
    pub latches: Latches<LatchWaiter>,
    /// The range that the range map has given to this shard, until its keys have arrived.
    pub arriving: Option<KeyRange>,
    /// Messages, with their senders, for keys that are still moving to this shard.
    pub awaiting_keys: Vec<(CoreId, Message)>,
    pub election: LaneElection,
    /// The barrier (first entry) of the latest term in which this member committed entries as
    /// leader.
    pub opened: Cut,
    /// All members have the entries up to this index. Unresponsive members may be left out (see
    /// `update_replicated`), and may then have to copy a checkpoint.
    pub replicated_index: u64,
    /// The latest checkpoint contains the entries up to this index.
    pub checkpoint_index: u64,
    /// Likewise for the checkpoint before it.
    pub older_checkpoint_index: u64,
    /// The entries up to this index may be evicted from memory even if a peer lacks them. At most
    /// `checkpoint_index`.
    pub released_index: u64,
    /// After a downgrade, the entries up to this index may be in the newer release's formats.
    pub newer_formats_index: u64,
    /// The shard's bytes in use, as last counted toward the quota.
    pub bytes_in_use: i64,
    /// Leader only: for each peer, the consecutive Raft ticks at which `has_heard_from` was false.
    silent_ticks: BTreeMap<u64, u32>,
}

impl LaneState {
    pub fn new(shard: Shard, group: Group, cut: Cut, limits: &Limits) -> LaneState {
        let mut unapplied = UnappliedEntries::default();
        for entry in group.above(cut.index, usize::MAX).unwrap_or_default() {
            unapplied.push(EntryCharge::of(entry.index, &entry.data));
        }
        LaneState {
            shard,
            group,
            cuts: Cuts::new(cut),
            proposals: Proposals::new(*limits),
            unapplied,
            latches: Latches::default(),
            arriving: None,
            awaiting_keys: Vec::new(),
            election: LaneElection::default(),
            opened: Cut::default(),
            replicated_index: 0,
            checkpoint_index: 0,
            older_checkpoint_index: 0,
            released_index: 0,
            newer_formats_index: 0,
            bytes_in_use: 0,
            silent_ticks: BTreeMap::new(),
        }
    }

    pub fn lane(&self) -> LaneId {
        self.group.lane()
    }

    /// The term in which this member won the lane, if it no longer leads it.
    pub fn lost(&self) -> Option<u64> {
        let won = self.election.won?;
        let still_leads = self.group.is_leader() && self.group.term() == won;
        if still_leads { None } else { Some(won) }
    }

    /// Abandons the election or the leadership, with all in-flight records and latches.
    pub fn give_up(&mut self) {
        if self.group.is_leader() {
            self.group.step_down();
        }
        self.election = LaneElection::default();
        self.latches = Latches::default();
        self.proposals.leave();
        self.silent_ticks.clear();
    }

    pub fn configure(&mut self, voters: &Voters) {
        self.group.configure(voters);
        self.silent_ticks.retain(|member, _| !voters.excludes(*member));
    }

    /// Tracks the write just appended to this turn's batch of records.
    pub fn add_write(&mut self, at: Position, is_applied: bool) {
        self.add_record(at.before_write(), at, is_applied);
    }

    /// See [`Proposals::add`]. An oversized batch is proposed early. If this member has just lost the
    /// lane, the batch is kept, and the role change after this turn discards it.
    pub fn add_record(&mut self, before: Position, at: Position, is_applied: bool) {
        self.proposals.add(before, at, is_applied);
        if self.proposals.has_oversized_batch() && self.may_propose() {
            self.propose();
        }
    }

    /// Whether this member leads the lane in the term that it has won. A single voter can lose a lane
    /// and be elected again within one turn, and its records must not follow the new term's barrier.
    pub fn may_propose(&self) -> bool {
        self.group.is_leader() && self.lost().is_none()
    }

    pub fn propose(&mut self) {
        debug_assert!(
            !self.proposals.has_batch() || self.may_propose(),
            "a record has left its term"
        );
        self.proposals.propose(&mut self.group);
    }

    /// Updates `replicated_index` on each of the leader's Raft ticks. Unless `keeps_all` is set,
    /// unresponsive members that lack even the oldest entry are ignored, so that the entries that only
    /// they lack can be evicted. A member that has been down for days therefore goes first, and one
    /// that is only restarting keeps its entries.
    /// The caller sets `keeps_all` while the entries of all lanes fit in their memory budget. Members
    /// that are left behind never count: the deletion that lets one return may be too large for it.
    pub fn update_replicated(&mut self, keeps_all: bool, memory: &MemoryUse) {
        // A member may be added before the next tick, and then needs the later entries.
        self.replicated_index = self.group.last_index();
        for (member, matched) in self.group.followers() {
            let ticks = self.silent_ticks.entry(member).or_default();
            *ticks = if self.group.has_heard_from(member) { 0 } else { ticks.saturating_add(1) };
            let is_given_up =
                !keeps_all && *ticks >= UNRESPONSIVE_TICKS && matched <= self.group.evicted_index();
            if !is_given_up && !memory.leaves_behind(member) {
                self.replicated_index = self.replicated_index.min(matched);
            }
        }
    }

    /// Whether `member` has responded to this leader in the last two election timeouts.
    /// `has_heard_from` is not enough, because raft-rs resets it after every election timeout.
    pub fn has_responded(&self, member: u64) -> bool {
        self.group.has_heard_from(member)
            || (self.group.matched(member) > 0 && !self.is_silent(member))
    }

    /// Whether `has_heard_from(member)` has been false for more than an election timeout.
    pub fn is_silent(&self, member: u64) -> bool {
        self.silent_ticks.get(&member).is_some_and(|ticks| *ticks > ELECTION_TICKS as u32)
    }

    /// Whether this member has no records in flight in the lane.
    pub fn is_quiet(&self) -> bool {
        self.proposals.is_quiet()
    }

    /// Whether the lane needs no turn until it gets an input.
    pub fn is_settled(&self) -> bool {
        self.is_quiet()
            && self.cuts.is_latest()
            && !self.election.is_running()
            && self.lost().is_none()
            && !self.group.has_output()
            && !self.shard.has_index_updates()
    }

    /// Whether the lane needs every Raft tick. Lane 0 always does, because it alone starts
    /// elections (R5). Any other lane needs every tick only while this member leads it and some
    /// member lacks entries.
    pub fn needs_ticks(&self) -> bool {
        if self.lane() == LaneId(0) {
            return true;
        }
        if !self.group.is_leader() {
            return false;
        }
        let last = self.group.last_index();
        self.replicated_index < last || self.group.followers().any(|(_, matched)| matched != last)
    }

    /// Whether any keys in `ranges` are still moving to this shard. Requests for them must wait.
    pub fn is_receiving<'a>(&self, ranges: impl IntoIterator<Item = &'a KeyRange>) -> bool {
        let Some(arriving) = &self.arriving else { return false };
        ranges.into_iter().any(|range| range.overlaps(arriving))
    }
}
