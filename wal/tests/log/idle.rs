//! Tests the order in which concurrent writes become durable, how records are batched, and the
//! seal frame: the empty frame with which an idle log marks its last records as durable.

use cored_wal::testing::{Crash, InFlight, MemoryDisk, Pace};
use cored_wal::{Options, Sequence};

use crate::model::{DATA, Model, open, options};

#[test]
fn groups_become_durable_strictly_in_order() {
    let disk = MemoryDisk::new(1);
    let mut log = open(&disk, &options()).unwrap().log;
    disk.set_pace(Pace::Stepwise);
    let first = log.append(0, DATA, &[&[1; 5000]]);
    log.submit().unwrap();
    let second = log.append(0, DATA, &[&[2; 5000]]);
    log.submit().unwrap();
    assert_eq!(log.in_flight(), 2);
    log.append(0, DATA, &[&[3; 5000]]);
    log.submit().unwrap();
    assert_eq!(log.in_flight(), 2, "never more than two");
    let is_second = |it: &InFlight| matches!(it, InFlight::Write { token: 2, .. });
    assert!(disk.finish(disk.in_flight().iter().position(is_second).unwrap()));
    assert_eq!(log.complete().unwrap(), None, "the earlier write is still in flight");
    assert_eq!(log.durable(), Sequence(0));
    assert!(disk.finish(0));
    assert_eq!(log.complete().unwrap(), Some(second));
    assert!(first < second);
    assert!(log.pending(), "the third group has started by itself");
}

#[test]
fn small_records_wait_for_a_fuller_group() {
    let disk = MemoryDisk::new(1);
    let mut log = open(&disk, &options()).unwrap().log;
    disk.set_pace(Pace::Stepwise);
    for _ in 0..10 {
        log.append(0, DATA, &[b"small"]);
        log.submit().unwrap();
    }
    assert_eq!(log.in_flight(), 1);
    disk.finish(0);
    log.complete().unwrap();
    disk.finish(0);
    assert_eq!(log.complete().unwrap(), Some(Sequence(10)));
    assert_eq!(log.stats().groups_finished, 2);
}

#[test]
fn a_log_that_is_held_back_writes_nothing() {
    let disk = MemoryDisk::new(1);
    let mut log = open(&disk, &options()).unwrap().log;
    log.hold_back(true);
    for _ in 0..10 {
        log.append(0, DATA, &[b"small"]);
        log.submit().unwrap();
    }
    assert!(log.is_holding_back() && log.stats().groups_started == 0);
    log.hold_back(false);
    log.submit().unwrap();
    assert_eq!(log.complete().unwrap(), Some(Sequence(10)));
    assert_eq!(log.stats().groups_started, 1);

    log.hold_back(true);
    let long = log.append(0, DATA, &[&vec![1; options().group_bytes_max * 3 / 2]]);
    log.submit().unwrap();
    assert!(log.is_holding_back() && log.stats().groups_started == 1);
    assert_eq!(log.flush().unwrap(), long);
}

#[test]
fn an_idle_log_seals_itself_once() {
    let disk = MemoryDisk::new(1);
    let mut log = open(&disk, &options()).unwrap().log;
    assert_eq!(log.next_tick_ms(), None, "a new log needs no seal");
    log.append(0, DATA, &[b"a"]);
    log.submit().unwrap();
    assert_eq!(log.next_tick_ms(), None, "not while a write is in flight");
    log.complete().unwrap();
    assert!(log.next_tick_ms().is_some());
    log.tick(1000).unwrap();
    assert_eq!(log.next_tick_ms(), Some(1010));
    log.tick(1009).unwrap();
    assert_eq!(log.stats().seals, 0);
    log.tick(1010).unwrap();
    log.complete().unwrap();
    assert_eq!(log.stats().seals, 1);
    assert_eq!(log.next_tick_ms(), None);
    log.tick(5000).unwrap();
    assert_eq!(log.stats().seals, 1, "what is sealed stays sealed");
}

#[test]
fn a_busy_log_writes_no_seal() {
    let disk = MemoryDisk::new(1);
    let mut log = open(&disk, &options()).unwrap().log;
    for now_ms in 0..50 {
        log.append(0, DATA, &[b"a"]);
        log.flush().unwrap();
        log.tick(now_ms).unwrap();
    }
    assert_eq!(log.stats().seals, 0);
}

#[test]
fn the_seal_makes_corruption_of_the_last_record_detectable() {
    for sealed in [false, true] {
        let disk = MemoryDisk::new(1);
        let mut log = open(&disk, &options()).unwrap().log;
        log.append(0, DATA, &[b"first"]);
        log.flush().unwrap();
        log.append(0, DATA, &[b"last"]);
        let place = log.offset();
        log.flush().unwrap();
        if sealed {
            log.tick(0).unwrap();
            log.tick(10).unwrap();
            log.flush().unwrap();
        }
        let found = disk.crash(Crash::Power);
        found.edit(place.segment, |bytes| bytes[place.offset_bytes as usize + 20] ^= 1);
        let result = open(&found, &options());
        // Without the seal, the corrupt last group looks like a torn write.
        assert_eq!(result.is_err(), sealed);
        if let Err(error) = result {
            let text = format!("corrupt at byte {}, in a frame of lane 0", place.offset_bytes);
            assert!(error.to_string().contains(&text), "{error}");
        }
    }
}

#[test]
fn opening_seals_the_recovered_records() {
    let disk = MemoryDisk::new(1);
    let mut model = Model::default();
    let mut log = open(&disk, &options()).unwrap().log;
    model.append(&mut log, 5, DATA, vec![1; 300]);
    let place = log.offset();
    log.flush().unwrap();
    let found = disk.crash(Crash::Power);
    let opened = open(&found, &options()).unwrap();
    assert_eq!(opened.items.len(), 1);
    drop(opened);
    let found = found.crash(Crash::Power);
    found.edit(place.segment, |bytes| bytes[place.offset_bytes as usize + 50] ^= 1);
    assert!(open(&found, &options()).is_err(), "a recovered record counts as acknowledged");
}

#[test]
fn a_record_larger_than_a_group_is_atomic() {
    for ended in 0..6 {
        let disk = MemoryDisk::new(ended);
        let mut log = open(&disk, &options()).unwrap().log;
        log.append(1, DATA, &[b"before"]);
        log.flush().unwrap();
        disk.set_pace(Pace::Stepwise);
        let long = log.append(1, DATA, &[&[9; 30_000]]);
        log.submit().unwrap();
        for _ in 0..ended {
            disk.finish(0);
            log.complete().unwrap();
        }
        let whole = log.durable() == long;
        let found = disk.crash(Crash::Power);
        found.set_pace(Pace::Immediate);
        let mut opened = open(&found, &options()).unwrap();
        assert!(!whole || opened.items.len() == 2);
        opened.log.append(1, DATA, &[b"after"]);
        opened.log.close().unwrap();
        let items = open(&found, &options()).unwrap().items;
        let lens: Vec<usize> = items.iter().map(|item| item.payload.len()).collect();
        assert!(lens == [6, 5] || lens == [6, 30_000, 5], "{lens:?}");
    }
}

#[test]
fn the_next_segment_is_prepared_before_it_is_needed() {
    let disk = MemoryDisk::new(1);
    let mut log = open(&disk, &options()).unwrap().log;
    disk.set_pace(Pace::Stepwise);
    let mut prepared_at = None;
    while log.offset().segment == 1 {
        log.append(0, DATA, &[&[1; 3000]]);
        log.submit().unwrap();
        if disk.in_flight().iter().any(|it| matches!(it, InFlight::Prepare { segment: 2 })) {
            prepared_at.get_or_insert(log.offset().offset_bytes);
        }
        disk.finish_all();
        log.complete().unwrap();
    }
    assert!(prepared_at.expect("it was prepared") < options().segment_bytes / 2);
    assert_eq!(log.stats().segment_waits, 0);
}

#[test]
fn invalid_options_are_rejected() {
    let good = options();
    for bad in [
        Options { segment_bytes: 5000, ..good.clone() },
        Options { segment_bytes: 8 << 10, ..good.clone() },
        Options { group_bytes_max: 32 << 10, ..good.clone() },
        Options { group_bytes_max: 0, ..good.clone() },
        Options { first_segment_groups: 2, group_bytes_max: 4 << 10, ..good.clone() },
        Options { in_flight_max: 3, ..good.clone() },
    ] {
        let disk = MemoryDisk::new(1);
        assert!(matches!(open(&disk, &bad), Err(cored_wal::Error::Options(_))));
        assert_eq!(disk.operations(), 0, "nothing was touched");
    }
}
