//! Pins revisions for reads that last longer than one turn. Garbage collection and checkpoints keep
//! every version visible at a pinned revision. This module does not know which keys are read, or
//! for how long.

use std::sync::{Arc, Mutex, MutexGuard, Weak};

use cored_store::types::Revision;

/// Keeps a revision readable until the last clone is dropped.
pub type Pin = Arc<Revision>;

/// A member's pinned revisions. Only multi-turn reads and garbage collection take the lock, so it
/// is rarely contended.
#[derive(Debug, Default)]
pub struct Pins(Mutex<PinState>);

#[derive(Debug, Default)]
struct PinState {
    pinned: Vec<Weak<Revision>>,
    /// Versions visible only below this revision may have been removed on some core.
    collected: Revision,
}

impl Pins {
    /// Keeps all versions visible at revision `at`. Returns `None` if some may already be removed.
    pub fn pin(&self, at: Revision) -> Option<Pin> {
        let mut state = self.lock();
        if at < state.collected {
            return None;
        }
        let pin = Arc::new(at);
        state.pinned.retain(|pin| pin.strong_count() > 0);
        state.pinned.push(Arc::downgrade(&pin));
        Some(pin)
    }

    /// Returns the revision up to which the caller may collect garbage: the lower of `upto` and the
    /// lowest pin. From now on, [`Pins::pin`] rejects revisions below it.
    pub fn limit_collection(&self, upto: Revision) -> Revision {
        let mut state = self.lock();
        let first = state.pinned.iter().filter_map(Weak::upgrade).map(|pin| *pin).min();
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
