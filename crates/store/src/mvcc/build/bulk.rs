//! Builds a checkpoint from scratch, from a stream of sorted keys: for example to restore a backup
//! of etcd. Unlike other builds, it writes the values in key order, because sorting them by revision
//! would take memory for every value.

use super::super::checkpoint::{Contents, ValueSettings};
use super::super::value::Value;
use super::super::version::VersionRef;
use super::segments::SegmentWriter;
use super::{Builder, Sink, is_garbage, with_next};
use crate::types::Revision;

pub struct BulkBuild<'s, S> {
    blocks: Builder<'s, S>,
    segments: SegmentWriter,
    compacted: Revision,
    settings: ValueSettings,
}

impl<'s, S: Sink> BulkBuild<'s, S> {
    /// Starts a build that omits the versions that a compaction at `compacted` removes.
    pub fn new(sink: &'s mut S, compacted: Revision, settings: &ValueSettings) -> BulkBuild<'s, S> {
        BulkBuild {
            blocks: Builder::new(sink, settings.block_bytes),
            segments: SegmentWriter::new(settings, None),
            compacted,
            settings: settings.clone(),
        }
    }

    /// Adds a key with all its versions, oldest first.
    ///
    /// # Panics
    /// If keys or versions are not ascending, or a value is not loaded.
    pub fn add(&mut self, key: &[u8], versions: &[VersionRef<'_>]) -> Result<(), S::Error> {
        self.add_each(key, versions.iter().copied())
    }

    /// Like [`BulkBuild::add`], but takes an iterator, so that the caller need not collect the
    /// versions.
    pub fn add_each<'a>(
        &mut self,
        key: &[u8],
        versions: impl Iterator<Item = VersionRef<'a>>,
    ) -> Result<(), S::Error> {
        for (mut version, next) in with_next(versions, None) {
            if is_garbage(&version, next, self.compacted) {
                continue;
            }
            let value = version.value.bytes();
            if self.settings.is_stored(value.len(), next.is_some()) {
                let place = self.segments.append(self.blocks.sink, version.id(), value)?;
                version.value = Value::Stored(place.encode());
            }
            self.blocks.push(key, &version)?;
        }
        self.blocks.end_key()
    }

    pub fn finish(self) -> Result<Contents, S::Error> {
        let segments = self.segments.finish(self.blocks.sink)?;
        Ok(Contents { blocks: self.blocks.finish()?, segments })
    }
}
