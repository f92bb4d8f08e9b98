//! Computes how much a write would add to the store, and checks that against the quota and the
//! limits of prefixes. Only the shards that own the keys can compute it: a put may replace a larger
//! value, or keep an existing value (`ignore_value`) that the request does not contain.
//!
//! A *limited prefix* is a key prefix on which an operator has set a limit (see `tenants`).

use std::cell::LazyCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;

use super::footprint::within;
use super::{TxnError, WriteSet};
use crate::limits::Limits;
use crate::mvcc::Store;
use crate::tenants::{Kind, Tenant};
use crate::types::{KeyRange, Revision};

/// The net effect of a write.
#[derive(Clone, Debug, Default)]
pub struct Growth {
    /// The total size of the existing values that are stored again by puts with `ignore_value`.
    pub kept_bytes: i64,
    /// The limited prefixes that the write touches.
    prefixes: BTreeMap<Bytes, PrefixGrowth>,
}

/// The change in a prefix's usage, which is negative if the prefix shrinks.
#[derive(Clone, Debug)]
struct PrefixGrowth {
    tenant: Tenant,
    bytes: i64,
    keys: i64,
}

impl Growth {
    pub fn of_put(store: &Store, put: &pb::PutRequest) -> Growth {
        let mut growth = Growth::default();
        growth.put(store, put, false);
        growth
    }

    /// Adds the effect of a transaction's `operations` on one shard. `owned` are the transaction's
    /// key ranges that `store` holds, sorted and disjoint.
    ///
    /// The keys that the transaction deletes are subtracted from its growth. To bound the work, at
    /// most [`Limits::chunk_writes`] of them are examined, so the growth may be overestimated.
    /// A key that the transaction puts and then deletes is not subtracted either.
    pub fn add(
        &mut self,
        store: &Store,
        operations: &[&Request],
        owned: &[KeyRange],
        limits: &Limits,
    ) {
        let has_put = operations.iter().any(|op| matches!(op, Request::RequestPut(_)));
        let mut written = LazyCell::new(|| WriteSet::for_operations(operations.iter().copied()));
        let mut keys_left = limits.chunk_writes;
        for operation in operations {
            match operation {
                Request::RequestPut(put) if put.ignore_value || store.has_limited_prefixes() => {
                    let key = KeyRange::single(&put.key);
                    if within(&key, owned).next().is_some() {
                        // `written` holds the earlier puts and deletions. No key is put twice
                        // (`has_duplicates`), so if it contains this key, the key was deleted.
                        self.put(store, put, written.contains(&put.key));
                        written.add(&put.key, b"");
                    }
                }
                // Without a put no prefix grows, so the deletions need not be measured.
                Request::RequestDeleteRange(delete) if has_put && store.has_limited_prefixes() => {
                    let keys = KeyRange::from_request(&delete.key, &delete.range_end);
                    for unwritten in written.outside(&keys) {
                        for range in within(&unwritten, owned) {
                            store.scan_within(&range, Revision::MAX, &mut keys_left, &mut |row| {
                                self.change(store, row.key, -size(row.key, row.value.len()), -1);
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

    /// Whether the write would grow a prefix whose usage is still being counted. It must then wait,
    /// because [`Growth::check`] could admit it beyond the limit.
    pub fn awaits_count(&self) -> bool {
        for PrefixGrowth { tenant, bytes, keys } in self.prefixes.values() {
            for (kind, change) in [(Kind::Bytes, *bytes), (Kind::Keys, *keys)] {
                if change > 0 && tenant.max(kind).is_some() && !tenant.meters[kind].is_known() {
                    return true;
                }
            }
        }
        false
    }

    /// Fails if the write would grow a prefix beyond a limit, or if `has_space` reports that the
    /// values kept by `ignore_value` exceed the quota. The bytes in the request itself are not
    /// checked against the quota here, because the API does that.
    pub fn check(&self, has_space: impl FnOnce(i64) -> bool) -> Result<(), TxnError> {
        if self.kept_bytes > 0 && !has_space(self.kept_bytes) {
            return Err(TxnError::OverQuota);
        }
        for (prefix, PrefixGrowth { tenant, bytes, keys }) in &self.prefixes {
            for (kind, change) in [(Kind::Bytes, *bytes), (Kind::Keys, *keys)] {
                if change > 0
                    && let Some(max) = tenant.max(kind)
                    && tenant.meters[kind].used() + change > max
                {
                    return Err(TxnError::PrefixFull {
                        crc: crc32c::crc32c(prefix),
                        of_keys: kind == Kind::Keys,
                    });
                }
            }
        }
        Ok(())
    }

    /// Adds the effect of one put. `is_deleted` means that an earlier operation of the transaction
    /// has deleted the key.
    fn put(&mut self, store: &Store, put: &pb::PutRequest, is_deleted: bool) {
        if !put.ignore_value && store.limited_prefixes(&put.key).next().is_none() {
            return;
        }
        let replaced = if is_deleted { None } else { store.latest(&put.key) };
        match replaced {
            Some(old) if put.ignore_value => self.kept_bytes += old.value.len() as i64,
            Some(old) => {
                self.change(store, &put.key, put.value.len() as i64 - old.value.len() as i64, 0)
            }
            None => self.change(store, &put.key, size(&put.key, put.value.len()), 1),
        }
    }

    /// Adds `bytes` and `keys` to every limited prefix of `key`.
    fn change(&mut self, store: &Store, key: &[u8], bytes: i64, keys: i64) {
        for (prefix, tenant) in store.limited_prefixes(key) {
            let entry = self.prefixes.entry(prefix.clone());
            let growth =
                entry.or_insert_with(|| PrefixGrowth { tenant: tenant.clone(), bytes: 0, keys: 0 });
            growth.bytes += bytes;
            growth.keys += keys;
        }
    }
}

fn size(key: &[u8], value_bytes: usize) -> i64 {
    (key.len() + value_bytes) as i64
}
