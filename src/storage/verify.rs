//! Verifies the data directory of a stopped member: identity, all blocks of the checkpoint, and all logs. It also finds
//! damaged blocks that a start would not read at once.
//!
//! It changes nothing, but locks the directory, so that no member starts meanwhile.

use std::fmt;
use std::path::Path;

use super::checkpoints::{Checkpoints, DIRECTORY, block_file};
use super::data_dir::DataDirectory;
use super::logs;
use crate::config::WAL_DIR;
use crate::keys::Revision;
use crate::node::Failure;

/// The content of a data directory without errors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified {
    /// The ID of the cluster.
    pub cluster: u64,
    /// The ID of the member.
    pub member: u64,
    /// Revision of the checkpoint, if there is one.
    pub checkpoint: Option<Revision>,
    /// Number of blocks in the checkpoint.
    pub blocks: usize,
    /// Number of keys in the checkpoint, without deleted ones.
    pub keys: u64,
    /// Number of records in the logs.
    pub records: u64,
    /// Bytes of these records.
    pub bytes: u64,
}

impl fmt::Display for Verified {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Verified { cluster, member, checkpoint, blocks, keys, records, bytes } = self;
        writeln!(out, "member {member:x} of cluster {cluster:x}")?;
        match checkpoint {
            Some(at) => {
                writeln!(
                    out,
                    "checkpoint at revision {at}: {keys} keys in {blocks} blocks, sound"
                )?;
            }
            None => writeln!(out, "no checkpoint")?,
        }
        writeln!(out, "logs: {records} records, {bytes} bytes, sound")
    }
}

/// Verifies the data directory `data_dir`. Its logs are in `wal_dir`, by default in `data_dir/member/wal`.
///
/// # Errors
/// The first error that is found, with the message of a start; [`Failure::Locked`] if a member runs on the directory.
pub fn verify(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Verified, Failure> {
    let opened = DataDirectory::existing(data_dir)?;
    let identity = opened.identity();
    let mut verified = Verified {
        cluster: identity.cluster,
        member: identity.member,
        checkpoint: None,
        blocks: 0,
        keys: 0,
        records: 0,
        bytes: 0,
    };
    let checkpoints = Checkpoints::read(opened.path(), identity)?;
    checkpoints.state()?;
    if let Some(found) = checkpoints.newest() {
        let (base, directory) = (&found.base, opened.path().join(DIRECTORY));
        for number in 0..base.blocks().len() {
            base.check_block(number).map_err(|corrupt| Failure::Checkpoint {
                path: block_file(&directory, corrupt.file),
                why: corrupt.to_string(),
            })?;
        }
        verified.checkpoint = Some(base.at());
        (verified.blocks, verified.keys) = (base.blocks().len(), base.live());
    }
    let inside = data_dir.join(WAL_DIR);
    (verified.records, verified.bytes) = logs::verify(&opened, wal_dir.unwrap_or(&inside))?;
    Ok(verified)
}
