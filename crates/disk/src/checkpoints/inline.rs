//! Converts a checkpoint whose values are in its blocks ([`Format::Inline`]), once, at startup.

use std::sync::Arc;

use cored_engine::checkpoint_format::Manifest;
use cored_store::mvcc::build::BulkBuild;
use cored_store::mvcc::checkpoint::{CheckpointLoader, Contents, Format};

use super::{BuildError, CheckpointWriter, Checkpoints, StoredCheckpoint};

impl Checkpoints {
    /// Publishes the state of `inline` as the next checkpoint, with its large values in segments.
    pub(super) fn convert(&mut self, inline: &Manifest) -> Result<StoredCheckpoint, BuildError> {
        assert_eq!(inline.contents.format, Format::Inline);
        tracing::info!("converting the checkpoint to the current format");
        let number = self.next;
        self.next += 1;
        // The member is not serving yet.
        self.hurry.until(100);
        let converted = self.convert_as(number, inline);
        self.hurry.end();
        converted.inspect_err(|_| self.discard_or_warn(number))
    }

    fn convert_as(&self, number: u64, inline: &Manifest) -> Result<StoredCheckpoint, BuildError> {
        let mut writer = CheckpointWriter::new(&*self.fs, &self.path, number, self.pace(), 0);
        let mut build = BulkBuild::new(&mut writer, inline.compacted, &self.settings);
        // All blocks may not fit in memory. Those that share a key are loaded together.
        for blocks in inline.contents.blocks.split_inclusive(|row| row.keys > 0) {
            let part = Contents { blocks: blocks.to_vec(), ..Contents::default() };
            let open = |file| self.open_file(file);
            let loader = CheckpointLoader::new(inline.at, part, (&self.settings, None), &open)?;
            build.add_all(&loader.finish()?)?;
        }
        let mut contents = build.finish()?;
        // The cluster version may be 0.4.
        contents.omit_ids();
        writer.finish()?;
        let manifest = Manifest { number, contents, ..inline.clone() };
        let checkpoint = self.read_back(&manifest, None)?;
        self.publish(&manifest)?;
        Ok(StoredCheckpoint { manifest: Arc::new(manifest), checkpoint: Arc::new(checkpoint) })
    }
}
