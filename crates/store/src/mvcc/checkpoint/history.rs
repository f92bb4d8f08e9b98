//! Iterates over the checkpoint's versions in version ID order, the order of their writes.
//!
//! Each block has a *revision index*, which lists its versions in that order, and this module
//! merges those indexes. A block is opened, which creates its `Walk`, only when the
//! merge reaches its oldest revision.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;

use super::super::version::{VersionId, VersionRef};
use super::Checkpoint;
use super::loaded::LoadedView;
use crate::types::{KeyRange, Revision};

/// If the requested ranges cover less than `1 / PICKED_SHARE` of a block's versions, it is cheaper
/// to collect and sort those versions than to scan the block's whole revision index.
const PICKED_SHARE: usize = 8;

/// Iterates over versions in version ID order.
///
/// O(log blocks) per version. Opening a block also costs either a search in its revision index, or
/// sorting those of its versions that are in the requested ranges.
pub struct History<'a> {
    checkpoint: &'a Checkpoint,
    merge: HistoryMerge,
}

/// The state of a [`History`], without the borrow of the checkpoint. A paused iteration can be
/// resumed from it, but only on the same checkpoint.
#[derive(Debug)]
pub struct HistoryMerge {
    ranges: Vec<KeyRange>,
    from: VersionId,
    through: Revision,
    /// A min-heap of the ID of each block's next version, with the block's index in `walks`. For a
    /// block that is not open yet, the ID is a lower bound.
    next: BinaryHeap<Reverse<(VersionId, usize)>>,
    walks: Vec<BlockWalk>,
}

#[derive(Debug)]
struct BlockWalk {
    block: usize,
    /// `None` until the block is opened.
    walk: Option<Walk>,
}

/// Iterates over one block's versions in the requested ranges, in version ID order.
#[derive(Debug)]
enum Walk {
    /// Scans the block's revision index, whose next element is at `place`. `wanted` has the
    /// indexes of the versions in the requested ranges; other versions are skipped.
    Order { place: usize, wanted: Vec<Range<usize>> },
    /// The indexes of the remaining versions, by descending version ID, so the next one is last.
    Picked(Vec<usize>),
}

impl HistoryMerge {
    pub(super) fn new(
        checkpoint: &Checkpoint,
        ranges: &[KeyRange],
        from: VersionId,
        through: Revision,
    ) -> HistoryMerge {
        let ranges: Vec<KeyRange> = ranges.iter().filter(|r| !r.is_empty()).cloned().collect();
        let mut blocks: Vec<usize> = ranges.iter().flat_map(|r| checkpoint.blocks_of(r)).collect();
        blocks.sort_unstable();
        blocks.dedup();
        blocks.retain(|number| {
            let descriptor = &checkpoint.blocks()[*number];
            descriptor.oldest <= through && descriptor.latest >= from.0
        });
        let mut next = Vec::new();
        if from.0 <= through {
            next.reserve_exact(blocks.len());
            for (index, block) in blocks.iter().enumerate() {
                let oldest = checkpoint.blocks()[*block].oldest;
                next.push(Reverse((from.max((oldest, 0)), index)));
            }
        }
        HistoryMerge {
            from,
            through,
            next: next.into(),
            walks: blocks.iter().map(|block| BlockWalk { block: *block, walk: None }).collect(),
            ranges,
        }
    }

    /// Chooses how to iterate over a block's versions in the ranges.
    fn walk(&self, view: LoadedView<'_>) -> Walk {
        let mut wanted: Vec<Range<usize>> = Vec::with_capacity(self.ranges.len());
        for range in &self.ranges {
            let first = view.keys.lower_bound(&range.start);
            let end = match &range.end {
                Some(end) => view.keys.lower_bound(end),
                None => view.keys.keys(),
            };
            let versions = view.first(first)..view.first(end);
            if !versions.is_empty() {
                wanted.push(versions);
            }
        }
        wanted.sort_unstable_by_key(|versions| versions.start);
        let count: usize = wanted.iter().map(Range::len).sum();
        if count < view.versions() / PICKED_SHARE {
            let mut picked: Vec<(VersionId, usize)> = wanted
                .into_iter()
                .flatten()
                .filter_map(|v| Some((view.id(v)?, v)))
                .filter(|(id, _)| self.from <= *id && id.0 <= self.through)
                .collect();
            picked.sort_unstable_by(|a, b| b.cmp(a));
            Walk::Picked(picked.into_iter().map(|(_, v)| v).collect())
        } else {
            Walk::Order { place: view.versions_before(self.from), wanted }
        }
    }

    /// Called after the walk of the block at the top of the heap has started or advanced. Reinserts
    /// that block with the ID of its next version, or removes it if it has none up to `through`.
    fn settle(&mut self, view: LoadedView<'_>) {
        let Some(Reverse((_, index))) = self.next.pop() else { return };
        let Some(walk) = &mut self.walks[index].walk else { return };
        if let Some(v) = walk.settle(view)
            && let Some(id) = view.id(v)
            && id.0 <= self.through
        {
            self.next.push(Reverse((id, index)));
        }
    }
}

impl<'a> History<'a> {
    pub(super) fn new(checkpoint: &'a Checkpoint, merge: HistoryMerge) -> History<'a> {
        History { checkpoint, merge }
    }

    /// Returns the iterator's state, for [`Checkpoint::resume`].
    pub fn pause(self) -> HistoryMerge {
        self.merge
    }

    /// Returns the next version without advancing.
    pub fn peek(&mut self) -> Option<VersionRef<'a>> {
        loop {
            let Reverse((_, index)) = *self.merge.next.peek()?;
            let view = self.checkpoint.view(self.merge.walks[index].block);
            match &self.merge.walks[index].walk {
                Some(walk) => {
                    match walk.current(view).and_then(|v| view.version(view.key_of(v), v)) {
                        Some(found) => return Some(found),
                        None => self.advance(),
                    }
                }
                None => {
                    self.merge.walks[index].walk = Some(self.merge.walk(view));
                    self.merge.settle(view);
                }
            }
        }
    }

    /// Moves past the version that [`History::peek`] returned.
    pub fn advance(&mut self) {
        let Some(Reverse((_, index))) = self.merge.next.peek() else { return };
        let top = &mut self.merge.walks[*index];
        let view = self.checkpoint.view(top.block);
        let Some(walk) = &mut top.walk else { return };
        walk.advance();
        self.merge.settle(view);
    }
}

impl<'a> Iterator for History<'a> {
    type Item = VersionRef<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        let peeked = self.peek()?;
        self.advance();
        Some(peeked)
    }
}

impl Walk {
    fn current(&self, view: LoadedView<'_>) -> Option<usize> {
        match self {
            Walk::Picked(picked) => picked.last().copied(),
            Walk::Order { place, .. } => view.ordered(*place),
        }
    }

    fn advance(&mut self) {
        match self {
            Walk::Picked(picked) => drop(picked.pop()),
            Walk::Order { place, .. } => *place += 1,
        }
    }

    /// Skips versions outside the ranges, and returns the index of the next one.
    fn settle(&mut self, view: LoadedView<'_>) -> Option<usize> {
        loop {
            let v = self.current(view)?;
            let Walk::Order { place, wanted } = self else { return Some(v) };
            let next_range = wanted.partition_point(|versions| versions.end <= v);
            if wanted.get(next_range).is_some_and(|versions| versions.contains(&v)) {
                return Some(v);
            }
            *place += 1;
        }
    }
}
