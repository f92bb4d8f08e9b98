//! Counts a store's live keys and their bytes under each [limited prefix](crate::tenants), and adds
//! them to the prefix's *meters*, which sum the usage over all of the member's stores.
//!
//! A *tally* is the count for one prefix. It is initialized by a scan that is spread over several
//! turns. A write updates the tally only if the scan has already passed its key, since the scan
//! will count the later keys itself. A range move or a rollback restarts the scan.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Store, VersionRef};
use crate::tenants::{PREFIX_KINDS, Tenant, Tenants, prefixes_of};
use crate::types::{KeyRange, Revision, prefix_end};

#[derive(Default)]
pub(super) struct Tallies {
    by_prefix: BTreeMap<Bytes, Tally>,
    /// The prefixes whose scan may be incomplete.
    scanning: Vec<Bytes>,
}

struct Tally {
    tenant: Tenant,
    usage: Cell<Usage>,
    /// The first key that the scan has not passed. `None` once the scan is complete.
    next: Option<Vec<u8>>,
}

/// Live keys and their key and value bytes, or a change in them.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Usage {
    bytes: i64,
    keys: i64,
}

impl Usage {
    /// The usage of one key. `value_bytes` is `None` if the key is not live.
    fn of(key: &[u8], value_bytes: Option<usize>) -> Usage {
        match value_bytes {
            Some(value_bytes) => Usage { bytes: (key.len() + value_bytes) as i64, keys: 1 },
            None => Usage::default(),
        }
    }
}

impl Tally {
    fn add(&self, change: Usage) {
        let Usage { bytes, keys } = self.usage.get();
        self.usage.set(Usage { bytes: bytes + change.bytes, keys: keys + change.keys });
        let [bytes_kind, keys_kind] = PREFIX_KINDS;
        self.tenant.meters[bytes_kind].add(change.bytes);
        self.tenant.meters[keys_kind].add(change.keys);
    }

    /// Sets the scan's next key, and tells the meters if the scan starts or finishes.
    fn set_next(&mut self, next: Option<Vec<u8>>) {
        for kind in PREFIX_KINDS {
            match (&self.next, &next) {
                (None, Some(_)) => self.tenant.meters[kind].begin_recount(),
                (Some(_), None) => self.tenant.meters[kind].end_recount(),
                _ => {}
            }
        }
        self.next = next;
    }

    fn clear(&self) {
        let Usage { bytes, keys } = self.usage.get();
        self.add(Usage { bytes: -bytes, keys: -keys });
    }
}

impl Drop for Tally {
    fn drop(&mut self) {
        self.set_next(None);
        self.clear();
    }
}

impl Store {
    /// Sets the prefixes to count. Call [`Store::count_prefixes`] until it returns false.
    pub fn set_tenants(&mut self, tenants: &Tenants) {
        let Tallies { by_prefix, scanning } = &mut self.tallies;
        let mut before = std::mem::take(by_prefix);
        for (prefix, tenant) in tenants.prefixes() {
            let tally = if let Some(mut existing) = before.remove(prefix) {
                existing.tenant = tenant.clone();
                existing
            } else {
                let mut new = Tally { tenant: tenant.clone(), usage: Cell::default(), next: None };
                new.set_next(Some(prefix.to_vec()));
                scanning.push(prefix.clone());
                new
            };
            by_prefix.insert(prefix.clone(), tally);
        }
        scanning.retain(|prefix| by_prefix.contains_key(prefix));
    }

    pub fn has_limited_prefixes(&self) -> bool {
        !self.tallies.by_prefix.is_empty()
    }

    /// The limited prefixes of `key`.
    pub fn limited_prefixes(&self, key: &[u8]) -> impl Iterator<Item = (&Bytes, &Tenant)> {
        prefixes_of(&self.tallies.by_prefix, key).map(|(prefix, tally)| (prefix, &tally.tenant))
    }

    pub fn is_counting_prefixes(&self) -> bool {
        !self.tallies.scanning.is_empty()
    }

    /// Continues the scans for about `keys_max` keys. Returns whether any scan remains.
    pub fn count_prefixes(&mut self, mut keys_max: usize) -> bool {
        while keys_max > 0
            && let Some(prefix) = self.tallies.scanning.pop()
        {
            let tally = self.tallies.by_prefix.get(&prefix);
            let Some(start) = tally.and_then(|tally| tally.next.clone()) else { continue };
            let (usage, next) = self.count_from(&prefix, start, keys_max);
            if next.is_some() {
                keys_max = 0;
                self.tallies.scanning.push(prefix.clone());
            } else {
                keys_max = keys_max.saturating_sub(usage.keys as usize + 1);
            }
            let tally = self.tallies.by_prefix.get_mut(&prefix).expect("just seen");
            tally.add(usage);
            tally.set_next(next);
        }
        self.is_counting_prefixes()
    }

    /// Asserts that each finished tally is exact. O(keys under the prefixes).
    pub fn check_tallies(&self) {
        for (prefix, tally) in &self.tallies.by_prefix {
            if tally.next.is_some() {
                continue;
            }
            let (usage, _) = self.count_from(prefix, prefix.to_vec(), usize::MAX);
            assert_eq!(usage, tally.usage.get(), "{prefix:?}");
        }
    }

    /// Updates the tallies for a new version of `key`. Must be called before the version is added,
    /// because it looks up the key's current version to subtract its size. `value_bytes` is `None`
    /// for a tombstone.
    #[inline]
    pub(super) fn tally(&self, key: &[u8], value_bytes: Option<usize>) {
        if !self.has_limited_prefixes() {
            return;
        }
        for (_, tally) in prefixes_of(&self.tallies.by_prefix, key) {
            if tally.next.as_deref().is_none_or(|next| key < next) {
                let old = Usage::of(key, self.latest(key).map(|latest| latest.value.len()));
                let new = Usage::of(key, value_bytes);
                tally.add(Usage { bytes: new.bytes - old.bytes, keys: new.keys - old.keys });
            }
        }
    }

    pub(super) fn restart_tallies(&mut self) {
        let Tallies { by_prefix, scanning } = &mut self.tallies;
        *scanning = by_prefix.keys().cloned().collect();
        for (prefix, tally) in by_prefix {
            // Start the scan first, so that the meters keep reporting at least the old usage.
            tally.set_next(Some(prefix.to_vec()));
            tally.clear();
        }
    }

    /// Counts the live keys under `prefix` from `start` on, examining at most `keys_max` keys, live
    /// or not. Also returns the key to resume from, or `None` at the end of the prefix.
    fn count_from(
        &self,
        prefix: &[u8],
        start: Vec<u8>,
        keys_max: usize,
    ) -> (Usage, Option<Vec<u8>>) {
        let end = prefix_end(prefix);
        // As in etcd, an end of "\0" means that the range is unbounded.
        let keys = KeyRange { start, end: if end == [0] { None } else { Some(end) } };
        let mut usage = Usage::default();
        let next = self.scan_some(&keys, Revision::MAX, keys_max, &mut |row: VersionRef<'_>| {
            usage.bytes += (row.key.len() + row.value.len()) as i64;
            usage.keys += 1;
            true
        });
        (usage, next)
    }
}
