//! The open log. It writes one *group* (a batch of records) while the next one fills, and tracks
//! which records are durable. It knows neither how the disk performs I/O nor what records contain.
//!
//! - Every frame stores `acked_through`, the latest durable sequence when it was written. An idle
//!   log writes a *seal*, an empty frame, so that its last records are covered too.
//! - A segment's *head* is its first write, which repeats the *carried state* (see `set_carry`).

use std::collections::{BTreeMap, VecDeque};
use std::os::fd::BorrowedFd;

use crate::buffer::{BLOCK_BYTES, Buffer};
use crate::disk::{Completion, Disk, check_write_len, is_temporary};
use crate::error::Error;
use crate::group::{self, Group, Queue};
use crate::options::Options;
use crate::record::{self, Sequence};
use crate::recover::{self, Record, RecoveredState, RecoverySummary};
use crate::segment::{self, FIRST_FRAME, Key, SegmentHeader};

mod full_disk;
mod open;
mod sizing;
mod stats;

use open::{first_segment, retire_small_segments, sync_and_zero_tail};
pub use stats::{Offset, Stats};

/// A durable sequence of byte records on a disk `D`.
///
/// The first error is permanent: every later fallible call returns it, new records are dropped, and
/// [`Log::durable`] stops advancing.
#[derive(Debug)]
pub struct Log<D> {
    disk: D,
    options: Options,
    queue: Queue,
    in_flight: VecDeque<GroupWrite>,
    /// See [`Log::hold_back`].
    is_held_back: bool,
    durable: u64,
    /// The highest `acked_through` in a durable frame.
    sealed_through: u64,
    /// When to write the next seal, and the value of `groups_finished` when that deadline was set.
    /// If another group has finished since, the deadline is reset.
    seal_due: Option<(u64, u64)>,
    now_ms: u64,
    /// Checksum of the last frame.
    previous: u32,
    current: CurrentSegment,
    /// Prepared segments after the current one, in order.
    ready: VecDeque<SegmentHeader>,
    preparing: Option<SegmentHeader>,
    rejected: Option<full_disk::PrepareFailure>,
    /// Space may have been freed since the segment in `preparing` was requested, so retry if it
    /// fails.
    retry_prepare: bool,
    epoch: u64,
    segments: Segments,
    cycle: sizing::Cycle,
    carried: BTreeMap<(u16, u8), Box<[u8]>>,
    failed: Option<Error>,
    stats: Stats,
}

#[derive(Clone, Copy, Debug)]
struct CurrentSegment {
    header: SegmentHeader,
    /// That of `header`.
    key: Key,
    offset_bytes: u64,
}

#[derive(Debug)]
struct GroupWrite {
    /// The number of the group, from 1.
    token: u64,
    offset: Offset,
    bytes: usize,
    ends: Option<u64>,
    records: u64,
    acked_through: u64,
    /// Whether this group is the first of its segment.
    head: bool,
    done: bool,
}

/// The segments that exist, and which of them may be recycled.
#[derive(Debug, Default)]
struct Segments {
    /// Maps each segment to the sequence of the first record that begins in it or later.
    begins: BTreeMap<u64, u64>,
    /// The latest segment whose first group, and with it the carried state, is durable.
    headed: u64,
    /// The first segment that repeats all carried state at its head.
    carries_from: u64,
}

impl<D: Disk> Log<D> {
    /// Opens or creates the log on `disk`, and passes every record to `visit` in order, including
    /// carried state. Blocks on disk I/O.
    ///
    /// On return, all these records are durable, and a discarded torn write cannot reappear.
    ///
    /// # Errors
    /// - [`Error::Corrupt`], [`Error::Missing`] if records that were reported durable are lost.
    ///   `visit` may already have been called. The disk is left unmodified.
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
        let mut found = recover::recover(&mut disk, &options, false, &mut visit)?;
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

    /// Reads the entire log and fails like [`Log::open`], but modifies nothing: records are not
    /// synced, and a torn tail is left in place.
    pub fn verify(
        mut disk: D,
        options: Options,
        mut visit: impl FnMut(Record<'_>),
    ) -> Result<RecoverySummary, Error> {
        options.check()?;
        Ok(recover::recover(&mut disk, &options, true, &mut visit)?.recovered)
    }

    fn resume(disk: D, options: Options, found: RecoveredState, epoch: u64) -> Log<D> {
        let header = found.headers[found.current];
        let whole = found.recovered.latest.0;
        Log {
            disk,
            queue: Queue::new(options.group_bytes_max, found.begun),
            options,
            in_flight: VecDeque::new(),
            is_held_back: false,
            durable: whole,
            sealed_through: found.acked_through,
            seal_due: None,
            now_ms: 0,
            previous: found.previous,
            current: CurrentSegment { header, key: header.key(), offset_bytes: found.offset_bytes },
            ready: found.headers[found.current + 1..].iter().copied().collect(),
            preparing: None,
            rejected: None,
            retry_prepare: false,
            epoch,
            segments: Segments { begins: found.begins, headed: found.headed, carries_from: 0 },
            cycle: sizing::Cycle::default(),
            carried: found.carried,
            failed: None,
            stats: Stats::default(),
        }
    }

    /// Copies a record, given in parts, into the current group without starting a write. The record
    /// is durable once [`Log::durable`] reaches the returned sequence. Records are atomic across
    /// crashes.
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

    /// Sets the *carried state* for this lane and kind, which is repeated at the head of every
    /// later segment. This call writes nothing. To cover the current segment, also append the state
    /// as a record with the same lane, kind and payload, with no [`Log::submit`] or
    /// [`Log::complete`] in between. Recovery returns both, and the last one wins.
    ///
    /// Set all carried state again after [`Log::open`]. The log only remembers state that it found
    /// at a segment's head, so state set later would be lost when its segment is recycled.
    ///
    /// # Panics
    /// If all carried state together exceeds [`Options::carry_bytes_max`].
    pub fn set_carry(&mut self, lane: u16, kind: u8, payload: &[u8]) {
        if self.failed.is_some() {
            return;
        }
        if let Some((who, state)) = self.queue.set_carry(((lane, kind), payload.into())) {
            self.carry(who, state);
        }
    }

    fn carry(&mut self, who: (u16, u8), state: Box<[u8]>) {
        if self.carried.insert(who, state).is_none() {
            // This lane and kind are new. Until the next segment's head repeats the state, its only
            // copy may be in any existing segment, so none may be recycled.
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

    /// While this is set, only a full group is written, so that records form fewer and larger ones.
    /// After clearing it, call [`Log::submit`] or [`Log::complete`]. [`Log::flush`] clears it.
    pub fn hold_back(&mut self, is_held_back: bool) {
        self.is_held_back = is_held_back;
    }

    /// Like [`Log::hold_back`], for the steps that create and remove segments. It has no effect if
    /// the next segment will be needed soon, so it must be repeated as the log grows.
    pub fn hold_back_jobs(&mut self, holds_back: bool) {
        let CurrentSegment { header, offset_bytes, .. } = self.current;
        let is_urgent = self.ready.is_empty() && offset_bytes > header.segment_bytes / 4 * 3;
        self.disk.hold_back_jobs(holds_back && !is_urgent);
    }

    /// Whether a group waits because of [`Log::hold_back`].
    pub fn is_holding_back(&self) -> bool {
        self.is_held_back && self.queue.groups() == 1
    }

    /// Processes completed writes and starts the next queued group. Returns the latest durable
    /// sequence if it has advanced, which requires all earlier groups to be durable too. Makes no
    /// system call if nothing has completed.
    pub fn complete(&mut self) -> Result<Option<Sequence>, Error> {
        self.check()?;
        let result = self.reap(false);
        self.fail_on_error(result)
    }

    /// All records up to this one are durable.
    pub fn durable(&self) -> Sequence {
        Sequence(self.durable)
    }

    pub fn pending(&self) -> bool {
        !self.queue.is_empty() || !self.in_flight.is_empty()
    }

    /// Number of writes in flight: 0, 1 or 2.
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
        let finished = self.stats.groups_finished;
        match self.seal_due {
            Some((due_ms, at)) if at == finished => {
                if now_ms >= due_ms {
                    self.queue.seal();
                    self.stats.seals += 1;
                    return self.submit();
                }
            }
            _ => self.seal_due = Some((now_ms + self.options.seal_after_ms, finished)),
        }
        Ok(())
    }

    /// When [`Log::tick`] should next be called, possibly in the past. `None` while writes are in
    /// flight (check again after [`Log::complete`]), or if the log is idle and sealed.
    pub fn next_tick_ms(&self) -> Option<u64> {
        if self.failed.is_some() || self.pending() || self.is_sealed() {
            return None;
        }
        Some(self.seal_due.map_or(self.now_ms, |(due_ms, _)| due_ms))
    }

    /// Whether the disk has operations in flight. [`Log::wake_fd`] becomes readable when one
    /// completes.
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

    /// The segment in which this record begins; for a record that is not written yet, a lower
    /// bound. `None` if the segment was recycled.
    pub fn segment_of(&self, sequence: Sequence) -> Option<u64> {
        let begins = self.segments.begins.iter().rev();
        begins.filter(|&(_, &first)| first <= sequence.0).map(|(&segment, _)| segment).next()
    }

    pub fn oldest_segment(&self) -> u64 {
        let oldest = self.segments.begins.keys().next();
        oldest.copied().unwrap_or(self.current.header.segment)
    }

    /// Recycles the segments below `segment` in the background, and returns how many. A segment is
    /// kept as long as it may hold the only durable copy of some carried state.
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

    /// Blocks until all appended records are durable, and returns the latest durable sequence.
    /// Fails if the disk has no space for the next segment.
    pub fn flush(&mut self) -> Result<Sequence, Error> {
        self.is_held_back = false;
        self.disk.hold_back_jobs(false);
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

    fn is_sealed(&self) -> bool {
        self.sealed_through >= self.durable
    }

    fn check(&self) -> Result<(), Error> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    fn fail_on_error<T>(&mut self, result: Result<T, Error>) -> Result<T, Error> {
        if let Err(error) = &result {
            self.failed.get_or_insert_with(|| error.clone());
        }
        result
    }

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

    /// Processes all completions. With `wait`, blocks until there is one.
    fn reap(&mut self, mut wait: bool) -> Result<Option<Sequence>, Error> {
        let before = self.durable;
        loop {
            let completion = self.disk.reap(wait);
            let completion = self.io("wait for", self.current.header.segment, 0, completion)?;
            wait = false;
            match completion {
                None => break,
                Some(Completion::Written { token, buffer, result }) => {
                    self.written(token, buffer, result)?
                }
                Some(Completion::Prepared { segment, result: Err(error) })
                    if is_temporary(&error) =>
                {
                    let file = segment::file_name(self.options.log, segment);
                    self.record_prepare_failure(Error::io("prepare", file, 0, error));
                    if std::mem::take(&mut self.retry_prepare) {
                        self.prepare_next()?;
                    }
                }
                Some(Completion::Prepared { segment, result }) => {
                    self.io("prepare", segment, 0, result)?;
                    self.rejected = None;
                    let header = self.preparing.take();
                    let header = header.filter(|header| header.segment == segment);
                    self.ready.push_back(header.expect("this segment was requested"));
                }
                Some(Completion::Retired { segment, result }) => {
                    self.io("retire", segment, 0, result)?;
                    // Retiring the segment may have freed space.
                    self.retry_prepare_next()?;
                }
            }
        }
        self.start_groups()?;
        Ok((self.durable > before).then_some(Sequence(self.durable)))
    }

    fn written(
        &mut self,
        token: u64,
        buffer: Buffer,
        result: std::io::Result<usize>,
    ) -> Result<(), Error> {
        let flight = self.in_flight.iter_mut().find(|f| f.token == token);
        let flight = flight.expect("a disk reports each write once");
        flight.done = true;
        let (offset, bytes) = (flight.offset, flight.bytes);
        let result = result.and_then(|written| check_write_len(written, bytes));
        self.io("write", offset.segment, offset.offset_bytes, result)?;
        self.queue.reuse(buffer);
        while let Some(flight) = self.in_flight.pop_front_if(|flight| flight.done) {
            self.durable = flight.ends.unwrap_or(self.durable);
            self.sealed_through = self.sealed_through.max(flight.acked_through);
            if flight.head {
                self.segments.headed = flight.offset.segment;
            }
            self.stats.groups_finished += 1;
            self.stats.records += flight.records;
            self.stats.bytes += flight.bytes as u64;
        }
        if self.is_sealed() {
            self.seal_due = None;
        }
        Ok(())
    }

    fn start_groups(&mut self) -> Result<(), Error> {
        while self.can_start_write() {
            let group = self.queue.front().expect("may_start saw one");
            let Some(bytes) = self.opens_segment(group) else {
                if self.may_prepare() {
                    self.stats.segment_waits += u64::from(self.preparing.is_none());
                    self.prepare_next()?;
                }
                break;
            };
            let group = self.queue.pop().expect("just seen");
            self.start(group, bytes)?;
            let place = &self.current;
            let late = place.offset_bytes > place.header.segment_bytes / 4;
            if late && self.ready.is_empty() && self.may_prepare() {
                self.prepare_next()?;
            }
        }
        Ok(())
    }

    fn can_start_write(&self) -> bool {
        if self.queue.is_empty() || self.in_flight.len() >= self.options.in_flight_max {
            return false;
        }
        if self.is_holding_back() {
            return false;
        }
        self.in_flight.is_empty()
            || self.queue.groups() > 1
            || self.queue.waiting_bytes() >= self.options.second_write_bytes
    }

    /// Whether the group must open the next segment; `None` if it must, but that segment is not
    /// ready.
    fn opens_segment(&self, group: &Group) -> Option<bool> {
        let bytes = group.buffer.len().next_multiple_of(BLOCK_BYTES) as u64;
        let fits = self.current.offset_bytes + bytes <= self.current.header.segment_bytes;
        match (fits, self.ready.front()) {
            (true, _) => Some(false),
            (false, Some(_)) => Some(true),
            (false, None) => None,
        }
    }

    fn start(&mut self, mut group: Group, head: bool) -> Result<(), Error> {
        let mut buffer = group.buffer;
        if head {
            let header = self.ready.pop_front().expect("opens_segment saw one");
            group.buffer = buffer;
            self.segments.begins.insert(header.segment, group.begun_before() + 1);
            buffer = group::with_head(&self.carried, &group);
            self.current = CurrentSegment { header, key: header.key(), offset_bytes: FIRST_FRAME };
            self.stats.segments += 1;
        }
        let key = self.current.key;
        let at = self.current.offset_bytes;
        self.previous = record::finish(&mut buffer, key, at, self.durable, self.previous);
        buffer.pad_block();
        for (who, state) in group.carries {
            self.carry(who, state);
        }
        self.stats.groups_started += 1;
        let (token, bytes, offset) = (self.stats.groups_started, buffer.len(), self.offset());
        self.in_flight.push_back(GroupWrite {
            token,
            offset,
            bytes,
            ends: group.last_record,
            records: group.records,
            acked_through: self.durable,
            head,
            done: false,
        });
        self.current.offset_bytes += bytes as u64;
        let result = self.disk.write(token, offset.segment, offset.offset_bytes, buffer);
        self.io("write", offset.segment, offset.offset_bytes, result)
    }

    /// Starts to prepare the segment after the last one, unless one is being prepared.
    fn prepare_next(&mut self) -> Result<(), Error> {
        if self.preparing.is_some() {
            return Ok(());
        }
        let last = self.ready.back().unwrap_or(&self.current.header);
        let (next, bytes) = (last.segment + 1, self.next_segment_bytes(last.segment_bytes));
        let header = SegmentHeader::new(&self.options, next, bytes, self.epoch);
        let result = self.disk.prepare(next, bytes, header.encode());
        self.preparing = Some(header);
        self.io("prepare", next, 0, result)
    }
}
