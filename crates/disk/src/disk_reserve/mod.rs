//! The disk reserve: space that is set aside for when the disk fills up.
//!
//! The reserve is a preallocated file named `reserve`, managed by a dedicated thread. When a log or
//! a checkpoint hits a full disk, the file is released (deleted) so that both can continue, and
//! core 0 reports the full disk to the engine. Once there is enough free space the file is
//! recreated, and the disk no longer counts as full.
//!
//! Its *fixed part* is one segment for each log, plus `--checkpoint-wal-bytes` (at most 256 MiB) for
//! the next checkpoint. The module `space` limits that on a small file system, and decides
//! whether it is full.
//!
//! Deleting the keys of a large index takes more space than that, and a disk without such room counts
//! as full. That stops the member's own writes in time, but not another program's. So the file also
//! holds that room, as its *recovery part*. The member gives this part up if a build or a copy may need
//! the space, without counting the disk as full, and takes it again after each checkpoint.
//!
//! Only a measurement makes the disk full. What the keys since the latest checkpoint will need is an
//! estimate. If that leaves no room, the disk *may be full*: the engine then starts a checkpoint, which
//! yields the next measurement, and slows the writes until it is complete.
//!
//! A snapshot or a reflink copy can share the reserve's blocks, and deleting it would then free
//! nothing. Such a file is replaced.
//!
//! If the logs and the data directory are on different file systems, each gets its own reserve.

use std::fs::{self, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::thread;
use std::time::{Duration, Instant};

use cored_store::mvcc::checkpoint::Checkpoint;
use cored_wal::disk::is_full;
use parking_lot::Mutex;

use super::files::FILE_MODE;

mod extents;
mod log_reserve;
mod sizing;
mod space;

pub use log_reserve::LogReserve;
pub use sizing::{fit_to_disk, value_segment_bytes_max};
use space::{RESERVE_BYTES_MIN, Space};

pub const RESERVE: &str = "reserve";

/// Cap on the checkpoint's share of the reserve.
const CHECKPOINT_BYTES_MAX: u64 = 256 << 20;

/// Interval for polling free space after the reserve was released, and otherwise for checking that it
/// is not shared.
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
    /// The estimate for the new keys has left no room. Only a measurement clears this.
    may_be_full: AtomicBool,
    /// Incremented whenever space may have become available.
    space_generation: AtomicU64,
    /// A reserve is missing.
    short: AtomicBool,
    /// What the latest checkpoint needs to [recover](Checkpoint::recovery_bytes).
    checkpoint_recovery_bytes: AtomicU64,
    /// An upper bound on the same for the newer keys of all cores. During a slow build, clients can
    /// add several times the keys that made it due.
    new_recovery_bytes: AtomicU64,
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
    /// The size of the fixed part.
    bytes: u64,
    /// Whether the file would take the member's memory, as on a tmpfs.
    is_in_memory: bool,
    /// Whether the checkpoints are on this file system.
    has_checkpoints: bool,
    /// The latest measurement. It is not repeated during a build, whose files are temporary. `None`
    /// if the directory cannot be examined.
    space: Option<Space>,
}

impl DiskReserve {
    /// Reserves nothing, for logs that are not on a file system.
    pub fn without_reserve() -> DiskReserve {
        DiskReserve::of(Vec::new()).0
    }

    /// Must be called before anything is written to the directories. If there is no room for a
    /// segment, the reserves are released immediately, because startup needs space too.
    pub fn open(
        data_dir: &Path,
        wal_dir: &Path,
        cores: u16,
        checkpoint_wal_bytes: u64,
    ) -> (DiskReserve, ReserveThread) {
        let logs_bytes = u64::from(cores) * crate::logs::segment_bytes(cores, checkpoint_wal_bytes);
        let checkpoint_bytes = checkpoint_wal_bytes.min(CHECKPOINT_BYTES_MAX);
        let reserves = if device(data_dir) == device(wal_dir) {
            vec![Reserve::new(data_dir, logs_bytes + checkpoint_bytes, true)]
        } else {
            let logs = Reserve::new(wal_dir, logs_bytes, false);
            vec![Reserve::new(data_dir, checkpoint_bytes, true), logs]
        };
        let (reserve, reserve_thread) = DiskReserve::of(reserves);
        if reserve.state.finds_full() {
            reserve.state.release();
        }
        (reserve, reserve_thread)
    }

    fn of(reserves: Vec<Reserve>) -> (DiskReserve, ReserveThread) {
        let (full, received) = mpsc::sync_channel(1);
        let state = Arc::new(State { reserves: Mutex::new(reserves), ..State::default() });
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
        // No compaction can remove the latest tombstones before the next write, so they must not be
        // the reason why writes are rejected. Their space therefore counts as free.
        let bytes = checkpoint.recovery_bytes().saturating_sub(checkpoint.last_deleted_bytes());
        self.state.checkpoint_recovery_bytes.store(bytes, SeqCst);
        self.state.measure();
        if self.state.finds_full() {
            self.release();
        }
        self.state.resize();
        self.state.may_be_full.store(self.state.estimates_full(), SeqCst);
    }

    /// Call before a build. Gives up the recovery part, unless the build has ample room beside it.
    pub fn before_build(&self) {
        let recovery_bytes = self.state.checkpoint_recovery_bytes.load(SeqCst);
        let is_tight = |reserve: &Reserve| {
            reserve.read_space().is_ok_and(|space| !space.is_ample(reserve.bytes, recovery_bytes))
        };
        let is_tight = self.state.reserves.lock().iter().any(is_tight);
        if is_tight {
            self.shrink();
        }
    }

    /// Gives up the recovery part until the next checkpoint.
    pub fn shrink(&self) {
        let has_recovery_part = |reserve: &Reserve| reserve.file_bytes() > reserve.bytes;
        if !self.state.reserves.lock().iter().any(has_recovery_part) {
            return;
        }
        // Another program may have filled the disk since the latest measurement.
        self.state.measure();
        if self.state.finds_full() {
            self.release();
        } else {
            self.state.reserves.lock().iter().for_each(|reserve| reserve.set_recovery_part(0));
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
    /// Creates the reserves, whose directories must exist, and spawns the thread. It calls `wake_cores`
    /// when the cores should call [`LogReserve::turn`].
    pub fn start(self, wake_cores: impl Fn() + Send + 'static) -> io::Result<()> {
        let ReserveThread { state, full } = self;
        if !state.is_full.load(SeqCst) {
            state.make();
            state.resize();
        }
        let manage = move || {
            // Wait until a fixed deadline. A timeout that restarted at each wake-up might never
            // expire while keys are added.
            let mut poll_at = Instant::now() + POLL_INTERVAL;
            let mut was_short = false;
            loop {
                let is_short = state.short.load(SeqCst);
                if is_short && !was_short {
                    // The member needs time to use the space that was just released.
                    poll_at = Instant::now() + POLL_INTERVAL;
                }
                was_short = is_short;
                match full.recv_timeout(poll_at.saturating_duration_since(Instant::now())) {
                    Ok(()) if state.wanted.swap(false, SeqCst) => drop(state.release()),
                    Ok(()) => state.check_estimate(),
                    Err(RecvTimeoutError::Timeout) => {
                        poll_at = Instant::now() + POLL_INTERVAL;
                        if is_short {
                            state.poll();
                        } else if state.reserves.lock().iter().any(Reserve::is_shared) {
                            state.make();
                        } else {
                            continue;
                        }
                    }
                    Err(RecvTimeoutError::Disconnected) => return,
                }
                wake_cores();
            }
        };
        thread::Builder::new().name("reserve".to_owned()).spawn(manage).map(drop)
    }
}

impl State {
    fn measure(&self) {
        for reserve in self.reserves.lock().iter_mut() {
            reserve.measure();
        }
    }

    /// Whether a file system is full, as far as the latest measurement shows. One whose space is
    /// unknown stays as full as it was.
    fn finds_full(&self) -> bool {
        self.is_full_with(0)
    }

    /// Whether a file system may be full once a checkpoint has the new keys.
    fn estimates_full(&self) -> bool {
        // A deletion takes two copies of a new key, and the key itself was not yet on the measured
        // disk. The reserve covers none of that: on a small disk, the logs' segments need it all.
        self.is_full_with(self.new_recovery_bytes.load(SeqCst) / 2 * 3)
    }

    fn check_estimate(&self) {
        self.may_be_full.fetch_or(self.estimates_full(), SeqCst);
    }

    fn is_full_with(&self, new_bytes: u64) -> bool {
        let was_full = self.is_full.load(SeqCst);
        let recovery_bytes = self.checkpoint_recovery_bytes.load(SeqCst) + new_bytes;
        self.reserves.lock().iter().any(|reserve| {
            let Some(space) = reserve.space else { return was_full };
            let recovery_bytes = if reserve.has_checkpoints { recovery_bytes } else { 0 };
            space.is_full(was_full, reserve.bytes, recovery_bytes)
        })
    }

    /// Makes the recovery part as large as the latest checkpoint needs and the disk allows.
    fn resize(&self) {
        let recovery_bytes = self.checkpoint_recovery_bytes.load(SeqCst);
        for reserve in self.reserves.lock().iter() {
            reserve.set_recovery_part(recovery_bytes);
        }
    }

    /// Releases all reserves because the disk is full. Returns whether there were any.
    fn release(&self) -> bool {
        let mut released = false;
        let reserves = self.reserves.lock();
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
        self.measure();
        // Allocation can fail although space is reported as free, for example because of user
        // quotas.
        let is_full = self.finds_full() || self.make();
        self.is_full.store(is_full, SeqCst);
        self.may_be_full.store(self.estimates_full(), SeqCst);
        self.space_generation.fetch_add(1, SeqCst);
    }

    /// Creates any missing reserves for which there is room. Returns whether an allocation failed
    /// because the disk is full.
    fn make(&self) -> bool {
        let mut missing = false;
        let mut is_rejected = false;
        let reserves = self.reserves.lock();
        for reserve in reserves.iter() {
            let path = reserve.path();
            match reserve.make() {
                Ok(Allocation::Unchanged) => {}
                Ok(Allocation::Created) => {
                    let bytes = reserve.bytes;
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
}

enum Allocation {
    Unchanged,
    Created,
    /// There is not enough free space. Nothing has changed.
    NoRoom,
}

impl Reserve {
    fn new(directory: &Path, wanted_bytes: u64, has_checkpoints: bool) -> Reserve {
        let found = rustix::fs::statfs(existing(directory));
        let is_in_memory = found.is_ok_and(|found| found.f_type == libc::TMPFS_MAGIC);
        let directory = directory.to_owned();
        let mut reserve =
            Reserve { directory, bytes: 0, is_in_memory, has_checkpoints, space: None };
        reserve.measure();
        reserve.bytes = match reserve.space {
            Some(space) if !is_in_memory => space.reserve_bytes(wanted_bytes),
            _ => RESERVE_BYTES_MIN,
        };
        reserve
    }

    fn measure(&mut self) {
        self.space = self.read_space().ok();
    }

    fn read_space(&self) -> io::Result<Space> {
        let found = space(existing(&self.directory))?;
        let reserved = self.file_bytes();
        Ok(Space { free: found.free.saturating_add(reserved), reserved, ..found })
    }

    fn path(&self) -> PathBuf {
        self.directory.join(RESERVE)
    }

    fn is_shared(&self) -> bool {
        // A file system that cannot list extents does not share them either.
        fs::File::open(self.path()).and_then(|file| extents::is_shared(&file)).unwrap_or(false)
    }

    /// The current size, or 0 if deleting the file would not free that much: it is sparse or shared.
    fn file_bytes(&self) -> u64 {
        match fs::metadata(self.path()) {
            Ok(found) if found.blocks() * 512 >= found.len() && !self.is_shared() => found.len(),
            _ => 0,
        }
    }

    /// Creates the reserve, if that leaves room for the next segments.
    fn make(&self) -> io::Result<Allocation> {
        if self.file_bytes() >= self.bytes {
            return Ok(Allocation::Unchanged);
        }
        if !self.read_space()?.has_room_for(self.bytes) {
            return Ok(Allocation::NoRoom);
        }
        // It may be sparse, shared, or too small for the flags.
        self.release()?;
        let mut options = OpenOptions::new();
        let options = options.write(true).create(true).truncate(false).mode(FILE_MODE);
        let made = allocate(&options.open(self.path())?, 0..self.bytes);
        if made.is_err() {
            // A partial reserve would only use space that others need.
            self.release()?;
        }
        made.map(|()| Allocation::Created)
    }

    /// Resizes an existing reserve for a checkpoint that needs `recovery_bytes`.
    fn set_recovery_part(&self, recovery_bytes: u64) {
        let Ok(space) = self.read_space() else { return };
        let mut bytes = self.bytes;
        if self.has_checkpoints && !self.is_in_memory {
            bytes += space.recovery_part_bytes(self.bytes, recovery_bytes);
        }
        if space.reserved < self.bytes || space.reserved == bytes {
            return;
        }
        let resized = OpenOptions::new().write(true).open(self.path()).and_then(|file| {
            if bytes < space.reserved {
                return file.set_len(bytes);
            }
            // A quota can leave less room than the file system reports.
            allocate(&file, space.reserved..bytes).or_else(|error| {
                file.set_len(space.reserved)?;
                if is_full(&error) { Ok(()) } else { Err(error) }
            })
        });
        if let Err(error) = resized {
            tracing::warn!(path = %self.path().display(), %error, "cannot resize the disk reserve");
        }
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

fn space(path: &Path) -> io::Result<Space> {
    let found = rustix::fs::statvfs(path)?;
    if found.f_blocks == 0 {
        // This file system does not report its size.
        return Ok(Space { size: 0, free: u64::MAX, reserved: 0 });
    }
    Ok(Space {
        size: found.f_blocks * found.f_frsize,
        free: found.f_bavail * found.f_frsize,
        reserved: 0,
    })
}

/// The nearest existing ancestor of `path`, including itself.
fn existing(path: &Path) -> &Path {
    let found = path.ancestors().find(|path| path.exists());
    found.filter(|path| !path.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn device(path: &Path) -> Option<u64> {
    fs::metadata(existing(path)).ok().map(|found| found.dev())
}

fn allocate(file: &fs::File, range: Range<u64>) -> io::Result<()> {
    // Unlike `fallocate`, this falls back to writing if the file system cannot preallocate.
    let len = (range.end - range.start) as libc::off_t;
    Ok(nix::fcntl::posix_fallocate(file, range.start as libc::off_t, len)?)
}

#[cfg(test)]
mod tests;
