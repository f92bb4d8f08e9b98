//! Merges the committed records of all lanes in the order of their positions (R8).
//!
//! ```text
//!          epoch 1                       | epoch 2
//! lane 0:  2+1       3+2                 | barrier  4+3 (epoch record)
//! lane 1:       3+1       4+2  6+2       | barrier                      5+3
//! merged:  2+1  3+1  3+2  4+2            |          4+3                 5+3
//! ```
//!
//! Position `3+2` is revision 3 after two control records. Here, 6+2 is void because 5+2 was lost.
//!
//! Positions have no gaps, so there is one rule: **take the record with the next position**. If an
//! epoch lost a record, the merge stops there until the next epoch record arrives, which is the
//! only record that can follow (R6). Taking the epoch record skips the remaining records of earlier
//! epochs in all lanes. Nothing else is needed to void them.
//!
//! Here, to take a record is to add it to the merged order, not to take a position from the
//! counter. An epoch's number is the Raft term of its entries.
//!
//! Core 0 runs the [`Merge`], and receives the committed entries of all lanes.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use cored_store::probe::{probe, probe_if};
use cored_store::redo::{self, Control, Epoch, Reader, Record, RecordRef};
use cored_store::types::{LaneId, Position, Revision};

use crate::lane::{CommittedEntry, Cut};

/// An epoch record contradicts the previous epoch, or would void records that were already taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("epoch {epoch} cannot follow epoch {last}")]
pub struct OutOfOrder {
    pub epoch: u64,
    pub last: u64,
}

/// The records of all lanes that are committed but not yet applied.
#[derive(Clone, Debug)]
pub struct Merge {
    /// The position of the last record taken.
    at: Position,
    /// The epoch of `at`, followed by the later epochs whose epoch records were received but not
    /// taken yet. An epoch's `resume` is the last position of the history before it, called P in
    /// R6.
    epochs: VecDeque<Epoch>,
    lanes: Vec<Lane>,
    /// The term and revision of each large revision whose last part was received but not taken yet.
    complete: BTreeSet<(u64, Revision)>,
}

#[derive(Clone, Debug, Default)]
struct Lane {
    entries: VecDeque<CommittedEntry>,
    /// The offset of the next record in the first entry.
    byte: usize,
    /// The last entry received.
    last: Cut,
}

/// The data of the entry that holds a record, and the record's byte range in that data. Both are
/// empty for an epoch record, which the merge rebuilds from its list of epochs.
pub type RecordLocation<'a> = (&'a Bytes, Range<usize>);

/// The place of a record in a lane's `entries`.
#[derive(Clone, Copy, Debug)]
struct Offset {
    entry: usize,
    byte: usize,
}

impl Merge {
    /// Resumes from the state at position `at` of `epoch`, with the entries after `cuts`.
    pub fn new(at: Position, epoch: Epoch, cuts: &[Cut]) -> Merge {
        let lanes = cuts.iter().map(|cut| Lane { last: *cut, ..Lane::default() }).collect();
        Merge { at, epochs: [epoch].into(), lanes, complete: BTreeSet::new() }
    }

    /// The position up to which all records were taken.
    pub fn at(&self) -> Position {
        self.at
    }

    /// The epoch of [`Merge::at`].
    pub fn epoch(&self) -> &Epoch {
        &self.epochs[0]
    }

    /// The latest epoch whose record was received, whether or not it was taken.
    pub fn last_epoch(&self) -> &Epoch {
        &self.epochs[self.epochs.len() - 1]
    }

    /// Whether every lane's entries up to its index in `indexes` were received.
    pub fn has_received(&self, indexes: &[u64]) -> bool {
        self.lanes.iter().zip(indexes).all(|(lane, index)| lane.last.index >= *index)
    }

    /// The index of the last entry received from `lane`.
    pub fn received(&self, lane: LaneId) -> u64 {
        self.lanes[usize::from(lane.0)].last.index
    }

    /// Adds a lane's next committed entries.
    ///
    /// Fails if the entries contain an epoch record that contradicts this history. The merge is
    /// then unusable. There are two cases:
    ///
    /// - The epoch would void positions that are known here, and that clients may have seen.
    /// - A different epoch with the same number is known here.
    pub fn push(&mut self, lane: LaneId, entries: &[CommittedEntry]) -> Result<(), OutOfOrder> {
        for entry in entries {
            let last = &mut self.lanes[usize::from(lane.0)].last;
            assert_eq!(entry.index, last.index + 1, "entries of a lane come without a gap");
            *last = Cut { index: entry.index, term: entry.term };
            // A part of a large revision, or an epoch record, is the first record of its entry.
            if let Some((revision, part)) = redo::part_in(&entry.data) {
                if part.is_last {
                    self.complete.insert((entry.term, revision));
                }
            } else if lane == LaneId(0)
                && let Some(RecordRef::Other(Record::Control { control, .. })) =
                    redo::records_in(&entry.data).next()
                && let Control::Epoch(epoch) = control
            {
                self.add_epoch(epoch)?;
            }
        }
        self.lanes[usize::from(lane.0)].entries.extend(entries.iter().cloned());
        Ok(())
    }

    fn add_epoch(&mut self, epoch: Epoch) -> Result<(), OutOfOrder> {
        let last = self.last_epoch();
        if epoch.number < last.number || epoch == *last {
            // The state that the merge resumed from already contains this epoch.
            return Ok(());
        }
        if epoch.number == last.number || epoch.resume < self.at.max(last.resume) {
            return Err(OutOfOrder { epoch: epoch.number, last: last.number });
        }
        self.epochs.push_back(epoch);
        probe_if("several epochs wait to be applied", self.epochs.len() > 2);
        Ok(())
    }

    /// Returns a copy of this merge that has taken every record up to the first gap. O(records).
    pub fn drained(&self) -> Merge {
        let mut merge = self.clone();
        merge.step(Position::MAX, |_, _| true);
        merge
    }

    /// Takes the next records in order, up to position `upto`, and passes each to `visit`. Stops
    /// and returns false as soon as `visit` returns false. Returns true once it has reached `upto`,
    /// or if it needs more entries: the next record, the last part of a large revision, or a
    /// barrier of the next epoch.
    ///
    /// One kind of record above `upto` is visited too. If the next position is a large revision
    /// whose parts have all been received, its non-final parts are visited. No epoch can void that
    /// revision any more, so a follower can apply the parts while the leader does (R12).
    pub fn step(
        &mut self,
        upto: Position,
        mut visit: impl FnMut(RecordRef<'_>, RecordLocation<'_>) -> bool,
    ) -> bool {
        while self.step_in_epoch(upto, &mut visit) {
            let Some(epoch) = self.epochs.get(1) else { return true };
            if epoch.resume != self.at {
                return true;
            }
            // Take the epoch record only once the epoch's barrier was received in every lane. From
            // here on, each lane's cut is that barrier or a later entry, and a cut must be in this
            // member's log (R16).
            let has_barriers = self.lanes.iter().all(|lane| lane.last.term >= epoch.number);
            probe_if("an epoch record arrives before a barrier", !has_barriers);
            if self.at >= upto || !has_barriers || !self.has_received(&epoch.barriers) {
                return true;
            }
            let at = self.at.next_control();
            let control = Control::Epoch(epoch.clone());
            self.at = at;
            self.epochs.pop_front();
            if !visit(RecordRef::Other(Record::Control { at, control }), (&Bytes::new(), 0..0)) {
                break;
            }
        }
        false
    }

    /// Like [`Merge::step`], but stays in the current epoch.
    fn step_in_epoch(
        &mut self,
        upto: Position,
        visit: &mut impl FnMut(RecordRef<'_>, RecordLocation<'_>) -> bool,
    ) -> bool {
        let term = self.epoch().number;
        // This epoch's records above the next epoch's P are void.
        let end = self.epochs.get(1).map_or(Position::MAX, |next| next.resume);
        let in_use = self.lanes.iter().filter(|lane| !lane.entries.is_empty());
        let mut heads: Vec<_> = in_use.map(|lane| Head::new(lane, term, self.at)).collect();
        let mut wants_more = true;
        while wants_more && self.at < end {
            let Some(head) = heads.iter_mut().find(|head| head.follows(self.at)) else { break };
            let (record, after) = head.record.take().expect("the head has the next record");
            let at = record.at().expect("the next record has a position");
            match record {
                RecordRef::Write { writes, .. } if !writes.is_last_part() => {
                    // Only the last part of a large revision advances the position. The earlier
                    // parts are not taken until the last one is received, because the revision
                    // could still become void.
                    if !self.complete.contains(&(term, at.revision)) {
                        probe("a large revision lacks its last part");
                        break;
                    }
                }
                _ if at > upto => break,
                _ => self.at = at,
            }
            wants_more =
                visit(record, (&head.entries[after.entry].data, head.offset.byte..after.byte));
            head.offset = after;
            head.read(term, self.at);
        }
        let offsets: Vec<_> = heads.into_iter().map(|head| head.offset).collect();
        let in_use = self.lanes.iter_mut().filter(|lane| !lane.entries.is_empty());
        for (lane, offset) in in_use.zip(offsets) {
            lane.entries.drain(..offset.entry);
            lane.byte = offset.byte;
        }
        self.complete.retain(|large| *large > (term, self.at.revision));
        wants_more
    }
}

/// A lane's first record that was not taken yet.
struct Head<'a> {
    entries: &'a VecDeque<CommittedEntry>,
    offset: Offset,
    /// The record at `offset`, and the offset after it. `None` if the lane has no further record in
    /// this epoch.
    record: Option<(RecordRef<'a>, Offset)>,
}

impl<'a> Head<'a> {
    fn new(lane: &'a Lane, term: u64, taken: Position) -> Head<'a> {
        let offset = Offset { entry: 0, byte: lane.byte };
        let mut head = Head { entries: &lane.entries, offset, record: None };
        head.read(term, taken);
        head
    }

    /// Whether this record has the position directly after `taken`.
    fn follows(&self, taken: Position) -> bool {
        match &self.record {
            Some((RecordRef::Write { at, .. }, _)) => *at == taken.next_write(),
            Some((record, _)) => record.at() == Some(taken.next_control()),
            None => false,
        }
    }

    /// Moves to the first record of `term` whose position is above `taken`. Skips memberships,
    /// which have no position. Also skips the entries of earlier terms, whose records are applied
    /// or void.
    fn read(&mut self, term: u64, taken: Position) {
        while let Some(entry) = self.entries.get(self.offset.entry)
            && entry.term <= term
        {
            let mut reader = Reader::from(&entry.data, self.offset.byte);
            // Entries were validated when they were received or read from the log.
            while entry.term == term
                && let Some(record) = reader.record().expect("a batch of redo records")
            {
                let after = Offset { byte: reader.at(), ..self.offset };
                if record.at() > Some(taken) {
                    self.record = Some((record, after));
                    return;
                }
                self.offset = after;
            }
            self.offset = Offset { entry: self.offset.entry + 1, byte: 0 };
        }
    }
}
