//! Logs and a checkpoint on a model of a disk, in simulated time.

use super::*;

const STEP_US: u64 = 100;
const OPERATION_US: u64 = 300;
const PERIOD_US: u64 = 100_000;
const SECOND: u64 = 1_000_000;
const SECONDS: u64 = 10;
const SMALL_BYTES: usize = 4096;

fn limits(operations_per_s: u64) -> WriteLimits {
    let operations_per_s = Some(operations_per_s);
    WriteLimits { operations_per_s, bytes_per_s: Some(125_000_000), needs_flush: false }
}

#[derive(Clone, Copy)]
struct Load {
    logs: usize,
    /// A record arrives at each log this often. With `None`, it arrives once the last one is durable.
    interval_us: Option<u64>,
    /// The size of a checkpoint's writes, if one is being written.
    checkpoint_bytes: Option<usize>,
    is_hurried: bool,
}

const CLIENTS: Load =
    Load { logs: 1, interval_us: Some(200), checkpoint_bytes: None, is_hurried: false };

#[derive(Default)]
struct Outcome {
    /// For each record, how long it took to become durable.
    latencies_us: Vec<u64>,
    has_held_back: bool,
    file_writes: u64,
}

impl Outcome {
    fn p99_ms(&self) -> u64 {
        let mut latencies = self.latencies_us.clone();
        latencies.sort_unstable();
        latencies[latencies.len() * 99 / 100] / 1000
    }
}

struct Device {
    limits: WriteLimits,
    /// The period in which operations are being admitted, and how many it has had.
    period: u64,
    used: u64,
    used_bytes: u64,
}

impl Device {
    /// Returns when an operation that starts now completes.
    fn submit(&mut self, now_us: u64, bytes: usize) -> u64 {
        let per_s = self.limits.operations_per_s.unwrap_or(u64::MAX);
        let bytes_per_s = self.limits.bytes_per_s.unwrap_or(u64::MAX);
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
            outcome.latencies_us.extend(self.writing.drain(..).map(|at| now_us - at));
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
            outcome.has_held_back = true;
            return;
        }
        self.writing = std::mem::take(&mut self.waiting);
        self.pacer.write_started(now);
        self.done_us = device.submit(now_us, SMALL_BYTES);
        if device.limits.needs_flush {
            self.done_us = device.submit(now_us, 0);
        }
    }
}

fn run(limits: WriteLimits, load: Load) -> Outcome {
    let pacer = DiskPacer::new(Instant::now());
    // The limits can change.
    pacer.set_limits(WriteLimits { operations_per_s: Some(1), ..limits });
    pacer.set_limits(limits);
    let mut device = Device { limits, period: 0, used: 0, used_bytes: 0 };
    let new_log =
        |_| Log { pacer: LogPacer::new(&pacer), waiting: vec![], writing: vec![], done_us: 0 };
    let mut logs: Vec<Log<'_>> = (0..load.logs).map(new_log).collect();
    // Until when the checkpoint's thread is blocked, and whether for its turn.
    let mut blocked_us = 0;
    let mut has_turn = false;
    let mut outcome = Outcome::default();
    for now_us in (0..SECONDS * SECOND).step_by(STEP_US as usize) {
        let now = pacer.epoch + Duration::from_micros(now_us);
        if load.is_hurried {
            pacer.hurry(now);
        }
        logs.iter_mut().for_each(|log| log.turn(load, &mut device, now_us, &mut outcome));
        let Some(bytes) = load.checkpoint_bytes.filter(|_| blocked_us <= now_us) else { continue };
        if has_turn {
            blocked_us = device.submit(now_us, bytes);
            outcome.file_writes += 1;
        } else {
            blocked_us = pacer.ns_at(pacer.reserve_file(FileOperation::Write, bytes, now)) / 1000;
        }
        has_turn = !has_turn;
    }
    outcome
}

#[test]
fn logs_stay_below_a_limit_instead_of_waiting_for_its_period() {
    for (per_s, logs, p99_ms) in [(500, 1, 5), (500, 2, 10), (3000, 1, 2), (3000, 8, 7)] {
        let measured = run(limits(per_s), Load { logs, ..CLIENTS }).p99_ms();
        assert!(measured <= p99_ms, "{per_s} per second, {logs} logs: {measured} ms");
    }
}

#[test]
fn flushes_count_as_operations() {
    let outcome = run(WriteLimits { needs_flush: true, ..limits(500) }, CLIENTS);
    assert!(outcome.p99_ms() <= 8, "{} ms", outcome.p99_ms());
}

#[test]
fn one_client_is_never_held_back() {
    assert!(!run(limits(500), Load { interval_us: None, ..CLIENTS }).has_held_back);
}

#[test]
fn only_a_limit_on_operations_holds_logs_back() {
    assert!(!run(WriteLimits::default(), CLIENTS).has_held_back);
    assert!(!run(WriteLimits { operations_per_s: None, ..limits(1) }, CLIENTS).has_held_back);
}

#[test]
fn checkpoints_get_their_share_of_either_limit_without_stalling_the_logs() {
    for (per_s, is_hurried, megabytes_per_s, p99_ms) in
        [(3000, false, 70, 2), (3000, true, 88, 3), (500, false, 35, 5), (500, true, 60, 8)]
    {
        let load = Load { checkpoint_bytes: Some(OPERATION_BYTES), is_hurried, ..CLIENTS };
        let outcome = run(limits(per_s), load);
        let case = format!("{per_s} per second, hurried: {is_hurried}");
        assert!(outcome.p99_ms() <= p99_ms, "{case}: {} ms", outcome.p99_ms());
        let written = outcome.file_writes * OPERATION_BYTES as u64 / SECONDS / 1_000_000;
        assert!(written >= megabytes_per_s, "{case}: {written} MB/s");
    }
}
