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
use std::hash::BuildHasher;
use std::sync::Arc;

use foldhash::fast::FixedState;
use parking_lot::RwLock;
use quick_cache::Weighter;
use quick_cache::sync::DefaultLifecycle;
use quick_cache::unsync::Cache;

use super::stored_value::{StoredValue, ValueId};
use super::version::block_bytes;

/// What an entry is charged for its share of a partition's tables. That is about twice what it needs,
/// so the tables can be half empty before they must be rebuilt.
const ENTRY_BYTES: u64 = 128;

/// Tables up to this size are not worth rebuilding.
const SMALL_TABLES_BYTES: u64 = 1 << 10;

/// The cache is split into up to this many partitions, each with its own lock.
const PARTITIONS_MAX: u64 = 64;

/// A value must fit into one partition, so a small cache has fewer.
const PARTITION_BYTES_MIN: u64 = 1 << 20;

/// How many times a core tries to take a partition's lock before it treats the lookup as a miss.
/// All attempts together take about as long as another thread holds the lock for an insertion.
const LOCK_ATTEMPTS: usize = 32;

/// The memory for the hashes of extents. It covers about 4 GiB of values that are being sent
/// concurrently, and is allocated only as it fills.
const HASHES_BYTES_MAX: u64 = 2 << 20;

pub struct ValueCache {
    values: Partitions,
    hashes: Partitions,
}

impl ValueCache {
    pub fn new(capacity_bytes: u64) -> ValueCache {
        let values = Partitions::new(capacity_bytes);
        ValueCache { values, hashes: Partitions::new(HASHES_BYTES_MAX) }
    }

    pub fn capacity_bytes(&self) -> u64 {
        self.values.sum(Partition::capacity)
    }

    /// Evicts values if necessary. Waits for the partitions' locks.
    pub fn set_capacity(&self, bytes: u64) {
        let partition_bytes = bytes.div_ceil(self.values.0.len() as u64);
        for partition in &self.values.0 {
            change(partition, |partition| partition.set_capacity(partition_bytes));
        }
    }

    /// How much of the capacity the values use. Waits for the partitions' locks.
    pub fn bytes(&self) -> u64 {
        self.values.sum(Partition::weight)
    }

    /// The memory that the values and the tables occupy. That is less than [`Self::bytes`] unless the
    /// tables are half empty. Waits for the partitions' locks.
    pub fn occupied_bytes(&self) -> u64 {
        self.values.sum(|it| it.weight() - charged_table_bytes(it) + table_bytes(it))
    }

    /// The memory of one cached value. The two words are the reference counts of its `Arc`.
    pub(super) fn entry_bytes(value_bytes: u64) -> u64 {
        ENTRY_BYTES + block_bytes(value_bytes as usize + 2 * size_of::<usize>()) as u64
    }

    /// A lookup for use on a core. It reports a miss rather than wait for a lock, because the
    /// thread that holds the lock may have been preempted.
    #[inline]
    pub(super) fn get(&self, id: ValueId) -> Option<Arc<[u8]>> {
        let partition = self.values.of(id);
        for _ in 0..LOCK_ATTEMPTS {
            match partition.try_read() {
                Some(partition) => return partition.get(&id).cloned(),
                None => std::hint::spin_loop(),
            }
        }
        None
    }

    /// A lookup that waits for the lock, and does not count as a use for the eviction policy.
    pub(super) fn peek(&self, value: &StoredValue) -> Option<Arc<[u8]>> {
        self.values.of(value.id()).read().peek(&value.id()).cloned()
    }

    /// Does nothing if `bytes` exceed a partition's capacity.
    pub(super) fn insert(&self, value: &StoredValue, bytes: Arc<[u8]>) {
        self.values.insert(value.id(), bytes);
    }

    /// The hashes of the extents of `value`. Waits for the lock.
    pub(super) fn hashes(&self, value: &StoredValue) -> Option<Arc<[u8]>> {
        self.hashes.of(value.id()).read().get(&value.id()).cloned()
    }

    pub(super) fn insert_hashes(&self, value: &StoredValue, hashes: Arc<[u8]>) {
        self.hashes.insert(value.id(), hashes);
    }

    pub(super) fn remove(&self, value: &StoredValue) {
        self.values.remove(value.id());
    }
}

impl fmt::Debug for ValueCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ValueCache").field("capacity_bytes", &self.capacity_bytes()).finish()
    }
}

/// Their number is a power of two. `quick_cache` has a partitioned cache too, but that cannot replace
/// a partition, which is the only way to shrink its tables.
struct Partitions(Box<[RwLock<Partition>]>);

type Partition =
    Cache<ValueId, Arc<[u8]>, Memory, FixedState, DefaultLifecycle<ValueId, Arc<[u8]>>>;

struct Memory;

impl Weighter<ValueId, Arc<[u8]>> for Memory {
    fn weight(&self, _: &ValueId, value: &Arc<[u8]>) -> u64 {
        ValueCache::entry_bytes(value.len() as u64)
    }
}

impl Partitions {
    fn new(capacity_bytes: u64) -> Partitions {
        let count = 1 << (capacity_bytes / PARTITION_BYTES_MIN).clamp(1, PARTITIONS_MAX).ilog2();
        let partition = |_| RwLock::new(empty_partition(capacity_bytes.div_ceil(count)));
        Partitions((0..count).map(partition).collect())
    }

    #[inline]
    fn of(&self, id: ValueId) -> &RwLock<Partition> {
        // A partition's hash table uses the lowest and the highest bits of the same hash.
        let middle_bits = FixedState::default().hash_one(id) >> 32;
        &self.0[middle_bits as usize & (self.0.len() - 1)]
    }

    fn sum(&self, measure: impl Fn(&Partition) -> u64) -> u64 {
        self.0.iter().map(|partition| measure(&partition.read())).sum()
    }

    fn insert(&self, id: ValueId, bytes: Arc<[u8]>) {
        // Freeing a large value can take a system call, so that happens after the lock is released.
        let mut evicted = Default::default();
        change(self.of(id), |partition| partition.insert_with_lifecycle(id, bytes, &mut evicted));
    }

    fn remove(&self, id: ValueId) {
        change(self.of(id), |partition| partition.remove(&id));
    }
}

fn empty_partition(capacity_bytes: u64) -> Partition {
    Cache::with(capacity_bytes, Memory, FixedState::default(), DefaultLifecycle::default())
}

/// Applies a change, and shrinks the tables if they now occupy more than the remaining entries are
/// charged. Every change goes through here, because even an insertion can evict most of the entries.
fn change<T>(partition: &RwLock<Partition>, apply: impl FnOnce(&mut Partition) -> T) -> T {
    let mut partition = partition.write();
    let result = apply(&mut partition);
    if table_bytes(&partition) > charged_table_bytes(&partition) + SMALL_TABLES_BYTES {
        rebuild(&mut partition);
    }
    result
}

/// Without the slots that were never used, which are at most a fifth of all.
fn table_bytes(partition: &Partition) -> u64 {
    partition.memory_used().total() as u64
}

fn charged_table_bytes(partition: &Partition) -> u64 {
    partition.len() as u64 * ENTRY_BYTES
}

/// Moves the entries to new tables, which forget how often each was read. About as many entries have
/// left as are moved, so the cost for each change is constant on average.
#[cold]
fn rebuild(partition: &mut Partition) {
    let mut rebuilt = empty_partition(partition.capacity());
    rebuilt.reserve(partition.len());
    for (id, bytes) in partition.drain() {
        rebuilt.insert(id, bytes);
    }
    *partition = rebuilt;
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::mvcc::value::Place;
    use crate::types::Revision;

    const CAPACITY_BYTES: u64 = 4 << 20;

    /// As many as fill the cache to three quarters.
    const SMALL_VALUES: Range<i64> = 0..20_000;

    fn id(revision: i64) -> ValueId {
        let place = Place { segment: 0, offset: 0, len: 0, crc: 0 };
        StoredValue { place, version: (Revision(revision), 0) }.id()
    }

    fn insert(cache: &ValueCache, revisions: Range<i64>, len: usize) {
        for revision in revisions {
            cache.values.insert(id(revision), vec![revision as u8; len].into());
        }
    }

    fn with_small_values() -> ValueCache {
        let cache = ValueCache::new(CAPACITY_BYTES);
        insert(&cache, SMALL_VALUES, 16);
        assert!(cache.occupied_bytes() > CAPACITY_BYTES / 4);
        cache
    }

    #[track_caller]
    fn assert_tables_are_paid_for(cache: &ValueCache) {
        let used_bytes = cache.values.sum(table_bytes);
        let paid_bytes = cache.values.sum(|it| charged_table_bytes(it) + SMALL_TABLES_BYTES);
        assert!(used_bytes <= paid_bytes, "the tables use {used_bytes} of {paid_bytes} bytes");
    }

    #[test]
    fn a_cache_that_shrinks_frees_its_tables() {
        let cache = with_small_values();
        for capacity_bytes in (0..100).rev().map(|percent| CAPACITY_BYTES / 100 * percent) {
            cache.set_capacity(capacity_bytes);
            assert_tables_are_paid_for(&cache);
        }
        assert!(cache.occupied_bytes() < 8 << 10);
    }

    #[test]
    fn large_values_that_displace_small_ones_free_their_tables() {
        let cache = with_small_values();
        for revision in 20_000..20_300 {
            insert(&cache, revision..revision + 1, 64 << 10);
            cache.get(id(revision));
            assert_tables_are_paid_for(&cache);
        }
        assert!(cache.values.sum(|it| it.len() as u64) < 1000);
    }

    #[test]
    fn removing_most_values_frees_their_tables_and_keeps_the_others() {
        let cache = with_small_values();
        for revision in SMALL_VALUES.filter(|revision| revision % 10 != 0) {
            cache.values.remove(id(revision));
        }
        assert_tables_are_paid_for(&cache);
        assert_eq!(cache.capacity_bytes(), CAPACITY_BYTES);
        for revision in SMALL_VALUES {
            let expected = (revision % 10 == 0).then_some([revision as u8; 16]);
            assert_eq!(cache.get(id(revision)).as_deref(), expected.as_ref().map(|it| &it[..]));
        }
    }
}
