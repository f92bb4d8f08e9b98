//! The steps of a range move on the old and new owners' cores.

use cored_store::types::{CoreId, LaneId};

use crate::engine::core::Core;
use crate::engine::message::moves::{Message, RangeMove};
use crate::engine::{message, turn::Effects};
use crate::shard::MovedKeys;

impl Core {
    /// Called when this core has applied a move to its range map.
    pub fn range_moved(&mut self, range_move: &RangeMove) {
        if self.core_of(range_move.to) == self.id {
            let earlier = self.lane(range_move.to).arriving.replace(range_move.range.clone());
            assert!(earlier.is_none(), "a range moved during the hand-over of another");
        }
    }

    /// Sends a range to its new owner. All its versions are committed, because they precede the
    /// move's record.
    pub fn hand_over(&mut self, &RangeMove { ref range, from, to }: &RangeMove, fx: &mut Effects) {
        let owned = self.control.map.of_lane(from).collect();
        let at = self.revision();
        let keys = self.lane(from).shard.export(range, at, owned);
        self.publish_sealed_layers();
        self.want_turn();
        self.send(self.core_of(to), Message::Keys { to, keys }, fx);
    }

    /// Takes over a range. Returns the messages that were waiting for it, each with its sender. The
    /// caller must handle them.
    pub fn receive_keys(
        &mut self,
        to: LaneId,
        keys: MovedKeys,
        fx: &mut Effects,
    ) -> Vec<(CoreId, message::Message)> {
        let owned = self.control.map.of_lane(to).collect();
        let state = self.lane(to);
        state.arriving.take().expect("keys arrive after their move was applied");
        state.shard.import(keys, owned);
        let waiting = std::mem::take(&mut state.awaiting_keys);
        self.publish_sealed_layers();
        self.want_turn();
        self.send(CoreId(0), Message::Arrived, fx);
        waiting
    }

    /// Does a step of [`Shard::update_indexes`](crate::shard::Shard::update_indexes) in one shard,
    /// and requests another turn to continue.
    pub fn update_indexes(&mut self) {
        let due = self.lanes.active_mut().find(|state| state.shard.has_index_updates());
        let Some(state) = due else { return };
        state.shard.update_indexes();
        self.want_turn();
    }
}
