//! Checks the two rules of scaling on the counts of [`count_work`]:
//!
//! 1. An operation wakes only the cores that hold its connection, keys or watchers. In a cluster it
//!    also wakes core 0, which exchanges the frontier.
//! 2. No core does more than twice its share.

use std::sync::LazyLock;

use crate::{Cost, Counter, Counts, count_work};

const CORES: [usize; 3] = [2, 16, 64];

const TURNS: Counter = |it| it.turns;

static COSTS: LazyLock<Vec<Cost>> = LazyLock::new(|| {
    let costs = Vec::from_iter([1].into_iter().chain(CORES).flat_map(|it| count_work(it as u16)));
    println!("{}", Cost::heading());
    costs.iter().for_each(|cost| println!("{cost}"));
    costs
});

/// The costs of the loads whose names start with `load`, with several cores.
fn costs(load: &str) -> Vec<&'static Cost> {
    let is_wanted = |it: &&Cost| it.load.starts_with(load) && it.cores.len() > 1;
    let costs: Vec<_> = COSTS.iter().filter(is_wanted).collect();
    assert!(costs.len() >= CORES.len(), "no load {load}");
    costs
}

/// A count per operation, divided by that of the same load with `cores` cores.
fn relative(cost: &Cost, counter: Counter, cores: usize) -> f64 {
    let is_base = |it: &&Cost| (it.load, it.role, it.cores.len()) == (cost.load, cost.role, cores);
    let base = COSTS.iter().find(is_base).expect("every load runs with every number of cores");
    cost.per_operation(counter) / base.per_operation(counter)
}

#[track_caller]
fn check(holds: bool, what: &str, cost: &Cost) {
    assert!(holds, "{what}\n{}\n{cost}\n{cost:?}", Cost::heading());
}

#[test]
fn a_put_wakes_only_the_cores_of_its_connection_key_and_watcher() {
    for cost in costs("one client") {
        let is_concerned = |core| core == 0 || cost.involved.contains(&core);
        check(cost.awake().all(is_concerned), "another core has a turn", cost);
        check(cost.cores[0].applied == 0, "the key should not be on core 0", cost);
    }
}

#[test]
fn a_put_costs_a_follower_about_as_many_turns_as_with_two_cores() {
    for cost in costs("one client, put at leader").into_iter().filter(|it| it.role == "follower") {
        check(relative(cost, TURNS, 2) <= 1.5, "too many turns", cost);
    }
}

#[test]
fn no_core_does_more_than_twice_its_share_of_an_even_load() {
    for cost in costs("even") {
        for (name, counter) in Counts::ALL {
            let (_, median) = cost.highest_and_median(counter);
            // Core 0 confirms reads, and on a follower it merges all lanes. It sends each core a
            // message per turn for that, and reads each record's header, besides decoding its own.
            let coordinating = match name {
                "decoded" => cost.operations + cost.cores[0].applied,
                "messages" => cost.cores[0].turns * cost.cores.len() as u64,
                _ => 0,
            };
            check(counter(&cost.cores[0]) <= coordinating.max(2 * median), name, cost);
            check(cost.cores[1..].iter().all(|it| counter(it) <= 2 * median), name, cost);
        }
    }
}

#[test]
fn only_core_0_and_the_owner_of_its_key_decode_a_record() {
    for cost in costs("even puts") {
        check(cost.per_operation(|it| it.decoded) <= 2.0, "decoded too often", cost);
        check(cost.per_operation(|it| it.applied) <= 1.0, "applied too often", cost);
    }
}

#[test]
fn grants_wake_only_core_0_and_the_cores_of_their_connections() {
    for cost in costs("grants") {
        let is_concerned =
            |core| core == 0 || cost.role == "leader" && cost.involved.contains(&core);
        check(cost.awake().all(is_concerned), "another core has a turn", cost);
        // A request and a response, and a share of the batched messages.
        check(cost.per_operation(|it| it.messages) <= 2.5, "too many messages", cost);
        check(relative(cost, |it| it.log_writes, 1) <= 2.0, "too many log writes", cost);
    }
}

#[test]
fn a_moderate_load_needs_at_most_twice_the_log_writes_of_one_core() {
    for cost in costs("10,000 puts per second") {
        check(relative(cost, |it| it.log_writes, 1) <= 2.0, "too many log writes", cost);
    }
}

#[test]
fn idle_cores_other_than_core_0_wake_only_a_few_times_per_second() {
    for cost in costs("idle second") {
        // A tick. In a cluster also a heartbeat, or the responses to it.
        let turns_max = cost.operations * if cost.role == "single" { 1 } else { 3 };
        check(cost.cores[1..].iter().all(|it| it.turns <= turns_max), "too many turns", cost);
        check(cost.cores.iter().all(|it| it.log_writes == 0), "a log is written", cost);
    }
}
