//! Counts what a connection is sending, by the timeout that applies.

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct InFlight {
    pub responses: usize,
    /// These and watch events may stall for longer.
    pub backups: usize,
}

impl InFlight {
    pub const NOTHING: InFlight = InFlight { responses: 0, backups: 0 };

    pub fn of(&mut self, may_stall: bool) -> &mut usize {
        if may_stall { &mut self.backups } else { &mut self.responses }
    }
}
