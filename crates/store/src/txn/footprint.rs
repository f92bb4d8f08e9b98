//! A transaction's footprint: all keys and leases that it may touch, whichever branches run.

use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;

use super::range_request::{keys_of, revision_of};
use crate::types::{KeyRange, LeaseId, Revision};

/// The key ranges and leases used by all compares and branches. If the ranges span several shards,
/// the transaction must latch both the ranges and the leases.
#[derive(Default, Debug, Clone)]
pub struct Footprint {
    /// Sorted and disjoint, so that no key is latched twice. No range is empty.
    pub ranges: Vec<KeyRange>,
    /// The old revisions at which some of the ranges are read.
    pub revisions: Vec<Revision>,
    /// Leases referenced by puts.
    pub leases: Vec<LeaseId>,
}

/// Returns the key if all compares and operations use the same single key, and there is no nested
/// transaction. Kubernetes' transactions have this form. Unlike [`Footprint::of`], this allocates
/// nothing.
pub fn sole_key(txn: &pb::TxnRequest) -> Option<&[u8]> {
    let compared = txn.compare.iter().map(|compare| single(&compare.key, &compare.range_end));
    let used = txn.success.iter().chain(&txn.failure).map(|op| match op.request.as_ref()? {
        Request::RequestRange(range) => single(&range.key, &range.range_end),
        Request::RequestPut(put) => Some(&put.key[..]),
        Request::RequestDeleteRange(delete) => single(&delete.key, &delete.range_end),
        Request::RequestTxn(_) => None,
    });
    let mut keys = compared.chain(used);
    let first = keys.next()??;
    if keys.all(|key| key == Some(first)) { Some(first) } else { None }
}

/// The leases of the puts in all branches.
pub fn leases_of(txn: &pb::TxnRequest) -> Vec<LeaseId> {
    let mut leases = Vec::new();
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestPut(put)) if put.lease != 0 => leases.push(LeaseId(put.lease)),
            Some(Request::RequestTxn(nested)) => leases.append(&mut leases_of(nested)),
            _ => {}
        }
    }
    leases
}

fn single<'a>(key: &'a [u8], range_end: &[u8]) -> Option<&'a [u8]> {
    range_end.is_empty().then_some(key)
}

impl Footprint {
    pub fn of(txn: &pb::TxnRequest) -> Footprint {
        let mut footprint = Footprint { leases: leases_of(txn), ..Footprint::default() };
        footprint.add(txn);
        footprint.ranges.retain(|range| !range.is_empty());
        footprint.ranges.sort_by(|a, b| a.start.cmp(&b.start));
        // Merge the ranges in place. If `next` overlaps or touches the preceding range `last`,
        // extend `last` to cover it, and return true to remove `next`.
        footprint.ranges.dedup_by(|next, last| {
            let Some(end) = &last.end else { return true };
            let touches = next.start <= *end;
            if touches && next.end.as_ref().is_none_or(|next| next > end) {
                last.end = next.end.take();
            }
            touches
        });
        footprint
    }

    fn add(&mut self, txn: &pb::TxnRequest) {
        let compared = txn
            .compare
            .iter()
            .map(|compare| KeyRange::from_request(&compare.key, &compare.range_end));
        self.ranges.extend(compared);
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestRange(range)) => {
                    self.ranges.push(keys_of(range));
                    if let Some(revision) = revision_of(range) {
                        self.revisions.push(revision);
                    }
                }
                Some(Request::RequestPut(put)) => self.ranges.push(KeyRange::single(&put.key)),
                Some(Request::RequestDeleteRange(delete)) => {
                    self.ranges.push(KeyRange::from_request(&delete.key, &delete.range_end));
                }
                Some(Request::RequestTxn(nested)) => self.add(nested),
                None => {}
            }
        }
    }
}

/// The intersections of `range` with the ranges in `owned`, which must be sorted and disjoint.
/// Takes O(log n) for n owned ranges, plus O(1) per intersection.
pub(super) fn within<'a>(
    range: &'a KeyRange,
    owned: &'a [KeyRange],
) -> impl Iterator<Item = KeyRange> + 'a {
    let is_before = |other: &KeyRange| other.end.as_ref().is_some_and(|end| *end <= range.start);
    let first = owned.partition_point(is_before);
    owned[first..].iter().map_while(|other| other.intersect(range))
}
