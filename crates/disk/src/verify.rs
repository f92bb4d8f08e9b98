//! Verifies a stopped member's data directory: the identity file, every checkpoint file, and all
//! logs. Unlike startup, it also finds corruption in values, which are only read on demand.
//!
//! It locks the directory so that no member can start, but does not modify it.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use cored_config::WAL_DIR;
use cored_store::mvcc::checkpoint::{ReadError, ValueSettings};
use cored_store::types::Revision;

use super::checkpoints::{Checkpoints, Part};
use super::data_dir::DataDirectory;
use super::file_system::OsFileSystem;
use super::logs;
use crate::Error;

/// A summary of an intact data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectorySummary {
    pub cluster: u64,
    pub member: u64,
    pub checkpoint: Option<Revision>,
    pub blocks: usize,
    /// Number of live keys in the checkpoint.
    pub keys: u64,
    pub records: u64,
    /// Total size of the log records.
    pub bytes: u64,
}

impl fmt::Display for DirectorySummary {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DirectorySummary { cluster, member, checkpoint, blocks, keys, records, bytes } = self;
        writeln!(out, "member {member:x} of cluster {cluster:x}")?;
        match checkpoint {
            Some(at) => {
                writeln!(
                    out,
                    "checkpoint at revision {at}: {keys} keys in {blocks} blocks, intact"
                )?;
            }
            None => writeln!(out, "no checkpoint")?,
        }
        writeln!(out, "logs: {records} records, {bytes} bytes, intact")
    }
}

/// Verifies `data_dir`, whose logs are in `wal_dir` (by default `data_dir/member/wal`). Returns the
/// first error found, with the same message as startup would, or [`Error::Locked`] if a member is
/// using the directory.
pub fn verify(data_dir: &Path, wal_dir: Option<&Path>) -> Result<DirectorySummary, Error> {
    let opened = DataDirectory::existing(data_dir)?;
    let identity = opened.identity();
    let mut verified = DirectorySummary {
        cluster: identity.cluster,
        member: identity.member,
        checkpoint: None,
        blocks: 0,
        keys: 0,
        records: 0,
        bytes: 0,
    };
    let checkpoints = Checkpoints::read(
        Arc::new(OsFileSystem),
        opened.path(),
        identity,
        &ValueSettings::default(),
    )?;
    checkpoints.state()?;
    if let Some(found) = checkpoints.latest() {
        let checkpoint = &found.checkpoint;
        let checked = match checkpoint.bad_block() {
            Some(corruption) => Err(corruption.into()),
            None => Part::all(checkpoint.contents())
                .try_for_each(|part| part.check(checkpoint, &mut || ())),
        };
        checked.map_err(|error| match error {
            ReadError::Corrupt(it) => {
                Error::Checkpoint { path: checkpoints.file(it.file), why: it.to_string() }
            }
            ReadError::Io { file, source } => {
                Error::Directory { path: checkpoints.file(file), source }
            }
        })?;
        verified.checkpoint = Some(checkpoint.at());
        (verified.blocks, verified.keys) = (checkpoint.blocks().len(), checkpoint.live());
    }
    let inside = data_dir.join(WAL_DIR);
    (verified.records, verified.bytes) = logs::verify(&opened, wal_dir.unwrap_or(&inside))?;
    Ok(verified)
}
