//! Each core's side of following (R8): applies the records that the
//! [coordinator](super::follower) sends to it. A core without records holds nothing back and is
//! not woken.

use std::collections::VecDeque;

use cored_store::redo::{self, CHUNK_BYTES, RecordRef, Writes};
use cored_store::types::{Position, Revision};

use crate::engine::core::{Core, WaitAction};
use crate::engine::{message::epoch::Records, turn::Effects};
use crate::replay::CommittedState;

pub struct Applier {
    /// Batches of records, each with the position up to which it is complete.
    batches: VecDeque<(Vec<Records>, Position)>,
    /// The position of the last batch applied, until that is published.
    applied: Option<Position>,
    /// The W at which this member starts serving clients: that of the first frontier that covers
    /// everything it may have exposed before the restart.
    opens_at: Option<Position>,
    /// What this member's logs held at startup.
    pub recovered: CommittedState,
}

impl Applier {
    pub fn new(core: &mut Core, recovered: CommittedState) -> Applier {
        core.waiting.push(recovered.proven, WaitAction::Turn);
        Applier { batches: VecDeque::new(), applied: None, opens_at: None, recovered }
    }

    pub fn receive(&mut self, records: Vec<Records>, upto: Position) {
        self.batches.push_back((records, upto));
    }

    /// Applies the next batches, about `Limits::apply_bytes` of them, and advances W.
    pub fn apply(&mut self, core: &mut Core, fx: &mut Effects) {
        // The last turn has queued its events.
        self.publish(core, fx);
        let mut spent = 0;
        while spent < core.limits.apply_bytes
            && let Some((records, upto)) = self.batches.pop_front()
        {
            for Records { entry, bytes } in records {
                spent += bytes.len();
                for record in redo::records_in(&entry[bytes]) {
                    let RecordRef::Write { at, writes, .. } = record else {
                        unreachable!("control records are in the feed")
                    };
                    core.decoded += 1;
                    spent += if writes.is_last_part() { 0 } else { CHUNK_BYTES };
                    apply_writes(core, at.revision, writes);
                }
            }
            self.applied = Some(upto);
        }
        // Other cores must have the events in their queues before W passes them (R11).
        if core.outgoing.events.iter().all(|(to, _)| *to == core.id) {
            self.publish(core, fx);
        }
        core.want_turn_if(self.applied.is_some() || !self.batches.is_empty());
    }

    fn publish(&mut self, core: &Core, fx: &mut Effects) {
        if self.applied.take().is_some_and(|upto| core.order.apply(core.id, upto)) {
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
        core.order.note_part(core.now_ms());
        core.order.note_applying(at, core.now_ms() + core.limits.applying_ms);
    }
}
