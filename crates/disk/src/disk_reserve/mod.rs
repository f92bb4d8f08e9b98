//! The disk reserve: space that is set aside for when the disk fills up.
//!
//! The reserve is a preallocated file named `reserve`, managed by a dedicated thread. When a log or
//! a checkpoint hits a full disk, the file is *released* (deleted) so that both can continue, and
//! core 0 reports the full disk to the engine. Once there is enough free space the file is
//! recreated, and the disk no longer counts as full.
//!
//! The reserve scales with the store, so a small store needs little:
//!
//! ```text
//! size =  segments + 2 × store  for the logs, at most 64 MiB for each core
//!       + store                 for the next checkpoint, at most --checkpoint-wal-bytes and 256 MiB
//!       rounded up to a power of two, at least 16 MiB, at most an eighth of the file system
//! ```
//!
//! Deleting and compacting need space before they free any, for a large index more than any reserve
//! has. The disk therefore also counts as full while it has no room for that.
//!
//! `segments` is the total size of each log's latest segment, which is also the size of its next
//! one on a full disk. Logs still in their first segment are not counted. `store` is the checkpoint
//! plus the newer in-memory versions. Log size is a poor predictor of the next checkpoint, because
//! logs may be mostly padding and compacted history.
//!
//! If the logs and the data directory are on different file systems, each gets its own reserve.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use cored_store::mvcc::checkpoint::Checkpoint;
use cored_wal::disk::is_full;
use cored_wal::{Options, segment};

use super::file_system::{FileSystem as _, OsFileSystem};
use super::files::{self, FILE_MODE};

mod index_room;
mod log_reserve;
mod sizing;

use index_room::IndexRoom;
pub use log_reserve::LogReserve;
pub use sizing::{fit_to_disk, value_segment_bytes_max};

pub const RESERVE: &str = "reserve";

/// Cap on the checkpoint's share of the reserve.
const CHECKPOINT_BYTES_MAX: u64 = 256 << 20;

/// A reserve takes at most this fraction (1/n) of the file system, or twice that for one segment.
const SIZE_DIVISOR: u64 = 8;

/// A file system too small for a reserve stops counting as full once this fraction (1/n) of it is
/// free. That must be more than a reserve needs on any other, or writes would resume without one, and
/// could fill the disk so far that no checkpoint fits.
const FREE_DIVISOR: u64 = 2;

/// Enough to start and checkpoint a small store.
const RESERVE_BYTES_MIN: u64 = 16 << 20;

/// The step in which a reserve shrinks, because on ext4 with `discard`, durable writes stall while
/// space is freed. Also, a core wakes the reserve thread when its share of the store has grown by
/// an eighth plus this much.
const STEP_BYTES: u64 = 1 << 20;

/// Interval for polling free space after the reserve was released.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A handle to the reserves. Clones share the same state.
#[derive(Clone)]
pub struct DiskReserve {
    state: Arc<State>,
    /// Wakes the thread. A capacity of 1 suffices, because wake-ups coalesce.
    full: SyncSender<()>,
}

#[derive(Default)]
struct State {
    /// Held while changing a reserve or `short`.
    reserves: Mutex<Vec<Reserve>>,
    /// A log has hit a full disk, and the thread has not reacted yet.
    wanted: AtomicBool,
    /// The disk filled up and does not have enough free space yet.
    is_full: AtomicBool,
    /// Incremented whenever space may have become available.
    space_generation: AtomicU64,
    /// A reserve is missing or too small.
    short: AtomicBool,
    /// The logs or the store have grown, so the reserves may have to grow.
    grown: AtomicBool,
    /// A checkpoint has completed, so the reserves may shrink. They must not shrink before the
    /// first checkpoint, because `store_bytes` may still lack the share of some cores.
    may_shrink: AtomicBool,
    /// The sum of the cores' latest [`LogReserve::set_store_bytes`] values.
    store_bytes: AtomicU64,
    /// The size of the latest checkpoint's live data. At startup, no core has reported its share yet.
    checkpoint_bytes: AtomicU64,
    index: IndexRoom,
    wal_dir: PathBuf,
}

#[derive(Clone, Copy, Debug)]
struct DiskUsage {
    /// Total size of each log's latest segment, excluding first segments.
    segments: u64,
    store: u64,
}

/// The thread that manages the reserves, before it is started.
pub struct ReserveThread {
    state: Arc<State>,
    full: Receiver<()>,
}

/// The reserve in one file system.
#[derive(Debug)]
struct Reserve {
    directory: PathBuf,
    /// Cap on the share for the next segments of the logs on this file system.
    logs_bytes: u64,
    /// Cap on the share for the next checkpoint.
    checkpoint_bytes: u64,
}

impl DiskReserve {
    /// Reserves nothing, for logs that are not on a file system.
    pub fn without_reserve() -> DiskReserve {
        DiskReserve::of(Vec::new(), Path::new("")).0
    }

    /// Must be called before anything is written to the directories. If there is no room for a
    /// segment, the reserves are released immediately, because startup needs space too.
    pub fn open(
        data_dir: &Path,
        wal_dir: &Path,
        cores: u16,
        checkpoint_wal_bytes: u64,
    ) -> (DiskReserve, ReserveThread) {
        let logs_bytes = u64::from(cores) * segment_bytes();
        let checkpoint_bytes = checkpoint_wal_bytes.min(CHECKPOINT_BYTES_MAX);
        let data = Reserve { directory: data_dir.to_owned(), logs_bytes, checkpoint_bytes };
        let reserves = if device(data_dir) == device(wal_dir) {
            vec![data]
        } else {
            let logs = Reserve { directory: wal_dir.to_owned(), logs_bytes, checkpoint_bytes: 0 };
            vec![Reserve { logs_bytes: 0, ..data }, logs]
        };
        let (reserve, reserve_thread) = DiskReserve::of(reserves, wal_dir);
        let is_full = |reserve: &Reserve| {
            space(existing(&reserve.directory)).is_ok_and(|space| space.free < space.headroom())
        };
        if reserve.state.reserves().iter().any(is_full) {
            reserve.state.release();
        }
        (reserve, reserve_thread)
    }

    fn of(reserves: Vec<Reserve>, wal_dir: &Path) -> (DiskReserve, ReserveThread) {
        let (full, received) = mpsc::sync_channel(1);
        let state = Arc::new(State {
            reserves: Mutex::new(reserves),
            wal_dir: wal_dir.to_owned(),
            ..State::default()
        });
        (DiskReserve { state: Arc::clone(&state), full }, ReserveThread { state, full: received })
    }

    /// Reports a full disk from a core. The thread releases the reserves, so the core does not
    /// block.
    fn found_full(&self) {
        self.state.wanted.store(true, SeqCst);
        self.wake();
    }

    fn wake(&self) {
        // A full channel already holds a wake-up, and a closed one means that the process is
        // exiting.
        let _ = self.full.try_send(());
    }

    /// Keeps room for the [recovery](Checkpoint::recovery_bytes) of the latest checkpoint. Call it at
    /// startup, and once the files that a new one has replaced are gone.
    pub fn set_checkpoint(&self, checkpoint: &Checkpoint) {
        let value_bytes = checkpoint.live_segment_bytes();
        self.state.checkpoint_bytes.store(checkpoint.block_bytes() + value_bytes, SeqCst);
        self.state.measure_index_room();
        self.state.index.set_checkpoint(checkpoint);
        if self.state.index.is_exhausted() {
            self.release();
        }
    }

    /// Releases the reserves synchronously. Returns whether there were any.
    pub fn release(&self) -> bool {
        let released = self.state.release();
        // The thread must start polling for free space.
        self.wake();
        released
    }
}

impl ReserveThread {
    /// Creates the reserves, whose directories must exist, and spawns the thread. It calls `ring`
    /// when the cores should call [`LogReserve::turn`].
    pub fn start(self, ring: impl Fn() + Send + 'static) -> io::Result<()> {
        let ReserveThread { state, full } = self;
        if !state.is_full.load(SeqCst) {
            state.make();
        }
        state.measure_index_room();
        let manage = move || {
            // Wait until a fixed deadline. A timeout that restarted at each wake-up might never
            // expire while the store grows.
            let mut poll_at = None;
            loop {
                let next = if state.short.load(SeqCst) {
                    let poll_at = poll_at.get_or_insert_with(|| Instant::now() + POLL_INTERVAL);
                    full.recv_timeout(poll_at.saturating_duration_since(Instant::now()))
                } else {
                    full.recv().map_err(|_| RecvTimeoutError::Disconnected)
                };
                match next {
                    Ok(()) if state.wanted.swap(false, SeqCst) => drop(state.release()),
                    Ok(()) if state.grown.swap(false, SeqCst) => state.resize(),
                    Ok(()) => {}
                    Err(RecvTimeoutError::Timeout) => {
                        state.poll();
                        poll_at = None;
                    }
                    Err(RecvTimeoutError::Disconnected) => return,
                }
                ring();
            }
        };
        thread::Builder::new().name("reserve".to_owned()).spawn(manage).map(drop)
    }
}

impl State {
    fn reserves(&self) -> std::sync::MutexGuard<'_, Vec<Reserve>> {
        self.reserves.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Measures the free space beside a complete reserve.
    fn measure_index_room(&self) {
        let reserves = self.reserves();
        // The first one is in the data directory.
        let Some(reserve) = reserves.first() else { return };
        let Ok(space) = space(&reserve.directory) else { return };
        let Ok(free_bytes) = OsFileSystem.free_bytes(&reserve.directory) else { return };
        let missing_bytes = reserve.wanted(self.used(), space.size).saturating_sub(reserve.bytes());
        self.index.set_free_bytes(free_bytes.saturating_sub(missing_bytes));
    }

    /// Releases all reserves because the disk is full. Returns whether there were any.
    fn release(&self) -> bool {
        let mut released = false;
        let reserves = self.reserves();
        for reserve in reserves.iter() {
            let path = reserve.path().display().to_string();
            match reserve.release() {
                Ok(0) => {}
                Ok(bytes) => {
                    released = true;
                    tracing::warn!(path, bytes, "the disk is full; released the reserve");
                }
                Err(error) => tracing::warn!(path, %error, "cannot release the reserve"),
            }
        }
        self.short.store(true, SeqCst);
        drop(reserves);
        self.is_full.store(true, SeqCst);
        self.space_generation.fetch_add(u64::from(released), SeqCst);
        released
    }

    /// Runs every [`POLL_INTERVAL`] while a reserve is missing: tries to recreate it, and checks
    /// whether the disk is still full.
    fn poll(&self) {
        if self.is_full.load(SeqCst) {
            self.measure_index_room();
            if self.index.is_exhausted() {
                self.space_generation.fetch_add(1, SeqCst);
                return;
            }
        }
        // Allocation can fail although space is reported as free, for example because of user
        // quotas.
        let is_rejected = self.make();
        let used = self.used();
        let spaces: Vec<_> = {
            let reserves = self.reserves();
            let mut missing = Vec::new();
            for reserve in reserves.iter() {
                // If the space is unknown, the disk stays as full as it was.
                let Ok(space) = space(&reserve.directory) else { return };
                if reserve.bytes() < reserve.wanted(used, space.size) {
                    missing.push(space);
                }
            }
            missing
        };
        // Hysteresis: the disk counts as full below one free segment, and stays so until
        // `1 / FREE_DIVISOR` of it is free. Otherwise writes would flap between rejected and
        // accepted.
        if is_rejected || spaces.iter().any(|space| space.free < space.headroom()) {
            self.is_full.store(true, SeqCst);
        } else if spaces.iter().all(|space| space.free >= space.size / FREE_DIVISOR) {
            self.is_full.store(false, SeqCst);
        }
        self.space_generation.fetch_add(1, SeqCst);
    }

    /// Creates any missing reserves for which there is room. Returns whether an allocation failed
    /// because the disk is full.
    fn make(&self) -> bool {
        self.allocate_all(&self.reserves())
    }

    /// Resizes the reserves to match the logs and store, unless they have been released.
    fn resize(&self) {
        let reserves = self.reserves();
        if self.short.load(SeqCst) {
            return;
        }
        self.allocate_all(&reserves);
        if self.may_shrink.swap(false, SeqCst) {
            for reserve in reserves.iter() {
                if let Err(error) = reserve.shrink(self.used()) {
                    let path = reserve.path();
                    tracing::warn!(path = %path.display(), %error, "cannot shrink the reserve");
                }
            }
        }
    }

    fn allocate_all(&self, reserves: &[Reserve]) -> bool {
        let mut missing = false;
        let mut is_rejected = false;
        let used = self.used();
        for reserve in reserves {
            let path = reserve.path();
            match reserve.make(used) {
                Ok(Allocation::Unchanged) => {}
                Ok(Allocation::Grown(bytes)) => {
                    tracing::info!(path = %path.display(), bytes, "allocated the disk reserve");
                }
                Ok(Allocation::NoRoom) => missing = true,
                Err(error) if is_full(&error) => (missing, is_rejected) = (true, true),
                Err(error) => {
                    missing = true;
                    tracing::warn!(path = %path.display(), %error, "cannot allocate the disk reserve");
                }
            }
        }
        if missing && !self.short.load(SeqCst) {
            tracing::warn!(
                "not enough disk space for the reserve; it will be allocated when space is available"
            );
        }
        self.short.store(missing, SeqCst);
        is_rejected
    }

    fn used(&self) -> DiskUsage {
        let entries = fs::read_dir(&self.wal_dir).into_iter().flatten().flatten();
        let segments = entries.filter_map(|entry| {
            let name = entry.file_name();
            let (log, segment, suffix) = segment::parse_name(name.to_str()?)?;
            (segment > 1 && suffix == "wal").then(|| ((log, segment), entry.path()))
        });
        let sorted: BTreeMap<_, _> = segments.collect();
        let latest: BTreeMap<_, _> =
            sorted.into_iter().map(|((log, _), path)| (log, path)).collect();
        let segments = latest.values().map(|path| files::disk_bytes(path)).sum();
        let store = self.store_bytes.load(SeqCst).max(self.checkpoint_bytes.load(SeqCst));
        DiskUsage { segments, store }
    }
}

enum Allocation {
    Unchanged,
    /// The reserve was grown to this many bytes.
    Grown(u64),
    /// There is not enough free space. Nothing has changed.
    NoRoom,
}

impl Reserve {
    fn path(&self) -> PathBuf {
        self.directory.join(RESERVE)
    }

    /// The target size on a file system of `size` bytes.
    fn wanted(&self, used: DiskUsage, size: u64) -> u64 {
        let segments = (used.segments + 2 * used.store).min(self.logs_bytes);
        let wanted = segments + used.store.min(self.checkpoint_bytes);
        let most = (self.logs_bytes + self.checkpoint_bytes)
            .min((size / SIZE_DIVISOR).max(segment_bytes().min(2 * size / SIZE_DIVISOR)));
        wanted.next_power_of_two().min(most).max(RESERVE_BYTES_MIN)
    }

    /// The current size, or 0 if the file is sparse.
    fn bytes(&self) -> u64 {
        match fs::metadata(self.path()) {
            Ok(found) if found.blocks() * 512 >= found.len() => found.len(),
            _ => 0,
        }
    }

    /// Creates or grows the reserve, if that leaves room for the next segments.
    fn make(&self, used: DiskUsage) -> io::Result<Allocation> {
        let space = space(&self.directory)?;
        let has = self.bytes();
        let bytes = self.wanted(used, space.size);
        if has >= bytes {
            return Ok(Allocation::Unchanged);
        }
        if has == 0 {
            self.release()?;
        }
        let next_segments = self.logs_bytes.min(space.size / SIZE_DIVISOR).max(space.headroom());
        if space.free.saturating_add(has) < bytes + next_segments {
            return Ok(Allocation::NoRoom);
        }
        let mut options = OpenOptions::new();
        let options = options.write(true).create(true).truncate(false).mode(FILE_MODE);
        let made = allocate(&options.open(self.path())?, bytes);
        if made.is_err() {
            // A partial reserve would only use space that others need.
            self.release()?;
        }
        made.map(|()| Allocation::Grown(bytes))
    }

    /// Truncates the reserve if it is more than twice its target size.
    fn shrink(&self, used: DiskUsage) -> io::Result<()> {
        let mut bytes = self.bytes();
        let wanted = self.wanted(used, space(&self.directory)?.size);
        if bytes > 2 * wanted {
            let file = OpenOptions::new().write(true).open(self.path())?;
            while bytes > wanted {
                bytes = (bytes - STEP_BYTES).max(wanted);
                file.set_len(bytes)?;
                file.sync_all()?;
            }
        }
        Ok(())
    }

    /// Deletes the file and returns the number of bytes freed.
    fn release(&self) -> io::Result<u64> {
        let bytes = fs::metadata(self.path()).map_or(0, |found| found.blocks() * 512);
        match fs::remove_file(self.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            removed => removed.map(|()| bytes),
        }
    }
}

struct Space {
    size: u64,
    /// Bytes available to non-root users.
    free: u64,
}

impl Space {
    /// With less free space than this, the disk is full: the largest segment of a log.
    fn headroom(&self) -> u64 {
        segment_bytes().min(self.size / SIZE_DIVISOR)
    }
}

fn space(path: &Path) -> io::Result<Space> {
    let found = rustix::fs::statvfs(path)?;
    if found.f_blocks == 0 {
        // This file system does not report its size.
        return Ok(Space { size: 0, free: u64::MAX });
    }
    Ok(Space { size: found.f_blocks * found.f_frsize, free: found.f_bavail * found.f_frsize })
}

/// The nearest existing ancestor of `path`, including itself.
fn existing(path: &Path) -> &Path {
    let found = path.ancestors().find(|path| path.exists());
    found.filter(|path| !path.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn device(path: &Path) -> Option<u64> {
    fs::metadata(existing(path)).ok().map(|found| found.dev())
}

fn segment_bytes() -> u64 {
    Options::default().segment_bytes
}

fn allocate(file: &fs::File, bytes: u64) -> io::Result<()> {
    // Unlike `fallocate`, this falls back to writing if the file system cannot preallocate.
    Ok(nix::fcntl::posix_fallocate(file, 0, bytes as libc::off_t)?)
}

#[cfg(test)]
mod tests;
