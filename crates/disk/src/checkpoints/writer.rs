//! Writes a checkpoint's blocks and segments to files, throttled to minimize the impact on clients.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Instant;

use cored_engine::checkpoint_format::ALIGN_BYTES;
use cored_store::mvcc::build::{FileOffset, Sink};
use cored_store::mvcc::checkpoint::FileId;
use cored_wal::Buffer;

use super::{BuildError, failed_in};
use crate::file_system::{Access, Advice, File, FileSystem};

/// Size of one write. Kept small, because a WAL write may have to wait behind it.
const WRITE_BYTES: usize = 256 << 10;

/// Throttling factor: after each unit of work the thread sleeps this many times as long as the work
/// took. When the cores are busy, both the work and the pauses get longer.
const PAUSE_FACTOR: u32 = 2;

/// Creates the files of one checkpoint.
pub(crate) struct CheckpointWriter<'a> {
    fs: &'a dyn FileSystem,
    directory: &'a Path,
    number: u64,
    blocks: Option<OpenFile>,
    segment: Option<OpenFile>,
    pace: Throttle,
    written_bytes: u64,
    /// Roughly what gets written if every block changes.
    expected_bytes: u64,
}

/// A file that is being written, with `O_DIRECT`.
struct OpenFile {
    path: PathBuf,
    file: Box<dyn File>,
    buffer: Buffer,
    /// File offset of the start of the buffer.
    offset: u64,
}

/// Limits background work to a third of the time.
pub struct Throttle {
    began: Instant,
    hurry: ThrottleOverride,
}

impl Throttle {
    pub fn new(hurry: ThrottleOverride) -> Throttle {
        Throttle { began: Instant::now(), hurry }
    }

    /// Call after each unit of work. Sleeps in proportion to its duration, unless throttling is
    /// disabled. `percent` is the build's progress, below 100.
    pub fn pause(&mut self, percent: u8) {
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

impl<'a> CheckpointWriter<'a> {
    pub(crate) fn new(
        fs: &'a dyn FileSystem,
        directory: &'a Path,
        number: u64,
        pace: Throttle,
        expected_bytes: u64,
    ) -> CheckpointWriter<'a> {
        CheckpointWriter {
            fs,
            directory,
            number,
            blocks: None,
            segment: None,
            pace,
            written_bytes: 0,
            expected_bytes,
        }
    }

    fn create(&self, segment: Option<u32>) -> Result<OpenFile, BuildError> {
        let path = self.directory.join(FileId { checkpoint: self.number, segment }.to_string());
        let file = self.fs.open(&path, Access::Create).map_err(failed_in(&path))?;
        file.advise(Advice::Direct);
        Ok(OpenFile { path, file, buffer: Buffer::with_capacity(WRITE_BYTES), offset: 0 })
    }

    fn write(&mut self, open: &mut OpenFile, mut bytes: &[u8]) -> Result<(), BuildError> {
        while !bytes.is_empty() {
            if open.buffer.len() == open.buffer.capacity() {
                self.flush(open)?;
            }
            let room = open.buffer.capacity() - open.buffer.len();
            open.buffer.extend(bytes.split_off(..room.min(bytes.len())).expect("in range"));
        }
        Ok(())
    }

    fn flush(&mut self, open: &mut OpenFile) -> Result<(), BuildError> {
        let OpenFile { path, file, buffer, offset } = open;
        buffer.pad_to(ALIGN_BYTES as usize);
        file.write_at(buffer, *offset).map_err(failed_in(path))?;
        *offset += buffer.len() as u64;
        self.written_bytes += buffer.len() as u64;
        buffer.clear();
        // Writing counts as the first half of the build, and reading back as the second.
        let percent = (self.written_bytes * 50).checked_div(self.expected_bytes).unwrap_or(0);
        self.pace.pause(percent.min(50) as u8);
        Ok(())
    }

    fn close(&mut self, mut open: OpenFile) -> Result<(), BuildError> {
        self.flush(&mut open)?;
        open.file.sync().map_err(failed_in(&open.path))
    }

    /// Makes the blocks durable. A segment is durable once it has ended.
    pub(crate) fn finish(&mut self) -> Result<(), BuildError> {
        assert!(self.segment.is_none(), "the last segment has not ended");
        match self.blocks.take() {
            Some(open) => self.close(open),
            None => Ok(()),
        }
    }
}

impl Sink for CheckpointWriter<'_> {
    type Error = BuildError;

    fn block(&mut self, bytes: &[u8]) -> Result<FileOffset, BuildError> {
        let mut open = match self.blocks.take() {
            Some(open) => open,
            None => self.create(None)?,
        };
        let offset = open.offset + open.buffer.len() as u64;
        self.write(&mut open, bytes)?;
        open.buffer.pad_to(ALIGN_BYTES as usize);
        self.blocks = Some(open);
        Ok(FileOffset { file: self.number, offset })
    }

    fn random(&mut self) -> u64 {
        self.fs.random()
    }

    fn append(&mut self, segment: u32, bytes: &[u8]) -> Result<(), BuildError> {
        let mut open = match self.segment.take() {
            Some(open) => open,
            None => self.create(Some(segment))?,
        };
        self.write(&mut open, bytes)?;
        self.segment = Some(open);
        Ok(())
    }

    fn end_segment(&mut self) -> Result<FileOffset, BuildError> {
        let open = self.segment.take().expect("a segment is not empty");
        self.close(open)?;
        Ok(FileOffset { file: self.number, offset: 0 })
    }
}
