//! Spaces a member's writes, so that they stay below a limit of its disk.
//!
//! Many volumes let a period's writes through at full speed, and then stall all of them until the period
//! ends. A log writes as often as it can, so most records would wait for most of a period. No volume
//! announces its limit, so `congestion` infers an interval from the latencies of the logs' writes.
//!
//! All writes to a disk share that interval: each takes a *slot* of that length. Logs wait for their
//! slot, so that their groups are larger. Files get at most every second slot: checkpoints, and the
//! creation and removal of segments. A single client never waits, and files wait only while a log is
//! being written.

mod congestion;

use std::collections::VecDeque;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{LazyLock, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use congestion::{CongestionControl, Interval, Stall};

/// A disk *stalls* if it completes no write for this long, plus four times the latency of the log's
/// previous write. Shorter delays also come from a busy CPU.
const STALL_MIN: Duration = Duration::from_millis(20);

/// A file also waits this long after its slots, because its writes are large, and a volume limits
/// its bandwidth too.
const FILE_PAUSE: Duration = Duration::from_micros(1500);

/// For this long, a log's write makes files wait, and a client that waits for them makes them hurry.
const ACTIVITY_TIMEOUT: Duration = Duration::from_millis(200);

/// A log has a single client if no record has queued behind any of this many writes.
const LONE_WRITES: u32 = 16;

/// The disk of the data directory, and that of the logs if it is another one.
static DATA_DISK: LazyLock<DiskPacer> = LazyLock::new(|| DiskPacer::new(Instant::now()));
static LOG_DISK: LazyLock<DiskPacer> = LazyLock::new(|| DiskPacer::new(Instant::now()));

/// Lets files write at full speed for a moment, because clients wait for the checkpoint.
pub(crate) fn hurry_files() {
    DATA_DISK.hurry(Instant::now());
}

/// Blocks until a file may be written to the data directory's disk.
pub(crate) fn wait_for_slot() {
    let now = Instant::now();
    if let Some(slot) = DATA_DISK.reserve_file(now) {
        thread::sleep(slot - now);
    }
}

/// The pace of one disk, shared by all threads. Times are in nanoseconds since `epoch`.
#[derive(Debug)]
pub struct DiskPacer {
    epoch: Instant,
    /// The fields of the latest [`Interval`]. A mix of two misplaces one write at most.
    interval_ns: AtomicU64,
    congested_ns: AtomicU64,
    lifetime_ns: AtomicU64,
    /// The next free slot, and the next one that a file may take.
    slot_ns: AtomicU64,
    file_slot_ns: AtomicU64,
    /// Until when files do not wait.
    hurried_ns: AtomicU64,
    /// When a log's write has last completed.
    completed_ns: AtomicU64,
    writes: AtomicU64,
    /// Nobody waits for this lock: whoever holds it is reporting a stall.
    control: Mutex<CongestionControl>,
}

/// What a write costs on a congested disk.
struct Pace {
    slot: Duration,
    file_pause: Duration,
}

impl DiskPacer {
    fn new(epoch: Instant) -> DiskPacer {
        DiskPacer {
            epoch,
            interval_ns: AtomicU64::new(0),
            congested_ns: AtomicU64::new(0),
            lifetime_ns: AtomicU64::new(0),
            slot_ns: AtomicU64::new(0),
            file_slot_ns: AtomicU64::new(0),
            hurried_ns: AtomicU64::new(0),
            completed_ns: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            control: Mutex::default(),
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

    fn hurry(&self, now: Instant) {
        self.hurried_ns.store(self.ns_at(now + ACTIVITY_TIMEOUT), Relaxed);
    }

    /// `None` if writes need not wait.
    fn pace(&self, now: Instant) -> Option<Pace> {
        let length = Duration::from_nanos(self.interval_ns.load(Relaxed));
        if length.is_zero() {
            return None;
        }
        let began = self.time_at(&self.congested_ns);
        let lifetime = Duration::from_nanos(self.lifetime_ns.load(Relaxed));
        let share = Interval { length, began, lifetime }.remaining_share(now);
        if share == 0.0 {
            return None;
        }
        Some(Pace { slot: length.mul_f64(share), file_pause: FILE_PAUSE.mul_f64(share) })
    }

    /// Takes a slot, from now or from `free_ns`. Returns its start.
    fn take(&self, free_ns: &AtomicU64, length: Duration, now: Instant) -> Instant {
        let now_ns = self.ns_at(now);
        let extend = |ns: u64| Some(ns.max(now_ns) + length.as_nanos() as u64);
        let before_ns = free_ns.fetch_update(Relaxed, Relaxed, extend).expect("it always updates");
        self.epoch + Duration::from_nanos(before_ns.max(now_ns))
    }

    /// Accounts for a write to a file. Returns when it may start, or `None` if it need not wait.
    fn reserve_file(&self, now: Instant) -> Option<Instant> {
        self.writes.fetch_add(1, Relaxed);
        let pace = self.pace(now)?;
        let has_active_log = now < self.time_at(&self.completed_ns) + ACTIVITY_TIMEOUT;
        if !has_active_log || now < self.time_at(&self.hurried_ns) {
            return None;
        }
        self.take(&self.slot_ns, pace.slot, now);
        Some(self.take(&self.file_slot_ns, 2 * pace.slot + pace.file_pause, now))
    }

    /// Accounts for a log's write that has just started. Returns when its next one may, or `None`
    /// if that need not wait.
    fn reserve_log(&self, now: Instant) -> Option<Instant> {
        let pace = self.pace(now)?;
        Some(self.take(&self.slot_ns, pace.slot, now) + pace.slot)
    }

    /// Records a log's write that has just completed. `previous` is the latency of the one before.
    fn observe(&self, latency: Duration, previous: Duration, now: Instant) {
        let now_ns = self.ns_at(now);
        let writes = self.writes.fetch_add(1, Relaxed);
        // A stall counts once, however many logs it delays.
        let silent_ns = now_ns.saturating_sub(self.completed_ns.fetch_max(now_ns, Relaxed));
        let length = latency.min(Duration::from_nanos(silent_ns));
        if length >= STALL_MIN + 4 * previous {
            self.report(Stall { length, ended: now, writes });
        }
    }

    #[cold]
    fn report(&self, stall: Stall) {
        let Ok(mut control) = self.control.try_lock() else { return };
        if let Some(Interval { length, began, lifetime }) = control.observe(stall) {
            self.congested_ns.store(self.ns_at(began), Relaxed);
            self.lifetime_ns.store(lifetime.as_nanos() as u64, Relaxed);
            self.interval_ns.store(length.as_nanos() as u64, Relaxed);
            tracing::debug!(interval = ?length, ?lifetime, "the disk is congested");
        }
    }
}

/// Says when one log's next write may start, and times its writes.
#[derive(Debug)]
pub struct LogPacer<'a> {
    disk: &'a DiskPacer,
    /// When the writes in flight started.
    in_flight: VecDeque<Instant>,
    /// Of the latest write that has completed.
    latency: Duration,
    /// Set until the log may write again.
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
            latency: Duration::ZERO,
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
        if self.next_job_step.is_none() {
            // Even if that is now, one step must not start the next before it has been accounted for.
            self.next_job_step = self.disk.reserve_file(now);
        }
    }

    /// Returns how long the oldest write has taken.
    pub fn write_finished(&mut self, now: Instant) -> Option<Duration> {
        let latency = now - self.in_flight.pop_front()?;
        self.disk.observe(latency, self.latency, now);
        self.latency = latency;
        Some(latency)
    }
}

#[cfg(test)]
mod tests;
