//! Applies changes: adds versions, attaches keys to leases and creates events. The same code
//! handles changes evaluated here, logged by another shard, or replayed.

use cored_store::mvcc::{VersionId, VersionRef};
use cored_store::redo::{ChangeRef, Part, Write};
use cored_store::types::{CoreId, KeyRange, LeaseId, Revision};
use cored_store::watch::{Encode, Event, MatchedEvent, WatcherId};

use super::{KeyBounds, Shard};

/// A *delivery*, the unit of a turn's budget for events, is passing one event to one watcher.
/// Comparing this many bytes of a key with a watcher's range takes about as long as one delivery.
const DELIVERY_KEY_BYTES: usize = 256;

/// Events for the cores whose clients watch the keys, in the order of the changes.
#[derive(Debug, Default)]
pub struct OutgoingEvents {
    /// Each event with its destination core and the matching watchers there.
    pub events: Vec<(CoreId, MatchedEvent)>,
    /// The deliveries (watchers × events) in this turn. An event with a long key counts as several.
    pub deliveries: usize,
    /// Bytes of previous values in this turn's events.
    previous_bytes: usize,
    /// The watchers of the current event, each with whether it wants the previous value.
    matching: Vec<(WatcherId, bool)>,
}

impl OutgoingEvents {
    pub fn begin_turn(&mut self) {
        self.deliveries = 0;
        self.previous_bytes = 0;
    }

    /// Adds an event for the watchers in `matching`.
    fn push(&mut self, event: &Event) {
        self.matching.sort_unstable_by_key(|(watcher, _)| *watcher);
        for of_core in self.matching.chunk_by(|a, b| a.0.core == b.0.core) {
            let watchers = of_core.iter().map(|(watcher, _)| watcher.number).collect();
            self.events.push((of_core[0].0.core, MatchedEvent { event: event.clone(), watchers }));
        }
    }
}

impl Shard {
    /// Applies changes of revision `at` that were evaluated elsewhere, each with its sub-revision.
    /// `part` is set if the changes are one part of a large revision (R12).
    pub fn apply(
        &mut self,
        at: Revision,
        part: Option<Part>,
        writes: &[(u32, Write)],
        outgoing: &mut OutgoingEvents,
    ) {
        for (sub, Write { key, change }) in writes {
            match part {
                None => self.apply_ref((at, *sub), key, change.borrowed(), outgoing),
                Some(_) => self.apply_large((at, *sub), key, change.borrowed()),
            }
        }
        if part.is_some_and(|part| part.is_last) {
            self.finish_large(at, outgoing);
        }
    }

    /// Applies one change, which borrows its bytes from a record, and creates its event.
    pub fn apply_ref(
        &mut self,
        at: VersionId,
        key: &[u8],
        change: ChangeRef<'_>,
        outgoing: &mut OutgoingEvents,
    ) {
        self.store.apply(at, key, change);
        self.changed(at, key, change.lease(), outgoing);
    }

    /// Applies one change of a large revision (R12). Creates no event, because the events of the
    /// whole revision would have to be held in memory and sent in one turn. Call
    /// `Shard::finish_large` after the last change.
    pub fn apply_large(&mut self, at: VersionId, key: &[u8], change: ChangeRef<'_>) {
        self.store.apply(at, key, change);
        self.attached.bind(key, change.lease());
        let KeyBounds { lowest, highest } = self
            .large_keys
            .get_or_insert_with(|| KeyBounds { lowest: key.to_vec(), highest: key.to_vec() });
        if key > &highest[..] {
            key.clone_into(highest);
        } else if key < &lowest[..] {
            key.clone_into(lowest);
        }
    }

    /// Finishes the large revision `at`, and tells potentially affected watchers to read it from
    /// the history.
    pub fn finish_large(&mut self, at: Revision, outgoing: &mut OutgoingEvents) {
        let Some(KeyBounds { lowest: start, highest }) = self.large_keys.take() else { return };
        outgoing.matching.clear();
        let keys = KeyRange { start, ..KeyRange::single(&highest) };
        self.registry.overlapping(&keys, &mut outgoing.matching);
        outgoing.push(&Event::placeholder(at));
    }

    /// Rolls back all changes above `at`.
    pub fn drop_above(&mut self, at: Revision) {
        self.large_keys = None;
        let mut keys = Vec::new();
        self.store.history(&KeyRange::all(), at.next(), Revision::MAX, &mut |version| {
            keys.push(version.key.to_vec());
            true
        });
        if keys.is_empty() {
            return;
        }
        self.store.drop_above(at);
        for key in keys {
            let lease = self.store.latest(&key).map_or(LeaseId::NONE, |version| version.lease);
            self.attached.bind(&key, lease);
        }
    }

    /// Attaches a key to its lease and creates its event. Must be called after every change that is
    /// not part of a large revision.
    pub(super) fn changed(
        &mut self,
        at: VersionId,
        key: &[u8],
        lease: LeaseId,
        outgoing: &mut OutgoingEvents,
    ) {
        self.attached.bind(key, lease);
        if !self.registry.is_empty() {
            self.notify_watchers(at, key, outgoing);
        }
    }

    fn notify_watchers(&mut self, at: VersionId, key: &[u8], outgoing: &mut OutgoingEvents) {
        let matching = &mut outgoing.matching;
        matching.clear();
        self.registry.matching(key, matching);
        if matching.is_empty() {
            return;
        }
        if self.limits.exceeds_deliveries(outgoing.deliveries, matching.len()) {
            // The turn's budget is used up, so these watchers catch up from the history (R11).
            for (watcher, _) in matching.iter() {
                self.registry.remove(*watcher);
            }
            let (revision, _) = at;
            outgoing.push(&Event::overflow(revision));
            return;
        }
        // A long key costs extra deliveries, because it was compared with each watcher's range.
        outgoing.deliveries += matching.len() * (1 + key.len() / DELIVERY_KEY_BYTES);
        let wants_previous = matching.iter().any(|(_, previous)| *previous);
        // Do not use the key's latest version: a transaction can write a key and then delete it.
        let version = self.store.version_at(key, at).expect("just applied");
        let before = if wants_previous { self.store.before(key, at) } else { None };
        // Omit the previous value if this turn's budget for previous values is used up. Also omit
        // it if it is not in memory, because applying a change cannot wait for the disk. Watchers
        // that need the omitted value read the event from the history.
        let complete = match before {
            Some(_) if outgoing.previous_bytes > self.limits.turn_previous_bytes => None,
            Some(before) => {
                outgoing.previous_bytes += before.value.len();
                self.store.read_cached(before, |before| event(&version, Some(&before)))
            }
            None => Some(event(&version, None)),
        };
        let event = complete.unwrap_or_else(|| {
            let mut event = event(&version, None);
            event.lacks_previous = wants_previous;
            event
        });
        outgoing.push(&event);
    }

    /// Builds the event for a version that is read from the history, and returns it with the size
    /// of its keys and values. The event is `None` if a value must first be read from the disk.
    ///
    /// If `previous` is set, the event includes the key's previous version. `pinned` is the
    /// revision that the caller has pinned. Previous versions are readable from that revision on,
    /// even if it is compacted.
    pub(super) fn past_event(
        &self,
        version: VersionRef<'_>,
        previous: bool,
        pinned: Revision,
        encode: &Encode,
    ) -> (Option<Event>, usize) {
        let before = if previous {
            self.store.before_pinned(version.key, version.id(), pinned)
        } else {
            None
        };
        let bytes = version.kv_len() + before.map_or(0, |before| before.kv_len());
        let excerpt = match encode {
            Encode::UpTo(bytes_max) if bytes <= *bytes_max => None,
            Encode::UpTo(_) => Some(0..0),
            Encode::Excerpt(wanted) => Some(wanted.clone()),
        };
        if let Some(wanted) = excerpt {
            return (Some(Event::excerpt(&self.store, version, before, wanted)), bytes);
        }
        let before = before.map(|before| self.store.read_value(before));
        let built = self.store.read_with(version, |version| match before {
            Some(before) => Some(event(&version, Some(&before?))),
            None => Some(event(&version, None)),
        });
        (built.flatten(), bytes)
    }
}

fn event(version: &VersionRef<'_>, before: Option<&VersionRef<'_>>) -> Event {
    if version.is_tombstone() {
        Event::delete(version.key, version.modified, version.sub, before)
    } else {
        Event::put(version, before)
    }
}
