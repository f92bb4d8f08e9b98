//! Checks a Raft message of another member before raft-rs gets it. raft-rs trusts all members, and panics if one of
//! them contradicts what this member knows.
//!
//! That happens if a member has lost entries that it had acknowledged, for example because its disk was replaced by an
//! older copy:
//!
//! ```text
//! leader:      you have acknowledged entry 90        (a heartbeat)
//! this member: my last entry is 70                   → [`Contradiction::Lost`]
//! ```
//!
//! A quorum that contained such a member would have fewer copies than it counts. So the member must end, and must be
//! replaced by a new one.

use raft::StateRole;
use raft::eraftpb::{Entry, Message, MessageType};

use super::{Cut, Group};

/// This member and the leader cannot both be right about the entries of a lane.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Contradiction {
    /// This member has lost entries.
    #[error(
        "this member has acknowledged entry {acknowledged} of lane {lane}, and now its log ends with entry {last}"
    )]
    Lost {
        /// The lane.
        lane: u16,
        /// The newest entry that the leader counts on.
        acknowledged: u64,
        /// The newest entry that is here.
        last: u64,
    },
    /// Another entry was committed here than at the leader.
    #[error(
        "entry {index} of lane {lane} was committed here in term {term}, and the leader has another one, of term {theirs}"
    )]
    Differs {
        /// The lane.
        lane: u16,
        /// The entry.
        index: u64,
        /// Its term here.
        term: u64,
        /// Its term at the leader, or the term of a later entry there.
        theirs: u64,
    },
    /// This member has all entries that the leader has committed, but they lack a revision.
    #[error("the leader has committed revision {revision}, and no log of this member has it")]
    Missing {
        /// The revision.
        revision: i64,
    },
    /// A new leader has fewer revisions than the one before it.
    #[error(
        "epoch {epoch} of the leader contradicts epoch {last} here, so a member has lost data, or the members began with different data"
    )]
    Epoch {
        /// The new epoch.
        epoch: u64,
        /// The one before it.
        last: u64,
    },
}

/// What to do with a message.
pub(super) enum Checked {
    /// raft-rs can take it.
    Sound,
    /// It is malformed, old, or would make a leader forget what a follower has acknowledged.
    Ignored,
    Contradicts(Contradiction),
}

impl Group {
    /// Checks a message of another member.
    pub(super) fn check(&self, message: &Message) -> Checked {
        let raft = &self.node.raft;
        let leads = self.is_leader() && message.term == raft.term;
        match message.msg_type {
            // raft-rs ignores these itself.
            _ if message.term < raft.term => Checked::Sound,
            MessageType::MsgAppend | MessageType::MsgHeartbeat if leads => Checked::Ignored,
            MessageType::MsgAppend => self.check_append(message),
            MessageType::MsgHeartbeat => self.check_heartbeat(message),
            MessageType::MsgAppendResponse if leads => self.check_response(message),
            // See `Group::tick`.
            MessageType::MsgTimeoutNow if !self.is_durable() => Checked::Ignored,
            _ => Checked::Sound,
        }
    }

    fn check_append(&self, message: &Message) -> Checked {
        let previous = Cut { index: message.index, term: message.log_term };
        let newest = message.entries.last().map_or(previous.term, |newest| newest.term);
        if !follow(previous, &message.entries) || newest > message.term {
            return Checked::Ignored;
        }
        let committed = self.cut_at(self.commit_index());
        let entries = message.entries.iter().map(|it| Cut { index: it.index, term: it.term });
        let known = [previous].into_iter().chain(entries);
        let mut known = known.take_while(|entry| entry.index <= committed.index);
        // If the entry is not in memory any more, its term is unknown.
        let wrong = known.find(|entry| entry.index >= self.forgotten() && !self.has(*entry));
        // The terms of a log never descend, so the leader must have another entry there.
        let older = previous.index > committed.index && previous.term < committed.term;
        match wrong.or(older.then_some(Cut { index: committed.index, ..previous })) {
            Some(Cut { index, term: theirs }) => {
                let (lane, term) = (self.lane.0, self.cut_at(index).term);
                Checked::Contradicts(Contradiction::Differs { lane, index, term, theirs })
            }
            None => Checked::Sound,
        }
    }

    /// A heartbeat names the newest entry that this member has acknowledged in the leader's term; see
    /// [`Group::name_acknowledged`].
    fn check_heartbeat(&self, message: &Message) -> Checked {
        let named = Cut { index: message.index, term: message.log_term };
        let last = self.last_index();
        let is_here = named.index < self.forgotten() || self.has(named);
        if is_here && message.commit <= last {
            return Checked::Sound;
        }
        let acknowledged = named.index.max(message.commit);
        Checked::Contradicts(Contradiction::Lost { lane: self.lane.0, acknowledged, last })
    }

    /// Checks the answer of a follower of this leader.
    fn check_response(&self, message: &Message) -> Checked {
        let is_sound = if message.reject {
            // An old answer; or the follower has lost entries, which it learns from the next heartbeat. raft-rs would
            // send them again, although they may have been needed for a quorum.
            message.index > self.matched(message.from) && message.reject_hint <= message.index
        } else {
            message.index <= self.last_index()
        };
        if is_sound { Checked::Sound } else { Checked::Ignored }
    }

    /// Whether this log has the entry, which was not removed from memory.
    #[must_use]
    pub fn has(&self, entry: Cut) -> bool {
        entry.index <= self.last_index()
            && self.node.raft.raft_log.match_term(entry.index, entry.term)
    }

    /// Lets each heartbeat name the newest entry that its receiver has acknowledged. raft-rs does not use these fields.
    pub(super) fn name_acknowledged(&self, messages: &mut [Message]) {
        for message in messages.iter_mut().filter(|it| it.msg_type == MessageType::MsgHeartbeat) {
            let index = self.matched(message.to);
            if self.node.raft.state == StateRole::Leader && index >= self.forgotten() {
                (message.index, message.log_term) = (index, self.cut_at(index).term);
            }
        }
    }
}

/// Whether `entries` can come after `previous` in a log.
pub(super) fn follow(previous: Cut, entries: &[Entry]) -> bool {
    let mut before = previous;
    entries.iter().all(|entry| {
        let follows = before.index.checked_add(1) == Some(entry.index) && entry.term >= before.term;
        before = Cut { index: entry.index, term: entry.term };
        follows
    })
}
