//! Bulk removal of a key range. Faster than removing keys one by one, because most nodes are
//! dropped whole.

use super::super::slots::{SlotId, Slots};
use super::{Bits, Index, Inner, MERGE_THRESHOLD, Node, Sum, TreeUpdate};

/// Inclusive start and exclusive end; `None` is unbounded.
type Bounds<'a> = (Option<&'a [u8]>, Option<&'a [u8]>);

impl Index {
    /// Removes the keys in `start..end` and passes them to the callback in order. Their slots must
    /// still be allocated. O(log n + keys removed).
    pub(in crate::mvcc) fn remove_range(
        &mut self,
        start: &[u8],
        end: Option<&[u8]>,
        slots: &Slots,
        on_removed: &mut dyn FnMut(SlotId, Bits),
    ) {
        let mut change = TreeUpdate { slots, nodes: &mut self.nodes };
        let sum = self.root.remove_range((Some(start), end), &mut change, on_removed);
        self.sum.take(sum);
        self.lower_root();
    }
}

impl Node {
    /// Returns the counts of the removed keys.
    fn remove_range(
        &mut self,
        (start, end): Bounds<'_>,
        change: &mut TreeUpdate<'_>,
        on_removed: &mut dyn FnMut(SlotId, Bits),
    ) -> Sum {
        match self {
            Node::Leaf(leaf) => leaf.remove_range(start, end, change.slots, on_removed),
            Node::Inner(inner) => inner.remove_range((start, end), change, on_removed),
        }
    }
}

impl Inner {
    fn remove_range(
        &mut self,
        (start, end): Bounds<'_>,
        change: &mut TreeUpdate<'_>,
        on_removed: &mut dyn FnMut(SlotId, Bits),
    ) -> Sum {
        let slots = change.slots;
        let first = start.map_or(0, |start| self.child(start, slots));
        let last = end.map_or(self.children.len() - 1, |end| self.child(end, slots));
        let mut removed = Sum::default();
        for child in first..=last {
            let bounds = (start.filter(|_| child == first), end.filter(|_| child == last));
            let sum = self.children[child].remove_range(bounds, change, on_removed);
            self.sums[child].take(sum);
            removed.add(sum);
        }
        for child in (first..=last).rev() {
            if self.children[child].len() == 0 {
                self.take(child);
                *change.nodes -= 1;
            } else {
                self.refresh_first(child, slots);
            }
        }
        if self.children.get(first).is_some_and(|child| child.len() < MERGE_THRESHOLD) {
            self.join(first, change);
        }
        removed
    }
}
