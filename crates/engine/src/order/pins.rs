//! A read that lasts longer than one turn *pins* its revision. Garbage collection and checkpoints
//! keep every version visible at a pinned revision. This module does not know which keys are read,
//! or for how long. When the store reaches its quota, or memory or disk run out, the readers' pins
//! below the latest compaction are [revoked](Pins::give_way).
//!
//! Garbage is the versions that a compaction has discarded, but that still take up space. To
//! collect them is to remove them.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use cored_store::types::Revision;
use parking_lot::Mutex;

/// Keeps a revision readable until the last clone is dropped, or it is revoked.
pub type Pin = Arc<Revision>;

/// A member's pinned revisions. Only multi-turn reads and garbage collection take the lock, so it
/// is rarely contended.
#[derive(Debug, Default)]
pub struct Pins(Mutex<PinState>);

#[derive(Debug, Default)]
struct PinState {
    /// The readers' pins, by revision. All readers of a revision share one pin, because a single
    /// transaction can have thousands of reads.
    readers: BTreeMap<Revision, Weak<Revision>>,
    /// When `readers` reaches this size, the entries of dropped pins are removed.
    prune_at: usize,
    /// The pin of the checkpoint in progress, if any.
    checkpoint: Weak<Revision>,
    /// The revision of the latest compaction.
    compacted: Revision,
    /// How many cores are *behind*: they still have garbage that a pin has kept them from
    /// collecting. If a checkpoint contains such garbage, the count is one higher.
    cores_behind: usize,
    /// The oldest revision that is still readable. Some core may have removed versions that are
    /// visible only at earlier revisions.
    collected: Revision,
}

impl PinState {
    fn add_reader(&mut self, at: Revision) -> Pin {
        if self.readers.len() >= self.prune_at {
            self.readers.retain(|_, pin| pin.strong_count() > 0);
            self.prune_at = 2 * self.readers.len();
        }
        let shared = self.readers.entry(at).or_default();
        let pin = shared.upgrade().unwrap_or_else(|| Arc::new(at));
        *shared = Arc::downgrade(&pin);
        pin
    }
}

impl Pins {
    /// Keeps all versions visible at revision `at`. Returns `None` if some may already be removed.
    pub fn pin(&self, at: Revision) -> Option<Pin> {
        let mut state = self.0.lock();
        if at < state.collected {
            return None;
        }
        Some(state.add_reader(at))
    }

    /// Keeps all history that has not been compacted yet.
    pub fn pin_history(&self) -> Pin {
        let mut state = self.0.lock();
        let compacted = state.compacted;
        assert!(state.collected <= compacted, "history was collected before its compaction");
        state.add_reader(compacted)
    }

    /// Like [`Pins::pin`], but the pin is never revoked. It replaces the previous checkpoint's pin,
    /// since only one checkpoint is in progress at a time.
    pub fn pin_for_checkpoint(&self, at: Revision) -> Option<Pin> {
        let mut state = self.0.lock();
        if at < state.collected {
            return None;
        }
        let pin = Arc::new(at);
        state.checkpoint = Arc::downgrade(&pin);
        Some(pin)
    }

    /// Whether a reader's pin at `at` was revoked. A shard must check this directly before each
    /// read at `at`, because it may have collected garbage since the previous read.
    pub fn is_revoked(&self, at: Revision) -> bool {
        at < self.0.lock().collected
    }

    /// Returns whether the store may grow to `bytes`. A negative quota means no limit.
    ///
    /// If `bytes` reaches the quota, revokes the readers' pins that keep garbage from being
    /// collected. While such garbage remains, the store may exceed its quota by a quarter.
    pub fn make_space(&self, bytes: i64, quota_bytes: i64) -> bool {
        if quota_bytes < 0 || bytes < quota_bytes {
            return true;
        }
        let has_garbage = self.give_way();
        has_garbage && bytes - quota_bytes < quota_bytes / 4
    }

    /// If pins have kept garbage from being collected, revokes the readers' pins below the latest
    /// compaction. Returns whether there is such garbage.
    pub fn give_way(&self) -> bool {
        let mut state = self.0.lock();
        if state.cores_behind > 0 && state.collected < state.compacted {
            let compacted = state.compacted;
            state.collected = compacted;
            state.readers = state.readers.split_off(&compacted);
        }
        state.cores_behind > 0
    }

    /// Records whether a core or a checkpoint still has garbage because of a pin. This increments
    /// or decrements a count, so call it only when `is_behind` changes.
    pub fn set_behind(&self, is_behind: bool) {
        let mut state = self.0.lock();
        if is_behind {
            state.cores_behind += 1;
        } else {
            debug_assert!(state.cores_behind > 0, "a core caught up that was not behind");
            state.cores_behind -= 1;
        }
    }

    /// Returns the revision up to which the caller may collect garbage: the lower of `upto` and the
    /// lowest pin. From now on, [`Pins::pin`] rejects revisions below the returned one. `upto` must
    /// be the caller's compaction revision, which is recorded for `give_way`.
    pub fn limit_collection(&self, upto: Revision) -> Revision {
        let mut state = self.0.lock();
        state.compacted = state.compacted.max(upto);
        while let Some(first) = state.readers.first_entry()
            && first.get().strong_count() == 0
        {
            first.remove();
        }
        let mut limit = upto;
        if let Some(lowest) = state.readers.keys().next() {
            limit = limit.min(*lowest);
        }
        if let Some(checkpoint) = state.checkpoint.upgrade() {
            limit = limit.min(*checkpoint);
        }
        state.collected = state.collected.max(limit);
        limit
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
