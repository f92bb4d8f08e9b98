//! Reads backups of cored, which are the stream of a checkpoint as a member sends it. The format is described in
//! [`checkpoint`] and [`mvcc`](crate::mvcc).

use std::collections::BTreeMap;

use super::Backup;
use crate::checkpoint::{self, Manifest, ManifestError};
use crate::keys::{KeyRange, Revision};
use crate::mvcc::base::{Base, BlockRef, Corrupt, Mapped};
use crate::mvcc::{Digest, push_record};
use crate::redo::Malformed;

/// An open backup of cored. Everything but the keys has been read.
#[derive(Debug)]
pub struct Snapshot {
    /// Everything but the keys.
    pub backup: Backup,
    base: Base,
    bytes: u64,
}

/// Why a backup of cored cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The beginning is damaged, or a later release wrote it.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// Leases, users and so on are damaged.
    #[error("control state: {0}")]
    Control(#[from] Malformed),
    /// A block is damaged.
    #[error(transparent)]
    Corrupt(#[from] Corrupt),
    /// The end is missing, or there is more.
    #[error("the file has {found} bytes, {expected} were written")]
    Length {
        /// The length without the checksum.
        found: u64,
        /// The length that the beginning tells.
        expected: u64,
    },
}

impl Snapshot {
    /// Reads everything but the keys. The first `len_bytes` of the file are the backup; a checksum may follow.
    ///
    /// # Errors
    /// [`Error`]
    pub fn open(file: Mapped, len_bytes: usize) -> Result<Snapshot, Error> {
        let decoded = checkpoint::Snapshot::decode(&file.bytes()[..len_bytes])?;
        let checkpoint::Snapshot { manifest, bytes } = decoded;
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

    /// The keys.
    #[must_use]
    pub fn base(&self) -> &Base {
        &self.base
    }

    /// Bytes of the backup, without its checksum.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reads and checks every block.
    ///
    /// # Errors
    /// The first damaged block.
    pub fn check(&self) -> Result<(), Corrupt> {
        (0..self.base.blocks().len()).try_for_each(|number| self.base.check_block(number))
    }

    /// All blocks with their bytes. Each one is checked.
    pub fn blocks(&self) -> impl Iterator<Item = Result<(BlockRef, &[u8]), Corrupt>> {
        self.base.blocks().iter().enumerate().map(|(number, row)| {
            self.base.check_block(number)?;
            Ok((row.clone(), self.base.bytes_of(number)))
        })
    }

    /// HashKV at the revision of the backup, as the member would have answered.
    ///
    /// # Errors
    /// The first damaged block.
    pub fn hash_kv(&self) -> Result<u32, Corrupt> {
        let (revision, compacted) = (self.backup.revision, self.backup.control.compacted);
        // An exception of etcd, see `Store::hash_records`.
        let kept_at = if self.base.live() == 0 { compacted } else { revision };
        let mut digest = Digest::new();
        let mut record = Vec::new();
        for version in self.base.history(&[KeyRange::all()], Revision::ZERO, revision) {
            let version = version?;
            if version.modified <= compacted {
                let kept = self.base.get_at(version.key, kept_at)?;
                let kept = kept.filter(|kept| !kept.is_tombstone());
                if kept.map(|kept| kept.position()) != Some(version.position()) {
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
