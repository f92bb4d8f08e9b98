//! Runs a [`World`] in rounds, and measures the work between two moments.

use cored_engine::Input;
use cored_engine::request::{Request, RequestId};
use cored_store::limits::Limits;

use crate::Plan;
use crate::counts::{Cost, Counts};
use crate::limits::Sizes;
use crate::member::{Core, Member, Phase};
use crate::network::Packet;
use crate::world::{CoreIndex, World};

/// Disk writes complete once per millisecond.
pub(super) const ROUNDS_PER_MS: u64 = 5;

pub(super) const TICK_MS: u64 = 100;

/// The size of each put's key and value together.
pub(super) const PUT_BYTES: usize = 12;

/// Members have at least this many lanes, and at least one per core.
const LANES_MIN: u16 = 32;

pub(super) struct Bench {
    pub(super) world: World,
    /// The number of cores of each member.
    pub(super) cores: usize,
    rounds: u64,
    /// The messages between members so far.
    pub(super) peer_messages: u64,
    /// No disk completes a write before this time.
    pub(super) stalled_until_ms: u64,
}

impl Bench {
    /// Starts a cluster, and waits until it serves.
    pub(super) fn start(members: usize, cores: u16, limits: Limits) -> Bench {
        Bench::start_with(members, Sizes::like_server(cores, limits))
    }

    pub(super) fn start_with(members: usize, sizes: Sizes) -> Bench {
        let cores = sizes.cores_max;
        let overrides = vec![("lanes", cores.max(LANES_MIN).into()), ("drift_ppm", 0)].leak();
        let plan = Plan { crashes: false, disk_faults: false, overrides, ..Plan::load(members) };
        let mut world = World::new(0, plan);
        for member in 0..members {
            world.members[member].sizes = sizes;
            world.start(member);
        }
        let mut bench =
            Bench { world, cores: cores.into(), rounds: 0, peer_messages: 0, stalled_until_ms: 0 };
        bench.leader();
        bench
    }

    /// Waits until there is a leader and all members serve.
    pub(super) fn leader(&mut self) -> usize {
        for _ in 0..100 {
            let mut cores = self.world.members.iter().flat_map(|member| &member.cores);
            match self.world.leader() {
                Some(leader) if cores.all(|core| core.is_open) => return leader,
                _ => self.await_tick(),
            }
        }
        panic!("{}", self.world.stuck("the cluster does not serve"));
    }

    pub(super) fn request(&mut self, place: CoreIndex, request: Request) {
        let id = self.world.next;
        self.world.next += 1;
        self.world.pending.insert(id, (0, place));
        self.world.members[place.0].cores[place.1].request(RequestId::of_member(id), request);
    }

    /// Sends a request to a member, and waits until it has succeeded.
    pub(super) fn complete(&mut self, member: usize, request: Request) {
        self.request((member, 0), request);
        self.settle();
        for _ in 0..100 {
            if self.world.pending.is_empty() {
                return assert_eq!(self.world.statistics.errors, 0, "a request fails");
            }
            self.await_tick();
        }
        panic!("{}", self.world.stuck("a request gets no response"));
    }

    /// The number of checkpoints that a member has completed.
    pub(super) fn checkpoints(&self, member: usize) -> u64 {
        self.world.members[member].checkpoints.latest().map_or(0, |latest| latest.manifest.number)
    }

    /// Runs `work` right after a tick, and until the cluster is idle. Returns the cost for the
    /// leader and, if there is one, for the follower after it.
    pub(super) fn measure(
        &mut self,
        load: &'static str,
        operations: u64,
        involved: &[usize],
        work: impl FnOnce(&mut Bench),
    ) -> Vec<Cost> {
        self.await_tick();
        let leader = self.leader();
        let members = self.world.members.len();
        let roles = match members {
            1 => vec![("single", leader)],
            _ => vec![("leader", leader), ("follower", (leader + 1) % members)],
        };
        let before: Vec<_> = (0..members).map(|member| self.counts(member)).collect();
        work(self);
        self.settle();
        let World { pending, statistics, .. } = &self.world;
        assert!(pending.is_empty() && statistics.errors == 0, "{load}: {statistics:?}");
        let cost = |(role, member): (_, usize)| {
            let pairs = self.counts(member).into_iter().zip(&before[member]);
            let cores = pairs.map(|(after, before)| after.since(*before)).collect();
            Cost { load, role, operations, involved: involved.to_vec(), cores }
        };
        roles.into_iter().map(cost).collect()
    }

    fn counts(&self, member: usize) -> Vec<Counts> {
        let counts = |core: &Core| Counts {
            turns: core.turns,
            messages: core.messages,
            decoded: core.engine.stats().decoded,
            applied: core.engine.stats().put_bytes / PUT_BYTES as u64,
            log_writes: core.log.stats().groups_started,
        };
        self.world.members[member].cores.iter().map(counts).collect()
    }

    /// Finishes all work, skips to the next tick, and finishes the work that it causes.
    pub(super) fn await_tick(&mut self) {
        self.settle();
        self.rounds = (self.rounds + 1).next_multiple_of(TICK_MS * ROUNDS_PER_MS) - 1;
        self.settle();
    }

    pub(super) fn wait(&mut self, ms: u64) {
        (0..ms / TICK_MS).for_each(|_| self.await_tick());
    }

    /// Runs rounds until nothing has work.
    pub(super) fn settle(&mut self) {
        let is_settled = (0..100_000).any(|_| !self.round());
        assert!(is_settled, "{}", self.world.stuck("the cluster never becomes idle"));
    }

    /// Returns whether anything had work.
    pub(super) fn round(&mut self) -> bool {
        let world = &mut self.world;
        self.rounds += 1;
        world.now_ms = self.rounds / ROUNDS_PER_MS;
        if self.rounds.is_multiple_of(TICK_MS * ROUNDS_PER_MS) {
            (0..world.members.len()).for_each(|member| world.run_threads(member));
            world.tick_all(0);
        }
        for member in 0..world.members.len() {
            world.run_jobs(member, false);
            // As in the server, a core is connected to the peer's core with the same number.
            for Packet { from, core, message, .. } in world.network.take_all(member) {
                self.peer_messages += 1;
                world.input((member, core), Input::Peer(world.members[from].id, message));
            }
        }
        let mut runnable = Vec::new();
        let mut is_writing = false;
        for member in 0..world.members.len() {
            for core in 0..self.cores {
                let place = (member, core);
                if world.disk_has_work(place) {
                    is_writing = true;
                    if self.rounds.is_multiple_of(ROUNDS_PER_MS)
                        && world.now_ms >= self.stalled_until_ms
                    {
                        world.members[member].disks[core].finish_all();
                    }
                }
                let Member { clock, cores, .. } = &world.members[member];
                let is_due = clock.now_ms(world.now_ms) >= cores[core].engine.turn_due_ms();
                if is_due || world.core_has_work(place) {
                    runnable.push(place);
                }
            }
        }
        for &(member, core) in &runnable {
            loop {
                world.run_core((member, core)).unwrap_or_else(|violation| panic!("{violation}"));
                if world.members[member].cores[core].phase == Phase::Resting {
                    break;
                }
            }
        }
        is_writing || !runnable.is_empty()
    }
}
