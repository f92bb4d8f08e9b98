//! Load balancing: picks the next key range to move, based on sampled keys (R10).
//!
//! Each lane reports its operation count and a sample of their keys about once a second. Times in
//! this module count these reports; there is no clock.
//!
//! Under high load, ranges move until the lanes have equal work. Under low load, if nearly all
//! requests arrive on one core (the *home* core), the ranges in use move there to save cross-core
//! messages.

use std::collections::VecDeque;

use bytes::Bytes;
use cored_store::types::{CoreId, KeyRange, LaneId};

use super::RangeMap;

const SAMPLES_MAX: usize = 128;

/// Sampled keys are truncated to this length, which is enough to find their range.
const SAMPLE_BYTES_MAX: usize = 256;

/// Reports kept per lane: enough to average out noise, few enough to track changes.
const REPORTS: usize = 8;

/// Total operations per second below which load is not balanced. One core can handle many times
/// more.
const TOTAL_MIN: f64 = 8000.0;

/// Seconds below [`TOTAL_MIN`] before ranges move to the clients' core.
const LOW_LOAD_SECONDS: usize = 3;

/// Minimum operations per second for a move to the home core to pay off.
const LOW_LOAD_OPERATIONS_MIN: f64 = 100.0;

/// The share of requests that must arrive on one core for ranges to move there.
const HOME_SHARE: f64 = 0.9;

/// The share of all operations that a range needs in order to move to the home core.
const GATHER_SHARE: f64 = 0.02;

/// Reading this many keys of a range costs about as much as one more operation.
const KEYS_PER_OPERATION: usize = 16;

/// A lane sheds ranges if its load exceeds the average by this factor.
const IMBALANCE: f64 = 1.2;

/// The minimum load reduction for the busier of the two lanes, as a fraction of the average load.
const GAIN_MIN: f64 = 0.1;

/// Like `GAIN_MIN`, for a move that adds no range to the map. It is lower because few such moves
/// are possible.
const WHOLE_GAIN_MIN: f64 = 0.02;

/// Added to the gain of a move that adds no range to the map, so that such moves are preferred.
const WHOLE_BONUS: f64 = 0.05;

/// Ranges are no longer split once the map has this many per lane.
const RANGES_PER_LANE_MAX: usize = 32;

/// Samples the keys of one shard's operations, usually at a cost of a few instructions. The choice
/// of samples is deterministic.
#[derive(Debug)]
pub struct Sampler {
    operations: u64,
    /// Operations until the next sample.
    until_next: u32,
    /// Average number of operations per sample. It doubles when [`SAMPLES_MAX`] is reached.
    distance: u32,
    random: u64,
    keys: Vec<Bytes>,
}

impl Default for Sampler {
    fn default() -> Sampler {
        Sampler { operations: 0, until_next: 1, distance: 1, random: 1, keys: Vec::new() }
    }
}

/// A lane's load since its previous report.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LaneLoad {
    pub lane: LaneId,
    pub operations: u64,
    /// The keys of all operations, or a sample of them.
    pub keys: Vec<Bytes>,
}

/// A range to move. It has a single current owner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    pub range: KeyRange,
    pub to: LaneId,
}

impl Sampler {
    /// Counts an operation on `key`, or on a range that starts there.
    #[inline]
    pub fn record(&mut self, key: &[u8]) {
        self.operations += 1;
        self.until_next -= 1;
        if self.until_next == 0 {
            self.sample(key);
        }
    }

    /// Adds the cost of reading `keys` keys.
    #[inline]
    pub fn read(&mut self, keys: usize) {
        self.operations += (keys / KEYS_PER_OPERATION) as u64;
    }

    /// Takes the load since the last call.
    #[must_use]
    pub fn load(&mut self, lane: LaneId) -> LaneLoad {
        let load = LaneLoad {
            lane,
            operations: std::mem::take(&mut self.operations),
            keys: std::mem::take(&mut self.keys),
        };
        (self.distance, self.until_next) = (1, 1);
        load
    }

    #[cold]
    fn sample(&mut self, key: &[u8]) {
        if self.keys.len() == SAMPLES_MAX {
            let mut keep = false;
            self.keys.retain(|_| {
                keep = !keep;
                keep
            });
            self.distance *= 2;
        }
        self.keys.push(Bytes::copy_from_slice(&key[..key.len().min(SAMPLE_BYTES_MAX)]));
        // Vary the distance between samples, so that periodic loads are sampled evenly. The linear
        // congruential generator keeps runs reproducible.
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let spread = u64::from(2 * self.distance - 1);
        self.until_next = 1 + ((self.random >> 33) % spread) as u32;
    }
}

/// The load in each recent second, latest first.
type Seconds = [f64; REPORTS];

/// Decides which range moves next. Runs on the coordinator.
///
/// Each sample counts toward its key's current owner, so samples stay valid after a move and the
/// next move can follow immediately.
///
/// A move's gain is computed for each second separately. Summed over all seconds, ascending inserts
/// would look worth splitting, although at any moment all their load is on one side.
#[derive(Debug)]
pub struct Balancer {
    /// Each lane's recent reports, latest first.
    reports: Vec<VecDeque<LaneLoad>>,
    /// Each core's client requests in recent seconds, latest first.
    requests: Vec<VecDeque<u64>>,
}

impl Balancer {
    /// Lane k is on core k modulo `cores`.
    pub fn new(lanes: u16, cores: u16) -> Balancer {
        Balancer {
            reports: vec![VecDeque::new(); usize::from(lanes)],
            requests: vec![VecDeque::new(); usize::from(cores)],
        }
    }

    /// Records how many client requests a core received in the last second.
    pub fn record_requests(&mut self, core: CoreId, requests: u64) {
        let Some(pending) = self.requests.get_mut(usize::from(core.0)) else { return };
        pending.truncate(LOW_LOAD_SECONDS - 1);
        pending.push_front(requests);
    }

    pub fn report(&mut self, load: LaneLoad) {
        let Some(reports) = self.reports.get_mut(usize::from(load.lane.0)) else { return };
        reports.truncate(REPORTS - 1);
        reports.push_front(load);
    }

    /// Returns the next worthwhile move, if any. Call about once a second while no range is moving,
    /// and immediately after a move completes.
    pub fn decide(&self, map: &RangeMap) -> Option<Move> {
        let (loads, mut samples) = self.attribute(map);
        if is_low_load(&loads)
            && let Some(home) = self.home()
        {
            return self.gather(map, &samples, home);
        }
        let seconds = self.reports.iter().map(VecDeque::len).max().unwrap_or(0).max(1);
        let averages: Vec<f64> =
            loads.iter().map(|load| load.iter().sum::<f64>() / seconds as f64).collect();
        let total: f64 = averages.iter().sum();
        if total < TOTAL_MIN {
            return None;
        }
        let average = total / averages.len() as f64;
        let may_split = map.starts().len() < RANGES_PER_LANE_MAX * averages.len();
        let mut lanes: Vec<usize> = (0..averages.len()).collect();
        // The sort is stable, so equally loaded lanes keep their order.
        lanes.sort_by(|a, b| averages[*b].total_cmp(&averages[*a]));
        let to = *lanes.last()?;
        let busy = lanes.into_iter().take_while(|lane| averages[*lane] > IMBALANCE * average);
        let mut moves = busy.filter(|from| *from != to).filter_map(|from| {
            let search = MoveSearch {
                from: LaneId(from as u16),
                to: LaneId(to as u16),
                pair: (&loads[from], &loads[to]),
                seconds,
                average,
                may_split,
            };
            let range = search.best_range(map, std::mem::take(&mut samples[from]))?;
            Some(Move { range, to: search.to })
        });
        moves.next()
    }

    /// The core that receives nearly all requests, if there is one and it has a lane.
    fn home(&self) -> Option<CoreId> {
        let requests = |core: &VecDeque<u64>| core.iter().sum::<u64>();
        let total: u64 = self.requests.iter().map(requests).sum();
        let core = self
            .requests
            .iter()
            .position(|core| requests(core) as f64 > HOME_SHARE * total as f64)?;
        (core < self.reports.len()).then_some(CoreId(core as u16))
    }

    /// Picks the busiest range on other cores to move to `home`, if worthwhile.
    fn gather(&self, map: &RangeMap, samples: &[Vec<Sample<'_>>], home: CoreId) -> Option<Move> {
        let recent = |sample: &&Sample<'_>| sample.second < LOW_LOAD_SECONDS;
        let weight = |sample: &Sample<'_>| sample.weight;
        let total: f64 = samples.iter().flatten().filter(recent).map(weight).sum();
        let mut best: Option<(f64, KeyRange)> = None;
        for (lane, samples) in samples.iter().enumerate() {
            if lane % self.requests.len() == usize::from(home.0) {
                continue;
            }
            for range in map.of_lane(LaneId(lane as u16)) {
                let inside = samples.iter().filter(recent).filter(|s| range.contains(s.key));
                let load: f64 = inside.map(weight).sum();
                if load >= GATHER_SHARE * total
                    && best.as_ref().is_none_or(|(most, _)| load > *most)
                {
                    best = Some((load, range));
                }
            }
        }
        // The first lane of a core has the same number as the core.
        best.map(|(_, range)| Move { range, to: LaneId(home.0) })
    }

    /// Attributes each sample to its key's owner in `map`. Returns each lane's per-second load and
    /// its samples.
    fn attribute(&self, map: &RangeMap) -> (Vec<Seconds>, Vec<Vec<Sample<'_>>>) {
        let mut loads = vec![[0.0; REPORTS]; self.reports.len()];
        let mut samples = vec![Vec::new(); self.reports.len()];
        for reports in &self.reports {
            for (second, report) in reports.iter().enumerate() {
                let weight = report.operations as f64 / report.keys.len().max(1) as f64;
                for key in &report.keys {
                    let lane = usize::from(map.lane_of(key).0);
                    if lane < loads.len() {
                        loads[lane][second] += weight;
                        samples[lane].push(Sample { key, second, weight });
                    }
                }
            }
        }
        (loads, samples)
    }
}

/// Whether the load was low, but not zero, in each of the last seconds.
fn is_low_load(loads: &[Seconds]) -> bool {
    (0..LOW_LOAD_SECONDS).all(|second| {
        let total: f64 = loads.iter().map(|load| load[second]).sum();
        (LOW_LOAD_OPERATIONS_MIN..TOTAL_MIN).contains(&total)
    })
}

/// A sampled key, representing `weight` operations in that second.
#[derive(Clone, Copy)]
struct Sample<'a> {
    key: &'a Bytes,
    second: usize,
    weight: f64,
}

struct MoveSearch<'a> {
    from: LaneId,
    to: LaneId,
    /// The loads of `from` and `to`.
    pair: (&'a Seconds, &'a Seconds),
    seconds: usize,
    average: f64,
    /// Whether the move may add a range to the map.
    may_split: bool,
}

impl MoveSearch<'_> {
    /// The range with the highest gain, if that is worth a move.
    fn best_range(&self, map: &RangeMap, mut samples: Vec<Sample<'_>>) -> Option<KeyRange> {
        samples.sort_by(|a, b| a.key.cmp(b.key));
        let mut best: Option<(f64, KeyRange)> = None;
        let mut offer = |moving: &Seconds, cuts: bool, range: &dyn Fn() -> KeyRange| {
            let gain = gain(self.pair, moving, self.seconds) / self.average;
            let (least, bonus) = if cuts { (GAIN_MIN, 0.0) } else { (WHOLE_GAIN_MIN, WHOLE_BONUS) };
            if gain >= least
                && (self.may_split || !cuts)
                && best.as_ref().is_none_or(|(most, _)| gain + bonus > *most)
            {
                best = Some((gain + bonus, range()));
            }
        };
        for slot in map.of_lane(self.from) {
            let first = samples.partition_point(|sample| sample.key.as_ref() < &slot.start[..]);
            let len = samples[first..].partition_point(|sample| slot.contains(sample.key));
            let inside = &samples[first..first + len];
            let (joins_left, joins_right) = owns_adjacent(map, &slot, self.to);
            let mut whole = [0.0; REPORTS];
            inside.iter().for_each(|sample| whole[sample.second] += sample.weight);
            offer(&whole, false, &|| slot.clone());
            let mut left = [0.0; REPORTS];
            for (at, sample) in inside.iter().enumerate() {
                if at > 0 && inside[at - 1].key != sample.key {
                    let key = || sample.key.to_vec();
                    let right = std::array::from_fn(|second| whole[second] - left[second]);
                    offer(&left, !joins_left, &|| KeyRange {
                        start: slot.start.clone(),
                        end: Some(key()),
                    });
                    offer(&right, !joins_right, &|| KeyRange {
                        start: key(),
                        end: slot.end.clone(),
                    });
                }
                left[sample.second] += sample.weight;
            }
        }
        best.map(|(_, range)| range)
    }
}

/// The median over all seconds of how much the busier lane's load drops if `moving` shifts from the
/// first lane to the second.
fn gain(pair: (&Seconds, &Seconds), moving: &Seconds, seconds: usize) -> f64 {
    let mut gains: Seconds = std::array::from_fn(|second| {
        let (from, to, moving) = (pair.0[second], pair.1[second], moving[second]);
        from.max(to) - (from - moving).max(to + moving)
    });
    let gains = &mut gains[..seconds];
    gains.sort_by(f64::total_cmp);
    gains[(seconds - 1) / 2]
}

/// Whether `lane` owns the range before `slot`, and the range after it.
fn owns_adjacent(map: &RangeMap, slot: &KeyRange, lane: LaneId) -> (bool, bool) {
    let starts = map.starts();
    let at = starts.partition_point(|(start, _)| start.as_ref() < &slot.start[..]);
    let before = at.checked_sub(1).is_some_and(|before| starts[before].1 == lane);
    let after = starts.get(at + 1).is_some_and(|(_, owner)| *owner == lane);
    (before, after)
}

#[cfg(test)]
mod tests;
