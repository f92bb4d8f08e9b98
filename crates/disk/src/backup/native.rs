//! Reads cored backups. A backup is a checkpoint in the stream format that members send to each
//! other; see [`cored_engine::checkpoint_format`] and [`mvcc`](cored_store::mvcc).

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use cored_engine::checkpoint_format::{Manifest, ManifestError};
use cored_store::mvcc::build::Sink;
use cored_store::mvcc::checkpoint::{
    Checkpoint, CheckpointFile, CheckpointLoader, Contents, Corruption, ReadError, ValueSettings,
};
use cored_store::mvcc::{Digest, VersionRef, push_digest_input};
use cored_store::redo::DecodeError;
use cored_store::types::{KeyRange, Revision};

use super::Backup;
use crate::checkpoints::FilePart;

/// An open cored backup. Its keys are in memory, and its values are read on demand.
#[derive(Debug)]
pub struct Snapshot {
    pub backup: Backup,
    checkpoint: Checkpoint,
    /// The file without its checksum.
    file: Bytes,
}

/// An error reading a cored backup.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The manifest is corrupt or has the format of another release.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error("control state: {0}")]
    Control(#[from] DecodeError),
    #[error(transparent)]
    Corrupt(#[from] Corruption),
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The checksums match, but no member could have written the file.
    #[error("impossible contents: {0}")]
    Impossible(&'static str),
    /// The file is truncated or has trailing data.
    #[error("the file has {found} bytes, {expected} were written")]
    Length {
        /// The length without the checksum.
        found: u64,
        /// The length recorded in the header.
        expected: u64,
    },
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Error {
        match error {
            ReadError::Corrupt(corruption) => corruption.into(),
            ReadError::Io { source, .. } => source.into(),
        }
    }
}

/// Is read without copying.
struct MappedFile(Bytes);

impl CheckpointFile for MappedFile {
    fn len_bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn read(&self, part: Range<u64>) -> io::Result<Bytes> {
        let bytes = self.0.get(part.start as usize..part.end as usize);
        Ok(self.0.slice_ref(bytes.ok_or(io::ErrorKind::InvalidData)?))
    }
}

impl Snapshot {
    /// Reads the keys and the control state of `file`, which must not include the checksum.
    pub fn open(file: Bytes) -> Result<Snapshot, Error> {
        let decoded = cored_engine::checkpoint_format::Snapshot::decode(&file)?;
        let cored_engine::checkpoint_format::Snapshot { manifest, bytes } = decoded;
        let found = file.len() as u64;
        if found != bytes {
            return Err(Error::Length { found, expected: bytes });
        }
        Snapshot::of(manifest, file)
    }

    /// `file` has the blocks and segments of `manifest`, in any layout.
    pub(crate) fn of(manifest: Manifest, file: Bytes) -> Result<Snapshot, Error> {
        let Manifest { control, at, compacted, contents, .. } = manifest;
        if contents.deltas.iter().any(|delta| delta.compacted > compacted) {
            return Err(Error::Impossible("a delta is compacted further than its checkpoint"));
        }
        let backup = Backup::of_control(&control, at, compacted)?;
        backup.check().map_err(Error::Impossible)?;
        let mapped: Arc<dyn CheckpointFile> = Arc::new(MappedFile(file.clone()));
        let settings = ValueSettings::default();
        let checkpoint =
            CheckpointLoader::new(at, contents, (&settings, None), &|_| Ok(mapped.clone()))?
                .finish()?;
        checkpoint.check_index().map_err(Error::Impossible)?;
        Ok(Snapshot { backup, checkpoint, file })
    }

    pub fn checkpoint(&self) -> &Checkpoint {
        &self.checkpoint
    }

    /// Verifies all blocks, segments and values.
    pub fn check(&self) -> Result<(), Error> {
        FilePart::check_all(&self.checkpoint)?;
        Ok(self.checkpoint.check_values()?)
    }

    /// Returns a version of this backup with its value.
    pub fn load<'a>(&'a self, version: VersionRef<'a>) -> Result<VersionRef<'a>, Corruption> {
        let Some(value) = version.stored() else { return Ok(version) };
        Ok(version.with_value(self.checkpoint.value_in(&self.file, &value)?))
    }

    /// Verifies the segments and blocks, and copies them to `sink`. Returns their places in it.
    /// Only the sink causes [`Error::Io`].
    pub fn copy_to(&self, sink: &mut impl Sink<Error = io::Error>) -> Result<Contents, Error> {
        let mut contents = self.checkpoint.contents().clone();
        for descriptor in &mut contents.segments {
            let mut part = FilePart::segment(descriptor);
            sink.append(descriptor.number, &[])?;
            while let Some(chunk) = part.next(&self.checkpoint)? {
                sink.append(descriptor.number, &chunk)?;
            }
            let stored = sink.end_segment()?;
            descriptor.file = stored.file;
            descriptor.offset = stored.offset;
        }
        self.checkpoint.check_values()?;
        // Loading does not verify these sizes, and a false one could keep the member from starting.
        for delta in &mut contents.deltas {
            delta.index_bytes = delta.index_bytes.min(self.checkpoint.index_bytes());
        }
        for descriptor in contents.all_blocks_mut() {
            let block = FilePart::block(descriptor).next(&self.checkpoint)?.unwrap_or_default();
            let stored = sink.block(&block)?;
            descriptor.file = stored.file;
            descriptor.offset = stored.offset;
        }
        Ok(contents)
    }

    /// Computes the HashKV that the member would have returned at the backup's revision.
    pub fn hash_kv(&self) -> Result<u32, Corruption> {
        let revision = self.backup.revision;
        let compacted = self.backup.control.compacted;
        // Decide which compacted versions count in the same way as `Store::digest_inputs`, which
        // imitates a quirk of etcd.
        let kept_at = if self.checkpoint.live() == 0 { compacted } else { revision };
        let mut digest = Digest::hash_kv();
        let mut record = Vec::new();
        for version in self.checkpoint.history(&[KeyRange::all()], Revision::ZERO, revision) {
            if version.modified <= compacted {
                let kept = self.checkpoint.get_at(version.key, kept_at);
                let kept = kept.filter(|kept| !kept.is_tombstone());
                if kept.map(|kept| kept.id()) != Some(version.id()) {
                    continue;
                }
            }
            record.clear();
            push_digest_input(&self.load(version)?, &mut record);
            digest.add(&record);
        }
        Ok(digest.value())
    }
}
