//! The simulated world: a cluster with its network, clients and failures, advanced one step at a
//! time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use cored_engine::lane::Contradiction;
use cored_engine::request::{Error, MemberChange, Reply, ReplyBody, Request, RequestId};
use cored_engine::{Input, NeedsCheckpoint};
use cored_proto::etcdserverpb as pb;
use cored_store::format_version::Release;
use cored_store::redo::Configuration;
use cored_store::types::{CoreId, LaneId, Revision};
use cored_store::watch::{HubConfig, StreamId, WatchInput};
use cored_wal::disk::memory::Crash;
use prost::Message as _;

use super::checker::{Checker, Violation};
use super::client::Workload;
use super::limits::{Sizes, WriteVolume};
use super::member::{DISKS, Member, Phase};
use super::network::{Network, Packet};
use super::restarts::Restarts;
use super::trace::{Actor, Brief, Trace};
use super::users::Users;
use super::{Outcome, Plan, Random};

mod clients;
mod failures;
mod finish;
mod invariants;
mod load;
mod messages;
mod releases;
mod roles;
mod scenarios;
mod standby;

use finish::EarlyStop;
use invariants::Invariants;
use releases::Operator;
use standby::Standby;

/// Limits low enough that watchers fall behind after a few events, and catch up in small steps.
const HUB: HubConfig = HubConfig {
    watchers_max: 4000,
    cluster_id: 1,
    member_id: 1,
    max_request_bytes: 3 << 19,
    progress_notify_ms: 500,
    waiting_bytes_max: 400,
    responses_bytes_max: 1000,
    history_bytes: 200,
};

/// A member that copies a checkpoint restarts from it within this time.
const COPY_MS: u64 = 2000;

/// Member index and core index.
type CoreIndex = (usize, usize);

pub struct World {
    random: Random,
    plan: Plan,
    lanes: u16,
    members: Vec<Member>,
    /// The latest membership that any member has reported.
    configuration: Configuration,
    /// For each lane 0 term, the latest membership version known to be committed in or before it.
    lists: BTreeMap<u64, u64>,
    network: Network,
    /// Cores that are paused, as if their threads were starved of CPU.
    paused: Vec<CoreIndex>,
    workload: Workload,
    /// Each client's in-flight request.
    clients: Vec<Option<u64>>,
    checker: Checker,
    invariants: Invariants,
    users: Users,
    written: WriteVolume,
    restarts: Restarts,
    /// Set if the cluster starts as a standby.
    following: Option<Standby>,
    operator: Operator,
    /// In-flight requests, with their client and the core that received them.
    pending: BTreeMap<u64, (usize, CoreIndex)>,
    /// Requests that got an error, and may get a second response.
    failed_requests: BTreeSet<u64>,
    /// Watch streams, with the core that serves them.
    streams: BTreeMap<u64, CoreIndex>,
    /// Watch response bytes that slow clients have not yet received.
    unreceived: Vec<(CoreIndex, StreamId, usize)>,
    /// Whether a checkpoint is corrupt, which permits `Corrupt` errors.
    is_corrupt: bool,
    /// Whether a disk has been full, which permits `NoSpace` errors.
    was_full: bool,
    /// Number of writes rejected for lack of space.
    rejected: usize,
    /// The hashes that members have returned.
    digests: Vec<u32>,
    next: u64,
    now_ms: u64,
    fingerprint: u64,
    crashes: usize,
    replied: usize,
}

impl World {
    /// Creates a cluster from a seed. Each member gets a random number of cores.
    pub fn new(seed: u64, plan: Plan) -> World {
        let mut random = Random::new(seed);
        let lanes = 1 + random.below(4) as u16;
        let all = (1..=plan.members as u64).map(|id| pb::Member { id, ..Default::default() });
        let configuration = Configuration { members: all.collect(), ..Configuration::default() };
        let members = configuration.members.iter().map(|pb::Member { id, .. }| {
            let sizes = match plan.load {
                true => Sizes::large(seed.is_multiple_of(2)),
                false => Sizes::small(&mut random),
            };
            let mut member = Member::new(*id, &configuration, lanes, sizes, &mut random);
            member.start(plan, HUB, &mut random);
            member
        });
        let members = members.collect();
        let workload = Workload::any(&mut random);
        World {
            random,
            plan,
            lanes,
            members,
            configuration,
            lists: BTreeMap::new(),
            network: Network::default(),
            paused: Vec::new(),
            workload,
            clients: vec![None; plan.clients],
            checker: Checker::new(!plan.changes),
            invariants: Invariants::default(),
            users: Users::new(seed),
            written: WriteVolume::default(),
            restarts: Restarts::default(),
            following: None,
            operator: Operator::default(),
            pending: BTreeMap::new(),
            failed_requests: BTreeSet::new(),
            streams: BTreeMap::new(),
            unreceived: Vec::new(),
            is_corrupt: false,
            was_full: false,
            rejected: 0,
            digests: Vec::new(),
            next: 1,
            now_ms: 0,
            fingerprint: 0xcbf2_9ce4_8422_2325,
            crashes: 0,
            replied: 0,
        }
    }

    /// Runs until the cluster is idle or the plan's time is up, and checks the results. Fails with
    /// the first violation.
    pub fn run(mut self) -> Result<Outcome, Violation> {
        let World { members, plan, .. } = &self;
        members.iter().for_each(|member| member.trace_startup(Trace { now_ms: 0, to: plan.trace }));
        // Each member runs as its own release. Code outside the members, such as the trace, runs as
        // the latest, so that it can read all formats.
        if let Err(EarlyStop::Broken(violation)) = Release::NEXT.run(|| self.run_to_end()) {
            return Err(violation);
        }
        let World { fingerprint, replied, crashes, .. } = self;
        Ok(Outcome { fingerprint, replied, crashes })
    }

    fn trace(&self) -> Trace {
        Trace { now_ms: self.now_ms, to: self.plan.trace }
    }

    fn log(&self, who: Actor, what: fmt::Arguments<'_>) {
        self.trace().line(who, what);
    }

    /// The members whose cores all serve as leader. There can be several, if some are stale.
    fn leaders(&self) -> impl Iterator<Item = usize> {
        let serves = |member: &Member| member.cores.iter().all(|core| core.engine.is_serving());
        self.present().filter(move |at| serves(&self.members[*at]))
    }

    fn leader(&self) -> Option<usize> {
        self.leaders().next()
    }

    /// The members that do not know themselves to be removed.
    fn present(&self) -> impl Iterator<Item = usize> + use<> {
        let present = (0..self.members.len()).filter(|at| !self.members[*at].is_removed);
        present.collect::<Vec<_>>().into_iter()
    }

    fn note(&mut self, what: u64) {
        self.fingerprint = (self.fingerprint ^ what).wrapping_mul(0x0000_0100_0000_01b3);
    }

    fn any_member(&mut self) -> usize {
        if self.members.len() == 1 {
            return 0;
        }
        let is_present = |at: &usize| !self.members[*at].is_removed;
        let count = (0..self.members.len()).filter(is_present).count();
        let nth = self.random.index(count);
        (0..self.members.len()).filter(is_present).nth(nth).expect("just counted")
    }

    fn any_core(&mut self) -> CoreIndex {
        let member = self.any_member();
        (member, self.random.index(self.members[member].cores.len()))
    }

    fn step(&mut self) -> Result<(), Violation> {
        if self.following.is_some() {
            self.replicator_acts();
        }
        let choice = self.random.below(1000);
        self.note(choice);
        // With more members, a step does more work, and failures are rarer since each affects
        // several members.
        let changes = self.plan.changes;
        let members = if changes { self.plan.members.max(2) } else { 1 };
        let injects_failure = !changes || self.random.one_in(3 * members as u64);
        match choice {
            0..=2 if self.plan.releases => self.operate(true),
            0..=549 => {
                for _ in 0..members {
                    let place = self.any_core();
                    self.run_core(place)?;
                }
            }
            550..=699 => (0..members).for_each(|_| self.finish_write()),
            700..=799 if changes => (0..4 * members).for_each(|_| self.deliver_packet()),
            700..=889 => self.client_acts(),
            890..=949 => {
                if changes && self.random.one_in(2) {
                    let ms = 20 + self.random.below(80);
                    self.tick_all(ms);
                } else {
                    self.now_ms += 20 + self.random.below(200);
                    let place = self.any_core();
                    self.tick(place);
                }
            }
            950..=969 => self.watcher_acts(),
            970..=979 => self.move_a_range(),
            980 | 981 if self.plan.crashes && injects_failure => {
                let how = [None, Some(Crash::Kill), Some(Crash::Power)][self.random.index(3)];
                if changes && self.random.one_in(4) {
                    self.end_all(how);
                } else {
                    let member = self.any_member();
                    self.end(member, how);
                }
            }
            982 if changes => self.pause_or_continue(),
            983 if changes => self.change_members(),
            984 if changes => self.fill_or_free(),
            982..=985 => {
                let member = self.any_member();
                self.members[member].slow_disk = self.random.index(DISKS + 1);
            }
            986..=995 => self.receive_a_watch_response(),
            996 | 997 => self.finish_a_checkpoint(),
            998 if changes => self.interrupt_or_repair(),
            999 if injects_failure => self.lose_a_lane(),
            999 if changes => self.change_members(),
            _ => {}
        }
        Ok(())
    }

    /// Has a client add, remove or promote a member.
    fn change_members(&mut self) {
        let client = self.random.index(self.clients.len());
        if self.clients[client].is_some() {
            return;
        }
        let any = 1 + self.random.below(self.members.len() as u64);
        let change = match self.random.below(4) {
            0 => MemberChange::Remove(any),
            1 => MemberChange::Promote(any),
            _ if self.present().count() > self.plan.members.max(2) => MemberChange::Remove(any),
            kind => MemberChange::Add(pb::Member {
                id: self.members.len() as u64 + 1,
                is_learner: kind == 2,
                ..Default::default()
            }),
        };
        // Removing the last member on the old release would raise the cluster version in the middle
        // of a downgrade.
        if !self.plan.releases || !matches!(change, MemberChange::Remove(_)) {
            self.send_request(client, Request::Members(change));
        }
    }

    /// Starts any newly added members.
    fn configured(&mut self, configuration: &Configuration) {
        if configuration.replaces(&self.configuration) {
            self.configuration.clone_from(configuration);
        }
        let latest = configuration.members.last().map_or(0, |latest| latest.id);
        while (self.members.len() as u64) < latest {
            let (id, lanes) = (self.members.len() as u64 + 1, self.lanes);
            let sizes = Sizes::small(&mut self.random);
            let binary = self.present().map(|at| self.members[at].intended_binary()).max();
            self.members.push(Member::new(id, configuration, lanes, sizes, &mut self.random));
            let new = self.members.len() - 1;
            self.members[new].binary = binary.unwrap_or_default();
            if let Some(leader) = self.leader().filter(|_| self.random.one_in(2)) {
                let member = self.members[leader].id;
                self.copy_checkpoint(new, NeedsCheckpoint { member, lane: LaneId(0), kept: 0 });
            }
            self.members[new].start(self.plan, HUB, &mut self.random);
            self.members[new].trace_startup(self.trace());
        }
    }

    /// Completes or fails a random member's checkpoint build.
    fn finish_a_checkpoint(&mut self) {
        let member = self.any_member();
        if self.members[member].checkpoints.is_building() {
            let works = !self.plan.disk_faults || !self.random.one_in(4);
            let trace = self.trace();
            self.members[member].finish_building(works, trace);
        }
    }

    fn receive_a_watch_response(&mut self) {
        if !self.unreceived.is_empty() {
            let at = self.random.index(self.unreceived.len());
            let (place, stream, bytes) = self.unreceived.remove(at);
            self.input(place, Input::Watch(stream, WatchInput::Sent { bytes }));
        }
    }

    fn input(&mut self, (member, core): CoreIndex, input: Input) {
        self.members[member].cores[core].inputs.push_back(input);
    }

    fn tick(&mut self, (member, core): CoreIndex) {
        if self.paused.contains(&(member, core)) || self.members[member].cores[core].is_at_barrier()
        {
            return;
        }
        let now_ms = self.now_ms;
        let core = &mut self.members[member].cores[core];
        let logged_bytes = core.take_logged_bytes();
        core.inputs.push_back(Input::Tick { logged_bytes });
        let _ = core.log.tick(now_ms);
    }

    fn finish_write(&mut self) {
        let trace = self.trace();
        let (member, disk) = self.any_core();
        let member = &mut self.members[member];
        let in_flight = member.disks[disk].in_flight().len();
        if disk == member.slow_disk && !self.random.one_in(30) {
            return;
        }
        if in_flight > 0 {
            let place = self.random.index(in_flight);
            trace.disk_write(Actor::Disk(member.id, disk), &member.disks[disk], place);
            member.disks[disk].finish(place);
        }
    }

    /// Runs the next step of a core's turn.
    fn run_core(&mut self, (member, core): CoreIndex) -> Result<(), Violation> {
        if self.paused.contains(&(member, core)) || self.members[member].is_removed {
            return Ok(());
        }
        if self.members[member].cores[core].is_at_barrier() {
            if self.can_change_role(member) {
                self.change_role(member);
            }
            return Ok(());
        }
        let trace = self.trace();
        let Member { cores, order, release, .. } = &mut self.members[member];
        let at = &mut cores[core];
        if at.phase == Phase::Acting {
            return self.act((member, core));
        }
        let (who, watermark) = (at.who, order.watermark());
        let ran = release.run(|| at.run(trace));
        if order.watermark() != watermark {
            trace.line(who, format_args!("watermark {watermark} → {}", order.watermark()));
        }
        self.check_step((member, core))?;
        if let Err(error) = ran {
            trace.line(who, format_args!("log failed, the member stops: {error}"));
            self.crash(member, Crash::Kill);
        }
        Ok(())
    }

    /// Delivers one cross-core message or, if none is left, carries out all other effects.
    fn act(&mut self, place: CoreIndex) -> Result<(), Violation> {
        let trace = self.trace();
        let (member, at) = place;
        let cores = &mut self.members[member].cores;
        let who = cores[at].who;
        if let Some((to, message)) = cores[at].mesh.pop_front() {
            trace.line(who, format_args!("sends to core {}: {}", to.0, Brief(&message)));
            let from = CoreId(at as u16);
            cores[usize::from(to.0)].inbox.push_back((from, message));
            return Ok(());
        }
        for core in std::mem::take(&mut cores[at].fx.wake) {
            cores[usize::from(core.0)].woken = true;
        }
        self.check_knowledge(place)?;
        let fx = &mut self.members[member].cores[at].fx;
        for (to, message) in std::mem::take(&mut fx.peers) {
            trace.line(who, format_args!("sends to member {to}: {}", Brief(&message)));
            self.network.send(Packet { from: member, core: at, to: to as usize - 1, message });
        }
        let (replies, failed) = (std::mem::take(&mut fx.replies), fx.failed.take());
        let watch = std::mem::take(&mut fx.watch);
        for (id, reply) in replies {
            self.deliver(id, reply)?;
        }
        if let Some((latest, error)) = failed {
            let is_lost = |(id, (_, of)): (&u64, &(usize, CoreIndex))| {
                (*of == place && *id <= latest.number).then_some(RequestId::of_member(*id))
            };
            let lost: Vec<_> = self.pending.iter().filter_map(is_lost).collect();
            for id in lost {
                self.deliver(id, Err(error))?;
            }
        }
        for (stream, bytes) in watch {
            let bytes_sent = bytes.len();
            let response = pb::WatchResponse::decode(bytes).expect("well encoded");
            self.note(response.header.as_ref().map_or(0, |header| header.revision) as u64);
            trace.line(Actor::Watch(stream.0), format_args!("gets {}", Brief(&response)));
            let shown = response.header.as_ref().map_or(0, |header| header.revision);
            self.restarts.saw(member, Revision(shown));
            if !self.plan.malformed {
                self.check_published(place, Revision(shown))?;
                self.checker.watched(stream.0, response)?;
            }
            if stream.0 % 3 == 0 {
                self.unreceived.push((place, stream, bytes_sent));
            } else {
                self.input(place, Input::Watch(stream, WatchInput::Sent { bytes: bytes_sent }));
            }
        }
        let member = &mut self.members[member];
        let fx = &mut member.cores[at].fx;
        match fx.contradiction.take() {
            // End the run: the member has logged two contradictory epochs, and could not restart.
            Some(Contradiction::Epoch { .. }) if self.plan.malformed => self.plan.until_ms = 0,
            Some(contradiction) if !self.plan.malformed => {
                return Err(Violation::new(format!("member {}: {contradiction}", member.id)));
            }
            _ => {}
        }
        fx.dropped.clear();
        let recycle = fx.recycle.take();
        if let Some(build) = fx.build.take() {
            trace.line(who, format_args!("begins a checkpoint at revision {}", build.at));
            if member.is_replaced {
                member.cores[at].inputs.push_back(Input::Built(None));
            } else {
                member.checkpoints.begin(build);
            }
        }
        let core = &mut member.cores[at];
        let durable = core.log.durable().0;
        if let Some(first) = recycle.and_then(|cuts| core.retained.first_needed(&cuts, durable)) {
            trace.line(who, format_args!("removes the segments of its log below {first}"));
            // Any error resurfaces in the core's next step.
            let _ = core.log.recycle_below(first);
            core.retained.recycled_below(core.log.oldest_segment());
        }
        core.phase = Phase::Resting;
        let configuration = core.fx.members.take();
        let removed = std::mem::take(&mut core.fx.removed);
        let repair = core.fx.repair_from.take();
        let repair = repair.map(|member| NeedsCheckpoint { member, lane: LaneId(0), kept: 0 });
        if let Some(behind) = core.fx.needs_checkpoint.take().or(repair) {
            self.fetch_checkpoint(place.0, behind);
        }
        if let Some(configuration) = configuration {
            let ids: Vec<u64> = configuration.members.iter().map(|member| member.id).collect();
            trace.line(who, format_args!("learns that the members are {ids:?}"));
            self.members[place.0].list.clone_from(&configuration);
            self.record_committed_membership(configuration.version);
            self.configured(&configuration);
        }
        let member = &mut self.members[place.0];
        if let Some(finished) = &mut member.stopping
            && member.cores[place.1].engine.is_drained()
        {
            finished.insert(place.1);
            if finished.len() == member.cores.len() {
                member.close_logs();
                self.crash(place.0, Crash::Kill);
                return Ok(());
            }
        }
        if removed {
            trace.line(who, format_args!("learns that this member was removed"));
            self.members[place.0].is_removed = true;
            self.crash(place.0, Crash::Kill);
            if self.plan.crashes && self.random.one_in(2) {
                // Restart the others too: they must not need the removed member's vote to recover.
                self.crash_all(Crash::Power);
            }
        }
        Ok(())
    }

    /// Copies another member's latest checkpoint, or requests a new one if it is too old. After a
    /// copy, the member restarts at the next tick.
    fn fetch_checkpoint(&mut self, member: usize, behind: NeedsCheckpoint) {
        let Member { is_replaced, checkpoints, .. } = &self.members[member];
        // A member copies or builds one checkpoint at a time. `NeedsCheckpoint` will be resent.
        if !is_replaced && !checkpoints.is_building() {
            self.members[member].is_replaced = self.copy_checkpoint(member, behind);
        }
    }

    /// Returns whether the other member's latest checkpoint was copied.
    fn copy_checkpoint(&mut self, member: usize, behind: NeedsCheckpoint) -> bool {
        let from = &self.members[behind.member as usize - 1];
        from.order.keep_for_copy(self.now_ms + COPY_MS);
        let theirs = from.checkpoints.clone();
        let has_rest = theirs.cuts().is_some_and(|cuts| from.order.has_all_after(cuts));
        let order = Arc::clone(&from.order);
        let is_known = theirs.is_readable_by(self.members[member].release);
        let works = has_rest
            && is_known
            && self.members[member].take_checkpoint(&theirs, behind, order.watermark());
        let what = if works { "copies the checkpoint" } else { "asks for a newer checkpoint" };
        let who = Actor::Member(self.members[member].id);
        self.log(who, format_args!("{what} of member {}", behind.member));
        if !works {
            order.request_checkpoint();
        }
        works
    }

    fn deliver(&mut self, id: RequestId, reply: Result<Reply, Error>) -> Result<(), Violation> {
        let Some((client, place)) = self.pending.remove(&id.number) else {
            // A read is retried if its member becomes the leader. The first response counts.
            let read = |request| matches!(request, &Request::Range(_) | &Request::HashKv { .. });
            if self.plan.malformed
                || self.failed_requests.contains(&id.number)
                || self.checker.request(id.number).is_some_and(read)
            {
                return Ok(());
            }
            return Err(Violation::new(format!(
                "there is no request {} for this response",
                id.number
            )));
        };
        self.note(reply.as_ref().map_or(7, |reply| reply.revision.0 as u64));
        let shown = Brief(&reply);
        self.log(
            Actor::Client(client),
            format_args!("gets response to request {}, {shown}", id.number),
        );
        if reply.is_err() {
            self.failed_requests.insert(id.number);
        }
        match (self.clients.get_mut(client), &mut self.following) {
            (Some(waits), _) => *waits = None,
            (None, Some(following)) => following.on_reply(id.number, &reply),
            (None, None) => unreachable!("there is no such client"),
        }
        self.replied += 1;
        if let Ok(Reply { body: ReplyBody::Hash { hash, .. }, .. }) = &reply {
            self.digests.push(*hash);
        }
        self.written.on_reply(id.number, reply.as_ref().ok().map(|reply| reply.revision));
        if self.plan.malformed || self.plan.load {
            return Ok(());
        }
        self.check_response(place, id.number, &reply)?;
        let request = self.checker.request(id.number);
        self.users.on_reply(id.number, request, reply.is_ok())?;
        self.restarts.on_reply(id.number, &reply)?;
        if let [member] = &self.members[..] {
            let serving = member.cores.iter().filter(|core| core.engine.is_serving());
            self.users.known(serving.map(|core| &**core.engine.auth()))?;
        }
        let is_rejected = match reply {
            Err(Error::Corrupt) => self.is_corrupt,
            Err(Error::NoSpace) => self.was_full,
            // Expected on a standby, which rejects an import while another is running.
            Err(Error::TooManyRequests) => self.following.is_some(),
            _ => false,
        };
        self.rejected += usize::from(matches!(reply, Err(Error::NoSpace)));
        if is_rejected {
            self.checker.lost(id.number, self.now_ms);
            return Ok(());
        }
        self.checker.on_reply(id.number, reply, self.now_ms)
    }

    fn tick_all(&mut self, ms: u64) {
        self.now_ms += ms;
        for member in 0..self.members.len() {
            let Member { is_replaced, stopping, stop_by_ms, .. } = &self.members[member];
            if *is_replaced || stopping.is_some() && *stop_by_ms <= self.now_ms {
                self.crash(member, Crash::Kill);
            }
        }
        for member in 0..self.members.len() {
            (0..self.members[member].cores.len()).for_each(|core| self.tick((member, core)));
        }
    }
}
