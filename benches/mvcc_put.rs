//! Benchmarks puts of new and existing keys into a store of a million keys.

use cored_store::mvcc::Store;
use cored_store::types::{LeaseId, Revision};
use criterion::{BatchSize, Criterion};

const KEYS: u64 = 1_000_000;
/// Puts per sample. Few, so that the size of the store hardly changes.
const PUTS: u64 = 1_000;

/// Spreads consecutive numbers over the whole key space.
fn key(n: u64) -> [u8; 8] {
    n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()
}

fn store() -> Store {
    let mut store = Store::default();
    for n in 0..KEYS {
        store.put((Revision(n as i64 + 2), 0), &key(n), &[7; 256], LeaseId::NONE);
    }
    store
}

fn puts(c: &mut Criterion) {
    let mut store = store();
    let mut revision = store.highest();
    let mut group = c.benchmark_group("mvcc_put");
    group.throughput(criterion::Throughput::Elements(PUTS));
    let mut next = 0;
    group.bench_function("overwrite", |b| {
        b.iter(|| {
            for _ in 0..PUTS {
                revision = revision.next();
                // The step and the number of keys are coprime, so all keys are used.
                next = (next + 7_919) % KEYS;
                store.put((revision, 0), &key(next), &[8; 256], LeaseId::NONE);
            }
            // Compact as a server does, so that the history does not grow without limit.
            store.compact(revision);
            while store.collect(revision, 4_096) {}
        });
    });
    let mut next = KEYS;
    group.bench_function("new_key_taken_back", |b| {
        b.iter_batched(
            || (),
            |()| {
                let kept = revision;
                let mut at = revision;
                for _ in 0..PUTS {
                    at = at.next();
                    next += 1;
                    store.put((at, 0), &key(next), &[9; 256], LeaseId::NONE);
                }
                store.drop_above(kept);
            },
            BatchSize::PerIteration,
        );
    });
    group.finish();
}

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    puts(&mut criterion);
    criterion.final_summary();
}
