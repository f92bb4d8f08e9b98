//! Tests how far the creation of a segment can be held back, on real files.

use cored_wal::disk::direct::{DirectDisk, Directory, IoBackend};
use cored_wal::{Log, Options};

use super::direct::scratch;

const RECORD_BYTES: usize = 60 << 10;

/// Blocks until an operation has completed, and processes it.
fn complete(log: &mut Log<DirectDisk>) {
    assert_eq!(rustix::io::read(log.wake_fd().unwrap(), &mut [0; 8]), Ok(8));
    log.complete().unwrap();
}

#[test]
fn a_segment_that_is_filled_only_while_it_is_behind_is_ready_in_time() {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    let disk = DirectDisk::open(&directory, 0, IoBackend::Threads).unwrap();
    let (mut log, _) = Log::open(disk, Options::default(), |_| {}).unwrap();
    let is_ready = || directory.path().join("00000-000000000002.wal").exists();
    log.hold_back_jobs(true);
    let mut records_with_steps = 0;
    while log.offset().offset_bytes < 3 << 20 {
        let last = log.append(0, 1, &[&[5; RECORD_BYTES]]);
        log.submit().unwrap();
        while log.durable() < last {
            complete(&mut log);
        }
        let before = log.stats().job_steps;
        while log.is_prepare_behind() {
            // This starts a step unless one is in flight.
            log.hold_back_jobs(false);
            log.complete().unwrap();
            log.hold_back_jobs(true);
        }
        records_with_steps += u32::from(log.stats().job_steps > before);
        assert!(log.offset().offset_bytes > 3 << 19 || !is_ready(), "it was filled in a burst");
    }
    assert!(is_ready() && records_with_steps >= 4, "{records_with_steps}");
    log.close().unwrap();
}
