//! Scripted scenarios for the end of a run, which random failures rarely produce.

mod leases;
mod resources;

use std::sync::Arc;

use bytes::Bytes;
use cored_engine::lane::Voters;
use cored_engine::request::Request;
use cored_proto::etcdserverpb as pb;
use cored_store::types::LeaseId;
use cored_wal::testing::Crash;

use super::World;
use super::finish::EarlyStop;
use crate::client;
use crate::member::Member;
use crate::network::Behavior;
use crate::trace::Actor;

/// Maximum duration of an election. Most take under 5 s here, with about 100 ms per message.
const WITHIN_MS: u64 = 20_000;

const REVOKE_TRIES: usize = 10;

/// How often a member with a corrupt checkpoint is queried, about a second apart.
const REPAIR_TRIES: usize = 60;

impl World {
    /// Pauses the leader until the others elect a new one. The old leader then resumes but receives
    /// nothing, and must not respond from its stale state. Finally, the new leader loses power
    /// during many writes, right after acknowledging one. The others then do not know which writes
    /// are committed, and the old leader has entries that nobody else has.
    pub(super) fn replace_leader(&mut self) -> Result<(), EarlyStop> {
        let old = self.leader().expect("there is a leader after all work");
        let key = Bytes::from_static(b"a");
        let lease = LeaseId(1);
        let read = || Request::Range(pb::RangeRequest { key: key.clone(), ..Default::default() });
        self.send_to_member(old, 0, Request::LeaseGrant { id: lease, ttl_s: 30, user: None });
        self.run_until_idle()?;
        self.send_to_member(old, 0, read());
        for _ in 0..self.random.below(200) {
            self.work()?;
        }
        self.pause_member(old);
        self.work_until("no other member leads", |world| world.leaders().any(|it| it != old))?;
        let new = self.leaders().find(|it| *it != old).expect("just seen");
        self.write_at(new)?;
        self.now_ms += 2000;
        for client in 2..10 {
            let request = match client % 4 {
                0 => read(),
                1 => Request::LeaseKeepAlive { ids: vec![lease] },
                _ => self.any_put(),
            };
            self.send_to_member(old, client, request);
            // At first, all cores but one resume.
            self.paused.truncate(usize::from(client < 6));
            for _ in 0..20 {
                self.work()?;
            }
        }
        for client in 10..self.clients.len() {
            let put = self.any_put();
            self.send_to_member(new, client, put);
        }
        self.write_at(new)?;
        self.network.repair();
        self.crash(new, Crash::Power);
        Ok(())
    }

    /// Two voters other than the leader, if there are that many.
    pub(super) fn two_followers(&self, leader: usize) -> Option<(usize, usize)> {
        let voters = Voters::from(&self.configuration).voters;
        let mut others = voters.iter().map(|id| *id as usize - 1).filter(|at| *at != leader);
        others.next().zip(others.next())
    }

    /// The leader is paused and replaced. A client writes through a follower, which then restarts
    /// and hears only from the resumed old leader, which lacks the write. The follower must not go
    /// back in time.
    pub(super) fn hear_old_leader(&mut self) -> Result<(), EarlyStop> {
        let old = self.leader().expect("there is a leader after all work");
        let Some((one, two)) = self.two_followers(old) else { return Ok(()) };
        self.pause_member(old);
        self.work_until("no other member leads", |world| world.leaders().any(|it| it != old))?;
        let behind = if self.leaders().any(|it| it == one) { two } else { one };
        self.write_at(behind)?;
        self.crash(behind, Crash::Kill);
        for other in (0..self.members.len()).filter(|other| *other != old) {
            self.network.interrupt(other, behind);
        }
        self.paused.clear();
        for _ in 0..8 {
            self.work_for(100)?;
            if self.clients[0].is_none() {
                self.read_alone(behind, 0);
            }
        }
        Ok(())
    }

    /// A follower falls so far behind that it needs a checkpoint, possibly a new one. It reconnects
    /// just as the other follower is isolated and the leader starts random requests and range
    /// moves. These need the follower for a quorum, so they must not block its checkpoint.
    pub(super) fn need_member_that_is_behind(&mut self) -> Result<(), EarlyStop> {
        let leader = self.leader().expect("there is a leader after all work");
        let Some((behind, lost)) = self.two_followers(leader) else { return Ok(()) };
        self.isolate(behind);
        // Write more than the leader retains for an absent member, without causing a checkpoint.
        // With the server's limits that would take too long.
        for _ in 0..(self.members[leader].sizes.memory_bytes * 2 / 3 / 500).min(200) {
            self.write_value_at(leader, vec![b'v'; 500].into())?;
        }
        (0..60).try_for_each(|_| self.work_for(100))?;
        self.network.repair();
        // With one entry per message, a network that reorders them makes catching up too slow.
        self.network.behavior = Behavior::RELIABLE;
        self.isolate(lost);
        for _ in 0..self.random.below(30) {
            self.move_a_range();
            self.client_acts();
        }
        let has_all = |world: &World| {
            let watermark = |at: usize| world.members[at].order.watermark();
            world.leaders().any(|it| it != lost && watermark(behind) >= watermark(it))
        };
        // With tiny limits, it may get only one entry per heartbeat. It must not stall, though.
        while !has_all(self) {
            let before = self.members[behind].order.watermark();
            self.work_until("a member that the quorum needs does not catch up", |world| {
                has_all(world) || world.members[behind].order.watermark() > before
            })?;
        }
        Ok(())
    }

    /// Lets 2.5 s pass without requests and failures.
    pub(super) fn be_idle(&mut self) -> Result<(), EarlyStop> {
        for _ in 0..25 {
            self.tick_all(100);
            self.run_until_idle()?;
        }
        Ok(())
    }

    /// Transfers leadership to a member with a paused core, which therefore cannot take all lanes.
    /// It must pass leadership on.
    pub(super) fn elect_paused_member(&mut self) -> Result<(), EarlyStop> {
        let leader = self.leader().expect("there is a leader after all work");
        let voters = Voters::from(&self.configuration).voters;
        // Core 1 has lane 1.
        let can_pause = |at: &usize| {
            let Member { id, cores, .. } = &self.members[*at];
            *at != leader && cores.len() > 1 && self.lanes > 1 && voters.contains(id)
        };
        if voters.len() < 3 {
            return Ok(());
        }
        let Some(next) = self.present().find(can_pause) else { return Ok(()) };
        self.log(self.members[next].cores[1].who, format_args!("is paused"));
        self.paused.push((next, 1));
        self.members[leader].order.leader().hand_to(Some(self.members[next].id));
        self.members[leader].cores[0].woken = true;
        self.work_until("the old leader serves", |world| world.leaders().count() == 0)?;
        // The paused member may lead after all if it restarts, since that resumes its cores.
        let leads = |world: &World| world.leaders().any(|it| it != next || world.paused.is_empty());
        self.work_until("no member leads", leads)?;
        self.write_at(leader)
    }

    /// One of the leader's cores stalls, while lane 0's core keeps sending heartbeats. Another
    /// member must take over, and do so again after leadership is transferred back.
    pub(super) fn stall_leaders_core(&mut self) -> Result<(), EarlyStop> {
        let old = self.leader().expect("there is a leader after all work");
        let Member { id, cores, .. } = &self.members[old];
        let id = *id;
        if Voters::from(&self.configuration).voters.len() < 3 || cores.len() < 2 {
            return Ok(());
        }
        self.log(cores[1].who, format_args!("is paused"));
        self.paused.push((old, 1));
        for _ in 0..2 {
            let is_replaced = |world: &World| world.leaders().any(|it| it != old);
            self.work_until("a leader with a stalled core is not repaired", is_replaced)?;
            let new = self.leaders().find(|it| *it != old).expect("just seen");
            self.write_at(new)?;
            self.members[new].order.leader().hand_to(Some(id));
            self.members[new].cores[0].woken = true;
            let serves = |world: &World| world.leaders().any(|it| it == new);
            self.work_until("the leader is not replaced", |world| !serves(world))?;
        }
        Ok(())
    }

    /// A new leader's core 0 stalls as soon as the epoch has started. Its other cores lose their
    /// lanes, and wait for it at the barrier.
    pub(super) fn stall_new_leader(&mut self) -> Result<(), EarlyStop> {
        if Voters::from(&self.configuration).voters.len() < 3 {
            return Ok(());
        }
        let old = self.leader().expect("there is a leader after all work");
        self.crash(old, Crash::Kill);
        let begins = |world: &World| {
            world.present().find(|at| world.members[*at].cores[0].engine.is_serving())
        };
        self.work_until("no member leads", |world| begins(world).is_some())?;
        let late = begins(self).expect("just seen");
        self.log(self.members[late].cores[0].who, format_args!("is paused"));
        self.paused.push((late, 0));
        let next = |world: &World| world.leaders().find(|it| *it != late);
        self.work_until("a stalled leader is not replaced", |world| next(world).is_some())?;
        let next = next(self).expect("just seen");
        (0..4).try_for_each(|_| self.write_at(next))
    }

    /// One member misses a write. Then all crash, another one loses its disk, and these two restart
    /// first. They form a majority, but neither has the write, so they must not elect a leader.
    /// Does nothing unless the cluster has exactly three members, all voters.
    pub(super) fn lose_disk(&mut self) -> Result<(), EarlyStop> {
        let voters = Voters::from(&self.configuration).voters;
        let of_voters = |at: &usize| voters.contains(&self.members[*at].id);
        let present: Vec<usize> = self.present().collect();
        let (Some(leader), [one, two, three]) = (self.leader(), &present[..]) else {
            return Ok(());
        };
        let mut others = [*one, *two, *three].into_iter().filter(|at| *at != leader);
        let behind = others.next().expect("two");
        let lost = others.next().expect("two");
        // A member that started alone forms a new cluster after losing its disk.
        if !present.iter().all(of_voters) || self.plan.members == 1 {
            return Ok(());
        }
        // An empty member knows only the initial addresses. It learns that it is rejected only if a
        // peer still listens at one.
        let is_elsewhere =
            |at: &&usize| **at >= self.plan.members || self.members[**at].former_addresses > 0;
        if present.iter().filter(is_elsewhere).count() > 1 {
            return Ok(());
        }
        self.isolate(behind);
        self.write_at(leader)?;
        let (lost, last) = if self.random.one_in(2) { (lost, leader) } else { (leader, lost) };
        self.crash_all(Crash::Kill);
        self.log(Actor::Member(self.members[lost].id), format_args!("loses its disk"));
        self.members[lost].lose_disk(&mut self.random);
        self.restarts.lost_disk(lost);
        self.start(lost);
        self.network.repair();
        self.isolate(last);
        let until_ms = self.now_ms + WITHIN_MS;
        while self.now_ms < until_ms {
            self.work_for(100)?;
            if self.leader().is_some() {
                return Err(self.stuck("an empty member was elected, or has voted").into());
            }
        }
        self.network.repair();
        Ok(())
    }

    /// An operator replaces a follower's data directory with an older copy. It must exit if it has
    /// lost entries that the leader counts on, and catch up otherwise.
    pub(super) fn restore_old_copy(&mut self) -> Result<(), EarlyStop> {
        let leader = self.leader().expect("there is a leader after all work");
        let Some((member, _)) = self.two_followers(leader) else { return Ok(()) };
        if self.members[member].is_removed || !self.has_quorum_without(&[leader]) {
            return Ok(());
        }
        let copy = self.members[member].directory.crash(Crash::Kill);
        self.write_at(leader)?;
        self.run_until_idle()?;
        self.log(Actor::Member(self.members[member].id), format_args!("gets an old copy"));
        self.members[member].roll_back(copy);
        self.crash(member, Crash::Kill);
        self.restarts.lost_disk(member);
        Ok(())
    }

    /// All members restart in isolation. Each must expose at least what it did before, or nothing.
    /// A member that had time to log its commit indexes must serve reads.
    pub(super) fn read_from_isolated_members(&mut self) -> Result<(), EarlyStop> {
        // An automatic compaction can come at any time.
        let had_time = self.random.one_in(2) && self.settings.sizes.auto_compaction.is_none();
        if had_time {
            // Revoke all leases, so that none can expire and delete keys.
            for lease in 1..=client::LEASES {
                self.revoke(LeaseId(lease as i64))?;
            }
            // Commit indexes are logged within a second without writes. Wait longer, because
            // clearing a full-disk alarm is a write too, and can come a second late.
            self.be_idle()?;
        } else {
            for client in 0..self.clients.len() {
                let member = self.any_member();
                let put = self.any_put();
                self.send_to_member(member, client, put);
            }
            for _ in 0..self.random.below(400) {
                self.work()?;
            }
        }
        let how = [None, Some(Crash::Kill), Some(Crash::Power)][self.random.index(3)];
        if had_time && how.is_none() {
            // A graceful shutdown logs the commit indexes, so it needs no idle time.
            self.write_at(self.leader().expect("there is a leader after all work"))?;
            self.run_until_idle()?;
        }
        self.end_all(how);
        let is_stopping = |world: &World| world.members.iter().any(|it| it.stopping.is_some());
        self.work_until("a member does not stop", |world| !is_stopping(world))?;
        let present: Vec<_> = self.present().collect();
        present.iter().for_each(|member| self.isolate(*member));
        let mut reads = Vec::new();
        for _ in 0..50 {
            self.work_for(100)?;
            for &member in &present {
                if self.clients[member].is_none() {
                    reads.push((member, self.read_alone(member, member)));
                }
            }
        }
        reads.retain(|(_, id)| self.checker.is_replied(*id));
        let voters = Voters::from(&self.configuration).voters;
        let responds = |member: &usize| {
            !voters.contains(&self.members[*member].id) || reads.iter().any(|(of, _)| of == member)
        };
        if had_time && !present.iter().all(responds) {
            return Err(self
                .stuck("a member that has everything does not serve reads alone")
                .into());
        }
        Ok(())
    }

    /// Retries, because some requests have an outdated permit. A standby rejects them all, but its
    /// leases do not expire either.
    fn revoke(&mut self, id: LeaseId) -> Result<(), EarlyStop> {
        for _ in 0..REVOKE_TRIES {
            self.send_request(0, Request::LeaseRevoke { id, forbidden: Arc::default() });
            self.run_until_idle()?;
            let leader = self.leader().expect("there is a leader after all work");
            if !self.members[leader].cores[0].engine.control().leases.contains(id) {
                break;
            }
        }
        Ok(())
    }

    /// A single member loses power when a lease revocation is on disk but an earlier write is not.
    /// The lease must survive, even after another restart that still finds the void record in the
    /// log.
    pub(super) fn void_lease_revocation(&mut self) -> Result<(), EarlyStop> {
        let id = LeaseId(1);
        let revoke = || Request::LeaseRevoke { id, forbidden: Arc::default() };
        for request in [revoke(), Request::LeaseGrant { id, ttl_s: 600, user: None }] {
            self.send_request(0, request);
            self.run_until_idle()?;
        }
        self.members[0].disks_stalled = true;
        self.members[0].builds_stalled = true;
        for (client, request) in [self.any_put(), revoke()].into_iter().enumerate() {
            self.send_request(client, request);
            for _ in 0..100 {
                self.work()?;
                self.members[0].disks[0].finish_all();
            }
        }
        self.crash(0, Crash::Power);
        self.members[0].disks_stalled = false;
        self.send_request(0, Request::LeaseKeepAlive { ids: vec![id] });
        self.work_until("a renewal gets no response", |world| world.clients[0].is_none())?;
        self.write_at(0)?;
        self.crash(0, Crash::Kill);
        Ok(())
    }

    /// Corrupts a block or a value in a member's latest checkpoint. The member may then reject requests, but
    /// must not return wrong data, and must repair the checkpoint.
    pub(super) fn corrupt_checkpoint(&mut self) -> Result<(), EarlyStop> {
        let member = self.any_member();
        let peer = self.present().find(|at| *at != member);
        // Without a new one, the peer's checkpoint is usually too old for a repair.
        let mut checkpointing = vec![member];
        if let Some(peer) = peer
            && self.random.coin()
        {
            checkpointing.push(peer);
        }
        for at in checkpointing {
            self.send_to_member(at, 0, Request::Checkpoint);
            self.run_until_idle()?;
        }
        if !self.members[member].corrupt_checkpoint(&mut self.random) {
            return Ok(());
        }
        let who = Actor::Member(self.members[member].id);
        self.log(who, format_args!("has a corrupt checkpoint"));
        self.is_corrupt = true;
        let peer = peer.map(|at| &self.members[at]);
        if let Some(source) = peer.map(|it| it.checkpoints.sender(it.order.clone()))
            && self.members[member].can_be_repaired_by(&source)
            && self.random.coin()
        {
            self.members[member].repair_source = Some(source);
            self.crash(member, Crash::Kill);
        }
        for _ in 0..REPAIR_TRIES {
            self.digests.clear();
            self.run_until_idle()?;
            self.send_to_member(member, 0, Request::HashKv { revision: 0 });
            self.run_until_idle()?;
            if self.members[member].scrub() && !self.digests.is_empty() {
                // The scrub could have missed the corruption, but startup reads the whole index.
                self.members[member].read_checkpoints();
                self.is_corrupt = false;
                return Ok(());
            }
            self.tick_all(500);
        }
        Err(self.stuck("a corrupt checkpoint is not replaced").into())
    }

    pub(super) fn send_to_member(&mut self, member: usize, client: usize, request: Request) -> u64 {
        let core = self.random.index(self.members[member].cores.len());
        self.send_request_to((member, core), client, request)
    }

    /// Sends a serializable read, which needs no leader.
    fn read_alone(&mut self, member: usize, client: usize) -> u64 {
        let key = Bytes::from_static(b"a");
        let read = pb::RangeRequest { key, serializable: true, ..Default::default() };
        self.send_to_member(member, client, Request::Range(read))
    }

    fn any_put(&mut self) -> Request {
        self.put_of(Bytes::new())
    }

    fn put_of(&mut self, value: Bytes) -> Request {
        let key = client::KEYS[self.random.index(client::KEYS.len())].into();
        Request::Put(pb::PutRequest { key, value, ..Default::default() })
    }

    /// Writes a key through `member`, and waits for the response.
    fn write_at(&mut self, member: usize) -> Result<(), EarlyStop> {
        self.write_value_at(member, Bytes::new())
    }

    fn write_value_at(&mut self, member: usize, value: Bytes) -> Result<(), EarlyStop> {
        let put = self.put_of(value);
        self.send_to_member(member, 1, put);
        self.work_until("a write gets no response", |world| world.clients[1].is_none())
    }

    /// Runs until `is_done`, for at most [`WITHIN_MS`].
    pub(super) fn work_until(
        &mut self,
        what: &str,
        is_done: impl Fn(&World) -> bool,
    ) -> Result<(), EarlyStop> {
        self.work_within(WITHIN_MS, what, is_done)
    }

    pub(super) fn work_within(
        &mut self,
        within_ms: u64,
        what: &str,
        is_done: impl Fn(&World) -> bool,
    ) -> Result<(), EarlyStop> {
        let by_ms = self.now_ms + within_ms;
        let mut rounds = 0;
        while self.now_ms <= by_ms {
            if is_done(self) {
                return Ok(());
            }
            rounds += 1;
            if !self.work()? || rounds >= self.rounds_per_tick() {
                rounds = 0;
                self.tick_all(100);
            }
        }
        Err(self.stuck(what).into())
    }
}
