//! Detects transactions that could write a key twice, which etcd rejects.

use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;

use super::write_set::{Cells, WriteSet};

/// Whether two operations on one branch could write the same key: two puts, or a put inside a
/// deleted range. As in etcd, there are two exceptions. A deletion whose `range_end` is "\0" (all
/// keys from its `key` on) is ignored. The two branches of a nested transaction may write the same
/// key.
pub fn has_duplicates(txn: &pb::TxnRequest) -> bool {
    let write_set = std::cell::LazyCell::new(|| WriteSet::for_txn(txn));
    for branch in [&txn.success, &txn.failure] {
        let may_write_twice = match &branch[..] {
            [] => false,
            [only] => matches!(only.request, Some(Request::RequestTxn(_))),
            _ => true,
        };
        if may_write_twice && writes_of(branch, &write_set).is_none() {
            return true;
        }
    }
    false
}

/// The keys that a branch writes.
#[derive(Default)]
struct BranchWrites {
    puts: Cells,
    deletes: Cells,
}

/// Returns the keys that `ops` write, or `None` if there is a duplicate. Like etcd, this processes
/// all deletions first, then the nested transactions, and then the puts. etcd overlooks some
/// duplicates because of this order, and cored must accept the same requests.
fn writes_of(ops: &[pb::RequestOp], keys: &WriteSet) -> Option<BranchWrites> {
    let mut all = BranchWrites::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request
            && delete.range_end[..] != [0]
        {
            all.deletes.add(keys.cells_of(&delete.key, &delete.range_end));
        }
    }
    for op in ops {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            let mut success = writes_of(&nested.success, keys)?;
            let failure = writes_of(&nested.failure, keys)?;
            // Both branches may write the same key, since only one runs.
            success.puts.join(failure.puts);
            if success.puts.intersects(&all.puts) || success.puts.intersects(&all.deletes) {
                return None;
            }
            all.puts.join(success.puts);
            all.deletes.join(success.deletes);
            all.deletes.join(failure.deletes);
        }
    }
    for op in ops {
        if let Some(Request::RequestPut(put)) = &op.request {
            let key = keys.cells_of(&put.key, b"");
            if all.deletes.overlaps(key.clone()) || all.puts.overlaps(key.clone()) {
                return None;
            }
            all.puts.add(key);
        }
    }
    Some(all)
}
