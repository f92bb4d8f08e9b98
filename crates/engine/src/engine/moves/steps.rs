//! The steps of a range move on the old and new owners' cores.

use cored_store::types::{CoreId, LaneId};

use crate::engine::core::Core;
use crate::engine::core::lane::MoveRole;
use crate::engine::message::moves::{Message, RangeMove};
use crate::engine::{message, turn::Effects};
use crate::shard::MoveChunk;

impl Core {
    /// Called when this core has applied a move to its range map.
    pub fn range_moved(&mut self, range_move: &RangeMove) {
        for state in &mut self.lanes {
            let lane = state.lane();
            state.shard.own(self.control.map.of_lane(lane).collect());
            if lane == range_move.to {
                state.moving = Some(MoveRole::Receiving(range_move.clone()));
            }
        }
    }

    /// Sends the next chunk, of about `chunk_bytes`, of the range that is moving away from this
    /// core, if any.
    pub fn send_chunk(&mut self, chunk_bytes: usize, fx: &mut Effects) {
        let Some(state) = self.lanes.active_mut().find(|state| state.is_sending()) else { return };
        let Some(MoveRole::Sending(RangeMove { range, to, .. })) = &state.moving else { return };
        let to = *to;
        let (chunk, last) = state.shard.export(range, chunk_bytes);
        if last {
            state.moving = None;
        }
        self.want_turn_if(!last);
        self.send(self.core_of(to), Message::Chunk { to, chunk, last }, fx);
    }

    /// Imports a chunk of a range. After the last one, returns the messages that were waiting for
    /// the range, each with its sender. The caller must handle them.
    pub fn receive_chunk(
        &mut self,
        to: LaneId,
        chunk: MoveChunk,
        last: bool,
        fx: &mut Effects,
    ) -> Vec<(CoreId, message::Message)> {
        let state = self.lane(to);
        assert!(state.is_waiting_for_keys(), "keys arrived before their move was applied");
        state.shard.import(chunk);
        if !last {
            return Vec::new();
        }
        state.moving = None;
        let waiting = std::mem::take(&mut state.awaiting_keys);
        self.want_turn();
        self.send(CoreId(0), Message::Arrived, fx);
        waiting
    }
}
