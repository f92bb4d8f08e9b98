//! Tests the reuse of segment files. Their old content must never reappear, and carried state
//! (see `Log::set_carry`), which is repeated at the head of each segment, must never be lost.

use cored_random::Random;
use cored_wal::testing::{Crash, Fault, MemoryDisk, Pace};
use cored_wal::{Error, Log, Options};

use crate::model::{DATA, Model, STATE, open, options};

/// Appends until `segments` new segments were opened.
fn fill(log: &mut Log<MemoryDisk>, model: &mut Model, random: &mut Random, segments: u64) {
    let until = log.offset().segment + segments;
    while log.offset().segment < until {
        let len_bytes = 100 + random.below(3000);
        model.append(log, 0, DATA, random.bytes(len_bytes as usize));
        log.flush().unwrap();
    }
    model.acknowledge(log.durable());
}

fn recycle_all(log: &mut Log<MemoryDisk>, model: &mut Model) -> usize {
    let current = log.offset().segment;
    model.recycle_below(log, current);
    let gone = log.recycle_below(current).unwrap();
    log.flush().unwrap();
    gone
}

#[test]
fn recycled_segments_never_expose_stale_records() {
    let mut stale = 0;
    for seed in 0..20 {
        let disk = MemoryDisk::new(seed);
        let mut random = Random::new(seed);
        let mut model = Model::default();
        let mut log = open(&disk, &options()).unwrap().log;
        for _ in 0..6 {
            fill(&mut log, &mut model, &mut random, 2);
            assert!(recycle_all(&mut log, &mut model) > 0);
            let found = disk.crash(Crash::Power);
            let mut model = model.clone();
            model.check_recovery(&open(&found, &options()).unwrap()).unwrap();
        }
        let remains = disk.segments().len();
        assert!(remains <= 3, "{remains} segments are left");
        let content = disk.content(log.offset().segment);
        let end = log.offset().offset_bytes as usize;
        stale += u32::from(content[end..].iter().any(|&byte| byte != 0));
    }
    assert!(stale > 0, "no segment had old content");
}

#[test]
fn carried_state_survives_recycling() {
    let disk = MemoryDisk::new(3);
    let mut random = Random::new(3);
    let mut model = Model::default();
    let mut opened = open(&disk, &options()).unwrap();
    let log = &mut opened.log;
    for lane in 0..5 {
        model.append(log, lane, STATE, vec![lane as u8; 30 + usize::from(lane)]);
    }
    assert_eq!(log.recycle_below(99).unwrap(), 0, "the only copies are in segment 1");
    fill(log, &mut model, &mut random, 2);
    model.append(log, 4, STATE, b"changed".to_vec());
    fill(log, &mut model, &mut random, 2);
    assert!(recycle_all(log, &mut model) >= 3);
    for _ in 0..3 {
        let found = disk.crash(Crash::Power);
        let mut opened = open(&found, &options()).unwrap();
        model.check_recovery(&opened).unwrap();
        assert_eq!(opened.states.len(), 5);
        assert_eq!(opened.states[&4], b"changed");
        // No `set_carry` here: the log remembers state that it found at a segment's head.
        fill(&mut opened.log, &mut model.clone(), &mut random, 2);
    }
}

#[test]
fn a_crash_between_retirements_leaves_no_gap() {
    for failing in 0..4 {
        let disk = MemoryDisk::new(failing);
        let mut random = Random::new(failing);
        let mut model = Model::default();
        let mut log = open(&disk, &options()).unwrap().log;
        fill(&mut log, &mut model, &mut random, 6);
        disk.plan(disk.operations() + failing, Fault::Failed);
        let current = log.offset().segment;
        let result = log.recycle_below(current).and_then(|_| log.complete());
        assert!(matches!(result, Err(Error::Io { op: "retire", .. })));
        model.floor = model.acknowledged;
        let found = disk.crash(Crash::Power);
        model.check_recovery(&open(&found, &options()).unwrap()).unwrap();
    }
}

#[test]
fn a_torn_head_does_not_allow_recycling_carried_state() {
    let mut torn = 0;
    for seed in 0..300 {
        let disk = MemoryDisk::new(seed);
        let mut random = Random::new(seed);
        let mut model = Model::default();
        let mut log = open(&disk, &options()).unwrap().log;
        for lane in 0..4 {
            model.append(&mut log, lane, STATE, random.bytes(700));
        }
        fill(&mut log, &mut model, &mut random, 1);
        disk.set_pace(Pace::Stepwise);
        let head = log.offset().segment + 1;
        while log.offset().segment < head {
            model.append(&mut log, 0, DATA, random.bytes(2000));
            log.submit().unwrap();
            if log.offset().segment < head {
                disk.finish_all();
                log.complete().unwrap();
            }
        }
        model.acknowledge(log.durable());
        let found = disk.crash(Crash::Power);
        found.set_pace(Pace::Immediate);
        let mut opened = open(&found, &options()).unwrap();
        model.check_recovery(&opened).unwrap();
        torn += u32::from(opened.recovered.torn.is_some());
        recycle_all(&mut opened.log, &mut model);
        let opened = open(&found.crash(Crash::Power), &options()).unwrap();
        model.check_recovery(&opened).unwrap_or_else(|wrong| panic!("seed {seed}: {wrong}"));
        assert_eq!(opened.states.len(), 4, "seed {seed}: a state was recycled");
    }
    assert!(torn > 50, "heads were torn: {torn}");
}

#[test]
fn an_oldest_segment_with_an_incomplete_head_is_rejected() {
    let disk = MemoryDisk::new(3);
    let mut random = Random::new(3);
    let mut model = Model::default();
    let mut log = open(&disk, &options()).unwrap().log;
    model.append(&mut log, 0, STATE, vec![1; 600]);
    fill(&mut log, &mut model, &mut random, 2);
    recycle_all(&mut log, &mut model);
    let oldest = log.oldest_segment();
    let found = disk.crash(Crash::Power);
    for segment in found.segments().into_iter().filter(|&it| it >= oldest) {
        // Only the carried state at the head of the oldest segment is left.
        let kept = if segment == oldest { 4096 + 640 } else { 4096 };
        found.edit(segment, |bytes| bytes[kept..].fill(0));
    }
    assert!(
        matches!(open(&found, &options()), Err(Error::Corrupt { segment, .. }) if segment == oldest)
    );
}

#[test]
fn preallocated_segments_that_are_too_small_are_recreated() {
    let disk = MemoryDisk::new(3);
    let mut random = Random::new(3);
    let mut model = Model::default();
    let mut log = open(&disk, &options()).unwrap().log;
    while disk.segments().len() < 2 {
        model.append(&mut log, 0, DATA, random.bytes(1000));
        log.flush().unwrap();
    }
    model.acknowledge(log.durable());
    assert_eq!(log.offset().segment, 1, "the second segment is still unused");
    log.close().unwrap();
    let larger = Options { segment_bytes: 256 << 10, group_bytes_max: 128 << 10, ..options() };
    let mut opened = open(&disk, &larger).unwrap();
    model.check_recovery(&opened).unwrap();
    model.append(&mut opened.log, 0, DATA, random.bytes(100_000));
    model.acknowledge(opened.log.flush().unwrap());
    opened.log.close().unwrap();
    for options in [larger, options()] {
        model.check_recovery(&open(&disk, &options).unwrap()).unwrap();
    }
    assert!(
        disk.segments().iter().all(|&it| [32 << 10, 256 << 10].contains(&disk.content(it).len()))
    );
}

#[test]
fn segments_grow_and_shrink_with_use() {
    let options = Options { segment_bytes: 512 << 10, ..options() };
    let sizes = |disk: &MemoryDisk| -> Vec<usize> {
        disk.segments().into_iter().map(|it| disk.content(it).len() >> 10).collect()
    };
    let disk = MemoryDisk::new(3);
    let (mut random, mut model) = (Random::new(3), Model::default());
    let mut log = open(&disk, &options).unwrap().log;
    model.append(&mut log, 0, STATE, b"state".to_vec());
    log.flush().unwrap();
    assert_eq!(sizes(&disk), [128], "hardly used");
    // A single record that spans all segment sizes.
    model.append(&mut log, 0, DATA, random.bytes(3_500_000));
    model.acknowledge(log.flush().unwrap());
    assert_eq!(sizes(&disk)[..13], [[128; 8].as_slice(), &[256; 3], &[512; 2]].concat());
    model.check_recovery(&open(&disk.crash(Crash::Power), &options).unwrap()).unwrap();
    // Small files are not reused for larger segments.
    fill(&mut log, &mut model, &mut random, 1);
    assert!(recycle_all(&mut log, &mut model) >= 4);
    fill(&mut log, &mut model, &mut random, 3);
    assert!(sizes(&disk).iter().all(|&kib| kib == 512), "{:?}", sizes(&disk));
    // A checkpoint after each segment.
    for _ in 0..5 {
        log.end_cycle().unwrap();
        recycle_all(&mut log, &mut model);
        fill(&mut log, &mut model, &mut random, 1);
        model.clone().check_recovery(&open(&disk.crash(Crash::Power), &options).unwrap()).unwrap();
    }
    assert_eq!(sizes(&disk).last(), Some(&128), "{:?}", sizes(&disk));
    log.close().unwrap();
    model.check_recovery(&open(&disk, &options).unwrap()).unwrap();
}
