//! Builds a checkpoint from scratch, from a stream of sorted keys: for example to restore a backup
//! of etcd. Unlike other builds, it writes the values in key order, because sorting them by revision
//! would take memory for every value.

use super::super::checkpoint::{BlockRef, Builder, Contents, ValueSettings, is_garbage, with_next};
use super::super::value::Value;
use super::super::version::VersionRef;
use super::segments::SegmentWriter;
use super::{Sink, write_blocks};
use crate::types::Revision;

pub struct BulkBuild<'s, S> {
    sink: &'s mut S,
    builder: Builder,
    /// The blocks that have been written.
    descriptors: Vec<BlockRef>,
    segments: SegmentWriter,
    compacted: Revision,
    settings: ValueSettings,
}

impl<'s, S: Sink> BulkBuild<'s, S> {
    /// Starts a build that omits the versions that a compaction at `compacted` removes.
    pub fn new(sink: &'s mut S, compacted: Revision, settings: &ValueSettings) -> BulkBuild<'s, S> {
        BulkBuild {
            sink,
            builder: Builder::new(settings.block_bytes),
            descriptors: Vec::new(),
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
        let mut failure = Ok(());
        let kept = with_next(versions, None)
            .filter(|(version, next)| !is_garbage(version, *next, self.compacted));
        let stored = kept.map_while(|(mut version, next)| {
            let value = version.value.bytes();
            if self.settings.is_stored(value.len(), next.is_some()) {
                let place = self.segments.append(self.sink, version.id(), value);
                version.value = Value::Stored(place.map_err(|it| failure = Err(it)).ok()?.encode());
            }
            Some(version)
        });
        self.builder.add(key, stored.fuse(), None);
        failure?;
        let blocks = self.builder.take_blocks();
        self.descriptors.extend(write_blocks(
            self.sink,
            blocks.as_slice(),
            &self.settings.workers,
        )?);
        Ok(())
    }

    pub fn finish(mut self) -> Result<Contents, S::Error> {
        let segments = self.segments.finish(self.sink)?;
        let blocks = self.builder.finish();
        self.descriptors.extend(write_blocks(
            self.sink,
            blocks.as_slice(),
            &self.settings.workers,
        )?);
        Ok(Contents { blocks: self.descriptors, deltas: Vec::new(), segments })
    }
}
