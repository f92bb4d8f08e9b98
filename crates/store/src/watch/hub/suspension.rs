//! Takes a stream out of one core's hub, and continues it in another's, when its connection moves.
//!
//! A suspended watcher is only the revision of its next event. The new hub lets it catch up from the
//! history, like any that was not live for a while. It has not fallen behind, so that history is
//! pinned. Its client notices nothing.

use std::collections::VecDeque;

use super::super::watcher::{Phase, WatchOptions, Watcher};
use super::super::{StreamId, WatchInput};
use super::pins::{Pin, WatcherPin};
use super::{Action, DENIED, Hub, Now};
use crate::auth::{self, Principal};
use crate::tenants::WatcherSlot;
use crate::types::{KeyRange, Revision};

/// One call suspends no further stream after this many watchers.
const TURN_WATCHERS_MAX: usize = 2048;

/// All that a hub knows about a stream, except for the responses that it has sent.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SuspendedStream {
    pub principal: Option<Principal>,
    watchers: Vec<SuspendedWatcher>,
    next_id: i64,
    deferred: VecDeque<WatchInput>,
    has_progress_request: bool,
    progress_due_ms: u64,
}

/// See [`Watcher`].
#[derive(Clone, Debug, PartialEq)]
struct SuspendedWatcher {
    id: i64,
    range: KeyRange,
    wants: WatchOptions,
    start: Revision,
    next: Revision,
    is_canceled: bool,
    quiet: bool,
    slot: Option<WatcherSlot>,
    pin: Option<WatcherPin>,
}

impl SuspendedStream {
    pub fn watchers(&self) -> usize {
        self.watchers.len()
    }
}

impl Hub {
    /// Whether a stream has got [`WatchInput::Suspend`], and waits for [`Hub::suspend`].
    pub fn has_streams_to_suspend(&self) -> bool {
        !self.suspending.is_empty()
    }

    /// Closes some of these streams, each with an [`Action::Suspended`]. Call this after [`Hub::advance`],
    /// with a pin on its watermark.
    pub fn suspend(&mut self, pin: &Pin, out: &mut Vec<Action>) {
        let mut suspended = 0;
        while suspended < TURN_WATCHERS_MAX
            && let Some(id) = self.suspending.pop()
        {
            let Some(stream) = self.streams.get_mut(&id) else { continue };
            suspended += stream.watchers.len();
            let mut watchers = Vec::with_capacity(stream.watchers.len());
            for &index in stream.watchers.values() {
                let watcher = self.watchers.at(index);
                // A live watcher has had all events up to the watermark.
                let next = watcher.live_from().map_or(watcher.next, |next| next.max(self.w.next()));
                watchers.push(SuspendedWatcher {
                    id: watcher.id,
                    range: watcher.range.clone(),
                    wants: watcher.wants,
                    start: watcher.start,
                    next,
                    is_canceled: matches!(watcher.phase, Phase::Canceled),
                    quiet: watcher.quiet,
                    slot: watcher.slot.take(),
                    pin: self.pins.export(index, (next >= **pin).then_some(pin)),
                });
            }
            let state = SuspendedStream {
                principal: stream.principal.take(),
                watchers,
                next_id: stream.next_id,
                deferred: std::mem::take(&mut stream.deferred),
                has_progress_request: self.progress_requests.contains(&id),
                progress_due_ms: stream.progress_due_ms,
            };
            self.close(id, out);
            out.push(Action::Suspended { stream: id, state: Box::new(state) });
        }
    }

    /// Continues `state` in a stream that has just been opened.
    pub(super) fn resume(
        &mut self,
        id: StreamId,
        (state, unread_bytes): (SuspendedStream, usize),
        auth: &auth::Store,
        now: Now,
        out: &mut Vec<Action>,
    ) {
        self.note_compaction(now.compacted, out);
        let Some(stream) = self.streams.get_mut(&id) else { return };
        assert!(stream.watchers.is_empty(), "a stream is resumed before its first request");
        stream.add(unread_bytes);
        stream.principal = state.principal;
        stream.next_id = state.next_id;
        self.progress_due.remove(&(stream.progress_due_ms, id));
        stream.progress_due_ms = state.progress_due_ms;
        self.progress_due.insert((stream.progress_due_ms, id));
        if state.has_progress_request {
            self.progress_requests.insert(id);
        }
        for watcher in state.watchers {
            self.resume_watcher(id, watcher, auth, out);
        }
        for input in state.deferred {
            self.input(id, input, auth, now, out);
        }
    }

    fn resume_watcher(
        &mut self,
        stream_id: StreamId,
        watcher: SuspendedWatcher,
        auth: &auth::Store,
        out: &mut Vec<Action>,
    ) {
        let SuspendedWatcher { id, range, wants, start, next, is_canceled, quiet, slot, pin } =
            watcher;
        let stream = self.streams.get_mut(&stream_id).expect("checked by the caller");
        // No hub has checked it if permissions were revoked in the meantime.
        let is_permitted = auth.may_watch(stream.principal.as_ref(), &range);
        stream.unread.adopt_watcher(&range);
        let phase = if is_canceled { Phase::Canceled } else { Phase::Queued };
        let batch = Vec::new();
        let watcher =
            Watcher { stream: stream_id, id, range, wants, start, next, phase, quiet, batch, slot };
        let index = self.watchers.insert(watcher);
        stream.watchers.insert(id, index);
        if is_canceled {
            return;
        }
        if !is_permitted {
            return self.cancel_with_reason(index, DENIED, out);
        }
        if let Some(pin) = pin {
            self.pins.import(index, pin);
        }
        self.queue(index, out);
    }
}
