//! What a member spreads, given the time that its threads take.

use std::sync::atomic::Ordering::Relaxed;

use super::*;

/// The cores in use, the shards with keys, and the threads of a build.
type Spread = [usize; 3];

/// A member with eight cores, to which other processes leave `cpus`.
fn member(cpus: f64) -> Node {
    let node = Node::new(8, 8);
    node.order.activity().available_cpu_us.store((1e6 * cpus) as u64, Relaxed);
    node
}

/// Reads for a second for each of `background`, the CPUs that other threads then take. All cores in
/// use are `busy`, and those with keys share the engine's part of that time.
fn run(node: &mut Node, busy: f64, engine_part: f64, background: &[f64]) -> Spread {
    for cpus in background {
        node.order.activity().background_cpu_us.store((1e6 * cpus) as u64, Relaxed);
        for tick in 0..10 {
            for number in 0..20 {
                let key = format!("{number:02}{tick}").into();
                let read = Request::Range(pb::RangeRequest { key, ..Default::default() });
                node.call(0, read).expect("a reply");
            }
            let [in_use, shards, _] = spread(node);
            node.now_ms += 100;
            for core in 0..node.engines.len() {
                let busy = if core < in_use { busy } else { 0.0 };
                let turns = (busy * engine_part * in_use as f64 / shards as f64).min(busy);
                let busy_us = (1e5 * busy) as u64;
                let turns_us = if core < shards { (1e5 * turns) as u64 } else { 0 };
                node.turn(core, vec![Input::Tick { logged_bytes: 0, busy_us, turns_us }]);
            }
            node.settle();
        }
    }
    spread(node)
}

fn spread(node: &Node) -> Spread {
    let activity = node.order.activity();
    [activity.cores_in_use(), node.engines[0].stats().shards, activity.build_threads()]
}

#[test]
fn connections_spread_first_and_keys_only_when_the_engine_is_saturated() {
    let mut node = member(3.0);
    assert_eq!(run(&mut node, 0.95, 0.2, &[0.0; 12]), [3, 1, 3]);
    assert_eq!(node.engines[0].stats().range_moves, 0);
    node.order.activity().available_cpu_us.store(8_000_000, Relaxed);
    let [in_use, shards, threads] = run(&mut node, 0.95, 0.2, &[0.0; 12]);
    assert!([in_use, threads] == [8, 8] && (2..=4).contains(&shards), "{shards} shards");
}

#[test]
fn a_build_gets_the_threads_that_the_member_has_chosen() {
    let mut node = member(3.0);
    let [_, _, threads] = run(&mut node, 0.95, 0.2, &[0.0; 12]);
    node.send(0, Request::Checkpoint);
    node.settle();
    assert_eq!((threads, node.build.expect("a checkpoint begins").threads), (3, 3));
}

#[test]
fn the_cpu_of_the_background_threads_is_not_free_even_between_checkpoints() {
    let checkpoints = [1.0, 1.0, 0.0, 0.0, 0.0].repeat(4);
    let mut node = member(1.8);
    for second in checkpoints.chunks(1) {
        assert_eq!(run(&mut node, 0.95, 0.2, second), [1, 1, 1]);
    }
    assert_eq!(run(&mut node, 0.95, 0.2, &[0.0; 4]), [2, 1, 2], "reads need no checkpoints");
    assert_eq!(run(&mut node, 0.95, 0.2, &checkpoints), [1, 1, 1]);
}

#[test]
fn other_processes_take_no_core_out_of_use() {
    let mut node = member(4.0);
    assert_eq!(run(&mut node, 0.95, 0.1, &[0.0; 10]), [4, 1, 4]);
    node.order.activity().available_cpu_us.store(2_000_000, Relaxed);
    assert_eq!(run(&mut node, 0.45, 0.1, &[0.2; 10]), [4, 1, 4]);
}

#[test]
fn a_build_that_writes_wait_for_gets_the_free_cpus() {
    assert_eq!(run(&mut member(1.5), 0.3, 0.2, &[0.9; 6]), [1, 1, 1]);
    let mut node = member(4.0);
    assert_eq!(run(&mut node, 0.3, 0.2, &[0.9; 6]), [1, 1, 2]);
    assert_eq!(run(&mut node, 0.6, 0.2, &[1.8; 6]), [1, 1, 3]);
    node.send(0, Request::Checkpoint);
    node.settle();
    assert_eq!(node.build.as_ref().expect("a requested build").threads, 3);
    assert_eq!(run(&mut node, 0.3, 0.2, &[0.1; 6]), [1, 1, 1]);
}
