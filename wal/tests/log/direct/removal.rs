//! When the space of removed segments is freed.

use cored_wal::disk::Completion;
use cored_wal::{BLOCK_BYTES, Buffer, Disk};

use super::*;

/// A log near the end of its 17th segment, with segments large enough that freeing one takes many
/// steps. Its latest cycle leaves room for a few spares.
fn with_large_segments(directory: &Arc<Directory>, way: Way) -> Log<DirectDisk> {
    let large = Options { segment_bytes: 8 << 20, group_bytes_max: 4 << 20, ..small() };
    let (mut log, ..) = open(directory, way, &large);
    while log.offset().segment < 17 || log.offset().offset_bytes < 6 << 20 {
        if log.offset().segment == 12 {
            log.end_cycle().unwrap();
        }
        log.append(0, 1, &[&[5; 3 << 20]]);
        log.flush().unwrap();
    }
    log.end_cycle().unwrap();
    log
}

/// The allocated bytes and the length of each file that is being removed.
fn removed_files(directory: &Directory) -> Vec<(u64, u64)> {
    let names = names(directory).into_iter().filter(|name| name.ends_with(".new"));
    let found = names.filter_map(|name| fs::metadata(directory.path().join(name)).ok());
    let sizes = found.map(|found| (found.blocks() * 512, found.len()));
    sizes.filter(|(_, len)| *len == 8 << 20).collect()
}

pub(super) fn removed_files_free_their_blocks_in_small_chunks(way: Way) {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    let mut log = with_large_segments(&directory, way);
    assert_eq!(log.recycle_below(17).unwrap(), 16);
    let mut seen = BTreeSet::new();
    wait_until_idle(&mut log, || {
        seen.extend(removed_files(&directory).into_iter().map(|(bytes, _)| bytes >> 20));
    });
    assert!((1..8).filter(|mib| seen.contains(mib)).count() >= 3, "{seen:?}");
    assert!(removed_files(&directory).is_empty());
    let files = names(&directory);
    assert!(files.len() <= 8, "{files:?}");
    log.close().unwrap();
}

pub(super) fn a_segment_from_a_spare_does_not_wait_for_removed_files(way: Way) {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    let mut log = with_large_segments(&directory, way);
    assert_eq!(log.recycle_below(17).unwrap(), 16);
    // The first retired files are kept as spares, and one of them becomes segment 19.
    log.append(0, 1, &[&[5; 3 << 20]]);
    log.flush().unwrap();
    assert_eq!(log.offset().segment, 18);
    while !names(&directory).iter().any(|name| name.ends_with("000019.wal")) {
        wait(&log);
        log.complete().unwrap();
    }
    assert!(!removed_files(&directory).is_empty(), "too early: {:?}", names(&directory));
    log.close().unwrap();
}

/// A short cycle between two long ones: the first one's files are removed, and the next needs as many.
pub(super) fn new_files_only_take_the_space_that_removed_files_have_freed(way: Way) {
    const FILES: u64 = 6;
    const BYTES: u64 = 2 << 20;
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    let mut disk = DirectDisk::open(&directory, 0, way.backend()).unwrap();
    let create = |disk: &mut DirectDisk, first: u64| {
        for segment in first..first + FILES {
            disk.prepare(segment, BYTES, Buffer::zeroed(BLOCK_BYTES)).unwrap();
        }
        let mut files_after_each = Vec::new();
        while disk.is_busy() {
            if let Some(Completion::Prepared { result, .. }) = disk.reap(true).unwrap() {
                result.unwrap();
                files_after_each.push(names(&directory).len() as u64);
            }
        }
        files_after_each
    };
    create(&mut disk, 1);
    disk.limit_spares(0).unwrap();
    (1..=FILES).for_each(|segment| disk.retire(segment).unwrap());
    // The log neither grows, nor does a segment wait for more than its own space.
    assert_eq!(create(&mut disk, FILES + 1), [FILES; FILES as usize]);
}

pub(super) fn on_a_full_disk_files_are_removed_immediately(way: Way) {
    let scratch = scratch();
    let directory = Directory::open(scratch.path().join("wal")).unwrap();
    let mut log = with_large_segments(&directory, way);
    log.keep_spares(false).unwrap();
    assert_eq!(log.recycle_below(17).unwrap(), 16);
    wait_until_idle(&mut log, || {
        let partly = removed_files(&directory).into_iter().find(|(bytes, len)| bytes < len);
        // A file that was just unlinked may show no blocks.
        assert!(partly.is_none_or(|(bytes, _)| bytes == 0), "{partly:?}");
    });
    let files = names(&directory);
    assert!(!files.iter().any(|name| name.ends_with(".new")), "{files:?}");
    assert!(files.len() <= 4, "{files:?}");
    log.close().unwrap();
}
