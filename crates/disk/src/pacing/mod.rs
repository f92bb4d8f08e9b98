//! Spaces a member's writes, so that they stay below a limit of its disk.
//!
//! Many volumes let a period's writes through at full speed, and then stall all of them until the period
//! ends. A log writes as often as it can, so most records would wait for most of a period. No volume
//! announces its limit, so `congestion` infers an interval from the latencies of the logs' writes.
//!
//! All writes to a disk share that interval. Logs wait for their turn, so that their groups are larger.
//! Files get at most every second turn: checkpoints, and the creation and removal of segments. A single
//! client never waits, and files wait only while a log is being written.

mod congestion;

use std::collections::VecDeque;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{LazyLock, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use congestion::{CongestionControl, WINDOW, Window};

/// A disk *stalls* if it completes no write for this long, plus four times its best recent latency.
/// Shorter delays also come from the CPU's scheduler.
const STALL_NS: u64 = 8_000_000;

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
pub(crate) fn wait_for_turn() {
    let now = Instant::now();
    if let Some(turn) = DATA_DISK.reserve_file(now) {
        thread::sleep(turn - now);
    }
}

/// The pace of one disk, shared by all threads. Times are in nanoseconds since `epoch`.
#[derive(Debug)]
pub struct DiskPacer {
    epoch: Instant,
    /// The least time between two writes, or 0.
    interval_ns: AtomicU64,
    /// The next free turn, and the next one that a file may take.
    turn_ns: AtomicU64,
    file_turn_ns: AtomicU64,
    /// Until when files do not wait.
    hurried_ns: AtomicU64,
    /// When a log's write has last completed.
    completed_ns: AtomicU64,
    window: OpenWindow,
    /// Nobody waits for this lock: whoever holds it is closing the window.
    control: Mutex<CongestionControl>,
}

/// The [`Window`] that is being measured.
#[derive(Debug, Default)]
struct OpenWindow {
    began_ns: AtomicU64,
    stalled_ns: AtomicU64,
    writes: AtomicU32,
    best_latency_ns: AtomicU64,
}

impl DiskPacer {
    fn new(epoch: Instant) -> DiskPacer {
        DiskPacer {
            epoch,
            interval_ns: AtomicU64::new(0),
            turn_ns: AtomicU64::new(0),
            file_turn_ns: AtomicU64::new(0),
            hurried_ns: AtomicU64::new(0),
            completed_ns: AtomicU64::new(0),
            window: OpenWindow::default(),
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
        self.hurried_ns.store(self.ns_at(now + WINDOW), Relaxed);
    }

    /// Takes a turn of `length_ns`, from now or from `free_ns`. Returns its start.
    fn take(&self, free_ns: &AtomicU64, length_ns: u64, now: Instant) -> Instant {
        let now_ns = self.ns_at(now);
        let extend = |ns: u64| Some(ns.max(now_ns) + length_ns);
        let before_ns = free_ns.fetch_update(Relaxed, Relaxed, extend).expect("it always updates");
        self.epoch + Duration::from_nanos(before_ns.max(now_ns))
    }

    /// Accounts for a write to a file. Returns when it may start, or `None` if it need not wait.
    fn reserve_file(&self, now: Instant) -> Option<Instant> {
        self.window.writes.fetch_add(1, Relaxed);
        let interval_ns = self.interval_ns.load(Relaxed);
        let has_active_log = now < self.time_at(&self.completed_ns) + WINDOW;
        if interval_ns == 0 || !has_active_log || now < self.time_at(&self.hurried_ns) {
            return None;
        }
        self.take(&self.turn_ns, interval_ns, now);
        Some(self.take(&self.file_turn_ns, 2 * interval_ns, now))
    }

    /// Accounts for a log's write that has just started. Returns when its next one may, or `None`
    /// if that need not wait.
    fn reserve_log(&self, now: Instant) -> Option<Instant> {
        let interval_ns = self.interval_ns.load(Relaxed);
        if interval_ns == 0 {
            return None;
        }
        Some(self.take(&self.turn_ns, interval_ns, now) + Duration::from_nanos(interval_ns))
    }

    /// Records a log's write that has just completed.
    fn observe(&self, latency: Duration, now: Instant) {
        let OpenWindow { began_ns, stalled_ns, writes, best_latency_ns } = &self.window;
        let now_ns = self.ns_at(now);
        let latency_ns = latency.as_nanos() as u64;
        let best_ns = best_latency_ns.fetch_min(latency_ns, Relaxed).min(latency_ns);
        // A stall counts once, however many logs it delays.
        let silent_ns = now_ns.saturating_sub(self.completed_ns.fetch_max(now_ns, Relaxed));
        let waited_ns = latency_ns.min(silent_ns);
        if waited_ns >= STALL_NS + 4 * best_ns {
            stalled_ns.fetch_add(waited_ns, Relaxed);
        }
        writes.fetch_add(1, Relaxed);
        if now_ns >= began_ns.load(Relaxed) + WINDOW.as_nanos() as u64 {
            self.close_window(now);
        }
    }

    #[cold]
    fn close_window(&self, now: Instant) {
        let Ok(mut control) = self.control.try_lock() else { return };
        let OpenWindow { began_ns, stalled_ns, writes, best_latency_ns } = &self.window;
        let length = now - self.time_at(began_ns);
        // Another core may just have closed it.
        if length < WINDOW {
            return;
        }
        began_ns.store(self.ns_at(now), Relaxed);
        best_latency_ns.store(u64::MAX, Relaxed);
        let stalled = Duration::from_nanos(stalled_ns.swap(0, Relaxed));
        control.observe(Window { length, stalled, writes: writes.swap(0, Relaxed) });
        let interval = control.interval();
        self.interval_ns.store(interval.as_nanos() as u64, Relaxed);
        if !stalled.is_zero() {
            tracing::debug!(?stalled, ?length, ?interval, "writes to the disk have stalled");
        }
    }
}

/// Says when one log's next write may start, and times its writes.
#[derive(Debug)]
pub struct LogPacer<'a> {
    disk: &'a DiskPacer,
    /// When the writes in flight started.
    in_flight: VecDeque<Instant>,
    /// Set until the log's next turn.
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
        if self.next_job_step.is_none() {
            // Even if that is now, one step must not start the next before it has been accounted for.
            self.next_job_step = self.disk.reserve_file(now);
        }
    }

    /// Returns how long the oldest write has taken.
    pub fn write_finished(&mut self, now: Instant) -> Option<Duration> {
        let latency = now - self.in_flight.pop_front()?;
        self.disk.observe(latency, now);
        Some(latency)
    }
}

#[cfg(test)]
mod tests;
