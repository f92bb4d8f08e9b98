//! Benchmarks reads from a checkpoint's index: point reads, scans, counts, and loading it. It uses
//! a million keys, whose values are in segments and are not read.

use std::hint::black_box;
use std::sync::Arc;

use cored_store::mvcc::build::{Build, MemorySink};
use cored_store::mvcc::checkpoint::{
    Checkpoint, CheckpointFile, CheckpointLoader, Contents, ValueSettings,
};
use cored_store::mvcc::{Store, VersionRef};
use cored_store::types::{KeyRange, LeaseId, Revision};
use criterion::{BatchSize, Criterion};

const KEYS: u64 = 1_000_000;

/// Spreads consecutive numbers over the whole key space.
fn key(n: u64) -> [u8; 8] {
    n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes()
}

fn frozen(keys: u64) -> Store {
    let mut store = Store::default();
    for n in 0..keys {
        store.put((Revision(n as i64 + 2), 0), &key(n), &[7; 256], LeaseId::NONE);
    }
    store.freeze(store.highest());
    store
}

fn sink(capacity_bytes: usize) -> MemorySink {
    let mut memory = MemorySink::new(1);
    memory.bytes.reserve(capacity_bytes);
    memory
}

fn build(store: &Store, settings: &ValueSettings, memory: &mut MemorySink) -> Contents {
    let frozen = store.frozen();
    let layers = [&*frozen[0]];
    Build::new(None, &layers, Revision::ZERO, settings).run(memory).expect("in memory")
}

fn loader<'a>(
    contents: &Contents,
    file: &Arc<dyn CheckpointFile>,
    settings: &'a ValueSettings,
) -> CheckpointLoader<'a> {
    let at = Revision(KEYS as i64 + 2);
    CheckpointLoader::new(at, contents.clone(), (settings, None), &|_| Ok(file.clone()))
        .expect("complete")
}

/// Reads `limit` keys from `start` and adds up the sizes of their values.
fn scan(checkpoint: &Checkpoint, start: &[u8], at: Revision, limit: usize) -> usize {
    let mut cursor = checkpoint.cursor(&KeyRange { start: start.to_vec(), end: None });
    let (mut keys, mut bytes) = (0, 0);
    while keys < limit
        && let Some(key) = cursor.peek()
    {
        bytes += key.at(at).map_or(0, |version: VersionRef<'_>| version.value.len());
        keys += 1;
        cursor.advance();
    }
    bytes
}

fn reads(c: &mut Criterion) {
    let (settings, mut memory) = (ValueSettings::default(), sink(320 << 20));
    let contents = build(&frozen(KEYS), &settings, &mut memory);
    let file: Arc<dyn CheckpointFile> = Arc::new(memory.bytes);
    let checkpoint = loader(&contents, &file, &settings).finish().expect("intact");
    println!(
        "{} blocks, {} bytes for {}",
        contents.blocks.len(),
        file.len_bytes(),
        checkpoint.logical_bytes()
    );
    let at = checkpoint.at();
    let mut group = c.benchmark_group("checkpoint_read");
    let mut next = 0;
    let mut next_key = || {
        next = (next + 7_919) % KEYS;
        key(next)
    };
    group.bench_function("latest", |b| {
        b.iter(|| {
            let version = checkpoint.latest(&next_key());
            black_box(version.map(|version| version.stored()))
        });
    });
    group.bench_function("get_at", |b| {
        b.iter(|| {
            let version = checkpoint.get_at(&next_key(), at);
            black_box(version.map(|version| version.stored()))
        });
    });
    group.bench_function("latest_absent", |b| {
        b.iter(|| {
            let mut key = next_key();
            key[7] ^= 1;
            black_box(checkpoint.latest(&key).is_none())
        });
    });
    group.bench_function("scan_10", |b| {
        b.iter(|| black_box(scan(&checkpoint, &next_key(), at, 10)));
    });
    group.bench_function("scan_1000", |b| {
        b.iter(|| black_box(scan(&checkpoint, &next_key(), at, 1_000)));
    });
    group.bench_function("rank", |b| {
        b.iter(|| black_box(checkpoint.rank(&next_key())));
    });
    group.bench_function("history_1000", |b| {
        b.iter(|| {
            let from = Revision(i64::from(next_key()[0]) * 3_000 + 2);
            let history = checkpoint.history(&[KeyRange::all()], from, Revision(from.0 + 999));
            black_box(history.map(|version| version.value.len()).sum::<usize>())
        });
    });
    group.bench_function("load_block", |b| {
        let (loader, mut number) = (loader(&contents, &file, &settings), 0);
        b.iter(|| {
            number = (number + 7) % contents.blocks.len();
            loader.load(number).expect("intact");
        });
    });
    group.sample_size(10).bench_function("open", |b| {
        b.iter_batched(
            || loader(&contents, &file, &settings),
            CheckpointLoader::finish,
            BatchSize::PerIteration,
        );
    });
    group.finish();
}

fn builds(c: &mut Criterion) {
    let (store, settings) = (frozen(KEYS / 10), ValueSettings::default());
    let mut group = c.benchmark_group("checkpoint_build");
    group.sample_size(10);
    group.bench_function("100000_keys", |b| {
        b.iter_batched_ref(
            || sink(40 << 20),
            |memory| build(&store, &settings, memory),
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
