//! The current leader, shared by all of a member's threads. The coordinator updates it every turn.
//! Any thread can also leave a request for a leadership transfer here, which the coordinator takes.
//! No other data depends on these values, so all accesses are relaxed.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// A `successor` value that means any member.
const ANY: u64 = u64::MAX;

/// The leader and any pending transfer request. Members are Raft IDs; 0 means none.
#[derive(Debug, Default)]
pub struct Leader {
    id: AtomicU64,
    term: AtomicU64,
    changes: AtomicU64,
    is_behind: AtomicBool,
    /// The target of the pending transfer request.
    successor: AtomicU64,
    /// The member that an operator wants to lead.
    choice: AtomicU64,
}

impl Leader {
    pub fn id(&self) -> Option<u64> {
        match self.id.load(Relaxed) {
            0 => None,
            id => Some(id),
        }
    }

    /// Whether this member hears a leader, but does not follow its log: it has the condition
    /// `not_following`. To clients, it is then like a member without a leader.
    pub fn is_behind(&self) -> bool {
        self.is_behind.load(Relaxed)
    }

    pub fn set_behind(&self, is_behind: bool) {
        if self.is_behind() != is_behind {
            self.is_behind.store(is_behind, Relaxed);
        }
    }

    /// The Raft term of lane 0.
    pub fn term(&self) -> u64 {
        self.term.load(Relaxed)
    }

    /// Publishes the term of lane 0. Only the coordinator calls this.
    pub fn set_term(&self, term: u64) {
        if self.term() != term {
            self.term.store(term, Relaxed);
        }
    }

    /// The number of leader changes seen. A leader that returns after a leaderless period counts
    /// again.
    pub fn changes(&self) -> u64 {
        self.changes.load(Relaxed)
    }

    /// Publishes the current leader. Only the coordinator calls this.
    pub fn set(&self, leader: Option<u64>) {
        let id = leader.unwrap_or(0);
        if self.id.load(Relaxed) != id {
            self.id.store(id, Relaxed);
            self.changes.fetch_add(u64::from(id != 0), Relaxed);
        }
    }

    /// Requests a leadership transfer to `member`, or with `None` to the best follower.
    /// If this member leads, the coordinator starts it in its next turn.
    pub fn hand_to(&self, member: Option<u64>) {
        self.successor.store(member.unwrap_or(ANY), Relaxed);
    }

    /// Like [`Leader::hand_to`], but does nothing if another request is pending. Returns whether
    /// this request was recorded.
    pub fn offer_to(&self, member: u64) -> bool {
        self.successor.compare_exchange(0, member, Relaxed, Relaxed).is_ok()
    }

    /// Records that an operator wants `member` to lead, whatever the priorities are. This does not
    /// start a transfer; [`Leader::hand_to`] does.
    pub fn choose(&self, member: u64) {
        self.choice.store(member, Relaxed);
    }

    /// Takes the member that [`Leader::choose`] has recorded, if any.
    pub fn take_choice(&self) -> Option<u64> {
        match self.choice.swap(0, Relaxed) {
            0 => None,
            member => Some(member),
        }
    }

    /// Takes the pending request for a transfer, if any. `Some(None)` means the best follower.
    pub fn take_successor(&self) -> Option<Option<u64>> {
        // This runs every turn and requests are rare, so try a load before the more expensive swap.
        if self.successor.load(Relaxed) == 0 {
            return None;
        }
        match self.successor.swap(0, Relaxed) {
            0 => None,
            ANY => Some(None),
            member => Some(Some(member)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_returning_leader_counts_as_a_change() {
        let leader = Leader::default();
        for (id, changes) in [(None, 0), (Some(7), 1), (Some(7), 1), (None, 1), (Some(7), 2)] {
            leader.set(id);
            assert_eq!((leader.id(), leader.changes()), (id, changes));
        }
    }

    #[test]
    fn a_successor_is_taken_once() {
        let leader = Leader::default();
        assert_eq!(leader.take_successor(), None);
        leader.hand_to(None);
        assert_eq!(leader.take_successor(), Some(None));
        leader.hand_to(Some(3));
        assert_eq!(leader.take_successor(), Some(Some(3)));
        assert_eq!(leader.take_successor(), None);
    }
}
