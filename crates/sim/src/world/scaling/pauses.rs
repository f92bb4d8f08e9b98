//! Checks in counted work that no request waits for work that grows with the store.
//!
//! Each key has two versions, a lease and a watcher. A bystander keeps writing and reading one of
//! the keys, while the members do what they do by themselves.

use cored_store::types::{KeyRange, LaneId};

use super::*;

const SMALL_KEYS: u64 = 100;
const LARGE_KEYS: u64 = 6000;
const LEASES: u64 = 10;

/// The limit on the entries that a turn may visit, which is well below `LARGE_KEYS`.
const TURN_ENTRIES_MAX: u64 = 1500;

/// A cluster of three members with two cores each.
struct Cluster {
    bench: Bench,
    leader: usize,
    keys: u64,
}

/// The worst that happens during an event.
#[derive(Debug)]
struct Pause {
    event: &'static str,
    /// The longest time that a request of the bystander takes.
    rounds: u64,
    /// The most entries that one turn of any member visits.
    turn_entries: u64,
}

impl Cluster {
    fn start(keys: u64) -> Cluster {
        let mut bench = Bench::start(3, 2, Limits::SERVER);
        let leader = bench.leader();
        // Only the first `LEASES` have keys.
        for id in 1..=keys {
            let grant = Request::LeaseGrant { id: LeaseId(id as i64), ttl_s: 3600, user: None };
            bench.request((leader, 0), grant);
        }
        bench.settle();
        let mut cluster = Cluster { bench, leader, keys };
        cluster.write_all();
        cluster.write_all();
        for member in 0..3 {
            let watch = |number| {
                let create = pb::WatchCreateRequest { key: key(number), ..Default::default() };
                let request_union = Some(RequestUnion::CreateRequest(create));
                WatchInput::Request(pb::WatchRequest { request_union })
            };
            let open = WatchInput::Open(Connection::new(1, 1, None));
            let root = WatchInput::Identified(Users::root());
            // The bystander's key has no watcher, because no client reads the events.
            for input in [open, root].into_iter().chain((0..keys - 1).map(watch)) {
                cluster.bench.world.input((member, 0), Input::Watch(StreamId(1), input));
            }
            cluster.bench.settle();
            let engine = &cluster.bench.world.members[member].cores[0].engine;
            assert_eq!(engine.watch_counts().watchers as u64, keys - 1);
        }
        cluster
    }

    fn write_all(&mut self) {
        for number in 0..self.keys {
            let lease = (1 + number % LEASES) as i64;
            let put = pb::PutRequest { key: key(number), lease, ..Default::default() };
            self.bench.request((self.leader, 0), Request::Put(put));
        }
        self.bench.settle();
    }

    /// Moves the upper part of the keys, with the bystander's, to `lane`.
    fn move_to(&mut self, lane: u16) {
        let range = KeyRange { start: key(self.keys / 4).to_vec(), end: None };
        self.bench.world.input((self.leader, 0), Input::Move { range, to: LaneId(lane) });
    }

    fn stall_builds(&mut self, is_stalled: bool) {
        self.bench.world.members.iter_mut().for_each(|member| member.builds_stalled = is_stalled);
    }

    fn cores(&mut self) -> impl Iterator<Item = &mut crate::member::Core> {
        self.bench.world.members.iter_mut().flat_map(|member| &mut member.cores)
    }

    /// Begins an event, and lets the bystander work for two ticks.
    fn during(&mut self, event: &'static str, begin: impl FnOnce(&mut Cluster)) -> Pause {
        self.bench.await_tick();
        self.cores().for_each(|core| core.turn_entries_max = 0);
        begin(self);
        let own_key = self.keys - 1;
        let follower = (self.leader + 1) % 3;
        let until_ms = self.bench.world.now_ms + 2 * TICK_MS;
        let mut rounds = 0;
        while self.bench.world.now_ms < until_ms {
            let ids = self.bench.world.next..self.bench.world.next + 3;
            self.bench.request((self.leader, 0), put(own_key));
            self.bench.request((follower, 1), get(own_key));
            let forbidden = Default::default();
            let leases = Some(vec![LeaseId(1)]);
            self.bench.request((self.leader, 1), Request::CheckLeaseKeys { leases, forbidden });
            let mut waited = 0;
            while ids.clone().any(|id| self.bench.world.pending.contains_key(&id)) {
                self.bench.round();
                waited += 1;
                assert!(waited < 10_000, "{event}: the bystander gets no response");
            }
            rounds = rounds.max(waited);
        }
        assert_eq!(self.bench.world.statistics.errors, 0, "{event}");
        let turn_entries = self.cores().map(|core| core.turn_entries_max).max().expect("cores");
        Pause { event, rounds, turn_entries }
    }

    fn owner_of_upper_keys(&mut self) -> Vec<u16> {
        let last = key(self.keys - 1);
        self.cores().map(|core| core.engine.control().map.lane_of(&last).0).collect()
    }
}

fn pauses(keys: u64) -> Vec<Pause> {
    let mut cluster = Cluster::start(keys);
    let leader = (cluster.leader, 0);
    cluster.stall_builds(true);
    let mut pauses = vec![cluster.during("a move of new versions", |it| it.move_to(1))];
    assert_eq!(cluster.owner_of_upper_keys(), [1; 6]);
    for member in &cluster.bench.world.members {
        member.order.checkpoints().request();
    }
    pauses.push(cluster.during("the start of a checkpoint", |_| {}));
    pauses.push(cluster.during("a move during a checkpoint", |it| it.move_to(0)));
    assert_eq!(cluster.owner_of_upper_keys(), [0; 6]);
    pauses.push(cluster.during("the end of a checkpoint", |it| it.stall_builds(false)));
    pauses.push(cluster.during("a move of checkpointed keys", |it| it.move_to(1)));
    assert_eq!(cluster.owner_of_upper_keys(), [1; 6]);
    for member in 0..3 {
        cluster.bench.world.input((member, 0), Input::Watch(StreamId(1), WatchInput::Close));
    }
    cluster.write_all();
    cluster.write_all();
    pauses.push(cluster.during("a compaction", |it| {
        let revision = it.bench.world.members[leader.0].order.watermark().0;
        it.bench.request(leader, Request::Compact { revision, physical: false });
    }));
    pauses.push(cluster.during("a comparison of digests", |it| {
        it.bench.request(leader, Request::HashContent { revision: 0 });
    }));
    pauses.push(cluster.during("a checkpoint", |it| it.bench.request(leader, Request::Checkpoint)));
    pauses.push(cluster.during("a cleaning", |it| it.bench.request(leader, Request::Defragment)));
    pauses.push(cluster.during("a new leader", |it| {
        it.bench.world.members[leader.0].order.leader().hand_to(None);
    }));
    assert_ne!(cluster.bench.leader(), leader.0);
    pauses
}

#[test]
fn what_a_member_does_by_itself_delays_a_request_no_longer_in_a_larger_store() {
    for (small, large) in pauses(SMALL_KEYS).iter().zip(pauses(LARGE_KEYS)) {
        println!("{}: {small:?}, {large:?}", large.event);
        // The disks complete their writes once per millisecond, whenever a request has arrived.
        assert!(large.rounds <= small.rounds + ROUNDS_PER_MS, "{small:?}, {large:?}");
        assert!(large.turn_entries <= TURN_ENTRIES_MAX, "{large:?}");
    }
}
