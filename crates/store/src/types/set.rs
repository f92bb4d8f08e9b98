//! A set of keys, built from ranges: a user's permissions.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::KeyRange;

/// Stored as disjoint, non-adjacent ranges. Maps start to end (`None` if unbounded).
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

    /// The complement of the set, in ascending order.
    pub fn gaps(&self) -> Vec<KeyRange> {
        let starts = std::iter::once(Some(Vec::new())).chain(self.0.values().cloned());
        let ends = self.0.keys().cloned().map(Some).chain([None]);
        let gaps =
            starts.zip(ends).filter_map(|(start, end)| Some(KeyRange { start: start?, end }));
        gaps.filter(|gap| !gap.is_empty()).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the set contains all of a request's range (see [`KeyRange::from_request`]). For an
    /// inverted range, it must contain `key`. O(log ranges).
    pub fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
        let up_to_key = (Bound::Unbounded, Bound::Included(key));
        match self.0.range::<[u8], _>(up_to_key).next_back() {
            Some((_, Some(end))) => key < &end[..] && range_end != [0] && range_end <= &end[..],
            Some((_, None)) => true,
            None => false,
        }
    }
}

/// Whether a range with this `end` extends at least to `key`.
fn reaches(end: Option<&[u8]>, key: &[u8]) -> bool {
    end.is_none_or(|end| end >= key)
}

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
            for _ in 0..next(12) {
                let start = next(40) as u8;
                let end = (next(12) > 0).then(|| vec![(u64::from(start) + next(8)) as u8]);
                let range = KeyRange { start: vec![start], end };
                all.add(range.clone());
                ranges.push(range);
            }
            for key in 0..50 {
                let held = ranges.iter().any(|range| range.contains(&[key]));
                assert_eq!(all.covers(&[key], &[]), held, "{key} in {ranges:?}");
            }
            let ends = all.0.values().map(|end| end.as_deref());
            assert!(ends.zip(all.0.keys().skip(1)).all(|(end, next)| !reaches(end, next)));
        }
    }
}
