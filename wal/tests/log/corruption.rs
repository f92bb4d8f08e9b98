//! Corruption of a cleanly closed log, whose final frame (the seal frame) marks all records as
//! durable. Whichever byte changes, opening must therefore either return every record or fail.

use std::thread;

use cored_wal::testing::{Crash, MemoryDisk};
use cored_wal::{BLOCK_BYTES, Error, Options};

use crate::model::{DATA, Model, corruption_location, open, options, written};

/// The size of a frame without its payload.
const HEADER_BYTES: usize = 40;

/// Opens the log and asserts that it returns every record or fails. Returns the location in the
/// error.
fn assert_intact_or_rejected(
    disk: &MemoryDisk,
    model: &Model,
    options: &Options,
    what: &str,
) -> Option<(u64, u64)> {
    let result = open(disk, options);
    let place = corruption_location(&result);
    if let Ok(opened) = &result {
        let mut model = model.clone();
        model.check_recovery(opened).unwrap_or_else(|wrong| panic!("{what}: {wrong}"));
        assert_eq!(opened.items, model.items, "{what}");
    }
    place
}

fn copy(disk: &MemoryDisk) -> MemoryDisk {
    disk.crash(Crash::Kill)
}

/// 64 KiB of log, in four segments of 16 KiB.
fn sixty_four_kib() -> (MemoryDisk, Model, Options) {
    let options = Options { segment_bytes: 16 << 10, group_bytes_max: 4 << 10, ..options() };
    let mut records = 40;
    loop {
        let (disk, model) = written(11, &options, records);
        if disk.segments().len() >= 4 {
            return (disk, model, options);
        }
        records += 5;
    }
}

#[test]
fn every_bit_flip_is_detected_or_harmless() {
    let (disk, model, options) = &sixty_four_kib();
    // This opens half a million logs, so use several threads.
    let rejected: u64 = thread::scope(|scope| {
        let flip = |segment| scope.spawn(move || flip_every_bit(disk, segment, model, options));
        let threads: Vec<_> = disk.segments().into_iter().take(4).map(flip).collect();
        threads.into_iter().map(|thread| thread.join().expect("no bit went unnoticed")).sum()
    });
    assert!(rejected > 100_000, "too few flips were detected: {rejected}");
}

/// Flips each bit of a segment in turn. Returns how many flips were reported as corruption.
fn flip_every_bit(disk: &MemoryDisk, segment: u64, model: &Model, options: &Options) -> u64 {
    let mut rejected = 0;
    for bit in 0..(16_usize << 10) * 8 {
        let copy = copy(disk);
        copy.edit(segment, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
        let what = format!("segment {segment}, byte {}, bit {}", bit / 8, bit % 8);
        if let Some((named, offset)) = assert_intact_or_rejected(&copy, model, options, &what) {
            rejected += 1;
            assert_eq!(named, segment, "{what}");
            assert!(offset <= bit as u64 / 8, "{what}: names byte {offset}");
            assert_eq!(copy.content(segment).len(), 16 << 10);
        }
    }
    rejected
}

#[test]
fn failed_recovery_leaves_the_disk_unchanged() {
    let (disk, _, options) = sixty_four_kib();
    let copy = copy(&disk);
    copy.edit(2, |bytes| bytes[5000] ^= 1);
    let before: Vec<Vec<u8>> = copy.segments().iter().map(|&it| copy.content(it)).collect();
    for _ in 0..3 {
        assert!(corruption_location(&open(&copy, &options)).is_some());
    }
    let after: Vec<Vec<u8>> = copy.segments().iter().map(|&it| copy.content(it)).collect();
    assert!(before == after);
}

#[test]
fn truncation_at_any_byte_is_detected() {
    let (disk, model, options) = sixty_four_kib();
    for segment in disk.segments() {
        for cut in 0..16_usize << 10 {
            let copy = copy(&disk);
            copy.edit(segment, |bytes| bytes.truncate(cut));
            let result = open(&copy, &options);
            assert!(
                matches!(result, Err(Error::Corrupt { segment: named, .. }) if named == segment),
                "segment {segment} cut at {cut}: {result:?}"
            );
        }
    }
    drop(model);
}

#[test]
fn overwritten_sectors_are_detected_or_harmless() {
    let (disk, model, options) = sixty_four_kib();
    // Corruption of the seal itself is undetectable.
    let end = open(&copy(&disk), &options).unwrap().log.offset();
    let seal = end.offset_bytes as usize - 4096;
    for segment in disk.segments() {
        for sector in 0..32 {
            for garbage in [false, true] {
                for sectors in [1, 4, 8, 32] {
                    if segment == end.segment && (sector + sectors) * 512 > seal {
                        continue;
                    }
                    let copy = copy(&disk);
                    copy.edit(segment, |bytes| {
                        let end = bytes.len().min((sector + sectors) * 512);
                        for (index, byte) in bytes[sector * 512..end].iter_mut().enumerate() {
                            *byte = if garbage { (index * 7 + 13) as u8 } else { 0 };
                        }
                    });
                    let what = format!("segment {segment}, sector {sector}, {sectors} sectors");
                    assert_intact_or_rejected(&copy, &model, &options, &what);
                }
            }
        }
    }
}

/// If a segment seems to have much free space, recovery reads only the start of the next one.
#[test]
fn an_overwritten_segment_tail_is_detected() {
    let options = Options { segment_bytes: 64 << 10, group_bytes_max: 4 << 10, ..options() };
    let (disk, model) = written(12, &options, 120);
    // Skip the last segment, because corruption of the seal is undetectable.
    let last = open(&copy(&disk), &options).unwrap().log.offset().segment;
    assert!(last >= 4);
    for segment in 1..last {
        for block in 1..16 {
            for garbage in [false, true] {
                let copy = copy(&disk);
                copy.edit(segment, |bytes| {
                    for (index, byte) in bytes[block * 4096..].iter_mut().enumerate() {
                        *byte = if garbage { (index * 7 + 13) as u8 } else { 0 };
                    }
                });
                let what = format!("segment {segment} from block {block} on");
                assert!(
                    assert_intact_or_rejected(&copy, &model, &options, &what).is_some(),
                    "{what}: opened"
                );
            }
        }
    }
}

#[test]
fn a_hole_of_any_size_in_a_large_segment_is_detected() {
    let options = Options { segment_bytes: 1 << 20, group_bytes_max: 4 << 10, ..options() };
    let mut records = 1500;
    let (disk, model, large, end) = loop {
        let (disk, model) = written(13, &options, records);
        let offset = open(&copy(&disk), &options).unwrap().log.offset();
        let end = offset.offset_bytes as usize / 4096;
        if disk.content(offset.segment).len() == 1 << 20 && end >= 120 {
            break (disk, model, offset.segment, end);
        }
        records += 30;
    };
    assert!(end < 180, "{end}");
    for first in [1, 2, 9, end / 2] {
        // The longest holes leave only a few blocks, whose frames prove the loss.
        for blocks in [1, 5, 64, 90].into_iter().chain(end - first - 12..end - first - 2) {
            if first + blocks + 2 < end {
                let copy = copy(&disk);
                copy.edit(large, |bytes| bytes[first * 4096..][..blocks * 4096].fill(0));
                let what = format!("{blocks} blocks from block {first} on");
                let place = assert_intact_or_rejected(&copy, &model, &options, &what);
                assert!(
                    place.is_some_and(|(it, at)| it < large || at <= first as u64 * 4096),
                    "{what}: {place:?}"
                );
            }
        }
    }
    // Stale bytes after the end of the log, from an earlier use of the file, are not corruption.
    let copy = copy(&disk);
    copy.edit(large, |bytes| bytes[(end + 70) * 4096..].fill(0x55));
    assert_eq!(assert_intact_or_rejected(&copy, &model, &options, "old bytes"), None);
}

/// The first segment then seems to have ended early, and the second to be unused.
#[test]
fn a_hole_that_spans_two_segments_is_detected() {
    let options = Options {
        segment_bytes: 256 << 10,
        first_segment_groups: 64,
        group_bytes_max: 4 << 10,
        ..options()
    };
    let mut records = 100;
    let (disk, model, last) = loop {
        let (disk, model) = written(13, &options, records);
        let offset = open(&copy(&disk), &options).unwrap().log.offset();
        if offset.segment > 1 && offset.offset_bytes >= 40 * 4096 {
            break (disk, model, offset.segment);
        }
        records += 10;
    };
    for blocks in [1, 4, 8, 30] {
        let copy = copy(&disk);
        copy.edit(last - 1, |bytes| bytes[(64 - blocks) * 4096..].fill(0));
        copy.edit(last, |bytes| bytes[4096..][..blocks * 4096].fill(0));
        let what = format!("{blocks} blocks on each side");
        assert!(assert_intact_or_rejected(&copy, &model, &options, &what).is_some(), "{what}");
    }
}

#[test]
fn a_misdirected_block_is_detected_or_harmless() {
    let (disk, model, options) = sixty_four_kib();
    let segments = disk.segments();
    for &from in &segments {
        for &to in &segments {
            for place in 0..16 {
                let (source, target) = (place / 4 * 4096, place % 4 * 4096);
                let block = disk.content(from)[source..source + 4096].to_vec();
                let copy = copy(&disk);
                copy.edit(to, |bytes| bytes[target..target + 4096].copy_from_slice(&block));
                let what = format!("block {source} of {from} at {target} of {to}");
                assert_intact_or_rejected(&copy, &model, &options, &what);
            }
        }
    }
}

/// All payloads of one length that end in their own CRC-32C have the same CRC-32C, so only the
/// header tells their frames apart.
#[test]
fn a_frame_is_rejected_in_another_place_even_if_its_payload_defeats_the_crc() {
    let options = Options { segment_bytes: 16 << 10, group_bytes_max: 4 << 10, ..options() };
    let disk = MemoryDisk::new(14);
    let mut log = open(&disk, &options).expect("a new log").log;
    let mut model = Model::default();
    for number in 0..12 {
        let mut payload = format!("record {number:05}").into_bytes();
        payload.extend(crc32c::crc32c(&payload).to_le_bytes());
        model.append(&mut log, 0, DATA, payload);
        // Two frames per block, so that some have the same offset in different segments.
        if number % 2 == 1 {
            log.flush().unwrap();
        }
    }
    model.acknowledge(log.durable());
    log.close().unwrap();

    let find_frame = |payload: &[u8]| {
        disk.segments().into_iter().find_map(|segment| {
            let at = disk.content(segment).windows(payload.len()).position(|it| it == payload)?;
            Some((segment, at - HEADER_BYTES..at + payload.len()))
        })
    };
    let frames = model.items.iter().map(|item| find_frame(&item.payload).expect("written"));
    let frames: Vec<_> = frames.collect();
    assert_ne!(frames[0].0, frames[11].0, "the frames span segments");
    for source in &frames {
        let frame = disk.content(source.0)[source.1.clone()].to_vec();
        for target in frames.iter().filter(|target| *target != source) {
            let copy = copy(&disk);
            copy.edit(target.0, |bytes| bytes[target.1.clone()].copy_from_slice(&frame));
            let result = open(&copy, &options);
            assert!(corruption_location(&result).is_some(), "{source:?} at {target:?}");
        }
    }
}

#[test]
fn a_missing_segment_is_named() {
    let (disk, _, options) = sixty_four_kib();
    let segments = disk.segments();
    for &segment in &segments[1..segments.len() - 1] {
        let copy = copy(&disk);
        copy.remove(segment);
        let Err(Error::Missing { file }) = open(&copy, &options) else {
            panic!("the loss of segment {segment} went undetected");
        };
        assert_eq!(file, format!("00003-{segment:012}.wal"));
    }
}

#[test]
fn foreign_logs_are_rejected() {
    let (disk, _, options) = sixty_four_kib();
    let mut other = options.clone();
    other.owner.member += 1;
    assert!(matches!(open(&disk, &other), Err(Error::Foreign { .. })));
    let mut other = options;
    other.log += 1;
    assert!(matches!(open(&disk, &other), Err(Error::WrongLog { .. })));
}

#[test]
fn a_known_durable_record_shows_the_loss_of_any_suffix() {
    let (disk, model, options) = sixty_four_kib();
    let options = Options { known_durable: model.acknowledged, ..options };
    assert_eq!(open(&copy(&disk), &options).expect("intact").items, model.items);
    let mut truncated = 0;
    for segment in disk.segments().into_iter().rev() {
        for offset in (BLOCK_BYTES..disk.content(segment).len()).step_by(512).rev() {
            disk.edit(segment, |bytes| bytes[offset..].fill(0));
            match open(&copy(&disk), &options) {
                Ok(opened) => assert_eq!(opened.items, model.items, "{segment} at {offset}"),
                Err(Error::Truncated { .. }) => truncated += 1,
                Err(other) => panic!("{segment} at {offset}: {other}"),
            }
        }
    }
    assert!(truncated > 24, "only {truncated} losses");
    assert!(matches!(open(&MemoryDisk::new(1), &options), Err(Error::Truncated { .. })));
}
