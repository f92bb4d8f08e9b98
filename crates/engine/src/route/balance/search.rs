//! Finds the range to move, given the lanes that should hold the keys.
//!
//! - A *load* here is not a busy time, but a fraction of all operations of one second. A lane's
//!   load is that of its ranges, plus its core's *fixed load*: the work that no move changes.
//!   Connections are not part of it, because the frontend moves them to the cores with less to do.
//! - The *even load* is the load that each lane with keys would have if the keys were divided
//!   perfectly.
//! - A move's *gain* is how far it reduces the higher of its two lanes' loads.
//! - A *whole move* adds no range to the map. It moves an entire range, or moves one end of a range
//!   to the owner of the adjacent range.
//!
//! The gain is computed for each sampled second separately. Consider inserts in ascending key
//! order: summed over all seconds, their range would look worth splitting, although at any moment
//! all inserts are on one side of the split.

use cored_store::types::{KeyRange, LaneId};

use super::{Move, SAMPLED_SECONDS};
use crate::route::RangeMap;
use crate::route::load::Distribution;

/// A lane sheds ranges if its load exceeds the even load by this factor.
const IMBALANCE: f64 = 1.2;

/// The excess must also be this many standard deviations of a random load, or a steady load of few
/// operations would cause moves by chance.
const DEVIATIONS_MIN: f64 = 4.0;

/// Core 0's fixed load in a cluster. It handles frontiers and leadership confirmations, and on
/// followers it merges all lanes.
const COORDINATOR_SHARE: f64 = 1.0 / 16.0;

/// A move's gain must be at least this fraction of the even load.
const GAIN_MIN: f64 = 0.1;

/// Replaces `GAIN_MIN` for a whole move. It is also the threshold for merging: a range with less
/// than this fraction of the even load counts as unused.
const WHOLE_GAIN_MIN: f64 = 0.03;

/// Favors whole moves. `best_range` ranks the candidates by the distance between their load and the
/// ideal load to move. This fraction of the even load is subtracted from a whole move's distance.
const WHOLE_BONUS: f64 = 0.05;

/// With more ranges per lane than this, unused ranges are merged.
const RANGES_PER_LANE: usize = 4;
/// With this many ranges per lane, ranges are no longer split.
pub(super) const RANGES_PER_LANE_MAX: usize = 32;

/// A load in each sampled second, latest first.
type Shares = [f64; SAMPLED_SECONDS];

/// A lane with the load of its core.
struct LaneLoad {
    lane: LaneId,
    load: Shares,
}

pub(super) struct MoveSearch<'a> {
    map: &'a RangeMap,
    seconds: Vec<&'a Distribution>,
    /// The lanes that should hold the keys, with their cores' loads, least loaded first.
    lanes: Vec<LaneLoad>,
    /// The even load; see the module documentation.
    even: f64,
}

impl<'a> MoveSearch<'a> {
    /// The first `lanes` lanes should hold the keys. There must be a lane and a second.
    pub(super) fn new(
        map: &'a RangeMap,
        lanes: usize,
        seconds: Vec<&'a Distribution>,
        is_cluster: bool,
    ) -> MoveSearch<'a> {
        let mut search = MoveSearch { map, seconds, lanes: Vec::new(), even: f64::MAX };
        let with_fixed_load = |lane: u16| {
            let fixed = if is_cluster && lane == 0 { COORDINATOR_SHARE } else { 0.0 };
            LaneLoad { lane: LaneId(lane), load: [fixed; SAMPLED_SECONDS] }
        };
        let mut lanes: Vec<_> = (0..lanes as u16).map(with_fixed_load).collect();
        search.sort_by_load(&mut lanes);
        // Compute the even load. So far, each lane has only its fixed load. All keys together have
        // a load of 1. If the n lanes with the lowest fixed loads share them, each lane carries
        // (1 + the sum of their fixed loads) / n. The even load is the lowest result over all n.
        let mut total = 1.0;
        for (index, fixed) in lanes.iter().enumerate() {
            total += search.median(fixed.load);
            search.even = search.even.min(total / (index + 1) as f64);
        }
        // Add the load of each range to the lane that owns it.
        for (index, (_, owner)) in map.starts().iter().enumerate() {
            if let Some(LaneLoad { load, .. }) =
                lanes.iter_mut().find(|target| target.lane == *owner)
            {
                let range = search.load_of(index);
                *load = std::array::from_fn(|second| load[second] + range[second]);
            }
        }
        search.sort_by_load(&mut lanes);
        MoveSearch { lanes, ..search }
    }

    fn sort_by_load(&self, lanes: &mut [LaneLoad]) {
        lanes.sort_by(|a, b| self.median(a.load).total_cmp(&self.median(b.load)));
    }

    /// Finds the busiest range whose owner should hold no keys, and moves it to one of `lanes`. The
    /// target is the owner of an adjacent range if that lane has room, and otherwise the least
    /// loaded lane.
    pub(super) fn gather(&self) -> Option<Move> {
        let starts = self.map.starts();
        let is_stray =
            |index: &usize| self.lanes.iter().all(|target| target.lane != self.map.owner(*index));
        let strays = (0..starts.len()).filter(is_stray);
        let loads = strays.map(|index| (index, self.median(self.load_of(index))));
        let (index, load) = loads.max_by(|(_, a), (_, b)| a.total_cmp(b))?;
        let has_room = |shares: Shares| self.median(shares) + load <= IMBALANCE * self.even;
        let to = match self.neighbor(index) {
            Some(neighbor) if has_room(neighbor.load) => neighbor.lane,
            _ => self.lanes[0].lane,
        };
        Some(Move { range: self.map.slot(index), to })
    }

    /// Moves keys from an overloaded lane to the least loaded one.
    pub(super) fn even_out(&self) -> Option<Move> {
        let (to, others) = self.lanes.split_first()?;
        let deviation = (self.even / self.median(self.per_second(Distribution::operations))).sqrt();
        let load_max = (IMBALANCE * self.even).max(self.even + DEVIATIONS_MIN * deviation);
        let is_busy = |from: &&LaneLoad| self.median(from.load) > load_max;
        for from in others.iter().rev().take_while(is_busy) {
            if let Some(range) = self.best_range(from, to) {
                return Some(Move { range, to: to.lane });
            }
        }
        None
    }

    /// Merges a nearly unused range into its neighbor, if the map is large.
    pub(super) fn merge(&self) -> Option<Move> {
        let count = self.map.starts().len();
        if count <= RANGES_PER_LANE * self.lanes.len() {
            return None;
        }
        let is_unused = |index: &usize| {
            self.load_of(*index).iter().all(|load| *load < WHOLE_GAIN_MIN * self.even)
        };
        let index = (0..count).filter(is_unused).find(|index| !self.is_only_range(*index))?;
        Some(Move { range: self.map.slot(index), to: self.neighbor(index)?.lane })
    }

    /// The best range to move from `from` to `to`. The candidates are each range of `from`, and
    /// that range's two sides at each key sampled in the latest second. Of the candidates with
    /// enough gain, returns the one whose load is closest to the ideal load to move.
    fn best_range(&self, from: &LaneLoad, to: &LaneLoad) -> Option<KeyRange> {
        let excess = self.median(from.load) - self.even;
        let room = self.even - self.median(to.load);
        // Ideally, the move brings one of the two lanes exactly to the even load, so that this lane
        // needs no second move. Aim to move at least a quarter of the even load, but never more
        // than the amount that makes the two lanes equal.
        let ideal = excess.min(room).max(self.even / 4.0).min(f64::midpoint(excess, room));
        let starts = self.map.starts();
        let may_split = starts.len() < RANGES_PER_LANE_MAX * self.lanes.len();
        let mut best: Option<(f64, KeyRange)> = None;
        let mut offer = |start: &[u8], end: Option<&[u8]>, adds_range: bool| {
            let moving = self.load_between(start, end);
            // Take the lower median of the gains in the sampled seconds.
            let (gain, _) = self.middle(std::array::from_fn(|second| {
                let from = from.load[second];
                let to = to.load[second];
                let moving = moving[second];
                from.max(to) - (from - moving).max(to + moving)
            }));
            let gain_min = if adds_range { GAIN_MIN } else { WHOLE_GAIN_MIN };
            let bonus = if adds_range { 0.0 } else { WHOLE_BONUS };
            let distance = (self.median(moving) - ideal).abs() - bonus * self.even;
            if gain >= gain_min * self.even
                && (may_split || !adds_range)
                && best.as_ref().is_none_or(|(least, _)| distance < *least)
            {
                let end = end.map(<[u8]>::to_vec);
                best = Some((distance, KeyRange { start: start.to_vec(), end }));
            }
        };
        for index in (0..starts.len()).filter(|index| self.map.owner(*index) == from.lane) {
            let slot = self.map.slot(index);
            let [before, after] = self.adjacent(index);
            if !self.is_only_range(index) {
                offer(&slot.start, slot.end.as_deref(), false);
            }
            for key in self.seconds[0].keys_in(&slot).filter(|key| **key != slot.start[..]) {
                offer(&slot.start, Some(key), before != Some(to.lane));
                offer(key, slot.end.as_deref(), after != Some(to.lane));
            }
        }
        best.map(|(_, range)| range)
    }

    /// Whether the owner of range `index` has no other. Only `gather` may leave a lane without keys.
    fn is_only_range(&self, index: usize) -> bool {
        let owner = self.map.owner(index);
        self.map.starts().iter().filter(|(_, lane)| *lane == owner).count() == 1
    }

    /// The owners of the ranges before and after range `index` of the map.
    fn adjacent(&self, index: usize) -> [Option<LaneId>; 2] {
        let before = if index > 0 { Some(self.map.owner(index - 1)) } else { None };
        let after = self.map.starts().get(index + 1).map(|(_, owner)| *owner);
        [before, after]
    }

    /// The least loaded of `lanes` that owns a range next to range `index`.
    fn neighbor(&self, index: usize) -> Option<&LaneLoad> {
        let adjacent = self.adjacent(index);
        self.lanes.iter().find(|target| adjacent.contains(&Some(target.lane)))
    }

    /// The load of range `index` of the map.
    fn load_of(&self, index: usize) -> Shares {
        let starts = self.map.starts();
        self.load_between(&starts[index].0, starts.get(index + 1).map(|(end, _)| &end[..]))
    }

    fn load_between(&self, start: &[u8], end: Option<&[u8]>) -> Shares {
        self.per_second(|second| second.share_below(end) - second.share_below(Some(start)))
    }

    fn per_second(&self, share: impl Fn(&Distribution) -> f64) -> Shares {
        std::array::from_fn(|index| self.seconds.get(index).map_or(0.0, |second| share(second)))
    }

    fn median(&self, shares: Shares) -> f64 {
        let (low, high) = self.middle(shares);
        low.midpoint(high)
    }

    /// The lower and upper median over the sampled seconds.
    fn middle(&self, mut shares: Shares) -> (f64, f64) {
        let shares = &mut shares[..self.seconds.len()];
        shares.sort_by(f64::total_cmp);
        (shares[(shares.len() - 1) / 2], shares[shares.len() / 2])
    }
}
