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

#[derive(Clone, Debug, PartialEq)]
pub(super) struct WatcherPin {
    pin: Pin,
    expires_ms: u64,
}

impl WatcherPin {
    fn new(pin: &Pin, now_ms: u64) -> WatcherPin {
        WatcherPin { pin: Arc::clone(pin), expires_ms: now_ms + PINNED_MS }
    }
}

/// Pin timeout. A watcher that is not live again by then counts as slow, and a compaction can
/// cancel it.
const PINNED_MS: u64 = 60_000;

const CHECK_INTERVAL_MS: u64 = 1000;

#[derive(Debug, Default)]
pub(super) struct HistoryPins {
    /// For each large revision still waiting for the watermark, a pin on the revision before it.
    pending: Vec<Pin>,
    /// The pins of the watchers that are catching up, by watcher index.
    watchers: BTreeMap<usize, WatcherPin>,
    /// When expired pins were last removed. New pins use it as the current time.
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
            self.watchers.entry(index).or_insert(WatcherPin::new(pin, self.checked_ms));
        }
    }

    /// The pin that a watcher takes to another core: its own, or else `fresh`.
    pub(super) fn export(&mut self, index: usize, fresh: Option<&Pin>) -> Option<WatcherPin> {
        let fresh = fresh.map(|pin| WatcherPin::new(pin, self.checked_ms));
        self.watchers.remove(&index).or(fresh)
    }

    pub(super) fn import(&mut self, index: usize, pin: WatcherPin) {
        self.watchers.insert(index, pin);
    }

    pub(super) fn of(&self, index: usize) -> Option<Pin> {
        self.watchers.get(&index).map(|held| Arc::clone(&held.pin))
    }

    pub(super) fn release(&mut self, index: usize) {
        self.watchers.remove(&index);
    }

    pub(super) fn expire(&mut self, now_ms: u64) {
        if now_ms >= self.checked_ms + CHECK_INTERVAL_MS {
            self.checked_ms = now_ms;
            self.watchers.retain(|_, held| now_ms < held.expires_ms);
        }
    }
}
