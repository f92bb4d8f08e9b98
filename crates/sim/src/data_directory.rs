//! A simulated member's identity file and logs, which the server's own [`Startup`] opens. A startup
//! can crash at any point, or run out of space.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use cored_disk::Error;
use cored_disk::checkpoints::Checkpoints;
use cored_disk::data_dir::{self, Identity};
use cored_disk::logs::{LogDirectory, LogEnds, Logs, Startup};
use cored_engine::replay::CheckpointState;
use cored_store::mvcc::checkpoint::Checkpoint;
use cored_wal::Options;
use cored_wal::testing::{Crash, Fault, FaultRates, MemoryDisk, Pace};

use super::Random;
use super::file_system::{self, MemoryFileSystem};
use super::limits::Sizes;

pub(super) const MEMBER_DIR: &str = "member";

pub(super) struct DataDirectory {
    pub(super) fs: MemoryFileSystem,
    logs: Mutex<LogFiles>,
}

struct LogFiles {
    random: Random,
    disks: BTreeMap<u16, MemoryDisk>,
    /// The process dies in the last of this many calls. At 0 it is dead.
    calls_left: u64,
    /// The space for each new log.
    capacity_bytes: Option<u64>,
}

/// What a startup needs besides the directory.
#[derive(Clone, Copy)]
pub(super) struct StartupInput<'a> {
    pub(super) state: &'a CheckpointState,
    pub(super) checkpoint: Option<&'a Arc<Checkpoint>>,
    pub(super) cores: u16,
    pub(super) sizes: Sizes,
    /// `--force-new-cluster`.
    pub(super) is_forced: bool,
}

impl DataDirectory {
    pub(super) fn new(identity: &Identity, random: &mut Random) -> DataDirectory {
        let fs = MemoryFileSystem::new(Path::new(MEMBER_DIR), random.number());
        data_dir::write(&fs, Path::new(MEMBER_DIR), identity).expect("no fault is planned");
        DataDirectory::with(fs, BTreeMap::new(), random.number())
    }

    fn with(fs: MemoryFileSystem, disks: BTreeMap<u16, MemoryDisk>, seed: u64) -> DataDirectory {
        let random = Random::new(seed);
        let logs = LogFiles { random, disks, calls_left: u64::MAX, capacity_bytes: None };
        DataDirectory { fs, logs: Mutex::new(logs) }
    }

    pub(super) fn identity(&self) -> Identity {
        let read = data_dir::read_identity(&self.fs, Path::new(MEMBER_DIR));
        read.expect("the identity file is intact").expect("the identity file exists")
    }

    pub(super) fn checkpoints(&self, sizes: Sizes) -> Result<Checkpoints, Error> {
        let checkpoints = Checkpoints::open(
            Arc::new(self.fs.clone()),
            Path::new(MEMBER_DIR),
            &self.identity(),
            &sizes.value_settings(),
        )?;
        // Throttling would sleep in real time.
        checkpoints.hurry().disable_permanently();
        Ok(checkpoints)
    }

    /// The disks of all logs. After a startup, there is one for each core.
    pub(super) fn disks(&self) -> Vec<MemoryDisk> {
        self.files().disks.values().cloned().collect()
    }

    /// Returns what the next process finds, on disks that work.
    pub(super) fn crash(&self, how: Crash) -> DataDirectory {
        let mut files = self.files();
        let found = |disk: &MemoryDisk| {
            let found = disk.crash(how);
            found.set_pace(Pace::Immediate);
            found.set_odds(FaultRates::default());
            found.set_capacity(None);
            found
        };
        let disks = files.disks.iter().map(|(log, disk)| (*log, found(disk))).collect();
        DataDirectory::with(self.fs.crash(how), disks, files.random.number())
    }

    pub(super) fn start(&self, input: StartupInput<'_>) -> Result<Logs<MemoryDisk>, Error> {
        self.start_as(self.identity(), input)
    }

    fn start_as(
        &self,
        mut identity: Identity,
        input: StartupInput<'_>,
    ) -> Result<Logs<MemoryDisk>, Error> {
        let salt = self.files().random.number();
        let mut startup = Startup {
            directory: self,
            fs: &self.fs,
            path: Path::new(MEMBER_DIR),
            identity: &mut identity,
            ends: LogEnds::default(),
            state: input.state,
            checkpoint: input.checkpoint,
            cores: input.cores,
            options: Options {
                segment_bytes: input.sizes.segment_bytes as u64,
                group_bytes_max: input.sizes.group_bytes,
                second_write_bytes: 512,
                seal_after_ms: input.sizes.seal_after_ms,
                salt,
                ..Options::default()
            },
            memory_bytes: u64::MAX,
            is_concurrent: false,
        };
        let logs = startup.open()?;
        let first = &startup.identity.configuration;
        let logged = logs.recovery.start.members.as_ref().filter(|logged| logged.replaces(first));
        match logged.unwrap_or(first).clone() {
            members if input.is_forced && members.members.len() > 1 => {
                startup.force_new_cluster(logs, &members, salt | 1, salt % 4 * 2000)
            }
            _ => Ok(logs),
        }
    }

    /// Runs a startup that crashes at a random point, at the latest when it has finished.
    pub(super) fn interrupt_startup(&mut self, input: StartupInput<'_>, random: &mut Random) {
        let how = if random.coin() { Crash::Power } else { Crash::Kill };
        let identity = self.identity();
        // A rewrite opens each old log once and each new one twice, and removes logs twice.
        let calls = (identity.logs.len() + 2 * usize::from(input.cores) + 2) as u64;
        match random.below(4) {
            0 => self.fs.plan(random.below(10), file_system::Fault::Crash(how)),
            1 => {
                self.files().capacity_bytes =
                    Some(random.below(3) * input.sizes.segment_bytes as u64)
            }
            _ => self.files().calls_left = 1 + random.below(calls),
        }
        // The next startup fails, too, if this one has lost anything.
        let result = self.start_as(identity, input);
        if matches!(result, Err(Error::Rewrite { source }) if source.is_full()) {
            let found = self.logs().expect("it is alive");
            let current = self.identity().logs;
            assert!(found.into_iter().eq(current), "a failed rewrite frees its space");
        }
        *self = self.crash(how);
    }

    fn files(&self) -> MutexGuard<'_, LogFiles> {
        self.logs.lock().expect("one thread uses it")
    }
}

impl LogDirectory for DataDirectory {
    type Disk = MemoryDisk;

    fn path(&self) -> &Path {
        Path::new("wal")
    }

    fn logs(&self) -> Result<Vec<u16>, Error> {
        let files = self.files();
        let used = files.disks.iter().filter(|(_, disk)| !disk.segments().is_empty());
        Ok(used.map(|(log, _)| *log).collect())
    }

    fn disk(&self, log: u16) -> Result<MemoryDisk, cored_wal::Error> {
        let LogFiles { random, disks, calls_left, capacity_bytes } = &mut *self.files();
        *calls_left = calls_left.checked_sub(1).ok_or_else(|| cored_wal::Error::Io {
            op: "open",
            file: String::new(),
            offset_bytes: 0,
            source: Arc::new(died()),
        })?;
        let disk = disks.entry(log).or_insert_with(|| {
            let disk = MemoryDisk::new(random.number());
            disk.set_capacity(*capacity_bytes);
            disk
        });
        if *calls_left == 0 {
            disk.plan(disk.operations() + random.below(8), Fault::Failed);
        }
        Ok(disk.clone())
    }

    fn retain(&self, logs: Range<u16>) -> Result<(), Error> {
        let LogFiles { random, disks, calls_left, .. } = &mut *self.files();
        if *calls_left > 1 {
            *calls_left -= 1;
            disks.retain(|log, _| logs.contains(log));
            return Ok(());
        }
        if std::mem::take(calls_left) == 1 {
            for (_, disk) in disks.iter().filter(|(log, _)| !logs.contains(log)) {
                for segment in disk.segments() {
                    if random.coin() {
                        disk.remove(segment);
                    }
                }
            }
        }
        Err(Error::Directory { path: self.path().to_owned(), source: died() })
    }
}

fn died() -> io::Error {
    io::Error::other("the process has died")
}
