//! The watch streams of one core's clients. The hub sends each watcher every event once, in the order of
//! revisions, whole revisions, and nothing above the watermark. A client that is too slow does not delay
//! others: its watchers read the missed events from the history later (R11).
//!
//! A watcher reads [history](Action::History) in bounded chunks until it is near the watermark. Then it
//! [registers](Action::Register) with the shards and is live. If its client has too many unread bytes, it is
//! [unregistered](Action::Unregister), and reads history again from its last event on. The engine executes
//! the [actions](Action) of the hub.

mod assembly;
mod catch_up;
mod pins;
mod release;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;

use super::response::{Head, ResponseMemory};
use super::shares::Shares;
use super::slots::NumberedSlots;
use super::watcher::{Phase, Stream, WatchOptions, Watcher};
use super::{Matched, StreamId, WatchInput, WatcherId};
use crate::auth::Principal;
use crate::keys::{CoreId, KeyRange, Revision};
use crate::mvcc::Position;
use assembly::Assembly;
use pins::{HistoryPins, Pin};

/// The watch id in responses that are for no watcher, or for all watchers of a stream.
const NOBODY: i64 = -1;

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const TOO_MANY: &str = "etcdserver: too many requests";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// Most inputs of a stream that wait until its client has received enough. They arrive a few at a time.
const LATER_MAX: usize = 200;

/// The configuration of a hub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HubConfig {
    /// The cluster's number, for headers.
    pub cluster_id: u64,
    /// The member's number, for headers.
    pub member_id: u64,
    /// `--max-request-bytes`: fragments are shorter than this and an overhead of 512 KiB together.
    pub max_request_bytes: usize,
    /// `--watch-progress-notify-interval`; each stream adds up to a tenth of it.
    pub progress_notify_ms: u64,
    /// If more bytes than this wait in one stream, its watchers stall.
    pub waiting_bytes_max: usize,
    /// Memory for the responses of this core, which its clients share.
    pub responses_bytes_max: usize,
    /// About how many bytes of history are read at once.
    pub history_bytes: usize,
}

impl Default for HubConfig {
    fn default() -> HubConfig {
        HubConfig {
            cluster_id: 0,
            member_id: 0,
            max_request_bytes: 3 << 19,
            progress_notify_ms: 600_000,
            waiting_bytes_max: 8 << 20,
            responses_bytes_max: 128 << 20,
            history_bytes: 512 << 10,
        }
    }
}

/// The current time and revisions, for each call of the hub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// For [`Hub::advance`] the watermark that was loaded before this core's queues were drained;
    /// for [`Hub::input`] the newest watermark.
    pub watermark: Revision,
    /// The revision of the last compaction.
    pub compacted: Revision,
    /// Milliseconds of a monotonic clock.
    pub now_ms: u64,
}

/// A request of the hub to the engine. Each `Register` and each `History` must be answered exactly once.
#[derive(Clone, PartialEq, Debug)]
pub enum Action {
    /// Register `watcher` with every shard that owns a part of `range`: the shards send it all events from now
    /// on. They also return the events that they already have from `from` on, including those above the
    /// watermark. The answer is [`Hub::registered`], [`Hub::too_far`], [`Hub::compacted`] or [`Hub::unreadable`].
    Register {
        /// The watcher.
        watcher: WatcherId,
        /// Its keys.
        range: KeyRange,
        /// The first revision that it needs.
        from: Revision,
        /// Whether the events need a `prev_kv`.
        prev_kv: bool,
        /// The history from this revision on may be read even if it is compacted.
        pin: Option<Pin>,
    },
    /// Remove `watcher` from all shards.
    Unregister {
        /// The watcher.
        watcher: WatcherId,
    },
    /// Read history from `from` up to the watermark: about `max_bytes` at most. The
    /// answer is [`Hub::history`], [`Hub::compacted`] or [`Hub::unreadable`].
    History {
        /// The watcher.
        watcher: WatcherId,
        /// Its keys.
        range: KeyRange,
        /// The first position that it needs.
        from: Position,
        /// Whether the events need a `prev_kv`.
        prev_kv: bool,
        /// About how many bytes.
        max_bytes: usize,
        /// As for [`Action::Register`].
        pin: Option<Pin>,
    },
    /// Send an encoded `WatchResponse`. When it is sent, [`WatchInput::Sent`] must report its length.
    Send {
        /// The stream.
        stream: StreamId,
        /// The response.
        bytes: Bytes,
    },
}

/// Sizes of a hub, for metrics and tests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Open streams.
    pub streams: usize,
    /// Watchers.
    pub watchers: usize,
    /// Watchers that are not live yet.
    pub slow: usize,
    /// Events that wait for the watermark.
    pub pending: usize,
}

/// The watch streams of one core.
#[derive(Debug)]
pub struct Hub {
    core: CoreId,
    config: HubConfig,
    memory: ResponseMemory,
    term: u64,
    /// The watermark of the last [`Hub::advance`]: all events up to it were released.
    w: Revision,
    compacted: Revision,
    streams: BTreeMap<StreamId, Stream>,
    watchers: NumberedSlots<Watcher>,
    /// Events above the watermark, for live and registering watchers. Limited by the number of writes that can be
    /// in flight.
    pending: BTreeMap<Position, Matched>,
    /// Has the watchers in phase `Queued`.
    shares: Shares,
    /// Numbers of the running reads that can return much data.
    reads: BTreeSet<u64>,
    /// The large revision that is being read for a watcher.
    assembly: Option<Assembly>,
    /// Numbers of watchers in phase `Queued` that have reached a large revision while another one was being read.
    awaiting_assembly: VecDeque<u64>,
    pins: HistoryPins,
    /// Numbers of watchers in phase `Compacted`.
    awaiting_compaction: Vec<u64>,
    /// Numbers of watchers in phase `Ahead`, each after the watermark that it awaits.
    awaiting_watermark: Vec<(Revision, u64)>,
    /// Streams with a progress request that was not answered yet.
    asking: BTreeSet<StreamId>,
    /// When to check next whether these can be answered.
    look_due_ms: u64,
    /// The lowest watermark at which one of these can be answered.
    progress_at: Option<Revision>,
    /// When each stream is due for progress notifications.
    progress_due: BTreeSet<(u64, StreamId)>,
    /// Events sent, counted for each watcher.
    sent_events: u64,
}

impl Hub {
    /// A hub without streams.
    #[must_use]
    pub fn new(core: CoreId, config: HubConfig) -> Hub {
        let memory = ResponseMemory::default();
        Hub {
            core,
            config,
            shares: Shares::new(config.responses_bytes_max, memory.clone()),
            memory,
            term: 0,
            w: Revision::ZERO,
            compacted: Revision::ZERO,
            streams: BTreeMap::new(),
            watchers: NumberedSlots::default(),
            pending: BTreeMap::new(),
            reads: BTreeSet::new(),
            assembly: None,
            pins: HistoryPins::default(),
            awaiting_assembly: VecDeque::new(),
            awaiting_compaction: Vec::new(),
            awaiting_watermark: Vec::new(),
            asking: BTreeSet::new(),
            look_due_ms: 0,
            progress_at: None,
            progress_due: BTreeSet::new(),
            sent_events: 0,
        }
    }

    /// Sets the Raft term for the headers of responses.
    pub fn set_term(&mut self, term: u64) {
        self.term = term;
    }

    /// Keeps the history from `pin` on readable for the live watchers of the large revision after it, whose placeholder
    /// must be added, too.
    pub fn pin(&mut self, pin: Pin) {
        self.pins.add(pin);
    }

    /// Handles what happens on a client's stream.
    pub fn input(&mut self, id: StreamId, input: WatchInput, now: Now, out: &mut Vec<Action>) {
        let is_asked =
            !matches!(input, WatchInput::Open { .. } | WatchInput::Sent { .. } | WatchInput::Close);
        if is_asked
            && let Some(stream) = self.streams.get_mut(&id)
            // More responses would take more and more memory.
            && (stream.waiting_bytes > 2 * self.config.waiting_bytes_max || !stream.later.is_empty())
        {
            if stream.later.len() < LATER_MAX {
                stream.later.push_back(input);
            }
            return;
        }
        match input {
            WatchInput::Open { client } => self.open(id, client, now.now_ms),
            WatchInput::Identified(principal) => {
                if let Some(stream) = self.streams.get_mut(&id) {
                    stream.by = Some(principal);
                }
            }
            WatchInput::Request(request) => self.request(id, request, now, out),
            WatchInput::Refused(reason) => self.refuse(id, reason, now.watermark, out),
            WatchInput::Sent { bytes } => self.sent(id, bytes, now, out),
            WatchInput::Close => self.close(id, out),
        }
    }

    /// Counts streams, watchers and events. O(watchers).
    #[must_use]
    pub fn counts(&self) -> Counts {
        Counts {
            streams: self.streams.len(),
            watchers: self.watchers.len(),
            slow: self.watchers.iter().filter(|watcher| watcher.is_slow()).count(),
            pending: self.pending.len(),
        }
    }

    /// How many events were sent. An event counts for each watcher that gets it.
    #[must_use]
    pub fn sent_events(&self) -> u64 {
        self.sent_events
    }

    fn open(&mut self, id: StreamId, client: u64, now_ms: u64) {
        let progress_due_ms = now_ms + self.progress_period_ms(id);
        self.progress_due.insert((progress_due_ms, id));
        let unread = self.shares.open(client);
        self.streams.insert(id, Stream { progress_due_ms, unread, ..Stream::default() });
    }

    fn close(&mut self, id: StreamId, out: &mut Vec<Action>) {
        let Some(mut stream) = self.streams.remove(&id) else { return };
        self.asking.remove(&id);
        self.progress_due.remove(&(stream.progress_due_ms, id));
        stream.received(stream.waiting_bytes);
        for &index in stream.watchers.values() {
            stream.unread.remove_watcher(&self.watchers.at(index).range);
        }
        self.shares.close(stream.unread);
        for index in stream.watchers.into_values() {
            self.forget(index, out);
        }
        self.start_reads(out);
    }

    fn request(
        &mut self,
        id: StreamId,
        request: pb::WatchRequest,
        now: Now,
        out: &mut Vec<Action>,
    ) {
        let Some(stream) = self.streams.get(&id) else { return };
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(id, &create, now, out),
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.cancel(id, cancel.watch_id, now.watermark, out);
            }
            // As in etcd, a stream without watchers gets no answer.
            Some(RequestUnion::ProgressRequest(_)) if !stream.watchers.is_empty() => {
                self.asking.insert(id);
            }
            _ => {}
        }
    }

    fn create(
        &mut self,
        stream_id: StreamId,
        request: &pb::WatchCreateRequest,
        now: Now,
        out: &mut Vec<Action>,
    ) {
        // An empty key means the lowest possible key.
        let key: &[u8] = if request.key.is_empty() { &[0] } else { &request.key };
        let range = KeyRange::from_request(key, &request.range_end);
        let stream = self.streams.get_mut(&stream_id).expect("just seen");
        let refusal = if request.start_revision < 0 {
            Some(COMPACTED)
        } else if range.is_empty() {
            Some(EMPTY_RANGE)
        } else if request.watch_id != 0 && stream.watchers.contains_key(&request.watch_id) {
            Some(DUPLICATE_ID)
        } else if !stream.unread.add_watcher(&range) {
            Some(TOO_MANY)
        } else {
            None
        };
        if let Some(reason) = refusal {
            return self.refuse(stream_id, reason.to_owned(), now.watermark, out);
        }
        let watch_id = match request.watch_id {
            0 => pick_id(stream),
            own => own,
        };
        let next = match request.start_revision {
            0 => now.watermark.next(),
            start => Revision(start),
        };
        let filters = |kind: FilterType| request.filters.contains(&(kind as i32));
        let index = self.watchers.insert(Watcher {
            stream: stream_id,
            id: watch_id,
            range,
            wants: WatchOptions {
                puts: !filters(FilterType::Noput),
                deletes: !filters(FilterType::Nodelete),
                previous: request.prev_kv,
                fragments: request.fragment,
                progress: request.progress_notify,
            },
            start: Revision(request.start_revision),
            next,
            phase: Phase::Queued,
            quiet: true,
            batch: Vec::new(),
        });
        stream.watchers.insert(watch_id, index);
        let created = pb::WatchResponse { watch_id, created: true, ..pb::WatchResponse::default() };
        self.send_control(stream_id, now.watermark, &created, out);
        self.note_compaction(now.compacted, out);
        if next > now.watermark {
            self.register(index, false, out);
        } else {
            self.queue(index, out);
        }
    }

    /// Whether requests of this stream wait until its client has received enough.
    #[must_use]
    pub fn has_later(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_some_and(|stream| !stream.later.is_empty())
    }

    fn refuse(&mut self, id: StreamId, reason: String, w: Revision, out: &mut Vec<Action>) {
        if self.streams.contains_key(&id) {
            let refused = pb::WatchResponse {
                watch_id: NOBODY,
                created: true,
                canceled: true,
                cancel_reason: reason,
                ..pb::WatchResponse::default()
            };
            self.send_control(id, w, &refused, out);
        }
    }

    /// Cancels the watchers for whose client and keys `may_go_on` returns false.
    pub fn cancel_forbidden(
        &mut self,
        may_go_on: impl Fn(Option<&Principal>, &KeyRange) -> bool,
        reason: &str,
        out: &mut Vec<Action>,
    ) {
        let mut lost = Vec::new();
        for stream in self.streams.values() {
            let is_lost = |index: &usize| {
                let Watcher { range, phase, .. } = self.watchers.get(*index);
                // The client was already told that this watcher is canceled.
                !matches!(phase, Phase::Ended) && !may_go_on(stream.by.as_ref(), range)
            };
            lost.extend(stream.watchers.values().copied().filter(is_lost));
        }
        for index in lost {
            let cancel_reason = reason.to_owned();
            let canceled = pb::WatchResponse { cancel_reason, ..pb::WatchResponse::default() };
            self.send_end(index, canceled, out);
            self.drop_watcher(index, out);
        }
    }

    /// The auth revision at which the client of a stream was last identified, if it was.
    #[must_use]
    pub fn identified_at(&self, id: StreamId) -> Option<u64> {
        self.streams.get(&id)?.by.as_ref().map(|by| by.revision)
    }

    fn cancel(&mut self, id: StreamId, watch_id: i64, w: Revision, out: &mut Vec<Action>) {
        let stream = self.streams.get(&id).expect("just seen");
        let Some(&index) = stream.watchers.get(&watch_id) else { return };
        self.drop_watcher(index, out);
        let canceled =
            pb::WatchResponse { watch_id, canceled: true, ..pb::WatchResponse::default() };
        self.send_control(id, w, &canceled, out);
    }

    /// Removes a watcher from its stream and from the hub.
    fn drop_watcher(&mut self, index: usize, out: &mut Vec<Action>) {
        let Watcher { stream, id, range, .. } = self.watchers.at(index);
        let stream = self.streams.get_mut(stream).expect("a watcher's stream is open");
        stream.watchers.remove(id);
        stream.unread.remove_watcher(range);
        stream.stalled.remove(&index);
        self.forget(index, out);
    }

    fn forget(&mut self, index: usize, out: &mut Vec<Action>) {
        let number = self.watchers.number(index);
        let watcher = self.watchers.remove(index);
        self.pins.release(index);
        // If it is registering, `registered` unregisters it: some shards may not have added it yet.
        if matches!(watcher.phase, Phase::Live) {
            out.push(Action::Unregister { watcher: self.name(number) });
        }
    }

    fn sent(&mut self, id: StreamId, bytes: usize, now: Now, out: &mut Vec<Action>) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.received(bytes);
        if stream.waiting_bytes <= self.config.waiting_bytes_max / 2 {
            for index in std::mem::take(&mut stream.stalled) {
                self.queue(index, out);
            }
            let later = self.streams.get_mut(&id).map(|stream| std::mem::take(&mut stream.later));
            for input in later.into_iter().flatten() {
                self.input(id, input, now, out);
            }
        }
        self.start_reads(out);
    }

    fn send_control(
        &mut self,
        stream: StreamId,
        revision: Revision,
        response: &pb::WatchResponse,
        out: &mut Vec<Action>,
    ) {
        let bytes = self.head(revision).control(response);
        send(&mut self.streams, stream, bytes, out);
    }

    fn head(&self, revision: Revision) -> Head {
        let HubConfig { cluster_id, member_id, .. } = self.config;
        Head::new(cluster_id, member_id, self.term, revision, &self.memory)
    }

    fn name(&self, number: u64) -> WatcherId {
        WatcherId { core: self.core, number }
    }

    /// The interval of a stream's progress notifications: the configured one, and up to a tenth more, so that
    /// not all streams are due at the same time.
    fn progress_period_ms(&self, id: StreamId) -> u64 {
        let interval_ms = self.config.progress_notify_ms.max(100);
        let spread = id.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33;
        interval_ms + spread % (interval_ms / 10 + 1)
    }
}

/// The next free watch id of a stream, from 0 upward.
fn pick_id(stream: &mut Stream) -> i64 {
    while stream.watchers.contains_key(&stream.next_id) {
        stream.next_id += 1;
    }
    stream.next_id += 1;
    stream.next_id - 1
}

fn send(
    streams: &mut BTreeMap<StreamId, Stream>,
    id: StreamId,
    bytes: Bytes,
    out: &mut Vec<Action>,
) {
    let stream = streams.get_mut(&id).expect("a watcher's stream is open");
    stream.add(bytes.len());
    out.push(Action::Send { stream: id, bytes });
}

#[cfg(test)]
mod tests;
