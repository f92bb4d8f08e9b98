//! The charge for the entries that a lane has received from other members, or found in its log at
//! startup, and that the watermark has not passed yet. Once applied, they count as new versions.

use std::collections::VecDeque;

use cored_store::mvcc::{self, VERSION_BYTES};

use crate::memory;
use crate::order::MemoryUse;

/// The charge for one entry.
#[derive(Clone, Copy, Debug)]
pub struct EntryCharge {
    pub index: u64,
    pub bytes: u64,
    pub has_versions: bool,
}

impl EntryCharge {
    /// O(size of the entry).
    pub fn of(index: u64, data: &[u8]) -> EntryCharge {
        let count = (mvcc::version_bytes(data) - data.len()) / VERSION_BYTES;
        let bytes = memory::revision_bytes(data.len(), count);
        EntryCharge { index, bytes, has_versions: count > 0 }
    }
}

/// Invariants: `charges` ascends by index, and `bytes` is their sum.
#[derive(Default)]
pub struct UnappliedEntries {
    charges: VecDeque<EntryCharge>,
    bytes: u64,
    /// This lane's part of the member's total.
    published_bytes: u64,
}

impl UnappliedEntries {
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds the log's new last entry. As in the log, it replaces those from its index on.
    pub fn push(&mut self, charge: EntryCharge) {
        while let Some(replaced) = self.charges.pop_back_if(|last| last.index >= charge.index) {
            self.bytes -= replaced.bytes;
        }
        self.bytes += charge.bytes;
        self.charges.push_back(charge);
    }

    /// Releases the entries up to the lane's cut, `index`, and publishes the charge for the rest.
    #[inline]
    pub fn release(&mut self, index: u64, memory: &MemoryUse) {
        while let Some(applied) = self.charges.pop_front_if(|first| first.index <= index) {
            self.bytes -= applied.bytes;
        }
        memory.change_unapplied_bytes(self.published_bytes, self.bytes);
        self.published_bytes = self.bytes;
    }
}
