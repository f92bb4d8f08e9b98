//! How lane 0's leader wins the other lanes (R5). In each lane, it first asks the other members for
//! the entries that it lacks. Once its log is as up to date as a quorum's, it campaigns in the term
//! that it won in lane 0. Each request to the other members starts a round, and rounds repeat
//! until the lane is won or has a higher term.

use std::collections::BTreeSet;

use cored_store::limits::Limits;
use cored_store::probe::{probe, probe_if};

use super::membership::Membership;
use crate::engine::{peer_message::PeerMessage, turn::Effects};
use crate::lane::{CommittedEntry, Cut, Group};

/// This member's election state for one lane.
#[derive(Default)]
pub struct LaneElection {
    /// Set while this member leads lane 0 and is trying to win this lane.
    attempt: Option<ElectionAttempt>,
    /// The term in which this member won the lane, until it gives up all lanes.
    pub won: Option<u64>,
}

struct ElectionAttempt {
    term: u64,
    retry_at_ms: u64,
    /// The members that have responded in this round, and whose logs are not ahead of this
    /// member's.
    not_ahead: BTreeSet<u64>,
    /// Whether this member has campaigned in this round.
    has_campaigned: bool,
}

impl LaneElection {
    /// Starts an attempt to win the lane in `term`.
    pub fn begin(&mut self, group: &mut Group, term: u64) {
        // A lane that was won in an earlier term must be won again, and a late vote must not win it.
        if group.term() < term {
            group.step_down();
        }
        self.attempt = Some(ElectionAttempt {
            term,
            retry_at_ms: 0,
            not_ahead: BTreeSet::new(),
            has_campaigned: false,
        });
    }

    pub fn is_running(&self) -> bool {
        self.attempt.is_some()
    }

    /// Advances the election if the lane is not won yet. Returns whether another turn is needed
    /// immediately.
    pub fn proceed(
        &mut self,
        group: &mut Group,
        members: &Membership,
        now_ms: u64,
        retry_ms: u64,
        fx: &mut Effects,
    ) -> bool {
        let Some(attempt) = &mut self.attempt else { return false };
        // Only the leader of a term writes entries in that term. If the last entry has the
        // attempt's term, this member has therefore won the lane, though it may have lost the lane
        // again since. A higher term also ends the attempt.
        let was_won = group.last().term == attempt.term;
        if was_won || group.term() > attempt.term {
            self.won = was_won.then_some(attempt.term);
            self.attempt = None;
            // If the lane is already lost, request a turn, so that the epoch ends promptly.
            probe_if("a lane is lost during its election", !group.is_leader());
            return was_won && !group.is_leader();
        }
        let quorum = members.quorum();
        // This member counts toward the quorum too, but a learner does not.
        let voters = attempt.not_ahead.iter().filter(|member| members.is_voter(**member));
        let is_up_to_date = voters.count() + 1 >= quorum;
        if is_up_to_date && !attempt.has_campaigned {
            attempt.has_campaigned = group.campaign_in(attempt.term);
            if attempt.has_campaigned {
                return true;
            }
        }
        if now_ms < attempt.retry_at_ms {
            return false;
        }
        // Start a new round: ask the other members for the entries that this log lacks.
        attempt.retry_at_ms = now_ms + retry_ms;
        attempt.has_campaigned = false;
        attempt.not_ahead.clear();
        let query = PeerMessage::FetchEntries {
            lane: group.lane(),
            term: attempt.term,
            commit: group.commit_index(),
            last: group.last(),
        };
        fx.peers.extend(members.others().map(|member| (member, query.clone())));
        // A sole voter needs no response, and can campaign in the next turn.
        quorum == 1
    }

    /// Appends the entries from a peer's response to [`PeerMessage::FetchEntries`]. `previous` is
    /// the entry before them, and `theirs` is the last entry of the peer's log. If the peer is a
    /// voter and its log is no longer ahead, it counts toward the quorum for campaigning.
    pub fn receive_entries(
        &mut self,
        group: &mut Group,
        from: u64,
        term: u64,
        previous: Cut,
        entries: Vec<CommittedEntry>,
        theirs: Cut,
    ) {
        let Some(attempt) = &mut self.attempt else { return };
        if attempt.term != term || group.is_leader() || group.term() > term {
            return;
        }
        if !entries.is_empty() {
            group.append_missing(term, previous, entries, theirs);
        }
        if !theirs.is_ahead_of(group.last()) {
            attempt.not_ahead.insert(from);
        }
    }
}

/// Builds the response to [`PeerMessage::FetchEntries`]. `commit` and `theirs` are the requester's
/// commit index and last entry. The response is `NeedsCheckpoint` if this member has evicted
/// entries that the requester lacks.
pub fn entries_for(
    group: &Group,
    term: u64,
    commit: u64,
    theirs: Cut,
    limits: Limits,
) -> PeerMessage {
    let lane = group.lane();
    let last = group.last();
    probe_if(
        "a new leader has a longer but older log",
        last.term > theirs.term && last.index < theirs.index,
    );
    if !last.is_ahead_of(theirs) {
        return PeerMessage::SendEntries {
            lane,
            term,
            previous: Cut::default(),
            entries: Vec::new(),
            last,
        };
    }
    // If this log contains the requester's last entry, send the entries after it. Otherwise the two
    // logs may have diverged, so send everything after the requester's commit index.
    let missing = if group.has(theirs) {
        group.entries_after(theirs.index, limits.election_entries_bytes)
    } else {
        group.entries_after(commit, usize::MAX)
    };
    match missing {
        Some((previous, entries)) => {
            PeerMessage::SendEntries { lane, term, previous, entries, last }
        }
        None => {
            probe("a new leader needs evicted entries");
            PeerMessage::NeedsCheckpoint { lane, kept: group.evicted_index() }
        }
    }
}

#[cfg(test)]
mod tests {
    use cored_proto::etcdserverpb::Member;
    use cored_store::redo::Configuration;
    use cored_store::types::LaneId;

    use super::*;
    use crate::lane::RecoveredLane;

    #[test]
    fn a_learners_response_does_not_start_the_campaign() {
        const LEARNER: u64 = 4;
        const TERM: u64 = 1;
        let member = |id| Member { id, is_learner: id == LEARNER, ..Member::default() };
        let members = (1..=LEARNER).map(member).collect();
        let members = Membership::new(1, Configuration { members, ..Default::default() }.into());
        let log = RecoveredLane::default();
        let mut group = Group::new(LaneId(1), 1, &members.voters, log, &Limits::SERVER);
        let mut fx = Effects::default();
        let mut election = LaneElection::default();
        election.begin(&mut group, TERM);
        election.proceed(&mut group, &members, 0, 100, &mut fx);

        let mut campaigns_after_response_of = |from| {
            let empty = Cut::default();
            election.receive_entries(&mut group, from, TERM, empty, Vec::new(), empty);
            election.proceed(&mut group, &members, 1, 100, &mut fx);
            group.is_candidate()
        };
        assert!(!campaigns_after_response_of(LEARNER));
        assert!(campaigns_after_response_of(2));
    }

    #[test]
    fn entries_of_a_later_term_are_not_fetched() {
        let members = (1..=3).map(|id| Member { id, ..Member::default() }).collect();
        let members = Membership::new(1, Configuration { members, ..Default::default() }.into());
        let log = RecoveredLane::default();
        let mut group = Group::new(LaneId(1), 1, &members.voters, log, &Limits::SERVER);
        let mut election = LaneElection::default();
        election.begin(&mut group, 2);

        let mut last_after_fetching = |term| {
            let entries = vec![CommittedEntry { index: 1, term, data: Default::default() }];
            let theirs = Cut { index: 1, term };
            election.receive_entries(&mut group, 2, 2, Cut::default(), entries, theirs);
            group.last()
        };
        assert_eq!(last_after_fetching(3), Cut::default());
        assert_eq!(last_after_fetching(1), Cut { index: 1, term: 1 });
    }
}
