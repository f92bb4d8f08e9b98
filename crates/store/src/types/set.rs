//! A set of keys, built from ranges.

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

    pub fn join(&mut self, mut other: KeySet) {
        if other.0.len() > self.0.len() {
            std::mem::swap(self, &mut other);
        }
        other.0.into_iter().for_each(|(start, end)| self.add(KeyRange { start, end }));
    }

    /// The disjoint, non-adjacent ranges, in ascending order.
    pub fn ranges(&self) -> impl Iterator<Item = KeyRange> {
        self.0.iter().map(|(start, end)| KeyRange { start: start.clone(), end: end.clone() })
    }

    /// The parts of `range` that are not in the set, in ascending order. O(log ranges + parts).
    pub fn outside(&self, range: &KeyRange) -> Vec<KeyRange> {
        let before = self.0.range(..=range.start.clone()).next_back();
        let first = before.map_or(&range.start, |(start, _)| start);
        let (mut parts, mut rest) = (Vec::new(), range.clone());
        for (start, end) in self.0.range(first.clone()..) {
            if !reaches(rest.end.as_deref(), start) {
                break;
            }
            parts.push(KeyRange { start: rest.start.clone(), end: Some(start.clone()) });
            match end {
                Some(end) => rest.start = rest.start.max(end.clone()),
                None => rest.end = Some(rest.start.clone()),
            }
        }
        parts.push(rest);
        parts.retain(|part| !part.is_empty());
        parts
    }

    /// The complement of the set, in ascending order.
    pub fn gaps(&self) -> Vec<KeyRange> {
        self.outside(&KeyRange::all())
    }

    /// Whether any key of `range` is in the set. O(log ranges).
    pub fn overlaps(&self, range: &KeyRange) -> bool {
        let next = self.0.range(range.start.clone()..).next();
        !range.is_empty()
            && (self.contains(&range.start) || next.is_some_and(|(start, _)| range.contains(start)))
    }

    /// O(log ranges).
    pub fn contains(&self, key: &[u8]) -> bool {
        self.covers(key, &[])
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
            let mut sets = [KeySet::default(), KeySet::default()];
            for _ in 0..next(12) {
                let start = next(40) as u8;
                let end = (next(12) > 0).then(|| vec![(u64::from(start) + next(8)) as u8]);
                let range = KeyRange { start: vec![start], end };
                sets[next(2) as usize].add(range.clone());
                ranges.push(range);
            }
            let [mut all, other] = sets;
            all.join(other);
            for key in 0..50 {
                let held = ranges.iter().any(|range| range.contains(&[key]));
                assert_eq!(all.contains(&[key]), held, "{key} in {ranges:?}");
            }
            let ends = all.0.values().map(|end| end.as_deref());
            assert!(ends.zip(all.0.keys().skip(1)).all(|(end, next)| !reaches(end, next)));
        }
    }
}
