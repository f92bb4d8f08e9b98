//! Keeps a member below the limit of a disk that allows only so many operations per second.
//!
//! A cgroup, like some cloud volumes, lets a period's operations through at full speed, and then
//! stalls all I/O until the period ends. Unpaced, most writes wait for most of a period. So once a
//! log has seen such stalls, the limit is divided:
//!
//! ```text
//!                         usually  while a checkpoint must hurry
//! logs                    55 %     30 %   they wait between writes, so their groups are larger
//! other writes and syncs  30 %     50 %   of checkpoints, and to create and remove segments
//! reads                   what these two leave of 90 %
//! ```
//!
//! Stalls during large writes show a limit on the bandwidth instead. Other writes then get 60 % of
//! that, or 75 % in a hurry, and the logs do not wait for it.
//!
//! Nothing waits on any other disk, however slow it is, and a single client never waits. Files wait
//! only while a log is being written. After a while the pace rises until the stalls return, because
//! the limit may have been lifted.

use std::collections::VecDeque;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Fractions of a disk's limits.
struct Shares {
    log_operations: f64,
    file_writes: f64,
    file_bandwidth: f64,
}

const USUAL: Shares = Shares { log_operations: 0.55, file_writes: 0.3, file_bandwidth: 0.6 };
const HURRIED: Shares = Shares { log_operations: 0.3, file_writes: 0.5, file_bandwidth: 0.75 };
const TOTAL_SHARE: f64 = 0.9;

/// A hurry lasts this long, unless it is renewed.
const HURRY_KEPT: Duration = Duration::from_millis(250);

/// Volumes count a larger request as several operations.
const OPERATION_BYTES: usize = 256 << 10;

/// A lower limit is taken as this one.
const OPERATIONS_PER_S_MIN: u64 = 200;

/// Stalls at a lower bandwidth have another cause.
const BYTES_PER_S_MIN: u64 = 32 << 20;

/// A write that takes this long has stalled.
const STALL: Duration = Duration::from_millis(10);

/// This many stalls in a row show a limit, if their periods differ by at most the given fraction.
/// Random ones hardly ever do. Two are enough to recognize the period of a known limit.
const STALLS_MIN: u32 = 5;
const PERIOD_TOLERANCE: f64 = 0.1;
const PERIOD_MAX: Duration = Duration::from_millis(1100);

/// The writes between two stalls that tell a limited disk from a slow one.
const QUICK_WRITES_MIN: u32 = 2;

/// For how long after its last stalls a limit is kept. The pace then doubles in each of the next
/// intervals, and is unlimited after the last. That is slow enough for the first stalls to be short.
const LIMIT_KEPT: Duration = Duration::from_secs(60);
const DOUBLING_INTERVAL: Duration = Duration::from_secs(2);
const DOUBLINGS: f64 = 3.0;

/// Files do not wait if no log has been written for this long.
const LOG_IDLE: Duration = Duration::from_secs(1);

/// A log has a single client if no record has queued behind any of this many writes.
const LONE_WRITES: u32 = 16;

/// The disk of the data directory, and that of the logs if it is another one.
static DATA_DISK: LazyLock<DiskPacer> = LazyLock::new(|| DiskPacer::new(Instant::now()));
static LOG_DISK: LazyLock<DiskPacer> = LazyLock::new(|| DiskPacer::new(Instant::now()));

/// Gives files the larger shares for a moment. Clients would otherwise be throttled for a checkpoint
/// that has fallen behind.
pub(crate) fn hurry_files() {
    DATA_DISK.hurry(Instant::now());
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileOperation {
    Read,
    Write,
    Sync,
}

/// Blocks until the data directory's disk has room for an operation on `bytes`.
pub(crate) fn wait_for_turn(operation: FileOperation, bytes: usize) {
    let now = Instant::now();
    let wait = DATA_DISK.reserve_file(operation, bytes, now) - now;
    if !wait.is_zero() {
        std::thread::sleep(wait);
    }
}

/// The limit of one disk, shared by all threads. Times are in nanoseconds since `epoch`.
#[derive(Debug)]
pub struct DiskPacer {
    epoch: Instant,
    operations: AtomicU64,
    written_bytes: AtomicU64,
    /// The limit on those per second, or 0 if none was found.
    bandwidth: AtomicU64,
    /// The time per operation at the limit, or 0 if none was ever found.
    interval_ns: AtomicU64,
    /// The period of the stalls, or 0 if no limit was ever found, and when they were last seen.
    period_ns: AtomicU64,
    stalled_ns: AtomicU64,
    /// Until when a checkpoint is in a hurry.
    hurried_ns: AtomicU64,
    /// Until when each share is used up.
    log_ns: AtomicU64,
    write_ns: AtomicU64,
    total_ns: AtomicU64,
}

impl DiskPacer {
    fn new(epoch: Instant) -> DiskPacer {
        DiskPacer {
            epoch,
            operations: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
            bandwidth: AtomicU64::new(0),
            interval_ns: AtomicU64::new(0),
            period_ns: AtomicU64::new(0),
            stalled_ns: AtomicU64::new(0),
            hurried_ns: AtomicU64::new(0),
            log_ns: AtomicU64::new(0),
            write_ns: AtomicU64::new(0),
            total_ns: AtomicU64::new(0),
        }
    }

    /// The pacer of the disk that has `wal_dir`.
    pub fn of_logs(data_dir: &Path, wal_dir: &Path) -> &'static DiskPacer {
        let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
        if device(data_dir) == device(wal_dir) { &DATA_DISK } else { &LOG_DISK }
    }

    fn ns_at(&self, at: Instant) -> u64 {
        (at - self.epoch).as_nanos() as u64
    }

    fn time_at(&self, ns: &AtomicU64) -> Instant {
        self.epoch + Duration::from_nanos(ns.load(Relaxed))
    }

    /// The factor by which the pace exceeds the limits, or `None` if the disk is not being paced.
    fn speedup(&self, now: Instant) -> Option<f64> {
        if self.period_ns.load(Relaxed) == 0 {
            return None;
        }
        let probing = (now - self.time_at(&self.stalled_ns)).saturating_sub(LIMIT_KEPT);
        let doublings = probing.div_duration_f64(DOUBLING_INTERVAL);
        (doublings < DOUBLINGS).then(|| doublings.exp2())
    }

    /// The time per operation at the limit. Zero if operations are not limited.
    fn interval(&self) -> Duration {
        Duration::from_nanos(self.interval_ns.load(Relaxed))
    }

    fn hurry(&self, now: Instant) {
        self.hurried_ns.store(self.ns_at(now + HURRY_KEPT), Relaxed);
    }

    fn shares(&self, now: Instant) -> Shares {
        if now < self.time_at(&self.hurried_ns) { HURRIED } else { USUAL }
    }

    /// Uses a share for `length`, from now or from when it is free. Returns the start.
    fn take(&self, until_ns: &AtomicU64, length: Duration, now: Instant) -> Instant {
        let now_ns = self.ns_at(now);
        let extend = |ns: u64| Some(ns.max(now_ns) + length.as_nanos() as u64);
        let before_ns = until_ns.fetch_update(Relaxed, Relaxed, extend).expect("it always updates");
        self.epoch + Duration::from_nanos(before_ns.max(now_ns))
    }

    /// Returns when an operation on a file may start.
    fn reserve_file(&self, operation: FileOperation, bytes: usize, now: Instant) -> Instant {
        let operations = match operation {
            FileOperation::Read | FileOperation::Write => {
                bytes.div_ceil(OPERATION_BYTES).max(1) as u32
            }
            // It writes the journal, commits that, and flushes the disk's cache.
            FileOperation::Sync => 3,
        };
        self.operations.fetch_add(operations.into(), Relaxed);
        if operation == FileOperation::Write {
            self.written_bytes.fetch_add(bytes as u64, Relaxed);
        }
        let has_active_log = now < self.time_at(&self.log_ns) + LOG_IDLE;
        let Some(speedup) = self.speedup(now).filter(|_| has_active_log) else { return now };
        let length = self.interval().div_f64(speedup) * operations;
        let start = self.take(&self.total_ns, length.div_f64(TOTAL_SHARE), now);
        if operation == FileOperation::Read {
            return start;
        }
        let shares = self.shares(now);
        let transfer_ns = (bytes as u64 * 1_000_000_000).checked_div(self.bandwidth.load(Relaxed));
        let transfer = Duration::from_nanos(transfer_ns.unwrap_or(0)).div_f64(speedup);
        let of_shares =
            length.div_f64(shares.file_writes).max(transfer.div_f64(shares.file_bandwidth));
        // A checkpoint has one write in flight, and would starve in a queue with all reads.
        self.take(&self.write_ns, of_shares, now)
    }

    /// Accounts for a log's write that has just started. Returns when its next one may, or `None`
    /// if that need not wait.
    fn reserve_log(&self, now: Instant) -> Option<Instant> {
        let speedup = self.speedup(now)?;
        let length = self.interval().div_f64(speedup);
        self.take(&self.total_ns, length.div_f64(TOTAL_SHARE), now);
        let of_share = length.div_f64(self.shares(now).log_operations);
        let start = self.take(&self.log_ns, of_share, now);
        (!length.is_zero()).then_some(start + of_share)
    }

    fn totals(&self, at: Instant) -> Totals {
        Totals {
            at,
            operations: self.operations.load(Relaxed),
            written_bytes: self.written_bytes.load(Relaxed),
        }
    }

    /// Returns to the known limits, if the time between the ends of two stalls is their period.
    fn recognize(&self, first: Totals, second: Totals) {
        let period = second.at - first.at;
        if !is_same_period(Duration::from_nanos(self.period_ns.load(Relaxed)), period) {
            return;
        }
        self.stalled_ns.store(self.ns_at(second.at), Relaxed);
        let rates = Rates::between(first, second);
        if self.is_bandwidth_bound(rates) {
            self.bandwidth.fetch_max(rates.bytes_per_s, Relaxed);
        }
    }

    /// Whether stalls at these rates come from a limit on the bandwidth. The rate of operations
    /// then says nothing about their own limit, and pacing by it would starve the checkpoints.
    fn is_bandwidth_bound(&self, rates: Rates) -> bool {
        let used_operations = self.interval().as_secs_f64() * rates.operations_per_s as f64;
        let usable_bytes_per_s = self.bandwidth.load(Relaxed) as f64 * TOTAL_SHARE;
        used_operations < TOTAL_SHARE
            && rates.bytes_per_s >= BYTES_PER_S_MIN.max(usable_bytes_per_s as u64)
    }

    /// Sets the limit that explains a run of stalls at these rates.
    fn set_limit(&self, rates: Rates, period: Duration, now: Instant) {
        let Rates { operations_per_s, bytes_per_s } = rates;
        self.period_ns.store(period.as_nanos() as u64, Relaxed);
        self.stalled_ns.store(self.ns_at(now), Relaxed);
        if self.is_bandwidth_bound(rates) {
            if self.bandwidth.swap(bytes_per_s, Relaxed) == 0 {
                tracing::info!(bytes_per_s, "the disk limits its bandwidth, so files are paced");
            }
            return;
        }
        let interval_ns = 1_000_000_000 / operations_per_s.max(OPERATIONS_PER_S_MIN);
        let before_ns = self.interval_ns.swap(interval_ns, Relaxed);
        if before_ns.abs_diff(interval_ns) > interval_ns / 4 {
            // This limit may have caused the stalls from which the bandwidth was taken.
            self.bandwidth.store(0, Relaxed);
            tracing::info!(operations_per_s, "the disk limits its operations, so they are paced");
        }
    }
}

fn is_same_period(known: Duration, period: Duration) -> bool {
    known.abs_diff(period) <= known.mul_f64(PERIOD_TOLERANCE)
}

/// Watches one log's writes for the stalls of a limit, and says when the next one may start.
#[derive(Debug)]
pub struct LogPacer<'a> {
    disk: &'a DiskPacer,
    /// When the writes in flight started.
    in_flight: VecDeque<Instant>,
    /// Set until the log's share has room for another write.
    next_write: Option<Instant>,
    /// Likewise for the next step that creates or removes a segment.
    next_job_step: Option<Instant>,
    /// The writes since a record has last queued behind one.
    lone_writes: u32,
    /// When the core, while it was running, first saw that the oldest write is late. Without that,
    /// the process itself may have been stalled: a limit on its CPU time has the same period.
    seen_late: Option<Instant>,
    /// The end of the last stall, unless that is long ago, and the writes since then.
    stalled: Option<Totals>,
    quick_writes: u32,
    run: Option<StallRun>,
}

/// What the member has done on a disk until some time.
#[derive(Clone, Copy, Debug)]
struct Totals {
    at: Instant,
    operations: u64,
    written_bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct Rates {
    operations_per_s: u64,
    /// Of writes.
    bytes_per_s: u64,
}

impl Rates {
    fn between(first: Totals, second: Totals) -> Rates {
        let seconds = (second.at - first.at).as_secs_f64();
        Rates {
            operations_per_s: ((second.operations - first.operations) as f64 / seconds) as u64,
            bytes_per_s: ((second.written_bytes - first.written_bytes) as f64 / seconds) as u64,
        }
    }
}

/// Stalls that follow each other at equal periods.
#[derive(Clone, Copy, Debug)]
struct StallRun {
    /// The end of the first one.
    first: Totals,
    stalls: u32,
}

impl<'a> LogPacer<'a> {
    pub fn new(disk: &'a DiskPacer) -> LogPacer<'a> {
        LogPacer {
            disk,
            in_flight: VecDeque::new(),
            next_write: None,
            next_job_step: None,
            lone_writes: LONE_WRITES,
            seen_late: None,
            stalled: None,
            quick_writes: 0,
            run: None,
        }
    }

    /// Whether nothing is held back, and no write has stalled lately. [`LogPacer::advance`] and
    /// [`LogPacer::turn_due`] then need not be called.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.next_write.is_none() && self.next_job_step.is_none() && self.stalled.is_none()
    }

    /// Call at the start of each turn of the core.
    pub fn advance(&mut self, now: Instant) {
        self.next_write.take_if(|next| now >= *next);
        self.next_job_step.take_if(|next| now >= *next);
        if self.check_due().is_some_and(|due| now >= due) {
            self.seen_late = Some(now);
        }
    }

    /// Whether the log should start no write, unless it has a full one.
    #[inline]
    pub fn holds_back(&self) -> bool {
        self.next_write.is_some() && self.lone_writes < LONE_WRITES
    }

    pub fn holds_back_jobs(&self) -> bool {
        self.next_job_step.is_some()
    }

    /// When the core must take a turn. `has_records` says that some wait for a write.
    pub fn turn_due(&self, has_records: bool) -> Option<Instant> {
        let write_due = self.next_write.filter(|_| has_records && self.holds_back());
        [write_due, self.next_job_step, self.check_due()].into_iter().flatten().min()
    }

    /// When to check whether the oldest write is late. That costs a timer, so it needs a reason.
    fn check_due(&self) -> Option<Instant> {
        if self.stalled.is_none() || self.seen_late.is_some() {
            return None;
        }
        self.in_flight.front().map(|began| *began + STALL / 2)
    }

    /// Notes that a record was appended while earlier ones were not durable yet.
    pub fn record_queued(&mut self) {
        self.lone_writes = 0;
    }

    pub fn write_started(&mut self, now: Instant) {
        self.in_flight.push_back(now);
        self.lone_writes = self.lone_writes.saturating_add(1);
        self.disk.operations.fetch_add(1, Relaxed);
        // A write that was not held back must not delay later ones, or other work.
        if self.next_write.is_none() {
            self.next_write = self.disk.reserve_log(now);
        }
    }

    /// Counts the bytes of writes that have finished.
    pub fn add_written(&self, bytes: u64) {
        self.disk.written_bytes.fetch_add(bytes, Relaxed);
    }

    /// Each step counts as a full write, because most of them fill a new segment with zeros.
    pub fn job_step_started(&mut self, now: Instant) {
        if self.next_job_step.is_some() {
            self.disk.operations.fetch_add(1, Relaxed);
            self.add_written(OPERATION_BYTES as u64);
            return;
        }
        let next = self.disk.reserve_file(FileOperation::Write, OPERATION_BYTES, now);
        // Even if that is now, one step must not start the next before it has been accounted for.
        self.next_job_step = self.disk.speedup(now).map(|_| next);
    }

    /// Returns how long the oldest write has taken.
    pub fn write_finished(&mut self, now: Instant) -> Option<Duration> {
        let began = self.in_flight.pop_front()?;
        let seen_late = self.seen_late.take();
        let took = now - began;
        if took < STALL {
            self.quick_writes = self.quick_writes.saturating_add(1);
            self.stalled.take_if(|stalled| now - stalled.at > PERIOD_MAX);
        } else if self.stalled.is_none_or(|stalled| began >= stalled.at) {
            // Otherwise it was in flight together with the write that has ended the last stall.
            self.stall_ended(seen_late.is_some_and(|seen| now - seen >= STALL / 2), now);
        }
        Some(took)
    }

    fn stall_ended(&mut self, was_seen: bool, now: Instant) {
        let totals = self.disk.totals(now);
        let previous = self.stalled.replace(totals);
        let is_limited = std::mem::take(&mut self.quick_writes) >= QUICK_WRITES_MIN && was_seen;
        let run = self.run.replace(StallRun { first: totals, stalls: 1 });
        let Some(previous) = previous.filter(|it| is_limited && now - it.at <= PERIOD_MAX) else {
            return;
        };
        let StallRun { first, stalls } =
            run.expect("the previous stall has begun or continued a run");
        self.disk.recognize(previous, totals);
        let period = now - previous.at;
        if !is_same_period((now - first.at) / stalls, period) {
            return;
        }
        if stalls + 1 < STALLS_MIN {
            self.run = Some(StallRun { first, stalls: stalls + 1 });
            return;
        }
        self.disk.set_limit(Rates::between(first, totals), period, now);
    }
}

#[cfg(test)]
mod tests;
