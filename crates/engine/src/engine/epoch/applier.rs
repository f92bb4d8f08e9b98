//! Each core's side of following (R8): applies the records that the [coordinator](super::follower)
//! sends to the core. A core without records does not hold back the watermark W, and is not woken.

use std::collections::VecDeque;

use cored_store::redo::{self, CHUNK_BYTES, RecordRef, Writes};
use cored_store::types::{Position, Revision};

use crate::engine::core::{Core, WaitAction};
use crate::engine::{message::epoch::Records, turn::Effects};
use crate::replay::CommittedState;

pub struct Applier {
    /// The batches that wait to be applied, each with a position. Once this core has applied a
    /// batch, it has applied all its records up to that position.
    batches: VecDeque<(Vec<Records>, Position)>,
    /// The position of the last applied batch, if it is not published yet. W can advance to it only
    /// once it is published.
    applied: Option<Position>,
    /// This core starts serving clients once W reaches this position (R15). It comes from the first
    /// frontier that covers everything that clients may have seen here before the restart.
    opens_at: Option<Position>,
    /// What this member's logs held at startup.
    pub recovered: CommittedState,
}

impl Applier {
    pub fn new(core: &mut Core, recovered: CommittedState) -> Applier {
        // Run a turn once W reaches `proven`, so that this core notices that it is restored: it
        // has applied everything that the logs prove to be committed.
        core.waiting.push(recovered.proven, WaitAction::Turn);
        Applier { batches: VecDeque::new(), applied: None, opens_at: None, recovered }
    }

    pub fn receive(&mut self, records: Vec<Records>, upto: Position) {
        self.batches.push_back((records, upto));
    }

    /// Applies the next batches, about `Limits::apply_bytes` of them, and advances W. Returns how
    /// many bytes that were.
    pub fn apply(&mut self, core: &mut Core, fx: &mut Effects) -> usize {
        // Publish the position that the last turn applied, now that its watch events have been sent
        // to the other cores.
        self.publish(core, fx);
        let mut spent_bytes = 0;
        while spent_bytes < core.limits.apply_bytes
            && let Some((records, upto)) = self.batches.pop_front()
        {
            for Records { entry, bytes } in records {
                spent_bytes += bytes.len();
                for record in redo::records_in(&entry[bytes]) {
                    let RecordRef::Write { at, writes, .. } = record else {
                        unreachable!("control records are in the feed")
                    };
                    core.decoded += 1;
                    if !writes.is_last_part() {
                        // Charge a full chunk for each non-final part, so that a large revision is
                        // spread over many turns.
                        spent_bytes += CHUNK_BYTES;
                    }
                    apply_writes(core, at.revision, writes);
                }
            }
            self.applied = Some(upto);
        }
        // W may pass a revision only once its watch events are queued at their cores (R11). Publish
        // now if no event is for another core, and otherwise in the next turn.
        if core.turn.outgoing.events.iter().all(|(to, _)| *to == core.id) {
            self.publish(core, fx);
        }
        core.want_turn_if(self.applied.is_some() || !self.batches.is_empty());
        spent_bytes
    }

    fn publish(&mut self, core: &Core, fx: &mut Effects) {
        let Some(upto) = self.applied.take() else { return };
        let must_wake = core.order.apply(core.id, upto);
        if must_wake {
            core.wake_waiting(fx);
        }
    }

    pub fn open_at(&mut self, core: &mut Core, at: Position) {
        self.opens_at = Some(at);
        core.waiting.push(at, WaitAction::Turn);
    }

    pub fn can_serve(&self, core: &Core) -> bool {
        self.opens_at.is_some_and(|at| at <= core.position())
    }
}

/// Applies the writes of revision `at` whose keys this core's shards own.
fn apply_writes(core: &mut Core, at: Revision, writes: Writes<'_>) {
    let Core { id, core_count, lanes, control, turn, .. } = core;
    let outgoing = &mut turn.outgoing;
    for (sub, (key, change)) in writes.numbered() {
        let lane = control.map.lane_of(key).0;
        // Lane k runs on core `k % core_count`, at index `k / core_count` of that core's lanes.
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
            for state in lanes.iter_mut() {
                state.shard.finish_large(at, outgoing);
            }
        }
        core.order.large_revision().note_part(core.now_ms());
        core.order.large_revision().note_applying(at, core.now_ms() + core.limits.applying_ms);
    }
}
