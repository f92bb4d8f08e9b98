//! Keeps a member's writes below the limits that a cgroup puts on its disk.
//!
//! A cgroup lets a period's writes through at full speed, and then stalls all of them until the period
//! ends. Unpaced, most writes wait for most of a period. So the limits are divided:
//!
//! ```text
//!                         usually  while a checkpoint must hurry
//! operations of the logs  55 %     30 %   they wait between writes, so their groups are larger
//! operations of files     30 %     55 %   of checkpoints, and to create and remove segments
//! bandwidth of files      60 %     75 %   the logs do not wait for the bandwidth
//! ```
//!
//! The limits are read from the kernel, and never inferred from stalls: a member's own syncs cause
//! periodic ones too. Nothing waits on any other disk, however slow it is, and a single client never
//! waits. Files wait only while a log is being written.

use std::collections::VecDeque;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{io, thread};

use cored_os::{WriteLimits, WriteLimitsMeter};

/// Fractions of a disk's limits.
struct Shares {
    log_operations: f64,
    file_writes: f64,
    file_bandwidth: f64,
}

const USUAL: Shares = Shares { log_operations: 0.55, file_writes: 0.3, file_bandwidth: 0.6 };
const HURRIED: Shares = Shares { log_operations: 0.3, file_writes: 0.55, file_bandwidth: 0.75 };

/// A hurry lasts this long, unless it is renewed.
const HURRY_KEPT: Duration = Duration::from_millis(250);

/// The size of a checkpoint's writes. A larger one may be split.
const OPERATION_BYTES: usize = 256 << 10;

/// How often the limits are read.
const LIMITS_INTERVAL: Duration = Duration::from_secs(1);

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
    Write,
    Sync,
}

/// Blocks until the data directory's disk has room for an operation on `bytes`.
pub(crate) fn wait_for_turn(operation: FileOperation, bytes: usize) {
    let now = Instant::now();
    let wait = DATA_DISK.reserve_file(operation, bytes, now) - now;
    if !wait.is_zero() {
        thread::sleep(wait);
    }
}

/// Starts a thread that keeps the pacers of both directories up to date with their limits.
pub fn watch_limits(data_dir: &Path, wal_dir: &Path) -> io::Result<()> {
    let mut disks = vec![(&*DATA_DISK, WriteLimitsMeter::open(data_dir))];
    if !is_same_device(data_dir, wal_dir) {
        disks.push((&*LOG_DISK, WriteLimitsMeter::open(wal_dir)));
    }
    let watch = move || {
        loop {
            for (disk, meter) in &disks {
                disk.set_limits(meter.as_ref().map(WriteLimitsMeter::measure).unwrap_or_default());
            }
            thread::sleep(LIMITS_INTERVAL);
        }
    };
    thread::Builder::new().name("disk-limits".into()).spawn(watch).map(drop)
}

fn is_same_device(first: &Path, second: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
    device(first) == device(second)
}

/// The limits of one disk, shared by all threads. Times are in nanoseconds since `epoch`.
#[derive(Debug)]
pub struct DiskPacer {
    epoch: Instant,
    /// The limit on the bytes per second, or 0.
    bandwidth: AtomicU64,
    /// The time per operation and per durable write at the limit, or 0.
    operation_ns: AtomicU64,
    durable_write_ns: AtomicU64,
    /// Until when a checkpoint is in a hurry.
    hurried_ns: AtomicU64,
    /// Until when each share is used up.
    log_ns: AtomicU64,
    files_ns: AtomicU64,
}

impl DiskPacer {
    fn new(epoch: Instant) -> DiskPacer {
        DiskPacer {
            epoch,
            bandwidth: AtomicU64::new(0),
            operation_ns: AtomicU64::new(0),
            durable_write_ns: AtomicU64::new(0),
            hurried_ns: AtomicU64::new(0),
            log_ns: AtomicU64::new(0),
            files_ns: AtomicU64::new(0),
        }
    }

    /// The pacer of the disk that has `wal_dir`.
    pub fn of_logs(data_dir: &Path, wal_dir: &Path) -> &'static DiskPacer {
        if is_same_device(data_dir, wal_dir) { &DATA_DISK } else { &LOG_DISK }
    }

    fn set_limits(&self, limits: WriteLimits) {
        let WriteLimits { operations_per_s, bytes_per_s, needs_flush } = limits;
        let operation_ns = operations_per_s.map_or(0, |per_s| 1_000_000_000 / per_s);
        let bandwidth = bytes_per_s.unwrap_or(0);
        self.durable_write_ns.store(operation_ns * (1 + u64::from(needs_flush)), Relaxed);
        let before_ns = self.operation_ns.swap(operation_ns, Relaxed);
        let before_bandwidth = self.bandwidth.swap(bandwidth, Relaxed);
        if (before_ns, before_bandwidth) != (operation_ns, bandwidth) {
            tracing::info!(operations_per_s, bytes_per_s, "pacing writes by the cgroup's limits");
        }
    }

    fn is_limited(&self) -> bool {
        self.operation_ns.load(Relaxed) > 0 || self.bandwidth.load(Relaxed) > 0
    }

    fn ns_at(&self, at: Instant) -> u64 {
        (at - self.epoch).as_nanos() as u64
    }

    fn time_at(&self, ns: &AtomicU64) -> Instant {
        self.epoch + Duration::from_nanos(ns.load(Relaxed))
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
        let has_active_log = now < self.time_at(&self.log_ns) + LOG_IDLE;
        if !self.is_limited() || !has_active_log {
            return now;
        }
        let operations = match operation {
            FileOperation::Write => bytes.div_ceil(OPERATION_BYTES).max(1) as u32,
            // It writes the journal, commits that, and flushes the disk's cache.
            FileOperation::Sync => 3,
        };
        let length = Duration::from_nanos(self.operation_ns.load(Relaxed)) * operations;
        let transfer_ns = (bytes as u64 * 1_000_000_000).checked_div(self.bandwidth.load(Relaxed));
        let transfer = Duration::from_nanos(transfer_ns.unwrap_or(0));
        let shares = self.shares(now);
        let of_shares =
            length.div_f64(shares.file_writes).max(transfer.div_f64(shares.file_bandwidth));
        self.take(&self.files_ns, of_shares, now)
    }

    /// Accounts for a log's write that has just started. Returns when its next one may, or `None`
    /// if that need not wait.
    fn reserve_log(&self, now: Instant) -> Option<Instant> {
        if !self.is_limited() {
            return None;
        }
        let length = Duration::from_nanos(self.durable_write_ns.load(Relaxed));
        let of_share = length.div_f64(self.shares(now).log_operations);
        let start = self.take(&self.log_ns, of_share, now);
        (!length.is_zero()).then_some(start + of_share)
    }
}

/// Says when one log's next write may start, and times its writes.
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
}

impl<'a> LogPacer<'a> {
    pub fn new(disk: &'a DiskPacer) -> LogPacer<'a> {
        LogPacer {
            disk,
            in_flight: VecDeque::new(),
            next_write: None,
            next_job_step: None,
            lone_writes: LONE_WRITES,
        }
    }

    /// Whether nothing is held back. [`LogPacer::advance`] and [`LogPacer::turn_due`] then need not
    /// be called.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.next_write.is_none() && self.next_job_step.is_none()
    }

    /// Call at the start of each turn of the core.
    pub fn advance(&mut self, now: Instant) {
        if self.next_write.is_some_and(|next| now >= next) {
            self.next_write = None;
        }
        if self.next_job_step.is_some_and(|next| now >= next) {
            self.next_job_step = None;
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
        let write_due = if has_records && self.holds_back() { self.next_write } else { None };
        [write_due, self.next_job_step].into_iter().flatten().min()
    }

    /// Notes that a record was appended while earlier ones were not durable yet.
    pub fn record_queued(&mut self) {
        self.lone_writes = 0;
    }

    pub fn write_started(&mut self, now: Instant) {
        self.in_flight.push_back(now);
        self.lone_writes = self.lone_writes.saturating_add(1);
        // A write that was not held back must not delay later ones, or other work.
        if self.next_write.is_none() {
            self.next_write = self.disk.reserve_log(now);
        }
    }

    /// Each step counts as a full write, because most of them fill a new segment with zeros.
    pub fn job_step_started(&mut self, now: Instant) {
        if self.next_job_step.is_none() && self.disk.is_limited() {
            // Even if that is now, one step must not start the next before it has been accounted for.
            let next = self.disk.reserve_file(FileOperation::Write, OPERATION_BYTES, now);
            self.next_job_step = Some(next);
        }
    }

    /// Returns how long the oldest write has taken.
    pub fn write_finished(&mut self, now: Instant) -> Option<Duration> {
        self.in_flight.pop_front().map(|began| now - began)
    }
}

#[cfg(test)]
mod tests;
