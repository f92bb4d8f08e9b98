//! Removes old versions after a compaction, in small steps. The shards know which versions are
//! garbage.

use super::Message;
use crate::engine::{Core, Effects};
use crate::keys::CoreId;

/// About how many versions one turn checks in each shard; see
/// [`Shard::collect`](crate::shard::Shard::collect).
const COLLECT_BUDGET: usize = 512;

/// The progress of garbage collection in the shards of this core.
pub struct GarbageCollection {
    /// Whether there may be garbage.
    pub is_due: bool,
    /// Whether some garbage was not removed, because long reads still need it.
    is_read: bool,
    /// Number of versions that were removed.
    pub collected: u64,
}

impl GarbageCollection {
    pub fn new(is_due: bool) -> GarbageCollection {
        GarbageCollection { is_due, is_read: false, collected: 0 }
    }

    /// Checks again for garbage that long reads needed.
    pub fn tick(&mut self) {
        self.is_due |= std::mem::take(&mut self.is_read);
    }

    /// Removes some garbage in each shard, and reports to the coordinator when there is no more.
    /// Versions that long reads still need stay until a later tick. The report does not wait for
    /// these.
    pub fn collect(&mut self, core: &mut Core, fx: &mut Effects) {
        if !self.is_due {
            return;
        }
        let wanted = core.control.compacted.min(core.order.watermark());
        let upto = core.order.pins().limit_collection(wanted);
        self.is_read = upto < wanted;
        self.is_due = false;
        for state in &mut core.lanes {
            if state.is_sending() {
                // The oldest versions of a key may have moved to another shard already. If the
                // tombstone of the key was removed here, they would be visible again there.
                self.is_due = true;
                continue;
            }
            let before = state.shard.store().versions();
            self.is_due |= state.shard.collect(upto, COLLECT_BUDGET);
            self.collected += (before - state.shard.store().versions()) as u64;
        }
        if !self.is_due {
            core.send(CoreId(0), Message::Collected { upto: wanted }, fx);
        }
        core.want_turn_if(self.is_due);
    }
}
