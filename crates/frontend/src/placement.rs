//! Decides which core serves a connection.
//!
//! The engine decides the number of *cores in use*, counted from core 0. At low load that is one
//! core, which has all keys, so that a request wakes no other. The connections are divided between
//! the cores in use, so that with their engines all have as much to do.
//!
//! An HTTP/2 connection moves between two calls, with its watch and keep-alive streams, and its
//! client does not notice. Placing connections apart from the start would need no moves, but doubles
//! what a read or a keep-alive costs at low load. HTTP/1.1 connections cannot move once they have
//! been served, so they are divided from the start.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

/// How often an active connection reports its load, and may move.
pub(super) const PERIOD: Duration = Duration::from_millis(500);

/// With more connections per core in use, all cores serve them, because each core has its own limits
/// on watchers and memory. The connections of three Kubernetes API servers fit on one core.
const CONNECTIONS_PER_CORE_MAX: usize = 256;

/// An HTTP/1.1 connection stays on its core if that has at most this many.
const HTTP1_CONNECTIONS_MAX: usize = 3;

#[derive(Debug)]
pub(super) struct Placement {
    /// Each core's open connections, including those on their way to it.
    pub(super) open: Vec<Arc<AtomicUsize>>,
    /// The number of cores in use, from 1 to all.
    in_use: Arc<AtomicUsize>,
    loads: Mutex<CoreLoads>,
}

/// The time that each core's connections and its engine have reported.
#[derive(Debug)]
struct CoreLoads {
    period_began: Instant,
    current: Vec<Duration>,
    /// The last whole period, as if the connections that have moved since had done so before.
    previous: Vec<Duration>,
}

impl Placement {
    pub(super) fn new(cores: usize, in_use: Arc<AtomicUsize>) -> Placement {
        let loads = CoreLoads {
            period_began: Instant::now(),
            current: vec![Duration::ZERO; cores],
            previous: vec![Duration::ZERO; cores],
        };
        Placement {
            open: (0..cores).map(|_| Arc::default()).collect(),
            in_use,
            loads: loads.into(),
        }
    }

    /// The core for a new connection.
    pub(super) fn for_new(&self) -> usize {
        self.with_fewest(self.serving_cores())
    }

    /// Where a connection of `core` should move when it turns out to use HTTP/1.1.
    pub(super) fn for_http1(&self, core: usize) -> Option<usize> {
        let fewest = self.with_fewest(self.open.len());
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
        let cores = self.serving_cores();
        // If only their number has divided the connections, their load is not worth a move.
        let is_worthwhile = cores == 1 || self.in_use.load(Relaxed) > 1;
        let mut loads = self.loads(now);
        let target =
            if can_move && is_worthwhile { loads.relieve(core, load, cores) } else { core };
        loads.current[target] += load;
        (target != core).then_some(target)
    }

    /// Records work that stays on `core`, which then gets fewer connections.
    pub(super) fn report_engine(&self, core: usize, load: Duration, now: Instant) {
        self.loads(now).current[core] += load;
    }

    /// The number of cores that should serve connections.
    fn serving_cores(&self) -> usize {
        let in_use = self.in_use.load(Relaxed);
        let open: usize = (0..self.open.len()).map(|core| self.open(core)).sum();
        if open < in_use * CONNECTIONS_PER_CORE_MAX { in_use } else { self.open.len() }
    }

    fn open(&self, core: usize) -> usize {
        self.open[core].load(Relaxed)
    }

    /// Counts, not loads: clients often open all their connections before their load starts.
    fn with_fewest(&self, cores: usize) -> usize {
        (0..cores).min_by_key(|core| self.open(*core)).expect("there is a core")
    }

    fn loads(&self, now: Instant) -> MutexGuard<'_, CoreLoads> {
        let mut guard = self.loads.lock();
        let loads = &mut *guard;
        if now - loads.period_began >= PERIOD {
            std::mem::swap(&mut loads.current, &mut loads.previous);
            loads.current.fill(Duration::ZERO);
            loads.period_began = now;
        }
        guard
    }
}

impl CoreLoads {
    /// Moves `load` to the least loaded of the first `cores` cores. It stays on one of those if the
    /// other would then have nearly as much as `core` has now. Returns where the load is.
    fn relieve(&mut self, core: usize, load: Duration, cores: usize) -> usize {
        let loads = &mut self.previous;
        let least = (0..cores).min_by_key(|core| loads[*core]).expect("there is a core");
        if core < cores && (load.is_zero() || (loads[least] + load) * 5 / 4 >= loads[core]) {
            return core;
        }
        loads[core] = loads[core].saturating_sub(load);
        loads[least] += load;
        least
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets connections with these loads report for some periods. Returns each core's load, in
    /// milliseconds per period, and the number of moves.
    fn settle(placement: &Placement, connections: &mut [(usize, u64)]) -> ([u64; 3], usize) {
        let (mut now, mut moves) = (placement.loads.lock().period_began, 0);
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
    fn connections_are_divided_between_the_cores_in_use() {
        let placement = Placement::new(3, Arc::new(1.into()));
        let mut connections = [(0, 1); 12];
        assert_eq!(settle(&placement, &mut connections), ([12, 0, 0], 0));
        placement.in_use.store(3, Relaxed);
        assert_eq!(settle(&placement, &mut connections), ([5, 4, 3], 7));
        assert_eq!(settle(&placement, &mut connections).1, 0, "they stay");
        placement.in_use.store(2, Relaxed);
        assert_eq!(settle(&placement, &mut connections), ([6, 6, 0], 3));
        placement.in_use.store(1, Relaxed);
        assert_eq!(settle(&placement, &mut connections), ([12, 0, 0], 6));
    }

    #[test]
    fn busy_connections_stay_while_one_core_is_in_use() {
        let placement = Placement::new(3, Arc::new(1.into()));
        assert_eq!(settle(&placement, &mut [(0, 100); 5]), ([500, 0, 0], 0));
    }

    #[test]
    fn connections_leave_a_core_whose_engine_is_busy() {
        let placement = Placement::new(2, Arc::new(2.into()));
        let began = placement.loads.lock().period_began;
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
        let placement = Placement::new(3, Arc::new(3.into()));
        assert_eq!(settle(&placement, &mut [(2, 500)]), ([0, 0, 500], 0));
    }

    #[test]
    fn one_core_takes_neither_all_connections_nor_many_of_http1() {
        let placement = Placement::new(3, Arc::new(1.into()));
        for (open, new, http1) in
            [(3, 0, None), (4, 0, Some(1)), (CONNECTIONS_PER_CORE_MAX, 1, Some(1))]
        {
            placement.open[0].store(open, Relaxed);
            assert_eq!((placement.for_new(), placement.for_http1(0)), (new, http1));
        }
    }
}
