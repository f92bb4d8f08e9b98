//! Pins the history for live watchers that must read a revision from it.
//!
//! A *live* watcher gets its events directly from the shards. These are *incomplete* in two cases:
//! - The revision is large, so the shards send only a *placeholder* instead of its events (R12).
//! - An event lacks the `prev_kv` that a watcher wants, for example if that value is not in memory.
//!
//! Such a watcher has not fallen behind, so a compaction, which often follows a large deletion,
//! must not cancel it. The history therefore stays pinned until the watcher is live again, or for
//! `PINNED_MS` at most. A watcher that moves to another core gets such a pin too (see
//! `suspension`).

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

/// How often expired pins are removed.
const CHECK_INTERVAL_MS: u64 = 1000;

#[derive(Debug, Default)]
pub(super) struct HistoryPins {
    /// For each incomplete event that still waits for the watermark, a pin on the revision before
    /// it. That keeps both the event and its `prev_kv` readable.
    pending: Vec<Pin>,
    /// The pins of the watchers that are catching up, by watcher index.
    watchers: BTreeMap<usize, WatcherPin>,
    /// When expired pins were last removed. This also serves as the approximate current time, from
    /// which a new pin's expiry is computed.
    checked_ms: u64,
}

impl HistoryPins {
    pub(super) fn add(&mut self, pin: Pin) {
        self.pending.push(pin);
    }

    /// Drops the pins of the incomplete events that no longer wait for the watermark. `is_pending`
    /// is called with each event's revision.
    pub(super) fn retain(&mut self, is_pending: impl Fn(Revision) -> bool) {
        self.pending.retain(|pin| is_pending(pin.next()));
    }

    /// Pins the history for a watcher that must read events which the shards did not send. It gets
    /// the oldest pending pin, if there is any. A watcher that already has a pin keeps that one and
    /// its expiry time.
    pub(super) fn acquire(&mut self, index: usize) {
        if let Some(pin) = self.pending.iter().min() {
            self.watchers.entry(index).or_insert(WatcherPin::new(pin, self.checked_ms));
        }
    }

    /// Called when a watcher moves to another core. Removes and returns its pin. A watcher without
    /// a pin gets a new one made from `fresh`, or `None` if `fresh` is `None`.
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
