//! Which segments of a log can be recycled after a checkpoint. The code that reads or writes the log reports
//! the segment of each entry. Hard states do not matter here: every segment begins with the newest ones.

use std::collections::BTreeMap;

use super::{Cut, Stored, StoredKind};
use crate::keys::LaneId;

/// The newest entry of each lane in each segment of one log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Retained {
    /// By segment, per lane the highest index of an entry that begins in it and is still valid; 0 is none.
    segments: BTreeMap<u64, Vec<u64>>,
    /// Per lane the index of its newest entry.
    newest: Vec<u64>,
    /// The log's sequence number of the newest record that replaces entries; 0 if this process has written none.
    replacing: u64,
}

impl Retained {
    /// Notes a record of `lane` that the log has got with this `sequence` number, and will write to `segment` or later.
    pub fn logged(&mut self, segment: u64, lane: LaneId, stored: &Stored, sequence: u64) {
        let replaces = match stored.entry_index() {
            Some(index) => self.append(segment, lane, index),
            None => stored.kind == StoredKind::Reset,
        };
        if replaces {
            self.replacing = sequence;
        }
    }

    /// Notes that entry `index` of `lane` is in `segment`. It may also be in the next one: segments are recycled
    /// in their order, so a number that is too low only keeps a segment longer. Returns whether the entry replaces
    /// others. O(log segments).
    pub fn append(&mut self, segment: u64, lane: LaneId, index: u64) -> bool {
        let lane = usize::from(lane.0);
        if self.newest.len() <= lane {
            self.newest.resize(lane + 1, 0);
        }
        let replaces = index <= std::mem::replace(&mut self.newest[lane], index);
        if replaces {
            // It overwrites all entries from its index on. A lane that is hardly used may never reach their indexes again.
            for highest in self.segments.values_mut().filter_map(|lanes| lanes.get_mut(lane)) {
                *highest = (*highest).min(index - 1);
            }
        }
        let lanes = self.segments.entry(segment).or_default();
        if lanes.len() <= lane {
            lanes.resize(lane + 1, 0);
        }
        lanes[lane] = index;
        replaces
    }

    /// The first segment that must stay after a checkpoint that contains the entries up to `cuts`, by lane;
    /// of a lane that is not listed it contains none. All segments below can be recycled. Never above the
    /// newest segment with an entry, which may still grow.
    ///
    /// `None` if there is no segment, or if entries are replaced by a record after the sequence number `durable`. A crash
    /// would make these entries count again, and without a part of them the log would have a gap.
    #[must_use]
    pub fn first_needed(&self, cuts: &[Cut], durable: u64) -> Option<u64> {
        if self.replacing > durable {
            return None;
        }
        let needed = |lanes: &[u64]| {
            let mut lanes = lanes.iter().enumerate();
            lanes.any(|(lane, &highest)| highest > cuts.get(lane).map_or(0, |cut| cut.index))
        };
        let first = self.segments.iter().find(|(_, lanes)| needed(lanes));
        first.or(self.segments.last_key_value()).map(|(&segment, _)| segment)
    }

    /// Removes the segments below `segment`, which were recycled.
    pub fn recycled_below(&mut self, segment: u64) {
        self.segments = self.segments.split_off(&segment);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cuts(indexes: &[u64]) -> Vec<Cut> {
        indexes.iter().map(|&index| Cut { index, term: 1 }).collect()
    }

    fn filled() -> Retained {
        let mut retained = Retained::default();
        for (segment, lane, index) in [
            (3, 0, 1),
            (3, 2, 7),
            (3, 0, 2),
            (4, 0, 3),
            (6, 2, 8),
            (6, 2, 9),
            (7, 2, 10),
            (8, 0, 4),
        ] {
            retained.append(segment, LaneId(lane), index);
        }
        retained
    }

    #[test]
    fn segments_go_when_every_lane_has_passed_them() {
        let retained = filled();
        for (at, first) in [
            ([0, 0, 0], 3),
            ([2, 0, 6], 3),
            ([1, 0, 7], 3),
            ([2, 0, 7], 4),
            ([3, 0, 8], 6),
            ([3, 0, 9], 7),
            ([2, 0, 9], 4),
            ([3, 0, 10], 8),
            ([99, 99, 99], 8),
        ] {
            assert_eq!(retained.first_needed(&cuts(&at), 0), Some(first), "{at:?}");
        }
        assert_eq!(retained.first_needed(&cuts(&[99]), 0), Some(3), "nothing is known of lane 2");
        assert_eq!(Retained::default().first_needed(&cuts(&[99]), 0), None);
    }

    #[test]
    fn entries_that_were_overwritten_are_not_needed() {
        let mut retained = Retained::default();
        retained.append(1, LaneId(0), 8);
        retained.append(1, LaneId(0), 9);
        retained.append(2, LaneId(0), 6);
        retained.append(3, LaneId(0), 7);
        for (cut, first) in [(4, 1), (5, 2), (6, 3), (7, 3)] {
            assert_eq!(retained.first_needed(&cuts(&[cut]), 0), Some(first), "{cut}");
        }
    }

    #[test]
    fn entries_stay_until_those_that_overwrite_them_are_durable() {
        let mut retained = Retained::default();
        for (sequence, (segment, index)) in (1..).zip([(1, 23), (2, 24), (3, 23)]) {
            let entry = raft::eraftpb::Entry { index, ..Default::default() };
            let stored = crate::lane::log::entry(&mut 0, &entry, 0);
            retained.logged(segment, LaneId(0), &stored, sequence);
        }
        assert_eq!(retained.first_needed(&cuts(&[22]), 2), None);
        assert_eq!(retained.first_needed(&cuts(&[22]), 3), Some(3));
    }

    #[test]
    fn what_is_gone_is_forgotten() {
        let mut retained = filled();
        retained.recycled_below(6);
        assert_eq!(retained.first_needed(&cuts(&[0, 0, 0]), 0), Some(6));
        retained.recycled_below(6);
        assert_eq!(retained.first_needed(&cuts(&[3, 0, 9]), 0), Some(7));
    }
}
