//! What the cores and the server's threads know about the use of the [memory](crate::memory). The
//! coordinator publishes most of it. No other data depends on these values, so all accesses are
//! relaxed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use cored_store::types::{LaneId, Position};
use parking_lot::Mutex;

use super::cache_padded::CachePadded;
use crate::memory;

/// The state of this member's memory.
pub(crate) struct MemoryState {
    pub stored_bytes: u64,
    /// What may be lent in all.
    pub unused_bytes: u64,
    /// See [`Memory::headroom_bytes`](memory::Memory::headroom_bytes).
    pub headroom_bytes: u64,
    /// See [`Memory::forwarded_bytes_max`](memory::Memory::forwarded_bytes_max).
    pub forwarded_bytes_max: u64,
    pub is_full: bool,
    pub is_short: bool,
    pub holds_deletions: bool,
}

/// The members' budgets for stored data, as far as this member knows them.
pub(crate) struct Budgets {
    pub own_bytes: u64,
    /// The lowest among this member and those that must take its writes: a leader's voters, unless
    /// they are left behind, or a follower's leader.
    pub smallest_bytes: u64,
    /// Whether `smallest_bytes` stands in for voters that have not reported yet.
    pub is_assumed: bool,
    /// How much of this member's new versions the smallest member may already have as stored data.
    pub lead_bytes: u64,
    /// By member ID.
    pub reported: BTreeMap<u64, u64>,
}

/// A log entry that this member has dropped, because it does not fit in memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RejectedEntry {
    /// The member that has sent it, and that member's term.
    pub sender: (u64, u64),
    pub lane: LaneId,
    pub index: u64,
    /// The entry's epoch and its last position. A checkpoint from there on replaces the entry.
    pub end: (u64, Position),
    /// The headroom with which it would fit.
    pub needed_bytes: u64,
}

/// Aligned to 128 bytes, because x86 fetches cache lines in pairs, and this one is rarely written.
#[repr(align(128))]
#[derive(Debug)]
pub struct MemoryUse {
    stored_bytes: AtomicU64,
    unused_bytes: AtomicU64,
    /// The part of that which deletions, repairs, forwarded requests and connections have borrowed.
    lent_bytes: AtomicU64,
    headroom_bytes: AtomicU64,
    /// The charge for the entries that all cores have received, and that are not applied yet.
    unapplied_bytes: CachePadded<AtomicU64>,
    /// The latest one, until the coordinator takes it.
    rejected_entry: Mutex<Option<RejectedEntry>>,
    forwarded_bytes_max: AtomicU64,
    is_full: AtomicBool,
    is_short: AtomicBool,
    holds_deletions: AtomicBool,
    /// This field and the next four are the latest [`Budgets`].
    own_bytes_max: AtomicU64,
    smallest_bytes_max: AtomicU64,
    is_assumed: AtomicBool,
    lead_bytes: AtomicU64,
    reported: Mutex<BTreeMap<u64, u64>>,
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
            headroom_bytes: u64::MAX.into(),
            unapplied_bytes: CachePadded(0.into()),
            rejected_entry: Mutex::default(),
            forwarded_bytes_max: u64::MAX.into(),
            is_full: false.into(),
            is_short: false.into(),
            holds_deletions: false.into(),
            own_bytes_max: u64::MAX.into(),
            smallest_bytes_max: u64::MAX.into(),
            is_assumed: false.into(),
            lead_bytes: 0.into(),
            reported: Mutex::default(),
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
        self.headroom_bytes.store(state.headroom_bytes, Relaxed);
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

    /// See [`Memory::headroom_bytes`](memory::Memory::headroom_bytes).
    pub(crate) fn headroom_bytes(&self) -> u64 {
        self.headroom_bytes.load(Relaxed)
    }

    pub(crate) fn unapplied_bytes(&self) -> u64 {
        self.unapplied_bytes.load(Relaxed)
    }

    /// Changes one lane's part of the charge for unapplied entries.
    pub(crate) fn change_unapplied_bytes(&self, before: u64, now: u64) {
        change(&self.unapplied_bytes, before, now);
    }

    pub(crate) fn note_rejected_entry(&self, entry: RejectedEntry) {
        *self.rejected_entry.lock() = Some(entry);
    }

    pub(crate) fn take_rejected_entry(&self) -> Option<RejectedEntry> {
        self.rejected_entry.lock().take()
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

    pub(crate) fn set_budgets(&self, budgets: Budgets) {
        self.own_bytes_max.store(budgets.own_bytes, Relaxed);
        self.smallest_bytes_max.store(budgets.smallest_bytes, Relaxed);
        self.is_assumed.store(budgets.is_assumed, Relaxed);
        self.lead_bytes.store(budgets.lead_bytes, Relaxed);
        *self.reported.lock() = budgets.reported;
    }

    /// The budget for stored data that `member` has reported.
    pub(crate) fn budget_of(&self, member: u64) -> Option<u64> {
        self.reported.lock().get(&member).copied()
    }

    /// See [`Budgets::is_assumed`].
    pub(crate) fn is_budget_assumed(&self) -> bool {
        self.is_assumed.load(Relaxed)
    }

    /// The memory that one kind of control state, such as users and roles, may take. A checkpoint
    /// makes several copies of it, so it gets only an eighth of the budget for stored data.
    pub(crate) fn control_bytes_max(&self) -> usize {
        (self.smallest_bytes_max.load(Relaxed) / 8) as usize
    }

    fn smallest_stored_bytes(&self) -> u64 {
        self.stored_bytes() + self.lead_bytes.load(Relaxed)
    }

    /// See [`memory::write_bytes_max`]. Every voter must apply the write, so the smallest one decides.
    pub(crate) fn write_bytes_max(&self) -> u64 {
        memory::write_bytes_max(self.smallest_bytes_max.load(Relaxed), self.smallest_stored_bytes())
    }

    /// The size of the largest write that this member could take if it had no data.
    pub fn own_write_bytes_max(&self) -> u64 {
        memory::write_bytes_max(self.own_bytes_max.load(Relaxed), 0)
    }

    /// The memory that one revision may take on this member, whatever the others have.
    pub fn own_revision_bytes_max(&self) -> u64 {
        memory::revision_bytes_max(self.own_bytes_max.load(Relaxed), self.stored_bytes())
    }

    /// The largest charge for a revision. Every voter must apply it, so the smallest one decides.
    pub(crate) fn revision_bytes_max(&self) -> u64 {
        let stored_bytes_max = self.smallest_bytes_max.load(Relaxed);
        memory::revision_bytes_max(stored_bytes_max, self.smallest_stored_bytes())
    }

    /// The same if the memory is full.
    pub(crate) fn full_deletion_bytes_max(&self) -> u64 {
        memory::revision_bytes_max(self.smallest_bytes_max.load(Relaxed), u64::MAX)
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
        self.has_left_behind.load(Relaxed) && self.left_behind.lock().contains(&member)
    }

    /// Replaces the members that are left behind, and returns the previous ones.
    pub(crate) fn leave_behind(&self, members: BTreeSet<u64>) -> BTreeSet<u64> {
        let mut left_behind = self.left_behind.lock();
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
