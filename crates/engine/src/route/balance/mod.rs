//! Load balancing: decides how many cores hold keys, and picks the next range to move (R10).
//!
//! Every lane in use costs log writes, messages and wake-ups, so the keys stay on one core until
//! the load is high. Core k uses only lane k; its other lanes stay silent. Lanes 0 to n - 1 are
//! also on different cores of every other member that has n cores.
//!
//! ```text
//! load high for 2 s             spread: use more cores, and even out their work
//! load lower for 8 s or more    gather: empty the lanes that are not needed, which merges ranges
//! no load                       nothing moves, and the time does not count
//! ```
//!
//! The *load* is the measured busy time of the busiest member, which decides how many cores are
//! used. Samples of the operations decide which keys they get.
//!
//! The cores in use are read from the range map, so a new leader continues from any map. Time is
//! counted in calls of [`Balancer::record`]; there is no clock.

mod search;

use std::collections::{BTreeSet, VecDeque};

use cored_store::limits::Limits;
use cored_store::types::{KeyRange, LaneId};

use super::RangeMap;
use super::load::Distribution;
use search::MoveSearch;

/// Limit on the moves in one second, per core. It ends cycles among moves that each improve only
/// some of the sampled seconds.
const MOVES_PER_CORE_MAX: usize = 4;

/// The recent seconds whose samples decide which range moves.
const SAMPLED_SECONDS: usize = 3;

/// A core is given up only if the others would also suffice for this multiple of the load.
const GATHER_MARGIN: f64 = 1.25;

/// The seconds of lower load before ranges are gathered. The delay doubles, up to the maximum,
/// whenever they have to spread again within [`RECURRENCE_SECONDS`].
const GATHER_DELAY_MIN: usize = 8;
const GATHER_DELAY_MAX: usize = 256;
const RECURRENCE_SECONDS: u64 = 120;

/// At low load, the keys move to a core that receives this share of the requests, which saves
/// cross-core messages. They stay there while that core receives at least `HOME_SHARE_MIN`.
const HOME_SHARE: f64 = 0.9;
const HOME_SHARE_MIN: f64 = 0.5;

/// The minimum seconds between two moves of all keys from one core to another, because requests
/// wait during such a move.
const HOME_SECONDS: u64 = 60;

/// Core 0's extra work in a cluster, as a fraction of the work on all keys. It handles frontiers
/// and leadership confirmations, and on followers it merges all lanes.
const COORDINATOR_SHARE: f64 = 1.0 / 16.0;

/// A range to move. It has a single current owner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    pub range: KeyRange,
    pub to: LaneId,
}

/// The load of one second.
#[derive(Debug)]
pub struct Second {
    /// The operations on all members.
    pub keys: Distribution,
    /// The client requests that each of this member's cores received.
    pub requests: Vec<u64>,
    /// The total busy time of a member's cores, on the member where that is longest.
    pub busy_us: u64,
}

impl Second {
    fn request_share(&self, core: usize) -> f64 {
        self.requests[core] as f64 / self.requests.iter().sum::<u64>().max(1) as f64
    }

    /// The work of `core` that moves cannot change, as a fraction of the work on all keys.
    /// Receiving a request costs about as much as an operation. Only requests above the average
    /// count: a core with few connections may get the next ones.
    fn fixed_share(&self, core: usize, is_cluster: bool) -> f64 {
        let total = self.requests.iter().sum::<u64>() as f64;
        let excess = (self.requests[core] as f64 - total / self.requests.len() as f64).max(0.0);
        let coordinator = if is_cluster && core == 0 { COORDINATOR_SHARE } else { 0.0 };
        coordinator + excess / self.keys.operations()
    }
}

/// Decides which range moves next. Runs on the leader's coordinator.
///
/// Each sample counts toward its key's current owner, so samples stay valid after a move and the
/// next move can follow immediately.
#[derive(Debug)]
pub struct Balancer {
    /// The number of cores that have a lane.
    cores: usize,
    one_core_busy_us: u64,
    operations_min: f64,
    /// How many more calls of `decide` may return a move in this second.
    decisions_left: usize,
    /// Up to `SAMPLED_SECONDS` consecutive seconds, latest first. An *idle* second, which has fewer
    /// than `operations_min` operations, clears them.
    recent: VecDeque<Second>,
    /// The busy time in each of the last seconds that were not idle, latest first.
    history: VecDeque<u64>,
    /// For how many seconds of `history` the load must be lower before ranges are gathered.
    gather_delay: usize,
    /// The seconds since ranges were gathered, unless they have spread since.
    since_gathering: Option<u64>,
    /// The seconds until all keys may move from one core to another again.
    home_delay: u64,
}

impl Balancer {
    pub fn new(lanes: u16, cores: u16, limits: &Limits) -> Balancer {
        Balancer {
            cores: usize::from(lanes.min(cores)),
            one_core_busy_us: limits.one_core_busy_us,
            operations_min: limits.balanced_operations_min.into(),
            decisions_left: 0,
            recent: VecDeque::new(),
            history: VecDeque::new(),
            gather_delay: GATHER_DELAY_MIN,
            since_gathering: None,
            home_delay: 0,
        }
    }

    /// Discards the observed load, which will be outdated when this member leads again.
    pub fn forget(&mut self) {
        self.recent.clear();
        self.history.clear();
    }

    pub fn record(&mut self, second: Second) {
        self.since_gathering = self.since_gathering.map(|seconds| seconds + 1);
        self.home_delay = self.home_delay.saturating_sub(1);
        self.decisions_left = MOVES_PER_CORE_MAX * self.cores;
        if second.keys.operations() < self.operations_min {
            self.recent.clear();
            return;
        }
        self.history.truncate(GATHER_DELAY_MAX - 1);
        self.history.push_front(second.busy_us);
        self.recent.truncate(SAMPLED_SECONDS - 1);
        self.recent.push_front(second);
    }

    /// Returns the next worthwhile move, if any. Call after [`Balancer::record`] and after each
    /// move.
    pub fn decide(&mut self, map: &RangeMap, is_cluster: bool) -> Option<Move> {
        if self.decisions_left == 0 {
            return None;
        }
        self.decisions_left -= 1;
        if self.recent.len() < 2 {
            return None;
        }
        // A single second may be a burst, or the backlog after a stall.
        let sustained = self.recent[0].busy_us.min(self.recent[1].busy_us);
        let is_high = sustained > self.one_core_busy_us;
        let used = map.lanes();
        let cores_max = self.cores_max();
        // At low load, one of two unrelated delays applies. Keys on several lanes are gathered only
        // once `history` covers `gather_delay`. Keys on one lane move to another core only once
        // `home_delay` has expired.
        let must_wait = if used.len() > 1 { cores_max.is_none() } else { self.home_delay > 0 };
        if !is_high && must_wait {
            return None;
        }
        let lanes =
            self.lanes(&used, self.cores_for(sustained as f64), cores_max.unwrap_or(self.cores));
        // At high load, ignore the samples from before the load rose.
        let is_relevant = |second: &&Second| !is_high || second.busy_us > self.one_core_busy_us;
        let seconds = self.recent.iter().take_while(is_relevant).collect();
        let search = MoveSearch::new(map, lanes, seconds, is_cluster);
        if let Some(next) = search.gather() {
            if used.len() == 1 {
                // All keys move from one core to another. Delay the next such move.
                self.home_delay = HOME_SECONDS;
            } else if self.since_gathering.is_none() {
                // Gathering begins. The time until the keys spread again sets `gather_delay` below.
                self.since_gathering = Some(0);
            }
            return Some(next);
        }
        if !is_high {
            return None;
        }
        let next = search.even_out().or_else(|| search.merge())?;
        if !used.contains(&next.to)
            && let Some(seconds) = self.since_gathering
        {
            // The keys spread again after they were gathered.
            self.since_gathering = None;
            self.gather_delay = if seconds < RECURRENCE_SECONDS {
                (2 * self.gather_delay).min(GATHER_DELAY_MAX)
            } else {
                GATHER_DELAY_MIN
            };
        }
        Some(next)
    }

    /// The cores to use for this busy time per second. With the server's limits, that is 2 just
    /// above 0.5 s, 8 at 1 s (one saturated core), and 64 at 2 s.
    ///
    /// The number grows much faster than the load, because a saturated core hides how much more
    /// work is waiting. Too many cores cost some CPU time, whereas too few cost throughput.
    fn cores_for(&self, busy_us: f64) -> usize {
        let ratio = busy_us / self.one_core_busy_us as f64;
        ((ratio * ratio * ratio).ceil() as usize).clamp(1, self.cores)
    }

    /// The most cores that the load has justified during the gathering delay, ignoring the busiest
    /// second unless it is the latest. `None` until the load has been observed for that long.
    fn cores_max(&self) -> Option<usize> {
        let mut loads: Vec<u64> = self.history.iter().take(self.gather_delay).copied().collect();
        if loads.len() < self.gather_delay {
            return None;
        }
        let latest = loads[0];
        loads.sort_by(|a, b| b.cmp(a));
        Some(self.cores_for(GATHER_MARGIN * latest.max(loads[1]) as f64))
    }

    /// The `min` to `max` lanes that should hold the keys. Lanes in use come first.
    fn lanes(&self, used: &BTreeSet<LaneId>, min: usize, max: usize) -> Vec<LaneId> {
        let all = (0..self.cores as u16).map(LaneId);
        let (mut lanes, unused): (Vec<_>, Vec<_>) = all.partition(|lane| used.contains(lane));
        let count = lanes.len().min(max).max(min);
        lanes.extend(unused);
        lanes.truncate(count);
        if let [lane] = &mut lanes[..] {
            *lane = self.home(*lane);
        }
        lanes
    }

    /// The lane for all keys at low load. It is lane 0, whose core gets new connections, unless
    /// another core receives most requests.
    fn home(&self, current: LaneId) -> LaneId {
        if self.recent.len() < SAMPLED_SECONDS {
            return current;
        }
        let shares = |core| self.recent.iter().map(move |second| second.request_share(core));
        match (0..self.cores).find(|core| shares(*core).all(|share| share >= HOME_SHARE)) {
            Some(core) => LaneId(core as u16),
            None if shares(usize::from(current.0)).any(|share| share >= HOME_SHARE_MIN) => current,
            None => LaneId(0),
        }
    }
}

#[cfg(test)]
mod tests;
