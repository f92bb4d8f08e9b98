//! Benchmarks reads from a checkpoint: point reads, scans, counts, the first access to a block, and
//! opening. It uses a million keys, with all blocks in memory as if in the page cache.

use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::Arc;

use cored_store::mvcc::base::{Base, BlockRef, MappedBlocks};
use cored_store::mvcc::build::{MemorySink, image};
use cored_store::mvcc::{Store, VersionRef};
use cored_store::types::{KeyRange, LeaseId, Revision};
use criterion::{BatchSize, Criterion};

const KEYS: u64 = 1_000_000;

/// Spreads consecutive numbers over the whole key space.
fn key(n: u64) -> [u8; 8] {
    n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()
}

fn blocks() -> (Vec<BlockRef>, MappedBlocks) {
    let mut store = Store::new();
    for n in 0..KEYS {
        store.put((Revision(n as i64 + 2), 0), &key(n), &[7; 256], LeaseId::NONE);
    }
    store.freeze(store.highest());
    let layer = store.frozen().expect("just frozen");
    let mut memory = MemorySink { file: 1, bytes: Vec::with_capacity(300 << 20) };
    let Ok(rows) = image(&mut memory, None, &[&**layer], Revision::ZERO) else {
        unreachable!("writing to memory cannot fail, and there is no older base")
    };
    let logical: u64 = rows.iter().map(|row| row.bytes).sum();
    println!("{} blocks, {} bytes for {logical}", rows.len(), memory.bytes.len());
    (rows, Arc::new(memory.bytes))
}

fn open(rows: &[BlockRef], file: &MappedBlocks) -> Base {
    let files = BTreeMap::from([(1, file.clone())]);
    Base::open(Revision(KEYS as i64 + 2), rows.to_vec(), files).expect("rows in order")
}

/// Reads `limit` keys from `start` and adds up the sizes of their values.
fn scan(base: &Base, start: &[u8], at: Revision, limit: usize) -> usize {
    let mut cursor = base.cursor(&KeyRange { start: start.to_vec(), end: None });
    let (mut keys, mut bytes) = (0, 0);
    while keys < limit
        && let Some(key) = cursor.peek().expect("intact")
    {
        bytes += key.at(at).map_or(0, |version: VersionRef<'_>| version.value.len());
        keys += 1;
        cursor.advance();
    }
    bytes
}

fn reads(c: &mut Criterion) {
    let (rows, file) = blocks();
    let base = open(&rows, &file);
    base.touch(&KeyRange::all()).expect("intact");
    let at = base.at();
    let mut group = c.benchmark_group("base_read");
    let mut next = 0;
    let mut next_key = || {
        next = (next + 7_919) % KEYS;
        key(next)
    };
    group.bench_function("latest", |b| {
        b.iter(|| {
            let version = base.latest(&next_key()).expect("intact");
            black_box(version.map(|version| (version.value.len(), version.value.first().copied())))
        });
    });
    group.bench_function("get_at", |b| {
        b.iter(|| {
            let version = base.get_at(&next_key(), at).expect("intact");
            black_box(version.map(|version| (version.value.len(), version.value.first().copied())))
        });
    });
    group.bench_function("latest_absent", |b| {
        b.iter(|| {
            let mut key = next_key();
            key[7] ^= 1;
            black_box(base.latest(&key).expect("intact").is_none())
        });
    });
    group.bench_function("scan_10", |b| {
        b.iter(|| black_box(scan(&base, &next_key(), at, 10)));
    });
    group.bench_function("scan_1000", |b| {
        b.iter(|| black_box(scan(&base, &next_key(), at, 1_000)));
    });
    group.bench_function("rank", |b| {
        b.iter(|| black_box(base.rank(&next_key()).expect("intact")));
    });
    group.bench_function("history_1000", |b| {
        b.iter(|| {
            let from = Revision(i64::from(next_key()[0]) * 3_000 + 2);
            let history = base.history(&[KeyRange::all()], from, Revision(from.0 + 999));
            black_box(history.map(|version| version.expect("intact").value.len()).sum::<usize>())
        });
    });
    group.bench_function("check_block", |b| {
        let mut number = 0;
        b.iter(|| {
            number = (number + 7) % base.blocks().len();
            base.check_block(number).expect("intact");
        });
    });
    group.bench_function("open", |b| {
        let files = || (rows.clone(), BTreeMap::from([(1, file.clone())]));
        b.iter_batched(files, |(rows, files)| Base::open(at, rows, files), BatchSize::LargeInput);
    });
    group.finish();
}

fn builds(c: &mut Criterion) {
    let mut store = Store::new();
    for n in 0..KEYS / 10 {
        store.put((Revision(n as i64 + 2), 0), &key(n), &[7; 256], LeaseId::NONE);
    }
    store.freeze(store.highest());
    let layer = store.frozen().expect("just frozen");
    let mut group = c.benchmark_group("base_build");
    group.sample_size(10);
    group.bench_function("100000_keys", |b| {
        let memory = || MemorySink { file: 1, bytes: Vec::with_capacity(40 << 20) };
        b.iter_batched_ref(
            memory,
            |memory| image(memory, None, &[&**layer], Revision::ZERO).map(|rows| rows.len()).ok(),
            BatchSize::LargeInput,
        );
    });
    group.finish();
}

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    reads(&mut criterion);
    builds(&mut criterion);
    criterion.final_summary();
}
