//! Logs, a checkpoint and reads on a model of a disk, in simulated time.

use std::ops::Range;

use super::*;

const STEP_US: u64 = 100;
const OPERATION_US: u64 = 300;
const PERIOD_US: u64 = 100_000;
const SECOND: u64 = 1_000_000;

#[derive(Clone, Copy)]
enum Disk {
    /// Allows this many operations per second, in periods, until the given time.
    Limited(u64, u64),
    /// Every operation takes this long.
    Slow(u64),
    /// Stalls for 30 ms at irregular times.
    Noisy,
    /// Is fast, but the whole process is frozen for the last 60 ms of each period.
    Frozen,
}

#[derive(Clone, Copy)]
struct Load {
    logs: usize,
    /// A record arrives at each log this often. With `None`, it arrives once the last one is durable.
    interval_us: Option<u64>,
    has_checkpoint: bool,
    readers: usize,
}

const CLIENTS: Load = Load { logs: 1, interval_us: Some(200), has_checkpoint: false, readers: 0 };

#[derive(Default)]
struct Outcome {
    /// For each record, when it arrived and how long it took to become durable.
    latencies_us: Vec<(u64, u64)>,
    /// When a log last held back a record.
    held_us: Option<u64>,
    file_writes: u64,
    reads: u64,
}

impl Outcome {
    fn p99_ms(&self, seconds: Range<u64>) -> u64 {
        let counted = self.latencies_us.iter().filter(|(at, _)| seconds.contains(&(at / SECOND)));
        let mut latencies: Vec<u64> = counted.map(|(_, took)| *took).collect();
        latencies.sort_unstable();
        latencies[latencies.len() * 99 / 100] / 1000
    }
}

struct Device {
    disk: Disk,
    /// The period in which operations are being admitted, and how many it has had.
    period: u64,
    used: u64,
}

impl Device {
    /// Returns when an operation that starts now completes.
    fn submit(&mut self, now_us: u64) -> u64 {
        match self.disk {
            Disk::Limited(per_s, until_us) if now_us < until_us => {
                if now_us / PERIOD_US > self.period {
                    self.period = now_us / PERIOD_US;
                    self.used = 0;
                }
                if self.used >= per_s * PERIOD_US / SECOND {
                    self.period += 1;
                    self.used = 0;
                }
                self.used += 1;
                now_us.max(self.period * PERIOD_US) + OPERATION_US
            }
            Disk::Slow(each_us) => now_us + each_us,
            Disk::Noisy => {
                self.used = self.used.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                now_us + if (self.used >> 33).is_multiple_of(300) { 30_000 } else { OPERATION_US }
            }
            Disk::Limited(..) | Disk::Frozen => now_us + OPERATION_US,
        }
    }
}

struct Log<'a> {
    pacer: LogPacer<'a>,
    /// When the records arrived that wait for a write, and those in the current one.
    waiting: Vec<u64>,
    writing: Vec<u64>,
    done_us: u64,
}

impl Log<'_> {
    fn turn(&mut self, load: Load, device: &mut Device, now_us: u64, outcome: &mut Outcome) {
        let now = self.pacer.disk.epoch + Duration::from_micros(now_us);
        self.pacer.advance(now);
        if !self.writing.is_empty() && now_us >= self.done_us {
            self.pacer.write_finished(now);
            outcome.latencies_us.extend(self.writing.drain(..).map(|at| (at, now_us - at)));
        }
        let is_idle = self.waiting.is_empty() && self.writing.is_empty();
        if load.interval_us.map_or(is_idle, |interval_us| now_us.is_multiple_of(interval_us)) {
            if !is_idle {
                self.pacer.record_queued();
            }
            self.waiting.push(now_us);
        }
        if self.waiting.is_empty() || !self.writing.is_empty() {
            return;
        }
        if self.pacer.holds_back() {
            assert!(self.pacer.turn_due(true).is_some_and(|due| due > now));
            outcome.held_us = Some(now_us);
            return;
        }
        self.writing = std::mem::take(&mut self.waiting);
        self.pacer.write_started(now);
        self.done_us = device.submit(now_us);
    }
}

fn run(disk: Disk, load: Load, seconds: u64) -> Outcome {
    let pacer = DiskPacer::new(Instant::now());
    let mut device = Device { disk, period: 0, used: 0 };
    let new_log =
        |_| Log { pacer: LogPacer::new(&pacer), waiting: vec![], writing: vec![], done_us: 0 };
    let mut logs: Vec<Log<'_>> = (0..load.logs).map(new_log).collect();
    // Each thread with files: its operation, until when it is blocked, and whether for its turn.
    let mut threads = vec![(FileOperation::Read, 0, false); load.readers];
    threads.extend(load.has_checkpoint.then_some((FileOperation::Write, 0, false)));
    let mut outcome = Outcome::default();
    for now_us in (0..seconds * SECOND).step_by(STEP_US as usize) {
        if matches!(disk, Disk::Frozen) && now_us % PERIOD_US >= 40_000 {
            continue;
        }
        logs.iter_mut().for_each(|log| log.turn(load, &mut device, now_us, &mut outcome));
        for (operation, until_us, has_turn) in threads.iter_mut().filter(|it| it.1 <= now_us) {
            if *has_turn {
                *until_us = device.submit(now_us);
                outcome.reads += u64::from(*operation == FileOperation::Read);
                outcome.file_writes += u64::from(*operation == FileOperation::Write);
            } else {
                let now = pacer.epoch + Duration::from_micros(now_us);
                *until_us = pacer.ns_at(pacer.reserve_file(*operation, 4096, now)) / 1000;
            }
            *has_turn = !*has_turn;
        }
    }
    outcome
}

#[test]
fn logs_stay_below_a_limit_instead_of_waiting_for_its_period() {
    for (per_s, logs, p99_ms) in [(500, 1, 5), (500, 2, 10), (3000, 1, 2), (3000, 8, 7)] {
        let outcome = run(Disk::Limited(per_s, u64::MAX), Load { logs, ..CLIENTS }, 60);
        let measured = outcome.p99_ms(1..60);
        assert!(measured <= p99_ms, "{per_s} per second, {logs} logs: {measured} ms");
    }
}

#[test]
fn checkpoints_and_reads_leave_the_logs_their_share_and_get_the_rest() {
    let load = Load { has_checkpoint: true, readers: 16, ..CLIENTS };
    let outcome = run(Disk::Limited(3000, u64::MAX), load, 20);
    assert!(outcome.p99_ms(2..20) <= 3, "{} ms", outcome.p99_ms(2..20));
    assert!(outcome.file_writes >= 20 * 3000 / 4, "{} writes", outcome.file_writes);
    assert!(outcome.reads >= 20 * 3000 / 25, "{} reads", outcome.reads);
}

#[test]
fn one_client_is_never_held_back() {
    let outcome = run(Disk::Limited(500, u64::MAX), Load { interval_us: None, ..CLIENTS }, 5);
    assert_eq!(outcome.held_us, None);
}

#[test]
fn only_a_limit_of_the_disk_holds_writes_back() {
    for disk in [Disk::Slow(OPERATION_US), Disk::Slow(15_000), Disk::Noisy, Disk::Frozen] {
        assert_eq!(run(disk, CLIENTS, 30).held_us, None);
    }
}

#[test]
fn pacing_ends_soon_after_the_limit() {
    let outcome = run(Disk::Limited(500, 5 * SECOND), CLIENTS, 40);
    assert!(outcome.held_us.is_some_and(|held_us| held_us < 30 * SECOND));
}

#[test]
fn stalls_below_the_limit_on_operations_show_one_on_the_bandwidth() {
    const PERIOD: Duration = Duration::from_micros(PERIOD_US);
    let disk = DiskPacer::new(Instant::now());
    let now = disk.epoch + PERIOD;
    disk.set_limit(3000, PERIOD, disk.epoch);
    let spacing = || {
        disk.reserve_log(now);
        let first = disk.reserve_file(FileOperation::Write, OPERATION_BYTES, now);
        (disk.reserve_file(FileOperation::Write, OPERATION_BYTES, now) - first).as_micros()
    };
    let stall = |operations| {
        let first = Totals { at: disk.epoch, operations: 0, written_bytes: 0 };
        disk.recognize(first, Totals { at: now, operations, written_bytes: 12_500_000 });
    };
    stall(300);
    assert_eq!(spacing(), 1111, "30 % of the operations");
    stall(200);
    assert_eq!(spacing(), 3495, "60 % of 125 MB/s");
}

#[test]
fn a_checkpoint_that_must_hurry_takes_what_the_disk_allows() {
    let load = Load { has_checkpoint: true, ..CLIENTS };
    let paced = run(Disk::Limited(500, u64::MAX), load, 10).file_writes;
    set_hurried(true);
    let hurried = run(Disk::Limited(500, u64::MAX), load, 10).file_writes;
    set_hurried(false);
    assert!(hurried > 3 * paced / 2, "{hurried} writes, and {paced} otherwise");
}
