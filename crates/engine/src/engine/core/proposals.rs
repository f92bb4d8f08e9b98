//! What the leader has appended to a lane but not finished: this turn's batch of records,
//! uncommitted entries, and positions that still hold back the watermark W (R2).
//!
//! A position is finished once its record is committed, and applied in all affected shards. A
//! *flight* tracks one unfinished position. The *bytes in flight* count something else: the entries
//! that Raft has accepted but not committed.

use std::collections::VecDeque;
use std::sync::Arc;

use cored_store::limits::Limits;
use cored_store::redo::{Chunk, Part};
use cored_store::types::Position;

use crate::lane::Group;

/// The largest buffer that a lane keeps for its next batch.
const BUFFER_BYTES_MAX: usize = 64 << 10;

/// The entry index of a record that is still in the batch. It is above every commit index.
const NO_ENTRY: u64 = u64::MAX;

/// A position that the lane has taken but not finished (R2).
#[derive(Debug)]
struct InFlight {
    at: Position,
    /// The position before `at`.
    before: Position,
    /// The index of its entry, or [`NO_ENTRY`].
    index: u64,
    /// Whether all affected shards have applied the record.
    is_applied: bool,
}

/// An entry that has an index but has not been passed to Raft yet: one part of a revision that is
/// too large for a single entry (R12), or an entry queued behind such parts.
struct QueuedEntry {
    index: u64,
    /// The encoded records. For a part of a large revision, only the header: the changes are in
    /// `part`, and are appended when the entry is proposed.
    data: Vec<u8>,
    part: Option<Arc<Chunk>>,
}

/// An entry that Raft has accepted but not committed.
struct ProposedEntry {
    index: u64,
    bytes: usize,
}

/// One lane's records, from the turn that appends them until they are finished.
///
/// A record moves from `batch` through `queue` to `entries`. Its position stays in `flights` until
/// the record is both committed and applied.
///
/// Invariants:
/// - `flights` ascends by position, and the watermark has passed none of them (R2).
/// - `entries` and `queue` ascend by index, and Raft gives a queued entry exactly that index.
/// - `bytes_in_flight` is the total size of `entries`, and `queued_bytes` is the total size of the
///   `data` in `queue`.
#[derive(Default)]
pub struct Proposals {
    limits: Limits,
    /// This turn's records.
    batch: Vec<u8>,
    flights: VecDeque<InFlight>,
    entries: VecDeque<ProposedEntry>,
    bytes_in_flight: usize,
    queue: VecDeque<QueuedEntry>,
    queued_bytes: usize,
    /// The entry index of the latest part of a large revision, or 0 if there was none.
    last_part: u64,
    /// The lane's commit index.
    committed: u64,
}

impl Proposals {
    pub fn new(limits: Limits) -> Proposals {
        Proposals { limits, ..Proposals::default() }
    }

    /// Drops everything unfinished when the epoch ends. Positions in the batch are never logged;
    /// the next epoch reuses them.
    pub fn leave(&mut self) {
        *self = Proposals { committed: self.committed, ..Proposals::new(self.limits) };
    }

    pub fn committed(&self) -> u64 {
        self.committed
    }

    /// Whether the uncommitted bytes leave room for another record. Check this before taking a
    /// position, because rejecting the record afterward would leave a gap (R3).
    pub fn has_capacity(&self) -> bool {
        self.bytes_in_flight + self.queued_bytes + self.batch.len() < self.limits.in_flight_bytes
    }

    /// The buffer with this turn's encoded records. After appending a record that has a position,
    /// the caller must call [`Proposals::add`].
    pub fn batch(&mut self) -> &mut Vec<u8> {
        &mut self.batch
    }

    /// Tracks the record just appended to the batch, which has position `at`. `before` is the
    /// preceding position. Unless `is_applied` is set, [`Proposals::applied`] must follow.
    pub fn add(&mut self, before: Position, at: Position, is_applied: bool) {
        self.flights.push_back(InFlight { at, before, index: NO_ENTRY, is_applied });
    }

    pub fn has_oversized_batch(&self) -> bool {
        self.batch.len() > self.limits.batch_bytes
    }

    /// Appends one part of a large revision as its own entry. The caller must add all parts in a
    /// row. Later entries queue behind them, so the lane's positions still ascend. The revision's
    /// flight belongs to the last part, so it counts as committed only once all parts are.
    pub fn add_part(&mut self, group: &Group, at: Position, part: Part, chunk: Arc<Chunk>) {
        self.enqueue_batch(group);
        if part.is_last {
            let before = at.before_write();
            self.flights.push_back(InFlight { at, before, index: NO_ENTRY, is_applied: false });
        }
        let mut header = Vec::new();
        chunk.begin_record(&mut header, at, Some(part));
        self.last_part = self.enqueue(group, header, Some(chunk));
    }

    /// Whether a large revision has uncommitted parts.
    pub fn has_parts(&self) -> bool {
        self.committed < self.last_part
    }

    /// Whether the unfinished write at position `at` is committed.
    pub fn is_committed(&self, at: Position) -> bool {
        let count = self.flights.partition_point(|flight| flight.before < at);
        self.flights[count - 1].index <= self.committed
    }

    /// The last position in the entry at `index`. `None` if this leader has no unfinished position
    /// in that entry.
    pub fn last_in(&self, index: u64) -> Option<Position> {
        let count = self.flights.partition_point(|flight| flight.index <= index);
        let last = &self.flights[count.checked_sub(1)?];
        (last.index == index).then_some(last.at)
    }

    /// Turns the batch into one entry, and proposes the queued entries in order. Stops at a part of
    /// a large revision if the bytes in flight have reached `Limits::parts_window_bytes`.
    ///
    /// # Panics
    /// If this member does not lead the lane. Raft then drops the entry, and its positions would
    /// leave a gap (R3). `Engine::check_leadership` prevents the panic by detecting a lost lane
    /// before a turn's batches are proposed.
    pub fn propose(&mut self, group: &mut Group) {
        self.enqueue_batch(group);
        while let Some(QueuedEntry { index, mut data, part }) = self.queue.pop_front_if(|next| {
            next.part.is_none() || self.bytes_in_flight < self.limits.parts_window_bytes
        }) {
            self.queued_bytes -= data.len();
            if let Some(chunk) = &part {
                data.extend_from_slice(chunk.bytes());
            }
            self.bytes_in_flight += data.len();
            self.entries.push_back(ProposedEntry { index, bytes: data.len() });
            let proposed = group.propose(data);
            assert_eq!(proposed.ok(), Some(index), "a leading lane accepts proposals");
        }
    }

    fn enqueue_batch(&mut self, group: &Group) {
        if self.batch.is_empty() {
            return;
        }
        // An entry stays in memory for a long time, so it should not have much unused capacity. A
        // batch that fills less than half of its buffer is therefore copied into an exact
        // allocation. Otherwise the buffer itself becomes the entry. In both cases the next batch
        // gets a preallocated buffer, because growing a buffer copies the records.
        let data = if self.batch.len() < self.batch.capacity() / 2 {
            self.batch.drain(..).as_slice().to_vec()
        } else {
            let next = Vec::with_capacity(self.batch.capacity().min(BUFFER_BYTES_MAX));
            std::mem::replace(&mut self.batch, next)
        };
        self.enqueue(group, data, None);
    }

    /// Queues an entry and returns its index. Every flight that has no entry yet is assigned to
    /// this entry.
    fn enqueue(&mut self, group: &Group, data: Vec<u8>, part: Option<Arc<Chunk>>) -> u64 {
        let index = match self.queue.back() {
            Some(last) => last.index + 1,
            None => group.last_index() + 1,
        };
        self.queued_bytes += data.len();
        self.queue.push_back(QueuedEntry { index, data, part });
        for flight in self.flights.iter_mut().rev() {
            if flight.index != NO_ENTRY {
                break;
            }
            flight.index = index;
        }
        index
    }

    /// Marks the entries up to `index` as committed.
    pub fn commit(&mut self, index: u64) {
        self.committed = self.committed.max(index);
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= index) {
            self.bytes_in_flight -= entry.bytes;
        }
    }

    /// Marks the writes at `first` to `last` as applied in all shards.
    pub fn applied(&mut self, first: Position, last: Position) {
        let from = self.flights.partition_point(|flight| flight.before < first.before_write());
        for flight in self.flights.range_mut(from..) {
            if flight.before >= last {
                break;
            }
            flight.is_applied = true;
        }
    }

    /// Finishes positions in order, stopping at the first that is not yet both committed and
    /// applied in all shards (R2).
    pub fn retire(&mut self) {
        while let Some(flight) = self.flights.front()
            && flight.index <= self.committed
            && flight.is_applied
        {
            self.flights.pop_front();
        }
    }

    /// The position before the oldest one that the lane has taken but not finished (R2).
    pub fn bound(&self) -> Option<Position> {
        self.flights.front().map(|flight| flight.before)
    }

    pub fn has_batch(&self) -> bool {
        !self.batch.is_empty()
    }

    /// Asserts the invariants that hold between turns.
    pub fn check(&self, watermark: Position) {
        assert!(self.flights.iter().is_sorted_by_key(|flight| flight.before), "positions ascend");
        assert!(self.entries.iter().is_sorted_by_key(|entry| entry.index), "entries ascend");
        let proposed_bytes: usize = self.entries.iter().map(|entry| entry.bytes).sum();
        assert_eq!(self.bytes_in_flight, proposed_bytes, "the bytes in flight are miscounted");
        let queued_bytes: usize = self.queue.iter().map(|entry| entry.data.len()).sum();
        assert_eq!(self.queued_bytes, queued_bytes, "the queued bytes are miscounted");
        let is_held = self.bound().is_none_or(|bound| bound >= watermark);
        assert!(is_held, "the watermark {watermark} has passed an unfinished position (R2)");
    }

    /// Whether every record is committed and every position is finished.
    pub fn is_quiet(&self) -> bool {
        self.flights.is_empty() && self.batch.is_empty() && self.entries.is_empty()
    }
}
