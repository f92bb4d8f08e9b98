//! Reads cored backups. A backup is a checkpoint in the stream format that members send to each
//! other; see [`cored_engine::checkpoint_format`] and [`mvcc`](cored_store::mvcc).

use std::collections::BTreeMap;

use cored_engine::checkpoint_format::{Manifest, ManifestError};
use cored_store::mvcc::base::{Base, BlockRef, CorruptBlock, MappedBlocks};
use cored_store::mvcc::{Digest, push_record};
use cored_store::redo::DecodeError;
use cored_store::types::{KeyRange, Revision};

use super::Backup;

/// An open cored backup. Keys are read on demand.
#[derive(Debug)]
pub struct Snapshot {
    pub backup: Backup,
    base: Base,
    bytes: u64,
}

/// An error reading a cored backup.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The manifest is corrupt or was written by a later release.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error("control state: {0}")]
    Control(#[from] DecodeError),
    #[error(transparent)]
    Corrupt(#[from] CorruptBlock),
    /// The file is truncated or has trailing data.
    #[error("the file has {found} bytes, {expected} were written")]
    Length {
        /// The length without the checksum.
        found: u64,
        /// The length recorded in the header.
        expected: u64,
    },
}

impl Snapshot {
    /// Reads everything except the keys. The backup is the first `len_bytes` of the file; a
    /// checksum may follow.
    pub fn open(file: MappedBlocks, len_bytes: usize) -> Result<Snapshot, Error> {
        let decoded =
            cored_engine::checkpoint_format::Snapshot::decode(&file.bytes()[..len_bytes])?;
        let cored_engine::checkpoint_format::Snapshot { manifest, bytes } = decoded;
        let found = len_bytes as u64;
        if found != bytes {
            return Err(Error::Length { found, expected: bytes });
        }
        let Manifest { control, at, compacted, blocks, .. } = manifest;
        let backup = Backup::of_control(&control, at, compacted)?;
        let files = BTreeMap::from([(0, file)]);
        let base = Base::open(at, blocks, files)?;
        Ok(Snapshot { backup, base, bytes })
    }

    pub fn base(&self) -> &Base {
        &self.base
    }

    /// The size of the backup, excluding its checksum.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn check(&self) -> Result<(), CorruptBlock> {
        (0..self.base.blocks().len()).try_for_each(|number| self.base.check_block(number))
    }

    /// Iterates over the blocks and their bytes, validating each.
    pub fn blocks(&self) -> impl Iterator<Item = Result<(BlockRef, &[u8]), CorruptBlock>> {
        self.base.blocks().iter().enumerate().map(|(number, row)| {
            self.base.check_block(number)?;
            Ok((row.clone(), self.base.bytes_of(number)))
        })
    }

    /// Computes the HashKV that the member would have returned at the backup's revision.
    pub fn hash_kv(&self) -> Result<u32, CorruptBlock> {
        let (revision, compacted) = (self.backup.revision, self.backup.control.compacted);
        // Decide which compacted versions count in the same way as `Store::hash_records`, which
        // imitates a quirk of etcd.
        let kept_at = if self.base.live() == 0 { compacted } else { revision };
        let mut digest = Digest::new();
        let mut record = Vec::new();
        for version in self.base.history(&[KeyRange::all()], Revision::ZERO, revision) {
            let version = version?;
            if version.modified <= compacted {
                let kept = self.base.get_at(version.key, kept_at)?;
                let kept = kept.filter(|kept| !kept.is_tombstone());
                if kept.map(|kept| kept.id()) != Some(version.id()) {
                    continue;
                }
            }
            record.clear();
            push_record(&version, &mut record);
            digest.add(&record);
        }
        Ok(digest.value())
    }
}
