//! A log's files on a real disk. I/O goes through io_uring or a thread pool, with `O_DIRECT` if the
//! file system supports it.
//!
//! The log's own writes (group writes) use `RWF_DSYNC`, so a completed write is durable.
//! Background jobs create and remove files, or keep them for reuse as spares (see `job.rs`).
//! Jobs run one at a time, concurrently with group writes. Freeing a removed file's blocks is
//! deferred behind other jobs.
//!
//! **A killed process may still write.** Its last requests can reach the device after the next
//! process has read the log. Each segment is therefore locked through the same open file
//! description that the writes use, so the kernel releases the lock only after they complete.
//! [`Disk::list`] acquires every segment's lock before anything is read.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::mem::{self, ManuallyDrop};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::thread::JoinHandle;

use crate::area::{Area, ReceivedPart};
use crate::buffer::{BLOCK_BYTES, Buffer};
use crate::disk::{Completion, Disk, SegmentFile, is_full, is_temporary};
use crate::error::Error;
use crate::segment;

mod directory;
mod job;
mod operation;
mod read;
mod ring;
mod spares;
mod threads;

pub use directory::{Directory, FileLock};
pub use job::FILL_BYTES;
pub use ring::Rings;

use job::{Job, Outcome, RunningJob, Spare};
use operation::{Backend, Operation, eventfd, is_cancelled};
use spares::Spares;
use threads::Threads;

/// The operation ID of the background job. Write IDs start at 1.
const JOB: u64 = 0;

#[derive(Clone)]
pub enum IoBackend {
    /// io_uring. A log that finds all rings in use gets threads.
    Rings(Rings),
    /// A thread pool making blocking system calls, for when io_uring is missing or forbidden.
    Threads,
}

/// The kind of storage that holds a log's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Medium {
    /// A disk, bypassing the page cache.
    Direct,
    /// A disk whose file system does not support `O_DIRECT`. Slower, but equally safe.
    Buffered,
    /// A file system in memory. All data is lost when the machine shuts down.
    Memory,
}

/// The files of one log in a [`Directory`].
///
/// It may be opened on one thread and used on another. Dropping it blocks until all operations in
/// flight complete.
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
    /// Whether [`Disk::hold_back_jobs`] delayed the next step of `running`. `reap` starts it later.
    is_step_due: bool,
    holds_back_jobs: bool,
    job_steps: u64,
    /// Removed files whose blocks are freed once no other job [must go first](Self::has_due_job).
    deferred: VecDeque<RunningJob>,
    /// The size of the files that were removed since the last creation of a segment began.
    freed_bytes: u64,
    /// Set while no spares are kept, as on a full disk, and when the log closes. Jobs then free a
    /// file's blocks in one step, and removals ignore `holds_back_jobs`.
    releases_now: bool,
    /// Set when creating a segment failed for lack of space or descriptors. The deferred files hold
    /// both, so they are freed and closed immediately, and then the creation is retried.
    out_of_space: bool,
    /// A removal that has found the disk full. It continues before any other job.
    stalled: Option<RunningJob>,
    /// Set after a job fails fatally. No further job may start, because a gap between segments
    /// would look like corruption.
    jobs_stopped: bool,
    /// The thread that syncs the directory entries found at startup.
    names_sync: Option<JoinHandle<io::Result<()>>>,
}

struct SegmentHandle {
    file: OwnedFd,
    bytes: u64,
}

/// A group write in flight. The buffer stays here until the kernel no longer needs it.
struct Write {
    token: u64,
    /// Writes the part of `buffer` after `written_bytes`.
    operation: Operation,
    buffer: Buffer,
    written_bytes: usize,
}

impl Write {
    /// Takes the number of bytes that `operation` has written, and returns whether it must run again
    /// for the rest. A disk that fills up writes what fits, and reports the reason only for the next
    /// write.
    fn advance(&mut self, written: usize) -> bool {
        self.written_bytes += written;
        let rest = &self.buffer[self.written_bytes..];
        if written == 0 || rest.is_empty() || !written.is_multiple_of(BLOCK_BYTES) {
            return false;
        }
        let Operation::Write { offset_bytes, start, bytes, .. } = &mut self.operation else {
            unreachable!("a group is only written");
        };
        *offset_bytes += written as u64;
        *start = rest.as_ptr();
        *bytes = rest.len() as u32;
        true
    }
}

impl DirectDisk {
    /// Opens the disk for `log` in `directory`, testing it with a temporary probe file.
    /// Fails with [`Error::Unsupported`] if the file system does not support durable writes.
    pub fn open(directory: &Arc<Directory>, log: u16, io: IoBackend) -> Result<DirectDisk, Error> {
        let failed = |error| Error::io("start threads for", directory.name(), 0, error);
        let backend: Box<dyn Backend> = match io {
            IoBackend::Rings(rings) if let Some(ring) = rings.lend() => Box::new(ring),
            _ => Box::new(Threads::new(log).map_err(failed)?),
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
            is_step_due: false,
            holds_back_jobs: false,
            job_steps: 0,
            deferred: VecDeque::new(),
            freed_bytes: 0,
            releases_now: false,
            out_of_space: false,
            stalled: None,
            jobs_stopped: false,
            names_sync: None,
        };
        disk.probe()?;
        Ok(disk)
    }

    pub fn medium(&self) -> Medium {
        self.medium
    }

    /// Tries one durable write, so that an unsupported file system is reported now rather than at
    /// the first commit. A full disk is not an error here, since the existing files may be enough.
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
        let file = opened.map_err(|error| self.probe_error("a new file", error))?;
        if !directory::make_direct(&file) && self.medium == Medium::Direct {
            self.medium = Medium::Buffered;
        }
        // Segments are numbered from 1, so the probe file can pose as segment 0.
        self.files.insert(0, SegmentHandle { file: file.into(), bytes: 0 });
        let started = self.write(0, 0, 0, Buffer::zeroed(BLOCK_BYTES));
        let completed = started.and_then(|()| self.reap(true));
        self.files.remove(&0);
        let removed = self.directory.remove(&name);
        let written = completed.and_then(|completion| match completion {
            Some(Completion::Written { result, .. }) => result.map(drop),
            _ => unreachable!("only a write was started"),
        });
        if !written.as_ref().is_err_and(is_full) {
            written.map_err(|error| self.probe_error("a durable write", error))?;
        }
        removed.map_err(|error| Error::io("remove", name, 0, error))
    }

    fn probe_error(&self, what: &'static str, error: io::Error) -> Error {
        let directory = self.directory.name();
        match error.raw_os_error() {
            Some(libc::EINVAL | libc::EOPNOTSUPP | libc::ENOSYS) => {
                Error::Unsupported { what, directory, source: Arc::new(error) }
            }
            _ => Error::io("write into", directory, 0, error),
        }
    }

    /// Starts the next background job if none is running.
    fn start_jobs(&mut self) -> io::Result<()> {
        if self.running.is_some() || self.jobs_stopped {
            return Ok(());
        }
        if self.stalled.is_some() {
            self.running = self.stalled.take();
            return self.start_step();
        }
        if self.deferred.is_empty() {
            self.out_of_space = false;
        }
        let frees_first = !self.deferred.is_empty() && (self.out_of_space || !self.has_due_job());
        let job = if frees_first { None } else { self.jobs.pop_front() };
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

    /// Whether a queued job goes before the freeing of removed files.
    ///
    /// A segment that needs a new file waits until as many bytes have been freed. Otherwise a busy
    /// log would always have a segment to create, and would keep the removed files beside the new
    /// ones. With this rule, the files never take more space than the log has needed at one time.
    fn has_due_job(&self) -> bool {
        match self.jobs.front() {
            Some(Job::Prepare { bytes, .. }) => {
                self.spares.has(*bytes) || self.freed_bytes >= *bytes
            }
            Some(Job::Retire { .. } | Job::Discard { .. }) => true,
            None => false,
        }
    }

    /// Starts the running job's next step. If the job only has blocks left to free and another job
    /// is due, defers the running job and starts the queued one instead.
    fn continue_job(&mut self) -> io::Result<()> {
        let Some(running) = &mut self.running else {
            return Ok(());
        };
        if self.releases_now || self.out_of_space {
            running.hurry();
        }
        if !running.can_be_deferred() || !self.has_due_job() {
            return self.start_step();
        }
        self.deferred.extend(self.running.take());
        self.start_jobs()
    }

    fn begin_prepare(&mut self, segment: u64, bytes: u64, header: Buffer) -> RunningJob {
        self.freed_bytes = 0;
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
        self.is_step_due = self.holds_back_jobs && (running.is_prepare() || !self.releases_now);
        if self.is_step_due {
            return Ok(());
        }
        self.job_steps += 1;
        let operation = running.operation(self.directory.fd());
        // SAFETY: the operation points into `running`, which is kept until the completion is
        // received. `drop` waits for operations in flight.
        unsafe { self.backend.start(JOB, operation) }
    }

    fn on_job_step_completed(
        &mut self,
        result: io::Result<usize>,
        cancelled: bool,
    ) -> io::Result<Option<Completion>> {
        let mut running = self.running.take().expect("a job is running");
        // A cancelled step is started again, so the job does not advance.
        let more = if cancelled { Ok(true) } else { running.advance(result) };
        let result = match more {
            Ok(true) => {
                self.running = Some(running);
                return self.continue_job().map(|()| None);
            }
            Ok(false) => Ok(()),
            Err(error) if is_full(&error) && !running.is_prepare() => {
                self.stalled = Some(running);
                return Ok(self.fail_queued_prepare(error));
            }
            Err(error) => Err(error),
        };
        let is_retryable = result.as_ref().is_err_and(is_temporary);
        if is_retryable && running.is_prepare() && !self.deferred.is_empty() {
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
                let result = result.map(|spare| match spare {
                    Some(spare) => self.spares.files.push(spare),
                    None => self.freed_bytes += bytes,
                });
                Completion::Retired { segment, result }
            }
        };
        self.start_jobs()?;
        Ok(Some(completion))
    }

    /// Reports a stalled removal as the failure of the creation that waits for it, if there is one. The
    /// log then has space freed, and its next attempt repeats the removal's step.
    fn fail_queued_prepare(&mut self, error: io::Error) -> Option<Completion> {
        let at = self.jobs.iter().position(|job| matches!(job, Job::Prepare { .. }))?;
        let Some(Job::Prepare { segment, .. }) = self.jobs.remove(at) else { unreachable!() };
        Some(Completion::Prepared { segment, result: Err(error) })
    }

    fn name(&self, segment: u64, suffix: &str) -> String {
        segment::name(self.log, segment, suffix)
    }

    fn fd(&self, segment: u64) -> io::Result<RawFd> {
        let handle = self.files.get(&segment).ok_or(io::ErrorKind::NotFound)?;
        Ok(handle.file.as_raw_fd())
    }

    /// Waits until the directory entries that `list` found are durable.
    fn sync_names(&mut self) -> io::Result<()> {
        let Some(sync) = self.names_sync.take() else { return Ok(()) };
        let completed = sync.join().unwrap_or_else(|_| Err(io::Error::other("a thread panicked")));
        let name = self.directory.name();
        completed.map_err(|error| io::Error::new(error.kind(), format!("sync {name}: {error}")))
    }

    /// Opens a file left by a previous process, waiting for that process's I/O to complete.
    fn adopt(&self, name: &str) -> io::Result<SegmentHandle> {
        let file = self.directory.open_file(name, false)?;
        if directory::try_lock(&file).is_err() {
            tracing::info!(name, "waiting for the writes of a killed process to complete");
            directory::lock(&file)?;
        }
        if !directory::make_direct(&file) {
            directory::evict_clean_pages(&file);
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
        let names = self.directory.names()?;
        let parsed = names.iter().filter_map(|name| Some((name, segment::parse_name(name)?)));
        let own: Vec<_> = parsed.filter(|(_, (log, ..))| *log == self.log).collect();
        let oldest = own.iter().find(|(_, (.., suffix))| *suffix == "wal").map(|(_, it)| it.1);
        for (name, (_, segment, suffix)) in own {
            let result = match suffix {
                "wal" => self.adopt(name).map(|handle| {
                    self.files.insert(segment, handle);
                }),
                // A spare's files are named after its number, which no later segment may have.
                "spare" if Some(segment) < oldest => {
                    self.adopt(name).map(|SegmentHandle { file, bytes }| {
                        let name = name.clone();
                        self.spares.files.push(Spare { segment, name, bytes, file });
                    })
                }
                "spare" | "new" => self.directory.remove(name),
                _ => Ok(()),
            };
            result.map_err(|error| named(name, error))?;
        }
        // The previous process may have left directory changes that are not durable. Syncing them
        // takes a journal commit, so do it concurrently with reading.
        let directory = Arc::clone(&self.directory);
        self.names_sync = Some(std::thread::Builder::new().spawn(move || directory.sync())?);
        if self.files.is_empty() {
            // Without segments, recovery never calls `sync`, so wait for the thread here.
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
        // SAFETY: the range is in the buffer's capacity, and the buffer stays borrowed.
        let read = unsafe { self.read_into(segment, offset_bytes, start, rounded, &mut |_| ()) }?;
        Ok(read.min(wanted))
    }

    fn read_through(
        &mut self,
        segment: u64,
        area: Area,
        on_data: &mut dyn FnMut(&mut ReceivedPart<'_>),
    ) -> io::Result<(usize, Area)> {
        // If `on_data` panics, the kernel may still write to this memory, so it must not be freed.
        let mut area = ManuallyDrop::new(area);
        let start = area.target(0);
        let capacity = area.capacity();
        // SAFETY: the range lies within the area, nothing of which has been handed out, and the
        // area outlives all reads. Bytes that have arrived are not written again.
        let read = unsafe {
            self.read_into(segment, 0, start, capacity, &mut |upto| {
                on_data(&mut area.arrived(upto))
            })
        };
        let area = ManuallyDrop::into_inner(area);
        Ok((read?, area))
    }

    fn sync(&mut self, segment: u64) -> io::Result<()> {
        self.sync_names()?;
        let handle = self.files.get(&segment).ok_or(io::ErrorKind::NotFound)?;
        Ok(rustix::fs::fdatasync(&handle.file)?)
    }

    fn prepare(&mut self, segment: u64, bytes: u64, header: Buffer) -> io::Result<()> {
        // The segment size rarely changes, so a spare of another size will not be needed soon.
        let wrong_size = self.spares.files.extract_if(.., |spare| spare.bytes != bytes);
        self.jobs.extend(wrong_size.map(|spare| Job::Discard { spare }));
        self.jobs.push_back(Job::Prepare { segment, bytes, header });
        self.start_jobs()
    }

    fn retire(&mut self, segment: u64) -> io::Result<()> {
        self.jobs.push_back(Job::Retire { segment });
        self.start_jobs()
    }

    fn keep_spares(&mut self, keep: bool) -> io::Result<()> {
        self.keeps_spares = keep;
        // `keep` is false on a full disk and during startup, so free the space immediately.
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

    fn hold_back_jobs(&mut self, holds_back: bool) {
        self.holds_back_jobs = holds_back;
    }

    fn job_steps(&self) -> u64 {
        self.job_steps
    }

    fn filled_bytes(&self) -> u64 {
        self.running.as_ref().map_or(0, RunningJob::filled_bytes)
    }

    fn write(
        &mut self,
        token: u64,
        segment: u64,
        offset_bytes: u64,
        buffer: Buffer,
    ) -> io::Result<()> {
        let bytes = u32::try_from(buffer.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
        self.writes_started += 1;
        let id = self.writes_started;
        let file = self.fd(segment)?;
        let start = buffer.as_ptr();
        let operation = Operation::Write { file, offset_bytes, start, bytes, durable: true };
        self.writes.insert(id, Write { token, operation, buffer, written_bytes: 0 });
        // SAFETY: the buffer stays in `writes` and its file in `files` until the completion is
        // received, because a segment is retired only after its writes complete. `drop` waits for
        // operations in flight.
        unsafe { self.backend.start(id, operation) }
    }

    /// Processes backend completions until one has to be reported to the log.
    fn reap(&mut self, wait: bool) -> io::Result<Option<Completion>> {
        if self.is_step_due {
            self.start_step()?;
        }
        while let Some((id, result)) = self.backend.next(wait)? {
            let cancelled = result.as_ref().is_err_and(is_cancelled);
            if id == JOB {
                if let Some(completion) = self.on_job_step_completed(result, cancelled)? {
                    return Ok(Some(completion));
                }
                continue;
            }
            let write = self.writes.get_mut(&id).expect("each write completes once");
            let continues = match result {
                Ok(written) => write.advance(written),
                Err(_) => cancelled,
            };
            if continues {
                // SAFETY: as in `write`; the buffer was kept.
                unsafe { self.backend.start(id, write.operation) }?;
                continue;
            }
            let Write { token, buffer, written_bytes, .. } =
                self.writes.remove(&id).expect("it was just found");
            let result = result.map(|_| written_bytes);
            return Ok(Some(Completion::Written { token, buffer, result }));
        }
        Ok(None)
    }

    fn is_busy(&self) -> bool {
        self.backend.in_flight() > 0 || self.is_step_due
    }

    /// A blocking eventfd. The caller that waits for it must also read it; the disk never does.
    fn wake_fd(&self) -> Option<BorrowedFd<'_>> {
        Some(self.backend.wake_fd())
    }
}

impl Drop for DirectDisk {
    fn drop(&mut self) {
        // Wait for the sync thread: its reference to the directory keeps the directory locked.
        self.names_sync.take().map(JoinHandle::join);
        self.jobs.clear();
        while self.backend.in_flight() > 0 {
            if let Ok(Some((id, result))) = self.backend.next(true) {
                match &mut self.running {
                    // If the step opened a file, take ownership so that it gets closed.
                    Some(running) if id == JOB => drop(running.advance(result)),
                    _ => drop(self.writes.remove(&id)),
                }
                continue;
            }
            // Waiting failed, so the kernel may still read these buffers. Leak them to be safe.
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

#[cfg(test)]
mod tests;
