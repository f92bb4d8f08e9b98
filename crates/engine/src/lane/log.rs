//! A lane's storage: the recent entries that raft-rs reads from memory, the format of the lane's
//! records in the write-ahead log (here, "the log"), and the recovery of a lane from those records.
//! This module does no I/O.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};

use bytes::{Buf, Bytes};
use cored_store::format_version::Release;
use cored_store::probe::{probe, probe_if};
use cored_store::redo::{self, Control, Reader};
use cored_store::types::Position;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, StorageError};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum LogRecordKind {
    /// A Raft entry. It replaces any previously logged entries with the same or a higher index.
    Entry = 1,
    /// Term, vote and commit index, and optionally the member's watermark.
    HardState = 2,
}

/// A log record, written as `head` followed by `body`. All of a lane's records are in one log.
///
/// ```text
/// offset  size  field, little-endian
///      0     8  term
///      8     8  index      entry: its index; hard state: the vote
///     16     8  commit     an index up to which the entries are known to be committed
///     24   len  entry: its data; hard state: nothing, or the member's watermark
/// ```
///
/// The watermark is encoded as a no-op redo record at that position. Releases before 0.8 logged
/// none.
#[derive(Clone, Debug)]
pub struct LogRecord {
    pub kind: LogRecordKind,
    pub head: [u8; HEAD_BYTES],
    pub body: Bytes,
}

/// Size of the fixed fields of a `LogRecord`.
pub const HEAD_BYTES: usize = 24;

impl LogRecord {
    fn new(kind: LogRecordKind, fields: [u64; 3], body: Bytes) -> LogRecord {
        let head = fields.map(u64::to_le_bytes).as_flattened().try_into().expect("three fields");
        LogRecord { kind, head, body }
    }

    /// Encodes an entry along with the current commit index, so that recovery knows what is
    /// committed and other members need not resend it.
    pub(super) fn entry(entry: &Entry, commit: u64) -> LogRecord {
        LogRecord::new(LogRecordKind::Entry, [entry.term, entry.index, commit], entry.data.clone())
    }

    /// Encodes the term, the vote and `commit`. `commit` must not exceed the index of the last
    /// entry that precedes this record in the log.
    pub(super) fn hard_state(state: &HardState, commit: u64) -> LogRecord {
        LogRecord::new(LogRecordKind::HardState, [state.term, state.vote, commit], Bytes::new())
    }

    /// Adds the member's watermark to a hard state.
    pub(super) fn with_watermark(self, watermark: Position) -> LogRecord {
        let mut body = Vec::new();
        redo::encode_control(&mut body, watermark, &Control::NoOp, Release::OLDEST);
        LogRecord { body: body.into(), ..self }
    }

    /// The member's watermark when this record was logged, if it is a hard state that has one.
    pub fn watermark(&self) -> Option<Position> {
        match self.kind {
            LogRecordKind::Entry => None,
            LogRecordKind::HardState => Reader::new(&self.body).record().ok()??.at(),
        }
    }

    /// Decodes a record as it was appended to the log, without copying its body.
    pub fn decode(kind: u8, record: &Bytes) -> Result<LogRecord, CorruptLane> {
        let mut kinds = [LogRecordKind::Entry, LogRecordKind::HardState].into_iter();
        let kind = kinds.find(|known| *known as u8 == kind).ok_or(CorruptLane::Kind(kind))?;
        let head = *record.first_chunk().ok_or(CorruptLane::Short(record.len()))?;
        Ok(LogRecord { kind, head, body: record.slice(HEAD_BYTES..) })
    }

    /// The term, the index or vote, and the commit index.
    pub fn fields(&self) -> [u64; 3] {
        [0, 8, 16].map(|at| (&self.head[at..]).get_u64_le())
    }

    /// The entry's index, or `None` for a hard state.
    pub fn entry_index(&self) -> Option<u64> {
        let [_, index, _] = self.fields();
        match self.kind {
            LogRecordKind::Entry => Some(index),
            LogRecordKind::HardState => None,
        }
    }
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
    #[error("entries up to {commit} were committed, the last one is {last}")]
    Truncated { commit: u64, last: u64 },
    /// The log and the checkpoint disagree about the entry at the cut.
    #[error("entry {index} has term {term}, the checkpoint was made in term {expected}")]
    Term { index: u64, term: u64, expected: u64 },
}

/// The index and term of an entry, usually the last one that a checkpoint contains. The default
/// precedes the first entry.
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

/// The state of a lane, rebuilt from its records in the log.
///
/// Once [`RecoveredLane::finish`] has succeeded, the entries are consecutive and directly follow
/// the cut. The records come from the disk, so a violation is a [`CorruptLane`] and not a panic.
#[derive(Default, Debug)]
pub struct RecoveredLane {
    /// The latest hard state.
    state: HardState,
    /// The highest commit index in any record.
    commit: u64,
    /// The highest watermark in any record.
    watermark: Option<Position>,
    /// Whether only the checkpoint has the lane's term; see [`RecoveredLane::adopt_term`].
    has_unlogged_term: bool,
    cut: Cut,
    /// The last logged entry that the checkpoint covers, that is, at or below the cut. `None` if
    /// the log has no such entry, for instance because its earlier segments were recycled.
    last_covered: Option<Cut>,
    /// All entries after the cut.
    entries: VecDeque<Entry>,
}

impl RecoveredLane {
    /// Starts to recover a lane whose entries up to `cut` are in the checkpoint. Pass its log
    /// records to [`RecoveredLane::add`] next.
    pub fn new(cut: Cut) -> RecoveredLane {
        RecoveredLane { cut, ..RecoveredLane::default() }
    }

    /// Adds the lane's next record. The first entry may have any index, because earlier segments
    /// may have been recycled. Fails if a later entry leaves a gap.
    pub fn add(&mut self, record: &LogRecord) -> Result<(), CorruptLane> {
        let [term, index, commit] = record.fields();
        self.commit = self.commit.max(commit);
        if record.kind == LogRecordKind::HardState {
            self.state = HardState { term, vote: index, commit, ..HardState::default() };
            self.watermark = self.watermark.max(record.watermark());
            return Ok(());
        }
        let last = match self.entries.back() {
            Some(entry) => Some(entry.index),
            None => self.last_covered.map(|covered| covered.index),
        };
        if index == 0 || last.is_some_and(|last| index - 1 > last) {
            return Err(CorruptLane::Gap { index, last: last.unwrap_or(0) });
        }
        probe_if("recovery finds overwritten entries", last.is_some_and(|last| index <= last));
        while self.entries.back().is_some_and(|entry| entry.index >= index) {
            self.entries.pop_back();
        }
        if index <= self.cut.index {
            self.last_covered = Some(Cut { index, term });
        } else {
            // Copy, because a slice would keep the whole log segment in memory, padding included.
            let data = Bytes::copy_from_slice(&record.body);
            self.entries.push_back(Entry { term, index, data, ..Entry::default() });
        }
        Ok(())
    }

    /// Call after the last record. Drops all entries if the log does not fit the checkpoint (see
    /// `needs_rewrite`). Fails if entries after the cut are missing.
    pub fn finish(&mut self) -> Result<(), CorruptLane> {
        if self.needs_rewrite() {
            let is_at_cut = self.last_covered.is_some_and(|last| last.index == self.cut.index);
            probe_if("a log ends before the cut of a copied checkpoint", !is_at_cut);
            probe_if("a log conflicts with the cut of a copied checkpoint", is_at_cut);
            // The log's entry at the cut, if any, conflicts with the checkpoint. The entries that
            // follow it therefore cannot be committed.
            self.entries.clear();
        }
        // Only a hard state's commit index proves that those entries were logged. An entry's commit
        // index may exceed the last entry; see `committed`.
        let commit = self.state.commit;
        let last = self.last_index();
        if let Some(first) = self.entries.front()
            && first.index - 1 != self.cut.index
        {
            return Err(CorruptLane::Gap { index: first.index, last: self.cut.index });
        }
        if commit > last {
            return Err(CorruptLane::Truncated { commit, last });
        }
        Ok(())
    }

    /// Whether the log ends before the cut, or has an entry with a different term at the cut. Both
    /// can happen with a checkpoint copied from another member. The log then has no committed entry
    /// after the cut, so the lane restarts empty from the cut, in a new log (R16). A term that the log
    /// lacks needs a new log too.
    pub fn needs_rewrite(&self) -> bool {
        self.has_unlogged_term || self.last_covered.is_some_and(|last| last != self.cut)
    }

    /// Fails if the log's entry at the cut has a different term than the checkpoint says. Called
    /// only in a single-member cluster. Its member never copies a checkpoint, so a mismatch means
    /// corruption.
    pub fn check_cut(&self) -> Result<(), CorruptLane> {
        match self.last_covered {
            Some(Cut { index, term }) if index == self.cut.index && term != self.cut.term => {
                Err(CorruptLane::Term { index, term, expected: self.cut.term })
            }
            _ => Ok(()),
        }
    }

    /// The records to write to a new log, so that this lane can be recovered from it: all entries
    /// after the cut, and then the hard state.
    pub fn records(&self) -> impl DoubleEndedIterator<Item = LogRecord> {
        let commit = self.committed();
        let entries = self.entries.iter().map(move |entry| LogRecord::entry(entry, commit));
        let mut hard_state = LogRecord::hard_state(&self.state, commit);
        if let Some(watermark) = self.watermark {
            hard_state = hard_state.with_watermark(watermark);
        }
        entries.chain([hard_state])
    }

    /// Drops the entries whose term is above `term`.
    pub fn truncate_after(&mut self, term: u64) {
        self.entries.retain(|entry| entry.term <= term);
    }

    /// Appends a committed entry. `term` must be above [`RecoveredLane::term`].
    pub fn commit(&mut self, term: u64, data: Vec<u8>) {
        self.raise_term(term);
        self.commit = self.last_index() + 1;
        let entry = Entry { term, index: self.commit, data: data.into(), ..Entry::default() };
        self.entries.push_back(entry);
    }

    /// The commit index to resume from: the highest logged one, clamped to the range from the cut
    /// to the last entry.
    ///
    /// The logged index can exceed the last entry, because each entry of a batch carries the same
    /// commit index, and a crash can lose the end of the batch. The logged index can also be below
    /// the cut, if the checkpoint was copied from another member.
    pub fn committed(&self) -> u64 {
        self.commit.clamp(self.cut.index, self.last_index())
    }

    /// The highest watermark that the member has logged with this lane's records.
    pub fn watermark(&self) -> Option<Position> {
        self.watermark
    }

    pub fn term(&self) -> u64 {
        self.state.term.max(self.entries.back().map_or(self.cut.term, |last| last.term))
    }

    /// Raises the term to that of the checkpoint. If that is news to the lane, it must be logged before
    /// the member acts in it, because the next checkpoint can be a copy with a lower term.
    pub fn adopt_term(&mut self, term: u64) {
        self.has_unlogged_term |= term > self.term();
        self.raise_term(term);
    }

    /// Raises the term as if learned from another member, and clears the vote.
    pub fn raise_term(&mut self, term: u64) {
        if term > self.state.term {
            self.state.term = term;
            self.state.vote = 0;
        }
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
///
/// Invariants:
/// - `entries` are consecutive, and start at `evicted_index + 1`. No evicted entry is replaced.
/// - `bytes` is the total size of their data.
/// - The term never decreases, and a vote does not change within its term.
pub(super) struct Storage {
    state: HardState,
    voters: ConfState,
    /// Entries up to this index have been evicted from memory.
    evicted_index: u64,
    evicted_term: u64,
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Members that need evicted entries. A `RefCell`, because raft-rs calls `snapshot` on `&self`.
    behind: RefCell<BTreeSet<u64>>,
}

impl Storage {
    pub(super) fn new(voters: ConfState, recovered: RecoveredLane) -> Storage {
        let committed = recovered.committed();
        let RecoveredLane { mut state, cut, entries, .. } = recovered;
        state.commit = committed;
        if state.term < cut.term {
            probe("a copied checkpoint raises the term");
            state.term = cut.term;
            state.vote = 0;
        }
        Storage {
            state,
            voters,
            evicted_index: cut.index,
            evicted_term: cut.term,
            bytes: entries.iter().map(|entry| entry.data.len()).sum(),
            entries,
            behind: RefCell::default(),
        }
    }

    /// Moves to `out` the members that have needed evicted entries since the last call. They must
    /// copy a checkpoint.
    pub(super) fn take_behind(&mut self, out: &mut Vec<u64>) {
        while let Some(member) = self.behind.get_mut().pop_first() {
            out.push(member);
        }
    }

    /// Returns the entries after `index`, up to about `bytes_max` in total, or `None` if some of
    /// them have been evicted.
    pub(super) fn above(&self, index: u64, bytes_max: usize) -> Option<Vec<Entry>> {
        let skip = usize::try_from(index.checked_sub(self.evicted_index)?).ok()?;
        let mut bytes = 0;
        let mut entries = Vec::new();
        for entry in self.entries.iter().skip(skip) {
            if bytes > bytes_max {
                break;
            }
            bytes += entry.data.len();
            entries.push(entry.clone());
        }
        Some(entries)
    }

    pub(super) fn first(&self) -> Option<&Entry> {
        self.entries.front()
    }

    /// The memory of the entries. A light load has an entry for each write, and a small write takes
    /// less than the entry itself, which the queue may have allocated twice over.
    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.entries.len() * 2 * size_of::<Entry>()
    }

    /// Whether `state` must be logged, because its term or vote has changed. A new commit index
    /// alone needs no record.
    pub(super) fn must_store(&self, state: &HardState) -> bool {
        (state.term, state.vote) != (self.state.term, self.state.vote)
    }

    pub(super) fn set_hard_state(&mut self, state: HardState) {
        debug_assert!(state.term >= self.state.term, "the term decreases");
        debug_assert!(
            state.term > self.state.term || self.state.vote == 0 || state.vote == self.state.vote,
            "a second vote in one term"
        );
        self.state = state;
    }

    /// Appends `entries`, which replace all entries from their first index on.
    pub(super) fn append(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            debug_assert_eq!(entry.entry_type, EntryType::EntryNormal);
            debug_assert!(entry.index > self.evicted_index, "an evicted entry is replaced");
            debug_assert!(entry.index <= self.last() + 1, "an entry leaves a gap");
            while let Some(replaced) = self.entries.pop_back_if(|old| old.index >= entry.index) {
                self.bytes -= replaced.data.len();
            }
            self.bytes += entry.data.len();
            self.entries.push_back(entry);
        }
    }

    pub(super) fn evict(&mut self, index: u64) {
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= index) {
            debug_assert_eq!(entry.index, self.evicted_index + 1, "entries are consecutive");
            self.evicted_index = entry.index;
            self.evicted_term = entry.term;
            self.bytes -= entry.data.len();
        }
        debug_assert!(!self.entries.is_empty() || self.bytes == 0, "entry bytes are miscounted");
    }

    fn last(&self) -> u64 {
        self.evicted_index + self.entries.len() as u64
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
        if low <= self.evicted_index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        assert!(high <= self.last() + 1, "entries up to {high} of {}", self.last());
        let max_bytes = max_size.into().unwrap_or(raft::NO_LIMIT);
        let from = (low - self.evicted_index - 1) as usize;
        let upto = (high - self.evicted_index - 1) as usize;
        let mut bytes = 0_u64;
        let mut entries = Vec::new();
        for entry in self.entries.range(from..upto) {
            bytes += entry.data.len() as u64;
            // raft-rs needs at least one entry, however large it is.
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.evicted_index {
            return Ok(self.evicted_term);
        }
        if index < self.evicted_index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        self.entries
            .get((index - self.evicted_index - 1) as usize)
            .map(|entry| entry.term)
            .ok_or(raft::Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.evicted_index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// raft-rs calls this when member `to` needs evicted entries. Checkpoints are not sent as Raft
    /// snapshots, so this only notes the member, which is later told to copy a checkpoint.
    fn snapshot(&self, _request_index: u64, to: u64) -> raft::Result<Snapshot> {
        self.behind.borrow_mut().insert(to);
        Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}
