//! Leadership confirmation for linearizable reads (R4), like Raft's ReadIndex.
//!
//! A deposed leader may not know yet that it was replaced, so its reply to a request that wrote
//! nothing could be stale. Such a reply is held until a quorum confirms this member's leadership.
//! The confirmation is requested after the request arrives, and one round covers all pending
//! requests. A single-member cluster needs no confirmation.
//!
//! ```text
//! who         does                    meaning
//! each core   Confirm ─▶ core 0       "confirm my requests up to this sequence number"
//! core 0      starts a round          asks the other members once, on behalf of all cores
//! core 0      Confirmed ─▶ each core  a quorum has responded; the core releases those replies
//! ```
//!
//! This module is core 0's side, which runs one round at a time. Each core holds its replies in
//! `core::pending`.

use cored_store::types::CoreId;

use crate::engine::message::confirmation::Message;
use crate::engine::{core::Core, turn::Effects};

/// Invariant: a request never joins the round in flight, because the quorum may have responded to
/// that round before the request arrived.
#[derive(Default)]
pub struct ConfirmationRounds {
    /// The number of the latest round.
    number: u64,
    /// The cores that the round in flight will confirm, each with the sequence number that it asked
    /// for. Empty if no round is in flight.
    running: Vec<(CoreId, u64)>,
    /// Like `running`, for the next round.
    waiting: Vec<(CoreId, u64)>,
}

impl ConfirmationRounds {
    /// Queues the requests of core `from`, up to the sequence number `upto`, for the next round.
    pub fn request(&mut self, core: &mut Core, from: CoreId, upto: u64) {
        self.waiting.push((from, upto));
        core.want_turn();
    }

    /// Starts the next round if one is needed and none is in flight.
    pub fn begin(&mut self, core: &mut Core) {
        if self.running.is_empty() && !self.waiting.is_empty() {
            self.running = std::mem::take(&mut self.waiting);
            self.number += 1;
            core.lanes[0].group.confirm(self.number);
        }
    }

    /// Called when a quorum has confirmed the round `number`. Raft reports each round only once, and
    /// ignores late responses to it.
    pub fn ended(&mut self, core: &mut Core, number: u64, fx: &mut Effects) {
        for (to, upto) in std::mem::take(&mut self.running) {
            assert_eq!(number, self.number, "only the round in flight can end");
            core.send(to, Message::Confirmed { upto }, fx);
        }
        core.want_turn();
    }
}
