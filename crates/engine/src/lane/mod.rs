//! A lane: a raft-rs group whose `Ready` is translated into plain effects.
//!
//! The group never blocks. It returns [`LogRecord`]s for the caller to write to the WAL, and the
//! caller reports them durable with [`Group::persisted`]. The group does not decode the contents of
//! entries. Below, "the log" is the lane's Raft log, and "logged" means written to the WAL.
//!
//! All lanes of a cluster share the same voters, leader and term (R5). Lane 0 holds ordinary Raft
//! elections ([`Group::tick`], [`Group::campaign`]). Its leader then fetches the entries it is
//! missing in the other lanes ([`Group::append_missing`]) and campaigns there in the same term
//! ([`Group::campaign_in`]).
//!
//! `election` has the timers, `validate` checks incoming messages, `log` stores and recovers
//! entries, `cuts` maps positions to entries, and `text` renders WAL records.

mod cuts;
mod election;
mod log;
mod text;
mod validate;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_store::limits::Limits;
use cored_store::probe::probe_if;
use cored_store::redo::Configuration;
use cored_store::types::{LaneId, Position};
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, Entry, Message, MessageType,
};
use raft::{CAMPAIGN_TRANSFER, Config, INVALID_ID, RawNode, StateRole};

use election::Election;
pub use raft::eraftpb::Message as RaftMessage;
use validate::Validation;

pub use cuts::Cuts;
pub use election::DEFAULT_PRIORITY;
pub use log::{CorruptLane, Cut, HEAD_BYTES, LogRecord, LogRecordKind, RecoveredLane};
pub use text::describe;
pub use validate::Contradiction;

/// The election timeout. For this many ticks after a heartbeat, a voter ignores requests for its
/// vote, except in a leadership transfer.
pub const ELECTION_TICKS: usize = 10;

/// The cluster's members, by Raft ID.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Voters {
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
}

impl Voters {
    pub fn single(member: u64) -> Voters {
        Voters { voters: vec![member], learners: Vec::new() }
    }

    pub fn excludes(&self, member: u64) -> bool {
        !self.voters.contains(&member) && !self.learners.contains(&member)
    }
}

impl From<&Configuration> for Voters {
    fn from(configuration: &Configuration) -> Voters {
        let (learners, voters): (Vec<_>, Vec<_>) = configuration
            .members
            .iter()
            .partition(|member| member.is_learner || configuration.joining.contains(&member.id));
        let ids = |members: Vec<&pb::Member>| members.into_iter().map(|member| member.id).collect();
        Voters { voters: ids(voters), learners: ids(learners) }
    }
}

/// A Raft entry. Despite the name, those that `Group::above` returns and `Group::append_missing`
/// takes may be uncommitted.
#[derive(Clone, Debug)]
pub struct CommittedEntry {
    pub index: u64,
    pub term: u64,
    /// A batch of redo records; empty for the barrier, the entry that opens a term.
    pub data: Bytes,
}

/// The effects a group produces in one turn.
#[derive(Default, Debug)]
pub struct Output {
    /// Records to append to the WAL, in order. Once all are durable, call [`Group::persisted`] with
    /// `ready`.
    pub stored: Vec<LogRecord>,
    /// The number of the latest `Ready` included in this output.
    pub ready: Option<u64>,
    /// Newly committed entries, in index order.
    pub committed: Vec<CommittedEntry>,
    /// Messages that can be sent immediately.
    pub messages: Vec<Message>,
    /// Messages that must wait until `ready` is durable.
    pub after_persist: Vec<Message>,
    /// The [`Group::confirm`] request numbers that a quorum has confirmed.
    pub confirmed: Vec<u64>,
    /// Members that need entries which are no longer in memory here.
    pub behind: Vec<u64>,
}

/// A proposal was rejected, and nothing was appended.
#[derive(Debug, thiserror::Error)]
#[error("proposal rejected: this member does not lead the lane")]
pub struct ProposalRejected;

/// This member's replica in a lane's Raft group.
///
/// Invariants:
/// - Evicted index ≤ applied index ≤ commit index ≤ last index. Only the last index can decrease.
/// - `logged_commit` never decreases, and never exceeds the commit index.
/// - A new term or vote is logged before the entries that arrive with it.
/// - The member starts a campaign only while all its entries are durable.
///
/// A message that would break these invariants is ignored, or returns a [`Contradiction`].
pub struct Group {
    lane: LaneId,
    node: RawNode<log::Storage>,
    /// The latest commit index written to the WAL.
    logged_commit: u64,
    /// The highest commit index that a leader has reported, with that leader's term.
    reported_commit: Cut,
    election: Election,
}

impl Group {
    /// Creates member `id`'s replica from its recovered state, which is the default on first
    /// startup.
    ///
    /// # Panics
    /// If the recovered log is inconsistent (its checksums matched, so this is a bug rather than
    /// disk corruption), or if the WAL [needs a rewrite](RecoveredLane::needs_rewrite).
    pub fn new(
        lane: LaneId,
        id: u64,
        voters: &Voters,
        recovered: RecoveredLane,
        limits: &Limits,
    ) -> Group {
        let logged_commit = recovered.committed();
        assert!(!recovered.needs_rewrite(), "startup has rewritten the log");
        let config = Config {
            id,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: 1,
            check_quorum: true,
            pre_vote: true,
            max_inflight_msgs: limits.raft_in_flight,
            max_size_per_msg: limits.raft_message_bytes,
            max_committed_size_per_ready: limits.raft_committed_bytes,
            // No limit here, because a proposal already has its revision: if raft-rs dropped it,
            // that revision would be a gap (R3). Requests are throttled before they take one.
            max_uncommitted_size: raft::NO_LIMIT,
            // Followers learn the commit index from the next entries, or through
            // [`Group::commit_to`].
            skip_bcast_commit: true,
            ..Config::default()
        };
        let Voters { voters, learners } = voters.clone();
        let state = ConfState { voters, learners, ..Default::default() };
        let storage = log::Storage::new(state, recovered);
        let quiet = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config, storage, &quiet)
            .expect("the configuration is valid and the log has been checked");

        Group {
            lane,
            node,
            logged_commit,
            reported_commit: Cut::default(),
            election: Election::default(),
        }
    }

    pub fn lane(&self) -> LaneId {
        self.lane
    }

    /// Whether this member is campaigning and has won the pre-vote.
    pub fn is_candidate(&self) -> bool {
        self.node.raft.state == StateRole::Candidate
    }

    /// Whether `message` is a pre-vote request for a later term from a member whose log is behind
    /// ours.
    pub fn is_ahead_of_candidate(&self, message: &Message) -> bool {
        message.msg_type == MessageType::MsgRequestPreVote
            && message.term > self.term()
            && self.last().is_ahead_of(Cut { index: message.index, term: message.log_term })
    }

    /// Whether `message` is a pre-vote request from the member that this one follows. A leader
    /// never campaigns, so that member must have stepped down.
    pub fn is_resignation(&self, message: &Message) -> bool {
        message.msg_type == MessageType::MsgRequestPreVote
            && message.term > self.term()
            && self.leader() == Some(message.from)
    }

    /// The term this member is campaigning for, as a candidate or pre-candidate.
    pub fn campaign_term(&self) -> Option<u64> {
        match self.node.raft.state {
            StateRole::PreCandidate => Some(self.term() + 1),
            StateRole::Candidate => Some(self.term()),
            StateRole::Follower | StateRole::Leader => None,
        }
    }

    /// Campaigns in `term`, which this member won in lane 0. Voters may grant their vote even if
    /// they still have a leader. Does nothing and returns false if this member is not a voter, has
    /// voted for another member in `term`, is in a higher term, or has entries that are not yet
    /// durable.
    pub fn campaign_in(&mut self, term: u64) -> bool {
        let raft = &mut self.node.raft;
        let voted_for_other = raft.term == term && raft.vote != INVALID_ID && raft.vote != raft.id;
        if raft.term > term || voted_for_other || !raft.promotable() || !self.is_durable() {
            return false;
        }
        let raft = &mut self.node.raft;
        // Campaigning increments the term, so start from `term - 1`. As in a leadership transfer,
        // there is no pre-vote.
        raft.become_follower(term - 1, INVALID_ID);
        raft.campaign(CAMPAIGN_TRANSFER);
        true
    }

    /// Becomes a follower in the same term.
    pub fn step_down(&mut self) {
        let raft = &mut self.node.raft;
        raft.become_follower(raft.term, INVALID_ID);
    }

    /// Handles a message from another member. On [`Contradiction`] the message has no effect, and
    /// this member must exit.
    pub fn step(&mut self, message: Message) -> Result<(), Contradiction> {
        // Drop messages of other types, or with term 0. No member sends them, and raft-rs would
        // treat some as local messages.
        let expected = matches!(
            message.msg_type,
            MessageType::MsgAppend
                | MessageType::MsgAppendResponse
                | MessageType::MsgRequestVote
                | MessageType::MsgRequestVoteResponse
                | MessageType::MsgRequestPreVote
                | MessageType::MsgRequestPreVoteResponse
                | MessageType::MsgHeartbeat
                | MessageType::MsgHeartbeatResponse
                | MessageType::MsgTimeoutNow
        );
        if !expected || message.term == 0 {
            return Ok(());
        }
        match self.check(&message) {
            Validation::Valid
                if message.msg_type == MessageType::MsgTimeoutNow
                    && message.term >= self.term() =>
            {
                // This message starts a campaign, which must wait until all entries are durable.
                self.election.transfer = Some(message);
                self.accept_transfer();
            }
            Validation::Valid => {
                self.observe(&message);
                // raft-rs fails only for senders outside the configuration.
                let _ = self.node.step(message);
                self.skip_to_first_term();
                // The message may have brought entries that were already reported as committed.
                self.commit_to(self.reported_commit);
            }
            Validation::Ignored => {}
            Validation::Contradicts(contradiction) => return Err(contradiction),
        }
        Ok(())
    }

    /// The index and term of the last entry.
    pub fn last(&self) -> Cut {
        let log = &self.node.raft.raft_log;
        Cut { index: log.last_index(), term: log.last_term() }
    }

    /// Returns the entries after `index`, up to about `bytes_max` in total, or `None` if they are
    /// no longer in memory.
    pub fn above(&self, index: u64, bytes_max: usize) -> Option<Vec<CommittedEntry>> {
        // New entries appear here only after the next `drain` has moved them into the storage.
        let entries = self.node.store().above(index, bytes_max)?;
        Some(entries.into_iter().map(committed).collect())
    }

    /// Like [`Group::above`], but also returns the index and term of entry `index`.
    pub fn entries_after(
        &self,
        index: u64,
        bytes_max: usize,
    ) -> Option<(Cut, Vec<CommittedEntry>)> {
        let term = self.node.raft.raft_log.term(index).ok()?;
        Some((Cut { index, term }, self.above(index, bytes_max)?))
    }

    /// Appends `entries`, which follow `previous` in another voter's log, and truncates conflicting
    /// local entries. Lane 0's leader calls this before campaigning here in `term`.
    ///
    /// `theirs` is the last entry in that voter's log. The entries are accepted only if `theirs` is
    /// still ahead of our last entry. Returns whether they were accepted.
    pub fn append_missing(
        &mut self,
        term: u64,
        previous: Cut,
        entries: Vec<CommittedEntry>,
        theirs: Cut,
    ) -> bool {
        if self.is_leader() || self.term() > term || !theirs.is_ahead_of(self.last()) {
            return false;
        }
        // Move to `term` first, so that messages from earlier leaders are rejected. Those leaders
        // may count on this member having an entry that is about to be truncated.
        self.node.raft.become_follower(term, INVALID_ID);
        let entries: Vec<Entry> = entries.into_iter().map(Entry::from).collect();
        let log = &mut self.node.raft.raft_log;
        // raft-rs panics if asked to replace a committed entry. `replaced` is the index of the
        // first entry that differs from our log or extends it, or 0 if there is none.
        let replaced = log.find_conflict(&entries);
        let replaces_committed = (1..=log.committed).contains(&replaced);
        if replaces_committed || !validate::can_follow(previous, &entries, term) {
            return false;
        }
        probe_if(
            "fetched entries overwrite the log of a new leader",
            replaced > 0 && replaced <= log.last_index(),
        );
        log.maybe_append(previous.index, previous.term, 0, &entries).is_some()
    }

    /// Notes that the leader of `commit.term` has committed the entries up to `commit.index`. The
    /// local commit index advances over those entries that this member already has, and `step`
    /// advances it further as the rest arrive. It advances only if our last entry is from the
    /// leader's term, which proves that our log matches the leader's.
    pub fn commit_to(&mut self, commit: Cut) {
        if commit.is_ahead_of(self.reported_commit) {
            self.reported_commit = commit;
        }
        let Cut { index, term } = self.reported_commit;
        let last = self.last();
        let raft = &mut self.node.raft;
        if raft.state == StateRole::Follower && raft.term == term && last.term == term {
            raft.raft_log.commit_to(index.min(last.index));
        }
    }

    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    pub fn leader(&self) -> Option<u64> {
        match self.node.raft.leader_id {
            INVALID_ID => None,
            leader => Some(leader),
        }
    }

    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    pub fn commit_index(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    pub fn durable_index(&self) -> u64 {
        self.node.raft.raft_log.persisted
    }

    pub fn is_durable(&self) -> bool {
        let log = &self.node.raft.raft_log;
        log.persisted == log.last_index()
    }

    /// Appends an entry and returns its index. Fails without effect unless this member leads the
    /// lane.
    pub fn propose(&mut self, data: Vec<u8>) -> Result<u64, ProposalRejected> {
        // On a follower, raft-rs would forward the proposal and return no error.
        if !self.is_leader() {
            return Err(ProposalRejected);
        }
        self.node.propose(Vec::new(), data).map_err(|_| ProposalRejected)?;
        Ok(self.last_index())
    }

    /// Asks a quorum to confirm that this member still leads (R4). On success, `number` appears in
    /// [`Output::confirmed`]. A non-leader gets no response.
    pub fn confirm(&mut self, number: u64) {
        self.node.read_index(number.to_le_bytes().to_vec());
    }

    /// Reports that everything up to `Ready` `number` is durable.
    pub fn persisted(&mut self, number: u64) {
        self.node.on_persist_ready(number);
        self.accept_transfer();
    }

    /// Reports that the committed entries up to `index` have been applied.
    pub fn applied(&mut self, index: u64) {
        self.node.advance_apply_to(index);
        self.debug_assert_invariants();
    }

    /// Evicts the entries up to `index` from memory, except those not yet
    /// [applied](Group::applied).
    pub fn evict(&mut self, index: u64) {
        let applied = self.node.raft.raft_log.applied;
        self.node.mut_store().evict(index.min(applied));
        self.debug_assert_invariants();
    }

    /// The index before the oldest entry in memory.
    pub fn evicted_index(&self) -> u64 {
        self.node.store().first().map_or(self.last_index(), |first| first.index - 1)
    }

    /// The memory that the entries take.
    pub fn bytes(&self) -> usize {
        self.node.store().bytes()
    }

    /// The other members and their match indexes. Meaningful only on the leader.
    pub fn followers(&self) -> impl Iterator<Item = (u64, u64)> {
        let id = self.node.raft.id;
        let all = self.node.raft.prs().iter().filter(move |(member, _)| **member != id);
        all.map(|(member, progress)| (*member, progress.matched))
    }

    /// The match index of `member`, or 0 if it has not yet responded to this leader.
    pub fn matched(&self, member: u64) -> u64 {
        self.followers().find(|(id, _)| *id == member).map_or(0, |(_, matched)| matched)
    }

    /// Whether `member` has at least 90% of the entries (etcd's threshold), and the entries that it
    /// lacks are still in this member's memory. However short the log is, `member` must have
    /// acknowledged an entry, because otherwise it may never have started. Meaningful only on the
    /// leader.
    pub fn has_caught_up(&self, member: u64) -> bool {
        let matched = self.matched(member);
        matched > 0 && matched >= self.evicted_index().max(self.last_index() / 10 * 9)
    }

    /// Whether `member` has responded recently. Meaningful only on the leader.
    pub fn has_heard_from(&self, member: u64) -> bool {
        self.node.raft.prs().get(member).is_some_and(|progress| progress.recent_active)
    }

    /// Whether the group has exactly these voters and learners.
    pub fn is_configured_as(&self, voters: &Voters) -> bool {
        let tracker = self.node.raft.prs();
        voters.voters.iter().all(|id| tracker.conf().voters().contains(*id))
            && voters.learners.iter().all(|id| tracker.conf().learners().contains(id))
            && tracker.iter().all(|(id, _)| !voters.excludes(*id))
    }

    /// Switches to the latest membership committed in lane 0.
    pub fn configure(&mut self, voters: &Voters) {
        let current = self.node.raft.prs().conf().to_conf_state();
        // Add before removing, because raft-rs rejects a configuration without voters.
        for id in &voters.voters {
            if !current.voters.contains(id) {
                self.change_member(ConfChangeType::AddNode, *id);
            }
        }
        for id in &voters.learners {
            if !current.learners.contains(id) {
                self.change_member(ConfChangeType::AddLearnerNode, *id);
            }
        }
        for id in current.voters.iter().chain(&current.learners) {
            if voters.excludes(*id) {
                self.change_member(ConfChangeType::RemoveNode, *id);
            }
        }
    }

    fn change_member(&mut self, change_type: ConfChangeType, node_id: u64) {
        let change = ConfChangeSingle { change_type, node_id, ..Default::default() };
        let change = ConfChangeV2 { changes: vec![change].into(), ..Default::default() };
        self.node.apply_conf_change(&change).expect("a configuration always has a voter");
    }

    /// Builds an append response that acknowledges the committed entries, or returns `None` if
    /// there is no leader. It tells the leader that a member which has copied a checkpoint no
    /// longer needs the entries that the checkpoint contains.
    pub fn acknowledgement(&self) -> Option<Message> {
        Some(Message {
            msg_type: MessageType::MsgAppendResponse,
            from: self.node.raft.id,
            to: self.leader()?,
            term: self.term(),
            // Acknowledge only durable entries. A quorum of the other members can commit an entry
            // before it is durable here.
            index: self.commit_index().min(self.node.raft.raft_log.persisted),
            ..Message::default()
        })
    }

    /// Whether [`Group::drain`] would return a `Ready`.
    pub fn has_output(&self) -> bool {
        self.node.has_ready()
    }

    /// Appends the output of every pending `Ready` to `out`.
    pub fn drain(&mut self, out: &mut Output) {
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            out.ready = Some(ready.number());
            let mut messages = ready.take_messages();
            self.attach_match_index(&mut messages);
            out.messages.append(&mut messages);
            out.after_persist.append(&mut ready.take_persisted_messages());
            out.committed.extend(ready.take_committed_entries().into_iter().map(committed));
            for state in ready.take_read_states() {
                let number = state.request_ctx.try_into().map(u64::from_le_bytes);
                out.confirmed.push(number.expect("the context is the number passed to confirm"));
            }
            let state = self.node.raft.hard_state();
            let commit = state.commit;
            let entries = ready.take_entries();
            // A change of only the commit index needs no record, since the next entries carry it.
            if self.node.store().must_store(&state) {
                // Keep this record's commit index below the new entries, which are logged after it.
                // A crash may keep the record but lose them. Recovery would otherwise treat the old
                // entries at those indexes as committed.
                let before = entries.first().map_or(u64::MAX, |first| first.index - 1);
                probe_if("a new term arrives with committed entries", before < commit);
                out.stored.push(LogRecord::hard_state(&state, commit.min(before)));
                self.node.mut_store().set_hard_state(state);
            }
            for entry in &entries {
                out.stored.push(LogRecord::entry(entry, commit));
                debug_assert!(commit >= self.logged_commit, "the logged commit index decreases");
                self.logged_commit = commit;
            }
            self.node.mut_store().append(entries);
            self.node.advance_append_async(ready);
            self.debug_assert_invariants();
        }
        self.node.mut_store().take_behind(&mut out.behind);
    }

    /// Returns a record that logs the last [applied](Group::applied) index as committed, unless the
    /// WAL already shows that. Without it, the commit index is logged only with the next entry.
    pub fn commit_record(&mut self) -> Option<LogRecord> {
        // Do not use raft-rs's commit index, which may cover entries that are not durable here.
        let commit = self.node.raft.raft_log.applied;
        if commit <= self.logged_commit {
            return None;
        }
        self.logged_commit = commit;
        Some(LogRecord::hard_state(&self.node.raft.hard_state(), commit))
    }

    /// Returns a hard state that carries the member's `watermark`.
    pub fn watermark_record(&self, watermark: Position) -> LogRecord {
        let commit = self.node.raft.raft_log.applied;
        LogRecord::hard_state(&self.node.raft.hard_state(), commit).with_watermark(watermark)
    }

    fn debug_assert_invariants(&self) {
        let log = &self.node.raft.raft_log;
        debug_assert!(
            self.node.store().first().is_none_or(|first| first.index - 1 <= log.applied),
            "an entry was evicted before it was applied"
        );
        debug_assert!(log.applied <= log.committed, "an uncommitted entry was applied");
        debug_assert!(log.committed <= log.last_index(), "a committed entry is missing");
        debug_assert!(self.logged_commit <= log.committed, "the logged commit index is too high");
    }
}

fn committed(entry: Entry) -> CommittedEntry {
    CommittedEntry { index: entry.index, term: entry.term, data: entry.data }
}

impl From<CommittedEntry> for Entry {
    fn from(entry: CommittedEntry) -> Entry {
        Entry { index: entry.index, term: entry.term, data: entry.data, ..Default::default() }
    }
}

#[cfg(test)]
mod tests;
