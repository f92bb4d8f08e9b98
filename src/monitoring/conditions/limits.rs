//! Warns before a limit is reached. The governor does that for the memory.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use cored_conditions::{Finding, Kind, Reporter, of_member};
use cored_metrics::Process;

use super::certificates;
use crate::shared::Shared;

const INTERVAL: Duration = Duration::from_secs(5);

/// A warning is set at this percentage of a limit, and cleared below the second.
const SET_PERCENT: u64 = 80;
const CLEARED_PERCENT: u64 = 75;

/// However large a disk is, it is not nearly full while it has room for this and for the store.
const AMPLE_BYTES: u64 = 2 << 30;

/// An archiver reports every five seconds, and is normally up to ten seconds behind.
const ARCHIVE_AGE_MAX: Duration = Duration::from_secs(20);

pub(super) fn run(shared: &Shared) {
    let mut resumed: Option<Instant> = None;
    loop {
        let mut found = look(shared);
        // The archiver cannot report to a member that is paused, and gets the usual time afterwards.
        if resumed.is_some_and(|at| at.elapsed() < ARCHIVE_AGE_MAX)
            && of_member().get(Kind::BackupOld).is_none()
        {
            found.retain(|finding| finding.kind != Kind::BackupOld);
        }
        if found.iter().any(|finding| finding.kind == Kind::DiskNearlyFull) {
            // History that is kept for a slow reader must not fill it.
            shared.order.pins().give_way();
        }
        found.extend(certificates::look(&shared.config));
        of_member().update(Reporter::Limits, found);
        let began = Instant::now();
        thread::sleep(INTERVAL);
        if began.elapsed() > 2 * INTERVAL {
            resumed = Some(Instant::now());
        }
    }
}

fn look(shared: &Shared) -> Vec<Finding> {
    let config = &shared.config;
    let store_bytes = shared.order.usage().bytes_in_use().max(0) as u64;
    let quota_bytes = shared.order.usage().quota_bytes().max(0) as u64;
    let stored_bytes = shared.order.usage().memory.stored_bytes();
    let stored_bytes_max = shared.memory.get().plan.stored;
    let Process { open_fds, max_fds, .. } = Process::read();
    let found = [
        nearly(Kind::QuotaNearlyReached, store_bytes, quota_bytes, "its quota"),
        nearly(Kind::IndexNearlyFull, stored_bytes, stored_bytes_max, "the memory for its data"),
        nearly(Kind::FilesNearlyUsedUp, open_fds, max_fds, "its limit on open files"),
        of_disk(&config.data_dir, store_bytes).or_else(|| of_disk(&config.wal_dir, store_bytes)),
        of_removal(&config.member_dir()).or_else(|| of_removal(&config.wal_dir)),
        of_archive(shared),
    ];
    found.into_iter().flatten().collect()
}

/// A `limit` of 0 is none.
fn nearly(kind: Kind, used: u64, limit: u64, what: &str) -> Option<Finding> {
    let percent = used.saturating_mul(100).checked_div(limit)?;
    let least = if of_member().get(kind).is_some() { CLEARED_PERCENT } else { SET_PERCENT };
    if percent < least {
        return None;
    }
    Some(Finding::new(kind, format!("{} uses {percent} % of {what}", of_member().member())))
}

fn of_archive(shared: &Shared) -> Option<Finding> {
    let age = shared.archive.age()?;
    if age < ARCHIVE_AGE_MAX {
        return None;
    }
    let cause = format!("the archiver has been silent or behind for {} s", age.as_secs());
    Some(Finding::new(Kind::BackupOld, cause))
}

/// The open logs of a removed directory still accept writes, which a restart would lose.
fn of_removal(directory: &Path) -> Option<Finding> {
    if directory.exists() {
        return None;
    }
    let path = directory.display().to_string();
    let cause = format!("{}'s directory {path} is gone", of_member().member());
    Some(Finding::about(Kind::CheckpointsFail, path, cause))
}

fn of_disk(directory: &Path, store_bytes: u64) -> Option<Finding> {
    // A directory that cannot be read makes the log or the checkpoints fail.
    let found = rustix::fs::statvfs(directory).ok()?;
    let free_bytes = found.f_bavail * found.f_frsize;
    if free_bytes >= AMPLE_BYTES + store_bytes {
        return None;
    }
    let used_bytes = found.f_blocks.saturating_sub(found.f_bfree) * found.f_frsize;
    let what =
        format!("the disk of {}, which has {} MiB left", directory.display(), free_bytes >> 20);
    nearly(Kind::DiskNearlyFull, used_bytes, used_bytes + free_bytes, &what)
}
