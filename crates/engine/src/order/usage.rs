//! The store's total bytes in use, which is checked against the quota. Each core reports its
//! changes at the end of a turn.

use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use cored_store::tenants::MeterTable;

/// A counter that all cores update and all connections read. Aligned to 128 bytes because x86
/// fetches cache lines in pairs. No other data depends on it, so all accesses are relaxed.
#[repr(align(128))]
#[derive(Debug)]
pub struct Usage {
    bytes: AtomicI64,
    /// Negative if there is no quota.
    quota_bytes: AtomicI64,
    /// The use of the limits per user and prefix.
    pub meters: MeterTable,
}

impl Default for Usage {
    fn default() -> Usage {
        Usage { bytes: 0.into(), quota_bytes: (-1).into(), meters: MeterTable::default() }
    }
}

impl Usage {
    pub fn bytes_in_use(&self) -> i64 {
        self.bytes.load(Relaxed)
    }

    /// Sets `--quota-backend-bytes`, which is negative for no quota.
    pub fn set_quota(&self, bytes: i64) {
        self.quota_bytes.store(bytes, Relaxed);
    }

    /// A write must be smaller than this to fit within the quota.
    pub fn free_bytes(&self) -> i64 {
        match self.quota_bytes.load(Relaxed) {
            ..0 => i64::MAX,
            quota_bytes => quota_bytes.saturating_sub(self.bytes_in_use()),
        }
    }

    /// Updates one core's share from its last reported value `before` to `now`.
    pub fn changed(&self, before: i64, now: i64) {
        if before != now {
            self.bytes.fetch_add(now - before, Relaxed);
        }
    }
}
