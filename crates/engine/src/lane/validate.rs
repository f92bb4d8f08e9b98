//! Validates incoming Raft messages before raft-rs sees them. raft-rs trusts its peers, and panics
//! if one contradicts the local log.
//!
//! Such a contradiction arises when a member loses entries it has acknowledged, for example because
//! its disk was replaced by an older copy:
//!
//! ```text
//! leader:      you have acknowledged entry 90        (a heartbeat)
//! this member: my last entry is 70                   → [`Contradiction::Lost`]
//! ```
//!
//! A quorum that included such a member would hold fewer copies than it assumes, so the member must
//! exit and be replaced.

use cored_store::probe::probe;
use cored_store::types::Position;
use raft::StateRole;
use raft::eraftpb::{Entry, Message, MessageType};

use super::{Cut, Group};

/// This member's log is inconsistent with the leader's. This module detects `Lost` and `Differs`. A
/// follower detects the others when it merges its lanes (R8).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Contradiction {
    /// This member has lost acknowledged entries.
    #[error(
        "this member has acknowledged entry {acknowledged} of lane {lane}, and now its log ends with entry {last}"
    )]
    Lost {
        lane: u16,
        /// The last entry the leader believes this member has.
        acknowledged: u64,
        /// The last entry it actually has.
        last: u64,
    },
    /// This member and the leader committed different entries at the same index.
    #[error(
        "entry {index} of lane {lane} was committed here in term {term}, and the leader has another one, of term {theirs}"
    )]
    Differs {
        lane: u16,
        index: u64,
        term: u64,
        /// The term of the leader's entry at `index`. If the message did not include that entry,
        /// the term of a later one.
        theirs: u64,
    },
    /// This member has every entry the leader committed, yet a record is missing.
    #[error(
        "the leader has committed a record after position {after}, and no log of this member has it"
    )]
    Missing { after: Position },
    /// A part of a large revision (R12) does not start where the previous one ends.
    #[error("the parts of the committed revision at position {at} overlap or have a gap")]
    Parts { at: Position },
    /// The leader's epoch would void positions that this member knows to be in the history. Or the
    /// leader and this member have different epochs with the same number.
    #[error(
        "epoch {epoch} of the leader contradicts epoch {last} here, so a member has lost data, or the members began with different data"
    )]
    Epoch {
        epoch: u64,
        /// The latest epoch that this member had before.
        last: u64,
    },
}

pub(super) enum Validation {
    /// Safe to pass to raft-rs.
    Valid,
    /// Malformed or stale, or it would make the leader lower a follower's match index.
    Ignored,
    Contradicts(Contradiction),
}

impl Group {
    pub(super) fn check(&self, message: &Message) -> Validation {
        let raft = &self.node.raft;
        let leads = self.is_leader() && message.term == raft.term;
        match message.msg_type {
            // raft-rs itself ignores messages from an older term.
            _ if message.term < raft.term => Validation::Valid,
            // A term has only one leader, so no correct peer sends these in a term that this member
            // leads.
            MessageType::MsgAppend | MessageType::MsgHeartbeat if leads => Validation::Ignored,
            MessageType::MsgAppend => self.check_append(message),
            MessageType::MsgHeartbeat => self.check_heartbeat(message),
            MessageType::MsgAppendResponse if leads => self.check_response(message),
            _ => Validation::Valid,
        }
    }

    /// The index and term of entry `index`, which must be in memory or be the last one evicted.
    fn cut_at(&self, index: u64) -> Cut {
        let term = self.node.raft.raft_log.term(index);
        Cut { index, term: term.expect("entries that no checkpoint has are kept") }
    }

    /// Checks that an append is well-formed, and that it agrees with the entries committed here.
    fn check_append(&self, message: &Message) -> Validation {
        let previous = Cut { index: message.index, term: message.log_term };
        if !can_follow(previous, &message.entries, message.term) {
            return Validation::Ignored;
        }
        let committed = self.cut_at(self.commit_index());
        let entries =
            message.entries.iter().map(|entry| Cut { index: entry.index, term: entry.term });
        for theirs in std::iter::once(previous).chain(entries) {
            if theirs.index > committed.index {
                break;
            }
            // The terms of evicted entries are unknown.
            if theirs.index >= self.evicted_index() && !self.has(theirs) {
                return self.differs_at(theirs.index, theirs.term);
            }
        }
        if previous.index > committed.index && previous.term < committed.term {
            // The leader's entry `previous` comes after our last committed entry, but has a lower
            // term. Terms never decrease along a log, so the leader must have a different entry at
            // our commit index.
            return self.differs_at(committed.index, previous.term);
        }
        Validation::Valid
    }

    /// Reports that the committed entry `index` conflicts with the leader's entry of term `theirs`.
    fn differs_at(&self, index: u64, theirs: u64) -> Validation {
        let term = self.cut_at(index).term;
        Validation::Contradicts(Contradiction::Differs { lane: self.lane.0, index, term, theirs })
    }

    /// Checks that this member still has the last entry that it acknowledged in the leader's term.
    /// The heartbeat names that entry; see [`Group::attach_match_index`].
    fn check_heartbeat(&self, message: &Message) -> Validation {
        let named = Cut { index: message.index, term: message.log_term };
        let last = self.last_index();
        let is_here = named.index < self.evicted_index() || self.has(named);
        // The leader caps a heartbeat's commit index at this member's match index, so this member
        // has acknowledged that entry too.
        if is_here && message.commit <= last {
            return Validation::Valid;
        }
        probe("a member has lost acknowledged entries");
        let acknowledged = named.index.max(message.commit);
        Validation::Contradicts(Contradiction::Lost { lane: self.lane.0, acknowledged, last })
    }

    /// Validates a follower's append response on the leader.
    fn check_response(&self, message: &Message) -> Validation {
        let is_sound = if message.reject {
            // Ignore a rejection at or below the match index. Either it is stale, or the follower
            // has lost acknowledged entries. raft-rs would resend lost entries and so hide the
            // loss, although a quorum may have depended on them. The follower instead detects the
            // loss from the next heartbeat. A hint above the rejected index is malformed.
            message.index > self.matched(message.from) && message.reject_hint <= message.index
        } else {
            message.index <= self.last_index()
        };
        if is_sound { Validation::Valid } else { Validation::Ignored }
    }

    /// Whether the log contains `entry`, which must not have been evicted.
    pub fn has(&self, entry: Cut) -> bool {
        entry.index <= self.last_index()
            && self.node.raft.raft_log.match_term(entry.index, entry.term)
    }

    /// Stores the recipient's last acknowledged entry in each heartbeat, in fields that raft-rs
    /// leaves unused. They stay 0 if that entry's term is no longer in memory.
    pub(super) fn attach_match_index(&self, messages: &mut [Message]) {
        for message in messages {
            if message.msg_type != MessageType::MsgHeartbeat {
                continue;
            }
            let index = self.matched(message.to);
            if self.node.raft.state == StateRole::Leader && index >= self.evicted_index() {
                message.index = index;
                message.log_term = self.cut_at(index).term;
            }
        }
    }
}

/// Whether `entries` can directly follow `previous` in the log of a member in `term`. None may have
/// a later term: if the member then won `term`, its own entry would make its log look older than it
/// is, and it could vote for a candidate that lacks a committed entry.
pub(super) fn can_follow(previous: Cut, entries: &[Entry], term: u64) -> bool {
    let mut before = previous;
    for entry in entries {
        if before.index.checked_add(1) != Some(entry.index) || entry.term < before.term {
            return false;
        }
        before = Cut { index: entry.index, term: entry.term };
    }
    before.term <= term
}
