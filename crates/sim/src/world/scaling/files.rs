//! Checks that a checkpoint's files follow the size of the data, although most builds only add a
//! delta to them.

use cored_disk::file_system::FileSystem as _;
use cored_store::mvcc::checkpoint::Checkpoint;

use super::*;
use crate::limits::Sizes;

const STORED_KEYS: u64 = 3000;

/// A member whose values are all in the index, and that builds a checkpoint only on request.
fn start() -> Bench {
    let mut bench = Bench::start_with(1, Sizes::scaled_down(1 << 30));
    (0..STORED_KEYS).for_each(|number| bench.request((0, 0), put(number)));
    bench.settle();
    bench.complete(0, Request::Checkpoint);
    bench
}

fn latest(bench: &Bench) -> &Checkpoint {
    bench.world.members[0].checkpoints.checkpoint().expect("a checkpoint")
}

fn compact(bench: &mut Bench) {
    let revision = bench.world.members[0].order.watermark().0;
    bench.complete(0, Request::Compact { revision, physical: false });
}

pub(super) fn the_files_shrink_after_a_compaction() {
    let mut bench = start();
    let live_bytes = latest(&bench).contents().len_bytes();
    (0..3 * STORED_KEYS).for_each(|number| bench.request((0, 0), put(number % STORED_KEYS)));
    bench.settle();
    bench.complete(0, Request::Checkpoint);
    compact(&mut bench);
    bench.complete(0, Request::Checkpoint);
    let bytes = latest(&bench).contents().len_bytes();
    assert!(bytes <= live_bytes * 3 / 2, "{bytes} bytes of files for {live_bytes} of data");
}

pub(super) fn small_checkpoints_leave_a_bounded_number_of_deltas() {
    let mut bench = start();
    for number in 0..100 {
        bench.complete(0, put(number * 29));
        bench.complete(0, Request::Checkpoint);
        let deltas = latest(&bench).contents().deltas.len();
        assert!(deltas <= 64, "{deltas} deltas");
    }
}

pub(super) fn the_files_of_replaced_blocks_and_deltas_are_deleted() {
    let mut bench = start();
    for round in 0..20 {
        (round..STORED_KEYS).step_by(5).for_each(|number| bench.request((0, 0), put(number)));
        bench.settle();
        compact(&mut bench);
        bench.complete(0, Request::Checkpoint);
    }
    bench.wait(2000);
    let member = &bench.world.members[0];
    let needed = latest(&bench).files();
    let path = member.checkpoints.file(*needed.keys().next().expect("a file of blocks"));
    let names = member.directory.fs.list(path.parent().expect("a directory")).expect("it exists");
    let manifests = 1;
    assert_eq!(names.len(), needed.len() + manifests, "the files are {names:?}");
}

pub(super) fn the_scrub_finds_a_corrupt_delta_and_the_next_checkpoint_replaces_it() {
    let mut bench = start();
    (0..STORED_KEYS).step_by(100).for_each(|number| bench.request((0, 0), put(number)));
    bench.settle();
    bench.complete(0, Request::Checkpoint);
    let block = &latest(&bench).contents().deltas[0].blocks[0];
    let member = &bench.world.members[0];
    member.directory.fs.flip_bit(&member.checkpoints.file(block.file_id()), block.offset as usize);
    assert!(!member.scrub(), "the scrub misses a corrupt delta");
    bench.wait(2000);
    bench.world.members[0].read_checkpoints();
}

pub(super) fn a_defragmentation_leaves_only_live_data() {
    let mut bench = start();
    for _ in 0..3 {
        (0..STORED_KEYS).step_by(100).for_each(|it| bench.request((0, 0), put_of(it, 1000)));
        bench.settle();
        bench.complete(0, put_of(1, 1000));
        bench.complete(0, Request::Checkpoint);
    }
    // Only some of the values in the last segment become garbage.
    (0..STORED_KEYS).step_by(200).for_each(|number| bench.request((0, 0), put(number)));
    bench.settle();
    compact(&mut bench);
    bench.complete(0, Request::Defragment);
    assert!(!latest(&bench).is_fragmented(u64::MAX), "the files still have garbage");
}

pub(super) fn the_end_of_a_pinned_read_starts_no_checkpoint() {
    let mut bench = start();
    let pin = bench.world.members[0].order.pins().pin_history();
    bench.complete(0, put(0));
    compact(&mut bench);
    bench.complete(0, Request::Checkpoint);
    let before = bench.checkpoints(0);
    drop(pin);
    bench.wait(5000);
    assert_eq!(bench.checkpoints(0), before, "a read has caused a checkpoint");
}
