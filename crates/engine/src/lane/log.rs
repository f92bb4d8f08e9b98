//! A lane's storage: the recent entries that raft-rs reads from memory, and the format of the
//! lane's log records. This module does no I/O.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};

use bytes::{Buf, BufMut, Bytes};
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, StorageError};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum LogRecordKind {
    Entry = 1,
    /// Term, vote and commit index.
    HardState = 2,
    /// The lane restarts after a checkpoint's cut, and all entries logged before this record are
    /// void.
    Reset = 3,
}

impl LogRecordKind {
    pub fn from_number(number: u8) -> Option<LogRecordKind> {
        match number {
            1 => Some(LogRecordKind::Entry),
            2 => Some(LogRecordKind::HardState),
            3 => Some(LogRecordKind::Reset),
            _ => None,
        }
    }
}

/// A log record, written as `head` followed by `body`.
///
/// ```text
/// offset  size  field, little-endian
///      0     8  sequence   consecutive within the lane, even across the logs of different cores; a
///                         hard state repeats the previous record's number, with the top bit set
///      8     8  term
///     16     8  index      entry: its index; hard state: the commit index
///     24     8  vote       hard state: the vote; entry: the commit index when it was written
///     32   len  the entry's data
/// ```
#[derive(Clone, Debug)]
pub struct LogRecord {
    pub kind: LogRecordKind,
    pub head: [u8; HEAD_BYTES],
    pub body: Bytes,
}

impl LogRecord {
    pub fn is_hard_state(&self) -> bool {
        self.kind == LogRecordKind::HardState
    }
}

/// Flag in the sequence number of a hard state, which reuses the number of the record before it.
/// From that number, recovery knows that the record existed even if its segment was recycled.
const REPEATED: u64 = 1 << 63;

/// Size of the fixed fields of a `LogRecord`.
pub const HEAD_BYTES: usize = 32;

/// The entry index in an encoded record, or `None` if the record is not an entry.
pub fn entry_index(kind: u8, record: &[u8]) -> Option<u64> {
    let mut fixed = record.get(16..HEAD_BYTES)?;
    (kind == LogRecordKind::Entry as u8).then(|| fixed.get_u64_le())
}

pub fn record_sequence(record: &[u8]) -> Option<u64> {
    (record.len() >= HEAD_BYTES).then(|| (&record[..]).get_u64_le())
}

impl LogRecord {
    pub fn entry_index(&self) -> Option<u64> {
        entry_index(self.kind as u8, &self.head)
    }
}

fn head(sequence: u64, term: u64, index: u64, vote: u64) -> [u8; HEAD_BYTES] {
    let mut head = [0; HEAD_BYTES];
    let mut out = &mut head[..];
    out.put_u64_le(sequence);
    out.put_u64_le(term);
    out.put_u64_le(index);
    out.put_u64_le(vote);
    head
}

/// Encodes an entry along with the current commit index, so that recovery knows what is committed
/// and other members need not resend it.
pub(super) fn entry(sequence: &mut u64, entry: &Entry, commit: u64) -> LogRecord {
    *sequence += 1;
    LogRecord {
        kind: LogRecordKind::Entry,
        head: head(*sequence, entry.term, entry.index, commit),
        body: entry.data.clone(),
    }
}

pub(super) fn hard_state(sequence: u64, state: &HardState) -> LogRecord {
    LogRecord {
        kind: LogRecordKind::HardState,
        head: head(sequence | REPEATED, state.term, state.commit, state.vote),
        body: Bytes::new(),
    }
}

fn reset(sequence: &mut u64, cut: Cut) -> LogRecord {
    *sequence += 1;
    let head = head(*sequence, cut.term, cut.index, 0);
    LogRecord { kind: LogRecordKind::Reset, head, body: Bytes::new() }
}

/// An inconsistency among a lane's records, although each passed its checksum.
#[derive(Debug, thiserror::Error)]
pub enum CorruptLane {
    #[error("record of unknown kind {0}")]
    Kind(u8),
    #[error("record of {0} bytes is too short")]
    Short(usize),
    #[error("entry {index} follows entry {last}")]
    Gap { index: u64, last: u64 },
    /// The log and the checkpoint disagree about the entry at the cut.
    #[error("entry {index} has term {term}, the checkpoint was made in term {expected}")]
    Term { index: u64, term: u64, expected: u64 },
}

/// A position in a lane, usually the last entry that a checkpoint contains. The default is the
/// position before the first entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Cut {
    pub index: u64,
    pub term: u64,
}

impl Cut {
    /// Whether a log ending here is more up to date than one ending at `other` (R5). As in Raft's
    /// voting rule, terms are compared first: a longer log may end in entries that a later leader
    /// replaced.
    pub fn is_ahead_of(self, other: Cut) -> bool {
        (self.term, self.index) > (other.term, other.index)
    }
}

/// The state of a lane, rebuilt from its records in all logs.
#[derive(Default, Debug)]
pub struct RecoveredLane {
    pub sequence: u64,
    state: HardState,
    /// The highest commit index in any record.
    commit: u64,
    cut: Cut,
    /// Set if the log and the checkpoint disagree about the entry at the cut.
    conflict: Option<CorruptLane>,
    /// All entries after the cut.
    entries: VecDeque<Entry>,
}

impl RecoveredLane {
    /// Rebuilds a lane from its records, given in any order. Entries up to the cut are ignored and
    /// may be missing, since segments are recycled after a checkpoint.
    ///
    /// A checkpoint copied from another member may disagree with the log at the cut. In that case
    /// nothing in the log from there on was committed, and the lane restarts empty after the cut
    /// (R16).
    ///
    /// # Errors
    /// [`CorruptLane`] if a record is unknown or too short, or if entries after the cut are
    /// missing.
    pub fn assemble(mut records: Vec<(u8, Bytes)>, cut: Cut) -> Result<RecoveredLane, CorruptLane> {
        if let Some((_, short)) = records.iter().find(|(_, bytes)| bytes.len() < HEAD_BYTES) {
            return Err(CorruptLane::Short(short.len()));
        }
        // Sequence numbers restore the order even if a restart moved the lane to another core's
        // log. A hard state sorts after the record whose number it repeats.
        records.sort_by_key(|(_, bytes)| (&bytes[..]).get_u64_le().rotate_left(1));
        let mut recovered = RecoveredLane { cut, ..RecoveredLane::default() };
        // Scan backwards. A later leader may have overwritten uncommitted entries, so an entry is
        // valid only if its index is below `above`, the lowest index written after it. A forward
        // scan could hit gaps among overwritten entries whose segments were recycled.
        let mut above = u64::MAX;
        // The sequence number that the next (older) record should have.
        let mut expected = 0;
        for (kind, bytes) in records.into_iter().rev() {
            let number = (&bytes[..]).get_u64_le();
            let sequence = number & !REPEATED;
            // A gap in the sequence numbers means that a segment was recycled. All entries before
            // the gap are then in the checkpoint or were overwritten, so ignore them. They still
            // exist only because the lane was writing to another core's log at the time.
            if sequence < expected {
                above = 0;
            }
            expected = if sequence == number { sequence.saturating_sub(1) } else { sequence };
            recovered.add(kind, bytes, &mut above)?;
        }
        match recovered.entries.front() {
            Some(first) if first.index - 1 != cut.index => {
                Err(CorruptLane::Gap { index: first.index, last: cut.index })
            }
            _ => Ok(recovered),
        }
    }

    fn add(&mut self, kind: u8, mut bytes: Bytes, above: &mut u64) -> Result<(), CorruptLane> {
        self.sequence = self.sequence.max(bytes.get_u64_le() & !REPEATED);
        let (term, index, vote) = (bytes.get_u64_le(), bytes.get_u64_le(), bytes.get_u64_le());
        match LogRecordKind::from_number(kind).ok_or(CorruptLane::Kind(kind))? {
            LogRecordKind::HardState => {
                self.commit = self.commit.max(index);
                // Hard states can share a sequence number, so order them by term and vote instead.
                // This works because a member votes only once per term.
                if (term, vote) > (self.state.term, self.state.vote) {
                    self.state = HardState { term, vote, ..Default::default() };
                }
            }
            LogRecordKind::Reset => *above = 0,
            LogRecordKind::Entry if index == 0 => return Err(CorruptLane::Gap { index, last: 0 }),
            // `vote` is the commit index here.
            LogRecordKind::Entry if index >= *above => self.commit = self.commit.max(vote),
            LogRecordKind::Entry => {
                self.commit = self.commit.max(vote);
                *above = index;
                if index > self.cut.index {
                    if let Some(next) = self.entries.front()
                        && next.index - 1 != index
                    {
                        return Err(CorruptLane::Gap { index: next.index, last: index });
                    }
                    let entry = Entry { term, index, data: bytes, ..Default::default() };
                    self.entries.push_front(entry);
                } else if index == self.cut.index && term != self.cut.term {
                    self.conflict =
                        Some(CorruptLane::Term { index, term, expected: self.cut.term });
                    self.entries.clear();
                    *above = 0;
                }
            }
        }
        Ok(())
    }

    /// Drops the entries because they have already been applied. Valid only for a sole voter, whose
    /// entries are all committed and needed by no other member.
    pub fn without_applied_entries(mut self) -> RecoveredLane {
        if let Some(Entry { index, term, .. }) = self.entries.back() {
            self.cut = Cut { index: *index, term: *term };
            self.entries.clear();
        }
        self
    }

    /// Returns the records that replace all entries from `index` on with one committed entry
    /// holding `data`. `term` must be above [`RecoveredLane::term`].
    pub fn replace_from(&self, index: u64, term: u64, data: Vec<u8>) -> Vec<LogRecord> {
        let mut sequence = self.sequence;
        let state = HardState { term, commit: index - 1, ..Default::default() };
        let entry = Entry { term, index, data: data.into(), ..Default::default() };
        let state = hard_state(sequence, &state);
        vec![state, self::entry(&mut sequence, &entry, index)]
    }

    pub fn commit_index(&self) -> u64 {
        self.commit.max(self.state.commit)
    }

    /// The logged commit index, clamped to the entries present. It can exceed the last entry if a
    /// crash lost the log's tail, and be below the cut if the checkpoint came from another member.
    pub fn committed(&self) -> u64 {
        self.commit_index().clamp(self.cut.index, self.last_index())
    }

    pub fn term(&self) -> u64 {
        self.state.term.max(self.entries.back().map_or(self.cut.term, |last| last.term))
    }

    /// Raises the term as if learned from another member, and clears the vote.
    pub fn raise_term(&mut self, term: u64) {
        if term > self.state.term {
            (self.state.term, self.state.vote) = (term, 0);
        }
    }

    /// Takes the conflict between log and checkpoint at the cut, if any. In a single-member
    /// cluster, a conflict means corruption.
    pub fn take_conflict(&mut self) -> Option<CorruptLane> {
        self.conflict.take()
    }

    /// Whether all logged entries are void, so that the lane restarts after the cut.
    pub fn needs_reset(&self) -> bool {
        self.conflict.is_some()
    }

    /// Returns the reset record if the log conflicts with the checkpoint, so that the lane restarts
    /// after the cut. The record must be durable before the lane writes anything else, and before
    /// the segment with the conflicting entry is recycled.
    pub fn take_reset(&mut self) -> Option<LogRecord> {
        self.conflict.take().map(|_| reset(&mut self.sequence, self.cut))
    }

    /// The entries after the cut as (index, term, data), oldest first.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = (u64, u64, &Bytes)> {
        self.entries.iter().map(|entry| (entry.index, entry.term, &entry.data))
    }

    pub fn last_index(&self) -> u64 {
        self.entries.back().map_or(self.cut.index, |last| last.index)
    }

    /// The entry before the first of [`RecoveredLane::entries`].
    pub fn cut(&self) -> Cut {
        self.cut
    }
}

/// The in-memory entries and hard state that raft-rs reads.
pub(super) struct Storage {
    state: HardState,
    voters: ConfState,
    /// Entries up to this index have been evicted from memory.
    forgotten: u64,
    evicted_term: u64,
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Members that need evicted entries.
    behind: RefCell<BTreeSet<u64>>,
}

impl Storage {
    pub(super) fn new(voters: ConfState, recovered: RecoveredLane) -> Storage {
        let committed = recovered.committed();
        let RecoveredLane { mut state, cut, entries, .. } = recovered;
        state.commit = committed;
        if state.term < cut.term {
            (state.term, state.vote) = (cut.term, 0);
        }
        let (forgotten, evicted_term) = (cut.index, cut.term);
        let (bytes, behind) = (entries.iter().map(|it| it.data.len()).sum(), RefCell::default());
        Storage { state, voters, forgotten, evicted_term, entries, bytes, behind }
    }

    /// Returns the members that needed evicted entries, and hence a checkpoint, since the last
    /// call.
    pub(super) fn take_behind(&mut self) -> BTreeSet<u64> {
        std::mem::take(self.behind.get_mut())
    }

    /// Returns up to about `bytes_max` of entries after `index`, or `None` if some have been
    /// evicted.
    pub(super) fn above(&self, index: u64, bytes_max: usize) -> Option<Vec<Entry>> {
        let skip = usize::try_from(index.checked_sub(self.forgotten)?).ok()?;
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let fits = bytes <= bytes_max;
            bytes += entry.data.len();
            fits
        };
        Some(self.entries.iter().skip(skip).take_while(fits).cloned().collect())
    }

    pub(super) fn first(&self) -> Option<&Entry> {
        self.entries.front()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the term or vote has changed. The commit index alone needs no record.
    pub(super) fn must_store(&self, state: &HardState) -> bool {
        (state.term, state.vote) != (self.state.term, self.state.vote)
    }

    pub(super) fn set_hard_state(&mut self, state: HardState) {
        self.state = state;
    }

    pub(super) fn append(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            debug_assert_eq!(entry.entry_type, EntryType::EntryNormal);
            let keep = entry.index - self.forgotten - 1;
            while self.entries.len() as u64 > keep {
                self.bytes -= self.entries.pop_back().map_or(0, |old| old.data.len());
            }
            self.bytes += entry.data.len();
            self.entries.push_back(entry);
        }
    }

    pub(super) fn evict(&mut self, index: u64) {
        while let Some(entry) = self.entries.front()
            && entry.index <= index
        {
            (self.forgotten, self.evicted_term) = (entry.index, entry.term);
            self.bytes -= entry.data.len();
            self.entries.pop_front();
        }
    }

    fn last(&self) -> u64 {
        self.forgotten + self.entries.len() as u64
    }
}

impl raft::Storage for Storage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState { hard_state: self.state.clone(), conf_state: self.voters.clone() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.forgotten {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        assert!(high <= self.last() + 1, "entries up to {high} of {}", self.last());
        let max_bytes = max_size.into().unwrap_or(raft::NO_LIMIT);
        let from = (low - self.forgotten - 1) as usize;
        let upto = (high - self.forgotten - 1) as usize;
        let mut bytes = 0_u64;
        let taken = self.entries.range(from..upto).enumerate().take_while(|(n, entry)| {
            bytes += entry.data.len() as u64;
            *n == 0 || bytes <= max_bytes
        });
        Ok(taken.map(|(_, entry)| entry.clone()).collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.forgotten {
            return Ok(self.evicted_term);
        }
        if index < self.forgotten {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        self.entries
            .get((index - self.forgotten - 1) as usize)
            .map(|entry| entry.term)
            .ok_or(raft::Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.forgotten + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// Checkpoints are not sent as Raft snapshots. Instead, member `to` is instructed to copy one.
    fn snapshot(&self, _request_index: u64, to: u64) -> raft::Result<Snapshot> {
        self.behind.borrow_mut().insert(to);
        Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}
