//! Tests how a store reads a base of several blocks: which blocks it verifies, prefetches and
//! evicts, and what a corrupt block hides.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use super::super::Store;
use super::super::base::{Base, BlockRef, Image};
use super::transcripts::{put, scan};
use crate::mvcc::build::{self, BlockSizes, Builder, MemorySink, Sink, feed};
use crate::types::{KeyRange, LeaseId, Revision};

const AT: i64 = 9;

/// A file that records calls to `will_read` and `evict`.
struct RecordingFile {
    bytes: Vec<u8>,
    prefetched: Mutex<Vec<Range<usize>>>,
    evicted: Mutex<Vec<Range<usize>>>,
}

impl Image for RecordingFile {
    fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    fn will_read(&self, part: Range<usize>) {
        self.prefetched.lock().unwrap().push(part);
    }

    fn evict(&self, part: Range<usize>) {
        self.evicted.lock().unwrap().push(part);
    }
}

/// An image at revision [`AT`] with one version of each key, in blocks of about `block` bytes.
fn image(keys: &[(&str, &str)], block: usize) -> (Vec<BlockRef>, Vec<u8>) {
    let mut store = Store::new();
    for (sub, (key, value)) in (0..).zip(keys) {
        store.put((Revision(AT), sub), key.as_bytes(), value.as_bytes(), LeaseId::NONE);
    }
    store.freeze(Revision(AT));
    let mut memory = MemorySink::new(1);
    let builder =
        Builder::with_sizes(&mut memory, Revision::ZERO, BlockSizes { block, part: 1 << 20 });
    let layer = store.frozen().expect("just frozen");
    let rows = feed(builder, None, &[&**layer], Revision::ZERO).expect("cannot fail");
    (rows, memory.bytes)
}

fn store_with_base(rows: Vec<BlockRef>, bytes: Vec<u8>) -> (Store, Arc<RecordingFile>) {
    let file =
        Arc::new(RecordingFile { bytes, prefetched: Mutex::default(), evicted: Mutex::default() });
    let files = BTreeMap::from([(1, Arc::clone(&file) as Arc<dyn Image>)]);
    let mut store = Store::new();
    store.set_base(Arc::new(Base::open(Revision(AT), rows, files).expect("in order")));
    (store, file)
}

#[test]
fn readers_skip_verification_of_a_block_verified_from_disk() {
    let (rows, bytes) = image(&[("a", "1"), ("b", "2")], 1 << 20);
    let mut block = bytes[rows[0].part()].to_vec();
    let (store, file) = store_with_base(rows, bytes);
    let base = store.base().expect("just set");
    base.verify_bytes(0, &block).expect("the block is intact");
    assert_eq!(scan(&store, &KeyRange::all(), None), "a=1 9/9/1, b=2 9/9/1");
    assert!(file.prefetched.lock().unwrap().is_empty());

    block[0] ^= 1;
    base.verify_bytes(0, &block).expect_err("a bit has flipped");
    assert_eq!(store.fault(), None);
}

#[test]
fn a_corrupt_block_hides_only_its_own_keys() {
    // The second block's keys share a five-byte prefix, and its first key has the same hint as a
    // key in the first block.
    let (long, short) = ("v".repeat(2000), "base");
    let keys = [
        ("k/0001/long-a", &*long),
        ("k/0001/long-b", short),
        ("k/0002/long-a", short),
        ("k/0009/long-a", short),
    ];
    let (rows, mut bytes) = image(&keys, 1000);
    let counts: Vec<u32> = rows.iter().map(|row| row.keys).collect();
    assert_eq!(counts, [1, 3]);
    bytes[rows[0].offset as usize] ^= 1;

    let (mut store, _) = store_with_base(rows, bytes);
    // Version 2 implies that the key was live, so this put does not read the corrupt block.
    let (create, lease) = (Revision(AT), LeaseId::NONE);
    store.apply_put((Revision(AT + 1), 0), b"k/0001/long-a", b"new", create, 2, lease);
    assert_eq!(store.fault(), None);
    assert_eq!(
        scan(&store, &KeyRange::all(), None),
        "k/0001/long-a=new 9/10/2, k/0001/long-b=base 9/9/1, k/0002/long-a=base 9/9/1, k/0009/long-a=base 9/9/1"
    );
    assert!(store.fault().is_some());

    // A deletion also implies that the key was live, so the key count is correct although the block
    // is unreadable.
    let (rows, mut bytes) = image(&keys, 1000);
    bytes[rows[0].offset as usize] ^= 1;
    let (mut store, _) = store_with_base(rows, bytes);
    store.apply_delete((Revision(AT + 1), 0), b"k/0001/long-a");
    assert_eq!(store.keys(), 3);
}

#[test]
fn only_blocks_that_will_be_read_are_prefetched() {
    let keys: Vec<String> = (0..100).map(|number| format!("key/{number:04}")).collect();
    let values: Vec<(&str, &str)> = keys.iter().map(|key| (key.as_str(), "base")).collect();
    let (rows, bytes) = image(&values, 300);
    let after_first: Vec<Range<usize>> = rows[1..].iter().map(BlockRef::part).collect();
    assert!(after_first.len() > 5);
    let (mut store, file) = store_with_base(rows, bytes);
    let all = KeyRange::all();
    store.touch(&all).expect("intact");
    let walk = |store: &Store, at| {
        file.prefetched.lock().unwrap().clear();
        let shown = scan(store, &all, at);
        (shown.split(", ").count(), file.prefetched.lock().unwrap().clone())
    };
    assert_eq!(walk(&store, None), (100, after_first.clone()));
    for (revision, key) in (AT + 1..).zip(&keys) {
        put(&mut store, revision, key, "new");
    }
    assert_eq!(walk(&store, None), (100, Vec::new()), "every key is shadowed");
    assert_eq!(walk(&store, Some(AT)), (100, after_first), "old versions are in the image");
}

#[test]
fn a_longer_scan_prefetches_further_ahead() {
    let keys: Vec<String> = (0..400).map(|number| format!("key/{number:04}")).collect();
    let values: Vec<(&str, &str)> = keys.iter().map(|key| (key.as_str(), "base")).collect();
    let (rows, bytes) = image(&values, 300);
    let (store, file) = store_with_base(rows.clone(), bytes);
    let all = KeyRange::all();
    store.touch(&all).expect("intact");
    let blocks_ahead = |last: usize| {
        file.prefetched.lock().unwrap().clear();
        store.scan(&all, None, &mut |version| version.key < &rows[last].first_key[..]);
        file.prefetched.lock().unwrap().len() - last
    };
    assert_eq!([0, 1, 2, 5, 9, 20].map(blocks_ahead), [0, 0, 2, 8, 16, 16]);
}

/// Every write searches a block's index columns, so they should stay in memory. Any given key and
/// value is rarely read, so those can be evicted.
#[test]
fn a_low_memory_build_evicts_copied_entries_but_not_index_columns() {
    struct LowMemorySink(MemorySink);
    impl Sink for LowMemorySink {
        type Error = <MemorySink as Sink>::Error;

        fn block(&mut self, bytes: &[u8]) -> Result<(u64, u64), Self::Error> {
            self.0.block(bytes)
        }

        fn lacks_memory(&self) -> bool {
            true
        }
    }
    let (rows, bytes) = image(&[("a", "first"), ("b", "last")], 1 << 20);
    let (mut store, file) = store_with_base(rows, bytes);
    store.put((Revision(AT + 1), 0), b"a", b"new", LeaseId::NONE);
    store.freeze(Revision(AT + 1));
    let (base, layers) = (store.base().map(|it| &**it), [&**store.frozen().expect("just frozen")]);
    build::image(&mut MemorySink::new(2), base, &layers, Revision::ZERO).expect("built");
    assert!(file.evicted.lock().unwrap().is_empty());
    build::image(&mut LowMemorySink(MemorySink::new(2)), base, &layers, Revision::ZERO)
        .expect("built");
    let [part] = &file.evicted.lock().unwrap()[..] else { panic!("one block") };
    let evicted = &file.bytes[part.clone()];
    assert!(evicted.starts_with(b"\x01\0\0\0a") && evicted.ends_with(b"last"), "{evicted:?}");
}
