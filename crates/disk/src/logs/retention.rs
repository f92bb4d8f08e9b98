//! Tracks which log segments can be recycled after a checkpoint.
//!
//! The log's reader and writer report each entry's segment. Hard states need no tracking, because
//! every segment starts with the latest ones.

use std::collections::BTreeMap;

use cored_engine::lane::Cut;
use cored_store::probe::probe_if;
use cored_store::types::LaneId;

/// The last entry of each lane in each segment of one log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct SegmentRetention {
    /// For each segment and lane, the highest index of a valid entry that starts in the segment, or
    /// 0.
    segments: BTreeMap<u64, Vec<u64>>,
    latest: Vec<u64>,
    overwritten: Option<Overwrite>,
}

/// Overwritten entries, which must be kept until the record that overwrote them is durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Overwrite {
    /// The log sequence number of the latest record that overwrote entries.
    sequence: u64,
    /// The oldest segment with overwritten entries.
    segment: u64,
}

impl SegmentRetention {
    /// Records that entry `index` of `lane` is in `segment` or the next one. (Segments are recycled
    /// in order, so too low a number only retains a segment longer.) `sequence` is the record's log
    /// sequence number, and may be 0 if it is already durable.
    ///
    /// O(log segments), or O(segments) when overwriting entries.
    pub(super) fn append(&mut self, segment: u64, lane: LaneId, index: u64, sequence: u64) {
        let lane = usize::from(lane.0);
        if self.latest.len() <= lane {
            self.latest.resize(lane + 1, 0);
        }
        let overwrites = index <= self.latest[lane];
        self.latest[lane] = index;
        if overwrites {
            // The entry overwrites everything from its index on, so lower the recorded indexes.
            // Otherwise an idle lane, whose cut may never reach them, would block recycling.
            for (&segment, lanes) in &mut self.segments {
                if let Some(highest) = lanes.get_mut(lane)
                    && *highest >= index
                {
                    *highest = index - 1;
                    let oldest = match self.overwritten {
                        Some(earlier) => earlier.segment.min(segment),
                        None => segment,
                    };
                    self.overwritten = Some(Overwrite { sequence, segment: oldest });
                }
            }
        }
        let lanes = self.segments.entry(segment).or_default();
        if lanes.len() <= lane {
            lanes.resize(lane + 1, 0);
        }
        lanes[lane] = index;
    }

    /// Returns the first segment to keep after a checkpoint with the given per-lane `cuts`, or
    /// `None` if there are no segments. A lane missing from `cuts` keeps all its entries. The
    /// result is never past the last segment with an entry, which may still grow.
    ///
    /// Entries overwritten by a record after sequence number `durable` are kept too: a crash would
    /// make them valid again, and recycling some of them would leave a gap.
    pub(super) fn first_needed(&mut self, cuts: &[Cut], durable: u64) -> Option<u64> {
        if self.overwritten.is_some_and(|overwrite| overwrite.sequence <= durable) {
            self.overwritten = None;
        }
        let needed = |lanes: &[u64]| {
            let mut lanes = lanes.iter().enumerate();
            lanes.any(|(lane, &highest)| highest > cuts.get(lane).map_or(0, |cut| cut.index))
        };
        let first = self.segments.iter().find(|(_, lanes)| needed(lanes));
        let first = first.or(self.segments.last_key_value()).map(|(&segment, _)| segment)?;
        probe_if(
            "a segment is kept until its overwrite is durable",
            self.overwritten.is_some_and(|overwrite| overwrite.segment < first),
        );
        Some(self.overwritten.map_or(first, |overwrite| overwrite.segment.min(first)))
    }

    pub(super) fn recycled_below(&mut self, segment: u64) {
        self.segments = self.segments.split_off(&segment);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cuts(indexes: &[u64]) -> Vec<Cut> {
        indexes.iter().map(|&index| Cut { index, term: 1 }).collect()
    }

    fn filled() -> SegmentRetention {
        let mut retained = SegmentRetention::default();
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
            retained.append(segment, LaneId(lane), index, 0);
        }
        retained
    }

    #[test]
    fn a_segment_is_recyclable_once_every_lane_has_passed_it() {
        let mut retained = filled();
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
        assert_eq!(SegmentRetention::default().first_needed(&cuts(&[99]), 0), None);
    }

    #[test]
    fn entries_that_were_overwritten_are_not_needed() {
        let mut retained = SegmentRetention::default();
        retained.append(1, LaneId(0), 8, 0);
        retained.append(1, LaneId(0), 9, 0);
        retained.append(2, LaneId(0), 6, 0);
        retained.append(3, LaneId(0), 7, 0);
        for (cut, first) in [(4, 1), (5, 2), (6, 3), (7, 3)] {
            assert_eq!(retained.first_needed(&cuts(&[cut]), 0), Some(first), "{cut}");
        }
    }

    #[test]
    fn entries_stay_until_those_that_overwrite_them_are_durable() {
        let mut retained = SegmentRetention::default();
        for (sequence, (segment, index)) in (1..).zip([(1, 23), (2, 24), (3, 23)]) {
            retained.append(segment, LaneId(0), index, sequence);
        }
        assert_eq!(retained.first_needed(&cuts(&[22]), 2), Some(1));
        assert_eq!(retained.first_needed(&cuts(&[22]), 3), Some(3));
    }

    #[test]
    fn recycled_segments_are_no_longer_tracked() {
        let mut retained = filled();
        retained.recycled_below(6);
        assert_eq!(retained.first_needed(&cuts(&[0, 0, 0]), 0), Some(6));
        retained.recycled_below(6);
        assert_eq!(retained.first_needed(&cuts(&[3, 0, 9]), 0), Some(7));
    }
}
