//! The store's total bytes in use, which is checked against the quota. Each core reports its
//! changes at the end of a turn.

use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

/// A counter that all cores update and all connections read. Aligned to 128 bytes because x86
/// fetches cache lines in pairs. No other data depends on it, so all accesses are relaxed.
#[repr(align(128))]
#[derive(Debug, Default)]
pub struct Usage(AtomicI64);

impl Usage {
    pub fn bytes_in_use(&self) -> i64 {
        self.0.load(Relaxed)
    }

    /// Updates one core's share from its last reported value `before` to `now`.
    pub fn changed(&self, before: i64, now: i64) {
        if before != now {
            self.0.fetch_add(now - before, Relaxed);
        }
    }
}
