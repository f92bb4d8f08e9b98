//! Moves a watch stream from one core's hub to another's, when the stream's connection moves. The
//! old hub suspends the stream, and the new hub resumes it.
//!
//! A suspended watcher keeps no events, only the revision from which it needs them. In the new hub,
//! it catches up from the history. Unless the watcher had already fallen behind, that history is
//! pinned, so that a compaction does not cancel the watcher. The client notices nothing.

use super::pin::Pin;
use super::{Action, Hub, Now};
use crate::auth::{self, Principal};
use crate::tenants::WatcherSlot;
use crate::types::{KeyRange, Revision};
use crate::watch::watcher::{Phase, WatchOptions, Watcher};
use crate::watch::{StreamId, WatchInput};

/// Soft limit on the watchers that one call to `Hub::suspend` handles. It stops after the stream
/// that reaches the limit.
const TURN_WATCHERS_MAX: usize = 2048;

/// The state of a stream that moves to the new hub. It includes neither the responses that were
/// already sent nor the stream's quota (see `Hub::set_quota`).
#[derive(Debug, Default, PartialEq)]
pub struct SuspendedStream {
    pub principal: Option<Principal>,
    watchers: Vec<SuspendedWatcher>,
    next_id: i64,
    has_progress_request: bool,
    progress_due_ms: u64,
}

/// The fields of a [`Watcher`] that move to the other core, and its pin on the history.
#[derive(Debug, PartialEq)]
struct SuspendedWatcher {
    id: i64,
    range: KeyRange,
    wants: WatchOptions,
    start: Revision,
    next: Revision,
    is_canceled: bool,
    quiet: bool,
    slot: Option<WatcherSlot>,
    pin: Option<Pin>,
}

impl SuspendedStream {
    pub fn watchers(&self) -> usize {
        self.watchers.len()
    }
}

impl Hub {
    /// Whether a stream has received [`WatchInput::Suspend`], and waits for [`Hub::suspend`].
    pub fn has_streams_to_suspend(&self) -> bool {
        !self.suspending.is_empty()
    }

    /// Removes streams that wait to be suspended, and emits each one's state in an
    /// [`Action::Suspended`]. If they have many watchers, some streams are left for the next call.
    /// Call this after [`Hub::advance`].
    pub fn suspend(&mut self, out: &mut Vec<Action>) {
        let mut suspended = 0;
        while suspended < TURN_WATCHERS_MAX
            && let Some(id) = self.suspending.pop()
        {
            // The stream may have been closed since it asked to be suspended.
            let Some(stream) = self.streams.get_mut(&id) else { continue };
            if stream.is_in_revision() {
                stream.deferred.push_back(WatchInput::Suspend);
                continue;
            }
            suspended += stream.watchers.len();
            let mut watchers = Vec::with_capacity(stream.watchers.len());
            for &index in stream.watchers.values() {
                let watcher = self.watchers.get_mut(index);
                let next = match watcher.live_from() {
                    // A live watcher has been sent all events up to the watermark.
                    Some(next) => next.max(self.watermark.next()),
                    None => watcher.next,
                };
                if watcher.live_from().is_some() {
                    self.history.protect(index);
                }
                watchers.push(SuspendedWatcher {
                    id: watcher.id,
                    range: watcher.range.clone(),
                    wants: watcher.wants,
                    start: watcher.start,
                    next,
                    is_canceled: matches!(watcher.phase, Phase::Canceled),
                    quiet: watcher.quiet,
                    slot: watcher.slot.take(),
                    pin: self.history.of(index),
                });
            }
            let state = SuspendedStream {
                principal: stream.principal.take(),
                watchers,
                next_id: stream.next_id,
                has_progress_request: self.progress_requests.contains(&id),
                progress_due_ms: stream.progress_due_ms,
            };
            self.end(id, out);
            out.push(Action::Suspended { stream: id, state: Box::new(state) });
        }
    }

    /// Continues `state` in a stream that has just been opened.
    pub(super) fn resume(
        &mut self,
        id: StreamId,
        state: SuspendedStream,
        unread_bytes: usize,
        auth: &auth::Store,
        now: Now,
        out: &mut Vec<Action>,
    ) {
        self.note_compaction(now.compacted);
        let Some(stream) = self.streams.get_mut(&id) else { return };
        assert!(stream.watchers.is_empty(), "a stream is resumed before its first request");
        stream.outflow.add(unread_bytes);
        stream.principal = state.principal;
        stream.next_id = state.next_id;
        self.progress_due.remove(&(stream.progress_due_ms, id));
        stream.progress_due_ms = state.progress_due_ms;
        self.progress_due.insert((stream.progress_due_ms, id));
        if state.has_progress_request {
            self.progress_requests.insert(id);
        }
        for watcher in state.watchers {
            self.resume_watcher(id, watcher, out);
        }
        // Permissions may have been revoked while the stream was in no hub.
        self.check_stream(id, auth, out);
    }

    fn resume_watcher(
        &mut self,
        stream_id: StreamId,
        watcher: SuspendedWatcher,
        out: &mut Vec<Action>,
    ) {
        let SuspendedWatcher { id, range, wants, start, next, is_canceled, quiet, slot, pin } =
            watcher;
        let stream = self.streams.get_mut(&stream_id).expect("checked by the caller");
        stream.outflow.add_watcher(&range);
        let index = self.watchers.insert(Watcher {
            stream: stream_id,
            id,
            range,
            wants,
            start,
            next,
            phase: if is_canceled { Phase::Canceled } else { Phase::Queued },
            quiet,
            batch: Vec::new(),
            slot,
        });
        stream.watchers.insert(id, index);
        if is_canceled {
            return;
        }
        if let Some(pin) = pin {
            self.history.import(index, pin);
        }
        self.queue(index, out);
    }
}
