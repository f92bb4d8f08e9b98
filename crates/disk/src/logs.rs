//! Opens and recovers a member's logs. Every log that the member has ever written is read, because
//! a lane's records are in its core's log and the core count may have changed. Logs that no longer
//! have a core are read, closed and kept.
//!
//! To start faster, a single member applies each lane's writes to a *draft*, a provisional shard
//! store, while the logs are still being read. If the drafts prove unusable, it reads the logs
//! again.

use std::path::Path;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::ScopedJoinHandle;

use bytes::Bytes;
use cored_config::Config;
use cored_engine::lane::{LogRecord, SegmentRetention, entry_index};
use cored_engine::replay::{
    CheckpointState, Draft, LaneRead, LaneReader, Recovery, join, join_drafts,
};
use cored_store::mvcc::Batch;
use cored_store::mvcc::base::Base;
use cored_store::types::LaneId;
use cored_wal::disk::direct::{DirectDisk, Directory, IoBackend, Medium};
use cored_wal::{Log, Options, Owner, Record, RecoverySummary};

use super::data_dir::DataDirectory;
use crate::Error;

const _: () = assert!(2 * cored_store::sizes::REQUEST_BYTES_MAX <= cored_wal::PAYLOAD_BYTES_MAX);

/// Maximum batches queued for a draft. If a draft is slower than the disk, the log reader blocks
/// instead of buffering the whole log.
const BATCHES_MAX: usize = 2;

/// Memory that recovery needs on top of the versions, capped at the size of the versions
/// themselves.
const RECOVERY_OVERHEAD_BYTES: u64 = 128 << 20;

const SEGMENT_BYTES_MIN: u64 = 4 << 20;

/// The combined size of all logs' first segments (8 MiB), in units of the largest WAL write group.
/// Each log gets at least two groups, so the total is larger with more than 16 cores.
const FIRST_SEGMENT_GROUPS: u64 = 32;

/// One open log per core, and the state recovered from all logs.
pub struct Logs {
    /// Log n belongs to core n.
    pub open: Vec<Log<DirectDisk>>,
    /// For each open log, which entries its segments hold.
    pub retained: Vec<SegmentRetention>,
    pub recovery: Recovery,
    pub records: u64,
    /// Total size of those records.
    pub bytes: u64,
    /// Size of the logs including padding, or 0 if the latest checkpoint covers everything in them.
    pub used_bytes: u64,
}

impl Logs {
    /// Appends lane records, making each durable before writing the next, and closes the logs.
    pub fn append(mut self, records: &[(LaneId, LogRecord)]) -> Result<(), Error> {
        let cores = self.open.len();
        for (lane, record) in records {
            let log = usize::from(lane.0) % cores;
            write_durably(&mut self.open[log], log as u16, *lane, record)?;
        }
        for (log, open) in (0..).zip(self.open) {
            open.close().map_err(|source| Error::Log { log, source })?;
        }
        Ok(())
    }
}

/// Appends a record to log `number` and waits until it is durable.
fn write_durably<D: cored_wal::disk::Disk>(
    log: &mut Log<D>,
    number: u16,
    lane: LaneId,
    record: &LogRecord,
) -> Result<(), Error> {
    log.append(lane.0, record.kind as u8, &[&record.head, &record.body]);
    log.flush().map(drop).map_err(|source| Error::Log { log: number, source })
}

/// The locked WAL directory, from which each log's disk is opened.
pub struct Disks {
    directory: Arc<Directory>,
    way: IoBackend,
    /// Maximum size of new segments.
    segment_bytes: u64,
    /// Size of a log's first segment, in groups.
    first_segment_groups: u64,
}

impl Disks {
    /// Opens and locks the directory. Also returns the numbers of the logs in it.
    pub fn open(path: &Path, way: IoBackend) -> Result<(Disks, Vec<u16>), Error> {
        let failed = |source| match source {
            cored_wal::Error::Locked { .. } => Error::Locked { path: path.to_owned(), pid: None },
            cored_wal::Error::Io { source, .. } => Error::Directory {
                path: path.to_owned(),
                source: std::io::Error::new(source.kind(), source.to_string()),
            },
            source => Error::Log { log: 0, source },
        };
        let directory = Directory::open(path).map_err(failed)?;
        let found = directory.logs().map_err(failed)?;
        let Options { segment_bytes, first_segment_groups, .. } = Options::default();
        Ok((Disks { directory, way, segment_bytes, first_segment_groups }, found))
    }

    fn disk(&self, log: u16) -> Result<DirectDisk, cored_wal::Error> {
        DirectDisk::open(&self.directory, log, self.way)
    }

    /// Reads a whole log without modifying it, and passes each record to `visit`. On corruption,
    /// `visit` has seen all earlier records.
    pub fn verify(
        &self,
        log: u16,
        owner: Owner,
        visit: impl FnMut(Record<'_>),
    ) -> Result<RecoverySummary, cored_wal::Error> {
        Log::verify(self.disk(log)?, options(owner, log), visit)
    }
}

type OpenLog = (Log<DirectDisk>, RecoverySummary, SegmentRetention);

/// The records read from a lane, and the draft to which its versions were applied.
type DraftedLane = (LaneRead, Draft);

/// The maximum segment size, chosen so that `wal/` is never much larger than its live records. Each
/// log wastes up to three segments: its oldest, its latest, and the preallocated next one. The
/// waste of all logs is limited to half of `checkpoint_wal_bytes` and to 128 MiB, unless
/// `SEGMENT_BYTES_MIN` prevents that, as it does with more than ten cores.
pub fn segment_bytes(cores: u16, checkpoint_wal_bytes: u64) -> u64 {
    let all = checkpoint_wal_bytes.min(256 << 20) / 6;
    (all / u64::from(cores)).next_multiple_of(1 << 20).max(SEGMENT_BYTES_MIN)
}

/// Opens one log per core, and replays all logs on top of the latest checkpoint, whose state is
/// `checkpoint` and whose keys are `base`. If a lane has to restart after the checkpoint's cut,
/// that is recorded in its log.
///
/// # Errors
/// A log is missing, corrupt, unusable, or belongs to another or an earlier member. It is left
/// unmodified.
pub fn open(
    data_dir: &mut DataDirectory,
    config: &Config,
    way: IoBackend,
    checkpoint: &CheckpointState,
    base: Option<&Arc<Base>>,
) -> Result<Logs, Error> {
    let cores = config.cores;
    let (mut disks, found) = all(data_dir, &config.wal_dir, way)?;
    disks.segment_bytes = segment_bytes(cores, config.checkpoint_wal_bytes);
    disks.first_segment_groups = (FIRST_SEGMENT_GROUPS / u64::from(cores)).clamp(2, 16);
    // A member records its logs in the identity file before it first writes to them. If none are
    // recorded, any records in the logs are not this member's.
    if data_dir.identity().logs == 0 {
        reject_records(&disks, &found, data_dir.identity().owner())?;
    }
    let count = found.last().map_or(0, |latest| latest + 1).max(cores);
    let others = checkpoint.members.as_ref().map_or(0, |known| known.members.len() - 1);
    let is_alone = data_dir.was_created_single() && others == 0;
    // Drafts apply every entry, and only a single member knows that all of them are committed.
    let drafted = if is_alone {
        let (opened, read) = read_drafting(&disks, data_dir, count, checkpoint, base)?;
        join_drafts(read, checkpoint)?.map(|recovery| (opened, recovery))
    } else {
        None
    };
    let (mut opened, mut recovery) = match drafted {
        Some(drafted) => drafted,
        None => {
            if is_alone {
                tracing::info!("reading the logs again, in the order of their revisions");
            }
            // A failed drafting attempt has dropped its logs without closing them, as in a crash,
            // so they can be opened again here.
            let (opened, read) = read_keeping(&disks, data_dir, count, checkpoint)?;
            let recovery = join(read, checkpoint)?;
            (
                opened,
                if data_dir.was_created_single() { recovery.check_complete()? } else { recovery },
            )
        }
    };

    for (lane, record) in recovery.take_resets() {
        let log = lane.0 % cores;
        write_durably(&mut opened[usize::from(log)].0, log, lane, &record)?;
    }
    let (open, retained, is_used) = (Vec::new(), Vec::new(), recovery.bytes > 0);
    let mut logs = Logs { open, retained, recovery, records: 0, bytes: 0, used_bytes: 0 };
    for (number, (mut log, read, mut retained)) in (0..).zip(opened) {
        logs.records += read.records;
        logs.bytes += read.bytes;
        logs.used_bytes += if is_used { read.used_bytes } else { 0 };
        if number < cores {
            logs.open.push(log);
            logs.retained.push(retained);
        } else {
            // No core will write to this log, so remove its obsolete segments now and keep no spare
            // files.
            let failed = |source| Error::Log { log: number, source };
            log.keep_spares(false).map_err(failed)?;
            if let Some(first) = retained.first_needed(&checkpoint.lanes, 0) {
                log.recycle_below(first).map_err(failed)?;
            }
            log.close().map_err(failed)?;
        }
    }
    data_dir.note_logs(count)?;
    Ok(logs)
}

/// Like [`Disks::open`], but also checks that none of the member's logs is missing.
fn all(data_dir: &DataDirectory, path: &Path, way: IoBackend) -> Result<(Disks, Vec<u16>), Error> {
    let (disks, found) = Disks::open(path, way)?;
    match (0..data_dir.identity().logs).find(|log| !found.contains(log)) {
        Some(log) => Err(Error::LogMissing { path: path.to_owned(), log }),
        None => Ok((disks, found)),
    }
}

/// Rejects non-empty logs for a new member. They belong to an earlier member that had the same IDs
/// because it was created with the same flags or from the same backup.
fn reject_records(disks: &Disks, logs: &[u16], owner: Owner) -> Result<(), Error> {
    for &log in logs {
        let read = disks.verify(log, owner, |_| ());
        let read = read.map_err(|source| Error::Log { log, source })?;
        if read.records + read.carries > 0 {
            return Err(Error::EarlierLogs { path: disks.directory.path().to_owned() });
        }
    }
    Ok(())
}

/// Reads all logs without modifying them. Returns the number of records and their total size.
pub fn verify(data_dir: &DataDirectory, path: &Path) -> Result<(u64, u64), Error> {
    let (mut records, mut bytes) = (0, 0);
    if data_dir.identity().logs == 0 && !path.exists() {
        return Ok((records, bytes));
    }
    let (disks, found) = all(data_dir, path, IoBackend::Threads)?;
    for number in found {
        let read = disks.verify(number, data_dir.identity().owner(), |_| ());
        let read = read.map_err(|source| Error::Log { log: number, source })?;
        records += read.records;
        bytes += read.bytes;
    }
    Ok((records, bytes))
}

/// Reads logs 0 to `count - 1`, one thread per log, while one thread per lane applies the versions
/// to a draft. Once memory runs out, further versions are only counted.
fn read_drafting(
    disks: &Disks,
    data_dir: &DataDirectory,
    count: u16,
    checkpoint: &CheckpointState,
    base: Option<&Arc<Base>>,
) -> Result<(Vec<OpenLog>, Vec<DraftedLane>), Error> {
    let memory = VersionsMemory { limit: cored_os::memory_bytes(), versions: AtomicU64::new(0) };
    let (opened, drafted) = std::thread::scope(|scope| {
        let (mut readers, mut drafts, mut batches) = (Vec::new(), Vec::new(), Vec::new());
        let memory = &memory;
        for lane in (0..data_dir.identity().lanes).map(LaneId) {
            let (sender, received) = mpsc::sync_channel::<Batch>(BATCHES_MAX);
            let waiting = Arc::new(AtomicUsize::new(0));
            batches.push(DraftSender { sender, waiting: Arc::clone(&waiting) });
            readers.push(Mutex::new(LaneReader::drafting(lane, checkpoint)));
            drafts.push(scope.spawn(move || {
                let mut draft = Draft::new(base);
                for batch in received {
                    waiting.fetch_sub(1, Ordering::Relaxed);
                    if memory.add(batch.memory_bytes()) {
                        draft.apply(batch);
                    }
                }
                Ok(draft)
            }));
        }
        let lanes = LaneReaders { readers: &readers, batches };
        let opened = read_all(disks, data_dir, count, &lanes)?;
        (0..readers.len()).for_each(|lane| lanes.end(lane));
        // Closing the channels lets the draft threads finish.
        drop(lanes);
        let drafts = join_all(drafts)?;
        Ok::<_, Error>((opened, finish(readers)?.into_iter().zip(drafts).collect()))
    })?;
    memory.check()?;
    Ok((opened, drafted))
}

/// Tracks the memory needed to replay the key versions in the logs. A member that restarts with an
/// unchanged memory limit always has enough.
struct VersionsMemory {
    limit: u64,
    /// Memory needed by the versions read so far.
    versions: AtomicU64,
}

impl VersionsMemory {
    /// Accounts for more versions. Returns whether they fit.
    fn add(&self, bytes: u64) -> bool {
        Self::needed(self.versions.fetch_add(bytes, Ordering::Relaxed) + bytes) <= self.limit
    }

    fn needed(versions: u64) -> u64 {
        versions + versions.min(RECOVERY_OVERHEAD_BYTES)
    }

    fn check(self) -> Result<(), Error> {
        let (limit, needed) = (self.limit, Self::needed(self.versions.load(Ordering::Relaxed)));
        if needed <= limit {
            return Ok(());
        }
        Err(Error::Memory { limit, needed })
    }
}

/// Reads logs 0 to `count - 1`, one thread per log, and keeps their records without applying them.
fn read_keeping(
    disks: &Disks,
    data_dir: &DataDirectory,
    count: u16,
    checkpoint: &CheckpointState,
) -> Result<(Vec<OpenLog>, Vec<LaneRead>), Error> {
    let lanes = (0..data_dir.identity().lanes).map(LaneId);
    let readers: Vec<_> = lanes.map(|lane| Mutex::new(LaneReader::new(lane, checkpoint))).collect();
    let opened =
        read_all(disks, data_dir, count, &LaneReaders { readers: &readers, batches: vec![] })?;
    Ok((opened, finish(readers)?))
}

fn read_all(
    disks: &Disks,
    data_dir: &DataDirectory,
    count: u16,
    lanes: &LaneReaders<'_, '_>,
) -> Result<Vec<OpenLog>, Error> {
    std::thread::scope(|scope| {
        let spawn = |number| scope.spawn(move || read(disks, data_dir, number, lanes));
        join_all((0..count).map(spawn).collect())
    })
}

fn finish(readers: Vec<Mutex<LaneReader<'_>>>) -> Result<Vec<LaneRead>, Error> {
    let results = |reader: Mutex<LaneReader<'_>>| {
        Ok(reader.into_inner().unwrap_or_else(PoisonError::into_inner).finish()?)
    };
    readers.into_iter().map(results).collect()
}

/// Joins all threads. Returns their results, or the first failure.
fn join_all<T>(threads: Vec<ScopedJoinHandle<'_, Result<T, Error>>>) -> Result<Vec<T>, Error> {
    let results = threads.into_iter().map(|thread| thread.join().expect("a thread has panicked"));
    results.collect::<Vec<_>>().into_iter().collect()
}

/// The readers of all lanes, and the channels to their drafts.
struct LaneReaders<'a, 'checkpoint> {
    readers: &'a [Mutex<LaneReader<'checkpoint>>],
    /// One per lane; empty when not drafting.
    batches: Vec<DraftSender>,
}

struct DraftSender {
    sender: SyncSender<Batch>,
    /// Number of batches that the draft has not taken yet.
    waiting: Arc<AtomicUsize>,
}

impl DraftSender {
    /// Sends a batch, blocking if the draft's thread is far behind. Batches must be sorted before
    /// they are applied. The calling thread sorts this one if the draft's thread has a backlog.
    fn send(&self, mut batch: Batch) {
        if self.waiting.fetch_add(1, Ordering::Relaxed) > 0 {
            batch.sort();
        }
        // Sending fails only if the draft's thread has panicked, which `join_all` reports.
        let _ = self.sender.send(batch);
    }
}

impl LaneReaders<'_, '_> {
    fn record(&self, lane: usize, kind: u8, bytes: Bytes) {
        self.apply(lane, |reader| reader.record(kind, bytes));
    }

    /// Called after the last record of a lane.
    fn end(&self, lane: usize) {
        self.apply(lane, |reader| reader.rest());
    }

    fn apply(&self, lane: usize, read: impl FnOnce(&mut LaneReader<'_>) -> Option<Batch>) {
        // Send while the lock is held, so that batches arrive in order.
        let mut reader = self.readers[lane].lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(batch) = read(&mut reader) {
            self.batches[lane].send(batch);
        }
    }
}

fn read(
    disks: &Disks,
    data_dir: &DataDirectory,
    number: u16,
    lanes: &LaneReaders<'_, '_>,
) -> Result<OpenLog, Error> {
    let failed = |source| Error::Log { log: number, source };
    let mut retained = SegmentRetention::default();
    let mut unknown_lane = None;
    let disk = disks.disk(number).map_err(failed)?;
    if number == 0 {
        warn_about_medium(disk.medium(), disks.directory.path());
    }
    let options = options(data_dir.identity().owner(), number);
    let Disks { segment_bytes, first_segment_groups, .. } = *disks;
    let options = Options { segment_bytes, first_segment_groups, ..options };
    let opened = Log::open(disk, options, |record| {
        if usize::from(record.lane) >= lanes.readers.len() {
            return unknown_lane = Some(record.lane);
        }
        if let Some(index) = entry_index(record.kind, record.payload) {
            retained.append(record.segment, LaneId(record.lane), index, 0);
        }
        lanes.record(usize::from(record.lane), record.kind, record.payload.clone());
    });
    let (log, read) = opened.map_err(failed)?;
    match unknown_lane {
        Some(lane) => Err(Error::Lane { log: number, lane, lanes: data_dir.identity().lanes }),
        None => Ok((log, read, retained)),
    }
}

fn warn_about_medium(medium: Medium, path: &Path) {
    let path = path.display();
    match medium {
        Medium::Direct => {}
        Medium::Buffered => {
            tracing::warn!(%path, "the file system does not support direct I/O; WAL writes will be slower");
        }
        Medium::Memory => {
            tracing::warn!(%path, "the WAL is on an in-memory file system; all data is lost when the machine shuts down");
        }
    }
}

fn options(owner: Owner, log: u16) -> Options {
    Options { log, owner, salt: salt(), ..Options::default() }
}

/// A random value that is mixed into the checksums of new segments, so that a client cannot write a
/// value that looks like a valid WAL record.
pub fn salt() -> u64 {
    getrandom::u64().expect("the operating system has random numbers")
}

#[cfg(test)]
mod tests;
