//! Raft, reduced to its guarantees. A lane is the log of its latest leader and a commit index.
//! There are no votes or messages: a new leader may have **any** log with all committed entries.

use std::fmt::{self, Debug, Formatter};
use std::hash::{Hash, Hasher};
use std::ops::Deref;

use crate::LANES;

/// A Raft term. An epoch's number is the term in which its leader has all lanes.
pub type Term = u8;
/// The index of an entry, from 1. Equally, the length of the log that ends with it.
pub type Index = u8;
/// A record's place in the total order: its revision plus the number of other records so far.
pub type Position = u8;

/// A batch of records, an epoch record, or a barrier, which is empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Entry {
    pub term: Term,
    /// Bit p is set if the entry has a record at position p.
    pub positions: u8,
    /// For an epoch record, the index of its term's barrier in each lane.
    pub barriers: Option<[Index; LANES]>,
}

impl Entry {
    pub fn has(&self, position: Position) -> bool {
        self.positions & (1 << position) != 0
    }

    pub fn last_position(&self) -> Option<Position> {
        self.positions.checked_ilog2().map(|position| position as Position)
    }
}

/// A list of entries. It is not a `Vec`, because the checker copies millions of states.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Log {
    entries: [Entry; 9],
    len: Index,
}

impl Log {
    pub fn last_index(&self) -> Index {
        self.len
    }

    pub fn up_to(&self, index: Index) -> &[Entry] {
        &self[..index.into()]
    }

    pub fn prefix(&self, len: Index) -> Log {
        let mut log = Log { len, ..*self };
        log.entries[len.into()..].fill(Entry::default());
        log
    }

    pub fn with(mut self, entry: Entry) -> Log {
        self.entries[usize::from(self.len)] = entry;
        Log { len: self.len + 1, ..self }
    }

    /// The index up to which the two logs are equal.
    pub fn matched(&self, other: &Log) -> Index {
        self.iter().zip(other.iter()).take_while(|(a, b)| a == b).count() as Index
    }
}

impl Deref for Log {
    type Target = [Entry];

    fn deref(&self) -> &[Entry] {
        &self.entries[..self.len.into()]
    }
}

impl Hash for Log {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u8(self.len);
        for Entry { term, positions, barriers } in self.iter() {
            let [first, second] = barriers.unwrap_or_default();
            hasher.write_u32(u32::from_le_bytes([*term, *positions, first, second]));
        }
    }
}

/// Prints the term and the positions of each entry.
impl Debug for Log {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let positions = |entry: &Entry| (0..8).filter(|it| entry.has(*it)).collect::<Vec<_>>();
        f.debug_list().entries(self.iter().map(|entry| (entry.term, positions(entry)))).finish()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Lane {
    pub term: Term,
    /// The log in the leader's memory. Its disk can lag like any other member's.
    pub log: Log,
    /// Entries up to here are in every later leader's log. Members learn that at any later time.
    pub commit: Index,
}

impl Lane {
    pub fn committed(&self) -> &[Entry] {
        self.log.up_to(self.commit)
    }

    /// The index of the first entry of the current term.
    pub fn barrier(&self) -> Index {
        self.log.iter().take_while(|entry| entry.term < self.term).count() as Index + 1
    }

    /// The next index to commit. Entries of earlier terms are committed only by the barrier.
    pub fn next_commit(&self) -> Option<Index> {
        Some(self.barrier().max(self.commit + 1)).filter(|index| *index <= self.log.len)
    }

    /// The logs that the next leader can have, including those with entries that the current leader
    /// has dropped but that are still on some disk.
    pub fn electable(&self, disks: impl Iterator<Item = Log>) -> Vec<Log> {
        let mut logs: Vec<_> = (self.commit..=self.log.len).map(|n| self.log.prefix(n)).collect();
        for disk in disks.filter(|disk| disk.matched(&self.log) >= self.commit) {
            logs.extend((disk.matched(&self.log) + 1..=disk.len).map(|n| disk.prefix(n)));
        }
        logs
    }

    /// Starts a term with its barrier.
    pub fn elect(&mut self, term: Term, log: Log) {
        *self = Lane { term, log: log.with(Entry { term, ..Entry::default() }), ..*self };
    }
}
