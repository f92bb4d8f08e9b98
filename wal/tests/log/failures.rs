//! Injects every fault into every operation. A reported fault must lose nothing. A silent fault
//! must be detected if a later record or seal proves that something is missing.

use cored_random::Random;
use cored_wal::testing::{Crash, Fault, FaultRates, MemoryDisk, Pace};
use cored_wal::{Error, Log};

use crate::model::{DATA, Model, OpenResult, STATE, corruption_location, open, options};

/// A workload that crosses segments, recycles, seals and reopens. Stops at the first error.
fn work(disk: &MemoryDisk, model: &mut Model) -> Result<(), Error> {
    let options = options();
    let mut random = Random::new(5);
    for _ in 0..2 {
        let mut opened = open(disk, &options)?;
        model.check_recovery(&opened).unwrap_or_else(|wrong| panic!("{wrong}"));
        model.restore_carried_state(&mut opened);
        let mut log = opened.log;
        for number in 0..24 {
            let len_bytes = [200, 3000, 20_000][random.below(3) as usize];
            let kind = if number % 5 == 0 { STATE } else { DATA };
            let len_bytes = if kind == STATE { 40 } else { len_bytes };
            model.append(&mut log, number % 2, kind, random.bytes(len_bytes));
            log.submit()?;
            let completed = log.complete();
            model.acknowledge(log.durable());
            completed?;
            if number == 12 {
                recycle(&mut log, model)?;
            }
        }
        finish(log, model)?;
    }
    Ok(())
}

fn recycle(log: &mut Log<MemoryDisk>, model: &mut Model) -> Result<(), Error> {
    let keep = log.offset().segment.saturating_sub(1);
    model.recycle_below(log, keep);
    log.recycle_below(keep).map(drop)
}

fn finish(mut log: Log<MemoryDisk>, model: &mut Model) -> Result<(), Error> {
    let flushed = log.flush();
    model.acknowledge(log.durable());
    flushed?;
    log.close()
}

fn operations_of_work() -> u64 {
    let disk = MemoryDisk::new(1);
    work(&disk, &mut Model::default()).expect("nothing fails");
    assert!(disk.segments().len() > 3);
    disk.operations()
}

fn reopen(disk: &MemoryDisk, model: &mut Model) -> Result<OpenResult, Error> {
    let opened = open(disk, &options())?;
    model.check_recovery(&opened).unwrap_or_else(|wrong| panic!("{wrong}"));
    Ok(opened)
}

#[test]
fn every_operation_fails_once_and_nothing_acknowledged_is_lost() {
    let operations = operations_of_work();
    for pace in [Pace::Immediate, Pace::Stepwise] {
        for fault in Fault::ALL.into_iter().filter(|fault| fault.is_reported()) {
            for operation in 0..operations {
                let disk = MemoryDisk::new(operation);
                disk.set_pace(pace);
                disk.plan(operation, fault);
                let mut model = Model::default();
                let result = work(&disk, &mut model);
                // An operation is retried after a full disk, so the workload may continue.
                let may_continue = pace == Pace::Stepwise || fault == Fault::Full;
                assert!(
                    matches!(result, Err(Error::Io { .. })) || may_continue,
                    "{fault:?} of operation {operation} was not reported: {result:?}"
                );
                for how in [Crash::Kill, Crash::Power] {
                    let mut model = model.clone();
                    let after = disk.crash(how);
                    let opened = reopen(&after, &mut model);
                    let opened = opened.unwrap_or_else(|error| {
                        panic!("{fault:?} of operation {operation}, {how:?}: {error}")
                    });
                    opened.log.close().unwrap();
                    reopen(&after, &mut model).expect("it opens again");
                }
            }
        }
    }
}

#[test]
fn unreported_faults_are_detected_after_the_seal() {
    let operations = operations_of_work();
    let mut rejected = 0;
    for fault in Fault::ALL.into_iter().filter(|fault| !fault.is_reported()) {
        for operation in 0..operations {
            for seed in 0..4 {
                let disk = MemoryDisk::new(seed);
                disk.plan(operation, fault);
                let mut model = Model::default();
                // An error also counts as detection: the write went to a nonexistent segment, or
                // the workload's own reopen found the corruption.
                if work(&disk, &mut model).is_err() {
                    rejected += 1;
                    continue;
                }
                let result = open(&disk.crash(Crash::Power), &options());
                rejected += u64::from(corruption_location(&result).is_some());
                if let Ok(opened) = result {
                    let what = format!("{fault:?} of operation {operation}, seed {seed}");
                    model.check_recovery(&opened).unwrap_or_else(|wrong| panic!("{what}: {wrong}"));
                }
            }
        }
    }
    assert!(rejected > 0);
}

#[test]
fn the_first_error_is_permanent() {
    let disk = MemoryDisk::new(1);
    let mut log = open(&disk, &options()).unwrap().log;
    log.append(0, DATA, &[b"safe"]);
    let durable = log.flush().unwrap();
    disk.plan(disk.operations(), Fault::Short);
    log.append(0, DATA, &[b"short"]);
    log.submit().unwrap();
    let error = log.complete().unwrap_err();
    assert!(matches!(&error, Error::Io { op: "write", .. }), "{error}");
    log.append(0, DATA, &[b"nowhere"]);
    for result in [log.submit(), log.tick(99), log.complete().map(drop), log.flush().map(drop)] {
        assert_eq!(result.unwrap_err().to_string(), error.to_string());
    }
    assert_eq!(log.durable(), durable);
    assert_eq!(log.waiting_bytes(), 0);
    assert!(log.close().is_err());
}

#[test]
fn a_full_disk_fails_a_flush_and_loses_nothing() {
    let disk = MemoryDisk::new(9);
    disk.set_capacity(Some(3 * options().segment_bytes));
    let mut model = Model::default();
    let mut log = open(&disk, &options()).unwrap().log;
    let error = loop {
        model.append(&mut log, 1, DATA, vec![7; 4000]);
        let result = log.flush();
        model.acknowledge(log.durable());
        if let Err(error) = result {
            break error;
        }
    };
    let Error::Io { op: "prepare", source, .. } = error else { panic!("{error}") };
    assert_eq!(source.kind(), std::io::ErrorKind::StorageFull);
    assert!(model.acknowledged > 10);
    let found = disk.crash(Crash::Kill);
    assert!(matches!(open(&found, &options()), Err(Error::Io { .. })), "the seal needs room too");
    found.set_capacity(None);
    reopen(&found.crash(Crash::Power), &mut model).expect("it opens when there is room");
}

#[test]
fn failures_while_opening_after_a_crash_lose_nothing() {
    for seed in 0..400 {
        let disk = MemoryDisk::new(seed);
        let mut model = Model::default();
        let mut log = open(&disk, &options()).unwrap().log;
        disk.set_pace(Pace::Stepwise);
        let mut random = Random::new(seed);
        for _ in 0..random.below(30) {
            model.append(&mut log, 0, DATA, random.bytes(random_len(seed)));
            log.submit().unwrap();
            if random.below(3) > 0 {
                disk.finish(0);
            }
            log.complete().unwrap();
            model.acknowledge(log.durable());
        }
        let odds = FaultRates {
            rejected: 100_000,
            failed: 200_000,
            short: 50_000,
            ..FaultRates::default()
        };
        let mut disk = disk.crash(if seed % 2 == 0 { Crash::Kill } else { Crash::Power });
        disk.set_odds(odds);
        for attempt in 0.. {
            if attempt == 50 {
                disk.set_odds(FaultRates::default());
            }
            match open(&disk, &options()) {
                Ok(opened) => {
                    model
                        .check_recovery(&opened)
                        .unwrap_or_else(|wrong| panic!("seed {seed}: {wrong}"));
                    break;
                }
                Err(Error::Io { .. }) => {
                    disk =
                        disk.crash(if random.below(2) == 0 { Crash::Kill } else { Crash::Power });
                }
                Err(error) => panic!("seed {seed}: {error}"),
            }
        }
    }
}

fn random_len(seed: u64) -> usize {
    [100, 1500, 9000][(seed % 3) as usize]
}
