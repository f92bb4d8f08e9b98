//! Logs and a checkpoint on a model of a disk, in simulated time.

use super::*;

const STEP_US: u64 = 100;
const OPERATION_US: u64 = 300;
const PERIOD_US: u64 = 100_000;
const SECOND: u64 = 1_000_000;
const SECONDS: u64 = 100;
const SMALL_BYTES: u64 = 4096;
const FILE_BYTES: u64 = 256 << 10;
const BYTES_PER_S: u64 = 125_000_000;

/// How a disk delays writes. Rates are in operations per second.
#[derive(Clone, Copy, Debug)]
enum Limit {
    None,
    /// Each period admits its share of the rate and of the bandwidth, as in a cgroup.
    Periodic {
        per_s: u64,
        period_us: u64,
    },
    /// A token bucket that starts with `credits`. A write that finds it empty waits for a multiple of
    /// `refill_us`.
    Bucket {
        per_s: u64,
        credits: u64,
        refill_us: u64,
    },
    /// As `Periodic`, but only during the first second.
    Brief {
        per_s: u64,
    },
    /// The disk stalls at the start of each period, whatever is written.
    Noise {
        period_us: u64,
        stall_us: u64,
    },
}

impl Limit {
    /// The time for two series of stalls, and the trial between them.
    fn warmup_us(self) -> u64 {
        match self {
            Limit::Periodic { period_us, .. } => 2 * SECOND + 6 * period_us,
            _ => 2 * SECOND,
        }
    }
}

fn cgroup(per_s: u64) -> Limit {
    Limit::Periodic { per_s, period_us: PERIOD_US }
}

#[derive(Clone, Copy)]
struct Load {
    logs: usize,
    /// A record arrives at each log this often. With `None`, it arrives once the last one is durable.
    interval_us: Option<u64>,
    /// Whether a checkpoint is written during every second period of five seconds.
    has_checkpoints: bool,
}

const CLIENTS: Load = Load { logs: 1, interval_us: Some(200), has_checkpoints: false };

#[derive(Default)]
struct Outcome {
    /// For each record, how long it took to become durable.
    latencies_us: Vec<u64>,
    has_held_back: bool,
    file_writes: u64,
}

impl Outcome {
    fn percentile_us(&mut self, percent: usize) -> u64 {
        let rank = self.latencies_us.len() * percent / 100;
        *self.latencies_us.select_nth_unstable(rank).1
    }
}

struct Device {
    limit: Limit,
    /// When the latest write was admitted.
    admitted_us: u64,
    /// The writes of the current period, or the tokens taken from the bucket or lost by its overflow.
    used: u64,
    used_bytes: u64,
}

impl Device {
    /// Returns when a write that starts now completes.
    fn submit(&mut self, now_us: u64, bytes: u64) -> u64 {
        let mut at_us = now_us.max(self.admitted_us);
        let limit = match self.limit {
            Limit::Brief { per_s } if now_us < SECOND => cgroup(per_s),
            limit => limit,
        };
        match limit {
            Limit::None | Limit::Brief { .. } => {}
            Limit::Periodic { per_s, period_us } => {
                let periods = SECOND / period_us;
                let next_us = (self.admitted_us + 1).next_multiple_of(period_us);
                let is_used_up =
                    self.used >= per_s / periods || self.used_bytes >= BYTES_PER_S / periods;
                if is_used_up || at_us >= next_us {
                    at_us = at_us.max(next_us);
                    self.used = 0;
                    self.used_bytes = 0;
                }
            }
            Limit::Bucket { per_s, credits, refill_us } => {
                self.used = self.used.max(at_us * per_s / SECOND);
                while self.used >= credits + at_us * per_s / SECOND {
                    at_us += refill_us;
                }
            }
            Limit::Noise { period_us, stall_us } => {
                at_us += stall_us.saturating_sub(at_us % period_us)
            }
        }
        self.used += 1;
        self.used_bytes += bytes;
        self.admitted_us = at_us;
        at_us + OPERATION_US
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
    }
}

fn run(limit: Limit, load: Load) -> Outcome {
    let pacer = DiskPacer::new(Instant::now());
    let mut device = Device { limit, admitted_us: 0, used: 0, used_bytes: 0 };
    let new_log =
        |_| Log { pacer: LogPacer::new(&pacer), waiting: vec![], writing: vec![], done_us: 0 };
    let mut logs: Vec<Log<'_>> = (0..load.logs).map(new_log).collect();
    // Until when the checkpoint's thread is blocked, and whether for its slot.
    let mut blocked_us = 0;
    let mut has_slot = false;
    let mut outcome = Outcome::default();
    for now_us in (0..SECONDS * SECOND).step_by(STEP_US as usize) {
        let now = pacer.epoch + Duration::from_micros(now_us);
        if now_us == limit.warmup_us() {
            // The first stalls cannot be avoided.
            outcome.latencies_us.clear();
        }
        logs.iter_mut().for_each(|log| log.turn(load, &mut device, now_us, &mut outcome));
        if !load.has_checkpoints || now_us % (10 * SECOND) < 5 * SECOND || now_us < blocked_us {
            continue;
        }
        if has_slot {
            blocked_us = device.submit(now_us, FILE_BYTES);
            outcome.file_writes += 1;
        } else if let Some(slot) = pacer.reserve_file(now) {
            blocked_us = pacer.ns_at(slot) / 1000;
        }
        has_slot = !has_slot;
    }
    outcome
}

#[test]
fn the_tail_is_flat_with_every_kind_of_limit() {
    for (per_s, logs) in [(500, 1), (500, 2), (3000, 2), (3000, 8)] {
        let smooth = Limit::Bucket { per_s, credits: 1, refill_us: STEP_US };
        let bursting = Limit::Bucket { per_s, credits: 30_000, refill_us: PERIOD_US };
        for limit in [cgroup(per_s), smooth, bursting] {
            let p99_us = run(limit, Load { logs, ..CLIENTS }).percentile_us(99);
            assert!(p99_us <= 25_000, "{limit:?}, {logs} logs: {p99_us} µs");
        }
    }
}

#[test]
fn a_limit_is_found_however_far_apart_its_stalls_are() {
    // The log exceeds the first by a tenth. The second admits a second's writes at a time.
    let slightly = Limit::Bucket { per_s: 3000, credits: 3000, refill_us: PERIOD_US };
    let seldom = Limit::Periodic { per_s: 500, period_us: SECOND };
    for limit in [slightly, seldom] {
        let p99_us = run(limit, CLIENTS).percentile_us(99);
        assert!(p99_us <= 25_000, "{limit:?}: {p99_us} µs");
    }
}

#[test]
fn checkpoints_get_their_slots_without_stalling_the_logs() {
    for (per_s, megabytes_per_s) in [(3000, 70), (500, 30)] {
        let mut outcome = run(cgroup(per_s), Load { logs: 2, has_checkpoints: true, ..CLIENTS });
        let p99_us = outcome.percentile_us(99);
        assert!(p99_us <= 25_000, "{per_s} per second: {p99_us} µs");
        let written = outcome.file_writes * FILE_BYTES / (SECONDS / 2) / 1_000_000;
        assert!(written >= megabytes_per_s, "{per_s} per second: {written} MB/s");
    }
}

#[test]
fn one_client_is_never_held_back() {
    assert!(!run(cgroup(500), Load { interval_us: None, ..CLIENTS }).has_held_back);
}

#[test]
fn a_disk_that_is_fast_or_slow_or_stalls_now_and_then_holds_nothing_back() {
    let slow = Limit::Bucket { per_s: 80, credits: 1, refill_us: STEP_US };
    let busy_cpu = Limit::Noise { period_us: 50_000, stall_us: 15_000 };
    for limit in [Limit::None, slow, busy_cpu, Limit::Noise { period_us: SECOND, stall_us: 40_000 }]
    {
        assert!(!run(limit, CLIENTS).has_held_back, "{limit:?}");
    }
}

#[test]
fn stalls_with_another_cause_cost_about_a_millisecond() {
    let noises = [(100_000, 25_000), (80_000, 25_000), (230_000, 40_000), (SECOND, 300_000)];
    for (period_us, stall_us) in noises {
        for logs in [1, 8] {
            let limit = Limit::Noise { period_us, stall_us };
            let median_us = run(limit, Load { logs, ..CLIENTS }).percentile_us(50);
            assert!(median_us <= OPERATION_US + 1200, "{limit:?}, {logs} logs: {median_us} µs");
        }
    }
}

#[test]
fn a_brief_limit_is_soon_forgotten() {
    let mut outcome = run(Limit::Brief { per_s: 120 }, CLIENTS);
    assert!(outcome.has_held_back);
    assert!(outcome.percentile_us(99) <= 2 * OPERATION_US);
}
