//! Serves the watch streams of one core's clients.
//!
//! The hub sends each watcher every event exactly once, in revision order and in whole revisions,
//! and never anything above the watermark. A slow client does not delay others: its watchers catch
//! up from the history later (R11). The header of a response with events has the revision through
//! which its watcher now has all events, because clients resume from there.
//!
//! As in etcd, a watcher that keeps up gets each revision in a response of its own, with that revision
//! in the header. Some clients read only the first event of a response. Revisions share a response only
//! if the watcher has started in the past, or has lost its protection (see `pin`) to a slow client.
//!
//! A watcher makes bounded [history reads](Action::History) until it is near the watermark, and
//! then [registers](Action::Register) with the shards and becomes a *live watcher*: the shards send
//! it each new event. If its stream has no [room](super::outflow) for one, the watcher is
//! [unregistered](Action::Unregister), and is only a position in the history until the client reads
//! again. The engine executes the hub's [actions](Action).
//!
//! This file handles the streams' inputs. `release` sends live events and progress notifications,
//! `catch_up` reads history and registers watchers, and `transfer` sends a large revision in parts.
//! `pin` protects needed history from compaction, `access` follows changes to users and roles, and
//! `suspension` moves a stream to another core.

mod access;
mod catch_up;
mod pin;
mod release;
mod suspension;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};

use cored_proto::etcdserverpb as pb;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;

use super::outflow::{Connection, Outflow};
use super::response::EncodedHeader;
use super::round_robin::RoundRobin;
use super::slots::NumberedSlots;
use super::watcher::{Phase, Stream, WatchOptions, Watcher};
use super::{Encode, MatchedEvent, MessageRun, StreamError, StreamId, WatchInput, WatcherId};
use crate::auth;
use crate::mvcc::VersionId;
use crate::tenants::WatcherQuota;
use crate::types::{CoreId, KeyRange, Revision};
use catch_up::ReadBudget;
use pin::{HistoryPin, Pin};
pub use suspension::SuspendedStream;

/// The watch ID of responses that address no watcher, or all of a stream's watchers.
const NO_WATCH_ID: i64 = -1;

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const TOO_MANY: &str = "etcdserver: too many requests";
const EXHAUSTED: &str = "rpc error: code = ResourceExhausted desc = ";
const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HubConfig {
    /// For response headers.
    pub cluster_id: u64,
    /// For response headers.
    pub member_id: u64,
    /// `--max-request-bytes`. As in etcd, the fragments of a response are limited to this plus 512
    /// KiB.
    pub max_request_bytes: usize,
    /// `--watch-progress-notify-interval`. Each stream adds up to 10% jitter.
    pub progress_notify_ms: u64,
    /// What a stream may have unread beyond its window. Once more than half of this has been sent,
    /// [`WatchInput::Sent`] must follow without delay.
    pub unread_bytes: usize,
    /// The approximate size of the largest history read.
    pub history_bytes: usize,
    /// The most reads in flight that may return many events.
    pub reads_max: usize,
}

impl HubConfig {
    pub const UNREAD_BYTES: usize = 8 << 10;
}

impl Default for HubConfig {
    fn default() -> HubConfig {
        HubConfig {
            cluster_id: 0,
            member_id: 0,
            max_request_bytes: 3 << 19,
            progress_notify_ms: 600_000,
            unread_bytes: HubConfig::UNREAD_BYTES,
            history_bytes: 512 << 10,
            reads_max: 16,
        }
    }
}

/// The current time and revisions, which the hub cannot read by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// For [`Hub::advance`], this must be the watermark as loaded before this core's queues were
    /// drained, so that the hub has all events up to it (R11). For [`Hub::input`], it is the latest
    /// watermark.
    pub watermark: Revision,
    pub compacted: Revision,
    pub now_ms: u64,
}

/// A request from the hub to the engine. Each `Register` and `History` must get exactly one reply.
#[derive(PartialEq, Debug)]
pub enum Action {
    /// Register `watcher` with every shard that owns part of `range`, so that they send it all
    /// future events. The shards also return their existing events starting at `from`, including
    /// those above the watermark. Reply with [`Hub::registered`], [`Hub::too_far`],
    /// [`Hub::compacted`] or [`Hub::unreadable`].
    Register {
        watcher: WatcherId,
        range: KeyRange,
        from: Revision,
        prev_kv: bool,
        /// If set, the history from the pinned revision on may be read even if it has been
        /// compacted.
        pin: Option<Pin>,
    },
    /// Remove `watcher` from all shards.
    Unregister { watcher: WatcherId },
    /// Read up to about `max_bytes` of history, from `from` up to `through` and the watermark. Reply
    /// with [`Hub::history`], [`Hub::compacted`] or [`Hub::unreadable`].
    History {
        watcher: WatcherId,
        range: KeyRange,
        from: VersionId,
        through: Revision,
        prev_kv: bool,
        max_bytes: usize,
        encode: Encode,
        /// As for [`Action::Register`].
        pin: Option<Pin>,
    },
    /// Send encoded `WatchResponse`s. They count as unread until [`WatchInput::Sent`] reports
    /// them.
    Send { stream: StreamId, responses: MessageRun },
    /// The stream has left this hub, because its connection moves to another core. Pass `state` to
    /// that core's hub with [`WatchInput::Resume`]. This action follows the stream's last `Send`
    /// from this hub.
    Suspended { stream: StreamId, state: Box<SuspendedStream> },
    /// The hub has closed the stream, and ignores its further inputs. This action follows its last
    /// `Send`.
    Failed { stream: StreamId, error: StreamError },
}

/// Hub statistics, for metrics and tests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub streams: usize,
    pub watchers: usize,
    /// Watchers that are catching up or waiting to, including those that were live before.
    pub slow: usize,
    /// Events waiting for the watermark.
    pub pending: usize,
}

/// The watch streams of one core.
///
/// A watcher has a *watch ID*, which its client sees, an index in `watchers`, which is stable,
/// and a *watcher number*, which changes with each history read or registration. The queues below
/// hold numbers. When a watcher is removed or renumbered, its old entries stay in the queues, and
/// are skipped because no watcher has that number.
///
/// Invariants:
/// - `watermark` and `compacted` never decrease, and no event above the watermark is sent.
/// - Every watcher's stream is open, and maps the watch ID to the watcher's index.
/// - Every open stream has exactly one entry in `progress_due`.
/// - `pending_deliveries` is the total number of recipients in `pending`.
/// - A stream that may read is in `ready`. Its transfer's watcher is reading, or is its first queued one.
#[derive(Debug, Default)]
pub struct Hub {
    core: CoreId,
    config: HubConfig,
    term: u64,
    leader_id: u64,
    /// The watermark of the last [`Hub::advance`]. No event up to it is left in `pending`.
    watermark: Revision,
    compacted: Revision,
    streams: BTreeMap<StreamId, Stream>,
    /// Streams that have failed or moved. Their unread responses stay charged until they are closed.
    ended: BTreeMap<StreamId, Outflow>,
    watchers: NumberedSlots<Watcher>,
    /// Events above the watermark, for live and registering watchers. Bounded by the number of
    /// writes in flight.
    pending: BTreeMap<VersionId, MatchedEvent>,
    /// The number of recipients, summed over all `pending` events.
    pending_deliveries: usize,
    /// Numbers of the watchers that have received an [overflow](super::Event::overflow). The next
    /// [`Hub::advance`] makes them catch up from the history.
    overflowed: Vec<u64>,
    read_budget: ReadBudget,
    /// The queue for history reads.
    ready: RoundRobin,
    /// The streams with a request in flight that may return many events, by watcher number: a history
    /// read, or the registration that follows a catch-up.
    reads: BTreeMap<u64, StreamId>,
    history: HistoryPin,
    /// The watchers in phase `Ahead`, as pairs of the awaited watermark and the watcher number.
    awaiting_watermark: Vec<(Revision, u64)>,
    /// The streams that wait for the response to a progress request.
    progress_requests: BTreeSet<StreamId>,
    /// When `progress_requests` are checked next.
    progress_check_due_ms: u64,
    /// The lowest watermark at which one of the `progress_requests` can be served.
    progress_at: Option<Revision>,
    /// When each stream's next progress notifications are due.
    progress_due: BTreeSet<(u64, StreamId)>,
    /// The streams that have received [`WatchInput::Suspend`].
    suspending: Vec<StreamId>,
    /// The numbers of the live watchers whose users had lost the permission at the last check.
    denied: BTreeSet<u64>,
    sent_events: u64,
}

impl Hub {
    pub fn new(core: CoreId, config: HubConfig) -> Hub {
        Hub { core, config, ..Hub::default() }
    }

    /// Sets the leader and the term for response headers.
    pub fn set_leader(&mut self, leader_id: u64, term: u64) {
        self.leader_id = leader_id;
        self.term = term;
    }

    /// Handles an input from stream `id`. A watcher is created only if `auth` allows it, because
    /// users and roles may have changed since its request was admitted.
    pub fn input(
        &mut self,
        id: StreamId,
        input: WatchInput,
        auth: &auth::Store,
        now: Now,
        out: &mut Vec<Action>,
    ) {
        let is_request = matches!(
            input,
            WatchInput::Identified(_)
                | WatchInput::Request(_)
                | WatchInput::Rejected(_)
                | WatchInput::Denied(_)
                | WatchInput::Suspend
        );
        if is_request
            && let Some(stream) = self.streams.get_mut(&id)
            && (stream.is_in_revision() || !stream.deferred.is_empty())
        {
            return stream.deferred.push_back(input);
        }
        match input {
            WatchInput::Open(connection) => self.open(id, connection, now.now_ms),
            WatchInput::Identified(principal) => {
                if let Some(stream) = self.streams.get_mut(&id) {
                    stream.principal = Some(principal);
                }
            }
            WatchInput::Request(request) => self.request(id, request, auth, now, out),
            WatchInput::Rejected(reason) => self.reject(id, reason, now.watermark, out),
            WatchInput::Sent { bytes, window_bytes } => {
                let Some(stream) = self.streams.get_mut(&id) else { return };
                stream.outflow.sent(bytes, window_bytes);
                stream.sent_ms = now.now_ms;
                if !stream.is_in_revision() && !stream.deferred.is_empty() {
                    for input in std::mem::take(&mut stream.deferred) {
                        self.input(id, input, auth, now, out);
                    }
                }
                self.schedule(id, out);
            }
            WatchInput::Denied(watch_id) => self.send_denial(id, watch_id, out),
            WatchInput::Suspend => self.suspending.push(id),
            WatchInput::Resume { state, unread_bytes } => {
                self.resume(id, *state, unread_bytes, auth, now, out);
            }
            WatchInput::Close => {
                self.end(id, out);
                self.ended.remove(&id);
            }
        }
    }

    /// Sets the user's quota, toward which the watchers that the stream creates from now on are
    /// counted.
    pub fn set_quota(&mut self, id: StreamId, quota: WatcherQuota) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.quota = Some(quota);
        }
    }

    /// Takes O(watchers), because it counts the slow ones.
    pub fn counts(&self) -> Counts {
        Counts {
            streams: self.streams.len(),
            watchers: self.watchers.len(),
            slow: self.watchers.iter().filter(|watcher| watcher.is_slow()).count(),
            pending: self.pending.len(),
        }
    }

    pub fn config(&self) -> &HubConfig {
        &self.config
    }

    /// Total events sent, counted once per recipient watcher.
    pub fn sent_events(&self) -> u64 {
        self.sent_events
    }

    fn open(&mut self, id: StreamId, connection: Connection, now_ms: u64) {
        let progress_due_ms = now_ms + self.progress_period_ms(id);
        self.progress_due.insert((progress_due_ms, id));
        let outflow = Outflow::new(connection, self.config.unread_bytes);
        // A stream that has moved away and back can still have reads in flight.
        let reads = self.reads.values().filter(|stream| **stream == id).count();
        self.streams.insert(id, Stream { progress_due_ms, outflow, reads, ..Stream::default() });
    }

    /// Removes a stream with its watchers.
    fn end(&mut self, id: StreamId, out: &mut Vec<Action>) {
        let Some(mut stream) = self.streams.remove(&id) else { return };
        self.progress_requests.remove(&id);
        let was_scheduled = self.progress_due.remove(&(stream.progress_due_ms, id));
        debug_assert!(was_scheduled, "an open stream has no time for progress notifications");
        for index in stream.watchers.into_values() {
            stream.outflow.remove_watcher(&self.watchers.get(index).range);
            self.remove_watcher(index, out);
        }
        self.ended.insert(id, stream.outflow);
    }

    fn fail(&mut self, id: StreamId, error: StreamError, out: &mut Vec<Action>) {
        let Some(stream) = self.streams.get(&id) else { return };
        if !stream.is_in_revision() {
            self.send_last_progress(id, out);
        }
        self.end(id, out);
        out.push(Action::Failed { stream: id, error });
    }

    fn request(
        &mut self,
        id: StreamId,
        request: pb::WatchRequest,
        auth: &auth::Store,
        now: Now,
        out: &mut Vec<Action>,
    ) {
        let Some(stream) = self.streams.get(&id) else { return };
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(id, &create, auth, now, out),
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.cancel(id, cancel.watch_id, now.watermark, out);
            }
            // As in etcd, a progress request is ignored unless the stream has watchers.
            Some(RequestUnion::ProgressRequest(_)) if !stream.watchers.is_empty() => {
                self.progress_requests.insert(id);
            }
            _ => {}
        }
    }

    fn create(
        &mut self,
        stream_id: StreamId,
        request: &pb::WatchCreateRequest,
        auth: &auth::Store,
        now: Now,
        out: &mut Vec<Action>,
    ) {
        // An empty key means the lowest possible key.
        let key: &[u8] = if request.key.is_empty() { &[0] } else { &request.key };
        let range = KeyRange::from_request(key, &request.range_end);
        let stream = self.streams.get_mut(&stream_id).expect("checked by the caller");
        // The slot counts the watcher toward its user's quota until it is dropped.
        let slot = match stream.quota.as_ref().map(WatcherQuota::take).transpose() {
            Ok(slot) => slot,
            Err(why) => {
                return self.reject(stream_id, format!("{EXHAUSTED}{why}"), now.watermark, out);
            }
        };
        let rejection = if request.start_revision < 0 {
            Some(COMPACTED)
        } else if range.is_empty() {
            Some(EMPTY_RANGE)
        } else if !auth.may_watch(stream.principal.as_ref(), &range) {
            // It was admitted with other users and roles.
            if !auth.is_logged_in(stream.principal.as_ref()) {
                return self.fail(stream_id, StreamError::AccessChanged, out);
            }
            Some(DENIED)
        } else if request.watch_id != 0 && stream.watchers.contains_key(&request.watch_id) {
            Some(DUPLICATE_ID)
        } else if !stream.outflow.admits_watcher(&range) {
            Some(TOO_MANY)
        } else {
            None
        };
        if let Some(reason) = rejection {
            return self.reject(stream_id, reason.to_owned(), now.watermark, out);
        }
        let watch_id = match request.watch_id {
            0 => pick_id(stream),
            own => own,
        };
        let next = match request.start_revision {
            0 => now.watermark.next(),
            start => Revision(start),
        };
        stream.outflow.add_watcher(&range);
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
            slot,
        });
        let replaced = stream.watchers.insert(watch_id, index);
        debug_assert!(replaced.is_none(), "a stream has two watchers with one ID");
        let created = pb::WatchResponse { watch_id, created: true, ..pb::WatchResponse::default() };
        self.send_control(stream_id, now.watermark, &created, out);
        self.note_compaction(now.compacted);
        if next > now.watermark {
            self.history.protect(index);
            self.register(index, false, out);
        } else {
            self.queue(index, out);
        }
    }

    fn reject(&mut self, id: StreamId, reason: String, watermark: Revision, out: &mut Vec<Action>) {
        if self.streams.contains_key(&id) {
            let rejected = pb::WatchResponse {
                watch_id: NO_WATCH_ID,
                created: true,
                canceled: true,
                cancel_reason: reason,
                ..pb::WatchResponse::default()
            };
            self.send_control(id, watermark, &rejected, out);
        }
    }

    fn cancel(&mut self, id: StreamId, watch_id: i64, watermark: Revision, out: &mut Vec<Action>) {
        let stream = self.streams.get(&id).expect("checked by the caller");
        let Some(&index) = stream.watchers.get(&watch_id) else { return };
        self.drop_watcher(index, out);
        let canceled =
            pb::WatchResponse { watch_id, canceled: true, ..pb::WatchResponse::default() };
        self.send_control(id, watermark, &canceled, out);
        // The watcher's transfer may have kept the others from reading.
        self.schedule(id, out);
    }

    /// Removes a watcher from its stream and from the hub.
    fn drop_watcher(&mut self, index: usize, out: &mut Vec<Action>) {
        let Watcher { stream, id, range, .. } = self.watchers.get_mut(index);
        let stream = self.streams.get_mut(stream).expect("a watcher's stream is open");
        let removed = stream.watchers.remove(id);
        debug_assert_eq!(removed, Some(index), "a watcher is missing from its stream");
        stream.outflow.remove_watcher(range);
        stream.transfer.take_if(|transfer| transfer.index == index);
        self.remove_watcher(index, out);
    }

    /// Removes a watcher that no stream refers to any more.
    fn remove_watcher(&mut self, index: usize, out: &mut Vec<Action>) {
        let number = self.watchers.number(index);
        let watcher = self.watchers.remove(index);
        self.history.release(index);
        self.denied.remove(&number);
        // Unregister only a live watcher. A registration in progress may not have reached every
        // shard yet, so it is undone later, when the shards' reply arrives.
        if matches!(watcher.phase, Phase::Live) {
            out.push(Action::Unregister { watcher: self.watcher_id(number) });
        }
    }

    /// Sends a response without events. `revision` goes into its header.
    fn send_control(
        &mut self,
        stream: StreamId,
        revision: Revision,
        response: &pb::WatchResponse,
        out: &mut Vec<Action>,
    ) {
        let bytes = self.header(revision).control(response);
        send(&mut self.streams, stream, bytes.into(), out);
    }

    fn header(&self, revision: Revision) -> EncodedHeader {
        let HubConfig { cluster_id, member_id, .. } = self.config;
        EncodedHeader::new(pb::ResponseHeader {
            cluster_id,
            member_id,
            revision: revision.0,
            raft_term: self.term,
            leader_id: self.leader_id,
        })
    }

    fn watcher_id(&self, number: u64) -> WatcherId {
        WatcherId { core: self.core, number }
    }

    /// A stream's progress notification interval. Up to 10% jitter keeps streams from being due at
    /// the same time.
    fn progress_period_ms(&self, id: StreamId) -> u64 {
        let interval_ms = self.config.progress_notify_ms.max(100);
        // A multiplicative hash of the ID, since the hub has no source of randomness.
        let spread = id.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33;
        interval_ms + spread % (interval_ms / 10 + 1)
    }
}

/// Allocates the stream's next free watch ID, counting from 0.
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
    responses: MessageRun,
    out: &mut Vec<Action>,
) {
    let stream = streams.get_mut(&id).expect("a watcher's stream is open");
    stream.outflow.add(responses.memory_bytes());
    out.push(Action::Send { stream: id, responses });
}

#[cfg(test)]
mod tests;
