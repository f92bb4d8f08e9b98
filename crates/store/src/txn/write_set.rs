//! The keys that a transaction's operations have written so far.
//!
//! A request can have 60,000 operations, and a key can take a megabyte. Comparing or copying such a
//! key for each of the other operations would be too slow. So the endpoints (starts and ends) of
//! all written ranges are sorted once, without copying them. They divide the key space into
//! numbered *cells*, and a set consists of intervals of cell numbers. The cost of a query then
//! depends on the length of its own keys, and not on the keys of other operations.
//!
//! For example, a transaction that deletes the range from `a` to `c` and puts `k` writes cells 1
//! and 3:
//!
//! ```text
//! endpoints       a       c       k      k\0
//! cells       0   │   1   │   2   │   3   │   4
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

/// The start or the end of a written range.
#[derive(Clone, Debug)]
struct Endpoint<K> {
    key: K,
    /// Whether the endpoint is `key` followed by a zero byte. A single key's range ends there, and
    /// the flag avoids copying the key to append that byte.
    has_zero: bool,
}

impl<K: AsRef<[u8]>> Endpoint<K> {
    fn at(key: K) -> Endpoint<K> {
        Endpoint { key, has_zero: false }
    }

    fn after(key: K) -> Endpoint<K> {
        Endpoint { key, has_zero: true }
    }

    fn suffix(&self) -> &'static [u8] {
        if self.has_zero { &[0] } else { &[] }
    }

    fn to_key(&self) -> Vec<u8> {
        [self.key.as_ref(), self.suffix()].concat()
    }

    /// Takes time in proportion to the shorter key.
    fn compare(&self, other: &Endpoint<impl AsRef<[u8]>>) -> Ordering {
        #[cfg(test)]
        COMPARISONS.set(COMPARISONS.get() + 1);
        let a = self.key.as_ref();
        let b = other.key.as_ref();
        let shared = a.len().min(b.len());
        let rest_of_a = a[shared..].iter().chain(self.suffix());
        let rest_of_b = b[shared..].iter().chain(other.suffix());
        a[..shared].cmp(&b[..shared]).then_with(|| rest_of_a.cmp(rest_of_b))
    }
}

/// A set of written keys. It is created empty, from a list of operations, and only the writes of
/// those operations may be added to it. Clones share the endpoints.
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
        for operation in operations {
            add_endpoints(operation, &mut endpoints);
        }
        endpoints.sort_by(|a, b| a.compare(b));
        endpoints.dedup_by(|a, b| a.compare(b).is_eq());
        WriteSet { endpoints: endpoints.into(), cells: Cells::default() }
    }

    /// Adds a write, given by the `key` and `range_end` of its request. It must be one of the
    /// operations from which the set was created.
    pub fn add(&mut self, key: &[u8], range_end: &[u8]) {
        self.cells.add(self.cells_of(key, range_end));
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        !self.cells.is_empty() && self.cells.contains(self.cell(Endpoint::at(key)))
    }

    pub fn overlaps(&self, range: &KeyRange) -> bool {
        self.cells.overlaps(self.cells_touched_by(range))
    }

    /// Returns a predicate that tells whether a key of `range` is in the set, and charges `meter`
    /// for each search. If `at` is given, the predicate is always false, because a read at an old
    /// revision sees none of the transaction's writes.
    pub(super) fn filter<'a>(
        &'a self,
        range: &KeyRange,
        at: Option<Revision>,
        meter: &'a Meter,
    ) -> impl Fn(&[u8]) -> bool + use<'a> {
        let may_contain = at.is_none() && self.overlaps(range);
        let comparisons = self.endpoints.len().max(1).ilog2() as usize;
        move |key| {
            if !may_contain {
                return false;
            }
            meter.bytes(comparisons * (COMPARISON_BYTES + key.len()));
            self.contains(key)
        }
    }

    /// The parts of `range` that are not in the set, in ascending order.
    pub fn outside<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = KeyRange> + 'a {
        let touched = self.cells_touched_by(range);
        let start_of = |cell: usize| self.endpoints[cell - 1].to_key();
        let parts = self.cells.gaps(touched.clone()).map(move |gap| KeyRange {
            start: if gap.start > touched.start {
                start_of(gap.start)
            } else {
                range.start.clone()
            },
            end: if gap.end < touched.end { Some(start_of(gap.end)) } else { range.end.clone() },
        });
        // Drop a part that ends at "\0". It holds no valid key, and as a request's `range_end`,
        // "\0" would mean "unbounded".
        parts.filter(|part| part.end.as_deref() != Some(&[0]))
    }

    /// The cells that a write covers. The write must be one of the operations from which the set
    /// was created.
    pub(super) fn cells_of(&self, key: &[u8], range_end: &[u8]) -> Range<usize> {
        let end = match range_end {
            [] => self.cell(Endpoint::after(key)),
            [0] => self.endpoints.len() + 1,
            end => self.cell(Endpoint::at(end)),
        };
        self.cell(Endpoint::at(key))..end
    }

    /// The cell that contains `point`. Cell `n` starts at `endpoints[n - 1]`, and cell 0 is below
    /// all endpoints.
    fn cell(&self, point: Endpoint<&[u8]>) -> usize {
        self.endpoints.partition_point(|endpoint| endpoint.compare(&point).is_le())
    }

    fn cells_touched_by(&self, range: &KeyRange) -> Range<usize> {
        if range.is_empty() {
            return 0..0;
        }
        let first = self.cell(Endpoint::at(&range.start));
        let last = match &range.end {
            Some(end) => {
                let end = Endpoint::at(end);
                self.endpoints.partition_point(|endpoint| endpoint.compare(&end).is_lt())
            }
            None => self.endpoints.len(),
        };
        first..last + 1
    }
}

fn operations_of(txn: &pb::TxnRequest) -> impl Iterator<Item = &Request> {
    txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref())
}

fn add_endpoints(operation: &Request, all: &mut Vec<Endpoint<Bytes>>) {
    let (key, range_end) = match operation {
        Request::RequestRange(_) => return,
        Request::RequestTxn(txn) => {
            for nested in operations_of(txn) {
                add_endpoints(nested, all);
            }
            return;
        }
        Request::RequestPut(put) => (&put.key, &Bytes::new()),
        Request::RequestDeleteRange(delete) => (&delete.key, &delete.range_end),
    };
    all.push(Endpoint::at(key.clone()));
    if range_end.is_empty() {
        all.push(Endpoint::after(key.clone()));
    } else {
        all.push(Endpoint::at(range_end.clone()));
    }
}

#[cfg(test)]
thread_local! {
    /// The number of key comparisons on this thread.
    pub(super) static COMPARISONS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// A set of cells. A *cell* is the range of keys between two consecutive endpoints.
#[derive(Clone, Debug, Default)]
pub(super) struct Cells {
    /// Disjoint and non-adjacent. Maps start to end.
    intervals: BTreeMap<usize, usize>,
}

impl Cells {
    pub(super) fn is_empty(&self) -> bool {
        self.intervals.is_empty()
    }

    /// Amortized O(log intervals).
    pub(super) fn add(&mut self, mut added: Range<usize>) {
        if added.is_empty() {
            return;
        }
        while let Some((&start, &end)) = self.intervals.range(..=added.end).next_back()
            && end >= added.start
        {
            self.intervals.remove(&start);
            added = start.min(added.start)..end.max(added.end);
        }
        self.intervals.insert(added.start, added.end);
    }

    /// Adds all cells of `other`. Takes time in proportion to the smaller set, as does
    /// [`Cells::intersects`].
    pub(super) fn join(&mut self, mut other: Cells) {
        if other.intervals.len() > self.intervals.len() {
            std::mem::swap(self, &mut other);
        }
        for (start, end) in other.intervals {
            self.add(start..end);
        }
    }

    pub(super) fn intersects(&self, other: &Cells) -> bool {
        let (few, many) = if self.intervals.len() < other.intervals.len() {
            (self, other)
        } else {
            (other, self)
        };
        few.intervals.iter().any(|(start, end)| many.overlaps(*start..*end))
    }

    pub(super) fn overlaps(&self, cells: Range<usize>) -> bool {
        let last = self.intervals.range(..cells.end).next_back();
        !cells.is_empty() && last.is_some_and(|(_, end)| *end > cells.start)
    }

    fn contains(&self, cell: usize) -> bool {
        self.overlaps(cell..cell + 1)
    }

    /// The parts of `within` that are not in the set, in ascending order.
    fn gaps(&self, within: Range<usize>) -> impl Iterator<Item = Range<usize>> {
        let before = self.intervals.range(..within.start).next_back();
        let mut next = before.map_or(0, |(_, end)| *end).max(within.start);
        let inside = self.intervals.range(within.clone()).map(|(start, end)| (*start, *end));
        // Each gap ends where an interval starts. Append an empty interval at the end of `within`,
        // so that the last gap is produced too.
        let intervals = inside.chain([(within.end, within.end)]);
        let gaps = intervals.map(move |(start, end)| {
            let gap = next..start;
            next = end;
            gap
        });
        gaps.filter(|gap| !gap.is_empty())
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
