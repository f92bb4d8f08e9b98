//! Processes the output of this core's Raft groups (raft-rs readies): hands their records to the
//! drive loop for logging, and sends their messages, holding back those that need durable records.
//!
//! A WAL record holds a Raft entry, or a lane's *hard state* (its term, vote and commit index). To
//! acknowledge a ready is to tell its group that its records are durable.
//!
//! A hard state can also carry the member's watermark W. A restarted member applies its entries
//! only up to the W in its logs, because a commit does not show that the leader has applied the
//! entry. Suppose that it went further (R15):
//!
//! ```text
//! leader      its disk stalls, so its W stays at revision 7
//! followers   log revision 8, which commits it
//! follower 1  restarts without a leader, and serves a serializable read at revision 8
//! follower 2  serves a later linearizable read at the leader's W, revision 7
//! ```

use std::collections::VecDeque;
use std::sync::Arc;

use cored_store::probe::probe_if;
use cored_store::types::Position;
use raft::eraftpb::MessageType;

use crate::engine::transfer::disk_comparison::DiskComparison;
use crate::engine::{core::Core, peer_message::PeerMessage, turn::Effects};
use crate::lane::{CommittedEntry, ELECTION_TICKS, Output, RaftMessage};
use crate::memory::{self, ASSUMED_STORED_BYTES, ORDINARY_WRITE_BYTES};

/// How long a log must be idle before the commit indexes are logged in a write of their own. With a
/// few client writes per second, the next entries are logged sooner, and carry the commit indexes.
/// The delay is shorter than the idle time after which the WAL writes a seal (see
/// `docs/storage.md`), so that one seal covers both the entries and the commit indexes.
const COMMIT_DELAY_MS: u64 = 800;

/// Tracks which of this core's records are durable, and what waits for those that are not.
///
/// Invariants:
/// - `unpersisted` holds consecutive turns, the last of which is `turn`.
/// - `waiting_bytes` is the sum of their `entry_bytes`.
/// - A ready is acknowledged only once its records and all earlier ones are durable.
#[derive(Default)]
pub struct LogWriter {
    /// The number of the last turn that logged records.
    turn: u64,
    unpersisted: VecDeque<UnpersistedTurn>,
    /// The total size of the entries in `unpersisted`.
    waiting_bytes: usize,
    /// When a write last completed, or the log was last paced. A pause moves it forward.
    progress_ms: u64,
    /// When the log last waited for `--disk-iops`, or 0.
    pub paced_ms: u64,
    /// The latest membership version that this log records as committed.
    members_version: u64,
    /// The turn that logged the commit of `members_version`.
    members_turn: u64,
    /// The last turn that logged a hard state from a ready. Once that turn is durable, so are all
    /// lanes' terms and votes.
    hard_state_turn: u64,
    /// Whether the disk was stalled at the last Raft tick; see [`LogWriter::is_stalled`].
    was_stalled: bool,
    comparison: DiskComparison,
    /// Whether this core has committed entries that the last idle write does not cover, with both
    /// the commit indexes and the watermark; see [`LogWriter::tick`].
    has_new_commits: bool,
    /// The latest watermark in this log, since startup.
    logged_watermark: Position,
    /// Whether the watermark is to be logged together with the next records.
    is_watermark_due: bool,
    /// Whether the final commit indexes have been logged at shutdown.
    has_ended: bool,
}

struct UnpersistedTurn {
    turn: u64,
    since_ms: u64,
    entry_bytes: usize,
    /// The Raft readies to acknowledge once the records are durable, as (lane index, ready number).
    readies: Vec<(usize, u64)>,
    /// Peer messages that must wait until then, each with its receiver's member ID.
    messages: Vec<(u64, PeerMessage)>,
}

/// A lane's progress in one call to [`LogWriter::drain`].
pub struct LaneProgress {
    /// The latest [confirmation round](crate::engine::confirmation) that a quorum has
    /// confirmed.
    pub confirmed: Option<u64>,
    pub committed: Vec<CommittedEntry>,
    /// Whether the ready is already acknowledged, so that the group may have more output.
    pub has_more: bool,
}

impl LogWriter {
    /// `members_version` is the membership version at startup.
    pub fn new(members_version: u64) -> LogWriter {
        LogWriter { members_version, has_new_commits: true, ..LogWriter::default() }
    }

    /// Whether all records are durable.
    pub fn is_idle(&self) -> bool {
        self.unpersisted.is_empty()
    }

    /// Called when all records up to and including `turn` are durable. Acknowledges their readies
    /// and sends the deferred messages. Returns the size of their entries.
    pub fn persisted(&mut self, core: &mut Core, turn: u64, fx: &mut Effects) -> usize {
        let waited_bytes = self.waiting_bytes;
        self.progress_ms = core.now_ms();
        self.comparison.persisted(turn, core.now_ms());
        while let Some(durable) = self.unpersisted.pop_front_if(|oldest| oldest.turn <= turn) {
            self.waiting_bytes -= durable.entry_bytes;
            for (lane_index, ready) in durable.readies {
                core.lanes[lane_index].group.persisted(ready);
            }
            fx.peers.extend(durable.messages);
        }
        debug_assert!(!self.is_idle() || self.waiting_bytes == 0, "an idle log has a backlog");
        waited_bytes - self.waiting_bytes
    }

    /// Handles [`Input::LogProgress`](crate::Input::LogProgress).
    pub fn progressed(&mut self, now_ms: u64, is_paced: bool) {
        self.progress_ms = now_ms;
        if is_paced {
            self.paced_ms = now_ms;
            self.comparison.discard_sample();
        }
    }

    /// Handles [`Input::Paused`](crate::Input::Paused). The timeout for a stall continues where it
    /// was. If it restarted, a member that is paused often would never notice a stalled disk.
    pub fn skip_pause(&mut self, pause_ms: u64, now_ms: u64) {
        if let Some(oldest) = self.unpersisted.front() {
            self.progress_ms = now_ms.min(oldest.since_ms.max(self.progress_ms) + pause_ms);
        }
        self.comparison.discard_sample();
    }

    /// Whether this follower drops the entries in `message` because its disk backlog is too large.
    pub fn rejects(&self, core: &Core, message: &PeerMessage) -> bool {
        self.waiting_bytes > core.limits.log_backlog_bytes && message.entry_bytes() > 0
    }

    /// Assigns this turn the number by which the drive loop reports its records as durable.
    fn assign_turn_number(&mut self, since_ms: u64, fx: &mut Effects) {
        if fx.turn.is_none() {
            self.turn += 1;
            fx.turn = Some(self.turn);
            self.unpersisted.push_back(UnpersistedTurn {
                turn: self.turn,
                since_ms,
                entry_bytes: 0,
                readies: Vec::new(),
                messages: Vec::new(),
            });
        }
    }

    /// Called when lane 0 has committed membership `version`. Logs the commit indexes immediately,
    /// instead of with the next entries.
    pub fn log_members(&mut self, core: &mut Core, version: u64, fx: &mut Effects) {
        self.log_commits(core, fx);
        self.members_version = version;
        self.members_turn = self.turn;
    }

    /// The latest membership version that this log records as committed, or `None` until that
    /// record is durable.
    pub fn durable_members_version(&self) -> Option<u64> {
        if self.is_durable(self.members_turn) { Some(self.members_version) } else { None }
    }

    fn is_durable(&self, turn: u64) -> bool {
        self.unpersisted.front().is_none_or(|oldest| oldest.turn > turn)
    }

    /// Whether a follower may send `message` before its entries are durable (R4). Only a heartbeat
    /// response may, because the leader needs it to confirm reads, which should not wait for a
    /// disk. The response says nothing about entries, so only the term must be durable. A member
    /// whose disk has stalled sends none early, so that it stops counting toward the leader's
    /// quorum.
    fn may_overtake_entries(&self, message: &RaftMessage) -> bool {
        message.msg_type == MessageType::MsgHeartbeatResponse
            && self.is_durable(self.hard_state_turn)
            && !self.was_stalled
    }

    /// Logs any new commit indexes, so that recovery knows that these entries are committed (R15).
    fn log_commits(&mut self, core: &mut Core, fx: &mut Effects) {
        let now_ms = core.now_ms();
        for state in &mut core.lanes {
            let lane = state.lane();
            if let Some(record) = state.group.commit_record() {
                fx.records.push((lane, record));
                self.assign_turn_number(now_ms, fx);
            }
        }
    }

    /// Logs the watermark if it has advanced, so that recovery may apply the entries up to it (R15).
    fn log_watermark(&mut self, core: &Core, fx: &mut Effects) {
        self.is_watermark_due = false;
        if let Some(state) = core.lanes.first()
            && core.position() > self.logged_watermark
        {
            self.logged_watermark = core.position();
            fx.records.push((state.lane(), state.group.watermark_record(core.position())));
            self.assign_turn_number(core.now_ms(), fx);
        }
    }

    /// Logs the commit indexes and the watermark once the log has been idle for
    /// [`COMMIT_DELAY_MS`]. A busy log needs no write for them: every entry carries its commit
    /// index, and the first write after each tick carries the watermark. A single member skips
    /// this: after a restart it elects itself, which commits all its entries.
    pub fn tick(&mut self, core: &mut Core, fx: &mut Effects) {
        let has_paused = self.is_idle() && core.now_ms() >= self.progress_ms + COMMIT_DELAY_MS;
        if core.members.is_alone {
            self.has_new_commits = false;
        } else if has_paused && self.has_new_commits {
            // The watermark may reach the last committed entries only later.
            self.has_new_commits = core.lanes.iter().any(|state| !state.cuts.is_latest());
            self.log_commits(core, fx);
            self.log_watermark(core, fx);
        } else {
            self.is_watermark_due = self.has_new_commits;
        }
    }

    /// Whether this log needs no ticks: it has nothing to write, and no write that could stall.
    pub fn is_quiet(&self) -> bool {
        !self.has_new_commits && self.is_idle()
    }

    /// Logs the final commit indexes and watermark at shutdown, once this core has finished its
    /// work.
    pub fn end(&mut self, core: &mut Core, fx: &mut Effects) {
        if !self.has_ended {
            self.has_ended = true;
            if !core.members.is_alone {
                self.log_commits(core, fx);
                self.log_watermark(core, fx);
            }
            // The drive loop checks in the next turn whether this core may exit.
            core.want_turn();
        }
    }

    /// Whether [`LogWriter::end`] was called and everything is durable.
    pub fn has_ended(&self) -> bool {
        self.has_ended && self.is_idle()
    }

    /// Sends a peer message once all of this core's records are durable.
    fn send_when_durable(&mut self, to: u64, message: PeerMessage, fx: &mut Effects) {
        match self.unpersisted.back_mut() {
            Some(latest) => latest.messages.push((to, message)),
            None => fx.peers.push((to, message)),
        }
    }

    /// On the coordinator, tells `member` of its removal, by sending it the membership. Does
    /// nothing if `member` has not been removed. The message waits until this member's log durably
    /// records the membership as committed. Otherwise this member could restart with the old
    /// membership, and need the vote of a member that has exited (R14).
    pub fn notify_if_removed(&mut self, core: &Core, member: u64, fx: &mut Effects) {
        let is_logged = self.members_version >= core.members.configuration.version;
        if core.is_coordinator() && is_logged && core.members.voters.excludes(member) {
            let message = PeerMessage::Members(Arc::clone(&core.members.configuration));
            probe_if("a removal notice waits for the disk", !self.is_idle());
            self.send_when_durable(member, message, fx);
        }
    }

    /// Processes the pending output of one lane's Raft group. Also tells the followers that need
    /// evicted entries to copy a checkpoint. Returns `None` if the group has no raft-rs `Ready`.
    pub fn drain(
        &mut self,
        core: &mut Core,
        lane_index: usize,
        fx: &mut Effects,
    ) -> Option<LaneProgress> {
        let now_ms = core.now_ms();
        let mut out = Output::default();
        core.lanes[lane_index].group.drain(&mut out);
        let memory = &core.order.usage().memory;
        out.behind.retain(|to| !memory.leaves_behind(*to));
        out.messages.retain(|message| !withhold(core, lane_index, message, fx));
        let group = &mut core.lanes[lane_index].group;
        let lane = group.lane();
        let kept = group.evicted_index();
        for to in out.behind.drain(..) {
            fx.peers.push((to, PeerMessage::NeedsCheckpoint { lane, kept }));
        }
        let ready = out.ready?;
        // A ready without records must still wait until earlier readies are durable, because
        // raft-rs treats its acknowledgement as covering them too.
        let is_durable = out.stored.is_empty() && self.unpersisted.is_empty();
        let to_peer = |message: RaftMessage| (message.to, PeerMessage::Raft(lane, message));
        fx.peers.extend(out.messages.drain(..).map(to_peer));
        if is_durable {
            group.persisted(ready);
            fx.peers.extend(out.after_persist.drain(..).map(to_peer));
        } else {
            if let Some(last) = out.stored.last() {
                self.assign_turn_number(now_ms, fx);
                if let Some(index) = last.entry_index()
                    && group.is_leader()
                {
                    self.comparison.logged(lane_index, index, self.turn, now_ms);
                }
            }
            // A record without an entry index is a hard state.
            if out.stored.iter().any(|stored| stored.entry_index().is_none()) {
                self.hard_state_turn = self.turn;
            }
            let early =
                out.after_persist.extract_if(.., |message| self.may_overtake_entries(message));
            fx.peers.extend(early.map(to_peer));
            let latest = self.unpersisted.back_mut().expect("some turn is not durable yet");
            let entry_bytes: usize = out.stored.iter().map(|stored| stored.body.len()).sum();
            latest.entry_bytes += entry_bytes;
            self.waiting_bytes += entry_bytes;
            latest.readies.push((lane_index, ready));
            latest.messages.extend(out.after_persist.drain(..).map(to_peer));
        }
        fx.records.extend(out.stored.drain(..).map(|stored| (lane, stored)));
        if self.is_watermark_due && fx.turn.is_some() {
            self.log_watermark(core, fx);
        }
        self.has_new_commits |= !out.committed.is_empty();
        let confirmed = out.confirmed.iter().copied().max();
        Some(LaneProgress { confirmed, committed: out.committed, has_more: is_durable })
    }

    /// Compares this member's disk with its peers'; see
    /// [`disk_comparison`](crate::engine::transfer::disk_comparison).
    pub fn compare_disks(&mut self, core: &Core) {
        self.comparison.observe(core);
    }

    pub fn raft_tick(&mut self, core: &mut Core, raft_tick_ms: u64, fx: &mut Effects) {
        self.was_stalled = self.is_stalled(core.now_ms(), raft_tick_ms);
        self.comparison.tick(core, self.was_stalled, fx);
    }

    /// Whether a write is pending, and none has completed within an election timeout. The timeout
    /// restarts with each completed write. Otherwise a disk that is merely slow would count as
    /// stalled, because records also wait for the write before theirs. Nor does the timeout run
    /// while the log waits for `--disk-iops`, because the disk has no write to complete then.
    pub fn is_stalled(&self, now_ms: u64, raft_tick_ms: u64) -> bool {
        let timeout_ms = ELECTION_TICKS as u64 * raft_tick_ms;
        let Some(oldest) = self.unpersisted.front() else { return false };
        now_ms >= oldest.since_ms.max(self.progress_ms) + timeout_ms
    }

    /// Called when this member steps down as leader.
    pub fn leave(&mut self) {
        self.comparison.leave();
    }
}

/// Returns whether `message` must not be sent, because its receiver lacks the memory for the entries.
/// A member that is too small for one entry is told to copy a checkpoint, once that can contain it.
fn withhold(core: &Core, lane_index: usize, message: &RaftMessage, fx: &mut Effects) -> bool {
    let Some(largest) = message.entries.iter().max_by_key(|entry| entry.data.len()) else {
        return false;
    };
    let usage = &core.order.usage().memory;
    if usage.leaves_behind(message.to) {
        return true;
    }
    let bytes = largest.data.len() as u64;
    if bytes <= ORDINARY_WRITE_BYTES {
        return false;
    }
    let budget = usage.budget_of(message.to);
    if bytes <= memory::entry_bytes_max(budget.unwrap_or(ASSUMED_STORED_BYTES)) {
        return false;
    }
    let state = &core.lanes[lane_index];
    if budget.is_some() && largest.index <= state.cuts.current().index {
        let needs = PeerMessage::NeedsCheckpoint { lane: state.lane(), kept: largest.index };
        fx.peers.push((message.to, needs));
    }
    true
}
