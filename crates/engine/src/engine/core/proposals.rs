//! What the leader has appended to a lane but not finished: this turn's batch of records,
//! uncommitted entries, and revisions that still hold back the watermark W (R2).

use std::collections::VecDeque;
use std::sync::Arc;

use cored_store::redo::{Chunk, Part};
use cored_store::types::Revision;

use crate::lane::Group;

/// Limit on a lane's in-flight records. Above it, requests are rejected (R3).
const IN_FLIGHT_BYTES_MAX: usize = 256 << 20;

/// A larger batch is proposed immediately, so an entry exceeds this size by at most one record.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// A record without a revision whose commit the engine needs to know about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TrackedRecord {
    /// A control record, by sequence number.
    Control(u64),
    /// The epoch record (R6).
    Epoch,
    Members,
    /// The first entry under the latest membership (R14).
    Configured,
}

/// A revision that the lane has taken but not finished (R2).
#[derive(Debug)]
struct InFlightRevision {
    revision: Revision,
    /// The index of its entry; `u64::MAX` until it is proposed.
    index: u64,
    /// Whether all affected shards have applied it.
    is_applied: bool,
}

/// An entry that has an index but has not been passed to Raft yet: one part of a revision that is
/// too large for a single entry (R12), or an entry queued behind such parts.
struct QueuedEntry {
    index: u64,
    /// The records, or the part's header.
    data: Vec<u8>,
    part: Option<Arc<Chunk>>,
}

#[derive(Default)]
pub struct Proposals {
    /// See `Limits::parts_window_bytes`.
    window_bytes: usize,
    /// This turn's records.
    batch: Vec<u8>,
    /// The highest revision or stamp in the batch.
    latest: Revision,
    batch_items: Vec<TrackedRecord>,
    /// The tracked records of proposed entries, by index.
    proposed_items: VecDeque<(u64, Vec<TrackedRecord>)>,
    flights: VecDeque<InFlightRevision>,
    /// The index and size of each in-flight entry.
    entries: VecDeque<(u64, usize)>,
    bytes_in_flight: usize,
    queue: VecDeque<QueuedEntry>,
    queued_bytes: usize,
    /// The index of the latest part of a large revision.
    last_part: u64,
    committed: u64,
    /// Proposed entries that W does not cover yet, each with its highest revision or stamp.
    uncovered: VecDeque<(u64, Revision)>,
    /// The highest index up to which all entries are committed and have revisions up to W.
    covered: u64,
}

impl Proposals {
    pub fn new(window_bytes: usize) -> Proposals {
        Proposals { window_bytes, ..Proposals::default() }
    }

    /// Called on becoming leader. The entries up to `applied` are applied or void.
    pub fn begin(&mut self, applied: u64) {
        self.covered = applied;
        // Entries proposed in the previous epoch no longer need tracking.
        self.uncovered.clear();
    }

    /// Drops everything in flight when the epoch ends. Revisions in the batch are never logged; the
    /// next epoch reuses them.
    pub fn leave(&mut self) {
        self.batch.clear();
        self.latest = Revision::ZERO;
        self.batch_items.clear();
        self.proposed_items.clear();
        self.flights.clear();
        self.entries.clear();
        self.bytes_in_flight = 0;
        self.queue.clear();
        (self.queued_bytes, self.last_part) = (0, 0);
    }

    /// Returns the highest index up to which all entries are committed and at or below `watermark`.
    pub fn cover(&mut self, watermark: Revision) -> u64 {
        while let Some((index, latest)) = self.uncovered.front()
            && *latest <= watermark
            && *index <= self.committed
        {
            self.covered = *index;
            self.uncovered.pop_front();
        }
        self.covered
    }

    pub fn committed(&self) -> u64 {
        self.committed
    }

    /// Whether another record may be appended. Must be checked before taking a revision (R3).
    pub fn has_capacity(&self) -> bool {
        self.bytes_in_flight + self.queued_bytes + self.batch.len() < IN_FLIGHT_BYTES_MAX
    }

    /// This turn's records. After appending one, the caller must call [`Proposals::add_revision`]
    /// or [`Proposals::add_item`].
    pub fn batch(&mut self) -> &mut Vec<u8> {
        &mut self.batch
    }

    /// Tracks the revision of a record just appended to the batch. Unless `is_applied` is set,
    /// [`Proposals::applied`] must follow.
    pub fn add_revision(&mut self, group: &mut Group, revision: Revision, is_applied: bool) {
        self.latest = self.latest.max(revision);
        self.flights.push_back(InFlightRevision { revision, index: u64::MAX, is_applied });
        self.propose_if_large(group);
    }

    /// Tracks a record without a revision that was just appended to the batch.
    pub fn add_item(&mut self, group: &mut Group, item: TrackedRecord, stamp: Option<Revision>) {
        self.latest = self.latest.max(stamp.unwrap_or(Revision::ZERO));
        self.batch_items.push(item);
        self.propose_if_large(group);
    }

    /// Proposes an oversized batch early. If this member has just lost the lane, the batch is kept,
    /// and the role change after this turn discards it.
    fn propose_if_large(&mut self, group: &mut Group) {
        if self.batch.len() > BATCH_BYTES_MAX && group.is_leader() {
            self.propose(group);
        }
    }

    /// Appends one part of a large revision as its own entry. All parts must be added together.
    /// Later entries queue behind them, so the lane's revisions still ascend.
    pub fn add_part(&mut self, group: &Group, revision: Revision, part: Part, chunk: Arc<Chunk>) {
        self.enqueue_batch(group);
        self.latest = self.latest.max(revision);
        if part.is_last {
            self.flights.push_back(InFlightRevision {
                revision,
                index: u64::MAX,
                is_applied: false,
            });
        }
        let mut header = Vec::new();
        chunk.begin_record(&mut header, revision, Some(part));
        self.last_part = self.enqueue(group, header, Some(chunk));
    }

    /// Whether a large revision has uncommitted parts.
    pub fn has_parts(&self) -> bool {
        self.committed < self.last_part
    }

    /// Whether the record of an unfinished revision is committed.
    pub fn is_committed(&self, revision: Revision) -> bool {
        let at = self.flights.partition_point(|flight| flight.revision < revision);
        self.flights[at].index <= self.committed
    }

    /// Turns the batch into one entry, and proposes as many queued entries as
    /// `window_bytes` allows.
    ///
    /// # Panics
    /// If this member does not lead the lane, because the batch's revisions would leave a gap (R3).
    /// `Engine::check_leadership` runs before a turn's batches are proposed.
    pub fn propose(&mut self, group: &mut Group) {
        self.enqueue_batch(group);
        while let Some(QueuedEntry { index, mut data, part }) = self
            .queue
            .pop_front_if(|next| next.part.is_none() || self.bytes_in_flight < self.window_bytes)
        {
            self.queued_bytes -= data.len();
            data.extend_from_slice(part.as_deref().map_or(&[], Chunk::bytes));
            self.bytes_in_flight += data.len();
            self.entries.push_back((index, data.len()));
            assert_eq!(group.propose(data).ok(), Some(index), "a leading lane accepts proposals");
        }
    }

    fn enqueue_batch(&mut self, group: &Group) {
        if !self.batch.is_empty() {
            let next = Vec::with_capacity(self.batch.len().min(64 << 10));
            let data = std::mem::replace(&mut self.batch, next);
            self.enqueue(group, data, None);
        }
    }

    /// Queues an entry, assigns it all revisions and tracked records that have no entry yet, and
    /// returns its index.
    fn enqueue(&mut self, group: &Group, data: Vec<u8>, part: Option<Arc<Chunk>>) -> u64 {
        let index = self.queue.back().map_or_else(|| group.last_index(), |last| last.index) + 1;
        self.queued_bytes += data.len();
        self.queue.push_back(QueuedEntry { index, data, part });
        self.uncovered.push_back((index, self.latest));
        for flight in self.flights.iter_mut().rev() {
            if flight.index != u64::MAX {
                break;
            }
            flight.index = index;
        }
        if !self.batch_items.is_empty() {
            self.proposed_items.push_back((index, std::mem::take(&mut self.batch_items)));
        }
        index
    }

    /// Marks the entries up to `index` as committed, and returns their tracked records with their
    /// indexes.
    pub fn commit(&mut self, index: u64) -> Vec<(u64, TrackedRecord)> {
        self.committed = self.committed.max(index);
        while let Some(&(entry, bytes)) = self.entries.front()
            && entry <= index
        {
            self.bytes_in_flight -= bytes;
            self.entries.pop_front();
        }
        let mut items = Vec::new();
        while let Some((entry, _)) = self.proposed_items.front()
            && *entry <= index
        {
            let (entry, more) = self.proposed_items.pop_front().expect("just seen");
            items.extend(more.into_iter().map(|item| (entry, item)));
        }
        items
    }

    /// Marks revisions `first` to `last` as applied in all shards.
    pub fn applied(&mut self, first: Revision, last: Revision) {
        let from = self.flights.partition_point(|flight| flight.revision < first);
        let flights = self.flights.range_mut(from..);
        let flights = flights.take_while(|flight| flight.revision <= last);
        flights.for_each(|flight| flight.is_applied = true);
    }

    /// Finishes the revisions that are committed and applied in all shards (R2). Returns whether
    /// [`Proposals::oldest`] changed.
    pub fn retire(&mut self) -> bool {
        let before = self.flights.len();
        while let Some(flight) = self.flights.front()
            && flight.index <= self.committed
            && flight.is_applied
        {
            self.flights.pop_front();
        }
        self.flights.len() != before
    }

    /// The oldest revision that the lane has taken but not finished (R2).
    pub fn oldest(&self) -> Option<Revision> {
        self.flights.front().map(|flight| flight.revision)
    }

    pub fn has_batch(&self) -> bool {
        !self.batch.is_empty()
    }

    /// Asserts the invariants that hold between turns.
    pub fn check(&self, watermark: Revision) {
        assert!(self.flights.iter().is_sorted_by_key(|flight| flight.revision));
        assert!(self.entries.iter().is_sorted());
        let bytes: usize = self.entries.iter().map(|(_, bytes)| bytes).sum();
        assert_eq!(self.bytes_in_flight, bytes);
        let is_above = self.oldest().is_none_or(|oldest| oldest > watermark);
        assert!(
            is_above,
            "the watermark has passed {:?}, which is not finished (R2)",
            self.oldest()
        );
    }

    pub fn is_quiet(&self) -> bool {
        self.flights.is_empty() && self.batch.is_empty() && self.entries.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use cored_store::limits::Limits;
    use cored_store::types::LaneId;

    use super::*;
    use crate::lane::{RecoveredLane, Voters};

    #[test]
    fn a_lane_that_was_just_lost_keeps_a_large_batch() {
        let mut group =
            Group::new(LaneId(0), 1, &Voters::single(1), RecoveredLane::default(), &Limits::SERVER);
        let mut proposals = Proposals::new(32);
        proposals.batch().resize(2 * BATCH_BYTES_MAX, 0);
        proposals.add_revision(&mut group, Revision(2), true);
        assert!(proposals.has_batch());
        proposals.leave();
        assert!(!proposals.has_batch() && proposals.oldest().is_none());
    }
}
