//! Batches appended records into *write groups*, each of which becomes one disk write. A record is
//! stored as one or more frames (see `record.rs`), whose checksums are filled in when the group is
//! written. Carried state is caller data that is repeated in every segment, so that it survives the
//! removal of older ones (see `Log::set_carry`). A segment's head is its first write: the carried
//! state, followed by one group.

use std::collections::{BTreeMap, VecDeque};

use crate::buffer::Buffer;
use crate::record::{self, CARRY, FIRST, FRAME_ALIGN, HEADER_BYTES, Header, LAST, SEAL};

/// Buffers kept for reuse: two in flight, one being filled, and one extra.
const POOL_BUFFERS_MAX: usize = 4;

/// The payload of all carried state, by lane and kind.
pub(crate) type CarriedState = BTreeMap<(u16, u8), Box<[u8]>>;

/// The new carried state of one lane and kind.
#[derive(Debug)]
pub(crate) struct Carry {
    pub(crate) lane: u16,
    pub(crate) kind: u8,
    pub(crate) payload: Box<[u8]>,
}

/// The content of one write.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) buffer: Buffer,
    /// The latest record whose last frame is in this group.
    pub(crate) last_record: Option<u64>,
    /// The number of records whose last frame is in this group.
    pub(crate) records: u64,
    /// Carried state that was set while this group was being filled. It takes effect only after the
    /// group's write has been built. If that write is a head, its carried state would otherwise be
    /// newer than the records that follow it.
    pub(crate) carries: Vec<Carry>,
}

impl Group {
    /// The sequence of the latest record that began in an earlier group. That record may continue
    /// in this group.
    pub(crate) fn begun_before(&self) -> u64 {
        let first = record::header(&self.buffer);
        first.sequence - u64::from(first.flags & FIRST != 0)
    }
}

/// The groups waiting to be written, in order.
///
/// Invariants:
/// - Every group holds at least one frame, and at most `group_bytes_max` bytes.
/// - `waiting_bytes` is the total size of the groups.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    groups: VecDeque<Group>,
    group_bytes_max: usize,
    waiting_bytes: usize,
    /// The sequence of the latest appended record.
    latest: u64,
    pool: Vec<Buffer>,
}

impl Queue {
    pub(crate) fn new(group_bytes_max: usize, latest: u64) -> Queue {
        Queue { group_bytes_max, latest, ..Queue::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub(crate) fn groups(&self) -> usize {
        self.groups.len()
    }

    pub(crate) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    pub(crate) fn front(&self) -> Option<&Group> {
        self.groups.front()
    }

    pub(crate) fn pop(&mut self) -> Option<Group> {
        let group = self.groups.pop_front()?;
        debug_assert!(
            (HEADER_BYTES..=self.group_bytes_max).contains(&group.buffer.len()),
            "a group is empty or too large"
        );
        self.waiting_bytes -= group.buffer.len();
        debug_assert_eq!(self.is_empty(), self.waiting_bytes == 0, "waiting bytes are miscounted");
        Some(group)
    }

    /// Keeps the buffer of a finished write for reuse.
    pub(crate) fn reuse(&mut self, mut buffer: Buffer) {
        if buffer.capacity() == self.group_bytes_max && self.pool.len() < POOL_BUFFERS_MAX {
            buffer.clear();
            self.pool.push(buffer);
        }
    }

    /// Assigns the next sequence without storing a record. A failed log uses this to drop appends.
    pub(crate) fn skip(&mut self) -> u64 {
        self.latest += 1;
        self.latest
    }

    /// Copies a record into the last group, and into new ones if it does not fit. Returns its
    /// sequence.
    pub(crate) fn append(&mut self, lane: u16, kind: u8, payload: &[&[u8]]) -> u64 {
        let total: usize = payload.iter().map(|slice| slice.len()).sum();
        assert!(total <= record::PAYLOAD_BYTES_MAX, "a record above 1 GiB");
        let sequence = self.skip();
        let mut source = Gather { slices: payload, done: 0 };
        let mut remaining = total;
        let mut flags = FIRST;
        self.make_room(record::frame_bytes(total));
        loop {
            let group = self.groups.back_mut().expect("make_room leaves a group");
            let before = group.buffer.len();
            let room = self.group_bytes_max - before - HEADER_BYTES;
            let len_bytes = remaining.min(room);
            remaining -= len_bytes;
            if remaining == 0 {
                flags |= LAST;
            }
            let header = Header {
                sequence,
                len_bytes: u32::try_from(len_bytes).expect("at most 1 GiB"),
                lane,
                kind,
                flags,
                ..Header::default()
            };
            record::begin(&mut group.buffer, &header);
            source.copy(len_bytes, &mut group.buffer);
            group.buffer.pad_to(FRAME_ALIGN);
            self.waiting_bytes += group.buffer.len() - before;
            if remaining == 0 {
                group.last_record = Some(sequence);
                group.records += 1;
                return sequence;
            }
            flags = 0;
            self.open_group();
        }
    }

    /// Appends a seal: an empty frame that tells recovery which records were durable.
    pub(crate) fn seal(&mut self) {
        self.make_room(HEADER_BYTES);
        let group = self.groups.back_mut().expect("make_room leaves a group");
        let header = Header { sequence: self.latest, flags: SEAL, ..Header::default() };
        record::begin(&mut group.buffer, &header);
        self.waiting_bytes += HEADER_BYTES;
    }

    /// Attaches new carried state to the last queued group, so that it takes effect after the
    /// records appended so far. If no group is queued, returns the state for the caller to apply
    /// immediately.
    pub(crate) fn set_carry(&mut self, carry: Carry) -> Option<Carry> {
        match self.groups.back_mut() {
            Some(group) => {
                group.carries.push(carry);
                None
            }
            None => Some(carry),
        }
    }

    /// Opens a new group if the last group has no room for a frame of `bytes`. A record is thus
    /// split only if it is larger than a whole group.
    fn make_room(&mut self, bytes: usize) {
        let fits = self
            .groups
            .back()
            .is_some_and(|group| group.buffer.len() + bytes <= self.group_bytes_max);
        if !fits {
            self.open_group();
        }
    }

    fn open_group(&mut self) {
        let buffer = self.pool.pop().unwrap_or_else(|| Buffer::with_capacity(self.group_bytes_max));
        self.groups.push_back(Group { buffer, last_record: None, records: 0, carries: Vec::new() });
    }
}

/// Builds a new segment's head: the carried state followed by `group`.
pub(crate) fn with_head(carried: &CarriedState, group: &Group) -> Buffer {
    let carry_bytes: usize = carried.values().map(|state| record::frame_bytes(state.len())).sum();
    let mut buffer = Buffer::with_capacity(carry_bytes + group.buffer.len());
    let sequence = group.begun_before();
    let last = carried.keys().next_back();
    for (&(lane, kind), state) in carried {
        let header = Header {
            sequence,
            len_bytes: u32::try_from(state.len()).expect("bounded by set_carry"),
            lane,
            kind,
            flags: if last == Some(&(lane, kind)) { CARRY | LAST } else { CARRY },
            ..Header::default()
        };
        record::begin(&mut buffer, &header);
        buffer.extend(state);
        buffer.pad_to(FRAME_ALIGN);
    }
    buffer.extend(&group.buffer);
    buffer
}

/// Reads the slices of a payload as one sequence of bytes.
struct Gather<'a> {
    slices: &'a [&'a [u8]],
    /// Bytes of `slices[0]` that were already copied.
    done: usize,
}

impl Gather<'_> {
    fn copy(&mut self, mut bytes: usize, to: &mut Buffer) {
        while bytes > 0 {
            let (slice, rest) = self.slices.split_first().expect("the total was computed");
            let take = bytes.min(slice.len() - self.done);
            to.extend(&slice[self.done..self.done + take]);
            bytes -= take;
            self.done += take;
            if self.done == slice.len() {
                self.slices = rest;
                self.done = 0;
            }
        }
    }
}
