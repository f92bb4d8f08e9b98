//! The storage of a lane: recent entries in memory, from which raft-rs reads, and the format of a lane's
//! records in the log. The records are written elsewhere.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};

use bytes::{Buf, BufMut, Bytes};
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, StorageError};

/// The kind of a lane's record in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum StoredKind {
    /// One Raft entry.
    Entry = 1,
    /// Term, vote and commit index.
    HardState = 2,
    /// The lane continues after the last entry of a checkpoint: all entries that were logged before are void.
    Reset = 3,
}

impl StoredKind {
    /// The kind with this number in the log.
    #[must_use]
    pub fn from_number(number: u8) -> Option<StoredKind> {
        match number {
            1 => Some(StoredKind::Entry),
            2 => Some(StoredKind::HardState),
            3 => Some(StoredKind::Reset),
            _ => None,
        }
    }
}

/// A record for the log: `head` and `body` are written one after the other.
///
/// ```text
/// offset  size  field, little-endian
///      0     8  sequence   one more than that of the lane's record before, also if that is in another core's log; a
///                         hard state has the number of the record before it, and the highest bit is set
///      8     8  term
///     16     8  index      of the entry; of a hard state the commit index
///     24     8  vote       of a hard state; of an entry the commit index when it was written
///     32   len  the entry's data
/// ```
#[derive(Clone, Debug)]
pub struct Stored {
    /// What the record is.
    pub kind: StoredKind,
    /// The fixed fields.
    pub head: [u8; HEAD_BYTES],
    /// The entry's data.
    pub body: Bytes,
}

impl Stored {
    /// Whether this is a hard state: term and vote.
    #[must_use]
    pub fn is_hard_state(&self) -> bool {
        self.kind == StoredKind::HardState
    }
}

/// Set in the sequence number of a hard state, which is that of the record before it. So a start knows that this record
/// was written, even if its segment was recycled.
const REPEATED: u64 = 1 << 63;

/// Size of the fixed fields of a [`Stored`] record.
pub const HEAD_BYTES: usize = 32;

/// The index of the entry in a lane's record; `None` if the record is not an entry.
#[must_use]
pub fn entry_index(kind: u8, record: &[u8]) -> Option<u64> {
    let mut fixed = record.get(16..HEAD_BYTES)?;
    (kind == StoredKind::Entry as u8).then(|| fixed.get_u64_le())
}

/// The sequence number of a lane's record.
#[must_use]
pub fn record_sequence(record: &[u8]) -> Option<u64> {
    (record.len() >= HEAD_BYTES).then(|| (&record[..]).get_u64_le())
}

impl Stored {
    /// The index of the entry, if the record is an entry.
    #[must_use]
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

/// The record of an entry that is written while entries up to `commit` are known to be committed. So a start
/// knows that, and other members need not send these entries again.
pub(super) fn entry(sequence: &mut u64, entry: &Entry, commit: u64) -> Stored {
    *sequence += 1;
    Stored {
        kind: StoredKind::Entry,
        head: head(*sequence, entry.term, entry.index, commit),
        body: entry.data.clone(),
    }
}

pub(super) fn hard_state(sequence: u64, state: &HardState) -> Stored {
    Stored {
        kind: StoredKind::HardState,
        head: head(sequence | REPEATED, state.term, state.commit, state.vote),
        body: Bytes::new(),
    }
}

fn reset(sequence: &mut u64, cut: Cut) -> Stored {
    *sequence += 1;
    let head = head(*sequence, cut.term, cut.index, 0);
    Stored { kind: StoredKind::Reset, head, body: Bytes::new() }
}

/// Why the records of a lane are wrong, though each passed its checksum.
#[derive(Debug, thiserror::Error)]
pub enum Damaged {
    /// A record of a kind that this version does not write.
    #[error("record of unknown kind {0}")]
    Kind(u8),
    /// Shorter than the fixed fields.
    #[error("record of {0} bytes is too short")]
    Short(usize),
    /// Entries are missing.
    #[error("entry {index} follows entry {last}")]
    Gap {
        /// Index of the entry that was read.
        index: u64,
        /// Index of the newest entry before it.
        last: u64,
    },
    /// The entry at the cut is not the one that the checkpoint holds.
    #[error("entry {index} has term {term}, the checkpoint was made in term {expected}")]
    Term {
        /// Index of the entry.
        index: u64,
        /// Its term in the log.
        term: u64,
        /// Its term in the checkpoint.
        expected: u64,
    },
}

/// An entry of a lane, by index and term: usually the last one whose records a checkpoint contains. The
/// default is the position before the first entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Cut {
    /// Index of the entry.
    pub index: u64,
    /// Its term.
    pub term: u64,
}

impl Cut {
    /// Whether a log that ends with this entry has more than one that ends with `other` (R4). The terms are compared
    /// first, as for votes: a longer log may end with entries that a newer leader has replaced.
    #[must_use]
    pub fn is_ahead_of(self, other: Cut) -> bool {
        (self.term, self.index) > (other.term, other.index)
    }
}

/// The state of a lane, rebuilt from its records in all logs.
#[derive(Default, Debug)]
pub struct Recovered {
    /// Sequence number of the newest record.
    pub sequence: u64,
    state: HardState,
    /// The highest commit index that any record names.
    commit: u64,
    cut: Cut,
    /// Set if the log has another entry at the cut than the checkpoint.
    conflict: Option<Damaged>,
    /// All entries after the cut.
    entries: VecDeque<Entry>,
}

impl Recovered {
    /// Rebuilds a lane from its records, which may be in any order. Entries up to the cut are ignored. Some or
    /// all of them may be missing, since log segments are recycled after a checkpoint.
    ///
    /// A checkpoint from another member may have another entry at the cut than the log. Then nothing in the
    /// log was committed from there on, and the lane continues after the cut without entries (R14).
    ///
    /// # Errors
    /// [`Damaged`] if a record is unknown or too short, or if entries after the cut are missing.
    pub fn assemble(mut records: Vec<(u8, Bytes)>, cut: Cut) -> Result<Recovered, Damaged> {
        if let Some((_, short)) = records.iter().find(|(_, bytes)| bytes.len() < HEAD_BYTES) {
            return Err(Damaged::Short(short.len()));
        }
        // The sequence numbers restore the order, also if the lane moved to another core's log at a
        // restart. A hard state comes after the record whose number it repeats.
        records.sort_by_key(|(_, bytes)| (&bytes[..]).get_u64_le().rotate_left(1));
        let mut recovered = Recovered { cut, ..Recovered::default() };
        // From the newest to the oldest: a newer leader may have overwritten entries that were never committed,
        // so an entry counts only if no later record has its index or a lower one. In the opposite order,
        // overwritten entries could have a gap, because some of them were in a recycled segment.
        let mut above = u64::MAX;
        // The number of the record before the last one that was added.
        let mut expected = 0;
        for (kind, bytes) in records.into_iter().rev() {
            let number = (&bytes[..]).get_u64_le();
            let sequence = number & !REPEATED;
            // If records are missing, their segment was recycled. So the checkpoint has what they wrote, and everything
            // before them is in the checkpoint, too, or was overwritten. It is still here because the lane was in another
            // core's log then.
            if sequence < expected {
                above = 0;
            }
            expected = if sequence == number { sequence.saturating_sub(1) } else { sequence };
            recovered.add(kind, bytes, &mut above)?;
        }
        match recovered.entries.front() {
            Some(first) if first.index - 1 != cut.index => {
                Err(Damaged::Gap { index: first.index, last: cut.index })
            }
            _ => Ok(recovered),
        }
    }

    fn add(&mut self, kind: u8, mut bytes: Bytes, above: &mut u64) -> Result<(), Damaged> {
        self.sequence = self.sequence.max(bytes.get_u64_le() & !REPEATED);
        let (term, index, vote) = (bytes.get_u64_le(), bytes.get_u64_le(), bytes.get_u64_le());
        match StoredKind::from_number(kind).ok_or(Damaged::Kind(kind))? {
            StoredKind::HardState => {
                self.commit = self.commit.max(index);
                // Several hard states can have the same number. A member votes once in a term.
                if (term, vote) > (self.state.term, self.state.vote) {
                    self.state = HardState { term, vote, ..Default::default() };
                }
            }
            StoredKind::Reset => *above = 0,
            StoredKind::Entry if index == 0 => return Err(Damaged::Gap { index, last: 0 }),
            // `vote` is the commit index here.
            StoredKind::Entry if index >= *above => self.commit = self.commit.max(vote),
            StoredKind::Entry => {
                self.commit = self.commit.max(vote);
                *above = index;
                if index > self.cut.index {
                    if let Some(next) = self.entries.front()
                        && next.index - 1 != index
                    {
                        return Err(Damaged::Gap { index: next.index, last: index });
                    }
                    let entry = Entry { term, index, data: bytes, ..Default::default() };
                    self.entries.push_front(entry);
                } else if index == self.cut.index && term != self.cut.term {
                    self.conflict = Some(Damaged::Term { index, term, expected: self.cut.term });
                    self.entries.clear();
                    *above = 0;
                }
            }
        }
        Ok(())
    }

    /// Removes the entries, because their records are installed already. Only for the only voter of a group:
    /// all its entries are committed, and no other member needs them.
    #[must_use]
    pub fn installed(mut self) -> Recovered {
        if let Some(Entry { index, term, .. }) = self.entries.back() {
            self.cut = Cut { index: *index, term: *term };
            self.entries.clear();
        }
        self
    }

    /// The records that put one committed entry with `data` in the place of all entries from `index` on. `term` must
    /// be above [`Recovered::term`].
    #[must_use]
    pub fn replace_from(&self, index: u64, term: u64, data: Vec<u8>) -> Vec<Stored> {
        let mut sequence = self.sequence;
        let state = HardState { term, commit: index - 1, ..Default::default() };
        let entry = Entry { term, index, data: data.into(), ..Default::default() };
        let state = hard_state(sequence, &state);
        vec![state, self::entry(&mut sequence, &entry, index)]
    }

    /// Entries up to this index are known to be committed.
    #[must_use]
    pub fn commit_index(&self) -> u64 {
        self.commit.max(self.state.commit)
    }

    /// The newest entry that is here and known to be committed. The logged commit index can be above the last entry, if a
    /// crash lost the end of the log, and below the cut, if the checkpoint came from another member.
    #[must_use]
    pub fn committed(&self) -> u64 {
        self.commit_index().clamp(self.cut.index, self.last_index())
    }

    /// The newest term that the records name.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.state.term.max(self.entries.back().map_or(self.cut.term, |last| last.term))
    }

    /// Raises the term, as if another member had told it. This member has not voted in the new term.
    pub fn raise_term(&mut self, term: u64) {
        if term > self.state.term {
            (self.state.term, self.state.vote) = (term, 0);
        }
    }

    /// The difference between log and checkpoint at the cut, if there is one. In a member without others this is
    /// damage.
    pub fn take_conflict(&mut self) -> Option<Damaged> {
        self.conflict.take()
    }

    /// Whether the lane continues after the cut and all its entries in the log are void.
    #[must_use]
    pub fn begins_anew(&self) -> bool {
        self.conflict.is_some()
    }

    /// If the lane begins anew: the record that says so. It must be durable before any other record of the lane is written,
    /// and before a segment is recycled, which could remove the entry that shows the conflict.
    pub fn take_reset(&mut self) -> Option<Stored> {
        self.conflict.take().map(|_| reset(&mut self.sequence, self.cut))
    }

    /// All entries after the cut: index, term and data, oldest first.
    pub fn entries(&self) -> impl DoubleEndedIterator<Item = (u64, u64, &Bytes)> {
        self.entries.iter().map(|entry| (entry.index, entry.term, &entry.data))
    }

    /// The index of the newest entry.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.entries.back().map_or(self.cut.index, |last| last.index)
    }

    /// The entry before the first of [`Recovered::entries`].
    #[must_use]
    pub fn cut(&self) -> Cut {
        self.cut
    }
}

/// What raft-rs reads of a lane: the entries that are in memory, and the hard state.
pub(super) struct Storage {
    state: HardState,
    voters: ConfState,
    /// Entries up to this index were removed from memory.
    forgotten: u64,
    forgotten_term: u64,
    entries: VecDeque<Entry>,
    /// The size of all `entries`.
    bytes: usize,
    /// Members that need entries which were removed.
    behind: RefCell<BTreeSet<u64>>,
}

impl Storage {
    pub(super) fn new(voters: ConfState, recovered: Recovered) -> Storage {
        let committed = recovered.committed();
        let Recovered { mut state, cut, entries, .. } = recovered;
        state.commit = committed;
        if state.term < cut.term {
            (state.term, state.vote) = (cut.term, 0);
        }
        let (forgotten, forgotten_term) = (cut.index, cut.term);
        let (bytes, behind) = (entries.iter().map(|it| it.data.len()).sum(), RefCell::default());
        Storage { state, voters, forgotten, forgotten_term, entries, bytes, behind }
    }

    /// Members that needed removed entries since the last call: they need a checkpoint.
    pub(super) fn take_behind(&mut self) -> BTreeSet<u64> {
        std::mem::take(self.behind.get_mut())
    }

    /// Entries above `index`, oldest first, of about `bytes_max` bytes at most; `None` if some of them were
    /// removed.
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

    /// The oldest entry in memory.
    pub(super) fn first(&self) -> Option<&Entry> {
        self.entries.front()
    }

    /// The size of all entries in memory.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the state must be logged: not if only the commit index has changed.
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

    pub(super) fn forget(&mut self, index: u64) {
        while let Some(entry) = self.entries.front()
            && entry.index <= index
        {
            (self.forgotten, self.forgotten_term) = (entry.index, entry.term);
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
            return Ok(self.forgotten_term);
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

    /// Checkpoints are not sent as Raft messages. The member `to` is told to copy one.
    fn snapshot(&self, _request_index: u64, to: u64) -> raft::Result<Snapshot> {
        self.behind.borrow_mut().insert(to);
        Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}
