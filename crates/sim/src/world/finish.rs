//! The end of a run: the cluster runs until idle, without new requests or failures, and the results
//! are checked.

use std::collections::BTreeSet;

use cored_engine::lane::Voters;
use cored_engine::request::Request;
use cored_proto::etcdserverpb as pb;
use cored_store::types::{LeaseId, Revision};
use cored_wal::disk::memory::{Crash, FaultRates};

use super::World;
use crate::checker::Violation;
use crate::client;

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
            self.become_standby()?;
        }
        for _ in 0..self.plan.steps {
            self.check_time()?;
            self.step()?;
        }
        self.run_until_idle()?;
        self.take_over()?;
        // Wait until all joining members are voters, except removed ones. If two clients add the
        // same member and it is removed in between, it is listed again but never restarts.
        let has_joined = |world: &World| {
            let mut joining = world.configuration.joining.iter();
            joining.all(|id| world.members[*id as usize - 1].is_removed)
        };
        self.work_until("a new member gets no vote", has_joined)?;
        self.run_until_idle()?;
        let any = self.present().next().expect("the last one is never removed");
        self.checker.at_rest(self.members[any].order.watermark())?;
        if Voters::from(&self.configuration).voters.len() > 2 && self.random.one_in(2) {
            self.replace_leader()?;
            self.run_until_idle()?;
            self.crash_all(Crash::Kill);
            self.run_until_idle()?;
        }
        if self.configuration.members.len() > 1 {
            match self.random.below(12) {
                0 | 1 => self.corrupt_checkpoint()?,
                2 if self.random.one_in(2) => self.stall_leaders_core()?,
                2 => self.elect_paused_member()?,
                3 | 4 => self.fill_disks()?,
                5 if self.random.one_in(3) => self.slow_down_disks()?,
                5 => self.stall_disks()?,
                6 => self.lose_disk()?,
                7 => self.stall_new_leader()?,
                8 | 9 => self.read_from_isolated_members()?,
                10 => self.need_member_that_is_behind()?,
                _ => self.hear_old_leader()?,
            }
            self.run_until_idle()?;
        } else if self.members.len() == 1 && self.random.one_in(8) {
            self.void_lease_revocation()?;
            self.run_until_idle()?;
        }
        let is_there = |it: &pb::Member| !self.members[it.id as usize - 1].is_removed;
        if self.plan.releases && self.configuration.members.iter().all(is_there) {
            self.change_release()?;
            self.run_until_idle()?;
        }
        for _ in 1..self.members.len() {
            // Let followers learn of the last compaction.
            self.tick_all(100);
            self.run_until_idle()?;
        }
        self.digests.clear();
        // Pin the revision, since a lease can expire meanwhile and delete keys.
        let revision = self.members[any].order.watermark().0;
        for member in self.present() {
            self.send_request_to((member, 0), 0, Request::HashKv { revision });
            self.run_until_idle()?;
        }
        if self.digests.iter().any(|digest| *digest != self.digests[0]) {
            return Err(Violation::new(format!("members differ: {:?}", self.digests)).into());
        }
        let leader = self.leader().expect("there is a leader after all work");
        self.crash(leader, Crash::Kill);
        self.run_until_idle()?;
        for lease in 1..=client::LEASES {
            let id = LeaseId(lease as i64);
            self.send_request(0, Request::LeaseTimeToLive { id, keys: true });
            self.run_until_idle()?;
        }
        self.check_leases_expire()?;
        let states = self.invariants.history.states();
        self.checker.finish(states)?;
        if let Some(following) = &mut self.following {
            following.finish(states)?;
        }
        Ok(())
    }

    fn check_time(&self) -> Result<(), EarlyStop> {
        if self.now_ms < self.plan.until_ms { Ok(()) } else { Err(EarlyStop::Time) }
    }

    /// Advances one core, its disk and the network a little, without failures.
    pub(super) fn work(&mut self) -> Result<(), EarlyStop> {
        self.check_time()?;
        let place = self.any_core();
        let (member, core) = place;
        self.members[member].disks.iter().for_each(|disk| disk.set_odds(FaultRates::default()));
        if !self.members[member].disks_stalled {
            self.members[member].disks[core].finish_all();
        }
        self.receive_a_watch_response();
        if !self.network.is_empty() {
            self.deliver_packet();
        }
        if self.members[member].checkpoints.is_building() && !self.members[member].builds_stalled {
            let trace = self.trace();
            self.members[member].finish_building(true, trace);
        }
        self.run_core(place)?;
        Ok(())
    }

    /// Runs without new requests or failures until the cluster is idle.
    pub(super) fn run_until_idle(&mut self) -> Result<(), EarlyStop> {
        self.network.repair();
        self.paused.clear();
        self.correct_mistakes();
        let trace = self.trace();
        for member in &mut self.members {
            (member.disks_stalled, member.builds_stalled) = (false, false);
            member.free_disks(trace);
        }
        for round in 0..400_000_u64 {
            self.work()?;
            let mut cores = self.members.iter().flat_map(|member| &member.cores);
            let in_flight = !self.network.is_empty() || !self.unreceived.is_empty();
            if round % 64 != 0 || in_flight || !cores.all(|core| core.is_idle()) {
                continue;
            }
            let reached: BTreeSet<Revision> =
                self.present().map(|at| self.members[at].order.watermark()).collect();
            let mut cores = self.members.iter().flat_map(|member| &member.cores);
            let is_open = cores.all(|core| core.is_open);
            // A member that has copied a checkpoint restarts at the next tick.
            let stops = self.members.iter().any(|it| it.stopping.is_some() || it.is_replaced);
            let is_done = self.pending.is_empty() && reached.len() == 1 && is_open && !stops;
            if is_done && self.leader().is_some() {
                return Ok(());
            }
            if self.members.len() == 1 && !stops {
                let what = if is_done { "it never serves" } else { "a request gets no response" };
                return Err(self.stuck(what).into());
            }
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
