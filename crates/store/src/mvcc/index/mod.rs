//! A layer's key index: its slots in key order. Also supports rank queries, which count the keys
//! and live keys before a given key.
//!
//! It is a B+ tree of four-byte slot IDs. Nodes store only a hint of each key, four of its bytes
//! ([`node_keys`]). The keys themselves live in [`Slots`], which the caller passes to each method.

mod cursor;
mod leaf;
mod node_keys;
#[cfg(test)]
mod tests;

pub(super) use cursor::IndexCursor;
use leaf::Leaf;
use node_keys::FANOUT;
pub(super) use node_keys::NodeKeys;

use super::search::partition_point;
use super::slots::{SlotId, Slots};

/// A node with fewer entries than this is merged with a sibling, if the result has at most
/// [`JOINED_MAX`] entries.
const MERGE_THRESHOLD: usize = 32;
/// Maximum size of a merged node. Less than full, so that the next insert does not split it again.
const JOINED_MAX: usize = 96;

/// A B+ tree of a layer's keys. Find, insert, remove and rank are O(log n). A key takes 8 bytes in
/// a full leaf, and about 12 with random insertion order.
///
/// # Invariants
/// - Keys are strictly ascending, and the slot of each is allocated.
/// - All leaves are at the same depth. Only the root can be empty, and an inner root has at least
///   two children.
/// - An inner node has the first key and the [`Sum`] of each child. The field `sum` is the total of
///   the whole tree.
/// - `nodes` is the number of nodes.
pub(super) struct Index {
    root: Node,
    sum: Sum,
    nodes: usize,
}

/// The key counts of a subtree or a range.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Sum {
    pub(super) keys: u32,
    /// Keys whose latest version is not a tombstone.
    pub(super) live: u32,
    /// Keys that are live in the layers below.
    pub(super) below: u32,
}

/// The per-key flags that the index counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Bits {
    /// The latest version is not a tombstone.
    pub(super) live: bool,
    /// The key is live in the layers below. A scan relies on this flag: it assumes that the
    /// checkpoint has a flagged key, and identifies the key there by its hint alone. A flag that is
    /// set wrongly could thus make the scan match a different key.
    pub(super) below: bool,
}

enum Node {
    Leaf(Box<Leaf>),
    Inner(Box<Inner>),
}

/// An inner node: one or more children in order, each with its first key and its key counts.
struct Inner {
    keys: NodeKeys,
    sums: Vec<Sum>,
    children: Vec<Node>,
}

/// Maximum tree height. Nodes are usually over a quarter full, so 2^32 keys need about six levels.
const HEIGHT_MAX: usize = 12;

/// Where to insert a missing key: the child index at each level from the root, then the entry in
/// the leaf. Valid until the index changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct InsertPath {
    steps: [u8; HEIGHT_MAX],
}

const _: () = assert!(FANOUT <= u8::MAX as usize, "a step is a byte");

/// Context for inserts and removals.
struct TreeUpdate<'a> {
    slots: &'a Slots,
    nodes: &'a mut usize,
}

/// The parameters of a scan in key order.
#[derive(Clone, Copy)]
pub(super) struct Visit<'a> {
    pub(super) slots: &'a Slots,
    /// Exclusive end of the range.
    pub(super) end: Option<&'a [u8]>,
    /// Skip keys that are live neither here nor in the layers below.
    pub(super) relevant_only: bool,
}

impl Default for Index {
    fn default() -> Index {
        Index { root: Node::Leaf(Box::new(Leaf::new())), sum: Sum::default(), nodes: 1 }
    }
}

impl Index {
    pub(super) fn sum(&self) -> Sum {
        self.sum
    }

    /// The tree's memory usage. Inner nodes are few, so they are simply counted as leaves. The 16
    /// bytes are an estimate of the allocator's overhead per node.
    pub(super) fn bytes(&self) -> usize {
        self.nodes * (size_of::<Leaf>() + 16)
    }

    #[inline]
    pub(super) fn find(&self, key: &[u8], slots: &Slots) -> Option<SlotId> {
        let leaf = self.leaf_of(key, slots);
        leaf.find(key, slots).ok().map(|at| leaf.slot(at))
    }

    /// The keys of the leaf that has `key`, or would have it. Does not read that leaf.
    #[inline]
    pub(super) fn leaf_of(&self, key: &[u8], slots: &Slots) -> &NodeKeys {
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return &leaf.keys,
                Node::Inner(inner) => node = &inner.children[inner.child(key, slots)],
            }
        }
    }

    /// Returns the key's slot, or `Err` with where to insert it.
    #[inline]
    pub(super) fn locate(&self, key: &[u8], slots: &Slots) -> Result<SlotId, InsertPath> {
        let mut node = &self.root;
        let mut path = InsertPath { steps: [0; HEIGHT_MAX] };
        for depth in 0..HEIGHT_MAX {
            match node {
                Node::Leaf(leaf) => {
                    return match leaf.keys.find(key, slots) {
                        Ok(entry) => Ok(leaf.keys.slot(entry)),
                        Err(entry) => {
                            path.steps[depth] = entry as u8;
                            Err(path)
                        }
                    };
                }
                Node::Inner(inner) => {
                    let child = inner.child(key, slots);
                    path.steps[depth] = child as u8;
                    node = &inner.children[child];
                }
            }
        }
        unreachable!("the index is deeper than HEIGHT_MAX")
    }

    /// Inserts the key of `slot` at `path`, which must be fresh from [`Index::locate`].
    pub(super) fn insert(&mut self, path: &InsertPath, slot: SlotId, bits: Bits, slots: &Slots) {
        let mut change = TreeUpdate { slots, nodes: &mut self.nodes };
        if let Some(upper) = self.root.insert(&path.steps, slot, bits, &mut change) {
            let lower = std::mem::replace(&mut self.root, Node::Leaf(Box::new(Leaf::new())));
            let mut inner = Inner::new();
            inner.put(0, lower, slots);
            inner.put(1, upper, slots);
            self.root = Node::Inner(Box::new(inner));
            self.nodes += 1;
        }
        self.sum.add(bits.sum());
        self.check_root();
    }

    /// Removes an existing key and returns its flags. Its slot must still be allocated.
    pub(super) fn remove(&mut self, key: &[u8], slots: &Slots) -> Bits {
        let mut change = TreeUpdate { slots, nodes: &mut self.nodes };
        let bits = self.root.remove(key, &mut change);
        self.sum.subtract(bits.sum());
        self.collapse_root();
        self.check_root();
        bits
    }

    fn check_root(&self) {
        debug_assert_eq!(self.sum, self.root.sum(), "the key counts must match the root's");
        match &self.root {
            Node::Leaf(_) => debug_assert_eq!(self.nodes, 1, "a root leaf is the only node"),
            Node::Inner(root) => debug_assert!(root.children.len() >= 2, "the root is redundant"),
        }
    }

    /// Collapses a root with a single child, and replaces a childless root with an empty leaf.
    fn collapse_root(&mut self) {
        while let Node::Inner(inner) = &mut self.root
            && inner.children.len() <= 1
        {
            self.root = match inner.children.pop() {
                Some(only) => {
                    self.nodes -= 1;
                    only
                }
                None => Node::Leaf(Box::new(Leaf::new())),
            };
        }
    }

    /// Whether `key`, which must be in the index, is live in the layers below.
    pub(super) fn is_below(&self, key: &[u8], slots: &Slots) -> bool {
        if self.sum.below == 0 {
            return false;
        }
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(leaf) => {
                    let entry = leaf.keys.find(key, slots).expect("the key is in the index");
                    return leaf.bits(entry).below;
                }
                Node::Inner(inner) => node = &inner.children[inner.child(key, slots)],
            }
        }
    }

    pub(super) fn set_live(&mut self, key: &[u8], live: bool, slots: &Slots) {
        self.root.set_live(key, live, slots);
        self.sum.live = if live { self.sum.live + 1 } else { self.sum.live - 1 };
        self.check_root();
    }

    /// Counts the keys before `key`, which need not be in the index.
    pub(super) fn rank(&self, key: &[u8], slots: &Slots) -> Sum {
        let mut sum = Sum::default();
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(leaf) => {
                    sum.add(leaf.sum(leaf.keys.lower_bound(key, slots)));
                    return sum;
                }
                Node::Inner(inner) => {
                    let child = inner.child(key, slots);
                    for sibling in &inner.sums[..child] {
                        sum.add(*sibling);
                    }
                    node = &inner.children[child];
                }
            }
        }
    }

    /// Binary search for the last key for which `is_early` is true. All keys for which it is true
    /// must precede those for which it is false.
    ///
    /// The search returns nothing, so `is_early` must record the result itself. It is called for
    /// O(log n) keys, and the greatest of those that it accepts is the result.
    pub(super) fn bisect<'a>(&self, slots: &'a Slots, is_early: &mut dyn FnMut(&'a [u8]) -> bool) {
        let mut count_early = |keys: &NodeKeys| {
            partition_point(0..keys.len(), |at| is_early(slots.key(keys.slot(at))))
        };
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(leaf) => {
                    count_early(&leaf.keys);
                    return;
                }
                Node::Inner(inner) => {
                    let Some(child) = count_early(&inner.keys).checked_sub(1) else { return };
                    node = &inner.children[child];
                }
            }
        }
    }

    /// Visits the slots in key order from `start`, until `each` returns false.
    pub(super) fn visit(
        &self,
        start: &[u8],
        visit: Visit<'_>,
        each: &mut dyn FnMut(SlotId) -> bool,
    ) {
        self.root.visit(Some(start), visit, each);
    }
}

impl Sum {
    fn add(&mut self, other: Sum) {
        self.keys += other.keys;
        self.live += other.live;
        self.below += other.below;
    }

    /// Whether no key is live here or in the layers below.
    fn is_irrelevant(self) -> bool {
        self.live == 0 && self.below == 0
    }

    pub(super) fn subtract(&mut self, other: Sum) {
        self.keys -= other.keys;
        self.live -= other.live;
        self.below -= other.below;
    }
}

impl Bits {
    fn sum(self) -> Sum {
        Sum { keys: 1, live: u32::from(self.live), below: u32::from(self.below) }
    }
}

impl Node {
    fn len(&self) -> usize {
        match self {
            Node::Leaf(leaf) => leaf.keys.len(),
            Node::Inner(inner) => inner.keys.len(),
        }
    }

    fn first(&self) -> SlotId {
        match self {
            Node::Leaf(leaf) => leaf.keys.slot(0),
            Node::Inner(inner) => inner.keys.slot(0),
        }
    }

    fn sum(&self) -> Sum {
        match self {
            Node::Leaf(leaf) => leaf.sum(leaf.keys.len()),
            Node::Inner(inner) => {
                let mut sum = Sum::default();
                for child in &inner.sums {
                    sum.add(*child);
                }
                sum
            }
        }
    }

    /// Inserts a key where `steps`, the rest of an [`InsertPath`], leads. A full node is split, and
    /// its upper part returned.
    fn insert(
        &mut self,
        steps: &[u8],
        slot: SlotId,
        bits: Bits,
        change: &mut TreeUpdate<'_>,
    ) -> Option<Node> {
        let at = usize::from(steps[0]);
        let rest = &steps[1..];
        match self {
            Node::Leaf(leaf) => {
                let upper = leaf.insert(at, slot, bits, change.slots)?;
                *change.nodes += 1;
                Some(Node::Leaf(Box::new(upper)))
            }
            Node::Inner(inner) => {
                let upper = inner.insert(at, rest, slot, bits, change)?;
                *change.nodes += 1;
                Some(Node::Inner(Box::new(upper)))
            }
        }
    }

    fn remove(&mut self, key: &[u8], change: &mut TreeUpdate<'_>) -> Bits {
        match self {
            Node::Leaf(leaf) => leaf.remove(key, change.slots),
            Node::Inner(inner) => inner.remove(key, change),
        }
    }

    fn set_live(&mut self, key: &[u8], live: bool, slots: &Slots) {
        match self {
            Node::Leaf(leaf) => {
                leaf.set_live(key, live, slots);
            }
            Node::Inner(inner) => {
                let child = inner.child(key, slots);
                inner.children[child].set_live(key, live, slots);
                let sum = &mut inner.sums[child];
                sum.live = if live { sum.live + 1 } else { sum.live - 1 };
            }
        }
    }

    fn append(&mut self, upper: Node, slots: &Slots) {
        match (self, upper) {
            (Node::Leaf(lower), Node::Leaf(upper)) => {
                lower.append(&upper, slots);
            }
            (Node::Inner(lower), Node::Inner(upper)) => {
                lower.keys.append(&upper.keys, slots);
                lower.sums.extend(upper.sums);
                lower.children.extend(upper.children);
            }
            _ => panic!("all leaves are at the same level"),
        }
    }

    /// Visits keys from `start` on. Returns whether to continue with the next node.
    fn visit(
        &self,
        start: Option<&[u8]>,
        visit: Visit<'_>,
        each: &mut dyn FnMut(SlotId) -> bool,
    ) -> bool {
        match self {
            Node::Leaf(leaf) => leaf.visit(start, visit, each),
            Node::Inner(inner) => {
                let first = start.map_or(0, |start| inner.child(start, visit.slots));
                for child in first..inner.children.len() {
                    if visit.relevant_only && inner.sums[child].is_irrelevant() {
                        continue;
                    }
                    let start = if child == first { start } else { None };
                    if !inner.children[child].visit(start, visit, each) {
                        return false;
                    }
                }
                true
            }
        }
    }
}

impl Inner {
    fn new() -> Inner {
        let sums = Vec::with_capacity(FANOUT);
        let children = Vec::with_capacity(FANOUT);
        Inner { keys: NodeKeys::new(), sums, children }
    }

    /// The only child that can contain `key`.
    #[inline]
    fn child(&self, key: &[u8], slots: &Slots) -> usize {
        match self.keys.find(key, slots) {
            Ok(at) => at,
            Err(after) => after.saturating_sub(1),
        }
    }

    fn insert(
        &mut self,
        child: usize,
        steps: &[u8],
        slot: SlotId,
        bits: Bits,
        change: &mut TreeUpdate<'_>,
    ) -> Option<Inner> {
        let slots = change.slots;
        let split = self.children[child].insert(steps, slot, bits, change);
        self.refresh_first(child, slots);
        let Some(new) = split else {
            self.sums[child].add(bits.sum());
            return None;
        };
        self.sums[child] = self.children[child].sum();
        let at = child + 1;
        if self.keys.len() < FANOUT {
            self.put(at, new, slots);
            return None;
        }
        let split_at = node_keys::split_point(at);
        let mut upper = Inner::new();
        upper.keys = self.keys.split(split_at, slots);
        upper.sums.extend(self.sums.drain(split_at..));
        upper.children.extend(self.children.drain(split_at..));
        // If the child is appended, `split_at` is `FANOUT`, and this node is still full.
        if at < split_at || (at == split_at && split_at < FANOUT) {
            self.put(at, new, slots);
        } else {
            upper.put(at - split_at, new, slots);
        }
        Some(upper)
    }

    fn remove(&mut self, key: &[u8], change: &mut TreeUpdate<'_>) -> Bits {
        let slots = change.slots;
        let child = self.child(key, slots);
        let bits = self.children[child].remove(key, change);
        self.sums[child].subtract(bits.sum());
        match self.children[child].len() {
            0 => {
                self.take(child);
                *change.nodes -= 1;
            }
            len => {
                self.refresh_first(child, slots);
                if len < MERGE_THRESHOLD {
                    self.join(child, change);
                }
            }
        }
        bits
    }

    /// Merges a small child with a sibling, if the result is small enough.
    fn join(&mut self, child: usize, change: &mut TreeUpdate<'_>) {
        let room = JOINED_MAX - self.children[child].len();
        let fits = |at: usize| self.children.get(at).is_some_and(|node| node.len() <= room);
        let lower = if fits(child + 1) {
            child
        } else if child > 0 && fits(child - 1) {
            child - 1
        } else {
            return;
        };
        let (upper, sum) = self.take(lower + 1);
        self.children[lower].append(upper, change.slots);
        self.sums[lower].add(sum);
        debug_assert_eq!(self.sums[lower], self.children[lower].sum(), "a merge keeps the counts");
        *change.nodes -= 1;
    }

    fn put(&mut self, at: usize, node: Node, slots: &Slots) {
        self.keys.insert(at, node.first(), slots);
        self.sums.insert(at, node.sum());
        self.children.insert(at, node);
    }

    fn take(&mut self, at: usize) -> (Node, Sum) {
        self.keys.remove(at..at + 1);
        (self.children.remove(at), self.sums.remove(at))
    }

    fn refresh_first(&mut self, child: usize, slots: &Slots) {
        let first = self.children[child].first();
        if self.keys.slot(child) != first {
            self.keys.replace(child, first, slots);
        }
    }
}
