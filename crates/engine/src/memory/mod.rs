//! A member's memory: the [plan](MemoryPlan) that divides it, and how the replicated data is compared
//! with its budgets. Nothing here measures anything, so that a simulation is deterministic.
//!
//! *Stored data* is the checkpoint's index, the leases with their keys, the users and the limits.
//! *New versions* are those that no checkpoint has yet.
//!
//! A revision is applied as a whole, so a member charges it before it accepts it, wherever it comes
//! from:
//!
//! ```text
//! origin       it must fit in                         or else
//! a client     the smallest voter's unused budget     the request is rejected
//! a source     the same                               the standby stalls
//! a leader     what the member could restart with     the member copies a checkpoint, or stalls
//! the WAL      the memory limit                       the member exits, and names what it needs
//! ```
//!
//! Each row allows at least as much as those above it. The voters can therefore take what their
//! leader has logged, and a member can start with what it has taken.

mod plan;

use cored_store::mvcc::VERSION_BYTES;

pub(crate) use plan::ASSUMED_STORED_BYTES;
pub use plan::{MemoryPlan, REQUESTS_BYTES_MAX, RESPONSES_BYTES_MAX};

/// What a member needs without data, cores and clients.
const PROCESS_BYTES: u64 = 24 << 20;

/// A replay also holds the log entries of the new versions, but at most this much of them.
const REPLAYED_ENTRIES_BYTES_MAX: u64 = 128 << 20;

/// The new versions grow to this many times the threshold for a checkpoint until that is complete.
pub(crate) const VERSIONS_PER_THRESHOLD: u64 = 3;

/// A write of up to this size needs no loan, because the budgets for requests and writes cover it.
/// The default `--max-request-bytes` admits no larger ones.
pub(crate) const ORDINARY_WRITE_BYTES: u64 = 2 << 20;

/// A write is never split, so each of its stages can hold a copy: its message, the decoded request,
/// the log entry, the buffers for the WAL and for peers, the version, its event, and a checkpoint.
const COPIES_PER_WRITE: u64 = 8;

/// The copies of a revision's encoded writes: in the log, as versions, and while they are collected
/// or written to a checkpoint.
const COPIES_PER_REVISION: u64 = 3;

/// The least memory with which a member can load this much stored data, replay these new versions,
/// and create a checkpoint. A running member accepts data by the same formula.
pub fn memory_to_start(stored_bytes: u64, versions_bytes: u64) -> u64 {
    Replay { versions_bytes, entries_bytes: versions_bytes, revision_bytes: 0 }
        .memory_to_start(stored_bytes)
}

/// The sizes of what a starting member replays.
#[derive(Clone, Copy, Debug, Default)]
pub struct Replay {
    pub versions_bytes: u64,
    /// All log entries.
    pub entries_bytes: u64,
    /// The entries of the largest revision. They are all held until the last one is applied (R12).
    pub revision_bytes: u64,
}

impl Replay {
    /// See [`memory_to_start`].
    pub fn memory_to_start(&self, stored_bytes: u64) -> u64 {
        let held_bytes =
            self.entries_bytes.min(REPLAYED_ENTRIES_BYTES_MAX).max(self.revision_bytes);
        let replay_bytes = self.versions_bytes.saturating_add(held_bytes);
        (PROCESS_BYTES + stored_bytes / 8).saturating_add(stored_bytes).saturating_add(replay_bytes)
    }
}

/// See [`MemoryPlan::loans`].
fn loan_bytes(stored_bytes_max: u64) -> u64 {
    stored_bytes_max / 16
}

/// What one large operation may borrow on a member that has `stored_bytes` of `stored_bytes_max`.
pub(crate) fn unused_bytes(stored_bytes_max: u64, stored_bytes: u64) -> u64 {
    stored_bytes_max.saturating_sub(stored_bytes).saturating_add(loan_bytes(stored_bytes_max))
}

/// The charge for `count` writes whose encoding has `len_bytes`, until they are applied.
pub(crate) fn revision_bytes(len_bytes: usize, count: usize) -> u64 {
    COPIES_PER_REVISION * len_bytes as u64 + (count * VERSION_BYTES) as u64
}

/// The largest charge for one revision on such a member. Its writes are new versions, so it also has
/// a part of their budget. A full member can therefore still delete its keys, in several requests.
pub(crate) fn revision_bytes_max(stored_bytes_max: u64, stored_bytes: u64) -> u64 {
    unused_bytes(stored_bytes_max, stored_bytes).saturating_add(stored_bytes_max / 8)
}

/// The size of the largest request that writes, or of one imported change, on such a member.
pub fn write_bytes_max(stored_bytes_max: u64, stored_bytes: u64) -> u64 {
    let bytes_max = revision_bytes_max(stored_bytes_max, stored_bytes) / COPIES_PER_WRITE;
    bytes_max.max(ORDINARY_WRITE_BYTES)
}

/// The size of the largest log entry that a member with this budget is sent. A member must receive an
/// entry before it can charge it, and it could take a larger one not even without any data.
pub fn entry_bytes_max(stored_bytes_max: u64) -> u64 {
    let bytes_max = revision_bytes_max(stored_bytes_max, 0) / COPIES_PER_REVISION;
    bytes_max.max(2 * ORDINARY_WRITE_BYTES)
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

    /// How much more the member could start with.
    pub(crate) fn headroom_bytes(&self, stored_bytes: u64, versions_bytes: u64) -> u64 {
        self.usable_bytes.saturating_sub(memory_to_start(stored_bytes, versions_bytes))
    }

    /// Whether the member could hardly start with any more data.
    pub(crate) fn is_exhausted(&self, stored_bytes: u64, versions_bytes: u64) -> bool {
        memory_to_start(stored_bytes, versions_bytes) > self.usable_bytes
    }
}
