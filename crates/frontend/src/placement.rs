//! Decides which core serves a connection.
//!
//! At low load one core has all keys, its *home*. A request that arrives there wakes no other core,
//! so the connections go there too. Once the keys have spread, or the member is busy, the
//! connections are divided between all cores, so that with their engines all have as much to do.
//!
//! An HTTP/2 connection moves between two calls, with its watch and keep-alive streams, and its
//! client does not notice. Placing connections apart from the start would need no moves, but doubles
//! what a read or a keep-alive costs at low load. HTTP/1.1 connections cannot move once they have
//! been served, so they are divided from the start.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How often an active connection reports its load, and may move.
pub(super) const PERIOD: Duration = Duration::from_millis(500);

/// The connections of three Kubernetes API servers fit. More are divided from the start, because
/// each core has its own limits on watchers and memory.
const HOME_CONNECTIONS_MAX: usize = 256;

/// An HTTP/1.1 connection stays on its core if that has at most this many.
const HTTP1_CONNECTIONS_MAX: usize = 3;

/// The connections use all cores when they and the engine take the first share of one core's time,
/// until they take less than the second.
const BUSY_SHARE: f64 = 0.5;
const QUIET_SHARE: f64 = 0.2;

#[derive(Debug)]
pub(super) struct Placement {
    /// Each core's open connections, including those on their way to it.
    pub(super) open: Vec<Arc<AtomicUsize>>,
    /// The core that has all keys. Any other number means that they are spread.
    keys: Arc<AtomicUsize>,
    loads: Mutex<CoreLoads>,
}

/// The time that each core's connections and its engine have reported.
#[derive(Debug)]
struct CoreLoads {
    period_began: Instant,
    current: Vec<Duration>,
    /// The last whole period, as if the connections that have moved since had done so before.
    previous: Vec<Duration>,
    is_busy: bool,
}

impl Placement {
    pub(super) fn new(cores: usize, keys: Arc<AtomicUsize>) -> Placement {
        let loads = CoreLoads {
            period_began: Instant::now(),
            current: vec![Duration::ZERO; cores],
            previous: vec![Duration::ZERO; cores],
            is_busy: false,
        };
        Placement { open: (0..cores).map(|_| Arc::default()).collect(), keys, loads: loads.into() }
    }

    /// The core for a new connection.
    pub(super) fn for_new(&self, now: Instant) -> usize {
        let home = self.home(&self.loads(now));
        home.filter(|home| self.has_room(*home)).unwrap_or_else(|| self.with_fewest())
    }

    /// Where a connection of `core` should move when it turns out to use HTTP/1.1.
    pub(super) fn for_http1(&self, core: usize) -> Option<usize> {
        let fewest = self.with_fewest();
        let is_crowded = self.open(core) > HTTP1_CONNECTIONS_MAX.max(self.open(fewest) + 1);
        if is_crowded { Some(fewest) } else { None }
    }

    /// Records that a connection of `core` has taken `load` since its last report. Returns the core
    /// to which it should move, if it `can_move`.
    pub(super) fn report(
        &self,
        core: usize,
        load: Duration,
        can_move: bool,
        now: Instant,
    ) -> Option<usize> {
        let mut loads = self.loads(now);
        let target = match self.home(&loads) {
            _ if !can_move => core,
            Some(home) if self.has_room(home) => home,
            Some(_) => core,
            None => loads.relieve(core, load),
        };
        loads.current[target] += load;
        (target != core).then_some(target)
    }

    /// Records work that stays on `core`, which then gets fewer connections.
    pub(super) fn report_engine(&self, core: usize, load: Duration, now: Instant) {
        self.loads(now).current[core] += load;
    }

    /// The core on which all connections should be, if there is one.
    fn home(&self, loads: &CoreLoads) -> Option<usize> {
        let home = self.keys.load(Relaxed);
        if home >= self.open.len() || loads.is_busy {
            return None;
        }
        Some(home)
    }

    fn open(&self, core: usize) -> usize {
        self.open[core].load(Relaxed)
    }

    fn has_room(&self, home: usize) -> bool {
        self.open(home) < HOME_CONNECTIONS_MAX
    }

    /// Counts, not loads: clients often open all their connections before their load starts.
    fn with_fewest(&self) -> usize {
        (0..self.open.len()).min_by_key(|core| self.open(*core)).expect("there is a core")
    }

    fn loads(&self, now: Instant) -> MutexGuard<'_, CoreLoads> {
        let mut guard = self.loads.lock().expect("never poisoned");
        let loads = &mut *guard;
        let elapsed = now - loads.period_began;
        if elapsed >= PERIOD {
            std::mem::swap(&mut loads.current, &mut loads.previous);
            loads.current.fill(Duration::ZERO);
            loads.period_began = now;
            let share = loads.previous.iter().sum::<Duration>().div_duration_f64(elapsed);
            loads.is_busy = share >= if loads.is_busy { QUIET_SHARE } else { BUSY_SHARE };
        }
        guard
    }
}

impl CoreLoads {
    /// Moves `load` to the least loaded core, unless that would then have nearly as much as `core`
    /// has now. Returns where the load is.
    fn relieve(&mut self, core: usize, load: Duration) -> usize {
        let loads = &mut self.previous;
        let least = (0..loads.len()).min_by_key(|core| loads[*core]).expect("there is a core");
        if load.is_zero() || (loads[least] + load) * 5 / 4 >= loads[core] {
            return core;
        }
        loads[core] -= load;
        loads[least] += load;
        least
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPREAD: usize = usize::MAX;

    /// Lets connections with these loads report for some periods. Returns each core's load, in
    /// milliseconds per period, and the number of moves.
    fn settle(placement: &Placement, connections: &mut [(usize, u64)]) -> ([u64; 3], usize) {
        let (mut now, mut moves) = (placement.loads.lock().expect("intact").period_began, 0);
        for _ in 0..10 {
            now += PERIOD;
            for (core, load_ms) in connections.iter_mut() {
                let target = placement.report(*core, Duration::from_millis(*load_ms), true, now);
                moves += usize::from(target.is_some());
                *core = target.unwrap_or(*core);
            }
        }
        let of = |core| connections.iter().filter(|it| it.0 == core).map(|it| it.1).sum();
        ([0, 1, 2].map(of), moves)
    }

    #[test]
    fn connections_follow_the_keys() {
        let placement = Placement::new(3, Arc::new(0.into()));
        let mut connections = [(0, 1); 12];
        assert_eq!(settle(&placement, &mut connections), ([12, 0, 0], 0));
        placement.keys.store(SPREAD, Relaxed);
        assert_eq!(settle(&placement, &mut connections), ([5, 4, 3], 7));
        assert_eq!(settle(&placement, &mut connections).1, 0, "they stay");
        placement.keys.store(1, Relaxed);
        assert_eq!(settle(&placement, &mut connections).0, [0, 12, 0]);
    }

    #[test]
    fn busy_connections_spread_although_one_core_has_the_keys() {
        let placement = Placement::new(3, Arc::new(0.into()));
        let mut connections = [(0, 100), (0, 100), (0, 100), (0, 0), (0, 0)];
        assert_eq!(settle(&placement, &mut connections), ([100; 3], 2));
        connections.iter_mut().for_each(|(_, load_ms)| *load_ms /= 100);
        assert_eq!(settle(&placement, &mut connections), ([3, 0, 0], 2));
    }

    #[test]
    fn connections_leave_a_core_whose_engine_is_busy() {
        let placement = Placement::new(2, Arc::new(SPREAD.into()));
        let began = placement.loads.lock().expect("intact").period_began;
        let load = Duration::from_millis(20);
        for core in [0, 1] {
            assert_eq!(placement.report(core, load, false, began), None);
        }
        placement.report_engine(0, 10 * load, began);
        let targets = [0, 1].map(|core| placement.report(core, load, true, began + PERIOD));
        assert_eq!(targets, [Some(1), None]);
    }

    #[test]
    fn a_single_connection_stays() {
        let placement = Placement::new(3, Arc::new(SPREAD.into()));
        assert_eq!(settle(&placement, &mut [(2, 500)]), ([0, 0, 500], 0));
    }

    #[test]
    fn the_home_takes_neither_all_connections_nor_many_of_http1() {
        let placement = Placement::new(3, Arc::new(1.into()));
        for (open, new, http1) in
            [(3, 1, None), (4, 1, Some(0)), (HOME_CONNECTIONS_MAX, 0, Some(0))]
        {
            placement.open[1].store(open, Relaxed);
            assert_eq!((placement.for_new(Instant::now()), placement.for_http1(1)), (new, http1));
        }
    }
}
