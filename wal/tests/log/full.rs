//! A disk with no space for the next segment. The log continues in the current segment, and moves
//! on as soon as there is space. A write that finds no space is repeated.

use cored_wal::testing::{Crash, Fault, MemoryDisk, Pace};
use cored_wal::{Error, Log, Options};

use crate::model::{DATA, Model, open, options};

/// Appends until creating a segment has failed and the current one is full. Returns the number of
/// records appended after that failure.
fn fill(log: &mut Log<MemoryDisk>, model: &mut Model) -> u64 {
    let mut since = 0;
    while !log.is_stuck() {
        model.append(log, 1, DATA, vec![7; 1000]);
        log.submit().unwrap();
        while log.in_flight() > 0 {
            log.complete().unwrap();
        }
        log.complete().unwrap();
        model.acknowledge(log.durable());
        since += u64::from(log.is_prepare_blocked());
    }
    since
}

fn full(segments: u64) -> (MemoryDisk, Model, Log<MemoryDisk>) {
    let disk = MemoryDisk::new(4);
    disk.set_capacity(Some(segments * options().segment_bytes));
    let mut model = Model::default();
    let mut log = open(&disk, &options()).unwrap().log;
    let since = fill(&mut log, &mut model);
    assert!(since > 5, "only {since} records after the disk was full");
    (disk, model, log)
}

#[test]
fn a_log_resumes_when_space_is_freed() {
    let (disk, mut model, mut log) = full(3);
    let rejected = log.stats().segments_failed;
    assert!((2..12).contains(&rejected), "{rejected} attempts, expected rate-limited retries");
    let before = log.durable();
    log.retry_prepare_next().unwrap();
    log.complete().unwrap();
    assert!(log.is_stuck() && log.durable() == before, "records without space were reported");
    disk.set_capacity(Some(4 * options().segment_bytes));
    log.retry_prepare_next().unwrap();
    log.flush().unwrap();
    assert!(!log.is_prepare_blocked() && log.durable() > before);
    model.acknowledge(log.durable());
    model.check_recovery(&open(&disk.crash(Crash::Power), &options()).unwrap()).unwrap();
}

#[test]
fn a_retry_during_a_failing_attempt_is_not_lost() {
    let (disk, mut model, mut log) = full(3);
    disk.set_pace(Pace::Stepwise);
    log.retry_prepare_next().unwrap();
    // The attempt fails, but the log has not seen the completion yet.
    disk.finish_all();
    disk.set_capacity(None);
    log.retry_prepare_next().unwrap();
    disk.set_pace(Pace::Immediate);
    log.flush().unwrap();
    assert!(!log.is_prepare_blocked());
    model.acknowledge(log.durable());
}

#[test]
fn recycling_makes_room() {
    let (disk, mut model, mut log) = full(3);
    let current = log.offset().segment;
    model.recycle_below(&log, current);
    assert!(log.recycle_below(current).unwrap() > 0);
    log.flush().unwrap();
    assert!(!log.is_prepare_blocked());
    model.acknowledge(log.durable());
    model.check_recovery(&open(&disk.crash(Crash::Power), &options()).unwrap()).unwrap();
}

#[test]
fn removed_spares_leave_space_for_segments() {
    let disk = MemoryDisk::new(4);
    let mut model = Model::default();
    let mut log = open(&disk, &options()).unwrap().log;
    while log.offset().segment < 5 {
        model.append(&mut log, 1, DATA, vec![7; 1000]);
        log.flush().unwrap();
    }
    log.recycle_below(log.offset().segment).unwrap();
    log.complete().unwrap();
    // Limit the disk to its present size, spares included.
    disk.set_capacity(Some(4 * options().segment_bytes));
    log.keep_spares(false).unwrap();
    log.complete().unwrap();
    let room = |log: &mut Log<MemoryDisk>, disk: &MemoryDisk| {
        let before = log.stats().segments_failed;
        fill(log, &mut Model::default());
        (disk.segments().len(), log.stats().segments_failed > before)
    };
    assert_eq!(room(&mut log, &disk), (4, true), "segments use all the space");
}

#[test]
fn a_log_that_gives_up_has_failed_and_lost_nothing() {
    let (disk, mut model, mut log) = full(2);
    let error = log.give_up().unwrap_err();
    assert!(error.is_full() && matches!(error, Error::Io { op: "prepare", .. }), "{error}");
    assert_eq!(log.retry_prepare_next().unwrap_err().to_string(), error.to_string());
    assert_eq!(log.flush().unwrap_err().to_string(), error.to_string());
    let found = disk.crash(Crash::Kill);
    found.set_capacity(None);
    model.check_recovery(&open(&found, &options()).unwrap()).unwrap();
    let mut log = open(&disk.crash(Crash::Kill), &options());
    assert!(log.as_mut().err().is_none_or(|error| error.is_full()));
}

#[test]
fn other_prepare_errors_fail_the_log() {
    let (disk, _, mut log) = full(3);
    disk.plan(disk.operations(), Fault::Failed);
    log.retry_prepare_next().unwrap();
    assert!(!log.complete().unwrap_err().is_full());
}

/// Returns a log with two writes in flight, of which the one at `failing` has found no space.
fn with_failed_write(seed: u64, failing: u64) -> (MemoryDisk, Model, Log<MemoryDisk>) {
    let disk = MemoryDisk::new(seed);
    let mut model = Model::default();
    let options = Options { in_flight_max: 2, second_write_bytes: 1, ..options() };
    let mut log = open(&disk, &options).unwrap().log;
    disk.set_pace(Pace::Stepwise);
    for write in 0..2 {
        if write == failing {
            disk.plan(disk.operations(), Fault::Full);
        }
        model.append(&mut log, 0, DATA, vec![7; 3000]);
        log.submit().unwrap();
    }
    assert_eq!(log.in_flight(), 2);
    assert!(disk.finish(failing as usize));
    disk.finish_all();
    assert_eq!(log.complete().unwrap(), None, "neither write counts as durable");
    assert!(log.is_write_blocked() && log.is_stuck());
    (disk, model, log)
}

#[test]
fn a_write_that_finds_no_space_is_repeated() {
    for seed in 0..20 {
        let (disk, mut model, mut log) = with_failed_write(seed, seed % 2);
        let assert_recovers = |model: &Model| {
            for how in [Crash::Kill, Crash::Power] {
                model.clone().check_recovery(&open(&disk.crash(how), &options()).unwrap()).unwrap();
            }
        };
        model.append(&mut log, 0, DATA, vec![8; 100]);
        log.submit().unwrap();
        assert_recovers(&model);

        disk.plan(disk.operations(), Fault::Full);
        log.retry_writes().unwrap();
        assert!(log.is_write_blocked() && !log.is_stuck());
        assert_recovers(&model);
        disk.finish_all();
        assert_eq!((log.complete().unwrap(), log.stats().writes_failed), (None, 2));

        assert_eq!(log.flush().unwrap().0, 3);
        assert!(!log.is_write_blocked());
        model.acknowledge(log.durable());
        assert_recovers(&model);
    }
}

#[test]
fn a_log_that_gives_up_a_write_has_failed() {
    let (_, _, mut log) = with_failed_write(1, 0);
    let error = log.give_up().unwrap_err();
    assert!(error.is_full() && matches!(error, Error::Io { op: "write", .. }), "{error}");
    assert!(log.retry_writes().is_err());
}
