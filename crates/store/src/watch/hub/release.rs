//! Sends live watchers their events once the watermark reaches them, and sends progress
//! notifications.
//!
//! A live watcher is registered with the shards. Its batch is the events that one call of
//! `release` sends it. It is *synced* if it is live and its next revision is at most one above the
//! watermark. Only synced watchers get progress notifications: periodically if they were created
//! with `progress_notify`, and as a whole stream in response to a *progress request*.
//!
//! A watcher is identified in three ways. Its `id` is the watch ID that the client sees. Its
//! `index` is its slot in `Hub::watchers`, and never changes. Its `number` is what the shards know
//! it by. The number changes with each history read or registration, so that outdated messages find
//! no watcher.

use std::collections::btree_map::Entry;

use cored_proto::sizes;

use super::{Action, Hub, NO_WATCH_ID, Now, pb, send};
use crate::probe::{probe, probe_if};
use crate::types::Revision;
use crate::watch::response::{EncodedHeader, Grouping, Recipient};
use crate::watch::run::{ResponseSeries, id_len};
use crate::watch::watcher::{Phase, Stream, WatchOptions, Watcher};
use crate::watch::{Event, MatchedEvent, MessageRun, StreamId};

/// Limits how many watchers are checked per millisecond, on average, to serve progress requests. A
/// pending request causes all watchers of its stream to be checked again and again until they are
/// synced, and a stream can have any number of watchers.
const CHECKS_PER_MS: usize = 2048;

/// Caches the events and encoded responses of the watcher that was served last. Many watchers watch
/// the same keys, so the next watcher often gets the same responses except for the watch ID.
#[derive(Default)]
struct SharedBatch<'a> {
    wants: Option<WatchOptions>,
    /// That watcher's batch, as indexes into the events that are due.
    batch: Vec<u32>,
    events: Vec<&'a Event>,
    bytes: usize,
    needs_history: bool,
    /// `None` until they are needed.
    responses: Option<ResponseSeries>,
    /// The encoded length of the watch ID that `responses` were built for. It affects where a response
    /// is split into fragments.
    id_len: usize,
}

impl Hub {
    /// Queues events that shards have matched to this core's watchers. They may arrive in any
    /// order, and are sent when the watermark reaches them. An `Event::overflow` is not queued: it
    /// marks its watchers as overflowed, and the next `advance` makes them catch up from the
    /// history.
    pub fn matched(&mut self, events: Vec<MatchedEvent>) {
        for MatchedEvent { event, watchers } in events {
            if event.is_overflow() {
                self.overflowed.extend(watchers);
            } else {
                self.add_pending(event, watchers);
            }
        }
    }

    /// The number of events that wait for the watermark, each counted once per recipient.
    pub fn pending_deliveries(&self) -> usize {
        self.pending_deliveries
    }

    pub(super) fn add_pending(&mut self, event: Event, watchers: Vec<u64>) {
        self.pending_deliveries += watchers.len();
        match self.pending.entry(event.id()) {
            Entry::Vacant(free) => {
                free.insert(MatchedEvent { event, watchers });
            }
            Entry::Occupied(mut entry) => {
                let known = entry.get_mut();
                known.watchers.extend(watchers);
                // The event has arrived twice. Prefer the copy that was made for watchers that want
                // `prev_kv`, because it can serve the other watchers too.
                if (event.has_previous() || event.lacks_previous) && !known.event.has_previous() {
                    known.event = event;
                }
            }
        }
    }

    /// Sends all events up to `now.watermark`, and any progress notifications that are due. Also
    /// starts the history reads of watchers that are catching up. The caller must already have
    /// passed all events up to the watermark to [`Hub::matched`].
    ///
    /// The order of these steps matters:
    /// - The read budget is renewed before any step that can start a history read.
    /// - Overflowed watchers are restarted before `release`. They have missed events, and `release`
    ///   would otherwise send them later ones.
    /// - Progress is reported last, because it tells a client that it has been sent all events up
    ///   to the watermark.
    pub fn advance(&mut self, now: Now, out: &mut Vec<Action>) {
        let sent_through = self.watermark;
        self.watermark = self.watermark.max(now.watermark);
        self.read_budget.renew();
        self.restart_overflowed(sent_through, out);
        self.expire_protection(now.now_ms);
        self.note_compaction(now.compacted);
        self.resume_ahead(out);
        if self.first_pending_revision().is_some_and(|first| first <= self.watermark) {
            self.release(out);
        }
        self.start_reads(out);
        while let Some(&(due_ms, stream)) = self.progress_due.first()
            && due_ms <= now.now_ms
        {
            self.progress_notify(stream, now.now_ms, out);
        }
        if !self.progress_requests.is_empty() && self.progress_check_due_ms <= now.now_ms {
            self.serve_progress_requests(now.now_ms, out);
        }
    }

    /// When [`Hub::advance`] must next be called for progress notifications and requests.
    pub fn next_due_ms(&self) -> u64 {
        if !self.progress_requests.is_empty() {
            return self.progress_check_due_ms;
        }
        self.progress_due.first().map_or(u64::MAX, |(due_ms, _)| *due_ms)
    }

    /// The lowest watermark at which the hub has work: an event to send, a progress request to
    /// serve, or a watcher in phase `Ahead` to resume.
    pub fn awaits(&self) -> Option<Revision> {
        let event = self.first_pending_revision();
        let progress = match self.progress_at {
            Some(revision) if revision > self.watermark && !self.progress_requests.is_empty() => {
                Some(revision)
            }
            _ => None,
        };
        let awaited = self.awaiting_watermark.iter().map(|(next, _)| *next);
        event.into_iter().chain(progress).chain(awaited).min()
    }

    fn first_pending_revision(&self) -> Option<Revision> {
        self.pending.first_key_value().map(|(_, matched)| matched.event.revision)
    }

    /// Called when a leader steps down. Drops the events above `watermark`, because the shards roll
    /// their writes back (R7).
    pub fn drop_above(&mut self, watermark: Revision) {
        let dropped = self.pending.split_off(&(watermark.next(), 0));
        probe_if("queued events are rolled back", !dropped.is_empty());
        for matched in dropped.values() {
            self.pending_deliveries -= matched.watchers.len();
        }
        // A watcher in phase `Ahead` could not register, because a shard had too many events above
        // the watermark. Those events have now been rolled back, so the watcher need not wait any
        // longer. Lower its awaited revision, so that the next `advance` resumes the watcher.
        for (awaited, _) in &mut self.awaiting_watermark {
            *awaited = watermark;
        }
    }

    /// Distributes the pending events up to the watermark to their watchers' batches, and sends the
    /// batches. The events of a watcher that is still registering are held for it instead. A batch
    /// omits duplicates, events before the watcher's next revision, and those that it filters out.
    fn release(&mut self, out: &mut Vec<Action>) {
        let later = self.pending.split_off(&(self.watermark.next(), 0));
        let due = std::mem::replace(&mut self.pending, later);
        let mut events = Vec::with_capacity(due.len());
        let mut touched = Vec::new();
        let mut unknown = Vec::new();
        for (event_index, MatchedEvent { event, watchers }) in (0_u32..).zip(due.into_values()) {
            self.pending_deliveries -= watchers.len();
            for number in watchers {
                let Some(index) = self.watchers.find(number) else {
                    probe("an event arrives for a removed watcher");
                    unknown.push(number);
                    continue;
                };
                let watcher = self.watchers.get_mut(index);
                if let Phase::Registering { .. } = watcher.phase {
                    probe("an event is due while its watcher registers");
                    self.hold(index, &event, out);
                } else if event.revision >= watcher.next
                    && watcher.wants.accepts(&event)
                    && watcher.batch.last() != Some(&event_index)
                {
                    if watcher.batch.is_empty() {
                        touched.push(index);
                    }
                    watcher.batch.push(event_index);
                }
            }
            events.push(event);
        }
        debug_assert!(
            !self.pending.is_empty() || self.pending_deliveries == 0,
            "deliveries are counted without a pending event"
        );
        self.send_batches(&events, &touched, out);
        // Unregister the watcher numbers that the hub no longer knows. Either the watcher was
        // removed or renumbered after the shard sent the event, or a shard missed the `Unregister`
        // because the watcher's range was moving.
        unknown.sort_unstable();
        unknown.dedup();
        for number in unknown {
            out.push(Action::Unregister { watcher: self.watcher_id(number) });
        }
    }

    /// Sends each watcher in `touched`, a list of indexes, its batch of `events`. The watcher instead
    /// stops being live, and reads the batch from the history later, if its stream has no room for it,
    /// or if the batch has a placeholder or lacks a `prev_kv` that the watcher wants.
    fn send_batches(&mut self, events: &[Event], touched: &[usize], out: &mut Vec<Action>) {
        let mut header = self.header(self.watermark);
        let fragment_bytes = sizes::message_bytes(self.config.max_request_bytes);
        let mut shared = SharedBatch::default();
        let mut rest = touched;
        // Consecutive watchers often belong to one stream, which is then looked up once.
        while let Some(&first) = rest.first() {
            let id = self.watchers.get(first).stream;
            let stream = self.streams.get_mut(&id).expect("a watcher's stream is open");
            while let Some((&index, others)) = rest.split_first()
                && let watcher = self.watchers.get_mut(index)
                && watcher.stream == id
            {
                rest = others;
                shared.select(watcher, events);
                if shared.needs_history
                    || !shared.send(watcher, stream, &mut header, fragment_bytes, out)
                {
                    let unsent = std::mem::take(&mut watcher.batch);
                    self.read_again(index, events[unsent[0] as usize].revision, out);
                    // That call ended the borrow of `stream`. The outer loop looks it up again,
                    // and continues with the remaining watchers.
                    break;
                }
                self.sent_events += watcher.batch.len() as u64;
                watcher.batch.clear();
                watcher.quiet = false;
                watcher.next = self.watermark.next();
            }
        }
    }

    /// Sends events to one watcher, skipping those that it already has or filters out.
    pub(super) fn send_events(
        &mut self,
        index: usize,
        events: &[Event],
        grouping: Grouping,
        out: &mut Vec<Action>,
    ) {
        let mut header = self.header(self.watermark);
        let fragment_bytes = sizes::message_bytes(self.config.max_request_bytes);
        let watcher = self.watchers.get_mut(index);
        let wanted =
            |event: &&Event| event.revision >= watcher.next && watcher.wants.accepts(event);
        let mut chosen: Vec<&Event> = events.iter().filter(wanted).collect();
        chosen.dedup_by_key(|event| event.id());
        let Some(last) = chosen.last() else { return };
        self.sent_events += chosen.len() as u64;
        watcher.quiet = false;
        watcher.next = last.revision.next();
        let series = header.responses(recipient(watcher, fragment_bytes), &chosen, grouping);
        send(&mut self.streams, watcher.stream, MessageRun::new(series, watcher.id), out);
    }

    /// Sends progress notifications to the stream's idle, synced watchers that requested them, and
    /// schedules the next round.
    fn progress_notify(&mut self, id: StreamId, now_ms: u64, out: &mut Vec<Action>) {
        let period_ms = self.progress_period_ms(id);
        let stream = self.streams.get_mut(&id).expect("closing a stream removes its due time");
        self.progress_due.remove(&(stream.progress_due_ms, id));
        stream.progress_due_ms = now_ms + period_ms;
        self.progress_due.insert((stream.progress_due_ms, id));
        if stream.is_in_revision() || !stream.outflow.is_open() {
            // The client has other responses to read, so skip this round of notifications.
            return;
        }
        let mut notified = Vec::new();
        for (&watch_id, &index) in &stream.watchers {
            let watcher = self.watchers.get_mut(index);
            if watcher.wants.progress && watcher.quiet && watcher.is_synced(self.watermark) {
                notified.push(watch_id);
            }
            watcher.quiet = true;
        }
        for watch_id in notified {
            self.send_progress(id, watch_id, out);
        }
    }

    /// Responds to the progress requests of streams whose watchers are all synced. A request is
    /// dropped if etcd would not respond to it. Any other request stays pending.
    fn serve_progress_requests(&mut self, now_ms: u64, out: &mut Vec<Action>) {
        let mut checked = 0;
        self.progress_at = None;
        for id in self.progress_requests.clone() {
            let count = self.streams[&id].watchers.len();
            checked += count;
            let synced_at = self.synced_at(id);
            let mut watchers = self.streams[&id].watchers.values();
            if count == 0
                || watchers.any(|&index| self.watchers.get(index).is_beyond(self.watermark))
            {
                // As in etcd, there is no response if the stream has no watchers, or if one was
                // canceled by a compaction or starts at a future revision.
                self.progress_requests.remove(&id);
            } else if synced_at.is_some_and(|at| at <= self.watermark) {
                self.progress_requests.remove(&id);
                self.send_progress(id, NO_WATCH_ID, out);
            } else if let Some(synced_at) = synced_at {
                let lowest = self.progress_at.unwrap_or(Revision::MAX);
                self.progress_at = Some(lowest.min(synced_at));
            }
        }
        self.progress_check_due_ms = now_ms + (checked / CHECKS_PER_MS) as u64;
    }

    /// The lowest watermark at which all of a stream's watchers are synced, or `None` if any of
    /// them is not live.
    fn synced_at(&self, id: StreamId) -> Option<Revision> {
        let mut synced_at = Revision::ZERO;
        for &index in self.streams.get(&id)?.watchers.values() {
            let next = self.watchers.get(index).live_from()?;
            synced_at = synced_at.max(next.prev());
        }
        Some(synced_at)
    }

    /// Tells each live watcher of a failing stream how far it has come. Its client resumes from the last
    /// response, and for a key that seldom changes, that revision has probably been compacted.
    pub(super) fn send_last_progress(&mut self, id: StreamId, out: &mut Vec<Action>) {
        for (watch_id, index) in self.streams[&id].watchers.clone() {
            let watcher = self.watchers.get(index);
            let Some(next) = watcher.live_from() else { continue };
            let through = next.prev().max(self.watermark);
            if through >= watcher.start {
                let progress = pb::WatchResponse { watch_id, ..pb::WatchResponse::default() };
                self.send_control(id, through, &progress, out);
            }
        }
    }

    fn send_progress(&mut self, stream: StreamId, watch_id: i64, out: &mut Vec<Action>) {
        let progress = pb::WatchResponse { watch_id, ..pb::WatchResponse::default() };
        self.send_control(stream, self.watermark, &progress, out);
    }
}

impl<'a> SharedBatch<'a> {
    /// Makes the cache hold this watcher's batch of `events`. Does nothing if the previous watcher
    /// had the same batch and options.
    fn select(&mut self, watcher: &Watcher, events: &'a [Event]) {
        // Most batches have one event. Comparing it directly avoids a call to `memcmp`, which would
        // be the main cost here.
        let is_same = match (&self.batch[..], &watcher.batch[..]) {
            ([own], [other]) => own == other,
            (own, other) => own == other,
        };
        if is_same && self.wants == Some(watcher.wants) {
            return;
        }
        self.wants = Some(watcher.wants);
        self.batch.clone_from(&watcher.batch);
        self.events.clear();
        self.events.extend(watcher.batch.iter().map(|&index| &events[index as usize]));
        self.bytes = self.events.iter().map(|event| event.bytes()).sum();
        self.needs_history = self.events.iter().any(|event| watcher.wants.needs_history(event));
        self.responses = None;
    }

    /// Sends the batch to the watcher last passed to `select`. Returns false if its stream has no room.
    ///
    /// If possible, this only adds the watcher's ID to the stream's latest `MessageRun`.
    fn send(
        &mut self,
        watcher: &Watcher,
        stream: &mut Stream,
        header: &mut EncodedHeader,
        fragment_bytes: usize,
        out: &mut Vec<Action>,
    ) -> bool {
        if watcher.wants.fragments && self.id_len != id_len(watcher.id) {
            self.responses = None;
        }
        if let Some(series) = &self.responses
            && let Some(Action::Send { stream: to, responses }) = out.get_mut(stream.last_send)
            && *to == watcher.stream
            && stream.accepts(MessageRun::ID_BYTES)
            && responses.try_add(series, watcher.id)
        {
            stream.outflow.add(MessageRun::ID_BYTES);
            return true;
        }
        if !stream.accepts(self.bytes) {
            return false;
        }
        let series = self.responses.get_or_insert_with(|| {
            self.id_len = id_len(watcher.id);
            let to = recipient(watcher, fragment_bytes);
            header.responses(to, &self.events, Grouping::ByRevision)
        });
        let responses = MessageRun::new(series.clone(), watcher.id);
        stream.outflow.add(responses.memory_bytes());
        stream.last_send = out.len();
        out.push(Action::Send { stream: watcher.stream, responses });
        true
    }
}

fn recipient(watcher: &Watcher, fragment_bytes: usize) -> Recipient {
    Recipient {
        id: watcher.id,
        previous: watcher.wants.previous,
        fragment_bytes: if watcher.wants.fragments { fragment_bytes } else { usize::MAX },
    }
}
