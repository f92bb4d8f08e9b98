//! Writes a checkpoint's blocks to a file, throttled to minimize the impact on clients.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Instant;

use cored_engine::checkpoint_format::ALIGN_BYTES;
use cored_store::mvcc::build::Sink;
use cored_wal::Buffer;

use super::{BuildError, PAUSE_FACTOR, WRITE_BYTES, failed_in};
use crate::file_system::{Access, Advice, File, FileSystem};

/// A block file that is being written, with `O_DIRECT`.
pub(super) struct BlockFile {
    pub(super) number: u64,
    path: PathBuf,
    file: Box<dyn File>,
    buffer: Buffer,
    /// File offset of the start of `buffer`.
    offset: u64,
    pace: Throttle,
    /// The previous checkpoint's size, which is roughly what gets written if every block changes.
    base_bytes: u64,
    /// The memory that this process may use.
    memory_bytes: u64,
}

pub(super) struct Throttle {
    pub(super) began: Instant,
    pub(super) hurry: ThrottleOverride,
}

impl Throttle {
    /// Call after each unit of work. Sleeps in proportion to its duration, unless throttling is
    /// disabled. `percent` is the build's progress, below 100.
    pub(super) fn pause(&mut self, percent: u8) {
        if !self.hurry.is_on(percent) {
            thread::sleep(self.began.elapsed() * PAUSE_FACTOR);
        }
        self.began = Instant::now();
    }
}

/// A shared switch that turns off the throttling of checkpoint builds: at shutdown, while a build
/// is behind its target progress, and while a peer is waiting for a checkpoint.
#[derive(Clone, Debug, Default)]
pub struct ThrottleOverride(Arc<Reasons>);

#[derive(Debug, Default)]
struct Reasons {
    stops: AtomicBool,
    /// The target progress, in percent. A build is not throttled until it has reached it.
    percent: AtomicU8,
    waiting: AtomicUsize,
}

/// A guard that disables throttling while a peer waits for a checkpoint.
pub(crate) struct WaiterGuard(ThrottleOverride);

impl ThrottleOverride {
    pub fn disable_permanently(&self) {
        self.0.stops.store(true, Relaxed);
    }

    /// Disables throttling until the current build reaches `percent`.
    pub fn until(&self, percent: u8) {
        self.0.percent.fetch_max(percent, Relaxed);
    }

    /// Resets the target progress. Call before each build.
    pub fn end(&self) {
        self.0.percent.store(0, Relaxed);
    }

    /// Disables throttling until the returned guard is dropped.
    pub(crate) fn await_checkpoint(&self) -> WaiterGuard {
        self.0.waiting.fetch_add(1, Relaxed);
        WaiterGuard(self.clone())
    }

    pub(crate) fn is_awaited(&self) -> bool {
        self.0.waiting.load(Relaxed) > 0
    }

    fn is_on(&self, percent: u8) -> bool {
        self.0.stops.load(Relaxed) || percent < self.0.percent.load(Relaxed) || self.is_awaited()
    }
}

impl Drop for WaiterGuard {
    fn drop(&mut self) {
        self.0.0.waiting.fetch_sub(1, Relaxed);
    }
}

impl BlockFile {
    pub(super) fn create(
        fs: &dyn FileSystem,
        number: u64,
        path: PathBuf,
        pace: Throttle,
        base_bytes: u64,
    ) -> Result<BlockFile, BuildError> {
        let file = fs.open(&path, Access::Create).map_err(failed_in(&path))?;
        file.advise(Advice::Direct);
        let buffer = Buffer::with_capacity(2 * WRITE_BYTES);
        let memory_bytes = fs.cache_bytes();
        Ok(BlockFile { number, path, file, buffer, offset: 0, pace, base_bytes, memory_bytes })
    }

    fn write(&mut self) -> Result<(), BuildError> {
        self.file.write_at(&self.buffer, self.offset).map_err(failed_in(&self.path))?;
        self.offset += self.buffer.len() as u64;
        self.buffer.clear();
        // Writing counts as the first half of the build, and reading back as the second.
        let percent = (self.offset * 50).checked_div(self.base_bytes).unwrap_or(0);
        self.pace.pause(percent.min(50) as u8);
        Ok(())
    }

    /// Flushes and syncs the file. Returns whether it contains any blocks.
    pub(super) fn finish(&mut self) -> Result<bool, BuildError> {
        self.write()?;
        self.file.sync().map_err(failed_in(&self.path))?;
        Ok(self.offset > 0)
    }
}

impl Sink for BlockFile {
    type Error = BuildError;

    fn block(&mut self, bytes: &[u8]) -> Result<(u64, u64), BuildError> {
        let offset = self.offset + self.buffer.len() as u64;
        let mut left = bytes;
        while !left.is_empty() {
            let room = self.buffer.capacity() - self.buffer.len();
            let (fits, more) = left.split_at(room.min(left.len()));
            self.buffer.extend(fits);
            left = more;
            if self.buffer.len() == self.buffer.capacity() {
                self.write()?;
            }
        }
        self.buffer.pad_to(ALIGN_BYTES as usize);
        if self.buffer.len() >= WRITE_BYTES {
            self.write()?;
        }
        Ok((self.number, offset))
    }

    fn lacks_memory(&self) -> bool {
        self.base_bytes > self.memory_bytes
    }
}
