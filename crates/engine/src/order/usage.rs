//! The store's total bytes in use, which is checked against the quota. Each core reports its
//! changes at the end of a turn.
//!
//! A quota is a number of bytes, and a negative one means no limit. There are three:
//!
//! - The member's *own quota* is what it was started with.
//! - The *cluster quota* follows from the own quotas of the voters (see the engine's
//!   `coordinator::quota`). Only this one raises the alarm, or rejects another member's write.
//! - The *quota in force* limits the writes of this member's clients. It is the cluster's, unless
//!   an operator has stated a lower one for this member. Until the cluster has one, it is the own
//!   quota.

use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use cored_store::tenants::MeterTable;

use super::memory_use::MemoryUse;
use super::pins::Pins;

const NO_QUOTA: i64 = -1;

/// A member's own quota.
#[derive(Clone, Copy, Debug)]
pub enum Quota {
    /// The value of `--quota-backend-bytes`.
    Stated(i64),
    /// The default, which follows from the size of the member's disk.
    Derived(i64),
}

impl Quota {
    pub fn bytes(self) -> i64 {
        match self {
            Quota::Stated(bytes) | Quota::Derived(bytes) => bytes,
        }
    }

    /// Orders quotas from the lowest to the highest. A negative one is above all others.
    pub(crate) fn rank(bytes: i64) -> u64 {
        bytes.cast_unsigned()
    }
}

/// The member's use of space and memory, which all cores update and all connections read. Aligned
/// to 128 bytes because x86 fetches cache lines in pairs. No other data depends on these values, so
/// all accesses are relaxed.
#[repr(align(128))]
#[derive(Debug)]
pub struct Usage {
    bytes: AtomicI64,
    /// The quota in force.
    quota_bytes: AtomicI64,
    cluster_quota_bytes: AtomicI64,
    own_quota: OnceLock<Quota>,
    pub memory: MemoryUse,
    /// How much of its limits each user and prefix has used.
    pub meters: MeterTable,
    pub(super) pins: Arc<Pins>,
}

impl Default for Usage {
    fn default() -> Usage {
        Usage {
            bytes: 0.into(),
            quota_bytes: NO_QUOTA.into(),
            cluster_quota_bytes: NO_QUOTA.into(),
            own_quota: OnceLock::new(),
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

    /// Call once, before the engine starts. Until it does, this is also the cluster's quota.
    pub fn set_own_quota(&self, quota: Quota) {
        self.own_quota.set(quota).expect("the quota is set once");
        self.set_cluster_quota(Some(quota.bytes()));
    }

    pub(crate) fn own_quota_bytes(&self) -> Option<i64> {
        self.own_quota.get().map(|quota| quota.bytes())
    }

    /// `None` means that the voters have not agreed on a quota.
    pub fn set_cluster_quota(&self, cluster_bytes: Option<i64>) {
        let in_force_bytes = match (self.own_quota.get(), cluster_bytes) {
            (Some(&Quota::Stated(own)), Some(cluster)) => {
                std::cmp::min_by_key(own, cluster, |bytes| Quota::rank(*bytes))
            }
            (_, Some(cluster)) => cluster,
            (Some(own), None) => own.bytes(),
            (None, None) => NO_QUOTA,
        };
        self.cluster_quota_bytes.store(cluster_bytes.unwrap_or(NO_QUOTA), Relaxed);
        self.quota_bytes.store(in_force_bytes, Relaxed);
    }

    /// The quota in force.
    pub fn quota_bytes(&self) -> i64 {
        self.quota_bytes.load(Relaxed)
    }

    /// Returns whether the cluster's quota lets the store grow by `bytes`. At the quota, this may
    /// revoke pins and allow an excess; see [`Pins::make_space`].
    pub fn make_space(&self, bytes: i64) -> bool {
        let wanted = self.bytes_in_use().saturating_add(bytes);
        self.pins.make_space(wanted, self.cluster_quota_bytes.load(Relaxed))
    }

    /// Like [`Usage::make_space`], for the quota in force.
    #[inline]
    pub fn make_space_here(&self, bytes: i64) -> bool {
        let wanted = self.bytes_in_use().saturating_add(bytes);
        self.pins.make_space(wanted, self.quota_bytes())
    }

    /// Whether the bytes in use exceed half of the quota in force. False if there is no quota.
    pub fn is_half_full(&self) -> bool {
        let bytes = self.bytes_in_use();
        let quota_bytes = self.quota_bytes.load(Relaxed);
        quota_bytes >= 0 && 2 * bytes > quota_bytes
    }

    /// Whether `bytes` more would reach the quota in force. False if there is no quota.
    pub fn would_reach_quota(&self, bytes: u64) -> bool {
        let quota_bytes = self.quota_bytes();
        quota_bytes >= 0 && self.bytes_in_use().saturating_add_unsigned(bytes) >= quota_bytes
    }

    /// Updates one core's bytes in use from its last reported value `before` to `now`.
    pub fn changed(&self, before: i64, now: i64) {
        if before != now {
            self.bytes.fetch_add(now - before, Relaxed);
        }
    }
}
