//! The store's total bytes in use, which is checked against the quota. Each core reports its
//! changes at the end of a turn.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

use cored_store::tenants::MeterTable;

use super::memory_use::MemoryUse;
use super::pins::Pins;

/// The member's use of space and memory, which all cores update and all connections read. Aligned
/// to 128 bytes because x86 fetches cache lines in pairs. No other data depends on these values, so
/// all accesses are relaxed.
#[repr(align(128))]
#[derive(Debug)]
pub struct Usage {
    bytes: AtomicI64,
    /// Negative if there is no quota.
    quota_bytes: AtomicI64,
    pub memory: MemoryUse,
    /// How much of its limits each user and prefix has used.
    pub meters: MeterTable,
    pub(super) pins: Arc<Pins>,
}

impl Default for Usage {
    fn default() -> Usage {
        Usage {
            bytes: 0.into(),
            quota_bytes: (-1).into(),
            memory: MemoryUse::default(),
            meters: MeterTable::default(),
            pins: Arc::default(),
        }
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

    /// Returns whether the store may grow by `bytes`. At the quota, this may revoke pins and allow
    /// an excess; see [`Pins::make_space`].
    pub fn make_space(&self, bytes: i64) -> bool {
        let wanted = self.bytes_in_use().saturating_add(bytes);
        self.pins.make_space(wanted, self.quota_bytes.load(Relaxed))
    }

    /// Whether the bytes in use exceed half of the quota. False if there is no quota.
    pub fn is_half_full(&self) -> bool {
        let bytes = self.bytes_in_use();
        let quota_bytes = self.quota_bytes.load(Relaxed);
        quota_bytes >= 0 && 2 * bytes > quota_bytes
    }

    /// Updates one core's bytes in use from its last reported value `before` to `now`.
    pub fn changed(&self, before: i64, now: i64) {
        if before != now {
            self.bytes.fetch_add(now - before, Relaxed);
        }
    }
}
