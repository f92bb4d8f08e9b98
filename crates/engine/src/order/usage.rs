//! The store's total bytes in use, which is checked against the quota. Each core reports its
//! changes at the end of a turn.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};

use cored_store::tenants::MeterTable;

use super::pins::Pins;

/// A counter that all cores update and all connections read. Aligned to 128 bytes because x86
/// fetches cache lines in pairs. No other data depends on it, so all accesses are relaxed.
#[repr(align(128))]
#[derive(Debug)]
pub struct Usage {
    bytes: AtomicI64,
    /// Negative if there is no quota.
    quota_bytes: AtomicI64,
    /// See [`Usage::spare_memory_bytes`].
    spare_memory_bytes: AtomicU64,
    is_memory_full: AtomicBool,
    index_bytes_max: AtomicU64,
    /// The use of the limits per user and prefix.
    pub meters: MeterTable,
    pub(super) pins: Arc<Pins>,
}

impl Default for Usage {
    fn default() -> Usage {
        let (meters, pins) = Default::default();
        Usage {
            bytes: 0.into(),
            quota_bytes: (-1).into(),
            spare_memory_bytes: u64::MAX.into(),
            is_memory_full: false.into(),
            index_bytes_max: u64::MAX.into(),
            meters,
            pins,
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

    /// Whether `bytes` more fit within the quota, if necessary by [revoking pins](Pins::make_space).
    pub fn make_space(&self, bytes: i64) -> bool {
        let wanted = self.bytes_in_use().saturating_add(bytes);
        self.pins.make_space(wanted, self.quota_bytes.load(Relaxed))
    }

    /// Whether this member must release old state, as far as it can.
    pub fn is_short_of_memory(&self) -> bool {
        self.spare_memory_bytes() == 0
    }

    /// The memory that is left until this member is full, or 0 once it is short.
    pub fn spare_memory_bytes(&self) -> u64 {
        self.spare_memory_bytes.load(Relaxed)
    }

    pub fn set_spare_memory_bytes(&self, bytes: u64) {
        self.spare_memory_bytes.store(bytes, Relaxed);
    }

    /// See `Limits::deleted_key_bytes`. A deletion's two copies of its keys and the index may take
    /// three quarters of what the smallest member does not need anyway.
    pub fn deleted_key_bytes(&self) -> usize {
        (self.index_bytes_max.load(Relaxed) / 4 * 3) as usize
    }

    /// The memory that a part of the control state, such as users and roles, may take. Every core has a
    /// copy, and a checkpoint makes several more, so each gets only an eighth of what the index does.
    pub fn control_bytes_max(&self) -> usize {
        (self.index_bytes_max.load(Relaxed) / 8) as usize
    }

    /// See [`Usage::set_index_bytes_max`].
    pub fn index_bytes_max(&self) -> u64 {
        self.index_bytes_max.load(Relaxed)
    }

    /// Sets the lowest limit on the index among the members, as far as this one knows them.
    pub fn set_index_bytes_max(&self, bytes: u64) {
        self.index_bytes_max.store(bytes, Relaxed);
    }

    /// Whether this member's memory is full. Only the resulting alarm rejects writes.
    pub fn is_memory_full(&self) -> bool {
        self.is_memory_full.load(Relaxed)
    }

    pub fn set_memory_full(&self, is_full: bool) {
        self.is_memory_full.store(is_full, Relaxed);
    }

    pub fn is_half_full(&self) -> bool {
        (0..2 * self.bytes_in_use()).contains(&self.quota_bytes.load(Relaxed))
    }

    /// Updates one core's share from its last reported value `before` to `now`.
    pub fn changed(&self, before: i64, now: i64) {
        if before != now {
            self.bytes.fetch_add(now - before, Relaxed);
        }
    }
}
