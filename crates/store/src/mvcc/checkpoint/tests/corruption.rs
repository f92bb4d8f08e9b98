//! A checkpoint with a corrupt block must fail to load, and nothing may panic.

use std::hint::black_box;

use super::*;
use crate::mvcc::checkpoint::CorruptionKind;

const BLOCK_BYTES: usize = 1_200;

/// A history with tombstones and leases that fills several blocks. One key spans multiple blocks.
fn sample(seed: u64, revisions: i64, keys: usize) -> (Model, Revision) {
    let (mut model, mut random) = (Model::default(), Random::new(seed));
    for revision in 2..revisions {
        model.write(&mut random, Revision(revision), keys);
    }
    for revision in revisions..revisions + 20 {
        model.put(&mut random, b"k-with-a-long-history", (Revision(revision), 0));
    }
    (model, Revision(revisions + 20))
}

/// A checkpoint in which no key spans multiple blocks, and its revision.
fn without_overflow_blocks() -> (Vec<BlockRef>, Vec<u8>, Revision) {
    let (model, at) = sample(2, 200, 100);
    let (rows, bytes) = blocks(&model, 3_000);
    assert!(rows.len() > 3 && rows.iter().all(|row| row.keys > 0));
    (rows, bytes, at)
}

/// Calls all read methods for these keys.
fn read_everything(checkpoint: &Checkpoint, keys: &[Vec<u8>], at: Revision) {
    for key in keys {
        black_box([
            checkpoint.latest(key),
            checkpoint.get_at(key, at),
            checkpoint.version_at(key, (at, 0)),
        ]);
        black_box(checkpoint.rank(key));
    }
    let range = KeyRange { start: keys[keys.len() / 3].clone(), end: None };
    for range in [range, KeyRange::all()] {
        let mut cursor = checkpoint.cursor(&range);
        while let Some(key) = cursor.peek() {
            black_box((key.latest(), key.at(at), key.versions().count()));
            cursor.advance();
        }
        for from in [Revision::ZERO, at] {
            black_box(
                checkpoint.history(std::slice::from_ref(&range), from, Revision::MAX).count(),
            );
        }
    }
    checkpoint.leased(&mut |_, _| ());
}

fn why(opened: Result<Checkpoint, Corruption>) -> CorruptionKind {
    opened.expect_err("corrupt").why
}

/// Loads only block `number`, which is faster than opening the checkpoint.
fn load(
    at: Revision,
    rows: &[BlockRef],
    bytes: &[u8],
    number: usize,
) -> Result<(), CorruptionKind> {
    let loaded = loader(at, rows.to_vec(), bytes.to_vec()).and_then(|it| it.load(number));
    loaded.map(drop).map_err(|error| corruption(error).why)
}

fn set_checksums(row: &mut BlockRef, block: &[u8]) {
    row.crc = crc32c::crc32c(block);
    row.hash = BlockRef::hash_of(block);
}

fn some_keys(model: &Model) -> Vec<Vec<u8>> {
    let known = model.keys.keys().cloned();
    known.clone().chain(known.step_by(7).map(|key| [&key[..], b"~"].concat())).collect()
}

#[test]
fn every_bit_flip_in_a_small_checkpoint_is_detected() {
    let (model, at) = sample(1, 90, 60);
    let (rows, bytes) = blocks(&model, BLOCK_BYTES);
    assert!(rows.len() > 3 && rows.iter().any(|row| row.keys == 0), "several kinds of blocks");
    for (number, row) in rows.iter().enumerate() {
        let start = row.offset as usize;
        for bit in 0..row.len as usize * 8 {
            let mut bytes = bytes.clone();
            bytes[start + bit / 8] ^= 1 << (bit % 8);
            assert_eq!(load(at, &rows, &bytes, number), Err(CorruptionKind::Checksum));
            // Opening the checkpoint is slow, so do it only for a sample of the bits.
            if bit % 61 == 0 {
                let error = open(at, rows.clone(), bytes).expect_err("a flipped bit");
                assert_eq!(error, row.corruption(CorruptionKind::Checksum));
            }
        }
    }
}

/// Flips every `step`th bit of a checkpoint of 256 KiB.
fn flip_large(step: usize) {
    let (mut model, mut random) = (Model::default(), Random::new(3));
    for n in 0..900 {
        let at = (Revision(n + 2), 0);
        let (create, lease) = (at.0, LeaseId(n % 3));
        let value = (0..256).map(|_| random.index(256) as u8).collect();
        let key = format!("/registry/pods/{n:05}").into_bytes();
        model.push(Row { key, value, create, at, version: 1, lease });
    }
    let at = Revision(1_000);
    let (rows, bytes) = blocks(&model, ValueSettings::BLOCK_BYTES);
    assert_eq!(rows.len(), 1);
    assert!(rows[0].len > 256 << 10);
    let mut bytes = bytes;
    for bit in (0..bytes.len() * 8).step_by(step) {
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(why(open(at, rows.clone(), bytes.clone())), CorruptionKind::Checksum);
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
}

#[test]
fn sampled_bit_flips_in_a_large_checkpoint_are_detected() {
    flip_large(1_009);
}

#[test]
#[ignore = "takes minutes: flips each of two million bits"]
fn every_bit_flip_in_a_large_checkpoint_is_detected() {
    flip_large(1);
}

#[test]
fn corrupt_blocks_with_valid_checksums_do_not_panic() {
    let (mut accepted, mut rejected) = (0, 0);
    for seed in 0..4 {
        let (model, at) = sample(seed, 40, 25);
        let (rows, bytes) = blocks(&model, BLOCK_BYTES);
        let keys = some_keys(&model);
        for number in 0..rows.len() {
            let start = rows[number].offset as usize;
            let end = start + rows[number].len as usize;
            for bit in (start * 8..end * 8).step_by(if seed == 0 { 1 } else { 13 }) {
                let (mut rows, mut bytes) = (rows.clone(), bytes.clone());
                bytes[bit / 8] ^= 1 << (bit % 8);
                set_checksums(&mut rows[number], &bytes[start..end]);
                match load(at, &rows, &bytes, number) {
                    Ok(()) => accepted += 1,
                    Err(why) => {
                        assert_ne!(why, CorruptionKind::Checksum);
                        rejected += 1;
                    }
                }
                // Results may differ. The only requirement is that nothing panics.
                if bit % 11 == 0
                    && let Ok(checkpoint) = open(at, rows, bytes)
                {
                    read_everything(&checkpoint, &keys, at);
                }
            }
        }
    }
    // Without the checksum, bit flips in values, leases and most keys are undetectable.
    assert!(accepted > 0 && rejected > accepted / 2, "{rejected} rejected, {accepted} accepted");
}

#[test]
fn random_corruption_does_not_panic() {
    let mut random = Random::new(11);
    let (model, at) = sample(1, 90, 60);
    let (rows, bytes) = blocks(&model, BLOCK_BYTES);
    for _ in 0..3_000 {
        let (mut rows, mut bytes) = (rows.clone(), bytes.clone());
        let number = random.index(rows.len());
        let (start, len) = (rows[number].offset as usize, rows[number].len as usize);
        // The archive's root is at its end, so concentrate the corruption there.
        let most = if random.percent(80) { len.min(100) } else { len };
        for _ in 0..1 + random.index(8) {
            let byte = start + len - 1 - random.index(most);
            bytes[byte] = [0, 1, 0x7f, 0x80, 0xff, random.index(256) as u8][random.index(6)];
        }
        set_checksums(&mut rows[number], &bytes[start..start + len]);
        if let Ok(checkpoint) = open(at, rows, bytes) {
            read_everything(&checkpoint, &some_keys(&model), at);
        }
    }
}

#[test]
fn misplaced_and_missing_blocks_are_rejected() {
    let (model, at) = sample(2, 200, 100);
    let (rows, bytes) = blocks(&model, BLOCK_BYTES);

    // A descriptor that points at another block, without and with its checksum.
    for a in 0..rows.len() {
        for b in (0..rows.len()).filter(|b| *b != a) {
            let mut wrong = rows.clone();
            (wrong[a].offset, wrong[a].len) = (rows[b].offset, rows[b].len);
            assert_eq!(load(at, &wrong, &bytes, a), Err(CorruptionKind::Checksum));
            wrong[a].crc = rows[b].crc;
            wrong[a].hash = rows[b].hash;
            assert!(open(at, wrong, bytes.clone()).is_err());
        }
    }

    // Descriptors out of order.
    let mut wrong = rows.clone();
    wrong.swap(0, 1);
    assert_eq!(
        open(at, wrong, bytes.clone()).map_err(|c| c.why).err(),
        Some(CorruptionKind::OutOfOrder)
    );

    // A multi-block key without its last block.
    let overflow = rows.iter().position(|row| row.keys == 0).expect("a key in several blocks");
    let wrong = rows[..=overflow].to_vec();
    assert_eq!(
        open(at, wrong, bytes.clone()).map_err(|c| c.why).err(),
        Some(CorruptionKind::OutOfOrder)
    );

    // A zeroed block, and a truncated file.
    for row in &rows {
        let mut zeros = bytes.clone();
        zeros[row.offset as usize..][..row.len as usize].fill(0);
        assert_eq!(why(open(at, rows.clone(), zeros)), CorruptionKind::Checksum);
        let short = bytes[..row.offset as usize + row.len as usize - 1].to_vec();
        assert_eq!(
            open(at, rows.clone(), short).map_err(|c| c.why).err(),
            Some(CorruptionKind::Truncated)
        );
    }
    let mut far = rows.clone();
    far[0].offset = u64::MAX - 5;
    assert_eq!(
        open(at, far, bytes.clone()).map_err(|c| c.why).err(),
        Some(CorruptionKind::Truncated)
    );
    let mut other = rows.clone();
    other[1].file = 2;
    let error = loader(at, other, bytes).err().expect("no such file");
    assert_eq!(error.to_string(), "at byte 4096 of 000000000002.blocks: the file is missing");
}

#[test]
fn a_wrong_descriptor_is_detected() {
    type Mutation = fn(&mut BlockRef);
    let mutations: &[Mutation] = &[
        |row| row.keys += 1,
        |row| row.live += 1,
        |row| row.live -= 1,
        |row| row.versions += 1,
        |row| row.leased ^= 1,
        |row| row.bytes += 1,
        |row| row.oldest.0 -= 1,
        |row| row.latest.0 += 1,
        |row| row.garbage_from = row.garbage_from.next(),
        |row| row.first_key = [&row.first_key[..], &[0]].concat().into(),
        |row| row.first_key.truncate(row.first_key.len() - 1),
    ];
    let (rows, bytes, at) = without_overflow_blocks();
    for mutate in mutations {
        let mut rows = rows.clone();
        mutate(&mut rows[1]);
        assert_eq!(why(open(at, rows, bytes.clone())), CorruptionKind::Descriptor);
    }
    // Some versions are newer than the checkpoint's revision.
    assert_eq!(why(open(Revision(30), rows, bytes)), CorruptionKind::Descriptor);
}
