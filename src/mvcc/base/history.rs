//! Reads versions of the base in the order in which they were written.
//!
//! Every block has its own order of revisions. Here they are merged. A block is only opened when its oldest revision
//! is reached.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Range;

use super::super::version::{Position, VersionRef};
use super::block::BlockView;
use super::{Base, Corrupt};
use crate::keys::{KeyRange, Revision};

/// If the ranges have less than this part of a block's versions, these are sorted, instead of reading all versions of
/// the block in its order.
const PICKED_SHARE: usize = 8;

/// How far [`ReadAhead`] prefetches. A version counts as a page at least, so these are at most 2,048 versions.
const READ_AHEAD_BYTES: usize = 8 << 20;
const PAGE_BYTES: usize = 4096;

/// Iterates over versions in the order of their positions. After an error it skips the damaged block.
///
/// O(log blocks) per version, and for each block a search in its order, or a sort of the versions in the ranges.
pub struct History<'a> {
    base: &'a Base,
    merge: HistoryMerge,
}

/// The position of a [`History`], to continue it later on the same base.
#[derive(Debug)]
pub struct HistoryMerge {
    ranges: Vec<KeyRange>,
    from: Position,
    through: Revision,
    /// For each source the position of its next version. Before its block is opened, it is a lower bound of that.
    next: BinaryHeap<Reverse<(Position, usize)>>,
    sources: Vec<BlockSource>,
}

#[derive(Debug)]
struct BlockSource {
    block: usize,
    /// `None` before the block is opened.
    walk: Option<Walk>,
}

#[derive(Debug)]
enum Walk {
    /// Reads the block's order from index `place` on, and skips versions whose number is not in `wanted`.
    Order { place: usize, wanted: Vec<Range<usize>> },
    /// The numbers of the remaining versions, the next one last.
    Picked(Vec<usize>),
}

impl HistoryMerge {
    pub(super) fn new(
        base: &Base,
        ranges: &[KeyRange],
        from: Position,
        through: Revision,
    ) -> HistoryMerge {
        let ranges: Vec<KeyRange> = ranges.iter().filter(|r| !r.is_empty()).cloned().collect();
        let mut blocks: Vec<usize> = ranges.iter().flat_map(|r| base.blocks_of(r)).collect();
        blocks.sort_unstable();
        blocks.dedup();
        blocks.retain(|number| {
            let row = &base.blocks[*number];
            row.oldest <= through && row.newest >= from.0
        });
        let next = blocks.iter().enumerate();
        let next = next.map(|(at, n)| Reverse((from.max((base.blocks[*n].oldest, 0)), at)));
        HistoryMerge {
            from,
            through,
            next: if from.0 > through { BinaryHeap::new() } else { next.collect() },
            sources: blocks.iter().map(|block| BlockSource { block: *block, walk: None }).collect(),
            ranges,
        }
    }

    /// Finds the versions of the ranges in a block.
    fn walk(&self, view: BlockView<'_>) -> Walk {
        let mut wanted: Vec<Range<usize>> = Vec::with_capacity(self.ranges.len());
        for range in &self.ranges {
            let first = view.lower_bound(&range.start);
            let end = range.end.as_deref().map_or(view.keys(), |end| view.lower_bound(end));
            let versions = view.versions_of(first).start..view.versions_of(end).start;
            if !versions.is_empty() {
                wanted.push(versions);
            }
        }
        wanted.sort_unstable_by_key(|versions| versions.start);
        let count: usize = wanted.iter().map(Range::len).sum();
        if count < view.versions() / PICKED_SHARE {
            let mut picked: Vec<(Position, usize)> = wanted
                .into_iter()
                .flatten()
                .filter_map(|v| Some((view.position(v)?, v)))
                .filter(|(position, _)| self.from <= *position && position.0 <= self.through)
                .collect();
            picked.sort_unstable_by(|a, b| b.cmp(a));
            Walk::Picked(picked.into_iter().map(|(_, v)| v).collect())
        } else {
            Walk::Order { place: view.older(self.from), wanted }
        }
    }

    /// Updates the heap after the position of its first source has changed.
    fn settle(&mut self, view: BlockView<'_>) {
        let Some(Reverse((_, at))) = self.next.pop() else { return };
        let walk = self.sources[at].walk.as_mut();
        if let Some(v) = walk.and_then(|walk| walk.settle(view))
            && let Some(position) = view.position(v)
            && position.0 <= self.through
        {
            self.next.push(Reverse((position, at)));
        }
    }
}

impl<'a> History<'a> {
    pub(super) fn new(base: &'a Base, merge: HistoryMerge) -> History<'a> {
        History { base, merge }
    }

    /// Returns the position, for [`Base::resume`].
    #[must_use]
    pub fn pause(self) -> HistoryMerge {
        self.merge
    }

    /// The next version, without moving past it. After an error the damaged block is skipped.
    pub fn peek(&mut self) -> Option<Result<VersionRef<'a>, Corrupt>> {
        self.find(|_, view, v| view.version(view.key_of(v), v))
    }

    /// Moves past the next version without reading it, and prefetches it. Returns its size in bytes.
    fn prefetch(&mut self) -> Option<usize> {
        let base = self.base;
        let found = self.find(|block, view, v| {
            let entry = view.entry_part(v)?;
            // The key is stored with its first version.
            let first = view.entry_part(view.versions_of(view.key_of(v)).start)?;
            if first != entry {
                base.will_read_part(block, first.start..first.start + 1);
            }
            base.will_read_part(block, entry.clone());
            Some(entry.len())
        });
        self.advance();
        found?.ok()
    }

    /// Calls `read` with block and number of the next version, and skips versions for which it returns `None`.
    #[inline]
    fn find<T>(
        &mut self,
        read: impl Fn(usize, BlockView<'a>, usize) -> Option<T>,
    ) -> Option<Result<T, Corrupt>> {
        loop {
            let Reverse((_, at)) = *self.merge.next.peek()?;
            let view = match self.base.view(self.merge.sources[at].block) {
                Ok(view) => view,
                Err(corrupt) => {
                    self.merge.next.pop();
                    return Some(Err(corrupt));
                }
            };
            match &self.merge.sources[at].walk {
                Some(walk) => {
                    let block = self.merge.sources[at].block;
                    match walk.current(view).and_then(|v| read(block, view, v)) {
                        Some(found) => return Some(Ok(found)),
                        None => self.advance(),
                    }
                }
                None => {
                    self.merge.sources[at].walk = Some(self.merge.walk(view));
                    self.merge.settle(view);
                }
            }
        }
    }

    /// Moves past the version that [`History::peek`] has returned.
    pub fn advance(&mut self) {
        let Some(Reverse((_, at))) = self.merge.next.peek() else { return };
        let source = &mut self.merge.sources[*at];
        let (Some(walk), Ok(view)) = (&mut source.walk, self.base.view(source.block)) else {
            return;
        };
        walk.advance();
        self.merge.settle(view);
    }
}

impl<'a> Iterator for History<'a> {
    type Item = Result<VersionRef<'a>, Corrupt>;

    fn next(&mut self) -> Option<Self::Item> {
        let shown = self.peek()?;
        if shown.is_ok() {
            self.advance();
        }
        Some(shown)
    }
}

/// All versions of a base that does not fit in memory, in the order of their positions.
///
/// That order is random on the disk. So a second [`History`], which reads only the columns of the blocks, runs ahead
/// and prefetches the entries: the disk serves many reads concurrently instead of one page fault at a time.
pub struct ReadAhead<'a> {
    reader: History<'a>,
    prefetcher: History<'a>,
    /// The sizes of the versions between the two, and their sum.
    prefetched: VecDeque<usize>,
    prefetched_bytes: usize,
}

impl<'a> ReadAhead<'a> {
    /// Begins with the oldest version.
    #[must_use]
    pub fn new(base: &'a Base) -> ReadAhead<'a> {
        let all = || base.history(&[KeyRange::all()], Revision::ZERO, base.at());
        let prefetched = VecDeque::new();
        ReadAhead { reader: all(), prefetcher: all(), prefetched, prefetched_bytes: 0 }
    }
}

impl<'a> Iterator for ReadAhead<'a> {
    type Item = Result<VersionRef<'a>, Corrupt>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.prefetched_bytes < READ_AHEAD_BYTES
            && let Some(bytes) = self.prefetcher.prefetch()
        {
            self.prefetched.push_back(bytes.max(PAGE_BYTES));
            self.prefetched_bytes += bytes.max(PAGE_BYTES);
        }
        self.prefetched_bytes -= self.prefetched.pop_front().unwrap_or(0);
        self.reader.next()
    }
}

impl Walk {
    /// The number of the next version.
    fn current(&self, view: BlockView<'_>) -> Option<usize> {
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

    /// Skips versions that are not in the ranges, and returns the number of the next one.
    fn settle(&mut self, view: BlockView<'_>) -> Option<usize> {
        loop {
            let v = self.current(view)?;
            let Walk::Order { place, wanted } = self else { return Some(v) };
            let behind = wanted.partition_point(|versions| versions.end <= v);
            if wanted.get(behind).is_some_and(|versions| versions.contains(&v)) {
                return Some(v);
            }
            *place += 1;
        }
    }
}
