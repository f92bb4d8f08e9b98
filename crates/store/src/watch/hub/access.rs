//! What a change to users and roles does to open streams. No watcher gets an event that its user may
//! not read, and a user who keeps the permission keeps the watcher.
//!
//! A stream whose login is no longer valid fails immediately, because all its watchers are affected. A
//! watcher whose user lacks the permission is canceled, but only when it has an event to get, because
//! administrators replace a permission by revoking it and then granting another.

use super::{Action, DENIED, Hub, pb};
use crate::auth;
use crate::watch::watcher::Phase;
use crate::watch::{StreamError, StreamId, WatchInput};

impl Hub {
    /// Called when a change may have revoked access. O(watchers).
    pub fn check_access(&mut self, auth: &auth::Store, out: &mut Vec<Action>) {
        for id in Vec::from_iter(self.streams.keys().copied()) {
            self.check_stream(id, auth, out);
        }
    }

    pub(super) fn check_stream(&mut self, id: StreamId, auth: &auth::Store, out: &mut Vec<Action>) {
        let Some(stream) = self.streams.get(&id) else { return };
        let principal = stream.principal.as_ref();
        let mut due = Vec::new();
        for (&watch_id, &index) in &stream.watchers {
            let watcher = self.watchers.get(index);
            // The client of a canceled watcher has been told of the compaction.
            if matches!(watcher.phase, Phase::Canceled) || auth.may_watch(principal, &watcher.range)
            {
                continue;
            }
            if !auth.is_logged_in(principal) {
                return self.fail(id, StreamError::AccessChanged, out);
            }
            if watcher.is_slow() {
                due.push(watch_id);
            } else {
                self.denied.insert(self.watchers.number(index));
            }
        }
        for watch_id in due {
            self.deny(id, watch_id, out);
        }
    }

    /// Checks again the watchers that lacked the permission, and that have an event now. Must be called
    /// before each [`Hub::advance`].
    #[inline]
    pub fn check_denied(&mut self, auth: &auth::Store, out: &mut Vec<Action>) {
        if !self.denied.is_empty() {
            self.check_denied_with_events(auth, out);
        }
    }

    fn check_denied_with_events(&mut self, auth: &auth::Store, out: &mut Vec<Action>) {
        let mut due = Vec::new();
        let recipients = self.pending.values().flat_map(|matched| &matched.watchers);
        for number in recipients.chain(&self.overflowed) {
            if self.denied.remove(number)
                && let Some(watcher) = self.watchers.by_number(*number)
                && !auth.may_watch(self.streams[&watcher.stream].principal.as_ref(), &watcher.range)
            {
                due.push((watcher.stream, watcher.id));
            }
        }
        for (id, watch_id) in due {
            self.deny(id, watch_id, out);
        }
    }

    /// Cancels a watcher whose user may not read its next event.
    fn deny(&mut self, id: StreamId, watch_id: i64, out: &mut Vec<Action>) {
        // Another watcher may have failed the stream.
        let Some(stream) = self.streams.get_mut(&id) else { return };
        let index = stream.watchers[&watch_id];
        if !stream.is_in_revision() {
            self.send_denial(id, watch_id, out);
        } else if stream.transfers_to(index) {
            // Its client has a part of a message, which only the end of the stream can take back.
            return self.fail(id, StreamError::AccessChanged, out);
        } else {
            // It must precede a request that uses the ID again.
            stream.deferred.push_front(WatchInput::Denied(watch_id));
        }
        self.drop_watcher(index, out);
        self.schedule(id, out);
    }

    pub(super) fn send_denial(&mut self, id: StreamId, watch_id: i64, out: &mut Vec<Action>) {
        let cancel_reason = DENIED.to_owned();
        let canceled =
            pb::WatchResponse { watch_id, canceled: true, cancel_reason, ..Default::default() };
        if self.streams.contains_key(&id) {
            self.send_control(id, self.watermark, &canceled, out);
        }
    }
}
