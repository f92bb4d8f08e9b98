//! Decides how long Raft entries stay in memory for other members (R16). A member that lacks an
//! evicted entry must copy a checkpoint and restart.
//!
//! Entries are retained by their bytes, however many checkpoints the member writes meanwhile. The
//! limits are relative to the growth that makes a checkpoint due:
//!
//! ```text
//! the entries in memory exceed   they are evicted even if this member lacks them
//! half of that growth            one that is unresponsive
//! one and a half times it        any, if the latest checkpoint contains them
//! ```
//!
//! While a member copies a checkpoint, it is the one before the latest. Under saturation the limit is
//! exceeded at every checkpoint, and the copy would otherwise have to outrun a single build.
//!
//! The [plan](crate::memory::MemoryPlan) has room for twice that growth. The entries after the
//! checkpoint are bounded only by the write controller, so under saturation a lagging member can make
//! them exceed that.

use crate::engine::core::Core;

pub struct EntryRetention {
    /// The bytes of logs or of new versions, whichever is less, that make a checkpoint due.
    due_bytes: u64,
    /// The bytes of new versions that do.
    versions_bytes: u64,
}

impl EntryRetention {
    pub fn new(log_bytes: u64, versions_bytes: u64) -> EntryRetention {
        EntryRetention { due_bytes: log_bytes.min(versions_bytes), versions_bytes }
    }

    /// Publishes the size of this core's entries. If those of all cores are too large, lets the lanes
    /// evict what the latest checkpoint contains. Called on each Raft tick and after each checkpoint.
    pub fn enforce(&self, core: &mut Core) {
        core.order.lanes().set_entry_bytes(core.id, entry_bytes(core));
        let is_copied = is_copied(core);
        let due_bytes = if is_copied { self.versions_bytes } else { self.due_bytes };
        if core.order.lanes().entry_bytes() <= due_bytes.saturating_add(due_bytes / 2) {
            return;
        }
        for index in 0..core.lanes.len() {
            // A mutable access would make an unused lane active.
            let state = &core.lanes[index];
            let upto =
                if is_copied { state.older_checkpoint_index } else { state.checkpoint_index };
            if state.released_index < upto {
                core.lanes[index].released_index = upto;
            }
        }
    }

    /// Whether the entries are few enough to be retained for unresponsive members too. A member that
    /// copies a checkpoint is unresponsive while it restarts, and then needs the entries after it.
    pub fn includes_unresponsive(&self, core: &Core) -> bool {
        let bytes_max = if is_copied(core) { self.versions_bytes } else { self.due_bytes / 2 };
        core.order.lanes().entry_bytes() <= bytes_max
    }
}

/// The memory of this core's entries.
pub fn entry_bytes(core: &Core) -> u64 {
    core.lanes.iter().map(|state| state.group.bytes() as u64).sum()
}

fn is_copied(core: &Core) -> bool {
    core.order.checkpoints().is_copied(core.now_ms())
}
