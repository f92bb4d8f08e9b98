//! Data directory errors and their process exit codes.

use std::io;
use std::path::{Path, PathBuf};

use cored_engine::replay::RecoverError;
use cored_store::mvcc::checkpoint::Corruption;
use cored_store::types::Revision;
use cored_wal::Error as LogError;
use cored_wal::disk::is_full;

use crate::initial_cluster;

/// Why a data directory cannot be created, read or written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    InitialCluster(#[from] initial_cluster::Error),
    /// Replaying the logs needs more memory than the process may use. Both values are in bytes.
    #[error(
        "the memory limit (bytes) is {limit}, but {needed} is required to replay the WAL: raise it \
         with {} until a checkpoint has been written",
        memory_setting()
    )]
    Memory { limit: u64, needed: u64 },
    #[error(
        "the memory limit (bytes) is {limit}, but the keys and their history need {needed}: raise \
         it with {}",
        memory_setting()
    )]
    IndexMemory { limit: u64, needed: u64 },
    #[error(
        "the member has been permanently removed from the cluster. To rejoin, it must be added as a new member: \
         move {path} aside, and see `etcdctl member add`"
    )]
    Removed { path: PathBuf },
    #[error("{path} is locked by another process{}", holder(.pid))]
    Locked { path: PathBuf, pid: Option<u32> },
    #[error("{path}: {source}{}", remedy(is_full(.source)))]
    Directory { path: PathBuf, source: io::Error },
    #[error("{path} is not a cored data directory: {why}")]
    NotOurs { path: PathBuf, why: String },
    /// The directory was being filled, or its data exchanged. `why` also says how to complete that.
    #[error("{path} is incomplete: {why}")]
    Interrupted { path: PathBuf, why: String },
    /// The directory contains etcd data that cannot be converted safely.
    #[error(
        "{path} contains etcd data that cored cannot convert: {why}. Nothing was changed. To \
         migrate the data: start etcd, stop its clients, run `etcdctl snapshot save etcd.snap` \
         once, and stop all members. Then run on each, with its own name and URL: {commands}"
    )]
    Etcd {
        path: PathBuf,
        why: String,
        /// Shell commands that restore the snapshot in its place.
        commands: String,
    },
    #[error(
        "cored cannot convert all of the etcd data in {path}: {what}. Nothing was changed. Migrate or \
         delete that data with etcd, or pass --drop-unsupported-data to continue without it"
    )]
    Unsupported { path: PathBuf, what: String },
    /// Only startup converts what [an earlier release](crate::old_formats) has stored.
    #[error(
        "{path} has {what}. Nothing was changed. Start cored on this directory or on a copy of it, \
         which converts the data, and try again"
    )]
    OlderRelease { path: PathBuf, what: String },
    #[error(
        "{path} belongs to a cluster of cored 0.2, whose members cannot continue together. Nothing \
         was changed. This member has epoch {epoch} and revision {revision}. Stop all members, and \
         start each with this release to see its numbers. Then start the one with the highest epoch, \
         and among those the highest revision, with --force-new-cluster, and add the others as new \
         members. See docs/operations/upgrades.md"
    )]
    OldCluster { path: PathBuf, epoch: u64, revision: Revision },
    #[error("{path} has format {found}, this release reads up to {supported}.{advice}", advice = DOWNGRADE_ADVICE)]
    NewerFormat { path: PathBuf, found: u32, supported: u32 },
    #[error("{what}.{advice}", advice = DOWNGRADE_ADVICE)]
    NewerRecord {
        /// Describes the record and its location.
        what: String,
    },
    #[error(
        "--lanes {requested} differs from the {found} lanes of {path}: the number is fixed when \
         the data directory is created; omit the flag"
    )]
    Lanes { path: PathBuf, requested: u16, found: u16 },
    #[error("{path} lacks log {log}, which this member has written: is it the right --wal-dir?")]
    LogMissing {
        path: PathBuf,
        /// The ID of the first missing log.
        log: u16,
    },
    /// The data directory is new, but the WAL directory already contains records.
    #[error(
        "{path} has the logs of an earlier member with the same IDs, and the data directory is \
         new. The earlier writes would reappear: remove {path} if they are no longer needed, or \
         use a different --wal-dir"
    )]
    EarlierLogs { path: PathBuf },
    /// A log could not be opened, or failed later.
    #[error("log {log}: {source}{}", remedy(.source.is_full()))]
    Log { log: u16, source: LogError },
    /// A new generation of logs could not be written, and has been removed again.
    #[error(
        "cannot rewrite the logs, which is necessary after a change of --cores, after copying a \
         checkpoint, and for --force-new-cluster. The old logs are intact. {source}{}",
        remedy(.source.is_full())
    )]
    Rewrite { source: LogError },
    #[error("checkpoint {path}: {why}; its data cannot be recovered from the WAL")]
    Checkpoint { path: PathBuf, why: String },
    /// A block is corrupt or missing. A copy of a peer's checkpoint repairs that.
    #[error("checkpoint {path}: {source}; its data cannot be recovered from the WAL")]
    Index { path: PathBuf, source: Corruption },
    #[error("the logs contradict each other: {0}")]
    Recover(RecoverError),
    #[error("log {log} holds records of lane {lane}, which does not belong there")]
    Lane { log: u16, lane: u16 },
}

impl Error {
    /// Returns a converter for an I/O error at `path`.
    pub fn directory(path: &Path) -> impl Fn(io::Error) -> Error + use<> {
        let path = path.to_owned();
        move |source| Error::Directory { path: path.clone(), source }
    }

    /// The exit code of the process; see the table in the operations guide.
    pub fn code(&self) -> u8 {
        match self {
            Error::InitialCluster(_) => 1,
            Error::Memory { .. } | Error::IndexMemory { .. } => 11,
            Error::Locked { .. } => 13,
            Error::Directory { .. } => 14,
            Error::NotOurs { .. }
            | Error::Interrupted { .. }
            | Error::EarlierLogs { .. }
            | Error::Etcd { .. }
            | Error::Unsupported { .. } => 15,
            Error::NewerFormat { .. }
            | Error::NewerRecord { .. }
            | Error::OlderRelease { .. }
            | Error::OldCluster { .. } => 16,
            Error::Lanes { .. } => 17,
            Error::LogMissing { .. } => 18,
            Error::Log { source, .. } | Error::Rewrite { source } => match source {
                LogError::Unsupported { .. } => 10,
                LogError::Foreign { .. } | LogError::WrongLog { .. } => 15,
                LogError::NewerFormat { .. } => 16,
                LogError::Corrupt { .. }
                | LogError::Missing { .. }
                | LogError::Truncated { .. } => EXIT_CORRUPT,
                _ => 20,
            },
            Error::Removed { .. } => 22,
            Error::Recover(_)
            | Error::Lane { .. }
            | Error::Checkpoint { .. }
            | Error::Index { .. } => EXIT_CORRUPT,
        }
    }
}

/// Advice for a binary that is older than its data.
const DOWNGRADE_ADVICE: &str = " Start the newer release. To return to this one, first run \
     `etcdctl downgrade enable` against the newer release; see docs/operations/upgrades.md";

fn remedy(is_full: bool) -> &'static str {
    if !is_full {
        return "";
    }
    ". Free a few hundred MiB on its file system and restart the member; do not delete any of the \
     member's files"
}

fn holder(pid: &Option<u32>) -> String {
    pid.map_or_else(String::new, |pid| format!(" (process {pid})"))
}

/// What has set the memory limit.
fn memory_setting() -> &'static str {
    if cored_os::is_memory_limit_stated() {
        "--memory-limit"
    } else {
        "systemd's MemoryMax= or Docker's --memory"
    }
}

/// The exit code when acknowledged data is corrupt or missing.
pub const EXIT_CORRUPT: u8 = 19;

impl From<RecoverError> for Error {
    fn from(error: RecoverError) -> Error {
        if error.is_newer() {
            Error::NewerRecord { what: error.to_string() }
        } else {
            Error::Recover(error)
        }
    }
}
