//! What a write would add to the store. Only the keys' shards can know: a put may replace a larger
//! value, or keep one that the request does not contain.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;

use super::reads::within;
use super::{TxnError, WriteSet};
use crate::limits::Limits;
use crate::mvcc::Store;
use crate::tenants::{Kind, PREFIX_KINDS, Tenant};
use crate::types::{KeyRange, Revision};

/// The net effect of a write.
#[derive(Clone, Debug, Default)]
pub struct Growth {
    /// The bytes of the existing values that `ignore_value` puts store again.
    pub kept_bytes: i64,
    /// For each limited prefix, the change in the order of [`PREFIX_KINDS`].
    prefixes: BTreeMap<Bytes, (Tenant, [i64; 2])>,
}

impl Growth {
    pub fn of_put(store: &Store, put: &pb::PutRequest) -> Growth {
        let mut growth = Growth::default();
        growth.put(store, put, false);
        growth
    }

    /// Adds the effect of a transaction's `operations` on `owned`, the sorted and disjoint ranges
    /// that `store` has of them. At most one chunk of deleted keys is set against the puts.
    pub fn add(
        &mut self,
        store: &Store,
        operations: &[&Request],
        owned: &[KeyRange],
        limits: &Limits,
    ) {
        let has_put = operations.iter().any(|it| matches!(it, Request::RequestPut(_)));
        let mut written = LazyCell::new(|| WriteSet::for_operations(operations.iter().copied()));
        let mut keys_left = limits.chunk_writes;
        for operation in operations {
            match operation {
                Request::RequestPut(put) if put.ignore_value || store.has_limited_prefixes() => {
                    let key = KeyRange::single(&put.key);
                    if within(&key, owned).next().is_some() {
                        self.put(store, put, written.contains(&put.key));
                        written.add(&put.key, b"");
                    }
                }
                Request::RequestDeleteRange(delete) if has_put && store.has_limited_prefixes() => {
                    let keys = KeyRange::from_request(&delete.key, &delete.range_end);
                    for unwritten in written.outside(&keys) {
                        for part in within(&unwritten, owned) {
                            store.scan_within(&part, Revision::MAX, &mut keys_left, &mut |row| {
                                self.change(store, row.key, [-size(row.key, row.value.len()), -1]);
                                true
                            });
                        }
                    }
                    written.add(&delete.key, &delete.range_end);
                }
                _ => {}
            }
        }
    }

    /// Fails if the write would grow a prefix beyond a limit, or keep values for which there is no
    /// space. The API checks the quota for the bytes that a request contains.
    pub fn check(&self, has_space: impl FnOnce(i64) -> bool) -> Result<(), TxnError> {
        if self.kept_bytes > 0 && !has_space(self.kept_bytes) {
            return Err(TxnError::OverQuota);
        }
        for (prefix, (tenant, changes)) in &self.prefixes {
            for (kind, change) in PREFIX_KINDS.into_iter().zip(*changes) {
                let is_beyond = |max| tenant.meters[kind].used() + change > max;
                if change > 0 && tenant.max(kind).is_some_and(is_beyond) {
                    let (crc, of_keys) = (crc32c::crc32c(prefix), kind == Kind::Keys);
                    return Err(TxnError::PrefixFull { crc, of_keys });
                }
            }
        }
        Ok(())
    }

    fn put(&mut self, store: &Store, put: &pb::PutRequest, is_deleted: bool) {
        if !put.ignore_value && store.limited_prefixes(&put.key).next().is_none() {
            return;
        }
        match store.latest(&put.key).filter(|_| !is_deleted) {
            Some(old) if put.ignore_value => self.kept_bytes += old.value.len() as i64,
            Some(old) => {
                self.change(store, &put.key, [put.value.len() as i64 - old.value.len() as i64, 0])
            }
            None => self.change(store, &put.key, [size(&put.key, put.value.len()), 1]),
        }
    }

    fn change(&mut self, store: &Store, key: &[u8], [bytes, keys]: [i64; 2]) {
        for (prefix, tenant) in store.limited_prefixes(key) {
            let entry = self.prefixes.entry(prefix.clone());
            let (_, sum) = entry.or_insert_with(|| (tenant.clone(), [0; 2]));
            *sum = [sum[0] + bytes, sum[1] + keys];
        }
    }
}

fn size(key: &[u8], value_bytes: usize) -> i64 {
    (key.len() + value_bytes) as i64
}
