//! Scenarios for what clients are promised beyond safety. In the random phase, a fault can excuse any
//! error or delay, so only a healthy cluster shows whether these hold.

use std::sync::Arc;

use cored_engine::lane::Voters;
use cored_engine::request::Request;
use cored_store::types::LeaseId;

use super::finish::EarlyStop;
use super::{Fault, World};
use crate::member::RAFT_TICK_MS;
use crate::network::Behavior;

impl World {
    /// The leader transfers its leadership while requests are in flight at all members. None fails.
    pub(super) fn transfer_during_requests(&mut self) -> Result<(), EarlyStop> {
        self.network.behavior = Behavior::RELIABLE;
        self.be_idle()?;
        let leader = self.leader().expect("there is a leader after all work");
        self.change_during_requests("a leadership transfer", |world| {
            world.members[leader].order.leader().hand_to(None);
            world.members[leader].cores[0].woken = true;
        })
    }

    /// A member shuts down while requests are in flight. It drains before its deadline, and no request
    /// at another member fails.
    pub(super) fn restart_during_requests(&mut self) -> Result<(), EarlyStop> {
        self.calm_down();
        self.be_idle()?;
        let member = self.any_voter();
        let is_alone = self.configuration.members.len() == 1;
        if !is_alone && !self.has_quorum_without(&[member]) {
            return Ok(());
        }
        let overdue = self.overdue_shutdowns;
        self.change_during_requests("a shutdown", |world| {
            world.members[member].order.leader().hand_to(None);
            world.end(member, None);
        })?;
        if self.overdue_shutdowns > overdue {
            return Err(self.stuck("a healthy member does not finish its shutdown").into());
        }
        Ok(())
    }

    /// Calls `change` in the middle of requests to all voters, none of which may fail. A member that
    /// `change` stops gets no more of them.
    fn change_during_requests(
        &mut self,
        what: &str,
        change: impl Fn(&mut World),
    ) -> Result<(), EarlyStop> {
        let interrupted = self.interrupted;
        let change_at = self.random.index(self.clients.len());
        let mut stopped = None;
        for client in 0..self.clients.len() {
            if client == change_at {
                change(self);
                stopped = self.present().find(|at| self.members[*at].stopping.is_some());
            }
            let member = self.any_voter();
            let request = self.any_key_request();
            if Some(member) != stopped {
                self.send_to_member(member, client, request);
            }
            for _ in 0..self.random.below(10) {
                self.work()?;
            }
        }
        self.run_until_idle()?;
        if self.interrupted > interrupted {
            return Err(self.stuck(&format!("{what} fails a request")).into());
        }
        Ok(())
    }

    /// An operator names a successor that has been silent, and responds again just afterwards.
    pub(super) fn transfer_to_returning_member(&mut self) -> Result<(), EarlyStop> {
        self.calm_down();
        self.be_idle()?;
        let leader = self.leader().expect("there is a leader after all work");
        let next = self.any_voter();
        if next == leader || !self.has_quorum_without(&[next]) {
            return Ok(());
        }
        self.paused = (0..self.members[next].cores.len()).map(|core| (next, core)).collect();
        let ticks = self.election_timeout_ms() / RAFT_TICK_MS + 2;
        (0..ticks).try_for_each(|_| self.work_for(RAFT_TICK_MS))?;
        self.members[leader].order.leader().hand_to(Some(self.members[next].id));
        self.members[leader].cores[0].woken = true;
        self.work_for(RAFT_TICK_MS)?;
        self.paused.clear();
        self.work_until("a returning successor does not lead", |world| world.leader() == Some(next))
    }

    /// A voter with the highest priority becomes the leader and stays it, also while a minority is
    /// down. So does any voter that an operator then chooses.
    pub(super) fn settle_on_best_leader(&mut self) -> Result<(), EarlyStop> {
        self.network.behavior = Behavior::RELIABLE;
        self.be_idle()?;
        let voters = Voters::from(&self.configuration).voters;
        let present = self.present().filter(|at| voters.contains(&self.members[*at].id));
        let present: Vec<usize> = present.collect();
        if self.random.coin() {
            let (down, _) = self.disable_minority(&[Fault::Down]);
            self.elect_best(present.iter().copied().filter(|at| !down.contains(at)))?;
            self.calm_down();
        }
        // A member that has fallen behind restarts, and then draws a new priority.
        self.run_until_idle()?;
        self.elect_best(present.iter().copied())?;
        self.run_until_idle()?;
        let leader = self.keep_leader("priorities replace the best leader")?;

        let chosen = present[self.random.index(present.len())];
        let requests = self.members[leader].order.leader();
        requests.choose(self.members[chosen].id);
        requests.hand_to(Some(self.members[chosen].id));
        self.members[leader].cores[0].woken = true;
        self.work_until("the chosen voter does not lead", |world| world.leader() == Some(chosen))?;
        self.keep_leader("priorities undo an operator's choice")?;
        self.run_until_idle()
    }

    /// Runs until a leader has the highest priority of these members.
    fn elect_best(&mut self, members: impl Iterator<Item = usize>) -> Result<(), EarlyStop> {
        /// The longest wait for a member that has failed often, and time for the transfers.
        const WITHIN_MS: u64 = 700_000;
        let members: Vec<usize> = members.collect();
        self.work_within(WITHIN_MS, "the voter with the highest priority does not lead", |world| {
            // A member that restarts to install a checkpoint draws a new priority.
            let best = members.iter().map(|at| world.members[*at].priority).max();
            world.leader().map(|at| world.members[at].priority) == best
        })
    }

    /// Checks that the leader stays for longer than a transfer by priority waits. Returns it.
    fn keep_leader(&mut self, what: &str) -> Result<usize, EarlyStop> {
        let leader = self.leader().expect("there is a leader after all work");
        let until_ms = self.now_ms + 13_000;
        while self.now_ms < until_ms {
            self.work_for(100)?;
            if self.leader() != Some(leader) {
                return Err(self.stuck(what).into());
            }
        }
        Ok(leader)
    }

    /// A member is cut off without noticing. Whatever it is asked, it responds in time.
    pub(super) fn call_isolated_member(&mut self) -> Result<(), EarlyStop> {
        let member = self.any_voter();
        let Some(peer) = self.present().find(|at| *at != member) else { return Ok(()) };
        if Voters::from(&self.configuration).voters.len() <= 2 {
            return Ok(());
        }
        self.isolate(member);
        let hash = Request::PeerHash {
            member: self.members[peer].id,
            revision: self.members[member].order.watermark().0,
            within_ms: 1000,
        };
        self.send_to_member(member, 0, hash);
        for client in 1..self.clients.len() {
            let request = self.any_key_request();
            self.send_to_member(member, client, request);
        }
        self.work_until("an isolated member does not respond", |world| world.pending.is_empty())
    }

    /// A single member is stopped and started. That does not give a lease its full TTL again.
    pub(super) fn restart_with_lease(&mut self) -> Result<(), EarlyStop> {
        const TTL_S: i64 = 60;
        let id = LeaseId(1);
        let revoke = Request::LeaseRevoke { id, forbidden: Arc::default() };
        for request in [revoke, Request::LeaseGrant { id, ttl_s: TTL_S, user: None }] {
            self.send_request(0, request);
            self.run_until_idle()?;
        }
        self.be_idle()?;
        self.end_all(None);
        self.run_until_idle()?;
        let control = self.members[0].cores[0].engine.control();
        let mut leases = control.leases.iter();
        let is_extended = leases.any(|(of, it)| of == id && !(1..TTL_S).contains(&it.left_s));
        if is_extended && !control.suspends_lease_expiry() {
            return Err(self.stuck("a graceful restart extends a lease").into());
        }
        Ok(())
    }

    fn any_voter(&mut self) -> usize {
        let voters = Voters::from(&self.configuration).voters;
        voters[self.random.index(voters.len())] as usize - 1
    }

    /// A random read or write of keys.
    fn any_key_request(&mut self) -> Request {
        loop {
            match self.any_request() {
                Request::Range(mut range) => {
                    range.serializable = self.random.coin();
                    return Request::Range(range);
                }
                write @ (Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_)) => {
                    return write;
                }
                _ => {}
            }
        }
    }
}
