//! The coordinator's side of following (R8): merges the committed records of all lanes, and sends
//! each to the cores that own its keys. This runs on a follower, after a restart, and on a new
//! leader before it starts its epoch. W is the watermark.
//!
//! ```text
//! sender        message and receiver
//! leader        Frontier ─▶ core 0
//! core 0        Commit ─▶ the cores of the lanes whose commit index has advanced
//! those cores   Committed ─▶ core 0, which merges the entries
//! core 0        Apply ─▶ the cores that own the keys. Control records go to the feed instead
//! those cores   (none): they apply the records, queue their events, and advance W
//! ```
//!
//! A gap-free run of committed records can never become void. A follower nevertheless applies
//! records only up to a position that the leader's W is known to have reached. Otherwise a read
//! here could return newer data than a later read on the leader (R4). The follower learns such
//! positions from the leader's frontier and from epoch records.

use std::collections::BTreeSet;

use bytes::Bytes;
use cored_store::probe::{probe, probe_if};
use cored_store::redo::{CHUNK_BYTES, Control, Record, RecordRef, Writes, part_in};
use cored_store::types::{CoreId, LaneId, Position};

use crate::engine::core::Core;
use crate::engine::message::epoch::{Message, Records};
use crate::engine::{
    peer_message::Frontier,
    turn::{Effect, Effects},
};
use crate::lane::{CommittedEntry, Contradiction, Cut};
use crate::replay::{CommittedState, Merge, OutOfOrder, RecordLocation};

/// The coordinator's follower state.
///
/// Invariants:
/// - `upto` and `expected` never decrease.
/// - No record after a range move is dispatched before the move's keys have arrived.
/// - `batches` are empty between calls of [`Follower::dispatch`].
pub struct Follower {
    /// Committed records that are not dispatched yet.
    merge: Merge,
    /// Records up to this position may be applied.
    upto: Position,
    /// The position of the latest range move. Later records need the new range map, so they wait
    /// until W has reached it (R10).
    moved: Position,
    /// The sub-revision at which the next write record must start. It is 0 except between the parts
    /// of a large revision (R12).
    next_sub: usize,
    /// Whether entries have arrived since the last call of [`Follower::dispatch`].
    pub has_new_entries: bool,
    /// For each core, the records that this turn sends to it.
    batches: Vec<Vec<Records>>,
    /// The last frontier, and its sender.
    latest: Option<(u64, Frontier)>,
    /// The cores that have forgotten the leader. The next frontier makes this core send them a
    /// `Message::Leader`, even if the leader has not changed.
    leaderless: BTreeSet<CoreId>,
    /// A frontier whose entries this core has not all received yet, and when the frontier arrived.
    /// Once they are here, its position becomes `expected`.
    awaited: Option<(Frontier, u64)>,
    /// The entries received so far must contain every position up to this one. If the merge finds a
    /// gap before it, this member has lost data, and exits (R8).
    expected: Position,
    /// The latest epoch and position that clients may have seen on this member before its restart.
    /// Cleared by the first frontier that covers them, which lets the cores serve clients (R15).
    exposed: Option<(u64, Position)>,
    /// Whether the leader's entries belong to another history, or contradict each other. The member
    /// is then about to exit, and merges nothing in its remaining turns.
    has_diverged: bool,
}

impl Follower {
    pub fn new(merge: Merge, recovered: &CommittedState, core_count: u16) -> Follower {
        let at = merge.at();
        Follower {
            merge,
            upto: recovered.proven,
            moved: at,
            next_sub: 0,
            has_new_entries: false,
            batches: (0..core_count).map(|_| Vec::new()).collect(),
            latest: None,
            leaderless: BTreeSet::new(),
            awaited: None,
            expected: at,
            exposed: Some(recovered.exposed),
            has_diverged: false,
        }
    }

    pub fn merge(&self) -> &Merge {
        &self.merge
    }

    /// The position that the leader's watermark is known to have reached.
    pub fn upto(&self) -> Position {
        self.upto
    }

    /// The epoch and the watermark in the last frontier, if the leader `member` has sent it.
    pub fn frontier_of(&self, member: u64) -> Option<(u64, Position)> {
        let (from, frontier) = self.latest.as_ref()?;
        (*from == member).then_some((frontier.epoch, frontier.at))
    }

    pub fn receive(
        &mut self,
        core: &mut Core,
        lane: LaneId,
        entries: &[CommittedEntry],
        fx: &mut Effects,
    ) {
        assert!(core.follows(), "only followers merge committed entries");
        if self.has_diverged {
            return;
        }
        if entries.iter().any(|entry| part_in(&entry.data).is_some()) {
            core.order.large_revision().note_part(core.now_ms());
        }
        self.has_new_entries = true;
        let known = self.merge.last_epoch().number;
        if let Err(OutOfOrder { epoch, last }) = self.merge.push(lane, entries) {
            fx.rare.push(Effect::Contradiction(Contradiction::Epoch { epoch, last }));
            self.has_diverged = true;
        }
        let epoch = self.merge.last_epoch();
        if epoch.number > known {
            // A new epoch record has arrived. Everything up to it may be applied without a
            // frontier: the new leader's W starts at that record, and earlier leaders can no longer
            // confirm a read of older data.
            self.upto = self.upto.max(epoch.resume.next_control());
        }
    }

    /// Receives a frontier, and tells the other cores what is new for them. The frontier may be
    /// delayed, or from an earlier epoch.
    pub fn receive_frontier(
        &mut self,
        core: &mut Core,
        member: u64,
        frontier: Frontier,
        fx: &mut Effects,
    ) {
        let epoch = frontier.epoch;
        let before = match self.latest.take() {
            Some((from, before)) if from == member && before.epoch == epoch => Some(before),
            _ => None,
        };
        if before.is_none() {
            self.leaderless.extend(core.all_cores());
        }
        for to in std::mem::take(&mut self.leaderless) {
            core.send(to, Message::Leader { member, epoch }, fx);
        }
        for (i, lane) in (0..core.lane_count).map(LaneId).enumerate() {
            let index = frontier.commits[i];
            let replicated = frontier.replicated[i];
            // Do not wake a lane's core unless there is something new for it.
            if let Some(before) = &before
                && before.replicated[i] == replicated
                && (before.commits[i] == index || self.merge.received(lane) >= index)
            {
                continue;
            }
            let commit = Cut { index, term: epoch };
            core.send(core.core_of(lane), Message::Commit { lane, commit, replicated }, fx);
        }
        self.upto = self.upto.max(frontier.at);
        if let Some(exposed) = &self.exposed
            && (epoch, frontier.at) >= *exposed
        {
            self.exposed = None;
            core.send_to_all(|| Message::Open { at: frontier.at }, fx);
        }
        probe_if("a frontier is behind a restarted member", self.exposed.is_some());
        if self.awaited.is_none() {
            self.awaited = Some((frontier.clone(), core.now_ms()));
        }
        self.latest = Some((member, frontier));
    }

    /// Records that `core` has forgotten the leader, so that the next frontier informs it again.
    pub fn leader_gone(&mut self, core: CoreId) {
        self.leaderless.insert(core);
    }

    /// Merges about `Limits::apply_bytes` of the next records, and sends them to the cores that
    /// apply them. Sends nothing while a range move is in progress.
    pub fn dispatch(&mut self, core: &mut Core, has_move: bool, fx: &mut Effects) {
        self.has_new_entries = false;
        if self.has_diverged {
            return;
        }
        let Follower { merge, moved, next_sub, batches, .. } = self;
        if let Some((frontier, _)) = &self.awaited
            && merge.has_received(&frontier.commits)
        {
            self.expected = self.expected.max(frontier.at);
            self.awaited = None;
        }
        if core.position() < *moved || has_move {
            probe("a follower waits for a range move");
            return;
        }
        let before = merge.at();
        let mut bytes = 0;
        let mut wake_at = None;
        let is_done = merge.step(self.upto, |record, location| {
            core.decoded += 1;
            match record {
                RecordRef::Write { at, ends, writes } => {
                    let first_sub = writes.part.map_or(0, |part| part.first_sub as usize);
                    if first_sub != *next_sub {
                        fx.rare.push(Effect::Contradiction(Contradiction::Parts { at }));
                        self.has_diverged = true;
                        return false;
                    }
                    *next_sub = if writes.is_last_part() { 0 } else { first_sub + writes.count() };
                    // Charge a non-final part of a large revision as a full chunk, so that the
                    // revision is spread over many turns.
                    let bytes_min = if writes.is_last_part() { 0 } else { CHUNK_BYTES };
                    bytes += writes.len_bytes().max(bytes_min);
                    add_to_owners(core, batches, writes, &location);
                    if let Some(lease) = ends {
                        core.append_control(at, Control::Revoke(vec![lease]));
                    }
                }
                RecordRef::Other(Record::Control { at, control }) => {
                    bytes += size_of::<Control>();
                    match control {
                        // Only the leader acts on leases, so these records wake no core.
                        Control::Grant { .. }
                        | Control::LeaseOwner { .. }
                        | Control::Remaining(_)
                        | Control::Revoke(_) => {}
                        Control::Move { .. } => *moved = at,
                        _ => wake_at = Some(at),
                    }
                    core.append_control(at, control);
                }
                RecordRef::Other(_) => unreachable!("only records with a position are merged"),
            }
            // Continue until the budget is spent, or this call has reached a range move.
            bytes < core.limits.apply_bytes && *moved <= before
        });
        if self.has_diverged {
            // The merge has passed the invalid record. Send nothing, so that W stays below it.
            return batches.iter_mut().for_each(Vec::clear);
        }
        if is_done && merge.at() < self.expected {
            fx.rare.push(Effect::Contradiction(Contradiction::Missing { after: merge.at() }));
        }
        core.want_turn_if(!is_done);
        if bytes > 0 || merge.at() > before {
            self.send_batches(core, before, wake_at, fx);
        }
    }

    /// Sends each core its batch of the records merged since position `before`. `wake_at` is the
    /// position of the last control record that all cores must apply promptly, if there is one.
    /// Even the cores without a batch are woken when W reaches it.
    fn send_batches(
        &mut self,
        core: &mut Core,
        before: Position,
        wake_at: Option<Position>,
        fx: &mut Effects,
    ) {
        let upto = self.merge.at();
        let has_records = |to: &CoreId| !self.batches[usize::from(to.0)].is_empty();
        if core.order.dispatch(core.all_cores().filter(has_records), upto) {
            core.wake_waiting(fx);
        }
        for (to, batch) in core.all_cores().zip(&mut self.batches) {
            if !batch.is_empty() {
                core.send(to, Message::Apply { records: std::mem::take(batch), upto }, fx);
            }
        }
        if let Some(at) = wake_at {
            core.send_to_all(|| Message::Wake { at }, fx);
        }
        if self.moved > before {
            // The merge has stopped at a range move, and needs a turn once W has reached it.
            core.send(core.id, Message::Wake { at: self.moved }, fx);
        }
    }

    /// Whether this follower has been waiting for the entries of a frontier for at least
    /// `Timeouts::lag_ms`.
    pub fn is_lagging(&self, core: &Core) -> bool {
        let Some((_, since_ms)) = &self.awaited else { return false };
        core.follows() && core.now_ms() >= since_ms + core.timeouts.lag_ms
    }

    /// Called after this member has stepped down, once all cores have rolled back to W. Restarts
    /// the merge at W, with each lane's entries after its cut in `cuts`. A cut may lag behind W, so
    /// the merge can receive records again that are already applied, and skips them.
    pub fn begin(&mut self, core: &Core, cuts: &[Cut]) {
        self.merge = Merge::new(core.position(), core.control.epoch.clone(), cuts);
        self.next_sub = 0;
        self.awaited = None;
        self.latest = None;
    }
}

/// Adds a write record to the batches of the cores that own its keys.
fn add_to_owners(
    core: &Core,
    batches: &mut [Vec<Records>],
    writes: Writes<'_>,
    location: &RecordLocation<'_>,
) {
    if writes.part.is_some_and(|part| part.is_last) {
        // All cores get the last part, which finishes the large revision: any of them may have
        // applied an earlier part.
        for batch in batches.iter_mut() {
            add(batch, location);
        }
    }
    for (key, _) in writes {
        let to = core.core_of(core.control.map.lane_of(key));
        add(&mut batches[usize::from(to.0)], location);
    }
}

/// Adds a record to a core's batch, unless it is already the last one there. Adjacent records of
/// one entry share a byte range.
fn add(batch: &mut Vec<Records>, (entry, bytes): &RecordLocation<'_>) {
    match batch.last_mut() {
        Some(last) if last.entry.as_ptr() == entry.as_ptr() && last.bytes.end >= bytes.start => {
            last.bytes.end = bytes.end;
        }
        _ => batch.push(Records { entry: Bytes::clone(entry), bytes: bytes.clone() }),
    }
}

/// Called on each core after this member has stepped down. Sends the coordinator the committed
/// entries after `cuts`, so that the records that were rolled back can be merged and applied again.
pub fn resend_committed(core: &mut Core, cuts: &[Cut], fx: &mut Effects) {
    for lane_index in 0..core.lanes.len() {
        let state = &core.lanes[lane_index];
        let lane = state.lane();
        let cut = cuts[usize::from(lane.0)];
        let mut entries = state.group.above(cut.index, usize::MAX).expect("still in memory");
        entries.retain(|entry| entry.index <= state.proposals.committed());
        core.send(CoreId(0), Message::Committed { lane, chunk: entries }, fx);
    }
}

/// While this member is following, sends a lane's newly committed entries to its coordinator. If
/// this member has won the lane and the entries include the barrier, reports that first.
pub fn send_committed(
    core: &mut Core,
    lane_index: usize,
    entries: Vec<CommittedEntry>,
    fx: &mut Effects,
) {
    let lane = core.lanes[lane_index].lane();
    let term = core.lanes[lane_index].group.term();
    report_opened(core, lane_index, term, &entries, fx);
    core.send(CoreId(0), Message::Committed { lane, chunk: entries }, fx);
}

/// Notifies the coordinator when a lane led by this member commits its barrier, the first entry of
/// its term.
fn report_opened(
    core: &mut Core,
    lane_index: usize,
    term: u64,
    entries: &[CommittedEntry],
    fx: &mut Effects,
) {
    let state = &mut core.lanes[lane_index];
    if !state.group.is_leader() || state.opened.term == term {
        return;
    }
    if let Some(first) = entries.iter().find(|entry| entry.term == term) {
        state.opened = Cut { index: first.index, term };
        let message = Message::Opened { lane: state.lane(), term, index: first.index };
        core.send(CoreId(0), message, fx);
    }
}
