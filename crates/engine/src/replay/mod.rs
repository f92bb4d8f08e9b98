//! Merges the committed records of all lanes in revision order (R8): at startup, on a follower, and
//! on a leader before it starts an epoch.
//!
//! Each core has its own [`Merge`], which receives the committed entries of all lanes, and applies
//! only the keys that the core owns. Cores therefore never wait for each other, and every shard
//! sees a key's versions in ascending order.
//!
//! ```text
//! lane 0:  2     5  grant(5)  6          merged:  2 3 4 5 grant 6 7
//! lane 1:     3 4           [8]  7       8 is void: an epoch with P = 6 began after it, and used 7 again
//! ```
//!
//! Within a lane, revisions ascend, apart from voided ones. So the merge keeps one cursor per lane
//! and advances the one with the lowest revision. A control record has no revision, and is applied
//! after its *stamp*, the latest revision when it was logged. A large revision spans consecutive
//! records in one lane (its *parts*), and is complete only with the last (R12).

mod committed;
mod draft;
mod lane;
pub mod new_cluster;
mod recovery;

use std::collections::VecDeque;
use std::sync::Arc;

pub use committed::CommittedState;
pub use draft::Draft;
pub use lane::{LaneRead, LaneReader};
pub use recovery::{
    CheckpointState, InitialState, LaneRecovery, RecoverError, Recovery, join, join_drafts,
};

use cored_store::redo::{self, Reader, Record, RecordRef, Writes};
use cored_store::types::{LaneId, LeaseId, Revision};

use crate::lane::{CommittedEntry, Cut};
use crate::order::{EpochRecord, Epochs, Runs, epoch};

/// A batch of consecutive committed entries of one lane, shared by all cores.
pub type CommittedEntries = Arc<Vec<CommittedEntry>>;

/// The next record in revision order.
#[derive(Debug)]
pub enum Item<'a> {
    /// The writes of one revision, or part of them. The lease is set if they delete the keys of a
    /// revoked lease.
    Writes(Revision, Option<LeaseId>, Writes<'a>),
    /// A control state change. This includes revoking a lease that has no keys, or whose keys are
    /// already deleted.
    Control(&'a Record),
}

/// The records of all lanes that are committed but not yet applied.
#[derive(Debug, Default)]
pub struct Merge {
    /// Everything up to this revision is applied.
    at: Revision,
    /// The last fully visited revision. It is above `at` while a step is unfinished.
    visited: Revision,
    missing: Option<Revision>,
    epochs: Epochs,
    lanes: Vec<Lane>,
}

#[derive(Debug, Default)]
struct Lane {
    chunks: VecDeque<CommittedEntries>,
    position: RecordPosition,
    /// The index of the last entry received.
    latest: u64,
    /// All records up to and including this entry are applied or void.
    passed: Cut,
    /// The term and revision of the latest large revision whose last part was received.
    completed: Option<(u64, Revision)>,
}

/// The position of a record in a lane's `chunks`.
#[derive(Clone, Copy, Debug, Default)]
struct RecordPosition {
    chunk: usize,
    entry: usize,
    at: usize,
}

impl Merge {
    /// Resumes from a state at revision `at` that contains each lane's entries up to `cuts`.
    pub fn new(at: Revision, cuts: &[Cut], epochs: Epochs) -> Merge {
        let lane = |cut: &Cut| Lane { latest: cut.index, passed: *cut, ..Lane::default() };
        Merge { at, epochs, lanes: cuts.iter().map(lane).collect(), ..Merge::default() }
    }

    /// The revision up to which everything is applied.
    pub fn at(&self) -> Revision {
        self.at
    }

    /// The revision at which the last [`Merge::step`] stopped because no lane has it. Revisions
    /// have no gaps (R3), so this means that entries were lost.
    pub fn missing(&self) -> Option<Revision> {
        self.missing
    }

    pub fn epochs(&self) -> &Epochs {
        &self.epochs
    }

    /// The index of the last entry received for `lane`.
    pub fn latest(&self, lane: LaneId) -> u64 {
        self.lanes[usize::from(lane.0)].latest
    }

    /// The last entry of `lane` up to which all records are applied or void.
    pub fn passed(&self, lane: LaneId) -> Cut {
        self.lanes[usize::from(lane.0)].passed
    }

    /// Adds a lane's next committed entries, ignoring duplicates.
    pub fn push(&mut self, lane: LaneId, chunk: CommittedEntries) {
        let lane = &mut self.lanes[usize::from(lane.0)];
        let ends = chunk.first().zip(chunk.last());
        let Some((first, last)) = ends.map(|(first, last)| (first.index, last.index)) else {
            return;
        };
        if last <= lane.latest {
            return;
        }
        assert!(first <= lane.latest + 1, "entries of a lane come without a gap");
        let known = (lane.latest + 1 - first) as usize;
        let chunk = if known > 0 { Arc::new(chunk[known..].to_vec()) } else { chunk };
        lane.latest = last;
        let completed = |entry: &CommittedEntry| {
            let (revision, part) = redo::part_in(&entry.data)?;
            part.is_last.then_some((entry.term, revision))
        };
        lane.completed = chunk.iter().rev().find_map(completed).or(lane.completed);
        lane.chunks.push_back(chunk);
    }

    /// Adds an epoch recorded in lane 0, so that the records it voids are skipped from now on. An
    /// epoch older than the latest is ignored, since it is either known or irrelevant.
    ///
    /// # Errors
    /// If its resume revision is below the previous epoch's, which clients may have seen, or if it
    /// differs from the latest epoch with the same number and so belongs to another history.
    pub fn add_epoch(&mut self, epoch: EpochRecord) -> Result<(), epoch::OutOfOrder> {
        let is_new = self.epochs.last().is_none_or(|last| last.epoch <= epoch.epoch);
        if is_new { self.epochs.push(epoch) } else { Ok(()) }
    }

    /// The resume revision P (R6): the highest revision up to which none is missing. Panics if a
    /// lane's revisions do not ascend.
    pub fn resume_revision(&self) -> Revision {
        self.resume_revision_up_to(u64::MAX)
    }

    /// The highest revision up to which none is missing or can still become void (R15). An epoch's
    /// entries count only once its record has arrived, because that record may void earlier
    /// entries.
    pub fn proven(&self) -> Revision {
        self.resume_revision_up_to(self.epochs.last().map_or(0, |last| last.epoch))
    }

    /// [`Merge::resume_revision`], considering only entries up to `term_max`.
    fn resume_revision_up_to(&self, term_max: u64) -> Revision {
        let runs = (0..).map(LaneId).zip(&self.lanes).map(|(number, lane)| {
            let mut runs = Runs::default();
            let mut cursor = LaneCursor::new(number, lane);
            while let Some(next) = cursor.step(self.at, &self.epochs)
                && cursor.term() <= term_max
            {
                if let Next::Writes(revision, _, writes) = next
                    && writes.is_last_part()
                {
                    assert!(
                        runs.push(revision),
                        "{number:?}: {revision:?} is not above those before"
                    );
                }
            }
            runs
        });
        epoch::resume_revision(self.at.max(self.visited), &runs.collect::<Vec<_>>())
    }

    /// Visits about `bytes_max` of the next records up to revision `upto`, all of which must have
    /// been received. Returns whether `upto` was reached, in which case it becomes [`Merge::at`].
    /// Never passes a [missing](Merge::missing) revision.
    ///
    /// If a committed large revision follows `upto`, all its parts but the last are visited too. No
    /// epoch can void them (R6), and followers thus apply them at the same time as the leader.
    pub fn step(
        &mut self,
        upto: Revision,
        bytes_max: usize,
        mut visit: impl FnMut(Item<'_>),
    ) -> bool {
        let upto = upto.max(self.at);
        let mut heads: Vec<_> = (0..)
            .map(LaneId)
            .zip(&self.lanes)
            .map(|(number, lane)| {
                let mut cursor = LaneCursor::new(number, lane);
                let next = cursor.step(self.at, &self.epochs);
                (cursor, next)
            })
            .collect();
        let mut bytes = 0;
        let done = loop {
            let lowest = heads.iter_mut().filter(|(_, next)| next.is_some());
            let lowest = lowest.min_by_key(|(_, next)| next.as_ref().map(Next::order));
            let Some((cursor, next)) = lowest else { break true };
            let (revision, is_control) = next.as_ref().map(Next::order).expect("just filtered");
            let is_after_gap = !is_control && revision > self.at.max(self.visited).next();
            let is_early = revision == upto.next()
                && matches!(next, Some(Next::Writes(.., writes)) if !writes.is_last_part())
                && cursor.completed == Some((cursor.term(), revision));
            if revision > upto && !is_early || is_after_gap {
                break true;
            }
            if bytes >= bytes_max {
                break revision > upto;
            }
            match next.take().expect("just seen") {
                Next::Writes(revision, ended, writes) => {
                    if writes.is_last_part() {
                        bytes += writes.len_bytes();
                        self.visited = revision;
                    } else {
                        bytes += writes.len_bytes().max(redo::CHUNK_BYTES);
                    }
                    visit(Item::Writes(revision, ended, writes));
                }
                Next::Control(_, record) => visit(Item::Control(&record)),
            }
            *next = cursor.step(self.at, &self.epochs);
        };
        let reached: Vec<_> =
            heads.into_iter().map(|(cursor, _)| (cursor.position, cursor.passed)).collect();
        for (lane, (position, passed)) in self.lanes.iter_mut().zip(reached) {
            lane.chunks.drain(..position.chunk);
            lane.position = RecordPosition { chunk: 0, ..position };
            lane.passed = passed;
        }
        self.missing = Some(self.at.max(self.visited).next()).filter(|next| done && *next <= upto);
        let done = done && self.missing.is_none();
        if done {
            self.at = upto;
        }
        done
    }
}

enum Next<'a> {
    Writes(Revision, Option<LeaseId>, Writes<'a>),
    Control(Revision, Record),
}

impl Next<'_> {
    /// The sort key. A control record sorts after the revision that it is stamped with.
    fn order(&self) -> (Revision, bool) {
        match self {
            Next::Writes(revision, ..) => (*revision, false),
            Next::Control(stamp, _) => (*stamp, true),
        }
    }
}

struct LaneCursor<'a> {
    number: LaneId,
    chunks: &'a VecDeque<CommittedEntries>,
    /// The position of the last record returned.
    position: RecordPosition,
    /// Reads the remaining records of the current entry.
    reader: Option<Reader<'a>>,
    /// Records of this entry above this revision are void.
    limit: Revision,
    passed: Cut,
    /// Whether the last record returned leaves its revision incomplete. A cut must not split a
    /// revision.
    is_within_revision: bool,
    completed: Option<(u64, Revision)>,
}

impl<'a> LaneCursor<'a> {
    fn new(number: LaneId, lane: &'a Lane) -> LaneCursor<'a> {
        LaneCursor {
            number,
            chunks: &lane.chunks,
            position: lane.position,
            reader: None,
            limit: Revision::MAX,
            passed: lane.passed,
            is_within_revision: false,
            completed: lane.completed,
        }
    }

    fn term(&self) -> u64 {
        self.chunks[self.position.chunk][self.position.entry].term
    }

    /// Returns the next record that is neither void nor already part of the state at revision `at`.
    fn step(&mut self, at: Revision, epochs: &Epochs) -> Option<Next<'a>> {
        loop {
            let Some(reader) = &mut self.reader else {
                let chunk = self.chunks.get(self.position.chunk)?;
                let Some(entry) = chunk.get(self.position.entry) else {
                    self.position = RecordPosition {
                        chunk: self.position.chunk + 1,
                        ..RecordPosition::default()
                    };
                    continue;
                };
                self.reader = Some(Reader::from(&entry.data, self.position.at));
                self.limit = epochs.limit(self.number, entry.term).unwrap_or(Revision::MAX);
                continue;
            };
            self.position.at = reader.at();
            // Entries were validated when they were received or read from the log.
            let Some(seen) = reader.record().expect("a batch of redo records") else {
                let entry = &self.chunks[self.position.chunk][self.position.entry];
                if !std::mem::take(&mut self.is_within_revision) {
                    self.passed = Cut { index: entry.index, term: entry.term };
                }
                self.position =
                    RecordPosition { entry: self.position.entry + 1, at: 0, ..self.position };
                self.reader = None;
                continue;
            };
            match seen {
                RecordRef::Write { revision, writes }
                    if revision > at && revision <= self.limit =>
                {
                    self.is_within_revision = !writes.is_last_part();
                    return Some(Next::Writes(revision, None, writes));
                }
                RecordRef::Write { .. } => {}
                RecordRef::Revoke { at: end, .. } if end > self.limit => {}
                RecordRef::Revoke { at: end, lease, writes } if !writes.is_empty() && end > at => {
                    return Some(Next::Writes(end, Some(lease), writes));
                }
                RecordRef::Revoke { at: end, lease, .. } => {
                    let record = Record::Revoke { at: end, lease, writes: Vec::new() };
                    return Some(Next::Control(end, record));
                }
                RecordRef::Other(record @ Record::Control { stamp, .. }) if stamp <= self.limit => {
                    return Some(Next::Control(stamp, record));
                }
                RecordRef::Other(_) => {}
            }
        }
    }
}

/// The epochs recorded in lane 0's `entries`. An epoch record always comes first in its entry.
pub fn epochs_in(entries: &[CommittedEntry]) -> impl Iterator<Item = EpochRecord> {
    entries.iter().filter_map(|entry| match Reader::new(&entry.data).record() {
        Ok(Some(RecordRef::Other(Record::Epoch { epoch, resume_revision, barriers }))) => {
            Some(EpochRecord { epoch, resume_revision, barriers })
        }
        _ => None,
    })
}

#[cfg(test)]
pub(crate) mod tests;
