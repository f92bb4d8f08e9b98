//! Benchmarks point reads, scans and counts on a store of a million keys.

use std::hint::black_box;

use cored_store::mvcc::Store;
use cored_store::types::{KeyRange, LeaseId, Revision};
use criterion::Criterion;

const KEYS: u64 = 1_000_000;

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

/// Reads `limit` keys from `start` and adds up the sizes of their values.
fn scan(store: &Store, start: &[u8], at: Revision, limit: usize) -> usize {
    let range = KeyRange { start: start.to_vec(), end: None };
    let (mut keys, mut bytes) = (0, 0);
    store.scan(&range, Some(at), &mut |version| {
        keys += 1;
        bytes += version.value.len();
        keys < limit
    });
    bytes
}

fn reads(c: &mut Criterion) {
    let store = store();
    let latest = store.highest();
    // As under load, some versions are applied but not yet visible.
    let visible = Revision(latest.0 - 100);
    let mut group = c.benchmark_group("mvcc_range");
    let mut next = 0;
    let mut next_key = || {
        next = (next + 7_919) % KEYS;
        key(next)
    };
    group.bench_function("get", |b| {
        b.iter(|| {
            let version = store.get_at(&next_key(), visible);
            black_box(version.map(|version| version.value.len()))
        });
    });
    group.bench_function("get_absent", |b| {
        b.iter(|| {
            let mut key = next_key();
            key[7] ^= 1;
            black_box(store.get_at(&key, visible).is_none())
        });
    });
    group.bench_function("scan_10", |b| {
        b.iter(|| black_box(scan(&store, &next_key(), visible, 10)));
    });
    group.bench_function("scan_1000", |b| {
        b.iter(|| black_box(scan(&store, &next_key(), visible, 1_000)));
    });
    group.bench_function("count_latest", |b| {
        b.iter(|| {
            let range = KeyRange { start: next_key().to_vec(), end: None };
            black_box(store.count(&range, Some(latest)))
        });
    });
    group.bench_function("count_100_above", |b| {
        b.iter(|| {
            let range = KeyRange { start: next_key().to_vec(), end: None };
            black_box(store.count(&range, Some(visible)))
        });
    });
    group.finish();
}

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    reads(&mut criterion);
    criterion.final_summary();
}
