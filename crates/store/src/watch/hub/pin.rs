//! Keeps the history that watchers need, so that a compaction cancels only those whose client has
//! fallen behind.
//!
//! A live watcher can be sent back to the history at any time, even by a revision that another core
//! has already seen compacted. A hub with streams therefore always holds a pin, which follows the
//! compactions. It stays behind for the *protected watchers*: those that were live or started at
//! the current revision, and those in the middle of a revision. A watcher loses that protection
//! once it has waited for its client for [`WAITS_MAX`] seconds in total.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Hub;
use crate::types::Revision;

/// While a clone exists, garbage collection keeps the history from this revision on.
pub(super) type Pin = Arc<Revision>;

const WAITS_MAX: u8 = 5;

const CHECK_INTERVAL_MS: u64 = 1000;

#[derive(Debug, Default)]
pub(super) struct HistoryPin {
    pub(super) pin: Option<Pin>,
    /// By watcher index, the number of checks at which the watcher was waiting for its client.
    protected: BTreeMap<usize, u8>,
    checked_ms: u64,
    /// Whether the pin may be older than the protected watchers need.
    is_outdated: bool,
}

impl HistoryPin {
    pub(super) fn protect(&mut self, index: usize) {
        self.protected.entry(index).or_insert(0);
    }

    pub(super) fn release(&mut self, index: usize) {
        self.protected.remove(&index);
    }

    pub(super) fn is_protected(&self, index: usize) -> bool {
        self.protected.contains_key(&index)
    }

    /// The pin with which a watcher may read compacted history.
    pub(super) fn of(&self, index: usize) -> Option<Pin> {
        if self.is_protected(index) { self.pin.clone() } else { None }
    }

    /// Protects a watcher that has brought its pin from another core.
    pub(super) fn import(&mut self, index: usize, pin: Pin) {
        self.protect(index);
        if self.pin.as_ref().is_none_or(|own| pin < *own) {
            self.pin = Some(pin);
        }
    }

    pub(super) fn note_compaction(&mut self) {
        self.is_outdated = true;
    }
}

impl Hub {
    /// Moves the pin forward if it can. `pin` must pin the given revision, or a later one if that is
    /// gone. Call this after [`Hub::advance`], and after a stream has been opened.
    #[inline]
    pub fn update_pin(&mut self, compacted: Revision, pin: impl FnOnce(Revision) -> Pin) {
        self.note_compaction(compacted);
        let history = &mut self.history;
        if self.streams.is_empty() {
            history.pin = None;
            return;
        }
        let mut needed = self.compacted.min(self.watermark);
        if let Some(own) = &history.pin
            && (**own >= needed || !history.is_outdated && !history.protected.is_empty())
        {
            return;
        }
        history.is_outdated = false;
        for &index in history.protected.keys() {
            // The revision before an event has its `prev_kv`.
            needed = needed.min(self.watchers.get(index).next.prev());
        }
        if history.pin.as_ref().is_none_or(|own| **own < needed) {
            history.pin = Some(pin(needed));
        }
    }

    /// Once a second, counts the time that protected watchers wait for their clients.
    pub(super) fn expire_protection(&mut self, now_ms: u64) {
        let history = &mut self.history;
        if history.protected.is_empty() || now_ms < history.checked_ms + CHECK_INTERVAL_MS {
            return;
        }
        let since_ms = std::mem::replace(&mut history.checked_ms, now_ms);
        history.is_outdated = true;
        history.protected.retain(|&index, waits| {
            let stream = &self.streams[&self.watchers.get(index).stream];
            // A large revision takes as long as it takes, provided that the client keeps reading.
            let is_in_transfer = stream.transfer.is_some() && stream.sent_ms >= since_ms;
            if !stream.outflow.is_open() && !is_in_transfer {
                *waits += 1;
            }
            *waits <= WAITS_MAX
        });
    }
}
