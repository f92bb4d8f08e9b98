//! A live watcher reads a large revision from the history (R16), although it has not been slow. A compaction right after a
//! large deletion is common, and must not cancel it. So the history stays pinned until the watcher is live again.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::keys::Revision;

/// Garbage collection keeps the history from this revision on while a clone exists.
pub(super) type Pin = Arc<Revision>;

/// A watcher that is not live again after this time is slow, and a compaction cancels it.
const PINNED_MS: u64 = 60_000;

/// The time between two searches for such watchers.
const CHECK_INTERVAL_MS: u64 = 1000;

#[derive(Debug, Default)]
pub(super) struct HistoryPins {
    /// The revision before each large revision whose placeholder is pending.
    pending: Vec<Pin>,
    /// By the index of the watcher: its pin, and when that expires.
    watchers: BTreeMap<usize, (Pin, u64)>,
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

    /// A watcher must read events from the history that the shards have not sent.
    pub(super) fn acquire(&mut self, index: usize) {
        if let Some(pin) = self.pending.iter().min() {
            self.watchers.entry(index).or_insert((Arc::clone(pin), self.checked_ms + PINNED_MS));
        }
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
