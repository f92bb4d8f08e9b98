//! The range map: sorted boundaries, each the first key of a range and the lane that owns it.
//!
//! The map is part of the control state, so all members have the same map at a given position
//! (R10). A range may move while a request is on its way to a shard, so each shard rechecks that it
//! owns the request's keys.

use std::collections::BTreeSet;

use bytes::Bytes;
use cored_store::types::{KeyRange, LaneId};

/// Maps every key to the lane that owns it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeMap {
    version: u64,
    /// Each range's first key and lane, ascending. The first range starts at the empty key, and
    /// adjacent ranges have different lanes.
    starts: Vec<(Bytes, LaneId)>,
}

impl Default for RangeMap {
    fn default() -> RangeMap {
        RangeMap { version: 0, starts: vec![(Bytes::new(), LaneId(0))] }
    }
}

impl RangeMap {
    /// Builds the map from a control record. Panics unless `starts` ascends from the empty key.
    pub fn new(version: u64, starts: Vec<(Bytes, LaneId)>) -> RangeMap {
        assert!(starts.first().is_some_and(|(start, _)| start.is_empty()), "no owner for all keys");
        assert!(starts.is_sorted_by(|a, b| a.0 < b.0), "boundaries must ascend");
        RangeMap { version, starts }
    }

    /// Increases by one with each change.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The first key of each range and its owner, ascending.
    pub fn starts(&self) -> &[(Bytes, LaneId)] {
        &self.starts
    }

    /// The lanes that own a range.
    pub fn lanes(&self) -> BTreeSet<LaneId> {
        self.starts.iter().map(|(_, lane)| *lane).collect()
    }

    /// The lane that owns `key`. O(log ranges).
    pub fn lane_of(&self, key: &[u8]) -> LaneId {
        self.owner(self.slot_of(key))
    }

    /// The lane that owns the range with this index.
    pub(super) fn owner(&self, index: usize) -> LaneId {
        let (_, lane) = self.starts[index];
        lane
    }

    /// The index of the slot (one of the map's own ranges) that contains `key`.
    fn slot_of(&self, key: &[u8]) -> usize {
        self.starts[1..].partition_point(|(start, _)| start.as_ref() <= key)
    }

    /// The keys of the slot with index `at`.
    pub(super) fn slot(&self, at: usize) -> KeyRange {
        KeyRange {
            start: self.starts[at].0.to_vec(),
            end: self.starts.get(at + 1).map(|(next, _)| next.to_vec()),
        }
    }

    /// The keys of the slot that contains `key`.
    pub fn slot_containing(&self, key: &[u8]) -> KeyRange {
        self.slot(self.slot_of(key))
    }

    /// Splits `range` at the map's boundaries. Returns the subranges in key order, each with its
    /// owner.
    pub fn split(&self, range: &KeyRange) -> Vec<(KeyRange, LaneId)> {
        if range.is_empty() {
            return Vec::new();
        }
        (self.slot_of(&range.start)..self.starts.len())
            .map_while(|at| Some((self.slot(at).intersect(range)?, self.owner(at))))
            .collect()
    }

    /// The first [subrange](RangeMap::split) of `range`, or `range` itself if it is empty. O(log
    /// ranges).
    pub fn first_subrange(&self, range: &KeyRange) -> KeyRange {
        let slot = self.slot_containing(&range.start);
        slot.intersect(range).unwrap_or_else(|| range.clone())
    }

    /// The lane that owns all of `range`, if there is one. The owner of an empty range is the lane
    /// that owns `range.start`.
    pub fn sole_owner(&self, range: &KeyRange) -> Option<LaneId> {
        let slot = self.slot_of(&range.start);
        let whole = range.is_empty() || self.slot(slot).covers(range);
        if whole { Some(self.owner(slot)) } else { None }
    }

    /// The current owner of `range`, if moving the range to lane `to` is valid. Returns `None` if
    /// the range is empty, has several owners, or already belongs to `to`.
    pub fn source(&self, range: &KeyRange, to: LaneId) -> Option<LaneId> {
        let from = self.sole_owner(range)?;
        if from == to || range.is_empty() { None } else { Some(from) }
    }

    pub fn owns(&self, lane: LaneId, range: &KeyRange) -> bool {
        self.sole_owner(range) == Some(lane)
    }

    /// The ranges that `lane` owns, in key order.
    pub fn of_lane(&self, lane: LaneId) -> impl Iterator<Item = KeyRange> + '_ {
        let owned = move |at: &usize| self.owner(*at) == lane;
        (0..self.starts.len()).filter(owned).map(|at| self.slot(at))
    }

    /// The next version of the map, in which `to` owns `range`.
    pub fn moved(&self, range: &KeyRange, to: LaneId) -> RangeMap {
        let mut starts: Vec<(Bytes, LaneId)> = Vec::with_capacity(self.starts.len() + 2);
        let mut push = |start: Bytes, lane: LaneId| {
            if starts.last().is_none_or(|&(_, before)| before != lane) {
                starts.push((start, lane));
            }
        };
        for at in 0..self.starts.len() {
            let slot = self.slot(at);
            let lane = self.owner(at);
            let Some(inside) = slot.intersect(range) else {
                push(slot.start.into(), lane);
                continue;
            };
            if slot.start < inside.start {
                push(slot.start.into(), lane);
            }
            push(inside.start.into(), to);
            if let Some(rest) = inside.end
                && slot.end.as_ref() != Some(&rest)
            {
                push(rest.into(), lane);
            }
        }
        RangeMap { version: self.version + 1, starts }
    }
}

#[cfg(test)]
mod tests {
    use cored_random::Random;

    use super::*;

    fn range(start: &str, end: &str) -> KeyRange {
        let end = (!end.is_empty()).then(|| end.as_bytes().to_vec());
        KeyRange { start: start.as_bytes().to_vec(), end }
    }

    #[test]
    fn a_fresh_map_is_one_range_of_lane_0() {
        let map = RangeMap::default();
        assert_eq!(map.sole_owner(&KeyRange::all()), Some(LaneId(0)));
        assert_eq!(map.split(&range("b", "a")), vec![]);
    }

    #[test]
    fn moves_split_and_join_ranges() {
        let map = RangeMap::default().moved(&range("g", "m"), LaneId(1));
        assert_eq!(map.lane_of(b"f"), LaneId(0));
        assert_eq!(map.lane_of(b"g"), LaneId(1));
        assert_eq!(map.lane_of(b"m"), LaneId(0));
        let parts = map.split(&range("a", "h"));
        assert_eq!(parts, vec![(range("a", "g"), LaneId(0)), (range("g", "h"), LaneId(1))]);
        assert_eq!(map.sole_owner(&range("a", "h")), None);

        let joined = map.moved(&range("m", ""), LaneId(1));
        assert_eq!(joined.starts().len(), 2, "{joined:?}");
        let back = joined.moved(&KeyRange::all(), LaneId(0));
        assert_eq!((back.starts().len(), back.version()), (1, 3));
    }

    #[test]
    fn every_key_keeps_exactly_one_owner_through_any_moves() {
        let mut random = Random::new(7);
        let mut next = |below| random.below(below);
        let mut map = RangeMap::default();
        let mut model = [LaneId(0); 26];
        for _ in 0..2_000 {
            let (a, b, lane) = (next(26), next(27), LaneId(next(4) as u16));
            let key = |at: u64| vec![b'a' + at as u8];
            let end = (b < 26).then(|| key(b));
            map = map.moved(&KeyRange { start: key(a), end }, lane);
            model.iter_mut().enumerate().for_each(|(at, owner)| {
                if (a..b).contains(&(at as u64)) {
                    *owner = lane;
                }
            });
            for (at, owner) in model.iter().enumerate() {
                assert_eq!(map.lane_of(&key(at as u64)), *owner);
            }
            let parts = map.split(&KeyRange::all());
            assert!(parts.windows(2).all(|two| two[0].0.end.as_ref() == Some(&two[1].0.start)));
        }
    }
}
