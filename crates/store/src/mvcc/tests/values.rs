//! Tests of values in segments: how they are written, cleaned, read and repaired.

use std::mem::take;
use std::ops::Range;

use bytes::BytesMut;
use cored_random::Random;

use super::transcripts::NONE;
use super::{Checkpoints, Row, read_missing, row};
use crate::mvcc::build::Cleaning;
use crate::mvcc::checkpoint::{Checkpoint, CorruptionKind, ReadError, SegmentId};
use crate::mvcc::{Digest, HashWalk, Store, StoredValue, VersionRef};
use crate::types::{KeyRange, Revision};

/// A store with its checkpoints. A segment holds ten values.
struct Member {
    store: Store,
    checkpoints: Checkpoints,
}

/// The value that is written at `revision`. With its tag it takes 100 bytes. All have the same CRC,
/// because they end in it.
fn value(revision: i64) -> Vec<u8> {
    let mut value = format!("{revision:092}").into_bytes();
    value.extend(crc32c::crc32c(&value).to_le_bytes());
    value
}

impl Member {
    /// Puts `keys` from revision 1 on.
    fn new(cache_bytes: u64, keys: impl IntoIterator<Item = u16>) -> Member {
        let checkpoints = Checkpoints::with_small_segments(2 << 10, cache_bytes);
        let mut member = Member { store: Store::default(), checkpoints };
        member.put(keys);
        member
    }

    fn put(&mut self, keys: impl IntoIterator<Item = u16>) {
        for key in keys {
            let at = self.store.highest().next();
            self.store.put((at, 0), &key.to_be_bytes(), &value(at.0), NONE);
        }
    }

    fn compact(&mut self) {
        self.store.compact(self.store.highest());
    }

    /// Returns the values that the checkpoint wrote to segments, if they have the usual size.
    fn checkpoint(&mut self) -> Vec<u8> {
        let (at, compacted) = (self.store.highest(), self.store.compacted);
        self.store.freeze(at);
        let checkpoint = self.checkpoints.build(at, &[&*self.store.frozen()[0]], compacted);
        self.store.swap(checkpoint);
        let appended = take(&mut self.checkpoints.disk.appended);
        let len = value(0).len();
        appended
            .chunks_exact(len + SegmentId::TAG_BYTES)
            .flat_map(|it| &it[..len])
            .copied()
            .collect()
    }

    fn built(&self) -> &Checkpoint {
        self.store.checkpoint().expect("a checkpoint")
    }

    fn latest(&self, key: u16) -> VersionRef<'_> {
        self.store.latest(&key.to_be_bytes()).expect("live")
    }

    fn history(&self) -> Vec<Row> {
        let mut rows = Vec::new();
        self.store.history(&KeyRange::all(), Revision::ZERO, Revision::MAX, &mut |version| {
            rows.push(row(self.checkpoints.checkpoint().map(|checkpoint| &**checkpoint), version));
            true
        });
        rows
    }

    /// Reads the value of `key` in the way that a core does.
    fn get(&mut self, key: u16) -> Result<Vec<u8>, ReadError> {
        loop {
            let found = self.store.read_value(self.latest(key)).map(|it| it.value.bytes().to_vec());
            let Some(mut missing) = self.store.end_attempt() else { return Ok(found.unwrap()) };
            self.store.hold(missing.reads.remove(0).run()?);
        }
    }

    /// Has only key 0, whose large value is on the disk. Also returns that value.
    fn with_large_value(cache_bytes: u64) -> (Member, Vec<u8>) {
        let large = Vec::from_iter((0..250_001_u32).flat_map(u32::to_le_bytes));
        let mut member = Member::new(cache_bytes, []);
        member.store.put((Revision(1), 0), &[0, 0], &large, NONE);
        member.checkpoint();
        member.checkpoints.disk.take_read_bytes();
        (member, large)
    }

    /// Like [`Member::get`], for a part of the value of key 0.
    fn get_part(&mut self, part: Range<usize>) -> Result<BytesMut, ReadError> {
        loop {
            let mut found = BytesMut::new();
            self.store.read_part(self.latest(0), part.clone(), &mut found);
            let Some(mut missing) = self.store.end_attempt() else { return Ok(found) };
            self.store.hold(missing.reads.remove(0).run()?);
        }
    }

    /// Flips a bit in the value of `key`, and checks that it is not returned.
    fn corrupt(&mut self, key: u16) -> StoredValue {
        let stored = self.latest(key).stored().expect("in a file");
        let (file, part) = self.built().locate(stored.place);
        self.checkpoints.disk.flip_bit(file, part.end - 1);
        let Err(ReadError::Corrupt(found)) = self.get(key) else { panic!("{key} is corrupt") };
        let expected = (file, part.start, CorruptionKind::Checksum);
        assert_eq!((found.file, found.offset, found.why), expected);
        stored
    }
}

#[test]
fn a_checkpoint_writes_only_the_new_large_values_in_revision_order() {
    let mut member = Member::new(0, (0..25).rev());
    assert_eq!(member.checkpoint(), (1..=25).flat_map(value).collect::<Vec<_>>());
    let before = member.built().contents().segments.to_vec();
    assert_eq!(before.iter().map(|row| row.len).collect::<Vec<_>>(), [1_008, 1_008, 508]);

    member.put([7, 30, 3, 7]);
    member.store.put((Revision(30), 0), b"small", &[1; 20], NONE);
    assert_eq!(member.checkpoint(), (26..=29).flat_map(value).collect::<Vec<_>>());
    assert!(member.built().contents().segments.starts_with(&before));
    assert_eq!(member.store.latest(b"small").expect("live").value.bytes(), [1; 20]);
    assert_eq!(member.checkpoint(), []);

    member.put([40, 40]);
    member.compact();
    assert_eq!(member.checkpoint(), value(32), "garbage is not written");
}

#[test]
fn cleaning_bounds_the_size_of_the_segments() {
    let (mut member, mut random) = (Member::new(0, 0..200), Random::new(1));
    member.checkpoint();
    for _ in 0..60 {
        member.put((0..20).map(|_| random.index(200) as u16));
        member.compact();
        member.checkpoint();
        let all = member.built().segment_bytes();
        let live = member.built().live_segment_bytes();
        assert_eq!(live, 200 * 100 + 8 * member.built().segments().len() as u64);
        // A build does not clean the garbage that it creates itself.
        assert!(all <= live * 3 / 2 + 20 * 100, "{all} bytes for {live}");
    }
    assert!(member.history().iter().all(|row| row.value == value(row.at.0.0)));
}

#[test]
fn without_cleaning_nothing_is_copied_but_dead_segments_are_dropped() {
    let mut member = Member::new(0, 0..50);
    member.checkpoints.cleaning = Cleaning::NONE;
    member.checkpoint();
    // The first segment keeps no value, and each of the others keeps one.
    member.put((0..50).filter(|key| *key == 0 || key % 10 != 0));
    member.compact();
    assert_eq!(member.checkpoint().len(), 46 * 96);
    assert_eq!(member.checkpoint(), []);
    assert_eq!(member.built().segment_bytes(), 8_672);
    assert_eq!(member.built().live_segment_bytes(), 5_072);

    member.checkpoints.cleaning = Cleaning::ORDINARY;
    assert_eq!(member.checkpoint(), [value(11), value(21)].concat(), "no more than necessary");
    assert_eq!(member.built().segment_bytes(), 6_864);
    assert_eq!(member.built().live_segment_bytes(), 5_064);
}

#[test]
fn defragmenting_needs_room_for_one_segment_and_every_pass_frees_some() {
    let mut member = Member::new(0, 0..200);
    member.checkpoint();
    member.put((0..200).step_by(2));
    member.compact();
    member.checkpoints.cleaning = Cleaning::NONE;
    member.checkpoint();
    let blocks_bytes = member.built().blocks().len() as u64 * 4096;
    let mut space_bytes = blocks_bytes + 600;
    while member.built().is_fragmented(2) {
        let before = member.built().garbage_bytes();
        member.checkpoints.cleaning = Cleaning { space_bytes, defragments_through: Some(2) };
        let written = member.checkpoint().len() as u64;
        assert!(written > 0 && written + blocks_bytes <= space_bytes);
        space_bytes += before - member.built().garbage_bytes();
    }
    assert_eq!(member.built().garbage_bytes(), 0);
    assert!(member.history().iter().all(|row| row.value == value(row.at.0.0)));
}

#[test]
fn a_build_rewrites_the_segments_that_have_no_id() {
    let mut member = Member::new(0, 0..30);
    let before = member.history();
    member.checkpoint();
    let has_ids = |member: &Member| member.built().segments().values().all(|it| it.id.is_some());
    member.checkpoints.omits_ids = true;
    assert_eq!(member.checkpoint(), []);
    member.store = Store::default();
    member.store.set_checkpoint(member.checkpoints.reopen());
    assert!(member.history() == before && !has_ids(&member));
    member.checkpoints.omits_ids = false;
    member.checkpoint();
    assert!(member.history() == before && has_ids(&member));
}

#[test]
fn a_value_with_the_right_crc_fails_in_another_place() {
    // The value alone, the value with its tag, and the whole segment.
    for part in [8..104, 8..108, 0..1_008] {
        let mut member = Member::new(0, 1..=20);
        member.checkpoint();
        let [first, second] = [0, 1].map(|at| member.built().contents().segments[at].file_id());
        let other = member.built().read_file(second, part.start as u64..part.end as u64);
        let other = other.expect("in memory");
        member.checkpoints.disk.change(first, |bytes| bytes[part.clone()].copy_from_slice(&other));
        assert!(matches!(member.get(1), Err(ReadError::Corrupt(_))), "{part:?}");
    }
}

#[test]
fn small_values_with_the_same_crc_cannot_change_places_in_their_block() {
    let mut member = Member::new(0, [1, 2]);
    member.checkpoints.settings.inline_bytes = 100;
    member.checkpoint();
    let row = member.built().blocks()[0].clone();
    let mut block =
        member.built().read_file(row.file_id(), row.file_range()).expect("in memory").to_vec();
    assert!(row.matches(&block));
    let at = block.windows(96).position(|it| it == value(1)).expect("in the block");
    block[at..at + 96].copy_from_slice(&value(2));
    assert!(crc32c::crc32c(&block) == row.crc && !row.matches(&block));
}

#[test]
fn a_corrupt_value_fails_only_its_own_reads_until_it_is_supplied() {
    let mut member = Member::new(0, 1..=30);
    member.checkpoint();
    let (intact, lost) = (member.history(), member.corrupt(15));
    let fault = member.built().fault().expect("the fault is recorded");
    assert!(member.built().needs_repair());
    for _ in 0..2 {
        for key in 1..=30 {
            assert_eq!(member.get(key).ok(), (key != 15).then(|| value(key.into())));
        }
        member.checkpoint();
        assert_eq!(member.built().fault(), Some(fault));
    }
    assert_eq!(member.built().lost_values(usize::MAX), [(vec![0, 15].into(), lost)]);

    assert!(!member.built().supply(vec![0, 15].into(), &lost, vec![0; 96].into()));
    assert!(member.built().supply(vec![0, 15].into(), &lost, value(15).into()));
    assert_eq!(member.get(15).ok(), Some(value(15)));
    assert_eq!(member.built().lost_values(usize::MAX), []);
    assert_eq!(member.checkpoint(), value(15));
    assert_eq!((member.built().fault(), member.built().needs_repair()), (None, false));
    assert!(!member.built().files().contains_key(&fault.file));
    assert_eq!(member.history(), intact);
}

#[test]
fn the_fault_remains_until_every_lost_value_is_repaired() {
    let mut member = Member::new(0, 1..=30);
    member.checkpoint();
    for (key, lost) in [5, 25].map(|key| (key, member.corrupt(key))) {
        assert!(member.built().fault().is_some(), "{key} is lost");
        assert!(member.built().supply(
            key.to_be_bytes().to_vec().into(),
            &lost,
            value(key.into()).into()
        ));
        member.checkpoint();
    }
    assert_eq!(member.built().fault(), None);
}

#[test]
fn a_checkpoint_replaces_a_faulty_file_from_the_cache() {
    let mut member = Member::new(1 << 20, 1..=10);
    member.checkpoint();
    let file = member.built().contents().segments[0].file_id();
    member.checkpoints.disk.flip_bit(file, 10);
    member.built().report_faulty(file);
    assert_eq!(member.checkpoint(), (1..=10).flat_map(value).collect::<Vec<_>>());
    assert!(!member.built().files().contains_key(&file));
}

#[test]
fn attempts_converge_without_a_cache_and_adjacent_values_share_a_read() {
    // One attempt cannot request this many values.
    let mut member = Member::new(0, 1..=3_000);
    member.checkpoint();
    member.checkpoints.disk.take_reads();
    let attempt = |member: &mut Member| {
        let is_read = |key: &u16| {
            let read = member.store.read_value(member.latest(*key));
            read.is_some_and(|it| it.value.bytes() == value((*key).into()))
        };
        ((1..=3_000).filter(is_read).count(), read_missing(&mut member.store))
    };
    assert_eq!([(); 3].map(|()| attempt(&mut member)), [(0, 205), (2_048, 96), (3_000, 0)]);
    assert_eq!(member.checkpoints.disk.take_reads(), 205 + 96);
    assert_eq!(member.store.read_value(member.latest(1)), None, "the values were released");
}

#[test]
fn a_prefetch_requests_the_held_values_too() {
    let mut member = Member::new(0, 1..=2);
    member.checkpoint();
    member.store.prefetch(member.latest(2));
    read_missing(&mut member.store);
    for key in [1, 2] {
        member.store.prefetch(member.latest(key));
    }
    let missing = member.store.end_attempt().expect("there is no cache");
    assert_eq!(missing.held.bytes(), value(2).len() as u64);
    assert_eq!(missing.read_bytes(), (value(1).len() + value(2).len()) as u64);
}

#[test]
fn the_cache_holds_the_latest_values_and_those_that_were_read() {
    let mut member = Member::new(1 << 20, [1, 1]);
    member.checkpoint();
    let is_read = |store: &Store, at| {
        store.read_value(store.get_at(&[0, 1], Revision(at)).expect("live")).is_some()
    };
    assert_eq!([1, 2].map(|at| is_read(&member.store, at)), [false, true]);
    assert_eq!([(); 2].map(|()| read_missing(&mut member.store)), [1, 0]);
    assert!(is_read(&member.store, 1));
}

#[test]
fn the_digest_does_not_depend_on_missing_values() {
    let digest = |store: &mut Store| {
        let (at, mut records, mut reads) = (store.highest(), Vec::new(), 0);
        let mut walk = HashWalk::new(at, at, Revision::ZERO);
        while walk.next().0 <= at {
            store.digest_inputs(&mut walk, 7, &mut |id, bytes| records.push((id, bytes.to_vec())));
            reads += read_missing(store);
        }
        records.sort();
        let mut digest = Digest::hash_kv();
        records.iter().for_each(|(_, record)| digest.add(record));
        (digest, reads > 0)
    };
    // With a cache, only the latest values are in memory.
    for cache_bytes in [0, 1 << 20] {
        let mut member = Member::new(cache_bytes, (0..40).map(|n| n / 2));
        let (expected, has_read) = digest(&mut member.store);
        assert!(!has_read);
        member.checkpoint();
        assert_eq!(digest(&mut member.store), (expected, true));
    }
}

#[test]
fn the_parts_of_a_value_that_exceeds_the_cache_do_not_each_read_all_of_it() {
    for (cache_bytes, part_bytes) in [(200_000, 4000), (0, 4000), (0, 65_535), (0, 300_000)] {
        let (mut member, large) = Member::with_large_value(cache_bytes);
        for (n, expected) in large.chunks(part_bytes).enumerate() {
            let start = n * part_bytes;
            assert!(member.get_part(start..start + expected.len()).expect("intact") == expected);
        }
        let read_bytes = member.checkpoints.disk.take_read_bytes();
        assert!((large.len()..5 * large.len()).contains(&read_bytes), "{read_bytes}");
    }
}

#[test]
fn a_part_of_a_value_is_verified_even_after_the_whole_was_intact() {
    let (mut member, large) = Member::with_large_value(200_000);
    assert_eq!(member.get_part(0..10).expect("intact"), large[..10]);
    let stored = member.latest(0).stored().expect("in a file");
    let (file, whole) = member.built().locate(stored.place);
    member.checkpoints.disk.flip_bit(file, whole.start + 500_005);
    assert!(matches!(member.get_part(500_000..500_010), Err(ReadError::Corrupt(_))));
    assert!(member.built().needs_repair());
    assert!(member.built().supply(vec![0, 0].into(), &stored, large.clone().into()));
    assert_eq!(member.get_part(500_000..500_010).expect("a copy"), large[500_000..500_010]);
}
