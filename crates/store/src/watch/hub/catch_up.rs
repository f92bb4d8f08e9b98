//! Watcher catch-up. A watcher reads history in chunks, then registers with the shards and becomes
//! live. A watcher whose client is too slow is unregistered, and later catches up from its next
//! revision. Each change of phase before it is live gives the watcher a new number (`renumber`), so
//! that stale replies are ignored.

use std::ops::RangeInclusive;

use super::assembly::Assembly;
use super::{Action, Hub, pb, send};
use crate::mvcc::VersionId;
use crate::types::Revision;
use crate::watch::shares::Funding;
use crate::watch::watcher::{Phase, Watcher};
use crate::watch::{Event, StreamError, StreamId, WatcherId};

/// Limit on the requests in `Hub::reads`: history reads, and the registrations that follow them.
/// Together with `HubConfig::history_bytes`, it bounds the memory used for history.
const READS_MAX: usize = 16;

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

    fn reads_max(&self) -> usize {
        if self.events >= TURN_EVENTS_MAX {
            0
        } else if self.was_exceeded {
            1
        } else {
            READS_MAX
        }
    }
}

impl Hub {
    /// Whether this turn's budget for history reads is used up. The caller must then schedule
    /// another turn, because reads may still be queued.
    pub fn is_out_of_budget(&self) -> bool {
        self.read_budget.reads_max() == 0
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
        let assembly = self.end_read(watcher);
        self.read_budget.events += READ_EVENTS;
        self.read_budget.spend(&events);
        let Some(index) = self.watchers.find(watcher.number) else {
            drop(assembly);
            return self.start_reads(out);
        };
        let (next_revision, next_sub) = next;
        // A read that ends inside the revision in which it started shows that this revision must be
        // assembled from several.
        let is_partial = next_revision == self.watchers.get(index).next && next_sub > 0;
        let end = if is_partial { next } else { (next_revision, 0) };
        events.retain(|event| event.id() < end);
        let mut demand = assembly.as_ref().map(Assembly::demand).unwrap_or_default();
        demand.read_bytes = events.iter().map(Event::bytes).sum();
        let funding = self.shares.funding(self.account_of(index), demand);
        if funding == Funding::Later {
            self.account_of(index).awaited.set(Some(demand));
            drop(assembly);
            return self.queue(index, out);
        }
        if is_partial {
            self.assemble(watcher, index, &events, next_sub, assembly, out);
            return self.start_reads(out);
        }
        let charged_bytes = self.account_of(index).charged_bytes();
        if let Some(assembly) = assembly
            && let Err(error) = self.complete(index, &events, assembly, out)
        {
            return self.unreadable(watcher, error, out);
        }
        let from = self.watchers.get(index).next;
        let through = next_revision.prev();
        self.send_events(index, &events, through.max(self.watermark), out);
        if funding != Funding::Share {
            let account = self.account_of(index);
            account.mark_borrowed(account.charged_bytes() - charged_bytes);
        }
        self.share_history(index, &events, from..=through, out);
        self.start_reads(out);
    }

    /// Continues after the watcher `first` was sent these events, those of the revisions `read`.
    /// Its *companions* get them too: these are the stream's next queued watchers that need the
    /// same events. Such watchers often fall behind together. With a separate read for each, the
    /// core that owns their keys would do the same work repeatedly.
    ///
    /// Each of these watchers then registers with the shards, if `first` has caught up and
    /// `READS_MAX` allows it. Otherwise the watcher is queued for another read.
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
        let stream = self.streams.get_mut(&reader.stream).expect("a watcher's stream is open");
        stream.has_large_reads = bytes >= self.config.history_bytes / SHARING_MAX;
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
            self.send_events(companion, events, through.max(self.watermark), out);
            index = companion;
        }
        for index in served {
            if is_caught_up && self.reads.len() < READS_MAX {
                self.register(index, true, out);
            } else {
                self.queue(index, out);
            }
        }
    }

    /// Dequeues the client's next queued watcher if it is a companion of `reader`: it has the same
    /// stream, range and `prev_kv` option, and its next revision is within `read`. Returns the
    /// companion's index. Dequeues nothing if the stream or the client has no room for `bytes`.
    fn dequeue_companion(
        &mut self,
        reader: usize,
        read: RangeInclusive<Revision>,
        bytes: usize,
    ) -> Option<usize> {
        let reader = self.watchers.get(reader);
        let stream = &self.streams[&reader.stream];
        if stream.waiting_bytes > self.config.waiting_bytes_max {
            return None;
        }
        let is_companion = |number| {
            let Some(other) = self.watchers.by_number(number) else { return false };
            other.stream == reader.stream
                && read.contains(&other.next)
                && other.wants.previous == reader.wants.previous
                && other.range == reader.range
        };
        let number = self.shares.next_of(&stream.account, bytes, is_companion)?;
        self.watchers.find(number)
    }

    /// Handles a successful [`Action::Register`]: every shard has added the watcher. `events` are
    /// those that the shards already had, from the requested revision on. The shards send all later
    /// events to [`Hub::matched`], where some may have arrived before this call.
    pub fn registered(&mut self, watcher: WatcherId, events: Vec<Event>, out: &mut Vec<Action>) {
        self.reads.remove(&watcher.number);
        self.read_budget.spend(&events);
        let Some(index) = self.watchers.find(watcher.number) else {
            // The watcher was removed or renumbered while it registered.
            out.push(Action::Unregister { watcher });
            return self.start_reads(out);
        };
        let entry = self.watchers.get_mut(index);
        let Phase::Registering { held, .. } = std::mem::replace(&mut entry.phase, Phase::Live)
        else {
            unreachable!("a watcher that leaves this phase is renumbered")
        };
        let watermark = self.watermark;
        let (mut due, later): (Vec<Event>, Vec<Event>) =
            held.into_iter().chain(events).partition(|event| event.revision <= watermark);
        let due_bytes = due.iter().map(Event::bytes).sum();
        if due_bytes > 0 && !self.shares.has_room(self.account_of(index), due_bytes) {
            return self.read_again(index, self.watchers.get(index).next, out);
        }
        self.pins.release(index);
        due.sort_by_key(Event::id);
        self.send_events(index, &due, watermark, out);
        for event in later {
            self.add_pending(event, vec![watcher.number]);
        }
        self.start_reads(out);
    }

    /// Handles a failed [`Action::Register`]: a shard has too many events to return in one reply.
    pub fn too_far(&mut self, watcher: WatcherId, out: &mut Vec<Action>) {
        self.reads.remove(&watcher.number);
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
        self.start_reads(out);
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
        self.end_read(watcher);
        self.note_compaction(compacted);
        self.undo_registration(watcher, out);
        if let Some(index) = self.watchers.find(watcher.number) {
            debug_assert!(self.watchers.get(index).next < compacted, "its history is readable");
            self.cancel_compacted(index, out);
        }
        self.start_reads(out);
    }

    /// Fails the watcher's stream, because its [`Action::Register`] or [`Action::History`] cannot be
    /// completed.
    pub fn unreadable(&mut self, watcher: WatcherId, error: StreamError, out: &mut Vec<Action>) {
        self.end_read(watcher);
        self.undo_registration(watcher, out);
        if let Some(index) = self.watchers.find(watcher.number) {
            self.fail(self.watchers.get(index).stream, error, out);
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
        self.compacted = self.compacted.max(compacted);
    }

    /// Registers a watcher with the shards. `is_large` means that the reply may contain many
    /// events, so the registration counts toward `READS_MAX`.
    pub(super) fn register(&mut self, index: usize, is_large: bool, out: &mut Vec<Action>) {
        let number = self.watchers.renumber(index);
        if is_large {
            self.reads.insert(number);
        }
        let watcher = self.watcher_id(number);
        let entry = self.watchers.get_mut(index);
        entry.phase = Phase::Registering { held: Vec::new(), held_bytes: 0 };
        out.push(Action::Register {
            watcher,
            range: entry.range.clone(),
            from: entry.next,
            prev_kv: entry.wants.previous,
            pin: self.pins.of(index),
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
            self.pins.acquire(index);
            self.queue(index, out);
        }
    }

    /// Queues a watcher to read history.
    pub(super) fn queue(&mut self, index: usize, out: &mut Vec<Action>) {
        let number = self.watchers.renumber(index);
        let watcher = self.watchers.get_mut(index);
        watcher.phase = Phase::Queued;
        self.shares.wait(&self.streams[&watcher.stream].account, number);
        self.start_reads(out);
    }

    /// Starts queued reads while the turn's budget, `READS_MAX` and the clients' shares allow it.
    pub(super) fn start_reads(&mut self, out: &mut Vec<Action>) {
        self.queue_next_assembly();
        while self.reads.len() < self.read_budget.reads_max()
            && let Some(number) = self.shares.next(self.config.history_bytes, self.reads.len())
        {
            if let Some(index) = self.watchers.find(number) {
                self.start_read(index, out);
            }
        }
    }

    fn start_read(&mut self, index: usize, out: &mut Vec<Action>) {
        let entry = self.watchers.get_mut(index);
        let stream = self.streams.get_mut(&entry.stream).expect("a watcher's stream is open");
        if entry.next < self.compacted && self.pins.of(index).is_none_or(|pin| entry.next < *pin) {
            return self.cancel_compacted(index, out);
        }
        // If a stream's reads are large, they run one at a time, and start only while its unread
        // bytes are at most half of the limit. The other half leaves room to send the events to the
        // watcher's companions too (see `share_history`). A companion that missed them would fall
        // behind, and could not share later reads.
        let has_large_reads = stream.has_large_reads;
        let mut waiting_bytes_max = self.config.waiting_bytes_max;
        if has_large_reads {
            waiting_bytes_max /= 2;
        }
        if stream.waiting_bytes > waiting_bytes_max {
            stream.stalled.insert(index);
            entry.phase = Phase::Stalled;
            return;
        }
        stream.account.awaited.set(None);
        let stream = entry.stream;
        if has_large_reads && let Some(read) = self.read_of(stream) {
            return self.awaiting_read.entry(read).or_default().push(self.watchers.number(index));
        }
        self.watchers.get_mut(index).phase = Phase::Reading { until: self.watermark };
        let number = self.watchers.renumber(index);
        self.reads.insert(number);
        out.push(self.read_from(index, 0));
    }

    /// The watcher number of a history read that is in flight for this stream.
    fn read_of(&self, stream: StreamId) -> Option<u64> {
        self.reads.iter().copied().find(|number| {
            let Some(watcher) = self.watchers.by_number(*number) else { return false };
            watcher.stream == stream && watcher.is_reading()
        })
    }

    /// Builds a history read that starts at sub-revision `sub` of the watcher's next revision.
    pub(super) fn read_from(&self, index: usize, sub: u32) -> Action {
        let Watcher { range, next, wants, .. } = self.watchers.get(index);
        Action::History {
            watcher: self.watcher_id(self.watchers.number(index)),
            range: range.clone(),
            from: (*next, sub),
            prev_kv: wants.previous,
            max_bytes: self.config.history_bytes,
            pin: self.pins.of(index),
        }
    }

    /// Unregisters a live watcher whose client reads too slowly. `next` is the first revision not
    /// sent.
    pub(super) fn stall(&mut self, index: usize, next: Revision, out: &mut Vec<Action>) {
        let number = self.watchers.number(index);
        out.push(Action::Unregister { watcher: self.watcher_id(number) });
        self.watchers.renumber(index);
        let entry = self.watchers.get_mut(index);
        entry.next = next;
        entry.phase = Phase::Stalled;
        let stream = self.streams.get_mut(&entry.stream).expect("a watcher's stream is open");
        stream.stalled.insert(index);
    }

    /// Unregisters a live watcher and has it read the history from `next`. Called if its events are
    /// incomplete (see `pins`), are too many to queue, or exceed its client's memory share.
    pub(super) fn read_again(&mut self, index: usize, next: Revision, out: &mut Vec<Action>) {
        out.push(Action::Unregister { watcher: self.watcher_id(self.watchers.number(index)) });
        self.watchers.get_mut(index).next = next;
        self.pins.acquire(index);
        self.queue(index, out);
    }

    /// Cancels a watcher whose next revision is compacted. As in etcd, the response has no header
    /// revision and no reason.
    fn cancel_compacted(&mut self, index: usize, out: &mut Vec<Action>) {
        self.watchers.renumber(index);
        let entry = self.watchers.get_mut(index);
        entry.phase = Phase::Canceled;
        self.pins.release(index);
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
