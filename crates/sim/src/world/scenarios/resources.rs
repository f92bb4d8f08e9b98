//! Scenarios in which disks are full, stalled or slow, or memory is full.

use bytes::Bytes;
use cored_engine::lane::Voters;
use cored_engine::request::Request;
use cored_proto::etcdserverpb as pb;

use crate::member::MemoryFault;
use crate::trace::Actor;
use crate::world::World;
use crate::world::finish::EarlyStop;

/// How long a leader may keep leading while a disk write stalls: an election timeout plus a few
/// messages.
const STALL_STEP_DOWN_MS: u64 = 2500;

/// How soon writes must be rejected or accepted after disks fill up or are freed.
const DISKS_WITHIN_MS: u64 = 60_000;

/// How many writes may pass before a full memory rejects one. Some fail for other reasons.
const MEMORY_WRITES_MAX: usize = 60;

/// Free space on a full disk, in segments per log.
const FULL_SEGMENTS: usize = 200;

impl World {
    /// Fills one voter's disks: writes continue, under another leader. Then enough voters are full
    /// or unreachable that a quorum needs a full disk: writes are rejected until there is space
    /// again.
    pub(in crate::world) fn fill_disks(&mut self) -> Result<(), EarlyStop> {
        let voters = Voters::from(&self.configuration).voters;
        if voters.len() < 3 {
            return Ok(());
        }
        self.was_full = true;
        // Members report full disks once a second, so let stale reports clear.
        self.be_idle()?;
        self.write_until(true, &[])?;
        let leader = self.leader().expect("there is a leader after all work");
        let others = voters.iter().map(|voter| *voter as usize - 1).filter(|at| *at != leader);
        let mut order: Vec<usize> = others.collect();
        let place = self.random.index(order.len() + 1);
        order.insert(place, leader);
        let first = order[0];
        self.fill(first);
        let is_led_by_other = |world: &World| world.leader().is_some_and(|it| it != first);
        self.work_until("a member with a full disk leads", is_led_by_other)?;
        let rejected = self.rejected;
        for _ in 0..5 {
            self.write_until(true, &[])?;
            self.tick_all(200);
        }
        if self.rejected > rejected {
            return Err(self.stuck("writes are rejected because of one full disk").into());
        }
        // With these full too, less than a quorum has space.
        let more = &order[1..voters.len().div_ceil(2)];
        let leader = self.leader().expect("it has just written");
        for member in more.iter().copied() {
            if member != leader && self.random.one_in(2) {
                self.isolate(member);
            } else {
                self.fill(member);
            }
        }
        // The first one may just have restarted, which frees its disks.
        let is_full = |at: &usize| *at == first || self.members[*at].is_full;
        let full: Vec<usize> = order.iter().copied().filter(is_full).collect();
        self.write_until(false, &full)?;
        self.network.repair();
        let trace = self.trace();
        more.iter().for_each(|member| self.members[*member].free_disks(trace));
        // The first one is still full.
        self.write_until(true, &[])
    }

    /// One voter's memory is full or short: writes continue, under another leader. Then all voters are
    /// full: writes are rejected until they have room again.
    pub(in crate::world) fn fill_memory(&mut self) -> Result<(), EarlyStop> {
        let voters = Voters::from(&self.configuration).voters;
        let voters: Vec<usize> = voters.iter().map(|voter| *voter as usize - 1).collect();
        if voters.len() >= 3 {
            // Let stale reports clear.
            self.be_idle()?;
            self.write_until(true, &[])?;
            let member = voters[self.random.index(voters.len())];
            let fault = if self.random.coin() { MemoryFault::Full } else { MemoryFault::Short };
            self.set_memory_fault(member, Some(fault));
            let is_led_by_other = |world: &World| {
                // It may restart, after it has copied a checkpoint.
                let has_room = world.members[member].memory_fault.is_none();
                has_room || world.leader().is_some_and(|it| it != member)
            };
            self.work_until("a member that lacks memory leads", is_led_by_other)?;
            let rejected = self.rejected;
            for _ in 0..5 {
                self.write_until(true, &[])?;
                self.tick_all(200);
            }
            if self.rejected > rejected {
                return Err(self.stuck("writes are rejected for one member's memory").into());
            }
        }
        let rejected = self.rejected;
        for _ in 0..MEMORY_WRITES_MAX {
            for member in &voters {
                self.set_memory_fault(*member, Some(MemoryFault::Full));
            }
            self.work_for(1000)?;
            let other = self.any_member();
            self.write_at(other)?;
            if self.rejected > rejected {
                break;
            }
        }
        if self.rejected == rejected {
            return Err(self.stuck("writes are accepted although all memory is full").into());
        }
        for member in &voters {
            self.set_memory_fault(*member, None);
        }
        self.write_until(true, &[])
    }

    fn fill(&mut self, member: usize) {
        let trace = self.trace();
        self.members[member].fill_disks(FULL_SEGMENTS, trace);
    }

    /// Writes until a write is accepted (or rejected, if not `accepted`), for at most
    /// [`DISKS_WITHIN_MS`]. Refills the disks of the members in `full` if they restart, as they do
    /// after copying a checkpoint.
    fn write_until(&mut self, accepted: bool, full: &[usize]) -> Result<(), EarlyStop> {
        let by_ms = self.now_ms + DISKS_WITHIN_MS;
        while self.now_ms <= by_ms {
            for &member in full {
                if !self.members[member].is_full {
                    self.fill(member);
                }
            }
            let seen = self.checker.highest_seen();
            let rejected = self.rejected;
            self.work_until("no member leads", |world| world.leader().is_some())?;
            let leader = self.leader().expect("just seen");
            self.write_at(leader)?;
            // The write may also have failed with another error.
            let is_reached = if accepted {
                self.checker.highest_seen() > seen
            } else {
                self.rejected > rejected
            };
            if is_reached {
                return Ok(());
            }
            self.tick_all(1000);
        }
        let what = if accepted { "writes are rejected" } else { "writes need a full disk" };
        Err(self.stuck(what).into())
    }

    /// One member's disks stall, usually the leader's. Its heartbeats continue, but another member
    /// must lead, and writes must succeed.
    pub(in crate::world) fn stall_disks(&mut self) -> Result<(), EarlyStop> {
        if Voters::from(&self.configuration).voters.len() < 3 {
            return Ok(());
        }
        self.write_until(true, &[])?;
        let old = self.leader().expect("it has just written");
        let stalled = if self.random.one_in(2) { old } else { self.any_member() };
        self.members[stalled].disks_stalled = true;
        self.log(Actor::Member(self.members[stalled].id), format_args!("has stalled disks"));
        // Only a write reveals a stall. Send several, since some have an outdated permit and fail.
        for client in 2..10 {
            let put = self.any_put();
            self.send_to_member(old, client, put);
        }
        let has_given_up = |world: &World| world.leaders().all(|it| it != stalled);
        self.work_within(
            STALL_STEP_DOWN_MS,
            "a leader with stalled disks keeps leading",
            has_given_up,
        )?;
        self.write_until(true, &[])
    }

    /// The leader's reads of values stall. Its WAL works and its heartbeats continue, but another
    /// member must lead.
    pub(in crate::world) fn stall_reads(&mut self) -> Result<(), EarlyStop> {
        if Voters::from(&self.configuration).voters.len() < 3 {
            return Ok(());
        }
        // A checkpoint moves the values out of memory, unless the cache keeps them.
        let leader = self.leader().expect("there is a leader after all work");
        for _ in 0..8 {
            self.write_value_at(leader, vec![b'v'; 500].into())?;
        }
        self.send_to_member(leader, 0, Request::Checkpoint);
        self.run_until_idle()?;

        let old = self.leader().expect("there is a leader after all work");
        self.members[old].reads_stalled = true;
        self.log(Actor::Member(self.members[old].id), format_args!("has stalled reads"));
        let all = Bytes::from_static(b"\0");
        let list = pb::RangeRequest { key: all.clone(), range_end: all, ..Default::default() };
        self.send_to_member(old, 0, Request::Range(list));
        let is_reading =
            |world: &World| world.members[old].cores.iter().any(|it| !it.reads.is_empty());
        self.work_until("a list gets no response", |world| {
            world.clients[0].is_none() || is_reading(world)
        })?;
        self.work_until("a leader with stalled reads keeps leading", |world| {
            !is_reading(world) || world.leaders().all(|it| it != old)
        })
    }

    /// Each of the leader's disk writes takes 500 ms, so another member must take over, unless the
    /// others take 400 ms too.
    pub(in crate::world) fn slow_down_disks(&mut self) -> Result<(), EarlyStop> {
        // The disks below run in step with the client. Any other write could be fast.
        let has_other_writes = self.settings.sizes.auto_compaction.is_some();
        if Voters::from(&self.configuration).voters.len() < 3 || has_other_writes {
            return Ok(());
        }
        // A previously stalled core reports within a second that it is running again.
        self.be_idle()?;
        let old = self.leader().expect("there is a leader after all work");
        let are_all_slow = self.random.one_in(2);
        let is_replaced = |world: &World| world.leaders().any(|it| it != old);
        for _ in 0..if are_all_slow { 25 } else { 100 } {
            if self.clients[1].is_none() {
                let put = self.any_put();
                self.send_to_member(old, 1, put);
            }
            for tick in 0..6 {
                for (at, member) in self.members.iter_mut().enumerate() {
                    member.disks_stalled =
                        if at == old { tick < 5 } else { are_all_slow && tick < 4 };
                }
                self.work_for(100)?;
            }
            if is_replaced(self) {
                break;
            }
        }
        match (are_all_slow, is_replaced(self)) {
            (true, true) => {
                Err(self.stuck("the leader changes although no disk is much faster").into())
            }
            (false, false) => Err(self.stuck("a leader with slow disks is not replaced").into()),
            _ => self.write_until(true, &[]),
        }
    }
}
