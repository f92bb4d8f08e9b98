//! The steps of a range move on the old and new owners' cores.

use cored_store::types::CoreId;

use crate::engine::core::lane::MoveRole;
use crate::engine::core::{Core, WaitAction};
use crate::engine::message::moves::{Message, RangeMove};
use crate::engine::{message, turn::Effects};
use crate::shard::MoveChunk;

impl Core {
    /// Reports to the coordinator once all writes in a latched range are committed.
    pub fn settle(&mut self, range_move: &RangeMove) {
        let at = self.lane(range_move.from).shard.highest();
        self.waiting.push(at, WaitAction::Settled);
    }

    /// Called when a new range map takes effect on this core. If it belongs to a move, starts
    /// sending the keys.
    pub fn map_changed(&mut self, range_move: Option<RangeMove>, fx: &mut Effects) {
        self.own_ranges();
        if let Some(range_move) = range_move {
            if self.core_of(range_move.from) == self.id {
                self.lane(range_move.from).moving = Some(MoveRole::Sending(range_move.clone()));
                self.want_turn();
            }
            if self.core_of(range_move.to) == self.id {
                let state = self.lane(range_move.to);
                // The last chunk may have arrived before the map. The move finishes when both are
                // here.
                if state.arrived.take() == Some(range_move.op) {
                    self.send(CoreId(0), Message::Arrived { op: range_move.op }, fx);
                } else {
                    state.moving = Some(MoveRole::Receiving(range_move));
                }
            }
        }
        self.release_awaiting_map();
    }

    /// Updates each local shard's owned ranges from the range map.
    fn own_ranges(&mut self) {
        for state in &mut self.lanes {
            let lane = state.lane();
            state.shard.own(self.control.map.of_lane(lane).collect());
        }
    }

    /// Sends the next chunk, of about `chunk_bytes`, of each range that is moving away from this
    /// core.
    pub fn send_chunks(&mut self, chunk_bytes: usize, fx: &mut Effects) {
        for lane_index in 0..self.lanes.len() {
            let state = &mut self.lanes[lane_index];
            let Some(MoveRole::Sending(range_move)) = &state.moving else { continue };
            let range_move = range_move.clone();
            let (moving, last) = state.shard.export(&range_move.range, chunk_bytes);
            if last {
                state.moving = None;
            } else {
                self.want_turn();
            }
            let to = self.core_of(range_move.to);
            self.send(to, Message::Chunk { range_move, moving, last }, fx);
        }
    }

    /// Imports a chunk of a range. After the last one, returns the messages that were waiting for
    /// it.
    pub fn receive_chunk(
        &mut self,
        range_move: RangeMove,
        moving: MoveChunk,
        last: bool,
        fx: &mut Effects,
    ) -> Vec<(CoreId, message::Message)> {
        let state = self.lane(range_move.to);
        state.shard.import(moving);
        if !last {
            return Vec::new();
        }
        if !state.is_waiting_for_keys() {
            state.arrived = Some(range_move.op);
            return Vec::new();
        }
        state.moving = None;
        let waiting = std::mem::take(&mut state.awaiting_keys);
        self.send(CoreId(0), Message::Arrived { op: range_move.op }, fx);
        waiting
    }
}
