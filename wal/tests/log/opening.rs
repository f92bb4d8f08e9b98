//! Tests what opening a log leaves behind, in its directory and in memory.

use std::fs;

use cored_wal::disk::direct::{DirectDisk, Directory, IoBackend};
use cored_wal::testing::MemoryDisk;
use cored_wal::{Log, Options};

use super::direct::{names, scratch, small, wait_until_idle};

/// The removal of spare 2 and the creation of segment 2 would both use the name `2.new`.
#[test]
fn a_spare_with_the_number_of_a_future_segment_is_removed() {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    fs::write(directory.path().join("00000-000000000002.spare"), vec![9; 8 << 20]).unwrap();
    let disk = DirectDisk::open(&directory, 0, IoBackend::Threads).unwrap();
    let (mut log, _) = Log::open(disk, small(), |_| ()).unwrap();
    for _ in 0..20 {
        log.append(0, 1, &[&[5; 7000]]);
    }
    log.flush().unwrap();
    wait_until_idle(&mut log, || ());
    let files = names(&directory);
    assert!(files.len() > 2 && files.iter().all(|name| name.ends_with(".wal")), "{files:?}");
    log.close().unwrap();
}

/// Recovery finds the end of the log while reads of the rest are in flight. If it released their
/// memory then, they would fill it again.
#[test]
fn a_recovered_record_does_not_keep_the_unused_part_of_its_segment_in_memory() {
    const MIB: usize = 1 << 20;
    let options = Options { segment_bytes: 16 << 20, first_segment_groups: 2048, ..small() };
    let disk = MemoryDisk::new(1);
    let (mut log, _) = Log::open(disk.clone(), options.clone(), |_| ()).unwrap();
    log.append(0, 1, &[b"kept"]);
    log.close().unwrap();

    let mut kept = None;
    let (log, _) = Log::open(disk.clone(), options, |it| kept = Some(it.payload.clone())).unwrap();
    let kept = kept.expect("one record");
    // The kernel may put a huge page around the record.
    let unused = kept.as_ptr().map_addr(|address| address.next_multiple_of(2 * MIB));
    let mut pages = vec![0_u8; 12 * MIB / 4096];
    // SAFETY: the call writes one byte for each page of the range, and does not access the range.
    assert_eq!(unsafe { libc::mincore(unused.cast_mut().cast(), 12 * MIB, pages.as_mut_ptr()) }, 0);
    assert_eq!(pages.iter().filter(|page| *page & 1 == 1).count(), 0);
    log.close().unwrap();
}
