//! Reads one lane's records from the logs at startup, and collects its revisions, control records,
//! epochs and memberships.
//!
//! A reader either keeps the entries for a later replay, or passes their writes directly to a
//! *draft*: a shard's store that is built while the logs are being read (see `draft.rs`).

use bytes::{Buf, Bytes};
use cored_store::mvcc::Batch;
use cored_store::redo::{Configuration, Reader, Record, RecordRef};
use cored_store::types::{LaneId, Revision};

use super::draft::Collector;
use super::recovery::{CheckpointState, RecoverError};
use crate::lane::{Cut, HEAD_BYTES, LogRecordKind, RecoveredLane, entry_index, record_sequence};
use crate::order::{EpochRecord, Epochs, Runs};

/// Consumes one lane's records in any order. Different lanes can be read in parallel.
///
/// Records almost always arrive in write order, and are then decoded immediately. If the lane moved
/// between logs or entries were overwritten, [`LaneReader::finish`] sorts and decodes them.
pub struct LaneReader<'a> {
    lane: LaneId,
    checkpoint: &'a CheckpointState,
    cut: Cut,
    records: Vec<(u8, Bytes)>,
    /// Whether the writes go to a draft, in which case entry data is not kept.
    is_drafting: bool,
    /// The last record's sequence number, and the index of the last entry or the cut.
    latest: (u64, u64),
    is_in_order: bool,
    read: LaneRead,
    failed: Option<RecoverError>,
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

enum RecordOrder {
    /// The record needs no decoding: it is a hard state, or an entry that the checkpoint contains.
    NotNeeded,
    /// The next entry, with its index.
    Next(u64),
    OutOfOrder,
}

impl<'a> LaneReader<'a> {
    /// Creates a reader that keeps the entries.
    pub fn new(lane: LaneId, checkpoint: &'a CheckpointState) -> LaneReader<'a> {
        let cut = checkpoint.lanes.get(usize::from(lane.0)).copied().unwrap_or_default();
        LaneReader {
            lane,
            checkpoint,
            cut,
            records: Vec::new(),
            is_drafting: false,
            latest: (0, cut.index),
            is_in_order: true,
            read: LaneRead::default(),
            failed: None,
        }
    }

    /// Creates a reader that returns the writes for a [`Draft`](super::Draft), and keeps only each
    /// entry's index and term.
    pub fn drafting(lane: LaneId, checkpoint: &'a CheckpointState) -> LaneReader<'a> {
        let mut reader = LaneReader::new(lane, checkpoint);
        reader.is_drafting = true;
        reader.read.collector = Some(Collector::default());
        reader
    }

    /// Adds a record as it was appended to the log. May return a batch of writes to apply to the
    /// draft.
    pub fn record(&mut self, kind: u8, bytes: Bytes) -> Option<Batch> {
        let mut kept_bytes = if self.is_drafting { HEAD_BYTES } else { bytes.len() };
        if self.is_in_order && self.failed.is_none() {
            match self.classify(kind, &bytes) {
                RecordOrder::NotNeeded => kept_bytes = HEAD_BYTES,
                RecordOrder::OutOfOrder => {
                    self.is_in_order = false;
                    self.read.collector = None;
                }
                RecordOrder::Next(index) => {
                    let (data, base) = (bytes.slice(HEAD_BYTES..), self.checkpoint.at);
                    let term = (&bytes[8..]).get_u64_le();
                    self.failed = self.read.entry(self.lane, (index, term), &data, base).err();
                }
            }
        }
        // Copy, because a slice would keep the whole log segment in memory, padding included.
        let kept = Bytes::copy_from_slice(&bytes[..bytes.len().min(kept_bytes)]);
        self.records.push((kind, kept));
        self.read.collector.as_mut()?.take(false)
    }

    /// Returns the remaining writes for the draft, once all records have been added.
    pub fn rest(&mut self) -> Option<Batch> {
        self.read.collector.as_mut()?.take(true)
    }

    fn classify(&mut self, kind: u8, bytes: &[u8]) -> RecordOrder {
        let (sequence, latest) = self.latest;
        match (record_sequence(bytes), entry_index(kind, bytes)) {
            (Some(_), None) if kind == LogRecordKind::Reset as u8 => RecordOrder::OutOfOrder,
            (Some(_), None) => RecordOrder::NotNeeded,
            (Some(number), Some(index)) if number > sequence && index <= self.cut.index => {
                // The log may start anywhere up to the cut, but must not go back below the cut once
                // it has passed it.
                self.latest.0 = number;
                if latest > self.cut.index {
                    RecordOrder::OutOfOrder
                } else {
                    RecordOrder::NotNeeded
                }
            }
            (Some(number), Some(index)) if number > sequence && index == latest + 1 => {
                self.latest = (number, index);
                RecordOrder::Next(index)
            }
            _ => RecordOrder::OutOfOrder,
        }
    }

    /// Call after the last record. Fails if the records contradict each other or the checkpoint.
    pub fn finish(self) -> Result<LaneRead, RecoverError> {
        let LaneReader { lane, checkpoint, cut, mut read, .. } = self;
        let recovered = RecoveredLane::assemble(self.records, cut)
            .map_err(|source| RecoverError::Lane { lane: lane.0, source })?;
        // `assemble` may have dropped the last entries read, because records in another core's log,
        // since recycled, overwrote them.
        let is_in_order = self.is_in_order && recovered.last_index() == self.latest.1;
        if self.is_drafting {
            read.collector.take_if(|_| !is_in_order);
            let recovered = recovered.without_applied_entries();
            return self.failed.map_or(Ok(LaneRead { recovered, ..read }), Err);
        }
        if !is_in_order || recovered.needs_reset() {
            read = LaneRead::default();
            for (index, term, data) in recovered.entries() {
                read.entry(lane, (index, term), data, checkpoint.at)?;
            }
        } else if let Some(failed) = self.failed {
            return Err(failed);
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
