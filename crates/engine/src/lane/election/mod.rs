//! A lane's timers: when a voter campaigns, and when a leader without a quorum steps down.
//!
//! Voters campaign in a fixed order, one tick apart, instead of after a random timeout. That bounds
//! the time without a leader and keeps the simulation deterministic. With the default 100 ms ticks:
//!
//! ```text
//! situation                   after   action
//! the leader is silent        1.2 s   the first voter campaigns, the second at 1.3 s, and so on
//! a pre-vote fails            0.2 s   the voter retries; a pre-vote disturbs no leader
//! the vote is split           0.2 s   only the candidate with the better log retries
//! the leader hears no quorum  1.3 s   it steps down; followers learn that from its next pre-vote
//! ```

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cored_store::probe::{probe, probe_if};
use raft::eraftpb::{Message, MessageType};
use raft::{CAMPAIGN_ELECTION, INVALID_ID, StateRole};

use super::{Cut, ELECTION_TICKS, Group};

/// The ticks without a leader after which the first voter campaigns. The other voters ignore
/// pre-votes for [`ELECTION_TICKS`] after the last heartbeat. The two extra ticks allow for their
/// timers not being in phase with this member's.
const CAMPAIGN_TICKS: usize = ELECTION_TICKS + 2;

/// The ticks after which the first voter retries a failed pre-vote or a split vote.
const RETRY_TICKS: usize = 2;

/// How long lane 0's leader may go without responses from a quorum before it steps down. raft-rs
/// has such a check too, but runs it only once per election timeout, so it can take two timeouts.
/// Meanwhile, the leader's heartbeats would keep the followers from campaigning.
const QUORUM_TICKS: usize = ELECTION_TICKS + 3;

/// The default of `--leader-priority`.
pub const DEFAULT_PRIORITY: u64 = 1;

#[derive(Default)]
pub(super) struct Election {
    campaigns_late: bool,
    priorities: BTreeMap<u64, u64>,
    /// The latest term in which this member split the vote with a worse candidate, and so retries
    /// early. A candidate is worse if its log is behind ours, or if the logs are equal and its
    /// member ID is higher. A leader, or a vote request from a better candidate, resets this to 0.
    split_term: u64,
    /// The latest term in which this member led, or 0 once it has transferred leadership.
    led_term: u64,
    /// On the leader: the members that have responded in the last `silent_ticks` ticks. As soon as
    /// they form a quorum with the leader, this list and `silent_ticks` are reset.
    responded: Vec<u64>,
    silent_ticks: usize,
    /// Ticks since this member last heard from a leader. A campaign does not reset them.
    leaderless_ticks: usize,
    /// The lowest term in which this member campaigns while its log ends at `first_term_after`.
    first_term: u64,
    first_term_after: Cut,
    /// A leadership transfer to this member (`MsgTimeoutNow`), deferred until all local entries are
    /// durable.
    pub(super) transfer: Option<Message>,
}

impl Group {
    /// Advances the election timer, or the leader's heartbeat timer, by one tick. This may start a
    /// campaign, or make a leader without a quorum step down.
    pub fn tick(&mut self) {
        let has_heard = self.leader().is_some() && self.node.raft.election_elapsed == 0;
        if has_heard || self.is_leader() {
            self.election.leaderless_ticks = 0;
        }
        self.election.leaderless_ticks += 1;
        if self.leader().is_some() {
            self.election.split_term = 0;
        }
        if self.is_leader() {
            self.node.tick();
            self.check_quorum();
        } else if self.is_durable() {
            // The timer runs only while all entries are durable, because a campaign requires that.
            self.node.raft.election_elapsed += 1;
            if self.node.raft.promotable() && self.node.raft.election_elapsed >= self.timeout() {
                self.campaign();
            }
        }
    }

    /// Makes lane 0's leader step down once no quorum has responded for [`QUORUM_TICKS`].
    fn check_quorum(&mut self) {
        let voters = self.voters();
        let id = self.node.raft.id;
        let term = self.term();
        let Election { led_term, responded, silent_ticks, .. } = &mut self.election;
        let heard = voters.iter().filter(|voter| **voter == id || responded.contains(voter));
        *silent_ticks += 1;
        // Restart the count if a quorum has responded, or if this is the first tick as leader.
        if heard.count() > voters.len() / 2 || *led_term != term {
            *led_term = term;
            *silent_ticks = 0;
            responded.clear();
        }
        if self.lane.0 == 0 && *silent_ticks >= QUORUM_TICKS {
            self.step_down();
        }
    }

    /// The number of ticks after which this member campaigns.
    fn timeout(&self) -> usize {
        let raft = &self.node.raft;
        let mut order = self.voters();
        order.retain(|voter| *voter != raft.leader_id);
        order.sort_unstable();
        // Rotate the order with the term, so that a voter with a fault that shows only while it
        // leads is not always first. The sort by priority is stable, and so keeps this order among
        // equal priorities.
        let rotation = raft.term % order.len().max(1) as u64;
        order.rotate_right(rotation as usize);
        order.sort_by_key(|voter| Reverse(self.priority(*voter)));
        let place = order.iter().position(|voter| *voter == raft.id).unwrap_or(0);
        let first = match raft.state {
            StateRole::PreCandidate => RETRY_TICKS,
            // With an even number of voters, a tie makes a candidate a follower again.
            _ if raft.term > 0 && self.election.split_term == raft.term => RETRY_TICKS,
            _ => CAMPAIGN_TICKS,
        };
        let delay = if self.election.campaigns_late { order.len() } else { 0 };
        first + place + delay
    }

    fn voters(&self) -> Vec<u64> {
        self.node.raft.prs().conf().voters().ids().iter().collect()
    }

    /// Updates the election state for a valid message, before raft-rs handles it: notes which
    /// members respond to this leader, and detects a split vote.
    pub(super) fn observe(&mut self, message: &Message) {
        let Message { msg_type, from, term, index, log_term, .. } = *message;
        if term != self.term() {
            return;
        }
        if self.is_leader() && !self.election.responded.contains(&from) {
            self.election.responded.push(from);
        }
        if self.is_candidate() && msg_type == MessageType::MsgRequestVote {
            // Two candidates share this term. Only the better one retries early: if both did, a
            // slow network or disk could split every vote.
            let own = self.last();
            // The other candidate's last entry. It is not a checkpoint's cut.
            let theirs = Cut { index, term: log_term };
            let is_better = own.is_ahead_of(theirs) || (own == theirs && self.node.raft.id < from);
            probe("a vote is split");
            self.election.split_term = if is_better { term } else { 0 };
        }
    }

    /// If `late`, lengthens the election timeout so that all other voters campaign first. Used when
    /// this member should not become leader.
    pub fn set_campaigns_late(&mut self, late: bool) {
        self.election.campaigns_late = late;
    }

    pub fn campaigns_late(&self) -> bool {
        self.election.campaigns_late
    }

    /// Sets the priorities by member ID. Voters with higher ones campaign first.
    pub fn set_priorities(&mut self, priorities: BTreeMap<u64, u64>) {
        self.election.priorities = priorities;
    }

    pub fn priority(&self, member: u64) -> u64 {
        self.election.priorities.get(&member).copied().unwrap_or(DEFAULT_PRIORITY)
    }

    /// Whether this member knows no leader, or has not heard from it for an election timeout. A
    /// learner never campaigns, so it keeps its last leader however long that is silent.
    pub fn is_leaderless(&self) -> bool {
        self.leader().is_none() || self.election.leaderless_ticks > ELECTION_TICKS
    }

    /// Returns true for one tick per election timeout while this member hears from no leader. The
    /// caller uses it to send the membership to all peers at that interval.
    pub fn misses_leader(&self) -> bool {
        let ticks = self.election.leaderless_ticks;
        ticks > 0 && ticks.is_multiple_of(ELECTION_TICKS)
    }

    /// On the leader, returns true in the last tick of each election timeout in which `member` has
    /// not responded. The caller then sends the membership to `member`.
    pub fn misses_follower(&self, member: u64) -> bool {
        let is_last_tick = self.node.raft.election_elapsed + 1 == ELECTION_TICKS;
        self.is_leader() && is_last_tick && !self.has_heard_from(member)
    }

    /// Whether this member has stepped down without a successor, and is not campaigning yet.
    pub fn has_resigned(&self) -> bool {
        let raft = &self.node.raft;
        raft.term > 0 && raft.term == self.election.led_term && raft.state == StateRole::Follower
    }

    /// Starts an ordinary election now, beginning with a pre-vote. This member must be a voter;
    /// raft-rs does not check that.
    pub fn campaign(&mut self) {
        // raft-rs panics if the only voter wins before all its entries are durable.
        if self.is_durable() {
            self.node.raft.election_elapsed = 0;
            if self.needs_first_term() && self.voters().len() == 1 {
                // The only voter wins immediately, so it cannot skip terms after its pre-vote.
                self.node.raft.become_follower(self.election.first_term - 1, INVALID_ID);
            }
            // The result is always `Ok`.
            let _ = self.node.campaign();
        }
    }

    /// Makes this member campaign in at least `term`, until it has an entry of any leader.
    ///
    /// It enters that term only once it has won a pre-vote. If it started there, a member that
    /// starts late, or joins with an empty log, would depose the leader.
    pub fn set_first_term(&mut self, term: u64) {
        self.election.first_term = term;
        self.election.first_term_after = self.last();
    }

    fn needs_first_term(&self) -> bool {
        self.term() < self.election.first_term && self.last() == self.election.first_term_after
    }

    /// If this member has just won a pre-vote for too low a first term, campaigns again in that term.
    pub(super) fn skip_to_first_term(&mut self) {
        if self.is_candidate() && self.needs_first_term() {
            probe("a first election skips terms");
            let raft = &mut self.node.raft;
            // Otherwise the voters would log two votes.
            raft.msgs.retain(|message| message.msg_type != MessageType::MsgRequestVote);
            raft.become_follower(self.election.first_term - 1, INVALID_ID);
            raft.campaign(CAMPAIGN_ELECTION);
        }
    }

    /// Steps down and returns the message that makes `member` campaign immediately. `member` should
    /// be fully caught up.
    pub fn transfer_to(&mut self, member: u64) -> Message {
        let message = Message {
            msg_type: MessageType::MsgTimeoutNow,
            from: self.node.raft.id,
            to: member,
            term: self.term(),
            ..Message::default()
        };
        self.step_down();
        self.election.led_term = 0;
        message
    }

    /// If leadership is being transferred to this member and all its entries are durable, starts
    /// the campaign. raft-rs ignores the deferred message if the term has changed since it arrived.
    pub(super) fn accept_transfer(&mut self) {
        probe_if(
            "a transfer waits for the disk",
            self.election.transfer.is_some() && !self.is_durable(),
        );
        if self.is_durable()
            && let Some(message) = self.election.transfer.take()
        {
            // raft-rs fails only for senders outside the configuration.
            let _ = self.node.step(message);
        }
    }
}

#[cfg(test)]
mod tests;
