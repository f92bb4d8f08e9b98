//! What a change to users and roles does to open streams. No watcher gets an event that its user may
//! not read, and a user who keeps the permission keeps the watcher.
//!
//! A stream whose login is no longer valid fails immediately, so that its client logs in and resumes.
//! A watcher whose user lacks the permission fails its stream only when it has an event to get, because
//! administrators replace a permission by revoking it and then granting another.

use super::{Action, Hub};
use crate::auth;
use crate::watch::StreamError;
use crate::watch::watcher::Phase;

impl Hub {
    /// Called when a change may have revoked access. O(watchers).
    pub fn check_access(&mut self, auth: &auth::Store, out: &mut Vec<Action>) {
        let mut failed = Vec::new();
        for (id, stream) in &self.streams {
            let principal = stream.principal.as_ref();
            for &index in stream.watchers.values() {
                let watcher = self.watchers.get(index);
                // The client of a canceled watcher has been told of the compaction.
                if matches!(watcher.phase, Phase::Canceled)
                    || auth.may_watch(principal, &watcher.range)
                {
                    continue;
                }
                if watcher.is_slow() || !auth.is_logged_in(principal) {
                    failed.push(*id);
                    break;
                }
                self.denied.insert(self.watchers.number(index));
            }
        }
        for id in failed {
            self.fail(id, StreamError::AccessChanged, out);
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
            if self.denied.remove(number) {
                due.push(*number);
            }
        }
        for number in due {
            // Another watcher may have failed its stream.
            let Some(watcher) = self.watchers.by_number(number) else { continue };
            let id = watcher.stream;
            if !auth.may_watch(self.streams[&id].principal.as_ref(), &watcher.range) {
                self.fail(id, StreamError::AccessChanged, out);
            }
        }
    }
}
