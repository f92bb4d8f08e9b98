//! A shard's index of watchers by key. Single-key watchers are in a map, and range watchers in an
//! interval tree. Only the hub tracks which events a watcher has received.

use std::collections::BTreeMap;

use super::WatcherId;
use crate::types::KeyRange;
use crate::types::intervals::Intervals;

/// The watchers of one key or range, and whether each needs `prev_kv`.
type Watchers = BTreeMap<WatcherId, bool>;

/// The part of a watcher's range that moves to another shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatcherRange {
    pub watcher: WatcherId,
    pub range: KeyRange,
    pub prev_kv: bool,
}

/// The watchers of one shard.
///
/// Invariants:
/// - A watcher's ranges are not empty, and neither overlap nor touch.
/// - Each range in `by_watcher` is in `singles` if it is one key, and otherwise in `ranges`.
/// - No map has an empty entry.
#[derive(Debug, Default)]
pub struct Registry {
    singles: BTreeMap<Vec<u8>, Watchers>,
    ranges: Intervals<Watchers>,
    /// Each watcher's disjoint ranges. There is usually one, but range moves can split it.
    by_watcher: BTreeMap<WatcherId, Vec<KeyRange>>,
}

impl Registry {
    pub fn is_empty(&self) -> bool {
        self.by_watcher.is_empty()
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.by_watcher.len()
    }

    /// Adds a range to a watcher. O(log watchers).
    pub fn add(&mut self, watcher: WatcherId, range: KeyRange, prev_kv: bool) {
        if range.is_empty() {
            return;
        }
        let range = self.join(watcher, range);
        let watchers = match range.as_single() {
            Some(key) => self.singles.entry(key.to_vec()).or_default(),
            None => self.ranges.entry(&range),
        };
        let replaced = watchers.insert(watcher, prev_kv);
        debug_assert!(replaced.is_none(), "a watcher's range is indexed twice");
        self.by_watcher.entry(watcher).or_default().push(range);
    }

    /// Removes a watcher and all its ranges, if present.
    pub fn remove(&mut self, watcher: WatcherId) {
        for range in self.by_watcher.remove(&watcher).unwrap_or_default() {
            self.unindex(watcher, &range);
        }
    }

    /// Appends each watcher of `key` once, with its `prev_kv` flag. O(log watchers · (1 + found)).
    pub fn matching(&self, key: &[u8], out: &mut Vec<(WatcherId, bool)>) {
        let mut found =
            |watchers: &Watchers| out.extend(watchers.iter().map(|(id, prev_kv)| (*id, *prev_kv)));
        if let Some(watchers) = self.singles.get(key) {
            found(watchers);
        }
        self.ranges.for_each_containing(key, &mut found);
    }

    /// Like [`Registry::matching`], for any key in `range`. A watcher may appear more than once.
    pub fn overlapping(&self, range: &KeyRange, out: &mut Vec<(WatcherId, bool)>) {
        let mut found =
            |watchers: &Watchers| out.extend(watchers.iter().map(|(id, prev_kv)| (*id, *prev_kv)));
        for (key, watchers) in self.singles.range(range.start.clone()..) {
            if !range.contains(key) {
                break;
            }
            found(watchers);
        }
        self.ranges.overlapping(range, &mut |_, watchers| found(watchers));
    }

    /// Called when `range` moves to another shard. Cuts it out of every watcher's ranges, and
    /// returns the removed parts for that shard to import. The parts outside `range` stay here.
    pub fn export(&mut self, range: &KeyRange) -> Vec<WatcherRange> {
        let mut affected: Vec<(KeyRange, Watchers)> = Vec::new();
        if !range.is_empty() {
            for (key, watchers) in self.singles.range(range.start.clone()..) {
                if !range.contains(key) {
                    break;
                }
                affected.push((KeyRange::single(key), watchers.clone()));
            }
            self.ranges.overlapping(range, &mut |other, watchers| {
                affected.push((other.clone(), watchers.clone()));
            });
        }
        let mut exported = Vec::new();
        for (whole, watchers) in affected {
            let moving = whole.intersect(range).expect("the ranges overlap");
            for (watcher, prev_kv) in watchers {
                self.remove_range(watcher, &whole);
                for part in outside(&whole, &moving) {
                    self.add(watcher, part, prev_kv);
                }
                exported.push(WatcherRange { watcher, range: moving.clone(), prev_kv });
            }
        }
        exported
    }

    pub fn import(&mut self, exported: Vec<WatcherRange>) {
        for WatcherRange { watcher, range, prev_kv } in exported {
            self.add(watcher, range, prev_kv);
        }
    }

    /// Removes the watcher's ranges that overlap or touch `range`, and returns their union with
    /// `range`. Without this, repeated moves would split a watcher's range into ever more parts.
    fn join(&mut self, watcher: WatcherId, mut range: KeyRange) -> KeyRange {
        loop {
            let Some(registered) = self.by_watcher.get(&watcher) else { return range };
            let touches = |other: &&KeyRange| {
                other.overlaps(&range)
                    || other.end.as_ref() == Some(&range.start)
                    || range.end.as_ref() == Some(&other.start)
            };
            let Some(other) = registered.iter().find(touches).cloned() else { return range };
            self.remove_range(watcher, &other);
            let end = match (range.end, other.end) {
                (Some(a), Some(b)) => Some(a.max(b)),
                _ => None,
            };
            range = KeyRange { start: range.start.min(other.start), end };
        }
    }

    fn remove_range(&mut self, watcher: WatcherId, range: &KeyRange) {
        let registered = self.by_watcher.get_mut(&watcher).expect("the watcher is registered");
        registered.retain(|other| other != range);
        if registered.is_empty() {
            self.by_watcher.remove(&watcher);
        }
        self.unindex(watcher, range);
    }

    fn unindex(&mut self, watcher: WatcherId, range: &KeyRange) {
        if let Some(key) = range.as_single() {
            let watchers = self.singles.get_mut(key).expect("the key is indexed");
            watchers.remove(&watcher);
            if watchers.is_empty() {
                self.singles.remove(key);
            }
        } else {
            let watchers = self.ranges.get_mut(range).expect("the range is indexed");
            watchers.remove(&watcher);
            if watchers.is_empty() {
                self.ranges.remove(range);
            }
        }
    }
}

/// The parts of `whole` before and after `part`.
fn outside(whole: &KeyRange, part: &KeyRange) -> Vec<KeyRange> {
    let mut parts = vec![KeyRange { start: whole.start.clone(), end: Some(part.start.clone()) }];
    if let Some(end) = &part.end {
        parts.push(KeyRange { start: end.clone(), end: whole.end.clone() });
    }
    parts.retain(|part| !part.is_empty());
    parts
}

#[cfg(test)]
mod tests {
    use cored_random::Random;

    use super::*;
    use crate::types::CoreId;

    fn id(number: u64) -> WatcherId {
        WatcherId { core: CoreId((number % 3) as u16), number }
    }

    fn range(start: &[u8], end: &[u8]) -> KeyRange {
        KeyRange { start: start.to_vec(), end: (!end.is_empty()).then(|| end.to_vec()) }
    }

    fn watchers_of(registry: &Registry, key: &[u8]) -> Vec<(WatcherId, bool)> {
        let mut found = Vec::new();
        registry.matching(key, &mut found);
        found.sort_unstable();
        found
    }

    #[test]
    fn a_key_matches_single_key_and_range_watchers() {
        let mut registry = Registry::default();
        registry.add(id(1), KeyRange::single(b"b"), true);
        registry.add(id(2), range(b"a", b"c"), false);
        registry.add(id(3), KeyRange::all(), false);
        registry.add(id(4), range(b"c", b"b"), false);
        assert_eq!(registry.len(), 3, "an empty range is not registered");
        assert_eq!(watchers_of(&registry, b"b"), [(id(3), false), (id(1), true), (id(2), false)]);
        assert_eq!(watchers_of(&registry, b"c"), [(id(3), false)]);
        [1, 2, 3, 4].into_iter().for_each(|number| registry.remove(id(number)));
        assert!(registry.is_empty() && registry.singles.is_empty() && registry.ranges.is_empty());
    }

    #[test]
    fn a_range_that_moves_back_is_merged_again() {
        let (mut here, mut there) = (Registry::default(), Registry::default());
        here.add(id(1), range(b"a", b"z"), true);
        here.add(id(2), KeyRange::single(b"m"), false);
        let moved = here.export(&range(b"g", b"p"));
        assert_eq!(moved.len(), 2);
        there.import(moved);
        assert_eq!(watchers_of(&here, b"m"), []);
        assert_eq!(watchers_of(&here, b"q"), [(id(1), true)]);
        assert_eq!(watchers_of(&there, b"m"), vec![(id(2), false), (id(1), true)].sorted());
        here.import(there.export(&KeyRange::all()));
        assert!(there.is_empty());
        assert_eq!(here.by_watcher[&id(1)], [range(b"a", b"z")]);
    }

    trait IntoSorted {
        fn sorted(self) -> Self;
    }

    impl IntoSorted for Vec<(WatcherId, bool)> {
        fn sorted(mut self) -> Self {
            self.sort_unstable();
            self
        }
    }

    #[test]
    fn two_shards_match_a_linear_scan() {
        let mut random = Random::new(5);
        let mut next = |below| random.below(below);
        // Each key in 0..24 belongs to one of the two shards. The model has each watcher's whole
        // range, regardless of how it is split between the shards.
        let mut shards = [Registry::default(), Registry::default()];
        let mut owner = [0_usize; 24];
        let mut model: BTreeMap<u64, (KeyRange, bool)> = BTreeMap::new();
        for number in 0..1_000 {
            let (a, b) = (next(24) as u8, next(30) as u8);
            let some = match next(3) {
                0 => KeyRange::single(&[a]),
                1 => KeyRange { start: vec![a], end: None },
                _ => KeyRange { start: vec![a], end: Some(vec![b]) },
            };
            match next(4) {
                0 | 1 => {
                    let prev_kv = next(2) == 0;
                    for at in 0..24_u8 {
                        if let Some(part) = some.intersect(&range(&[at], &[at + 1])) {
                            shards[owner[usize::from(at)]].add(id(number), part, prev_kv);
                        }
                    }
                    if let Some(part) = some.intersect(&range(&[24], b"")) {
                        shards[0].add(id(number), part, prev_kv);
                    }
                    model.insert(number, (some, prev_kv));
                }
                2 => {
                    let victim = next(number + 1);
                    shards.iter_mut().for_each(|shard| shard.remove(id(victim)));
                    model.remove(&victim);
                }
                _ => {
                    let to = next(2) as usize;
                    let moved = range(&[a], &[a + 1 + next(6) as u8]);
                    let moved = moved.intersect(&range(&[0], &[24])).expect("a is below 24");
                    let exported = shards[1 - to].export(&moved);
                    shards[to].import(exported);
                    let hit = (0..24_u8).filter(|at| moved.contains(&[*at]));
                    hit.for_each(|at| owner[usize::from(at)] = to);
                }
            }
            for at in 0..24_u8 {
                let key = [at];
                let expected = model.iter().filter(|(_, (range, _))| range.contains(&key));
                let expected: Vec<_> = expected.map(|(n, (_, p))| (id(*n), *p)).collect();
                assert_eq!(watchers_of(&shards[owner[usize::from(at)]], &key), expected.sorted());
                assert_eq!(watchers_of(&shards[1 - owner[usize::from(at)]], &key), []);
            }
        }
    }
}
