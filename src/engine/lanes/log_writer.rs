//! Does what the Raft groups of this core ask for: logs their records, and sends their messages to
//! other members.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::engine::transfer::disk_comparison::DiskComparison;
use crate::engine::{Core, Effects, PeerMessage};
use crate::lane::{Committed, ELECTION_TICKS, Output, RaftMessage};

/// While more bytes wait for the disk, a follower takes no further entries, and the leader sends them again. Otherwise they
/// would fill the memory, and this member's vote would wait behind all of them.
const WAITING_BYTES_MAX: usize = if cfg!(any(test, feature = "sim")) { 1 << 10 } else { 32 << 20 };

/// See the module's documentation.
pub struct LogWriter {
    /// The number of the last turn that has logged records.
    turn: u64,
    unpersisted: VecDeque<UnpersistedTurn>,
    /// The bytes of their entries.
    waiting_bytes: usize,
    /// When records have become durable last.
    persisted_ms: u64,
    /// The version of the newest list of members of which this log says that it is committed.
    members_version: u64,
    comparison: DiskComparison,
    /// The last turn with records before the last tick.
    turn_at_tick: u64,
    /// Whether the last commit indexes are logged, because this member stops.
    has_ended: bool,
}

/// A turn whose records are not durable yet.
struct UnpersistedTurn {
    turn: u64,
    since_ms: u64,
    entry_bytes: usize,
    /// Readies to report to their groups when the records are durable: place of the lane, and
    /// number of the ready.
    readies: Vec<(usize, u64)>,
    /// Messages to other members that must wait until then.
    messages: Vec<(u64, PeerMessage)>,
}

/// What a lane has reached.
pub struct LaneProgress {
    /// The newest round of [`confirmation_rounds`](crate::engine::confirmation::rounds)
    /// that a quorum has confirmed.
    pub confirmed: Option<u64>,
    pub committed: Vec<Committed>,
    /// Whether its group may ask for more at once.
    pub has_more: bool,
}

impl LogWriter {
    /// `members_version` is the version of the list of members with which a start begins.
    pub fn new(members_version: u64) -> LogWriter {
        LogWriter {
            turn: 0,
            unpersisted: VecDeque::new(),
            waiting_bytes: 0,
            persisted_ms: 0,
            members_version,
            comparison: DiskComparison::default(),
            turn_at_tick: 0,
            has_ended: false,
        }
    }

    /// Whether all records are durable.
    pub fn is_idle(&self) -> bool {
        self.unpersisted.is_empty()
    }

    /// The records of `turn` and of all turns before it are durable: reports their readies, and
    /// sends the messages that had to wait.
    pub fn persisted(&mut self, core: &mut Core, turn: u64, fx: &mut Effects) {
        self.persisted_ms = core.now_ms();
        self.comparison.persisted(turn, core.now_ms());
        while let Some(durable) = self.unpersisted.pop_front_if(|oldest| oldest.turn <= turn) {
            self.waiting_bytes -= durable.entry_bytes;
            for (lane_index, ready) in durable.readies {
                core.lanes[lane_index].group.persisted(ready);
            }
            fx.peers.extend(durable.messages);
        }
    }

    /// Whether this member, as a follower, does not take the entries of a message, because too many wait for its disk.
    pub fn refuses(&self, message: &PeerMessage) -> bool {
        self.waiting_bytes > WAITING_BYTES_MAX && message.entry_bytes() > 0
    }

    /// Gives this turn a number, by which the engine is told when its records are durable.
    fn number_turn(&mut self, since_ms: u64, fx: &mut Effects) {
        if fx.turn.is_none() {
            self.turn += 1;
            fx.turn = Some(self.turn);
            let (turn, readies, messages) = (self.turn, Vec::new(), Vec::new());
            let next = UnpersistedTurn { turn, since_ms, entry_bytes: 0, readies, messages };
            self.unpersisted.push_back(next);
        }
    }

    /// Lane 0 has committed the list of members with this version: logs the commit index at once. Otherwise it is logged
    /// with the next entry.
    pub fn log_members(&mut self, core: &mut Core, version: u64, fx: &mut Effects) {
        self.members_version = version;
        self.log_commits(core, fx);
    }

    /// Logs the commit indexes that the log does not have yet, so a start knows that these entries are committed (R12).
    fn log_commits(&mut self, core: &mut Core, fx: &mut Effects) {
        let now_ms = core.now_ms();
        for state in &mut core.lanes {
            let lane = state.lane();
            if let Some(record) = state.group.commit_record() {
                fx.records.push((lane, record));
                self.number_turn(now_ms, fx);
            }
        }
    }

    /// Logs the commit indexes if nothing was logged since the last tick. While there are writes, the log gets them with
    /// the next entries. A member without others does not need them.
    pub fn tick(&mut self, core: &mut Core, fx: &mut Effects) {
        let is_quiet = self.turn == self.turn_at_tick && self.is_idle();
        self.turn_at_tick = self.turn;
        if is_quiet && !core.members.is_alone {
            self.log_commits(core, fx);
        }
    }

    /// This member stops, and this core has finished its work: logs the last commit indexes.
    pub fn end(&mut self, core: &mut Core, fx: &mut Effects) {
        if !std::mem::replace(&mut self.has_ended, true) {
            if !core.members.is_alone {
                self.log_commits(core, fx);
            }
            // The drive loop asks in the next turn whether this core may end.
            core.want_turn();
        }
    }

    /// Whether [`LogWriter::end`] was called, and everything is durable.
    pub fn has_ended(&self) -> bool {
        self.has_ended && self.is_idle()
    }

    /// Sends a message to another member when all records of this core are durable.
    fn send_when_durable(&mut self, to: u64, message: PeerMessage, fx: &mut Effects) {
        match self.unpersisted.back_mut() {
            Some(newest) => newest.messages.push((to, message)),
            None => fx.peers.push((to, message)),
        }
    }

    /// On the coordinator: tells a member that it was removed, if that is so. It ends then, so this
    /// member must never need its vote again, also not after a restart. So a list of members that this
    /// one has only heard of does not count, and the message waits until the records of this core are
    /// durable.
    pub fn tell_if_removed(&mut self, core: &Core, member: u64, fx: &mut Effects) {
        let is_logged = self.members_version >= core.members.configuration.version;
        if core.is_coordinator() && is_logged && core.members.voters.is_without(member) {
            let message = PeerMessage::Members(Arc::clone(&core.members.configuration));
            self.send_when_durable(member, message, fx);
        }
    }

    /// Does what the group of one lane asks for now.
    pub fn drain(
        &mut self,
        core: &mut Core,
        lane_index: usize,
        fx: &mut Effects,
    ) -> Option<LaneProgress> {
        let now_ms = core.now_ms();
        let group = &mut core.lanes[lane_index].group;
        let lane = group.lane();
        let mut out = Output::default();
        group.drain(&mut out);
        let kept = group.forgotten();
        let behind =
            out.behind.drain(..).map(|to| (to, PeerMessage::NeedsCheckpoint { lane, kept }));
        fx.peers.extend(behind);
        let ready = out.ready?;
        // A ready without records must also wait for those before it: to report it as durable
        // reports them, too.
        let at_once = out.stored.is_empty() && self.unpersisted.is_empty();
        let to_peer = |message: RaftMessage| (message.to, PeerMessage::Raft(lane, message));
        fx.peers.extend(out.messages.drain(..).map(to_peer));
        let messages = out.after_persist.drain(..).map(to_peer);
        if at_once {
            group.persisted(ready);
            fx.peers.extend(messages);
        } else {
            if let Some(last) = out.stored.last() {
                self.number_turn(now_ms, fx);
                if let Some(index) = last.entry_index().filter(|_| group.is_leader()) {
                    self.comparison.logged(lane_index, index, self.turn, now_ms);
                }
            }
            let newest = self.unpersisted.back_mut().expect("not empty, or just added to");
            let entry_bytes: usize = out.stored.iter().map(|stored| stored.body.len()).sum();
            newest.entry_bytes += entry_bytes;
            self.waiting_bytes += entry_bytes;
            newest.readies.push((lane_index, ready));
            newest.messages.extend(messages);
        }
        fx.records.extend(out.stored.drain(..).map(|stored| (lane, stored)));
        let confirmed = out.confirmed.iter().copied().max();
        Some(LaneProgress { confirmed, committed: out.committed, has_more: at_once })
    }

    /// Compares the disk of this member with the others; see [`disk_comparison`](crate::engine::transfer::disk_comparison).
    pub fn compare_disks(&mut self, core: &Core) {
        self.comparison.observe(core);
    }

    /// Called at each tick of the Raft clock.
    pub fn raft_tick(&mut self, core: &mut Core, raft_tick_ms: u64, fx: &mut Effects) {
        let hangs = self.hangs(core.now_ms(), raft_tick_ms);
        self.comparison.tick(core, hangs, fx);
    }

    /// Whether a write has not ended within an election timeout. Records also wait for the write before theirs, so a slow
    /// disk does not hang as long as writes end.
    pub fn hangs(&self, now_ms: u64, raft_tick_ms: u64) -> bool {
        let timeout_ms = ELECTION_TICKS as u64 * raft_tick_ms;
        let since_ms = |oldest: &UnpersistedTurn| oldest.since_ms.max(self.persisted_ms);
        self.unpersisted.front().is_some_and(|oldest| now_ms >= since_ms(oldest) + timeout_ms)
    }

    /// The epoch has ended.
    pub fn leave(&mut self) {
        self.comparison.leave();
    }
}
