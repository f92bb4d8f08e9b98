//! Load balancing: decides how many cores hold keys, and picks the next range to move (R10).
//!
//! Every lane in use costs log writes, messages and wake-ups, so the keys stay on one core until
//! the load is high. A leader with n cores gives keys only to lanes 0 to n - 1. Each core thus has
//! at most one lane with keys, also on every follower with at least n cores.
//!
//! ```text
//! condition                     action
//! load high for 2 s             spread: use more cores, and even out their work
//! load lower for 8 s or more    gather: empty the lanes that are not needed, which merges ranges
//! almost no operations          nothing moves; these seconds do not count toward the 8 s
//! ```
//!
//! The *load* is the measured busy time per second of the busiest member, summed over its cores. It
//! is *high* above `Limits::one_core_busy_us`, and otherwise *low*. The load decides how many cores
//! are used. Samples of the operations decide which keys each core gets.
//!
//! The balancer reads from the range map which cores are in use, so a new leader can continue from
//! any map. It has no clock: each call of [`Balancer::record`] counts as one second.

mod search;

use std::collections::{BTreeSet, VecDeque};

use cored_store::limits::Limits;
use cored_store::types::{KeyRange, LaneId};

use super::RangeMap;
use super::load::Distribution;
use search::MoveSearch;

/// Limit on the moves in one second, per core. A move may improve some of the sampled seconds and
/// worsen others, so without a limit, moves could undo each other forever.
const MOVES_PER_CORE_MAX: usize = 4;

/// How many of the latest seconds' samples decide which range moves.
const SAMPLED_SECONDS: usize = 3;

/// Ranges are gathered on fewer cores only if those cores would suffice for this multiple of the
/// load.
const GATHER_MARGIN: f64 = 1.25;

/// For how many seconds the load must be lower before ranges are gathered. The delay doubles, up to
/// the maximum, whenever the ranges spread again within [`RECURRENCE_SECONDS`] of being gathered.
/// If they spread later than that, it returns to the minimum.
const GATHER_DELAY_MIN: usize = 8;
const GATHER_DELAY_MAX: usize = 256;
const RECURRENCE_SECONDS: u64 = 120;

/// At low load, all keys are on one core, their *home*. A core becomes the home if it receives this
/// share of the requests, because that saves cross-core messages. It remains the home while its
/// share is at least `HOME_SHARE_MIN`.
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

/// The measurements of one second.
#[derive(Debug)]
pub struct Second {
    /// The operations on all members: their number, and samples of their keys.
    pub keys: Distribution,
    /// The client requests that each of this member's cores received.
    pub requests: Vec<u64>,
    /// The busy time of the busiest member, summed over its cores.
    pub busy_us: u64,
}

impl Second {
    fn request_share(&self, core: usize) -> f64 {
        self.requests[core] as f64 / self.requests.iter().sum::<u64>().max(1) as f64
    }

    /// The work of `core` that no range move can change, as a fraction of the work on all keys. It
    /// consists of receiving client requests and, on core 0, coordinating.
    ///
    /// Receiving a request costs about as much as an operation on a key. Only the requests above
    /// the average of all cores are counted. A core below the average is not treated as less
    /// loaded, because new connections may go to it.
    fn fixed_share(&self, core: usize, is_cluster: bool) -> f64 {
        let total = self.requests.iter().sum::<u64>() as f64;
        let excess = (self.requests[core] as f64 - total / self.requests.len() as f64).max(0.0);
        let coordinator = if is_cluster && core == 0 { COORDINATOR_SHARE } else { 0.0 };
        coordinator + excess / self.keys.operations()
    }
}

/// Decides which range moves next. Runs on the leader's coordinator.
///
/// A sample is a key, and is attributed to whichever lane owns that key when a move is chosen.
/// Samples therefore stay valid after a move, and the next move can follow immediately.
#[derive(Debug)]
pub struct Balancer {
    /// The number of this member's cores that have a lane. Core k runs lane k.
    cores: usize,
    one_core_busy_us: u64,
    operations_min: f64,
    /// How many more calls of `decide` may return a move in this second.
    decisions_left: usize,
    /// The last `SAMPLED_SECONDS` seconds or fewer, latest first. An *idle* second, which has fewer
    /// than `operations_min` operations, empties this list.
    recent: VecDeque<Second>,
    /// The busy time in each of the last seconds that were not idle, latest first.
    history: VecDeque<u64>,
    /// For how many seconds of `history` the load must be lower before ranges are gathered.
    gather_delay: usize,
    /// The seconds since gathering began. `None` if it never did, or if the ranges have spread
    /// since.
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

    /// Called when this member stops leading. Discards the observed load, which will be outdated
    /// when the member leads again.
    pub fn forget(&mut self) {
        self.recent.clear();
        self.history.clear();
    }

    /// Adds the second that has just ended. The leader calls this once per second.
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
        // Use the lower of the last two seconds, because a single busy second may be only a burst,
        // or the backlog after a stall.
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

    /// How many cores to use when a member's cores are busy for `busy_us` per second in total. With
    /// the server's limits, a busy time just above 0.75 s gives 2 cores, 1 s (one saturated core)
    /// gives 3, and 3 s gives 64. The result never exceeds `self.cores`.
    ///
    /// The number grows much faster than the load, because a saturated core hides how much more
    /// work is waiting. Too many cores cost some CPU time, whereas too few cost throughput.
    fn cores_for(&self, busy_us: f64) -> usize {
        let ratio = busy_us / self.one_core_busy_us as f64;
        ((ratio * ratio * ratio).ceil() as usize).clamp(1, self.cores)
    }

    /// How many cores may keep keys: enough for the peak load of the last `gather_delay` seconds,
    /// with a margin. `None` until the load has been observed for that long.
    ///
    /// The busiest second may be an outlier, so the peak is the second-highest load, or the latest
    /// load if that is higher.
    fn cores_max(&self) -> Option<usize> {
        let mut loads: Vec<u64> = self.history.iter().take(self.gather_delay).copied().collect();
        if loads.len() < self.gather_delay {
            return None;
        }
        let latest = loads[0];
        loads.sort_by(|a, b| b.cmp(a));
        Some(self.cores_for(GATHER_MARGIN * latest.max(loads[1]) as f64))
    }

    /// The lanes that should hold the keys: as many as are in use now, but at most `max` and at
    /// least `min`. Lanes that are already in use are preferred. A single lane is chosen by `home`.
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

    /// The lane that should hold all keys at low load; see `HOME_SHARE`. If no core receives enough
    /// of the requests, it is lane 0, because new connections go to core 0.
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
