//! Verifies a stopped member's data directory: the identity file, every checkpoint file, and all
//! logs. Unlike startup, it also finds corruption in values, which are only read on demand.
//!
//! It locks the directory so that no member can start, but does not modify it.

use std::path::Path;

use cored_config::WAL_DIR;
use cored_store::mvcc::checkpoint::ReadError;

use super::checkpoints::FilePart;
use super::data_dir::{DataDirectory, Identity};
use super::{logs, old_formats};
use crate::Error;
use crate::owner::OwnerGuard;
use crate::summary::DirectorySummary;

/// Verifies `data_dir`, whose logs are in `wal_dir` (by default `data_dir/member/wal`). Returns the
/// first error found, with the same message as startup would, or [`Error::Locked`] if a member is
/// using the directory.
pub fn verify(data_dir: &Path, wal_dir: Option<&Path>) -> Result<DirectorySummary, Error> {
    let inside = data_dir.join(WAL_DIR);
    let wal_dir = wal_dir.unwrap_or(&inside);
    // The lock file may be new.
    let _owner = OwnerGuard::new(data_dir, wal_dir);
    if let Some(summary) = old_formats::verify(data_dir, wal_dir)? {
        return Ok(summary);
    }
    let opened = DataDirectory::existing(data_dir)?;
    let Identity { cluster, member, .. } = *opened.identity();
    let checkpoints = opened.read_checkpoints()?;
    checkpoints.state()?;
    let checkpoint = checkpoints.checkpoint();
    if let Some(checkpoint) = checkpoint {
        FilePart::check_all(checkpoint).map_err(|error| match error {
            ReadError::Corrupt(it) => {
                Error::Checkpoint { path: checkpoints.file(it.file), why: it.to_string() }
            }
            ReadError::Io { file, source } => {
                Error::Directory { path: checkpoints.file(file), source }
            }
        })?;
    }
    let (records, bytes) = logs::verify(opened.path(), opened.identity(), wal_dir)?;
    let (blocks, keys) = checkpoint.map_or((0, 0), |it| (it.blocks().len(), it.live()));
    let checkpoint = checkpoint.map(|it| it.at());
    Ok(DirectorySummary { cluster, member, checkpoint, blocks, keys, records, bytes })
}
