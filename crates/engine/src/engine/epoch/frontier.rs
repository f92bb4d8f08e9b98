//! Sends followers the *frontier*: the leader's watermark W and each lane's commit index, which
//! tell them how far they may apply entries (R8). The frontier also says how far each lane is
//! replicated to all followers. Runs on the leader's coordinator.

use cored_store::types::Position;

use crate::engine::peer_message::{Frontier, PeerMessage};
use crate::engine::{core::Core, turn::Effects};

#[derive(Default)]
pub struct FrontierSender {
    /// The position in the last frontier that was sent.
    at: Position,
    /// Whether to send a frontier even if W has not advanced.
    must_resend: bool,
}

impl FrontierSender {
    /// The position that W must reach before a new frontier is due: the lowest one above the last
    /// frontier. `None` unless this member leads and has followers.
    pub fn awaits(&self, core: &Core) -> Option<Position> {
        if !core.is_leading() || core.members.is_alone {
            return None;
        }
        Some(self.at.next_control())
    }

    /// Called on every Raft tick. Makes this turn send a frontier even if W has not advanced, in
    /// case the last one was lost.
    pub fn repeat(&mut self) {
        self.must_resend = true;
    }

    /// Sends a frontier if W has advanced or a resend is due.
    pub fn send(&mut self, core: &Core, fx: &mut Effects) {
        let Some(next) = self.awaits(core) else { return };
        // Load W before the commit indexes, so that they cover everything up to W.
        let at = core.order.position();
        if at < next && !self.must_resend {
            return;
        }
        *self = FrontierSender { at, must_resend: false };
        let commits = core.order.lanes().committed();
        let replicated = core.order.lanes().replicated();
        let frontier = Frontier { epoch: core.epoch(), at, commits, replicated };
        for to in core.members.others() {
            fx.peers.push((to, PeerMessage::Frontier(frontier.clone())));
        }
    }
}
