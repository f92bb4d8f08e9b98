//! Logs, a checkpoint and reads on a model of a disk, in simulated time.

use std::ops::Range;

use super::*;

const STEP_US: u64 = 100;
const OPERATION_US: u64 = 300;
const PERIOD_US: u64 = 100_000;
const SECOND: u64 = 1_000_000;
const SMALL_BYTES: usize = 4096;

#[derive(Clone, Copy)]
enum Disk {
    /// Allows this many operations per second, in periods, until the given time.
    Limited(u64, u64),
    /// Allows this many operations and bytes per second, in periods.
    Volume(u64, u64),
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
    /// The size of a checkpoint's writes, if one is being written.
    checkpoint_bytes: Option<usize>,
    is_hurried: bool,
    readers: usize,
}

const CLIENTS: Load =
    Load { logs: 1, interval_us: Some(200), checkpoint_bytes: None, is_hurried: false, readers: 0 };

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
    used_bytes: u64,
}

impl Device {
    /// Returns when an operation completes that has to fit in a period's limits.
    fn admit(&mut self, now_us: u64, bytes: usize, per_s: u64, bytes_per_s: u64) -> u64 {
        let periods_per_s = SECOND / PERIOD_US;
        let is_used_up =
            self.used >= per_s / periods_per_s || self.used_bytes >= bytes_per_s / periods_per_s;
        let period = (now_us / PERIOD_US).max(self.period + u64::from(is_used_up));
        if period > self.period {
            self.period = period;
            self.used = 0;
            self.used_bytes = 0;
        }
        self.used += 1;
        self.used_bytes += bytes as u64;
        now_us.max(self.period * PERIOD_US) + OPERATION_US
    }

    /// Returns when an operation that starts now completes.
    fn submit(&mut self, now_us: u64, bytes: usize) -> u64 {
        match self.disk {
            Disk::Limited(per_s, until_us) if now_us < until_us => {
                self.admit(now_us, bytes, per_s, u64::MAX)
            }
            Disk::Volume(per_s, bytes_per_s) => self.admit(now_us, bytes, per_s, bytes_per_s),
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
        self.pacer.add_written(SMALL_BYTES as u64);
        self.done_us = device.submit(now_us, SMALL_BYTES);
    }
}

fn run(disk: Disk, load: Load, seconds: u64) -> Outcome {
    let pacer = DiskPacer::new(Instant::now());
    let mut device = Device { disk, period: 0, used: 0, used_bytes: 0 };
    let new_log =
        |_| Log { pacer: LogPacer::new(&pacer), waiting: vec![], writing: vec![], done_us: 0 };
    let mut logs: Vec<Log<'_>> = (0..load.logs).map(new_log).collect();
    // Each thread with files: its operation, until when it is blocked, and whether for its turn.
    let mut threads = vec![(FileOperation::Read, 0, false); load.readers];
    threads.extend(load.checkpoint_bytes.map(|_| (FileOperation::Write, 0, false)));
    let mut outcome = Outcome::default();
    for now_us in (0..seconds * SECOND).step_by(STEP_US as usize) {
        if matches!(disk, Disk::Frozen) && now_us % PERIOD_US >= 40_000 {
            continue;
        }
        let now = pacer.epoch + Duration::from_micros(now_us);
        if load.is_hurried {
            pacer.hurry(now);
        }
        logs.iter_mut().for_each(|log| log.turn(load, &mut device, now_us, &mut outcome));
        for (operation, until_us, has_turn) in threads.iter_mut().filter(|it| it.1 <= now_us) {
            let written_bytes =
                load.checkpoint_bytes.filter(|_| *operation == FileOperation::Write);
            let bytes = written_bytes.unwrap_or(SMALL_BYTES);
            if *has_turn {
                *until_us = device.submit(now_us, bytes);
                outcome.reads += u64::from(*operation == FileOperation::Read);
                outcome.file_writes += u64::from(*operation == FileOperation::Write);
            } else {
                *until_us = pacer.ns_at(pacer.reserve_file(*operation, bytes, now)) / 1000;
            }
            *has_turn = !*has_turn;
        }
    }
    outcome
}

#[test]
fn logs_stay_below_a_limit_instead_of_waiting_for_its_period() {
    for (per_s, logs, p99_ms) in [(500, 1, 5), (500, 2, 10), (3000, 1, 2), (3000, 8, 7)] {
        let outcome = run(Disk::Limited(per_s, u64::MAX), Load { logs, ..CLIENTS }, 80);
        let measured = outcome.p99_ms(1..80);
        assert!(measured <= p99_ms, "{per_s} per second, {logs} logs: {measured} ms");
    }
}

#[test]
fn checkpoints_and_reads_leave_the_logs_their_share_and_get_the_rest() {
    let load = Load { checkpoint_bytes: Some(SMALL_BYTES), readers: 16, ..CLIENTS };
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
    let outcome = run(Disk::Limited(500, 5 * SECOND), CLIENTS, 80);
    assert!(outcome.held_us.is_some_and(|held_us| held_us < 70 * SECOND));
}

#[test]
fn checkpoints_get_their_share_of_either_limit_without_stalling_the_logs() {
    const BYTES_PER_S: u64 = 125_000_000;
    for (per_s, is_hurried, megabytes_per_s, p99_ms) in
        [(3000, false, 70, 2), (3000, true, 88, 3), (500, false, 35, 5), (500, true, 60, 8)]
    {
        let load = Load { checkpoint_bytes: Some(OPERATION_BYTES), is_hurried, ..CLIENTS };
        let outcome = run(Disk::Volume(per_s, BYTES_PER_S), load, 30);
        let case = format!("{per_s} per second, hurried: {is_hurried}");
        assert!(outcome.p99_ms(3..30) <= p99_ms, "{case}: {} ms", outcome.p99_ms(3..30));
        let written = outcome.file_writes * OPERATION_BYTES as u64 / 30_000_000;
        assert!(written >= megabytes_per_s, "{case}: {written} MB/s");
    }
}

#[test]
fn stalls_at_the_bandwidth_do_not_lower_the_limit_on_operations() {
    const PERIOD: Duration = Duration::from_micros(PERIOD_US);
    let disk = DiskPacer::new(Instant::now());
    let stall = |operations_per_s, bytes_per_s| {
        disk.set_limit(Rates { operations_per_s, bytes_per_s }, PERIOD, disk.epoch);
        (disk.interval().as_micros(), disk.bandwidth.load(Relaxed))
    };
    assert_eq!(stall(2500, 10_000_000), (400, 0));
    assert_eq!(stall(800, 125_000_000), (400, 125_000_000));
    assert_eq!(stall(500, 60_000_000), (2000, 0), "the bandwidth does not explain these");
}
