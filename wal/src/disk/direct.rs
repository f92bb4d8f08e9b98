//! The files of a log on a real disk, written with `O_DIRECT` if the file system supports it, by an
//! io_uring ring or by threads.
//!
//! Group writes use `RWF_DSYNC`, so a write that has ended is durable. Filling with zeros does not;
//! one fsync at the end is enough. Background jobs (see `job.rs`) run one at a time, beside the
//! group writes. Removed files release their blocks when no other job waits.
//!
//! **A killed process may still write.** Its last requests can reach the device after the next
//! process has read the log. So each segment is locked through the same open file as the writes.
//! The kernel keeps that file open until they have ended, and [`Disk::list`] waits for the lock of
//! each segment before anything is read.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::mem::{self, ManuallyDrop};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crate::area::{Area, Arrived};
use crate::buffer::{BLOCK_BYTES, Buffer};
use crate::disk::{Completion, Disk, SegmentFile, is_full, is_temporary, last_words};
use crate::error::Error;
use crate::segment;

mod directory;
mod job;
mod operation;
mod ring;
mod spares;
mod threads;

pub use directory::{Directory, FileLock};

use job::{Job, Outcome, RunningJob, Spare};
use operation::{Backend, Operation, eventfd};
use ring::Ring;
use spares::Spares;
use threads::Threads;

/// The maximum number of removed files whose blocks are released later. With more, the space would
/// be released too late.
const DEFERRED_MAX: usize = 16;

/// Reads at the start: how many run in parallel, and their size.
const READS_MAX: usize = 8;
const READ_BYTES: usize = 1 << 20;

/// Id of the operation of a background job. Ids of writes start at 1.
const JOB: u64 = 0;

/// How a log's files are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// Through an io_uring ring.
    Ring,
    /// By threads with plain system calls, if io_uring is missing or forbidden.
    Threads,
}

/// The storage of a log's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Medium {
    /// A disk, without the page cache.
    Direct,
    /// A disk, through the page cache, since the file system does not support `O_DIRECT`: slower,
    /// but as safe.
    Buffered,
    /// Memory: all data is lost when the machine stops.
    Memory,
}

/// The files of one log in a [`Directory`].
///
/// It may be opened on one thread and used on another. Dropping it blocks until its operations have
/// ended.
pub struct DirectDisk {
    directory: Arc<Directory>,
    log: u16,
    backend: Box<dyn Backend>,
    medium: Medium,
    files: BTreeMap<u64, SegmentHandle>,
    spares: Spares,
    keeps_spares: bool,
    writes: BTreeMap<u64, Write>,
    writes_started: u64,
    jobs: VecDeque<Job>,
    running: Option<RunningJob>,
    /// Removed files whose blocks are released when no other job waits.
    deferred: VecDeque<RunningJob>,
    /// Release blocks at once: the disk is full, or the log is being closed.
    releases_now: bool,
    /// A segment could not be created for lack of space or descriptors: first release the blocks of
    /// removed files, at once, which also closes them.
    out_of_space: bool,
    /// A job failed, so no further job starts: a gap between segments would look like damage.
    jobs_stopped: bool,
    /// Syncs the directory, so that the names that were found are durable.
    names_sync: Option<JoinHandle<io::Result<()>>>,
}

struct SegmentHandle {
    file: OwnedFd,
    bytes: u64,
}

/// A group write in flight. The buffer stays here until the kernel no longer needs it.
struct Write {
    token: u64,
    operation: Operation,
    buffer: Buffer,
}

impl DirectDisk {
    /// The disk of log `log` in `directory`. Creates a probe file and removes it again.
    ///
    /// # Errors
    /// [`Error::Unsupported`] if io_uring is wanted and missing or forbidden, or if the file system
    /// does not support durable writes; [`Error::Io`] for anything else.
    pub fn open(directory: &Arc<Directory>, log: u16, way: Way) -> Result<DirectDisk, Error> {
        let failed = |error| Error::io("start threads for", directory.name(), 0, error);
        let backend: Box<dyn Backend> = match way {
            Way::Ring => Box::new(Ring::new(&directory.name())?),
            Way::Threads => Box::new(Threads::new(log).map_err(failed)?),
        };
        let medium = if directory.is_in_memory() { Medium::Memory } else { Medium::Direct };
        let mut disk = DirectDisk {
            directory: directory.clone(),
            log,
            backend,
            medium,
            files: BTreeMap::new(),
            spares: Spares::default(),
            keeps_spares: true,
            writes: BTreeMap::new(),
            writes_started: 0,
            jobs: VecDeque::new(),
            running: None,
            deferred: VecDeque::new(),
            releases_now: false,
            out_of_space: false,
            jobs_stopped: false,
            names_sync: None,
        };
        disk.probe()?;
        Ok(disk)
    }

    /// The storage of this log.
    #[must_use]
    pub fn medium(&self) -> Medium {
        self.medium
    }

    /// Tries one durable write, so that a file system that does not support it is reported now and
    /// not at the first commit. A full disk is accepted: the existing files may be enough.
    fn probe(&mut self) -> Result<(), Error> {
        let name = self.name(0, "new");
        let removed = self.directory.remove(&name);
        if let Err(error) = removed
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(Error::io("remove", name, 0, error));
        }
        let opened = self.directory.open_file(&name, true);
        if opened.as_ref().is_err_and(is_full) {
            return Ok(());
        }
        let file = opened.map_err(|error| self.refused("a new file", error))?;
        if !directory::make_direct(file.as_raw_fd()) && self.medium == Medium::Direct {
            self.medium = Medium::Buffered;
        }
        self.files.insert(0, SegmentHandle { file: file.into(), bytes: 0 });
        let started = self.start_write(0, 0, 0, Buffer::zeroed(BLOCK_BYTES));
        let ended = started.and_then(|()| self.reap_one(true));
        self.files.remove(&0);
        let removed = self.directory.remove(&name);
        let written = ended.and_then(|completion| match completion {
            Some(Completion::Written { result, .. }) => result.map(drop),
            _ => unreachable!("only a write was asked for"),
        });
        if !written.as_ref().is_err_and(is_full) {
            written.map_err(|error| self.refused("a durable write", error))?;
        }
        removed.map_err(|error| Error::io("remove", name, 0, error))
    }

    fn refused(&self, what: &'static str, error: io::Error) -> Error {
        let directory = self.directory.name();
        match error.raw_os_error() {
            Some(libc::EINVAL | libc::EOPNOTSUPP | libc::ENOSYS) => {
                Error::Unsupported { what, directory, source: Arc::new(error) }
            }
            _ => Error::io("write into", directory, 0, error),
        }
    }

    fn start_write(
        &mut self,
        token: u64,
        segment: u64,
        offset_bytes: u64,
        buffer: Buffer,
    ) -> io::Result<()> {
        let bytes = u32::try_from(buffer.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
        self.writes_started += 1;
        let id = self.writes_started;
        let (file, start) = (self.fd(segment)?, buffer.as_ptr());
        let operation = Operation::Write { file, offset_bytes, start, bytes, durable: true };
        self.writes.insert(id, Write { token, operation, buffer });
        // SAFETY: the buffer stays in `writes` and its file in `files` until the completion was
        // received: a segment is retired only when its writes have ended. For the end of `self`,
        // see `drop`.
        unsafe { self.backend.start(id, operation) }
    }

    /// Takes one completion of the backend. Returns it if it concerns the log.
    fn reap_one(&mut self, wait: bool) -> io::Result<Option<Completion>> {
        while let Some((id, result)) = self.backend.next(wait)? {
            let cancelled = result.as_ref().is_err_and(is_cancelled);
            if id == JOB {
                if let Some(completion) = self.job_ended(result, cancelled)? {
                    return Ok(Some(completion));
                }
                continue;
            }
            if cancelled {
                // SAFETY: as in `start_write`; the buffer was kept.
                unsafe { self.backend.start(id, self.writes[&id].operation) }?;
                continue;
            }
            let write = self.writes.remove(&id).expect("each write ends once");
            return Ok(Some(Completion::Written {
                token: write.token,
                buffer: write.buffer,
                result,
            }));
        }
        Ok(None)
    }

    /// Starts the next background job if none is running.
    fn start_jobs(&mut self) -> io::Result<()> {
        if self.running.is_some() || self.jobs_stopped {
            return Ok(());
        }
        self.out_of_space &= !self.deferred.is_empty();
        let job = if self.out_of_space { None } else { self.jobs.pop_front() };
        self.running = match job {
            Some(Job::Prepare { segment, bytes, header }) => {
                Some(self.begin_prepare(segment, bytes, header))
            }
            Some(Job::Retire { segment }) => Some(self.begin_retire(segment)?),
            Some(Job::Discard { spare: Spare { segment, name, bytes, file } }) => {
                Some(self.begin_remove(segment, bytes, file, &name))
            }
            None => self.deferred.pop_front(),
        };
        self.continue_job()
    }

    /// Starts the next step of the running job, or defers the job if the step can wait and another
    /// job waits.
    fn continue_job(&mut self) -> io::Result<()> {
        let Some(running) = &mut self.running else {
            return Ok(());
        };
        if self.releases_now || self.out_of_space || self.deferred.len() >= DEFERRED_MAX {
            running.hurry();
        }
        if !running.can_be_deferred() || self.jobs.is_empty() {
            return self.start_step();
        }
        self.deferred.extend(self.running.take());
        self.start_jobs()
    }

    fn begin_prepare(&mut self, segment: u64, bytes: u64, header: Buffer) -> RunningJob {
        let spare = self.spares.take(bytes);
        let new_name = self.name(segment, "new");
        RunningJob::prepare(segment, bytes, header, spare, &new_name, &self.name(segment, "wal"))
    }

    fn begin_retire(&mut self, segment: u64) -> io::Result<RunningJob> {
        let handle = self.files.remove(&segment).ok_or(io::ErrorKind::NotFound)?;
        let SegmentHandle { file, bytes } = handle;
        let name = self.name(segment, "wal");
        if !self.keeps_spares || !self.spares.has_room(bytes) {
            return Ok(self.begin_remove(segment, bytes, file, &name));
        }
        Ok(RunningJob::keep_as_spare(segment, bytes, file, &name, &self.name(segment, "spare")))
    }

    fn begin_remove(&self, segment: u64, bytes: u64, file: OwnedFd, name: &str) -> RunningJob {
        RunningJob::remove(segment, bytes, file, name, &self.name(segment, "new"))
    }

    fn start_step(&mut self) -> io::Result<()> {
        let running = self.running.as_ref().expect("a job is running");
        let operation = running.operation(self.directory.fd());
        // SAFETY: the operation points into `running`, which is kept until the completion was
        // received. For the end of `self`, see `drop`.
        unsafe { self.backend.start(JOB, operation) }
    }

    fn job_ended(
        &mut self,
        result: io::Result<usize>,
        cancelled: bool,
    ) -> io::Result<Option<Completion>> {
        let mut running = self.running.take().expect("a job is running");
        let more = if cancelled { Ok(true) } else { running.advance(result) };
        let result = match more {
            Ok(true) => {
                self.running = Some(running);
                return self.continue_job().map(|()| None);
            }
            Ok(false) => Ok(()),
            Err(error) => Err(error),
        };
        let lacks = result.as_ref().is_err_and(is_temporary);
        if lacks && running.is_prepare() && !self.deferred.is_empty() {
            self.out_of_space = true;
            self.jobs.push_front(running.restart());
            return self.start_jobs().map(|()| None);
        }
        let bytes = running.bytes();
        let outcome = running.finish(result);
        self.jobs_stopped |= outcome.is_fatal();
        let completion = match outcome {
            Outcome::Prepared { segment, result } => {
                let result = result.map(|file| {
                    self.files.insert(segment, SegmentHandle { file, bytes });
                });
                Completion::Prepared { segment, result }
            }
            Outcome::Retired { segment, result } => {
                let result = result.map(|spare| self.spares.files.extend(spare));
                Completion::Retired { segment, result }
            }
        };
        self.start_jobs()?;
        Ok(Some(completion))
    }

    fn name(&self, segment: u64, suffix: &str) -> String {
        segment::name(self.log, segment, suffix)
    }

    fn fd(&self, segment: u64) -> io::Result<RawFd> {
        let handle = self.files.get(&segment).ok_or(io::ErrorKind::NotFound)?;
        Ok(handle.file.as_raw_fd())
    }

    /// Reads up to `bytes` of a segment, from `offset_bytes`, into the memory at `start`. Calls
    /// `arrived` with the number of bytes read so far whenever it has grown, until it returns
    /// `false`. Several reads run in parallel, so that the device is never idle.
    ///
    /// # Safety
    /// Until this returns, only this function writes to the memory. Bytes that were reported to
    /// `arrived` are not written again.
    unsafe fn read_into(
        &mut self,
        segment: u64,
        offset_bytes: u64,
        start: *mut u8,
        bytes: usize,
        arrived: &mut dyn FnMut(usize) -> bool,
    ) -> io::Result<usize> {
        assert_eq!(self.backend.under_way(), 0, "reading is for the start");
        let file = self.fd(segment)?;
        let (mut asked, mut end, mut failed) = (0, bytes, None);
        // Which of the parts after `upto` have arrived.
        let (mut upto, mut parts) = (0, VecDeque::new());
        loop {
            while asked < end && failed.is_none() && self.backend.under_way() < READS_MAX {
                let part = READ_BYTES.min(end - asked);
                let read = Operation::Read {
                    file,
                    offset_bytes: offset_bytes + asked as u64,
                    start: start.wrapping_add(asked),
                    bytes: part as u32,
                };
                // SAFETY: the caller provides the range, parts do not overlap, and this loop
                // receives every completion before it ends.
                if let Err(error) = unsafe { self.backend.start(asked as u64, read) } {
                    failed = Some(error);
                }
                asked += part;
                parts.push_back(false);
            }
            let next = self.backend.next(true);
            match next.unwrap_or_else(|error| abort_reading(&error)) {
                None => break,
                Some((at, Ok(read))) => {
                    let at = at as usize;
                    if read < READ_BYTES.min(bytes - at) {
                        end = end.min(at + read);
                    }
                    parts[(at - upto) / READ_BYTES] = true;
                }
                Some((_, Err(error))) => failed = Some(error),
            }
            let before = upto;
            while parts.front() == Some(&true) {
                parts.pop_front();
                upto += READ_BYTES;
            }
            if upto.min(end) > before.min(end) && failed.is_none() && !arrived(upto.min(end)) {
                // Reads in flight must still end.
                end = upto.min(end);
            }
        }
        match failed {
            Some(error) => Err(error),
            None => Ok(end),
        }
    }

    /// Waits until the names that `list` found are durable.
    fn sync_names(&mut self) -> io::Result<()> {
        let Some(sync) = self.names_sync.take() else { return Ok(()) };
        let ended = sync.join().unwrap_or_else(|_| Err(io::Error::other("a thread panicked")));
        let name = self.directory.name();
        ended.map_err(|error| io::Error::new(error.kind(), format!("sync {name}: {error}")))
    }

    /// Opens a file of an earlier process, after the last request of that process has ended.
    fn adopt(&self, name: &str) -> io::Result<SegmentHandle> {
        let file = self.directory.open_file(name, false)?;
        if directory::lock(file.as_raw_fd(), libc::LOCK_NB).is_err() {
            tracing::info!(name, "waits until the disk has ended the writes of a killed process");
            directory::lock(file.as_raw_fd(), 0)?;
        }
        if !directory::make_direct(file.as_raw_fd()) {
            directory::forget_clean_pages(file.as_raw_fd());
        }
        Ok(SegmentHandle { bytes: file.metadata()?.len(), file: file.into() })
    }
}

impl Disk for DirectDisk {
    fn list(&mut self) -> io::Result<Vec<SegmentFile>> {
        let named =
            |name: &str, error: io::Error| io::Error::new(error.kind(), format!("{name}: {error}"));
        self.files.clear();
        self.spares.files.clear();
        for name in self.directory.names()? {
            let Some((log, segment, suffix)) = segment::parse_name(&name) else {
                continue;
            };
            if log != self.log {
                continue;
            }
            let result = match suffix {
                "wal" => self.adopt(&name).map(|handle| {
                    self.files.insert(segment, handle);
                }),
                "spare" if self.spares.has_room(0) => {
                    self.adopt(&name).map(|SegmentHandle { file, bytes }| {
                        let name = name.clone();
                        self.spares.files.push(Spare { segment, name, bytes, file });
                    })
                }
                "spare" | "new" => self.directory.remove(&name),
                _ => Ok(()),
            };
            result.map_err(|error| named(&name, error))?;
        }
        // The last process may have created or removed names that are not durable yet. Syncing them
        // needs a commit of the file system; reading can start meanwhile.
        let directory = Arc::clone(&self.directory);
        self.names_sync = Some(std::thread::Builder::new().spawn(move || directory.sync())?);
        if self.files.is_empty() {
            // There is nothing to read or to sync.
            self.sync_names()?;
        }
        let files = self.files.iter();
        Ok(files.map(|(&segment, handle)| SegmentFile { segment, bytes: handle.bytes }).collect())
    }

    fn read(&mut self, segment: u64, offset_bytes: u64, buffer: &mut Buffer) -> io::Result<usize> {
        let wanted = buffer.len();
        // Direct reads need whole blocks. The capacity of a buffer is a multiple of a block.
        let rounded = wanted.next_multiple_of(BLOCK_BYTES);
        let start = buffer.as_mut_ptr();
        // SAFETY: the range is in the buffer's capacity, and the buffer is borrowed until this returns.
        let read = unsafe { self.read_into(segment, offset_bytes, start, rounded, &mut |_| true) }?;
        Ok(read.min(wanted))
    }

    fn read_through(
        &mut self,
        segment: u64,
        area: Area,
        look: &mut dyn FnMut(&mut Arrived<'_>) -> bool,
    ) -> io::Result<(usize, Area)> {
        // If `look` panics, the kernel may still write to this memory, so it must not be freed.
        let mut area = ManuallyDrop::new(area);
        let (start, capacity) = (area.target(0), area.capacity());
        // SAFETY: the range belongs to the area, of which nothing was handed out, and the area
        // lives until all reads have ended. Bytes that have arrived are not written again.
        let read = unsafe {
            self.read_into(segment, 0, start, capacity, &mut |upto| look(&mut area.arrived(upto)))
        };
        let area = ManuallyDrop::into_inner(area);
        Ok((read?, area))
    }

    fn sync(&mut self, segment: u64) -> io::Result<()> {
        self.sync_names()?;
        let fd = self.fd(segment)?;
        // SAFETY: the call uses no memory of ours.
        match unsafe { libc::fdatasync(fd) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }

    fn prepare(&mut self, segment: u64, bytes: u64, header: Buffer) -> io::Result<()> {
        self.jobs.push_back(Job::Prepare { segment, bytes, header });
        // The size of segments seldom changes, so a spare of another size is not needed soon.
        let unfit = self.spares.files.extract_if(.., |spare| spare.bytes != bytes);
        self.jobs.extend(unfit.map(|spare| Job::Discard { spare }));
        self.start_jobs()
    }

    fn retire(&mut self, segment: u64) -> io::Result<()> {
        self.jobs.push_back(Job::Retire { segment });
        self.start_jobs()
    }

    fn keep_spares(&mut self, keep: bool) -> io::Result<()> {
        self.keeps_spares = keep;
        // The disk is full: others need the space at once.
        self.releases_now = !keep;
        if !keep {
            self.jobs.extend(self.spares.files.drain(..).map(|spare| Job::Discard { spare }));
        }
        self.start_jobs()
    }

    fn limit_spares(&mut self, bytes_max: u64) -> io::Result<()> {
        self.jobs.extend(self.spares.limit(bytes_max).map(|spare| Job::Discard { spare }));
        self.start_jobs()
    }

    fn hurry(&mut self) {
        self.releases_now = true;
    }

    fn write(
        &mut self,
        token: u64,
        segment: u64,
        offset_bytes: u64,
        buffer: Buffer,
    ) -> io::Result<()> {
        self.start_write(token, segment, offset_bytes, buffer)
    }

    fn reap(&mut self, wait: bool) -> io::Result<Option<Completion>> {
        self.reap_one(wait)
    }

    fn wait(&mut self, at_most: Duration) -> io::Result<()> {
        self.backend.wait(at_most)
    }

    fn is_busy(&self) -> bool {
        self.backend.under_way() > 0
    }

    /// A blocking eventfd. The caller that waits for it must also read it; the disk never does.
    fn wake_fd(&self) -> Option<RawFd> {
        Some(self.backend.wake_fd())
    }
}

impl Drop for DirectDisk {
    fn drop(&mut self) {
        // The thread holds the directory, and with it the lock.
        self.names_sync.take().map(JoinHandle::join);
        self.jobs.clear();
        while self.backend.under_way() > 0 {
            if let Ok(Some((id, result))) = self.backend.next(true) {
                match self.running.as_mut().filter(|_| id == JOB) {
                    // Takes a file that was just opened, so that it is closed.
                    Some(running) => drop(running.advance(result)),
                    None => drop(self.writes.remove(&id)),
                }
                continue;
            }
            // The kernel may still read this memory. Leaking it is harmless, freeing it is not.
            let _writes = ManuallyDrop::new(mem::take(&mut self.writes));
            let _running = ManuallyDrop::new(self.running.take());
            return;
        }
    }
}

impl std::fmt::Debug for DirectDisk {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "log {} in {}", self.log, self.directory.path().display())
    }
}

/// The kernel cancels a request when the thread that started it ends. It is then started again.
fn is_cancelled(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ECANCELED | libc::EINTR))
}

/// The kernel may still write into a buffer that the caller is about to free, and does not report
/// when it has finished. Even unwinding would be unsafe.
fn abort_reading(error: &io::Error) -> ! {
    let message = format!("the ring of a log does not answer while reads are under way: {error}\n");
    last_words(&[message.as_bytes()]);
    std::process::abort();
}
