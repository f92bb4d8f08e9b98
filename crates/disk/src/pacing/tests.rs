//! Logs and a checkpoint on a model of a volume, in simulated time.

use super::*;

const STEP_US: u64 = 100;
const OPERATION_US: u64 = 200;
const PERIOD_US: u64 = 100_000;
const SECOND: u64 = 1_000_000;
const SECONDS: u64 = 20;
const FILE_BYTES: u64 = 256 << 10;
const VOLUME_BYTES_PER_S: u64 = 125_000_000;

/// How a volume delays the operations beyond its rate.
#[derive(Clone, Copy, Debug)]
enum Limit {
    /// Each period admits its share of the rate and of the bandwidth, as in a cgroup.
    Periodic,
    /// A token bucket that starts with `credits`. An operation that finds it empty waits for a
    /// multiple of `refill_us`.
    Bucket { credits: u64, refill_us: u64 },
}

const SMOOTH: Limit = Limit::Bucket { credits: 1, refill_us: 10 };
const BURSTING: Limit = Limit::Bucket { credits: 5000, refill_us: PERIOD_US };

struct Volume {
    limit: Limit,
    iops: u64,
    /// When the latest operation was admitted.
    admitted_us: u64,
    /// The operations of the current period, or the tokens taken from the bucket or lost by its
    /// overflow.
    used: u64,
    used_bytes: u64,
    /// The operations that were submitted in each second.
    submitted: [u64; SECONDS as usize],
}

impl Volume {
    fn new(limit: Limit, iops: u64) -> Volume {
        Volume { limit, iops, admitted_us: 0, used: 0, used_bytes: 0, submitted: [0; _] }
    }

    /// Returns when an operation that starts now completes.
    fn submit(&mut self, now_us: u64, bytes: u64) -> u64 {
        self.submitted[(now_us / SECOND) as usize] += 1;
        let mut at_us = now_us.max(self.admitted_us);
        match self.limit {
            Limit::Periodic => {
                let periods = SECOND / PERIOD_US;
                let next_us = (self.admitted_us + 1).next_multiple_of(PERIOD_US);
                let is_used_up = self.used >= self.iops / periods
                    || self.used_bytes >= VOLUME_BYTES_PER_S / periods;
                if is_used_up || at_us >= next_us {
                    at_us = at_us.max(next_us);
                    self.used = 0;
                    self.used_bytes = 0;
                }
            }
            Limit::Bucket { credits, refill_us } => {
                self.used = self.used.max(at_us * self.iops / SECOND);
                while self.used >= credits + at_us * self.iops / SECOND {
                    at_us += refill_us;
                }
            }
        }
        self.used += 1;
        self.used_bytes += bytes;
        self.admitted_us = at_us;
        at_us + OPERATION_US
    }

    /// Like [`Volume::submit`], but counts as a volume does.
    fn run(&mut self, now_us: u64, operation: Operation) -> u64 {
        let (mut bytes, empty_operations) = match operation {
            Operation::Read(bytes) | Operation::Write(bytes) => (bytes, 0),
            Operation::DurableWrite(bytes) => (bytes, 1),
            Operation::Sync => (0, 3),
            Operation::Free => (0, 1),
        };
        let mut done_us = now_us;
        while bytes > 0 {
            done_us = self.submit(now_us, bytes.min(FILE_BYTES));
            bytes = bytes.saturating_sub(FILE_BYTES);
        }
        for _ in 0..empty_operations {
            done_us = self.submit(now_us, 0);
        }
        done_us
    }
}

#[derive(Clone, Copy, Debug)]
struct Load {
    logs: usize,
    /// A record arrives at each log this often.
    interval_us: u64,
    record_bytes: u64,
    /// Whether a checkpoint is written as fast as possible, and each log's next segment is behind.
    has_files: bool,
}

/// About that of 20,000 Kubernetes nodes.
const CLIENTS: Load = Load { logs: 1, interval_us: 400, record_bytes: 600, has_files: false };

#[derive(Default)]
struct Outcome {
    /// For each record, how long it took to become durable.
    latencies_us: Vec<u64>,
    has_held_back: bool,
    checkpoint_bytes: u64,
    job_steps: u64,
}

impl Outcome {
    fn p99_us(&mut self) -> u64 {
        let rank = self.latencies_us.len() * 99 / 100;
        *self.latencies_us.select_nth_unstable(rank).1
    }
}

struct Log<'a> {
    pacer: LogPacer<'a>,
    epoch: Instant,
    /// When the records arrived that wait for a write, and those in the current one.
    waiting: Vec<u64>,
    writing: Vec<u64>,
    write_done_us: u64,
    step_done_us: u64,
}

impl Log<'_> {
    fn turn(&mut self, load: Load, volume: &mut Volume, now_us: u64, outcome: &mut Outcome) {
        let now = self.epoch + Duration::from_micros(now_us);
        self.pacer.advance(now);
        if !self.writing.is_empty() && now_us >= self.write_done_us {
            self.pacer.write_finished(now);
            outcome.latencies_us.extend(self.writing.drain(..).map(|at| now_us - at));
        }
        if load.has_files && now_us >= self.step_done_us && !self.pacer.holds_back_jobs(true) {
            self.pacer.job_step_started(now);
            self.step_done_us = volume.run(now_us, Operation::DurableWrite(FILE_BYTES));
            outcome.job_steps += 1;
        }
        if now_us.is_multiple_of(load.interval_us) {
            self.waiting.push(now_us);
        }
        if self.waiting.is_empty() || !self.writing.is_empty() {
            return;
        }
        if self.pacer.holds_back() {
            assert!(self.pacer.turn_due(true).is_some());
            outcome.has_held_back = true;
            return;
        }
        let records = self.waiting.len().min((FILE_BYTES / load.record_bytes) as usize);
        self.writing.extend(self.waiting.drain(..records));
        let bytes = records as u64 * load.record_bytes;
        self.pacer.write_started(bytes, now);
        self.write_done_us = volume.run(now_us, Operation::DurableWrite(bytes));
    }
}

/// What a checkpoint repeats.
const CHECKPOINT: [Operation; 6] = [
    Operation::Write(FILE_BYTES),
    Operation::Write(FILE_BYTES),
    Operation::Write(FILE_BYTES),
    Operation::Write(FILE_BYTES),
    Operation::Sync,
    Operation::Read(2 * FILE_BYTES),
];

fn run(volume: &mut Volume, is_stated: bool, load: Load) -> Outcome {
    let epoch = Instant::now();
    let pacer = DiskPacer::new(volume.iops, epoch);
    let new_log = |_| Log {
        pacer: LogPacer::new(is_stated.then_some(&pacer)),
        epoch,
        waiting: Vec::new(),
        writing: Vec::new(),
        write_done_us: 0,
        step_done_us: 0,
    };
    let mut logs: Vec<Log<'_>> = (0..load.logs).map(new_log).collect();
    // The checkpoint's thread is blocked until then, for the slot of an operation or for its result.
    let mut blocked_us = 0;
    let mut waiting = None;
    let mut operations = CHECKPOINT.into_iter().cycle();
    let mut outcome = Outcome::default();
    for now_us in (0..SECONDS * SECOND).step_by(STEP_US as usize) {
        logs.iter_mut().for_each(|log| log.turn(load, volume, now_us, &mut outcome));
        if !load.has_files || now_us < blocked_us {
            continue;
        }
        if let Some(operation) = waiting.take() {
            blocked_us = volume.run(now_us, operation);
            if let Operation::Write(bytes) = operation {
                outcome.checkpoint_bytes += bytes;
            }
        } else {
            let operation = operations.next().expect("it repeats");
            let slot = pacer.take_for_file(operation, epoch + Duration::from_micros(now_us));
            blocked_us = (slot.start - epoch).as_micros() as u64;
            waiting = Some(operation);
        }
    }
    outcome
}

#[test]
fn the_tail_is_flat_with_every_kind_of_limit() {
    for (iops, logs) in [(500, 1), (500, 2), (3000, 2), (3000, 8)] {
        for limit in [Limit::Periodic, SMOOTH, BURSTING] {
            for has_files in [false, true] {
                let load = Load { logs, has_files, ..CLIENTS };
                let p99_us = run(&mut Volume::new(limit, iops), true, load).p99_us();
                assert!(p99_us <= 25_000, "{limit:?}, {iops} IOPS, {load:?}: {p99_us} µs");
            }
        }
    }
}

#[test]
fn a_limit_that_is_not_stated_stalls_the_log() {
    for limit in [Limit::Periodic, BURSTING] {
        let mut outcome = run(&mut Volume::new(limit, 500), false, CLIENTS);
        assert!(!outcome.has_held_back && outcome.p99_us() > 50_000, "{limit:?}");
    }
}

#[test]
fn logs_and_files_together_stay_below_the_limit_in_every_second() {
    for iops in [100, 500, 3000] {
        for logs in [1, 4] {
            for interval_us in [400, 7000, 30_000] {
                for (record_bytes, has_files) in [(600, false), (600, true), (FILE_BYTES, true)] {
                    let load = Load { logs, interval_us, record_bytes, has_files };
                    let mut volume = Volume::new(SMOOTH, iops);
                    run(&mut volume, true, load);
                    let most = volume.submitted.into_iter().max();
                    assert!(most < Some(iops), "{iops} IOPS, {load:?}: {most:?}");
                }
            }
        }
    }
}

#[test]
fn busy_logs_leave_a_third_to_the_files() {
    for (iops, megabytes_per_s) in [(500, 15), (3000, 55)] {
        let load = Load { has_files: true, ..CLIENTS };
        let outcome = run(&mut Volume::new(Limit::Periodic, iops), true, load);
        let filled_bytes = outcome.job_steps * FILE_BYTES;
        assert!(filled_bytes.min(outcome.checkpoint_bytes) / SECONDS >= 5_000_000, "{iops} IOPS");
        let written = (filled_bytes + outcome.checkpoint_bytes) / SECONDS / 1_000_000;
        assert!(written >= megabytes_per_s, "{iops} IOPS: {written} MB/s");
    }
}

#[test]
fn a_log_below_the_limit_is_never_held_back() {
    let load = Load { interval_us: 1000, ..CLIENTS };
    let mut outcome = run(&mut Volume::new(Limit::Periodic, 3000), true, load);
    assert_eq!(outcome.p99_us(), OPERATION_US);
}

#[test]
fn the_steps_of_a_job_have_pauses_unless_its_segment_is_behind() {
    let mut pacer = LogPacer::new(None);
    let now = Instant::now();
    pacer.job_step_started(now);
    pacer.advance(now + JOB_PAUSE / 2);
    assert!(pacer.holds_back_jobs(false) && !pacer.holds_back_jobs(true) && !pacer.holds_back());
    assert_eq!(pacer.turn_due(false), Some(now + JOB_PAUSE));
    pacer.advance(now + JOB_PAUSE);
    assert!(pacer.is_idle());
}
