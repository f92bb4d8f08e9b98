//! Compares the index with a sorted list.

use cored_random::Random;

use super::super::slots::{KeyEntry, Slots};
use super::{Bits, Index, Sum, Visit};

struct IndexAndModel {
    slots: Slots,
    index: Index,
    list: Vec<(Vec<u8>, Bits)>,
}

impl IndexAndModel {
    fn new() -> IndexAndModel {
        IndexAndModel { slots: Slots::default(), index: Index::default(), list: Vec::new() }
    }

    fn locate(&self, key: &[u8]) -> Result<usize, usize> {
        self.list.binary_search_by(|(k, _)| k[..].cmp(key))
    }

    fn insert(&mut self, key: &[u8], live: bool) {
        self.insert_over(key, Bits { live, below: false });
    }

    fn insert_over(&mut self, key: &[u8], bits: Bits) {
        let Err(at) = self.locate(key) else { return };
        let path = self.index.locate(key, &self.slots).expect_err("a key that is not in the list");
        let slot = self.slots.insert(KeyEntry::new(key));
        self.index.insert(&path, slot, bits, &self.slots);
        assert_eq!(self.index.locate(key, &self.slots).ok(), Some(slot));
        self.list.insert(at, (key.to_vec(), bits));
    }

    fn remove(&mut self, key: &[u8]) {
        let Ok(at) = self.locate(key) else { return };
        let slot = self.index.find(key, &self.slots).expect("a key of the list");
        let bits = self.index.remove(key, &self.slots);
        self.slots.take(slot);
        assert_eq!(self.list.remove(at).1, bits);
    }

    fn remove_range(&mut self, start: &[u8], end: Option<&[u8]>) {
        let from = self.locate(start).unwrap_or_else(|at| at);
        let to = end.map_or(self.list.len(), |end| self.locate(end).unwrap_or_else(|at| at));
        let keys: Vec<_> = self.list[from..to.max(from)].iter().map(|it| it.0.clone()).collect();
        keys.iter().rev().for_each(|key| self.remove(key));
    }

    fn toggle_live(&mut self, key: &[u8]) {
        let Ok(at) = self.locate(key) else { return };
        let bits = &mut self.list[at].1;
        bits.live = !bits.live;
        self.index.set_live(key, bits.live, &self.slots);
    }

    fn sum(&self, before: usize) -> Sum {
        let count = |counts: fn(&Bits) -> bool| {
            self.list[..before].iter().filter(|(_, bits)| counts(bits)).count() as u32
        };
        Sum { keys: before as u32, live: count(|bits| bits.live), below: count(|bits| bits.below) }
    }

    fn visited(&self, start: &[u8], end: Option<&[u8]>, relevant_only: bool) -> Vec<&[u8]> {
        let mut keys = Vec::new();
        let visit = Visit { slots: &self.slots, end, relevant_only };
        self.index.visit(start, visit, &mut |slot| {
            keys.push(self.slots.key(slot));
            true
        });
        let mut walked = Vec::new();
        let mut cursor = self.index.cursor(start, visit);
        while let Some(slot) = cursor.peek() {
            walked.push(self.slots.key(slot));
            cursor.advance();
        }
        assert_eq!(walked, keys, "the cursor and the visitor must agree");
        keys
    }

    /// Checks every query for one key, which may be absent.
    fn check_key(&self, key: &[u8]) {
        let found = self.index.find(key, &self.slots).map(|slot| self.slots.key(slot));
        assert_eq!(found, self.locate(key).ok().map(|_| key));
        if let Ok(at) = self.locate(key) {
            assert_eq!(self.index.is_below(key, &self.slots), self.list[at].1.below);
        }
        let before = self.locate(key).unwrap_or_else(|at| at);
        assert_eq!(self.index.rank(key, &self.slots), self.sum(before), "{key:?}");
    }

    fn check_range(&self, start: &[u8], end: Option<&[u8]>) {
        let from = self.locate(start).unwrap_or_else(|at| at);
        let to = end.map_or(self.list.len(), |end| self.locate(end).unwrap_or_else(|at| at));
        let list = &self.list[from..to.max(from)];
        let all: Vec<_> = list.iter().map(|(key, _)| &key[..]).collect();
        let relevant = list.iter().filter(|(_, bits)| bits.live || bits.below);
        let relevant: Vec<_> = relevant.map(|(key, _)| &key[..]).collect();
        assert_eq!(self.visited(start, end, false), all);
        assert_eq!(self.visited(start, end, true), relevant);
    }

    fn check_all(&self) {
        self.check_range(b"", None);
        assert_eq!(self.index.sum(), self.sum(self.list.len()));
    }
}

/// Keys that stress comparisons: long common prefixes, trailing zeros, and prefixes of other keys.
fn key(random: &mut Random) -> Vec<u8> {
    match random.index(6) {
        0 => vec![b'a'; random.index(40)],
        1 => [&[b'a'; 3][..], &vec![0; random.index(12)]].concat(),
        2 => format!("/registry/pods/default/pod-{}", random.index(2000)).into_bytes(),
        3 => format!("/registry/leases/{:x}", random.index(500)).into_bytes(),
        4 => (random.index(3000) as u64 * 977).to_be_bytes().to_vec(),
        _ => (0..random.index(5)).map(|_| [0, 1, b'a', 255][random.index(4)]).collect(),
    }
}

#[test]
fn equals_a_sorted_list_under_random_changes() {
    for seed in 0..4 {
        let mut random = Random::new(seed);
        let mut pair = IndexAndModel::new();
        for step in 0..12_000 {
            // First the index grows, then it keeps its size, then it shrinks.
            let share = [75, 50, 15][step / 4_000];
            let key_now = key(&mut random);
            if random.percent(20) {
                pair.toggle_live(&key_now);
            } else if random.percent(share) {
                let (live, below) = (random.percent(70), random.percent(30));
                pair.insert_over(&key_now, Bits { live, below });
            } else if random.percent(50) && !pair.list.is_empty() {
                let at = random.index(pair.list.len());
                pair.remove(&pair.list[at].0.clone());
            } else {
                pair.remove(&key_now);
            }
            if step % 40 == 0 {
                pair.check_key(&key_now);
                pair.check_key(&key(&mut random));
                pair.check_range(&key_now, Some(&key(&mut random)));
            }
            if step % 1_000 == 0 {
                pair.check_all();
            }
        }
        pair.check_all();
        while let Some((key, _)) = pair.list.last().cloned() {
            pair.remove(&key);
        }
        pair.check_all();
        assert_eq!(pair.index.nodes, 1, "an empty index is one leaf");
    }
}

#[test]
fn removing_ranges_matches_the_model() {
    for seed in 0..40 {
        let mut random = Random::new(seed);
        let mut pair = IndexAndModel::new();
        for _ in 0..30 {
            for _ in 0..random.index(1_000) {
                let (live, below) = (random.percent(70), random.percent(30));
                pair.insert_over(&key(&mut random), Bits { live, below });
            }
            for _ in 0..random.index(4) {
                let start = key(&mut random);
                let end = match random.index(5) {
                    0 => None,
                    // A range of at most one key.
                    1 => Some([&start[..], &[0]].concat()),
                    _ => Some(key(&mut random)),
                };
                pair.remove_range(&start, end.as_deref());
                pair.check_key(&start);
                pair.check_range(&start, end.as_deref());
            }
            pair.check_all();
        }
        pair.remove_range(b"", None);
        pair.check_all();
        assert_eq!(pair.index.nodes, 1, "an empty index is one leaf");
        pair.insert(b"again", true);
        pair.check_all();
    }
}

#[test]
fn ascending_inserts_fill_the_leaves() {
    let mut pair = IndexAndModel::new();
    for n in 0..20_000_u32 {
        pair.insert(format!("/config/service/{n:08}").as_bytes(), true);
    }
    pair.check_all();
    pair.check_key(b"/config/service/00010000");
    pair.check_key(b"/config/service/1");
    pair.check_key(b"/config/");
    let per_key = pair.index.bytes() as f64 / 20_000.0;
    assert!(per_key < 9.0, "{per_key} bytes per key");
}

#[test]
fn descending_inserts_and_front_removals_free_nodes() {
    let mut pair = IndexAndModel::new();
    for n in (0..20_000_u32).rev() {
        pair.insert(&n.to_be_bytes(), n % 3 != 0);
    }
    pair.check_all();
    for n in 0..19_900_u32 {
        pair.remove(&n.to_be_bytes());
        if n % 500 == 0 {
            pair.check_key(&(n + 1).to_be_bytes());
            pair.check_range(&[], Some(&(n + 700).to_be_bytes()));
        }
    }
    pair.check_all();
    assert!(pair.index.nodes < 10, "empty nodes are freed");
}
