//! A set of keys, built from ranges: for example, the keys that a user may read or write.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::KeyRange;

/// A set of keys, stored as disjoint, non-adjacent ranges. The map goes from each range's start to
/// its end (`None` if unbounded).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySet(BTreeMap<Vec<u8>, Option<Vec<u8>>>);

impl KeySet {
    /// Adds a range, merging it with overlapping and adjacent ones. Amortized O(log ranges).
    pub fn add(&mut self, range: KeyRange) {
        if range.is_empty() {
            return;
        }
        let KeyRange { mut start, mut end } = range;
        if let Some((before, its_end)) = self.0.range(..=start.clone()).next_back()
            && reaches(its_end.as_deref(), &start)
        {
            start.clone_from(before);
        }
        while let Some((next, _)) = self.0.range(start.clone()..).next()
            && reaches(end.as_deref(), next)
        {
            let next = next.clone();
            end = later(end, self.0.remove(&next).expect("the range was just found"));
        }
        self.0.insert(start, end);
    }

    /// The disjoint, non-adjacent ranges, in ascending order.
    pub fn ranges(&self) -> impl Iterator<Item = KeyRange> {
        self.0.iter().map(|(start, end)| KeyRange { start: start.clone(), end: end.clone() })
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the set contains all of a request's range (see [`KeyRange::from_request`]). An
    /// inverted range is empty, but counts as covered only if the set contains `key`. O(log
    /// ranges).
    pub fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
        match self.last_from(key) {
            Some((_, Some(end))) => key < &end[..] && range_end != [0] && range_end <= &end[..],
            Some((_, None)) => true,
            None => false,
        }
    }

    /// Adds each range of `other` that contains or touches the start or the end of a range in this
    /// set. The number of ranges in this set does not grow.
    ///
    /// Afterwards, any range that the union of the two sets covers is covered by one of them alone.
    /// A caller can therefore check each set separately, without building the union.
    pub fn extend_with_touching(&mut self, other: &KeySet) {
        let mut touching = Vec::new();
        for (start, end) in &self.0 {
            for key in std::iter::once(start).chain(end) {
                if let Some((other_start, other_end)) = other.last_from(key)
                    && reaches(other_end.as_deref(), key)
                {
                    touching.push((other_start, other_end));
                }
            }
        }
        touching.dedup();
        for (start, end) in touching {
            self.add(KeyRange { start: start.clone(), end: end.clone() });
        }
    }

    /// The last range that starts at or before `key`.
    fn last_from(&self, key: &[u8]) -> Option<(&Vec<u8>, &Option<Vec<u8>>)> {
        self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
    }
}

/// The complement of the union of `sets`, in ascending order.
pub fn gaps<'a>(sets: impl Iterator<Item = &'a KeySet>) -> Vec<KeyRange> {
    let mut ranges: Vec<_> = sets.flat_map(|set| &set.0).collect();
    // This is cheap: each set is sorted already, and the stable sort only merges such runs.
    ranges.sort_by_key(|(start, _)| *start);
    let mut gaps = Vec::new();
    let mut covered_to: &[u8] = &[];
    for (start, end) in ranges {
        if covered_to < &start[..] {
            gaps.push(KeyRange { start: covered_to.to_vec(), end: Some(start.clone()) });
        }
        let Some(end) = end else { return gaps };
        covered_to = covered_to.max(end);
    }
    gaps.push(KeyRange { start: covered_to.to_vec(), end: None });
    gaps
}

/// Whether a range with this `end` extends at least to `key`.
fn reaches(end: Option<&[u8]>, key: &[u8]) -> bool {
    end.is_none_or(|end| end >= key)
}

/// The greater of two range ends, where `None` is unbounded.
fn later(a: Option<Vec<u8>>, b: Option<Vec<u8>>) -> Option<Vec<u8>> {
    Some(a?.max(b?))
}

#[cfg(test)]
mod tests {
    use cored_random::Random;

    use super::*;

    #[test]
    fn the_set_is_the_union_of_its_ranges() {
        let mut random = Random::new(7);
        let mut next = |below| random.below(below);
        for _ in 0..500 {
            let mut ranges = Vec::new();
            let mut all = KeySet::default();
            let mut parts: [KeySet; 2] = Default::default();
            for _ in 0..next(12) {
                let start = next(40) as u8;
                let end = (next(12) > 0).then(|| vec![(u64::from(start) + next(8)) as u8]);
                let range = KeyRange { start: vec![start], end };
                all.add(range.clone());
                parts[next(2) as usize].add(range.clone());
                ranges.push(range);
            }
            let [own, other] = &mut parts;
            let count = own.0.len();
            own.extend_with_touching(other);
            assert!(own.0.len() <= count);
            for key in 0..50 {
                let held = ranges.iter().any(|range| range.contains(&[key]));
                assert_eq!(all.covers(&[key], &[]), held, "{key} in {ranges:?}");
                assert_eq!(gaps(parts.iter()).iter().any(|gap| gap.contains(&[key])), !held);
                let end = key + 1 + next(8) as u8;
                let is_held = |key| ranges.iter().any(|range| range.contains(&[key]));
                let is_covered = parts.iter().any(|part| part.covers(&[key], &[end]));
                assert_eq!(is_covered, (key..end).all(is_held));
            }
            let ends = all.0.values().map(|end| end.as_deref());
            assert!(ends.zip(all.0.keys().skip(1)).all(|(end, next)| !reaches(end, next)));
        }
    }
}
