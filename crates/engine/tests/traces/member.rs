//! A member's engines, with a log and a checkpoint in memory. Writes are durable by the next turn.

use std::collections::BTreeMap;
use std::sync::Arc;

use cored_engine::checkpoint_format::Manifest;
use cored_engine::lane::{LogRecord, RecoveredLane};
use cored_engine::order::{Order, Role};
use cored_engine::replay::{CheckpointState, Recovery};
use cored_engine::{CheckpointBuild, CoreMessage, Effects, Engine, EngineSettings, Input, Setup};
use cored_store::limits::Limits;
use cored_store::mvcc::build::MemorySink;
use cored_store::mvcc::checkpoint::{
    Checkpoint, CheckpointFile, CheckpointLoader, FileId, ValueSettings,
};
use cored_store::redo::Configuration;
use cored_store::types::{CoreId, LaneId, Position};
use cored_store::watch::HubConfig;

/// The traces report no growth of the logs, so this only limits the entries that are retained.
const CHECKPOINT_BYTES: u64 = 16 << 10;

const HUB: HubConfig = HubConfig {
    cluster_id: 1,
    member_id: 1,
    max_request_bytes: 1 << 20,
    progress_notify_ms: 600_000,
    unread_bytes: 1 << 20,
    reads_max: 16,
    history_bytes: 1 << 20,
};

pub struct Core {
    pub engine: Engine,
    pub inputs: Vec<Input>,
    pub inbox: Vec<(CoreId, CoreMessage)>,
    pub is_woken: bool,
    fx: Effects,
}

#[derive(Clone, Default)]
pub struct StoredCheckpoint {
    pub manifest: Option<Manifest>,
    files: BTreeMap<u64, Arc<dyn CheckpointFile>>,
}

impl StoredCheckpoint {
    fn load(&self) -> Option<Arc<Checkpoint>> {
        let Manifest { at, contents, .. } = self.manifest.clone()?;
        let open = |file: FileId| Ok(Arc::clone(&self.files[&file.checkpoint]));
        let settings = ValueSettings::default();
        let loader = CheckpointLoader::new(at, contents, (&settings, None), &open);
        Some(Arc::new(loader.and_then(CheckpointLoader::finish).expect("all files are there")))
    }

    pub fn build(&mut self, build: &CheckpointBuild) -> Option<Arc<Checkpoint>> {
        let number = self.manifest.as_ref().map_or(1, |last| last.number + 1);
        let mut sink = MemorySink::new(number);
        let contents = build
            .contents(&mut sink, &ValueSettings::default(), u64::MAX)
            .expect("no errors in memory");
        self.files.insert(number, Arc::new(sink.bytes));
        self.manifest = Some(build.manifest(number, 1, 1, contents));
        self.load()
    }
}

pub struct Member {
    pub id: u64,
    pub priority: u64,
    core_count: u16,
    first_membership: Configuration,
    /// The state before the first log entry.
    pub first_state: CheckpointState,
    /// Each lane's log records.
    log: Vec<Vec<LogRecord>>,
    pub checkpoint: StoredCheckpoint,
    pub order: Arc<Order>,
    /// Empty while the member is down.
    pub cores: Vec<Core>,
    starts: u64,
}

impl Member {
    pub fn new(id: u64, core_count: u16, lanes: u16, first_membership: Configuration) -> Member {
        Member {
            id,
            priority: cored_engine::lane::DEFAULT_PRIORITY,
            core_count,
            first_membership,
            first_state: CheckpointState::default(),
            log: vec![Vec::new(); usize::from(lanes)],
            checkpoint: StoredCheckpoint::default(),
            order: Arc::new(Order::new(lanes, core_count, Position::START)),
            cores: Vec::new(),
            starts: 0,
        }
    }

    pub fn start(&mut self) {
        let state = match &self.checkpoint.manifest {
            Some(manifest) => CheckpointState::of(manifest).expect("a valid manifest"),
            None => self.first_state.clone(),
        };
        // Like the server, rewrite the log, in case the checkpoint is a copy.
        self.log = self.recover(&state).lanes.iter().map(|lane| lane.records().collect()).collect();
        let recovery = self.recover(&state);
        let (cores, lanes, checkpoint) =
            (self.core_count, self.log.len() as u16, self.checkpoint.load());
        let mut groups: Vec<_> = (0..).map(LaneId).zip(recovery.lanes).collect();
        self.order = Arc::new(Order::new(lanes, cores, recovery.start.at));
        self.starts += 1;
        let core = |core| {
            let engine = Engine::new(Setup {
                core: CoreId(core),
                cores,
                lanes,
                start: recovery.start.clone(),
                groups: groups.extract_if(.., |(lane, _)| lane.0 % cores == core).collect(),
                checkpoint: checkpoint.clone(),
                log_bytes: 0,
                settings: EngineSettings {
                    member: self.id,
                    session: self.starts,
                    first_term: 0,
                    members: self.first_membership.clone(),
                    order: Arc::clone(&self.order),
                    checkpoint_bytes: CHECKPOINT_BYTES,
                    scales_wal_limit: false,
                    memory: cored_engine::Memory::ample(1 << 30),
                    raft_tick_ms: 100,
                    hub: HubConfig { member_id: self.id, ..HUB },
                    priority: self.priority,
                    auto_compaction: None,
                    limits: Limits::SERVER,
                },
            });
            Core {
                engine,
                inputs: Vec::new(),
                inbox: Vec::new(),
                is_woken: true,
                fx: Effects::default(),
            }
        };
        self.cores = (0..cores).map(core).collect();
    }

    fn recover(&self, state: &CheckpointState) -> Recovery {
        let read = |(lane, records): (usize, &Vec<LogRecord>)| {
            let mut read = RecoveredLane::new(state.lanes.get(lane).copied().unwrap_or_default());
            records.iter().for_each(|record| read.add(record).expect("a valid record"));
            read
        };
        Recovery::new(self.log.iter().enumerate().map(read).collect(), state).expect("a valid log")
    }

    /// Queues an input at core 0.
    pub fn input(&mut self, input: Input) {
        self.cores[0].inputs.push(input);
    }

    pub fn core_of(&mut self, lane: LaneId) -> &mut Core {
        &mut self.cores[usize::from(lane.0 % self.core_count)]
    }

    pub fn lose(&mut self, lane: LaneId) {
        let core = self.core_of(lane);
        core.engine.lose(lane);
        core.is_woken = true;
    }

    /// Runs a turn of a core and logs its records, unless it has no work or waits at the barrier.
    pub fn turn(&mut self, core: usize, now_ms: u64) -> Option<Effects> {
        let Core { engine, inputs, inbox, is_woken, fx } = &mut self.cores[core];
        let has_work = *is_woken || engine.wants_turn() || !inputs.is_empty() || !inbox.is_empty();
        if !has_work || engine.wants_role_change() {
            return None;
        }
        *is_woken = false;
        engine.begin();
        let messages = inbox.drain(..).map(|(from, message)| Input::Mesh(from, message));
        messages.chain(inputs.drain(..)).for_each(|input| engine.step(input, now_ms, fx));
        engine.flush(now_ms, fx);
        engine.check();
        for (lane, record) in &fx.records {
            self.log[usize::from(lane.0)].push(record.clone());
        }
        inputs.extend(fx.turn.map(Input::Persisted));
        Some(std::mem::take(fx))
    }

    /// Changes the role if all cores are at the barrier, and returns the new one.
    pub fn change_role(&mut self, now_ms: u64) -> Option<Role> {
        if self.cores.is_empty() || !self.cores.iter().all(|it| it.engine.wants_role_change()) {
            return None;
        }
        let leave = |it: &mut Core| it.engine.leave_role(std::mem::take(&mut it.inbox), &mut it.fx);
        let changes: Vec<_> = self.cores.iter_mut().map(leave).collect();
        for (core, change) in self.cores.iter_mut().zip(changes) {
            core.engine.enter_role(change, now_ms, &mut core.fx);
        }
        Some(self.cores[0].engine.role())
    }
}
