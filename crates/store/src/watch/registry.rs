//! A shard's index of watchers by key. Single-key watchers are in a map, and range watchers in an
//! interval tree. Only the hub tracks which events a watcher has received.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use super::WatcherId;
use crate::moved::{self, SealedRange};
use crate::probe::visit_entries;
use crate::types::KeyRange;
use crate::types::intervals::Intervals;

/// The watchers of one key or range, and whether each needs `prev_kv`.
type Watchers = BTreeMap<WatcherId, bool>;

/// The watchers of one shard. After a range move, some are only in [sealed](crate::moved) indexes.
///
/// Invariant: for each key, a watcher is in `own` or in one of `sealed`, but not in several.
#[derive(Debug, Default)]
pub struct Registry {
    own: Index,
    sealed: Vec<SealedRange<SealedWatchers>>,
    /// A sealed index that no shard reads any more, and that is being freed.
    unused: Option<Index>,
}

/// The watchers of a moving range.
#[derive(Debug)]
pub struct MovedWatchers(Vec<SealedRange<SealedWatchers>>);

/// The watchers of a sealed index that a shard has neither adopted nor removed.
#[derive(Clone, Debug)]
struct SealedWatchers {
    index: Arc<Index>,
    /// The watchers up to this one are gone.
    passed: Option<WatcherId>,
    /// The later watchers that are gone.
    taken: BTreeSet<WatcherId>,
}

/// Invariants:
/// - A watcher's ranges are not empty, and neither overlap nor touch.
/// - Each range in `by_watcher` is in `singles` if it is one key, and otherwise in `ranges`.
/// - No map has an empty entry.
#[derive(Debug, Default)]
struct Index {
    singles: BTreeMap<Vec<u8>, Watchers>,
    ranges: Intervals<Watchers>,
    /// Each watcher's disjoint ranges, with whether it needs `prev_kv`. There is usually one range,
    /// but range moves can split it.
    by_watcher: BTreeMap<WatcherId, Vec<(KeyRange, bool)>>,
}

impl Registry {
    /// Whether the shard certainly has no watcher.
    pub fn is_empty(&self) -> bool {
        self.own.by_watcher.is_empty() && self.sealed.is_empty()
    }

    #[cfg(test)]
    pub(super) fn len(&mut self) -> usize {
        while self.is_adopting() {
            self.adopt(usize::MAX);
        }
        self.own.by_watcher.len()
    }

    /// Adds a range to a watcher. O(log watchers).
    pub fn add(&mut self, watcher: WatcherId, range: KeyRange, prev_kv: bool) {
        // A sealed range of this watcher could overlap the new one.
        for part in &mut self.sealed {
            if part.entries.take(watcher) {
                self.own.copy(part, watcher);
            }
        }
        self.own.add(watcher, range, prev_kv);
    }

    /// Removes a watcher and all its ranges, if present.
    pub fn remove(&mut self, watcher: WatcherId) {
        self.own.remove(watcher);
        for part in &mut self.sealed {
            part.entries.take(watcher);
        }
    }

    /// Appends each watcher of `key` once, with its `prev_kv` flag. O(log watchers · (1 + found)).
    pub fn matching(&self, key: &[u8], out: &mut Vec<(WatcherId, bool)>) {
        self.own.matching(key, |watchers| out.extend(entries(watchers)));
        for SealedRange { range, entries: sealed } in &self.sealed {
            if range.contains(key) {
                sealed.index.matching(key, |watchers| out.extend(sealed.remaining(watchers)));
            }
        }
    }

    /// Like [`Registry::matching`], for any key in `range`. A watcher may appear more than once.
    pub fn overlapping(&self, range: &KeyRange, out: &mut Vec<(WatcherId, bool)>) {
        self.own.overlapping(range, |watchers| out.extend(entries(watchers)));
        for part in &self.sealed {
            let sealed = &part.entries;
            if let Some(range) = part.range.intersect(range) {
                sealed.index.overlapping(&range, |watchers| out.extend(sealed.remaining(watchers)));
            }
        }
    }

    /// Gives up the part of every watcher that is in `range`, which must not be empty. Visits no
    /// watcher.
    pub fn export(&mut self, range: &KeyRange) -> MovedWatchers {
        if !self.own.by_watcher.is_empty() {
            let index = Arc::new(std::mem::take(&mut self.own));
            let entries = SealedWatchers { index, passed: None, taken: BTreeSet::new() };
            self.sealed.push(SealedRange { range: KeyRange::all(), entries });
        }
        MovedWatchers(moved::cut(&mut self.sealed, range))
    }

    pub fn import(&mut self, moved: MovedWatchers) {
        self.sealed.extend(moved.0);
    }

    /// Whether [`Registry::adopt`] has work.
    pub fn is_adopting(&self) -> bool {
        !self.sealed.is_empty() || self.unused.is_some()
    }

    /// Adopts or frees at most `entries_max` sealed watchers.
    pub fn adopt(&mut self, entries_max: usize) {
        for _ in 0..entries_max {
            if let Some(unused) = &mut self.unused {
                match unused.by_watcher.first_key_value() {
                    Some((&watcher, _)) => unused.remove(watcher),
                    None => self.unused = None,
                }
                continue;
            }
            let Some(part) = self.sealed.last_mut() else { return };
            let after = part.entries.passed.map_or(Unbounded, Excluded);
            if let Some((&watcher, _)) =
                part.entries.index.by_watcher.range((after, Unbounded)).next()
            {
                part.entries.passed = Some(watcher);
                if !part.entries.taken.remove(&watcher) {
                    self.own.copy(part, watcher);
                }
            } else {
                self.unused = self.sealed.pop().and_then(|it| Arc::into_inner(it.entries.index));
            }
        }
    }
}

fn entries(watchers: &Watchers) -> impl Iterator<Item = (WatcherId, bool)> {
    watchers.iter().map(|(watcher, prev_kv)| (*watcher, *prev_kv))
}

impl SealedWatchers {
    fn remaining(&self, watchers: &Watchers) -> impl Iterator<Item = (WatcherId, bool)> {
        entries(watchers).filter(|(id, _)| Some(*id) > self.passed && !self.taken.contains(id))
    }

    /// Marks a watcher as gone, and returns whether it was there.
    fn take(&mut self, watcher: WatcherId) -> bool {
        Some(watcher) > self.passed
            && self.index.by_watcher.contains_key(&watcher)
            && self.taken.insert(watcher)
    }
}

impl Drop for Index {
    fn drop(&mut self) {
        visit_entries(self.by_watcher.len());
    }
}

impl Index {
    fn add(&mut self, watcher: WatcherId, range: KeyRange, prev_kv: bool) {
        if range.is_empty() {
            return;
        }
        visit_entries(1);
        let range = self.join(watcher, range);
        let watchers = match range.as_single() {
            Some(key) => self.singles.entry(key.to_vec()).or_default(),
            None => self.ranges.entry(&range),
        };
        let replaced = watchers.insert(watcher, prev_kv);
        debug_assert!(replaced.is_none(), "a watcher's range is indexed twice");
        self.by_watcher.entry(watcher).or_default().push((range, prev_kv));
    }

    /// Adds the ranges that `watcher` has in a sealed range.
    fn copy(&mut self, part: &SealedRange<SealedWatchers>, watcher: WatcherId) {
        for (range, prev_kv) in &part.entries.index.by_watcher[&watcher] {
            if let Some(range) = range.intersect(&part.range) {
                self.add(watcher, range, *prev_kv);
            }
        }
    }

    fn remove(&mut self, watcher: WatcherId) {
        for (range, _) in self.by_watcher.remove(&watcher).unwrap_or_default() {
            self.unindex(watcher, &range);
        }
    }

    fn matching(&self, key: &[u8], mut found: impl FnMut(&Watchers)) {
        if let Some(watchers) = self.singles.get(key) {
            found(watchers);
        }
        self.ranges.for_each_containing(key, &mut found);
    }

    fn overlapping(&self, range: &KeyRange, mut found: impl FnMut(&Watchers)) {
        for (key, watchers) in self.singles.range(range.start.clone()..) {
            if !range.contains(key) {
                break;
            }
            found(watchers);
        }
        self.ranges.overlapping(range, &mut |_, watchers| found(watchers));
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
            let mut ranges = registered.iter().map(|(other, _)| other);
            let Some(other) = ranges.find(touches).cloned() else { return range };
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
        registered.retain(|(other, _)| other != range);
        if registered.is_empty() {
            self.by_watcher.remove(&watcher);
        }
        self.unindex(watcher, range);
    }

    fn unindex(&mut self, watcher: WatcherId, range: &KeyRange) {
        visit_entries(1);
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
        assert!(
            registry.is_empty()
                && registry.own.singles.is_empty()
                && registry.own.ranges.is_empty()
        );
    }

    #[test]
    fn a_range_that_moves_back_is_merged_again() {
        let (mut here, mut there) = (Registry::default(), Registry::default());
        here.add(id(1), range(b"a", b"z"), true);
        here.add(id(2), KeyRange::single(b"m"), false);
        there.import(here.export(&range(b"g", b"p")));
        assert_eq!(watchers_of(&here, b"m"), []);
        assert_eq!(watchers_of(&here, b"q"), [(id(1), true)]);
        assert_eq!(watchers_of(&there, b"m"), vec![(id(2), false), (id(1), true)].sorted());
        here.import(there.export(&KeyRange::all()));
        assert!(there.is_empty());
        assert_eq!(here.len(), 2);
        assert_eq!(here.own.by_watcher[&id(1)], [(range(b"a", b"z"), true)]);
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
            shards[next(2) as usize].adopt(next(400) as usize);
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
