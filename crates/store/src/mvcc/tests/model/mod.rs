//! Randomized test of the store against a model: a map from each key to all its versions.

mod moves;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cored_proto::mvccpb::KeyValue;
use cored_random::Random;
use prost::Message;

use super::super::checkpoint::Checkpoint;
use super::super::{HashWalk, Store, VersionId, VersionRef};
use super::{Checkpoints, Row, read_missing, row};
use crate::redo::Change;
use crate::types::{KeyRange, LeaseId, Revision};

#[derive(Default)]
struct Model {
    keys: BTreeMap<Vec<u8>, Vec<Row>>,
    compacted: Revision,
}

impl Model {
    fn at(&self, key: &[u8], at: Revision) -> Option<&Row> {
        let latest = self.keys.get(key)?.iter().rev().find(|row| row.at.0 <= at)?;
        latest.is_live().then_some(latest)
    }

    fn scan(&self, range: &KeyRange, at: Revision) -> Vec<Row> {
        let inside = self.keys.keys().filter(|key| range.contains(key));
        inside.filter_map(|key| self.at(key, at)).cloned().collect()
    }

    fn history(&self, range: &KeyRange, from: Revision, through: Revision) -> Vec<Row> {
        let inside = self.keys.iter().filter(|(key, _)| range.contains(key));
        let mut rows: Vec<Row> = inside
            .flat_map(|(_, rows)| rows)
            .filter(|row| from <= row.at.0 && row.at.0 <= through)
            .cloned()
            .collect();
        rows.sort_by_key(|row| row.at);
        rows
    }

    /// The versions above `floor` that survive a full garbage collection.
    fn kept(&self, floor: Revision) -> Vec<&Row> {
        let mut kept = Vec::new();
        for (key, rows) in &self.keys {
            let rows = &rows[rows.partition_point(|row| row.at.0 <= floor)..];
            let hides = self.at(key, floor).is_some();
            let older = rows.iter().filter(|row| row.at.0 <= self.compacted).count();
            kept.extend(
                rows[..older]
                    .last()
                    .filter(|row| row.is_live() || row.at.0 == self.compacted || hides),
            );
            kept.extend(&rows[older..]);
        }
        kept
    }

    fn digest_inputs(&self, at: Revision) -> Vec<(VersionId, Vec<u8>)> {
        let mut records = Vec::new();
        for row in self.history(&KeyRange::all(), Revision::ZERO, at) {
            if row.at.0 <= self.compacted && self.at(&row.key, at) != Some(&row) {
                continue;
            }
            let mut kv = KeyValue { key: row.key.clone().into(), ..KeyValue::default() };
            let mut record = [&row.at.0.0.to_be_bytes()[..], b"_"].concat();
            record.extend(u64::from(row.at.1).to_be_bytes());
            if row.is_live() {
                kv.value = row.value.clone().into();
                kv.create_revision = row.create.0;
                kv.mod_revision = row.at.0.0;
                kv.version = row.version;
                kv.lease = row.lease.0;
            } else {
                record.push(b't');
            }
            record.extend(kv.encode_to_vec());
            records.push((row.at, record));
        }
        records
    }
}

/// Every other seed has a cache.
fn checkpoints(seed: u64) -> Checkpoints {
    let block_bytes = [2 << 10, 500, 100][seed as usize % 3];
    let mut checkpoints = Checkpoints::with_small_segments(block_bytes, seed % 2 * 8_000);
    checkpoints.settings.step_bytes = [1, 2_000, 100_000][seed as usize / 2 % 3];
    checkpoints
}

struct World {
    random: Random,
    store: Store,
    model: Model,
    revision: Revision,
    keys: usize,
    value_max: usize,
    /// The revision of the last freeze. Versions up to it are immutable.
    floor: Revision,
    swaps: usize,
    checkpoints: Checkpoints,
    /// The latest checkpoint that is not partial.
    complete: Option<Arc<Checkpoint>>,
    /// The range and the revision of a list that is being read in pages.
    list: (KeyRange, Revision),
}

impl World {
    fn new(seed: u64, keys: usize, value_max: usize) -> World {
        World {
            random: Random::new(seed),
            store: Store::default(),
            model: Model::default(),
            revision: Revision::FIRST,
            keys,
            value_max,
            floor: Revision::ZERO,
            swaps: 0,
            checkpoints: checkpoints(seed),
            complete: None,
            list: (KeyRange::all(), Revision::FIRST),
        }
    }

    fn key(&mut self) -> Vec<u8> {
        let n = self.random.index(self.keys);
        match n % 4 {
            0 => format!("/registry/some/long/prefix/that/all/share/{n:05}").into_bytes(),
            1 => [&[b'k'; 2][..], &(n as u32).to_le_bytes()].concat(),
            2 => vec![b'a'; 1 + n % 50],
            _ => format!("{n:x}").into_bytes(),
        }
    }

    fn range(&mut self) -> KeyRange {
        match self.random.index(5) {
            0 => KeyRange::all(),
            1 => KeyRange { start: self.key(), end: None },
            2 => KeyRange::single(&self.key()),
            _ => KeyRange { start: self.key(), end: Some(self.key()) },
        }
    }

    /// A random revision that has not been compacted.
    fn readable(&mut self) -> Revision {
        let span = (self.revision.0 - self.model.compacted.0) as usize;
        let back = if self.random.percent(60) { span.min(6) } else { span };
        Revision(self.revision.0 - self.random.index(back + 1) as i64)
    }

    /// Writes a revision. Skips the keys that are not in `owned`.
    fn write(&mut self, owned: &[KeyRange]) {
        let revision = self.revision.next();
        let mut done: Vec<Vec<u8>> = Vec::new();
        for sub in 0..1 + self.random.index(3) {
            let (key, at) = (self.key(), (revision, sub as u32));
            if done.contains(&key) || !owned.iter().any(|range| range.contains(&key)) {
                continue;
            }
            let before = self.model.at(&key, revision).cloned();
            let was_live = before.is_some();
            if self.random.percent(30) {
                if before.is_some() {
                    self.store.delete(at, &key);
                    let value = Vec::new();
                    let (create, lease) = (Revision::ZERO, LeaseId::NONE);
                    let row = Row { key: key.clone(), value, create, at, version: 0, lease };
                    self.model.keys.get_mut(&key).unwrap().push(row);
                }
            } else {
                self.put(at, &key, before);
            }
            let is_changed = was_live != self.model.at(&key, revision).is_some();
            assert!(!is_changed || self.store.key_set_revision().get() >= revision);
            done.push(key);
        }
        self.revision = revision;
    }

    fn put(&mut self, at: VersionId, key: &[u8], before: Option<Row>) {
        let value = vec![self.random.index(256) as u8; self.random.index(self.value_max)];
        let lease = LeaseId([0, 0, 0, 5, i64::MIN][self.random.index(5)]);
        let (create, version) =
            before.map_or((at.0, 1), |before| (before.create, before.version + 1));
        if self.random.percent(50) {
            assert_eq!(self.store.put(at, key, &value, lease), (create, version));
        } else {
            let value = Bytes::from(value.clone());
            self.store.apply(at, key, Change::Put { value, create, version, lease }.borrowed());
        }
        let row = Row { key: key.to_vec(), value, create, at, version, lease };
        self.model.keys.entry(key.to_vec()).or_default().push(row);
    }

    fn compact(&mut self) {
        let at = self.readable();
        self.store.compact(at);
        self.model.compacted = at;
        assert_eq!(self.store.compacted, at);
    }

    fn collect(&mut self) {
        let (upto, budget) = (self.model.compacted, 1 + self.random.index(30));
        let before = self.store.versions();
        let more = self.store.collect(upto, budget);
        assert!(before - self.store.versions() <= budget, "a step must respect its budget");
        if !more {
            let kept = self.model.kept(self.floor);
            assert_eq!(self.store.active.versions(), kept.len(), "all garbage is gone");
            if self.floor == Revision::ZERO {
                let bytes: usize = kept.iter().map(|row| row.key.len() + row.value.len()).sum();
                assert_eq!(self.store.bytes_in_use(), bytes as i64);
            }
        }
    }

    fn drop_above(&mut self) {
        let through = self.readable().max(self.floor);
        self.drop_above_revision(through);
    }

    fn drop_above_revision(&mut self, through: Revision) {
        // Unlike the engine, this test also remembers counts at revisions that it rolls back.
        if self.store.counts.has_any_above(through) {
            self.store.counts = Default::default();
        }
        self.store.drop_above(through);
        for rows in self.model.keys.values_mut() {
            rows.retain(|row| row.at.0 <= through);
        }
        self.model.keys.retain(|_, rows| !rows.is_empty());
        self.revision = through;
        assert!(self.store.highest() <= through);
    }

    /// Freezes the active layer, or, if one is frozen, swaps in a new checkpoint, which may be
    /// partial.
    fn checkpoint(&mut self) {
        let Some(frozen) = self.store.frozen().pop() else {
            let at = self.readable().max(self.floor).max(self.store.collected());
            self.store.freeze(at);
            self.floor = at;
            return;
        };
        let compacted = self.model.compacted.min(self.floor);
        loop {
            if self.checkpoints.loading.is_none() || self.random.percent(5) {
                self.checkpoints.loading = None;
                self.checkpoints.vary(&mut self.random);
            }
            let checkpoint = self.checkpoints.step(self.floor, &[&*frozen], compacted);
            let sizes = |store: &Store| (store.logical_bytes(), store.bytes_in_use());
            let before = sizes(&self.store);
            self.store.swap(Arc::clone(&checkpoint));
            if !checkpoint.is_partial() {
                self.complete = Some(checkpoint);
                self.swaps += 1;
                return;
            }
            assert_eq!(sizes(&self.store), before, "no version counts twice");
            self.check();
            if self.random.percent(5) {
                return;
            }
        }
    }

    /// Rebuilds the store from the latest checkpoint by replaying all later versions.
    fn restart(&mut self) {
        let checkpoint = self.complete.clone();
        self.checkpoints.reset(checkpoint.clone());
        self.floor = checkpoint.as_ref().map_or(Revision::ZERO, |checkpoint| checkpoint.at());
        self.store = Store::default();
        if let Some(checkpoint) = checkpoint {
            self.store.set_checkpoint(checkpoint);
        }
        for row in self.model.history(&KeyRange::all(), self.floor.next(), Revision::MAX) {
            let Row { key, value, create, at, version, lease } = row;
            let change = match version {
                0 => Change::Delete,
                _ => Change::Put { value: value.into(), create, version, lease },
            };
            self.store.apply(at, &key, change.borrowed());
        }
        self.store.compact(self.model.compacted);
    }

    fn check(&mut self) {
        let checkpoint = self.store.checkpoint().cloned();
        let row = |v: VersionRef<'_>| row(checkpoint.as_deref(), v);
        let (range, at) = (self.range(), self.readable());
        let expected = self.model.scan(&range, at);
        let limit = self.random.index(expected.len() + 2).max(1);
        let mut rows = Vec::new();
        self.store.scan(&range, Some(at), &mut |v| {
            rows.push(row(v));
            rows.len() < limit
        });
        assert_eq!(rows[..], expected[..limit.min(expected.len())], "{range:?} at {at:?}");
        assert_eq!(self.store.count(&range, Some(at)), expected.len(), "{range:?} at {at:?}");
        let within = self.store.count_within(&range, at, &mut self.random.index(100));
        assert!(within.is_none_or(|count| count == expected.len()), "{range:?} at {at:?}");

        // Repeat the scan in several steps.
        let (mut left, mut rows) = (range.clone(), Vec::new());
        loop {
            let (keys_max, mut rows_max) = (1 + self.random.index(9), 1 + self.random.index(5));
            let next = self.store.scan_some(&left, at, keys_max, &mut |v| {
                rows.push(row(v));
                rows_max -= 1;
                rows_max > 0
            });
            let Some(next) = next else { break };
            left.start = next;
        }
        assert_eq!(rows, expected, "{range:?} at {at:?}");

        let latest = self.model.scan(&range, Revision::MAX);
        let mut rows = Vec::new();
        self.store.scan(&range, None, &mut |v| {
            rows.push(row(v));
            true
        });
        assert_eq!(rows, latest);
        assert_eq!(self.store.count(&range, None), latest.len());

        let (from, through) = (self.readable(), self.readable());
        let mut rows = Vec::new();
        self.store.history(&range, from, through, &mut |v| {
            rows.push(row(v));
            true
        });
        assert_eq!(
            rows,
            self.model.history(&range, from, through),
            "{range:?} {from:?} {through:?}"
        );
        let (mut next, mut resumed) = (Some((from, 0)), Vec::new());
        while let Some(from) = next {
            let (skipped_max, mut left) = (1 + self.random.index(9), 2 + self.random.index(30));
            next = self.store.history_some(&range, from, through, skipped_max, &mut |v| {
                left -= 1;
                resumed.extend((left > 0).then(|| row(v)));
                left > 0
            });
            assert!(next.is_none_or(|next| next > from), "a step must make progress");
        }
        assert_eq!(resumed, rows, "{range:?} {from:?} {through:?}");
        for event in rows {
            let version = self.store.version_at(&event.key, event.at).map(row);
            assert_eq!(version.as_ref(), Some(&event));
            let at = event.at.0.prev();
            let before = self.store.before(&event.key, event.at).map(row);
            let readable = at >= self.model.compacted;
            let expected = self.model.at(&event.key, at).filter(|_| readable).cloned();
            assert_eq!(before, expected);
        }
        let key = self.key();
        assert_eq!(self.store.latest(&key).map(row), self.model.at(&key, Revision::MAX).cloned());
        assert_eq!(self.store.get_at(&key, at).map(row), self.model.at(&key, at).cloned());
    }

    /// Counts the next page of a list, which may start anywhere, and remembers the count.
    fn check_page(&mut self) {
        if self.list.1 < self.model.compacted
            || self.list.1 > self.revision
            || self.random.percent(3)
        {
            self.list = (self.range(), self.readable());
        }
        let (range, at) = (KeyRange { start: self.key(), ..self.list.0.clone() }, self.list.1);
        let count = self.model.scan(&range, at).len();
        assert_eq!(self.store.count(&range, Some(at)), count, "{range:?} at {at:?}");
        let middle = self.key();
        if self.random.percent(70) || !range.contains(&middle) {
            return self.store.remember_count(range, at, count);
        }
        let lower = KeyRange { end: Some(middle.clone()), ..range.clone() };
        let below = self.model.scan(&lower, at).len();
        self.store.remember_count(lower, at, below);
        self.store.extend_count(KeyRange { start: middle, ..range }, at, count - below);
    }

    fn check_hash(&mut self) {
        let at = self.readable();
        let mut records = Vec::new();
        let mut walk = HashWalk::new(at, at, self.model.compacted);
        while walk.next().0 <= at {
            let (before, lacked, done) = (walk.next(), walk.lacks_values(), records.len());
            let mut each = |id, bytes: &[u8]| records.push((id, bytes.to_vec()));
            self.store.digest_inputs(&mut walk, 1 + self.random.index(40), &mut each);
            assert_eq!(read_missing(&mut self.store) > 0, walk.lacks_values());
            assert!(walk.next() > before || walk.lacks_values() && !lacked);
            assert!(records[done..].is_sorted() && records[done..].iter().all(|it| it.0 >= before));
            if self.random.percent(25) {
                walk.checkpoint_changed();
            }
        }
        records.sort();
        assert_eq!(records, self.model.digest_inputs(at));
    }
}

/// `checkpoint` is the chance, per thousand, that a step also advances a checkpoint or restarts.
fn run(seed: u64, keys: usize, steps: usize, value_max: usize, checkpoint: usize) -> usize {
    let mut world = World::new(seed, keys, value_max);
    let check_every = 1 + keys / 40;
    for step in 0..steps {
        if world.random.index(1_000) < checkpoint {
            match world.random.index(8) {
                0 => world.restart(),
                _ => world.checkpoint(),
            }
        }
        match world.random.index(1_000) {
            0..6 => world.compact(),
            6..150 => world.collect(),
            150..154 => world.drop_above(),
            _ => world.write(&[KeyRange::all()]),
        }
        if step % check_every == 0 {
            world.check();
            world.check_page();
        }
        if step % (check_every * 20) == 0 {
            world.check_hash();
        }
    }
    assert_eq!(world.store.checkpoint().and_then(|checkpoint| checkpoint.fault()), None);
    world.swaps
}

#[test]
fn few_keys_with_long_histories() {
    for seed in 0..20 {
        run(seed, 24, 3_000, 40, 0);
    }
}

#[test]
fn many_keys_over_several_levels_of_the_index() {
    for seed in 100..103 {
        run(seed, 4_000, 12_000, 40, 0);
    }
}

#[test]
fn few_keys_in_layers() {
    let checkpoints = (200..220).map(|seed| run(seed, 24, 3_000, 40, 20));
    assert!(checkpoints.sum::<usize>() > 200);
}

#[test]
fn many_keys_in_layers_over_several_blocks() {
    let checkpoints = (300..303).map(|seed| run(seed, 4_000, 12_000, 600, 3));
    assert!(checkpoints.sum::<usize>() > 15);
}
