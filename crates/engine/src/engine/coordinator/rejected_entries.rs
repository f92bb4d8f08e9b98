//! The coordinator's reaction to [entries that do not fit](crate::engine::epoch::admission) in this
//! member's memory. Usually they fit a moment later. If the watermark stays where it is instead:
//!
//! 1. The member counts as full, which tells the operator and the leader.
//! 2. It builds a checkpoint, which frees its new versions and its garbage.
//! 3. If the entries still do not fit, it copies the leader's checkpoint (R16). That holds only their
//!    result, so the deletion of a million keys takes little more memory than the keys did.
//!
//! Step 3 needs a leader that has applied the entries. If no quorum can take them, the member stays at
//! step 1 until its memory limit is raised.

use cored_store::types::Position;

use super::Coordinator;
use crate::engine::core::Core;
use crate::engine::peer_message::NeedsCheckpoint;
use crate::engine::turn::{BackgroundWork, Effects};
use crate::order::RejectedEntry;

/// The member has stalled once it has rejected entries for this long at one watermark.
const STALLED_MS: u64 = 2_000;

/// A leader resends entries with every heartbeat. After this many election timeouts without a
/// rejection, it no longer has any that do not fit.
const QUIET_ELECTIONS: u64 = 5;

/// A series of rejections between which the watermark has not moved.
pub struct Rejections {
    watermark: Position,
    first_ms: u64,
    last_ms: u64,
}

impl Coordinator {
    /// Takes the steps in the module documentation. Called on every tick.
    pub fn check_rejected_entries(&mut self, core: &Core, fx: &mut Effects) {
        let now_ms = core.now_ms();
        let watermark = core.position();
        let quiet_ms = QUIET_ELECTIONS * core.timeouts.election_ms;
        self.rejections.take_if(|it| it.watermark != watermark || now_ms >= it.last_ms + quiet_ms);
        let rejected = core.order.usage().memory.take_rejected_entry();
        if rejected.is_some() {
            let first_ms = self.rejections.as_ref().map_or(now_ms, |it| it.first_ms);
            self.rejections = Some(Rejections { watermark, first_ms, last_ms: now_ms });
        }
        let has_stalled =
            self.rejections.as_ref().is_some_and(|it| it.last_ms >= it.first_ms + STALLED_MS);
        self.checkpoint.set_lacks_headroom(has_stalled);
        if has_stalled
            && let Some(entry) = rejected
            && self.needs_copy(&entry)
        {
            let (member, _) = entry.sender;
            let behind = NeedsCheckpoint { member, lane: entry.lane, kept: entry.index };
            fx.start(BackgroundWork::CatchUp(behind));
        }
    }

    /// Whether `entry` will never fit, and its sender can offer a checkpoint that contains it.
    fn needs_copy(&self, entry: &RejectedEntry) -> bool {
        let (member, term) = entry.sender;
        let Some((epoch, watermark)) = self.follower.frontier_of(member) else { return false };
        let is_applied = epoch == term && (epoch, watermark) >= entry.end;
        is_applied
            && !self.checkpoint.can_free_memory()
            && entry.needed_bytes > self.checkpoint.policy().headroom_bytes()
    }
}
