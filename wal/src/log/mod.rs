//! The open log. It batches records into groups, one for each disk write, and tracks which
//! records are durable. It knows neither how the disk performs I/O nor what records contain.
//!
//! - A record has a sequence number, and is stored as one or more checksummed frames.
//! - Every frame stores `acked_through`, the latest durable sequence when it was written. An idle
//!   log writes a *seal frame*, which is empty, so that recovery can tell that its last records
//!   were durable.
//! - A *WAL segment* is one file of the log. It is prepared (created) before the log needs it,
//!   and *recycled* once the caller no longer needs its records (see `recycle_below`).
//! - A segment's *head* is its first write, which repeats the *carried state* (see `set_carry`).
//!
//! This file has the interface. `writes` starts and completes disk writes, `open` makes the
//! files safe to append to at startup, `sizing` chooses the size of segments, and `full_disk`
//! handles a lack of space.

use std::collections::{BTreeMap, VecDeque};
use std::os::fd::BorrowedFd;

use crate::disk::Disk;
use crate::error::Error;
use crate::group::{CarriedState, Carry, Queue};
use crate::options::Options;
use crate::record::{self, Sequence};
use crate::recover::{self, Record, RecoveredState, RecoverySummary};
use crate::segment::{self, Key, SegmentHeader};

mod full_disk;
mod open;
mod sizing;
mod stats;
mod writes;

use open::{first_segment, retire_small_segments, sync_and_zero_tail};
pub use stats::{Offset, Stats};
use writes::GroupWrite;

/// A durable sequence of byte records on a disk `D`.
///
/// Invariants:
/// - Groups are written in order, each at the block after its predecessor or at the start of the
///   next segment. At most [`Options::in_flight_max`] writes are in flight.
/// - Writes complete in any order, but a group counts as durable only once all earlier ones do.
///   [`Log::durable`] therefore never decreases, and has no gap below it.
/// - The current segment, the prepared ones and the one being prepared have consecutive numbers.
/// - A segment is recycled only once a later one has a durable head, so carried state is never
///   lost.
/// - The first error is permanent: every later fallible call returns it, new records are dropped,
///   and [`Log::durable`] stops advancing.
#[derive(Debug)]
pub struct Log<D> {
    disk: D,
    options: Options,
    queue: Queue,
    in_flight: VecDeque<GroupWrite>,
    /// See [`Log::hold_back`].
    is_held_back: bool,
    /// See [`Log::durable`].
    durable: u64,
    /// The highest `acked_through` in a durable frame. If a record up to this sequence is lost,
    /// recovery reports corruption instead of a torn write.
    sealed_through: u64,
    seal_due: Option<SealDeadline>,
    now_ms: u64,
    /// Checksum of the last frame.
    previous_crc: u32,
    current: CurrentSegment,
    /// Prepared segments after the current one, in order.
    ready: VecDeque<SegmentHeader>,
    preparing: Option<SegmentHeader>,
    prepare_failure: Option<full_disk::PrepareFailure>,
    /// Whether to retry immediately if creating the segment in `preparing` fails. Set when space
    /// may have been freed since that segment was requested.
    retry_prepare: bool,
    /// Set from a write that has found the disk full until the next group is durable.
    write_failure: Option<full_disk::WriteFailure>,
    /// Written to the headers of new segments, as an input to their `Key`. It is above the epoch of
    /// every recovered segment, and unrelated to the epochs of replication.
    epoch: u64,
    segments: Segments,
    cycle: sizing::Cycle,
    carried: CarriedState,
    failed: Option<Error>,
    stats: Stats,
}

/// When an idle log writes its next seal.
#[derive(Clone, Copy, Debug)]
struct SealDeadline {
    due_ms: u64,
    /// [`Stats::groups_finished`] when the deadline was set. If the counter has changed, the log
    /// was not idle, and `tick` sets a new deadline.
    groups_finished: u64,
}

#[derive(Clone, Copy, Debug)]
struct CurrentSegment {
    header: SegmentHeader,
    /// Caches `header.key()`.
    key: Key,
    /// The offset at which the next group will be written, if it fits.
    offset_bytes: u64,
}

/// The segments that exist, and which of them may be recycled.
#[derive(Debug, Default)]
struct Segments {
    /// Maps each segment to the sequence of the first record that begins in it or later.
    begins: BTreeMap<u64, u64>,
    /// The latest segment whose head, and with it the carried state, is durable.
    headed: u64,
    /// The first segment whose head includes every lane and kind that has carried state. Nothing is
    /// recycled until `headed` reaches it.
    carries_from: u64,
}

impl<D: Disk> Log<D> {
    /// Opens or creates the log on `disk`, and passes every record to `visit` in order, including
    /// carried state. Blocks on disk I/O.
    ///
    /// On return, all these records are durable, and a discarded torn write cannot reappear.
    ///
    /// # Errors
    /// - [`Error::Corrupt`], [`Error::Missing`], [`Error::Truncated`] if records that were reported
    ///   durable are lost. `visit` may already have been called. No segment is modified.
    /// - [`Error::Foreign`], [`Error::WrongLog`], [`Error::NewerFormat`] if the files are not ours.
    /// - [`Error::Options`] if the options contradict each other, or are too small for the carried
    ///   state.
    /// - [`Error::Io`] if the disk fails.
    pub fn open(
        mut disk: D,
        options: Options,
        mut visit: impl FnMut(Record<'_>),
    ) -> Result<(Log<D>, RecoverySummary), Error> {
        options.check()?;
        let mut found = recover::recover(&mut disk, &options, &mut visit)?;
        let recovered = found.recovered.clone();
        let epoch = 1 + found.headers.iter().map(|header| header.epoch).max().unwrap_or(0);
        if found.headers.is_empty() {
            found.headers.push(first_segment(&mut disk, &options, epoch)?);
            found.begins.insert(1, 1);
        } else {
            sync_and_zero_tail(&mut disk, &options, &found)?;
            retire_small_segments(&mut disk, &options, &mut found)?;
        }
        let mut log = Log::resume(disk, options, found, epoch);
        if log.carry_bytes() > log.options.carry_bytes_max() {
            return Err(Error::Options("segment_bytes is too small for the carried state"));
        }
        if !log.is_sealed() {
            // The caller may act on the recovered records, so seal them. A later recovery then
            // reports their loss as corruption instead of discarding them as a torn write.
            log.queue.seal();
            log.stats.seals += 1;
            log.flush()?;
        }
        Ok((log, recovered))
    }

    /// Reads the entire log and fails like [`Log::open`], but modifies no segment: records are not
    /// synced, and a torn tail is left in place. Listing the segments may still remove incomplete
    /// files and excess spares.
    pub fn verify(
        mut disk: D,
        options: Options,
        mut visit: impl FnMut(Record<'_>),
    ) -> Result<RecoverySummary, Error> {
        options.check()?;
        Ok(recover::recover(&mut disk, &options, &mut visit)?.recovered)
    }

    fn resume(disk: D, options: Options, found: RecoveredState, epoch: u64) -> Log<D> {
        let header = found.headers[found.current];

        Log {
            disk,
            queue: Queue::new(options.group_bytes_max, found.begun),
            options,
            in_flight: VecDeque::new(),
            is_held_back: false,
            durable: found.recovered.latest.0,
            sealed_through: found.acked_through,
            seal_due: None,
            now_ms: 0,
            previous_crc: found.previous_crc,
            current: CurrentSegment { header, key: header.key(), offset_bytes: found.offset_bytes },
            ready: found.headers[found.current + 1..].iter().copied().collect(),
            preparing: None,
            prepare_failure: None,
            retry_prepare: false,
            write_failure: None,
            epoch,
            segments: Segments { begins: found.begins, headed: found.headed, carries_from: 0 },
            cycle: sizing::Cycle::default(),
            carried: found.carried,
            failed: None,
            stats: Stats::default(),
        }
    }

    /// Copies a record, the concatenation of the slices in `payload`, into the queue of groups
    /// without starting a write. The record is durable once [`Log::durable`] reaches the returned
    /// sequence. Records are atomic across crashes. The log stores `lane` and `kind` with the
    /// record for the caller.
    ///
    /// The caller is responsible for backpressure; see [`Log::waiting_bytes`].
    ///
    /// # Panics
    /// If the payload is longer than [`crate::PAYLOAD_BYTES_MAX`].
    pub fn append(&mut self, lane: u16, kind: u8, payload: &[&[u8]]) -> Sequence {
        if self.failed.is_some() {
            return Sequence(self.queue.skip());
        }
        Sequence(self.queue.append(lane, kind, payload))
    }

    /// Sets the *carried state* for this lane and kind. The log repeats that state at the head of
    /// every later segment, so that it survives the recycling of older segments.
    ///
    /// This call writes nothing to the current segment. To make the state durable now, also append
    /// it as a record with the same lane, kind and payload. Do not call [`Log::submit`] or
    /// [`Log::complete`] between the two calls. Recovery returns the record as well as the carried
    /// copies, and whichever comes last is current.
    ///
    /// Set all carried state again after [`Log::open`]. Recovery recognizes a lane and kind as
    /// carried only if it appears in a segment's head. State that so far exists only as a record
    /// would be lost when its segment is recycled.
    ///
    /// # Panics
    /// If all carried state together exceeds [`Options::carry_bytes_max`].
    pub fn set_carry(&mut self, lane: u16, kind: u8, payload: &[u8]) {
        if self.failed.is_some() {
            return;
        }
        if let Some(carry) = self.queue.set_carry(Carry { lane, kind, payload: payload.into() }) {
            self.apply_carry(carry);
        }
    }

    fn apply_carry(&mut self, carry: Carry) {
        let replaced = self.carried.insert((carry.lane, carry.kind), carry.payload);
        if replaced.is_none() {
            // No segment's head has this lane and kind yet. The only copy of the state is an
            // ordinary record, which may be in any existing segment. So none may be recycled until
            // the next segment's head is durable.
            self.segments.carries_from = self.current.header.segment + 1;
        }
        assert!(
            self.carry_bytes() <= self.options.carry_bytes_max(),
            "carried state above a quarter of a segment"
        );
    }

    fn carry_bytes(&self) -> usize {
        self.carried.values().map(|state| record::frame_bytes(state.len())).sum()
    }

    /// Starts a write if none is in flight, and a second one if enough bytes are queued. Never
    /// blocks.
    pub fn submit(&mut self) -> Result<(), Error> {
        self.check()?;
        let result = self.start_groups();
        self.fail_on_error(result)
    }

    /// Pauses (`true`) or resumes the writing of groups, so that records form fewer and larger ones.
    /// After resuming, call [`Log::submit`] or [`Log::complete`] to start the write. [`Log::flush`]
    /// also ends the pause.
    pub fn hold_back(&mut self, is_held_back: bool) {
        self.is_held_back = is_held_back;
    }

    /// Pauses (`true`) or resumes the background steps that create and remove segments. After
    /// resuming, call [`Log::complete`] to start the next one.
    pub fn hold_back_jobs(&mut self, holds_back: bool) {
        self.disk.hold_back_jobs(holds_back);
    }

    /// Whether the next segment is being created more slowly than the log needs it. It is requested
    /// when the current one is a quarter full, and should be filled when that is half full.
    pub fn is_prepare_behind(&self) -> bool {
        let Some(next) = &self.preparing else { return false };
        let used_bytes = self.current.offset_bytes + self.queue.waiting_bytes() as u64;
        let used = used_bytes as f64 / self.current.header.segment_bytes as f64;
        let filled = self.disk.filled_bytes() as f64 / next.segment_bytes as f64;
        used > (1.0 + filled) / 4.0
    }

    /// Whether a group waits because of [`Log::hold_back`].
    pub fn is_holding_back(&self) -> bool {
        self.is_held_back && !self.queue.is_empty()
    }

    /// Processes completed writes and starts the next queued group. Returns the latest durable
    /// sequence if it has advanced, which requires all earlier groups to be durable too. Makes no
    /// system call if nothing has completed and nothing is ready to start.
    pub fn complete(&mut self) -> Result<Option<Sequence>, Error> {
        self.check()?;
        let result = self.reap(false);
        self.fail_on_error(result)
    }

    /// All records up to this one are durable.
    pub fn durable(&self) -> Sequence {
        Sequence(self.durable)
    }

    /// Whether a group is queued or being written.
    pub fn pending(&self) -> bool {
        !self.queue.is_empty() || !self.in_flight.is_empty()
    }

    /// Number of writes in flight: 0, 1 or 2. Includes a completed write that waits for an earlier
    /// one, or for [space](Log::is_write_blocked).
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Bytes appended but not yet submitted to the disk.
    pub fn waiting_bytes(&self) -> usize {
        self.queue.waiting_bytes()
    }

    /// Writes a seal once the log has been idle for long enough. `now_ms` may come from any
    /// monotonic clock.
    pub fn tick(&mut self, now_ms: u64) -> Result<(), Error> {
        self.check()?;
        self.now_ms = now_ms;
        if self.pending() || self.is_sealed() {
            return Ok(());
        }
        let groups_finished = self.stats.groups_finished;
        match self.seal_due {
            Some(deadline) if deadline.groups_finished == groups_finished => {
                if now_ms >= deadline.due_ms {
                    self.queue.seal();
                    self.stats.seals += 1;
                    return self.submit();
                }
            }
            _ => {
                let due_ms = now_ms + self.options.seal_after_ms;
                self.seal_due = Some(SealDeadline { due_ms, groups_finished });
            }
        }
        Ok(())
    }

    /// When [`Log::tick`] should next be called, possibly in the past. `None` while a group is
    /// queued or being written (check again after [`Log::complete`]), and if the log is sealed or
    /// has failed.
    pub fn next_tick_ms(&self) -> Option<u64> {
        if self.failed.is_some() || self.pending() || self.is_sealed() {
            return None;
        }
        Some(self.seal_due.map_or(self.now_ms, |deadline| deadline.due_ms))
    }

    /// Whether the disk has operations in flight, or a step that `hold_back_jobs` has paused.
    /// [`Log::wake_fd`] becomes readable when an operation completes.
    pub fn is_busy(&self) -> bool {
        self.disk.is_busy()
    }

    /// A descriptor that becomes readable when [`Log::complete`] has something to do.
    pub fn wake_fd(&self) -> Option<BorrowedFd<'_>> {
        self.disk.wake_fd()
    }

    /// The offset at which the next group will be written, unless it needs a new segment.
    pub fn offset(&self) -> Offset {
        Offset { segment: self.current.header.segment, offset_bytes: self.current.offset_bytes }
    }

    /// The segment in which this record begins, or `None` if that segment was recycled. For a
    /// record that is not written yet, returns the current segment, although the record may end up
    /// in a later one.
    pub fn segment_of(&self, sequence: Sequence) -> Option<u64> {
        let (segment, _) = self.segments.begins.iter().rfind(|(_, first)| **first <= sequence.0)?;
        Some(*segment)
    }

    pub fn oldest_segment(&self) -> u64 {
        let oldest = self.segments.begins.keys().next();
        oldest.copied().unwrap_or(self.current.header.segment)
    }

    /// Recycles the segments below `segment` in the background, and returns how many. To recycle or
    /// retire a segment is to remove its file, or to keep the file as a spare for a later segment.
    /// A segment is not recycled as long as it may hold the only durable copy of some carried
    /// state.
    pub fn recycle_below(&mut self, segment: u64) -> Result<usize, Error> {
        self.check()?;
        let headed = self.segments.headed;
        if headed < self.segments.carries_from {
            return Ok(0);
        }
        let limit = segment.min(headed);
        let mut retired = 0;
        while let Some(entry) = self.segments.begins.first_entry() {
            let oldest = *entry.key();
            if oldest >= limit {
                break;
            }
            assert!(oldest < self.current.header.segment, "the current segment is never recycled");
            entry.remove();
            retired += 1;
            let result = self.disk.retire(oldest);
            self.io("retire", oldest, 0, result)?;
        }
        Ok(retired)
    }

    /// Counters since the log was opened.
    pub fn stats(&self) -> Stats {
        Stats { job_steps: self.disk.job_steps(), ..self.stats }
    }

    /// Blocks until all appended records are durable, and returns the latest durable sequence. If
    /// the disk has no space for those records or their segment, the log fails permanently instead of
    /// waiting.
    pub fn flush(&mut self) -> Result<Sequence, Error> {
        self.is_held_back = false;
        self.disk.hold_back_jobs(false);
        self.retry_writes()?;
        self.submit()?;
        while self.pending() {
            if self.is_stuck() && !self.disk.is_busy() {
                self.give_up()?;
            }
            let result = self.reap(true);
            self.fail_on_error(result)?;
        }
        Ok(Sequence(self.durable))
    }

    /// Flushes and seals the log. Also waits until retired segments are removed, because recovery
    /// would otherwise read them again.
    pub fn close(mut self) -> Result<(), Error> {
        self.flush()?;
        if !self.is_sealed() {
            self.queue.seal();
            self.stats.seals += 1;
            self.flush()?;
        }
        self.disk.hurry();
        // Everything is durable, so failing to remove a file is harmless: recovery just reads it
        // again.
        while self.disk.is_busy() && self.reap(true).is_ok() {}
        Ok(())
    }

    /// Whether the `acked_through` of a durable frame covers all durable records.
    fn is_sealed(&self) -> bool {
        self.sealed_through >= self.durable
    }

    /// Returns the log's first error, if it has failed.
    fn check(&self) -> Result<(), Error> {
        match &self.failed {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    fn fail_on_error<T>(&mut self, result: Result<T, Error>) -> Result<T, Error> {
        if let Err(error) = &result {
            self.failed.get_or_insert_with(|| error.clone());
        }
        result
    }

    /// Adds the operation and its location to an I/O error, and fails the log with that error.
    fn io<T>(
        &mut self,
        op: &'static str,
        segment: u64,
        offset_bytes: u64,
        result: std::io::Result<T>,
    ) -> Result<T, Error> {
        let file = || segment::file_name(self.options.log, segment);
        let result = result.map_err(|source| Error::io(op, file(), offset_bytes, source));
        self.fail_on_error(result)
    }
}
