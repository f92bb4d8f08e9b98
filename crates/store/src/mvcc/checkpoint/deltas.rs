//! Deltas, which save a checkpoint from writing the blocks that it has changed.
//!
//! Scattered writes change a few versions in every block. A checkpoint may write only those
//! versions, its *delta*, and keep the files of the previous one. In memory there are no deltas:
//! each is [merged](super::merge) into the blocks as it is read back, so reads consult a single
//! index.
//!
//! ```text
//! checkpoint   on disk                          in memory
//! 7            blocks                           these blocks
//! 8            the same, delta 8                those of 7 merged with delta 8
//! 9            the same, delta 8, delta 9       those of 8 merged with delta 9
//! 10           blocks, of which some are new    these blocks
//! ```
//!
//! Startup loads the blocks, and repeats the merges.
//!
//! A copy for another member and a native backup include the deltas, as they are on the disk.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use super::super::version::VersionRef;
use super::block::{ValidArchive, read_block};
use super::builder::{BlockSlice, Blocks};
use super::files::{CheckpointFile, CorruptionKind, FileId, ReadError};
use super::merge::merge;
use super::{BlockRef, ValueSettings};
use crate::types::Revision;

/// The changes from one checkpoint to the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delta {
    /// The new versions, and those whose values have moved, in blocks in key order. They include a
    /// tombstone even if it is garbage, because the versions that it hides must become garbage too.
    pub blocks: Vec<BlockRef>,
    /// The compaction that applies after the changes.
    pub compacted: Revision,
    /// The memory that the index takes afterwards. 0 until the delta has been merged.
    pub index_bytes: u64,
}

impl Delta {
    /// The size of its blocks on disk.
    pub fn len_bytes(&self) -> u64 {
        self.blocks.iter().map(|descriptor| u64::from(descriptor.len)).sum()
    }
}

/// How far a delta has been read.
#[derive(Clone, Default)]
pub(super) struct DeltaCursor {
    /// The number of blocks that have been read.
    read: usize,
    /// Those of them that have not been merged completely.
    blocks: VecDeque<ValidArchive>,
}

/// Merges consecutive deltas into an index, in key order.
pub(super) struct DeltaMerge<'a> {
    /// Oldest first.
    pub(super) deltas: &'a [Delta],
    /// One for each delta.
    pub(super) cursors: Vec<DeltaCursor>,
    /// No version may have a higher revision.
    pub(super) at: Revision,
    pub(super) files: &'a BTreeMap<FileId, Arc<dyn CheckpointFile>>,
    pub(super) settings: &'a ValueSettings,
}

impl DeltaMerge<'_> {
    /// Merges the keys of `index` from `from` on, until the new blocks take about `step_bytes` of
    /// memory. Returns the numbers of the blocks that it has merged, and what replaces them. Calls
    /// `pause` in between, with the progress in percent.
    ///
    /// `from` is empty for the first step, and then the first key of the block after those that the
    /// previous step has merged.
    pub(super) fn step(
        &mut self,
        index: BlockSlice<'_>,
        from: &[u8],
        step_bytes: u64,
        pause: &mut dyn FnMut(usize),
    ) -> Result<(Range<usize>, Blocks), ReadError> {
        let start =
            index.descriptors.partition_point(|descriptor| &descriptor.first_key[..] < from);
        let ValueSettings { workers, block_bytes, .. } = self.settings;
        let compacted = self.deltas.iter().map(|delta| delta.compacted).max().expect("a delta");
        let task_bytes = step_bytes / workers.batch_len() as u64;
        let memory_bytes = |number: usize| index.loaded[number].memory_bytes();
        let mut merged = Blocks::default();
        let mut added_bytes = 0;
        let mut end = start;
        let tasks = index.tasks(start, *block_bytes, task_bytes, memory_bytes);
        for batch in tasks.chunks(workers.batch_len()) {
            end = batch[batch.len() - 1].end;
            let (start_key, end_key) = index.bounds(&(batch[0].start..end));
            self.read(start_key.max(from), end_key)?;
            let merge_task = |task: &Range<usize>| {
                let (start_key, end_key) = index.bounds(task);
                let old = index.slice(task.clone());
                let new = merge(
                    old,
                    self.changes(start_key.max(from), end_key),
                    compacted,
                    self.settings,
                );
                let added =
                    new.loaded.iter().filter(|block| !old.loaded.iter().any(|it| it.is(block)));
                (added.map(|block| block.memory_bytes()).sum::<u64>(), new)
            };
            for (bytes, blocks) in workers.map(batch, merge_task) {
                added_bytes += bytes;
                merged.append(blocks);
            }
            pause(100 * batch[0].start / index.descriptors.len().max(1));
            if added_bytes >= step_bytes / 2 {
                break;
            }
        }
        Ok((start..end, merged))
    }

    /// Makes each cursor hold the blocks with the keys from `start` to `end`.
    fn read(&mut self, start: &[u8], end: Option<&[u8]>) -> Result<(), ReadError> {
        let deltas: Vec<_> = self.deltas.iter().zip(&self.cursors).collect();
        self.cursors = self.settings.workers.try_map(&deltas, |(delta, cursor)| {
            let mut cursor = (*cursor).clone();
            self.read_one(delta, &mut cursor, end)?;
            cursor.blocks.retain(|block| block.view(&[]).last_key() >= start);
            Ok::<_, ReadError>(cursor)
        })?;
        Ok(())
    }

    /// Reads and verifies the blocks of `delta` up to the first one that reaches the key `end`.
    fn read_one(
        &self,
        delta: &Delta,
        cursor: &mut DeltaCursor,
        end: Option<&[u8]>,
    ) -> Result<(), ReadError> {
        while let Some(descriptor) = delta.blocks.get(cursor.read) {
            let last = cursor.blocks.back().map(|block| block.view(&[]));
            if last.zip(end).is_some_and(|(last, end)| last.last_key() >= end) {
                break;
            }
            let (block, _) = read_block(self.files, descriptor, self.at)?;
            if last.is_some_and(|last| !last.precedes(&block.view(&[]))) {
                return Err(descriptor.corruption(CorruptionKind::OutOfOrder).into());
            }
            cursor.blocks.push_back(block);
            cursor.read += 1;
        }
        Ok(())
    }

    /// The versions of all deltas with keys from `start` to `end`, sorted by key and ID. If several
    /// deltas have a version, the latest one has the current place of its value.
    fn changes<'s>(
        &'s self,
        start: &'s [u8],
        end: Option<&'s [u8]>,
    ) -> impl Iterator<Item = VersionRef<'s>> {
        let mut changes: Vec<_> =
            self.cursors.iter().map(|cursor| cursor.changes(start, end).peekable()).collect();
        // The next version of each delta. Of equal ones, that of the latest delta comes first.
        let mut heap = BinaryHeap::new();
        for (number, changes) in changes.iter_mut().enumerate() {
            heap.extend(changes.peek().map(|change| (Reverse((change.key, change.id())), number)));
        }
        std::iter::from_fn(move || {
            let (wanted, _) = *heap.peek()?;
            let mut latest = None;
            while let Some(&(next, number)) = heap.peek()
                && (latest.is_none() || next == wanted)
            {
                heap.pop();
                latest = latest.or(changes[number].next());
                heap.extend(
                    changes[number]
                        .peek()
                        .map(|change| (Reverse((change.key, change.id())), number)),
                );
            }
            latest
        })
    }
}

impl DeltaCursor {
    /// The versions with keys from `start` to `end` in the blocks that the cursor holds.
    fn changes<'a>(
        &'a self,
        start: &'a [u8],
        end: Option<&'a [u8]>,
    ) -> impl Iterator<Item = VersionRef<'a>> {
        self.blocks.iter().flat_map(move |block| {
            let view = block.view(block.view(&[]).key(0));
            let keys =
                view.lower_bound(start)..end.map_or(view.keys(), |end| view.lower_bound(end));
            keys.flat_map(move |k| view.versions_of(k).map_while(move |v| view.version(k, v)))
        })
    }
}
