//! A simulated member: its cores, checkpoints and logs, on disks that tear writes and fail.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use cored_disk::Error;
use cored_disk::checkpoints::Checkpoints;
use cored_disk::checkpoints::transfer::{CheckpointSender, Senders};
use cored_disk::data_dir::Identity;
use cored_disk::logs::{CoreLog, Logs};
use cored_engine::lane::LogRecord;
use cored_engine::order::{Order, Pin, Quota};
use cored_engine::request::{Request, RequestId};
use cored_engine::{
    CoreMessage, DiskSpace, Effect, Effects, Engine, EngineSettings, Input, Memory, ValueReadId,
};
use cored_store::cluster::Members;
use cored_store::format_version::Release;
use cored_store::mvcc::ValueRead;
use cored_store::probe;
use cored_store::redo::Configuration;
use cored_store::types::{CoreId, LaneId, Position};
use cored_wal::testing::{Crash, FaultRates, MemoryDisk, Pace};

use super::clock::Clock;
use super::data_directory::{DataDirectory, StartupInput};
use super::job::Job;
use super::limits::Sizes;
use super::trace::{Actor, Trace};
use super::transport::Transport;
use super::wal_model::WalModel;
use super::{Plan, Random};

/// A tenth of the default election timeout.
pub(super) const RAFT_TICK_MS: u64 = 100;

/// For how long a request keeps its core busy: about as long as one of Kubernetes' updates.
const REQUEST_US: u64 = 35;

/// A core's progress through its turn.
#[derive(Debug, PartialEq, Eq, Clone, Copy)]
pub(super) enum Phase {
    Resting,
    Begun,
    Stepped,
    Acting,
}

pub(super) struct Core {
    pub(super) who: Actor,
    pub(super) engine: Engine,
    pub(super) log: CoreLog<MemoryDisk>,
    pub(super) phase: Phase,
    pub(super) inputs: VecDeque<Input>,
    pub(super) inbox: VecDeque<(CoreId, CoreMessage)>,
    /// The reads of values that its disk has yet to carry out.
    pub(super) reads: Vec<(ValueReadId, ValueRead)>,
    pub(super) woken: bool,
    /// The IDs of the requests to this core. As in the server, its engine knows them by numbers that
    /// restart with the process: request `n` is at index `n - 1`.
    pub(super) requests: Vec<u64>,
    /// Whether the core has started serving clients.
    pub(super) is_open: bool,
    /// The time of the last tick, by the member's clock.
    pub(super) ticked_ms: u64,
    pub(super) fx: Effects,
    pub(super) mesh: VecDeque<(CoreId, CoreMessage)>,
    /// For `World::check_step`: the turn and the records that the last step has logged, and the
    /// turn that it has found durable.
    pub(super) written: Option<(u64, Vec<(LaneId, LogRecord)>)>,
    pub(super) persisted: Option<u64>,
    logged_bytes: u64,
    /// The requests that [`Core::take_busy_us`] has accounted for.
    timed_requests: usize,
    pub(super) turns: u64,
    /// The number of messages received from other cores.
    pub(super) messages: u64,
    /// The entries of the store that this turn has visited, and the most that any turn has; see
    /// [`probe::visit_entries`].
    turn_entries: u64,
    pub(super) turn_entries_max: u64,
}

impl Core {
    pub(super) fn wants_turn(&self) -> bool {
        self.woken || self.engine.wants_turn() || !self.inputs.is_empty() || !self.inbox.is_empty()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.phase == Phase::Resting
            && !self.wants_turn()
            && !self.is_at_barrier()
            && self.reads.is_empty()
            && !self.log.pending()
            && self.log.unpersisted_turns() == 0
    }

    /// Queues the request with this ID.
    pub(super) fn request(&mut self, id: RequestId, request: Request) {
        self.requests.push(id.number);
        let number = self.requests.len() as u64;
        self.inputs.push_back(Input::Request(RequestId { number, ..id }, request));
    }

    /// The ID of the request that the engine knows as `id`.
    pub(super) fn request_id(&self, id: RequestId) -> Option<u64> {
        self.requests.get(id.number.checked_sub(1)? as usize).copied()
    }

    /// The simulated busy time since the last call.
    pub(super) fn take_busy_us(&mut self) -> u64 {
        let before = std::mem::replace(&mut self.timed_requests, self.requests.len());
        (self.requests.len() - before) as u64 * REQUEST_US
    }

    pub(super) fn take_logged_bytes(&mut self) -> u64 {
        let bytes = self.log.stats().bytes;
        bytes - std::mem::replace(&mut self.logged_bytes, bytes)
    }

    /// Runs the next step of a turn, except the last, in which `World::act` carries out the
    /// effects. Fails if the log has failed, and the member must then stop.
    pub(super) fn run(&mut self, now_ms: u64, trace: Trace) -> Result<(), cored_wal::Error> {
        if let Some(input @ Input::Persisted(turn)) = self.log.take_durable(now_ms)? {
            self.inputs.push_back(input);
            self.persisted = Some(turn);
        }
        let entries = probe::visited_entries();
        match self.phase {
            Phase::Resting => {
                if self.wants_turn() || now_ms >= self.engine.turn_due_ms() {
                    self.woken = false;
                    self.turns += 1;
                    self.engine.begin();
                    self.phase = Phase::Begun;
                }
            }
            Phase::Begun => {
                self.messages += self.inbox.len() as u64;
                for (from, message) in self.inbox.drain(..) {
                    self.engine.step(Input::Mesh(from, message), now_ms, &mut self.fx);
                }
                while let Some(input) = self.inputs.pop_front() {
                    self.engine.step(input, now_ms, &mut self.fx);
                }
                self.turn_entries = probe::visited_entries() - entries;
                self.phase = Phase::Stepped;
            }
            Phase::Stepped => {
                self.engine.flush(now_ms, &mut self.fx);
                self.turn_entries += probe::visited_entries() - entries;
                self.turn_entries_max = self.turn_entries_max.max(self.turn_entries);
                self.engine.check();
                self.phase = Phase::Acting;
                self.mesh.extend(self.fx.mesh.drain(..));
                for (lane, record) in &self.fx.records {
                    trace.stored(self.who, *lane, record);
                }
                self.written = self.fx.turn.map(|turn| (turn, self.fx.records.clone()));
                self.is_open |= self.fx.rare.iter().any(|effect| matches!(effect, Effect::Serve));
                // Any error resurfaces in the core's next step.
                let _ = self.log.write_turn(&mut self.fx, now_ms);
            }
            Phase::Acting => unreachable!("`World::act` runs this step"),
        }
        Ok(())
    }
}

/// What a member's memory lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemoryFault {
    /// Something else has taken it.
    Short,
    /// Room for the stored data.
    Full,
    /// Also room for new versions.
    Overflowing,
    /// Also what it needs to start.
    Exhausted,
}

pub(super) struct Member {
    /// The member ID, which is also its Raft ID.
    pub(super) id: u64,
    configuration: Configuration,
    /// The directory ID.
    pub(super) directory_id: u64,
    pub(super) transport: Transport,
    /// The peer URLs that the member has had, oldest first. It has left the first `former_addresses`.
    pub(super) addresses: Vec<Vec<String>>,
    pub(super) former_addresses: usize,
    /// Whether it is an added member that copies a checkpoint before it connects.
    pub(super) joins: bool,
    /// The running release, and the one that the next restart will use.
    pub(super) release: Release,
    pub(super) binary: Release,
    /// Whether the operator downgraded this member too early, before the cluster was ready for it.
    pub(super) is_too_early: bool,
    /// Whether it was removed from the cluster, or rejected after losing its disk.
    pub(super) is_removed: bool,
    /// Whether its checkpoint was replaced by another member's. It then stops, after a delay.
    pub(super) is_replaced: bool,
    /// During shutdown, the cores that have drained.
    pub(super) stopping: Option<BTreeSet<usize>>,
    pub(super) stop_by_ms: u64,
    /// The watermark when the shutdown began, if the member had peers then.
    pub(super) stopped_at: Option<Position>,
    /// Whether its data directory was ever replaced by an older copy.
    pub(super) is_rolled_back: bool,
    lanes: u16,
    pub(super) order: Arc<Order>,
    /// The revision at which clients read slices.
    pub(super) pin: Option<Pin>,
    pub(super) cores: Vec<Core>,
    pub(super) directory: DataDirectory,
    /// The disk of each core's log.
    pub(super) disks: Vec<MemoryDisk>,
    pub(super) wal: WalModel,
    /// The epoch and the position at which the gap-free history in the logs ended at startup.
    pub(super) recovered: (u64, Position),
    /// Whether the next start has `--force-new-cluster`.
    pub(super) is_forced: bool,
    /// For the next start.
    pub(super) raft_tick_ms: u64,
    pub(super) priority: u64,
    pub(super) checkpoints: Checkpoints,
    /// The requests to freeze or to swap that its cores have not completed yet.
    pub(super) checkpoint_steps: usize,
    /// The queue of the background thread.
    pub(super) jobs: VecDeque<Job>,
    pub(super) senders: Senders,
    /// The peer whose checkpoint the next startup copies if its own index is corrupt.
    pub(super) repair_source: Option<CheckpointSender>,
    pub(super) sizes: Sizes,
    pub(super) clock: Clock,
    pub(super) is_full: bool,
    pub(super) memory_fault: Option<MemoryFault>,
    /// While set, no disk write completes.
    pub(super) disks_stalled: bool,
    /// Whether reads of values stall, while writes complete.
    pub(super) reads_stalled: bool,
    /// While set, no checkpoint completes.
    pub(super) builds_stalled: bool,
}

impl Member {
    pub(super) fn new(
        id: u64,
        configuration: &Configuration,
        lanes: u16,
        sizes: Sizes,
        random: &mut Random,
    ) -> Member {
        Member::with_directory_id(id, random.number() | 1, configuration, lanes, sizes, random)
    }

    pub(super) fn with_directory_id(
        id: u64,
        directory_id: u64,
        configuration: &Configuration,
        lanes: u16,
        sizes: Sizes,
        random: &mut Random,
    ) -> Member {
        // As in the server's `identity` file, the initial membership has no directory IDs.
        let configuration = Configuration {
            directory_ids: BTreeMap::new(),
            incarnation: 0,
            ..configuration.clone()
        };
        let is_single = configuration == Configuration::single(id);
        let identity = Identity {
            cluster: 1,
            member: id,
            directory_id,
            lanes,
            logs: 0..0,
            checkpoint: false,
            name: String::new(),
            configuration: if is_single { Configuration::default() } else { configuration.clone() },
        };
        let directory = DataDirectory::new(&identity, random);
        let members = Members {
            cluster_id: 1,
            own_id: id,
            directory_id,
            configuration: configuration.clone(),
        };
        Member {
            id,
            directory_id,
            transport: Transport::new(&members, lanes, 0),
            addresses: vec![Vec::new()],
            former_addresses: 0,
            joins: false,
            configuration,
            release: Release::OWN,
            binary: Release::OWN,
            is_too_early: false,
            is_removed: false,
            is_replaced: false,
            stopping: None,
            stop_by_ms: 0,
            stopped_at: None,
            is_rolled_back: false,
            lanes,
            order: Arc::new(Order::new(lanes, 1, Position::START)),
            pin: None,
            cores: Vec::new(),
            checkpoints: directory.checkpoints(sizes).expect("the directory is empty"),
            jobs: VecDeque::new(),
            senders: Senders::default(),
            repair_source: None,
            directory,
            disks: Vec::new(),
            wal: WalModel::default(),
            is_forced: false,
            raft_tick_ms: RAFT_TICK_MS,
            priority: cored_engine::lane::DEFAULT_PRIORITY,
            checkpoint_steps: 0,
            recovered: Default::default(),
            sizes,
            clock: Clock::default(),
            is_full: false,
            memory_fault: None,
            disks_stalled: false,
            reads_stalled: false,
            builds_stalled: false,
        }
    }

    /// Opens all logs and creates a random number of cores. Returns the membership, if the logs or
    /// the checkpoint contain one.
    pub(super) fn start(
        &mut self,
        plan: Plan,
        random: &mut Random,
    ) -> Result<Option<Configuration>, Error> {
        self.release = self.binary;
        self.is_too_early &= self.release < Release::OWN;
        self.release.run(|| self.begin(plan, random))
    }

    fn begin(&mut self, plan: Plan, random: &mut Random) -> Result<Option<Configuration>, Error> {
        // A forced start drops entries on purpose.
        let keeps_all = !self.is_forced && !plan.malformed && !plan.load;
        let logs = self.open_logs(plan, random)?;
        self.checkpoints.set_identity(&self.directory.identity());
        self.jobs.push_back(Job::TidyUp);
        self.disks = self.directory.disks();
        for disk in &self.disks {
            disk.set_pace(Pace::Stepwise);
            if plan.disk_faults && random.one_in(4) {
                disk.set_odds(FaultRates { failed: 3000, short: 1000, ..FaultRates::default() });
            }
        }
        let known = logs.recovery.start.members.clone();
        let latest = known.as_ref().filter(|it| it.replaces(&self.configuration));
        let configuration = latest.unwrap_or(&self.configuration).clone();
        let recovered = WalModel::recovered(&logs.recovery.lanes, configuration.version);
        let before = std::mem::replace(&mut self.wal, recovered);
        if keeps_all && let Err(what) = self.wal.check_recovery(&before) {
            panic!("member {}: {what}", self.id);
        }
        self.order =
            Arc::new(Order::new(self.lanes, self.disks.len() as u16, logs.recovery.start.at));
        self.recovered = logs.recovery.start.committed.exposed;
        let session = random.number();
        if self.sizes.has_priorities {
            self.priority = random.below(4);
            // No run reaches these quotas, but the members must agree on one.
            self.order.usage().set_own_quota(Quota::Derived((1 + random.below(4) as i64) << 40));
        }
        let cores = logs.into_cores(&EngineSettings {
            member: self.id,
            session,
            first_term: session % 4 * 1000,
            members: self.configuration.clone(),
            order: Arc::clone(&self.order),
            checkpoint_bytes: self.sizes.log_bytes,
            scales_wal_limit: true,
            memory: self.sizes.memory(),
            raft_tick_ms: self.raft_tick_ms,
            priority: self.priority,
            hub: self.sizes.hub,
            auto_compaction: self.sizes.auto_compaction,
            limits: self.sizes.limits,
        });
        let Member { id: member, directory_id, release, .. } = *self;
        let members = Members { cluster_id: 1, own_id: member, directory_id, configuration };
        self.checkpoint_steps = 0;
        self.transport = Transport::new(&members, self.lanes, session);
        self.cores = cores
            .into_iter()
            .map(|(setup, log)| Core {
                who: Actor::Core(self.id, usize::from(setup.core.0)),
                engine: Engine::new(setup),
                log,
                phase: Phase::Resting,
                inputs: VecDeque::new(),
                inbox: VecDeque::new(),
                reads: Vec::new(),
                woken: true,
                requests: Vec::new(),
                is_open: false,
                ticked_ms: 0,
                fx: Effects::default(),
                mesh: VecDeque::new(),
                written: None,
                persisted: None,
                logged_bytes: 0,
                timed_requests: 0,
                turns: 0,
                messages: 0,
                turn_entries: 0,
                turn_entries_max: 0,
            })
            .collect();
        self.cores[0].inputs.push_back(Input::DirectoryId { member, directory_id });
        self.cores[0].inputs.push_back(Input::Release { member, release });
        Ok(known)
    }

    /// Runs the server's startup, possibly after some that crash.
    fn open_logs(&mut self, plan: Plan, random: &mut Random) -> Result<Logs<MemoryDisk>, Error> {
        let sizes = self.sizes;
        let is_forced = std::mem::take(&mut self.is_forced);
        loop {
            // Another core count rewrites the logs, so keep it often enough for them to grow old.
            let cores = match self.directory.identity().logs.len() as u16 {
                same @ 1.. if random.coin() => same,
                _ => sizes.draw_cores(random),
            };
            let mut opened = self.directory.checkpoints(self.sizes);
            if let Err(Error::Index { .. }) = opened {
                self.repair_index();
                opened = self.directory.checkpoints(self.sizes);
            }
            self.checkpoints = opened.expect("the checkpoint is valid");
            let checkpoint = self.checkpoints.checkpoint();
            let state = &match checkpoint {
                Some(_) => self.checkpoints.state().expect("the checkpoint is valid"),
                None => plan.first_state(),
            };
            let input = StartupInput { state, checkpoint, cores, sizes, is_forced };
            if !plan.crashes || !random.one_in(3) {
                return self.directory.start(input);
            }
            self.directory.interrupt_startup(input, random);
        }
    }

    /// Resets the member to an empty disk, keeping its ID.
    pub(super) fn lose_disk(&mut self, random: &mut Random) {
        let Member { id, configuration, lanes, sizes, binary, .. } = &*self;
        let empty = Member::new(*id, configuration, *lanes, *sizes, random);
        *self = Member {
            binary: *binary,
            addresses: self.addresses.clone(),
            former_addresses: self.former_addresses,
            ..empty
        };
    }

    /// Replaces the data directory with an older `copy`. The process must be killed next.
    pub(super) fn roll_back(&mut self, copy: DataDirectory) {
        self.directory = copy;
        self.wal = WalModel::default();
        self.is_rolled_back = true;
    }

    /// False for an admitted member whose applicant has not learned of that.
    pub(super) fn has_started(&self) -> bool {
        !self.disks.is_empty()
    }

    /// The version of the membership that the member was created with.
    pub(super) fn first_version(&self) -> u64 {
        self.configuration.version
    }

    /// The latest membership that the engine has reported.
    pub(super) fn list(&self) -> &Configuration {
        self.transport.greeter.list()
    }

    pub(super) fn trace_startup(&self, trace: Trace) {
        let cores = self.cores.len();
        let lanes = self.lanes;
        let at = self.order.watermark();
        let what = format_args!("starts at revision {at}, cores: {cores}, lanes: {lanes}");
        trace.line(Actor::Member(self.id), what);
    }

    /// Fills the disks, as another application might, leaving room for `segments` segments per log.
    pub(super) fn fill_disks(&mut self, segments: usize, trace: Trace) {
        trace.line(Actor::Member(self.id), format_args!("has full disks"));
        for disk in &self.disks {
            disk.set_capacity(Some(
                (used_bytes(disk) + segments * self.sizes.segment_bytes) as u64,
            ));
        }
        self.is_full = true;
        self.cores[0].inputs.push_back(Input::Disk(DiskSpace::Full));
    }

    /// Reports a change of the memory, as the server's governor does.
    pub(super) fn set_memory_fault(&mut self, fault: Option<MemoryFault>, trace: Trace) {
        if std::mem::replace(&mut self.memory_fault, fault) == fault {
            return;
        }
        trace.line(Actor::Member(self.id), format_args!("has the memory fault {fault:?}"));
        let ample = self.sizes.memory();
        let full = Memory { stored_bytes_max: 0, ..ample };
        let memory = match fault {
            None => ample,
            Some(MemoryFault::Short) => Memory { is_short: true, ..ample },
            Some(MemoryFault::Full) => full,
            Some(MemoryFault::Overflowing) => Memory { versions_bytes_max: 64, ..full },
            Some(MemoryFault::Exhausted) => Memory { usable_bytes: 0, ..full },
        };
        self.cores[0].inputs.push_back(Input::Memory(memory));
    }

    pub(super) fn log_bytes(&self) -> u64 {
        self.disks.iter().map(used_bytes).sum::<usize>() as u64
    }

    pub(super) fn can_finish_read(&self, core: usize) -> bool {
        !self.reads_stalled && !self.cores[core].reads.is_empty()
    }

    pub(super) fn free_disks(&mut self, trace: Trace) {
        if !std::mem::take(&mut self.is_full) {
            return;
        }
        trace.line(Actor::Member(self.id), format_args!("has space on its disks again"));
        self.disks.iter().for_each(|disk| disk.set_capacity(None));
        for core in &mut self.cores {
            // Any error resurfaces in the core's next step.
            let _ = core.log.retry_prepare_next();
        }
        self.cores[0].inputs.push_back(Input::Disk(DiskSpace::Free));
    }

    /// Flushes and closes the logs, as a member does once all its cores have drained.
    pub(super) fn close_logs(&mut self) {
        for disk in &self.disks {
            disk.set_odds(FaultRates::default());
            disk.set_pace(Pace::Immediate);
            disk.set_capacity(None);
            disk.finish_all();
        }
        // A log that failed earlier is left as if after a crash.
        self.cores.drain(..).for_each(|core| drop(core.log.close()));
    }

    /// Whether the next restart's release can read the logs and the checkpoint. If not, the real
    /// binary exits with code 16 and changes nothing.
    pub(super) fn can_start(&self) -> bool {
        let directory = self.directory.crash(Crash::Kill);
        let started = self.binary.run(|| {
            let checkpoints = directory.checkpoints(self.sizes)?;
            let checkpoint = checkpoints.checkpoint();
            let state = &checkpoints.state()?;
            let cores = self.disks.len() as u16;
            let sizes = self.sizes;
            directory.start(StartupInput { state, checkpoint, cores, sizes, is_forced: false })
        });
        !started.is_err_and(|error| error.code() == 16)
    }

    /// Kills the process, or cuts the power.
    pub(super) fn crash(&mut self, how: Crash) {
        self.directory = self.directory.crash(how);
        self.disks = self.directory.disks();
        self.jobs.clear();
        self.senders = Senders::default();
        self.is_replaced = false;
        self.cores.clear();
        self.pin = None;
        // The disks have space again after a restart.
        self.is_full = false;
        self.memory_fault = None;
        self.stopping = None;
    }
}

fn used_bytes(disk: &MemoryDisk) -> usize {
    disk.segments().into_iter().map(|segment| disk.content(segment).len()).sum()
}
