//! Pins the history for live watchers that must read a large revision from it. Shards send no
//! events for a large revision, only a *placeholder* (R12). The same holds for an event whose
//! `prev_kv` is on the disk.
//!
//! Such a watcher has not fallen behind, so a compaction, which often follows a large deletion,
//! must not cancel it. The history therefore stays pinned until the watcher is live again.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::types::Revision;

/// While a clone exists, garbage collection keeps the history from this revision on.
pub(super) type Pin = Arc<Revision>;

/// A watcher's pin and its expiry time.
pub(super) type WatcherPin = (Pin, u64);

/// Pin timeout. A watcher that is not live again by then counts as slow, and a compaction can
/// cancel it.
const PINNED_MS: u64 = 60_000;

const CHECK_INTERVAL_MS: u64 = 1000;

#[derive(Debug, Default)]
pub(super) struct HistoryPins {
    /// For each large revision still waiting for the watermark, a pin on the revision before it.
    pending: Vec<Pin>,
    /// By watcher index.
    watchers: BTreeMap<usize, WatcherPin>,
    checked_ms: u64,
}

impl HistoryPins {
    pub(super) fn add(&mut self, pin: Pin) {
        self.pending.push(pin);
    }

    /// Keeps the pins of the large revisions that are still pending.
    pub(super) fn retain(&mut self, is_pending: impl Fn(Revision) -> bool) {
        self.pending.retain(|pin| is_pending(pin.next()));
    }

    /// Pins the history for a watcher that must read events which the shards did not send.
    pub(super) fn acquire(&mut self, index: usize) {
        if let Some(pin) = self.pending.iter().min() {
            self.watchers.entry(index).or_insert((Arc::clone(pin), self.checked_ms + PINNED_MS));
        }
    }

    /// The pin that a watcher takes to another core: its own, or else `fresh`.
    pub(super) fn export(&mut self, index: usize, fresh: Option<&Pin>) -> Option<WatcherPin> {
        let fresh = fresh.map(|pin| (Arc::clone(pin), self.checked_ms + PINNED_MS));
        self.watchers.remove(&index).or(fresh)
    }

    pub(super) fn import(&mut self, index: usize, pin: WatcherPin) {
        self.watchers.insert(index, pin);
    }

    pub(super) fn of(&self, index: usize) -> Option<Pin> {
        self.watchers.get(&index).map(|(pin, _)| Arc::clone(pin))
    }

    pub(super) fn release(&mut self, index: usize) {
        self.watchers.remove(&index);
    }

    pub(super) fn expire(&mut self, now_ms: u64) {
        if now_ms >= self.checked_ms + CHECK_INTERVAL_MS {
            self.checked_ms = now_ms;
            self.watchers.retain(|_, (_, until_ms)| now_ms < *until_ms);
        }
    }
}
