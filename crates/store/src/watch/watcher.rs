//! The state of a watcher and of a stream, both managed by the [hub](super::hub).

use std::collections::{BTreeMap, VecDeque};

use super::outflow::Outflow;
use super::transfer::Transfer;
use super::{Event, StreamId, WatchInput};
use crate::auth::Principal;
use crate::tenants::{WatcherQuota, WatcherSlot};
use crate::types::{KeyRange, Revision};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WatchOptions {
    pub(super) puts: bool,
    pub(super) deletes: bool,
    /// The request's `prev_kv`.
    pub(super) previous: bool,
    pub(super) fragments: bool,
    pub(super) progress: bool,
}

impl WatchOptions {
    /// Whether the event passes the watcher's filters. A placeholder, which stands for all events
    /// of a large revision (R12), always does, because that revision may contain both puts and
    /// deletions.
    pub(super) fn accepts(self, event: &Event) -> bool {
        if event.is_placeholder() {
            return true;
        }
        if event.delete { self.deletes } else { self.puts }
    }

    /// Whether the event lacks data that this watcher needs. The watcher must then read the event's
    /// revision from the history.
    pub(super) fn needs_history(self, event: &Event) -> bool {
        event.is_placeholder() || (self.previous && event.lacks_previous)
    }
}

/// How a watcher currently gets its events.
#[derive(Debug)]
pub(super) enum Phase {
    /// Waiting to read history, until its stream has room and the core may start another read.
    Queued,
    /// Reading history. Registers with the shards once it has caught up to revision `until`.
    Reading { until: Revision },
    /// Registering with the shards. Events that the watermark reaches are buffered in `held` until
    /// all shards have replied.
    Registering { held: Vec<Event>, held_bytes: usize },
    /// Waiting for the watermark to reach `Watcher::next`. The watcher's registration failed,
    /// because a shard already had more of its events than fit in one reply. The watcher cannot
    /// read those events from the history yet, because they are above the watermark.
    Ahead,
    /// Registered: the shards send it every event.
    Live,
    /// The client was told that the watcher's next revision is compacted. As in etcd, the watcher
    /// stays in the stream and keeps its ID until the client cancels it.
    Canceled,
}

#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) stream: StreamId,
    /// The client-visible watch ID.
    pub(super) id: i64,
    pub(super) range: KeyRange,
    pub(super) wants: WatchOptions,
    /// The request's `start_revision`; zero means "from now on".
    pub(super) start: Revision,
    /// All events before this revision have been sent. In phase `Live`, this advances only when an
    /// event is sent, so it can be far below the watermark.
    pub(super) next: Revision,
    pub(super) phase: Phase,
    /// No event was sent since the last check for progress notifications.
    pub(super) quiet: bool,
    /// Scratch space for `Hub::release`: this watcher's events, as indexes into the events that the
    /// watermark has reached in this turn.
    pub(super) batch: Vec<u32>,
    /// Counts the watcher toward its user's limit.
    pub(super) slot: Option<WatcherSlot>,
}

impl Watcher {
    /// `next`, if the watcher is live.
    pub(super) fn live_from(&self) -> Option<Revision> {
        match self.phase {
            Phase::Live => Some(self.next),
            _ => None,
        }
    }

    pub(super) fn is_reading(&self) -> bool {
        matches!(self.phase, Phase::Reading { .. })
    }

    /// Whether the watcher is still catching up, or waiting to. Used for metrics.
    pub(super) fn is_slow(&self) -> bool {
        !matches!(self.phase, Phase::Live | Phase::Canceled)
    }

    /// Whether the watcher was canceled, or its start revision is above `watermark`. As in etcd, a
    /// stream with such a watcher gets no response to a progress request.
    pub(super) fn is_beyond(&self, watermark: Revision) -> bool {
        matches!(self.phase, Phase::Canceled) || self.start > watermark
    }

    /// Whether the watcher may be sent a progress notification at `watermark`, the hub's current
    /// one. The watcher must be live, which implies that it has been sent all its events up to
    /// there. It must also not start in the future: `next` is at most `watermark + 1`.
    pub(super) fn is_synced(&self, watermark: Revision) -> bool {
        self.live_from().is_some_and(|next| watermark >= next.prev())
    }
}

#[derive(Debug, Default)]
pub(super) struct Stream {
    /// The user of the stream's latest authenticated create request. `None` if there was none.
    pub(super) principal: Option<Principal>,
    pub(super) quota: Option<WatcherQuota>,
    /// Watcher indexes by watch ID.
    pub(super) watchers: BTreeMap<i64, usize>,
    /// Where the search for a free watch ID starts, if a create request does not choose one.
    pub(super) next_id: i64,
    pub(super) outflow: Outflow,
    /// When the transport last reported that it had sent responses.
    pub(super) sent_ms: u64,
    /// The numbers of the watchers in phase `Queued`, the next one first.
    pub(super) queued: VecDeque<u64>,
    /// Whether the stream is in the hub's queue for history reads.
    pub(super) is_scheduled: bool,
    /// The number of its history reads in flight.
    pub(super) reads: usize,
    pub(super) transfer: Option<Transfer>,
    /// Whether the latest history read filled a good part of the stream's room. If so, its watchers
    /// read one at a time, because the results of further reads would be dropped.
    pub(super) has_large_reads: bool,
    /// The requests that were on their way when the stream's transfer began.
    pub(super) deferred: VecDeque<WatchInput>,
    pub(super) progress_due_ms: u64,
    /// Scratch space for `Hub::release`: the index, among the output actions, of this stream's
    /// latest `Action::Send` with events. The index may be left over from an earlier call, so
    /// the next one checks that the action there belongs to this stream.
    pub(super) last_send: usize,
}

impl Stream {
    /// Whether the client has received only a part of a revision, so that nothing else may be sent.
    pub(super) fn is_in_revision(&self) -> bool {
        self.transfer.as_ref().is_some_and(|transfer| transfer.has_begun)
    }

    /// Whether whole responses of `bytes` may be sent now.
    #[inline]
    pub(super) fn accepts(&self, bytes: usize) -> bool {
        self.transfer.is_none() && self.outflow.fits(bytes)
    }

    /// Whether the watcher at `index` is being sent a revision in parts.
    pub(super) fn transfers_to(&self, index: usize) -> bool {
        self.transfer.as_ref().is_some_and(|transfer| transfer.index == index)
    }

    pub(super) fn may_read(&self) -> bool {
        let reads_singly = self.has_large_reads || self.transfer.is_some();
        !self.queued.is_empty() && (self.reads == 0 || !reads_singly) && self.outflow.is_open()
    }
}
