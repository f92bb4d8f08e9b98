//! Counts a store's live keys and their bytes under each [limited prefix](crate::tenants), and adds
//! them to the prefix's *usage meters*, which sum the usage over all of the member's stores.
//!
//! A *tally* is the store's part of the meters of one prefix. Every write updates it. A scan, which
//! is spread over several turns, counts the keys that the store really has, and then corrects it:
//!
//! ```text
//! cause of the scan                   the meters until all scans have finished
//! a range move                        exact, because the member has the same keys as before
//! a new limit, a restart, a rollback  unknown, so writes that grow the prefix wait
//! ```

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Store, VersionRef};
use crate::tenants::{PREFIX_KINDS, Recount, Tenant, Tenants, prefixes_of};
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
    scan: Option<Scan>,
}

struct Scan {
    /// The first key that the scan has not passed.
    next: Vec<u8>,
    /// The current usage of the keys before `next`.
    found: Cell<Usage>,
    recount: Recount,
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

    fn plus(self, other: Usage) -> Usage {
        Usage { bytes: self.bytes + other.bytes, keys: self.keys + other.keys }
    }

    fn minus(self, other: Usage) -> Usage {
        Usage { bytes: self.bytes - other.bytes, keys: self.keys - other.keys }
    }
}

impl Tally {
    fn add(&self, change: Usage) {
        self.usage.set(self.usage.get().plus(change));
        let [bytes_kind, keys_kind] = PREFIX_KINDS;
        self.tenant.meters[bytes_kind].add(change.bytes);
        self.tenant.meters[keys_kind].add(change.keys);
    }

    /// Starts or restarts the scan.
    fn begin_scan(&mut self, prefix: &[u8]) -> &Recount {
        let recount = Recount::begin(&self.tenant.meters);
        let scan = Scan { next: prefix.to_vec(), found: Cell::default(), recount };
        &self.scan.insert(scan).recount
    }

    /// Adds the keys that the scan has `found` before `next`, or in the rest of the prefix.
    fn continue_scan(&mut self, found: Usage, next: Option<Vec<u8>>) {
        let scan = self.scan.as_mut().expect("a scan is in progress");
        let found = scan.found.get().plus(found);
        if let Some(next) = next {
            scan.found.set(found);
            scan.next = next;
            return;
        }
        let missing = found.minus(self.usage.replace(found));
        let [bytes_kind, keys_kind] = PREFIX_KINDS;
        scan.recount.correct(bytes_kind, missing.bytes);
        scan.recount.correct(keys_kind, missing.keys);
        self.scan = None;
    }
}

impl Drop for Tally {
    fn drop(&mut self) {
        self.add(Usage::default().minus(self.usage.get()));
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
                let mut new = Tally { tenant: tenant.clone(), usage: Cell::default(), scan: None };
                new.begin_scan(prefix).invalidate();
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
            let Some(scan) = tally.and_then(|tally| tally.scan.as_ref()) else { continue };
            let (usage, next) = self.count_from(&prefix, scan.next.clone(), keys_max);
            if next.is_some() {
                keys_max = 0;
                self.tallies.scanning.push(prefix.clone());
            } else {
                keys_max = keys_max.saturating_sub(usage.keys as usize + 1);
            }
            let tally = self.tallies.by_prefix.get_mut(&prefix).expect("just seen");
            tally.continue_scan(usage, next);
        }
        self.is_counting_prefixes()
    }

    /// Asserts that each finished tally is exact. O(keys under the prefixes).
    pub fn check_tallies(&self) {
        for (prefix, tally) in &self.tallies.by_prefix {
            if tally.scan.is_some() {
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
            let old = Usage::of(key, self.latest(key).map(|latest| latest.value.len()));
            let change = Usage::of(key, value_bytes).minus(old);
            tally.add(change);
            // The scan will count the later keys itself.
            if let Some(scan) = &tally.scan
                && key < scan.next.as_slice()
            {
                scan.found.set(scan.found.get().plus(change));
            }
        }
    }

    /// Call when the store gives up a range, and keep the result until the new owner has the range.
    /// Otherwise this store could finish its scan and correct the meters before that one has begun.
    pub fn hold_tallies(&self) -> Vec<Recount> {
        self.tallies.by_prefix.values().map(|tally| Recount::begin(&tally.tenant.meters)).collect()
    }

    /// Restarts the scans, because keys have moved between this store and another one.
    pub(super) fn restart_tallies(&mut self) {
        let Tallies { by_prefix, scanning } = &mut self.tallies;
        *scanning = by_prefix.keys().cloned().collect();
        for (prefix, tally) in by_prefix {
            tally.begin_scan(prefix);
        }
    }

    /// Restarts the scans, because the member's keys have changed without a write.
    pub(super) fn invalidate_tallies(&mut self) {
        self.restart_tallies();
        for scan in self.tallies.by_prefix.values().filter_map(|tally| tally.scan.as_ref()) {
            scan.recount.invalidate();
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
