//! The keys that a transaction's operations have written so far.
//!
//! A request can have 60,000 operations, and one key of a megabyte. So the endpoints of its writes
//! are sorted once, without copying them, and sets are intervals of integers. The cost of a query
//! then depends on its own keys, and not on those of other operations.
//!
//! ```text
//! delete a…c, put k     endpoints       a       c       k      k\0
//!                       cells       0   │   1   │   2   │   3   │   4       written: 1 and 3
//! ```

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;

use crate::types::{KeyRange, Revision};
use crate::work::{COMPARISON_BYTES, Meter};

/// A key, and whether a zero byte follows it.
type Endpoint<K> = (K, bool);

/// A union of some of the writes for which it was created. Clones share the endpoints.
#[derive(Clone, Debug, Default)]
pub struct WriteSet {
    endpoints: Arc<[Endpoint<Bytes>]>,
    cells: Cells,
}

impl WriteSet {
    /// An empty set for the writes in all branches of `txn`. O(size × log operations).
    pub fn for_txn(txn: &pb::TxnRequest) -> WriteSet {
        WriteSet::for_operations(operations_of(txn))
    }

    pub fn for_operations<'a>(operations: impl IntoIterator<Item = &'a Request>) -> WriteSet {
        let mut endpoints = Vec::new();
        operations.into_iter().for_each(|operation| add_endpoints(operation, &mut endpoints));
        endpoints.sort_by(|a, b| compare(a, (&b.0, b.1)));
        endpoints.dedup_by(|a, b| compare(a, (&b.0, b.1)).is_eq());
        WriteSet { endpoints: endpoints.into(), cells: Cells::default() }
    }

    /// Adds one of the writes for which the set was created, with the range of its request.
    pub fn add(&mut self, key: &[u8], range_end: &[u8]) {
        self.cells.add(self.cells_of(key, range_end));
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        !self.cells.is_empty() && self.cells.contains(self.cell((key, false)))
    }

    pub fn overlaps(&self, range: &KeyRange) -> bool {
        self.cells.overlaps(self.cells_touched_by(range))
    }

    /// Returns whether a key of `range` is in the set, and charges the search. A read at an old
    /// revision sees none of the writes.
    pub(super) fn filter<'a>(
        &'a self,
        range: &KeyRange,
        at: Option<Revision>,
        meter: &'a Meter,
    ) -> impl Fn(&[u8]) -> bool + use<'a> {
        let may_contain = at.is_none() && self.overlaps(range);
        let comparisons = self.endpoints.len().max(1).ilog2() as usize;
        move |key| {
            may_contain && {
                meter.bytes(comparisons * (COMPARISON_BYTES + key.len()));
                self.contains(key)
            }
        }
    }

    /// The parts of `range` that are not in the set, in ascending order.
    pub fn outside<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = KeyRange> + 'a {
        let touched = self.cells_touched_by(range);
        let start_of = |cell: usize| {
            let (key, is_followed) = &self.endpoints[cell - 1];
            [key, &[0][..usize::from(*is_followed)]].concat()
        };
        let parts = self.cells.gaps(touched.clone()).map(move |gap| KeyRange {
            start: if gap.start > touched.start {
                start_of(gap.start)
            } else {
                range.start.clone()
            },
            end: if gap.end < touched.end { Some(start_of(gap.end)) } else { range.end.clone() },
        });
        // No key is below "\0", and as the end of a request's range it would mean "unbounded".
        parts.filter(|part| part.end.as_deref() != Some(&[0]))
    }

    /// The cells of one of the writes for which the set was created.
    pub(super) fn cells_of(&self, key: &[u8], range_end: &[u8]) -> Range<usize> {
        let end = match range_end {
            [] => self.cell((key, true)),
            [0] => self.endpoints.len() + 1,
            end => self.cell((end, false)),
        };
        self.cell((key, false))..end
    }

    fn cell(&self, point: Endpoint<&[u8]>) -> usize {
        self.endpoints.partition_point(|it| compare(it, point).is_le())
    }

    fn cells_touched_by(&self, range: &KeyRange) -> Range<usize> {
        let below = |end| self.endpoints.partition_point(|it| compare(it, (end, false)).is_lt());
        let last = range.end.as_deref().map_or(self.endpoints.len(), below);
        if range.is_empty() { 0..0 } else { self.cell((&range.start, false))..last + 1 }
    }
}

fn operations_of(txn: &pb::TxnRequest) -> impl Iterator<Item = &Request> {
    txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref())
}

fn add_endpoints(operation: &Request, all: &mut Vec<Endpoint<Bytes>>) {
    let (key, range_end) = match operation {
        Request::RequestRange(_) => return,
        Request::RequestTxn(txn) => {
            return operations_of(txn).for_each(|it| add_endpoints(it, all));
        }
        Request::RequestPut(put) => (&put.key, &Bytes::new()),
        Request::RequestDeleteRange(delete) => (&delete.key, &delete.range_end),
    };
    let end = if range_end.is_empty() { (key.clone(), true) } else { (range_end.clone(), false) };
    all.extend([(key.clone(), false), end]);
}

/// Reads no more than the shorter key.
fn compare(a: &Endpoint<Bytes>, b: Endpoint<&[u8]>) -> Ordering {
    let shared = a.0.len().min(b.0.len());
    let [rest_of_a, rest_of_b] = [(&a.0[..], a.1), b]
        .map(|(key, is_followed)| key[shared..].iter().chain(is_followed.then_some(&0)));
    a.0[..shared].cmp(&b.0[..shared]).then_with(|| rest_of_a.cmp(rest_of_b))
}

/// A set of cells, as disjoint and non-adjacent intervals. Maps start to end.
#[derive(Clone, Debug, Default)]
pub(super) struct Cells(BTreeMap<usize, usize>);

impl Cells {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Amortized O(log intervals).
    pub(super) fn add(&mut self, mut added: Range<usize>) {
        if added.is_empty() {
            return;
        }
        while let Some((&start, &end)) = self.0.range(..=added.end).next_back()
            && end >= added.start
        {
            self.0.remove(&start);
            added = start.min(added.start)..end.max(added.end);
        }
        self.0.insert(added.start, added.end);
    }

    /// Takes time in proportion to the smaller set, as does [`Cells::intersects`].
    pub(super) fn join(&mut self, mut other: Cells) {
        if other.0.len() > self.0.len() {
            std::mem::swap(self, &mut other);
        }
        other.0.into_iter().for_each(|(start, end)| self.add(start..end));
    }

    pub(super) fn intersects(&self, other: &Cells) -> bool {
        let (few, many) = if self.0.len() < other.0.len() { (self, other) } else { (other, self) };
        few.0.iter().any(|(start, end)| many.overlaps(*start..*end))
    }

    pub(super) fn overlaps(&self, cells: Range<usize>) -> bool {
        let last = self.0.range(..cells.end).next_back();
        !cells.is_empty() && last.is_some_and(|(_, end)| *end > cells.start)
    }

    fn contains(&self, cell: usize) -> bool {
        self.overlaps(cell..cell + 1)
    }

    fn gaps(&self, within: Range<usize>) -> impl Iterator<Item = Range<usize>> {
        let before = self.0.range(..within.start).next_back();
        let mut next = before.map_or(0, |(_, end)| *end).max(within.start);
        let inside = self.0.range(within.clone()).map(|(start, end)| (*start, *end));
        let gaps = inside.chain([(within.end, within.end)]);
        gaps.map(move |(start, end)| std::mem::replace(&mut next, end)..start)
            .filter(|gap| !gap.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use cored_random::Random;

    use super::*;

    #[test]
    fn the_set_is_the_union_of_the_added_writes() {
        const KEYS: [&[u8]; 9] =
            [b"\0", b"\0\0", b"a", b"a\0", b"a\0\0", b"a\x01", b"ab", b"b", b"c"];
        let mut random = Random::new(7);
        for _ in 0..2000 {
            let mut delete = || {
                let key = Bytes::from_static(KEYS[random.index(KEYS.len())]);
                let range_end = KEYS.get(random.index(KEYS.len() + 4)).copied().unwrap_or(b"");
                pb::DeleteRangeRequest { key, range_end: range_end.into(), prev_kv: false }
            };
            let (writes, read) = ([(); 5].map(|()| delete()), delete());
            let keys = |it: &pb::DeleteRangeRequest| KeyRange::from_request(&it.key, &it.range_end);
            let mut set =
                WriteSet::for_operations(&writes.clone().map(Request::RequestDeleteRange));
            writes[..3].iter().for_each(|it| set.add(&it.key, &it.range_end));
            let (added, read) = (writes[..3].iter().map(keys).collect::<Vec<_>>(), keys(&read));
            let outside: Vec<_> = set.outside(&read).collect();
            for key in KEYS {
                let is_written = added.iter().any(|range| range.contains(key));
                assert_eq!(set.contains(key), is_written, "{key:?} in {added:?}");
                let parts = outside.iter().filter(|part| part.contains(key)).count();
                assert_eq!(parts, usize::from(read.contains(key) && !is_written), "{added:?}");
            }
            assert_eq!(set.overlaps(&read), added.iter().any(|range| range.overlaps(&read)));
        }
    }
}
