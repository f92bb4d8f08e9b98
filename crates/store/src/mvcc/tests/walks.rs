//! Tests what a corrupt block hides from a store that reads a checkpoint of several blocks.

use super::super::Store;
use super::Checkpoints;
use super::transcripts::scan;
use crate::mvcc::build::BlockSizes;
use crate::types::{KeyRange, LeaseId, Revision};

const AT: i64 = 9;

/// A store whose checkpoint has one version of each key at revision [`AT`]. Its first block is
/// corrupt.
fn with_corrupt_block(keys: &[(&str, &str)]) -> Store {
    let mut store = Store::default();
    for (sub, (key, value)) in (0..).zip(keys) {
        store.put((Revision(AT), sub), key.as_bytes(), value.as_bytes(), LeaseId::NONE);
    }
    let mut checkpoints = Checkpoints::of(BlockSizes { block: 1000, part: 1 << 20 });
    checkpoints.settings.inline_bytes = usize::MAX;
    let checkpoint = checkpoints.build(Revision(AT), &[&store.active], Revision::ZERO);
    assert_eq!(checkpoint.blocks().iter().map(|row| row.keys).collect::<Vec<_>>(), [1, 3]);
    checkpoints.disk.flip_bit(checkpoint.blocks()[0].file_id(), 0);
    let mut store = Store::default();
    store.set_checkpoint(checkpoints.reopen());
    store
}

#[test]
fn a_corrupt_block_hides_only_its_own_keys() {
    // The second block's keys share a five-byte prefix, and its first key has the same hint as a
    // key in the first block.
    let (long, short) = ("v".repeat(2000), "kept");
    let keys = [
        ("k/0001/long-a", &*long),
        ("k/0001/long-b", short),
        ("k/0002/long-a", short),
        ("k/0009/long-a", short),
    ];
    let mut store = with_corrupt_block(&keys);
    // Version 2 implies that the key was live, so this put does not read the corrupt block.
    let (create, lease) = (Revision(AT), LeaseId::NONE);
    store.apply_put((Revision(AT + 1), 0), b"k/0001/long-a", b"new", create, 2, lease);
    assert_eq!(store.bad_reads(), 0);
    assert_eq!(
        scan(&store, &KeyRange::all(), None),
        "k/0001/long-a=new 9/10/2, k/0001/long-b=kept 9/9/1, k/0002/long-a=kept 9/9/1, k/0009/long-a=kept 9/9/1"
    );
    assert!(store.bad_reads() > 0);

    // A deletion also implies that the key was live, so the key count is correct although the block
    // is unreadable.
    let mut store = with_corrupt_block(&keys);
    store.apply_delete((Revision(AT + 1), 0), b"k/0001/long-a");
    assert_eq!(store.keys(), 3);
}
