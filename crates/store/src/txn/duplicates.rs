//! Detects transactions that could write a key twice, which etcd rejects.

use std::collections::BTreeSet;

use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;

use crate::types::KeyRange;
use crate::types::set::KeySet;

/// Whether two operations on one branch could write the same key: two puts, or a put inside a
/// deleted range. As in etcd, a range whose `range_end` is "\0" counts as empty here, and both
/// branches of a nested transaction may write the same key.
pub fn has_duplicates(txn: &pb::TxnRequest) -> bool {
    [&txn.success, &txn.failure].into_iter().any(|ops| match &ops[..] {
        [only] if !matches!(only.request, Some(Request::RequestTxn(_))) => false,
        ops => writes_of(ops).is_none(),
    })
}

/// The keys that a branch writes. They are kept in sets because a request with nested transactions
/// can have hundreds of thousands of operations, too many to compare pairwise.
#[derive(Default)]
struct BranchWrites<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: KeySet,
}

impl<'a> BranchWrites<'a> {
    /// Adds puts of distinct keys. Returns false if any of them was already written.
    fn put(&mut self, mut keys: BTreeSet<&'a [u8]>) -> bool {
        if keys.iter().any(|key| self.deletes.contains(key)) {
            return false;
        }
        if keys.len() > self.puts.len() {
            std::mem::swap(&mut keys, &mut self.puts);
        }
        keys.into_iter().all(|key| self.puts.insert(key))
    }
}

fn writes_of(ops: &[pb::RequestOp]) -> Option<BranchWrites<'_>> {
    let mut all = BranchWrites::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request {
            all.deletes.add(match &delete.range_end[..] {
                [] => KeyRange::single(&delete.key),
                end => KeyRange { start: delete.key.to_vec(), end: Some(end.to_vec()) },
            });
        }
    }
    for op in ops {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            let (mut then, mut other) = (writes_of(&nested.success)?, writes_of(&nested.failure)?);
            // Both branches may write the same key, since only one runs.
            then.puts.append(&mut other.puts);
            if !all.put(then.puts) {
                return None;
            }
            all.deletes.join(then.deletes);
            all.deletes.join(other.deletes);
        }
    }
    for op in ops {
        if let Some(Request::RequestPut(put)) = &op.request
            && (all.deletes.contains(&put.key) || !all.puts.insert(&put.key))
        {
            return None;
        }
    }
    Some(all)
}
