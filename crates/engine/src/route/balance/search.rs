//! Finds the range to move, given the lanes that should hold the keys.
//!
//! All loads here are fractions of a second's operations. A move's gain is computed for each second
//! separately. Summed over all seconds, ascending inserts would look worth splitting, although at
//! any moment all their load is on one side.

use cored_store::types::{KeyRange, LaneId};

use super::{Move, SAMPLED_SECONDS, Second};
use crate::route::RangeMap;

/// A lane sheds ranges if its load exceeds the even load by this factor.
const IMBALANCE: f64 = 1.2;

/// The minimum load reduction for the busier of the two lanes, as a fraction of the even load.
const GAIN_MIN: f64 = 0.1;

/// Like `GAIN_MIN`, for a move that adds no range to the map. Ranges with less load are merged.
const WHOLE_GAIN_MIN: f64 = 0.03;

/// A move that adds no range is preferred even if it misses the ideal size by this much more.
const WHOLE_BONUS: f64 = 0.05;

/// With more ranges per lane than the first number, unused ranges are merged. From the second on,
/// ranges are no longer split.
const RANGES_PER_LANE: usize = 4;
pub(super) const RANGES_PER_LANE_MAX: usize = 32;

/// A load in each sampled second, latest first.
type Shares = [f64; SAMPLED_SECONDS];

pub(super) struct MoveSearch<'a> {
    map: &'a RangeMap,
    seconds: Vec<&'a Second>,
    /// The lanes that should hold the keys, with their cores' loads, least loaded first.
    lanes: Vec<(LaneId, Shares)>,
    /// The load of each core with keys, if the keys were divided perfectly.
    even: f64,
}

impl<'a> MoveSearch<'a> {
    /// `lanes` and `seconds` must not be empty.
    pub(super) fn new(
        map: &'a RangeMap,
        lanes: Vec<LaneId>,
        seconds: Vec<&'a Second>,
        is_cluster: bool,
    ) -> MoveSearch<'a> {
        let mut search = MoveSearch { map, seconds, lanes: Vec::new(), even: f64::MAX };
        let fixed = |lane: LaneId| search.each(|it| it.fixed_share(lane.0.into(), is_cluster));
        let mut lanes: Vec<_> = lanes.into_iter().map(|lane| (lane, fixed(lane))).collect();
        lanes.sort_by(|a, b| search.median(a.1).total_cmp(&search.median(b.1)));
        // Cores whose fixed load is above the even load get no keys, and do not raise it.
        let mut total = 1.0;
        for (before, (_, fixed)) in lanes.iter().enumerate() {
            total += search.median(*fixed);
            search.even = search.even.min(total / (before + 1) as f64);
        }
        for (at, (_, owner)) in map.starts().iter().enumerate() {
            if let Some((_, load)) = lanes.iter_mut().find(|(lane, _)| lane == owner) {
                let range = search.load_of(at);
                *load = std::array::from_fn(|second| load[second] + range[second]);
            }
        }
        lanes.sort_by(|a, b| search.median(a.1).total_cmp(&search.median(b.1)));
        MoveSearch { lanes, ..search }
    }

    /// Moves the busiest range of any other lane to one of the lanes.
    pub(super) fn gather(&self) -> Option<Move> {
        let starts = self.map.starts();
        let is_stray = |at: &usize| self.lanes.iter().all(|(lane, _)| *lane != starts[*at].1);
        let strays = (0..starts.len()).filter(is_stray);
        let loads = strays.map(|at| (at, self.median(self.load_of(at))));
        let (at, load) = loads.max_by(|a, b| a.1.total_cmp(&b.1))?;
        let has_room = |shares: Shares| self.median(shares) + load <= IMBALANCE * self.even;
        let neighbor = self.neighbor(at).filter(|(_, shares)| has_room(*shares));
        Some(Move { range: self.map.slot(at), to: neighbor.unwrap_or(&self.lanes[0]).0 })
    }

    /// Moves keys from an overloaded lane to the least loaded one.
    pub(super) fn even_out(&self) -> Option<Move> {
        let (to, others) = self.lanes.split_first()?;
        let is_busy = |(_, load): &&(LaneId, Shares)| self.median(*load) > IMBALANCE * self.even;
        let mut busy = others.iter().rev().take_while(is_busy);
        busy.find_map(|from| self.best_range(from, to)).map(|range| Move { range, to: to.0 })
    }

    /// Merges a nearly unused range into its neighbor, if the map is large.
    pub(super) fn merge(&self) -> Option<Move> {
        let count = self.map.starts().len();
        if count <= RANGES_PER_LANE * self.lanes.len() {
            return None;
        }
        let is_unused =
            |at: &usize| self.load_of(*at).iter().all(|it| *it < WHOLE_GAIN_MIN * self.even);
        let at = (0..count).find(is_unused)?;
        Some(Move { range: self.map.slot(at), to: self.neighbor(at)?.0 })
    }

    /// Among the ranges that are worth moving, the one whose load is closest to the ideal.
    fn best_range(&self, from: &(LaneId, Shares), to: &(LaneId, Shares)) -> Option<KeyRange> {
        let (excess, room) = (self.median(from.1) - self.even, self.even - self.median(to.1));
        // Fill or relieve a lane exactly, so that it needs no second move. If that would move very
        // little, split the difference.
        let ideal = excess.min(room).max(self.even / 4.0).min(f64::midpoint(excess, room));
        let starts = self.map.starts();
        let may_split = starts.len() < RANGES_PER_LANE_MAX * self.lanes.len();
        let mut best: Option<(f64, KeyRange)> = None;
        let mut offer = |start: &[u8], end: Option<&[u8]>, adds_range: bool| {
            let moving = self.load_between(start, end);
            let (gain, _) = self.middle(std::array::from_fn(|second| {
                let (from, to, moving) = (from.1[second], to.1[second], moving[second]);
                from.max(to) - (from - moving).max(to + moving)
            }));
            let (gain_min, bonus) =
                if adds_range { (GAIN_MIN, 0.0) } else { (WHOLE_GAIN_MIN, WHOLE_BONUS) };
            let error = (self.median(moving) - ideal).abs() - bonus * self.even;
            if gain >= gain_min * self.even
                && (may_split || !adds_range)
                && best.as_ref().is_none_or(|(least, _)| error < *least)
            {
                let end = end.map(<[u8]>::to_vec);
                best = Some((error, KeyRange { start: start.to_vec(), end }));
            }
        };
        for at in (0..starts.len()).filter(|at| starts[*at].1 == from.0) {
            let slot = self.map.slot(at);
            let [before, after] = self.adjacent(at);
            offer(&slot.start, slot.end.as_deref(), false);
            for key in self.seconds[0].keys.keys_in(&slot).filter(|key| **key != slot.start[..]) {
                offer(&slot.start, Some(key), before != Some(to.0));
                offer(key, slot.end.as_deref(), after != Some(to.0));
            }
        }
        best.map(|(_, range)| range)
    }

    /// The owners of the ranges before and after range `at` of the map.
    fn adjacent(&self, at: usize) -> [Option<LaneId>; 2] {
        [at.checked_sub(1), Some(at + 1)].map(|at| Some(self.map.starts().get(at?)?.1))
    }

    /// The least loaded of the lanes that own a range next to range `at`.
    fn neighbor(&self, at: usize) -> Option<&(LaneId, Shares)> {
        let adjacent = self.adjacent(at);
        self.lanes.iter().find(|(lane, _)| adjacent.contains(&Some(*lane)))
    }

    /// The load of range `at` of the map.
    fn load_of(&self, at: usize) -> Shares {
        let starts = self.map.starts();
        self.load_between(&starts[at].0, starts.get(at + 1).map(|(end, _)| &end[..]))
    }

    fn load_between(&self, start: &[u8], end: Option<&[u8]>) -> Shares {
        self.each(|second| second.keys.share_below(end) - second.keys.share_below(Some(start)))
    }

    fn each(&self, share: impl Fn(&Second) -> f64) -> Shares {
        std::array::from_fn(|at| self.seconds.get(at).map_or(0.0, |second| share(second)))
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
