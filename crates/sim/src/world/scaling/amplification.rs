//! Checks in counted work that checkpoints are paid for by the bytes that clients write, whatever the
//! size of the store and of the member's memory.

use cored_engine::memory::MemoryPlan;
use cored_store::probe::visited_entries;

use super::*;
use crate::limits::Sizes;

const VALUE_BYTES: usize = 256;

/// The bytes that checkpoints may write for each byte of keys and values: the values, the share of
/// them that cleaning copies, and their rows in a delta and later in a block.
const WRITTEN_BYTES_MAX: f64 = 3.5;

/// The versions that a member may visit in memory for each put. Every checkpoint searches the index
/// for the values to clean, and merges it. The memory plan limits the index to a fixed multiple of
/// the new versions that make a checkpoint due, so this is a constant too.
const VISITED_VERSIONS_MAX: u64 = 150;

/// Overwrites random keys until cleaning has begun. Then returns the bytes written per byte and the
/// versions visited per put, over more puts than deltas can accumulate.
fn measure(keys: u64, threshold_bytes: u64) -> (f64, u64) {
    let mut bench = Bench::start_with(1, Sizes::scaled_down(threshold_bytes));
    let mut random = Random::new(1);
    let mut revision = 1;
    let mut write = |bench: &mut Bench, count: u64, next_key: &mut dyn FnMut() -> u64| {
        for _ in 0..count / 100 {
            for _ in 0..100 {
                let value = vec![7; VALUE_BYTES].into();
                let put = pb::PutRequest { key: key(next_key()), value, ..Default::default() };
                bench.request((0, 0), Request::Put(put));
            }
            bench.settle();
            revision += 100;
            if revision % 1000 == 1 {
                bench.request(
                    (0, 0),
                    Request::Compact { revision: revision - 500, physical: false },
                );
                bench.settle();
            }
        }
    };
    let mut numbers = 0..keys;
    write(&mut bench, keys, &mut || numbers.next().expect("a key"));
    write(&mut bench, keys, &mut || random.below(keys));
    let written_bytes = |bench: &Bench| bench.world.members[0].directory.fs.written_bytes();
    let bytes_before = written_bytes(&bench);
    let visited_before = visited_entries();
    let puts = keys.max(10_000);
    write(&mut bench, puts, &mut || random.below(keys));
    assert_eq!(bench.world.statistics.errors, 0);
    let payload_bytes = puts * (key(0).len() + VALUE_BYTES) as u64;
    let per_byte = (written_bytes(&bench) - bytes_before) as f64 / payload_bytes as f64;
    (per_byte, (visited_entries() - visited_before) / puts)
}

pub(super) fn background_work_per_written_byte_is_bounded_in_small_and_full_stores() {
    // A row of the index takes about 70 bytes.
    let memory = MemoryPlan::new(1 << 30, 1).for_engine(false);
    let full_keys = |threshold_bytes| {
        threshold_bytes * memory.stored_bytes_max / memory.versions_bytes_max / 70
    };
    let small = 96 << 10;
    for (keys, threshold_bytes) in
        [(1_000, small), (full_keys(small), small), (full_keys(small), 8 * small)]
    {
        let (per_byte, per_put) = measure(keys / 100 * 100, threshold_bytes);
        let case = format!("{keys} keys, a checkpoint every {threshold_bytes} bytes");
        assert!(per_byte <= WRITTEN_BYTES_MAX, "{case}: {per_byte:.1} bytes per byte");
        assert!(per_put <= VISITED_VERSIONS_MAX, "{case}: {per_put} versions per put");
    }
}
