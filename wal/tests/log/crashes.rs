//! Repeated power losses and kills at random points on the same disk, including with two writes in
//! flight and during recycling.

use cored_random::Random;
use cored_wal::testing::{Crash, FaultRates, MemoryDisk, Pace};
use cored_wal::{Log, Options, Sequence};

use crate::model::{DATA, Model, OpenResult, STATE, corruption_location, open, options};

#[test]
fn a_crash_with_two_writes_in_flight_loses_nothing_acknowledged() {
    for seed in 0..600 {
        let disk = MemoryDisk::new(seed);
        let mut model = Model::default();
        let mut log = open(&disk, &options()).unwrap().log;
        let mut random = Random::new(seed);
        for _ in 0..random.below(8) {
            model.append(&mut log, 0, DATA, random.bytes(2000));
            log.flush().unwrap();
        }
        model.acknowledge(log.durable());
        disk.set_pace(Pace::Stepwise);
        for lane in 1..3 {
            model.append(&mut log, lane, DATA, random.bytes(7000));
            log.submit().unwrap();
        }
        assert!(log.in_flight() == 2 || log.stats().segment_waits > 0);
        if seed % 3 > 0 {
            disk.finish(seed as usize % 2);
            log.complete().unwrap();
            model.acknowledge(log.durable());
        }
        let how = if seed % 4 < 2 { Crash::Power } else { Crash::Kill };
        let found = disk.crash(how);
        let opened = open(&found, &options()).unwrap_or_else(|error| panic!("{seed}: {error}"));
        model.check_recovery(&opened).unwrap_or_else(|wrong| panic!("seed {seed}: {wrong}"));
        // The returned records must survive another crash.
        let found = found.crash(Crash::Power);
        let opened = open(&found, &options()).unwrap_or_else(|error| panic!("{seed}: {error}"));
        model
            .check_recovery(&opened)
            .unwrap_or_else(|wrong| panic!("seed {seed}, second: {wrong}"));
    }
}

/// Runs a random workload of random length on an open log. Returns `None` on an I/O error.
fn run_workload(
    opened: OpenResult,
    disk: &MemoryDisk,
    model: &mut Model,
    random: &mut Random,
) -> Option<()> {
    let mut opened = opened;
    model.restore_carried_state(&mut opened);
    let mut log = opened.log;
    disk.set_pace(if random.below(4) == 0 { Pace::Immediate } else { Pace::Stepwise });
    let mut now_ms = 0;
    for _ in 0..random.below(120) {
        match random.below(10) {
            0..4 => append_some(&mut log, model, random),
            4..6 => log.submit().ok()?,
            6..8 => {
                let choices = disk.in_flight().len() as u64;
                if choices > 0 {
                    disk.finish(random.below(choices) as usize);
                }
                let completed = log.complete();
                model.acknowledge(log.durable());
                completed.ok()?;
            }
            8 => {
                now_ms += random.below(12);
                log.tick(now_ms).ok()?;
            }
            _ => recycle_some(&mut log, model, random)?,
        }
    }
    if random.below(5) == 0 {
        let flushed = log.flush();
        model.acknowledge(log.durable());
        flushed.ok()?;
        log.close().ok()?;
    }
    Some(())
}

fn append_some(log: &mut Log<MemoryDisk>, model: &mut Model, random: &mut Random) {
    for _ in 0..1 + random.below(4) {
        let lane = random.below(3) as u16;
        let (kind, len_bytes) = match random.below(10) {
            0..2 => (STATE, random.below(80)),
            2 => (DATA, random.below(25_000)),
            _ => (DATA, random.below(900)),
        };
        let payload = random.bytes(len_bytes as usize);
        model.append(log, lane, kind, payload);
    }
}

fn recycle_some(log: &mut Log<MemoryDisk>, model: &mut Model, random: &mut Random) -> Option<()> {
    if random.below(3) > 0 {
        return Some(());
    }
    // Recycle only segments whose records are all acknowledged, as a real caller would.
    let needed = model.items.iter().find(|item| item.sequence > model.acknowledged);
    let needed = needed.and_then(|item| log.segment_of(Sequence(item.sequence)));
    let (oldest, current) = (log.oldest_segment(), log.offset().segment);
    let limit = oldest + random.below(needed.unwrap_or(current) - oldest + 1);
    model.recycle_below(log, limit);
    log.recycle_below(limit).ok().map(drop)
}

/// Runs and crashes a log `runs` times on one disk. Returns whether recovery reported corruption.
fn crash_repeatedly(seed: u64, runs: u64, odds: FaultRates) -> bool {
    let mut random = Random::new(seed ^ 0xfeed);
    let mut disk = MemoryDisk::new(seed);
    let mut model = Model::default();
    let silent = odds.lost + odds.misdirected + odds.flipped > 0;
    let group_bytes_max = if seed.is_multiple_of(2) { 8 << 10 } else { 4 << 10 };
    let options = Options { group_bytes_max, ..options() };
    for run in 0..runs {
        disk.set_odds(FaultRates::default());
        let result = open(&disk, &options);
        if silent && corruption_location(&result).is_some() {
            return true;
        }
        let opened = result.unwrap_or_else(|error| panic!("seed {seed}, run {run}: {error}"));
        if silent {
            // The disk may have silently lost the last records, which no later frame marks as
            // durable. That loss is undetectable, but the recovered records must still be correct.
            model.acknowledged = model.acknowledged.min(opened.recovered.latest.0);
        }
        let judged = model.check_recovery(&opened);
        judged.unwrap_or_else(|wrong| panic!("seed {seed}, run {run}: {wrong}"));
        disk.set_odds(odds);
        let _failed_or_not = run_workload(opened, &disk, &mut model, &mut random);
        let how = if random.below(2) == 0 { Crash::Power } else { Crash::Kill };
        disk = disk.crash(how);
    }
    false
}

/// Number of seeds: 400, or `CORED_WAL_SEEDS`.
fn seeds() -> u64 {
    let value = std::env::var("CORED_WAL_SEEDS").ok();
    value.map_or(400, |value| value.parse().expect("CORED_WAL_SEEDS is a number"))
}

#[test]
fn random_workloads_survive_power_losses_and_kills() {
    for seed in 0..seeds() {
        crash_repeatedly(seed, 12, FaultRates::default());
    }
}

#[test]
fn random_workloads_survive_io_errors() {
    let odds = FaultRates {
        rejected: 2_000,
        failed: 5_000,
        full: 2_000,
        short: 2_000,
        ..FaultRates::default()
    };
    for seed in 0..seeds() {
        crash_repeatedly(seed, 12, odds);
    }
}

#[test]
fn silent_disk_faults_never_yield_wrong_records() {
    let odds =
        FaultRates { lost: 3_000, misdirected: 3_000, flipped: 3_000, ..FaultRates::default() };
    let rejected = (0..seeds()).filter(|&seed| crash_repeatedly(seed, 12, odds)).count();
    assert!(rejected > 20, "corruption was detected too rarely: {rejected}");
}

#[test]
fn a_log_survives_a_thousand_reopenings() {
    crash_repeatedly(77, 1000, FaultRates::default());
    let mut model = Model::default();
    let disk = MemoryDisk::new(1);
    for run in 0..1000_u64 {
        let mut opened = open(&disk, &options()).unwrap();
        model.check_recovery(&opened).unwrap();
        assert_eq!(opened.items.len() as u64, run, "each run adds one record");
        model.append(&mut opened.log, 0, DATA, run.to_le_bytes().to_vec());
        model.acknowledge(opened.log.flush().unwrap());
        if run % 2 == 0 {
            opened.log.close().unwrap();
        }
    }
}
