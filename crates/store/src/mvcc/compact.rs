//! Removes versions: incremental garbage collection after a compaction, and rollback at the end of
//! an epoch. Collection runs up to a revision, the *collection bound*. The caller chooses it,
//! because only the caller knows which old revisions are still being read.

use super::Store;
use super::slots::SlotId;
use super::version::VersionId;
use crate::types::Revision;

/// The progress of garbage collection.
///
/// `upto` is the collection bound. [`Store::collect`] has visited the active layer's versions
/// before `next`, and has removed those that are garbage. One that it keeps is
/// removed when the next version of its key is visited.
#[derive(Default)]
pub(super) struct GcProgress {
    upto: Revision,
    next: VersionId,
}

impl Store {
    /// The revision up to which garbage collection has run or is running. Versions below it may be
    /// missing.
    pub fn collected(&self) -> Revision {
        self.collected.upto
    }

    /// Compacts the history below `at`. [`Store::collect`] removes the versions later.
    pub fn compact(&mut self, at: Revision) {
        self.compacted = self.compacted.max(at);
    }

    /// Collects garbage, and returns whether more remains. Visits or removes about `budget`
    /// versions, each of which takes at most a microsecond.
    ///
    /// The collection bound rises to `upto`, capped at the last compaction. All versions at exactly
    /// the bound are kept, including tombstones, because a watch may start there. Of a key's
    /// versions below the bound, at most the latest is kept, and only if the key has no version at
    /// the bound. If that latest version is a tombstone, it is kept only to shadow a value in a
    /// lower layer.
    ///
    /// Only the active layer is collected, and only the versions from the previous bound on are
    /// visited. The garbage in sealed layers and in the checkpoint is only measured.
    pub fn collect(&mut self, upto: Revision, budget: usize) -> bool {
        let upto = upto.min(self.compacted);
        if upto > self.collected.upto {
            // Go back to the previous bound. All versions at that revision were kept, and the
            // higher bound can make some of them garbage.
            self.collected.next = self.collected.next.min((self.collected.upto, 0));
            self.collected.upto = upto;
            self.checkpoint.measure(upto);
            self.check_invariants();
        }
        let mut left = budget;
        loop {
            let next = self.active.revisions.from(self.collected.next).next();
            let Some(((revision, sub), slot)) = next else { break };
            if revision > self.collected.upto {
                break;
            }
            if left == 0 {
                return true;
            }
            // Later versions of the key wait for their visit. Versions are thus freed in the order
            // in which they were allocated and indexed, which avoids most cache misses.
            let removed = self.prune(slot, revision, left);
            if removed == left {
                return true;
            }
            left -= removed + 1;
            self.collected.next = (revision, sub + 1);
        }
        self.checkpoint.measure_garbage(&mut left);
        self.measure_sealed_garbage(left) || self.has_unmeasured_garbage()
    }

    /// Whether [`Store::bytes_in_use`] rests on an estimate, which [`Store::collect`] would replace.
    /// That can also be so after a swap or a range move.
    #[inline]
    pub fn has_unmeasured_garbage(&self) -> bool {
        self.checkpoint.has_unmeasured_garbage()
    }

    /// Rolls back all versions above `through`.
    ///
    /// # Panics
    /// If `through` is below the collection bound, where versions are missing, or below the
    /// revision of a sealed layer or the checkpoint, which are immutable.
    pub fn drop_above(&mut self, through: Revision) {
        assert!(through >= self.collected.upto, "{through:?} is already garbage collected");
        assert!(through >= self.floor, "{through:?} is below a sealed layer or the checkpoint");
        debug_assert!(!self.counts.has_any_above(through), "an uncommitted revision was counted");
        self.invalidate_tallies();
        while self.active.pop_above(through).is_some() {}
        self.highest = self.highest.min(through);
        self.check_invariants();
    }

    /// Removes at most `versions_max` of a key's garbage versions up to the revision `through` from the
    /// active layer, and returns their number. Frees `slot` if none remains.
    fn prune(&mut self, slot: SlotId, through: Revision, versions_max: usize) -> usize {
        let upto = self.collected.upto;
        let mut removed = 0;
        loop {
            let entry = self.active.slots.get(slot);
            let Some(oldest) = entry.versions.get(0) else {
                self.active.take_entry(slot);
                return removed;
            };
            if oldest.modified() > through.min(upto) {
                return removed;
            }
            let is_needed = match entry.versions.get(1) {
                // A watch may start at `upto`. A transaction can leave several versions there.
                _ if oldest.modified() == upto => true,
                Some(next) if next.modified() <= upto => false,
                // A read at `upto` returns the value. A tombstone may shadow one in a lower layer.
                _ => oldest.is_live() || self.active.is_below(entry.key()),
            };
            // No read can reach the key's version in the lower layers any longer.
            self.active.set_hidden_garbage(slot);
            if is_needed || removed == versions_max {
                return removed;
            }
            self.active.pop_oldest(slot);
            removed += 1;
        }
    }
}
