//! A cursor that iterates over the checkpoint's keys in order, each with all its versions.
//!
//! A key with many versions spans consecutive blocks, its overflow blocks, which have no other key.

use std::cmp::Ordering;

use super::Checkpoint;
use super::loaded::LoadedView;
use crate::types::{KeyRange, Revision};

use super::super::version::VersionRef;

/// A cursor over a key range. [`Cursor::peek`] does not allocate, and advancing within a block only
/// increments an index, without reading the block.
pub struct Cursor<'a> {
    checkpoint: &'a Checkpoint,
    /// The block of the next key.
    block: usize,
    open: Option<CurrentBlock<'a>>,
    /// Whether the first block of the range has been opened.
    started: bool,
    /// The first block after the range.
    end: usize,
    range: KeyRange,
}

struct CurrentBlock<'a> {
    view: LoadedView<'a>,
    next: usize,
    /// Index of the first key after the range.
    end: usize,
}

/// A key in the checkpoint with its versions (at least one). Both are read lazily.
#[derive(Clone, Copy)]
pub struct KeyRef<'a> {
    checkpoint: &'a Checkpoint,
    /// The block that holds its latest versions.
    block: usize,
    view: LoadedView<'a>,
    /// The key's index in that block.
    number: usize,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(checkpoint: &'a Checkpoint, range: &KeyRange) -> Cursor<'a> {
        let std::ops::Range { start: block, end } = checkpoint.blocks_of(range);
        Cursor { checkpoint, block, open: None, started: false, end, range: range.clone() }
    }

    /// Returns the next key, or `None` at the end.
    pub fn peek(&mut self) -> Option<KeyRef<'a>> {
        let &CurrentBlock { view, next: number, .. } = self.settle()?;
        Some(KeyRef { checkpoint: self.checkpoint, block: self.block, view, number })
    }

    /// Compares the next key with `key`. Returns `None` at the end.
    ///
    /// Where possible, this compares only the block's four-byte hints, and does not read the next
    /// key. With `is_ahead`, the caller promises that `key` is among the checkpoint's remaining
    /// keys. The hints then almost always suffice.
    #[inline]
    pub fn compare(&mut self, key: &[u8], is_ahead: bool) -> Option<Ordering> {
        self.settle().map(|open| open.view.keys.compare(open.next, key, is_ahead))
    }

    /// Moves past the key that [`Cursor::peek`] returned.
    #[inline]
    pub fn advance(&mut self) {
        if let Some(open) = &mut self.open {
            open.next += 1;
        }
    }

    /// Opens the block of the next key, if there is one.
    #[inline]
    fn settle(&mut self) -> Option<&CurrentBlock<'a>> {
        while self.open.as_ref().is_none_or(|open| open.next >= open.end) {
            if self.open.is_some() {
                self.open = None;
                self.block += 1;
            }
            if self.block >= self.end {
                return None;
            }
            self.open_block();
        }
        self.open.as_ref()
    }

    /// Opens the current block. If it is an overflow block, opens the last one of its key instead.
    fn open_block(&mut self) {
        self.block = self.checkpoint.last_block_of_key(self.block);
        let view = self.checkpoint.view(self.block);
        // Only the first and the last block of the range can have keys outside it.
        let next = if self.started { 0 } else { view.keys.lower_bound(&self.range.start) };
        let end = match &self.range.end {
            Some(end) if self.block + 1 == self.end => view.keys.lower_bound(end),
            _ => view.keys.keys(),
        };
        self.started = true;
        self.open = Some(CurrentBlock { view, next, end });
    }
}

impl<'a> KeyRef<'a> {
    pub fn key(&self) -> &'a [u8] {
        self.view.keys.key(self.number)
    }

    /// All versions, oldest first.
    pub fn versions(&self) -> impl Iterator<Item = VersionRef<'a>> + use<'a> {
        let checkpoint = self.checkpoint;
        let earlier = checkpoint.first_block_of_key(self.block)..self.block;
        let earlier = earlier.flat_map(move |block| checkpoint.view(block).key_versions(0));
        earlier.chain(self.view.key_versions(self.number))
    }

    /// The latest version; it may be a tombstone.
    pub fn latest(&self) -> Option<VersionRef<'a>> {
        self.view.latest(self.number)
    }

    /// The latest version at or before `at`; it may be a tombstone.
    pub fn at(&self, at: Revision) -> Option<VersionRef<'a>> {
        let found = self.view.at(self.number, at);
        if found.is_some() || !self.checkpoint.continues(self.block) {
            return found;
        }
        // The version can only be in an earlier overflow block, where the key has index 0.
        self.checkpoint.view(self.checkpoint.block_at(self.block, at)).at(0, at)
    }
}
