//! Builds a member's checkpoint image by merging all shards' frozen layers into the old base. Only
//! the base blocks that change are read.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::super::base::{Base, BlockRef, CorruptBlock};
use super::super::layer::Layer;
use super::super::version::VersionRef;
use super::{Builder, Sink};
use crate::types::{KeyRange, Revision};

const BATCH_KEYS: usize = 256;

/// A sorted list of keys with their versions.
pub trait SortedVersions {
    /// Appends all versions of the first `max` keys at or after `from`, sorted by key and then by
    /// version ID. Appends nothing if no keys remain.
    fn read<'a>(&'a self, from: &[u8], max: usize, out: &mut Vec<VersionRef<'a>>);
}

impl SortedVersions for Layer {
    fn read<'a>(&'a self, from: &[u8], max: usize, out: &mut Vec<VersionRef<'a>>) {
        let mut slots = Vec::with_capacity(max);
        self.visit(&KeyRange { start: from.to_vec(), end: None }, false, &mut |slot, _| {
            slots.push(slot);
            slots.len() < max
        });
        for slot in slots {
            let entry = self.slots.get(slot);
            let versions = (0..).map_while(|at| entry.versions.get(at));
            out.extend(versions.map(|version| version.view(entry.key())));
        }
    }
}

/// Why an image could not be built.
#[derive(Debug, thiserror::Error)]
pub enum Error<E: std::error::Error + 'static> {
    #[error("cannot store a block")]
    Sink(#[source] E),
    /// A block of the old base that had to be read is corrupt.
    #[error(transparent)]
    Corrupt(#[from] CorruptBlock),
}

/// Builds blocks from all versions in `layers` and `base`, dropping the garbage of a compaction at
/// `compacted`. Returns the block descriptors in key order.
///
/// The layers must have disjoint keys, and their versions must be newer than the base's.
///
/// A base block is reused without being read if it has no garbage and no layer has a key in its
/// range. The exception is a block that follows an undersized one: the two are merged. If a key
/// that spans several blocks gets new versions, only its last block is rewritten.
///
/// # Errors
/// Sink errors, and [`Error::Corrupt`] if a block that must be rewritten is corrupt. The blocks
/// stored so far are then unusable.
pub fn image<S: Sink, L: SortedVersions + ?Sized>(
    sink: &mut S,
    base: Option<&Base>,
    layers: &[&L],
    compacted: Revision,
) -> Result<Vec<BlockRef>, Error<S::Error>> {
    feed(Builder::new(sink, compacted), base, layers, compacted)
}

pub(in crate::mvcc) fn feed<S: Sink, L: SortedVersions + ?Sized>(
    mut builder: Builder<'_, S>,
    base: Option<&Base>,
    layers: &[&L],
    compacted: Revision,
) -> Result<Vec<BlockRef>, Error<S::Error>> {
    let mut merge = SortedMerge::new(layers);
    if let Some(base) = base {
        let mut next = 0;
        while next < base.blocks().len() {
            let left = &base.blocks()[next..];
            // Handle the blocks of a multi-block key together.
            let whole = left.iter().take_while(|row| row.keys == 0).count() + 1;
            let (blocks, rest) = left.split_at(whole);
            let until = rest.first().map(|next| &next.first_key[..]);
            let changes = merge.key().is_some_and(|key| until.is_none_or(|until| key < until));
            let has_garbage = blocks.iter().any(|row| row.garbage_from <= compacted);
            if changes || has_garbage || builder.is_small() {
                // Verify the blocks even if they were verified before. Otherwise bytes that have
                // since become corrupt would be copied and get a valid checksum.
                let copied = if has_garbage { next } else { next + whole - 1 };
                (copied..next + whole).try_for_each(|number| base.check_block(number))?;
                let start = blocks[0].first_key.to_vec();
                let range = KeyRange { start, end: until.map(<[u8]>::to_vec) };
                rewrite(&mut builder, base, &range, has_garbage, &mut merge)?;
                if builder.sink.lacks_memory() {
                    (copied..next + whole).for_each(|number| base.evict_entries(number));
                }
            } else {
                for block in blocks {
                    builder.reuse(block.clone()).map_err(Error::Sink)?;
                }
            }
            next += whole;
        }
    }
    let mut versions = Vec::new();
    while let Some(key) = merge.next(&mut versions) {
        builder.add(key, &versions).map_err(Error::Sink)?;
        versions.clear();
    }
    builder.finish().map_err(Error::Sink)
}

/// Adds the base's keys in `range`, merged with the layers' keys up to the end of the range. A
/// multi-block key is copied in full only if the range has garbage.
fn rewrite<'a, S: Sink, L: SortedVersions + ?Sized>(
    builder: &mut Builder<'_, S>,
    base: &'a Base,
    range: &KeyRange,
    has_garbage: bool,
    merge: &mut SortedMerge<'a, L>,
) -> Result<(), Error<S::Error>> {
    let mut cursor = base.cursor(range);
    let mut versions: Vec<VersionRef<'a>> = Vec::new();
    loop {
        let below = cursor.peek()?.map(|below| (below.key(), below));
        let above = merge.key().filter(|key| range.end.as_deref().is_none_or(|end| *key < end));
        let key = match (below, above) {
            (None, None) => return Ok(()),
            (Some((below, _)), Some(above)) => below.min(above),
            (Some((below, _)), None) => below,
            (None, Some(above)) => above,
        };
        if let Some((_, below)) = below.filter(|(below, _)| *below == key) {
            if has_garbage {
                versions.extend(below.versions());
            } else {
                // Reuse the key's older blocks: its full history may not fit in memory.
                let (older, latest) = below.parts();
                for block in older {
                    builder.reuse(block.clone()).map_err(Error::Sink)?;
                }
                versions.extend(latest);
            }
            cursor.advance();
        }
        if above == Some(key) {
            merge.next(&mut versions);
        }
        builder.add(key, &versions).map_err(Error::Sink)?;
        versions.clear();
    }
}

/// Merges the keys of all layers.
struct SortedMerge<'a, L: ?Sized> {
    sources: Vec<SortedSource<'a, L>>,
    /// The next key of each source.
    next: BinaryHeap<Reverse<(&'a [u8], usize)>>,
}

struct SortedSource<'a, L: ?Sized> {
    layer: &'a L,
    batch: Vec<VersionRef<'a>>,
    at: usize,
}

impl<'a, L: SortedVersions + ?Sized> SortedMerge<'a, L> {
    fn new(layers: &[&'a L]) -> SortedMerge<'a, L> {
        let mut merge = SortedMerge { sources: Vec::new(), next: BinaryHeap::new() };
        for (number, layer) in layers.iter().enumerate() {
            let mut source = SortedSource { layer: *layer, batch: Vec::new(), at: 0 };
            source.layer.read(&[], BATCH_KEYS, &mut source.batch);
            merge.next.extend(source.key().map(|key| Reverse((key, number))));
            merge.sources.push(source);
        }
        merge
    }

    fn key(&self) -> Option<&'a [u8]> {
        self.next.peek().map(|Reverse((key, _))| *key)
    }

    /// Returns the next key and appends its versions to `versions`.
    fn next(&mut self, versions: &mut Vec<VersionRef<'a>>) -> Option<&'a [u8]> {
        let Reverse((key, number)) = self.next.pop()?;
        let source = &mut self.sources[number];
        source.take(key, versions);
        self.next.extend(source.key().map(|key| Reverse((key, number))));
        Some(key)
    }
}

impl<'a, L: SortedVersions + ?Sized> SortedSource<'a, L> {
    fn key(&self) -> Option<&'a [u8]> {
        self.batch.get(self.at).map(|version| version.key)
    }

    fn take(&mut self, key: &[u8], versions: &mut Vec<VersionRef<'a>>) {
        let own = self.batch[self.at..].iter().take_while(|version| version.key == key);
        let own = own.count();
        versions.extend_from_slice(&self.batch[self.at..self.at + own]);
        self.at += own;
        if self.at == self.batch.len() {
            // The lowest key after this one: the same with a zero byte appended.
            let from = [key, &[0]].concat();
            self.batch.clear();
            self.at = 0;
            self.layer.read(&from, BATCH_KEYS, &mut self.batch);
        }
    }
}
