//! The events that can start a checkpoint: ticks, requests from clients and peers, a full disk and
//! shutdown. This file gathers the facts on which the
//! [policy](crate::engine::checkpoint::policy) decides.

use std::collections::BTreeMap;

use cored_store::format_version::Release;
use cored_store::mvcc::checkpoint::Checkpoint;
use cored_store::probe::probe;
use cored_store::types::Revision;

use super::{CheckpointDirector, FOR_CLIENT, STOP_MS};
use crate::engine::checkpoint::policy::Observation;
use crate::engine::checkpoint::reason::Reason;
use crate::engine::checkpoint::stage::Stage;
use crate::engine::core::Core;
use crate::engine::message::Origin;
use crate::engine::message::checkpoint::Growth;
use crate::engine::turn::{BackgroundWork, Effects};
use crate::memory::Memory;

impl CheckpointDirector {
    /// Starts a checkpoint if one is due, or else retries or speeds up the build in progress.
    pub fn tick(&mut self, core: &mut Core, releases: &BTreeMap<u64, Release>, fx: &mut Effects) {
        self.update_pins(core);
        let collectable = core.order.pins().limit_collection(core.control.compacted);
        if self.stage.is_idle() {
            assert!(
                self.waiting.is_empty() && self.waiting_for_next.is_empty(),
                "clients wait for a checkpoint that was never started"
            );
            let needed = self.needed(core, releases).map(Reason::Request);
            if let Some(reason) =
                needed.or_else(|| self.policy.due(&self.observe(core, collectable)))
            {
                self.begin(reason, core, fx);
            }
        } else {
            self.tick_build(core.now_ms(), collectable, fx);
        }
        self.update_throttle(core, fx);
    }

    /// Tells `Pins` whether a checkpoint keeps compacted versions for pinned reads. If the quota is
    /// reached or this member lacks memory, also revokes the pins that keep garbage from being
    /// collected.
    fn update_pins(&mut self, core: &Core) {
        // The latest checkpoint keeps such versions until the one in progress has replaced it.
        let awaits_replacement = self.has_pinned_garbage && !self.stage.is_idle();
        let has_pinned_garbage = self.properties.keeps_pinned || awaits_replacement;
        if has_pinned_garbage != self.has_pinned_garbage {
            self.has_pinned_garbage = has_pinned_garbage;
            core.order.pins().set_behind(has_pinned_garbage);
        }
        // With 0 bytes, this revokes pins only if the store is already at its quota. A client's
        // write makes the same check, but this member may be receiving no such writes.
        core.order.usage().make_space_here(0);
        if self.policy.is_short_of_room() || self.policy.may_become_full() {
            core.order.pins().give_way();
        }
    }

    /// Why a checkpoint is needed regardless of the growth, if it is.
    fn needed(&mut self, core: &Core, releases: &BTreeMap<u64, Release>) -> Option<&'static str> {
        let latest = self.latest.as_deref();
        if latest.is_some_and(Checkpoint::needs_repair) {
            return Some("a file is corrupt");
        }
        // A defragmentation frees space for a copy to this member, or shrinks the checkpoint that a
        // peer wants to copy.
        if self.policy.may_shrink(core.now_ms())
            && latest.is_some_and(Checkpoint::is_defragmentation_requested)
            && self.is_fragmented()
        {
            self.defragmentation.get_or_insert_default();
            return Some("a copy of a checkpoint needs room");
        }
        if !core.control.version.may_have_newer_records() && self.has_newer_formats(core, releases)
        {
            return Some("the cluster is being downgraded");
        }
        // The disk is measured shortly after a checkpoint. Without new versions, wait for that.
        if self.policy.disk_may_be_full
            && (self.policy.grown().memory_bytes > 0 || self.policy.may_shrink(core.now_ms()))
        {
            return Some("the disk may be full");
        }
        // The balancer keeps the leader's shards within the limit. A shard has twice as many layers
        // only if the leader has replaced its own meanwhile, in checkpoints that writes have paid for.
        if core.order.lanes().sealed_layers_max() >= 2 * core.limits.sealed_layers {
            probe("a member has many more sealed layers than the balancer allows");
            return Some("reads consult too many layers");
        }
        None
    }

    fn observe(&self, core: &Core, collectable: Revision) -> Observation {
        let usage = core.order.usage();
        let has_released_versions =
            self.properties.keeps_pinned && collectable == core.control.compacted;
        // Writes decide, not the end of the read: they must have used half of the room that was left.
        let is_near_quota =
            usage.is_half_full() && usage.would_reach_quota(self.policy.grown().memory_bytes);
        Observation {
            now_ms: core.now_ms(),
            in_use_bytes: u64::try_from(usage.bytes_in_use()).unwrap_or(0),
            collectable,
            is_quota_short: has_released_versions && is_near_quota,
            // Skip the search for garbage in the files while it is too soon to remove it.
            needs_cleaning: self.policy.may_shrink(core.now_ms())
                && self.latest.as_deref().is_some_and(Checkpoint::needs_cleaning),
        }
    }

    fn is_fragmented(&self) -> bool {
        self.latest.as_ref().is_some_and(|latest| latest.is_fragmented(u64::MAX))
    }

    /// Called repeatedly while the disk is full. Starts a defragmentation, whose checkpoints free
    /// the logs and the garbage. Unless the disk has just become full (`is_new`), starts one only
    /// if there is something to free and no checkpoint is in progress.
    pub fn disk_full(&mut self, core: &mut Core, is_new: bool, fx: &mut Effects) {
        core.order.pins().give_way();
        let collectable = core.order.pins().limit_collection(core.control.compacted);
        let may_retry = self.policy.may_retry_defragmentation(core.now_ms());
        let helps =
            self.policy.frees_disk_space(collectable) || (may_retry && self.is_fragmented());
        if is_new || (helps && self.stage.is_idle()) {
            // If a checkpoint is in progress, the defragmentation starts after it.
            self.defragmentation.get_or_insert_default();
            if self.stage.is_idle() {
                self.begin(Reason::Request("the disk is full"), core, fx);
            }
        }
    }

    pub fn set_disk_may_be_full(&mut self, core: &mut Core, may_be_full: bool, fx: &mut Effects) {
        self.policy.disk_may_be_full = may_be_full;
        self.update_throttle(core, fx);
    }

    pub fn memory_changed(&mut self, core: &mut Core, memory: Memory, fx: &mut Effects) {
        self.policy.memory = memory;
        self.update_throttle(core, fx);
    }

    /// Records the size of the stored data besides the index.
    pub fn set_other_stored_bytes(&mut self, bytes: u64) {
        self.policy.other_stored_bytes = bytes;
    }

    /// Sets [`Policy::lacks_headroom`].
    pub fn set_lacks_headroom(&mut self, lacks_headroom: bool) {
        self.policy.lacks_headroom = lacks_headroom;
    }

    /// Whether a checkpoint is in progress, or there are new versions that one would free.
    pub fn can_free_memory(&self) -> bool {
        !self.stage.is_idle() || self.policy.pending_memory_bytes() > 0
    }

    /// Sets [`Policy::full_elsewhere_bytes`].
    pub fn set_full_elsewhere_bytes(&mut self, bytes: u64) {
        self.policy.full_elsewhere_bytes = bytes;
    }

    /// Records how much a core's log and memory usage have grown since its last report or its last
    /// freeze, whichever is later. `last` marks the core's final report at shutdown. After the
    /// final reports of all cores, a leader may start a final checkpoint.
    pub fn grown(&mut self, core: &mut Core, growth: Growth, last: bool, fx: &mut Effects) {
        self.policy.add_growth(growth);
        self.update_throttle(core, fx);
        if last {
            self.shutdown.final_reports += 1;
            if self.shutdown.final_reports == core.core_count && core.is_leading() {
                self.stop(core, fx);
            }
        }
    }

    /// Responds to `origin` once a checkpoint contains everything written so far.
    pub fn request(&mut self, core: &mut Core, origin: Origin, fx: &mut Effects) {
        match self.stage {
            Stage::Idle => {
                self.waiting.push(origin);
                self.begin(FOR_CLIENT, core, fx);
            }
            // The position is not chosen yet, so this checkpoint will cover the client's writes.
            Stage::Wanted => self.waiting.push(origin),
            _ => {
                self.waiting_for_next.push(origin);
                fx.start(BackgroundWork::Hurry(100));
            }
        }
    }

    /// Responds to `origin` once the files have almost no garbage, or cannot be made smaller.
    pub fn defragment(&mut self, core: &mut Core, origin: Origin, fx: &mut Effects) {
        self.defragmentation.get_or_insert_default().add_client(origin);
        match self.stage {
            Stage::Idle => self.begin(FOR_CLIENT, core, fx),
            _ => fx.start(BackgroundWork::Hurry(100)),
        }
    }

    /// Starts a checkpoint if a peer needs to copy one, or the growth has reached a threshold. Called
    /// every turn, because that peer cannot catch up in the meantime, and clients can write several
    /// times a small member's threshold within one tick.
    pub fn begin_if_urgent(&mut self, core: &mut Core, fx: &mut Effects) {
        if !self.stage.is_idle() || core.is_stopping() {
            return;
        }
        if core.order.checkpoints().take_request() {
            self.begin(Reason::Request("another member needs it"), core, fx);
        } else if let Some(reason) = self.policy.due_for_growth() {
            self.begin(reason, core, fx);
        }
    }

    /// Called on the leader at shutdown. Does nothing if the store is too large for a quick
    /// checkpoint. Otherwise the shutdown waits up to [`STOP_MS`] for the checkpoint in progress.
    /// If there is none and the logs are large enough, this starts a final checkpoint to wait for.
    fn stop(&mut self, core: &mut Core, fx: &mut Effects) {
        if !self.policy.is_quick() {
            return;
        }
        self.shutdown.deadline_ms = Some(core.now_ms() + STOP_MS);
        if self.stage.is_idle() && self.policy.is_due_at_shutdown() {
            self.begin(Reason::Request("the member is stopping"), core, fx);
        }
    }
}
