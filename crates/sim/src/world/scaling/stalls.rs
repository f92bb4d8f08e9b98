//! What a stall of the disks costs the clients, in simulated time.

use std::collections::BTreeMap;

use super::*;

const STALL_MS: u64 = 400;

/// Writes arrive at about the rate of 100,000 Kubernetes nodes.
const WRITES_PER_ROUND: u64 = 2;
const VALUE_BYTES: usize = 700;

const PAGE_INTERVAL_MS: u64 = 20;

/// Without a stall, no request takes longer than this.
const USUAL_MS: u64 = 4;

/// The longest waits of writes and pages, and when the last slow request completed.
#[derive(Debug, Default)]
struct Waits {
    write_ms: u64,
    page_ms: u64,
    backlog_until_ms: u64,
}

/// Sends writes to all members and pages to the leader. All disks stall at time 0.
fn stall(members: usize, cores: u16) -> Waits {
    let mut bench = Bench::start(members, cores, Limits::SERVER);
    fill(&mut bench);
    let leader = bench.leader();
    bench.await_tick();
    let began_ms = bench.world.now_ms;
    bench.stalled_until_ms = began_ms + STALL_MS;
    let page =
        pb::RangeRequest { key: key(0), range_end: key(KEYS), limit: 500, ..Default::default() };
    let mut waits = Waits::default();
    // When each pending request was sent, and whether it is a page.
    let mut sent = BTreeMap::new();
    for round in 0..3 * STALL_MS * ROUNDS_PER_MS {
        for _ in 0..WRITES_PER_ROUND {
            let id = bench.world.next;
            let value = vec![7; VALUE_BYTES].into();
            let put = pb::PutRequest { key: key(id % KEYS), value, ..Default::default() };
            let place = (id as usize % members, id as usize / members % bench.cores);
            sent.insert(id, (bench.world.now_ms, false));
            bench.request(place, Request::Put(put));
        }
        if round % (PAGE_INTERVAL_MS * ROUNDS_PER_MS) == 0 {
            sent.insert(bench.world.next, (bench.world.now_ms, true));
            bench.request((leader, 0), Request::Range(page.clone()));
        }
        bench.round();
        let world = &bench.world;
        // Most rounds of the stall complete nothing.
        if sent.len() == world.pending.len() {
            continue;
        }
        for (_, (sent_ms, is_page)) in sent.extract_if(.., |id, _| !world.pending.contains_key(id))
        {
            let waited_ms = world.now_ms - sent_ms;
            let longest_ms = if is_page { &mut waits.page_ms } else { &mut waits.write_ms };
            *longest_ms = waited_ms.max(*longest_ms);
            if waited_ms > USUAL_MS {
                waits.backlog_until_ms = world.now_ms - began_ms;
            }
        }
    }
    let now_ms = bench.world.now_ms;
    assert!(sent.values().all(|(sent_ms, _)| now_ms - sent_ms <= USUAL_MS), "a backlog is left");
    assert_eq!(bench.world.statistics.errors, 0);
    waits
}

#[test]
fn a_stall_of_the_disks_costs_writes_its_own_length_and_pages_nothing() {
    for (members, cores) in [(1, 1), (1, 4), (3, 2)] {
        let waits = stall(members, cores);
        let what = format!("{members} members with {cores} cores: {waits:?}");
        assert!((STALL_MS..=STALL_MS * 3 / 2).contains(&waits.write_ms), "{what}");
        assert!(waits.backlog_until_ms <= 2 * STALL_MS, "{what}");
        assert!(waits.page_ms <= USUAL_MS, "{what}");
    }
}
