//! Builds a first checkpoint from a stream of sorted keys, for a restore or a conversion. Its memory
//! does not depend on the size of the store, so the values are written in key order.

use super::super::checkpoint::{Checkpoint, Contents, Format, ValueSettings};
use super::super::value::Value;
use super::super::version::VersionRef;
use super::segments::SegmentWriter;
use super::{BlockSizes, Builder, Sink, kept};
use crate::types::{KeyRange, Revision};

pub struct BulkBuild<'s, S> {
    blocks: Builder<'s, S>,
    segments: SegmentWriter,
    inline_bytes: usize,
}

impl<'s, S: Sink> BulkBuild<'s, S> {
    /// A build that drops the garbage of a compaction at `compacted`.
    pub fn new(sink: &'s mut S, compacted: Revision, settings: &ValueSettings) -> BulkBuild<'s, S> {
        BulkBuild {
            blocks: Builder::new(sink, compacted, BlockSizes::default()),
            segments: SegmentWriter::new(settings, None),
            inline_bytes: settings.inline_bytes,
        }
    }

    /// Adds a key with all its versions, oldest first.
    ///
    /// # Panics
    /// If keys or versions are not ascending, or a value is not loaded.
    pub fn add(&mut self, key: &[u8], versions: &[VersionRef<'_>]) -> Result<(), S::Error> {
        let versions = kept(versions, self.blocks.compacted);
        let mut places = Vec::new();
        for (at, version) in versions.iter().enumerate() {
            let value = version.value.bytes();
            if value.len() > self.inline_bytes {
                let place = self.segments.append(self.blocks.sink, version.id(), value)?;
                places.push((at, place.encode()));
            }
        }
        let mut placed = versions.to_vec();
        for (at, place) in &places {
            placed[*at].value = Value::Stored(place);
        }
        self.blocks.add(key, &placed)
    }

    /// Adds all keys of a checkpoint that has the format [`Format::Inline`].
    pub fn add_all(&mut self, checkpoint: &Checkpoint) -> Result<(), S::Error> {
        let mut cursor = checkpoint.cursor(&KeyRange::all());
        while let Some(key) = cursor.peek() {
            let versions: Vec<_> = key.versions().collect();
            self.add(key.key(), &versions)?;
            cursor.advance();
        }
        Ok(())
    }

    pub fn finish(self) -> Result<Contents, S::Error> {
        let segments = self.segments.finish(self.blocks.sink)?;
        Ok(Contents { blocks: self.blocks.finish()?, segments, format: Format::Current })
    }
}
