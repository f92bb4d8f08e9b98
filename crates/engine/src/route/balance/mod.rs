//! Load balancing: picks the next range to move (R10).
//!
//! Every lane in use costs log writes, messages and wake-ups, so the keys stay on one core until
//! its engine is saturated. The [`demand`] of the busiest member decides how many lanes hold keys: at least
//! `Limits::shards_min`, and at most one for each of the leader's cores. They are lanes 0 to n - 1, so
//! each core has at most one lane with keys, also on every follower with at least n cores.
//!
//! Samples of the operations decide which keys each lane gets. The first rule that applies picks the
//! move:
//!
//! ```text
//! condition                            action
//! fewer lanes than the minimum         divide a range
//! almost no operations                 nothing moves
//! another lane has keys                gather: empty that lane, which merges ranges
//! a lane has much more than its share  even out, which also spreads the keys to new lanes
//! the map has many ranges              merge an unused one
//! ```
//!
//! The balancer reads from the range map which lanes are in use, so a new leader can continue from
//! any map. It has no clock: each call of [`Balancer::record`] counts as one second.

pub mod demand;
mod search;

use std::collections::VecDeque;

use cored_store::limits::Limits;
use cored_store::types::{KeyRange, LaneId};

use super::RangeMap;
use super::load::Distribution;
use demand::DemandHistory;
use search::MoveSearch;

/// Limit on the moves in one second, per core. A move may improve some of the sampled seconds and
/// worsen others, so without a limit, moves could undo each other forever.
const MOVES_PER_CORE_MAX: usize = 4;

/// How many of the latest seconds' samples decide which range moves.
const SAMPLED_SECONDS: usize = 3;

/// With fewer operations per second, no move is worth its cost.
const OPERATIONS_MIN: f64 = 100.0;

/// A range to move. It has a single current owner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    pub range: KeyRange,
    pub to: LaneId,
}

/// The measurements of one second.
#[derive(Debug)]
pub struct Second {
    /// The operations on all members: their number, and samples of their keys.
    pub keys: Distribution,
    /// The busiest member's [`demand`] for lanes.
    pub demand_us: u64,
}

/// The number of lanes that a leader with these lanes and cores always keeps the keys on.
pub fn shards_min(lanes: u16, cores: u16, limits: &Limits) -> usize {
    limits.shards_min.min(lanes).min(cores).into()
}

/// Decides which range moves next. Runs on the leader's coordinator.
///
/// A sample is a key, and is attributed to whichever lane owns that key when a move is chosen.
/// Samples therefore stay valid after a move, and the next move can follow immediately.
#[derive(Debug)]
pub struct Balancer {
    /// The number of this member's cores that have a lane. Core k runs lane k.
    cores: usize,
    shards_min: usize,
    /// How many more calls of `decide` may return a move in this second.
    decisions_left: usize,
    /// The operations of the last `SAMPLED_SECONDS` seconds or fewer, latest first.
    recent: VecDeque<Distribution>,
    demand: DemandHistory,
}

impl Balancer {
    pub fn new(lanes: u16, cores: u16, limits: &Limits) -> Balancer {
        Balancer {
            cores: usize::from(lanes.min(cores)),
            shards_min: shards_min(lanes, cores, limits),
            decisions_left: 0,
            recent: VecDeque::new(),
            demand: DemandHistory::default(),
        }
    }

    /// Called when this member stops leading. Discards the observed load, which will be outdated
    /// when the member leads again.
    pub fn forget(&mut self) {
        self.decisions_left = 0;
        self.recent.clear();
        self.demand = DemandHistory::default();
    }

    /// Adds the second that has just ended. The leader calls this once per second.
    pub fn record(&mut self, second: Second) {
        self.decisions_left = MOVES_PER_CORE_MAX * self.cores;
        self.demand.record(second.demand_us);
        self.recent.truncate(SAMPLED_SECONDS - 1);
        self.recent.push_front(second.keys);
    }

    /// Returns the next worthwhile move, if any. Call after [`Balancer::record`] and after each
    /// move.
    pub fn decide(&mut self, map: &RangeMap, is_cluster: bool) -> Option<Move> {
        if self.decisions_left == 0 {
            return None;
        }
        self.decisions_left -= 1;
        let used = map.lanes().len();
        if used < self.shards_min {
            return divide(map, &self.recent[0]);
        }
        let is_loaded = |second: &&Distribution| second.operations() >= OPERATIONS_MIN;
        let seconds: Vec<_> = self.recent.iter().take_while(is_loaded).collect();
        if seconds.len() < 2 {
            return None;
        }
        let lanes = self.demand.cores(used).clamp(self.shards_min, self.cores);
        let search = MoveSearch::new(map, lanes, seconds, is_cluster);
        search.gather().or_else(|| search.even_out()).or_else(|| search.merge())
    }
}

/// Gives the first lane without keys the upper half of the range with the most distinct samples.
/// `None` if no range has two.
fn divide(map: &RangeMap, samples: &Distribution) -> Option<Move> {
    let slots: Vec<_> = (0..map.starts().len()).map(|index| map.slot(index)).collect();
    let with_keys = slots.iter().map(|slot| {
        let mut keys: Vec<_> = samples.keys_in(slot).collect();
        keys.dedup();
        (slot, keys)
    });
    let (slot, keys) = with_keys.max_by_key(|(_, keys)| keys.len())?;
    if keys.len() < 2 {
        return None;
    }
    let used = map.lanes();
    let to = (0..u16::MAX).map(LaneId).find(|lane| !used.contains(lane))?;
    let range = KeyRange { start: keys[keys.len() / 2].to_vec(), end: slot.end.clone() };
    Some(Move { range, to })
}

#[cfg(test)]
mod tests;
