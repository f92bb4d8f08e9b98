//! Divides sorted keys into blocks.

use std::ops::Range;

use super::super::version::VersionRef;
use super::super::workers::Workers;
use super::block::{Continuation, KEY_COLUMN_BYTES, VERSION_COLUMN_BYTES};
use super::entry::entry_len;
use super::loaded::{LoadedBlock, LoadedView};
use super::open_block::{OpenBlock, Source};
use super::row::BlockRef;
use crate::types::Revision;

/// Consecutive blocks in memory.
#[derive(Default)]
pub(in crate::mvcc) struct Blocks {
    pub(in crate::mvcc) descriptors: Vec<BlockRef>,
    /// One for each of `descriptors`.
    pub(in crate::mvcc) loaded: Vec<LoadedBlock>,
}

impl Blocks {
    pub(super) fn push(&mut self, descriptor: BlockRef, block: LoadedBlock) {
        self.descriptors.push(descriptor);
        self.loaded.push(block);
    }

    pub(in crate::mvcc) fn append(&mut self, mut other: Blocks) {
        self.descriptors.append(&mut other.descriptors);
        self.loaded.append(&mut other.loaded);
    }

    /// Replaces the blocks with these numbers.
    pub(super) fn splice(&mut self, numbers: Range<usize>, new: Blocks) {
        self.descriptors.splice(numbers.clone(), new.descriptors);
        self.loaded.splice(numbers, new.loaded);
    }

    pub(in crate::mvcc) fn as_slice(&self) -> BlockSlice<'_> {
        BlockSlice { descriptors: &self.descriptors, loaded: &self.loaded }
    }
}

/// Borrowed [`Blocks`].
#[derive(Clone, Copy, Default)]
pub(in crate::mvcc) struct BlockSlice<'a> {
    pub(in crate::mvcc) descriptors: &'a [BlockRef],
    pub(in crate::mvcc) loaded: &'a [LoadedBlock],
}

impl<'a> BlockSlice<'a> {
    pub(super) fn to_blocks(self) -> Blocks {
        Blocks { descriptors: self.descriptors.to_vec(), loaded: self.loaded.to_vec() }
    }

    pub(in crate::mvcc) fn slice(self, numbers: Range<usize>) -> BlockSlice<'a> {
        BlockSlice {
            descriptors: &self.descriptors[numbers.clone()],
            loaded: &self.loaded[numbers],
        }
    }

    pub(super) fn view(self, number: usize) -> LoadedView<'a> {
        self.loaded[number].view(&self.descriptors[number].first_key)
    }

    /// The keys that belong to these blocks: from the first one's first key up to, and excluding, that
    /// of the block after them. Block 0 also gets all lower keys, and the last block all higher ones.
    pub(in crate::mvcc) fn bounds(self, numbers: &Range<usize>) -> (&'a [u8], Option<&'a [u8]>) {
        let start: &[u8] =
            if numbers.start == 0 { &[] } else { &self.descriptors[numbers.start].first_key };
        (start, self.descriptors.get(numbers.end).map(|descriptor| &descriptor.first_key[..]))
    }

    /// Divides the blocks from number `start` on into *tasks*, which can be merged independently. A
    /// task ends once the sizes of its blocks, according to `size`, have reached `task_bytes` and two
    /// times `block_bytes`. There is at least one task, even without blocks.
    ///
    /// No task ends within a key. Nor does it end with an undersized block, which then could not be
    /// joined with the next one.
    pub(in crate::mvcc) fn tasks(
        self,
        start: usize,
        block_bytes: usize,
        task_bytes: u64,
        size: impl Fn(usize) -> u64,
    ) -> Vec<Range<usize>> {
        let task_bytes = task_bytes.max(2 * block_bytes as u64);
        let mut tasks = Vec::new();
        let mut task_start = start;
        let mut sum = 0;
        let last = self.descriptors.len().saturating_sub(1);
        for (number, descriptor) in self.descriptors[..last].iter().enumerate().skip(start) {
            sum += size(number);
            if sum >= task_bytes
                && descriptor.keys > 0
                && descriptor.len as usize >= block_bytes / 4
            {
                tasks.push(task_start..number + 1);
                task_start = number + 1;
                sum = 0;
            }
        }
        tasks.push(task_start..self.descriptors.len());
        tasks
    }

    /// Divides all blocks into one batch of tasks with about the same number of blocks.
    pub(in crate::mvcc) fn even_tasks(self, workers: &Workers) -> Vec<Range<usize>> {
        self.tasks(0, 0, self.descriptors.len().div_ceil(workers.batch_len()) as u64, |_| 1)
    }
}

/// Builds blocks from keys, which must arrive in order. It buffers about three blocks' worth of
/// versions.
///
/// Blocks are usually 1/2 to 5/4 of the target size. A block between two reused blocks can be
/// smaller, and a block with a very large version can be larger. A key whose versions together
/// exceed the target gets several blocks of its own, its overflow blocks.
pub(in crate::mvcc) struct Builder {
    /// The target size of a block on disk.
    block_bytes: usize,
    open: OpenBlock,
    done: Blocks,
    /// Whether the key of the last block continues in the next block.
    overflows: bool,
    /// The last key added or reused.
    last_key: Option<Vec<u8>>,
}

impl Builder {
    pub(in crate::mvcc) fn new(block_bytes: usize) -> Builder {
        Builder {
            block_bytes,
            open: OpenBlock::default(),
            done: Blocks::default(),
            overflows: false,
            last_key: None,
        }
    }

    /// Adds `key` with its `versions`, unless there are none. If the key has further versions,
    /// `next_from` is the revision of the first. They must then be added next.
    ///
    /// # Panics
    /// If keys or versions are not ascending.
    pub(in crate::mvcc) fn add<'a>(
        &mut self,
        key: &[u8],
        mut versions: impl Iterator<Item = VersionRef<'a>>,
        next_from: Option<Revision>,
    ) {
        let Some(mut version) = versions.next() else { return };
        self.advance_to_key(key);
        let size = |version: &VersionRef<'_>| VERSION_COLUMN_BYTES + entry_len(version);
        // Each overflow block stores the key again, so a very long key could fill the target size
        // and leave no room for versions. Such a block may therefore grow to twice the key's
        // length.
        let overflow_bytes = self.block_bytes.max(2 * key.len());
        let room_bytes =
            overflow_bytes.saturating_sub(KEY_COLUMN_BYTES + size_of::<u32>() + key.len());
        let mut used_bytes = size(&version);
        for next in versions {
            assert!(version.id() < next.id(), "a key's versions must be ascending");
            used_bytes += size(&next);
            if used_bytes > room_bytes {
                self.open.push_latest(key, &version);
                self.end_overflow_block(Some(next.modified));
                used_bytes = size(&next);
            } else {
                self.open.push_old(&version);
            }
            version = next;
        }
        self.open.push_latest(key, &version);
        if next_from.is_some() || self.overflows {
            self.end_overflow_block(next_from);
        } else {
            self.emit_full_blocks();
        }
    }

    /// Prepares to [copy](Builder::copy) keys from a block that is not an overflow block.
    pub(super) fn source<'a>(&mut self, view: LoadedView<'a>) -> Source<'a> {
        self.open.source(view)
    }

    /// Adds these keys of `source` with all their versions. It is much faster than [`Builder::add`].
    pub(super) fn copy(&mut self, source: &Source<'_>, keys: Range<usize>) {
        if keys.is_empty() {
            return;
        }
        assert!(!self.overflows, "the last key is incomplete");
        self.assert_is_next(source.view.keys.key(keys.start));
        self.set_last_key(source.view.keys.key(keys.end - 1));
        self.open.copy(source, keys);
        self.emit_full_blocks();
    }

    /// Flushes the buffered keys, then adds a block of an older checkpoint by reference.
    ///
    /// # Panics
    /// If the block's first key is out of order. It must equal the last key if that key awaits its
    /// next overflow block, and be greater otherwise.
    pub(super) fn reuse(&mut self, descriptor: &BlockRef, block: &LoadedBlock) {
        self.flush(0);
        self.advance_to_key(&descriptor.first_key);
        // A key is counted only in its last block.
        self.overflows = descriptor.keys == 0;
        self.done.push(descriptor.clone(), block.clone());
    }

    /// Ends the block if the buffered keys fill half of one. Called where a block of the old
    /// checkpoint ends, so that the new checkpoint tends to have a block boundary at the same key.
    /// The new checkpoint is loaded in [steps](super::CheckpointLoader::step), and a step can end
    /// only at such a common boundary.
    pub(super) fn end_block(&mut self) {
        if self.size() >= self.block_bytes / 2 {
            self.flush(0);
        }
    }

    /// Whether the buffered keys would form an undersized block.
    pub(super) fn is_small(&self) -> bool {
        (1..self.block_bytes / 4).contains(&self.size())
    }

    pub(super) fn overflows(&self) -> bool {
        self.overflows
    }

    /// Removes and returns the blocks that are complete.
    pub(in crate::mvcc) fn take_blocks(&mut self) -> Blocks {
        std::mem::take(&mut self.done)
    }

    /// Returns the remaining blocks.
    pub(in crate::mvcc) fn finish(mut self) -> Blocks {
        assert!(!self.overflows, "the last key is incomplete");
        self.flush(0);
        self.done
    }

    /// The size of the buffered keys on disk.
    fn size(&self) -> usize {
        self.open.size_of(self.open.keys())
    }

    fn advance_to_key(&mut self, key: &[u8]) {
        self.assert_is_next(key);
        self.set_last_key(key);
    }

    fn assert_is_next(&self, key: &[u8]) {
        let last = self.last_key.as_deref();
        if self.overflows {
            assert_eq!(last, Some(key), "a key's versions must be contiguous");
        } else {
            let ascends = last.is_none_or(|last| last < key);
            assert!(ascends, "{:?} after {last:?}: keys must be ascending", key.escape_ascii());
        }
    }

    fn set_last_key(&mut self, key: &[u8]) {
        let last = self.last_key.get_or_insert_default();
        last.clear();
        last.extend_from_slice(key);
    }

    /// Gives the last buffered key a block of its own.
    fn end_overflow_block(&mut self, next_from: Option<Revision>) {
        self.flush(1);
        self.emit(1, Continuation { continues: self.overflows, next_from });
    }

    fn emit_full_blocks(&mut self) {
        let target = self.block_bytes;
        while self.size() >= 2 * target {
            let count = self.open.keys_for_block(self.open.keys(), target, target / 4);
            self.emit(count, Continuation::default());
        }
    }

    /// Puts all buffered keys into blocks, except for the last `kept`.
    fn flush(&mut self, kept: usize) {
        let target = self.block_bytes;
        while self.open.keys() > kept {
            let complete = self.open.keys() - kept;
            let size = self.open.size_of(complete);
            // If the keys slightly exceed one block, split them evenly rather than leave a tiny
            // remainder.
            let limit = if size <= target + target / 4 { size } else { target.min(size / 2) };
            let count = self.open.keys_for_block(complete, limit, target / 4);
            self.emit(count, Continuation::default());
        }
    }

    fn emit(&mut self, count: usize, continuation: Continuation) {
        let (descriptor, block) = self.open.take(count, continuation);
        self.overflows = continuation.next_from.is_some();
        self.done.push(descriptor, block);
    }
}
