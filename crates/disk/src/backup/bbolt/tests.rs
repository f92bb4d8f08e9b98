use std::io;

use super::*;

/// An etcd 3.7.3 snapshot, without its checksum.
fn of_etcd() -> Vec<u8> {
    let mut bytes = include_bytes!("../fixtures/etcd-3.7.snap").to_vec();
    bytes.truncate(bytes.len() - 32);
    bytes
}

fn read_all(bytes: &[u8]) -> Result<Vec<(Vec<u8>, usize)>, Error> {
    let database = Database::open(bytes)?;
    database.check()?;
    let mut found = Vec::new();
    for entry in database.root().entries() {
        let entry = entry?;
        let inside = entry.bucket(&database)?.entries();
        let count = inside.map(|inner| inner.map(drop)).collect::<Result<Vec<_>, _>>()?.len();
        found.push((entry.key.to_vec(), count));
    }
    Ok(found)
}

/// Builds a file containing the buckets that `fill` adds.
pub(in crate::backup) fn file_of(fill: impl Fn(&mut Writer<'_>) -> io::Result<()>) -> Vec<u8> {
    let (layout, mut bytes) = (Layout::of(&fill).expect("valid entries"), Vec::new());
    layout.write(&mut bytes, &fill).expect("the same entries");
    assert_eq!(bytes.len() as u64, layout.len_bytes());
    bytes
}

/// A file with two buckets of `count` entries, whose values have up to `large` bytes.
fn written(count: u64, large: usize) -> Vec<u8> {
    file_of(|file| {
        for name in ["second", "first"] {
            let mut tree = file.bucket(name);
            for n in 0..count {
                let (key, value) = entry(n, large);
                tree.put(&key, &value)?;
            }
            tree.finish()?;
        }
        file.bucket("empty").finish()
    })
}

/// A file with one bucket of `count` entries of equal size. Keys have at least 8 bytes.
fn uniform(count: u64, key_bytes: usize, value_bytes: usize) -> Vec<u8> {
    file_of(|file| {
        let (mut tree, mut key, value) =
            (file.bucket("b"), vec![0; key_bytes], vec![7; value_bytes]);
        for n in 0..count {
            key[..8].copy_from_slice(&n.to_be_bytes());
            tree.put(&key, &value)?;
        }
        tree.finish()
    })
}

fn entry(n: u64, large: usize) -> (Vec<u8>, Vec<u8>) {
    let len = (n * 7919) as usize % (large + 1);
    (n.to_be_bytes().to_vec(), vec![n as u8; len])
}

#[test]
fn reads_what_etcd_wrote() {
    let bytes = of_etcd();
    let found = read_all(&bytes).expect("a valid file");
    let names: Vec<&str> =
        found.iter().map(|(name, _)| std::str::from_utf8(name).expect("a name")).collect();
    let all = [
        "alarm",
        "auth",
        "authRoles",
        "authUsers",
        "cluster",
        "key",
        "lease",
        "members",
        "members_removed",
        "meta",
    ];
    assert_eq!(names, all);
    let count = |name| found.iter().find(|(n, _)| n == name).expect("bucket exists").1;
    assert_eq!((count(&b"authUsers"[..]), count(b"lease"), count(b"alarm")), (2, 2, 0));
}

#[test]
fn reads_what_it_wrote() {
    for (count, large) in [(0, 0), (1, 0), (1, 100_000), (300, 5000), (40_000, 60)] {
        let bytes = written(count, large);
        let database = Database::open(&bytes).expect("valid");
        database.check().expect("valid");
        assert_eq!(database.size_bytes(), bytes.len() as u64);
        for name in ["first", "second"] {
            let bucket = database.bucket(name.as_bytes()).expect("valid").expect("bucket exists");
            let mut expected = 0;
            for found in bucket.entries() {
                let found = found.expect("valid");
                let (key, value) = entry(expected, large);
                assert!(found.key == key && found.value == value, "{name} {expected}");
                assert_eq!(&bytes[found.at as usize..][..key.len()], key);
                expected += 1;
            }
            assert_eq!(expected, count);
            let last = bucket.last().expect("valid").map(|entry| entry.key.to_vec());
            assert_eq!(last, count.checked_sub(1).map(|n| n.to_be_bytes().to_vec()));
        }
        assert!(database.bucket(b"third").expect("valid").is_none());
    }
}

#[test]
fn rejects_unsorted_keys() {
    for key in [&b"b"[..], b"a", b""] {
        let layout = Layout::of(|file| {
            let mut tree = file.bucket("b");
            tree.put(b"b", b"").expect("first");
            tree.put(key, b"")
        });
        assert_eq!(layout.map_err(|error| error.kind()), Err(io::ErrorKind::InvalidInput));
    }
}

#[test]
fn rejects_entries_that_changed_after_measuring() {
    let layout = Layout::of(|_| Ok(())).expect("empty");
    let written = layout.write(&mut Vec::new(), |file| file.bucket("b").finish());
    assert_eq!(written.map_err(|error| error.kind()), Err(io::ErrorKind::InvalidData));
}

/// etcd panics when a compaction removes keys from the only child of a branch.
#[test]
fn every_branch_has_two_children() {
    for (count, key_bytes) in (1..80).flat_map(|count| [(count, 1000), (count, 4060)]) {
        let bytes = uniform(count, key_bytes, 0);
        assert_eq!(read_all(&bytes), Ok(vec![(b"b".to_vec(), count as usize)]));
        let database = Database::open(&bytes).expect("valid");
        let mut id = 3;
        while id < database.pages {
            let page = database.page(id).expect("valid");
            assert!(page.kind == Kind::Leaf || page.count >= 2, "{count} keys of {key_bytes}");
            id += page.bytes.len() as u64 / 4096;
        }
    }
}

#[test]
fn space_overhead_is_small() {
    for value_bytes in [300, 1400, 2100, 3000, 4100, 9000] {
        let (file_bytes, content_bytes) = (uniform(500, 17, value_bytes).len(), 500 * value_bytes);
        assert!(file_bytes < content_bytes * 13 / 10, "{file_bytes} with values of {value_bytes}");
    }
}

/// Only the meta pages are checksummed, so a corrupt value may go undetected. But corruption must
/// never cause a panic, an infinite loop or an out-of-bounds read.
#[test]
fn corrupt_bytes_never_panic() {
    for bytes in [of_etcd(), written(300, 300)] {
        let mut rejected = 0;
        for at in (0..bytes.len()).step_by(5) {
            let mut bytes = bytes.clone();
            bytes[at] ^= 1 << (at % 8);
            rejected += u32::from(read_all(&bytes).is_err());
        }
        assert!(rejected > 20, "{rejected}");
    }
}

#[test]
fn truncated_or_zeroed_files_never_panic() {
    let bytes = written(300, 300);
    for len in (0..bytes.len()).step_by(61) {
        let error = read_all(&bytes[..len]).expect_err("truncated");
        assert!(matches!(error, Error::NoMetaPage | Error::Corrupt { .. }));
    }
    for from in (0..bytes.len()).step_by(1024) {
        let mut bytes = bytes.clone();
        let end = (from + 1024).min(bytes.len());
        bytes[from..end].fill(0);
        let _ = read_all(&bytes);
    }
}

#[test]
fn one_meta_page_is_enough() {
    let whole = written(1000, 50);
    for (lost, kept) in [(0, 1), (1, 0)] {
        let mut bytes = whole.clone();
        bytes[lost * 4096..][..4096].fill(0);
        assert!(Database::has_magic(&bytes));
        assert_eq!(read_all(&bytes), read_all(&whole));
        bytes[kept * 4096 + 40] ^= 1;
        assert_eq!(read_all(&bytes), Err(Error::NoMetaPage));
    }
    assert!(!Database::has_magic(b"") && !Database::has_magic(&[7; 9000]));
}

#[test]
fn detects_page_cycles_and_swapped_children() {
    let whole = written(40_000, 60);
    let database = Database::open(&whole).expect("valid");
    let first = database.bucket(b"first").expect("valid").expect("bucket exists");
    let Root::Page(root) = first.root else { panic!("a large bucket has pages of its own") };
    let at = (root * 4096) as usize;
    // The root's first child becomes the root itself.
    let mut bytes = whole.clone();
    bytes[at + 16 + 8..][..8].copy_from_slice(&root.to_le_bytes());
    assert!(matches!(read_all(&bytes), Err(Error::Corrupt { .. })));
    // Two children are swapped.
    let mut bytes = whole.clone();
    let (a, b) = (at + 16 + 8, at + 32 + 8);
    for i in 0..8 {
        bytes.swap(a + i, b + i);
    }
    assert!(matches!(read_all(&bytes), Err(Error::Corrupt { .. })));
}
