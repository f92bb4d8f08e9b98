//! The coordinator's side of leadership confirmation: batches the requests of all cores into quorum
//! rounds.

use cored_store::types::CoreId;

use super::Message;
use crate::engine::{Core, Effects};

#[derive(Default)]
pub struct ConfirmationRounds {
    number: u64,
    /// The cores waiting for the current round and for the next, each with the sequence number that
    /// it needs confirmed.
    running: Vec<(CoreId, u64)>,
    waiting: Vec<(CoreId, u64)>,
}

impl ConfirmationRounds {
    /// Queues a core's requests up to `upto` for the next round.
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

    /// Handles a quorum's confirmation of the rounds up to `number`.
    pub fn ended(&mut self, core: &mut Core, number: u64, fx: &mut Effects) {
        if number >= self.number {
            for (to, upto) in std::mem::take(&mut self.running) {
                core.send(to, Message::Confirmed { upto }, fx);
            }
            core.want_turn();
        }
    }
}
