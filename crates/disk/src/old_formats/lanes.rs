//! The logs of 0.1 and 0.2. They have today's segments and frames, but other records. A lane could
//! move to another log at each startup, so each record has a sequence number within its lane.
//!
//! ```text
//! offset  size  field, little-endian
//!      0     8  sequence   one more than that of the lane's previous record; see REPEATED
//!      8     8  term
//!     16     8  index      entry: its index; hard state: the commit index
//!     24     8  vote       entry: the commit index when it was written, or 0
//!     32   len  the entry's data
//! ```

use std::path::Path;

use bytes::{Buf as _, Bytes};
use cored_engine::lane::{CommittedEntry, CorruptLane, Cut};
use cored_engine::replay::RecoverError;
use cored_wal::disk::direct::IoBackend;

use crate::Error;
use crate::identity::Identity;
use crate::logs::{LogDirectory as _, WalDirectory};

const HEAD_BYTES: usize = 32;

const ENTRY: u8 = 1;
const HARD_STATE: u8 = 2;
/// The member has copied a checkpoint, which voids all earlier entries.
const RESET: u8 = 3;

/// Set in a hard state of 0.2, which repeats the sequence number of the record before it.
const REPEATED: u64 = 1 << 63;

/// The conversion holds the entries, and needs about as much again to sort their keys.
const MEMORY_FACTOR: u64 = 2;

pub(super) struct LaneRecord {
    pub kind: u8,
    pub sequence: u64,
    pub term: u64,
    pub index: u64,
    pub vote: u64,
    /// Empty if the checkpoint contains the entry.
    pub data: Bytes,
}

#[derive(Default)]
pub(super) struct OldLane {
    /// The consecutive entries after the checkpoint's cut.
    pub entries: Vec<CommittedEntry>,
    /// The highest term and the highest commit index in any record.
    pub term: u64,
    pub commit: u64,
    /// Set if the log has another entry at the cut than the checkpoint, which is then a peer's.
    pub conflict: Option<Cut>,
}

/// All lanes, and the number and the size of the records that were read.
#[derive(Default)]
pub(super) struct OldLogs {
    pub lanes: Vec<OldLane>,
    pub records: u64,
    pub bytes: u64,
}

/// Reads all logs in `path` without modifying them. `cuts` has one element for each lane.
pub(super) fn read(identity: &Identity, path: &Path, cuts: &[Cut]) -> Result<OldLogs, Error> {
    let mut logs = OldLogs::default();
    let mut records: Vec<Vec<LaneRecord>> = cuts.iter().map(|_| Vec::new()).collect();
    let directory =
        if path.exists() { Some(WalDirectory::open(path, IoBackend::Threads)?) } else { None };
    let found = directory.as_ref().map(WalDirectory::logs).transpose()?.unwrap_or_default();
    // After its first checkpoint, 0.1 could have no logs in its identity.
    let has_run = cuts.iter().any(|cut| cut.index > 0);
    let mut expected = 0..identity.logs.end.max(has_run.into());
    if let Some(log) = expected.find(|log| !found.contains(log)) {
        return Err(Error::LogMissing { path: path.to_owned(), log });
    }
    let limit = cored_os::memory_bytes();
    let mut needed = 0;
    for log in found {
        let mut add = |lane: u16, kind, payload: &[u8]| -> Result<(), Error> {
            let cut = cuts.get(usize::from(lane)).ok_or(Error::Lane { log, lane })?;
            let record = LaneRecord::decode(kind, payload, *cut);
            let record = record.map_err(|source| RecoverError::Lane { lane, source })?;
            needed += MEMORY_FACTOR * (size_of::<LaneRecord>() + record.data.len()) as u64;
            if needed <= limit {
                records[usize::from(lane)].push(record);
            }
            Ok(())
        };
        let mut added = Ok(());
        let directory = directory.as_ref().expect("it has listed the log");
        let read = directory.verify(log, identity.owner(), cored_wal::Sequence(0), |record| {
            if added.is_ok() {
                added = add(record.lane, record.kind, record.payload);
            }
        });
        let read = read.map_err(|source| Error::Log { log, source })?;
        added?;
        logs.records += read.records;
        logs.bytes += read.bytes;
    }
    if needed > limit {
        return Err(Error::Memory { limit, needed });
    }
    for (lane, (records, cut)) in (0..).zip(records.into_iter().zip(cuts)) {
        let assembled = OldLane::assemble(records, *cut);
        logs.lanes.push(assembled.map_err(|source| RecoverError::Lane { lane, source })?);
    }
    Ok(logs)
}

impl LaneRecord {
    fn decode(kind: u8, mut payload: &[u8], cut: Cut) -> Result<LaneRecord, CorruptLane> {
        if ![ENTRY, HARD_STATE, RESET].contains(&kind) {
            return Err(CorruptLane::Kind(kind));
        }
        if payload.len() < HEAD_BYTES {
            return Err(CorruptLane::Short(payload.len()));
        }
        let [sequence, term, index, vote] = [(); 4].map(|()| payload.get_u64_le());
        // A slice would keep the whole segment in memory.
        let data = if index > cut.index { Bytes::copy_from_slice(payload) } else { Bytes::new() };
        Ok(LaneRecord { kind, sequence, term, index, vote, data })
    }
}

impl OldLane {
    /// Finds the valid entries among a lane's records, which may be in any order.
    pub(super) fn assemble(mut records: Vec<LaneRecord>, cut: Cut) -> Result<OldLane, CorruptLane> {
        // A hard state follows the record whose number it repeats.
        records.sort_by_key(|record| record.sequence.rotate_left(1));
        let mut lane = OldLane { term: cut.term, ..OldLane::default() };
        // Going backward, an entry is valid if no later one has its index or a lower one.
        let mut valid_below = u64::MAX;
        let mut expected = 0;
        for LaneRecord { kind, sequence, term, index, vote, data } in records.into_iter().rev() {
            // Missing records were recycled after a checkpoint. What precedes them is in that checkpoint
            // or was overwritten, and has survived only because it is in another log.
            if sequence & !REPEATED < expected || kind == RESET {
                valid_below = 0;
            }
            let is_repeated = sequence & REPEATED != 0;
            expected = if is_repeated { sequence & !REPEATED } else { sequence.saturating_sub(1) };
            lane.term = lane.term.max(term);
            lane.commit = lane.commit.max(if kind == HARD_STATE { index } else { vote });
            if kind != ENTRY || index >= valid_below {
                continue;
            }
            valid_below = index;
            if index > cut.index {
                lane.check_next(index)?;
                lane.entries.push(CommittedEntry { index, term, data });
            } else if index == cut.index && term != cut.term {
                lane.conflict = Some(Cut { index, term });
                lane.entries.clear();
            }
        }
        lane.check_next(cut.index)?;
        lane.entries.reverse();
        Ok(lane)
    }

    /// Fails unless the entry that was added last, if any, directly follows `last`.
    fn check_next(&self, last: u64) -> Result<(), CorruptLane> {
        match self.entries.last() {
            Some(next) if next.index - 1 != last => {
                Err(CorruptLane::Gap { index: next.index, last })
            }
            _ => Ok(()),
        }
    }
}
