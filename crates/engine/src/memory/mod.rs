//! A member's memory: the [plan](MemoryPlan) that divides it, and how the replicated data is compared
//! with its budgets. Nothing here measures anything, so that a simulation is deterministic.
//!
//! *Stored data* is the checkpoint's index, the leases with their keys, the users and the limits.
//! *New versions* are those that no checkpoint has yet.

mod plan;

pub use plan::{MemoryPlan, REQUESTS_BYTES_MAX, RESPONSES_BYTES_MAX};

/// What a member needs without data, cores and clients.
const PROCESS_BYTES: u64 = 24 << 20;

/// A replay also holds the log entries of the new versions, but at most this much of them.
const REPLAYED_ENTRIES_BYTES_MAX: u64 = 128 << 20;

/// The new versions grow to this many times the threshold for a checkpoint until that is complete.
pub(crate) const VERSIONS_PER_THRESHOLD: u64 = 3;

/// The least memory with which a member can load this much stored data, replay these new versions,
/// and create a checkpoint. A running member accepts data by the same formula.
pub fn memory_to_start(stored_bytes: u64, versions_bytes: u64) -> u64 {
    let replay_bytes =
        versions_bytes.saturating_add(versions_bytes.min(REPLAYED_ENTRIES_BYTES_MAX));
    (PROCESS_BYTES + stored_bytes / 8).saturating_add(stored_bytes).saturating_add(replay_bytes)
}

/// See [`MemoryPlan::loans`].
fn loan_bytes(stored_bytes_max: u64) -> u64 {
    stored_bytes_max / 16
}

/// What one large operation may borrow on a member that has `stored_bytes` of `stored_bytes_max`.
pub(crate) fn unused_bytes(stored_bytes_max: u64, stored_bytes: u64) -> u64 {
    stored_bytes_max.saturating_sub(stored_bytes).saturating_add(loan_bytes(stored_bytes_max))
}

/// The largest deletion on such a member. Its tombstones are new versions, so it also has a part of
/// their budget. A full member can therefore still delete its keys, in several requests.
pub(crate) fn deletion_bytes_max(stored_bytes_max: u64, stored_bytes: u64) -> u64 {
    unused_bytes(stored_bytes_max, stored_bytes).saturating_add(stored_bytes_max / 8)
}

/// The engine's budgets, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// The member is full once its stored data has this size.
    pub stored_bytes_max: u64,
    /// A checkpoint is due when the versions written since the last one use this much.
    pub versions_bytes_max: u64,
    /// What a core may have of small forwarded requests, and of large ones, without a loan.
    pub forwarded_bytes_max: u64,
    /// The limit without the margin.
    pub usable_bytes: u64,
    /// Whether the measured use has reached the margin, whatever the cause. The member then frees
    /// what it can, and slows down. That never affects the other members' writes.
    pub is_short: bool,
}

impl Memory {
    /// A member that never runs out of memory.
    pub const fn ample(versions_bytes_max: u64) -> Memory {
        Memory {
            stored_bytes_max: u64::MAX,
            versions_bytes_max,
            forwarded_bytes_max: 4 << 20,
            usable_bytes: u64::MAX,
            is_short: false,
        }
    }

    pub(crate) fn versions_budget_bytes(&self) -> u64 {
        self.versions_bytes_max.saturating_mul(VERSIONS_PER_THRESHOLD)
    }

    /// Whether the new versions exceed their budget, and also half of what the stored data leaves
    /// unused. The connections may borrow the other half.
    pub(crate) fn overflows(&self, stored_bytes: u64, versions_bytes: u64) -> bool {
        let stored_bytes = stored_bytes.min(self.stored_bytes_max);
        let allowed_bytes = stored_bytes.midpoint(self.stored_bytes_max);
        memory_to_start(stored_bytes, versions_bytes)
            > memory_to_start(allowed_bytes, self.versions_budget_bytes())
    }

    /// The most new versions beside which a range deletion fits. A deletion borrows what the stored
    /// data leaves unused, so the new versions must not. On a full member it also needs most of their
    /// budget, so they must be below the threshold for a checkpoint.
    pub(crate) fn versions_beside_deletion(&self, stored_bytes: u64) -> u64 {
        let unused_bytes = self.stored_bytes_max.saturating_sub(stored_bytes);
        let allowed_bytes = self.versions_bytes_max.saturating_add(unused_bytes / 4);
        allowed_bytes.min(self.versions_budget_bytes())
    }

    /// Whether the member could hardly start with any more data.
    pub(crate) fn is_exhausted(&self, stored_bytes: u64, versions_bytes: u64) -> bool {
        memory_to_start(stored_bytes, versions_bytes) > self.usable_bytes
    }
}
