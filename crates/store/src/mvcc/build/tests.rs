//! Tests of block sizing, block reuse and garbage removal.

use cored_random::Random;

use super::MemorySink;
use super::*;
use crate::mvcc::checkpoint::{BlockStats, is_garbage, with_next};
use crate::mvcc::tests::Checkpoints;
use crate::mvcc::{Store, Value, VersionRef};
use crate::types::{KeyRange, LeaseId};

const BLOCK_BYTES: usize = ValueSettings::BLOCK_BYTES;

fn version<'a>(key: &'a [u8], modified: i64, sub: u32, value: Option<&'a [u8]>) -> VersionRef<'a> {
    let modified = Revision(modified);
    let (create, version) = if value.is_some() { (modified, 1) } else { (Revision::ZERO, 0) };
    let value = Value::Loaded(value.unwrap_or_default());
    VersionRef { key, value, create, modified, sub, version, lease: LeaseId::NONE }
}

#[test]
fn garbage_from_is_the_lowest_compaction_that_removes_a_version() {
    let mut random = Random::new(5);
    for _ in 0..5_000 {
        let (mut at, mut sub, mut versions) = (1, 0, Vec::new());
        for _ in 0..1 + random.index(4) {
            let next = at + random.index(4) as i64;
            sub = if next == at { sub + 1 } else { 0 };
            at = next;
            versions.push(version(b"k", at, sub, random.percent(60).then_some(&b"v"[..])));
        }
        let removes = |c: &i64| {
            let mut versions = with_next(versions.iter().copied(), None);
            versions.any(|(version, next)| is_garbage(&version, next, Revision(*c)))
        };
        let lowest = (0..at + 3).find(removes).map_or(Revision::MAX, Revision);
        let tally = BlockStats::of(b"k", versions.iter().copied());
        assert_eq!(tally.garbage_from, lowest, "{versions:?}");
        // Every later compaction removes something too.
        assert!((lowest.0.min(at + 3)..at + 3).all(|c| removes(&c)), "{versions:?}");
    }
}

/// A store with the keys `numbers` and `len`-byte values, written starting at revision `at`.
fn store(numbers: impl IntoIterator<Item = usize>, len: usize, at: i64) -> Store {
    let mut store = Store::default();
    for (n, number) in numbers.into_iter().enumerate() {
        let key = format!("key-{number:08}");
        store.put((Revision(at + n as i64), 0), key.as_bytes(), &vec![1; len], LeaseId::NONE);
    }
    store
}

/// Checkpoints whose blocks hold all values, and move only if they change.
fn inline_checkpoints() -> Checkpoints {
    let mut checkpoints = Checkpoints::default();
    checkpoints.settings.inline_bytes = usize::MAX;
    checkpoints.cleaning = Cleaning::NONE;
    checkpoints
}

fn small(checkpoint: &Checkpoint) -> usize {
    checkpoint.blocks().iter().filter(|row| (row.len as usize) < BLOCK_BYTES / 4).count()
}

#[test]
fn block_sizes_stay_uniform_across_checkpoints() {
    let mut checkpoints = inline_checkpoints();
    let mut at = 2;
    let mut write = |checkpoints: &mut Checkpoints, numbers: Vec<usize>, len: usize| {
        let layer = store(numbers.iter().copied(), len, at);
        at += numbers.len() as i64;
        checkpoints.build(Revision(at), &[&layer.active], Revision(at))
    };
    let checkpoint = write(&mut checkpoints, (0..40_000).map(|n| n * 10).collect(), 256);
    assert!(checkpoint.blocks().len() > 30);
    assert!(
        checkpoint.blocks().iter().all(|row| row.len as usize <= BLOCK_BYTES + BLOCK_BYTES / 4)
    );
    assert_eq!(small(&checkpoint), 0);
    // New keys between, after and before the others.
    for round in 1..8 {
        let checkpoint = write(&mut checkpoints, (0..1_000).map(|n| n * 13 + round).collect(), 100);
        assert_eq!(small(&checkpoint), 0);
        let checkpoint =
            write(&mut checkpoints, (0..50).map(|n| 400_000 + round * 100 + n).collect(), 256);
        assert_eq!(small(&checkpoint), 0);
    }
    // A block that shrinks is merged with the next one, even though that is unchanged.
    let mut layer = Store::default();
    let rows = checkpoints.checkpoint().expect("built").blocks().to_vec();
    let range =
        KeyRange { start: rows[5].first_key.to_vec(), end: Some(rows[6].first_key.to_vec()) };
    let checkpoint = checkpoints.checkpoint().expect("built").clone();
    let mut cursor = checkpoint.cursor(&range);
    let mut left = 3;
    while let Some(key) = cursor.peek() {
        if left == 0 {
            layer.delete((Revision(at), 0), key.key());
            at += 1;
        } else {
            left -= 1;
        }
        cursor.advance();
    }
    let checkpoint = checkpoints.build(Revision(at), &[&layer.active], Revision(at));
    assert_eq!(small(&checkpoint), 0);
    assert_eq!(checkpoint.blocks().len(), rows.len() - 1);
    let reused = checkpoint.blocks().iter().filter(|row| rows.contains(row)).count();
    assert_eq!(reused, rows.len() - 2);
}

#[test]
fn a_new_version_rewrites_only_the_last_block_of_its_key_and_a_compaction_the_first() {
    let mut checkpoints = Checkpoints::of(500);
    checkpoints.cleaning = Cleaning::NONE;
    let mut write = |from: i64, to, compacted| {
        let mut store = Store::default();
        for at in from..to {
            store.put((Revision(at), 0), b"key", &[1; 100], LeaseId::NONE);
        }
        checkpoints.build(Revision(to), &[&store.active], Revision(compacted)).blocks().to_vec()
    };
    let before = write(2, 100, 0);
    assert!(before.len() > 10);
    let after = write(100, 101, 0);
    assert_eq!(before[..before.len() - 1], after[..before.len() - 1]);
    assert!(after.iter().all(|row| row.len < 600), "no block grows with the history");
    let compacted = write(101, 101, 51);
    assert_eq!(compacted[0].oldest, Revision(51));
    assert_eq!(compacted[1..], after[after.len() + 1 - compacted.len()..]);
}

/// Whether each version's value is in a segment, in revision order.
fn stored(checkpoint: &Checkpoint) -> Vec<bool> {
    let history = checkpoint.history(&[KeyRange::all()], Revision::ZERO, Revision::MAX);
    history.map(|version| version.stored().is_some()).collect()
}

#[test]
fn a_small_value_moves_to_a_segment_when_it_is_superseded_unless_the_disk_is_full() {
    let mut checkpoints = Checkpoints::default();
    let write = |checkpoints: &mut Checkpoints, from: i64, lengths: &[usize]| {
        let mut store = Store::default();
        for (at, len) in (from..).zip(lengths) {
            store.put((Revision(at), 0), b"key", &vec![1; *len], LeaseId::NONE);
        }
        stored(&checkpoints.build(store.highest(), &[&store.active], Revision::ZERO))
    };
    assert_eq!(write(&mut checkpoints, 2, &[8, 9, 60]), [false, true, false]);
    assert_eq!(write(&mut checkpoints, 5, &[60]), [false, true, true, false]);
    checkpoints.cleaning = Cleaning::NONE;
    assert_eq!(write(&mut checkpoints, 6, &[200]), [false, true, true, false, true]);
}

#[test]
fn a_build_moves_a_bounded_number_of_values() {
    let mut store = Store::default();
    for at in 2..400_000 {
        store.put((Revision(at), 0), b"key", &[1; 10], LeaseId::NONE);
    }
    let mut checkpoints = Checkpoints::default();
    let at = store.highest();
    let first = checkpoints.build(at, &[&store.active], Revision::ZERO);
    assert_eq!(first.contents().segments.len(), 7);
    // All segments lose their IDs, so the next builds replace them.
    checkpoints.omits_ids = true;
    checkpoints.build(at, &[], Revision::ZERO);
    checkpoints.omits_ids = false;
    checkpoints.reopen();
    let cleaned = checkpoints.build(at, &[], Revision::ZERO);
    let segments = cleaned.segments().values();
    let moved: u64 = segments.filter(|it| it.id.is_some()).map(|it| it.live_values).sum();
    assert!((2 << 16..3 << 16).contains(&moved), "{moved}");
}

#[test]
fn an_old_version_takes_few_bytes_of_memory() {
    for (keys, bytes_max) in [(1, 10), (200, 14)] {
        let mut random = Random::new(1);
        let mut checkpoints = Checkpoints::default();
        let mut store = Store::default();
        for at in 2..=100_000 {
            let key = format!("key-{:08}", random.index(keys));
            let value = format!("{at:060}");
            store.put((Revision(at), 0), key.as_bytes(), value.as_bytes(), LeaseId(7));
            if at % 25_000 == 0 {
                store.freeze(Revision(at));
                let frozen = &store.frozen()[0];
                let checkpoint = checkpoints.build(Revision(at), &[frozen], Revision::ZERO);
                store.swap(checkpoint);
            }
        }
        let index_bytes = checkpoints.checkpoint().expect("built").index_bytes();
        assert!(index_bytes < bytes_max * 100_000, "{keys} keys take {index_bytes} bytes");
    }
}

#[test]
fn a_checkpoint_in_which_every_block_changes_is_loaded_in_small_steps() {
    const STEP_BYTES: u64 = 100_000;
    let mut checkpoints = Checkpoints::of(10_000);
    checkpoints.settings.step_bytes = STEP_BYTES;
    let old = store((0..20_000).map(|n| 2 * n), 50, 2);
    let mut before = checkpoints.build(old.highest(), &[&old.active], Revision::ZERO);
    let new = store((0..40_000).step_by(7), 50, 30_000);
    let mut steps = 0;
    while before.at() < new.highest() {
        let after = checkpoints.step(new.highest(), &[&new.active], new.highest());
        let added =
            (0..after.blocks().len()).filter(|it| !before.blocks().contains(&after.blocks()[*it]));
        let added_bytes: u64 = added.map(|it| after.memory_bytes_of(it)).sum();
        assert!(added_bytes < STEP_BYTES + 25_000, "{added_bytes}");
        assert!(after.index_bytes() < before.index_bytes() + STEP_BYTES / 2, "it frees old blocks");
        before = after;
        steps += 1;
    }
    assert!(steps > 15, "{steps}");
}

#[test]
fn a_long_history_that_moves_to_another_file_keeps_its_memory() {
    let mut store = Store::default();
    for at in 2..1_000 {
        store.put((Revision(at), 0), b"key", &[1; 8], LeaseId::NONE);
    }
    let mut checkpoints = Checkpoints::of(2_000);
    let before = checkpoints.build(store.highest(), &[&store.active], Revision::ZERO);
    before.report_faulty(before.blocks()[0].file_id());
    let after = checkpoints.build(store.highest(), &[], Revision::ZERO);
    assert!(after.blocks().len() > 10 && after.blocks().iter().all(|row| row.file == 2));
    let addresses = |checkpoint: &Checkpoint| -> Vec<_> {
        let history = checkpoint.history(&[KeyRange::all()], Revision::ZERO, Revision::MAX);
        history.map(|version| version.value.bytes().as_ptr()).collect()
    };
    assert_eq!(addresses(&after), addresses(&before));
}

#[test]
fn large_values_get_oversized_blocks() {
    let mut store = Store::default();
    for n in 0..40_i64 {
        let len = if n % 2 == 0 { 1 << 20 } else { 50 };
        let key = format!("key-{n:04}");
        store.put((Revision(n + 2), 0), key.as_bytes(), &vec![1; len], LeaseId::NONE);
    }
    let checkpoint = inline_checkpoints().build(Revision(42), &[&store.active], Revision::ZERO);
    // Each large key is in a block with the small one before it. The last small key has its own
    // block.
    assert_eq!((checkpoint.blocks().len(), checkpoint.versions()), (21, 40));
}

#[test]
fn a_checkpoint_has_little_space_overhead() {
    let mut store = Store::default();
    for n in 0..20_000_u64 {
        let key = n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
        store.put((Revision(n as i64 + 2), 0), &key, &[7; 256], LeaseId::NONE);
    }
    // A value in a segment also needs its place in the block.
    let mut memory = MemorySink::new(1);
    let settings = ValueSettings::default();
    let built = Build::new(None, &[&store.active], Revision::ZERO, &settings).run(&mut memory);
    let logical: u64 = built.expect("memory").blocks.iter().map(|row| row.bytes).sum();
    assert_eq!(logical, 20_000 * (8 + 256));
    let share = memory.bytes.len() as f64 / logical as f64;
    assert!(share < 1.21, "{share} of the logical bytes");
}

/// A restore must not need memory for the whole index twice.
#[test]
fn a_bulk_build_writes_its_blocks_while_keys_are_added() {
    const VALUE_BYTES: usize = 100;
    let mut memory = MemorySink::new(1);
    let mut build = BulkBuild::new(&mut memory, Revision::ZERO, &ValueSettings::default());
    let keys = 10 * BLOCK_BYTES / VALUE_BYTES;
    for key in (0..keys).map(usize::to_be_bytes) {
        build.add(&key, &[version(&key, 2, 0, Some(&[7; VALUE_BYTES]))]).expect("memory");
    }
    drop(build);
    assert!(memory.bytes.len() >= 7 * BLOCK_BYTES, "{} bytes are written", memory.bytes.len());
}

/// A sink that fails after this many calls.
struct FailingSink(usize);

#[derive(Debug, PartialEq)]
struct NoSpace;

impl From<ReadError> for NoSpace {
    fn from(error: ReadError) -> NoSpace {
        panic!("{error}")
    }
}

impl Sink for FailingSink {
    type Error = NoSpace;

    fn block(&mut self, _: &[u8]) -> Result<FileOffset, NoSpace> {
        self.end_segment()
    }

    fn random(&mut self) -> u64 {
        1
    }

    fn append(&mut self, _: u32, _: &[u8]) -> Result<(), NoSpace> {
        self.end_segment().map(drop)
    }

    fn end_segment(&mut self) -> Result<FileOffset, NoSpace> {
        self.0 = self.0.checked_sub(1).ok_or(NoSpace)?;
        Ok(FileOffset { file: 1, offset: 0 })
    }
}

#[test]
fn a_sink_error_fails_the_build() {
    let store = store(0..50, 256, 2);
    let settings =
        ValueSettings { segment_bytes: 2_000, block_bytes: 500, ..ValueSettings::default() };
    let layers = [&store.active];
    let build = Build::new(None, &layers, Revision::ZERO, &settings);
    let mut sink = FailingSink(usize::MAX);
    build.run(&mut sink).expect("room");
    for room in 0..usize::MAX - sink.0 {
        assert_eq!(build.run(&mut FailingSink(room)), Err(NoSpace));
    }
}
