//! A round of requests to all members shows which of them are running now, before a membership
//! change makes the quorum depend on them (R14). An earlier response proves nothing: its sender may
//! have stopped since.

use cored_store::redo::Control;

use crate::engine::core::Core;

/// A member responds by acknowledging an entry of lane 0 that was logged after the round began. Raft
/// resends that entry if it is lost, and a member that lags or cannot write does not count.
#[derive(Clone, Copy)]
pub struct Round {
    /// The first such entry.
    index: u64,
    expires_ms: u64,
}

impl Round {
    /// Must be called on the leader's coordinator.
    pub fn begin(core: &mut Core) -> Round {
        let index = core.lanes[0].group.last_index() + 1;
        core.log_control(Control::NoOp);
        Round { index, expires_ms: core.now_ms() + core.timeouts.round_ms }
    }

    pub fn has_responded(self, core: &Core, member: u64) -> bool {
        member == core.members.id || core.lanes[0].group.matched(member) >= self.index
    }

    pub fn has_expired(self, core: &Core) -> bool {
        core.now_ms() >= self.expires_ms
    }
}
