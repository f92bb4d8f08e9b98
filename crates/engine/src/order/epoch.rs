//! Computes the revision from which a new epoch resumes (R6), and which records of earlier epochs
//! it voids. This is only arithmetic; the protocol is in `engine::epoch`.
//!
//! An epoch is the period in which one member leads all lanes. Its resume revision, P, is the
//! highest revision up to which all revisions are committed. Records that earlier epochs logged
//! above P are void: all members discard them, and their revisions are reused.

use cored_store::types::{LaneId, Revision};

use crate::lane::Cut;

/// An epoch's number, which is lane 0's term. 0 means none.
pub type Epoch = u64;

/// The record that a leader commits in lane 0 before it serves clients.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EpochRecord {
    pub epoch: Epoch,
    /// P: the highest revision such that all revisions up to it are committed.
    pub resume_revision: Revision,
    /// For each lane, the index and term of the entry that opens the epoch. Entries with a lower
    /// term belong to earlier epochs.
    pub barriers: Vec<(u64, u64)>,
}

/// An epoch record contradicts its predecessor.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("epoch {epoch} cannot follow epoch {last}")]
pub struct OutOfOrder {
    pub epoch: Epoch,
    pub last: Epoch,
}

/// All epochs of a member's history, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Epochs(Vec<EpochRecord>);

impl Epochs {
    /// Appends an epoch, unless it equals the last one. Fails if its number is not higher than the
    /// last epoch's, or if its resume revision is lower, which would void revisions that clients
    /// may have seen.
    pub fn push(&mut self, epoch: EpochRecord) -> Result<(), OutOfOrder> {
        match self.0.last() {
            Some(last) if *last == epoch => return Ok(()),
            Some(last)
                if last.epoch >= epoch.epoch || last.resume_revision > epoch.resume_revision =>
            {
                return Err(OutOfOrder { epoch: epoch.epoch, last: last.epoch });
            }
            _ => self.0.push(epoch),
        }
        Ok(())
    }

    pub fn last(&self) -> Option<&EpochRecord> {
        self.0.last()
    }

    /// Returns the revision above which the records proposed in `lane` during `term` are void, or
    /// `None` if no later epoch is known. This is the resume revision of the first epoch after
    /// `term`; later epochs never have a lower one. O(log epochs).
    pub fn limit(&self, lane: LaneId, term: u64) -> Option<Revision> {
        let lane_at = usize::from(lane.0);
        let behind = self.0.partition_point(|epoch| {
            epoch.barriers.get(lane_at).is_none_or(|&(_, barrier)| barrier <= term)
        });
        self.0.get(behind).map(|epoch| epoch.resume_revision)
    }

    /// Removes the epochs that cannot void anything after a checkpoint's `cuts`, because no lane
    /// has older-term entries there. The latest epoch is always kept.
    pub fn prune(&mut self, cuts: &[Cut]) {
        let needed = |epoch: &EpochRecord| {
            let mut barriers = epoch.barriers.iter().zip(cuts);
            barriers.any(|((_, barrier), cut)| *barrier > cut.term)
        };
        let last = self.0.pop();
        self.0.retain(needed);
        self.0.extend(last);
    }

    /// All epochs, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &EpochRecord> {
        self.0.iter()
    }
}

/// The revisions that a lane has logged, as ascending runs `first..=last` with gaps between them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Runs(Vec<(Revision, Revision)>);

impl Runs {
    /// Adds a revision. Returns false and adds nothing unless it is higher than all earlier ones.
    #[must_use]
    pub fn push(&mut self, revision: Revision) -> bool {
        match self.0.last_mut() {
            Some((_, last)) if last.next() == revision => *last = revision,
            Some((_, last)) if *last >= revision => return false,
            _ => self.0.push((revision, revision)),
        }
        true
    }

    pub fn first(&self) -> Option<Revision> {
        self.0.first().map(|(first, _)| *first)
    }

    /// Adds the revisions of `others` up to `limit`. Returns false and adds nothing unless they are
    /// higher than all earlier ones.
    #[must_use]
    pub fn append(&mut self, others: &Runs, limit: Revision) -> bool {
        let kept = others.0.iter().take_while(|(first, _)| *first <= limit);
        let mut kept = kept.map(|&(first, last)| (first, last.min(limit)));
        let Some(next) = kept.next() else { return true };
        match self.0.last_mut() {
            Some((_, last)) if last.next() == next.0 => *last = next.1,
            Some((_, last)) if *last >= next.0 => return false,
            _ => self.0.push(next),
        }
        self.0.extend(kept);
        true
    }
}

/// Computes P (R6): the end of the gap-free sequence of revisions that the lanes hold after `base`.
/// O(runs · lanes).
pub fn resume_revision(base: Revision, lanes: &[Runs]) -> Revision {
    let mut rest: Vec<&[(Revision, Revision)]> = lanes.iter().map(|lane| &lane.0[..]).collect();
    let mut held = base;
    loop {
        let before = held;
        for runs in &mut rest {
            while let [(first, last), others @ ..] = runs
                && *first <= held.next()
            {
                held = held.max(*last);
                *runs = others;
            }
        }
        if held == before {
            return held;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runs(revisions: &[i64]) -> Runs {
        let mut runs = Runs::default();
        revisions.iter().for_each(|&r| assert!(runs.push(Revision(r))));
        runs
    }

    #[test]
    fn the_resume_revision_ends_the_longest_gap_free_prefix() {
        assert_eq!(resume_revision(Revision(1), &[runs(&[]), runs(&[])]), Revision(1));
        assert_eq!(resume_revision(Revision(1), &[runs(&[2, 4]), runs(&[3, 6])]), Revision(4));
        assert_eq!(resume_revision(Revision(1), &[runs(&[3, 4])]), Revision(1));
        assert_eq!(resume_revision(Revision(5), &[runs(&[2, 3, 6])]), Revision(6));
    }

    #[test]
    fn a_lanes_revisions_only_grow() {
        let mut runs = runs(&[2, 3, 7]);
        assert!(!runs.push(Revision(7)) && !runs.push(Revision(2)) && runs.push(Revision(8)));
        assert_eq!(resume_revision(Revision(6), &[runs]), Revision(8));
    }

    #[test]
    fn appending_runs_skips_void_revisions() {
        let mut all = runs(&[2, 3]);
        assert!(all.append(&runs(&[4, 5, 7, 8, 9, 12]), Revision(8)));
        assert_eq!(all, runs(&[2, 3, 4, 5, 7, 8]));
        assert!(all.append(&runs(&[1, 2]), Revision(0)), "all void");
        assert!(!all.append(&runs(&[8, 9]), Revision(9)), "twice");
        assert!(all.append(&runs(&[9, 12]), Revision::MAX));
        assert_eq!(all, runs(&[2, 3, 4, 5, 7, 8, 9, 12]));
    }

    #[test]
    fn epochs_ascend_and_never_lower_the_resume_revision() {
        let epoch = |epoch, resume_revision| EpochRecord {
            epoch,
            resume_revision: Revision(resume_revision),
            barriers: vec![],
        };
        let mut epochs = Epochs::default();
        assert_eq!(epochs.push(epoch(3, 10)), Ok(()));
        assert_eq!(epochs.push(epoch(3, 10)), Ok(()), "known");
        let rejected = |epoch| Err(OutOfOrder { epoch, last: 3 });
        assert_eq!(epochs.push(epoch(3, 11)), rejected(3));
        assert_eq!(epochs.push(epoch(2, 10)), rejected(2));
        assert_eq!(epochs.push(epoch(4, 9)), rejected(4));
        assert_eq!(epochs.push(epoch(5, 10)), Ok(()));
        assert_eq!(epochs.last(), Some(&epoch(5, 10)));
    }

    #[test]
    fn an_epoch_stays_while_any_lane_has_older_entries_above_the_cut() {
        let epoch = |epoch| {
            let barriers = vec![(7, epoch), (9, epoch)];
            EpochRecord { epoch, resume_revision: Revision(10), barriers }
        };
        let cut = |term| Cut { index: 20, term };
        let mut epochs = Epochs(vec![epoch(3), epoch(4), epoch(5)]);
        epochs.prune(&[cut(5), cut(3)]);
        assert_eq!(epochs.0, [epoch(4), epoch(5)]);
        epochs.prune(&[cut(5), cut(5)]);
        assert_eq!(epochs.0, [epoch(5)], "the latest one always stays");
    }

    #[test]
    fn only_older_records_above_the_resume_revision_are_void() {
        let record =
            EpochRecord { epoch: 3, resume_revision: Revision(10), barriers: vec![(7, 3), (9, 4)] };
        let mut epochs = Epochs::default();
        epochs.push(record).expect("the first");
        assert_eq!(epochs.limit(LaneId(0), 2), Some(Revision(10)));
        assert_eq!(epochs.limit(LaneId(0), 3), None, "written by the new epoch");
        assert_eq!(epochs.limit(LaneId(1), 3), Some(Revision(10)));
    }
}
