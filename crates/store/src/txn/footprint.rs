//! A transaction's footprint: all keys and leases that it may touch, whichever branches run.

use std::cell::LazyCell;

use crate::limits::Limits;
use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;

use super::reads::within;
use crate::mvcc::{BYTES_PER_KEY, Store};
use crate::types::{KeyRange, LeaseId, Revision};

/// The key ranges and leases used by all compares and branches. To run the transaction, either one
/// shard must own them all or they must be latched. Empty ranges are omitted, since any shard can
/// read them.
#[derive(Default, Debug, Clone)]
pub struct Footprint {
    /// Ranges whose latest versions are read or written.
    pub ranges: Vec<KeyRange>,
    /// Ranges that are only read at an old revision.
    pub past: Vec<(KeyRange, Revision)>,
    /// Indexes of the `ranges` that are range deletions. `repeated_keys` skips them, because a
    /// deleted key is visited only once, however many deletions overlap.
    deleted: Vec<usize>,
    /// The longest value that a range of keys is compared with.
    operand_bytes: usize,
    /// Leases referenced by puts.
    pub leases: Vec<LeaseId>,
}

/// The key, if the transaction is not nested and concerns nothing but one key, as those of
/// Kubernetes do. Unlike a [`Footprint`], this allocates nothing.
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
    keys.all(|key| key == Some(first)).then_some(first)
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
        footprint
    }

    /// A lower bound on how many keys the transaction reads more than once within `owned`: the sum
    /// of the keys that each range reads there, minus the number of keys in `owned`. Single keys
    /// and deletions are not counted. Keys count several times if ranges are compared with long
    /// values. `owned` must be sorted and disjoint.
    ///
    /// O(log n) per range, but O(n) for a range at an old revision. Stops counting above
    /// [`Limits::txn_repeated_keys`].
    pub fn repeated_keys(&self, store: &Store, owned: &[KeyRange], limits: &Limits) -> usize {
        let past = self.past.iter().map(|(range, at)| (range, Some(*at)));
        let is_read = |(index, _): &(usize, _)| self.deleted.binary_search(index).is_err();
        let ranges = self.ranges.iter().enumerate().filter(is_read);
        let ranges = ranges.map(|(_, range)| (range, None)).chain(past);
        let keys =
            LazyCell::new(|| owned.iter().map(|range| store.keys_read(range, None)).sum::<usize>());
        let (mut read, mut repeated) = (0_usize, 0);
        for (range, at) in ranges.filter(|(range, _)| range.as_single().is_none()) {
            read += within(range, owned).map(|part| store.keys_read(&part, at)).sum::<usize>();
            repeated = read.saturating_sub(*keys) * (1 + self.operand_bytes / BYTES_PER_KEY);
            if repeated > limits.txn_repeated_keys {
                break;
            }
        }
        repeated
    }

    fn read(&mut self, keys: KeyRange) {
        if !keys.is_empty() {
            self.ranges.push(keys);
        }
    }

    fn add(&mut self, txn: &pb::TxnRequest) {
        for compare in &txn.compare {
            self.read(KeyRange::from_request(&compare.key, &compare.range_end));
            if let Some(pb::compare::TargetUnion::Value(value)) = &compare.target_union
                && !compare.range_end.is_empty()
            {
                self.operand_bytes = self.operand_bytes.max(value.len());
            }
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestRange(range)) => {
                    let keys = KeyRange::from_request(&range.key, &range.range_end);
                    match range.revision {
                        ..=0 => self.read(keys),
                        _ if keys.is_empty() => {}
                        at => self.past.push((keys, Revision(at))),
                    }
                }
                Some(Request::RequestPut(put)) => self.read(KeyRange::single(&put.key)),
                Some(Request::RequestDeleteRange(delete)) => {
                    let keys = KeyRange::from_request(&delete.key, &delete.range_end);
                    if !delete.range_end.is_empty() && !keys.is_empty() {
                        self.deleted.push(self.ranges.len());
                    }
                    self.read(keys);
                }
                Some(Request::RequestTxn(nested)) => self.add(nested),
                None => {}
            }
        }
    }
}
