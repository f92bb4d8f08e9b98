//! Tests of when a build cleans segments, and when their files are removed.

use super::*;
use crate::files::steps::{self, Fault};

#[test]
fn a_dead_segment_is_removed_once_no_checkpoint_uses_it() {
    let (disk, mut checkpoints) = TestDirectory::with_segments(128);
    let older = latest(&checkpoints).clone();
    write(&mut checkpoints, 0..64, 2).expect("a checkpoint");
    write(&mut checkpoints, [200], 3).expect("a checkpoint");
    assert!(disk.file(SEGMENT_1).exists());
    assert_eq!(value(&older, 0), Some(1));
    drop(older);
    checkpoints.tidy_up();
    let mut segments = disk.names();
    segments.retain(|name| name.ends_with(VALUES));
    assert_eq!(
        segments,
        ["000000000001.2.values", "000000000002.3.values", "000000000003.4.values"]
    );
    let again = disk.open();
    assert_eq!([0, 64, 200].map(|number| value(latest(&again), number)), [2, 1, 3].map(Some));
}

#[test]
fn a_build_on_a_full_disk_is_retried_without_cleaning() {
    let (disk, mut checkpoints) = TestDirectory::with_segments(64);
    write(&mut checkpoints, 1..64, 2).expect("a checkpoint");
    // The fault affects only the first attempt.
    steps::plan(Some((0, Fault::Full)));
    let found = write(&mut checkpoints, [], 0);
    steps::plan(None);
    assert_eq!(found.expect("the second attempt").manifest.number, 4);
    assert!(disk.file(SEGMENT_1).exists());

    let found = write(&mut checkpoints, [], 0).expect("a checkpoint");
    assert!(!disk.file(SEGMENT_1).exists(), "its last value has moved");
    assert_eq!([0, 1].map(|number| value(&found, number)), [1, 2].map(Some));
}
