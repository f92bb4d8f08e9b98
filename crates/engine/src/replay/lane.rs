//! Reads one lane's records from its log at startup, and collects its revisions, control records,
//! epochs and memberships.
//!
//! A reader either keeps the entries for a later replay, or passes their writes directly to a
//! *draft*: a shard's store that is built while the logs are being read (see `draft.rs`).

use bytes::Bytes;
use cored_store::mvcc::Batch;
use cored_store::redo::{Configuration, Reader, Record, RecordRef};
use cored_store::types::{LaneId, Revision};

use super::draft::Collector;
use super::recovery::{CheckpointState, RecoverError};
use crate::lane::{LogRecord, RecoveredLane};
use crate::order::{EpochRecord, Epochs, Runs};

/// Consumes one lane's records in the order of its log. Different lanes can be read in parallel.
pub struct LaneReader {
    lane: LaneId,
    /// The checkpoint's revision.
    base: Revision,
    /// Whether the writes go to a draft, in which case entry data is not kept.
    is_drafting: bool,
    read: LaneRead,
}

/// The result of a [`LaneReader`].
#[derive(Debug, Default)]
pub struct LaneRead {
    pub(super) recovered: RecoveredLane,
    sections: Vec<Section>,
    /// Lane 0 only: control records, with their entry index.
    pub(super) control: Vec<(u64, Record)>,
    /// Lane 0 only: the recorded epochs.
    pub(super) epochs: Vec<EpochRecord>,
    /// Lane 0 only: memberships, with their entry index.
    pub(super) members: Vec<(u64, Configuration)>,
    pub(super) bytes: u64,
    /// Collects writes for a draft. `None` if drafting is impossible.
    collector: Option<Collector>,
}

/// A lane's entries of one term. Their revisions ascend, so a later epoch can only void a suffix.
#[derive(Debug, Default)]
struct Section {
    term: u64,
    from: u64,
    /// The complete revisions.
    runs: Runs,
    /// The highest revision, even if its last part is missing.
    latest: Revision,
}

impl LaneReader {
    /// With `is_drafting`, the reader returns the writes for a [`Draft`](super::Draft), and keeps
    /// only each entry's index and term.
    pub fn new(lane: LaneId, checkpoint: &CheckpointState, is_drafting: bool) -> LaneReader {
        let cut = checkpoint.lanes.get(usize::from(lane.0)).copied().unwrap_or_default();
        let (recovered, collector) =
            (RecoveredLane::new(cut), is_drafting.then(Collector::default));
        let read = LaneRead { recovered, collector, ..LaneRead::default() };
        LaneReader { lane, base: checkpoint.at, is_drafting, read }
    }

    /// Adds the next record. May return a batch of writes to apply to the draft.
    pub fn record(&mut self, mut record: LogRecord) -> Result<Option<Batch>, RecoverError> {
        let LaneReader { lane, base, read, .. } = self;
        if let Some(index) = record.entry_index().filter(|_| self.is_drafting) {
            let (data, last) = (std::mem::take(&mut record.body), read.recovered.last_index());
            // Only a full replay can undo an entry, or tell whether an invalid one is replaced.
            let is_drafted = if index == last + 1 {
                read.entry(*lane, (index, record.fields()[0]), &data, *base).is_ok()
            } else {
                index.max(last) <= read.recovered.cut().index
            };
            read.collector.take_if(|_| !is_drafted);
        }
        read.recovered
            .add(&record)
            .map_err(|source| RecoverError::Lane { lane: lane.0, source })?;
        Ok(read.collector.as_mut().and_then(|collector| collector.take(false)))
    }

    /// Returns the remaining writes for the draft, once all records have been added.
    pub fn rest(&mut self) -> Option<Batch> {
        self.read.collector.as_mut()?.take(true)
    }

    /// Call after the last record. Fails if the records contradict each other or the checkpoint.
    pub fn finish(self) -> Result<LaneRead, RecoverError> {
        let LaneReader { lane, base, is_drafting, mut read } = self;
        let mut recovered = std::mem::take(&mut read.recovered);
        recovered.finish().map_err(|source| RecoverError::Lane { lane: lane.0, source })?;
        if is_drafting {
            read.collector.take_if(|_| recovered.needs_rewrite());
            return Ok(LaneRead { recovered: recovered.without_applied_entries(), ..read });
        }
        for (index, term, data) in recovered.entries() {
            read.entry(lane, (index, term), data, base)?;
        }
        Ok(LaneRead { recovered, ..read })
    }
}

impl LaneRead {
    /// Decodes the records of one entry.
    fn entry(
        &mut self,
        lane: LaneId,
        (index, term): (u64, u64),
        data: &Bytes,
        base: Revision,
    ) -> Result<(), RecoverError> {
        self.bytes += data.len() as u64;
        if self.sections.last().is_none_or(|section| section.term != term) {
            self.sections.push(Section { term, from: index, ..Section::default() });
        }
        let mut reader = Reader::new(data);
        let malformed = |source| RecoverError::Entry { lane: lane.0, index, source };
        while let Some(seen) = reader.record().map_err(malformed)? {
            let (revision, writes) = match seen {
                RecordRef::Write { revision, writes } => (revision, writes),
                RecordRef::Revoke { at, lease, writes } => {
                    self.control.push((index, Record::Revoke { at, lease, writes: Vec::new() }));
                    if writes.is_empty() {
                        continue;
                    }
                    (at, writes)
                }
                RecordRef::Other(Record::Epoch { epoch, resume_revision, barriers }) => {
                    self.epochs.push(EpochRecord { epoch, resume_revision, barriers });
                    continue;
                }
                RecordRef::Other(Record::NoOp { .. }) => continue,
                RecordRef::Other(Record::Members(members)) => {
                    self.members.push((index, members));
                    continue;
                }
                RecordRef::Other(record) => {
                    self.control.push((index, record));
                    continue;
                }
            };
            if revision <= base {
                continue;
            }
            let section = self.sections.last_mut().expect("one for each term");
            section.latest = revision;
            if writes.is_last_part() && !section.runs.push(revision) {
                return Err(RecoverError::Order { lane: lane.0, index, revision });
            }
            if let Some(collector) = &mut self.collector
                && !collector.write(revision, writes)
            {
                self.collector = None;
            }
        }
        Ok(())
    }

    /// Whether the draft received all writes.
    pub(super) fn is_drafted(&self) -> bool {
        self.collector.is_some()
    }

    /// Whether `epochs` void none of the lane's records. The next epoch may still void some, but
    /// those can be removed from a draft.
    pub(super) fn has_no_void(&self, lane: LaneId, epochs: &Epochs) -> bool {
        let limit = |term| epochs.limit(lane, term).unwrap_or(Revision::MAX);
        let is_kept = |section: &Section| section.latest <= limit(section.term);
        // A control record is void if its stamp is above the limit.
        let takes_effect = |(index, record): &(u64, Record)| {
            let section = self.sections.iter().rev().find(|section| section.from <= *index);
            let limit = section.map_or(Revision::MAX, |section| limit(section.term));
            record.at().is_none_or(|stamp| stamp <= limit)
        };
        self.sections.iter().all(is_kept) && self.control.iter().all(takes_effect)
    }

    /// The highest revision in the lane, void or not.
    pub(super) fn latest(&self) -> Revision {
        let latest = self.sections.iter().map(|section| section.latest);
        latest.max().unwrap_or(Revision::ZERO)
    }

    /// The lane's revisions that are not void.
    pub(super) fn kept_runs(
        &mut self,
        lane: LaneId,
        epochs: &Epochs,
    ) -> Result<Runs, RecoverError> {
        let mut kept = Runs::default();
        for Section { term, from, runs, .. } in self.sections.drain(..) {
            let limit = epochs.limit(lane, term).unwrap_or(Revision::MAX);
            if !kept.append(&runs, limit) {
                let revision = runs.first().expect("it has a revision that does not ascend");
                return Err(RecoverError::Order { lane: lane.0, index: from, revision });
            }
        }
        Ok(kept)
    }
}
