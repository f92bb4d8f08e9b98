//! Balancer tests with simulated load, one second at a time.

use cored_random::Random;

use super::search::RANGES_PER_LANE_MAX;
use super::*;
use crate::route::load::{Load, Sampler};

/// The real operations that a simulated one stands for, which keeps the tests fast.
const SCALE: u64 = 5;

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
    /// The operations a second up to which one core holds all keys.
    one_core_rate: u64,
    /// Each core's client connections, which all send equally many requests.
    connections: Vec<u64>,
    moves: usize,
    /// Operations of each lane in the last second.
    operations: Vec<u64>,
}

impl Node {
    fn new(cores: u16) -> Node {
        Node {
            map: RangeMap::default(),
            samplers: (0..32).map(|_| Sampler::default()).collect(),
            balancer: Balancer::new(32, cores, &Limits::SERVER),
            is_cluster: false,
            one_core_rate: 14_000,
            connections: vec![1; usize::from(cores)],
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
            let total: u64 = self.connections.iter().sum();
            let requests = self.connections.iter().map(|count| rate * count / total).collect();
            let busy_us = Limits::SERVER.one_core_busy_us * rate / self.one_core_rate;
            self.balancer.record(Second { keys: Distribution::new(loads), requests, busy_us });
            while let Some(Move { range, to }) = self.balancer.decide(&self.map, self.is_cluster) {
                assert!(self.map.source(&range, to).is_some(), "{range:?} to {to:?}");
                self.map = self.map.moved(&range, to);
                self.moves += 1;
            }
        }
        self.moves - before
    }

    fn lanes(&self) -> Vec<u16> {
        self.map.lanes().iter().map(|lane| lane.0).collect()
    }

    /// A lane's operations in the last second, relative to the average of the cores.
    fn load(&self, lane: usize) -> f64 {
        let total: u64 = self.operations.iter().sum();
        (self.operations[lane] * self.connections.len() as u64) as f64 / total as f64
    }

    fn assert_at_most(&self, most: f64) {
        assert!((0..32).all(|lane| self.load(lane) < most), "{:?}", self.operations);
    }
}

#[test]
fn a_high_load_spreads_over_one_lane_of_each_core_within_seconds() {
    for cores in [2, 4, 8, 16] {
        let (mut node, mut keys) = (Node::new(cores), uniform(0, 100_000));
        node.run(2, 50_000, &mut keys);
        assert_eq!(node.lanes(), Vec::from_iter(0..cores));
        node.run(4, 50_000, &mut keys);
        node.assert_at_most(1.2);
        let moves = node.run(20, 50_000, &mut keys);
        assert!(moves <= usize::from(cores) / 2, "{cores} cores: {moves} more moves");
        assert!(node.map.starts().len() <= 3 * usize::from(cores));
    }
}

#[test]
fn the_cores_in_use_follow_the_load() {
    let (mut node, mut keys) = (Node::new(16), uniform(0, 100_000));
    assert_eq!(node.run(12, 10_000, &mut keys), 0);
    assert_eq!(node.run(1, 100_000, &mut keys), 0, "one second is only a burst");
    assert_eq!(node.run(2, 10_000, &mut keys), 0);
    node.run(4, 17_000, &mut keys);
    assert_eq!(node.lanes(), [0, 1]);
    assert_eq!(node.run(12, 13_000, &mut keys), 0, "just below the threshold");
    node.run(6, 60_000, &mut keys);
    assert_eq!(node.lanes().len(), 16);

    assert_eq!(node.run(300, 0, &mut keys) + node.run(300, 50, &mut keys), 0, "idle");
    assert_eq!(node.run(6, 10_000, &mut keys), 0);
    node.run(2, 10_000, &mut keys);
    assert_eq!(node.map.starts(), RangeMap::default().starts());
    assert_eq!(node.run(20, 10_000, &mut keys), 0);
}

#[test]
fn the_load_is_the_time_that_operations_take_and_not_their_number() {
    let mut keys = uniform(0, 100_000);
    let mut cheap = Node { one_core_rate: 100_000, ..Node::new(4) };
    assert_eq!(cheap.run(6, 60_000, &mut keys), 0);
    let mut costly = Node { one_core_rate: 1000, ..Node::new(4) };
    costly.run(6, 2000, &mut keys);
    assert_eq!(costly.lanes(), [0, 1, 2, 3]);
}

#[test]
fn a_lower_but_still_high_load_keeps_some_cores() {
    let (mut node, mut keys) = (Node::new(16), uniform(0, 100_000));
    node.run(4, 60_000, &mut keys);
    node.run(14, 17_000, &mut keys);
    assert_eq!(node.lanes(), [0, 1, 2, 3]);
    node.assert_at_most(4.0 * 1.2);
    assert!(node.map.starts().len() <= 16);
    assert!(node.run(20, 17_000, &mut keys) <= 1);
}

#[test]
fn recurring_bursts_soon_cause_no_more_gathering() {
    let (mut node, mut keys) = (Node::new(4), uniform(0, 100_000));
    let mut gathers = || {
        node.run(3, 40_000, &mut keys);
        node.run(25, 1000, &mut keys);
        node.lanes().len() == 1
    };
    assert_eq!([(); 5].map(|()| gathers()), [true, true, false, false, false]);
}

#[test]
fn a_map_from_a_leader_with_more_cores_converges() {
    for (rate, lanes) in [(50_000, &[0, 1][..]), (1000, &[0])] {
        let (mut before, mut keys) = (Node::new(16), uniform(0, 100_000));
        before.run(3, 50_000, &mut keys);
        let mut node = Node { map: before.map, ..Node::new(2) };
        node.run(10, rate, &mut keys);
        assert_eq!(node.lanes(), lanes);
        node.assert_at_most(2.4 / lanes.len() as f64);
        assert_eq!(node.run(10, rate, &mut keys), 0);
    }
}

#[test]
fn cores_with_other_work_get_fewer_keys() {
    let mut node = Node { is_cluster: true, ..Node::new(16) };
    node.connections[5] = 4;
    node.run(8, 60_000, &mut uniform(0, 100_000));
    assert!(node.load(0) < 0.4 && node.load(5) < 0.2, "{:?}", node.operations);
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
fn under_low_load_the_keys_move_to_the_clients_core() {
    let (mut node, mut keys) = (Node::new(3), uniform(0, 1000));
    for (connections, lane, moves) in [
        ([1, 2, 0], 0, 0),
        ([0, 0, 1], 2, 1),
        ([1, 0, 2], 2, 0),
        ([1, 20, 0], 1, 1),
        ([1, 1, 1], 0, 1),
    ] {
        node.connections = connections.into();
        assert_eq!((node.run(HOME_SECONDS, 1500, &mut keys), node.lanes()), (moves, vec![lane]));
    }
}

#[test]
fn clients_that_take_turns_move_the_keys_once_a_minute() {
    let (mut node, mut keys) = (Node::new(3), uniform(0, 1000));
    for turn in 0..24 {
        node.connections = vec![0, turn % 2, 1 - turn % 2];
        node.run(5, 1500, &mut keys);
    }
    assert!(node.moves <= 2, "{} moves", node.moves);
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
