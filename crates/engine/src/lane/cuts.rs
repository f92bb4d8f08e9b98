//! The *cut* of a lane at a position: the last entry that the state at that position contains
//! (R16).
//!
//! An entry *completes* a position if it holds that position's record, or the last part of that
//! record. The cut at position n is the lane's last entry that belongs to n's epoch, completes at
//! least one position, and completes no position above n. If there is no such entry, the cut is the
//! epoch's barrier. All members therefore compute the same cuts for n, and a cut never moves back
//! as n grows.

use std::collections::VecDeque;

use cored_store::probe::probe_if;
use cored_store::redo::{self, Epoch, RecordRef};
use cored_store::types::{LaneId, Position};

use super::{CommittedEntry, Cut};

/// A lane's cut at some position, and the candidates for later ones.
#[derive(Debug)]
pub struct Cuts {
    current: Cut,
    /// The committed entries after `current` that can become the cut, in log order. An entry
    /// qualifies if it completes a position. Barriers, memberships and the non-final parts of a
    /// large revision do not.
    later: VecDeque<Candidate>,
}

#[derive(Debug)]
struct Candidate {
    cut: Cut,
    /// The last position that the entry completes.
    last: Position,
}

impl Cuts {
    pub fn new(current: Cut) -> Cuts {
        Cuts { current, later: VecDeque::new() }
    }

    /// The cut at the position last passed to [`Cuts::advance`].
    pub fn current(&self) -> Cut {
        self.current
    }

    /// Whether no committed entry after the cut completes a position.
    pub fn is_latest(&self) -> bool {
        self.later.is_empty()
    }

    /// Notes the lane's next committed entry, and keeps it as a candidate if it completes a
    /// position. A leader that knows the last position in the entry passes it as `known`, so that
    /// the records need not be decoded.
    pub fn committed(&mut self, entry: &CommittedEntry, known: Option<Position>) {
        // Finds the last position that the entry completes, if any.
        let decode = || {
            let mut last = None;
            for record in redo::records_in(&entry.data) {
                if let RecordRef::Write { writes, .. } = &record
                    && !writes.is_last_part()
                {
                    continue;
                }
                if let Some(at) = record.at() {
                    last = Some(at);
                }
            }
            last
        };
        debug_assert!(known.is_none() || known == decode(), "the leader's position is wrong");
        let cut = Cut { index: entry.index, term: entry.term };
        if let Some(last) = known.or_else(decode) {
            self.later.push_back(Candidate { cut, last });
        }
    }

    /// Advances to the cut at position `at`, and returns it. `epoch` is the epoch of `at`, and the
    /// watermark must have reached `at`.
    pub fn advance(&mut self, lane: LaneId, epoch: &Epoch, at: Position) -> Cut {
        let term = epoch.number;
        // In a new epoch, the cut starts at the epoch's barrier.
        if self.current.term < term {
            self.current = Cut { index: epoch.barriers[usize::from(lane.0)], term };
        }
        let is_passed = |entry: &mut Candidate| (entry.cut.term, entry.last) <= (term, at);
        while let Some(Candidate { cut, .. }) = self.later.pop_front_if(is_passed) {
            probe_if("a cut passes an entry of an earlier epoch", cut.term < term);
            // Drop an entry of an earlier epoch, whether its records were applied or are void. It
            // precedes this epoch's barrier, so using it would move the cut back.
            if cut.term == term {
                self.current = cut;
            }
        }
        self.current
    }
}

#[cfg(test)]
mod tests {
    use cored_store::format_version::Release;
    use cored_store::redo::{Configuration, Control, Record};
    use cored_store::types::Revision;

    use super::*;

    fn at(revision: i64, others: u64) -> Position {
        Position { revision: Revision(revision), others }
    }

    #[test]
    fn a_cut_depends_only_on_the_position() {
        let write = |at| Record::Write { at, ends: None, writes: Vec::new() };
        let entries = [
            (1, vec![]),
            (1, vec![write(at(2, 1)), write(at(4, 1))]),
            (1, vec![Record::Members(Configuration::single(1))]),
            (1, vec![Record::Control { at: at(4, 2), control: Control::NoOp }]),
            // Void, because 5+2 was lost. Term 2 failed before it had an epoch.
            (1, vec![write(at(6, 2))]),
            (2, vec![]),
            (3, vec![]),
            (3, vec![write(at(6, 3))]),
        ];
        let epoch = |number, barrier| Epoch { number, barriers: vec![barrier], ..Epoch::default() };
        let (first, third) = (epoch(1, 1), epoch(3, 7));
        let expected = [
            (&first, at(1, 1), 1),
            (&first, at(3, 1), 1),
            (&first, at(4, 1), 2),
            (&first, at(4, 2), 4),
            (&third, at(4, 3), 7),
            (&third, at(5, 3), 7),
            (&third, at(6, 3), 8),
        ];
        // A member may have skipped positions, and may already have later entries.
        for skipped in 0..expected.len() {
            let mut cuts = Cuts::new(Cut::default());
            for (index, (term, records)) in (1..).zip(&entries) {
                let mut data = Vec::new();
                records.iter().for_each(|record| redo::encode(&mut data, record, Release::OWN));
                cuts.committed(&CommittedEntry { index, term: *term, data: data.into() }, None);
            }
            for &(epoch, at, index) in &expected[skipped..] {
                assert_eq!(cuts.advance(LaneId(0), epoch, at), Cut { index, term: epoch.number });
            }
        }
    }
}
