//! Flags with which the coordinator and the sender of a checkpoint tell all cores which cuts and
//! entries to keep (R16), and with which the sender asks for a new checkpoint.

use std::sync::atomic::{
    AtomicBool, AtomicU64,
    Ordering::{Relaxed, SeqCst},
};

#[derive(Debug, Default)]
pub struct CheckpointSignals {
    /// Set while a checkpoint is being frozen. The lanes' cuts then do not advance with W, because
    /// the checkpoint needs the cuts at its own position.
    holds_cuts: AtomicBool,
    /// Set when another member needs a newer checkpoint.
    is_requested: AtomicBool,
    /// Until this time, another member may be copying this member's checkpoint or restarting from
    /// it.
    copied_until_ms: AtomicU64,
}

impl CheckpointSignals {
    /// Stops all lanes' cuts from advancing, or lets them advance again.
    ///
    /// A core loads W, then checks this flag, and advances its cuts to that W only if the flag is
    /// clear. A caller that first sets the flag and then loads W therefore knows that no cut is
    /// beyond the W that it has loaded.
    pub fn hold_cuts(&self, holds: bool) {
        self.holds_cuts.store(holds, SeqCst);
    }

    pub fn holds_cuts(&self) -> bool {
        self.holds_cuts.load(SeqCst)
    }

    /// Asks the coordinator for a new checkpoint.
    pub fn request(&self) {
        self.is_requested.store(true, SeqCst);
    }

    /// Whether a checkpoint was requested since the last call.
    pub fn take_request(&self) -> bool {
        self.is_requested.load(Relaxed) && self.is_requested.swap(false, SeqCst)
    }

    /// Asks all lanes to keep their entries after the checkpoint in memory until `until_ms`. A
    /// member that is copying the checkpoint needs them once it has restarted.
    pub fn keep_for_copy(&self, until_ms: u64) {
        self.copied_until_ms.fetch_max(until_ms, SeqCst);
    }

    /// Whether another member is copying a checkpoint or restarting from it.
    pub fn is_copied(&self, now_ms: u64) -> bool {
        now_ms < self.copied_until_ms.load(Relaxed)
    }
}
