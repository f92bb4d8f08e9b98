//! Reads the versions of a backup in batches, each from the checkpoint that is the latest by then.
//! A backup that waits for its client therefore holds no index and no file.

use std::io;
use std::sync::{Arc, Weak};

use cored_disk::backup::etcd::EncodedVersion;
use cored_disk::checkpoints::StoredCheckpoint;
use cored_disk::checkpoints::latest::LatestCheckpoint;
use cored_store::mvcc::VersionId;
use cored_store::mvcc::checkpoint::{Checkpoint, HistoryMerge, Readahead};
use cored_store::types::{KeyRange, Revision};

/// Largest chunk of etcd's format that the thread passes to the core, and about the size of a batch.
pub(super) const CHUNK_BYTES: usize = 256 << 10;

pub(super) const COMPACTED: &str = "the backup was canceled, because this member has no room for history that was compacted meanwhile";

#[derive(Clone, Copy)]
pub(super) enum Pass {
    /// Reads no values.
    Measure,
    Write,
}

/// The versions up to `through` that a compaction at `compacted` keeps, in revision order. They are
/// the same in every later checkpoint that is compacted no further.
pub(super) struct Versions<'a> {
    latest: &'a LatestCheckpoint,
    compacted: Revision,
    through: Revision,
    pass: Pass,
    batch: std::vec::IntoIter<EncodedVersion>,
    /// Where the next batch begins, or `None` at the end.
    from: Option<VersionId>,
    paused: Option<PausedRead>,
}

/// Saves the next batch a search in every block, if it reads the same checkpoint.
struct PausedRead {
    checkpoint: Weak<Checkpoint>,
    merge: HistoryMerge,
    readahead: Readahead,
}

impl Versions<'_> {
    pub(super) fn new(
        latest: &LatestCheckpoint,
        compacted: Revision,
        through: Revision,
        pass: Pass,
    ) -> Versions<'_> {
        Versions {
            latest,
            compacted: compacted.max(Revision::ZERO),
            through,
            pass,
            batch: Vec::new().into_iter(),
            from: Some((Revision::ZERO, 0)),
            paused: None,
        }
    }

    fn read_batch(&mut self, from: VersionId) -> io::Result<()> {
        let StoredCheckpoint { manifest, checkpoint } = complete_checkpoint(self.latest)?;
        if manifest.compacted > self.compacted || manifest.at < self.through {
            return Err(io::Error::other(COMPACTED));
        }
        let current = Arc::downgrade(&checkpoint);
        let (mut history, mut reader) = match self.paused.take() {
            Some(paused) if paused.checkpoint.ptr_eq(&current) => {
                (checkpoint.resume(paused.merge), checkpoint.resume_reader(paused.readahead))
            }
            _ => (
                checkpoint.history_from(&[KeyRange::all()], from, self.through),
                checkpoint.reader(),
            ),
        };
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        while batch_bytes < CHUNK_BYTES
            && let Some(version) = history.next()
        {
            // The checkpoint may have older versions for another reader.
            if !checkpoint.keeps(&version, self.compacted) {
                continue;
            }
            let encoded = match self.pass {
                Pass::Measure => EncodedVersion::measure(version),
                Pass::Write => reader.read_with(version, EncodedVersion::new)?,
            };
            batch_bytes += encoded.memory_bytes();
            batch.push(encoded);
        }
        self.batch = batch.into_iter();
        self.from = history.peek().map(|version| version.id());
        self.paused = Some(PausedRead {
            checkpoint: current,
            merge: history.pause(),
            readahead: reader.pause(),
        });
        Ok(())
    }
}

impl Iterator for Versions<'_> {
    type Item = io::Result<EncodedVersion>;

    fn next(&mut self) -> Option<io::Result<EncodedVersion>> {
        if self.batch.len() == 0
            && let Some(from) = self.from.take()
            && let Err(error) = self.read_batch(from)
        {
            return Some(Err(error));
        }
        self.batch.next().map(Ok)
    }
}

/// Blocks while a checkpoint is being loaded, and fails if that does.
pub(super) fn complete_checkpoint(latest: &LatestCheckpoint) -> io::Result<StoredCheckpoint> {
    latest.wait().ok_or_else(|| io::Error::other("this member cannot complete its checkpoint"))
}
