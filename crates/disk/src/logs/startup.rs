//! A member's startup, from its latest checkpoint and its logs to the [`Setup`] of each engine. It
//! does not know whether the disks are real.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use cored_engine::lane::{LogRecord, RecoveredLane};
use cored_engine::replay::{CheckpointState, RecoverError, Recovery, new_cluster};
use cored_engine::{EngineSettings, Setup};
use cored_proto::etcdserverpb as pb;
use cored_store::mvcc::checkpoint::Checkpoint;
use cored_store::probe::probe;
use cored_store::redo::Configuration;
use cored_store::types::{CoreId, LaneId};
use cored_wal::{Log, Options, Record, RecoverySummary, Sequence};

use super::core_log::CoreLog;
use super::directory::LogDirectory;
use super::ends::{EndRecorder, LogEnds};
use super::replay_memory::{LargeRevisions, ReplayMemory};
use super::retention::SegmentRetention;
use crate::Error;
use crate::file_system::FileSystem;
use crate::identity::{self, IDENTITY, Identity};

/// A rewrite waits for the disk whenever this much is queued.
const REWRITE_QUEUE_BYTES: usize = 4 << 20;

pub struct Startup<'a, L> {
    pub directory: &'a L,
    pub fs: &'a dyn FileSystem,
    /// The locked `member` directory.
    pub path: &'a Path,
    /// The contents of its identity file. Startup keeps both equal.
    pub identity: &'a mut Identity,
    /// How far its logs are known to have been durable.
    pub ends: LogEnds,
    /// The state and the keys of the latest checkpoint.
    pub state: &'a CheckpointState,
    pub checkpoint: Option<&'a Arc<Checkpoint>>,
    pub cores: u16,
    /// The options of all logs, apart from ID and owner.
    pub options: Options,
    /// The process's memory limit.
    pub memory_bytes: u64,
    /// Whether each log is read by a thread of its own.
    pub is_concurrent: bool,
}

/// One open log per core, and the state recovered from them.
pub struct Logs<D> {
    open: Vec<CoreLog<D>>,
    checkpoint: Option<Arc<Checkpoint>>,
    pub recovery: Recovery,
    pub records: u64,
    /// Total size of those records.
    pub bytes: u64,
    /// Size of the logs including padding, or 0 if the latest checkpoint covers everything in them.
    used_bytes: u64,
}

/// An open log and its lanes.
struct LogRead<D> {
    log: CoreLog<D>,
    summary: RecoverySummary,
    lanes: Vec<(LaneId, RecoveredLane)>,
}

impl<L: LogDirectory> Startup<'_, L> {
    /// Opens one log per core, and recovers the lanes from them and the checkpoint. Replaces the
    /// generation if necessary, which takes disk space and memory for one copy of the entries after
    /// the checkpoint.
    ///
    /// # Errors
    /// A log is missing, corrupt, unusable, or belongs to another or an earlier member. No record
    /// is lost. Only after [`Error::Rewrite`] and [`Error::Log`] may the caller retry without
    /// reading the identity file again.
    pub fn open(&mut self) -> Result<Logs<L::Disk>, Error> {
        // The previous process may have been killed before its identity file was durable.
        let synced = self.fs.sync_directory(self.path);
        synced.map_err(|source| Error::Directory { path: self.path.to_owned(), source })?;
        check_generation(self.directory, self.identity)?;
        let logs = if self.identity.logs.is_empty() {
            let logs = self.read(0..self.cores)?;
            // An earlier copy of this directory may have had longer logs with the same IDs.
            self.ends.remove(self.fs, self.path).map_err(Error::directory(self.path))?;
            self.switch(Identity { logs: 0..self.cores, ..self.identity.clone() })?;
            logs
        } else {
            self.read(self.identity.logs.clone())?
        };
        let mut lanes = logs.recovery.lanes.iter();
        if logs.open.len() == usize::from(self.cores) && !lanes.any(RecoveredLane::needs_rewrite) {
            return Ok(logs);
        }
        self.rewrite(logs.open, logs.recovery.lanes, self.identity.configuration.clone())
    }

    /// Atomically removes all other members from `members`, the current membership. `logs` is the
    /// result of [`Startup::open`], and `incarnation` a new random number other than 0, which makes
    /// the old members and the new cluster reject each other. `first_term` is the Unix time in
    /// milliseconds.
    pub fn force_new_cluster(
        &mut self,
        logs: Logs<L::Disk>,
        members: &Configuration,
        incarnation: u64,
        first_term: u64,
    ) -> Result<Logs<L::Disk>, Error> {
        let Identity { member, directory_id, .. } = *self.identity;
        let own = members.members.iter().find(|it| it.id == member).expect("it is a member");
        let configuration = Configuration {
            version: members.version.max(new_cluster::latest_version(&logs.recovery)) + 1,
            members: vec![pb::Member {
                is_learner: false,
                client_ur_ls: Vec::new(),
                ..own.clone()
            }],
            joining: Vec::new(),
            directory_ids: [(member, directory_id)].into(),
            incarnation,
        };
        let lanes = new_cluster::force_new_cluster(logs.recovery, &configuration, first_term);
        self.rewrite(logs.open, lanes, configuration)
    }

    /// Replaces the logs `old` with a new generation that holds `lanes`, and opens it.
    fn rewrite(
        &mut self,
        old: Vec<CoreLog<L::Disk>>,
        lanes: Vec<RecoveredLane>,
        configuration: Configuration,
    ) -> Result<Logs<L::Disk>, Error> {
        let current = self.identity.logs.clone();
        // IDs wrap only after thousands of rewrites, so old files are not mistaken for new ones.
        let wraps = current.end.checked_add(self.cores).is_none();
        let first = if wraps { 0 } else { current.end };
        let next = first..first + self.cores;
        tracing::info!(from = ?current, to = ?next, "rewriting the logs");
        for (log, mut old) in current.clone().zip(old) {
            // Free the space of its spare files.
            let closed = old.keep_spares(false).and_then(|()| old.close());
            closed.map_err(|source| Error::Log { log, source })?;
        }
        for log in next.clone() {
            let own = (0..).map(LaneId).zip(&lanes).skip(usize::from(log - first));
            if let Err(source) = self.write_log(log, own.step_by(self.cores.into())) {
                probe("a rewrite of the logs fails");
                self.directory.retain(current)?;
                return Err(Error::Rewrite { source });
            }
        }
        drop(lanes);
        self.switch(Identity { logs: next.clone(), configuration, ..self.identity.clone() })?;
        self.read(next)
    }

    fn write_log<'a>(
        &self,
        id: u16,
        lanes: impl Iterator<Item = (LaneId, &'a RecoveredLane)>,
    ) -> Result<(), cored_wal::Error> {
        let (log, found) = Log::open(self.directory.disk(id)?, self.options(id), |_| ())?;
        assert_eq!(found.segments, 0, "reading the current generation has removed all other logs");
        let mut log = CoreLog::new(log, SegmentRetention::default());
        for (lane, recovered) in lanes {
            for record in recovered.records() {
                log.append_record(lane, &record);
                if log.waiting_bytes() >= REWRITE_QUEUE_BYTES {
                    log.flush()?;
                }
            }
        }
        log.close()
    }

    fn switch(&mut self, identity: Identity) -> Result<(), Error> {
        let written = identity::write(self.fs, self.path, &identity);
        written.map_err(|source| Error::Directory { path: self.path.join(IDENTITY), source })?;
        *self.identity = identity;
        Ok(())
    }

    /// Opens and recovers a generation. If it is intact, removes all other logs.
    fn read(&self, generation: Range<u16>) -> Result<Logs<L::Disk>, Error> {
        let was_single = self.identity.configuration.members.is_empty();
        let index = self.checkpoint.map_or(0, |checkpoint| checkpoint.index_bytes());
        let memory = ReplayMemory::new(self.memory_bytes, index);
        let mut logs =
            self.map(generation.clone(), |log| self.read_log(log, &generation, &memory))?;
        memory.check()?;
        let mut lanes: Vec<_> = logs.iter_mut().flat_map(|log| log.lanes.drain(..)).collect();
        lanes.sort_by_key(|(lane, _)| *lane);
        let recovery = Recovery::new(lanes.into_iter().map(|(_, it)| it).collect(), self.state)?;
        let recovery = if was_single { recovery.check_complete()? } else { recovery };
        self.directory.retain(generation)?;
        Ok(Logs::new(logs, recovery, self.checkpoint.cloned()))
    }

    /// Reads one log of a generation. Once `memory` runs out, further entries are only counted.
    fn read_log(
        &self,
        id: u16,
        generation: &Range<u16>,
        memory: &ReplayMemory,
    ) -> Result<LogRead<L::Disk>, Error> {
        let own = (id - generation.start..self.identity.lanes).step_by(generation.len());
        let empty = |lane| (lane, RecoveredLane::new(self.state.cut(lane)));
        let lanes = own.map(LaneId).map(empty).collect();
        let retained = SegmentRetention::default();
        let mut replay =
            LogReplay { id, lanes, retained, memory, large: LargeRevisions::default() };
        let mut added = Ok(());
        let opened = self.directory.disk(id).and_then(|disk| {
            Log::open(disk, self.options(id), |record| {
                if added.is_ok() {
                    added = replay.add(record);
                }
            })
        });
        let (log, summary) = opened.map_err(|source| Error::Log { log: id, source })?;
        added?;
        Ok(LogRead { log: CoreLog::new(log, replay.retained), summary, lanes: replay.lanes })
    }

    /// Calls `job` for each log. Returns the results, or the first failure.
    fn map<T: Send>(
        &self,
        logs: Range<u16>,
        job: impl Fn(u16) -> Result<T, Error> + Sync,
    ) -> Result<Vec<T>, Error> {
        if !self.is_concurrent {
            return logs.map(job).collect();
        }
        let job = &job;
        std::thread::scope(|scope| {
            let spawn = |log| std::thread::Builder::new().spawn_scoped(scope, move || job(log));
            let threads: Vec<_> = logs.map(|log| (log, spawn(log))).collect();
            let results = threads.into_iter().map(|(log, thread)| match thread {
                Ok(thread) => thread.join().expect("a thread has panicked"),
                // The process is at its limit of threads.
                Err(_) => job(log),
            });
            results.collect()
        })
    }

    fn options(&self, log: u16) -> Options {
        let known_durable = self.ends.of(log).0;
        Options { log, owner: self.identity.owner(), known_durable, ..self.options.clone() }
    }
}

/// What has been read from one log so far.
struct LogReplay<'a> {
    id: u16,
    lanes: Vec<(LaneId, RecoveredLane)>,
    retained: SegmentRetention,
    memory: &'a ReplayMemory,
    large: LargeRevisions,
}

impl LogReplay<'_> {
    fn add(
        &mut self,
        Record { lane, kind, segment, payload, .. }: Record<'_>,
    ) -> Result<(), Error> {
        let found = self.lanes.iter_mut().find(|(own, ..)| own.0 == lane);
        let (_, past) = found.ok_or(Error::Lane { log: self.id, lane })?;
        let corrupt = |source| Error::from(RecoverError::Lane { lane, source });
        let record = LogRecord::decode(kind, payload).map_err(corrupt)?;
        let index = record.entry_index();
        if let Some(index) = index {
            self.retained.append(segment, LaneId(lane), index, 0);
        }
        if index > Some(past.cut().index) {
            self.memory.add(lane, &record.body, &mut self.large);
        }
        if self.memory.check().is_ok() {
            past.add(&record).map_err(corrupt)?;
        }
        Ok(())
    }
}

impl<D: cored_wal::Disk> Logs<D> {
    fn new(
        read: Vec<LogRead<D>>,
        recovery: Recovery,
        checkpoint: Option<Arc<Checkpoint>>,
    ) -> Logs<D> {
        let sum = |of: fn(&RecoverySummary) -> u64| read.iter().map(|it| of(&it.summary)).sum();
        let records = sum(|it| it.records);
        let bytes = sum(|it| it.bytes);
        let has_entries =
            recovery.lanes.iter().flat_map(RecoveredLane::entries).any(|it| !it.2.is_empty());
        let used_bytes = if has_entries { sum(|it| it.used_bytes) } else { 0 };
        let mut open: Vec<_> = read.into_iter().map(|read| read.log).collect();
        let count = open.len();
        for (lane, past) in (0..).map(LaneId).zip(&recovery.lanes) {
            let hard_state = past.records().next_back().expect("the last record");
            open[usize::from(lane.0) % count].carry(lane, &hard_state);
        }
        Logs { open, checkpoint, recovery, records, bytes, used_bytes }
    }

    /// Closes the logs without having used them.
    pub fn close(self, identity: &Identity) -> Result<(), Error> {
        for (log, open) in identity.logs.clone().zip(self.open) {
            open.close().map_err(|source| Error::Log { log, source })?;
        }
        Ok(())
    }

    /// Starts to record how far the logs are durable, in the `member` directory `path`.
    pub fn record_ends(&self, path: &Path, identity: &Identity) -> io::Result<EndRecorder> {
        let durable = self.open.iter().map(|log| Arc::clone(&log.durable_end)).collect();
        EndRecorder::start(path, identity, durable)
    }

    /// Gives each core its lanes and its log.
    pub fn into_cores(self, settings: &EngineSettings) -> Vec<(Setup, CoreLog<D>)> {
        let Logs { open, checkpoint, recovery: Recovery { start, lanes, .. }, used_bytes, .. } =
            self;
        let cores = open.len() as u16;
        let lane_count = lanes.len() as u16;
        let mut lanes: Vec<_> = (0..).map(LaneId).zip(lanes).collect();
        let setup = |core| Setup {
            core: CoreId(core),
            cores,
            lanes: lane_count,
            start: start.clone(),
            groups: lanes.extract_if(.., |(lane, _)| lane.0 % cores == core).collect(),
            checkpoint: checkpoint.clone(),
            log_bytes: used_bytes,
            settings: settings.clone(),
        };
        (0..cores).map(setup).zip(open).collect()
    }
}

/// Checks that none of the member's logs is missing, and that a new member finds no records.
///
/// A member names its logs in the identity file before it first writes to them. Until then, records
/// belong to an earlier member that had the same IDs because it was created with the same flags or
/// from the same backup.
pub(super) fn check_generation(
    directory: &impl LogDirectory,
    identity: &Identity,
) -> Result<(), Error> {
    let found = directory.logs()?;
    let path = directory.path().to_owned();
    if let Some(log) = identity.logs.clone().find(|log| !found.contains(log)) {
        return Err(Error::LogMissing { path, log });
    }
    if !identity.logs.is_empty() {
        return Ok(());
    }
    for log in found {
        let read = directory.verify(log, identity.owner(), Sequence(0), |_| ());
        let read = read.map_err(|source| Error::Log { log, source })?;
        if read.records + read.carries > 0 {
            return Err(Error::EarlierLogs { path });
        }
    }
    Ok(())
}
