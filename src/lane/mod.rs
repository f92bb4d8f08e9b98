//! One lane: a raft-rs group whose `Ready` is turned into plain effects.
//!
//! The group never waits: it returns [`Stored`] records that must be written to the log, and
//! [`Group::persisted`] tells it when they are durable. It does not know what an entry means.
//!
//! All lanes of a cluster have the same voters, the same leader and the same term (R4). Lane 0 elects by
//! Raft's usual rules ([`Group::tick`], [`Group::campaign`]). Its leader then stands for election in the other
//! lanes, in the same term ([`Group::campaign_in`]), after it has fetched the entries that it lacks
//! ([`Group::append_missing`]).

mod doubt;
mod log;
mod retain;
mod text;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeType, ConfChangeV2, ConfState, Entry, HardState, Message,
    MessageType,
};
use raft::{CAMPAIGN_TRANSFER, Config, INVALID_ID, RawNode, StateRole};

use crate::keys::LaneId;
use crate::redo::Configuration;
use doubt::Checked;
/// A message between the members of a lane's group.
pub use raft::eraftpb::Message as RaftMessage;

pub use doubt::Contradiction;
pub use log::{
    Cut, Damaged, HEAD_BYTES, Recovered, Stored, StoredKind, entry_index, record_sequence,
};
pub use retain::Retained;
pub use text::describe;

/// Ticks without a leader before a voter stands for election.
pub const ELECTION_TICKS: usize = 10;

/// Size of the committed entries in one ready: keeps a turn short after a restart.
const COMMITTED_BYTES_MAX: u64 = 1 << 20;

/// The members of the cluster, by their Raft numbers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Voters {
    /// Members whose votes and acknowledgements count.
    pub voters: Vec<u64>,
    /// Members that get all entries but do not vote.
    pub learners: Vec<u64>,
}

impl Voters {
    /// A cluster of one member.
    #[must_use]
    pub fn single(member: u64) -> Voters {
        Voters { voters: vec![member], learners: Vec::new() }
    }

    /// Whether `member` is not part of the cluster.
    #[must_use]
    pub fn is_without(&self, member: u64) -> bool {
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

/// A committed entry.
#[derive(Clone, Debug)]
pub struct Committed {
    /// Its index in the lane.
    pub index: u64,
    /// The term in which it was proposed.
    pub term: u64,
    /// A batch of redo records; empty for the entry that opens a term.
    pub data: Bytes,
}

/// What a group asks for in one turn.
#[derive(Default, Debug)]
pub struct Output {
    /// Records for the log, in this order. When all are durable, [`Group::persisted`] must be called with
    /// `ready`.
    pub stored: Vec<Stored>,
    /// The number of the newest ready that is part of this output, if any.
    pub ready: Option<u64>,
    /// Entries that became committed, in index order.
    pub committed: Vec<Committed>,
    /// Messages for other members that can be sent at once.
    pub messages: Vec<Message>,
    /// Messages for other members that must wait until `ready` is durable.
    pub after_persist: Vec<Message>,
    /// Numbers of [`Group::confirm`] that a quorum has confirmed.
    pub confirmed: Vec<u64>,
    /// Members that need entries which are no longer in memory here.
    pub behind: Vec<u64>,
}

/// Why a proposal was not taken. Nothing was appended.
#[derive(Debug, thiserror::Error)]
#[error("lane does not take proposals: this member does not lead it")]
pub struct Refused;

/// This member's part of a Raft group.
pub struct Group {
    lane: LaneId,
    node: RawNode<log::Storage>,
    /// Numbers the records of this lane across all logs and restarts.
    sequence: u64,
    /// Whether the hard state need not be logged again. The log repeats the newest one in each new segment, but only if it
    /// was logged by this process.
    has_stored: bool,
    /// The newest commit index in the log.
    logged_commit: u64,
    /// See [`Group::stand_late`].
    stands_late: bool,
}

impl Group {
    /// Starts member `id` of a group with the state that was recovered from its log; with a default state this
    /// is its first start.
    ///
    /// # Panics
    /// If the recovered log contradicts itself. Its frames passed their checksums, so that is a bug and not
    /// damage to the disk. Also if the caller has not taken the record of [`Recovered::take_reset`].
    #[must_use]
    pub fn new(lane: LaneId, id: u64, voters: &Voters, recovered: Recovered) -> Group {
        let (sequence, logged_commit) = (recovered.sequence, recovered.committed());
        assert!(!recovered.begins_anew(), "the start has logged the reset");
        let config = Config {
            id,
            election_tick: ELECTION_TICKS,
            max_election_tick: 3 * ELECTION_TICKS,
            heartbeat_tick: 1,
            check_quorum: true,
            pre_vote: true,
            max_inflight_msgs: 256,
            max_size_per_msg: 1 << 20,
            max_committed_size_per_ready: COMMITTED_BYTES_MAX,
            // Requests are limited before they take a revision (R3). If raft-rs dropped a proposal after
            // that, its revision would be missing.
            max_uncommitted_size: raft::NO_LIMIT,
            // Followers learn the commit index with the next entries, or by [`Group::commit_to`].
            skip_bcast_commit: true,
            ..Config::default()
        };
        let Voters { voters, learners } = voters.clone();
        let state = ConfState { voters, learners, ..Default::default() };
        let storage = log::Storage::new(state, recovered);
        let quiet = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&config, storage, &quiet)
            .expect("the configuration is valid and the log has been checked");
        Group { lane, node, sequence, has_stored: false, logged_commit, stands_late: false }
    }

    /// Which lane this is.
    #[must_use]
    pub fn lane(&self) -> LaneId {
        self.lane
    }

    /// Advances the election timer, or the leader's heartbeat timer, by one tick.
    pub fn tick(&mut self) {
        // raft-rs panics if the only voter wins before all its entries are durable.
        if self.is_leader() || self.is_durable() {
            // The election timeout is computed from term and member, so that members stand at different times.
            // With raft-rs's random numbers, a run of the simulation could not be repeated.
            let raft = &mut self.node.raft;
            let mixed = (raft.term ^ raft.id.rotate_left(32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let later = (mixed >> 32) as usize % ELECTION_TICKS
                + if self.stands_late { ELECTION_TICKS } else { 0 };
            raft.set_randomized_election_timeout(ELECTION_TICKS + later);
            self.node.tick();
        }
    }

    /// Sets whether this member should not lead. Then it stands for election only after all others had time to do so.
    pub fn stand_late(&mut self, late: bool) {
        self.stands_late = late;
    }

    /// Whether this member stands for election after all others.
    #[must_use]
    pub fn stands_late(&self) -> bool {
        self.stands_late
    }

    /// Whether another election timeout has just passed in which no leader was heard.
    #[must_use]
    pub fn misses_leader(&self) -> bool {
        let elapsed = self.node.raft.election_elapsed;
        elapsed > 0 && elapsed.is_multiple_of(ELECTION_TICKS)
    }

    /// Stands for election now, by the usual rules, which begin with a pre-vote.
    pub fn campaign(&mut self) {
        if self.is_durable() {
            // The only error is a local message to a member that is no voter.
            let _ = self.node.campaign();
        }
    }

    /// Whether this member stands for election and has won the pre-vote.
    #[must_use]
    pub fn is_candidate(&self) -> bool {
        self.node.raft.state == StateRole::Candidate
    }

    /// Whether `message` asks for a pre-vote for a later term, and its sender lacks entries that this member has.
    #[must_use]
    pub fn is_ahead_of_candidate(&self, message: &Message) -> bool {
        message.msg_type == MessageType::MsgRequestPreVote
            && message.term > self.term()
            && self.last().is_ahead_of(Cut { index: message.index, term: message.log_term })
    }

    /// The term that this member wants to lead, if it stands for election or asks others whether they would elect it.
    #[must_use]
    pub fn stands_for(&self) -> Option<u64> {
        match self.node.raft.state {
            StateRole::PreCandidate => Some(self.term() + 1),
            StateRole::Candidate => Some(self.term()),
            StateRole::Follower | StateRole::Leader => None,
        }
    }

    /// Stands for election in `term`, which this member won in lane 0. Voters answer even if they have another
    /// leader. Returns false and does nothing if this member has voted for another one in that term, if its own term
    /// is higher, or while some of its entries are not durable.
    pub fn campaign_in(&mut self, term: u64) -> bool {
        let raft = &mut self.node.raft;
        let taken = raft.term == term && raft.vote != INVALID_ID && raft.vote != raft.id;
        if raft.term > term || taken || !raft.promotable() || !self.is_durable() {
            return false;
        }
        let raft = &mut self.node.raft;
        raft.become_follower(term - 1, INVALID_ID);
        raft.campaign(CAMPAIGN_TRANSFER);
        true
    }

    /// Becomes a follower in the same term.
    pub fn step_down(&mut self) {
        let raft = &mut self.node.raft;
        raft.become_follower(raft.term, INVALID_ID);
    }

    /// Becomes a follower and returns a message for `member`, which then stands for election at once. That member
    /// should have all entries.
    pub fn hand_to(&mut self, member: u64) -> Message {
        let message = Message {
            msg_type: MessageType::MsgTimeoutNow,
            from: self.node.raft.id,
            to: member,
            term: self.term(),
            ..Message::default()
        };
        self.step_down();
        message
    }

    /// Takes a message of another member's group.
    ///
    /// # Errors
    /// [`Contradiction`]: this member must end. The message had no effect.
    pub fn step(&mut self, message: Message) -> Result<(), Contradiction> {
        // Other kinds are dropped: no member sends them, and raft-rs would treat some as its own local messages.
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
            // Errors are messages from members that are not in the configuration.
            Checked::Sound => drop(self.node.step(message)),
            Checked::Ignored => {}
            Checked::Contradicts(contradiction) => return Err(contradiction),
        }
        Ok(())
    }

    /// The index and term of the newest entry.
    #[must_use]
    pub fn last(&self) -> Cut {
        let log = &self.node.raft.raft_log;
        Cut { index: log.last_index(), term: log.last_term() }
    }

    /// Entries above `index`, of about `bytes_max` bytes at most; `None` if they are no longer in memory.
    #[must_use]
    pub fn above(&self, index: u64, bytes_max: usize) -> Option<Vec<Committed>> {
        // New entries are missing here until the next call of `drain` has moved them to the storage.
        let entries = self.node.store().above(index, bytes_max)?;
        Some(entries.into_iter().map(committed).collect())
    }

    /// Entry `index` by index and term, and the entries after it, of about `bytes_max` bytes; `None` if they are no longer
    /// in memory.
    #[must_use]
    pub fn entries_behind(&self, index: u64, bytes_max: usize) -> Option<(Cut, Vec<Committed>)> {
        let term = self.node.raft.raft_log.term(index).ok()?;
        Some((Cut { index, term }, self.above(index, bytes_max)?))
    }

    /// Appends `entries`, which another voter has after `previous`, and removes own entries that contradict them.
    /// Only if `theirs`, the last entry of that voter, is still ahead of the own last one. The leader of lane 0 calls
    /// this before it stands for election here in `term`. Returns whether `entries` were accepted.
    pub fn append_missing(
        &mut self,
        term: u64,
        previous: Cut,
        entries: Vec<Committed>,
        theirs: Cut,
    ) -> bool {
        if self.is_leader() || self.term() > term || !theirs.is_ahead_of(self.last()) {
            return false;
        }
        // From now on, this member does not listen to an earlier leader, which may count on a removed entry.
        self.node.raft.become_follower(term, INVALID_ID);
        let entries: Vec<Entry> = entries.into_iter().map(entry).collect();
        let log = &mut self.node.raft.raft_log;
        // raft-rs panics if it should replace a committed entry.
        let replaced = log.find_conflict(&entries);
        if !doubt::follow(previous, &entries) || (1..=log.committed).contains(&replaced) {
            return false;
        }
        log.maybe_append(previous.index, previous.term, 0, &entries).is_some()
    }

    /// Raises the commit index to `index`, the commit index of the leader of `term`. Only if the last entry here
    /// is of that term: then the log is the same as the leader's up to that entry.
    pub fn commit_to(&mut self, term: u64, index: u64) {
        let last = self.last();
        let raft = &mut self.node.raft;
        if raft.state == StateRole::Follower && raft.term == term && last.term == term {
            raft.raft_log.commit_to(index.min(last.index));
        }
    }

    /// Whether this member leads the lane.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// The leader, if this member knows one.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        Some(self.node.raft.leader_id).filter(|leader| *leader != INVALID_ID)
    }

    /// The current term.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// The index of the newest entry.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// The index up to which entries are committed.
    #[must_use]
    pub fn commit_index(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// The index up to which entries are durable here.
    #[must_use]
    pub fn durable_index(&self) -> u64 {
        self.node.raft.raft_log.persisted
    }

    /// Whether all entries are durable here.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        let log = &self.node.raft.raft_log;
        log.persisted == log.last_index()
    }

    /// Appends an entry and returns its index.
    ///
    /// # Errors
    /// [`Refused`] when this member does not lead the lane; nothing has changed then.
    pub fn propose(&mut self, data: Vec<u8>) -> Result<u64, Refused> {
        // On a follower, raft-rs would forward the proposal and return no error.
        if !self.is_leader() {
            return Err(Refused);
        }
        self.node.propose(Vec::new(), data).map_err(|_| Refused)?;
        Ok(self.last_index())
    }

    /// Asks a quorum whether this member still leads (R7). When it has confirmed that, `number` is in
    /// [`Output::confirmed`]. There is no answer if this member does not lead.
    pub fn confirm(&mut self, number: u64) {
        self.node.read_index(number.to_le_bytes().to_vec());
    }

    /// Everything up to ready `number` is durable here.
    pub fn persisted(&mut self, number: u64) {
        self.node.on_persist_ready(number);
    }

    /// Tells raft-rs that the committed entries up to `index` were processed.
    pub fn applied(&mut self, index: u64) {
        self.node.advance_apply_to(index);
    }

    /// Removes entries up to `index` from memory, if they were [applied](Group::applied).
    pub fn forget(&mut self, index: u64) {
        let applied = self.node.raft.raft_log.applied;
        self.node.mut_store().forget(index.min(applied));
    }

    /// The index before the oldest entry in memory.
    #[must_use]
    pub fn forgotten(&self) -> u64 {
        self.node.store().first().map_or(self.last_index(), |first| first.index - 1)
    }

    /// The size of all entries in memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.node.store().bytes()
    }

    /// All other members, each with the index up to which it has the entries. Only a leader knows that.
    pub fn followers(&self) -> impl Iterator<Item = (u64, u64)> {
        let id = self.node.raft.id;
        let all = self.node.raft.prs().iter().filter(move |(member, _)| **member != id);
        all.map(|(member, progress)| (*member, progress.matched))
    }

    /// The index up to which `member` has the entries; 0 if it has not told this leader yet.
    #[must_use]
    pub fn matched(&self, member: u64) -> u64 {
        self.followers().find(|(id, _)| *id == member).map_or(0, |it| it.1)
    }

    /// Whether `member` has nearly all entries, and none that it lacks was removed from memory; of a leader. As in
    /// etcd, nine tenths are enough.
    #[must_use]
    pub fn has_caught_up(&self, member: u64) -> bool {
        self.matched(member) >= self.forgotten().max(self.last_index() / 10 * 9)
    }

    /// Whether `member` has answered lately. Only a leader knows that.
    #[must_use]
    pub fn has_heard_from(&self, member: u64) -> bool {
        self.node.raft.prs().get(member).is_some_and(|progress| progress.recent_active)
    }

    /// Switches to another list of members: the newest one that lane 0 has committed.
    pub fn configure(&mut self, voters: &Voters) {
        let now = self.node.raft.prs().conf().to_conf_state();
        let mut changes = Vec::new();
        // Members are added before others are removed: raft-rs refuses a list without voters.
        for (members, kind) in [
            (&voters.voters, ConfChangeType::AddNode),
            (&voters.learners, ConfChangeType::AddLearnerNode),
        ] {
            let has = if kind == ConfChangeType::AddNode { &now.voters } else { &now.learners };
            changes.extend(members.iter().filter(|id| !has.contains(id)).map(|id| (kind, *id)));
        }
        let gone = |id: &&u64| !voters.voters.contains(id) && !voters.learners.contains(id);
        let gone = now.voters.iter().chain(&now.learners).filter(gone);
        changes.extend(gone.map(|id| (ConfChangeType::RemoveNode, *id)));
        for (kind, node_id) in changes {
            let mut change = ConfChangeSingle::default();
            (change.node_id, change.change_type) = (node_id, kind);
            let changes = vec![change].into();
            let change = ConfChangeV2 { changes, ..Default::default() };
            self.node.apply_conf_change(&change).expect("a configuration always has a voter");
        }
    }

    /// A message that tells the leader that this member has all entries up to its commit index, because it has
    /// copied a checkpoint.
    #[must_use]
    pub fn acknowledgement(&self) -> Option<Message> {
        Some(Message {
            msg_type: MessageType::MsgAppendResponse,
            from: self.node.raft.id,
            to: self.leader()?,
            term: self.term(),
            // Entries can be committed by the others before they are durable here.
            index: self.commit_index().min(self.node.raft.raft_log.persisted),
            ..Message::default()
        })
    }

    /// Appends the output of all pending readies to `out`.
    pub fn drain(&mut self, out: &mut Output) {
        while self.node.has_ready() {
            let mut ready = self.node.ready();
            out.ready = Some(ready.number());
            let mut messages = ready.take_messages();
            self.name_acknowledged(&mut messages);
            out.messages.append(&mut messages);
            out.after_persist.append(&mut ready.take_persisted_messages());
            out.committed.extend(ready.take_committed_entries().into_iter().map(committed));
            for state in ready.take_read_states() {
                let number = state.request_ctx.try_into().map(u64::from_le_bytes);
                out.confirmed.push(number.expect("as it was asked"));
            }
            let state = self.node.raft.hard_state();
            let commit = state.commit;
            let entries = ready.take_entries();
            // A new commit index alone needs no record: the next entries contain it.
            if !std::mem::replace(&mut self.has_stored, true)
                || self.node.store().must_store(&state)
            {
                // If a crash loses the entries, a start must not take older ones in their place for committed.
                let before = entries.first().map_or(u64::MAX, |first| first.index - 1);
                let logged = HardState { commit: commit.min(before), ..state.clone() };
                out.stored.push(log::hard_state(self.sequence, &logged));
                self.node.mut_store().set_hard_state(state);
            }
            for entry in &entries {
                out.stored.push(log::entry(&mut self.sequence, entry, commit));
                self.logged_commit = commit;
            }
            self.node.mut_store().append(entries);
            self.node.advance_append_async(ready);
        }
        out.behind.extend(self.node.mut_store().take_behind());
    }

    /// Logs the hard state again, with the next output. A checkpoint calls this for a lane that has no new entries: if all
    /// of its segments are recycled, the number of the hard state tells a start which records in other logs are old.
    pub fn repeat_hard_state(&mut self) {
        self.has_stored = false;
    }

    /// A record of the newest entry that was [applied](Group::applied), unless the log tells already that it is committed.
    /// Otherwise the commit index is logged with the next entry.
    pub fn commit_record(&mut self) -> Option<Stored> {
        // Not the commit index of raft-rs: it can be above entries that are not durable here.
        let commit = self.node.raft.raft_log.applied;
        if commit <= self.logged_commit {
            return None;
        }
        self.logged_commit = commit;
        let state = HardState { commit, ..self.node.raft.hard_state() };
        Some(log::hard_state(self.sequence, &state))
    }

    /// Index and term of an entry that is in memory, or of the newest one that was removed.
    ///
    /// # Panics
    /// If the entry is older.
    #[must_use]
    pub fn cut_at(&self, index: u64) -> Cut {
        let term = self.node.raft.raft_log.term(index);
        Cut { index, term: term.expect("entries that no checkpoint has are kept") }
    }
}

fn committed(entry: Entry) -> Committed {
    Committed { index: entry.index, term: entry.term, data: entry.data }
}

fn entry(of: Committed) -> Entry {
    Entry { index: of.index, term: of.term, data: of.data, ..Default::default() }
}

#[cfg(test)]
mod tests;
