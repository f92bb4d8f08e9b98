//! Clients write faster than checkpoints can follow, in simulated time. As in the server, a core
//! gets a turn only if it has an input or has asked for one.

use super::*;

const THRESHOLD_BYTES: u64 = 4 << 20;
const BUILD_MS: u64 = 300;
const STEADY: [u64; 8] = [BUILD_MS; 8];

/// What the clients send per millisecond at most, and what they have in flight.
const SENT_BYTES_PER_MS: usize = 100_000;
const IN_FLIGHT_BYTES: usize = 1 << 20;

#[derive(Clone, Copy)]
struct Load {
    cores: u16,
    /// The clients are on the last cores.
    client_cores: u16,
    value_bytes: usize,
    stored_bytes_max: u64,
}

const TWO_CORES: Load =
    Load { cores: 2, client_cores: 1, value_bytes: 3900, stored_bytes_max: u64::MAX };

/// Only `pending_bytes_max` includes the first three builds, from which the controller learns.
#[derive(Debug, Default)]
struct Outcome {
    written_bytes: u64,
    elapsed_ms: u64,
    /// The longest time without a reply.
    gap_ms: u64,
    /// The time without a build.
    idle_ms: u64,
    /// The builds after which a range deletion could not have started.
    builds_that_hold_deletions: usize,
    /// The peak memory of the versions that were in no checkpoint.
    pending_bytes_max: u64,
}

impl Node {
    /// Runs the turns that are due in the next millisecond.
    fn run_millisecond(&mut self) {
        self.now_ms += 1;
        if self.now_ms.is_multiple_of(100) {
            self.tick(0);
        }
        while let Some(core) = (0..self.engines.len()).find(|core| self.needs_turn(*core)) {
            self.persist_and_turn(core);
        }
    }

    fn needs_turn(&self, core: usize) -> bool {
        let engine = &self.engines[core];
        let has_input = !self.mesh[core].is_empty() || !self.written[core].is_empty();
        has_input || engine.wants_turn() || self.now_ms >= engine.turn_due_ms()
    }

    fn pending_bytes(&self) -> u64 {
        let coordinator = self.engines[0].coordinator.as_ref().expect("on the core of lane 0");
        coordinator.checkpoint.policy().pending_memory_bytes()
    }
}

/// Writes until builds with these durations have completed.
fn saturate(load: Load, builds_ms: &[u64]) -> Outcome {
    let mut node = Node::new(load.cores, load.cores);
    let memory =
        Memory { stored_bytes_max: load.stored_bytes_max, ..Memory::ample(THRESHOLD_BYTES) };
    node.turn(0, vec![Input::Memory(memory)]);
    let value = Bytes::from(vec![7; load.value_bytes]);
    let put = Request::Put(pb::PutRequest { key: "key".into(), value, ..Default::default() });
    let mut outcome = Outcome::default();
    let mut in_flight = 0;
    let mut credit_bytes = 0;
    let mut replied_ms = 0;
    for (number, build_ms) in builds_ms.iter().enumerate() {
        if number == 3 {
            outcome =
                Outcome { pending_bytes_max: outcome.pending_bytes_max, ..Outcome::default() };
        }
        let mut built_ms = 0;
        while built_ms < *build_ms {
            credit_bytes = credit_bytes.min(load.value_bytes) + SENT_BYTES_PER_MS;
            while credit_bytes >= load.value_bytes && in_flight < IN_FLIGHT_BYTES / load.value_bytes
            {
                let core = load.cores - 1 - (node.next % u64::from(load.client_cores)) as u16;
                node.send(usize::from(core), put.clone());
                credit_bytes -= load.value_bytes;
                in_flight += 1;
            }
            node.run_millisecond();
            for reply in std::mem::take(&mut node.replies).into_values() {
                reply.expect("written");
                in_flight -= 1;
                outcome.written_bytes += load.value_bytes as u64;
                replied_ms = node.now_ms;
            }
            outcome.elapsed_ms += 1;
            outcome.gap_ms = outcome.gap_ms.max(node.now_ms - replied_ms);
            outcome.pending_bytes_max = outcome.pending_bytes_max.max(node.pending_bytes());
            if node.build.is_some() {
                built_ms += 1;
            } else {
                outcome.idle_ms += 1;
            }
        }
        node.log.iter_mut().for_each(Vec::clear);
        let build = node.build.take().expect("a requested build");
        node.turn(0, vec![Input::Built(Some(build_checkpoint(&build)))]);
        outcome.builds_that_hold_deletions +=
            usize::from(node.order.usage().memory.holds_deletions());
        node.settle();
    }
    assert!(outcome.pending_bytes_max <= 3 * THRESHOLD_BYTES, "{outcome:?}");
    outcome
}

#[test]
fn clients_get_an_even_rate_that_keeps_the_builds_busy_on_any_number_of_cores() {
    for (cores, client_cores) in [(1, 1), (2, 1), (16, 1), (16, 16)] {
        let outcome = saturate(Load { cores, client_cores, ..TWO_CORES }, &STEADY);
        assert!(outcome.gap_ms <= 4 && outcome.idle_ms <= 6, "{cores} cores: {outcome:?}");
        let bytes_per_build = outcome.written_bytes * BUILD_MS / outcome.elapsed_ms;
        let percent = 100 * bytes_per_build / THRESHOLD_BYTES;
        assert!((110..=125).contains(&percent), "{cores} cores: {percent} %, {outcome:?}");
    }
}

#[test]
fn writes_do_not_stop_during_a_build_that_takes_much_longer_than_the_others() {
    let builds_ms = [300, 300, 300, 900, 300, 100, 500, 100, 1500, 300];
    let outcome = saturate(TWO_CORES, &builds_ms);
    assert!(outcome.gap_ms <= 20, "{outcome:?}");
    assert!(outcome.idle_ms <= outcome.elapsed_ms / 20, "{outcome:?}");
}

#[test]
fn large_writes_on_many_cores_start_one_after_the_other() {
    let load = Load { cores: 16, client_cores: 16, value_bytes: 200_000, ..TWO_CORES };
    let outcome = saturate(load, &STEADY);
    assert!(outcome.gap_ms <= 20 && outcome.idle_ms <= 20, "{outcome:?}");
}

#[test]
fn writes_do_not_starve_the_deletions_of_a_member_that_is_almost_full() {
    let outcome = saturate(Load { stored_bytes_max: 500_000, ..TWO_CORES }, &STEADY);
    assert_eq!(outcome.builds_that_hold_deletions, 0);
    assert!(outcome.gap_ms <= 8, "{outcome:?}");
}

/// A member that is short of memory, and so accepts writes at the lowest rate.
fn at_lowest_rate() -> Node {
    let mut node = two();
    node.turn(0, vec![Input::Memory(Memory { is_short: true, ..Memory::ample(u64::MAX) })]);
    node.tick(20);
    node
}

fn put_of(bytes: usize) -> Request {
    Request::Put(pb::PutRequest { key: "a".into(), value: vec![7; bytes].into(), ..<_>::default() })
}

/// Returns how long `request` takes.
fn time_ms(node: &mut Node, request: Request) -> u64 {
    let began_ms = node.now_ms;
    let id = node.send(0, request);
    node.settle();
    while !node.replies.contains_key(&id) {
        node.run_millisecond();
    }
    node.replies.remove(&id).expect("a reply").expect("it has succeeded");
    node.now_ms - began_ms
}

#[test]
fn only_the_values_that_are_really_kept_delay_other_writes() {
    let mut node = at_lowest_rate();
    time_ms(&mut node, put_of(256 << 10));
    node.tick(2000);
    let keep = pb::PutRequest { key: "a".into(), ignore_value: true, ..Default::default() };
    let request = Some(pb::request_op::Request::RequestPut(keep.clone()));
    let unused = pb::TxnRequest { failure: vec![pb::RequestOp { request }], ..Default::default() };
    for _ in 0..5 {
        assert_eq!(time_ms(&mut node, Request::Txn(unused.clone())), 0);
    }
    assert_eq!(time_ms(&mut node, Request::Put(keep.clone())), 0);
    assert!(time_ms(&mut node, put_of(10)) <= 4);
    assert!((900..1100).contains(&time_ms(&mut node, Request::Put(keep))));
}

#[test]
fn throttled_writes_complete_before_a_leadership_transfer() {
    let mut node = at_lowest_rate();
    let puts: Vec<_> = (0..4).map(|_| node.send(1, put_of(1 << 20))).collect();
    node.settle();
    assert_eq!(node.replies.len(), 1);
    node.engines[1].core.replies.hold_requests();
    node.turn(1, Vec::new());
    node.settle();
    assert!(puts.iter().all(|id| node.replies[id].is_ok()));
}
