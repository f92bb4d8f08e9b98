//! Balancer tests with simulated load, one second at a time.

use cored_random::Random;

use super::*;

fn key(n: u64) -> Vec<u8> {
    format!("/registry/pods/{n:08}").into_bytes()
}

struct Node {
    map: RangeMap,
    samplers: Vec<Sampler>,
    balancer: Balancer,
    moves: usize,
    /// Operations of each lane in the last second.
    operations: Vec<u64>,
}

impl Node {
    fn new(lanes: u16) -> Node {
        Node {
            map: RangeMap::default(),
            samplers: (0..lanes).map(|_| Sampler::default()).collect(),
            balancer: Balancer::new(lanes, lanes),
            moves: 0,
            operations: Vec::new(),
        }
    }

    /// Runs one second of `operations` on keys from `next`, then makes up to two moves.
    fn second(&mut self, operations: u64, next: &mut dyn FnMut() -> Vec<u8>) {
        for _ in 0..operations {
            let key = next();
            self.samplers[usize::from(self.map.lane_of(&key).0)].record(&key);
        }
        self.operations.clear();
        for (lane, sampler) in (0..).map(LaneId).zip(&mut self.samplers) {
            let load = sampler.load(lane);
            self.operations.push(load.operations);
            self.balancer.report(load);
        }
        for _ in 0..2 {
            if let Some(Move { range, to }) = self.balancer.decide(&self.map) {
                let from = self.map.sole_owner(&range).expect("a moved range has one owner");
                assert_ne!(from, to);
                self.map = self.map.moved(&range, to);
                self.moves += 1;
            }
        }
    }

    /// The highest and the lowest load of a lane in the last second, relative to the average.
    fn extremes(&self) -> (f64, f64) {
        let average = self.operations.iter().sum::<u64>() as f64 / self.operations.len() as f64;
        let part = |n: Option<&u64>| *n.expect("lanes") as f64 / average;
        (part(self.operations.iter().max()), part(self.operations.iter().min()))
    }
}

#[test]
fn a_load_under_one_prefix_keeps_all_lanes_busy_within_ten_seconds() {
    for lanes in [2, 4, 8, 16] {
        let mut random = Random::new(1);
        let mut node = Node::new(lanes);
        for _ in 0..10 {
            node.second(20_000, &mut || key(random.below(100_000)));
        }
        let (most, least) = node.extremes();
        assert!(most < 1.4 && least > 0.5, "{lanes} lanes: {:?}", node.operations);

        let moves = node.moves;
        for _ in 0..60 {
            node.second(20_000, &mut || key(random.below(100_000)));
        }
        assert!(node.moves <= moves + 2, "{lanes} lanes: {moves}, then {}", node.moves);
        assert!(node.map.starts().len() <= 3 * usize::from(lanes));
    }
}

#[test]
fn a_skewed_load_is_spread_as_evenly_as_possible() {
    let mut random = Random::new(2);
    // Zipf-like: the weight of rank r falls with 1/r, ranks scattered over the keys.
    let mut zipf = move || {
        let unit = random.below(1 << 30) as f64 / (1 << 30) as f64;
        let rank = (100_000_f64.powf(unit) as u64).min(99_999);
        key(rank.wrapping_mul(7_919) % 100_000)
    };
    let mut node = Node::new(4);
    (0..10).for_each(|_| node.second(20_000, &mut zipf));
    let (most, least) = node.extremes();
    assert!(most < 1.4 && least > 0.5, "{:?}", node.operations);
    let moves = node.moves;
    (0..60).for_each(|_| node.second(20_000, &mut zipf));
    assert!(node.moves <= moves + 2, "{moves}, then {}", node.moves);
}

#[test]
fn a_cycle_through_few_keys_is_spread() {
    let mut at = 0;
    let mut cycle = move || {
        at = (at + 1) % 10_000;
        key(at)
    };
    let mut node = Node::new(4);
    (0..10).for_each(|_| node.second(20_000, &mut cycle));
    let (most, least) = node.extremes();
    assert!(most < 1.3 && least > 0.6, "{:?}", node.operations);
}

#[test]
fn ascending_inserts_cause_few_moves() {
    let mut at = 0;
    let mut node = Node::new(4);
    for _ in 0..120 {
        node.second(20_000, &mut || {
            at += 1;
            key(at)
        });
    }
    assert!(node.moves <= 8, "{} moves in two minutes", node.moves);
}

#[test]
fn a_single_hot_key_stays_where_it_is() {
    let mut node = Node::new(4);
    (0..60).for_each(|_| node.second(20_000, &mut || key(7)));
    assert!(node.moves <= 1, "{} moves", node.moves);

    // All other ranges move away, and then no more moves follow.
    let mut random = Random::new(3);
    let mut node = Node::new(2);
    let mut mixed = || if random.below(10) < 6 { key(5_000) } else { key(random.below(10_000)) };
    (0..10).for_each(|_| node.second(20_000, &mut mixed));
    let (most, _) = node.extremes();
    assert!(most < 1.45, "{:?}", node.operations);
    let moves = node.moves;
    (0..60).for_each(|_| node.second(20_000, &mut mixed));
    assert!(node.moves <= moves + 1, "{moves}, then {}", node.moves);
}

#[test]
fn an_idle_store_never_moves() {
    let mut random = Random::new(4);
    let mut node = Node::new(4);
    (0..60).for_each(|_| node.second(150, &mut || key(random.below(1000))));
    (0..60).for_each(|_| node.second(0, &mut || key(0)));
    assert_eq!(node.moves, 0);
}

#[test]
fn under_low_load_ranges_move_to_the_clients_core() {
    let mut node = Node::new(2);
    let mut random = Random::new(5);
    for _ in 0..12 {
        node.second(60_000, &mut || key(random.below(1000)));
    }
    let share = |node: &Node| {
        let operations = &node.operations;
        operations[1] as f64 / operations.iter().sum::<u64>() as f64
    };
    assert!((0.3..0.7).contains(&share(&node)), "{:?}", node.operations);
    // Clients on both cores: nothing moves.
    let moves = node.moves;
    for _ in 0..12 {
        node.balancer.record_requests(CoreId(0), 1000);
        node.balancer.record_requests(CoreId(1), 500);
        node.second(1500, &mut || key(random.below(1000)));
    }
    assert_eq!(node.moves, moves);
    // Clients on one core only: the ranges move there, then stay.
    for home in [1, 0] {
        for _ in 0..12 {
            node.balancer.record_requests(CoreId(home), 1500);
            node.balancer.record_requests(CoreId(1 - home), 0);
            node.second(1500, &mut || key(random.below(1000)));
        }
        let at_one = if home == 1 { share(&node) } else { 1.0 - share(&node) };
        assert!(at_one > 0.98, "on core {home}: {:?}", node.operations);
        let moves = node.moves;
        for _ in 0..20 {
            node.balancer.record_requests(CoreId(home), 1500);
            node.balancer.record_requests(CoreId(1 - home), 3);
            node.second(1500, &mut || key(random.below(1000)));
        }
        assert_eq!(node.moves, moves, "no further moves");
    }
    // Under high load the ranges spread again, whichever core has the clients.
    for _ in 0..12 {
        node.balancer.record_requests(CoreId(0), 60_000);
        node.balancer.record_requests(CoreId(1), 0);
        node.second(60_000, &mut || key(random.below(1000)));
    }
    assert!((0.3..0.7).contains(&share(&node)), "{:?}", node.operations);
}

#[test]
fn a_shifting_load_is_rebalanced() {
    let mut random = Random::new(5);
    let mut node = Node::new(4);
    (0..15).for_each(|_| node.second(20_000, &mut || key(random.below(1000))));
    (0..25).for_each(|_| node.second(20_000, &mut || key(50_000 + random.below(1000))));
    let (most, least) = node.extremes();
    assert!(most < 1.4 && least > 0.5, "{:?}", node.operations);
}

#[test]
fn a_map_of_many_ranges_is_not_split_further() {
    let mut random = Random::new(6);
    let mut node = Node::new(2);
    for n in 0..2 * RANGES_PER_LANE_MAX as u64 {
        let range = KeyRange { start: key(2 * n + 1), end: Some(key(2 * n + 2)) };
        node.map = node.map.moved(&range, LaneId(1));
    }
    let before = node.map.starts().len();
    // All load on ranges of lane 0.
    (0..30).for_each(|_| node.second(20_000, &mut || key(2 * random.below(50))));
    let (most, _) = node.extremes();
    assert!(most < 1.3 && node.map.starts().len() <= before, "{:?}", node.operations);
}

#[test]
fn sampling_is_even_bounded_and_deterministic() {
    let run = || {
        let mut sampler = Sampler::default();
        // 64 keys round-robin: sampling every 64th operation would see only one of them.
        (0..1_000_000_u64).for_each(|n| sampler.record(&key(n % 64)));
        sampler.load(LaneId(0))
    };
    let load = run();
    assert_eq!(load, run());
    assert_eq!(load.operations, 1_000_000);
    assert!((SAMPLES_MAX / 2..=SAMPLES_MAX).contains(&load.keys.len()));
    let distinct: std::collections::BTreeSet<_> = load.keys.iter().collect();
    assert!(distinct.len() > 32, "{} of 64 keys", distinct.len());

    let mut sampler = Sampler::default();
    sampler.record(&[b'k'; 100_000]);
    assert_eq!(sampler.load(LaneId(0)).keys[0].len(), SAMPLE_BYTES_MAX);
    assert_eq!(sampler.load(LaneId(0)), LaneLoad::default(), "a report resets the sampler");
}
