//! Builds a chain of checkpoints from random histories, and compares every read method with the
//! model.

use super::*;
use crate::mvcc::Layer;
use crate::mvcc::checkpoint::block::ValidArchive;
use crate::mvcc::checkpoint::values::StoredVersion;
use crate::mvcc::tests::Checkpoints;

struct World {
    random: Random,
    model: Model,
    checkpoints: Checkpoints,
    revision: Revision,
    compacted: Revision,
    keys: usize,
    reused: usize,
    overflows: usize,
    deltas: usize,
}

impl World {
    /// Writes to layers with disjoint keys, and builds the next checkpoint.
    fn checkpoint(&mut self, writes: usize) {
        let mut layers: Vec<Store> =
            (0..1 + self.random.index(4)).map(|_| Store::default()).collect();
        // Sometimes only a few adjacent keys change.
        let keys = if self.random.percent(50) { self.keys } else { 1 + self.keys / 20 };
        for _ in 0..writes {
            self.revision = self.revision.next();
            for row in self.model.write(&mut self.random, self.revision, keys) {
                let count = layers.len();
                let shard = usize::from(row.key[row.key.len() / 2]) % count;
                row.apply(&mut layers[shard]);
            }
        }
        if self.random.percent(60) {
            let span = (self.revision.0 - self.compacted.0) as usize;
            self.compacted.0 += self.random.index(span + 1) as i64;
        }
        self.model.compact(self.compacted);

        let layers: Vec<&Layer> = layers.iter().map(|store| &store.active).collect();
        let checkpoint = self.checkpoints.build(self.revision, &layers, self.compacted);
        let file = self.checkpoints.disk.checkpoint;
        self.reused += checkpoint.blocks().iter().filter(|row| row.file != file).count();
        self.overflows += checkpoint.blocks().iter().filter(|row| row.keys == 0).count();
        self.deltas += checkpoint.contents().deltas.len();
        self.check_totals();
    }

    fn check_totals(&self) {
        let checkpoint = self.checkpoints.checkpoint().expect("built");
        assert_eq!(checkpoint.fault(), None);
        let rows: Vec<&Row> = self.model.rows().collect();
        let latest = self.model.keys.values().map(|rows| rows.last().expect("a version"));
        let live = latest.clone().filter(|row| row.is_live());
        assert_eq!(checkpoint.versions(), rows.len() as u64);
        assert_eq!(checkpoint.keys(), self.model.keys.len() as u64);
        assert_eq!(checkpoint.live(), live.clone().count() as u64);
        let bytes: usize = rows.iter().map(|row| row.key.len() + row.value.len()).sum();
        assert_eq!(checkpoint.logical_bytes(), bytes as u64);
        for (rank, row) in live.enumerate() {
            assert_eq!(checkpoint.rank(&row.key), rank as u64);
        }
        let mut leased = Vec::new();
        checkpoint.leased(&mut |key, lease| leased.push((key.to_vec(), lease)));
        let bound = latest.filter(|row| row.lease.is_some());
        assert_eq!(leased, bound.map(|row| (row.key.clone(), row.lease)).collect::<Vec<_>>());
        let mut live_bytes: BTreeMap<u32, u64> = BTreeMap::new();
        let mut stored_bytes = 0;
        let add = |StoredVersion { value, .. }| {
            let has_id = checkpoint.segments[&value.place.segment].id.is_some();
            let (id_bytes, tag_bytes) = if has_id { (8, 4) } else { (0, 0) };
            *live_bytes.entry(value.place.segment).or_insert(id_bytes) +=
                u64::from(value.place.len) + tag_bytes;
            stored_bytes += value.place.len as usize;
        };
        checkpoint.visit_stored(0..checkpoint.blocks.len(), |_| true, add);
        // A block in memory is what the disk would accept for its descriptor.
        for (row, block) in checkpoint.blocks.iter().zip(&checkpoint.loaded) {
            let bytes = block.encode();
            assert_eq!(bytes.len(), row.len as usize);
            let (crc, hash) = (crc32c::crc32c(&bytes), BlockRef::hash_of(&bytes));
            ValidArchive::check(bytes, &BlockRef { crc, hash, ..row.clone() }, self.revision)
                .expect("a valid block");
        }
        let bytes_in_segments = |stores_old_values: bool| {
            let mut bytes = 0;
            for rows in self.model.keys.values() {
                for (at, row) in rows.iter().enumerate() {
                    let is_old = stores_old_values && at + 1 < rows.len();
                    if checkpoint.settings.is_stored(row.value.len(), is_old) {
                        bytes += row.value.len();
                    }
                }
            }
            bytes
        };
        assert!((bytes_in_segments(false)..=bytes_in_segments(true)).contains(&stored_bytes));
        let counted = checkpoint.segments.iter().map(|(number, it)| (*number, it.live_bytes));
        assert!(counted.eq(live_bytes), "garbage is counted, and a dead segment is dropped");
        for segment in &checkpoint.contents().segments {
            let bytes =
                checkpoint.read_file(segment.file_id(), segment.file_range()).expect("intact");
            assert_eq!(crc32c::crc32c(&bytes), segment.crc);
        }
    }

    fn some_revision(&mut self) -> Revision {
        Revision(self.random.index(self.revision.0 as usize + 2) as i64)
    }

    fn check(&mut self) {
        let key = some_key(&mut self.random, self.keys);
        let (from, through) = (self.some_revision(), self.some_revision());
        let range = some_range(&mut self.random, self.keys);
        let other = some_range(&mut self.random, self.keys);
        let checkpoint = self.checkpoints.checkpoint().expect("built");
        let row = |v: VersionRef<'_>| row(Some(checkpoint), v);
        let none = Vec::new();
        let rows = self.model.keys.get(&key).unwrap_or(&none);

        assert_eq!(checkpoint.latest(&key).map(row), rows.last().cloned());
        let at = rows.iter().rfind(|row| row.at.0 <= through).cloned();
        assert_eq!(checkpoint.get_at(&key, through).map(row), at);
        for id in rows.iter().map(|row| row.at).chain([(from, 0), (through, 1)]) {
            let there = rows.iter().find(|row| row.at == id).cloned();
            assert_eq!(checkpoint.version_at(&key, id).map(row), there);
        }
        let live = |(_, rows): &(&Vec<u8>, &Vec<Row>)| rows.last().is_some_and(Row::is_live);
        let before = self.model.keys.range(..key.clone()).filter(live).count();
        assert_eq!(checkpoint.rank(&key), before as u64);

        let mut cursor = checkpoint.cursor(&range);
        for (key, rows) in self.model.keys.iter().filter(|(key, _)| range.contains(key)) {
            let found = cursor.peek().expect("as many as the model has");
            assert_eq!(found.key(), key);
            assert_eq!(found.versions().map(row).collect::<Vec<_>>(), *rows);
            assert_eq!(found.latest().map(row), rows.last().cloned());
            let at = rows.iter().rfind(|row| row.at.0 <= through).cloned();
            assert_eq!(found.at(through).map(row), at);
            cursor.advance();
        }
        assert!(cursor.peek().is_none());

        let known = self.model.keys.contains_key(&key);
        let mut cursor = checkpoint.cursor(&range);
        for next in self.model.keys.keys().filter(|key| range.contains(key)) {
            let order = Some(next.cmp(&key));
            assert_eq!(cursor.compare(&key, false), order, "{next:?} {key:?}");
            if known && key >= *next {
                assert_eq!(cursor.compare(&key, true), order, "{next:?} {key:?}");
            }
            cursor.advance();
        }
        assert_eq!(cursor.compare(&key, false), None);

        let ranges = if other.overlaps(&range) { vec![range] } else { vec![range, other] };
        let history: Vec<Row> = checkpoint.history(&ranges, from, through).map(row).collect();
        let inside = |row: &&Row| ranges.iter().any(|range| range.contains(&row.key));
        let happened = |row: &&Row| from <= row.at.0 && row.at.0 <= through;
        let mut rows: Vec<Row> =
            self.model.rows().filter(inside).filter(happened).cloned().collect();
        rows.sort_by_key(|row| row.at);
        assert_eq!(history, rows, "{ranges:?} {from:?} {through:?}");
    }
}

fn run(seed: u64, keys: usize, block_bytes: usize, checkpoints: usize, writes: usize) -> World {
    let mut world = World {
        random: Random::new(seed),
        model: Model::default(),
        checkpoints: Checkpoints::with_small_segments(block_bytes, seed % 2 * 8_000),
        revision: Revision::FIRST,
        compacted: Revision::ZERO,
        keys,
        reused: 0,
        overflows: 0,
        deltas: 0,
    };
    for _ in 0..checkpoints {
        // Cleaning and changes of format rewrite most blocks, so half of the seeds have neither.
        match seed % 4 {
            0 | 1 => world.checkpoints.cleaning = crate::mvcc::build::Cleaning::NONE,
            _ => world.checkpoints.vary(&mut world.random),
        }
        let writes = world.random.index(writes);
        world.checkpoint(writes);
        (0..40).for_each(|_| world.check());
    }
    world
}

#[test]
fn incremental_checkpoints_of_few_keys_with_long_histories() {
    let mut overflows = 0;
    for seed in 0..30 {
        overflows += run(seed, 12, [1, 200, 500][seed as usize % 3], 12, 80).overflows;
    }
    assert!(overflows > 100, "some keys need several blocks");
}

#[test]
fn incremental_checkpoints_of_many_keys() {
    let mut reused = 0;
    let mut deltas = 0;
    for seed in 100..124 {
        let world = run(seed, 700, 2_000, 15, 200);
        reused += world.reused;
        deltas += world.deltas;
    }
    assert!(deltas > 20, "{deltas} deltas");
    assert!(reused > 400, "most blocks are reused");
}

#[test]
fn checkpoints_with_production_block_sizes() {
    run(7, 20_000, ValueSettings::BLOCK_BYTES, 3, 12_000);
}

#[test]
fn an_empty_checkpoint_is_readable() {
    let checkpoint =
        open(Revision(7), Vec::new(), Vec::new()).expect("an empty checkpoint is valid");
    assert_eq!((checkpoint.keys(), checkpoint.live(), checkpoint.versions()), (0, 0, 0));
    assert_eq!(checkpoint.latest(b"a"), None);
    assert_eq!(checkpoint.rank(b"a"), 0);
    assert!(checkpoint.cursor(&KeyRange::all()).peek().is_none());
    assert_eq!(checkpoint.history(&[KeyRange::all()], Revision::ZERO, Revision::MAX).count(), 0);
}
