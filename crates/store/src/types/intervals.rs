//! An interval tree: a map from key ranges to values that can find all ranges containing a key.
//!
//! It is an AVL tree ordered by range, in which each node tracks the greatest range end in its
//! subtree. Clients choose the ranges and could choose them adversarially, so all stated costs hold
//! in the worst case.

use super::KeyRange;

/// The node index of an absent child, or of an empty tree's root.
const NONE: u32 = u32::MAX;

#[derive(Debug)]
struct Node<V> {
    range: KeyRange,
    value: V,
    left: u32,
    right: u32,
    height: u8,
    /// The node with the greatest range end in this subtree.
    reach: u32,
}

/// An interval tree whose nodes live in one vector and refer to each other by index.
///
/// Invariants: the nodes are ordered by range, the heights of siblings differ by at most one, and
/// each node's `height` and `reach` are those of its current subtree.
#[derive(Debug)]
pub struct Intervals<V> {
    nodes: Vec<Node<V>>,
    free: Vec<u32>,
    root: u32,
}

impl<V> Default for Intervals<V> {
    fn default() -> Intervals<V> {
        Intervals { nodes: Vec::new(), free: Vec::new(), root: NONE }
    }
}

impl<V: Default> Intervals<V> {
    pub fn is_empty(&self) -> bool {
        self.root == NONE
    }

    /// Looks up exactly `range`. O(log n).
    pub fn get_mut(&mut self, range: &KeyRange) -> Option<&mut V> {
        let index = self.find(range)?;
        Some(&mut self.nodes[index as usize].value)
    }

    /// Returns the value for `range`, inserting a default if it is absent. O(log n).
    pub fn entry(&mut self, range: &KeyRange) -> &mut V {
        let index = match self.find(range) {
            Some(index) => index,
            None => {
                let node = self.add_node(range.clone());
                self.root = self.insert(self.root, node);
                node
            }
        };
        &mut self.nodes[index as usize].value
    }

    /// Removes `range` and returns its value. O(log n).
    pub fn remove(&mut self, range: &KeyRange) -> Option<V> {
        let index = self.find(range)?;
        self.root = self.take(self.root, range);
        let node = &mut self.nodes[index as usize];
        // Free the memory of the keys now, since the node stays in `nodes` until it is reused.
        node.range = KeyRange::all();
        self.free.push(index);
        Some(std::mem::take(&mut node.value))
    }

    /// Visits the values of all ranges that contain `key`, in range order. O(log n · (1 + found)).
    pub fn for_each_containing(&self, key: &[u8], visit: &mut impl FnMut(&V)) {
        self.visit_containing(self.root, key, visit);
    }

    /// Visits all ranges that overlap `range`, in order.
    pub fn overlapping(&self, range: &KeyRange, visit: &mut impl FnMut(&KeyRange, &V)) {
        self.find_overlapping(range, &mut |other, value| {
            visit(other, value);
            None::<()>
        });
    }

    /// Calls `probe` on each range that overlaps `range`, in order, until it returns `Some`.
    pub fn find_overlapping<T>(
        &self,
        range: &KeyRange,
        probe: &mut impl FnMut(&KeyRange, &V) -> Option<T>,
    ) -> Option<T> {
        self.search_overlapping(self.root, range, probe)
    }

    fn visit_containing(&self, mut index: u32, key: &[u8], visit: &mut impl FnMut(&V)) {
        while let Some(node) = self.node(index)
            && self.reaches_beyond(node, key)
        {
            if key < node.range.start.as_slice() {
                index = node.left;
                continue;
            }
            self.visit_containing(node.left, key, visit);
            if node.range.end.as_ref().is_none_or(|end| key < end.as_slice()) {
                visit(&node.value);
            }
            index = node.right;
        }
    }

    fn search_overlapping<T>(
        &self,
        index: u32,
        range: &KeyRange,
        probe: &mut impl FnMut(&KeyRange, &V) -> Option<T>,
    ) -> Option<T> {
        let node = self.node(index)?;
        if !self.reaches_beyond(node, &range.start) {
            return None;
        }
        if let Some(found) = self.search_overlapping(node.left, range, probe) {
            return Some(found);
        }
        if range.end.as_ref().is_some_and(|end| node.range.start >= *end) {
            return None;
        }
        if node.range.overlaps(range)
            && let Some(found) = probe(&node.range, &node.value)
        {
            return Some(found);
        }
        self.search_overlapping(node.right, range, probe)
    }

    /// Whether any range in the subtree ends after `key`.
    fn reaches_beyond(&self, node: &Node<V>, key: &[u8]) -> bool {
        let end = &self.nodes[node.reach as usize].range.end;
        end.as_ref().is_none_or(|end| end.as_slice() > key)
    }

    fn node(&self, index: u32) -> Option<&Node<V>> {
        self.nodes.get(index as usize)
    }

    fn find(&self, range: &KeyRange) -> Option<u32> {
        let mut index = self.root;
        while let Some(node) = self.node(index) {
            index = match range.cmp(&node.range) {
                std::cmp::Ordering::Less => node.left,
                std::cmp::Ordering::Equal => return Some(index),
                std::cmp::Ordering::Greater => node.right,
            };
        }
        None
    }

    fn add_node(&mut self, range: KeyRange) -> u32 {
        let fresh =
            Node { range, value: V::default(), left: NONE, right: NONE, height: 1, reach: NONE };
        let index = match self.free.pop() {
            Some(index) => {
                self.nodes[index as usize] = fresh;
                index
            }
            None => {
                self.nodes.push(fresh);
                u32::try_from(self.nodes.len() - 1).expect("fewer ranges than 2^32")
            }
        };
        self.nodes[index as usize].reach = index;
        index
    }

    /// Inserts `node` into the subtree at `index`; returns the subtree's new root.
    fn insert(&mut self, index: u32, node: u32) -> u32 {
        if index == NONE {
            return node;
        }
        if self.nodes[node as usize].range < self.nodes[index as usize].range {
            let left = self.insert(self.nodes[index as usize].left, node);
            self.nodes[index as usize].left = left;
        } else {
            let right = self.insert(self.nodes[index as usize].right, node);
            self.nodes[index as usize].right = right;
        }
        self.rebalance(index)
    }

    /// Removes the node of `range` from the subtree at `index`; returns the subtree's new root.
    fn take(&mut self, index: u32, range: &KeyRange) -> u32 {
        let Node { left, right, .. } = self.nodes[index as usize];
        match range.cmp(&self.nodes[index as usize].range) {
            std::cmp::Ordering::Less => self.nodes[index as usize].left = self.take(left, range),
            std::cmp::Ordering::Greater => {
                self.nodes[index as usize].right = self.take(right, range);
            }
            std::cmp::Ordering::Equal if right == NONE => return left,
            std::cmp::Ordering::Equal => {
                let (first, rest) = self.take_first(right);
                self.nodes[first as usize].left = left;
                self.nodes[first as usize].right = rest;
                return self.rebalance(first);
            }
        }
        self.rebalance(index)
    }

    /// Removes the first node of a subtree; returns it, and the subtree's new root.
    fn take_first(&mut self, index: u32) -> (u32, u32) {
        let Node { left, right, .. } = self.nodes[index as usize];
        if left == NONE {
            return (index, right);
        }
        let (first, rest) = self.take_first(left);
        self.nodes[index as usize].left = rest;
        (first, self.rebalance(index))
    }

    /// Restores the balance of a subtree whose children differ in height by at most two; returns
    /// its new root.
    fn rebalance(&mut self, index: u32) -> u32 {
        let Node { left, right, .. } = self.nodes[index as usize];
        let left_height = self.height(left);
        let right_height = self.height(right);
        debug_assert!(left_height.abs_diff(right_height) <= 2, "the tree was already unbalanced");
        if left_height > right_height + 1 {
            let Node { left: outer, right: inner, .. } = self.nodes[left as usize];
            if self.height(inner) > self.height(outer) {
                let rotated = self.rotate_left(left);
                self.nodes[index as usize].left = rotated;
            }
            return self.rotate_right(index);
        }
        if right_height > left_height + 1 {
            let Node { left: inner, right: outer, .. } = self.nodes[right as usize];
            if self.height(inner) > self.height(outer) {
                let rotated = self.rotate_right(right);
                self.nodes[index as usize].right = rotated;
            }
            return self.rotate_left(index);
        }
        self.refresh(index);
        index
    }

    fn rotate_left(&mut self, index: u32) -> u32 {
        let up = self.nodes[index as usize].right;
        self.nodes[index as usize].right = self.nodes[up as usize].left;
        self.nodes[up as usize].left = index;
        self.refresh(index);
        self.refresh(up);
        up
    }

    fn rotate_right(&mut self, index: u32) -> u32 {
        let up = self.nodes[index as usize].left;
        self.nodes[index as usize].left = self.nodes[up as usize].right;
        self.nodes[up as usize].right = index;
        self.refresh(index);
        self.refresh(up);
        up
    }

    /// Recomputes a node's `height` and `reach` from its children.
    fn refresh(&mut self, index: u32) {
        let Node { left, right, .. } = self.nodes[index as usize];
        let mut reach = index;
        for child in [left, right] {
            if let Some(child) = self.node(child)
                && self.ends_after(child.reach, reach)
            {
                reach = child.reach;
            }
        }
        let height = 1 + self.height(left).max(self.height(right));
        let node = &mut self.nodes[index as usize];
        node.height = height;
        node.reach = reach;
    }

    fn height(&self, index: u32) -> u8 {
        self.node(index).map_or(0, |node| node.height)
    }

    fn ends_after(&self, a: u32, b: u32) -> bool {
        match (&self.nodes[a as usize].range.end, &self.nodes[b as usize].range.end) {
            (_, None) => false,
            (None, Some(_)) => true,
            (Some(a), Some(b)) => a > b,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use cored_random::Random;

    use super::*;

    impl Intervals<u64> {
        /// Checks a subtree's balance and `reach` invariants, and returns its height.
        fn check(&self, index: u32) -> u8 {
            let Some(node) = self.node(index) else { return 0 };
            let (left, right) = (self.check(node.left), self.check(node.right));
            assert!(left.abs_diff(right) <= 1, "subtree heights {left} and {right}");
            assert_eq!(node.height, 1 + left.max(right));
            for child in [node.left, node.right].into_iter().filter_map(|child| self.node(child)) {
                assert!(!self.ends_after(child.reach, node.reach));
            }
            node.height
        }
    }

    #[test]
    fn queries_match_a_linear_scan() {
        let mut random = Random::new(11);
        let mut next = |below| random.below(below);
        let mut map = Intervals::default();
        let mut model: BTreeMap<KeyRange, u64> = BTreeMap::new();
        for step in 1..4_000 {
            let start = vec![next(40) as u8];
            let end = (next(8) > 0).then(|| vec![start[0] + 1 + next(20) as u8]);
            let range = KeyRange { start, end };
            if next(5) < 2 {
                assert_eq!(map.remove(&range), model.remove(&range));
            } else {
                *map.entry(&range) = step;
                model.insert(range.clone(), step);
                assert_eq!(map.get_mut(&range), Some(&mut step.clone()));
            }
            map.check(map.root);
            let key = [next(64) as u8, next(2) as u8];
            let mut found = Vec::new();
            map.for_each_containing(&key, &mut |value| found.push(*value));
            let expected = model.iter().filter(|(range, _)| range.contains(&key));
            assert_eq!(found, expected.map(|(_, value)| *value).collect::<Vec<_>>());

            let mut found = Vec::new();
            map.overlapping(&range, &mut |range, _| found.push(range.clone()));
            let expected = model.keys().filter(|other| other.overlaps(&range));
            assert_eq!(found, expected.cloned().collect::<Vec<_>>());
        }
        let ranges: Vec<KeyRange> = model.into_keys().collect();
        ranges.iter().for_each(|range| assert!(map.remove(range).is_some()));
        assert!(map.is_empty());
    }

    #[test]
    fn ascending_inserts_keep_the_tree_balanced() {
        let mut map = Intervals::<u64>::default();
        for n in 0..10_000_u32 {
            let start = n.to_be_bytes().to_vec();
            map.entry(&KeyRange { end: Some([&start[..], &[0xff]].concat()), start });
        }
        assert!(map.check(map.root) <= 16, "1.44 · log2 of 10,000 is 19, sorted input gives 14");
    }
}
