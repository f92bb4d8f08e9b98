//! Applies the committed records of all lanes in the order of their positions (R8): on a follower,
//! after a restart, and on a new leader before it starts its epoch.
//!
//! A gap-free run of committed records can never become void. A follower nevertheless applies it
//! only as far as a leader's W is known to be, so that a later read on the leader cannot return
//! older data (R4). It learns that from the leader's *frontier* and from epoch records.

use std::sync::Arc;

use cored_store::redo::{CHUNK_BYTES, Control, Record, RecordRef, Writes, part_in};
use cored_store::types::{CoreId, LaneId, Position, Revision};

use crate::engine::core::{Core, LaneState, WaitAction};
use crate::engine::message::epoch::Message;
use crate::engine::{peer_message::Frontier, turn::Effects};
use crate::lane::{CommittedEntry, Contradiction, Cut};
use crate::replay::{CommittedState, Merge, OutOfOrder};

/// A member that has been waiting this long for the leader's entries should not be elected.
const LAG_THRESHOLD_MS: u64 = 1000;

/// A core's follower state.
pub struct Follower {
    /// Committed records that are not applied yet.
    merge: Merge,
    /// Records up to this position may be applied.
    upto: Position,
    /// Records up to this position were applied when this turn started.
    applied: Position,
    /// The latest range move. Later records need the new range map, so they wait until W has
    /// reached it (R10).
    moved: Position,
    /// A frontier whose entries this core has not received yet, and when it arrived.
    awaited: Option<(Frontier, u64)>,
    /// The entries received so far must contain every position up to this one.
    expected: Position,
    /// The W at which this member starts serving clients: that of the first frontier that covers
    /// everything it may have exposed before the restart.
    opens_at: Option<Position>,
    /// What this member's logs held at startup.
    pub recovered: CommittedState,
    /// When this core last received or applied a part of a large revision.
    last_part_ms: u64,
}

impl Follower {
    pub fn new(merge: Merge, recovered: CommittedState) -> Follower {
        let at = merge.at();
        Follower {
            merge,
            upto: recovered.proven,
            applied: at,
            moved: at,
            awaited: None,
            expected: at,
            opens_at: None,
            recovered,
            last_part_ms: 0,
        }
    }

    pub fn merge(&self) -> &Merge {
        &self.merge
    }

    /// When a large revision last made progress on this core, or 0 if never. Requests waiting
    /// behind it do not time out.
    pub fn last_part_ms(&self) -> u64 {
        self.last_part_ms
    }

    /// Records the applied position at the start of a turn. Events up to it are already queued on
    /// all watching cores, so W may advance to it (R11).
    pub fn begin_turn(&mut self) {
        self.applied = self.merge.at();
    }

    pub fn receive(
        &mut self,
        core: &mut Core,
        lane: LaneId,
        chunk: &[CommittedEntry],
        fx: &mut Effects,
    ) {
        assert!(core.follows(), "only followers broadcast committed entries");
        if chunk.iter().any(|entry| part_in(&entry.data).is_some()) {
            self.last_part_ms = core.now_ms();
        }
        let known = self.merge.last_epoch().number;
        if let Err(OutOfOrder { epoch, last }) = self.merge.push(lane, chunk) {
            fx.contradiction = Some(Contradiction::Epoch { epoch, last });
        }
        let epoch = self.merge.last_epoch();
        if epoch.number > known {
            // Earlier leaders can confirm no more reads, and this epoch's leader starts here.
            self.upto = self.upto.max(epoch.resume.next_control());
        }
        core.want_turn();
    }

    /// Receives a frontier. It may be delayed, or from an earlier epoch.
    pub fn receive_frontier(&mut self, core: &mut Core, frontier: Frontier) {
        for state in &mut core.lanes {
            let lane = usize::from(state.lane().0);
            state.group.commit_to(frontier.epoch, frontier.commits[lane]);
            state.replicated_index = frontier.replicated[lane];
        }
        self.upto = self.upto.max(frontier.at);
        if (frontier.epoch, frontier.at) >= self.recovered.exposed {
            self.opens_at.get_or_insert(frontier.at);
        }
        self.awaited.get_or_insert((frontier, core.now_ms()));
        core.want_turn();
    }

    /// Applies the next records, about `Limits::apply_bytes` of them.
    pub fn apply_committed(&mut self, core: &mut Core, fx: &mut Effects) {
        let Follower { merge, moved, last_part_ms, .. } = self;
        if let Some((frontier, _)) = self.awaited.take_if(|(it, _)| merge.has_received(&it.commits))
        {
            self.expected = self.expected.max(frontier.at);
        }
        let is_moving =
            core.position() < *moved || core.lanes.iter().any(LaneState::is_waiting_for_keys);
        if !core.follows() || is_moving {
            return;
        }
        let (before, mut bytes) = (merge.at(), 0);
        let is_done = merge.step(self.upto, |record| {
            match record {
                RecordRef::Write { at, ends, writes } => {
                    apply_writes(core, at.revision, writes);
                    bytes +=
                        writes.len_bytes().max(if writes.is_last_part() { 0 } else { CHUNK_BYTES });
                    if writes.part.is_some() {
                        *last_part_ms = core.now_ms();
                    }
                    ends.into_iter()
                        .for_each(|it| core.append_control(at, Control::Revoke(vec![it])));
                }
                RecordRef::Other(Record::Control { at, control }) => {
                    bytes += size_of::<Control>();
                    let is_move = matches!(control, Control::Move { .. });
                    // Leases matter only to the leader, so they need not wake this core.
                    if !matches!(
                        control,
                        Control::Grant { .. } | Control::Remaining(_) | Control::Revoke(_)
                    ) {
                        core.waiting.push(at, WaitAction::Turn);
                    }
                    core.append_control(at, control);
                    if is_move {
                        *moved = at;
                        return false;
                    }
                }
                RecordRef::Other(_) => unreachable!("it has no position"),
            }
            bytes < core.limits.apply_bytes
        });
        if is_done && merge.at() < self.expected {
            fx.contradiction = Some(Contradiction::Missing { after: merge.at() });
        }
        core.want_turn_if(!is_done || merge.at() > before);
    }

    /// Whether this member is missing entries, in any lane, that the leader committed a while ago.
    pub fn is_lagging(&self, core: &Core) -> bool {
        let awaited = self.awaited.as_ref().filter(|_| core.follows());
        awaited.is_some_and(|(_, since_ms)| core.now_ms() >= since_ms + LAG_THRESHOLD_MS)
    }

    /// Advances W to what all cores have applied.
    pub fn publish(&self, core: &Core) {
        core.order.apply(core.id, self.applied);
    }

    pub fn can_serve(&self, core: &Core) -> bool {
        self.opens_at.is_some_and(|at| at <= core.position())
    }

    /// Starts following again, once all cores have left the last epoch and removed everything above
    /// W. `cuts` are at or below those of W.
    pub fn begin(&mut self, core: &mut Core, cuts: &[Cut], fx: &mut Effects) {
        self.merge = Merge::new(core.position(), core.control.epoch.clone(), cuts);
        self.awaited = None;
        for place in 0..core.lanes.len() {
            let state = &core.lanes[place];
            let (lane, cut) = (state.lane(), cuts[usize::from(state.lane().0)]);
            let mut entries = state.group.above(cut.index, usize::MAX).expect("still in memory");
            entries.retain(|entry| entry.index <= state.proposals.committed());
            send_chunk(core, lane, &entries.into(), fx);
        }
    }
}

/// Applies the writes of revision `at` whose keys this core's shards own.
fn apply_writes(core: &mut Core, at: Revision, writes: Writes<'_>) {
    let Core { id, core_count, lanes, control, outgoing, .. } = core;
    for (sub, (key, change)) in writes.numbered() {
        let lane = control.map.lane_of(key).0;
        if lane % *core_count == id.0 {
            let shard = &mut lanes[usize::from(lane / *core_count)].shard;
            match writes.part {
                None => shard.apply_ref((at, sub), key, change, outgoing),
                Some(_) => shard.apply_large((at, sub), key, change),
            }
        }
    }
    if let Some(part) = writes.part {
        if part.is_last {
            lanes.iter_mut().for_each(|state| state.shard.finish_large(at, outgoing));
        }
        core.order.note_applying(at, core.now_ms() + core.limits.applying_ms);
    }
}

/// Broadcasts a lane's committed entries to all cores of a follower.
pub fn send_committed(
    core: &mut Core,
    lane_index: usize,
    entries: Vec<CommittedEntry>,
    fx: &mut Effects,
) {
    let (lane, term) = (core.lanes[lane_index].lane(), core.lanes[lane_index].group.term());
    let chunk = entries.into();
    send_chunk(core, lane, &chunk, fx);
    report_opened(core, lane_index, term, &chunk, fx);
}

fn send_chunk(core: &mut Core, lane: LaneId, chunk: &Arc<[CommittedEntry]>, fx: &mut Effects) {
    core.send_to_all(|| Message::Committed { lane, chunk: Arc::clone(chunk) }, fx);
}

/// Notifies the coordinator when a lane led by this member commits the first entry of its term.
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
