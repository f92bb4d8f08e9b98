//! Checks when elections happen in an otherwise healthy cluster: promptly if the leader has failed,
//! and never for a fault of a follower.

use cored_engine::lane::ELECTION_TICKS;
use cored_wal::testing::Crash;

use super::finish::EarlyStop;
use super::{Fault, World, minority};
use crate::member::RAFT_TICK_MS;

impl World {
    /// Fails the leader of an idle cluster. If the others are a quorum, it may stay away. They must
    /// then replace it within an election timeout if it has exited, and within two if it is silent.
    pub(super) fn fail_over(&mut self) -> Result<(), EarlyStop> {
        let old = self.leader().expect("there is a leader after all work");
        if !self.has_quorum_without(&[old]) || self.random.coin() {
            self.crash(old, Crash::Kill);
            return Ok(());
        }
        self.calm_down();
        self.be_idle()?;
        if !self.settings.sizes.has_priorities && self.random.coin() {
            self.outlast_faulty_follower()?;
        }
        let old = self.leader().expect("there is a leader after all work");
        let election_ms = self.election_timeout_ms();
        let is_replaced = |world: &World| world.leaders().any(|it| it != old);
        if self.random.coin() {
            self.disable(Fault::Down, (old, 0));
            self.work_within(election_ms, "an exited leader is replaced late", is_replaced)?;
        } else {
            let earliest_ms = self.now_ms + (ELECTION_TICKS as u64 - 1) * RAFT_TICK_MS;
            self.disable(Fault::Isolate, (old, 0));
            self.work_within(2 * election_ms, "a silent leader is replaced late", |world| {
                is_replaced(world) && world.members[old].order.leader().id() != Some(old as u64 + 1)
            })?;
            if self.now_ms < earliest_ms {
                return Err(self.stuck("a silent leader is replaced before the timeout").into());
            }
        }
        self.end_faults();
        Ok(())
    }

    /// A follower's connections close, and it has a fault for longer than an election takes. Neither
    /// that nor its return may end the epoch.
    fn outlast_faulty_follower(&mut self) -> Result<(), EarlyStop> {
        let leader = self.leader().expect("there is a leader after all work");
        let epoch = self.members[leader].order.epoch();
        let follower = self.any_peer(leader);
        if !self.has_quorum_without(&[follower]) {
            return Ok(());
        }
        self.present().filter(|it| *it != leader).for_each(|it| self.reset_connections(leader, it));
        let fault = minority::FAULTS[self.random.index(minority::FAULTS.len())];
        self.disable(fault, (follower, 0));
        let ticks = 2 * self.election_timeout_ms() / RAFT_TICK_MS;
        (0..ticks).try_for_each(|_| self.work_for(RAFT_TICK_MS))?;
        self.calm_down();
        self.be_idle()?;
        if self.leader() != Some(leader) || self.members[leader].order.epoch() != epoch {
            let what = format!("a follower's fault {fault:?} causes an election");
            return Err(self.stuck(&what).into());
        }
        Ok(())
    }

    /// The longest that an election timeout takes in the simulation's time. By a slow clock, a Raft
    /// tick is due only at every other tick.
    pub(super) fn election_timeout_ms(&self) -> u64 {
        let slowdown = if self.settings.drift_ppm > 0 { 2 } else { 1 };
        slowdown * ELECTION_TICKS as u64 * RAFT_TICK_MS
    }
}
