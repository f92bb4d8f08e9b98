//! How a member turns its lanes into one history. Leaders, followers and recovery all use
//! [`Snapshot::next`], and differ only in how far they go.
//!
//! ```text
//! lane 0   2          | barrier   epoch record 3   5        4 was committed, but 3 was lost.
//! lane 1   1    [4]   | barrier   4                         So P is 2, and the first 4 is void.
//!          term 1       term 2
//! ```
//!
//! Only the epoch record can fill position P + 1, so no member gets past P without applying it. A
//! member therefore needs no list of epochs, and no commit indexes in the frontier, to be safe.

use std::iter::successors;

use crate::raft::{Entry, Index, Position, Term};
use crate::{LANES, Rule, Spec};

/// Some prefix of each lane.
pub type Entries<'a> = [&'a [Entry]; LANES];

/// A set of records. It stands for everything that clients can see: keys, leases and users.
pub type Records = u64;

/// The records of `entry` at the positions in the bit set `positions`. A record is identified by
/// its term, lane and position.
pub fn records(lane: usize, entry: &Entry, positions: u8) -> Records {
    Records::from(entry.positions & positions) << (8 * (LANES * usize::from(entry.term - 1) + lane))
}

/// A member's state at its watermark W. A checkpoint stores exactly this.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Snapshot {
    /// The number of the last epoch whose record is applied.
    pub epoch: Term,
    pub position: Position,
    /// For each lane, the last entry that is never read again.
    pub cuts: [Index; LANES],
    pub records: Records,
}

impl Snapshot {
    pub const INITIAL: Snapshot = Snapshot { epoch: 1, position: 0, cuts: [0; LANES], records: 0 };

    /// The entries after the cuts, each with its lane.
    pub fn rest<'a>(self, entries: Entries<'a>) -> impl Iterator<Item = (usize, &'a Entry)> {
        (0..LANES).flat_map(move |lane| {
            entries[lane].iter().skip(self.cuts[lane].into()).map(move |entry| (lane, entry))
        })
    }

    /// Applies the record at the next position, if `entries` have it.
    pub fn next(self, spec: &Spec, entries: Entries<'_>) -> Option<Snapshot> {
        let last = if spec.has(Rule::ApplyWithoutGaps) { self.position + 1 } else { 7 };
        let (position, (lane, entry)) = (self.position + 1..=last).find_map(|position| {
            Some((position, self.rest(entries).find(|(_, entry)| entry.has(position))?))
        })?;
        let records = self.records | records(lane, entry, 1 << position);
        let mut next = Snapshot { position, records, ..self };
        if let Some(barriers) = entry.barriers {
            let has_barrier = |lane: usize| {
                let barrier = entries[lane].get(usize::from(barriers[lane]) - 1);
                barrier.is_some_and(|barrier| barrier.term == entry.term)
            };
            if spec.has(Rule::ApplyAfterBarriers) && !(0..LANES).all(has_barrier) {
                return None;
            }
            next.epoch = entry.term;
            if spec.has(Rule::Void) {
                next.cuts = barriers;
            }
        }
        // Each cut moves to the last entry that has positions, all of them applied.
        for (cut, entries) in next.cuts.iter_mut().zip(entries) {
            for (index, entry) in (1..).zip(entries).skip(usize::from(*cut)) {
                match entry.last_position() {
                    Some(last) if last <= position => *cut = index,
                    Some(_) if entry.has(position) && !spec.has(Rule::CutBeforeUnapplied) => {
                        *cut = index;
                    }
                    Some(_) => break,
                    None if !spec.has(Rule::CutAtPosition) => *cut = index,
                    None => {}
                }
            }
        }
        Some(next)
    }

    /// This snapshot, and all that follow from `entries`.
    pub fn replay(self, spec: &Spec, entries: Entries<'_>) -> impl Iterator<Item = Snapshot> {
        successors(Some(self), move |snapshot| snapshot.next(spec, entries))
    }

    pub fn frontier(&self) -> Frontier {
        Frontier { epoch: self.epoch, position: self.position }
    }
}

/// A leader's announcement of its W. Frontiers are compared by epoch first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Frontier {
    pub epoch: Term,
    pub position: Position,
}
