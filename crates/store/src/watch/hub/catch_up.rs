//! Watcher catch-up. A watcher reads history in chunks, then registers with the shards and becomes
//! live. A watcher whose client is too slow is unregistered, and later catches up from its next
//! revision. Each change of phase before it is live gives the watcher a new number (`renumber`), so
//! that stale replies are ignored.

use std::ops::RangeInclusive;

use super::{Action, Hub, pb, send};
use crate::mvcc::VersionId;
use crate::types::Revision;
use crate::watch::response::Grouping;
use crate::watch::transfer::Transfer;
use crate::watch::watcher::{Phase, Stream, Watcher};
use crate::watch::{Encode, Event, StreamError, StreamId, WatcherId};

/// The most watchers that share the events of one history read. The limit keeps a turn short,
/// because encoding the events for each watcher takes about as long as the read itself.
const SHARING_MAX: usize = 4;

/// A watcher buffers live events while it registers. If they exceed this size, it drops them and
/// reads the history instead.
const HELD_BYTES_MAX: usize = 1 << 20;

/// Once a turn's history reads have returned this many events, no further read starts in that turn.
/// The limit on unread bytes is not enough to keep turns short, because a watcher that filters out
/// all its events produces no responses.
const TURN_EVENTS_MAX: usize = 2048;

/// The fixed cost of a history read, in events. It counts toward `TURN_EVENTS_MAX` in addition to
/// the events that the read returns.
const READ_EVENTS: usize = 8;

/// For `TURN_EVENTS_MAX`, a read counts as at least one event per this many bytes. This bounds the
/// memory of a turn's responses even if the events are large.
const BYTES_PER_EVENT: usize = 1 << 10;

/// The cost of the current turn's history reads, in events. `TURN_EVENTS_MAX` limits it.
#[derive(Debug, Default)]
pub(super) struct ReadBudget {
    events: usize,
    /// Whether the last turn exceeded the budget. Reads then start one at a time, because their
    /// cost is known only afterwards.
    was_exceeded: bool,
}

impl ReadBudget {
    pub(super) fn renew(&mut self) {
        self.was_exceeded = self.events >= TURN_EVENTS_MAX;
        self.events = 0;
    }

    fn spend(&mut self, events: &[Event]) {
        let bytes: usize = events.iter().map(Event::bytes).sum();
        self.events += events.len().max(bytes / BYTES_PER_EVENT);
    }

    /// How many of the `configured` reads may be in flight.
    fn reads_max(&self, configured: usize) -> usize {
        if self.events >= TURN_EVENTS_MAX {
            0
        } else if self.was_exceeded {
            1
        } else {
            configured
        }
    }
}

impl Hub {
    /// Whether this turn's budget for history reads is used up. The caller must then schedule
    /// another turn, because reads may still be queued.
    pub fn is_out_of_budget(&self) -> bool {
        self.read_budget.events >= TURN_EVENTS_MAX
    }

    /// Makes the watchers in `overflowed` catch up from the history, because their events were too
    /// many to queue. `through` is the watermark of the previous `advance`, up to which live
    /// watchers have been sent all events.
    pub(super) fn restart_overflowed(&mut self, through: Revision, out: &mut Vec<Action>) {
        for number in std::mem::take(&mut self.overflowed) {
            let Some(index) = self.watchers.find(number) else { continue };
            match self.watchers.get(index).live_from() {
                Some(next) => self.read_again(index, next.max(through.next()), out),
                // The watcher is still registering. Queueing renumbers it, so when the registration
                // completes, `registered` finds no watcher with the old number and undoes the
                // registration.
                None => self.queue(index, out),
            }
        }
    }

    /// Handles the reply to [`Action::History`]. `events` are in version ID order, and none is
    /// above the watermark. They are complete from the requested version ID up to but excluding
    /// `next`. Any events at or after `next` came from only some of the shards, so they are dropped
    /// and read again later.
    pub fn history(
        &mut self,
        watcher: WatcherId,
        mut events: Vec<Event>,
        next: VersionId,
        out: &mut Vec<Action>,
    ) {
        self.read_budget.events += READ_EVENTS;
        self.read_budget.spend(&events);
        let stream = self.end_read(watcher);
        if let Some(index) = self.watchers.find(watcher.number) {
            events.retain(|event| event.id() < next);
            self.send_history(index, events, next, out);
        }
        self.continue_reads(stream, out);
    }

    /// Sends a watcher the whole revisions in `events` that its stream has room for, and drops the
    /// others. If the first one is too large for that, it is transferred in parts.
    fn send_history(
        &mut self,
        index: usize,
        mut events: Vec<Event>,
        (mut end, end_sub): VersionId,
        out: &mut Vec<Action>,
    ) {
        let Watcher { stream: id, next: from, .. } = *self.watchers.get(index);
        let stream = self.streams.get_mut(&id).expect("a watcher's stream is open");
        let is_partial = end == from && end_sub > 0;
        if stream.transfers_to(index) {
            let rest = if end == from { Some(end_sub) } else { None };
            return match self.continue_transfer(index, events, rest, out) {
                Ok(()) => self.enqueue(index),
                Err(error) => self.fail(id, error, out),
            };
        }
        if stream.transfer.is_some() || !stream.outflow.is_open() {
            stream.has_large_reads = true;
            return self.enqueue(index);
        }
        let room = stream.outflow.room();
        let limit = stream.outflow.limit();
        let mut bytes = 0;
        for event in &events {
            if event.revision >= end {
                break;
            }
            bytes += event.bytes();
            // The first revision may exceed the room, because that is cheaper than a transfer.
            if event.is_excerpt() || bytes > if event.revision == from { limit } else { room } {
                end = event.revision;
                break;
            }
        }
        if is_partial || end == from && bytes > 0 {
            self.begin_transfer(index);
            return self.enqueue(index);
        }
        stream.has_large_reads = bytes >= room.min(self.config.history_bytes) / SHARING_MAX;
        events.retain(|event| event.revision < end);
        let through = end.prev();
        self.send_events(index, &events, self.history_grouping(index, through), out);
        self.share_history(index, &events, from..=through, out);
    }

    /// A protected watcher reads the history for the server's own reasons, such as a burst of writes or
    /// a move to another core, and its client must not notice that. Any other watcher has asked for the
    /// past or has a slow client, and catches up faster with fewer responses.
    fn history_grouping(&self, index: usize, through: Revision) -> Grouping {
        if self.history.is_protected(index) {
            Grouping::ByRevision
        } else {
            Grouping::BySize { through }
        }
    }

    /// Continues after the watcher `first` was sent these events, those of the revisions `read`.
    /// Its *companions* get them too: these are the stream's next queued watchers that need the
    /// same events. Such watchers often fall behind together. With a separate read for each, the
    /// core that owns their keys would do the same work repeatedly.
    ///
    /// Each of these watchers then registers with the shards, if `first` has caught up and
    /// the limit on reads allows it. Otherwise the watcher is queued for another read.
    fn share_history(
        &mut self,
        first: usize,
        events: &[Event],
        read: RangeInclusive<Revision>,
        out: &mut Vec<Action>,
    ) {
        let reader = self.watchers.get(first);
        let (from, through) = read.into_inner();
        let is_caught_up = matches!(reader.phase, Phase::Reading { until } if through >= until);
        let bytes: usize = events.iter().map(Event::bytes).sum();
        let mut served = Vec::new();
        let mut index = first;
        loop {
            let entry = self.watchers.get_mut(index);
            entry.next = entry.next.max(through.next());
            served.push(index);
            let may_share = served.len() < SHARING_MAX && from > self.compacted;
            if !may_share {
                break;
            }
            let Some(companion) = self.dequeue_companion(first, from..=through, bytes) else {
                break;
            };
            self.read_budget.spend(events);
            self.send_events(companion, events, self.history_grouping(companion, through), out);
            index = companion;
        }
        for index in served {
            if is_caught_up && self.reads.len() < self.config.reads_max {
                self.register(index, true, out);
            } else {
                self.enqueue(index);
            }
        }
    }

    /// Dequeues the stream's next queued watcher if it is a companion of `reader`: it has the same
    /// range and `prev_kv` option, and its next revision is within `read`. Returns the companion's
    /// index. Dequeues nothing if the stream has no room for `bytes`.
    fn dequeue_companion(
        &mut self,
        reader: usize,
        read: RangeInclusive<Revision>,
        bytes: usize,
    ) -> Option<usize> {
        let reader = self.watchers.get(reader);
        let stream = self.streams.get_mut(&reader.stream).expect("a watcher's stream is open");
        if !stream.accepts(bytes) {
            return None;
        }
        let is_companion = |number: &mut u64| {
            let Some(other) = self.watchers.by_number(*number) else { return false };
            read.contains(&other.next)
                && other.wants.previous == reader.wants.previous
                && other.range == reader.range
        };
        self.watchers.find(stream.queued.pop_front_if(is_companion)?)
    }

    /// Handles a successful [`Action::Register`]: every shard has added the watcher. `events` are
    /// those that the shards already had, from the requested revision on. The shards send all later
    /// events to [`Hub::matched`], where some may have arrived before this call.
    pub fn registered(&mut self, watcher: WatcherId, events: Vec<Event>, out: &mut Vec<Action>) {
        self.read_budget.spend(&events);
        let stream = self.end_read(watcher);
        match self.watchers.find(watcher.number) {
            Some(index) => self.go_live(index, events, out),
            // The watcher was removed or renumbered while it registered.
            None => out.push(Action::Unregister { watcher }),
        }
        self.continue_reads(stream, out);
    }

    fn go_live(&mut self, index: usize, events: Vec<Event>, out: &mut Vec<Action>) {
        let number = self.watchers.number(index);
        let entry = self.watchers.get_mut(index);
        let Phase::Registering { held, .. } = std::mem::replace(&mut entry.phase, Phase::Live)
        else {
            unreachable!("a watcher that leaves this phase is renumbered")
        };
        let watermark = self.watermark;
        let (mut due, later): (Vec<Event>, Vec<Event>) =
            held.into_iter().chain(events).partition(|event| event.revision <= watermark);
        let due_bytes = due.iter().map(Event::bytes).sum();
        if due_bytes > 0 && !self.streams[&entry.stream].accepts(due_bytes) {
            out.push(Action::Unregister { watcher: self.watcher_id(number) });
            return self.queue(index, out);
        }
        self.history.release(index);
        due.sort_by_key(Event::id);
        self.send_events(index, &due, Grouping::ByRevision, out);
        for event in later {
            self.add_pending(event, vec![number]);
        }
    }

    /// Handles a failed [`Action::Register`]: a shard has too many events to return in one reply.
    pub fn too_far(&mut self, watcher: WatcherId, out: &mut Vec<Action>) {
        let stream = self.end_read(watcher);
        // Other shards may have added the watcher.
        out.push(Action::Unregister { watcher });
        if let Some(index) = self.watchers.find(watcher.number) {
            let next = self.watchers.get(index).next;
            if next > self.watermark {
                // The watcher starts above the watermark, so a history read would return nothing
                // and it would register again immediately. The watermark does not move during a
                // turn, so this would loop forever. Wait for the watermark instead.
                let number = self.watchers.renumber(index);
                self.watchers.get_mut(index).phase = Phase::Ahead;
                self.awaiting_watermark.push((next, number));
            } else {
                self.queue(index, out);
            }
        }
        self.continue_reads(stream, out);
    }

    /// Resumes the watchers whose next revision the watermark has reached.
    pub(super) fn resume_ahead(&mut self, out: &mut Vec<Action>) {
        let watermark = self.watermark;
        let reached = self.awaiting_watermark.extract_if(.., |(next, _)| *next <= watermark);
        let reached: Vec<u64> = reached.map(|(_, number)| number).collect();
        for number in reached {
            if let Some(index) = self.watchers.find(number) {
                self.queue(index, out);
            }
        }
    }

    /// Handles a failed [`Action::Register`] or [`Action::History`]: a shard reports that the
    /// requested revision is compacted. `compacted` is the compaction revision in the shard's
    /// reply, and thus above the watcher's next revision. Cancels the watcher.
    pub fn compacted(&mut self, watcher: WatcherId, compacted: Revision, out: &mut Vec<Action>) {
        let stream = self.end_read(watcher);
        self.note_compaction(compacted);
        self.undo_registration(watcher, out);
        if let Some(index) = self.watchers.find(watcher.number) {
            debug_assert!(self.watchers.get(index).next < compacted, "its history is readable");
            self.cancel_compacted(index, out);
        }
        self.continue_reads(stream, out);
    }

    /// Fails the watcher's stream, because its [`Action::Register`] or [`Action::History`] cannot be
    /// completed.
    pub fn unreadable(&mut self, watcher: WatcherId, error: StreamError, out: &mut Vec<Action>) {
        let stream = self.end_read(watcher);
        self.undo_registration(watcher, out);
        if let Some(index) = self.watchers.find(watcher.number) {
            self.fail(self.watchers.get(index).stream, error, out);
        }
        self.continue_reads(stream, out);
    }

    /// Returns the stream of a request that has counted toward the limit on reads.
    fn end_read(&mut self, watcher: WatcherId) -> Option<StreamId> {
        let id = self.reads.remove(&watcher.number)?;
        self.streams.get_mut(&id)?.reads -= 1;
        Some(id)
    }

    fn continue_reads(&mut self, ended: Option<StreamId>, out: &mut Vec<Action>) {
        if let Some(id) = ended {
            self.mark_ready(id);
        }
        self.start_reads(out);
    }

    /// Unregisters a watcher after a failed action, since some shards may have added it. Does
    /// nothing if the action is known to have been a history read.
    fn undo_registration(&self, watcher: WatcherId, out: &mut Vec<Action>) {
        if !self.watchers.by_number(watcher.number).is_some_and(Watcher::is_reading) {
            out.push(Action::Unregister { watcher });
        }
    }

    /// Records a compaction. A shard may have reported a later one than this core has applied.
    pub(super) fn note_compaction(&mut self, compacted: Revision) {
        if compacted > self.compacted {
            self.compacted = compacted;
            self.history.note_compaction();
        }
    }

    /// Registers a watcher with the shards. `is_large` means that the reply may contain many
    /// events, so the registration counts toward the limit on reads.
    pub(super) fn register(&mut self, index: usize, is_large: bool, out: &mut Vec<Action>) {
        let number = self.watchers.renumber(index);
        if is_large {
            self.count_read(index);
        }
        let watcher = self.watcher_id(number);
        let entry = self.watchers.get_mut(index);
        entry.phase = Phase::Registering { held: Vec::new(), held_bytes: 0 };
        out.push(Action::Register {
            watcher,
            range: entry.range.clone(),
            from: entry.next,
            prev_kv: entry.wants.previous,
            pin: self.history.of(index),
        });
    }

    /// Buffers an event until the watcher is registered. If the buffer is full, or the event lacks
    /// data that the watcher needs, the watcher reads the history instead.
    pub(super) fn hold(&mut self, index: usize, event: &Event, out: &mut Vec<Action>) {
        let watcher = self.watchers.get_mut(index);
        let is_incomplete = watcher.wants.needs_history(event);
        let Phase::Registering { held, held_bytes } = &mut watcher.phase else {
            unreachable!("the caller has checked the phase")
        };
        *held_bytes += event.bytes();
        held.push(event.clone());
        if *held_bytes > HELD_BYTES_MAX || is_incomplete {
            // Give up on this registration, and read the events from the history. Queueing
            // renumbers the watcher, so `registered` will undo the registration.
            self.queue(index, out);
        }
    }

    /// Queues a watcher to read history, and starts the reads that are possible.
    pub(super) fn queue(&mut self, index: usize, out: &mut Vec<Action>) {
        self.enqueue(index);
        self.schedule(self.watchers.get(index).stream, out);
    }

    fn enqueue(&mut self, index: usize) {
        let number = self.watchers.renumber(index);
        let watcher = self.watchers.get_mut(index);
        watcher.phase = Phase::Queued;
        let stream = self.streams.get_mut(&watcher.stream).expect("a watcher's stream is open");
        if stream.transfers_to(index) {
            stream.queued.push_front(number);
        } else {
            stream.queued.push_back(number);
        }
    }

    /// Called when a stream may have become able to read.
    #[inline]
    pub(super) fn schedule(&mut self, id: StreamId, out: &mut Vec<Action>) {
        if self.mark_ready(id) {
            self.start_reads(out);
        }
    }

    /// Adds a stream to the queue for history reads if it may read. Returns whether it has done so.
    fn mark_ready(&mut self, id: StreamId) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else { return false };
        if stream.is_scheduled || !stream.may_read() {
            return false;
        }
        stream.is_scheduled = true;
        self.ready.push(stream.outflow.client, id);
        true
    }

    /// Starts reads while the turn's budget and the limit on reads allow it.
    pub(super) fn start_reads(&mut self, out: &mut Vec<Action>) {
        while self.reads.len() < self.read_budget.reads_max(self.config.reads_max)
            && let Some(id) = self.ready.pop()
        {
            let Some(stream) = self.streams.get_mut(&id) else { continue };
            stream.is_scheduled = false;
            if stream.may_read()
                && let Some(number) = stream.queued.pop_front()
                && let Some(index) = self.watchers.find(number)
            {
                self.start_read(index, out);
            }
            self.mark_ready(id);
        }
    }

    fn start_read(&mut self, index: usize, out: &mut Vec<Action>) {
        let pin = self.history.of(index);
        let next = self.watchers.get(index).next;
        if next < self.compacted && pin.as_ref().is_none_or(|pin| next < **pin) {
            return self.cancel_compacted(index, out);
        }
        self.watchers.get_mut(index).phase = Phase::Reading { until: self.watermark };
        let number = self.watchers.renumber(index);
        self.count_read(index);
        let Watcher { stream, range, wants, .. } = self.watchers.get(index);
        let Stream { transfer, outflow, .. } = &self.streams[stream];
        let mut max_bytes = self.config.history_bytes;
        if transfer.as_ref().is_none_or(Transfer::is_sending) {
            max_bytes = max_bytes.min(outflow.room());
        }
        let encode = match transfer {
            Some(transfer) => transfer.next_read(max_bytes),
            None => Encode::UpTo(outflow.limit()),
        };
        out.push(Action::History {
            watcher: self.watcher_id(number),
            range: range.clone(),
            from: (next, transfer.as_ref().map_or(0, |transfer| transfer.next_sub)),
            through: if transfer.is_some() { next } else { Revision::MAX },
            prev_kv: wants.previous && transfer.as_ref().is_none_or(|it| it.has_previous),
            max_bytes,
            encode,
            pin,
        });
    }

    fn count_read(&mut self, index: usize) {
        let id = self.watchers.get(index).stream;
        self.streams.get_mut(&id).expect("a watcher's stream is open").reads += 1;
        self.reads.insert(self.watchers.number(index), id);
    }

    /// Unregisters a live watcher and has it read the history from `next`. Called if its events are
    /// incomplete, are too many to queue, or do not fit in its stream.
    pub(super) fn read_again(&mut self, index: usize, next: Revision, out: &mut Vec<Action>) {
        out.push(Action::Unregister { watcher: self.watcher_id(self.watchers.number(index)) });
        self.watchers.get_mut(index).next = next;
        self.history.protect(index);
        self.queue(index, out);
    }

    /// Cancels a watcher whose next revision is compacted. As in etcd, the response has no header
    /// revision and no reason.
    fn cancel_compacted(&mut self, index: usize, out: &mut Vec<Action>) {
        let id = self.watchers.get(index).stream;
        let stream = self.streams.get_mut(&id).expect("a watcher's stream is open");
        let is_own = stream.transfers_to(index);
        if stream.is_in_revision() {
            // No response can be sent now. Another watcher finds out again when its turn comes.
            return if is_own {
                self.fail(id, StreamError::Compacted, out)
            } else {
                self.enqueue(index)
            };
        }
        if is_own {
            stream.transfer = None;
        }
        self.watchers.renumber(index);
        let entry = self.watchers.get_mut(index);
        entry.phase = Phase::Canceled;
        self.history.release(index);
        // A stream with a canceled watcher gets no response to a progress request.
        self.progress_requests.remove(&entry.stream);
        let compact_revision = self.compacted.0;
        let &mut Watcher { stream, id: watch_id, .. } = entry;
        let canceled = pb::WatchResponse {
            watch_id,
            canceled: true,
            compact_revision,
            ..pb::WatchResponse::default()
        };
        let bytes = self.header(Revision::ZERO).control(&canceled);
        send(&mut self.streams, stream, bytes.into(), out);
    }
}
