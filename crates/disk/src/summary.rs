//! What `cored verify` reports about an intact data directory.

use std::fmt;

use cored_store::types::Revision;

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
