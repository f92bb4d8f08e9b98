//! What the cores and the server's threads know about the use of the [memory](crate::memory). The
//! coordinator publishes most of it. No other data depends on these values, so all accesses are
//! relaxed.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};

use crate::memory;

/// The state of this member's memory.
pub(crate) struct MemoryState {
    pub stored_bytes: u64,
    /// What may be lent in all.
    pub unused_bytes: u64,
    /// See [`Memory::forwarded_bytes_max`](memory::Memory::forwarded_bytes_max).
    pub forwarded_bytes_max: u64,
    pub is_full: bool,
    pub is_short: bool,
    pub holds_deletions: bool,
}

/// Aligned to 128 bytes, because x86 fetches cache lines in pairs, and this one is rarely written.
#[repr(align(128))]
#[derive(Debug)]
pub struct MemoryUse {
    stored_bytes: AtomicU64,
    unused_bytes: AtomicU64,
    /// The part of that which deletions, forwarded requests and connections have borrowed.
    lent_bytes: AtomicU64,
    forwarded_bytes_max: AtomicU64,
    is_full: AtomicBool,
    is_short: AtomicBool,
    holds_deletions: AtomicBool,
    /// The lowest budget for stored data among the voters that get this member's entries.
    smallest_bytes_max: AtomicU64,
    /// The memory of the leased keys on all cores.
    leased_bytes: AtomicU64,
    /// What the running range deletions of all cores have reserved.
    deleting_bytes: AtomicU64,
    left_behind: Mutex<BTreeSet<u64>>,
    /// Whether `left_behind` has a member, which is cheaper to read.
    has_left_behind: AtomicBool,
}

impl Default for MemoryUse {
    fn default() -> MemoryUse {
        MemoryUse {
            stored_bytes: 0.into(),
            unused_bytes: u64::MAX.into(),
            lent_bytes: 0.into(),
            forwarded_bytes_max: u64::MAX.into(),
            is_full: false.into(),
            is_short: false.into(),
            holds_deletions: false.into(),
            smallest_bytes_max: u64::MAX.into(),
            leased_bytes: 0.into(),
            deleting_bytes: 0.into(),
            left_behind: Mutex::default(),
            has_left_behind: false.into(),
        }
    }
}

impl MemoryUse {
    pub(crate) fn publish(&self, state: MemoryState) {
        self.stored_bytes.store(state.stored_bytes, Relaxed);
        self.unused_bytes.store(state.unused_bytes, Relaxed);
        self.forwarded_bytes_max.store(state.forwarded_bytes_max, Relaxed);
        self.is_full.store(state.is_full, Relaxed);
        self.is_short.store(state.is_short, Relaxed);
        self.holds_deletions.store(state.holds_deletions, Relaxed);
    }

    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes.load(Relaxed)
    }

    /// What can still be borrowed; see [`MemoryPlan::loans`](memory::MemoryPlan::loans).
    pub fn unused_bytes(&self) -> u64 {
        self.unused_bytes.load(Relaxed).saturating_sub(self.lent_bytes())
    }

    pub fn lent_bytes(&self) -> u64 {
        self.lent_bytes.load(Relaxed)
    }

    /// Changes what one borrower has.
    pub fn change_lent_bytes(&self, before: u64, now: u64) {
        change(&self.lent_bytes, before, now);
    }

    pub(crate) fn forwarded_bytes_max(&self) -> usize {
        self.forwarded_bytes_max.load(Relaxed) as usize
    }

    /// Whether this member has no memory for further writes. That rejects none by itself: the leader
    /// decides.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Relaxed)
    }

    /// See [`Memory::is_short`](memory::Memory::is_short).
    pub(crate) fn is_short(&self) -> bool {
        self.is_short.load(Relaxed)
    }

    /// Whether range deletions and revocations must wait until a checkpoint has freed memory.
    pub(crate) fn holds_deletions(&self) -> bool {
        self.holds_deletions.load(Relaxed)
    }

    pub(crate) fn set_smallest_bytes_max(&self, bytes: u64) {
        self.smallest_bytes_max.store(bytes, Relaxed);
    }

    /// The memory that one kind of control state, such as users and roles, may take. A checkpoint
    /// makes several copies of it, so it gets only an eighth of the budget for stored data.
    pub(crate) fn control_bytes_max(&self) -> usize {
        (self.smallest_bytes_max.load(Relaxed) / 8) as usize
    }

    /// The size of the largest deletion. Every voter must apply it, so the smallest one decides.
    pub(crate) fn deletion_bytes_max(&self) -> u64 {
        memory::deletion_bytes_max(self.smallest_bytes_max.load(Relaxed), self.stored_bytes())
    }

    /// The same if the memory is full.
    pub(crate) fn full_deletion_bytes_max(&self) -> u64 {
        memory::deletion_bytes_max(self.smallest_bytes_max.load(Relaxed), u64::MAX)
    }

    pub(crate) fn deleting_bytes(&self) -> u64 {
        self.deleting_bytes.load(Relaxed)
    }

    /// Changes what one deletion has reserved.
    pub(crate) fn change_deleting_bytes(&self, before: u64, now: u64) {
        change(&self.deleting_bytes, before, now);
        self.change_lent_bytes(before, now);
    }

    pub(crate) fn leased_bytes(&self) -> u64 {
        self.leased_bytes.load(Relaxed)
    }

    /// Changes one core's part of the leased keys.
    pub(crate) fn change_leased_bytes(&self, before: u64, now: u64) {
        change(&self.leased_bytes, before, now);
    }

    /// Whether this leader sends `member` no entries, because the stored data does not fit there.
    #[inline]
    pub(crate) fn leaves_behind(&self, member: u64) -> bool {
        self.has_left_behind.load(Relaxed)
            && self.left_behind.lock().unwrap_or_else(PoisonError::into_inner).contains(&member)
    }

    /// Replaces the members that are left behind, and returns the previous ones.
    pub(crate) fn leave_behind(&self, members: BTreeSet<u64>) -> BTreeSet<u64> {
        let mut left_behind = self.left_behind.lock().unwrap_or_else(PoisonError::into_inner);
        self.has_left_behind.store(!members.is_empty(), Relaxed);
        std::mem::replace(&mut left_behind, members)
    }
}

fn change(sum: &AtomicU64, before: u64, now: u64) {
    if before != now {
        // For a decrease, the difference wraps around, and adding it subtracts.
        sum.fetch_add(now.wrapping_sub(before), Relaxed);
    }
}
