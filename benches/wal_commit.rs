//! Benchmarks durably committing a 300-byte record to a real file, with 1 and 64 writers and each
//! I/O backend.
//!
//! Each writer appends its next record once the previous one is durable. As in the server, a single
//! writer blocks in the log, while 64 writers wait on the eventfd. The files are in the build
//! directory so that a real disk is measured, not a tmpfs. Disk speed drifts, so only compare
//! results from the same run.

use std::time::{Duration, Instant};

use cored_wal::disk::direct::{DirectDisk, Directory, IoBackend, Rings};
use cored_wal::{Log, Options};
use criterion::{Criterion, criterion_main};

fn commit(criterion: &mut Criterion) {
    let scratch = tempfile::TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let directory = Directory::open(scratch.path().join("wal")).expect("it opens");
    let mut group = criterion.benchmark_group("wal_commit");
    let ring = IoBackend::Rings(Rings::new(1).expect("io_uring is available"));
    for (number, name, way) in [(0, "Ring", ring), (1, "Threads", IoBackend::Threads)] {
        let options = Options { log: number, ..Options::default() };
        let disk = DirectDisk::open(&directory, number, way).expect("the backend is supported");
        let (mut log, _) = Log::open(disk, options, |_| {}).expect("a new log");
        for writers in [1, 64] {
            group.bench_function(format!("{name}, {writers} writers"), |bencher| {
                bencher.iter_custom(|records| write(&mut log, writers, records));
            });
        }
        log.close().expect("the disk works");
    }
    group.finish();
}

/// Measures how long `writers` writers take to commit `records` records.
fn write(log: &mut Log<DirectDisk>, writers: u64, records: u64) -> Duration {
    let began = Instant::now();
    let first = log.durable().0;
    let mut latest = first;
    while log.durable().0 < first + records {
        while latest < (log.durable().0 + writers).min(first + records) {
            latest = log.append(0, 1, &[&[7; 300]]).0;
        }
        log.submit().expect("the disk works");
        let wake = log.wake_fd().expect("real files have one");
        assert_eq!(rustix::io::read(wake, &mut [0; 8]), Ok(8), "an eventfd gives eight bytes");
        log.complete().expect("the disk works");
        // As after a checkpoint: old segments are not needed, so their files are reused.
        log.recycle_below(log.offset().segment).expect("the disk works");
    }
    began.elapsed()
}

// `criterion_group!` creates a public function. The module keeps it private to this file.
mod group {
    criterion::criterion_group!(benches, super::commit);
}
use group::benches;
criterion_main!(benches);
