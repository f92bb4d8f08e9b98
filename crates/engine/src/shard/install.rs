//! Applies changes: adds versions, attaches keys to leases and creates events. The same code
//! handles changes evaluated here, logged by another shard, or replayed.

use cored_store::mvcc::{Position, VersionRef};
use cored_store::redo::{Part, SeenChange, Write};
use cored_store::types::{CoreId, KeyRange, LeaseId, Revision};
use cored_store::watch::{Event, Matched, WatcherId};

use super::Shard;

/// Events for the cores whose clients watch the keys, in the order of the changes.
#[derive(Debug, Default)]
pub struct Outgoing {
    /// Each event with its destination core and the matching watchers there.
    pub events: Vec<(CoreId, Matched)>,
    matching: Vec<(WatcherId, bool)>,
}

impl Outgoing {
    /// Adds an event for the watchers in `matching`.
    fn push(&mut self, event: &Event) {
        self.matching.sort_unstable_by_key(|(watcher, _)| *watcher);
        for of_core in self.matching.chunk_by(|a, b| a.0.core == b.0.core) {
            let watchers = of_core.iter().map(|(watcher, _)| watcher.number).collect();
            self.events.push((of_core[0].0.core, Matched { event: event.clone(), watchers }));
        }
    }
}

impl Shard {
    /// Applies changes of revision `at` that were evaluated elsewhere, each with its sub-revision.
    /// `part` is their position in a large revision.
    pub fn install(
        &mut self,
        at: Revision,
        part: Option<Part>,
        writes: &[(u32, Write)],
        outgoing: &mut Outgoing,
    ) {
        for (sub, Write { key, change }) in writes {
            match part {
                None => self.install_seen((at, *sub), key, change.borrowed(), outgoing),
                Some(_) => self.apply_large((at, *sub), key, change.borrowed()),
            }
        }
        if part.is_some_and(|part| part.is_last) {
            self.end_large(at, outgoing);
        }
    }

    /// Applies one change decoded from a batch.
    pub fn install_seen(
        &mut self,
        at: Position,
        key: &[u8],
        change: SeenChange<'_>,
        outgoing: &mut Outgoing,
    ) {
        self.store.install(at, key, change);
        self.changed(at, key, change.lease(), outgoing);
    }

    /// Applies one change of a large revision. Creates no event, because all of them would be held
    /// in memory and sent in one turn. Call [`Shard::end_large`] after the last change.
    pub fn apply_large(&mut self, at: Position, key: &[u8], change: SeenChange<'_>) {
        self.store.install(at, key, change);
        self.attached.bind(key, change.lease());
        let (lowest, highest) = self.large_keys.get_or_insert_with(|| (key.to_vec(), key.to_vec()));
        if key > &highest[..] {
            key.clone_into(highest);
        } else if key < &lowest[..] {
            key.clone_into(lowest);
        }
    }

    /// Finishes the large revision `at`, and tells potentially affected watchers to read it from
    /// the history.
    pub fn end_large(&mut self, at: Revision, outgoing: &mut Outgoing) {
        let Some((start, highest)) = self.large_keys.take() else { return };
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
            let lease = self.store.newest(&key).map_or(LeaseId::NONE, |version| version.lease);
            self.attached.bind(&key, lease);
        }
    }

    /// Attaches a key to its lease and creates its event. Must be called after every change.
    pub(super) fn changed(
        &mut self,
        at: Position,
        key: &[u8],
        lease: LeaseId,
        outgoing: &mut Outgoing,
    ) {
        self.attached.bind(key, lease);
        if !self.registry.is_empty() {
            self.announce(at, key, outgoing);
        }
    }

    fn announce(&mut self, at: Position, key: &[u8], outgoing: &mut Outgoing) {
        let matching = &mut outgoing.matching;
        matching.clear();
        self.registry.matching(key, matching);
        if matching.is_empty() {
            return;
        }
        let wants_previous = matching.iter().any(|(_, previous)| *previous);
        let bad_reads = self.store.bad_reads();
        // Do not use the key's latest version: a transaction can write a key and then delete it.
        let version = self.store.version_at(key, at).expect("just applied");
        let mut event = self.event(version, wants_previous);
        event.lacks_previous = wants_previous && self.store.bad_reads() != bad_reads;
        outgoing.push(&event);
    }

    /// Builds a version's event, including the previous version if `previous` is set.
    pub(super) fn event(&self, version: VersionRef<'_>, previous: bool) -> Event {
        let (key, at) = (version.key, version.position());
        let before = if previous { self.store.before(key, at) } else { None };
        if version.is_tombstone() {
            Event::delete(key, at.0, at.1, before.as_ref())
        } else {
            Event::put(&version, before.as_ref())
        }
    }
}
