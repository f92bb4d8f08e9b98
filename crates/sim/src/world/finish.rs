//! The end of a run: the cluster runs until idle, without new requests or failures, and the results
//! are checked.

use std::collections::BTreeSet;

use cored_engine::lane::Voters;
use cored_engine::request::Request;
use cored_proto::etcdserverpb as pb;
use cored_store::types::{LeaseId, Position};
use cored_wal::testing::{Crash, FaultRates};

use super::{CoreIndex, World};
use crate::client;
use crate::member::Member;
use crate::violation::Violation;

/// Without failures, the cluster must become idle within this time.
const IDLE_WITHIN_MS: u64 = 120_000;

pub(super) enum EarlyStop {
    Broken(Violation),
    /// The plan's time is up.
    Time,
}

impl From<Violation> for EarlyStop {
    fn from(violation: Violation) -> EarlyStop {
        EarlyStop::Broken(violation)
    }
}

impl World {
    pub(super) fn run_to_end(&mut self) -> Result<(), EarlyStop> {
        if self.plan.load {
            return self.load();
        }
        if self.plan.follows {
            self.start_source()?;
        }
        self.run_random_phase()?;
        if self.plan.malformed {
            return Ok(());
        }
        if self.settings.alarm_period > 0 {
            self.clear_alarms()?;
        }
        if self.settings.has_roster {
            self.end_faults();
            self.reach_roster()?;
        }
        let can_be_forced = self.plan.changes
            && !self.plan.follows
            && !self.plan.releases
            && !self.settings.has_roster;
        if can_be_forced && self.random.one_in(8) && self.force_new_cluster()? {
            return Ok(());
        }
        // A standby accepts no writes, and a member that was downgraded too early is faulty too.
        if !self.settings.has_scenarios && self.has_taken_over() && !self.correct_mistakes() {
            self.write_with_faulty_minority()?;
        }
        self.end_faults();
        self.run_until_idle()?;
        self.take_over()?;
        self.settle()?;
        self.check_conditions_clear()?;
        self.run_until_idle()?;
        self.check_at_rest()?;
        if self.plan.changes && self.random.one_in(if self.settings.has_roster { 2 } else { 4 }) {
            self.change_without_minority()?;
        }
        if self.settings.sizes.has_priorities && self.members.len() > 1 {
            // The other scenarios expect that only they change the leader.
            self.settle_on_best_leader()?;
        } else if self.settings.has_roster {
            self.run_roster_scenario()?;
        } else if self.settings.has_scenarios {
            self.run_scenarios()?;
        }
        self.compare_digests()?;
        self.fail_over()?;
        self.run_until_idle()?;
        for lease in 1..=client::LEASES {
            let id = LeaseId(lease as i64);
            self.send_request(0, Request::LeaseTimeToLive { id, keys: true });
            self.run_until_idle()?;
        }
        self.check_leases_expire()?;
        self.check_history_is_compacted()?;
        self.check_at_rest()?;
        let history = &self.invariants.history;
        self.checker.finish(history)?;
        if let Some(following) = &mut self.following {
            following.finish(history.states(), &history.takeover)?;
        }
        if self.plan.crashes {
            self.erase_part_of_a_log()?;
        }
        if self.settings.has_roster {
            self.wipe_majority()?;
        }
        Ok(())
    }

    /// Runs until the cluster is idle, and all joining members are voters, except removed ones. If
    /// two clients add the same member and it is removed in between, it is listed again but never
    /// restarts.
    pub(super) fn settle(&mut self) -> Result<(), EarlyStop> {
        self.run_until_idle()?;
        let has_joined = |world: &World| {
            let mut joining = world.configuration.joining.iter();
            joining.all(|id| world.members[*id as usize - 1].is_removed)
        };
        self.work_until("a new member gets no vote", has_joined)?;
        self.run_until_idle()
    }

    fn compare_digests(&mut self) -> Result<(), EarlyStop> {
        for _ in 1..self.members.len() {
            // Let followers learn of the last compaction.
            self.tick_all(100);
            self.run_until_idle()?;
        }
        // Pin the revision, since a lease can expire meanwhile and delete keys.
        let any = self.present().next().expect("the last one is never removed");
        let revision = self.members[any].order.watermark().0;
        let own = self.present().map(|member| (member, Request::HashKv { revision }));
        self.compare_hashes(own.collect())?;
        // One member also asks its peers, as its check for corruption does.
        let of_peers = self.present().map(|at| match self.members[at].id {
            _ if at == any => (any, Request::HashContent { revision }),
            member => (any, Request::PeerHash { member, revision, within_ms: 1000 }),
        });
        self.compare_hashes(of_peers.collect())
    }

    /// Sends each request to its member. They must all return the same hash.
    fn compare_hashes(&mut self, requests: Vec<(usize, Request)>) -> Result<(), EarlyStop> {
        self.digests.clear();
        for (member, request) in requests {
            self.send_to_member(member, 0, request);
            self.run_until_idle()?;
        }
        // An automatic compaction can come between two requests.
        let compacts = self.settings.sizes.auto_compaction.is_some();
        let differ =
            |pair: &[(i64, u32)]| pair[0] != pair[1] && (!compacts || pair[0].0 == pair[1].0);
        if self.digests.windows(2).any(differ) {
            return Err(Violation::new(format!("members differ: {:?}", self.digests)).into());
        }
        Ok(())
    }

    fn run_scenarios(&mut self) -> Result<(), EarlyStop> {
        if Voters::from(&self.configuration).voters.len() > 2 && self.random.one_in(2) {
            self.replace_leader()?;
            self.run_until_idle()?;
            self.crash_all(Crash::Kill);
            self.run_until_idle()?;
        }
        if self.configuration.members.len() > 1 {
            match self.random.below(20) {
                0 | 1 => self.corrupt_checkpoint()?,
                2 if self.random.one_in(2) => self.stall_leaders_core()?,
                2 => self.elect_paused_member()?,
                3 if self.random.one_in(2) => self.fill_memory()?,
                3 | 4 => self.fill_disks()?,
                5 if self.random.one_in(2) => self.stall_reads()?,
                5 => self.stall_disks()?,
                6 => self.lose_disk()?,
                7 => self.stall_new_leader()?,
                8 | 9 => self.read_from_isolated_members()?,
                10 => self.need_member_that_is_behind()?,
                11 => self.slow_down_disks()?,
                12 => self.restore_old_copy()?,
                13 => self.spread_members()?,
                14 | 15 => self.transfer_during_requests()?,
                16 if self.random.one_in(2) => self.remove_needed_voter()?,
                16 => self.call_isolated_member()?,
                17 => self.hear_old_leader()?,
                18 => self.transfer_to_returning_member()?,
                _ => self.restart_during_requests()?,
            }
            self.run_until_idle()?;
        } else if self.members.len() == 1 {
            match self.random.below(8) {
                0 => self.void_lease_revocation()?,
                1 => self.restart_with_lease()?,
                2 => self.restart_during_requests()?,
                _ => {}
            }
            self.run_until_idle()?;
        }
        if self.random.one_in(4) {
            self.renew_beside_slow_clients()?;
            self.run_until_idle()?;
        }
        let is_there = |it: &pb::Member| !self.members[it.id as usize - 1].is_removed;
        if self.plan.releases && self.configuration.members.iter().all(is_there) {
            self.change_release()?;
            self.run_until_idle()?;
        }
        Ok(())
    }

    pub(super) fn check_time(&self) -> Result<(), EarlyStop> {
        if self.now_ms < self.plan.until_ms { Ok(()) } else { Err(EarlyStop::Time) }
    }

    /// Advances one core that has work, its disk and the network a little, without failures and
    /// without advancing the time. Returns whether anything had work.
    pub(super) fn work(&mut self) -> Result<bool, EarlyStop> {
        self.check_time()?;
        let mut had_work = !self.network.is_empty() || !self.unreceived.is_empty();
        self.receive_a_watch_response();
        self.deliver_packet();
        let member = self.any_member();
        self.run_jobs(member, false);
        if let Some((member, core)) = self.any_core_with_work() {
            had_work = true;
            let disk = &self.members[member].disks[core];
            disk.set_odds(FaultRates::default());
            if !self.members[member].disks_stalled {
                disk.finish_all();
                if self.members[member].can_finish_read(core) {
                    self.finish_read((member, core));
                }
            }
            self.run_core((member, core))?;
        }
        self.count_probes();
        Ok(had_work)
    }

    /// A random core that has work, or whose disk has.
    fn any_core_with_work(&mut self) -> Option<CoreIndex> {
        let (first, core) = self.any_core();
        let members = (first..self.members.len()).chain(0..first);
        let mut places = members.flat_map(|member| {
            let cores = self.members[member].cores.len();
            (0..cores).map(move |offset| (member, (core + offset) % cores))
        });
        places.find(|place| self.core_has_work(*place) || self.disk_has_work(*place))
    }

    /// The number of calls of [`World::work`] after which time advances even if there is more work.
    /// That is enough for a round of heartbeats.
    pub(super) fn rounds_per_tick(&self) -> usize {
        let load = |member: &Member| member.cores.len() + usize::from(self.lanes);
        16 * self.members.iter().filter(|member| !member.is_removed).map(load).sum::<usize>()
    }

    pub(super) fn tick_all(&mut self, ms: u64) {
        self.now_ms += ms;
        self.watch_outage();
        (0..self.members.len()).for_each(|member| self.run_threads(member));
        for member in 0..self.members.len() {
            (0..self.members[member].cores.len()).for_each(|core| self.tick((member, core)));
        }
    }

    /// Works for `ms`, and then ticks.
    pub(super) fn work_for(&mut self, ms: u64) -> Result<(), EarlyStop> {
        for _ in 0..self.rounds_per_tick() {
            if !self.work()? {
                break;
            }
        }
        self.tick_all(ms);
        Ok(())
    }

    /// Runs without new requests or failures until the cluster is idle.
    pub(super) fn run_until_idle(&mut self) -> Result<(), EarlyStop> {
        self.network.repair();
        self.paused.clear();
        self.correct_mistakes();
        let trace = self.trace();
        for member in &mut self.members {
            member.disks_stalled = false;
            member.reads_stalled = false;
            member.builds_stalled = false;
            member.free_disks(trace);
        }
        let by_ms = self.now_ms + IDLE_WITHIN_MS;
        for _ in 0..1_000_000 {
            if self.work()? {
                continue;
            }
            if self.now_ms > by_ms {
                break;
            }
            let mut cores = self.members.iter().flat_map(|member| &member.cores);
            let is_building = self.members.iter().any(|it| it.has_job());
            if is_building || !cores.all(|core| core.is_idle()) {
                continue;
            }
            let reached: BTreeSet<Position> =
                self.present().map(|at| self.members[at].order.position()).collect();
            let mut cores = self.members.iter().flat_map(|member| &member.cores);
            let is_open = cores.all(|core| core.is_open);
            // A member that copies a checkpoint restarts afterwards.
            let stops = self
                .members
                .iter()
                .any(|it| it.stopping.is_some() || it.is_replaced || it.is_copying());
            let is_done = self.pending.is_empty() && reached.len() == 1 && is_open && !stops;
            if is_done && self.leader().is_some() {
                return Ok(());
            }
            // A failed build is retried after a while.
            let builds = self.pending.keys().any(|id| {
                matches!(self.checker.request(*id), Some(Request::Checkpoint | Request::Defragment))
            });
            if self.members.len() == 1 && !stops && !builds {
                let what = if is_done { "it never serves" } else { "a request gets no response" };
                return Err(self.stuck(what).into());
            }
            self.stop_stranded_members();
            // Elections take time.
            self.tick_all(100);
        }
        Err(self.stuck("the cluster never becomes idle").into())
    }

    pub(super) fn stuck(&self, what: &str) -> Violation {
        let pending: Vec<_> = self.pending.keys().map(|id| self.checker.request(*id)).collect();
        let members = self.members.iter().map(|member| {
            let cores = member.cores.iter().map(|core| (core.phase, core.engine.is_serving()));
            (member.order.watermark(), member.order.epoch(), cores.collect::<Vec<_>>())
        });
        let members: Vec<_> = members.collect();
        Violation::new(format!("{what}: {pending:?} wait; {members:?}"))
    }
}
