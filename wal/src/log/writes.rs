//! Starts the writes of queued groups, and processes the disk's completions. Also requests each
//! segment before the log needs it. The parent module defines the terms.

use super::{CurrentSegment, Log, Offset};
use crate::buffer::{BLOCK_BYTES, Buffer};
use crate::disk::{Completion, Disk, check_write_len, is_full, is_temporary};
use crate::error::Error;
use crate::group::{self, Group};
use crate::record::{self, Sequence};
use crate::segment::{self, FIRST_FRAME, SegmentHeader};

/// A write that is in flight, or that is done and waits for an earlier one.
#[derive(Debug)]
pub(super) struct GroupWrite {
    /// The number of the group, from 1.
    token: u64,
    offset: Offset,
    bytes: usize,
    /// The latest record whose last frame is in this group.
    last_record: Option<u64>,
    records: u64,
    /// The latest durable sequence when the write started, as stored in its frames.
    acked_through: u64,
    /// Whether the log moved on to a new segment for this write, which therefore begins with the
    /// carried state.
    is_head: bool,
    /// Set once the write has completed. Until the group is durable, it may have to be written again.
    buffer: Option<Buffer>,
}

impl GroupWrite {
    pub(super) fn is_done(&self) -> bool {
        self.buffer.is_some()
    }
}

impl<D: Disk> Log<D> {
    /// Processes all completions, then starts the queued groups that may be written. With `wait`,
    /// blocks for the first completion. Returns the latest durable sequence if it has advanced.
    pub(super) fn reap(&mut self, mut wait: bool) -> Result<Option<Sequence>, Error> {
        let before = self.durable;
        loop {
            let completion = self.disk.reap(wait);
            let completion = self.io("wait for", self.current.header.segment, 0, completion)?;
            wait = false;
            match completion {
                None => break,
                Some(Completion::Written { token, buffer, result }) => {
                    self.on_written(token, buffer, result)?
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
                    self.prepare_failure = None;
                    let header = self.preparing.take().expect("a segment was requested");
                    assert_eq!(header.segment, segment, "the disk prepared another segment");
                    self.ready.push_back(header);
                }
                Some(Completion::Retired { segment, result }) => {
                    self.io("retire", segment, 0, result)?;
                    // Retiring the segment may have freed space.
                    self.retry_prepare_next()?;
                    self.retry_writes()?;
                }
            }
        }
        self.start_groups()?;
        if self.durable > before { Ok(Some(Sequence(self.durable))) } else { Ok(None) }
    }

    fn on_written(
        &mut self,
        token: u64,
        buffer: Buffer,
        result: std::io::Result<usize>,
    ) -> Result<(), Error> {
        let write = self.in_flight.iter_mut().find(|write| write.token == token);
        let write = write.expect("a disk reports each write once");
        assert!(!write.is_done(), "a write completed twice");
        write.buffer = Some(buffer);
        let offset = write.offset;
        let bytes = write.bytes;
        match result.and_then(|written| check_write_len(written, bytes)) {
            Err(source) if is_full(&source) => {
                let file = segment::file_name(self.options.log, offset.segment);
                self.record_write_failure(Error::io("write", file, offset.offset_bytes, source));
            }
            result => self.io("write", offset.segment, offset.offset_bytes, result)?,
        }
        if self.awaits_write_retry() {
            return Ok(());
        }
        while let Some(write) = self.in_flight.pop_front_if(|write| write.is_done()) {
            self.write_failure = None;
            if let Some(last_record) = write.last_record {
                assert!(last_record > self.durable, "records become durable in order");
                self.durable = last_record;
            }
            self.sealed_through = self.sealed_through.max(write.acked_through);
            if write.is_head {
                self.segments.headed = write.offset.segment;
            }
            self.stats.groups_finished += 1;
            debug_assert_eq!(write.token, self.stats.groups_finished, "groups finish in order");
            self.stats.records += write.records;
            self.stats.bytes += write.bytes as u64;
            self.queue.reuse(write.buffer.expect("the write is done"));
        }
        if self.is_sealed() {
            self.seal_due = None;
        }
        Ok(())
    }

    /// Starts all writes again, with the same bytes at the same offsets. They must all be done.
    pub(super) fn restart_writes(&mut self) -> Result<(), Error> {
        for index in 0..self.in_flight.len() {
            let write = &mut self.in_flight[index];
            let buffer = write.buffer.take().expect("the write is done");
            let Offset { segment, offset_bytes } = write.offset;
            let result = self.disk.write(write.token, segment, offset_bytes, buffer);
            self.io("write", segment, offset_bytes, result)?;
        }
        Ok(())
    }

    pub(super) fn start_groups(&mut self) -> Result<(), Error> {
        while self.can_start_write() {
            let group = self.queue.front().expect("the queue is not empty");
            let is_head = !self.fits_current_segment(group);
            if is_head && self.ready.is_empty() {
                // The group must wait for the next segment.
                if self.may_prepare() {
                    self.stats.segment_waits += u64::from(self.preparing.is_none());
                    self.prepare_next()?;
                }
                break;
            }
            let group = self.queue.pop().expect("the queue is not empty");
            self.start_write(group, is_head)?;
            // Prepare the next segment early, so that no group has to wait for it.
            let is_quarter_full = self.current.offset_bytes > self.current.header.segment_bytes / 4;
            if is_quarter_full && self.ready.is_empty() && self.may_prepare() {
                self.prepare_next()?;
            }
        }
        Ok(())
    }

    /// Whether the first queued group may be written now. A second concurrent write starts only for
    /// a group that is full (another is queued behind it) or has at least
    /// `Options::second_write_bytes`.
    fn can_start_write(&self) -> bool {
        if self.queue.is_empty() || self.in_flight.len() >= self.options.in_flight_max {
            return false;
        }
        if self.is_holding_back() || self.is_write_blocked() {
            return false;
        }
        self.in_flight.is_empty()
            || self.queue.groups() > 1
            || self.queue.waiting_bytes() >= self.options.second_write_bytes
    }

    fn fits_current_segment(&self, group: &Group) -> bool {
        let bytes = group.buffer.len().next_multiple_of(BLOCK_BYTES) as u64;
        self.current.offset_bytes + bytes <= self.current.header.segment_bytes
    }

    /// Moves on to the next segment, and returns its head: the carried state followed by `group`.
    fn enter_next_segment(&mut self, group: &Group) -> Buffer {
        let header = self.ready.pop_front().expect("the next segment is prepared");
        assert_eq!(header.segment, self.current.header.segment + 1, "segments have no gaps");
        self.segments.begins.insert(header.segment, group.begun_before() + 1);
        self.current = CurrentSegment { header, key: header.key(), offset_bytes: FIRST_FRAME };
        self.stats.segments += 1;
        group::with_head(&self.carried, group)
    }

    /// Starts the write of `group`, in the next segment if `is_head`. Two orderings matter. The log
    /// enters the segment before it computes the checksums, which depend on the segment and the
    /// offset. And it builds the head before it applies `group.carries`, so that the carried state
    /// in the head is not newer than the records after it.
    fn start_write(&mut self, group: Group, is_head: bool) -> Result<(), Error> {
        debug_assert!(self.failed.is_none(), "a failed log writes nothing");
        debug_assert!(self.in_flight.len() < self.options.in_flight_max, "too many writes");
        let mut buffer = if is_head { self.enter_next_segment(&group) } else { group.buffer };
        let CurrentSegment { key, offset_bytes, .. } = self.current;
        debug_assert!(offset_bytes.is_multiple_of(BLOCK_BYTES as u64), "a write starts at a block");
        self.previous_crc =
            record::finish(&mut buffer, key, offset_bytes, self.durable, self.previous_crc);
        buffer.pad_block();
        for carry in group.carries {
            self.apply_carry(carry);
        }
        self.stats.groups_started += 1;
        let token = self.stats.groups_started;
        let bytes = buffer.len();
        self.stats.bytes_started += bytes as u64;
        let offset = self.offset();
        self.in_flight.push_back(GroupWrite {
            token,
            offset,
            bytes,
            last_record: group.last_record,
            records: group.records,
            acked_through: self.durable,
            is_head,
            buffer: None,
        });
        self.current.offset_bytes += bytes as u64;
        let result = self.disk.write(token, offset.segment, offset.offset_bytes, buffer);
        self.io("write", offset.segment, offset.offset_bytes, result)
    }

    /// Starts creating one more segment, unless a creation is already in flight.
    pub(super) fn prepare_next(&mut self) -> Result<(), Error> {
        if self.preparing.is_some() {
            return Ok(());
        }
        let last = self.ready.back().unwrap_or(&self.current.header);
        let next = last.segment + 1;
        let bytes = self.next_segment_bytes(last.segment_bytes);
        let header = SegmentHeader::new(&self.options, next, bytes, self.epoch);
        let result = self.disk.prepare(next, bytes, header.encode());
        self.preparing = Some(header);
        self.io("prepare", next, 0, result)
    }
}
