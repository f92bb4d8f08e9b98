//! Pins revisions for reads that last longer than one turn. Garbage collection and checkpoints keep
//! every version visible at a pinned revision. This module does not know which keys are read, or
//! for how long. When the store reaches its quota, or memory is short, the readers' pins [give way](Pins::make_space).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use cored_store::types::Revision;

/// Keeps a revision readable until the last clone is dropped, or it is revoked.
pub type Pin = Arc<Revision>;

/// A member's pinned revisions. Only multi-turn reads and garbage collection take the lock, so it
/// is rarely contended.
#[derive(Debug, Default)]
pub struct Pins(Mutex<PinState>);

#[derive(Debug, Default)]
struct PinState {
    /// All readers of a revision share one pin. A transaction can have thousands of them.
    readers: BTreeMap<Revision, Weak<Revision>>,
    /// The number of entries at which those of dropped pins are removed.
    prune_at: usize,
    checkpoint: Weak<Revision>,
    /// The latest compaction, and how many cores or checkpoints still have garbage that pins kept.
    compacted: Revision,
    cores_behind: usize,
    /// Versions visible only below this revision may have been removed on some core.
    collected: Revision,
}

impl Pins {
    /// Keeps all versions visible at revision `at`. Returns `None` if some may already be removed.
    pub fn pin(&self, at: Revision) -> Option<Pin> {
        let mut state = Some(self.lock()).filter(|state| at >= state.collected)?;
        if state.readers.len() >= state.prune_at {
            state.readers.retain(|_, pin| pin.strong_count() > 0);
            state.prune_at = 2 * state.readers.len();
        }
        let shared = state.readers.entry(at).or_default();
        let pin = shared.upgrade().unwrap_or_else(|| Arc::new(at));
        *shared = Arc::downgrade(&pin);
        Some(pin)
    }

    /// Like [`Pins::pin`], but it is never revoked. There is one checkpoint at a time.
    pub fn pin_for_checkpoint(&self, at: Revision) -> Option<Pin> {
        let mut state = Some(self.lock()).filter(|state| at >= state.collected)?;
        let pin = Arc::new(at);
        state.checkpoint = Arc::downgrade(&pin);
        Some(pin)
    }

    /// Whether a pin at `at` was revoked. A shard must check this in the step that reads there.
    pub fn is_revoked(&self, at: Revision) -> bool {
        at < self.lock().collected
    }

    /// Whether the store may grow to `bytes`. Beyond its quota, which is negative for none, this
    /// revokes the readers' pins that keep garbage. Until that is gone, a quarter more is allowed.
    pub fn make_space(&self, bytes: i64, quota_bytes: i64) -> bool {
        quota_bytes < 0
            || bytes < quota_bytes
            || self.give_way() && bytes - quota_bytes < quota_bytes / 4
    }

    /// Revokes the readers' pins that keep garbage. Returns whether there is such garbage.
    pub fn give_way(&self) -> bool {
        let mut state = self.lock();
        if state.cores_behind > 0 && state.collected < state.compacted {
            let compacted = state.compacted;
            state.collected = compacted;
            state.readers = state.readers.split_off(&compacted);
        }
        state.cores_behind > 0
    }

    /// Records that a core, or the checkpoint, now has garbage that pins have kept, or no longer has any.
    pub fn set_behind(&self, is_behind: bool) {
        let mut state = self.lock();
        state.cores_behind =
            if is_behind { state.cores_behind + 1 } else { state.cores_behind - 1 };
    }

    /// Returns the revision up to which the caller may collect garbage: the lower of `upto` and the
    /// lowest pin. From now on, [`Pins::pin`] rejects revisions below it.
    pub fn limit_collection(&self, upto: Revision) -> Revision {
        let mut state = self.lock();
        state.compacted = state.compacted.max(upto);
        while let Some(first) = state.readers.first_entry()
            && first.get().strong_count() == 0
        {
            first.remove();
        }
        let readers = state.readers.keys().next().copied();
        let first = readers.into_iter().chain(state.checkpoint.upgrade().map(|pin| *pin)).min();
        let upto = first.map_or(upto, |first| first.min(upto));
        state.collected = state.collected.max(upto);
        upto
    }

    fn lock(&self) -> MutexGuard<'_, PinState> {
        self.0.lock().expect("nothing panics while it holds the lock")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinned_revisions_are_not_collected_and_collected_ones_cannot_be_pinned() {
        let pins = Pins::default();
        assert_eq!(pins.limit_collection(Revision(3)), Revision(3));
        assert_eq!(pins.pin(Revision(2)), None);
        let (five, again) = (pins.pin(Revision(5)), pins.pin(Revision(5)));
        let seven = pins.pin(Revision(7));
        assert_eq!(pins.limit_collection(Revision(9)), Revision(5));
        drop(five);
        assert_eq!(pins.limit_collection(Revision(9)), Revision(5), "another reader holds a pin");
        drop(again);
        assert_eq!(pins.limit_collection(Revision(9)), Revision(7));
        assert_eq!(pins.pin(Revision(6)), None);
        drop(seven);
        assert_eq!(pins.limit_collection(Revision(9)), Revision(9));
    }
}
