//! Counts a store's live keys and their bytes under each [limited prefix](crate::tenants), and adds
//! them to the member's meters.
//!
//! A *tally* starts with a scan, a part in each turn. Every change to a key that the scan has passed
//! updates it. A range move or a rollback restarts the scan.

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Store, VersionRef};
use crate::tenants::{PREFIX_KINDS, Tenant, Tenants, prefixes_of};
use crate::types::{KeyRange, Revision, prefix_end};

#[derive(Default)]
pub(super) struct Tallies {
    by_prefix: BTreeMap<Bytes, Tally>,
    /// The prefixes whose scan may not have ended.
    scanning: Vec<Bytes>,
    /// Whether the store has gained or lost a range whose versions have not moved yet.
    pub(super) awaits_hand_over: bool,
}

struct Tally {
    tenant: Tenant,
    /// In the order of [`PREFIX_KINDS`].
    counts: Cell<[i64; 2]>,
    /// The first key that the scan has not passed. `None` once it has ended.
    next: Option<Vec<u8>>,
}

impl Tally {
    fn add(&self, change: [i64; 2]) {
        self.counts.update(|[bytes, keys]| [bytes + change[0], keys + change[1]]);
        PREFIX_KINDS.iter().zip(change).for_each(|(kind, it)| self.tenant.meters[*kind].add(it));
    }

    fn set_next(&mut self, next: Option<Vec<u8>>) {
        let meters = PREFIX_KINDS.iter().map(|kind| &self.tenant.meters[*kind]);
        match (std::mem::replace(&mut self.next, next), &self.next) {
            (None, Some(_)) => meters.for_each(|meter| meter.begin_recount()),
            (Some(_), None) => meters.for_each(|meter| meter.end_recount()),
            _ => {}
        }
    }

    fn clear(&self) {
        self.add(self.counts.get().map(|count| -count));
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
        let Tallies { by_prefix, scanning, .. } = &mut self.tallies;
        let mut before = std::mem::take(by_prefix);
        for (prefix, tenant) in tenants.prefixes() {
            let mut tally = before.remove(prefix).unwrap_or_else(|| {
                let mut new = Tally { tenant: tenant.clone(), counts: Cell::default(), next: None };
                new.set_next(Some(prefix.to_vec()));
                scanning.push(prefix.clone());
                new
            });
            tally.tenant = tenant.clone();
            by_prefix.insert(prefix.clone(), tally);
        }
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

    /// Continues the scans for about `keys_max` keys. Returns whether any remain.
    pub fn count_prefixes(&mut self, mut keys_max: usize) -> bool {
        while keys_max > 0
            && let Some(prefix) = self.tallies.scanning.pop()
        {
            let tally = self.tallies.by_prefix.get(&prefix);
            let Some(start) = tally.and_then(|tally| tally.next.clone()) else { continue };
            let (counts, next) = self.count_from(&prefix, start, keys_max);
            keys_max =
                if next.is_some() { 0 } else { keys_max.saturating_sub(counts[1] as usize + 1) };
            self.tallies.scanning.extend(next.is_some().then(|| prefix.clone()));
            let tally = self.tallies.by_prefix.get_mut(&prefix).expect("just seen");
            tally.add(counts);
            tally.set_next(next);
        }
        self.is_counting_prefixes()
    }

    /// Asserts that each finished tally is exact. O(keys under the prefixes).
    pub fn check_tallies(&self) {
        for (prefix, tally) in self.tallies.by_prefix.iter().filter(|(_, it)| it.next.is_none()) {
            let (counts, _) = self.count_from(prefix, prefix.to_vec(), usize::MAX);
            assert_eq!(counts, tally.counts.get(), "{prefix:?}");
        }
    }

    /// Must be called before a version is added. `value_bytes` is `None` for a tombstone.
    #[inline]
    pub(super) fn tally(&self, key: &[u8], value_bytes: Option<usize>) {
        if !self.has_limited_prefixes() {
            return;
        }
        let counts = |bytes: Option<usize>| bytes.map_or([0; 2], |it| [(key.len() + it) as i64, 1]);
        for (_, tally) in prefixes_of(&self.tallies.by_prefix, key) {
            if tally.next.as_deref().is_none_or(|next| key < next) {
                let (old, new) =
                    (counts(self.latest(key).map(|it| it.value.len())), counts(value_bytes));
                tally.add([new[0] - old[0], new[1] - old[1]]);
            }
        }
    }

    /// A new checkpoint normally has the same keys. During a range move, it also has those whose
    /// versions are in another store, or on their way there.
    pub(super) fn tally_new_checkpoint(&mut self) {
        if self.tallies.awaits_hand_over {
            self.restart_tallies();
        }
    }

    pub(super) fn restart_tallies(&mut self) {
        let Tallies { by_prefix, scanning, .. } = &mut self.tallies;
        *scanning = by_prefix.keys().cloned().collect();
        for (prefix, tally) in by_prefix {
            tally.set_next(Some(prefix.to_vec()));
            tally.clear();
        }
    }

    /// Counts up to `keys_max` keys of `prefix` from `start` on. Also returns where to continue.
    fn count_from(
        &self,
        prefix: &[u8],
        start: Vec<u8>,
        keys_max: usize,
    ) -> ([i64; 2], Option<Vec<u8>>) {
        let end = Some(prefix_end(prefix)).filter(|end| end != &[0]);
        let (keys, mut counts) = (KeyRange { start, end }, [0; 2]);
        let next = self.scan_some(&keys, Revision::MAX, keys_max, &mut |row: VersionRef<'_>| {
            counts = [counts[0] + (row.key.len() + row.value.len()) as i64, counts[1] + 1];
            true
        });
        (counts, next)
    }
}
