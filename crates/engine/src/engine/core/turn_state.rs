//! The current turn's time and watermark, and whether another turn must follow.

use cored_store::types::Revision;

/// Invariants:
/// - The time and the watermark never decrease.
/// - The watermark is constant during a turn.
/// - A request for another turn stands until that turn begins.
pub struct TurnState {
    now_ms: u64,
    /// The watermark's revision at the start of this turn. Watchers get events up to it (R11).
    watermark: Revision,
    wants_another: bool,
}

impl TurnState {
    /// The state before the first turn, which is due without any input.
    pub const INITIAL: TurnState =
        TurnState { now_ms: 0, watermark: Revision::ZERO, wants_another: true };

    pub fn begin(&mut self, watermark: Revision) {
        debug_assert!(watermark >= self.watermark, "the watermark has decreased");
        self.watermark = watermark;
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
