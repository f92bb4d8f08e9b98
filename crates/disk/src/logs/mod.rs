//! A member's logs, one per core. Lane k is in log `k % count`, and in no other.
//!
//! The logs in use are a *generation*: a range of log IDs, which the identity file names. Startup
//! replaces the generation if the core count has changed, if a checkpoint from another member does
//! not fit a log, or for `--force-new-cluster`:
//!
//! ```text
//!                                                        identity   files
//! 1. read the logs                                       0..2       0 1
//! 2. write hard states and valid entries to new logs     0..2       0 1 2 3 4
//! 3. replace the identity file                           2..5       0 1 2 3 4
//! 4. read the new logs, and remove all others            2..5           2 3 4
//! ```
//!
//! After a crash at any point, the identity file names one complete generation, and the next
//! startup removes the other one.
//!
//! ```text
//! startup     reads and rewrites the logs, and sets up the engines
//! core_log    a running core's log              retention   which segments it still needs
//! directory   the logs' files                   ends        how far they were durable
//! ```

mod core_log;
mod directory;
mod ends;
mod replay_memory;
mod retention;
mod startup;

use std::path::Path;

use cored_config::Config;
use cored_wal::Options;
use cored_wal::disk::direct::IoBackend;

pub use core_log::CoreLog;
pub use directory::{LogDirectory, WalDirectory};
pub(crate) use ends::LOG_ENDS;
pub use ends::{EndRecorder, LogEnds};
pub use startup::{Logs, Startup};

use super::identity::Identity;
use crate::Error;

const _: () = assert!(2 * cored_proto::sizes::REQUEST_BYTES_MAX <= cored_wal::PAYLOAD_BYTES_MAX);

const SEGMENT_BYTES_MIN: u64 = 4 << 20;

/// The combined size of all logs' first segments (8 MiB), in units of the largest WAL write group.
/// Each log gets at least two groups, so the total is larger with more than 16 cores.
const FIRST_SEGMENT_GROUPS: u64 = 32;

/// Whether a file in a `--wal-dir`, which may have others, belongs to a log.
pub(crate) fn is_log_file(name: &str) -> bool {
    [".wal", ".spare", ".new"].iter().any(|suffix| name.ends_with(suffix))
}

/// The options for the logs of a member with these flags.
pub(crate) fn options(config: &Config) -> Options {
    Options {
        segment_bytes: segment_bytes(config.cores, config.checkpoint_wal_bytes),
        first_segment_groups: (FIRST_SEGMENT_GROUPS / u64::from(config.cores)).clamp(2, 16),
        salt: salt(),
        ..Options::default()
    }
}

/// The maximum segment size, chosen so that `wal/` is never much larger than its live records. Each
/// log wastes up to three segments: its oldest, its latest, and the preallocated next one. The
/// waste of all logs is limited to half of `checkpoint_wal_bytes` and to 128 MiB, unless
/// `SEGMENT_BYTES_MIN` prevents that, as it does with more than ten cores.
pub fn segment_bytes(cores: u16, checkpoint_wal_bytes: u64) -> u64 {
    let all = checkpoint_wal_bytes.min(256 << 20) / 6;
    (all / u64::from(cores)).next_multiple_of(1 << 20).max(SEGMENT_BYTES_MIN)
}

/// Reads the current generation in `path` without modifying it. `member` is the locked directory of
/// `identity`. Returns the number of records and their total size.
pub fn verify(member: &Path, identity: &Identity, path: &Path) -> Result<(u64, u64), Error> {
    let mut records = 0;
    let mut bytes = 0;
    if identity.logs.is_empty() && !path.exists() {
        return Ok((records, bytes));
    }
    let directory = WalDirectory::open(path, IoBackend::Threads)?;
    startup::check_generation(&directory, identity)?;
    let ends = LogEnds::read(member, identity);
    for log in identity.logs.clone() {
        let read = directory.verify(log, identity.owner(), ends.of(log), |_| ());
        let read = read.map_err(|source| Error::Log { log, source })?;
        records += read.records;
        bytes += read.bytes;
    }
    Ok((records, bytes))
}

/// A random value that is mixed into the checksums of new segments, so that a client cannot write a
/// value that looks like a valid WAL record.
pub fn salt() -> u64 {
    getrandom::u64().expect("the operating system has random numbers")
}

#[cfg(test)]
mod tests;
