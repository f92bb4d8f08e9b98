//! On the core of lane 0: asks the other members for the confirmations that all cores wait for.

use super::Message;
use crate::engine::{Core, Effects};
use crate::keys::CoreId;

/// See the module's documentation.
#[derive(Default)]
pub struct ConfirmationRounds {
    number: u64,
    /// The cores that wait for the current round, and for the next one. Each needs a confirmation
    /// for its requests up to a number.
    running: Vec<(CoreId, u64)>,
    waiting: Vec<(CoreId, u64)>,
}

impl ConfirmationRounds {
    /// A core needs a confirmation for its requests up to number `upto`.
    pub fn ask(&mut self, core: &mut Core, from: CoreId, upto: u64) {
        self.waiting.push((from, upto));
        core.want_turn();
    }

    /// Begins the next round, if a core waits for one and none is running.
    pub fn begin(&mut self, core: &mut Core) {
        if self.running.is_empty() && !self.waiting.is_empty() {
            self.running = std::mem::take(&mut self.waiting);
            self.number += 1;
            core.lanes[0].group.confirm(self.number);
        }
    }

    /// A quorum has confirmed the rounds up to `number`.
    pub fn ended(&mut self, core: &mut Core, number: u64, fx: &mut Effects) {
        if number >= self.number {
            for (to, upto) in std::mem::take(&mut self.running) {
                core.send(to, Message::Confirmed { upto }, fx);
            }
            core.want_turn();
        }
    }
}
