//! The store's total bytes in use, which is checked against the quota. Each core reports its
//! changes at the end of a turn. The member's memory budget is published here too.
//!
//! The *index* is the part of a checkpoint that stays in memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};

use cored_store::tenants::MeterTable;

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
    /// See [`Usage::spare_memory_bytes`].
    spare_memory_bytes: AtomicU64,
    is_memory_full: AtomicBool,
    index_bytes_max: AtomicU64,
    /// How much of its limits each user and prefix has used.
    pub meters: MeterTable,
    pub(super) pins: Arc<Pins>,
}

impl Default for Usage {
    fn default() -> Usage {
        Usage {
            bytes: 0.into(),
            quota_bytes: (-1).into(),
            spare_memory_bytes: u64::MAX.into(),
            is_memory_full: false.into(),
            index_bytes_max: u64::MAX.into(),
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

    /// Whether memory pressure is high, so that the cores must free as much old state as they can.
    pub fn is_short_of_memory(&self) -> bool {
        self.spare_memory_bytes() == 0
    }

    /// The memory that is left until this member is full, or 0 while memory pressure is high.
    pub fn spare_memory_bytes(&self) -> u64 {
        self.spare_memory_bytes.load(Relaxed)
    }

    pub fn set_spare_memory_bytes(&self, bytes: u64) {
        self.spare_memory_bytes.store(bytes, Relaxed);
    }

    /// The value for `Limits::deleted_key_bytes`, which bounds the memory of a request's range
    /// deletions.
    ///
    /// A deletion holds two copies of its keys. Those copies and the index may together take three
    /// quarters of the memory that the smallest member has beyond its fixed needs. That memory is
    /// `2 × index_bytes_max`. The value is the right side of the second line:
    ///
    /// ```text
    /// 2 × key bytes + index bytes      ≤  1.5  × index_bytes_max
    ///     key bytes + index bytes / 2  ≤  0.75 × index_bytes_max
    /// ```
    pub fn deleted_key_bytes(&self) -> usize {
        (self.index_bytes_max.load(Relaxed) / 4 * 3) as usize
    }

    /// The memory that one kind of control state, such as users and roles, may take. Every core has
    /// a copy, and a checkpoint makes several more, so the limit is only 1/8 of `index_bytes_max`.
    pub fn control_bytes_max(&self) -> usize {
        (self.index_bytes_max.load(Relaxed) / 8) as usize
    }

    /// The limit on the index's size: the lowest among the members whose limits this member knows.
    /// `u64::MAX` until it is set.
    pub fn index_bytes_max(&self) -> u64 {
        self.index_bytes_max.load(Relaxed)
    }

    pub fn set_index_bytes_max(&self, bytes: u64) {
        self.index_bytes_max.store(bytes, Relaxed);
    }

    /// Whether this member's memory is full. This flag rejects no writes by itself. It leads to a
    /// `NOSPACE` alarm, which does.
    pub fn is_memory_full(&self) -> bool {
        self.is_memory_full.load(Relaxed)
    }

    pub fn set_memory_full(&self, is_full: bool) {
        self.is_memory_full.store(is_full, Relaxed);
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
