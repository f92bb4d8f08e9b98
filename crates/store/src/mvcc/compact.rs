//! Removes versions: incremental garbage collection after a compaction, and rollback at the end of
//! an epoch. Collection runs up to a revision, the *collection bound*. The caller chooses it,
//! because only the caller knows which old revisions are still being read.

use super::Store;
use super::slots::SlotId;
use super::version::{Version, VersionId};
use crate::types::Revision;

/// The progress of garbage collection.
///
/// `upto` is the collection bound. [`Store::collect`] has visited the active layer's versions
/// before `next`, and has removed their keys' garbage below `upto`.
#[derive(Default)]
pub(super) struct GcProgress {
    upto: Revision,
    next: VersionId,
}

/// The result of removing one key's garbage.
pub(super) struct PruneOutcome {
    removed_versions: usize,
    /// Whether the key has no garbage left.
    is_complete: bool,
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

    /// Collects garbage for about `budget` steps, and returns whether more remains. A step visits
    /// or removes one version, and takes at most a microsecond.
    ///
    /// The collection bound rises to `upto`, capped at the last compaction. All versions at exactly
    /// the bound are kept, including tombstones, because a watch may start there. Of a key's
    /// versions below the bound, at most the latest is kept, and only if the key has no version at
    /// the bound. If that latest version is a tombstone, it is kept only to shadow a value in a
    /// lower layer.
    ///
    /// Only the active layer is collected, and only the versions from the previous bound on are
    /// visited.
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
            let Some(((revision, sub), slot)) = next else { return false };
            if revision > self.collected.upto {
                return false;
            }
            if left == 0 {
                return true;
            }
            let outcome = self.prune(slot, left);
            left = left.saturating_sub(outcome.removed_versions + 1);
            if outcome.is_complete {
                self.collected.next = (revision, sub + 1);
            }
        }
    }

    /// Rolls back all versions above `through`.
    ///
    /// # Panics
    /// If `through` is below the collection bound, where versions are missing, or below the
    /// revision of the frozen layer or the checkpoint, which are immutable.
    pub fn drop_above(&mut self, through: Revision) {
        assert!(through >= self.collected.upto, "{through:?} is already garbage collected");
        assert!(through >= self.floor(), "{through:?} is below the frozen layer or the checkpoint");
        self.restart_tallies();
        while self.active.pop_above(through).is_some() {}
        self.highest = self.highest.min(through);
        self.counts.drop_above(through);
        self.check_invariants();
    }

    /// Removes up to `versions_max` garbage versions of one key from the active layer. Frees `slot`
    /// if no version remains.
    pub(super) fn prune(&mut self, slot: SlotId, versions_max: usize) -> PruneOutcome {
        let upto = self.collected.upto;
        let versions = &self.active.slots.get(slot).versions;
        // The number of the key's versions below `upto`.
        let older = versions.before((upto, 0));
        // A version at `upto` supersedes all older ones. All versions at `upto` are kept, since a
        // watch may start there. There can be several if a transaction deleted the key and put it
        // again.
        let superseded = versions.before((upto.next(), 0)) > older;
        let last_older = if older > 0 { versions.get(older - 1) } else { None };
        // Whether the key was live just before `upto`, if this layer has a version that old.
        let was_live = last_older.map(Version::is_live);
        // If the active layer has a version of the key at or below `upto`, no read can reach the
        // key's version in the lower layers. Count that version as garbage.
        if superseded || was_live.is_some() {
            self.active.set_hidden_garbage(slot);
        }
        let garbage = match was_live {
            None => return PruneOutcome { removed_versions: 0, is_complete: true },
            Some(_) if superseded => older,
            // Keep the value that a read at `upto` returns.
            Some(true) => older - 1,
            // Keep the tombstone if it shadows a value in a lower layer.
            Some(false) if self.active.is_below(self.active.slots.key(slot)) => older - 1,
            Some(false) => older,
        };
        let removed = garbage.min(versions_max);
        for _ in 0..removed {
            self.active.pop_oldest(slot);
        }
        if self.active.slots.get(slot).versions.is_empty() {
            self.active.take_entry(slot);
        }
        PruneOutcome { removed_versions: removed, is_complete: removed == garbage }
    }
}
