//! Searches the keys of some leases for one in a list of ranges, in metered steps. A client controls
//! the number of leases, of their keys and of the ranges, so a search may take many turns.

use super::AttachedKeys;
use crate::mvcc::Store;
use crate::types::{KeyRange, LeaseId};
use crate::work::Meter;

/// The position of a search in one shard. The default is the start.
#[derive(Clone, Copy, Debug, Default)]
pub struct Search {
    /// The index of the current lease.
    lease: usize,
    /// The index of the first range that may still have a key of that lease.
    range: usize,
}

impl Search {
    /// Returns whether a key of one of `leases` (of any lease if `None`) is in `ranges`, which must
    /// be disjoint and ascending. Returns `None` if the meter's turn is over first; call it again to
    /// continue.
    ///
    /// Each step skips at least one key and one range, so a lease costs the smaller of both counts.
    pub fn proceed(
        &mut self,
        attached: &AttachedKeys,
        store: &Store,
        leases: Option<&[LeaseId]>,
        ranges: &[KeyRange],
        meter: &Meter,
    ) -> Option<bool> {
        let lease_count = leases.map_or(1, <[LeaseId]>::len);
        while self.lease < lease_count && !attached.is_empty() {
            if meter.is_turn_over() {
                return None;
            }
            let lease = leases.map(|leases| leases[self.lease]);
            let left = &ranges[self.range..];
            let Some(range) = left.first() else {
                *self = Search { lease: self.lease + 1, range: 0 };
                continue;
            };
            meter.seek(range);
            let Some(key) = attached.keys_from(store, lease, &range.start).next() else {
                self.range = ranges.len();
                continue;
            };
            let passed = left.partition_point(|range| range.ends_before(key));
            if left.get(passed).is_some_and(|range| range.contains(key)) {
                return Some(true);
            }
            self.range += passed.max(1);
        }
        Some(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &str, end: &str) -> KeyRange {
        KeyRange::from_request(start.as_bytes(), end.as_bytes())
    }

    /// The result, and the number of turns with 100 keys of work.
    fn search(
        attached: &AttachedKeys,
        leases: Option<&[LeaseId]>,
        ranges: &[KeyRange],
    ) -> (bool, usize) {
        let mut search = Search::default();
        let mut turns = 1;
        loop {
            let meter = Meter::for_turn(100, usize::MAX);
            match search.proceed(attached, &Store::default(), leases, ranges, &meter) {
                Some(found) => return (found, turns),
                None => turns += 1,
            }
        }
    }

    #[test]
    fn only_the_keys_of_the_given_leases_are_found() {
        let mut attached = AttachedKeys::default();
        attached.bind(b"b", LeaseId(1));
        attached.bind(b"d", LeaseId(2));
        let finds = |leases: Option<&[i64]>, ranges: &[KeyRange]| {
            let leases: Option<Vec<_>> =
                leases.map(|ids| ids.iter().map(|id| LeaseId(*id)).collect());
            search(&attached, leases.as_deref(), ranges).0
        };
        assert!(finds(None, &[range("a", "c")]) && finds(None, &[range("c", "\0")]));
        assert!(!finds(None, &[range("a", "b"), range("c", "d"), range("e", "\0")]));
        assert!(finds(Some(&[2]), &[range("a", "c"), range("d", "e")]));
        assert!(!finds(Some(&[2, 3]), &[range("a", "c")]));
        assert!(finds(Some(&[3, 2, 1]), &[range("a", "c")]));
        assert!(!finds(Some(&[1]), &[]) && !finds(Some(&[]), &[KeyRange::all()]));
    }

    #[test]
    fn a_search_pauses_and_costs_the_fewer_of_keys_and_ranges() {
        let ranges: Vec<_> =
            (0..1000).map(|n| range(&format!("{n:03}b"), &format!("{n:03}c"))).collect();
        let mut attached = AttachedKeys::default();
        attached.bind(b"500a", LeaseId(1));
        assert_eq!(search(&attached, Some(&[LeaseId(1)]), &ranges), (false, 1));
        for n in 0..1000 {
            attached.bind(format!("{n:03}a").as_bytes(), LeaseId(1));
        }
        assert_eq!(search(&attached, None, &ranges[..3]), (false, 1));
        assert_eq!(search(&attached, None, &ranges), (false, 41));
        attached.bind(b"999b", LeaseId(1));
        assert_eq!(search(&attached, None, &ranges), (true, 40));
    }
}
