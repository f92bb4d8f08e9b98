//! Incremental removal of old versions after a compaction. The shards decide which versions are
//! garbage.
//!
//! A read that lasts several turns pins its revision in `Pins`, which all cores share. Garbage
//! that is visible at a pinned revision stays until the pin is released or revoked.

use cored_store::types::CoreId;

use crate::engine::core::{Core, LaneState};
use crate::engine::message::control::Message;
use crate::engine::turn::Effects;

/// Approximate number of versions checked per shard and turn; see
/// [`Shard::collect`](crate::shard::Shard::collect).
const COLLECT_BUDGET: usize = 512;

pub struct GarbageCollection {
    /// Whether there may be garbage.
    pub is_due: bool,
    /// Whether a pin has limited the latest pass. The next tick then schedules another pass.
    is_pinned: bool,
    /// The value last passed to `Pins::set_behind`: whether this core keeps garbage for pinned
    /// reads, or has only estimated some. Meanwhile the store may exceed its quota. The flag is cleared
    /// only on the tick after that, so that the quota's count of bytes in use has dropped first.
    is_behind: bool,
    /// The number of versions removed since startup.
    pub collected: u64,
}

impl GarbageCollection {
    pub fn new(is_due: bool) -> GarbageCollection {
        GarbageCollection { is_due, is_pinned: false, is_behind: false, collected: 0 }
    }

    /// Schedules another pass if pinned reads held garbage back. Once all such garbage is gone,
    /// reports that to `Pins`.
    pub fn tick(&mut self, core: &Core) {
        self.is_due |= core.lanes.iter().any(has_unmeasured_garbage);
        if !self.is_pinned && !self.is_due && self.is_behind {
            self.is_behind = false;
            core.order.pins().set_behind(false);
        }
        if self.is_pinned {
            self.is_pinned = false;
            self.is_due = true;
        }
    }

    /// Schedules a pass if a swap or a range move has brought blocks whose garbage is only estimated.
    /// Returns whether a pass is due.
    #[inline]
    pub fn update_due(&mut self, core: &Core) -> bool {
        // Both events make the lane active. A tick catches one that follows this call in its turn.
        self.is_due |= core.lanes.active().any(has_unmeasured_garbage);
        self.is_due
    }

    /// Removes some garbage from each shard, and notifies the coordinator when none is left.
    /// Versions that pinned reads still need stay until a later tick, and do not delay the
    /// notification.
    pub fn collect(&mut self, core: &mut Core, fx: &mut Effects) {
        if !self.is_due {
            return;
        }
        let wanted = core.control.compacted;
        let upto = core.order.pins().limit_collection(wanted);
        self.is_pinned = upto < wanted;
        self.is_due = false;
        for state in &mut core.lanes {
            let before = state.shard.store().versions();
            self.is_due |= state.shard.collect(upto, COLLECT_BUDGET);
            self.collected += (before - state.shard.store().versions()) as u64;
        }
        if !self.is_behind && (self.is_pinned || core.lanes.iter().any(has_unmeasured_garbage)) {
            self.is_behind = true;
            core.order.pins().set_behind(true);
        }
        if !self.is_due {
            core.send(CoreId(0), Message::Collected { upto: wanted }, fx);
        }
        core.want_turn_if(self.is_due);
    }
}

fn has_unmeasured_garbage(state: &LaneState) -> bool {
    state.shard.store().has_unmeasured_garbage()
}
