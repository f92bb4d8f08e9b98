//! Checks that range moves start no checkpoint, and that the layers which they seal stay few.

use super::*;

const LAYERS_MAX: usize = Limits::SERVER.sealed_layers;

fn start(members: usize, cores: u16) -> Bench {
    let mut bench = Bench::start(members, cores, Limits { shards_min: cores, ..Limits::SERVER });
    fill(&mut bench);
    bench
}

/// For three seconds, reads a sixteenth of the keys, and writes a few keys everywhere.
fn read_part(bench: &mut Bench, part: u64) {
    let leader = bench.leader();
    let mut random = Random::new(part);
    for _ in 0..3000 / TICK_MS {
        for _ in 0..50 {
            let number = part * 7 % 16 * (KEYS / 16) + random.below(KEYS / 16);
            bench.request((leader, 0), get(number));
        }
        send_evenly(bench, leader, 4, put);
        bench.await_tick();
    }
}

fn moves(bench: &Bench, member: usize) -> u64 {
    bench.world.members[member].cores[0].engine.stats().range_moves
}

fn layers(bench: &Bench, member: usize) -> usize {
    bench.world.members[member].order.lanes().sealed_layers_max()
}

pub(super) fn a_reader_starts_no_checkpoint_and_the_balancer_waits_for_the_next_one() {
    let mut bench = start(3, 2);
    let leader = bench.leader();
    (0..20).for_each(|part| read_part(&mut bench, part));
    let moved = moves(&bench, leader);
    (20..23).for_each(|part| read_part(&mut bench, part));
    assert!(moved > 4 && moves(&bench, leader) == moved, "{moved} moves");
    for member in 0..3 {
        assert_eq!(bench.checkpoints(member), 0);
        assert!(layers(&bench, member) <= LAYERS_MAX);
    }
    bench.request((leader, 0), Request::Checkpoint);
    (23..25).for_each(|part| read_part(&mut bench, part));
    assert!(moves(&bench, leader) > moved);
}

pub(super) fn a_follower_whose_checkpoints_are_rare_keeps_its_layers_bounded() {
    const ROUNDS: u64 = 40;
    let mut bench = start(3, 2);
    let leader = bench.leader();
    let follower = (leader + 1) % 3;
    for part in 0..ROUNDS {
        read_part(&mut bench, part);
        assert!(layers(&bench, follower) <= 2 * LAYERS_MAX);
        bench.request((leader, 0), Request::Checkpoint);
    }
    assert!((1..=ROUNDS / 8).contains(&bench.checkpoints(follower)));
}

pub(super) fn the_keys_spread_over_many_cores_without_a_checkpoint_even_while_they_are_written() {
    for writes_per_tick in [0, 100] {
        let mut bench = start(1, 32);
        for _ in 0..5000 / TICK_MS {
            send_evenly(&mut bench, 0, 200, get);
            send_evenly(&mut bench, 0, writes_per_tick, put);
            bench.await_tick();
        }
        assert_eq!(bench.world.members[0].cores[0].engine.stats().shards, 32);
        assert_eq!(bench.checkpoints(0), 0);
        assert!(layers(&bench, 0) <= LAYERS_MAX);
    }
}
