//! Writes the files of a member's next checkpoint, from all shards' frozen layers and the previous
//! checkpoint. `bulk` does that from sorted keys instead.
//!
//! Values are written first, because the blocks record their places:
//!
//! 1. The layers' values are appended to new `segments`.
//! 2. `cleaning` chooses old files to empty, and their live values are appended.
//! 3. The `changes` to the index are written, either as a [`Delta`] or merged into the blocks that
//!    they change.
//!
//! A build drops garbage, the versions that a compaction removes. Its input is immutable, so it may
//! take arbitrarily long. Its [workers](super::Workers) encode the data, and the caller's `Sink` writes
//! it on the calling thread; `memory` has a sink for tests.
//!
//! # A delta, or the blocks
//!
//! Scattered writes change a few versions in every block, so writing the changed blocks would rewrite
//! the whole index for each checkpoint. A build therefore writes a delta, except in these cases:
//!
//! - The deltas have reached the size of the blocks that they change. Appended keys and small stores
//!   therefore need few deltas or none.
//! - Writing those blocks would free a quarter of them, after a compaction.
//! - There are `DELTAS_MAX` deltas, the files are being defragmented, or further deltas would take
//!   the disk space that deleting and compacting need.
//! - A file of the index is corrupt, a build has failed halfway, or the cluster version is below 0.8.
//!
//! In the first three cases, the changed blocks may not fit on the disk. If there are deltas already,
//! the build then writes another one, up to twice `DELTAS_MAX`, so that deleting and compacting still
//! free the WAL and the values. The files of the index shrink only once all changed blocks fit.
//!
//! # Cost
//!
//! Unless the disk is about to be full, the work of builds is proportional to the bytes that clients
//! write, whatever the size of the store or of the member's memory. The simulation checks that in
//! `scaling/amplification.rs`.
//!
//! - A value is written to one segment, and cleaning copies a bounded fraction of the values.
//! - A changed version is written to a delta, and the next rewrite of the blocks costs at most twice
//!   the deltas. With large values, the deltas are small, and reach `DELTAS_MAX` first. By then,
//!   those checkpoints have written three times as many bytes of values as the largest index has.
//! - The merge in memory passes over the whole index. But the memory plan limits the index to about
//!   20 times the new versions that make a checkpoint due. And the merge copies runs of unchanged
//!   keys without decoding them, so such a key costs about a hundredth of a put.

mod bulk;
mod changes;
mod cleaning;
mod memory;
mod segments;
#[cfg(test)]
mod tests;

pub use bulk::BulkBuild;
pub use cleaning::Cleaning;
pub use memory::MemorySink;

use std::collections::BTreeSet;
use std::ops::Range;

use super::checkpoint::{
    BlockRef, BlockSlice, Blocks, Checkpoint, Contents, Delta, FileId, ReadError, ValueSettings,
    merge,
};
use super::layer::Layer;
use super::workers::Workers;
use crate::probe::probe;
use crate::types::Revision;
use changes::Changes;
use segments::SegmentWriter;

/// Each delta is a file that every manifest lists, and that startup reads. Deltas of the usual size
/// reach that of a full index before there are this many. A disk that has no room for the blocks
/// takes as many again.
const DELTAS_MAX: usize = 64;

/// Stores finished blocks and segments. Blocks may arrive while a segment is incomplete.
pub trait Sink {
    type Error: From<ReadError>;

    /// Stores the next block.
    fn block(&mut self, bytes: &[u8]) -> Result<FileOffset, Self::Error>;

    /// A random number, for the ID of a new segment.
    fn random(&mut self) -> u64;

    /// Appends to the segment with this number, and starts it if necessary.
    fn append(&mut self, segment: u32, bytes: &[u8]) -> Result<(), Self::Error>;

    /// Completes the current segment.
    fn end_segment(&mut self) -> Result<FileOffset, Self::Error>;
}

/// Where a [`Sink`] has stored a block or a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileOffset {
    /// The number of the checkpoint that has written the file.
    pub file: u64,
    /// In bytes, from the start of the file.
    pub offset: u64,
}

/// The input of a build. The layers may be in any order, and their versions must be newer than
/// the previous checkpoint's. If `previous` is a partial checkpoint, it must come from an earlier
/// build of the same layers.
pub struct Build<'a> {
    pub previous: Option<&'a Checkpoint>,
    pub layers: &'a [&'a Layer],
    /// The build omits the versions that a compaction at this revision removes.
    pub compacted: Revision,
    pub settings: &'a ValueSettings,
    pub cleaning: Cleaning,
    /// Whether the checkpoint's format has deltas.
    pub allows_deltas: bool,
}

impl<'a> Build<'a> {
    /// A build with ordinary cleaning, and without deltas.
    pub fn new(
        previous: Option<&'a Checkpoint>,
        layers: &'a [&'a Layer],
        compacted: Revision,
        settings: &'a ValueSettings,
    ) -> Build<'a> {
        let cleaning = Cleaning::ORDINARY;
        Build { previous, layers, compacted, settings, cleaning, allows_deltas: false }
    }

    /// Writes the new segments and blocks, and returns the new checkpoint's contents. They still list
    /// the segments that have become empty, until they are loaded.
    ///
    /// # Errors
    /// If the sink fails, or if an I/O error prevents reading a value that must move. Everything
    /// that the sink has stored so far is then unusable.
    pub fn run<S: Sink>(&self, sink: &mut S) -> Result<Contents, S::Error> {
        let mut writer = SegmentWriter::new(self.settings, self.previous);
        let mut changes = Changes::new(self.previous, self.layers, self.compacted, self.settings);
        let added = changes.write_values(sink, &mut writer, self.has_ample_space())?;
        let mut emptied = BTreeSet::new();
        let mut contents = Contents::default();
        if let Some(previous) = self.previous {
            previous.begin_repair();
            emptied = previous.files_to_empty(added, self.cleaning);
            let segments = emptied.iter().filter_map(|file| file.segment).collect();
            changes.add_moved(writer.move_values(sink, previous, &segments, self.compacted)?);
            contents.clone_from(previous.contents());
        }
        contents.segments.extend(writer.finish(sink)?);
        contents.segments.sort_by_key(|segment| segment.number);
        if self.writes_delta(&changes) {
            probe("a checkpoint writes a delta");
            // A delta without versions only applies a compaction, and the new one includes that.
            contents.deltas.retain(|delta| !delta.blocks.is_empty());
            contents.deltas.push(self.write_delta(sink, &changes)?);
        } else {
            contents.blocks = self.write_changed_blocks(sink, &changes, &emptied)?;
            contents.deltas.clear();
        }
        Ok(contents)
    }

    /// Whether the disk space that the build may use is at least twice the size of the old blocks
    /// and the layers together. Only then does the build move small superseded values to segments,
    /// which saves memory but takes space.
    fn has_ample_space(&self) -> bool {
        let block_bytes = self.previous.map_or(0, Checkpoint::block_bytes);
        self.cleaning.space_bytes / 2 >= block_bytes + self.layer_bytes()
    }

    /// Whether this build and a similar next one leave the space that deleting and compacting need. A
    /// disk with less counts as full, and deltas must not be the reason for that.
    fn has_space_for_delta(&self, previous: &Checkpoint) -> bool {
        self.cleaning.space_bytes >= previous.recovery_bytes() + 2 * self.layer_bytes()
    }

    fn layer_bytes(&self) -> u64 {
        self.layers.iter().map(|layer| layer.bytes() as u64).sum()
    }

    /// Whether to write only the changes, instead of every block that differs from the one on disk.
    ///
    /// Those blocks are written once the deltas have reached the size of the blocks that they replace.
    /// That costs at most twice the deltas, so a changed version is written at most three times,
    /// however large the index is. They are also written if that frees a quarter of those blocks,
    /// for which the writes that left the garbage have paid.
    fn writes_delta(&self, changes: &Changes<'_>) -> bool {
        // A delta from a partial checkpoint would lack the keys that are merged already.
        let Some(previous) = self.previous.filter(|it| self.allows_deltas && !it.is_partial())
        else {
            return false;
        };
        if previous.faulty_files().iter().any(|file| file.segment.is_none()) {
            return false;
        }
        let Contents { blocks, deltas, .. } = previous.contents();
        let mut replaced_bytes: u64 =
            blocks.iter().map(|descriptor| u64::from(descriptor.len)).sum();
        let mut delta_bytes: u64 = deltas.iter().map(Delta::len_bytes).sum();
        let mut rewritten_bytes = 0;
        for (descriptor, change) in previous.blocks().iter().zip(&changes.blocks) {
            let len = u64::from(descriptor.len);
            if descriptor.is_written()
                && change.delta_bytes == 0
                && descriptor.garbage_from > self.compacted
            {
                replaced_bytes -= len;
                continue;
            }
            let removed_bytes =
                descriptor.garbage_share(len, self.compacted) + change.removed_bytes;
            rewritten_bytes += len.saturating_sub(removed_bytes) + change.added_bytes;
            delta_bytes += change.delta_bytes;
        }
        let is_due = delta_bytes >= replaced_bytes
            || rewritten_bytes <= replaced_bytes / 4 * 3
            || deltas.len() >= DELTAS_MAX
            || self.cleaning.defragments_through.is_some()
            || !self.has_space_for_delta(previous);
        // If a disk fills up suddenly, the blocks that earlier deltas have changed may not fit. Another
        // delta then lets deletions and compactions free the logs and the segments. A first delta
        // would only take the room that the disk's reserve has kept for writing the blocks.
        let new_delta_bytes: u64 = changes.blocks.iter().map(|change| change.delta_bytes).sum();
        let fits = rewritten_bytes <= self.cleaning.space_bytes.max(new_delta_bytes);
        !is_due || (!fits && (1..2 * DELTAS_MAX).contains(&deltas.len()))
    }

    fn write_delta<S: Sink>(&self, sink: &mut S, changes: &Changes<'_>) -> Result<Delta, S::Error> {
        let workers = &self.settings.workers;
        let tasks = self.tasks(changes, |number| changes.blocks[number].delta_bytes);
        let mut blocks = Vec::new();
        for batch in tasks.chunks(workers.batch_len()) {
            let mut new = Blocks::default();
            let descriptors = |task: &_| {
                merge(BlockSlice::default(), changes.versions(task), Revision::NEVER, self.settings)
            };
            workers.map(batch, descriptors).into_iter().for_each(|blocks| new.append(blocks));
            blocks.extend(write_blocks(sink, new.as_slice(), workers)?);
        }
        Ok(Delta { blocks, compacted: self.compacted, index_bytes: 0 })
    }

    /// Merges the changes into the blocks, and writes those that are not on disk, or only in the
    /// `emptied` files. It keeps none of them, so that the index is not in memory twice. Returns the
    /// descriptors of all blocks.
    fn write_changed_blocks<S: Sink>(
        &self,
        sink: &mut S,
        changes: &Changes<'_>,
        emptied: &BTreeSet<FileId>,
    ) -> Result<Vec<BlockRef>, S::Error> {
        let workers = &self.settings.workers;
        let index = changes.index();
        let tasks = self.tasks(changes, |number| {
            let descriptor = &index.descriptors[number];
            let change = &changes.blocks[number];
            let is_changed = change.delta_bytes > 0 || descriptor.garbage_from <= self.compacted;
            if is_changed { u64::from(descriptor.len) + change.added_bytes } else { 0 }
        });
        let mut descriptors = Vec::new();
        for batch in tasks.chunks(workers.batch_len()) {
            let mut new = Blocks::default();
            let merged = |task: &Range<usize>| {
                merge(
                    index.slice(task.clone()),
                    changes.versions(task),
                    self.compacted,
                    self.settings,
                )
            };
            workers.map(batch, merged).into_iter().for_each(|blocks| new.append(blocks));
            for descriptor in new
                .descriptors
                .iter_mut()
                .filter(|descriptor| emptied.contains(&descriptor.file_id()))
            {
                descriptor.file = BlockRef::UNWRITTEN;
            }
            descriptors.extend(write_blocks(sink, new.as_slice(), workers)?);
        }
        Ok(descriptors)
    }

    /// Divides the previous checkpoint's blocks into tasks, so that the results of a batch take about
    /// as much memory as a step of loading them. `size` is that of the result for one block. Like a
    /// step, a task includes all new keys in the range of a block, however many there are.
    fn tasks(&self, changes: &Changes<'_>, size: impl Fn(usize) -> u64) -> Vec<Range<usize>> {
        let ValueSettings { workers, block_bytes, step_bytes, .. } = self.settings;
        changes.index().tasks(0, *block_bytes, step_bytes / workers.batch_len() as u64, size)
    }
}

/// Writes those of `blocks` that are not on disk yet, and returns all descriptors for the manifest.
fn write_blocks<S: Sink>(
    sink: &mut S,
    blocks: BlockSlice<'_>,
    workers: &Workers,
) -> Result<Vec<BlockRef>, S::Error> {
    let mut descriptors: Vec<_> = blocks.descriptors.iter().map(BlockRef::for_manifest).collect();
    let unwritten: Vec<_> =
        (0..descriptors.len()).filter(|number| !descriptors[*number].is_written()).collect();
    for batch in unwritten.chunks(workers.batch_len()) {
        let encoded = workers.map(batch, |number| {
            let bytes = blocks.loaded[*number].encode();
            (crc32c::crc32c(&bytes), BlockRef::hash_of(&bytes), bytes)
        });
        for (number, (crc, hash, bytes)) in batch.iter().zip(encoded) {
            let descriptor = &mut descriptors[*number];
            let FileOffset { file, offset } = sink.block(&bytes)?;
            let len = u32::try_from(bytes.len()).expect("a block is far below 4 GiB");
            *descriptor = BlockRef { file, offset, len, crc, hash, ..descriptor.clone() };
        }
    }
    Ok(descriptors)
}
