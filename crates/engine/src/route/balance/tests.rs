//! Balancer tests with simulated load, one second at a time.

use cored_random::Random;

use super::demand::{CoreTime, CpuHistory, CpuTime, GATHER_SECONDS};
use super::search::RANGES_PER_LANE_MAX;
use super::*;
use crate::route::load::{Load, Sampler};

/// The real operations that a simulated one stands for, which keeps the tests fast.
const SCALE: u64 = 5;

const GATHERED: u64 = GATHER_SECONDS as u64;

/// How much more CPU time an operation takes when the keys are on several cores.
const SPREAD_COST: f64 = 1.5;

fn key(n: u64) -> Vec<u8> {
    format!("/registry/pods/{n:08}").into_bytes()
}

fn uniform(first: u64, count: u64) -> impl FnMut() -> Vec<u8> {
    let mut random = Random::new(first + count);
    move || key(first + random.below(count))
}

struct Node {
    map: RangeMap,
    samplers: Vec<Sampler>,
    balancer: Balancer,
    is_cluster: bool,
    /// The operations a second that take all of one CPU, if one core holds all keys.
    one_core_rate: u64,
    cores: usize,
    /// The CPUs that other processes leave.
    cpus: f64,
    moves: usize,
    /// Operations of each lane in the last second.
    operations: Vec<u64>,
}

impl Node {
    fn new(cores: u16) -> Node {
        Node::with_shards_min(cores, 1)
    }

    fn with_shards_min(cores: u16, shards_min: u16) -> Node {
        Node {
            map: RangeMap::default(),
            samplers: (0..32).map(|_| Sampler::default()).collect(),
            balancer: Balancer::new(32, cores, &Limits { shards_min, ..Limits::SERVER }),
            is_cluster: false,
            one_core_rate: 10_000,
            cores: cores.into(),
            cpus: cores.into(),
            moves: 0,
            operations: Vec::new(),
        }
    }

    /// Runs `rate` operations a second on keys from `next`. Returns the number of moves.
    fn run(&mut self, seconds: u64, rate: u64, next: &mut dyn FnMut() -> Vec<u8>) -> usize {
        let before = self.moves;
        for _ in 0..seconds {
            self.operations = vec![0; self.samplers.len()];
            for _ in 0..rate / SCALE {
                let key = next();
                let lane = usize::from(self.map.lane_of(&key).0);
                self.samplers[lane].record(&key);
                self.operations[lane] += 1;
            }
            let loads = self.samplers.iter_mut().filter_map(|it| it.take(self.map.starts().len()));
            let loads = loads.map(|load| Load { operations: load.operations * SCALE, ..load });
            let keys = Distribution::new(loads);
            self.balancer.record(Second { keys, demand_us: self.demand_us() });
            while let Some(Move { range, to }) = self.balancer.decide(&self.map, self.is_cluster) {
                assert!(self.map.source(&range, to).is_some(), "{range:?} to {to:?}");
                self.map = self.map.moved(&range, to);
                self.moves += 1;
            }
        }
        self.moves - before
    }

    fn demand_us(&self) -> u64 {
        let lanes = self.lanes().len() as f64;
        let cost = if lanes > 1.0 { SPREAD_COST } else { 1.0 };
        let busy_us = |operations: &u64| {
            let wanted = cost * (operations * SCALE) as f64 / self.one_core_rate as f64;
            (1e6 * wanted.min(1.0).min(self.cpus / lanes)) as u64
        };
        let in_turns = |busy_us| CoreTime { busy_us, turns_us: busy_us };
        let times: Vec<_> = self.operations.iter().map(busy_us).map(in_turns).collect();
        let mut cpus = CpuHistory::default();
        cpus.record(CpuTime { available_us: (1e6 * self.cpus) as u64, background_us: 0 });
        cpus.lanes_demand_us(&times)
    }

    fn lanes(&self) -> Vec<u16> {
        self.map.lanes().iter().map(|lane| lane.0).collect()
    }

    /// A lane's operations in the last second, relative to the average of the cores.
    fn load(&self, lane: usize) -> f64 {
        let total: u64 = self.operations.iter().sum();
        (self.operations[lane] * self.cores as u64) as f64 / total as f64
    }

    fn assert_at_most(&self, most: f64) {
        assert!((0..32).all(|lane| self.load(lane) < most), "{:?}", self.operations);
    }
}

#[test]
fn a_saturating_load_spreads_over_all_cores_within_seconds_and_then_causes_no_moves() {
    for cores in [2, 4, 8, 16] {
        let (mut node, mut keys) = (Node::new(cores), uniform(0, 100_000));
        node.one_core_rate = 1000;
        let moves = node.run(12, 50_000, &mut keys);
        assert!(moves <= 2 * usize::from(cores - 1), "{cores} cores: {moves} moves");
        assert_eq!(node.lanes(), Vec::from_iter(0..cores));
        node.assert_at_most(1.3);
        assert_eq!(node.run(2 * GATHERED, 50_000, &mut keys), 0, "{cores} cores");
    }
}

#[test]
fn keys_spread_only_to_cpus_that_are_free() {
    for (cpus, lanes) in [(0.7, 1), (1.0, 1), (1.6, 1), (1.8, 2), (2.5, 2), (4.0, 4)] {
        let mut node = Node { cpus, ..Node::new(4) };
        node.run(10, 30_000, &mut uniform(0, 100_000));
        assert_eq!(node.lanes().len(), lanes, "{cpus} CPUs");
    }
}

#[test]
fn no_steady_load_moves_keys_back_and_forth() {
    for rate in (1000..16_000).step_by(500) {
        let (mut node, mut keys) = (Node::new(4), uniform(0, 100_000));
        let moves = node.run(10, rate, &mut keys);
        assert_eq!(moves == 0, rate < 7500, "{rate} per second");
        // A client that is served faster takes more CPU time, so that no CPU counts as free.
        if moves > 0 {
            node.cpus = node.lanes().len() as f64 - 0.4;
        }
        assert_eq!(node.run(3 * GATHERED, rate, &mut keys), 0, "{rate} per second");
    }
}

#[test]
fn a_load_that_varies_around_the_threshold_moves_keys_once() {
    let (mut node, mut keys) = (Node::new(4), uniform(0, 100_000));
    for rate in [8000, 5000, 8000, 5000] {
        node.run(2 * GATHERED, rate, &mut keys);
    }
    assert_eq!(node.moves, 1);
}

#[test]
fn the_cores_in_use_follow_the_load() {
    let (mut node, mut keys) = (Node::new(16), uniform(0, 100_000));
    assert_eq!(node.run(12, 7000, &mut keys), 0);
    assert_eq!(node.run(1, 100_000, &mut keys), 0, "one second is only a burst");
    assert_eq!(node.run(2, 7000, &mut keys), 0);
    node.run(4, 9000, &mut keys);
    assert_eq!(node.lanes(), [0, 1]);
    node.run(12, 100_000, &mut keys);
    assert_eq!(node.lanes().len(), 16);

    node.run(GATHERED - 1, 13_000, &mut keys);
    assert_eq!(node.lanes().len(), 16);
    node.run(4, 13_000, &mut keys);
    assert_eq!(node.lanes(), [0, 1, 2, 3]);
    node.assert_at_most(4.0 * 1.25);

    assert_eq!(node.run(300, 0, &mut keys) + node.run(300, 50, &mut keys), 0, "idle");
    node.run(2, 2000, &mut keys);
    assert_eq!(node.map.starts(), RangeMap::default().starts());
}

#[test]
fn a_burst_that_recurs_after_idle_time_finds_the_keys_spread() {
    let (mut node, mut keys) = (Node::new(2), uniform(0, 100_000));
    for _ in 0..3 {
        node.run(5, 20_000, &mut keys);
        node.run(2 * GATHERED, 0, &mut keys);
    }
    assert_eq!(node.moves, 1);
}

#[test]
fn a_map_from_a_leader_with_more_cores_converges() {
    for (rate, lanes) in [(50_000, &[0, 1][..]), (1000, &[0])] {
        let (mut before, mut keys) = (Node::new(16), uniform(0, 100_000));
        before.run(10, 50_000, &mut keys);
        let mut node = Node { map: before.map, ..Node::new(2) };
        node.run(GATHERED + 2, rate, &mut keys);
        assert_eq!(node.lanes(), lanes);
        node.assert_at_most(2.4 / lanes.len() as f64);
        assert_eq!(node.run(10, rate, &mut keys), 0);
    }
}

#[test]
fn the_minimum_of_shards_holds_under_any_load_and_up_to_the_cores() {
    for (shards_min, lanes) in [(3, 3), (16, 16), (20, 16)] {
        let mut node = Node::with_shards_min(16, shards_min);
        node.is_cluster = true;
        assert_eq!(node.run(5, 50, &mut || key(7)), 0, "one key cannot be divided");
        let mut keys = uniform(0, 100_000);
        assert_eq!(node.run(1, 500, &mut keys), lanes - 1);
        for rate in [0, 500, 3000] {
            node.run(10, rate, &mut keys);
            assert_eq!(node.lanes().len(), lanes);
        }
        node.run(2 * GATHERED, 3000, &mut uniform(50_000, 100));
        assert_eq!(node.lanes().len(), lanes);
    }
}

#[test]
fn a_light_load_is_evened_out_but_its_noise_moves_nothing() {
    let (mut node, mut keys) = (Node::with_shards_min(4, 4), uniform(1000, 100_000));
    node.run(1, 50, &mut uniform(0, 10));
    node.run(10, 3000, &mut keys);
    node.assert_at_most(1.4);
    // `SCALE` would multiply the noise, so these samples stand for one operation each.
    for _ in 0..300 {
        let load = Load { operations: 200, keys: (0..200).map(|_| keys().into()).collect() };
        node.balancer.record(Second { keys: Distribution::new([load]), demand_us: 0 });
        assert_eq!(node.balancer.decide(&node.map, false), None);
    }
}

#[test]
fn the_coordinator_of_a_cluster_gets_fewer_keys() {
    let mut node = Node { is_cluster: true, one_core_rate: 1000, ..Node::new(16) };
    node.run(14, 60_000, &mut uniform(0, 100_000));
    assert!(node.load(0) < 0.4, "{:?}", node.operations);
    node.assert_at_most(1.35);
}

#[test]
fn a_skewed_load_is_spread_as_evenly_as_possible() {
    let mut random = Random::new(2);
    // Zipf-like: the weight of rank r falls with 1/r, ranks scattered over the keys.
    let mut zipf = move || {
        let unit = random.below(1 << 30) as f64 / f64::from(1 << 30);
        let rank = (100_000_f64.powf(unit) as u64).min(99_999);
        key(rank.wrapping_mul(7_919) % 100_000)
    };
    let mut node = Node::new(4);
    node.run(6, 30_000, &mut zipf);
    node.assert_at_most(1.2);
    assert!(node.run(30, 30_000, &mut zipf) <= 2);
}

#[test]
fn a_cycle_through_few_keys_is_spread() {
    let mut keys = (0..2000).cycle();
    let mut node = Node::new(4);
    node.run(6, 30_000, &mut || key(keys.next().expect("endless")));
    node.assert_at_most(1.2);
}

#[test]
fn ascending_inserts_cause_few_moves() {
    let mut keys = 0..;
    let moves = Node::new(4).run(60, 30_000, &mut || key(keys.next().expect("endless")));
    assert!(moves <= 4, "{moves} moves in a minute");
}

#[test]
fn a_single_hot_key_stays_where_it_is() {
    assert_eq!(Node::new(4).run(20, 30_000, &mut || key(7)), 0);

    // All other ranges move away, and then no more moves follow.
    let mut random = Random::new(3);
    let mut node = Node::new(2);
    let mut mixed = || if random.below(10) < 6 { key(5_000) } else { key(random.below(10_000)) };
    node.run(6, 30_000, &mut mixed);
    node.assert_at_most(1.3);
    assert!(node.run(30, 30_000, &mut mixed) <= 1);
}

#[test]
fn a_shifting_load_is_rebalanced_and_the_map_stays_small() {
    let mut node = Node::new(4);
    for step in 0..12 {
        node.run(6, 30_000, &mut uniform(step * 7 % 12 * 1000, 1000));
        node.assert_at_most(1.25);
        assert!(node.map.starts().len() <= 16, "{:?}", node.map);
    }
}

#[test]
fn a_map_of_many_ranges_is_not_split_further() {
    let mut node = Node::new(2);
    for n in 0..2 * RANGES_PER_LANE_MAX as u64 {
        let range = KeyRange { start: key(2 * n + 1), end: Some(key(2 * n + 2)) };
        node.map = node.map.moved(&range, LaneId(1));
    }
    let before = node.map.starts().len();
    // All load on ranges of lane 0.
    let mut random = Random::new(6);
    node.run(15, 30_000, &mut || key(2 * random.below(50)));
    node.assert_at_most(1.2);
    assert!(node.map.starts().len() < before);
}
