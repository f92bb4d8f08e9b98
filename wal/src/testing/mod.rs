//! A simulated in-memory disk that can tear, reorder, drop, misdirect and fail writes. It is
//! deterministic: the same calls with the same seed produce the same bytes.
//!
//! Clones of a handle share one disk, so a test can keep one while a log uses another.
//! [`MemoryDisk::crash`] returns a copy of the disk as it would be after a crash at this moment.
//! The original is not changed.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Mutex, MutexGuard};

use cored_random::Random;

use crate::area::{Area, ReceivedPart};
use crate::buffer::{BLOCK_BYTES, Buffer};
use crate::disk::{Completion, Disk, SegmentFile, is_full};

mod faults;
mod image;

pub use faults::{Fault, FaultRates};

use image::{Image, SECTOR_BYTES};

/// The maximum number of retired files that are kept for reuse. They keep their old content.
const SPARES_MAX: usize = 2;

/// When operations complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// An operation completes within the call that starts it.
    Immediate,
    /// An operation stays in flight until the test calls [`MemoryDisk::finish`]. If the log blocks
    /// to wait for a completion, one operation is chosen at random and completed.
    Stepwise,
}

/// The kind of crash to simulate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// Power loss. Each sector that is not yet durable, including those of writes in flight, is
    /// either written or lost.
    Power,
    /// The process is killed. Its last writes may be readable, but are not durable until they are
    /// synced.
    Kill,
}

/// An operation in flight, see [`MemoryDisk::in_flight`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InFlight {
    Write {
        /// As given to [`Disk::write`].
        token: u64,
        segment: u64,
        offset_bytes: u64,
        bytes: usize,
    },
    Prepare {
        segment: u64,
    },
    Retire {
        segment: u64,
    },
}

/// A handle to a simulated disk.
#[derive(Clone, Debug)]
pub struct MemoryDisk {
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    random: Random,
    pace: Pace,
    files: BTreeMap<u64, Image>,
    spares: Vec<Image>,
    keeps_spares: bool,
    in_flight: Vec<PendingRequest>,
    done: VecDeque<Completion>,
    /// Set after a `prepare` or `retire` fails permanently. Later jobs are then skipped.
    jobs_stopped: bool,
    operations: u64,
    planned: BTreeMap<u64, Fault>,
    odds: FaultRates,
    capacity_bytes: Option<u64>,
}

#[derive(Debug)]
struct PendingRequest {
    request: Request,
    fault: Option<Fault>,
}

#[derive(Debug)]
enum Request {
    Write { token: u64, segment: u64, offset_bytes: u64, buffer: Buffer },
    Prepare { segment: u64, bytes: u64, header: Buffer },
    Retire { segment: u64 },
}

impl MemoryDisk {
    /// An empty, fault-free disk whose operations complete immediately.
    pub fn new(seed: u64) -> MemoryDisk {
        MemoryDisk::from_state(State {
            random: Random::new(seed),
            pace: Pace::Immediate,
            files: BTreeMap::new(),
            spares: Vec::new(),
            keeps_spares: true,
            in_flight: Vec::new(),
            done: VecDeque::new(),
            jobs_stopped: false,
            operations: 0,
            planned: BTreeMap::new(),
            odds: FaultRates::default(),
            capacity_bytes: None,
        })
    }

    fn from_state(state: State) -> MemoryDisk {
        MemoryDisk { state: Arc::new(Mutex::new(state)) }
    }

    pub fn set_pace(&self, pace: Pace) {
        self.lock().pace = pace;
    }

    pub fn set_odds(&self, odds: FaultRates) {
        self.lock().odds = odds;
    }

    /// Limits the space for segments. Preparing a segment beyond it fails with ENOSPC.
    pub fn set_capacity(&self, capacity_bytes: Option<u64>) {
        self.lock().capacity_bytes = capacity_bytes;
    }

    /// Injects a fault into the operation with this index. [`MemoryDisk::operations`] returns the
    /// index of the next operation.
    pub fn plan(&self, operation: u64, fault: Fault) {
        self.lock().planned.insert(operation, fault);
    }

    /// Number of operations started so far. Calls that only wait for completions do not count.
    pub fn operations(&self) -> u64 {
        self.lock().operations
    }

    /// The operations that may complete next: all writes, and the oldest job (a `prepare` or a
    /// `retire`). Jobs complete in order.
    pub fn in_flight(&self) -> Vec<InFlight> {
        let state = self.lock();
        let choices = state.choices();
        choices.iter().map(|&index| state.in_flight[index].request.describe()).collect()
    }

    /// Completes the operation at this index of [`MemoryDisk::in_flight`]. Returns whether there
    /// was one.
    pub fn finish(&self, place: usize) -> bool {
        let mut state = self.lock();
        let Some(index) = state.choices().get(place).copied() else { return false };
        state.complete(index);
        true
    }

    /// Completes all operations in flight, oldest first.
    pub fn finish_all(&self) {
        while self.finish(0) {}
    }

    /// Whether [`Disk::reap`] would return a completion.
    pub fn has_completions(&self) -> bool {
        !self.lock().done.is_empty()
    }

    /// A copy of the disk as it would be after a crash at this moment, with the same `Pace`, fault
    /// rates and capacity. Faults from `plan` are dropped, and operations count from 0 again.
    pub fn crash(&self, how: Crash) -> MemoryDisk {
        let mut state = self.lock();
        MemoryDisk::from_state(state.crash(how))
    }

    /// The segment numbers, in ascending order.
    pub fn segments(&self) -> Vec<u64> {
        self.lock().files.keys().copied().collect()
    }

    /// The content of a segment as a reader sees it; empty if it does not exist.
    pub fn content(&self, segment: u64) -> Vec<u8> {
        let state = self.lock();
        let Some(file) = state.files.get(&segment) else {
            return Vec::new();
        };
        let mut bytes = vec![0; file.len()];
        file.read(&mut bytes);
        bytes
    }

    /// Corrupts a segment: `change` may alter its bytes and its length.
    pub fn edit(&self, segment: u64, change: impl FnOnce(&mut Vec<u8>)) {
        self.lock().files.entry(segment).or_default().edit(change);
    }

    pub fn remove(&self, segment: u64) {
        self.lock().files.remove(&segment);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("a disk in memory does not panic")
    }
}

impl State {
    /// Counts an operation and decides which fault, if any, to inject.
    fn begin(&mut self) -> Result<Option<Fault>, io::Error> {
        let planned = self.planned.remove(&self.operations);
        self.operations += 1;
        let fault = planned.or_else(|| self.odds.draw(&mut self.random));
        match fault {
            Some(Fault::Rejected) => Err(Fault::Rejected.error()),
            fault => Ok(fault),
        }
    }

    /// Like [`State::begin`], for `list` and `sync`, which turn every kind of fault into an error.
    fn begin_simple(&mut self) -> Result<(), io::Error> {
        match self.begin()? {
            Some(fault) => Err(fault.error()),
            None => Ok(()),
        }
    }

    fn start(&mut self, request: Request) -> io::Result<()> {
        let fault = self.begin()?;
        self.in_flight.push(PendingRequest { request, fault });
        if self.pace == Pace::Immediate {
            self.complete(self.in_flight.len() - 1);
        }
        Ok(())
    }

    /// The indexes of the operations that may complete next: all writes, and the oldest job.
    fn choices(&self) -> Vec<usize> {
        let mut choices = Vec::new();
        let mut has_job = false;
        for (index, operation) in self.in_flight.iter().enumerate() {
            if matches!(operation.request, Request::Write { .. }) {
                choices.push(index);
            } else if !has_job {
                has_job = true;
                choices.push(index);
            }
        }
        choices
    }

    fn complete(&mut self, index: usize) {
        let PendingRequest { request, fault } = self.in_flight.remove(index);
        let completion = match request {
            Request::Write { token, segment, offset_bytes, buffer } => Completion::Written {
                token,
                result: self.complete_write(segment, offset_bytes as usize, &buffer, fault),
                buffer,
            },
            _ if self.jobs_stopped => return,
            job => self.complete_job(&job, fault),
        };
        self.done.push_back(completion);
    }

    fn complete_job(&mut self, job: &Request, fault: Option<Fault>) -> Completion {
        let result = match fault {
            Some(fault) => Err(fault.error()),
            None => self.do_job(job),
        };
        if let Err(error) = &result {
            let is_retryable = matches!(job, Request::Prepare { .. }) && is_full(error);
            self.jobs_stopped |= !is_retryable;
        }
        match *job {
            Request::Prepare { segment, .. } => Completion::Prepared { segment, result },
            Request::Retire { segment } => Completion::Retired { segment, result },
            Request::Write { .. } => unreachable!("a write is not a job"),
        }
    }

    fn do_job(&mut self, job: &Request) -> io::Result<()> {
        match job {
            Request::Prepare { segment, bytes, header } => {
                self.create_segment(*segment, *bytes, header)
            }
            Request::Retire { segment } => self.remove_segment(*segment),
            Request::Write { .. } => unreachable!("a write is not a job"),
        }
    }

    fn complete_write(
        &mut self,
        segment: u64,
        at: usize,
        bytes: &[u8],
        fault: Option<Fault>,
    ) -> io::Result<usize> {
        let mut content = bytes.to_vec();
        let (segment, at) = match fault {
            Some(Fault::Misdirected) => self.misdirect(segment, at),
            _ => (segment, at),
        };
        let random = &mut self.random;
        let file = self.files.get_mut(&segment).ok_or(io::ErrorKind::NotFound)?;
        if at + content.len() > file.len() && fault.is_none() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let sectors = (content.len() / SECTOR_BYTES) as u64;
        match fault {
            Some(fault @ (Fault::Failed | Fault::Rejected)) => {
                file.tear(at, &content, false, random);
                return Err(fault.error());
            }
            Some(Fault::Full) => {
                content.truncate(SECTOR_BYTES * random.below(sectors) as usize);
                file.write(at, &content);
                return Err(Fault::Full.error());
            }
            Some(Fault::Short) => content.truncate(SECTOR_BYTES * random.below(sectors) as usize),
            Some(Fault::Lost) => return Ok(bytes.len()),
            Some(Fault::Flipped) => flip(&mut content, random),
            Some(Fault::Misdirected) | None => {}
        }
        file.write(at, &content);
        Ok(content.len())
    }

    /// Picks the target of a misdirected write: another block of this segment, or the same block of
    /// another segment.
    fn misdirect(&mut self, segment: u64, at: usize) -> (u64, usize) {
        let others: Vec<u64> =
            self.files.keys().copied().filter(|&other| other != segment).collect();
        if !others.is_empty() && self.random.coin() {
            return (others[self.random.below(others.len() as u64) as usize], at);
        }
        let blocks = self.files.get(&segment).map_or(0, |file| file.len() / BLOCK_BYTES).max(2);
        let shift = 1 + self.random.below(blocks as u64 - 1) as usize;
        (segment, BLOCK_BYTES * ((at / BLOCK_BYTES + shift) % blocks))
    }

    fn create_segment(&mut self, segment: u64, bytes: u64, header: &[u8]) -> io::Result<()> {
        let used: usize = self.files.values().chain(&self.spares).map(Image::len).sum();
        let wanted = bytes as usize;
        self.spares.retain(|spare| spare.len() >= wanted);
        let mut file = match self.spares.iter().position(|spare| spare.len() == wanted) {
            Some(index) => self.spares.remove(index),
            None if self.capacity_bytes.is_some_and(|room| used as u64 + bytes > room) => {
                return Err(Fault::Full.error());
            }
            None => Image::new(vec![0; wanted]),
        };
        file.sync();
        file.write(0, header);
        self.files.insert(segment, file);
        Ok(())
    }

    fn remove_segment(&mut self, segment: u64) -> io::Result<()> {
        let file = self.files.remove(&segment).ok_or(io::ErrorKind::NotFound)?;
        if self.keeps_spares && self.spares.len() < SPARES_MAX {
            self.spares.push(file);
        }
        Ok(())
    }

    fn kill_previous_process(&mut self) {
        if !self.in_flight.is_empty() {
            let found = self.crash(Crash::Kill);
            self.files = found.files;
            self.spares = found.spares;
            self.in_flight.clear();
        }
        self.done.clear();
        self.jobs_stopped = false;
    }

    fn crash(&mut self, how: Crash) -> State {
        let mut found = State {
            random: Random::new(self.random.number()),
            pace: self.pace,
            files: self.files.clone(),
            spares: self.spares.clone(),
            keeps_spares: true,
            in_flight: Vec::new(),
            done: VecDeque::new(),
            jobs_stopped: false,
            operations: 0,
            planned: BTreeMap::new(),
            odds: self.odds,
            capacity_bytes: self.capacity_bytes,
        };
        let random = &mut self.random;
        let mut jobs_continue = !self.jobs_stopped;
        for operation in &self.in_flight {
            match &operation.request {
                Request::Write { segment, offset_bytes, buffer, .. } => {
                    if let Some(file) = found.files.get_mut(segment) {
                        file.tear(*offset_bytes as usize, buffer, how == Crash::Power, random);
                    }
                }
                job => {
                    // Jobs are atomic and run in order, so a random prefix of them takes effect.
                    jobs_continue = jobs_continue && random.coin() && found.do_job(job).is_ok();
                }
            }
        }
        if how == Crash::Power {
            for file in found.files.values_mut().chain(&mut found.spares) {
                file.cut_power(random);
            }
        }
        found
    }
}

impl Disk for MemoryDisk {
    /// Each call simulates a new process. Operations still in flight are treated as if the previous
    /// process had been killed.
    fn list(&mut self) -> io::Result<Vec<SegmentFile>> {
        let mut state = self.lock();
        state.kill_previous_process();
        state.begin_simple()?;
        let files = state.files.iter();
        Ok(files
            .map(|(&segment, file)| SegmentFile { segment, bytes: file.len() as u64 })
            .collect())
    }

    fn read(&mut self, segment: u64, offset_bytes: u64, buffer: &mut Buffer) -> io::Result<usize> {
        let mut state = self.lock();
        let fault = state.begin()?;
        let file = state.files.get(&segment).ok_or(io::ErrorKind::NotFound)?;
        let offset = usize::try_from(offset_bytes).expect("files here are small");
        let mut upto = vec![0; offset + buffer.len()];
        let read = file.read(&mut upto).saturating_sub(offset);
        buffer[..read].copy_from_slice(&upto[offset..offset + read]);
        match fault {
            None => {}
            Some(Fault::Flipped) => flip(&mut buffer[..read], &mut state.random),
            Some(fault) => return Err(fault.error()),
        }
        Ok(read)
    }

    /// Delivers the data in unaligned chunks, which may split frames.
    fn read_through(
        &mut self,
        segment: u64,
        mut area: Area,
        on_data: &mut dyn FnMut(&mut ReceivedPart<'_>),
    ) -> io::Result<(usize, Area)> {
        let mut buffer = Buffer::zeroed(area.capacity());
        let read = self.read(segment, 0, &mut buffer)?;
        let part = (buffer.len() / 5).max(1000) + segment as usize % 100;
        let mut upto = 0;
        while upto < read {
            let from = upto;
            upto = (from + part).min(read);
            area.fill(from, &buffer[from..upto]);
            // SAFETY: no other code uses this memory.
            on_data(&mut unsafe { area.arrived(upto) });
        }
        Ok((read, area))
    }

    fn sync(&mut self, segment: u64) -> io::Result<()> {
        let mut state = self.lock();
        state.begin_simple()?;
        let file = state.files.get_mut(&segment).ok_or(io::ErrorKind::NotFound)?;
        file.sync();
        Ok(())
    }

    fn prepare(&mut self, segment: u64, bytes: u64, header: Buffer) -> io::Result<()> {
        self.lock().start(Request::Prepare { segment, bytes, header })
    }

    fn retire(&mut self, segment: u64) -> io::Result<()> {
        self.lock().start(Request::Retire { segment })
    }

    /// Removes the spares immediately, without a completion for each.
    fn keep_spares(&mut self, keep: bool) -> io::Result<()> {
        let mut state = self.lock();
        state.keeps_spares = keep;
        if !keep {
            state.spares.clear();
        }
        Ok(())
    }

    fn write(
        &mut self,
        token: u64,
        segment: u64,
        offset_bytes: u64,
        buffer: Buffer,
    ) -> io::Result<()> {
        self.lock().start(Request::Write { token, segment, offset_bytes, buffer })
    }

    fn reap(&mut self, wait: bool) -> io::Result<Option<Completion>> {
        let mut state = self.lock();
        if wait && state.done.is_empty() {
            let choices = state.choices();
            if !choices.is_empty() {
                let place = state.random.below(choices.len() as u64) as usize;
                state.complete(choices[place]);
            }
        }
        Ok(state.done.pop_front())
    }

    fn is_busy(&self) -> bool {
        let state = self.lock();
        !state.in_flight.is_empty() || !state.done.is_empty()
    }

    fn wake_fd(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

impl Request {
    fn describe(&self) -> InFlight {
        match self {
            Request::Write { token, segment, offset_bytes, buffer } => InFlight::Write {
                token: *token,
                segment: *segment,
                offset_bytes: *offset_bytes,
                bytes: buffer.len(),
            },
            Request::Prepare { segment, .. } => InFlight::Prepare { segment: *segment },
            Request::Retire { segment } => InFlight::Retire { segment: *segment },
        }
    }
}

fn flip(bytes: &mut [u8], random: &mut Random) {
    if !bytes.is_empty() {
        let bit = random.below(bytes.len() as u64 * 8) as usize;
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
}
