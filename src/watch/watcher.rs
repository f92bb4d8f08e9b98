//! The state of one watcher, and of one stream. The [hub](super::hub) changes it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use super::shares::Unread;
use super::{Event, StreamId, WatchInput};
use crate::auth::Principal;
use crate::keys::{KeyRange, Revision};

/// The options of a watch request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WatchOptions {
    pub(super) puts: bool,
    pub(super) deletes: bool,
    pub(super) previous: bool,
    pub(super) fragments: bool,
    pub(super) progress: bool,
}

impl WatchOptions {
    pub(super) fn accepts(self, event: &Event) -> bool {
        event.is_placeholder() || if event.delete { self.deletes } else { self.puts }
    }

    /// Whether the event lacks something that the watcher needs, which must then be read from the history.
    pub(super) fn misses(self, event: &Event) -> bool {
        event.is_placeholder() || self.previous && event.lacks_previous
    }
}

/// How a watcher gets its events now.
#[derive(Debug)]
pub(super) enum Phase {
    /// The watcher waits until it can read history, and its client may have more responses.
    Queued,
    /// Too many bytes wait in its stream: it continues when the client has read some of them.
    Stalled,
    /// It reads history. When that is complete up to `until`, it registers.
    Reading { until: Revision },
    /// It registers with the shards. Their events are held until all of them have answered.
    Registering { held: Vec<Event>, held_bytes: usize },
    /// Above the watermark, the shards have too many events to register it. It continues when the watermark has reached
    /// its next revision.
    Ahead,
    /// The shards send every event to the watcher.
    Live,
    /// The history that it needs is compacted, as a shard has reported. This core does not know the revision of
    /// the compaction yet.
    Compacted,
    /// Its client was told that its history is compacted. As in etcd, it counts as a watcher of the stream and
    /// keeps its id until the client cancels it.
    Ended,
}

/// One watcher.
#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) stream: StreamId,
    /// The watch id that the client sees.
    pub(super) id: i64,
    pub(super) range: KeyRange,
    pub(super) wants: WatchOptions,
    /// The `start_revision` of the request; zero for "from now on".
    pub(super) start: Revision,
    /// All events before this revision were sent. In phase `Live` it is raised only when an event is sent.
    pub(super) next: Revision,
    pub(super) phase: Phase,
    /// No event was sent since the last check for progress notifications.
    pub(super) quiet: bool,
    /// Only used inside `release`: indexes of the events that it gets.
    pub(super) batch: Vec<u32>,
}

impl Watcher {
    /// `next`, if the watcher is live.
    pub(super) fn live_from(&self) -> Option<Revision> {
        matches!(self.phase, Phase::Live).then_some(self.next)
    }

    /// Whether it is not live yet, but will be.
    pub(super) fn is_slow(&self) -> bool {
        !matches!(self.phase, Phase::Live | Phase::Ended)
    }

    /// Whether it will never get all events up to `w`: it has ended, or begins after `w`.
    pub(super) fn is_beyond(&self, w: Revision) -> bool {
        matches!(self.phase, Phase::Ended) || self.start > w
    }

    /// Whether all events up to `w` were sent.
    pub(super) fn is_synced(&self, w: Revision) -> bool {
        self.live_from().is_some_and(|next| w >= next.prev())
    }
}

/// One client's stream.
#[derive(Debug, Default)]
pub(super) struct Stream {
    /// The client, if it was identified with its last request for a watcher.
    pub(super) by: Option<Principal>,
    /// Indexes of its watchers, by watch id.
    pub(super) watchers: BTreeMap<i64, usize>,
    pub(super) next_id: i64,
    /// Bytes of responses that the client has not received yet.
    pub(super) waiting_bytes: usize,
    /// The same of all streams of the client.
    pub(super) unread: Rc<Unread>,
    pub(super) stalled: BTreeSet<usize>,
    /// Requests that came while too many bytes waited, and whose they are.
    pub(super) later: VecDeque<WatchInput>,
    pub(super) progress_due_ms: u64,
}

impl Stream {
    /// Responses are sent.
    pub(super) fn add(&mut self, bytes: usize) {
        self.waiting_bytes += bytes;
        self.unread.add(bytes);
    }

    /// The client has received responses.
    pub(super) fn received(&mut self, bytes: usize) {
        let bytes = bytes.min(self.waiting_bytes);
        self.waiting_bytes -= bytes;
        self.unread.remove(bytes);
    }
}
