//! How the [measured memory](Memory) changes what the director does.

use super::CheckpointDirector;
use crate::engine::checkpoint::stage::Stage;
use crate::engine::core::Core;
use crate::engine::message::checkpoint::Message;
use crate::engine::turn::{Effects, Memory, Pressure};

/// Until a checkpoint is complete, the versions can grow to three times the size that made it due.
/// After a crash, their entries are in memory too.
const ROOM_PER_DUE_BYTE: u64 = 6;

/// With little room, checkpoints are up to this many times as frequent.
const DUE_SHRINKS_BY_MAX: u64 = 8;

/// A core runs one range deletion at a time, and another for each of these bytes of room. There is
/// no limit from `DELETIONS_UNLIMITED` on.
const ROOM_PER_DELETION_BYTES: u64 = 64 << 20;
const DELETIONS_UNLIMITED: u64 = 64;

impl CheckpointDirector {
    /// Whether the index has reached its limit. Keys that the latest revision has deleted do not
    /// count, or deleting and compacting would not be enough for puts to resume.
    fn is_index_full(&self) -> bool {
        let Some(latest) = &self.latest else { return false };
        let needed_bytes = latest.index_bytes().saturating_sub(latest.last_deleted_bytes());
        needed_bytes > self.memory.index_bytes_max
    }

    pub fn index_bytes_max(&self) -> u64 {
        self.memory.index_bytes_max
    }

    /// Why this member has no memory for further writes, if it has none.
    pub fn full_memory(&self) -> Option<&'static str> {
        if self.is_index_full() {
            return Some("the index has reached its limit");
        }
        if self.memory.pressure == Pressure::Full {
            return Some("the process has nearly reached its limit");
        }
        None
    }

    pub fn memory_changed(&mut self, core: &mut Core, memory: Memory, fx: &mut Effects) {
        self.memory = memory;
        let usage = core.order.usage();
        let is_short = memory.pressure >= Pressure::High;
        usage.set_spare_memory_bytes(if is_short { 0 } else { memory.room_bytes.max(1) });
        self.limit_writes(core, fx);
    }

    /// The memory of the versions that no complete checkpoint has.
    fn pending_memory_bytes(&self) -> u64 {
        self.frozen.memory_bytes + self.grown.memory_bytes
    }

    /// The memory of new versions at which the next checkpoint is due.
    pub(super) fn due_memory_bytes(&self) -> u64 {
        let room_bytes = self.memory.room_bytes.saturating_add(self.pending_memory_bytes());
        let affordable = room_bytes / ROOM_PER_DUE_BYTE;
        let most = self.memory.versions_bytes_max;
        affordable.clamp(most / DUE_SHRINKS_BY_MAX, most)
    }

    /// Updates `Core::deletions_max`. Throttling by the size of a request does not slow deletions.
    /// They wait only for a checkpoint that can succeed, because on a full disk they are the remedy.
    pub(super) fn limit_deletions(&mut self, core: &mut Core, fx: &mut Effects) {
        let has_failed = matches!(self.stage, Stage::Building { retry_at_ms: Some(_), .. });
        let awaits_checkpoint = self.memory.pressure >= Pressure::Moderate
            && self.pending_memory_bytes() / 2 >= self.due_memory_bytes()
            && !has_failed;
        let most = match self.memory.room_bytes / ROOM_PER_DELETION_BYTES {
            _ if awaits_checkpoint => 0,
            DELETIONS_UNLIMITED.. => usize::MAX,
            further => 1 + further as usize,
        };
        if most != self.deletions_max {
            self.deletions_max = most;
            core.send_to_all(|| Message::Deletions(most), fx);
        }
    }

    /// Revokes the pins that keep garbage, if the quota or the memory needs the room. A member
    /// whose own clients do not write has no other occasion to.
    pub(super) fn revoke_pins(&self, core: &Core) {
        core.order.usage().make_space(0);
        if self.memory.pressure >= Pressure::High {
            core.order.pins().give_way();
        }
    }
}
