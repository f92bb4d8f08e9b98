//! The member's cache of the values that are stored in checkpoint files.
//!
//! All cores and background threads share it. Its policy (S3-FIFO) evicts a new value early unless
//! it is read again, so a scan does not displace the values that are read repeatedly. Correctness
//! never depends on a hit: a cache of size 0 only makes reads slower.
//!
//! The hashes of large values' [extents](super::extents) have a small cache of their own, with a fixed
//! size. Without them, each part of a value would cost a read of all of it, so they must stay even if
//! there is no memory for values.

use std::fmt;
use std::sync::Arc;

use foldhash::fast::FixedState;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};

use super::stored_value::{StoredValue, ValueId};
use super::version::block_bytes;

/// The memory of an entry apart from its value. It includes the entry's share of the list of
/// recently evicted IDs, which S3-FIFO keeps.
const ENTRY_BYTES: u64 = 128;

/// The cache is split into this many partitions, each with its own lock.
const PARTITIONS: usize = 64;

/// How many times a core tries to take a partition's lock before it treats the lookup as a miss.
/// All attempts together take about as long as another thread holds the lock for an insertion.
const LOCK_ATTEMPTS: usize = 32;

/// The memory for the hashes of extents. It covers about 4 GiB of values that are being sent
/// concurrently, and is allocated only as it fills.
const HASHES_BYTES_MAX: u64 = 2 << 20;

pub struct ValueCache {
    values: BytesCache,
    hashes: BytesCache,
}

type BytesCache = Cache<ValueId, Arc<[u8]>, Memory, FixedState>;

#[derive(Clone)]
struct Memory;

impl Weighter<ValueId, Arc<[u8]>> for Memory {
    fn weight(&self, _: &ValueId, value: &Arc<[u8]>) -> u64 {
        ValueCache::entry_bytes(value.len() as u64)
    }
}

fn bytes_cache(capacity_bytes: u64) -> BytesCache {
    let mut options = OptionsBuilder::new();
    // `quick_cache` uses fewer partitions if each would have under 32 entries. Estimating one
    // entry per 32 KiB (`>> 15`) thus gives each partition about 1 MiB or more.
    let entries = (capacity_bytes >> 15) as usize;
    options.shards(PARTITIONS).estimated_items_capacity(entries);
    let options = options.weight_capacity(capacity_bytes).build().expect("valid options");
    let hasher = FixedState::default();
    Cache::with_options(options, Memory, hasher, DefaultLifecycle::default())
}

impl ValueCache {
    pub fn new(capacity_bytes: u64) -> ValueCache {
        ValueCache { values: bytes_cache(capacity_bytes), hashes: bytes_cache(HASHES_BYTES_MAX) }
    }

    pub fn capacity_bytes(&self) -> u64 {
        self.values.capacity()
    }

    /// Evicts values if necessary. Waits for the partitions' locks.
    pub fn set_capacity(&self, bytes: u64) {
        self.values.set_capacity(bytes);
    }

    /// The memory that the values use. Waits for the partitions' locks.
    pub fn bytes(&self) -> u64 {
        self.values.weight()
    }

    /// The memory of one cached value. The two words are the reference counts of its `Arc`.
    pub(super) fn entry_bytes(value_bytes: u64) -> u64 {
        ENTRY_BYTES + block_bytes(value_bytes as usize + 2 * size_of::<usize>()) as u64
    }

    /// A lookup for use on a core. It reports a miss rather than wait for a lock, because the
    /// thread that holds the lock may have been preempted.
    #[inline]
    pub(super) fn get(&self, id: ValueId) -> Option<Arc<[u8]>> {
        for _ in 0..LOCK_ATTEMPTS {
            match self.values.try_get(&id) {
                Ok(found) => return found,
                Err(_) => std::hint::spin_loop(),
            }
        }
        None
    }

    /// A lookup that waits for the lock, and does not count as a use for the eviction policy.
    pub(super) fn peek(&self, value: &StoredValue) -> Option<Arc<[u8]>> {
        self.values.peek(&value.id())
    }

    /// Does nothing if `bytes` exceed a partition's capacity.
    pub(super) fn insert(&self, value: &StoredValue, bytes: Arc<[u8]>) {
        self.values.insert(value.id(), bytes);
    }

    /// The hashes of the extents of `value`. Waits for the lock.
    pub(super) fn hashes(&self, value: &StoredValue) -> Option<Arc<[u8]>> {
        self.hashes.get(&value.id())
    }

    pub(super) fn insert_hashes(&self, value: &StoredValue, hashes: Arc<[u8]>) {
        self.hashes.insert(value.id(), hashes);
    }

    pub(super) fn remove(&self, value: &StoredValue) {
        self.values.remove(&value.id());
    }
}

impl fmt::Debug for ValueCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ValueCache").field("capacity_bytes", &self.capacity_bytes()).finish()
    }
}
