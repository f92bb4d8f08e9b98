//! Applies versions in batches during recovery.
//!
//! A batch is sorted by key, so that index searches mostly hit the CPU cache. One thread can fill a
//! batch while another applies the previous one.

use std::sync::Arc;

use super::index::{Finger, common_prefix_len};
use super::layer::LowerVersion;
use super::version::{Pack, Version, VersionId, VersionStats};
use super::{Store, VERSION_BYTES};
use crate::types::{LeaseId, Revision};

/// Key changes in ascending position order.
#[derive(Debug, Default)]
pub struct Batch {
    keys: Vec<u8>,
    versions: Pack,
    changes: Vec<BatchVersion>,
    /// Indexes into `changes`, sorted by key and then position. Empty until [`Batch::sort`].
    order: Vec<u32>,
    bytes: usize,
    has_leases: bool,
}

/// A version, as offsets into the batch's key and version buffers.
#[derive(Clone, Copy, Debug)]
struct BatchVersion {
    at: VersionId,
    key_at: u32,
    key_len: u32,
    version_at: u32,
    /// Cached so that applying the version need not read it.
    stats: VersionStats,
    /// Whether the version creates the key.
    is_first: bool,
}

impl Batch {
    pub fn with_capacity(bytes: usize) -> Batch {
        Batch { versions: Pack::with_capacity(bytes), ..Batch::default() }
    }

    pub fn put(
        &mut self,
        at: VersionId,
        key: &[u8],
        value: &[u8],
        (create, version): (Revision, i64),
        lease: LeaseId,
    ) {
        self.bytes += value.len();
        self.has_leases |= lease.is_some();
        let place = self.versions.put(at, create, version, lease, value);
        self.push(at, key, place, version == 1);
    }

    pub fn delete(&mut self, at: VersionId, key: &[u8]) {
        let place = self.versions.tombstone(at);
        self.push(at, key, place, false);
    }

    fn push(
        &mut self,
        at: VersionId,
        key: &[u8],
        (version_at, stats): (u32, VersionStats),
        is_first: bool,
    ) {
        self.bytes += key.len();
        let (key_at, key_len) = (self.keys.len() as u32, key.len() as u32);
        self.keys.extend_from_slice(key);
        self.changes.push(BatchVersion { at, key_at, key_len, version_at, stats, is_first });
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Approximate memory that the versions need once applied.
    pub fn memory_bytes(&self) -> u64 {
        (self.bytes + self.changes.len() * VERSION_BYTES) as u64
    }

    pub fn has_leases(&self) -> bool {
        self.has_leases
    }

    /// Sorts the versions by key. [`Store::apply_batch`] calls this if needed.
    pub fn sort(&mut self) {
        let Some(first) = self.changes.first() else { return };
        if !self.order.is_empty() {
            return;
        }
        let key = |number: u32| self.key(&self.changes[number as usize]);
        let first = self.key(first);
        let skip = self
            .changes
            .iter()
            .fold(first.len(), |skip, change| common_prefix_len(&first[..skip], self.key(change)));
        // Pack hint and index into one integer for fast comparisons.
        let hinted = |number: u32| (hint(&key(number)[skip..]), number);
        let order = (0..self.changes.len() as u32).map(hinted);
        let mut order: Vec<u128> =
            order.map(|(hint, number)| u128::from(hint) << 32 | u128::from(number)).collect();
        order.sort_unstable();
        let mut order: Vec<u32> = order.into_iter().map(|of| of as u32).collect();
        let has_same_hint = |a: &u32, b: &u32| hinted(*a).0 == hinted(*b).0;
        for run in order.chunk_by_mut(has_same_hint).filter(|run| run.len() > 1) {
            run.sort_unstable_by(|a, b| key(*a).cmp(key(*b)).then(a.cmp(b)));
        }
        self.order = order;
    }

    fn key(&self, change: &BatchVersion) -> &[u8] {
        &self.keys[change.key_at as usize..][..change.key_len as usize]
    }
}

impl Store {
    /// Applies a batch. Its versions share one allocation, which is freed with the last of them.
    pub fn apply_batch(&mut self, mut batch: Batch) {
        let Some(first) = batch.changes.first() else { return };
        assert!(first.at.0 > self.floor(), "{:?} is not above the frozen layer", first.at);
        batch.sort();
        self.grown_bytes += batch.memory_bytes();
        batch.versions.shrink();
        let pack = Arc::new(std::mem::take(&mut batch.versions));
        let mut slots = vec![0; batch.order.len()];
        let mut finger = Finger::default();
        for &number in &batch.order {
            let change = &batch.changes[number as usize];
            let key = batch.key(change);
            let found = self.active.locate_after(&mut finger, key);
            let lower = match found {
                Ok(_) => LowerVersion::NOTHING,
                Err(_) if change.is_first => LowerVersion::NOTHING,
                Err(_) if change.stats.live => self.estimate_lower_version(key),
                Err(_) => self.deleted_lower_version(key),
            };
            let version = Version::Shared(change.version_at, Arc::clone(&pack));
            let version = (version, change.stats);
            slots[number as usize] =
                self.active.push_unordered(change.at, key, found, version, lower);
        }
        for (change, slot) in batch.changes.iter().zip(slots) {
            self.active.revisions.insert(change.at, slot);
            self.highest = self.highest.max(change.at.0);
        }
    }
}

/// The first eight bytes, zero-padded. Hints preserve key order.
fn hint(key: &[u8]) -> u64 {
    let mut eight = [0; 8];
    let len = key.len().min(8);
    eight[..len].copy_from_slice(&key[..len]);
    u64::from_be_bytes(eight)
}
