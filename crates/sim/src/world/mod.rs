//! The simulated world: a cluster with its network, clients and failures, advanced one step at a
//! time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use cored_engine::lane::Contradiction;
use cored_engine::order::Pin;
use cored_engine::request::{Error, HashReply, Reply, ReplyBody, Request, RequestId};
use cored_engine::{Effect, Input, LogEvent, PeerMessage, Step};
use cored_proto::etcdserverpb as pb;
use cored_store::format_version::Release;
use cored_store::probe;
use cored_store::redo::Configuration;
use cored_store::txn::TxnError;
use cored_store::types::{CoreId, Revision};
use cored_store::watch::StreamId;
use cored_wal::testing::Crash;
use prost::Message as _;

use super::checker::Checker;
use super::client::Workload;
use super::history::History;
use super::member::{Core, Member, Phase};
use super::model::ControlModel;
use super::network::Network;
use super::restarts::Restarts;
use super::statistics::{Category, Statistics};
use super::trace::{Actor, Brief, Trace};
use super::users::Users;
use super::violation::Violation;
use super::write_volume::WriteVolume;
use super::{Outcome, Plan, Random};

mod alarms;
mod at_rest;
mod background;
mod checkpoints;
mod clients;
mod conditions;
mod connections;
mod distance;
mod durability;
mod elections;
mod erasure;
mod failures;
mod faults;
mod finish;
mod forced_start;
mod invariants;
mod load;
mod membership;
mod messages;
mod minority;
mod promises;
mod quorum;
mod releases;
mod retention;
mod roles;
mod roster;
mod scaling;
mod scenarios;
mod scheduler;
mod settings;
mod standby;
mod triggers;
mod watches;

use faults::Fault;
use faults::Faults;
use finish::EarlyStop;
use invariants::Invariants;
use releases::Operator;
use retention::RetentionChecker;
pub use scaling::costs::check_costs;
pub use scaling::count_work;
use scheduler::Scheduler;
use settings::Settings;
use standby::Standby;
use triggers::Triggers;

/// Member index and core index.
type CoreIndex = (usize, usize);

pub struct World {
    random: Random,
    plan: Plan,
    settings: Settings,
    scheduler: Scheduler,
    faults: Faults,
    triggers: Triggers,
    lanes: u16,
    members: Vec<Member>,
    /// The latest membership that any member has reported.
    configuration: Configuration,
    /// For each lane 0 term, the latest membership version known to be committed in or before it.
    lists: BTreeMap<u64, u64>,
    network: Network,
    /// A buffer for encoded messages.
    frame: Vec<u8>,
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
    retention: RetentionChecker,
    /// Set if the cluster starts as a standby.
    following: Option<Standby>,
    operator: Operator,
    hosts: roster::Hosts,
    /// In-flight requests, with their client and the core that received them.
    pending: BTreeMap<u64, (usize, CoreIndex)>,
    /// The pins of the slices among them.
    pins: BTreeMap<u64, Pin>,
    /// Requests that got an error, and may get a second response.
    failed_requests: BTreeSet<u64>,
    /// The open watch streams.
    streams: BTreeMap<u64, watches::Stream>,
    /// The memory of the watch responses that slow clients have not yet received.
    unreceived: Vec<(CoreIndex, StreamId, usize)>,
    /// By stream, the parts that have arrived of a message.
    partial_messages: BTreeMap<u64, Vec<u8>>,
    /// Whether a checkpoint is corrupt, which permits `Corrupt` errors.
    is_corrupt: bool,
    /// Whether a read of values has failed, which permits them too.
    has_failed_read: bool,
    /// Whether a disk or a memory has been full, which permits `NoSpace` errors.
    was_full: bool,
    /// Whether a background job may have found its disk full.
    has_lacked_job_space: bool,
    /// Whether a member has lacked memory. It then revokes pins, and lends nothing to forwarded requests.
    has_lacked_memory: bool,
    /// Number of writes rejected for lack of space.
    rejected: usize,
    /// Number of requests that failed for lack of a leader.
    interrupted: usize,
    /// Number of shutdowns that ended at their deadline, without draining.
    overdue_shutdowns: usize,
    outage: Option<conditions::Outage>,
    /// The hashes that members have returned, each with its compaction revision.
    digests: Vec<(i64, u32)>,
    next: u64,
    now_ms: u64,
    fingerprint: u64,
    statistics: Statistics,
}

impl World {
    /// Creates a cluster from a seed. Its members start in [`World::run`].
    pub fn new(seed: u64, mut plan: Plan) -> World {
        let mut random = Random::new(seed);
        // Discard the probes of an earlier run that has failed.
        probe::take();
        let (settings, triggers, draws) = Settings::draw(seed, &mut plan);
        let trace = Trace { now_ms: 0, to: plan.trace };
        if plan.trace.is_some() {
            draws.lines().for_each(|line| trace.line(Actor::Seed, format_args!("{line}")));
        }
        let Settings { lanes, sizes, .. } = settings;
        let all = (1..=plan.members as u64).map(|id| {
            let address =
                if settings.has_roster { roster::entry(id) } else { pb::Member::default() };
            pb::Member { id, ..address }
        });
        let configuration = Configuration { members: all.collect(), ..Configuration::default() };
        let members = configuration.members.iter().map(|pb::Member { id, .. }| {
            let sizes = if plan.load { sizes } else { sizes.vary(&mut random) };
            let mut member = Member::new(*id, &configuration, lanes, sizes, &mut random);
            member.binary = if plan.releases { Release::PREVIOUS } else { Release::OWN };
            member
        });
        let members = members.collect();
        let workload = Workload::any(&mut random);
        let first_control = ControlModel::of(&plan.first_state().control);
        World {
            random,
            plan,
            settings,
            scheduler: Scheduler::default(),
            faults: Faults::default(),
            triggers,
            lanes,
            members,
            configuration,
            lists: BTreeMap::new(),
            network: Network::default(),
            frame: Vec::new(),
            paused: Vec::new(),
            workload,
            clients: vec![None; plan.clients],
            checker: Checker::new(!plan.changes),
            invariants: Invariants::new(History::new(first_control.into())),
            users: Users::new(seed),
            written: WriteVolume::default(),
            restarts: Restarts::default(),
            retention: RetentionChecker::new(sizes.auto_compaction),
            following: None,
            operator: Operator::default(),
            hosts: roster::Hosts::new(plan.members),
            pending: BTreeMap::new(),
            pins: BTreeMap::new(),
            failed_requests: BTreeSet::new(),
            streams: BTreeMap::new(),
            unreceived: Vec::new(),
            partial_messages: BTreeMap::new(),
            is_corrupt: false,
            has_failed_read: false,
            was_full: false,
            has_lacked_job_space: false,
            has_lacked_memory: false,
            rejected: 0,
            interrupted: 0,
            overdue_shutdowns: 0,
            outage: None,
            digests: Vec::new(),
            next: 1,
            now_ms: 0,
            fingerprint: 0xcbf2_9ce4_8422_2325,
            statistics: Statistics::default(),
        }
    }

    /// Runs until the cluster is idle or the plan's time is up, and checks the results. Fails with
    /// the first violation.
    pub fn run(mut self) -> Result<Outcome, Violation> {
        (0..self.members.len()).for_each(|member| self.start(member));
        if let Err(EarlyStop::Broken(violation)) = self.run_to_end() {
            return Err(violation);
        }
        let latest = self.checker.highest_seen().max(self.written.latest());
        self.statistics.revisions = latest.0 as u64 - 1;
        self.statistics.simulated_ms = self.now_ms;
        Ok(Outcome { fingerprint: self.fingerprint, statistics: self.statistics })
    }

    /// Whether the run has a history, against which members and responses are checked.
    fn is_checked(&self) -> bool {
        !self.plan.malformed && !self.plan.load
    }

    fn trace(&self) -> Trace {
        Trace { now_ms: self.now_ms, to: self.plan.trace }
    }

    fn log(&self, who: Actor, what: fmt::Arguments<'_>) {
        self.trace().line(who, what);
    }

    /// The members whose cores all serve as leader. There can be several, if some are stale.
    fn leaders(&self) -> impl Iterator<Item = usize> {
        let serves = |member: &Member| {
            !member.is_removed && member.cores.iter().all(|core| core.engine.is_serving())
        };
        (0..self.members.len()).filter(move |at| serves(&self.members[*at]))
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

    fn input(&mut self, (member, core): CoreIndex, input: Input) {
        self.members[member].cores[core].inputs.push_back(input);
    }

    fn tick(&mut self, (member, core): CoreIndex) {
        if self.paused.contains(&(member, core)) || self.members[member].cores[core].is_at_barrier()
        {
            return;
        }
        let now_ms = self.members[member].clock.now_ms(self.now_ms);
        let core = &mut self.members[member].cores[core];
        let interval_ms = core.engine.tick_interval_ms();
        // Ticks at the shortest interval are not skipped, even if the member's clock is slow.
        if interval_ms <= 100 || now_ms >= core.ticked_ms + interval_ms {
            let logged_bytes = core.take_logged_bytes();
            core.ticked_ms = now_ms;
            let busy_us = core.take_busy_us();
            // There are no connections here, so all of the time is the engine's.
            core.inputs.push_back(Input::Tick { logged_bytes, busy_us, turns_us: busy_us });
        }
        let _ = core.log.tick(now_ms);
    }

    /// Counts and traces the events of a core's latest step.
    fn record_log_events(&mut self, (member, core): CoreIndex) {
        let trace = self.trace();
        let core = &mut self.members[member].cores[core];
        core.fx.waits.clear();
        for event in core.fx.log_events.drain(..) {
            self.triggers.observe(self.statistics.count(Category::LogEvent, &event));
            if let LogEvent::AutoCompaction { at, step: Step::Starting, .. } = event {
                trace.line(core.who, format_args!("compacts automatically below {at}"));
                self.checker.on_compaction(at);
                self.retention.check(at, self.now_ms);
            }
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
        let Member { cores, order, release, clock, directory, .. } = &mut self.members[member];
        let at = &mut cores[core];
        if at.phase == Phase::Acting {
            return self.act((member, core));
        }
        let who = at.who;
        let watermark = order.watermark();
        let calls = directory.fs.calls();
        let ran = release.run(|| at.run(clock.now_ms(trace.now_ms), trace));
        if directory.fs.calls() != calls {
            return Err(Violation::new(format!("{who} waits for the disk (R17)")));
        }
        if order.watermark() != watermark {
            trace.line(who, format_args!("watermark {watermark} → {}", order.watermark()));
        }
        self.retention.record(order.watermark(), self.now_ms);
        self.check_step((member, core))?;
        self.record_log_events((member, core));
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
            let event = self.statistics.count(Category::CoreMessage, &message);
            self.triggers.observe(event);
            cores[usize::from(to.0)].inbox.push_back((CoreId(at as u16), message));
            return self.check_core_message(member, event.name.as_str());
        }
        for core in std::mem::take(&mut cores[at].fx.wake) {
            cores[usize::from(core.0)].woken = true;
        }
        self.check_knowledge(place)?;
        if self.is_checked() {
            self.check_durability(place)?;
        }
        let Core { fx, reads, .. } = &mut self.members[member].cores[at];
        reads.append(&mut fx.reads);
        let Member { cores, transport, .. } = &mut self.members[member];
        transport.greeter.set_version(cores[at].engine.version().release);
        transport.greeter.set_term(cores[0].engine.term());
        transport.greeter.note_durable(cores[at].engine.durable_members_version().unwrap_or(0));
        for (to, message) in std::mem::take(&mut cores[at].fx.peers) {
            trace.line(who, format_args!("sends to member {to}: {}", Brief(&message)));
            self.triggers.observe(self.statistics.count(Category::PeerMessage, &message));
            if let PeerMessage::Raft(_, raft) = &message {
                self.triggers.observe(self.statistics.count(Category::RaftMessage, &raft.msg_type));
                self.invariants.confirmations.on_send(raft, self.next);
            }
            self.send(place, to, message);
        }
        let fx = &mut self.members[member].cores[at].fx;
        let replies = std::mem::take(&mut fx.replies);
        let rare = std::mem::take(&mut fx.rare);
        let watch = std::mem::take(&mut fx.watch);
        for (id, reply) in replies {
            match self.members[member].cores[at].request_id(id) {
                Some(id) => self.deliver(id, reply)?,
                None => assert!(self.plan.malformed, "{who} responds to an unknown request"),
            }
        }
        let mut suspended = Vec::new();
        // These two can crash members, so they wait until the turn is over.
        let mut configuration = None;
        let mut removed = false;
        for effect in rare {
            match effect {
                // `Core::run` has noted it.
                Effect::Serve => {}
                Effect::Fail(latest, error) => self.fail_requests(place, latest, error)?,
                Effect::FailedWatch(stream, error) => self.watch_failed(stream.0, error)?,
                Effect::SuspendedWatch(stream, state) => suspended.push((stream, state)),
                Effect::Recycle(cuts) => {
                    let log = &mut self.members[member].cores[at].log;
                    // Any error resurfaces in the core's next step.
                    let _ = log.recycle(&cuts);
                    let first = log.oldest_segment();
                    trace.line(who, format_args!("removes the segments of its log below {first}"));
                    self.check_recycling(place, &cuts)?;
                }
                // End the run: the member has logged two contradictory epochs, and could not restart.
                Effect::Contradiction(Contradiction::Epoch { .. }) if self.plan.malformed => {
                    self.plan.until_ms = 0;
                }
                Effect::Contradiction(Contradiction::Lost { .. })
                    if self.members[member].is_rolled_back =>
                {
                    trace.line(who, format_args!("notices that it has lost entries"));
                    self.members[member].is_removed = true;
                    self.crash(member, Crash::Kill);
                    return Ok(());
                }
                Effect::Contradiction(_) if self.plan.malformed => {}
                Effect::Contradiction(contradiction) => {
                    let id = self.members[member].id;
                    return Err(Violation::new(format!("member {id}: {contradiction}")));
                }
                Effect::Members(latest) => configuration = Some(latest),
                Effect::Invite(invitation) => self.queue_invitation(member, *invitation),
                Effect::Removed => removed = true,
                Effect::Background(work) => self.queue_job(place, work),
            }
        }
        for (stream, bytes) in self.send_watch_responses(place, watch)? {
            // The checker keeps the events, so they must not refer to the member's memory.
            let response = pb::WatchResponse::decode(&bytes[..]).expect("well encoded");
            self.note(response.header.as_ref().map_or(0, |header| header.revision) as u64);
            trace.line(Actor::Watch(stream.0), format_args!("gets {}", Brief(&response)));
            let shown = response.header.as_ref().map_or(0, |header| header.revision);
            self.restarts.saw(member, Revision(shown));
            if self.is_checked() {
                self.check_published(place, Revision(shown))?;
                self.check_cancellation(stream.0, &response)?;
                self.checker.watched(stream.0, response)?;
            }
        }
        suspended.into_iter().for_each(|(stream, state)| self.resume_watch(member, stream, state));
        self.members[member].cores[at].phase = Phase::Resting;
        if let Some(configuration) = configuration {
            let ids: Vec<u64> = configuration.members.iter().map(|member| member.id).collect();
            trace.line(who, format_args!("learns that the members are {ids:?}"));
            let member = &mut self.members[place.0];
            member.transport.configure(member.id, &configuration);
            let removal_ms = member.cores[0].engine.timeouts().removal_ms;
            member.transport.remove_former_members(self.now_ms + removal_ms);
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
                self.check_shutdown(place.0)?;
                self.crash(place.0, Crash::Kill);
                return Ok(());
            }
        }
        if removed {
            trace.line(who, format_args!("learns that this member was removed"));
            self.check_removal(place.0)?;
            self.members[place.0].is_removed = true;
            self.crash(place.0, Crash::Kill);
            if self.plan.crashes && self.random.one_in(2) {
                // Restart the others too: they must not need the removed member's vote to recover.
                self.crash_all(Crash::Power);
            }
        }
        Ok(())
    }

    /// Fails a core's pending requests up to `latest`.
    fn fail_requests(
        &mut self,
        place: CoreIndex,
        latest: RequestId,
        error: Error,
    ) -> Result<(), Violation> {
        let latest = self.members[place.0].cores[place.1].request_id(latest);
        let is_lost = |(id, (_, of)): (&u64, &(usize, CoreIndex))| {
            (*of == place && Some(*id) <= latest).then_some(*id)
        };
        let lost: Vec<_> = self.pending.iter().filter_map(is_lost).collect();
        lost.into_iter().try_for_each(|id| self.deliver(id, Err(error)))
    }

    fn deliver(&mut self, id: u64, reply: Result<Reply, Error>) -> Result<(), Violation> {
        let Some((client, place)) = self.pending.remove(&id) else {
            // A read is retried if its member becomes the leader. The first response counts.
            let read = |request: &Request| {
                matches!(
                    request,
                    Request::Range(_)
                        | Request::Slice(_)
                        | Request::ReadIndex
                        | Request::HashKv { .. }
                        | Request::Status
                        | Request::Checkpoint
                        | Request::Defragment
                )
            };
            if self.plan.malformed
                || self.failed_requests.contains(&id)
                || self.checker.request(id).is_some_and(read)
            {
                return Ok(());
            }
            return Err(Violation::new(format!("request {id} gets a second response")));
        };
        self.pins.remove(&id);
        self.note(reply.as_ref().map_or(7, |reply| reply.revision.0 as u64));
        let shown = Brief(&reply);
        self.log(Actor::Client(client), format_args!("gets response to request {id}, {shown}"));
        if let Err(error) = &reply {
            self.statistics.errors += 1;
            self.triggers.observe(self.statistics.count(Category::Error, error));
            self.failed_requests.insert(id);
        } else if !self.plan.malformed {
            self.move_member(id);
        }
        match (self.clients.get_mut(client), &mut self.following) {
            (Some(waits), _) => drop(waits.take_if(|awaited| *awaited == id)),
            (None, Some(following)) => following.on_reply(id, &reply),
            (None, None) => unreachable!("there is no such client"),
        }
        self.statistics.responses += 1;
        if let Ok(Reply {
            body: ReplyBody::Hash(HashReply { hash, compact_revision, .. }), ..
        }) = &reply
        {
            self.digests.push((*compact_revision, *hash));
        }
        self.written.on_reply(id, reply.as_ref().ok().map(|reply| reply.revision));
        if !self.is_checked() {
            return Ok(());
        }
        self.check_outage(id, &reply)?;
        let is_retried = self.has_exceeded_allowance(id, &reply);
        if !is_retried {
            self.check_response(place, id, &reply)?;
        }
        let request = self.checker.request(id);
        self.users.on_reply(id, request, reply.as_ref().ok())?;
        self.restarts.on_reply(id, &reply)?;
        if let [member] = &self.members[..] {
            let serving = member.cores.iter().filter(|core| core.engine.is_serving());
            self.users.known(serving.map(|core| &*core.engine.control().auth))?;
        }
        let is_rejected = match reply {
            Err(Error::Corrupt | Error::NoSpace) if self.settings.alarm_period > 0 => true,
            Err(Error::Corrupt) => self.is_corrupt || self.has_failed_read,
            // A full member has no room for a large deletion either.
            Err(Error::NoSpace | Error::Rejected(TxnError::RecordTooLarge)) => self.was_full,
            // A standby also rejects an import while another is running.
            Err(Error::TooManyRequests) => {
                self.following.is_some()
                    || self.has_lacked_memory
                    || self.settings.sizes.limits_in_flight_records()
            }
            _ => false,
        };
        self.rejected += usize::from(matches!(reply, Err(Error::NoSpace)));
        self.interrupted += usize::from(matches!(
            reply,
            Err(Error::LeaderChanged | Error::NoLeader | Error::Timeout)
        ));
        if is_rejected {
            self.checker.lost(id, self.now_ms);
            return Ok(());
        }
        // What a member would retry must have had no effect, as without a leader.
        let reply = if is_retried { Err(Error::NoLeader) } else { reply };
        self.checker.on_reply(id, reply, self.now_ms)
    }
}
