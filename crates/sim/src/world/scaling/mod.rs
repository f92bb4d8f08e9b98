//! Counts the work that fixed loads cause on each core, to show how a member scales with its cores.
//!
//! These runs have no faults, and advance in lockstep. In each round of the simulation, each core
//! with work takes one turn, and messages between members arrive. Cores thus run in parallel and
//! equally fast, as on a machine with enough CPUs. Only the balancer moves ranges.

mod amplification;
mod bench;
pub(super) mod costs;
mod files;
mod layers;
mod pacing;
#[cfg(test)]
mod pauses;
mod retention;
#[cfg(test)]
mod stalls;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use cored_engine::Input;
use cored_engine::request::Request;
use cored_proto::etcdserverpb as pb;
use cored_store::limits::Limits;
use cored_store::types::LeaseId;
use cored_store::watch::{Connection, StreamId, WatchInput};
use cored_wal::testing::Crash;
use pb::watch_request::RequestUnion;

use crate::Random;
use crate::counts::Cost;
use crate::users::Users;
use bench::{Bench, PUT_BYTES, ROUNDS_PER_MS, TICK_MS};

const KEYS: u64 = 8192;

/// A rate that gives the balancer enough samples to even out the load of all cores.
const BUSY_REQUESTS_PER_S: u64 = 10_000;

/// Runs all loads on members with this many cores.
///
/// # Panics
/// If a request fails, or the cluster does not settle.
pub fn count_work(cores: u16) -> Vec<Cost> {
    let limits = Limits { shards_min: cores, ..Limits::SERVER };
    let mut cluster = Bench::start(3, cores, limits);
    fill(&mut cluster);
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    spread(&mut cluster, leader);
    let mut costs = lone_puts(&mut cluster, "one client, put at leader", leader);
    costs.extend(lone_puts(&mut cluster, "one client, put at follower", follower));
    costs.extend(even(&mut cluster, "even puts", leader, put));
    costs.extend(even(&mut cluster, "even reads", leader, get).into_iter().take(1));
    costs.extend(even(&mut cluster, "even reads", follower, get).into_iter().skip(1));
    costs.extend(pages(&mut cluster, leader).into_iter().take(1));
    costs.extend(pages(&mut cluster, follower).into_iter().skip(1));
    cluster.world.crash(leader, Crash::Kill);
    let leader = cluster.leader();
    costs.extend(even(&mut cluster, "even puts after failover", leader, put));
    costs.extend(even(&mut cluster, "even reads after failover", leader, get).into_iter().take(1));
    // After the failover, because a leader that has inherited leases is not idle: it logs their time.
    costs.extend(grants(&mut cluster, leader));
    costs.extend(idle(&mut cluster));

    let mut single = Bench::start(1, cores, Limits::SERVER);
    costs.extend(moderate_puts(&mut single));
    costs.extend(idle(&mut single));
    costs
}

fn key(number: u64) -> Bytes {
    format!("/k/{number:05}").into()
}

fn put(number: u64) -> Request {
    put_of(number, PUT_BYTES - key(number).len())
}

fn put_of(number: u64, value_bytes: usize) -> Request {
    let value = vec![7; value_bytes].into();
    Request::Put(pb::PutRequest { key: key(number), value, ..Default::default() })
}

fn get(number: u64) -> Request {
    Request::Range(pb::RangeRequest { key: key(number), ..Default::default() })
}

fn fill(bench: &mut Bench) {
    let leader = bench.leader();
    (0..KEYS).for_each(|number| bench.request((leader, 0), put(number)));
    bench.settle();
}

/// Sends `count` requests for random keys, from connections on all cores of a member.
fn send_evenly(bench: &mut Bench, member: usize, count: u64, request: fn(u64) -> Request) {
    let mut random = Random::new(bench.world.next);
    for _ in 0..count {
        let core = bench.world.next as usize % bench.cores;
        bench.request((member, core), request(random.below(KEYS)));
    }
}

/// Reads all keys evenly for eight seconds, in which the balancer spreads them.
fn spread(bench: &mut Bench, leader: usize) {
    for _ in 0..8000 / TICK_MS {
        send_evenly(bench, leader, BUSY_REQUESTS_PER_S * TICK_MS / 1000, get);
        bench.await_tick();
    }
}

/// One client writes one key that another client watches. The connection, the key and the watcher
/// are on different cores, if possible not on core 0.
fn lone_puts(bench: &mut Bench, load: &'static str, member: usize) -> Vec<Cost> {
    const PUTS: u64 = 10;
    let map = &bench.world.members[member].cores[0].engine.control().map;
    let cores = bench.cores;
    let owner = |number| usize::from(map.lane_of(&key(number)).0) % cores;
    let number = (0..KEYS).max_by_key(|number| owner(*number)).expect("there are keys");
    let involved = vec![owner(number), cores / 2, cores * 3 / 4];
    let client = (member, involved[1]);
    let watcher = (member, involved[2]);
    let create = pb::WatchCreateRequest { key: key(number), ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let open = WatchInput::Open(Connection::new(1, 1, None));
    let root = WatchInput::Identified(Users::root());
    for input in [open, root, WatchInput::Request(create)] {
        bench.world.input(watcher, Input::Watch(StreamId(1), input));
    }
    let costs = bench.measure(load, PUTS, &involved, |bench| {
        for _ in 0..PUTS {
            bench.request(client, put(number));
            bench.settle();
        }
    });
    bench.world.input(watcher, Input::Watch(StreamId(1), WatchInput::Close));
    costs
}

/// In each round, eight requests per core arrive at a member.
fn even(
    bench: &mut Bench,
    load: &'static str,
    member: usize,
    request: fn(u64) -> Request,
) -> Vec<Cost> {
    const ROUNDS: u64 = 20;
    let all = Vec::from_iter(0..bench.cores);
    let count = 8 * bench.cores as u64;
    bench.measure(load, ROUNDS * count, &all, |bench| {
        for _ in 0..ROUNDS {
            send_evenly(bench, member, count, request);
            bench.round();
        }
    })
}

/// One client reads the first 500 of all keys. The response counts them all.
fn pages(bench: &mut Bench, member: usize) -> Vec<Cost> {
    const PAGES: u64 = 10;
    let all = Vec::from_iter(0..bench.cores);
    let page =
        pb::RangeRequest { key: key(0), range_end: key(KEYS), limit: 500, ..Default::default() };
    bench.measure("page of 500 keys", PAGES, &all, |bench| {
        for _ in 0..PAGES {
            bench.request((member, bench.cores - 1), Request::Range(page.clone()));
            bench.settle();
        }
    })
}

/// In each round, 64 grants arrive at the upper half of the leader's cores.
fn grants(bench: &mut Bench, leader: usize) -> Vec<Cost> {
    const ROUNDS: u64 = 20;
    let involved = Vec::from_iter(bench.cores / 2..bench.cores);
    bench.measure("grants in flight", ROUNDS * 64, &involved, |bench| {
        for _ in 0..ROUNDS {
            for core in involved.iter().cycle().take(64) {
                let id = LeaseId(bench.world.next as i64);
                bench.request((leader, *core), Request::LeaseGrant { id, ttl_s: 3600, user: None });
            }
            bench.round();
        }
    })
}

/// Puts 10,000 random keys per second. The balancer first gets four seconds to react.
fn moderate_puts(bench: &mut Bench) -> Vec<Cost> {
    const PUTS_PER_MS: u64 = 10;
    const MS: u64 = 50;
    for _ in 0..4000 / TICK_MS {
        send_evenly(bench, 0, PUTS_PER_MS * TICK_MS, put);
        bench.await_tick();
    }
    let all = Vec::from_iter(0..bench.cores);
    bench.measure("10,000 puts per second", PUTS_PER_MS * MS, &all, |bench| {
        for _ in 0..MS * ROUNDS_PER_MS {
            send_evenly(bench, 0, PUTS_PER_MS / ROUNDS_PER_MS, put);
            bench.round();
        }
    })
}

/// An operation is one second without requests, after the cores have had time to fall asleep.
fn idle(bench: &mut Bench) -> Vec<Cost> {
    const SECONDS: u64 = 5;
    let wait = |bench: &mut Bench| (0..SECONDS * 1000 / TICK_MS).for_each(|_| bench.await_tick());
    wait(bench);
    bench.measure("idle second", SECONDS, &[], wait)
}
