//! The state of the current turn: its time, watermark, budget and events, and whether another turn
//! must follow.

use cored_store::limits::Limits;
use cored_store::types::Revision;

use super::work::TurnMeter;
use crate::shard::OutgoingEvents;

/// Invariants:
/// - The time and the watermark never decrease.
/// - The watermark is constant during a turn.
/// - A request for another turn stands until that turn begins.
pub struct TurnState {
    now_ms: u64,
    /// The watermark's revision at the start of this turn. Watchers get events up to it (R11).
    watermark: Revision,
    pub meter: TurnMeter,
    /// This turn's events, for the cores whose clients watch the keys.
    pub outgoing: OutgoingEvents,
    wants_another: bool,
}

impl TurnState {
    /// The state before the first turn, which is due without any input.
    pub fn new(limits: &Limits) -> TurnState {
        TurnState {
            now_ms: 0,
            watermark: Revision::ZERO,
            meter: TurnMeter::new(limits),
            outgoing: OutgoingEvents::default(),
            wants_another: true,
        }
    }

    pub fn begin(&mut self, watermark: Revision) {
        debug_assert!(watermark >= self.watermark, "the watermark has decreased");
        self.watermark = watermark;
        self.meter.begin_turn();
        self.outgoing.begin_turn();
        self.wants_another = false;
    }

    pub fn watermark(&self) -> Revision {
        self.watermark
    }

    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    pub fn advance_time(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
    }

    pub fn request_another(&mut self) {
        self.wants_another = true;
    }

    pub fn wants_another(&self) -> bool {
        self.wants_another
    }
}
