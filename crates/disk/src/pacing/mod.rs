//! Spreads out a member's operations on its disk, and keeps them below `--disk-iops`.
//!
//! A volume that is over its limit stalls all writes, often until a period of 100 ms ends. A log
//! writes as often as it can, so most records would wait for most of a period. With a limit, each
//! operation therefore takes a *time slot*, and the next one waits until that is over. A log's
//! groups then become larger.
//!
//! The logs have one sequence of slots, and the files another: checkpoints, and the creation and
//! removal of segments. So a log waits for files only if it outruns the creation of its next
//! segment. While both are busy, the logs get two thirds of the rate, and the files one third.

use std::cell::Cell;
use std::collections::VecDeque;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use cored_wal::disk::direct::FILL_BYTES;

/// The share of the limit that slots use. The rest is for `CREDIT`, for the file system's own
/// writes, and for the values that requests read.
const USED_PERCENT: u64 = 80;

/// Slots that were not used for this long can still be taken. A few writes in a row then do not
/// wait, and a late timer loses nothing.
const CREDIT: Duration = Duration::from_millis(10);

/// Volumes count a large read or write as several operations. Amazon's have this size.
const OPERATION_BYTES: u64 = 256 << 10;

/// Volumes limit the bandwidth too: Amazon's gp3 to 125 MiB/s at 3,000 operations, and its fastest
/// ones to 16 KiB for each. Files use the higher of these two rates, which leave the logs room.
const FILE_BYTES_PER_S: u64 = 80 << 20;
const FILE_BYTES_PER_OPERATION: u64 = 8 << 10;

/// The time between the steps that create or remove a segment, with or without a limit. A log's
/// write then has at most one step ahead of it.
const JOB_PAUSE: Duration = Duration::from_millis(10);

/// Set if there is a limit.
static DISKS: OnceLock<Disks> = OnceLock::new();

struct Disks {
    data: DiskPacer,
    /// Only used if the logs are on another disk.
    logs: DiskPacer,
}

thread_local! {
    static PACES_READS: Cell<bool> = const { Cell::new(false) };
}

/// Limits each of this process's disks to `iops` operations per second. Call it once, before any
/// log is opened.
pub fn set_limit(iops: Option<u64>) {
    if let Some(iops) = iops {
        let new = || DiskPacer::new(iops, Instant::now());
        assert!(DISKS.set(Disks { data: new(), logs: new() }).is_ok(), "the limit is set once");
    }
}

/// Makes the calling thread's reads take slots. By default only writes do, because requests and
/// startup wait for reads.
pub fn pace_reads_of_this_thread() {
    PACES_READS.set(true);
}

/// Whether [`pace_reads_of_this_thread`] was called.
pub fn paces_reads_of_this_thread() -> bool {
    PACES_READS.get()
}

/// Blocks until a file on the data directory's disk may have this operation.
pub(crate) fn wait_for(operation: Operation) {
    let Some(disks) = DISKS.get() else { return };
    if matches!(operation, Operation::Read(_)) && !PACES_READS.get() {
        return;
    }
    let now = Instant::now();
    thread::sleep(disks.data.take_for_file(operation, now).start - now);
}

/// What takes a slot. Sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Operation {
    Read(u64),
    Write(u64),
    /// A write and a flush.
    DurableWrite(u64),
    /// A flush, and the writes of the metadata and its journal.
    Sync,
    /// Truncates or removes a file.
    Free,
}

impl Operation {
    fn bytes(self) -> u64 {
        match self {
            Operation::Read(bytes) | Operation::Write(bytes) | Operation::DurableWrite(bytes) => {
                bytes
            }
            Operation::Sync | Operation::Free => 0,
        }
    }

    /// How many operations a volume counts for it.
    fn count(self) -> u64 {
        let without_data = match self {
            Operation::Read(_) | Operation::Write(_) => 0,
            Operation::DurableWrite(_) | Operation::Free => 1,
            Operation::Sync => 3,
        };
        self.bytes().div_ceil(OPERATION_BYTES) + without_data
    }
}

/// The slots of one disk, shared by all threads.
#[derive(Debug)]
pub struct DiskPacer {
    /// The slot of one of the volume's operations.
    slot_ns: u64,
    file_bytes_per_s: u64,
    /// The ends of the latest slots, in nanoseconds since `epoch`.
    logs_ns: AtomicU64,
    files_ns: AtomicU64,
    epoch: Instant,
}

struct Slot {
    start: Instant,
    end: Instant,
}

impl DiskPacer {
    fn new(iops: u64, now: Instant) -> DiskPacer {
        DiskPacer {
            slot_ns: (1_000_000_000 * 100 / USED_PERCENT).div_ceil(iops),
            file_bytes_per_s: FILE_BYTES_PER_S.max(iops * FILE_BYTES_PER_OPERATION),
            logs_ns: AtomicU64::new(0),
            files_ns: AtomicU64::new(0),
            epoch: now,
        }
    }

    /// The pacer of the disk that has `wal_dir`, or `None` without a limit.
    pub fn of_logs(data_dir: &Path, wal_dir: &Path) -> Option<&'static DiskPacer> {
        let disks = DISKS.get()?;
        let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
        Some(if device(data_dir) == device(wal_dir) { &disks.data } else { &disks.logs })
    }

    fn take_for_log(&self, bytes: u64, now: Instant) -> Slot {
        let mut length_ns = Operation::DurableWrite(bytes).count() * self.slot_ns;
        if self.is_busy(&self.files_ns, now) {
            length_ns = length_ns * 3 / 2;
        }
        self.take(&self.logs_ns, length_ns, now)
    }

    fn take_for_file(&self, operation: Operation, now: Instant) -> Slot {
        let mut length_ns = operation.count() * self.slot_ns;
        if self.is_busy(&self.logs_ns, now) {
            length_ns *= 3;
        }
        let transfer_ns = operation.bytes() * 1_000_000_000 / self.file_bytes_per_s;
        self.take(&self.files_ns, length_ns.max(transfer_ns), now)
    }

    /// The earliest start of a slot that is taken now.
    fn earliest_ns(&self, now: Instant) -> u64 {
        (now - self.epoch).saturating_sub(CREDIT).as_nanos() as u64
    }

    fn is_busy(&self, sequence: &AtomicU64, now: Instant) -> bool {
        sequence.load(Relaxed) > self.earliest_ns(now)
    }

    /// Takes the next slot of a sequence. It may have started or even ended already.
    fn take(&self, sequence: &AtomicU64, length_ns: u64, now: Instant) -> Slot {
        let earliest_ns = self.earliest_ns(now);
        let extend = |end_ns: u64| end_ns.max(earliest_ns) + length_ns;
        let before_ns = sequence.update(Relaxed, Relaxed, extend);
        let start = self.epoch + Duration::from_nanos(before_ns.max(earliest_ns));
        Slot { start, end: start + Duration::from_nanos(length_ns) }
    }
}

/// Says when one log's next write and next step of a job may start, and times its writes. A core
/// cannot block, so an operation takes its slot once it has started, and the next waits for its end.
#[derive(Debug)]
pub struct LogPacer<'a> {
    /// `None` without a limit.
    disk: Option<&'a DiskPacer>,
    /// When the writes in flight started.
    in_flight: VecDeque<Instant>,
    /// Each is set until it has passed: the end of the latest write's slot, that of the latest
    /// step's, and the end of the pause after that step.
    write_slot_end: Option<Instant>,
    step_slot_end: Option<Instant>,
    pause_end: Option<Instant>,
}

impl<'a> LogPacer<'a> {
    pub fn new(disk: Option<&'a DiskPacer>) -> LogPacer<'a> {
        LogPacer {
            disk,
            in_flight: VecDeque::new(),
            write_slot_end: None,
            step_slot_end: None,
            pause_end: None,
        }
    }

    /// Whether nothing is held back. [`LogPacer::advance`] and [`LogPacer::turn_due`] then need not
    /// be called.
    #[inline]
    pub fn is_idle(&self) -> bool {
        !self.holds_back() && !self.holds_back_jobs(false)
    }

    /// Call at the start of each turn of the core.
    pub fn advance(&mut self, now: Instant) {
        for end in [&mut self.write_slot_end, &mut self.step_slot_end, &mut self.pause_end] {
            end.take_if(|end| now >= *end);
        }
    }

    /// Whether the log must start no write.
    #[inline]
    pub fn holds_back(&self) -> bool {
        self.write_slot_end.is_some()
    }

    /// Whether the log must start no step of a job. A segment that `is_behind` needs no pauses.
    #[inline]
    pub fn holds_back_jobs(&self, is_behind: bool) -> bool {
        self.step_slot_end.is_some() || self.pause_end.is_some() && !is_behind
    }

    /// Whether the limit holds back the next step of a job. Also true in the first turn after each
    /// step's slot, before [`LogPacer::advance`].
    pub fn limits_jobs(&self) -> bool {
        self.step_slot_end.is_some()
    }

    /// When the core must take a turn. `has_records` says that some wait for a write.
    pub fn turn_due(&self, has_records: bool) -> Option<Instant> {
        let write_due = if has_records { self.write_slot_end } else { None };
        [write_due, self.step_slot_end, self.pause_end].into_iter().flatten().min()
    }

    pub fn write_started(&mut self, bytes: u64, now: Instant) {
        self.in_flight.push_back(now);
        if let Some(disk) = self.disk {
            self.write_slot_end = Some(disk.take_for_log(bytes, now).end);
            self.write_slot_end.take_if(|end| now >= *end);
        }
    }

    /// Each step counts as the largest one, which writes zeros and flushes them.
    pub fn job_step_started(&mut self, now: Instant) {
        self.pause_end = Some(now + JOB_PAUSE);
        if let Some(disk) = self.disk {
            // Even if the slot is over, the next step waits for a turn, which accounts for it.
            let operation = Operation::DurableWrite(FILL_BYTES as u64);
            self.step_slot_end = Some(disk.take_for_file(operation, now).end);
        }
    }

    /// Returns how long the oldest write has taken.
    pub fn write_finished(&mut self, now: Instant) -> Option<Duration> {
        self.in_flight.pop_front().map(|started| now - started)
    }
}

#[cfg(test)]
mod tests;
