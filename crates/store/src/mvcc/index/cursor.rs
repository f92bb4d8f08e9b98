//! A cursor over the key index, used to merge a layer's keys with those of other layers.

use super::super::slots::SlotId;
use super::{Index, Inner, Leaf, Node, Visit};

/// Yields the slots of a range in key order. `visit` says where it stops and which keys it skips.
pub(in crate::mvcc) struct IndexCursor<'a> {
    visit: Visit<'a>,
    /// The leaf's ancestors, each with its current child index.
    above: Vec<(&'a Inner, usize)>,
    leaf: &'a Leaf,
    /// The entries `next..end` of the leaf remain to be visited.
    next: usize,
    end: usize,
    /// Entries before this one have been prefetched.
    prefetched_to: usize,
}

impl Index {
    /// A cursor at the first key at or after `start` that `visit` does not skip.
    pub(in crate::mvcc) fn cursor<'a>(&'a self, start: &[u8], visit: Visit<'a>) -> IndexCursor<'a> {
        let mut above = Vec::new();
        let mut node = &self.root;
        let leaf = loop {
            match node {
                Node::Leaf(leaf) => break leaf,
                Node::Inner(inner) => {
                    let child = inner.child(start, visit.slots);
                    above.push((&**inner, child));
                    node = &inner.children[child];
                }
            }
        };
        let next = if leaf.keys.len() == 0 { 0 } else { leaf.keys.lower_bound(start, visit.slots) };
        let end = leaf.stop(visit.end, visit.slots);
        let mut cursor = IndexCursor { visit, above, leaf, next, end, prefetched_to: 0 };
        cursor.settle();
        cursor
    }
}

impl<'a> IndexCursor<'a> {
    #[inline]
    pub(in crate::mvcc) fn peek(&self) -> Option<SlotId> {
        if self.next < self.end { Some(self.leaf.keys.slot(self.next)) } else { None }
    }

    /// Whether the next key, which must exist, is live in the layers below.
    #[inline]
    pub(in crate::mvcc) fn is_below(&self) -> bool {
        self.leaf.bits(self.next).below
    }

    #[inline]
    pub(in crate::mvcc) fn advance(&mut self) {
        self.next += 1;
        self.settle();
    }

    /// Advances past any keys that `visit` skips.
    #[inline]
    fn settle(&mut self) {
        loop {
            if self.visit.relevant_only && self.next < self.end {
                let relevant = self.leaf.relevant() >> self.next;
                let skip = (relevant.trailing_zeros() as usize).min(self.end - self.next);
                self.next += skip;
            }
            if self.prefetched_to <= self.next && self.next < self.end {
                self.prefetched_to = self.leaf.keys.prefetch(self.next, self.end, self.visit.slots);
            }
            // Stop if a key remains in this leaf, or if the range ends in this leaf.
            if self.next < self.end || self.end < self.leaf.keys.len() {
                return;
            }
            if !self.next_leaf() {
                return;
            }
        }
    }

    /// Moves to the next leaf that may hold keys not skipped by `visit`. Returns false if there is
    /// none.
    fn next_leaf(&mut self) -> bool {
        while let Some((inner, child)) = self.above.pop() {
            let is_included =
                |at: &usize| !self.visit.relevant_only || !inner.sums[*at].is_irrelevant();
            let Some(next) = (child + 1..inner.children.len()).find(is_included) else { continue };
            self.above.push((inner, next));
            self.leaf = self.first_leaf(&inner.children[next]);
            self.next = 0;
            self.prefetched_to = 0;
            self.end = self.leaf.stop(self.visit.end, self.visit.slots);
            return true;
        }
        self.end = self.next;
        false
    }

    fn first_leaf(&mut self, mut node: &'a Node) -> &'a Leaf {
        loop {
            match node {
                Node::Leaf(leaf) => return leaf,
                Node::Inner(inner) => {
                    self.above.push((&**inner, 0));
                    node = &inner.children[0];
                }
            }
        }
    }
}
